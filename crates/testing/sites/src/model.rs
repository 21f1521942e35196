//! Plays a story on snapshots, asks the planner as a node does, and checks the rules.

use std::net::IpAddr;

use coracle_plan_host::address::{self, Choice, History};
use coracle_plan_host::mtu::{self, Mtu, Underlay};
use coracle_plan_host::ranges::Taken;
use coracle_plan_host::{Address, Family, Host, Link, MAIN_TABLE, Neighbor};
use ipnet::IpNet;

use crate::{CONTROL_PLANE, Change, Event, LAN, Story};

const BRIDGE: &str = "coracle0";

/// A deliberate bug, which the rules must catch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Sabotage {
    /// The snapshot has Coracle's own bridge.
    ReadOwnLinks,
    /// The snapshot has no name servers.
    IgnoreNameServers,
    /// A node does not remember its address.
    ForgetChoices,
    /// The snapshot does not say which neighbor entries the kernel has made up.
    IgnoreNoarp,
}

/// A broken rule, with the story that led to it.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{story}{rule}")]
pub struct Violation {
    story: String,
    /// What went wrong.
    pub rule: String,
}

macro_rules! ensure {
    ($condition:expr, $($rule:tt)*) => {
        if !$condition {
            return Err(format!($($rule)*));
        }
    };
}

struct Node<'a> {
    story: &'a Story,
    sabotage: Option<Sabotage>,
    host: Host,
    families: &'a [Family],
    target: Option<IpAddr>,
    history: History,
    /// The address of the bridge, which a node publishes if the host has none.
    gateway: IpNet,
    published: Vec<IpAddr>,
    mtu: Mtu,
}

/// Checks the planner on the story of a seed.
pub fn judge(seed: u64, sabotage: Option<Sabotage>) -> Result<(), Violation> {
    let story = Story::generate(seed);
    play(&story, seed, sabotage).map_err(|rule| Violation { story: story.to_string(), rule })
}

fn play(story: &Story, seed: u64, sabotage: Option<Sabotage>) -> Result<(), String> {
    let hosts = story.setup.each_ref().map(|changes| {
        let mut host = Host::default();
        if sabotage != Some(Sabotage::IgnoreNameServers) {
            host.name_servers.extend(story.name_server);
        }
        [Change::AddLink(LAN)].iter().chain(changes).for_each(|change| change.apply(&mut host));
        host
    });

    let first = &hosts[CONTROL_PLANE];
    let families =
        if story.is_dual_stack { &[Family::Ip, Family::Ip6] } else { address::default_families(first, true) };
    let pods = check_ranges(story, first, families, seed)?;

    let targets = [story.advertised, Some(story.first_addresses[CONTROL_PLANE][0])];
    let gateway = IpNet::new_assert(pods.hosts().nth(1).unwrap_or(pods.addr()), pods.prefix_len());
    let mut nodes: Vec<Node<'_>> = Vec::new();
    for (host, target) in hosts.into_iter().zip(targets) {
        let (history, published, mtu) = Default::default();
        nodes.push(Node { story, sabotage, host, families, target, history, gateway, published, mtu });
    }

    for (node, expected) in nodes.iter_mut().zip(&story.first_addresses) {
        node.observe();
        ensure!(node.published == *expected, "a node starts at {:?} instead of {expected:?}", node.published);
    }
    check_no_warning(&nodes[CONTROL_PLANE], pods)?;
    let Some(pod_mtu) = story.pod_mtu else {
        ensure!(nodes[CONTROL_PLANE].mtu.is_ipv6_underlay_too_small, "the small MTU is not noticed");
        return Ok(());
    };

    story.events.iter().try_for_each(|event| happen(&mut nodes, event))?;
    for (node, expected) in nodes.iter_mut().zip(&story.last_addresses) {
        for when in ["after the events", "after a restart"] {
            node.observe();
            ensure!(node.published == *expected, "{when}, a node is at {:?} instead of {expected:?}", node.published);
            ensure!(node.mtu.pods == pod_mtu, "{when}, a new pod has the MTU {} instead of {pod_mtu}", node.mtu.pods);
            node.mtu = Mtu::default();
        }
    }
    Ok(())
}

fn happen(nodes: &mut [Node<'_>], event: &Event) -> Result<(), String> {
    let (Event::Change(machine, _) | Event::Restart(machine) | Event::Upgrade(machine)) = *event;
    let node = &mut nodes[machine];
    match event {
        Event::Change(_, change) => change.apply(&mut node.host),
        Event::Restart(_) => node.mtu = Mtu::default(),
        Event::Upgrade(_) => {
            node.history = History(node.published.iter().map(|ip| Choice { ip: *ip, link: String::new() }).collect());
        }
    }

    node.observe();
    let own = node.story.first_addresses[machine][0];
    let has_it = node.host.addresses.iter().any(|address| address.net.addr() == own);
    ensure!(!has_it || node.published[0] == own, "a node has left {own} for {}", node.published[0]);

    let before = (node.published.clone(), node.mtu);
    node.observe();
    ensure!(before == (node.published.clone(), node.mtu), "{before:?} changes although the host does not");
    Ok(())
}

/// Checks that no default range takes anything from the host, and returns the first node's range.
fn check_ranges(story: &Story, host: &Host, families: &[Family], seed: u64) -> Result<IpNet, String> {
    let taken = Taken::of(host);
    let mut ranges = Vec::new();
    for family in families {
        let of_all_nodes = if *family == Family::Ip { 16 } else { 48 };
        let pods = taken.pod_range(*family, true).map(|pods| IpNet::new_assert(pods.addr(), of_all_nodes).trunc());
        ranges.extend([pods, taken.pod_range(*family, false), taken.service_range(*family)]);
    }
    ranges.extend([taken.engine_default_subnet(seed as u32), taken.engine_subnet()]);
    ranges.extend(taken.local_node_ranges().into_iter().flatten().map(Some));

    let own = host.addresses.iter().map(|address| address.net.addr());
    let needed: Vec<IpAddr> = story.reached.iter().copied().chain(own).collect();
    for range in &ranges {
        let range = range.ok_or("no default range is found")?;
        let lost = needed.iter().find(|ip| range.contains(*ip));
        ensure!(lost.is_none(), "the host no longer reaches {lost:?}, which is in {range}");

        let mut preferred = host.routes.iter().filter(|route| route.table != MAIN_TABLE);
        let route = preferred.find(|route| route.net.contains(&range) || range.contains(&route.net));
        ensure!(route.is_none(), "{route:?} takes the traffic of {range}");
    }
    taken.pod_range(families[0], true).ok_or_else(|| "no range for pods".to_owned())
}

/// Checks that a running cluster does not warn of the range that it has chosen.
fn check_no_warning(node: &Node<'_>, pods: IpNet) -> Result<(), String> {
    let mut host = node.host.clone();
    host.own_ranges.push((pods, BRIDGE.to_owned()));
    // An IPv6 host that sends to an address of its own gets an entry for it on the loopback link.
    if pods.addr().is_ipv6() {
        let is_noarp = node.sabotage != Some(Sabotage::IgnoreNoarp);
        host.neighbors.push(Neighbor { ip: node.gateway.addr(), is_noarp });
    }

    let taken = Taken::of(&host);
    taken.conflict(pods).map_or(Ok(()), |need| Err(format!("the cluster warns that {pods} overlaps {need}")))
}

impl Node<'_> {
    /// Does what a node does whenever its host has changed.
    fn observe(&mut self) {
        let mut host = self.host.clone();
        if self.sabotage == Some(Sabotage::ReadOwnLinks) {
            host.links.push(Link { name: BRIDGE.to_owned(), mtu: self.mtu.pods, is_up: true, ..Link::default() });
            host.addresses.push(Address::new(self.gateway, BRIDGE));
        }
        if self.sabotage == Some(Sabotage::ForgetChoices) {
            self.history = History::default();
        }

        let chosen = address::choose(&host, self.families, self.target, &mut self.history);
        self.published = chosen.unwrap_or_else(|| vec![self.gateway.addr()]);

        let underlay: Vec<Underlay> = self.published.iter().map(|ip| self.underlay(*ip)).collect();
        let request = mtu::Request { underlay: &underlay, has_ipv6: self.families.contains(&Family::Ip6), fixed: None };
        self.mtu = mtu::plan(&host, &request).unwrap_or(self.mtu);
    }

    fn underlay(&self, address: IpAddr) -> Underlay {
        let header = if address.is_ipv4() { 20 } else { 40 };
        let overhead = match self.story.backend {
            "vxlan" => header + 30,
            "mesh" => header + 40,
            "udp" => header + 8,
            _ => 0,
        };
        Underlay { address, overhead }
    }
}
