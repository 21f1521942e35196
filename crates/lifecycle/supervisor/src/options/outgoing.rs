//! The files that say where the API server connects to.

use std::path::PathBuf;

use anyhow::{Context as _, Result};
use coracle_apiserver::{Egress, ServingOptions, Tracing};

use super::files;
use crate::standalone::certificates::read_ca_bundle;

/// Files under the names of their flags. They are read once, at the start.
#[derive(Debug, Clone, Default)]
pub struct OutgoingFiles {
    /// The EgressSelectorConfiguration.
    pub egress_selector_config_file: Option<PathBuf>,
    /// The TracingConfiguration.
    pub tracing_config_file: Option<PathBuf>,
    /// The CAs of the other API servers' certificates.
    pub peer_ca_file: Option<PathBuf>,
}

impl OutgoingFiles {
    /// Returns `options` with what the files configure.
    pub(crate) fn add_to(&self, options: &ServingOptions) -> Result<ServingOptions> {
        let mut options = options.clone();
        if let Some(path) = &self.egress_selector_config_file {
            let flag = "--egress-selector-config-file";
            let egress = Egress::parse(&files::read(flag, path)?, &|path| std::fs::read(path));
            options.egress = egress.with_context(|| format!("{flag} {}", path.display()))?;
        }
        options.egress.use_environment(coracle_image::Proxies::from_environment(|name| std::env::var(name).ok()));
        if let Some(path) = &self.tracing_config_file {
            let flag = "--tracing-config-file";
            let tracing = Tracing::parse(&files::read(flag, path)?);
            options.tracing = Some(tracing.with_context(|| format!("{flag} {}", path.display()))?);
        }
        if let Some(path) = &self.peer_ca_file {
            options.peer_ca_pem = Some(read_ca_bundle("--peer-ca-file", path)?);
        }
        Ok(options)
    }
}
