//! Which node answers ARP and NDP for an address.
//!
//! All nodes rank the candidates in the same way. One holds the address when all above it fail its probes, so failover
//! needs neither the API server nor the Node's Ready condition.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use coracle_api_meta::fnv;
use coracle_api_types::Object as _;
use coracle_api_types::k8s_openapi::api::core::v1::Service;

use crate::report::{Port, PortState, Reach};
use crate::view::{self, FROM_RANGE, Member};

/// Limits the probes. Further nodes move up as the failed ones become NotReady.
const CANDIDATES_MAX: usize = 3;

/// Returns each address of a range with the first of its Services, and the ports of all of them.
pub(crate) fn by_address(services: &[Arc<Service>]) -> BTreeMap<IpAddr, (&Service, BTreeSet<Port>)> {
    let mut addresses = BTreeMap::new();
    for service in services {
        let read = || (view::assigned(service, FROM_RANGE), Vec::from_iter(view::ports(service)));
        let Some((assigned, ports)) = view::contained(&**service, read) else { continue };
        for address in assigned {
            addresses.entry(address).or_insert((&**service, BTreeSet::new())).1.extend(ports.iter().copied());
        }
    }
    addresses
}

/// Returns the members that may hold the address, in order. Adding or removing one leaves the order of the others.
pub(crate) fn candidates<'a>(ports: &BTreeSet<Port>, address: IpAddr, members: &[&'a Member]) -> Vec<&'a Member> {
    let mut candidates: Vec<&Member> =
        members.iter().copied().filter(|member| can_hold(member, ports, address, Reach::OnLink)).collect();
    candidates.sort_by_cached_key(|member| rank(&format!("{}/{address}", member.name)));
    candidates.truncate(CANDIDATES_MAX);
    candidates
}

/// Returns whether a member that advertises an address by BGP must also have it. The service proxy translates other
/// addresses before they are routed, but that of a Gateway has to reach a socket of the node.
pub(crate) fn needs_loopback(service: &Service, ports: &BTreeSet<Port>, address: IpAddr, member: &Member) -> bool {
    service.label("service.kubernetes.io/service-proxy-name") == Some("coracle-gateway")
        && can_hold(member, ports, address, Reach::Bgp)
}

fn can_hold(member: &Member, ports: &BTreeSet<Port>, address: IpAddr, reach: Reach) -> bool {
    coracle_budget::spend(ports.len());
    let is_reserved = |port| member.report.ports.get(port) == Some(&PortState::Reserved);
    member.report.addresses.get(&address) == Some(&reach) && !ports.iter().any(is_reserved)
}

/// FNV-1a with a final mix. Nodes of different releases must agree on it.
fn rank(text: &str) -> u64 {
    let hash = fnv::hash64(&[text.as_bytes()]);
    (hash ^ (hash >> 32)).wrapping_mul(0x9e37_79b9_7f4a_7c15)
}
