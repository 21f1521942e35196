//! Moves the member when its machine's address changes.
//!
//! The member simply starts at the new address. Its own connections to the others carry the traffic in both directions,
//! so that even two members have a quorum, until the maintenance has told them the new peer URL.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr, UdpSocket};

use anyhow::{Context as _, Result};
use coracle_bootstrap::{DataDir, EtcdLocation, StackedMember};
use coracle_instance::{is_global_unicast, is_local};

use super::members::socket_address;

/// The IPv6 addresses, other than its own, from which the member may have called its peers.
///
/// etcd keeps its connections for good. When their temporary address expires, it hears nothing from its peers until TCP's
/// keepalive gives up, which takes minutes.
#[derive(Default)]
pub(super) struct Sources(BTreeSet<IpAddr>);

impl Sources {
    /// Looks at the host, and returns whether etcd must reconnect because one of them is gone.
    pub fn has_lost_one(&mut self, member: &StackedMember) -> bool {
        let current = member.others.iter().filter_map(|url| source_for(member.address, socket_address(url)?));
        self.update(member.address, current, &is_local)
    }

    fn update(
        &mut self,
        own: IpAddr,
        current: impl Iterator<Item = IpAddr>,
        is_local: &dyn Fn(IpAddr) -> bool,
    ) -> bool {
        // Without its own address, etcd would not start again.
        let has_lost_one = is_local(own) && self.0.iter().any(|source| !is_local(*source));
        if has_lost_one {
            self.0.clear();
        }
        self.0.extend(current.filter(|source| *source != own && source.is_ipv6() && is_global_unicast(source)));
        has_lost_one
    }
}

/// Returns the address that the member should have, when the API server has `wanted`.
pub(super) fn choose(member: &StackedMember, wanted: IpAddr) -> IpAddr {
    let sources: Vec<_> = member.others.iter().map(|url| source_for(wanted, socket_address(url)?)).collect();
    if is_local(wanted) && suits(wanted, &sources) { wanted } else { member.address }
}

/// Writes the member's certificate and record, and points the store at it. Each step can be repeated.
pub(super) fn save(data_dir: &DataDir, member: &StackedMember) -> Result<()> {
    coracle_bootstrap::prepare_etcd(data_dir, member, jiff::Timestamp::now())?;
    member.save(data_dir)?;
    let Some(location) = EtcdLocation::load(data_dir)? else { return Ok(()) };
    EtcdLocation { servers: vec![member.client_url()], ..location }.save(data_dir).context("record etcd's address")
}

/// Members accept an IPv4 connection only from the address in the certificate. An IPv6 connection may come from a
/// temporary address in the same /64. This also keeps the member from moving to a fallback address while the network is down.
fn suits(address: IpAddr, sources: &[Option<IpAddr>]) -> bool {
    let stands_for_it = |source: &IpAddr| match (*source, address) {
        (IpAddr::V6(source), IpAddr::V6(address)) => source.segments()[..4] == address.segments()[..4],
        (source, address) => source == address,
    };
    sources.is_empty() || sources.iter().flatten().any(stands_for_it)
}

/// Returns the source address of the route to `target`. No packet is sent.
fn source_for(family: IpAddr, target: SocketAddr) -> Option<IpAddr> {
    let any: IpAddr = if family.is_ipv4() { [0_u8; 4].into() } else { [0_u16; 8].into() };
    let socket = UdpSocket::bind((any, 0)).ok()?;
    socket.connect(target).and_then(|()| socket.local_addr()).ok().map(|source| source.ip())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn moves_only_to_an_address_from_which_the_others_are_reached() {
        let new = IpAddr::from([192, 0, 2, 9]);
        let other = IpAddr::from([198, 51, 100, 9]);
        assert!(suits(new, &[]) && suits(new, &[None, Some(new)]));
        assert!(!suits(new, &[None]) && !suits(new, &[Some(other), Some(other)]));
    }

    #[test]
    fn reconnects_once_when_a_source_has_expired() {
        let [own, first, second] = [1, 2, 3].map(|last| IpAddr::from([0x2001, 0xdb8, 0, 0, 0, 0, 0, last]));
        let mut sources = Sources::default();
        let mut look = |source, local: &[IpAddr]| sources.update(own, [source].into_iter(), &|ip| local.contains(&ip));

        assert!(!look(first, &[own, first]));
        assert!(!look(second, &[own, first, second]), "a deprecated address still works");
        assert!(!look(second, &[]), "the link is down");
        assert!(look(second, &[own, second]));
        assert!(!look(second, &[own, second]));
    }

    #[test]
    fn moves_to_a_stable_address_while_the_host_sends_from_a_temporary_one() {
        let new = "2001:db8:b::11".parse().expect("an address");
        assert!(suits(new, &["2001:db8:b:0:594:891:97be:63b3".parse().ok()]));
        assert!(!suits(new, &["2001:db8:a:0:594:891:97be:63b3".parse().ok(), "fe80::1".parse().ok(), None]));
    }
}
