//! The legacy `Endpoints` objects of Services. Source: `pkg/controller/endpoint`.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;

use coracle_api_types::Object;
use coracle_plan_core::{Action, Plan, pod};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{EndpointAddress, EndpointPort, EndpointSubset, Endpoints, Pod, Service, ServicePort};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use crate::service::{self, HEADLESS, TRIGGER_TIME};

const MANAGED_BY: &str = "endpoints.kubernetes.io/managed-by";
const MANAGER: &str = "endpoint-controller";
const OVER_CAPACITY: &str = "endpoints.kubernetes.io/over-capacity";
/// Maximum number of addresses in one object.
const ADDRESSES_MAX: usize = 1000;

/// The state relevant to one Service.
#[derive(Debug, Clone)]
pub struct View<'a> {
    /// `None` if the Service does not exist.
    pub service: Option<&'a Service>,
    /// The Service existed at the previous reconcile.
    pub had_service: bool,
    /// The Endpoints of the same name, if they exist.
    pub endpoints: Option<&'a Endpoints>,
    /// Pods of the namespace.
    pub pods: &'a [Arc<Pod>],
}

/// Makes the Endpoints list the Service's pods, or deletes them after their Service.
#[must_use]
pub fn plan(view: &View<'_>) -> Plan {
    let Some(service) = view.service else {
        // Endpoints are deleted with their Service, even if unmanaged. Those that never had a Service are kept.
        let owned = view.endpoints.filter(|endpoints| view.had_service || is_managed(endpoints));
        return Plan::independent(owned.filter(|endpoints| !endpoints.is_deleting()).map(Action::delete));
    };
    if !service::has_endpoints(service) {
        return Plan::nothing();
    }
    let mut subsets = subsets(service, view.pods);
    let truncated = truncate(&mut subsets);
    let mut labels = service.metadata.labels.clone().unwrap_or_default();
    if service::is_headless(service) {
        labels.insert(HEADLESS.to_owned(), String::new());
    } else {
        labels.remove(HEADLESS);
    }
    labels.insert(MANAGED_BY.to_owned(), MANAGER.to_owned());
    let subsets = Some(subsets).filter(|subsets| !subsets.is_empty());
    let Some(current) = view.endpoints else {
        let mut endpoints = Endpoints {
            metadata: ObjectMeta {
                name: Some(service.name().to_owned()),
                namespace: Some(service.namespace().to_owned()),
                labels: Some(labels),
                ..ObjectMeta::default()
            },
            subsets,
        };
        mark_truncated(&mut endpoints, truncated);
        set_trigger_time(&mut endpoints, service.metadata.creation_timestamp.as_ref().map(|time| time.0));
        return Plan::from(vec![Action::ensure(&endpoints)]);
    };
    let mut endpoints = current.clone();
    endpoints.subsets = subsets;
    endpoints.metadata.labels = Some(labels);
    mark_truncated(&mut endpoints, truncated);
    if endpoints == *current {
        return Plan::nothing();
    }

    let known: HashSet<(&str, bool)> = states(current).collect();
    let changed_at = service::changed_at(service, view.pods);
    let changed = states(&endpoints).filter(|state| !known.contains(state));
    let earliest = changed.filter_map(|(uid, _)| changed_at.get(uid).copied()).min();
    set_trigger_time(&mut endpoints, earliest);
    Plan::from(vec![Action::update(&endpoints)])
}

/// Returns whether this controller manages the object.
#[must_use]
pub fn is_managed(endpoints: &Endpoints) -> bool {
    endpoints.label(MANAGED_BY) == Some(MANAGER)
}

/// Returns the UID of each listed pod, and whether it is listed as ready.
fn states(endpoints: &Endpoints) -> impl Iterator<Item = (&str, bool)> {
    let lists = endpoints
        .subsets
        .iter()
        .flatten()
        .flat_map(|subset| [(&subset.addresses, true), (&subset.not_ready_addresses, false)]);
    lists.flat_map(|(list, is_ready)| {
        list.iter().flatten().filter_map(move |address| Some((address.target_ref.as_ref()?.uid.as_deref()?, is_ready)))
    })
}

fn set_trigger_time(endpoints: &mut Endpoints, time: Option<Timestamp>) {
    if let Some(time) = time {
        endpoints.metadata.annotations.get_or_insert_default().insert(TRIGGER_TIME.to_owned(), time.to_string());
    } else if let Some(annotations) = &mut endpoints.metadata.annotations {
        annotations.remove(TRIGGER_TIME);
    }
}

fn mark_truncated(endpoints: &mut Endpoints, truncated: bool) {
    if truncated {
        let annotations = endpoints.metadata.annotations.get_or_insert_default();
        annotations.insert(OVER_CAPACITY.to_owned(), "truncated".to_owned());
    } else if let Some(annotations) = &mut endpoints.metadata.annotations {
        annotations.remove(OVER_CAPACITY);
    }
}

/// Port name, protocol, number and application protocol.
type Port = (String, String, i32, Option<String>);

/// By IP address and UID, because pods on the host's network share an address.
#[derive(Default)]
struct Addresses {
    ready: BTreeMap<(String, String), EndpointAddress>,
    not_ready: BTreeMap<(String, String), EndpointAddress>,
}

/// Builds the subsets, grouping pods that have the same ports.
fn subsets(service: &Service, pods: &[Arc<Pod>]) -> Vec<EndpointSubset> {
    let publish = service::publishes_not_ready(service);
    let mut by_ports: BTreeMap<Vec<Port>, Addresses> = BTreeMap::new();
    for pod in pods.iter().filter(|pod| service::selects(service, pod) && service::is_eligible(pod, publish)) {
        let Some(address) = address(service, pod) else { continue };
        let ports: Vec<Port> = service::ports(service).iter().filter_map(|port| port_of(pod, port)).collect();
        if ports.is_empty() && !(service::ports(service).is_empty() && service::is_headless(service)) {
            continue;
        }
        let group = by_ports.entry(ports).or_default();
        let list = if publish || pod::is_ready(pod) { &mut group.ready } else { &mut group.not_ready };
        list.insert((address.ip.clone(), pod.uid().to_owned()), address);
    }
    by_ports
        .into_iter()
        .map(|(ports, addresses)| {
            let list = |map: BTreeMap<(String, String), EndpointAddress>| {
                Some(map.into_values().collect::<Vec<_>>()).filter(|list| !list.is_empty())
            };
            let port = |(name, protocol, port, app_protocol): Port| EndpointPort {
                name: Some(name).filter(|name| !name.is_empty()),
                protocol: Some(protocol),
                port,
                app_protocol,
            };
            EndpointSubset {
                addresses: list(addresses.ready),
                not_ready_addresses: list(addresses.not_ready),
                ports: Some(ports.into_iter().map(port).collect::<Vec<_>>()).filter(|ports| !ports.is_empty()),
            }
        })
        .collect()
}

fn port_of(pod: &Pod, port: &ServicePort) -> Option<Port> {
    let number = service::find_port(pod, port)?;
    let protocol = port.protocol.clone().unwrap_or("TCP".to_owned());
    Some((port.name.clone().unwrap_or_default(), protocol, number, port.app_protocol.clone()))
}

fn address(service: &Service, pod: &Pod) -> Option<EndpointAddress> {
    let families = service.spec.as_ref().and_then(|spec| spec.ip_families.as_deref()).unwrap_or_default();
    let wants_ipv6 = families.first().is_some_and(|family| family == "IPv6");
    let addresses = service::addresses(pod);
    let ip = addresses.into_iter().find(|ip| service::is_ipv6(ip) == wants_ipv6)?;
    Some(EndpointAddress {
        ip: ip.to_owned(),
        hostname: service::hostname(service, pod),
        node_name: Some(pod::node_name(pod).to_owned()).filter(|name| !name.is_empty()),
        target_ref: service::target_ref(pod),
    })
}

/// Truncates to [`ADDRESSES_MAX`], preferring ready addresses. Returns whether any were dropped.
fn truncate(subsets: &mut Vec<EndpointSubset>) -> bool {
    let ready = shorten(subsets.iter_mut().map(|subset| &mut subset.addresses).collect(), ADDRESSES_MAX);
    let room = ADDRESSES_MAX.saturating_sub(ready);
    let not_ready = shorten(subsets.iter_mut().map(|subset| &mut subset.not_ready_addresses).collect(), room);

    // The API server refuses a subset without addresses.
    subsets.retain(|subset| subset.addresses.is_some() || subset.not_ready_addresses.is_some());
    ready + not_ready > ADDRESSES_MAX
}

/// Shortens the lists in proportion, to `max` addresses in all. Returns how many they had.
fn shorten(lists: Vec<&mut Option<Vec<EndpointAddress>>>, max: usize) -> usize {
    let total: usize = lists.iter().map(|list| list.as_ref().map_or(0, Vec::len)).sum();
    let mut remaining = max;
    for list in lists {
        let Some(addresses) = list else { continue };
        addresses.truncate((addresses.len() * max).div_ceil(total.max(1)).min(remaining));
        remaining -= addresses.len();
        list.take_if(|addresses| addresses.is_empty());
    }
    total
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endpoints_are_deleted_with_their_service() {
        let endpoints = coracle_json::json!({"metadata": {"name": "s", "namespace": "d"}});
        let endpoints: Endpoints = coracle_json::from_value(endpoints).expect("endpoints");
        let is_deleted = |had_service| {
            !plan(&View { service: None, had_service, endpoints: Some(&endpoints), pods: &[] }).is_empty()
        };
        assert!(is_deleted(true) && !is_deleted(false));
    }

    #[test]
    fn subsets_are_truncated_in_proportion_and_none_is_left_empty() {
        let list = |count: usize| (count > 0).then(|| vec![EndpointAddress::default(); count]);
        let subset = |&(ready, not_ready): &(usize, usize)| EndpointSubset {
            addresses: list(ready),
            not_ready_addresses: list(not_ready),
            ports: None,
        };
        for (before, after) in [
            (vec![(1500, 1), (500, 0), (0, 5)], vec![(750, 0), (250, 0)]),
            (vec![(900, 300), (0, 100)], vec![(900, 75), (0, 25)]),
            (vec![(990, 0), (5, 5)], vec![(990, 0), (5, 5)]),
        ] {
            let mut subsets = Vec::from_iter(before.iter().map(subset));
            assert_eq!(truncate(&mut subsets), before != after);
            assert!(subsets == Vec::from_iter(after.iter().map(subset)), "{before:?}");
        }
    }
}
