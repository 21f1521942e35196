//! Warnings about overlapping file paths in a volume. Source: `warningsForOverlappingVirtualPaths`.

use coracle_api_meta::names;

use super::warnings::{COMPARED_MAX, room};
use crate::at::{At, brief};

/// Linux's `PATH_MAX`. Longer paths are truncated in warnings.
const PATH_BYTES_MAX: usize = 4096;

/// A file in a volume and its source. The source is empty unless the volume is projected.
struct File<'v> {
    path: &'v str,
    /// The source's kind, such as `ConfigMap`, and its name if it has one.
    source: (&'static str, Option<&'v str>),
}

/// Formats a source as `ConfigMap "name"`.
fn named(kind: &str, name: &str) -> String {
    format!("{kind} {:?}", brief(name, names::DNS1123_SUBDOMAIN_BYTES_MAX))
}

impl<'v> File<'v> {
    fn new(path: &'v str, source: (&'static str, Option<&'v str>)) -> Self {
        Self { path: path.trim_end_matches('/'), source }
    }

    fn shown(&self) -> String {
        let path = brief(self.path, PATH_BYTES_MAX);
        match self.source {
            ("", _) => format!("{path:?}"),
            (kind, None) => format!("{path:?} ({kind})"),
            (kind, Some(name)) => format!("{path:?} ({})", named(kind, name)),
        }
    }

    fn hides(&self, other: &Self) -> bool {
        let within = |path: &str, folder: &str| {
            path.strip_prefix(folder).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
        };
        !self.path.is_empty()
            && !other.path.is_empty()
            && (within(self.path, other.path) || within(other.path, self.path))
    }
}

pub(super) fn volumes(volumes: &At<'_>, warnings: &mut Vec<String>) {
    for volume in volumes.items() {
        let name = volume.text("name");
        let kinds = [
            ("configMap", named("ConfigMap", volume.get("configMap").text("name"))),
            ("secret", named("Secret", volume.get("secret").text("secretName"))),
            ("downwardAPI", "DownwardAPI".to_owned()),
        ];
        for (field, what) in &kinds {
            let mut seen = Vec::new();
            for file in items(&volume.get(field), ("", None)) {
                note(file, &mut seen, name, what, warnings);
            }
        }
        projected(&volume, warnings);
    }
}

fn projected(volume: &At<'_>, warnings: &mut Vec<String>) {
    let name = volume.text("name");
    let mut seen = Vec::new();
    for source in volume.get("projected").get("sources").items() {
        if source.is_empty() {
            warnings.push(format!("volume {name:?} (Projected) has no sources provided"));
            continue;
        }
        for file in files(&source) {
            note(file, &mut seen, name, "Projected", warnings);
        }
    }
}

fn note<'v>(file: File<'v>, seen: &mut Vec<File<'v>>, volume: &str, what: &str, warnings: &mut Vec<String>) {
    for other in seen.iter().filter(|other| file.hides(other)).take(room(warnings)) {
        let (own, other) = (file.shown(), other.shown());
        warnings.push(format!("volume {volume:?} ({what}): overlapping paths: {own} with {other}"));
    }
    if seen.len() < COMPARED_MAX {
        seen.push(file);
    }
}

fn items<'v>(volume: &At<'v>, source: (&'static str, Option<&'v str>)) -> Vec<File<'v>> {
    volume.get("items").items().iter().map(|item| File::new(item.text("path"), source)).collect()
}

fn files<'v>(source: &At<'v>) -> Vec<File<'v>> {
    let (map, secret, downward) = (source.get("configMap"), source.get("secret"), source.get("downwardAPI"));
    if map.has("items") {
        return items(&map, ("ConfigMap", Some(map.text("name"))));
    }
    if secret.has("items") {
        return items(&secret, ("Secret", Some(secret.text("name"))));
    }
    if downward.has("items") {
        return items(&downward, ("DownwardAPI", None));
    }
    if source.has("serviceAccountToken") {
        let path = source.get("serviceAccountToken").text("path");
        return vec![File::new(path, ("ServiceAccountToken", None))];
    }
    let bundle = source.get("clusterTrustBundle");
    if bundle.exists() {
        let name = if bundle.has("name") { bundle.text("name") } else { bundle.text("signerName") };
        return vec![File::new(bundle.text("path"), ("ClusterTrustBundle", Some(name)))];
    }
    let certificate = source.get("podCertificate");
    let paths = [
        ("certificateChainPath", "PodCertificate chain"),
        ("keyPath", "PodCertificate key"),
        ("credentialBundlePath", "PodCertificate credential bundle"),
    ];
    let files = paths.map(|(field, what)| File::new(certificate.text(field), (what, None)));
    files.into_iter().filter(|file| !file.path.is_empty()).collect()
}
