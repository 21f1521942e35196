//! Flags of the network between nodes.

use std::path::PathBuf;

use clap::Args;
use coracle_network::cni::Config as CniOptions;
use coracle_network::overlay::Backend;

use crate::settings::{Declare as _, Lifetime, stores};

#[derive(Debug, Args)]
pub struct OverlayFlags {
    /// How pod traffic travels between nodes: `vxlan` works on any network; `host-gw` needs all nodes in one subnet;
    /// `bgp` announces routes to nodes and routers; `ipip` adds an IP-in-IP tunnel to that; `mesh` encrypts with
    /// WireGuard; `udp` tunnels in user space; `cni` leaves the pod network to the plugins of --cni-conf-dir. The cluster
    /// keeps the value, and each worker applies it at its next start [default: vxlan].
    #[arg(long, value_name = "BACKEND", value_parser = backend, lifetime = Lifetime::Kept(stores::NETWORK))]
    network: Option<Backend>,
    /// With `vxlan` or `ipip`, encapsulates only the traffic between nodes of different subnets [default: false].
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    #[arg(lifetime = Lifetime::Kept(stores::NETWORK_CROSS_SUBNET))]
    network_cross_subnet: Option<bool>,
}

/// Parses `--network`. The name of another project is answered with the backend that works like it.
fn backend(name: &str) -> anyhow::Result<Backend> {
    let like = match name.to_ascii_lowercase().as_str() {
        "flannel" => "--network vxlan is its default mode, and host-gw and udp are its others",
        "calico" => "--network ipip is its default mode, and bgp the one without a tunnel",
        "weave" | "weave-net" => "--network mesh is its counterpart, an encrypted mesh that relays between nodes",
        _ => return Ok(name.parse()?),
    };
    anyhow::bail!("{name} is not built in: {like}. To install {name} itself, use --network cni")
}

#[derive(Debug, Args)]
pub struct MtuFlag {
    /// MTU of this node's pods and tunnels [default: that of the node's interface, less the tunnel's overhead].
    #[arg(long, value_name = "BYTES", value_parser = clap::value_parser!(u32).range(576..=65_000))]
    pub pod_mtu: Option<u32>,
}

#[derive(Debug, Args)]
pub struct CniFlags {
    /// With `--network cni`, --cni-chain or --container-runtime-endpoint, the directory whose first file configures the plugins.
    #[arg(long, value_name = "DIR", default_value_os_t = CniOptions::default().conf_dir)]
    cni_conf_dir: PathBuf,
    /// With `--network cni`, --cni-chain or --container-runtime-endpoint, the directories of the plugins [default: /opt/cni/bin,/usr/lib/cni].
    #[arg(long, value_name = "DIR,...", value_delimiter = ',')]
    cni_bin_dir: Vec<PathBuf>,
}

impl CniFlags {
    pub fn options(&self) -> anyhow::Result<CniOptions> {
        let dirs = if self.cni_bin_dir.is_empty() { CniOptions::default().bin_dirs } else { self.cni_bin_dir.clone() };
        let bin_dirs = dirs.iter().map(|dir| crate::flags::values::absolute(dir)).collect::<anyhow::Result<_>>()?;
        Ok(CniOptions { conf_dir: crate::flags::values::absolute(&self.cni_conf_dir)?, bin_dirs, is_chained: None })
    }
}
