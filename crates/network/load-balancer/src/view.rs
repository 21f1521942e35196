//! What both halves read from Services, Nodes and EndpointSlices.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use coracle_api_types::Object;
use coracle_api_types::k8s_openapi::api::core::v1::{Node, Service};
use coracle_api_types::k8s_openapi::api::discovery::v1::{Endpoint, EndpointSlice};
use coracle_budget::Cost;
use coracle_cloud::ownership;
use coracle_fair_share::Shares;

use crate::report::{ENTRIES_MAX, Port, Report};

/// The reasons of a Service's condition, for each kind of address.
pub(crate) const NODE_ADDRESSES: &str = "NodeAddresses";
pub(crate) const FROM_RANGE: &str = "AddressFromRange";
pub(crate) const SERVICE_NAME_LABEL: &str = "kubernetes.io/service-name";
const EXCLUDE_LABEL: &str = "node.kubernetes.io/exclude-from-external-load-balancers";
const TAINT_TO_BE_DELETED: &str = "ToBeDeletedByClusterAutoscaler";

/// A node that may receive the traffic of load balancers.
#[derive(Debug, Clone, Default)]
pub(crate) struct Member {
    pub name: String,
    pub addresses: Vec<IpAddr>,
    /// What 1:1 NAT translates to `addresses`.
    pub external: Vec<IpAddr>,
    pub kubelet: Option<SocketAddr>,
    pub report: Report,
}

impl Member {
    /// Returns the wanted addresses, external ones first. An external address brings the internal one of its family, at
    /// which its packets arrive.
    pub fn serving_addresses(&self, is_wanted: impl Fn(&IpAddr) -> bool) -> Vec<IpAddr> {
        let external: Vec<IpAddr> = self.external.iter().copied().filter(&is_wanted).collect();
        let is_target = |ip: &IpAddr| external.iter().any(|outer| outer.is_ipv4() == ip.is_ipv4());
        let internal = self.addresses.iter().filter(|ip| is_wanted(ip) || is_target(ip));
        external.iter().chain(internal).copied().collect()
    }
}

/// Runs the work on one object. Returns `None`, and logs why, if it panics or is over budget.
pub(crate) fn contained<K: Object, T>(object: &K, work: impl FnOnce() -> T) -> Option<T> {
    let result = coracle_budget::run(Cost::OBJECT_MAX, work);
    if let Err(fault) = &result {
        let key = format!("{}/{}", object.namespace(), object.name());
        coracle_tasks::warn_limited!(kind = K::KIND, object = key, %fault, "the load balancer sets an object aside");
    }
    result.ok()
}

/// Returns the ports or addresses of Services that fit into a node's report. Earlier Services go first, but what a
/// namespace has beyond its share comes last.
pub(crate) fn reported<T: Ord>(services: &[Arc<Service>], entries: impl Fn(&Service) -> Vec<T>) -> BTreeSet<T> {
    let mut shares = Shares::default();
    let mut chosen = BTreeSet::new();
    let mut surplus = Vec::new();
    for service in services {
        for entry in contained(&**service, || entries(service)).into_iter().flatten() {
            if shares.leaves_room(service.namespace(), 1, ENTRIES_MAX as u64) {
                shares.add(service.namespace(), chosen.insert(entry).into());
            } else {
                surplus.push(entry);
            }
        }
    }

    for entry in surplus {
        if chosen.len() < ENTRIES_MAX {
            chosen.insert(entry);
        }
    }
    chosen
}

pub(crate) fn members(nodes: &[Arc<Node>]) -> Vec<Member> {
    let is_member = |node: &&Arc<Node>| {
        let mut taints = node.spec.iter().flat_map(|spec| spec.taints.iter().flatten());
        let is_leaving = node.is_deleting() || taints.any(|taint| taint.key == TAINT_TO_BE_DELETED);
        coracle_cloud::is_ready(node) && !is_leaving && node.label(EXCLUDE_LABEL).is_none()
    };
    let member = |node: &Arc<Node>| {
        let addresses = node_addresses(node);
        let endpoints = node.status.as_ref().and_then(|status| status.daemon_endpoints.as_ref());
        let port = endpoints.and_then(|endpoints| u16::try_from(endpoints.kubelet_endpoint.as_ref()?.port).ok());
        let kubelet = addresses.first().zip(port).map(|(ip, port)| SocketAddr::new(*ip, port));
        let mut external = addresses_of_type(node, "ExternalIP");
        external.retain(|ip| !addresses.contains(ip));
        Member { name: node.name().to_owned(), addresses, external, kubelet, report: Report::of(node) }
    };
    nodes.iter().filter_map(|node| contained(&**node, || is_member(&node).then(|| member(node)))?).collect()
}

pub(crate) fn node_addresses(node: &Node) -> Vec<IpAddr> {
    addresses_of_type(node, "InternalIP")
}

fn addresses_of_type(node: &Node, type_: &str) -> Vec<IpAddr> {
    let all = node.status.iter().flat_map(|status| status.addresses.iter().flatten());
    all.filter(|entry| entry.type_ == type_).filter_map(|entry| entry.address.parse().ok()).collect()
}

pub(crate) fn ports(service: &Service) -> impl Iterator<Item = Port> {
    let all = service.spec.iter().flat_map(|spec| spec.ports.iter().flatten());
    all.filter_map(|port| Port::new(port.protocol.as_deref(), port.port))
}

pub(crate) fn addresses(service: &Service) -> impl Iterator<Item = IpAddr> {
    ownership::ingress(service).iter().filter_map(|entry| entry.ip.as_ref()?.parse().ok())
}

/// The addresses that the provider has given the Service for this reason.
pub(crate) fn assigned(service: &Service, reason: &str) -> Vec<IpAddr> {
    let is_ours = ownership::condition(service).is_some_and(|condition| condition.reason == reason)
        && !ownership::has_foreign_address(service);
    addresses(service).filter(|_| is_ours).collect()
}

pub(crate) fn is_local(service: &Service) -> bool {
    service.spec.as_ref().and_then(|spec| spec.external_traffic_policy.as_deref()) == Some("Local")
}

/// Which nodes have endpoints of the Services whose `externalTrafficPolicy` is Local.
pub(crate) struct Locality<'a>(BTreeMap<(&'a str, &'a str), Vec<&'a Endpoint>>);

impl<'a> Locality<'a> {
    pub fn new(services: &'a [Arc<Service>], slices: &'a [Arc<EndpointSlice>]) -> Self {
        let local = services.iter().filter(|service| is_local(service));
        let mut by_service: BTreeMap<_, _> = local.map(|it| ((it.namespace(), it.name()), Vec::new())).collect();
        for slice in slices {
            let key = (slice.namespace(), slice.label(SERVICE_NAME_LABEL).unwrap_or_default());
            if let Some(endpoints) = by_service.get_mut(&key) {
                endpoints.extend(slice.endpoints.iter().flatten());
            }
        }
        Self(by_service)
    }

    /// The members with ready endpoints, or else with terminating ones. All of them if none has any.
    pub fn select<'m>(&self, service: &Service, members: &'m [Member]) -> Vec<&'m Member> {
        let endpoints = self.0.get(&(service.namespace(), service.name())).map(Vec::as_slice).unwrap_or_default();
        for must_be_ready in [true, false] {
            let counts = |endpoint: &&&Endpoint| {
                let conditions = endpoint.conditions.as_ref();
                conditions.and_then(|it| if must_be_ready { it.ready } else { it.serving }).unwrap_or(true)
            };
            let names: BTreeSet<_> = endpoints.iter().filter(counts).filter_map(|it| it.node_name.as_ref()).collect();
            let selected: Vec<&Member> = members.iter().filter(|member| names.contains(&member.name)).collect();
            if !selected.is_empty() {
                return selected;
            }
        }
        members.iter().collect()
    }
}
