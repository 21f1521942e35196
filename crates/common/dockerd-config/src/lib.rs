//! Reads Docker's `daemon.json`.
//!
//! Coracle obeys only `ip`. It reads the rest to tell a user who comes from Docker what is missing.

mod protections;

use std::io::{ErrorKind, Read as _};
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use coracle_json::Value;

pub use self::protections::missing_protections;

const FILE_BYTES_MAX: u64 = 1 << 20;

/// The file exists, but its settings are unknown.
#[derive(Debug, thiserror::Error)]
#[error("cannot read {}: {reason}", path.display())]
pub struct Error {
    path: PathBuf,
    reason: String,
}

/// The content of a `daemon.json`.
#[derive(Debug, Clone)]
pub struct DaemonConfig {
    path: PathBuf,
    settings: Value,
}

impl DaemonConfig {
    /// Reads the file of the host's dockerd, or with `rootless` that of the user's own dockerd. Returns `None` if there
    /// is no such file. Blocks.
    pub fn load(rootless: bool) -> Result<Option<Self>, Error> {
        let dir = if rootless { user_config_dir() } else { Some(PathBuf::from("/etc")) };
        match dir {
            Some(dir) => Self::read(&dir.join("docker/daemon.json")),
            None => Ok(None),
        }
    }

    /// Reads the file at `path`. Returns `None` if it does not exist. Blocks.
    pub fn read(path: &Path) -> Result<Option<Self>, Error> {
        let mut bytes = Vec::new();
        match std::fs::File::open(path).and_then(|file| file.take(FILE_BYTES_MAX).read_to_end(&mut bytes)) {
            Ok(_) => Self::parse(path, bytes).map(Some),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            Err(error) => Err(Error { path: path.to_owned(), reason: error.to_string() }),
        }
    }

    /// Parses the content of the file at `path`. Like dockerd, it accepts an empty file and a byte order mark.
    pub fn parse(path: &Path, bytes: Vec<u8>) -> Result<Self, Error> {
        let path = path.to_owned();
        let text = coracle_api_meta::text::decode(bytes)
            .map_err(|error| Error { path: path.clone(), reason: error.to_string() })?;
        let text = text.trim();
        match coracle_json::from_slice::<Value>(if text.is_empty() { "{}" } else { text }.as_bytes()) {
            Ok(settings) if settings.is_object() => Ok(Self { path, settings }),
            Ok(_) => Err(Error { path, reason: "expected a JSON object".to_owned() }),
            Err(error) => Err(Error { path, reason: error.to_string() }),
        }
    }

    /// Returns the path of the file.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns `ip`: the address for the ports of the default bridge that name none. Fails if it is no address.
    pub fn port_address(&self) -> Result<Option<IpAddr>, Error> {
        let mut keys = self.settings.as_object().into_iter().flatten();
        let Some((_, value)) = keys.find(|(key, _)| key.eq_ignore_ascii_case("ip")) else { return Ok(None) };
        if value.is_null() || matches!(value.as_str(), Some("" | "0.0.0.0")) {
            return Ok(None);
        }
        let invalid =
            || Error { path: self.path.clone(), reason: format!("\"ip\" is {value}, which is no IP address") };
        value.as_str().and_then(|text| text.parse().ok()).map(Some).ok_or_else(invalid)
    }

    /// Returns the URLs of `registry-mirrors`, which are mirrors of Docker Hub.
    #[must_use]
    pub fn registry_mirrors(&self) -> Vec<&str> {
        self.settings["registry-mirrors"].as_array().into_iter().flatten().filter_map(Value::as_str).collect()
    }
}

fn user_config_dir() -> Option<PathBuf> {
    let variable = |name: &str| std::env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from);
    variable("XDG_CONFIG_HOME").or_else(|| Some(variable("HOME")?.join(".config")))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Result<DaemonConfig, Error> {
        DaemonConfig::parse(Path::new("daemon.json"), text.into())
    }

    #[test]
    fn reads_mirrors() {
        let config = parse("\u{feff}{\"registry-mirrors\": [\"https://mirror.example\"]}").unwrap();
        assert_eq!(config.registry_mirrors(), ["https://mirror.example"]);
        assert!(parse(" \n").unwrap().registry_mirrors().is_empty());
    }

    #[test]
    fn reads_the_address_of_ports() {
        let address = |text: &str| parse(text).unwrap().port_address();
        assert_eq!(address(r#"{"IP": "127.0.0.1"}"#).unwrap(), Some([127, 0, 0, 1].into()));
        assert_eq!(address(r#"{"ip": "0.0.0.0"}"#).unwrap(), None);
        assert_eq!(address("{}").unwrap(), None);
        assert!(address(r#"{"ip": "localhost"}"#).is_err());
    }

    #[test]
    fn a_broken_file_is_an_error_and_a_missing_file_is_not() {
        assert_eq!(parse("[]").unwrap_err().to_string(), "cannot read daemon.json: expected a JSON object");
        assert!(parse("{").is_err());
        assert!(DaemonConfig::read(Path::new("/nonexistent/daemon.json")).unwrap().is_none());
    }
}
