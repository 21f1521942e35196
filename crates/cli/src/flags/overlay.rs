//! Flags of the network between nodes.

use clap::Args;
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
