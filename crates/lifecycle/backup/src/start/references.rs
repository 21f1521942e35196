//! Finds the paths by which one configuration file names others.

use coracle_api_meta::{ObjectExt as _, Value, yaml};

/// The keys of admission, authorization, egress, scheduler and kubelet configurations, and of kubeconfigs, whose value is a path.
const KEYS: [&str; 14] = [
    "kubeConfigFile",
    "staticManifestsDir",
    "caBundle",
    "clientCert",
    "clientKey",
    "caFile",
    "certFile",
    "keyFile",
    "resolvConf",
    "staticPodPath",
    "certificate-authority",
    "client-certificate",
    "client-key",
    "tokenFile",
];

/// Passes each path in a file to `replacement`. Returns the new text, or `None` if no path was replaced.
pub(super) fn replace(content: &[u8], replacement: &mut dyn FnMut(&str) -> Option<String>) -> Option<String> {
    let text = coracle_api_meta::text::decode(content.to_vec()).ok()?;
    let mut document = yaml::first(&yaml::without_empty_documents(&text)).ok()?.value;
    // In other files, `path` is that of a URL.
    let has_paths = document.kind() == "AdmissionConfiguration";
    let is_path = |key: &str| KEYS.iter().any(|known| known.eq_ignore_ascii_case(key)) || (has_paths && key == "path");

    let mut is_changed = false;
    let mut pending = vec![("", &mut document)];
    while let Some((key, value)) = pending.pop() {
        match value {
            Value::Object(fields) => pending.extend(fields.iter_mut().map(|(key, value)| (key.as_str(), value))),
            Value::Array(items) => pending.extend(items.iter_mut().map(|item| ("", item))),
            Value::String(path) if is_path(key) && !path.is_empty() => {
                if let Some(new) = replacement(path) {
                    *path = new;
                    is_changed = true;
                }
            }
            _ => {}
        }
    }
    is_changed.then(|| yaml::to_yaml_unfolded(&document))
}
