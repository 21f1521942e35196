//! Admission options and their configuration file.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail};
use coracle_apiserver::{Admission, AdmissionFiles, AdmissionFlags, admission_plugins};
use coracle_client::Kubeconfig;

use super::files;

const CONFIG: &str = "--admission-control-config-file";

/// Admission options, under upstream's names.
#[derive(Debug, Clone, Default)]
pub struct AdmissionOptions {
    /// `--enable-admission-plugins`: plugins to run besides the defaults.
    pub enable: Vec<String>,
    /// `--disable-admission-plugins`: default plugins to leave out.
    pub disable: Vec<String>,
    /// The deprecated `--admission-control`: exactly these plugins.
    pub only: Vec<String>,
    /// `--admission-control-config-file`: the settings of the plugins.
    pub config_file: Option<PathBuf>,
    /// `--default-not-ready-toleration-seconds`.
    pub not_ready_seconds: Option<i64>,
    /// `--default-unreachable-toleration-seconds`.
    pub unreachable_seconds: Option<i64>,
}

impl AdmissionOptions {
    pub(crate) fn admission(&self) -> Result<Admission> {
        let mut enable = self.enable.clone();
        let mut disable = self.disable.clone();
        if !self.only.is_empty() {
            if !enable.is_empty() || !disable.is_empty() {
                bail!(
                    "admission-control and enable-admission-plugins/disable-admission-plugins flags are mutually exclusive"
                );
            }
            enable.clone_from(&self.only);
            let others = admission_plugins().map(|(name, _)| name.to_owned()).filter(|name| !enable.contains(name));
            disable = others.collect();
        }
        let flags = AdmissionFlags {
            enable,
            disable,
            not_ready_seconds: self.not_ready_seconds,
            unreachable_seconds: self.unreachable_seconds,
        };
        let files = AdmissionFiles {
            text: &|path| files::read(CONFIG, path).map_err(|error| format!("{error:#}")),
            kubeconfig: &|path| Kubeconfig::load(path).map_err(|error| error.to_string()),
        };
        let Some(path) = &self.config_file else {
            return Ok(Admission::new(&flags, None, Path::new("/"), &files)?);
        };
        let text = files::read(CONFIG, path)?;
        let dir = path.parent().unwrap_or(Path::new("/"));
        Admission::new(&flags, Some(&text), dir, &files).with_context(|| format!("{CONFIG} {}", path.display()))
    }
}
