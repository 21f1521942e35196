//! The `kube-dns` Service, and the endpoints of all Services that lead to the built-in DNS.
//!
//! The objects look like kubeadm's, for the tools that discover them. A Service in `kube-system` that selects CoreDNS's
//! pods gets the built-in servers while it has no such pod. A headless one gets them from the endpoint controllers.

use std::collections::BTreeMap;
use std::net::IpAddr;

use coracle_api_meta::{ObjectExt as _, fnv};
use coracle_json::{Value, json};
use coracle_well_known::ports;

use crate::difference::managers;
use crate::key::{CONFIG_MAP, ENDPOINTS, IP_ADDRESS, SERVICE, SLICE, SYSTEM};
use crate::view::{Read, View};
use crate::{Cluster, Dns};

/// Source: the name that every installer uses and that tools look for.
const NAME: &str = "kube-dns";
const FIELD_MANAGER: &str = "coracle-dns";
const MANAGED_BY: &str = "dns.coracle";
const SERVICE_LABEL: &str = "kubernetes.io/service-name";
const SLICE_MANAGER_LABEL: &str = "endpointslice.kubernetes.io/managed-by";
const SLICE_CONTROLLER: &str = "endpointslice-controller.k8s.io";
const ENDPOINTS_MANAGER_LABEL: &str = "endpoints.kubernetes.io/managed-by";
const ENDPOINTS_CONTROLLER: &str = "endpoint-controller";
/// Source: `maxCapacity` of the endpoints controller.
const ENDPOINTS_ADDRESSES_MAX: usize = 1000;
/// Of the Services beside `kube-dns`. Each has one slice for each node.
const SERVICES_MAX: usize = 16;
/// Source: the container of kubeadm's `CoreDNSDeployment`.
const PORTS: [(&str, &str, u16); 3] =
    [("dns", "UDP", ports::DNS), ("dns-tcp", "TCP", ports::DNS), ("metrics", "TCP", ports::DNS_METRICS)];
/// The ConfigMaps from which CoreDNS reads: kubeadm's, and the one for additions in k3s.
const COREDNS_CONFIG_MAPS: [&str; 2] = ["coredns", "coredns-custom"];

/// Returns the warning for a ConfigMap that configures CoreDNS, in a cluster that uses the built-in DNS.
#[must_use]
pub fn coredns_warning(namespace: &str, name: &str) -> Option<String> {
    (namespace == SYSTEM && COREDNS_CONFIG_MAPS.contains(&name)).then(|| {
        format!(
            "ConfigMap {SYSTEM}/{name} has no effect on the built-in DNS: set stubDomains, upstreamNameservers or hosts \
             in ConfigMap {SYSTEM}/{NAME}, or run CoreDNS and start Coracle with --disable dns"
        )
    })
}

pub(crate) fn services(cluster: &Cluster, view: &mut View<'_>) -> Read<()> {
    let Some(dns) = &cluster.dns else {
        view.retire(&SLICE.all(SYSTEM), |slice| slice.label(SLICE_MANAGER_LABEL).unwrap_or_default() == MANAGED_BY);
        view.retire(&ENDPOINTS.named(SYSTEM, NAME), |object| {
            object.label(ENDPOINTS_MANAGER_LABEL).unwrap_or_default() == MANAGED_BY
        });
        view.retire(&SERVICE.named(SYSTEM, NAME), is_own_service);
        return Ok(());
    };
    let services = view.list(&SERVICE.all(SYSTEM))?;
    let slices = view.list(&SLICE.all(SYSTEM))?;
    let endpoints = view.get(&ENDPOINTS.named(SYSTEM, NAME))?;
    let current = services.iter().find(|service| service.name() == NAME);
    let holder = if current.is_some() { current } else { holder_of(dns.cluster_ip, view)? };

    let desired = service(dns, current);
    let key = SERVICE.named(SYSTEM, NAME);
    if current.map_or(holder.is_none() && !dns.servers.is_empty(), is_own_service) {
        view.keep(&key, FIELD_MANAGER, current, &desired);
    }

    // Without a selector, no controller writes or removes the endpoints of `kube-dns`.
    let is_manual = current.map_or(holder.is_none(), |service| !has_selector(service));
    keep_endpoints(view, dns, endpoints, is_manual);

    let mut served = Vec::from_iter(services.iter().filter(|service| lacks_coredns_pods(service, slices, dns)));
    served.sort_by_key(|service| (service.name() != NAME, service.meta_str("creationTimestamp")));
    if served.len() > SERVICES_MAX {
        served.truncate(SERVICES_MAX);
        view.plan.warnings.push(format!("only the {SERVICES_MAX} oldest Services that select {NAME} get endpoints"));
    }
    view.plan.serves_dns = is_manual || holder.is_some_and(|holder| served.contains(&holder));
    if let Some(holder) = holder.filter(|_| !view.plan.serves_dns) {
        let holder = SERVICE.key_of(holder);
        let warning = format!(
            "the built-in DNS gets no queries, because {holder} leads elsewhere: \
             delete that Service, or use --disable dns if it is your DNS server"
        );
        view.plan.warnings.push(warning);
    }

    if is_manual {
        served.push(current.filter(|service| !is_own_service(service)).unwrap_or(&desired));
    }
    keep_slices(view, dns, &served, slices, is_manual);
    Ok(())
}

pub(crate) fn coredns_configuration(_: &Cluster, view: &mut View<'_>) -> Read<()> {
    for name in COREDNS_CONFIG_MAPS {
        if view.plan.serves_dns && matches!(view.get(&CONFIG_MAP.named(SYSTEM, name)), Ok(Some(_))) {
            view.plan.warnings.extend(coredns_warning(SYSTEM, name));
        }
    }
    Ok(())
}

/// Returns the Service that has a cluster IP.
fn holder_of<'a>(address: IpAddr, view: &mut View<'a>) -> Read<Option<&'a Value>> {
    let address = address.to_string();
    let Some(record) = view.get(&IP_ADDRESS.named("", &address))? else { return Ok(None) };

    let parent = &record["spec"]["parentRef"];
    let service = view.get(&SERVICE.named(parent.str_at(&["namespace"]), parent.str_at(&["name"])))?;
    Ok(service.filter(|service| service["spec"]["clusterIPs"].items().iter().any(|ip| *ip == address.as_str())))
}

/// Prometheus discovers the servers from the Endpoints object.
fn keep_endpoints(view: &mut View<'_>, dns: &Dns, current: Option<&Value>, is_manual: bool) {
    let key = ENDPOINTS.named(SYSTEM, NAME);
    let is_own = |object: &&Value| object.label(ENDPOINTS_MANAGER_LABEL).unwrap_or_default() == MANAGED_BY;
    if !is_manual || dns.servers.is_empty() {
        return current.filter(is_own).into_iter().for_each(|object| view.delete(&key, object));
    }
    if current.is_some_and(|object| !is_own(&object) && !is_from_controller(object)) {
        return;
    }

    // With `--network cni` all nodes have the same address.
    let nodes: BTreeMap<&IpAddr, &String> = dns.servers.iter().map(|(name, address)| (address, name)).collect();
    let addresses = nodes.into_iter().map(|(ip, name)| json!({"ip": ip.to_string(), "nodeName": name}));
    let addresses: Vec<Value> = addresses.take(ENDPOINTS_ADDRESSES_MAX).collect();
    let ports = PORTS.map(|(name, protocol, port)| json!({"name": name, "protocol": protocol, "port": port}));

    let mut labels = kubeadm_labels(current);
    labels["endpointslice.kubernetes.io/skip-mirror"] = "true".into();
    labels[ENDPOINTS_MANAGER_LABEL] = MANAGED_BY.into();
    let desired = json!({"metadata": {"labels": labels}, "subsets": [{"addresses": addresses, "ports": ports}]});
    view.keep(&key, FIELD_MANAGER, current, &desired);
}

/// Gives each Service one slice for each node, and deletes the stale slices.
fn keep_slices(view: &mut View<'_>, dns: &Dns, services: &[&Value], slices: &[Value], is_manual: bool) {
    let mut unwanted: BTreeMap<&str, &Value> = slices.iter().map(|slice| (slice.name(), slice)).collect();
    for service in services {
        for (node_name, address) in &dns.servers {
            let key = SLICE.named(SYSTEM, &slice_name(service.name(), node_name));
            let current = unwanted.remove(key.name.as_str());
            match current {
                Some(slice) if !["", MANAGED_BY].contains(&slice.label(SLICE_MANAGER_LABEL).unwrap_or_default()) => {}
                // The field is immutable.
                Some(slice) if slice["addressType"] != family(dns.cluster_ip) => view.delete(&key, slice),
                _ => view.keep(&key, FIELD_MANAGER, current, &slice(service, node_name, *address, current)),
            }
        }
    }

    let mut foreign = None;
    for slice in unwanted.into_values() {
        // The controller's slice is from another cluster's backup, or from a time when the Service had a selector.
        let is_abandoned = is_manual && is_controllers_slice(slice, NAME);
        if is_abandoned || slice.label(SLICE_MANAGER_LABEL).unwrap_or_default() == MANAGED_BY {
            view.delete(&SLICE.key_of(slice), slice);
        } else if is_manual
            && slice.label(SERVICE_LABEL).unwrap_or_default() == NAME
            && !slice["endpoints"].items().is_empty()
        {
            foreign.get_or_insert(SLICE.key_of(slice));
        }
    }

    // A user may have added servers on purpose, so the slice stays.
    let warn = |slice| format!("{slice} sends some DNS queries to other servers: delete it if lookups fail");
    view.plan.warnings.extend(foreign.map(warn));
}

/// Source: kubeadm's `CoreDNSService`, without the selector.
fn service(dns: &Dns, current: Option<&Value>) -> Value {
    let annotations = json!({"prometheus.io/port": ports::DNS_METRICS.to_string(), "prometheus.io/scrape": "true"});
    let annotations = unless_set(annotations, current, "annotations");
    let ports = PORTS
        .map(|(name, protocol, port)| json!({"name": name, "protocol": protocol, "port": port, "targetPort": port}));
    json!({
        "metadata": {"name": NAME, "labels": kubeadm_labels(current), "annotations": annotations},
        "spec": {"type": "ClusterIP", "clusterIP": dns.cluster_ip.to_string(), "ports": ports},
    })
}

fn slice(service: &Value, node_name: &str, address: IpAddr, current: Option<&Value>) -> Value {
    let mut metadata = if service.name() == NAME {
        json!({"labels": kubeadm_labels(current)})
    } else {
        json!({"ownerReferences": [{"apiVersion": "v1", "kind": "Service", "name": service.name(), "uid": service.uid()}]})
    };
    metadata["labels"][SERVICE_LABEL] = service.name().into();
    metadata["labels"][SLICE_MANAGER_LABEL] = MANAGED_BY.into();

    let ports: Vec<Value> = service["spec"]["ports"].items().iter().filter_map(endpoint_port).collect();
    json!({
        "metadata": metadata,
        "addressType": family(address),
        "endpoints": [{
            "addresses": [address.to_string()],
            "nodeName": node_name,
            // Pods query their own node, so that DNS survives a network partition.
            "hints": {"forNodes": [{"name": node_name}]},
            "conditions": {"ready": true, "serving": true, "terminating": false},
        }],
        "ports": ports,
    })
}

fn slice_name(service: &str, node_name: &str) -> String {
    match service {
        NAME => format!("{NAME}-{node_name}"),
        _ => format!("dns-{service}-{:016x}", fnv::hash64(&[node_name.as_bytes()])),
    }
}

/// The servers have an address of the host, whose other ports a Service must not lead to.
fn endpoint_port(service_port: &Value) -> Option<Value> {
    let target = &service_port["targetPort"];
    let (_, protocol, port) = PORTS.into_iter().find(|(name, protocol, port)| {
        let is_target = *target == *name || target.as_u64() == Some(u64::from(*port)) || service_port["name"] == *name;
        is_target && service_port["protocol"] == *protocol
    })?;
    Some(json!({"name": service_port.str_at(&["name"]), "protocol": protocol, "port": port}))
}

fn kubeadm_labels(current: Option<&Value>) -> Value {
    let labels = json!({"k8s-app": NAME, "kubernetes.io/cluster-service": "true", "kubernetes.io/name": "CoreDNS"});
    unless_set(labels, current, "labels")
}

/// Leaves out the labels or annotations that the object has, because a user may have chosen their values.
fn unless_set(mut defaults: Value, current: Option<&Value>, field: &str) -> Value {
    if let Some((defaults, current)) = defaults.as_object_mut().zip(current) {
        defaults.retain(|name, _| current["metadata"][field][name.as_str()].is_null());
    }
    defaults
}

fn lacks_coredns_pods(service: &Value, slices: &[Value], dns: &Dns) -> bool {
    let spec = &service["spec"];
    let has_pods =
        |slice: &Value| is_controllers_slice(slice, service.name()) && !slice["endpoints"].items().is_empty();

    spec["selector"] == json!({"k8s-app": NAME})
        && spec["clusterIP"] != "None"
        && spec["ipFamilies"].items().iter().any(|name| *name == family(dns.cluster_ip))
        && service.meta_str("deletionTimestamp").is_empty()
        && !slices.iter().any(has_pods)
}

fn is_controllers_slice(slice: &Value, service: &str) -> bool {
    slice.label(SERVICE_LABEL).unwrap_or_default() == service
        && slice.label(SLICE_MANAGER_LABEL).unwrap_or_default() == SLICE_CONTROLLER
}

/// Older versions of the endpoints controller set no label, but all name the pods.
fn is_from_controller(endpoints: &Value) -> bool {
    let mut addresses = endpoints["subsets"].items().iter().flat_map(|subset| subset["addresses"].items());
    endpoints.label(ENDPOINTS_MANAGER_LABEL).unwrap_or_default() == ENDPOINTS_CONTROLLER
        || addresses.any(|address| address["targetRef"]["kind"] == "Pod")
}

fn has_selector(service: &Value) -> bool {
    service["spec"]["selector"].as_object().is_some_and(|selector| !selector.is_empty())
}

/// The Service is someone else's once they manage a part of its spec. Their labels and annotations do not count.
fn is_own_service(service: &Value) -> bool {
    !has_selector(service) && managers(service, &["f:spec"]).iter().all(|manager| *manager == FIELD_MANAGER)
}

fn family(address: IpAddr) -> &'static str {
    if address.is_ipv4() { "IPv4" } else { "IPv6" }
}
