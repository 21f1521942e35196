//! The choice of backend, and what each needs from the host.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr};
use std::str::FromStr;

use coracle_host_net::{Kernel, Opening, Tun, TunnelKind};
use coracle_nft::{Family, Proto};
use coracle_plan_host::mtu::{IPV6_MIN, Mtu, Underlay};
use coracle_well_known::ports;
use ipnet::IpNet;
use serde::{Deserialize, Serialize};

use crate::Error;

pub(super) const BGP_PORT: u16 = ports::BGP;
/// The IP protocol number of IP-in-IP.
const PROTOCOL_IPIP: u8 = 4;

/// How packets travel between nodes. All nodes of a cluster use the same backend.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Backend {
    /// VXLAN in the kernel, compatible with flannel.
    #[default]
    Vxlan,
    /// Plain routes, for nodes on one link.
    HostGw,
    /// IP packets in UDP datagrams, forwarded by the agent. Compatible with flannel.
    Udp,
    /// Plain routes, distributed by BGP.
    Bgp,
    /// IP-in-IP in the kernel, with routes distributed by BGP.
    Ipip,
    /// WireGuard, relayed through a third node where a link is broken.
    Mesh,
    /// None of ours: CNI plugins connect the pods.
    Cni,
}

/// The settings of one node.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Config {
    /// The name of this node's Node object.
    pub node_name: String,
    /// How pod traffic reaches other nodes.
    pub backend: Backend,
    /// Uses the tunnel only for nodes in other subnets, and plain routes for the rest.
    pub cross_subnet: bool,
    /// The ranges from which nodes get their pod CIDRs. Empty if they are unknown.
    pub cluster_cidrs: Vec<IpNet>,
    /// The addresses that 1:1 NAT translates to the node's own. Other nodes send their tunnel packets there.
    pub external_ips: Vec<IpAddr>,
}

impl Backend {
    /// Every backend.
    pub const ALL: [Backend; 7] =
        [Backend::Vxlan, Backend::HostGw, Backend::Udp, Backend::Bgp, Backend::Ipip, Backend::Mesh, Backend::Cni];

    /// The value of `--network`.
    pub fn name(self) -> &'static str {
        match self {
            Backend::Vxlan => "vxlan",
            Backend::HostGw => "host-gw",
            Backend::Udp => "udp",
            Backend::Bgp => "bgp",
            Backend::Ipip => "ipip",
            Backend::Mesh => "mesh",
            Backend::Cni => "cni",
        }
    }

    /// Returns whether nodes learn their routes to each other over BGP.
    #[must_use]
    pub fn uses_bgp(self) -> bool {
        matches!(self, Backend::Bgp | Backend::Ipip)
    }

    /// Returns the addresses of a node, each with the bytes that the tunnel adds there.
    pub fn underlay(self, addresses: impl IntoIterator<Item = IpAddr>) -> Vec<Underlay> {
        addresses
            .into_iter()
            .map(|address| Underlay { address, overhead: self.overhead(Family::of(address)) })
            .collect()
    }

    /// Fails if a node with these addresses cannot send the IPv6 packets of its pods to other nodes. The kernel fragments
    /// the packets of all tunnels but those of VXLAN over IPv6.
    pub fn check_mtu(self, addresses: &[IpAddr], mtu: &Mtu) -> Result<(), Error> {
        if self != Backend::Vxlan || !mtu.is_ipv6_underlay_too_small || addresses.iter().any(IpAddr::is_ipv4) {
            return Ok(());
        }
        let needed = IPV6_MIN + self.overhead(Family::Ip6);
        Err(Error::Overlay(format!(
            "--network vxlan needs an MTU of {needed} on the node's interface to carry IPv6 pods over IPv6: raise the MTU, or use --network mesh"
        )))
    }

    /// The bytes that the tunnel adds to a packet on an underlay of this family.
    fn overhead(self, underlay: Family) -> u32 {
        const UDP: u32 = 8;
        const VXLAN: u32 = 8;
        const ETHERNET: u32 = 14;
        const WIREGUARD: u32 = 32;
        let ip = if underlay == Family::Ip { 20 } else { 40 };
        match self {
            Backend::Vxlan => ip + UDP + VXLAN + ETHERNET,
            Backend::Udp => ip + UDP,
            Backend::Mesh => ip + UDP + WIREGUARD,
            Backend::Ipip if underlay == Family::Ip => ip,
            Backend::HostGw | Backend::Bgp | Backend::Ipip | Backend::Cni => 0,
        }
    }

    /// The port that a node listens on unless it publishes another.
    pub(super) fn default_port(self) -> Option<u16> {
        match self {
            Backend::Vxlan => Some(8472),
            Backend::HostGw | Backend::Cni => None,
            Backend::Udp => Some(8285),
            Backend::Bgp | Backend::Ipip => Some(BGP_PORT),
            Backend::Mesh => Some(51820),
        }
    }

    /// The port on which nodes usually receive each other's tunnel or BGP traffic.
    #[must_use]
    pub fn port(self) -> Option<(Proto, u16)> {
        self.default_port().map(|port| (if self.uses_bgp() { Proto::Tcp } else { Proto::Udp }, port))
    }

    /// What a node that listens on `port` receives from other nodes, apart from plain pod traffic.
    pub(super) fn openings(self, port: Option<u16>) -> Vec<Opening> {
        let port = port.map(if self.uses_bgp() { Opening::Tcp } else { Opening::Udp });
        port.into_iter().chain((self == Backend::Ipip).then_some(Opening::Protocol(PROTOCOL_IPIP))).collect()
    }
}

impl fmt::Display for Backend {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(self.name())
    }
}

impl FromStr for Backend {
    type Err = Error;

    fn from_str(text: &str) -> Result<Backend, Error> {
        Backend::ALL.into_iter().find(|backend| backend.name() == text).ok_or_else(|| {
            let names = Backend::ALL.map(Backend::name).join(", ");
            Error::Overlay(format!("unknown network backend {text:?}: choose one of {names}"))
        })
    }
}

impl Config {
    /// Fails if the settings contradict each other.
    pub fn validate(&self) -> Result<(), Error> {
        if self.cross_subnet && !matches!(self.backend, Backend::Vxlan | Backend::Ipip) {
            return Err(Error::Overlay(format!(
                "--network-cross-subnet does not apply to --network {}: omit it, or choose vxlan or ipip",
                self.backend
            )));
        }
        Ok(())
    }
}

/// Fails if this host cannot run the backend.
#[coracle_tasks::boxed]
pub async fn preflight(backend: Backend) -> Result<(), Error> {
    let (checked, module) = match backend {
        Backend::Vxlan | Backend::HostGw | Backend::Bgp | Backend::Cni => return Ok(()),
        Backend::Ipip => {
            (Kernel::new()?.check_tunnel_support(TunnelKind::Ipip { local: Ipv4Addr::LOCALHOST }).await, "ipip")
        }
        Backend::Mesh => {
            let in_kernel = Kernel::new()?.check_tunnel_support(TunnelKind::Wireguard).await;
            (in_kernel.or_else(|error| Tun::check_support().map_err(|_| error)), "wireguard")
        }
        Backend::Udp => (Tun::check_support(), "tun"),
    };
    checked.map_err(|error| {
        Error::Overlay(format!(
            "this host cannot run --network {backend} ({}): load the kernel module with `modprobe {module}`, or use --network vxlan",
            error.chain()
        ))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flag_and_stored_names_agree() {
        for backend in Backend::ALL {
            assert_eq!(backend.to_string().parse::<Backend>().expect("a backend"), backend);
            assert_eq!(coracle_json::json!(backend).as_str(), Some(backend.name()));
        }
        assert!("weave".parse::<Backend>().expect_err("unknown").to_string().contains("vxlan, host-gw"));
    }

    #[test]
    fn cross_subnet_needs_a_kernel_tunnel() {
        let config = |backend| Config { backend, cross_subnet: true, ..Config::default() };
        assert!(config(Backend::Vxlan).validate().is_ok());
        assert!(config(Backend::HostGw).validate().is_err());
    }
}
