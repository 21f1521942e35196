//! The chains and sets for the node's pods: all of the table except the pods that are peers.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use coracle_api_meta::ObjectKey;
use coracle_budget::{Cost, Fault, produce, spend};
use coracle_nft::{Data, Expr, Field, Key, MARK_EXTERNAL, MARK_INGRESS, Parts, Proto, Rule, Set, Type, Value, Verdict};
use coracle_well_known::ports;
use ipnet::IpNet;

use crate::base::{self, DNS_SERVERS, HAIRPINS, LOAD_BALANCERS};
use crate::endpoint::{Endpoint, Labels, LocalPod, NamedPorts, Workload};
use crate::policy::{Allow, Direction, Peer, Peers, Policy, Port};
use crate::ranges::{self, Range};
use crate::{Settings, ingress, ingress_address};

/// Maximum number of pairs of a peer and a port interval in one profile. Overlapping port ranges make this grow with
/// the square of a policy's size.
const PROFILE_ENTRIES_MAX: usize = 1 << 17;
/// What a combination of a peer and a port interval is charged.
const ENTRY_BYTES: usize = 32;
/// What an element of a set is charged.
const ELEMENT_BYTES: usize = 512;
/// What a chain or a set is charged.
const OBJECT_BYTES: usize = 3 << 10;
/// What a set is charged for each earlier set of its namespace, which leaves room for about 5,700. The kernel scans
/// them all to add or find one, and no other rule of the node can change meanwhile.
const SET_STEPS: usize = 3;
/// The sets of a namespace may hold each pod of the cluster this many times before their elements are charged.
const MEMBERSHIPS_FREE: usize = 16;
/// How many elements the sets of pods may gain before they are charged again.
const GROWTH_ELEMENTS_MAX: usize = 8192;
/// The namespace of the pods that cluster DNS and the Ingress controller count as.
pub(crate) const SYSTEM_NAMESPACE: &str = "kube-system";

/// By namespace, then by name.
pub(crate) type Policies = BTreeMap<String, BTreeMap<String, Policy>>;

pub(crate) struct Inputs<'a> {
    pub(crate) settings: &'a Settings,
    pub(crate) policies: &'a Policies,
    pub(crate) local_pods: &'a BTreeMap<IpAddr, LocalPod>,
    pub(crate) dns_servers: &'a BTreeSet<IpAddr>,
    pub(crate) system_labels: Option<Arc<Labels>>,
    pub(crate) own_cidr: Option<IpNet>,
    pub(crate) peer_cidrs: &'a [IpNet],
    pub(crate) load_balancers: &'a BTreeSet<Key>,
    /// The number of pods in the cluster.
    pub(crate) pods: usize,
    /// Counts the elements of a set of pods, given its name.
    pub(crate) size_of: &'a dyn Fn(&str, &PodSet) -> usize,
}

#[derive(Debug, Default)]
pub(crate) struct Layout {
    pub(crate) parts: Parts,
    /// The sets whose elements are pods, by name.
    pub(crate) pod_sets: BTreeMap<String, PodSet>,
    /// The number of elements in each of those.
    pub(crate) sizes: BTreeMap<String, usize>,
    /// The number of pods in the cluster when it was built.
    pub(crate) pods: usize,
    /// The elements that the sets have gained since.
    pub(crate) growth: usize,
    /// The policies that were left out of a profile because of [`PROFILE_ENTRIES_MAX`].
    pub(crate) oversized: BTreeSet<ObjectKey>,
    /// The policies of the pods whose rules could not be built, and for which nothing is allowed.
    pub(crate) set_aside: BTreeMap<ObjectKey, Fault>,
    names: BTreeMap<Identity, String>,
    last_number: u64,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum PodSet {
    /// The addresses of the pods that these peers select.
    Addresses(Peers),
    /// Address, protocol and number of the ports that have these names on these peers.
    NamedPorts(BTreeMap<(Proto, String), Peers>),
}

impl PodSet {
    /// Whether pods of the namespace can be in the set.
    pub(crate) fn covers_namespace(&self, name: &str, labels: Option<&Labels>) -> bool {
        match self {
            PodSet::Addresses(peers) => peers.iter().any(|peer| peer.covers_namespace(name, labels)),
            PodSet::NamedPorts(ports) => ports.values().flatten().any(|peer| peer.covers_namespace(name, labels)),
        }
    }

    /// The elements that one pod contributes.
    pub(crate) fn keys(&self, address: IpAddr, endpoint: &Endpoint) -> Vec<Key> {
        let is_among = |peers: &Peers| peers.iter().any(|peer| peer.matches(address, endpoint));
        match self {
            PodSet::Addresses(peers) if is_among(peers) => vec![vec![Value::Address(address)]],
            PodSet::Addresses(_) => Vec::new(),
            PodSet::NamedPorts(allowed) => {
                let ports = endpoint.workload.ports.iter();
                ports
                    .filter(|(name, protocol, _)| allowed.get(&(*protocol, name.clone())).is_some_and(is_among))
                    .map(|(_, protocol, port)| {
                        vec![Value::Address(address), Value::Proto(*protocol), Value::Port(*port)]
                    })
                    .collect()
            }
        }
    }
}

/// What a chain or set stands for. It keeps its name for as long as it is in use. Names are numbered rather than
/// hashed, so that no policy can be made to collide with another.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Identity {
    Profile { direction: Direction, namespace: String, policies: Vec<String>, ports: NamedPorts },
    Peers(Direction, Peers),
    Ports(Vec<(u16, u16, String)>),
    Blocks(Vec<Range>),
    Pods(PodSet),
}

impl Identity {
    fn prefix(&self) -> &'static str {
        match self {
            Identity::Profile { direction, .. } => direction.name(),
            Identity::Peers(..) => "peers",
            Identity::Ports(_) => "ports",
            Identity::Blocks(_) => "blocks",
            Identity::Pods(PodSet::Addresses(_)) => "pods",
            Identity::Pods(PodSet::NamedPorts(_)) => "named-ports",
        }
    }
}

/// What a set of policies allows.
#[derive(Default)]
struct Profile {
    any_port: Peers,
    /// Each key starts an interval of ports that ends before the next key of the protocol.
    by_port: BTreeMap<(Proto, u16), Peers>,
    /// Named ports of egress rules, which each peer resolves for itself.
    named_ports: BTreeMap<(Proto, String), Peers>,
    entries: usize,
}

impl Profile {
    /// Returns `None`, having added only a part, once the profile is too large.
    fn add(&mut self, rule: &Allow, direction: Direction, pod: &Workload) -> Option<()> {
        for port in &rule.ports {
            spend(peers_size(&rule.peers) + pod.ports.len());
            match (port, direction) {
                (Port::Any, _) => self.any_port.extend(rule.peers.iter().cloned()),
                (Port::Range(protocol, first, last), _) => self.add_range(*protocol, *first, *last, &rule.peers)?,
                (Port::Named(protocol, name), Direction::Ingress) => {
                    for number in pod.ports_named(name, *protocol) {
                        self.add_range(*protocol, number, number, &rule.peers)?;
                    }
                }
                (Port::Named(protocol, name), Direction::Egress) => {
                    self.count(rule.peers.len())?;
                    self.named_ports.entry((*protocol, name.clone())).or_default().extend(rule.peers.iter().cloned());
                }
            }
        }
        Some(())
    }

    fn add_range(&mut self, protocol: Proto, first: u16, last: u16, peers: &Peers) -> Option<()> {
        for start in [Some(first), last.checked_add(1)].into_iter().flatten() {
            if !self.by_port.contains_key(&(protocol, start)) {
                let inherited = self.peers_at(protocol, start).cloned().unwrap_or_default();
                self.count(inherited.len())?;
                self.by_port.insert((protocol, start), inherited);
            }
        }
        let covered = (protocol, first)..=(protocol, last);
        let intervals = self.by_port.range(covered.clone()).count();
        self.count(intervals * peers.len())?;
        spend(intervals * (1 + peers_size(peers)));
        self.by_port.range_mut(covered).for_each(|(_, allowed)| allowed.extend(peers.iter().cloned()));
        Some(())
    }

    fn count(&mut self, entries: usize) -> Option<()> {
        self.entries = Some(self.entries + entries).filter(|total| *total <= PROFILE_ENTRIES_MAX)?;
        produce(entries * ENTRY_BYTES);
        Some(())
    }

    fn peers_at(&self, protocol: Proto, port: u16) -> Option<&Peers> {
        self.by_port.range((protocol, 0)..=(protocol, port)).next_back().map(|(_, peers)| peers)
    }

    fn intervals(&self, protocol: Proto) -> Vec<(u16, u16, &Peers)> {
        let mut starts = self.by_port.range((protocol, 0)..=(protocol, u16::MAX)).peekable();
        let mut intervals = Vec::new();
        while let Some(((_, first), peers)) = starts.next() {
            let last = starts.peek().map_or(u16::MAX, |((_, next), _)| next - 1);
            if !peers.is_empty() {
                intervals.push((*first, last, peers));
            }
        }
        intervals
    }
}

impl Layout {
    /// Whether pods have come or gone in such numbers that the budgets must be checked again.
    pub(crate) fn is_outgrown(&self, pods: usize) -> bool {
        self.growth > GROWTH_ELEMENTS_MAX || (!self.set_aside.is_empty() && pods < self.pods - self.pods / 8)
    }

    /// Builds the layout that follows this one.
    pub(crate) fn next(&self, inputs: &Inputs<'_>) -> Layout {
        let parts = base::base(&inputs.settings.bridge);
        let layout = Layout { parts, pods: inputs.pods, last_number: self.last_number, ..Layout::default() };
        let mut builder = Builder {
            inputs,
            previous: &self.names,
            layout,
            budgets: BTreeMap::new(),
            free_elements: 0,
            sets: 0,
            added: Vec::new(),
        };
        if let Some(own) = &inputs.own_cidr {
            let pods =
                builder.block_set(ranges::merge(inputs.peer_cidrs.iter().chain([own]).map(ranges::of_net).collect()));
            base::sources(&mut builder.layout.parts, &pods, ingress_address(own));
            inputs
                .load_balancers
                .iter()
                .for_each(|key| builder.layout.parts.element(LOAD_BALANCERS, key.clone(), None));
        }
        for address in inputs.dns_servers {
            builder.layout.parts.element(DNS_SERVERS, vec![Value::Address(*address)], None);
        }
        for (address, pod) in inputs.local_pods {
            let address = Value::Address(*address);
            builder.layout.parts.element(HAIRPINS, vec![address, address], None);
            for direction in Direction::BOTH {
                let verdict = Data::Verdict(builder.verdict(pod, direction));
                builder.layout.parts.element(&base::pods_map(direction), vec![address], Some(verdict));
            }
        }
        builder.layout
    }
}

struct Builder<'a> {
    inputs: &'a Inputs<'a>,
    previous: &'a BTreeMap<Identity, String>,
    layout: Layout,
    /// What each namespace has left. Its pods share one budget, because each can have another set of policies.
    budgets: BTreeMap<String, (Cost, usize, usize)>,
    /// What the current namespace has left of [`MEMBERSHIPS_FREE`].
    free_elements: usize,
    /// How many sets the current namespace has added.
    sets: usize,
    /// The names of the chains and sets, in the order in which they were begun.
    added: Vec<String>,
}

impl Builder<'_> {
    /// Returns the name of a chain or set, and calls `add` if it is not in the layout yet.
    fn intern(&mut self, identity: Identity, add: impl FnOnce(&mut Self, &str)) -> String {
        if let Some(name) = self.layout.names.get(&identity) {
            return name.clone();
        }
        produce(OBJECT_BYTES);
        let name = self.previous.get(&identity).cloned().unwrap_or_else(|| {
            self.layout.last_number += 1;
            format!("{}-{}", identity.prefix(), self.layout.last_number)
        });
        self.layout.names.insert(identity, name.clone());
        self.added.push(name.clone());
        add(self, &name);
        name
    }

    fn add_set(&mut self, name: &str, set: Set) {
        spend(SET_STEPS * self.sets);
        self.sets += 1;
        self.layout.parts.set(name, set);
    }

    fn verdict(&mut self, pod: &LocalPod, direction: Direction) -> Verdict {
        let in_namespace = self.inputs.policies.get(&pod.namespace).into_iter().flatten();
        let mut isolating = in_namespace.filter_map(|(name, policy)| Some((name, policy, policy.rules(direction)?)));
        let Some(workload) = &pod.workload else {
            return if isolating.next().is_some() { Verdict::Drop } else { Verdict::Return };
        };
        let selecting = isolating.filter(|(_, policy, _)| policy.pods.matches(&workload.labels));
        let selecting: Vec<(&String, &[Allow])> = selecting.map(|(name, _, rules)| (name, rules)).collect();
        if selecting.is_empty() {
            return Verdict::Return;
        }
        let policies: Vec<String> = selecting.iter().map(|(name, _)| (*name).clone()).collect();
        let comment = format!("{}: {}", pod.namespace, policies.join(", "));
        let ports = if direction == Direction::Ingress { workload.ports.clone() } else { NamedPorts::new() };
        let identity = Identity::Profile { direction, namespace: pod.namespace.clone(), policies, ports };
        Verdict::Goto(self.intern(identity, |builder, chain| {
            let mut rules = builder.allowing_rules(&pod.namespace, workload, &selecting, direction);
            rules.push(Rule::new(vec![Expr::Counter, Expr::drop()]).comment(&comment));
            builder.layout.parts.chain(chain, rules);
        }))
    }

    /// Returns the rules for what the policies allow a pod. After a fault there are none, so that all is dropped.
    fn allowing_rules(
        &mut self,
        namespace: &str,
        workload: &Workload,
        policies: &[(&String, &[Allow])],
        direction: Direction,
    ) -> Vec<Rule> {
        let unused = (Cost::OBJECT_MAX, MEMBERSHIPS_FREE * self.inputs.pods, 0);
        let (left, free_elements, sets) = self.budgets.get(namespace).copied().unwrap_or(unused);
        self.free_elements = free_elements;
        self.sets = sets;
        let before = coracle_budget::charged();
        let known = self.added.len();
        let rules = coracle_budget::run(left, || {
            let mut profile = Profile::default();
            for &(name, rules) in policies {
                if rules.iter().try_for_each(|rule| profile.add(rule, direction, workload)).is_none() {
                    self.layout.oversized.insert(ObjectKey::new(namespace, name));
                }
            }
            self.profile_rules(&profile, direction)
        });
        let left = left.minus(coracle_budget::charged().minus(before));
        self.budgets.insert(namespace.to_owned(), (left, self.free_elements, self.sets));

        rules.unwrap_or_else(|fault| {
            self.discard_from(known);
            // The Event names the limit of the namespace, not what was left of it.
            let fault = match fault {
                Fault::Bytes(_) => Fault::Bytes(Cost::OBJECT_MAX.bytes),
                Fault::Steps(_) => Fault::Steps(Cost::OBJECT_MAX.steps),
                other => other,
            };
            self.layout
                .set_aside
                .extend(policies.iter().map(|&(name, _)| (ObjectKey::new(namespace, name), fault.clone())));
            Vec::new()
        })
    }

    /// Removes the chains and sets that were begun after the first `kept`.
    fn discard_from(&mut self, kept: usize) {
        let names: BTreeSet<String> = self.added.drain(kept..).collect();
        if names.is_empty() {
            return;
        }
        self.layout.names.retain(|_, name| !names.contains(name));
        self.layout.pod_sets.retain(|name, _| !names.contains(name));
        self.layout.sizes.retain(|name, _| !names.contains(name));
        self.layout.parts.chains.retain(|name, _| !names.contains(name));
        self.layout.parts.sets.retain(|name, _| !names.contains(name));
        self.layout.parts.elements.retain(|(name, _), _| !names.contains(name));
    }

    fn profile_rules(&mut self, profile: &Profile, direction: Direction) -> Vec<Rule> {
        let mut rules = self.peer_rules(&profile.any_port, direction);
        rules.extend(self.dns_rules(profile, direction));
        if !profile.named_ports.is_empty() {
            let set = self.pod_set(PodSet::NamedPorts(profile.named_ports.clone()));
            rules.push(allow_if_in(vec![Field::Destination, Field::L4Proto, Field::DestinationPort], set));
        }
        for protocol in [Proto::Tcp, Proto::Udp, Proto::Sctp] {
            let intervals = profile.intervals(protocol).into_iter();
            let intervals: Vec<(u16, u16, String)> =
                intervals.map(|(first, last, peers)| (first, last, self.peers_chain(peers, direction))).collect();
            if !intervals.is_empty() {
                let lookup = Expr::VerdictMap { fields: vec![Field::DestinationPort], map: self.ports_map(intervals) };
                rules.push(Rule::new(vec![Expr::L4Proto(protocol), lookup]));
            }
        }
        rules
    }

    /// Cluster DNS runs on the nodes. Policies written for CoreDNS must work, so it counts as such a pod on port 53.
    fn dns_rules(&self, profile: &Profile, direction: Direction) -> Vec<Rule> {
        let pod = self.system_pod(dns_labels());
        let mut rules = Vec::new();
        for (protocol, name) in [(Proto::Udp, "dns"), (Proto::Tcp, "dns-tcp")] {
            let mut by_number = profile.peers_at(protocol, ports::DNS).into_iter().flatten().chain(&profile.any_port);
            let mut by_name = profile.named_ports.get(&(protocol, name.to_owned())).into_iter().flatten();
            if by_name.any(|peer| **peer == Peer::Any || peer.selects(&pod)) || by_number.any(|peer| peer.selects(&pod))
            {
                let mut rule = self.allow_dns(direction);
                rule.exprs.splice(..0, [Expr::L4Proto(protocol), Expr::DestinationPort(ports::DNS)]);
                rules.push(rule);
            }
        }
        rules
    }

    /// Whether a peer selects cluster DNS by its label. Only then does DNS reach other ports than 53, as those of a stub
    /// domain's server, because all other programs of its node have the same source address.
    fn names_dns(&self, peers: &Peers) -> bool {
        let dns = self.system_pod(dns_labels());
        let other = self.system_pod(Labels::new());
        peers.iter().any(|peer| peer.selects(&dns) && !peer.selects(&other))
    }

    fn allow_dns(&self, direction: Direction) -> Rule {
        let mut rule = allow_if_in(vec![direction.peer_field()], DNS_SERVERS.to_owned());
        // This node's Ingress controller sends from the address of its DNS server.
        if direction == Direction::Ingress && self.inputs.own_cidr.is_some() {
            rule.exprs.insert(0, Expr::marked(MARK_INGRESS | MARK_EXTERNAL, false));
        }
        rule
    }

    fn system_pod(&self, labels: Labels) -> Endpoint {
        let workload = Workload { namespace: SYSTEM_NAMESPACE.to_owned(), labels, ports: NamedPorts::new() };
        Endpoint { namespace_labels: self.inputs.system_labels.clone(), workload: Arc::new(workload) }
    }

    fn ports_map(&mut self, intervals: Vec<(u16, u16, String)>) -> String {
        self.intern(Identity::Ports(intervals.clone()), |builder, map| {
            produce(intervals.len() * ELEMENT_BYTES);
            builder.add_set(map, Set::verdicts(vec![Type::Port]).of_ranges());
            for (first, last, chain) in intervals {
                let verdict = Some(Data::Verdict(Verdict::Goto(chain)));
                builder.layout.parts.element(map, vec![Value::PortRange(first, last)], verdict);
            }
        })
    }

    fn peers_chain(&mut self, peers: &Peers, direction: Direction) -> String {
        spend(peers_size(peers));
        self.intern(Identity::Peers(direction, peers.clone()), |builder, chain| {
            let mut rules = builder.peer_rules(peers, direction);
            rules.push(Rule::new(vec![Expr::Counter, Expr::drop()]));
            builder.layout.parts.chain(chain, rules);
        })
    }

    /// The rules that allow packets of these peers.
    fn peer_rules(&mut self, peers: &Peers, direction: Direction) -> Vec<Rule> {
        let mut selectors = Peers::new();
        let mut blocks = Vec::new();
        for peer in peers {
            match &**peer {
                Peer::Any => return vec![Rule::new(vec![Expr::r#return()])],
                Peer::Pods(..) => selectors.extend([peer.clone()]),
                Peer::Block(block) => blocks.extend(block),
            }
        }
        let pods = (!selectors.is_empty()).then(|| self.pod_set(PodSet::Addresses(selectors)));
        let blocks = (!blocks.is_empty()).then(|| self.block_set(ranges::merge(blocks)));
        let mut rules: Vec<Rule> =
            pods.into_iter().chain(blocks).map(|set| allow_if_in(vec![direction.peer_field()], set)).collect();
        // This node's Ingress controller gets its address only after the filter, and is known by its mark.
        if let Some(own) = self.inputs.own_cidr.filter(|_| direction == Direction::Ingress) {
            rules.iter_mut().for_each(|rule| rule.exprs.insert(0, Expr::marked(MARK_INGRESS, false)));
            let endpoint = ingress::endpoint(self.inputs.system_labels.clone());
            if peers.iter().any(|peer| peer.matches(ingress_address(&own), &endpoint)) {
                rules.push(Rule::new(vec![Expr::marked(MARK_INGRESS, true), Expr::r#return()]));
            }
        }
        if direction == Direction::Ingress && self.names_dns(peers) {
            rules.push(self.allow_dns(direction));
        }
        rules
    }

    fn pod_set(&mut self, pods: PodSet) -> String {
        self.intern(Identity::Pods(pods.clone()), |builder, name| {
            let size = (builder.inputs.size_of)(name, &pods);
            produce(size.saturating_sub(builder.free_elements) * ELEMENT_BYTES);
            builder.free_elements = builder.free_elements.saturating_sub(size);
            builder.layout.sizes.insert(name.to_owned(), size);

            let key = match pods {
                PodSet::Addresses(_) => vec![Type::Address],
                PodSet::NamedPorts(_) => vec![Type::Address, Type::Proto, Type::Port],
            };
            builder.add_set(name, Set::plain(key));
            builder.layout.pod_sets.insert(name.to_owned(), pods);
        })
    }

    fn block_set(&mut self, blocks: Vec<Range>) -> String {
        let family = self.inputs.settings.family;
        self.intern(Identity::Blocks(blocks.clone()), |builder, name| {
            produce(blocks.len() * ELEMENT_BYTES);
            builder.add_set(name, Set::plain(vec![Type::Address]).of_ranges());
            for (first, last) in blocks {
                let range = Value::AddressRange(ranges::address(family, first), ranges::address(family, last));
                builder.layout.parts.element(name, vec![range], None);
            }
        })
    }
}

fn dns_labels() -> Labels {
    Labels::from([("k8s-app".to_owned(), "kube-dns".to_owned())])
}

fn peers_size(peers: &Peers) -> usize {
    peers.iter().map(|peer| peer.size()).sum()
}

fn allow_if_in(fields: Vec<Field>, set: String) -> Rule {
    Rule::new(vec![Expr::InSet { fields, set, not: false }, Expr::r#return()])
}
