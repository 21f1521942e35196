//! Finds and parses the network configuration, and derives each plugin's input from it.

use std::path::{Path, PathBuf};

use coracle_json::{Value, json};
use serde::{Deserialize, Serialize};

use super::VERSIONS;
use super::store::is_identifier;
use crate::Error;

const FILE_BYTES_MAX: u64 = 1 << 20;

/// A network configuration list.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct NetworkList {
    pub(super) name: String,
    pub(super) version: String,
    pub(super) plugins: Vec<Value>,
    pub(super) disable_gc: bool,
}

impl NetworkList {
    /// Reads the first file by name, as containerd does.
    pub(super) fn load(dir: &Path) -> Result<NetworkList, Error> {
        let path = configurations(dir).into_iter().next().ok_or_else(|| {
            Error::Cni(format!(
                "no CNI configuration in {}: install a network plugin, or set --cni-conf-dir",
                dir.display()
            ))
        })?;
        let invalid =
            |reason| Error::Cni(format!("CNI configuration {}: {reason}: correct or remove the file", path.display()));
        let mut config = read(&path).map_err(invalid)?;
        let name = config["name"].as_str().filter(|name| is_identifier(name));
        let is_list = path.extension().is_some_and(|extension| extension == "conflist");
        if let Some(name) = name.filter(|_| is_list && config["loadOnlyInlinedPlugins"].as_bool() != Some(true)) {
            let mut plugins = config["plugins"].as_array().cloned().unwrap_or_default();
            for extra in files(&dir.join(name), &["conf"]) {
                plugins.push(read(&extra).map_err(|reason| invalid(format!("{}: {reason}", extra.display())))?);
            }
            config["plugins"] = json!(plugins);
        }
        NetworkList::parse(&config).map_err(invalid)
    }

    fn parse(config: &Value) -> Result<NetworkList, String> {
        let name = config["name"].as_str().filter(|name| is_identifier(name)).ok_or("it has no valid name")?;
        let more = config["cniVersions"].as_array().into_iter().flatten();
        let offered: Vec<&str> = more.chain([&config["cniVersion"]]).filter_map(Value::as_str).collect();
        let version = VERSIONS.into_iter().rfind(|version| offered.contains(version));
        let version = version.ok_or_else(|| format!("its cniVersion is none of {}", VERSIONS.join(", ")))?;
        let plugins = config["plugins"].as_array().cloned().unwrap_or_else(|| vec![config.clone()]);
        if plugins.is_empty() || !plugins.iter().all(|plugin| is_identifier(type_of(plugin))) {
            return Err("it needs plugins, each with the name of a program as its type".to_owned());
        }
        let disable_gc = config["disableGC"].as_bool() == Some(true);
        Ok(NetworkList { name: name.to_owned(), version: version.to_owned(), plugins, disable_gc })
    }

    /// Whether the version is this one or a later one.
    pub(super) fn is_at_least(&self, version: &str) -> bool {
        self.version.as_str() >= version
    }

    /// The standard input of a plugin. It gets those of the `arguments` that it lists as its capabilities.
    pub(super) fn input(&self, plugin: &Value, arguments: &Value, previous: Option<&Value>) -> Value {
        let mut input = plugin.clone();
        (input["name"], input["cniVersion"]) = (json!(self.name), json!(self.version));
        for (capability, enabled) in plugin["capabilities"].as_object().into_iter().flatten() {
            if let Some(argument) = arguments.get(capability.as_str()).filter(|_| enabled.as_bool() == Some(true)) {
                if !input["runtimeConfig"].is_object() {
                    input["runtimeConfig"] = json!({});
                }
                input["runtimeConfig"][capability.as_str()] = argument.clone();
            }
        }
        if let Some(previous) = previous {
            input["prevResult"] = previous.clone();
        }
        input
    }
}

pub(super) fn type_of(plugin: &Value) -> &str {
    plugin["type"].as_str().unwrap_or_default()
}

/// Returns the network configurations of a directory, in the order of their names.
#[must_use]
pub fn configurations(dir: &Path) -> Vec<PathBuf> {
    files(dir, &["conf", "conflist", "json"])
}

pub(super) fn files(dir: &Path, extensions: &[&str]) -> Vec<PathBuf> {
    let mut paths: Vec<PathBuf> =
        std::fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path()).collect();
    paths.retain(|path| {
        path.is_file() && extensions.iter().any(|known| path.extension().is_some_and(|own| own == *known))
    });
    paths.sort();
    paths
}

pub(super) fn read(path: &Path) -> Result<Value, String> {
    if std::fs::metadata(path).is_ok_and(|metadata| metadata.len() > FILE_BYTES_MAX) {
        return Err(format!("it is larger than {FILE_BYTES_MAX} bytes"));
    }
    let bytes = std::fs::read(path).map_err(|error| error.to_string())?;
    let text = coracle_api_meta::text::decode(bytes).map_err(|error| error.to_string())?;
    coracle_json::from_str(&text).map_err(|error| error.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_plugin_gets_only_its_capabilities() {
        let plugin = json!({"type": "portmap", "capabilities": {"portMappings": true, "bandwidth": false}});
        let config =
            json!({"name": "n", "cniVersion": "0.4.0", "cniVersions": ["1.0.0", "9.0.0"], "plugins": [plugin]});
        let list = NetworkList::parse(&config).expect("a list");
        let input = list.input(&plugin, &json!({"portMappings": [1], "bandwidth": 2, "ipRanges": 3}), None);
        assert_eq!((&input["cniVersion"], &input["runtimeConfig"]), (&json!("1.0.0"), &json!({"portMappings": [1]})));
    }

    #[test]
    fn rejects_unusable_configurations() {
        for config in [
            json!([]),
            json!({"name": "n", "cniVersion": "0.2.0", "type": "bridge"}),
            json!({"name": "n", "cniVersion": "1.0.0", "type": "../../bin/sh"}),
            json!({"name": "n", "cniVersion": "1.0.0", "plugins": [7]}),
            json!({"name": "n", "cniVersion": "1.0.0", "plugins": []}),
        ] {
            assert!(NetworkList::parse(&config).is_err(), "{config}");
        }
    }

    #[test]
    fn reads_a_file_in_utf_16() -> std::io::Result<()> {
        let file = tempfile::NamedTempFile::new()?;
        std::fs::write(file.path(), "\u{feff}{}\r\n".encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<u8>>())?;
        assert_eq!(read(file.path()), Ok(json!({})));
        Ok(())
    }
}
