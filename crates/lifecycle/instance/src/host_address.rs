//! Chooses the address that the Node publishes, and detects when the host's addresses change.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, UdpSocket};
use std::os::fd::OwnedFd;
use std::time::Duration;

use anyhow::{Result, ensure};
use coracle_host_net::{FloatingAddresses, HostNet as _, Kernel, bridges};
use ipnet::IpNet;
use rustix::net::netlink::SocketAddrNetlink;
use rustix::net::{AddressFamily, SocketFlags, SocketType};
use tokio::io::unix::AsyncFd;

/// `RTMGRP_LINK`, `RTMGRP_IPV4_IFADDR`, `RTMGRP_IPV4_ROUTE`, `RTMGRP_IPV6_IFADDR` and `RTMGRP_IPV6_ROUTE`.
/// Source: `linux/rtnetlink.h`.
const NETLINK_GROUPS: u32 = 0x1 | 0x10 | 0x40 | 0x100 | 0x400;
/// An address change comes in several steps; they are handled together.
const DEBOUNCE: Duration = Duration::from_millis(300);
const IPV6_SUBNET_PREFIX: u8 = 64;

/// Returns the addresses of `--node-ip`, or else detects one in the family of each of the cluster's `cidrs`. Only the first
/// is required. Those in `current` are kept where they are as good a choice as any other. In its family, the route to
/// `route_target` decides instead of the default route, which often leads through a NAT that other nodes cannot pass.
#[coracle_tasks::boxed]
pub async fn node_addresses(
    flag: &[IpAddr],
    cidrs: &[IpNet],
    route_target: Option<IpAddr>,
    current: &[IpAddr],
) -> Option<Vec<IpAddr>> {
    let ipv4 = match flag {
        [] => cidrs.first()?.addr().is_ipv4(),
        [any] if any.is_unspecified() => any.is_ipv4(),
        fixed => return Some(fixed.to_vec()),
    };
    let detect = |ipv4: bool| {
        let source = route_target.filter(|target| target.is_ipv4() == ipv4).and_then(route_source);
        let current = current.iter().copied().find(|ip| ip.is_ipv4() == ipv4);
        detect_from(source.or_else(|| default_route_source(ipv4)), ipv4, current)
    };
    let mut ips = vec![detect(ipv4).await?];
    if cidrs.len() > 1 {
        ips.extend(detect(!ipv4).await);
    }
    Some(ips)
}

/// Fails if the host lacks an address of `--node-ip`. Source: kubelet `validateNodeIP`.
pub fn validate_node_ips(ips: &[IpAddr]) -> Result<()> {
    for ip in ips {
        ensure!(is_local(*ip), "--node-ip {ip} not found in the host's network interfaces: correct or omit the flag");
    }
    Ok(())
}

/// Returns whether `ip` is assigned to this host, or unspecified.
#[must_use]
pub fn is_local(ip: IpAddr) -> bool {
    UdpSocket::bind((ip, 0)).is_ok()
}

/// Returns an address of one IP family at which other hosts reach this one. `current` is kept if no other is better.
pub async fn detect_ip(ipv4: bool, current: Option<IpAddr>) -> Option<IpAddr> {
    detect_from(default_route_source(ipv4), ipv4, current).await
}

async fn detect_from(source: Option<IpAddr>, ipv4: bool, current: Option<IpAddr>) -> Option<IpAddr> {
    // The virtual IP and the addresses of load balancers move to other machines.
    let floating = FloatingAddresses::held();
    let source = source.filter(|source| !floating.contains(source));
    if source.is_some() && (ipv4 || source == current) {
        return source;
    }
    let mut candidates = interface_addresses().await.unwrap_or_else(|error| {
        tracing::warn!(%error, "failed to list the host's addresses");
        Vec::new()
    });
    candidates.retain(|ip| ip.is_ipv4() == ipv4 && !floating.contains(ip));
    choose(source, &candidates, current)
}

/// Prefers the source address of the route, then the current address, then any other.
fn choose(source: Option<IpAddr>, candidates: &[IpAddr], current: Option<IpAddr>) -> Option<IpAddr> {
    let current = current.filter(|current| candidates.contains(current));
    let subnet = |ip| IpNet::new(ip, IPV6_SUBNET_PREFIX).ok().map(|net| net.trunc());
    match (source, current) {
        // With privacy extensions the source rotates daily within its subnet.
        (Some(source @ IpAddr::V6(_)), Some(current)) if subnet(source) == subnet(current) => Some(current),
        _ => source.or(current).or(candidates.first().copied()),
    }
}

/// The targets are documentation addresses (RFC 5737, RFC 3849).
fn default_route_source(ipv4: bool) -> Option<IpAddr> {
    route_source(if ipv4 { [192, 0, 2, 1].into() } else { [0x2001, 0xdb8, 0, 0, 0, 0, 0, 1_u16].into() })
}

/// Connecting a UDP socket sends nothing and reveals the source address.
fn route_source(target: IpAddr) -> Option<IpAddr> {
    let any: IpAddr = if target.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0)).ok()?;
    socket.connect((target, 9)).ok()?;
    Some(socket.local_addr().ok()?.ip()).filter(is_global_unicast)
}

/// Returns the addresses of interfaces that lead to other hosts.
async fn interface_addresses() -> Result<Vec<IpAddr>> {
    let kernel = Kernel::new()?;
    let routes = kernel.routes().await?;
    // The most specific route to an address is that of its own interface.
    let is_external = |ip: &IpAddr| {
        let own = routes.iter().filter(|route| route.net.contains(ip)).max_by_key(|route| route.net.prefix_len());
        own.is_some_and(|own| !bridges::is_local(&own.device))
    };
    Ok(kernel.addresses().await?.into_iter().filter(is_global_unicast).filter(is_external).collect())
}

/// As Go's `IP.IsGlobalUnicast`, which includes private ranges.
#[must_use]
pub fn is_global_unicast(ip: &IpAddr) -> bool {
    let is_link_scoped = match ip {
        IpAddr::V4(ip) => ip.is_link_local() || ip.is_broadcast(),
        IpAddr::V6(ip) => ip.is_unicast_link_local(),
    };
    !(is_link_scoped || ip.is_unspecified() || ip.is_loopback() || ip.is_multicast())
}

/// Netlink notifications about links, addresses and routes.
pub struct NetworkEvents(AsyncFd<OwnedFd>);

impl NetworkEvents {
    /// Opens the netlink socket.
    pub fn subscribe() -> std::io::Result<Self> {
        let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
        // The default protocol is `NETLINK_ROUTE`.
        let socket = rustix::net::socket_with(AddressFamily::NETLINK, SocketType::RAW, flags, None)?;
        rustix::net::bind(&socket, &SocketAddrNetlink::new(0, NETLINK_GROUPS))?;
        // The descriptor is owned, so the unsafe `register` would guarantee nothing more.
        #[allow(deprecated)]
        Ok(Self(AsyncFd::new(socket)?))
    }

    /// Waits until something has changed. The messages themselves are discarded.
    pub async fn changed(&self) {
        let Ok(mut ready) = self.0.readable().await else { return std::future::pending().await };
        tokio::time::sleep(DEBOUNCE).await;
        // `ENOBUFS` reports an overflow, after which more messages may be queued.
        while matches!(rustix::io::read(self.0.get_ref(), &mut [0; 64]), Ok(_) | Err(rustix::io::Errno::NOBUFS)) {}
        ready.clear_ready();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prefers_the_default_route_then_the_current_address() {
        let ip = |text: &str| text.parse::<IpAddr>().ok();
        let chosen = |source, candidates: &[&str], current| {
            let candidates: Vec<IpAddr> = candidates.iter().filter_map(|text| ip(text)).collect();
            choose(ip(source), &candidates, ip(current)).map(|ip| ip.to_string()).unwrap_or_default()
        };
        let both = ["10.0.0.1", "10.0.1.1"];
        assert_eq!(chosen("10.0.0.1", &both, "10.0.1.1"), "10.0.0.1");
        assert_eq!(chosen("", &both, "10.0.1.1"), "10.0.1.1");
        assert_eq!(chosen("", &both, "10.9.9.9"), "10.0.0.1");
        assert_eq!(chosen("", &[], "10.0.0.1"), "");
        assert_eq!(chosen("fd00::2", &["fd00::1", "fd00::2"], "fd00::1"), "fd00::1");
        assert_eq!(chosen("fd01::2", &["fd00::1", "fd01::2"], "fd00::1"), "fd01::2");
    }
}
