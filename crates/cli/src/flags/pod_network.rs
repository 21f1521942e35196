//! Flags of one node's pod network, which `up`, `init`, `join` and `network` all take.

use std::path::PathBuf;

use anyhow::Result;
use clap::Args;
use coracle_instance::NetworkOptions;
use coracle_network::cni::Config as CniOptions;

use super::host_guard::HostGuardFlags;
use super::values::absolute;

#[derive(Debug, Args)]
pub struct PodNetworkFlags {
    /// MTU of this node's pods and tunnels [default: that of the node's interface, less the tunnel's overhead].
    #[arg(long, value_name = "BYTES", value_parser = clap::value_parser!(u32).range(576..=65_000))]
    pod_mtu: Option<u32>,
    /// With `--network cni`, --cni-chain or --container-runtime-endpoint, the directory whose first file configures the plugins.
    #[arg(long, value_name = "DIR", default_value_os_t = CniOptions::default().conf_dir)]
    cni_conf_dir: PathBuf,
    /// With `--network cni`, --cni-chain or --container-runtime-endpoint, the directories of the plugins [default: /opt/cni/bin,/usr/lib/cni].
    #[arg(long, value_name = "DIR,...", value_delimiter = ',')]
    cni_bin_dir: Vec<PathBuf>,
}

impl PodNetworkFlags {
    pub fn options(&self, host_guard: &HostGuardFlags) -> Result<NetworkOptions> {
        let dirs = if self.cni_bin_dir.is_empty() { CniOptions::default().bin_dirs } else { self.cni_bin_dir.clone() };
        let bin_dirs = dirs.iter().map(|dir| absolute(dir)).collect::<Result<_>>()?;
        Ok(NetworkOptions {
            pod_mtu: self.pod_mtu,
            cni: CniOptions { conf_dir: absolute(&self.cni_conf_dir)?, bin_dirs, is_chained: None },
            redirectable_ports: host_guard.redirect.allow_redirect.clone(),
            open_to_pods: host_guard.open_to_pods.clone(),
        })
    }
}
