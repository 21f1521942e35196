//! Flags for the API server's outgoing connections, with kube-apiserver's names.

use std::path::PathBuf;

use anyhow::Result;
use clap::Args;
use coracle_supervisor::OutgoingFiles;

use crate::flags::values::absolute;
use crate::settings::{Change, Declare as _};

#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Serving")]
pub struct OutgoingFlags {
    /// An EgressSelectorConfiguration, with the proxies through which the API server reaches nodes, pods and webhooks.
    #[arg(long, value_name = "FILE")]
    #[arg(weakened_by(Change::Removed, "the API server connects to nodes and webhooks directly"))]
    egress_selector_config_file: Option<PathBuf>,
    /// A TracingConfiguration, with the OpenTelemetry collector that gets a span for each sampled request.
    #[arg(long, value_name = "FILE")]
    tracing_config_file: Option<PathBuf>,
    /// CA bundle that verifies the other API servers. With it, they get the requests for resources that only they serve.
    #[arg(long, value_name = "FILE")]
    peer_ca_file: Option<PathBuf>,
}

impl OutgoingFlags {
    pub fn files(&self) -> Result<OutgoingFiles> {
        let file = |path: &Option<PathBuf>| path.as_deref().map(absolute).transpose();
        Ok(OutgoingFiles {
            egress_selector_config_file: file(&self.egress_selector_config_file)?,
            tracing_config_file: file(&self.tracing_config_file)?,
            peer_ca_file: file(&self.peer_ca_file)?,
        })
    }
}
