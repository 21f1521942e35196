//! Moves the member when its machine's address changes.
//!
//! The member simply starts at the new address. Its own connections to the others carry the traffic in both directions,
//! so that even two members have a quorum, until the maintenance has told them the new peer URL.

use std::net::{IpAddr, SocketAddr, UdpSocket};

use anyhow::{Context as _, Result};
use coracle_bootstrap::{DataDir, EtcdLocation, StackedMember};
use coracle_instance::is_local;

use super::members::socket_address;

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

/// Members accept a connection only from the address in the certificate. This also keeps the member from moving to a
/// fallback address while the network is down.
fn suits(address: IpAddr, sources: &[Option<IpAddr>]) -> bool {
    sources.is_empty() || sources.contains(&Some(address))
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
}
