//! Admission and API enablement flags, with kube-apiserver's names.

use std::path::PathBuf;

use anyhow::Result;
use clap::Args;
use coracle_apiserver::RuntimeConfig;
use coracle_supervisor::AdmissionOptions;

use crate::settings::{Change, Declare as _, Scope};

#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Admission")]
pub struct AdmissionFlags {
    /// Admission plugins to enable in addition to the defaults; all plugins are listed at the end of this help.
    #[arg(long, value_name = "NAMES", value_delimiter = ',', scope = Scope::Cluster)]
    #[arg(weakened_by(Change::LosesAnItem, "fewer admission plugins are enabled"))]
    enable_admission_plugins: Vec<String>,
    /// Admission plugins to disable.
    #[arg(long, value_name = "NAMES", value_delimiter = ',', scope = Scope::Cluster)]
    #[arg(weakened_by(Change::GainsAnItem, "more admission plugins are disabled"))]
    disable_admission_plugins: Vec<String>,
    /// Deprecated: enables exactly these plugins.
    #[arg(long, value_name = "NAMES", value_delimiter = ',', hide = true, scope = Scope::Cluster)]
    admission_control: Vec<String>,
    /// Configuration of admission plugins (AdmissionConfiguration).
    #[arg(long, value_name = "FILE", scope = Scope::Cluster)]
    #[arg(weakened_by(Change::Removed, "admission plugins have their default configuration"))]
    admission_control_config_file: Option<PathBuf>,
    /// How long pods tolerate a node that is not ready, unless they have their own toleration [default: 300].
    #[arg(long, value_name = "SECONDS", scope = Scope::Cluster)]
    default_not_ready_toleration_seconds: Option<i64>,
    /// How long pods tolerate an unreachable node, unless they have their own toleration [default: 300].
    #[arg(long, value_name = "SECONDS", scope = Scope::Cluster)]
    default_unreachable_toleration_seconds: Option<i64>,
    /// API versions to enable or disable, such as api/all=true, api/alpha=true or GROUP/VERSION=false.
    #[arg(long, value_name = "KEY=BOOL", value_delimiter = ',', scope = Scope::Cluster)]
    runtime_config: Vec<String>,
}

impl AdmissionFlags {
    pub fn options(&self) -> Result<AdmissionOptions> {
        Ok(AdmissionOptions {
            enable: self.enable_admission_plugins.clone(),
            disable: self.disable_admission_plugins.clone(),
            only: self.admission_control.clone(),
            config_file: self
                .admission_control_config_file
                .as_deref()
                .map(crate::flags::values::absolute)
                .transpose()?,
            not_ready_seconds: self.default_not_ready_toleration_seconds,
            unreachable_seconds: self.default_unreachable_toleration_seconds,
        })
    }

    pub fn runtime_config(&self) -> Result<RuntimeConfig> {
        RuntimeConfig::parse(&self.runtime_config).map_err(anyhow::Error::msg)
    }
}
