//! Loads kubeconfig files, and rejects those that stock kubectl rejects.

use std::path::PathBuf;

use anyhow::{Context as _, Result, ensure};
use coracle_api_meta::{ObjectExt as _, Value, yaml};
use coracle_client::Kubeconfig;

use crate::fields::items;

/// The fields that YAML may read as a number or a boolean, by the kind of their entry.
const TEXT_FIELDS: [(&str, &[&str]); 3] = [
    ("cluster", &["server", "tls-server-name"]),
    ("context", &["cluster", "user", "namespace"]),
    ("user", &["token", "username", "password", "as", "as-uid"]),
];

/// Merges the files that exist. Fails if none does.
pub fn load(paths: &[PathBuf]) -> Result<Kubeconfig> {
    // A pipe can be read only once. The errors of reading and parsing come from the second reading.
    for path in paths.iter().filter(|path| path.is_file()) {
        let document = crate::manifest::read_file(path).ok().and_then(|text| yaml::first(&text).ok());
        check(&document.unwrap_or_default().value).with_context(|| format!("error loading config file {path:?}"))?;
    }
    Ok(Kubeconfig::load_all(paths)?)
}

/// Without this, `namespace: 2024` would select the namespace `default`.
fn check(config: &Value) -> Result<()> {
    let version = config.api_version();
    ensure!(
        config.kind() != "Config" || matches!(version, "" | "v1"),
        "no kind \"Config\" is registered for version {version:?}"
    );

    require_text(&config["current-context"], "current-context")?;
    for (kind, fields) in TEXT_FIELDS {
        for (index, entry) in items(&config[&format!("{kind}s")]).iter().enumerate() {
            require_text(&entry["name"], &format!("{kind}s[{index}].name"))?;
            for field in fields {
                require_text(&entry[kind][*field], &format!("{kind}s[{index}].{kind}.{field}"))?;
            }
        }
    }
    Ok(())
}

/// The message leaves out the value, which may be a password.
fn require_text(value: &Value, path: &str) -> Result<()> {
    ensure!(value.is_string() || value.is_null(), "{path} must be a string: put its value in quotes");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_must_be_strings() -> Result<()> {
        for (text, expected) in [
            ("{kind: Config, apiVersion: v1, users: [{name: '7', user: null}], contexts: null}", ""),
            ("{kind: Config, apiVersion: v2}", "no kind"),
            ("current-context: 7", "current-context must"),
            ("users: [{name: a}, {name: 7}]", "users[1].name must"),
            ("contexts: [{name: a, context: {namespace: 2024}}]", "contexts[0].context.namespace must"),
        ] {
            let message = check(&yaml::first(text)?.value).err().map(|error| error.to_string()).unwrap_or_default();
            assert!(message.starts_with(expected) && message.is_empty() == expected.is_empty(), "{text}: {message}");
        }
        Ok(())
    }
}
