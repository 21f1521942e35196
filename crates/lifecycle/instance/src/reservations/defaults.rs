//! Default API port and CIDRs of a new cluster: the first that no other cluster or program uses.

use std::fs::File;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener};
use std::path::Path;

use anyhow::{Context as _, Result};
use coracle_bootstrap::DataDir;
use coracle_host_net::{HostNet as _, Kernel};
use coracle_well_known::ports;
use ipnet::{IpNet, Ipv4Net, Ipv6Net};

use crate::HostNames;

/// Number of ports and of CIDRs that are tried.
const CANDIDATES_MAX: u8 = 100;

/// Values for flags that were not given.
#[derive(Debug)]
pub struct Defaults {
    /// `--listen`.
    pub listen: SocketAddr,
    /// `--pod-cidr`.
    pub pod_cidr: IpNet,
    /// `--service-cidr`.
    pub service_cidr: IpNet,
    /// Keeps other new clusters from choosing the same values. Hold it until the cluster has started.
    _lock: Option<File>,
}

impl Default for Defaults {
    /// The values of the first cluster on a host.
    fn default() -> Self {
        Self { listen: listen(0), pod_cidr: pod_cidr(0), service_cidr: service_cidr(0), _lock: None }
    }
}

impl Defaults {
    /// Finds free values for a new cluster in `data_dir`. Without a node, CIDRs cannot conflict. `is_usable` may rule
    /// out further addresses of the API.
    pub async fn find(data_dir: &DataDir, node: bool, is_usable: fn(SocketAddr) -> bool) -> Result<Self> {
        let lock = super::lock_dir(Path::new("/run")).await;
        let peers = super::peers(data_dir);
        let port_of = |listen: &str| listen.rsplit(':').next()?.parse::<u16>().ok();
        let is_free = |address: &SocketAddr| {
            let reserved = peers.iter().any(|peer| port_of(&peer.settings.listen) == Some(address.port()));
            !reserved && TcpListener::bind(address).is_ok() && is_usable(*address)
        };
        // If none is free, the start reports the conflict of the first.
        let listen = (0..CANDIDATES_MAX).map(listen).find(is_free).unwrap_or(listen(0));
        if !node {
            return Ok(Self { listen, _lock: lock, ..Self::default() });
        }
        let [pod_cidr, service_cidr] = Self::cidrs(data_dir, true, true).await?;
        Ok(Self { listen, pod_cidr, service_cidr, _lock: lock })
    }

    /// Finds a free pod CIDR and service CIDR of one IP family.
    pub async fn cidrs(data_dir: &DataDir, node: bool, ipv4: bool) -> Result<[IpNet; 2]> {
        let candidates: [fn(u8) -> IpNet; 2] =
            if ipv4 { [pod_cidr, service_cidr] } else { [pod_cidr_ipv6, service_cidr_ipv6] };
        if !node {
            return Ok(candidates.map(|nth| nth(0)));
        }
        let bridge = HostNames::of(&crate::instance_name(data_dir.root())).bridge;
        let routes = Kernel::new().context("open netlink")?.routes().await?;
        let routed: Vec<IpNet> =
            routes.into_iter().filter(|route| route.device != bridge).map(|route| route.net).collect();
        let reserved = super::peer_cidrs(data_dir);
        Ok(candidates.map(|nth| first_free(nth, &routed, &reserved)))
    }
}

/// A wider route, such as a VPN's `10.0.0.0/8`, is no conflict; a wider CIDR of another cluster is.
fn first_free(nth: fn(u8) -> IpNet, routed: &[IpNet], reserved: &[IpNet]) -> IpNet {
    let is_free = |cidr: &IpNet| {
        !routed.iter().chain(reserved).any(|net| cidr.contains(net)) && !reserved.iter().any(|net| net.contains(cidr))
    };
    (0..CANDIDATES_MAX).map(nth).find(is_free).unwrap_or(nth(0))
}

fn listen(index: u8) -> SocketAddr {
    (Ipv4Addr::LOCALHOST, ports::API_SERVER + u16::from(index)).into()
}

fn pod_cidr(index: u8) -> IpNet {
    Ipv4Net::new_assert(Ipv4Addr::new(10, 244, index, 0), 24).into()
}

fn service_cidr(index: u8) -> IpNet {
    Ipv4Net::new_assert(Ipv4Addr::new(10, 96 + index, 0, 0), 16).into()
}

/// Each is in a /48 of its own, from which further nodes get theirs.
fn pod_cidr_ipv6(index: u8) -> IpNet {
    Ipv6Net::new_assert(Ipv6Addr::new(0xfd00, 0x10, 0x244 + u16::from(index), 0, 0, 0, 0, 0), 64).into()
}

fn service_cidr_ipv6(index: u8) -> IpNet {
    Ipv6Net::new_assert(Ipv6Addr::new(0xfd00, 0x10, 0x96 + u16::from(index), 0, 0, 0, 0, 0), 112).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn skips_cidrs_in_use() {
        let nets = |all: &[&str]| all.iter().map(|net| net.parse().expect("CIDR")).collect::<Vec<IpNet>>();
        let first = |routed, reserved| first_free(pod_cidr, &nets(routed), &nets(reserved)).to_string();
        assert_eq!(first(&["10.0.0.0/8"], &[]), "10.244.0.0/24");
        assert_eq!(first(&["10.244.0.128/25"], &[]), "10.244.1.0/24");
        assert_eq!(first(&[], &["10.244.0.0/22"]), "10.244.4.0/24");
    }
}
