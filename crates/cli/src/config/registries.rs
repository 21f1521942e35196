//! The registry settings of the configuration file, for the commands that read no other key of it.

use anyhow::{Context as _, Result};
use coracle_image::Config;

use super::{Location, file};
use crate::flags::registries::parse_mirrors;

/// Returns the mirrors, the insecure registries and the registry directories. Fails if the file is invalid.
pub fn read() -> coracle_image::Result<Config> {
    read_at(&Location::from_environment()).map_err(|error| coracle_image::Error::Config(format!("{error:#}")))
}

fn read_at(location: &Location) -> Result<Config> {
    let mut config = Config::default();
    let Some((path, text)) = location.path().zip(location.read()?) else { return Ok(config) };
    for setting in file::parse(&text, path)?.settings {
        match setting.key.as_str() {
            "registry-mirror" => {
                config.mirrors = parse_mirrors(&setting.values).with_context(|| path.display().to_string())?
            }
            "insecure-registry" => config.insecure_registries = setting.values,
            "registry-config-dir" => config.hosts_dirs = setting.values.into_iter().map(Into::into).collect(),
            _ => {}
        }
    }
    Ok(config)
}
