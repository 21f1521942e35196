//! Finds the broken links of the `mesh` backend, and the nodes that relay around them.
//!
//! Each node probes its WireGuard peers and publishes those that stay silent. A link is broken if either end says so.
//! Both ends choose the relay from the published lists alone, so they choose the same one.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, UdpSocket};
use std::time::{Duration, Instant};

use coracle_host_net::PublicKey;
use ipnet::IpNet;

use super::nodes::NodeInfo;

/// A peer is probed when it has been silent for so long.
const PROBE_AFTER: Duration = Duration::from_secs(4);
/// WireGuard acknowledges a probe within ten seconds, with a keepalive.
const SILENT_AFTER: Duration = Duration::from_secs(30);
/// Shorter than the 30 seconds for which many routers keep an idle UDP mapping.
pub(super) const KEEPALIVE_SECONDS: u16 = 20;
/// Limits the size of the annotation.
const SILENT_NODES_MAX: usize = 256;
const DISCARD_PORT: u16 = 9;

/// When each peer was last heard.
#[derive(Default)]
pub(super) struct Liveness(BTreeMap<PublicKey, Heard>);

struct Heard {
    received_bytes: u64,
    at: Instant,
    /// Whether bytes have arrived since this process first looked.
    confirmed: bool,
}

/// What to do about the peers.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Verdict {
    pub(super) probes: Vec<IpAddr>,
    pub(super) silent: BTreeSet<String>,
}

impl Liveness {
    /// `received` counts the bytes from each peer. `local` has the list that was last published.
    pub(super) fn update(
        &mut self,
        local: &NodeInfo,
        peers: &[&NodeInfo],
        received: &BTreeMap<PublicKey, u64>,
        now: Instant,
    ) -> Verdict {
        self.0.retain(|key, _| received.contains_key(key));
        let mut verdict = Verdict::default();
        for peer in peers {
            let Some((key, bytes)) = peer.published.public_key.and_then(|key| Some((key, *received.get(&key)?))) else {
                continue;
            };
            let heard = self.0.entry(key).or_insert(Heard { received_bytes: bytes, at: now, confirmed: false });
            if heard.received_bytes != bytes {
                *heard = Heard { received_bytes: bytes, at: now, confirmed: true };
            }
            if !heard.confirmed || now >= heard.at + PROBE_AFTER {
                verdict.probes.extend(peer.pod_cidrs.first().map(probe_address));
            }
            // Two nodes behind NAT reach each other only on a common network, so they start with a relay.
            let is_unlikely = local.is_behind_nat && peer.is_behind_nat && bytes == 0;
            let was_silent = is_unlikely || (!heard.confirmed && local.published.silent_nodes.contains(&peer.name));
            if (was_silent || now >= heard.at + SILENT_AFTER) && verdict.silent.len() < SILENT_NODES_MAX {
                verdict.silent.insert(peer.name.clone());
            }
        }
        verdict
    }
}

/// An address that no pod has, and that is never relayed.
pub(super) fn probe_address(cidr: &IpNet) -> IpAddr {
    cidr.broadcast()
}

/// Sends an empty datagram through the tunnel. A failure shows as silence.
pub(super) fn probe(address: IpAddr) {
    let any: IpAddr = if address.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    if let Err(error) = UdpSocket::bind((any, 0)).and_then(|socket| socket.send_to(&[], (address, DISCARD_PORT))) {
        tracing::debug!(%error, %address, "failed to probe a node");
    }
}

/// The node to which `local` sends the packets for `peer`; `None` if there is no working path.
pub(super) fn next_hop<'a>(local: &NodeInfo, peer: &'a NodeInfo, others: &[&'a NodeInfo]) -> Option<&'a NodeInfo> {
    let hears =
        |a: &NodeInfo, b: &NodeInfo| a.published.public_key.is_some() && !a.published.silent_nodes.contains(&b.name);
    let linked = |a: &NodeInfo, b: &NodeInfo| hears(a, b) && hears(b, a);
    if local.published.public_key.is_none() || linked(local, peer) {
        return Some(peer);
    }
    others.iter().copied().find(|relay| relay.name != peer.name && linked(local, relay) && linked(relay, peer))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::overlay::nodes::Published;

    fn node(name: &str, silent: &[&str]) -> NodeInfo {
        let silent_nodes = silent.iter().map(|name| (*name).to_owned()).collect();
        let published = Published { public_key: Some([name.as_bytes()[0]; 32]), silent_nodes, ..Published::default() };
        NodeInfo {
            name: name.to_owned(),
            pod_cidrs: vec!["10.0.1.0/24".parse().expect("a CIDR")],
            published,
            ..NodeInfo::default()
        }
    }

    #[test]
    fn both_ends_choose_the_same_relay() {
        let a = node("a", &["d"]);
        let b = node("b", &["d"]);
        let c = node("c", &[]);
        let d = node("d", &[]);
        assert_eq!(next_hop(&a, &b, &[&b, &c, &d]), Some(&b));
        assert_eq!(next_hop(&a, &d, &[&b, &c, &d]), Some(&c));
        assert_eq!(next_hop(&d, &a, &[&a, &b, &c]), Some(&c));
        assert_eq!(next_hop(&a, &d, &[&b, &d]), None);
    }

    #[test]
    fn a_peer_is_silent_until_bytes_arrive() {
        let start = Instant::now();
        let peer = node("b", &[]);
        let update = |liveness: &mut Liveness, listed: &[&str], bytes, seconds| {
            let now = start + Duration::from_secs(seconds);
            let verdict = liveness.update(&node("a", listed), &[&peer], &[([b'b'; 32], bytes)].into(), now);
            (verdict.probes.len(), verdict.silent.len())
        };
        let liveness = &mut Liveness::default();
        assert_eq!(
            [(0, 0), (9, 5), (9, 10), (9, 35)].map(|(bytes, at)| update(liveness, &[], bytes, at)),
            [(1, 0), (0, 0), (1, 0), (1, 1)]
        );
        let restarted = &mut Liveness::default();
        assert_eq!([(9, 40), (10, 45)].map(|(bytes, at)| update(restarted, &["b"], bytes, at)), [(1, 1), (0, 0)]);
    }

    #[test]
    fn two_nodes_behind_nat_are_silent_from_the_start() {
        let silent = |natted: [bool; 2], bytes| {
            let local = NodeInfo { is_behind_nat: natted[0], ..node("a", &[]) };
            let peer = NodeInfo { is_behind_nat: natted[1], ..node("b", &[]) };
            Liveness::default().update(&local, &[&peer], &[([b'b'; 32], bytes)].into(), Instant::now()).silent.len()
        };
        assert_eq!([silent([true, true], 0), silent([true, true], 9), silent([true, false], 0)], [1, 0, 0]);
    }
}
