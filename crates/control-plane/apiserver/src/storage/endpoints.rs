//! Finds the endpoints of a Service in the store.

use std::net::{IpAddr, SocketAddr};

use coracle_api_meta::object::ObjectExt;
use coracle_api_meta::{Gvr, LabelSelector, Status, Value};
use coracle_store::Store;

use super::entry_cache::EntryCache;
use super::resources::object_key;
use crate::{outgoing, storage};

pub(crate) const SLICES: &str = "discovery.k8s.io/endpointslices";

/// Limit on the addresses examined per request, because users control the size of EndpointSlices.
pub(crate) const ADDRESSES_MAX: usize = 1000;
/// Limit on the pods that are decoded for a Service without current endpoints.
const PODS_MAX: usize = 32;

/// Decides whether an address of an endpoint may be used.
type Allowed<'a> = &'a dyn Fn(&Value, &str) -> bool;

/// Resolves a Service port to one of its ready endpoints, or to its `externalName`.
pub(crate) fn resolve_service(
    store: &dyn Store,
    namespace: &str,
    name: &str,
    port: u16,
) -> Result<outgoing::Location, Status> {
    let found = load(store, "services", namespace, name)?;
    // Upstream's lister uses the singular in this error.
    let found = found.ok_or_else(|| Status::not_found(&Gvr::new("", "v1", "service"), name))?;
    if found.str_at(&["spec", "type"]) == "ExternalName" {
        return Ok(outgoing::Location::Host {
            host: found.str_at(&["spec", "externalName"]).to_owned(),
            port,
            network: Some(crate::config::egress::Network::Cluster),
        });
    }

    // After a reboot the slices have the pods' former addresses. If a webhook covers Leases, no controller is elected
    // to update them until that webhook has been reached.
    let is_current = |endpoint: &Value, ip: &str| {
        endpoint["targetRef"]["kind"] != "Pod" || belongs_to_pod(store, namespace, endpoint, ip)
    };
    let listed = |allowed: Allowed<'_>| service(store, namespace, name, &port.to_string(), allowed);
    let current = listed(&is_current).ok().or_else(|| ready_pod(store, &found, port));
    current.map_or_else(|| listed(&|_, _| true), Ok).map(outgoing::Location::Pod)
}

/// Returns whether an endpoint address belongs to the pod in its `targetRef`, so that endpoints cannot redirect clients
/// elsewhere.
pub(crate) fn belongs_to_pod(store: &dyn Store, namespace: &str, endpoint: &Value, address: &str) -> bool {
    let reference = endpoint.get("targetRef").unwrap_or(&Value::Null);
    let within = reference.str_at(&["namespace"]);
    if reference.str_at(&["kind"]) != "Pod" || !(within.is_empty() || within == namespace) {
        return false;
    }
    let Ok(Some(pod)) = load(store, "pods", namespace, reference.str_at(&["name"])) else { return false };
    let pod_ips = pod.at(&["status", "podIPs"]).and_then(Value::as_array).into_iter().flatten();
    pod_ips.map(|ip| ip.str_at(&["ip"])).chain([pod.str_at(&["status", "podIP"])]).any(|ip| ip == address)
}

/// Source: Go's `net.IP.IsGlobalUnicast`.
pub(crate) fn is_global(address: IpAddr) -> bool {
    // Handle IPv4-mapped IPv6 addresses.
    let address = address.to_canonical();
    let link_local = match address {
        IpAddr::V4(address) => address.is_link_local() || address.is_broadcast(),
        IpAddr::V6(address) => address.is_unicast_link_local(),
    };
    !(address.is_loopback() || address.is_unspecified() || address.is_multicast() || link_local)
}

pub(crate) fn load(store: &dyn Store, collection: &str, namespace: &str, name: &str) -> Result<Option<Value>, Status> {
    let entry = store.local_get(&coracle_store::Key::new(collection, object_key(namespace, name)));
    entry.map(|entry| storage::parse(&entry.value)).transpose()
}

/// Picks a random ready and allowed endpoint of a Service port.
pub(crate) fn service(
    store: &dyn Store,
    namespace: &str,
    service_name: &str,
    port: &str,
    allowed: Allowed<'_>,
) -> Result<SocketAddr, Status> {
    let gvr = Gvr::new("", "v1", "services");
    let service = load(store, "services", namespace, service_name)?;
    let service = service.ok_or_else(|| Status::not_found(&gvr, service_name))?;
    let ports = service.at(&["spec", "ports"]).and_then(Value::as_array).map(Vec::as_slice).unwrap_or_default();
    let name = match port.parse::<u64>() {
        Ok(number) => {
            let service_port = ports.iter().find(|port| port.get("port").and_then(Value::as_u64) == Some(number));
            service_port
                .ok_or_else(|| {
                    Status::unavailable(format!("no service port {number} found for service {:?}", service_name))
                })?
                .str_at(&["name"])
        }
        Err(_) => port,
    };
    let found = endpoints(store, namespace, service_name, name, allowed)?;
    if found.is_empty() {
        return Err(Status::unavailable(format!("no endpoints available for service {:?}", service_name)));
    }
    Ok(found[rand::random_range(0..found.len())])
}

/// Returns the ready endpoints of a named port.
pub(crate) fn endpoints(
    store: &dyn Store,
    namespace: &str,
    service: &str,
    port_name: &str,
    allowed: Allowed<'_>,
) -> Result<Vec<SocketAddr>, Status> {
    let mut found: Vec<SocketAddr> = Vec::new();
    let mut examined: usize = 0;
    let of_service = LabelSelector::from_pairs([("kubernetes.io/service-name", service)]);
    for entry in store.local_range(SLICES, &format!("{namespace}/")) {
        if examined == ADDRESSES_MAX {
            break;
        }
        if !EntryCache::of(&entry).match_labels(&entry, &of_service) {
            continue;
        }
        let slice = storage::parse(&entry.value)?;
        let list = slice.get("ports").and_then(Value::as_array).into_iter().flatten();
        let port = list.filter(|port| port.str_at(&["name"]) == port_name).find_map(|port| port.get("port")?.as_u64());
        let Some(port) = port.and_then(|port| u16::try_from(port).ok()) else { continue };
        for endpoint in slice.get("endpoints").and_then(Value::as_array).into_iter().flatten() {
            if endpoint.at(&["conditions", "ready"]) == Some(&Value::Bool(false)) {
                continue;
            }
            let addresses = endpoint.get("addresses").and_then(Value::as_array).into_iter().flatten();
            let addresses = addresses.filter_map(Value::as_str).take(ADDRESSES_MAX - examined);
            let addresses = addresses.inspect(|_| examined += 1).filter(|address| allowed(endpoint, address));
            let addresses = addresses.filter_map(|address| address.parse::<IpAddr>().ok());
            found.extend(addresses.map(|address| SocketAddr::new(address, port)));
        }
    }
    Ok(found)
}

/// Picks a random ready pod that the Service selects.
fn ready_pod(store: &dyn Store, service: &Value, port: u16) -> Option<SocketAddr> {
    let labels = service["spec"]["selector"].as_object().filter(|labels| !labels.is_empty())?;
    let selector =
        LabelSelector::from_pairs(labels.iter().filter_map(|(key, value)| Some((key.as_str(), value.as_str()?))));
    let service_port = service["spec"]["ports"].items().iter().find(|it| it["port"].as_u64() == Some(port.into()))?;

    let entries = store.local_range("pods", &object_key(service.namespace(), ""));
    let selected = entries.iter().filter(|entry| EntryCache::of(entry).match_labels(entry, &selector));
    let pods = selected.take(PODS_MAX).filter_map(|entry| storage::parse(&entry.value).ok());
    let found = Vec::from_iter(pods.filter_map(|pod| address_of(&pod, &service_port["targetPort"])));
    (!found.is_empty()).then(|| found[rand::random_range(0..found.len())])
}

/// Returns `None` unless the pod would be a ready endpoint.
fn address_of(pod: &Value, target_port: &Value) -> Option<SocketAddr> {
    pod["status"]["conditions"]
        .items()
        .iter()
        .find(|condition| condition["type"] == "Ready" && condition["status"] == "True")?;
    if !pod.meta_str("deletionTimestamp").is_empty() {
        return None;
    }

    let mut ports = pod["spec"]["containers"].items().iter().flat_map(|container| container["ports"].items().iter());
    let port =
        target_port.as_u64().or_else(|| ports.find(|port| port["name"] == *target_port)?["containerPort"].as_u64())?;
    // The API would reject the other addresses in a slice.
    let ip = pod.str_at(&["status", "podIP"]).parse().ok().filter(|ip| is_global(*ip))?;
    Some(SocketAddr::new(ip, port.try_into().ok()?))
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use coracle_json::json;
    use coracle_store::{Content, Embedded, Key, Options, Transaction, Write};

    use super::*;

    #[tokio::test]
    async fn bounds_examined_addresses_and_skips_other_services() {
        let dir = tempfile::tempdir().expect("temp dir");
        let store = Embedded::open(dir.path(), Options::default()).expect("store");
        let endpoint = json!({"addresses": vec!["10.0.0.1"; 9]});
        let slice = json!({"metadata": {"labels": {"kubernetes.io/service-name": "s"}},
            "ports": [{"name": "", "port": 80}], "endpoints": vec![endpoint; 200]});
        let put = |item: &str, text: String| Write::Put {
            key: Key::new(SLICES, item),
            content: Content::plain(text),
            ttl: None,
        };
        // Slices of other Services are not parsed.
        let writes = vec![put("n/a", "no slice".to_owned()), put("n/b", slice.to_string())];
        store.commit(Transaction { writes, ..Transaction::default() }).await.expect("written");
        let calls = Cell::new(0);
        let reject = |_: &Value, _: &str| {
            calls.set(calls.get() + 1);
            false
        };
        let found = endpoints(&store, "n", "s", "", &reject).expect("endpoints");
        assert_eq!((found.len(), calls.get()), (0, ADDRESSES_MAX));
    }
}
