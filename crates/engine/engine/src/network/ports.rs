//! Published ports: a socket reserves each, and DNAT rules forward it.

use std::io::ErrorKind;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::os::fd::OwnedFd;

use coracle_host_net::{HostNet as _, Kernel};
use coracle_nft::{ChainHook, Expr, Family, Hook, Parts, Proto, Rule};
use ipnet::IpNet;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::net::{self, AddressFamily, SocketFlags, SocketType};

use super::cluster_ports::ClusterPorts;
use crate::{Error, InterfaceAddress, PortBinding, Protocol, Result};

/// After the host ports of pods and before the Service rules.
const PRIORITY_DESTINATION_NAT: i32 = -103;
const PRIORITY_SOURCE_NAT: i32 = 100;
const BACKLOG: i32 = 1024;

/// Binds the host ports, so that no other program can take them. Returns the bindings with the ports that the kernel chose.
pub(super) fn reserve(ports: &[PortBinding], taken: &ClusterPorts) -> Result<(Vec<PortBinding>, Vec<OwnedFd>)> {
    let reserve_exactly = |port: &PortBinding| -> Result<(PortBinding, OwnedFd)> {
        let address = port.host_address();
        if address.is_ipv6() && coracle_rootless::is_inside() {
            return Err(Error::Invalid(format!("publishing a port on {address} needs root: use an IPv4 address")));
        }
        if let Some(user) = taken.user_of(port) {
            return Err(Error::Conflict(format!(
                "failed to bind host port {address}/{}: address already in use by {user}; choose another host port",
                port.protocol
            )));
        }

        let bound = bind(port, true);
        // The rules would also take a port from a program in the user's network namespace.
        if coracle_rootless::is_inside() && !bound.as_ref().is_err_and(|error| error.kind() == ErrorKind::AddrInUse) {
            return reserve_outside(port);
        }
        let (local, socket): (_, OwnedFd) = bound.map_err(|error| {
            let cause = match error.kind() {
                ErrorKind::AddrInUse => "address already in use; choose another host port".to_owned(),
                ErrorKind::AddrNotAvailable => "the host has no such address".to_owned(),
                _ => error.to_string(),
            };
            Error::Conflict(format!("failed to bind host port {address}/{}: {cause}", port.protocol))
        })?;
        Ok((PortBinding { host_port: local.port(), host_port_last: 0, ..*port }, socket))
    };
    let reserve_one = |port: &PortBinding| {
        let at = |host_port| reserve_exactly(&PortBinding { host_port, ..*port });
        let earlier = (port.host_port..port.host_port_last).find_map(|host_port| at(host_port).ok());
        earlier.map_or_else(|| at(port.host_port.max(port.host_port_last)), Ok)
    };
    ports.iter().map(reserve_one).collect()
}

/// Without root, the rules are in a network namespace of the user, to which the port of the host is relayed.
fn reserve_outside(port: &PortBinding) -> Result<(PortBinding, OwnedFd)> {
    use coracle_rootless::{Forward, NODE_IP, Protocol as Relayed};
    let protocol = if port.protocol == Protocol::Tcp { Relayed::Tcp } else { Relayed::Udp };
    let target = if port.host_ip.is_unspecified() { NODE_IP.into() } else { port.host_ip };
    let forward = Forward { protocol, listen: (port.host_ip, port.host_port).into(), target: (target, 0).into() };
    let held = coracle_rootless::hold(forward);
    let held =
        held.map_err(|error| Error::Conflict(format!("failed to bind {} host port {error:#}", port.protocol)))?;
    Ok((PortBinding { host_port: held.address.port(), host_port_last: 0, ..*port }, held.connection))
}

/// Has a new keeper relay a port whose keeper was killed. `socket` is what [`reserve`] has returned for it.
pub(super) fn restore_relay(port: &PortBinding, socket: &mut OwnedFd) -> Result<()> {
    // Without any flag, only a closed connection is an event.
    let is_closed = || poll(&mut [PollFd::new(&*socket, PollFlags::empty())], Some(&Timespec::default())) == Ok(1);
    if coracle_rootless::is_inside() && is_closed() {
        *socket = reserve_outside(port)?.1;
    }
    Ok(())
}

/// Binds the reserved ports that name no address for IPv6 too, and returns those that were free.
pub(super) fn reserve_implied(ports: &[PortBinding], taken: &ClusterPorts) -> (Vec<PortBinding>, Vec<OwnedFd>) {
    let reserve_one = |port: &PortBinding| {
        let port = PortBinding { host_ip: Ipv6Addr::UNSPECIFIED.into(), ..*port };
        if taken.user_of(&port).is_some() {
            return None;
        }
        Some((port, bind(&port, is_relayed(&port)).ok()?.1))
    };
    ports.iter().filter(|port| port.is_for_any_address()).filter_map(reserve_one).unzip()
}

/// Returns whether the port's socket gets the traffic that no rule forwards. See [`super::relay`].
pub(super) fn is_relayed(port: &PortBinding) -> bool {
    port.host_ip.is_ipv6() && port.dual_stack.is_some() && !coracle_rootless::is_inside()
}

/// Unless the socket `listens`, a client that tries `::1` first is refused at once and goes on to 127.0.0.1.
fn bind(port: &PortBinding, listens: bool) -> std::io::Result<(SocketAddr, OwnedFd)> {
    let family = if port.host_ip.is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 };
    let kind = if port.protocol == Protocol::Tcp { SocketType::STREAM } else { SocketType::DGRAM };
    let listens = listens && port.protocol == Protocol::Tcp;
    let socket = net::socket_with(family, kind, SocketFlags::CLOEXEC | SocketFlags::NONBLOCK, None)?;
    net::sockopt::set_socket_reuseaddr(&socket, listens)?;
    if port.host_ip.is_ipv6() {
        net::sockopt::set_ipv6_v6only(&socket, true)?;
    }

    net::bind(&socket, &port.host_address())?;
    if listens {
        net::listen(&socket, BACKLOG)?;
    }
    Ok((SocketAddr::try_from(net::getsockname(&socket)?)?, socket))
}

/// Returns the table that forwards `ports` to the container at `address`.
pub(super) fn table(address: InterfaceAddress, ports: &[PortBinding]) -> Parts {
    let ip = address.ip;
    let subnet = IpNet::new_assert(address.ip, address.prefix_len).trunc();
    let forward = |port: &PortBinding| {
        let destination = if port.host_ip.is_unspecified() {
            Expr::DestinationLocal { not: false }
        } else {
            Expr::Destination { net: port.host_ip.into(), not: false }
        };
        let protocol = Expr::L4Proto(if port.protocol == Protocol::Tcp { Proto::Tcp } else { Proto::Udp });
        let mut exprs = vec![protocol, Expr::DestinationPort(port.host_port), destination];
        // IPv6 cannot route a packet from ::1 to another interface.
        exprs
            .extend(ip.is_ipv6().then(|| Expr::Destination { net: IpAddr::V6(Ipv6Addr::LOCALHOST).into(), not: true }));
        exprs.push(Expr::Dnat { address: ip, port: port.container_port });
        // The comment tells the rule from one that a saved ruleset has brought back.
        Rule::new(exprs).comment(&format!(
            "{}/{} to {}",
            port.host_address(),
            port.protocol,
            SocketAddr::new(ip, port.container_port)
        ))
    };
    let mut parts = Parts::default();
    // A neighbor can send packets to 127.0.0.1, and DNAT comes before the check that would drop them.
    let external = ports.iter().filter(|port| !port.host_ip.is_loopback()).map(forward).collect();
    parts.base_chain("prerouting", ChainHook::nat(Hook::Prerouting, PRIORITY_DESTINATION_NAT), external);
    let local = ports.iter().map(forward).collect();
    parts.base_chain("output", ChainHook::nat(Hook::Output, PRIORITY_DESTINATION_NAT), local);
    let from = Expr::Source { net: subnet, not: false };
    let to = Expr::Destination { net: ip.into(), not: false };
    let hairpin = Rule::new(vec![from, to, Expr::CtDnat { not: false }, Expr::Masquerade]);
    let hairpin = hairpin.comment("the reply would bypass the host");
    parts.base_chain("postrouting", ChainHook::nat(Hook::Postrouting, PRIORITY_SOURCE_NAT), vec![hairpin]);
    parts
}

/// Makes clients that keep sending to a published UDP port follow a change of its rules.
pub(super) async fn delete_udp_flows(host: &Kernel, family: Family, ports: &[PortBinding]) -> Result<()> {
    let udp: Vec<u16> = ports.iter().filter(|port| port.protocol == Protocol::Udp).map(|port| port.host_port).collect();
    if udp.is_empty() {
        return Ok(());
    }
    let mut flows = host.udp_flows(family).await?;
    let local = host.addresses().await?;
    flows.retain(|flow| udp.contains(&flow.destination.port()) && local.contains(&flow.destination.ip()));
    host.delete_udp_flows(&flows).await?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    fn binding(host_ip: Ipv4Addr, host_port: u16, protocol: Protocol) -> PortBinding {
        PortBinding { host_port, ..PortBinding::new(80, protocol, Some(host_ip.into())) }
    }

    #[test]
    fn a_port_on_loopback_is_not_forwarded_for_other_machines() {
        let ports =
            [(Ipv4Addr::LOCALHOST, 1), (Ipv4Addr::UNSPECIFIED, 2)].map(|(ip, port)| binding(ip, port, Protocol::Tcp));
        let ip = Ipv4Addr::new(192, 0, 2, 2);
        let gateway = Ipv4Addr::new(192, 0, 2, 1);
        let parts = table(InterfaceAddress { ip: ip.into(), gateway: gateway.into(), prefix_len: 24 }, &ports);
        let forwards = |chain: &str, port| {
            parts.chains[chain].rules.iter().any(|rule| rule.exprs.contains(&Expr::DestinationPort(port)))
        };
        assert_eq!([forwards("prerouting", 1), forwards("prerouting", 2)], [false, true]);
        assert_eq!([forwards("output", 1), forwards("output", 2)], [true, true]);
    }

    #[test]
    fn a_chosen_port_stays_reserved() {
        for protocol in [Protocol::Tcp, Protocol::Udp] {
            let (chosen, _sockets) =
                reserve(&[binding(Ipv4Addr::LOCALHOST, 0, protocol)], &ClusterPorts::default()).expect("a free port");
            assert_ne!(chosen[0].host_port, 0);
            let error = reserve(&chosen, &ClusterPorts::default()).expect_err("the port is taken").to_string();
            assert!(error.contains("address already in use"), "{error}");
        }
    }
}
