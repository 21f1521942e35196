//! Chooses the best route to each prefix, and what to announce to a peer. Source: RFC 4271, section 9; RFC 4456.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use ipnet::IpNet;

use crate::Config;
use crate::update::{Path, Segment};

const LOCAL_PREF_DEFAULT: u32 = 100;

/// A received route.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Route {
    pub(crate) path: Arc<Path>,
    pub(crate) peer: IpAddr,
    pub(crate) peer_id: Ipv4Addr,
    pub(crate) internal: bool,
    /// Learned in an earlier session, and kept while the peer restarts.
    pub(crate) stale: bool,
}

pub(crate) fn select<'a>(
    config: &Config,
    routes: impl Iterator<Item = (&'a IpNet, &'a Route)>,
) -> BTreeMap<IpNet, Route> {
    let mut best: BTreeMap<IpNet, &Route> = BTreeMap::new();
    for (prefix, route) in routes.filter(|(prefix, route)| {
        config.accepts(prefix) && config.is_origin(route.peer, prefix) && is_usable(config, &route.path)
    }) {
        let current = best.entry(*prefix).or_insert(route);
        if route.cost() < current.cost() {
            *current = route;
        }
    }
    best.into_iter().map(|(prefix, route)| (prefix, route.clone())).collect()
}

/// Rejects loops and impossible next hops.
fn is_usable(config: &Config, path: &Path) -> bool {
    let next_hop = path.next_hop;
    !(path.as_path.iter().any(|segment| segment.numbers().contains(&config.as_number))
        || path.originator == Some(config.router_id)
        || path.cluster_list.contains(&config.router_id)
        || config.next_hops.contains(&next_hop)
        || next_hop.is_unspecified()
        || next_hop.is_loopback()
        || next_hop.is_multicast())
}

impl Route {
    fn local_pref(&self) -> u32 {
        self.path.local_pref.filter(|_| self.internal).unwrap_or(LOCAL_PREF_DEFAULT)
    }

    /// A stale route loses to any other, so that a node that took over a prefix is used at once.
    fn cost(&self) -> impl Ord + use<> {
        let hops = |segment: &Segment| if let Segment::Sequence(numbers) = segment { numbers.len() } else { 1 };
        let path = &self.path;
        let preference = Reverse(self.local_pref());
        let length: usize = path.as_path.iter().map(hops).sum();
        let id = path.originator.unwrap_or(self.peer_id);
        (self.stale, preference, length, path.origin, self.internal, id, path.cluster_list.len(), self.peer)
    }
}

/// The routes to announce to a peer.
pub(crate) fn export(
    config: &Config,
    best: &BTreeMap<IpNet, Route>,
    peer: IpAddr,
    internal: bool,
) -> BTreeMap<IpNet, Path> {
    let own = config.networks.iter().filter_map(|prefix| Some((*prefix, Path::originated(config.next_hop(prefix)?))));
    let mut paths: BTreeMap<IpNet, Path> = own.collect();
    if config.reflector {
        let learned = best.iter().filter(|(_, route)| route.peer != peer);
        paths.extend(learned.filter_map(|(prefix, route)| Some((*prefix, pass_on(config, prefix, route, internal)?))));
    }
    for path in paths.values_mut() {
        if internal {
            path.local_pref.get_or_insert(LOCAL_PREF_DEFAULT);
            continue;
        }
        match path.as_path.first_mut() {
            Some(Segment::Sequence(numbers)) if numbers.len() < usize::from(u8::MAX) => {
                numbers.insert(0, config.as_number)
            }
            _ => path.as_path.insert(0, Segment::Sequence(vec![config.as_number])),
        }
    }
    paths
}

/// Within the AS a route is reflected unchanged. Across its border this speaker becomes the next hop.
fn pass_on(config: &Config, prefix: &IpNet, route: &Route, to_internal: bool) -> Option<Path> {
    let mut path = Path::clone(&route.path);
    if !(route.internal && to_internal) {
        return Some(Path { origin: path.origin, as_path: path.as_path, ..Path::originated(config.next_hop(prefix)?) });
    }
    path.originator.get_or_insert(route.peer_id);
    path.cluster_list.insert(0, config.router_id);
    Some(path)
}
