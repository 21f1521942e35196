//! A NetworkPolicy, parsed for one address family.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use coracle_api_meta::selector::Requirement;
use coracle_api_types::Object as _;
use coracle_api_types::k8s_openapi::api::networking::v1::{
    IPBlock, NetworkPolicy, NetworkPolicyPeer, NetworkPolicyPort,
};
use coracle_api_types::k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector as TypedSelector;
use coracle_api_types::k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use coracle_nft::{Family, Field, Proto};
use coracle_plan_core::select::{self, LabelSelector};
use ipnet::IpNet;

use crate::endpoint::{Endpoint, Labels};
use crate::ranges::{self, Range};

/// The side of a connection that a policy's pod is on.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Direction {
    /// Connections to the pod.
    Ingress,
    /// Connections from the pod.
    Egress,
}

impl Direction {
    pub(crate) const BOTH: [Direction; 2] = [Direction::Ingress, Direction::Egress];

    pub(crate) fn name(self) -> &'static str {
        match self {
            Direction::Ingress => "ingress",
            Direction::Egress => "egress",
        }
    }

    /// The field that holds the address of the selected pod.
    pub(crate) fn pod_field(self) -> Field {
        match self {
            Direction::Ingress => Field::Destination,
            Direction::Egress => Field::Source,
        }
    }

    pub(crate) fn peer_field(self) -> Field {
        match self {
            Direction::Ingress => Field::Source,
            Direction::Egress => Field::Destination,
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Policy {
    pub(crate) pods: Selector,
    /// `None` if the policy does not isolate in this direction.
    ingress: Option<Vec<Allow>>,
    egress: Option<Vec<Allow>>,
    /// The CIDRs that could not be parsed. Their peers match nothing.
    pub(crate) invalid_cidrs: Vec<String>,
}

/// One ingress or egress rule.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Allow {
    pub(crate) peers: Peers,
    pub(crate) ports: Vec<Port>,
}

pub(crate) type Peers = BTreeSet<Arc<Peer>>;

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Peer {
    Any,
    Pods(Namespaces, Selector),
    Block(Vec<Range>),
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Namespaces {
    Named(String),
    Matching(Selector),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Port {
    /// Every protocol, including those without ports.
    Any,
    Range(Proto, u16, u16),
    Named(Proto, String),
}

/// A label selector that can be a key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Selector(LabelSelector);

impl Selector {
    fn new(selector: Option<&TypedSelector>) -> Selector {
        Selector(selector.map_or_else(LabelSelector::everything, select::compile))
    }

    pub(crate) fn matches(&self, labels: &Labels) -> bool {
        select::matches(&self.0, Some(labels))
    }

    fn sort_key(&self) -> (&[Requirement], bool) {
        (&self.0.requirements, self.0.is_everything())
    }
}

impl Ord for Selector {
    fn cmp(&self, other: &Selector) -> std::cmp::Ordering {
        self.sort_key().cmp(&other.sort_key())
    }
}

impl PartialOrd for Selector {
    fn partial_cmp(&self, other: &Selector) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl Peer {
    /// Counts its keys, values and ranges, which is what a comparison with another peer costs.
    pub(crate) fn size(&self) -> usize {
        1 + match self {
            Peer::Any => 0,
            Peer::Block(ranges) => ranges.len(),
            Peer::Pods(Namespaces::Named(_), pods) => select::size(&pods.0),
            Peer::Pods(Namespaces::Matching(namespaces), pods) => select::size(&namespaces.0) + select::size(&pods.0),
        }
    }

    /// Whether a pod of this namespace can match.
    pub(crate) fn covers_namespace(&self, name: &str, labels: Option<&Labels>) -> bool {
        match self {
            Peer::Any | Peer::Block(_) => true,
            Peer::Pods(Namespaces::Named(own), _) => own == name,
            Peer::Pods(Namespaces::Matching(selector), _) => labels.is_some_and(|labels| selector.matches(labels)),
        }
    }

    /// Whether the peer's selectors match the pod.
    pub(crate) fn selects(&self, endpoint: &Endpoint) -> bool {
        matches!(self, Peer::Pods(_, pods) if pods.matches(&endpoint.workload.labels))
            && self.covers_namespace(&endpoint.workload.namespace, endpoint.namespace_labels.as_deref())
    }

    pub(crate) fn matches(&self, address: IpAddr, endpoint: &Endpoint) -> bool {
        match self {
            Peer::Any => true,
            Peer::Pods(..) => self.selects(endpoint),
            Peer::Block(block) => block.iter().any(|(first, last)| (*first..=*last).contains(&ranges::number(address))),
        }
    }
}

impl Policy {
    pub(crate) fn new(policy: &NetworkPolicy, family: Family) -> Policy {
        let spec = policy.spec.clone().unwrap_or_default();
        let mut parser = Parser { namespace: policy.namespace(), family, invalid_cidrs: Vec::new() };
        // The API server defaults `policyTypes`.
        let isolates = |name: &str| spec.policy_types.iter().flatten().any(|listed| listed == name);
        let ingress = isolates("Ingress").then(|| {
            spec.ingress
                .iter()
                .flatten()
                .map(|rule| parser.allow(rule.from.as_deref(), rule.ports.as_deref()))
                .collect()
        });
        let egress = isolates("Egress").then(|| {
            spec.egress.iter().flatten().map(|rule| parser.allow(rule.to.as_deref(), rule.ports.as_deref())).collect()
        });
        Policy { pods: Selector::new(spec.pod_selector.as_ref()), ingress, egress, invalid_cidrs: parser.invalid_cidrs }
    }

    /// Replaces a policy that cannot be read: it isolates every pod of its namespace, and allows nothing.
    pub(crate) fn closed() -> Policy {
        Policy {
            pods: Selector::new(None),
            ingress: Some(Vec::new()),
            egress: Some(Vec::new()),
            invalid_cidrs: Vec::new(),
        }
    }

    pub(crate) fn rules(&self, direction: Direction) -> Option<&[Allow]> {
        match direction {
            Direction::Ingress => self.ingress.as_deref(),
            Direction::Egress => self.egress.as_deref(),
        }
    }
}

struct Parser<'a> {
    namespace: &'a str,
    family: Family,
    invalid_cidrs: Vec<String>,
}

impl Parser<'_> {
    fn allow(&mut self, peers: Option<&[NetworkPolicyPeer]>, ports: Option<&[NetworkPolicyPort]>) -> Allow {
        let peers = match peers.unwrap_or_default() {
            [] => Peers::from([Arc::new(Peer::Any)]),
            peers => peers.iter().filter_map(|peer| self.peer(peer)).map(Arc::new).collect(),
        };
        let ports = match ports.unwrap_or_default() {
            [] => vec![Port::Any],
            ports => ports.iter().filter_map(port).collect(),
        };
        Allow { peers, ports }
    }

    fn peer(&mut self, peer: &NetworkPolicyPeer) -> Option<Peer> {
        let namespaces = match (&peer.ip_block, &peer.namespace_selector, &peer.pod_selector) {
            (Some(block), ..) => return self.block(block),
            (None, Some(selector), _) => Namespaces::Matching(Selector::new(Some(selector))),
            (None, None, Some(_)) => Namespaces::Named(self.namespace.to_owned()),
            (None, None, None) => return None,
        };
        Some(Peer::Pods(namespaces, Selector::new(peer.pod_selector.as_ref())))
    }

    fn block(&mut self, block: &IPBlock) -> Option<Peer> {
        let net = self.cidr(&block.cidr).filter(|net| Family::of(net.addr()) == self.family)?;
        let except: Vec<IpNet> = block.except.iter().flatten().map(|cidr| self.cidr(cidr)).collect::<Option<_>>()?;
        Some(Peer::Block(ranges::subtract(&net, &except)))
    }

    fn cidr(&mut self, text: &str) -> Option<IpNet> {
        let net = text.parse().ok();
        if net.is_none() {
            self.invalid_cidrs.push(text.to_owned());
        }
        net
    }
}

fn port(port: &NetworkPolicyPort) -> Option<Port> {
    let protocol = Proto::parse(port.protocol.as_deref().unwrap_or("TCP"))?;
    match &port.port {
        None => Some(Port::Range(protocol, 0, u16::MAX)),
        Some(IntOrString::String(name)) => Some(Port::Named(protocol, name.clone())),
        Some(IntOrString::Int(first)) => {
            let (first, last) = (u16::try_from(*first).ok()?, u16::try_from(port.end_port.unwrap_or(*first)).ok()?);
            (first <= last).then_some(Port::Range(protocol, first, last))
        }
    }
}
