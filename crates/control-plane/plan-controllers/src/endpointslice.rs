//! EndpointSlices for Services, and mirrors of user-managed `Endpoints`.
//! Source: `k8s.io/endpointslice`, `pkg/controller/endpointslicemirroring`.

use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;
use std::sync::Arc;

use coracle_api_types::Object;
use coracle_plan_core::owner::controller_ref;
use coracle_plan_core::{Action, Plan, pod};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{EndpointAddress, Endpoints, Node, Pod, Service};
use k8s_openapi::api::discovery::v1::{
    Endpoint, EndpointConditions, EndpointHints, EndpointPort, EndpointSlice, ForNode, ForZone,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};

use crate::service::{self, HEADLESS, TRIGGER_TIME, changed_at};
use crate::topology::{self, Shares};

/// The label that names the Service of a slice.
pub const SERVICE_NAME: &str = "kubernetes.io/service-name";
/// The label that names the controller of a slice. Controllers leave each other's slices alone.
pub const MANAGED_BY: &str = "endpointslice.kubernetes.io/managed-by";
/// The value of [`MANAGED_BY`] on slices that are made from a Service's selector.
pub const CONTROLLER: &str = "endpointslice-controller.k8s.io";
/// The value of [`MANAGED_BY`] on slices that mirror an Endpoints object.
pub const MIRRORING: &str = "endpointslicemirroring-controller.k8s.io";
/// Subsets are not merged beyond this number of ports.
const MERGED_PORTS_MAX: usize = 100;
const SKIP_MIRROR: &str = "endpointslice.kubernetes.io/skip-mirror";

const LEADER: &str = "control-plane.alpha.kubernetes.io/leader";

/// The state relevant to one Service.
pub struct View<'a> {
    /// The Service to plan for.
    pub service: &'a Service,
    /// Slices of the service, of any manager.
    pub slices: &'a [Arc<EndpointSlice>],
    /// Pods of the namespace.
    pub pods: &'a [Arc<Pod>],
    /// Looks up a Node by name, for the zone of an endpoint.
    pub node: &'a dyn Fn(&str) -> Option<Arc<Node>>,
    /// The zones' CPU shares, if the Service uses topology-aware routing.
    pub shares: Option<Shares>,
    /// The most endpoints that are put into one slice; at least 1.
    pub endpoints_max: usize,
}

/// Name, protocol, number and application protocol.
type Port = (String, String, i32, Option<String>);
/// Address type and ports.
type SliceKey = (&'static str, Vec<Port>);
type DesiredEndpoints = BTreeMap<SliceKey, Vec<Endpoint>>;

/// Plans the slices of a Service with a selector.
#[must_use]
pub fn plan(view: &View<'_>) -> Plan {
    let service = view.service;
    if !service::has_endpoints(service) {
        return Plan::nothing();
    }
    let mut desired = DesiredEndpoints::new();
    let types = address_types(service);
    let eligible = |pod: &&Arc<Pod>| service::selects(service, pod) && service::is_eligible(pod, true);
    for pod in view.pods.iter().filter(eligible) {
        let node = (view.node)(pod::node_name(pod));
        if node.is_none() && !service::publishes_not_ready(service) {
            continue;
        }
        for address_type in &types {
            let ip = service::addresses(pod).into_iter().find(|ip| service::is_ipv6(ip) == (*address_type == "IPv6"));
            let Some(ip) = ip else { continue };
            let endpoint = endpoint_of(service, pod, node.as_deref(), ip);
            desired.entry((address_type, ports_of(service, pod))).or_default().push(endpoint);
        }
    }
    if let Some(shares) = &view.shares {
        types.iter().for_each(|address_type| spread(&mut desired, address_type, shares));
    }
    let labels = labels_of(service.metadata.labels.as_ref(), service.name(), CONTROLLER, Some(service));
    let created = service.metadata.creation_timestamp.as_ref().map(|time| time.0);
    let template = Template {
        name: service.name(),
        namespace: service.namespace(),
        labels,
        annotations: BTreeMap::new(),
        owner: controller_ref(service),
        may_create: !service.is_deleting(),
        changed_at: changed_at(service, view.pods),
        first_trigger_time: if view.slices.is_empty() { created } else { None },
        endpoints_max: view.endpoints_max,
    };
    let is_owned = |slice: &&EndpointSlice| {
        slice.metadata.owner_references.iter().flatten().any(|owner| owner.uid == service.uid())
    };
    let (owned, stale): (Vec<_>, Vec<_>) = managed(view.slices, CONTROLLER).into_iter().partition(is_owned);
    // These belong to an earlier Service with the same name.
    let mut plan = Plan::independent(stale.into_iter().map(Action::delete));
    for address_type in types {
        if !desired.keys().any(|(existing, _)| *existing == address_type) {
            desired.insert((address_type, Vec::new()), Vec::new());
        }
    }
    plan.join(reconcile(&template, desired, &owned));
    plan
}

/// Plans the mirror slices for the `Endpoints` of a Service without a selector, with up to `addresses_max` of each subset.
#[must_use]
pub fn plan_mirror(
    endpoints: Option<&Endpoints>,
    service: Option<&Service>,
    slices: &[Arc<EndpointSlice>],
    addresses_max: usize,
) -> Plan {
    let owned: Vec<&EndpointSlice> = managed(slices, MIRRORING);
    let mirrored = endpoints.filter(|endpoints| should_mirror(endpoints)).filter(|_| {
        let selector = service.and_then(|service| service.spec.as_ref()).map(|spec| spec.selector.as_ref());
        selector.is_some_and(|selector| selector.is_none_or(BTreeMap::is_empty))
    });
    let Some(endpoints) = mirrored else {
        return Plan::independent(owned.into_iter().map(Action::delete));
    };
    let desired = mirrored_subsets(endpoints, addresses_max);
    let mut annotations = endpoints.metadata.annotations.clone().unwrap_or_default();
    annotations.remove(TRIGGER_TIME);
    annotations.remove("kubectl.kubernetes.io/last-applied-configuration");
    let template = Template {
        name: endpoints.name(),
        namespace: endpoints.namespace(),
        labels: labels_of(endpoints.metadata.labels.as_ref(), endpoints.name(), MIRRORING, None),
        annotations,
        owner: controller_ref(endpoints),
        may_create: !endpoints.is_deleting(),
        changed_at: HashMap::new(),
        first_trigger_time: None,
        endpoints_max: addresses_max,
    };
    reconcile(&template, desired, &owned)
}

fn should_mirror(endpoints: &Endpoints) -> bool {
    endpoints.label(SKIP_MIRROR) != Some("true") && endpoints.annotation(LEADER).is_none()
}

fn managed<'a>(slices: &'a [Arc<EndpointSlice>], manager: &str) -> Vec<&'a EndpointSlice> {
    let owned = |slice: &&Arc<EndpointSlice>| slice.label(MANAGED_BY) == Some(manager) && !slice.is_deleting();
    slices.iter().filter(owned).map(|slice| &**slice).collect()
}

fn address_types(service: &Service) -> Vec<&'static str> {
    let families = service.spec.as_ref().and_then(|spec| spec.ip_families.as_deref()).unwrap_or_default();
    let mut types: Vec<&'static str> =
        families.iter().map(|family| if family == "IPv6" { "IPv6" } else { "IPv4" }).collect();
    if types.is_empty() {
        types.push("IPv4");
    }
    types
}

fn ports_of(service: &Service, pod: &Pod) -> Vec<Port> {
    let mut ports: Vec<Port> = service::ports(service)
        .iter()
        .filter_map(|port| {
            let number = service::find_port(pod, port)?;
            let protocol = port.protocol.clone().unwrap_or("TCP".to_owned());
            Some((port.name.clone().unwrap_or_default(), protocol, number, port.app_protocol.clone()))
        })
        .collect();
    ports.sort();
    ports
}

fn endpoint_of(service: &Service, pod: &Pod, node: Option<&Node>, ip: &str) -> Endpoint {
    let serving = pod::is_ready(pod);
    let terminating = pod.is_deleting();
    let ready = service::publishes_not_ready(service) || (serving && !terminating);
    let node_name = Some(pod::node_name(pod)).filter(|name| !name.is_empty());
    let zone = node.and_then(|node| node.label("topology.kubernetes.io/zone")).filter(|zone| !zone.is_empty());
    Endpoint {
        addresses: vec![ip.to_owned()],
        conditions: Some(EndpointConditions {
            ready: Some(ready),
            serving: Some(serving),
            terminating: Some(terminating),
        }),
        hostname: service::hostname(service, pod),
        hints: if ready { hints_of(service, zone, node_name) } else { None },
        node_name: node_name.map(str::to_owned),
        zone: zone.map(str::to_owned),
        target_ref: service::target_ref(pod),
        ..Endpoint::default()
    }
}

/// Returns the hints for `trafficDistribution`. Source: `k8s.io/endpointslice/trafficdist`.
fn hints_of(service: &Service, zone: Option<&str>, node: Option<&str>) -> Option<EndpointHints> {
    let desired = service.spec.as_ref()?.traffic_distribution.as_deref()?;
    if !matches!(desired, "PreferClose" | "PreferSameZone" | "PreferSameNode") || topology::is_enabled(service) {
        return None;
    }
    let node = node.filter(|_| desired == "PreferSameNode");
    let hints = EndpointHints {
        for_nodes: node.map(|name| vec![ForNode { name: name.to_owned() }]),
        for_zones: zone.map(|name| vec![ForZone { name: name.to_owned() }]),
    };
    (hints != EndpointHints::default()).then_some(hints)
}

/// Sets zone hints that give each zone its share of the ready endpoints.
fn spread(desired: &mut DesiredEndpoints, address_type: &str, shares: &Shares) {
    let current =
        desired.iter_mut().filter(|(slice_key, _)| slice_key.0 == address_type).flat_map(|(_, endpoints)| endpoints);
    let is_ready = |endpoint: &&mut Endpoint| {
        endpoint.conditions.as_ref().is_some_and(|conditions| conditions.ready == Some(true))
    };
    let ready: Vec<&mut Endpoint> = current.filter(is_ready).collect();
    let zones: Option<Vec<String>> = ready.iter().map(|endpoint| endpoint.zone.clone()).collect();
    let assigned = zones.and_then(|zones| topology::assign(shares, &zones));
    for (endpoint, name) in ready.into_iter().zip(assigned.into_iter().flatten()) {
        endpoint.hints = Some(EndpointHints { for_nodes: None, for_zones: Some(vec![ForZone { name }]) });
    }
}

/// Subsets with the same addresses share slices, if the names of their ports allow it.
fn mirrored_subsets(endpoints: &Endpoints, addresses_max: usize) -> DesiredEndpoints {
    let mut groups: Vec<(Vec<(&EndpointAddress, bool)>, BTreeMap<String, Port>)> = Vec::new();
    let mut positions: HashMap<Vec<&str>, usize> = HashMap::new();
    for subset in endpoints.subsets.iter().flatten() {
        let ports = subset.ports.iter().flatten().map(|port| {
            let name = port.name.clone().unwrap_or_default();
            let protocol = port.protocol.clone().unwrap_or("TCP".to_owned());
            (name.clone(), (name, protocol, port.port, port.app_protocol.clone()))
        });
        let ports: BTreeMap<String, Port> = ports.collect();

        let ready = subset.addresses.iter().flatten().map(|address| (address, true));
        let not_ready = subset.not_ready_addresses.iter().flatten().map(|address| (address, false));
        let addresses: Vec<_> = ready.chain(not_ready).take(addresses_max).collect();
        let ips: Vec<&str> = addresses.iter().map(|&(address, _)| address.ip.as_str()).collect();

        let position = *positions.entry(ips).or_insert(groups.len());
        let fits = |known: &BTreeMap<String, Port>| {
            known.len() + ports.len() <= MERGED_PORTS_MAX && ports.keys().all(|name| !known.contains_key(name))
        };
        match groups.get_mut(position) {
            Some((same, known)) if *same == addresses && fits(known) => known.extend(ports),
            _ => groups.push((addresses, ports)),
        }
    }

    let mut desired = DesiredEndpoints::new();
    for (addresses, ports) in groups {
        let mut by_type = BTreeMap::<&'static str, Vec<Endpoint>>::new();
        for (address, ready) in addresses {
            let ip = address.ip.parse().map_or(address.ip.clone(), |ip: IpAddr| ip.to_canonical().to_string());
            let address_type = if service::is_ipv6(&ip) { "IPv6" } else { "IPv4" };
            by_type.entry(address_type).or_default().push(mirrored_endpoint(address, ip, ready));
        }
        for (address_type, endpoints) in by_type {
            desired.entry((address_type, ports.values().cloned().collect())).or_default().extend(endpoints);
        }
    }
    desired
}

fn mirrored_endpoint(address: &EndpointAddress, ip: String, ready: bool) -> Endpoint {
    Endpoint {
        addresses: vec![ip],
        conditions: Some(EndpointConditions { ready: Some(ready), ..EndpointConditions::default() }),
        hostname: address.hostname.clone().filter(|name| !name.is_empty()),
        node_name: address.node_name.clone(),
        target_ref: address.target_ref.clone(),
        ..Endpoint::default()
    }
}

fn labels_of(
    source_labels: Option<&BTreeMap<String, String>>,
    name: &str,
    manager: &str,
    service: Option<&Service>,
) -> BTreeMap<String, String> {
    let reserved = ["endpointslice.kubernetes.io/managed-by", SERVICE_NAME, HEADLESS];
    let mut labels = source_labels.cloned().unwrap_or_default();
    labels.retain(|key, _| !reserved.contains(&key.as_str()));
    if service.is_some_and(service::is_headless)
        || source_labels.is_some_and(|source_labels| service.is_none() && source_labels.contains_key(HEADLESS))
    {
        labels.insert(HEADLESS.to_owned(), String::new());
    }
    labels.insert(SERVICE_NAME.to_owned(), name.to_owned());
    labels.insert(MANAGED_BY.to_owned(), manager.to_owned());
    labels
}

/// The metadata shared by all slices of a Service.
struct Template<'a> {
    name: &'a str,
    namespace: &'a str,
    labels: BTreeMap<String, String>,
    annotations: BTreeMap<String, String>,
    owner: OwnerReference,
    /// An owner that is being deleted keeps its slices up to date, and gets no new ones.
    may_create: bool,
    /// See [`changed_at`].
    changed_at: HashMap<&'a str, Timestamp>,
    /// When the Service was created, if it has no slices yet.
    first_trigger_time: Option<Timestamp>,
    endpoints_max: usize,
}

/// Sets [`TRIGGER_TIME`] to the earliest change among the endpoints that are new or have begun or ceased to serve.
/// The first slices of a Service get the time of its creation.
/// Source: `TriggerTimeTracker`.
fn with_trigger_time(
    template: &Template<'_>,
    mut slice: EndpointSlice,
    before: Option<&EndpointSlice>,
) -> EndpointSlice {
    fn states(slice: &EndpointSlice) -> impl Iterator<Item = (&str, Option<bool>)> {
        slice.endpoints.iter().flatten().filter_map(|endpoint| {
            Some((endpoint.target_ref.as_ref()?.uid.as_deref()?, endpoint.conditions.as_ref()?.serving))
        })
    }
    let known: HashMap<&str, Option<bool>> = before.into_iter().flat_map(states).collect();
    let changed = states(&slice).filter(|(uid, serving)| known.get(uid) != Some(serving));
    let earliest = changed.filter_map(|(uid, _)| template.changed_at.get(uid).copied()).min();
    if let Some(time) = template.first_trigger_time.or(earliest) {
        slice.metadata.annotations.get_or_insert_default().insert(TRIGGER_TIME.to_owned(), time.to_string());
    } else if let Some(annotations) = &mut slice.metadata.annotations {
        annotations.remove(TRIGGER_TIME);
    }
    slice
}

fn slice_key(slice: &EndpointSlice) -> SliceKey {
    let address_type = if slice.address_type == "IPv6" { "IPv6" } else { "IPv4" };
    let mut ports: Vec<Port> = slice
        .ports
        .iter()
        .flatten()
        .map(|port| {
            let protocol = port.protocol.clone().unwrap_or("TCP".to_owned());
            let name = port.name.clone().unwrap_or_default();
            (name, protocol, port.port.unwrap_or_default(), port.app_protocol.clone())
        })
        .collect();
    ports.sort();
    (address_type, ports)
}

/// Returns the key that identifies an endpoint within a slice.
fn identity(endpoint: &Endpoint) -> (String, String) {
    let uid = endpoint.target_ref.as_ref().and_then(|target| target.uid.clone()).unwrap_or_default();
    (uid, endpoint.addresses.first().cloned().unwrap_or_default())
}

/// Keeps endpoints in their current slices, fills free space, and creates and deletes slices as needed.
fn reconcile(template: &Template<'_>, mut desired: DesiredEndpoints, slices: &[&EndpointSlice]) -> Plan {
    let mut plan = Plan::nothing();
    let mut by_key: BTreeMap<SliceKey, Vec<&EndpointSlice>> = BTreeMap::new();
    for slice in slices {
        by_key.entry(slice_key(slice)).or_default().push(slice);
    }
    let mut spare: Vec<&EndpointSlice> = Vec::new();
    let unwanted: Vec<SliceKey> =
        by_key.keys().filter(|slice_key| !desired.contains_key(*slice_key)).cloned().collect();
    for slice_key in unwanted {
        spare.extend(by_key.remove(&slice_key).unwrap_or_default());
    }
    // An empty slice is only kept as the placeholder of a Service without endpoints.
    for (slice_key, endpoints) in &mut desired {
        let current = by_key.remove(slice_key).unwrap_or_default();
        fill(template, slice_key, std::mem::take(endpoints), current, &mut spare, &mut plan);
    }

    // Their endpoints may have moved to the slices above.
    plan.then(Plan::independent(spare.into_iter().map(Action::delete)));
    plan
}

fn fill<'a>(
    template: &Template<'_>,
    slice_key: &SliceKey,
    endpoints: Vec<Endpoint>,
    current: Vec<&'a EndpointSlice>,
    spare: &mut Vec<&'a EndpointSlice>,
    plan: &mut Plan,
) {
    let placeholder = endpoints.is_empty();
    let mut unassigned: BTreeMap<(String, String), Endpoint> =
        endpoints.into_iter().map(|endpoint| (identity(&endpoint), endpoint)).collect();
    let mut kept: Vec<(&EndpointSlice, Vec<Endpoint>)> = Vec::new();
    for slice in current {
        let retained =
            slice.endpoints.iter().flatten().filter_map(|endpoint| unassigned.remove(&identity(endpoint))).collect();
        kept.push((slice, retained));
    }
    let mut fresh: std::collections::VecDeque<Endpoint> = unassigned.into_values().collect();
    kept.sort_by_key(|(_, retained)| std::cmp::Reverse(retained.len()));
    let mut placed = false;
    for (slice, mut retained) in kept {
        while retained.len() < template.endpoints_max
            && let Some(endpoint) = fresh.pop_front()
        {
            retained.push(endpoint);
        }
        if retained.is_empty() && (!placeholder || placed) {
            spare.push(slice);
            continue;
        }
        placed = true;
        let updated = slice_of(template, slice_key, retained, Some(slice));
        if updated != *slice {
            plan.push_independent(Action::update(&with_trigger_time(template, updated, Some(slice))));
        }
    }

    let mut add = |chunk: Vec<Endpoint>| {
        // Reusing a slice saves a write, and works while creations are refused.
        let reused =
            spare.iter().position(|slice| slice.address_type == slice_key.0).map(|position| spare.remove(position));
        let slice = with_trigger_time(template, slice_of(template, slice_key, chunk, reused), reused);
        if reused.is_some() {
            plan.push_independent(Action::update(&slice));
        } else if template.may_create {
            plan.push_independent(Action::create(&slice));
        }
    };
    if placeholder && !placed {
        add(Vec::new());
    }
    while !fresh.is_empty() {
        let count = fresh.len().min(template.endpoints_max);
        add(fresh.drain(..count).collect());
    }
}

fn slice_of(
    template: &Template<'_>,
    (address_type, ports): &SliceKey,
    endpoints: Vec<Endpoint>,
    before: Option<&EndpointSlice>,
) -> EndpointSlice {
    let port = |(name, protocol, port, app_protocol): &Port| EndpointPort {
        name: Some(name.clone()),
        protocol: Some(protocol.clone()),
        port: Some(*port),
        app_protocol: app_protocol.clone(),
    };

    let mut slice = before.cloned().unwrap_or_else(|| EndpointSlice {
        metadata: ObjectMeta {
            generate_name: Some(format!("{}-", template.name)),
            namespace: Some(template.namespace.to_owned()),
            owner_references: Some(vec![template.owner.clone()]),
            ..ObjectMeta::default()
        },
        address_type: (*address_type).to_owned(),
        ..EndpointSlice::default()
    });
    slice.metadata.labels = Some(template.labels.clone());
    if slice.label(MANAGED_BY) == Some(MIRRORING) {
        // The garbage collector would delete a slice of earlier Endpoints with the same name.
        let owners = slice.metadata.owner_references.iter_mut().flatten();
        for owner in owners.filter(|owner| owner.kind == template.owner.kind && owner.name == template.owner.name) {
            owner.uid.clone_from(&template.owner.uid);
        }
        slice.metadata.annotations = Some(template.annotations.clone()).filter(|annotations| !annotations.is_empty());
    }
    // Port order is insignificant.
    let unchanged = before.is_some_and(|before| slice_key(before).1 == *ports);
    if !unchanged {
        slice.ports = Some(ports.iter().map(port).collect());
    }
    // An empty list is equivalent to an absent one.
    if !endpoints.is_empty() || slice.endpoints.as_ref().is_none_or(|before| !before.is_empty()) {
        slice.endpoints = Some(endpoints);
    }
    if before.is_some_and(|before| before.endpoints.is_none()) && slice.endpoints.as_ref().is_some_and(Vec::is_empty) {
        slice.endpoints = None;
    }
    slice
}

#[cfg(test)]
mod tests {
    use super::*;
    use coracle_json::{Value, json};
    use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;

    fn service(spec: &Value) -> Service {
        let mut merged = json!({"selector": {"app": "x"}, "ports": [{"port": 80}]});
        for (name, value) in spec.as_object().expect("object") {
            merged[name.as_str()] = value.clone();
        }
        coracle_json::from_value(json!({"metadata": {"name": "s", "namespace": "d", "uid": "new"}, "spec": merged}))
            .expect("service")
    }

    fn planned(service: &Service, slices: &[Arc<EndpointSlice>]) -> Plan {
        let pod = json!({"metadata": {"name": "p", "namespace": "d", "uid": "p", "labels": {"app": "x"}},
            "spec": {"nodeName": "n", "containers": []},
            "status": {"phase": "Running", "podIP": "10.0.0.1", "conditions": [{"type": "Ready", "status": "True"}]}});
        let pods: [Arc<Pod>; 1] = [Arc::new(coracle_json::from_value(pod).expect("pod"))];
        let node = json!({"metadata": {"name": "n", "labels": {"topology.kubernetes.io/zone": "z"}}});
        let node: Arc<Node> = Arc::new(coracle_json::from_value(node).expect("node"));
        let shares = topology::is_enabled(service).then(|| Shares::from([("z".to_owned(), 1.0)]));
        plan(&View { service, slices, pods: &pods, node: &|_| Some(node.clone()), shares, endpoints_max: 100 })
    }

    #[test]
    fn a_mirror_is_stable_with_unsorted_ports_and_follows_annotations() {
        let service = service(&json!({"selector": {}}));
        let mut slices = Vec::new();
        for note in ["first", "second"] {
            let endpoints = json!({"metadata": {"name": "s", "annotations": {"note": note}}, "subsets": [
                {"addresses": [{"ip": "10.0.0.1"}], "ports": [{"name": "web", "port": 80}, {"name": "db", "port": 90}]}]});
            let endpoints = Endpoints::from_value(&endpoints).expect("endpoints");
            let mirror = |slices: &[Arc<EndpointSlice>]| plan_mirror(Some(&endpoints), Some(&service), slices, 1000);

            let plan = mirror(&slices);
            let [Action::Create { object, .. } | Action::Update { object, .. }] = plan.actions() else {
                panic!("{plan}")
            };
            slices = vec![Arc::new(EndpointSlice::from_value(object).expect("slice"))];
            assert_eq!(slices[0].annotation("note"), Some(note));
            assert!(mirror(&slices).is_empty());
        }
    }

    #[test]
    fn sets_traffic_distribution_hints() {
        let hints = |desired: &str| {
            let plan = planned(&service(&json!({"trafficDistribution": desired})), &[]);
            let Some(Action::Create { object, .. }) = plan.actions().first() else { panic!("{plan}") };
            object.pointer("/endpoints/0/hints").cloned().unwrap_or_default()
        };
        assert_eq!(hints("PreferClose"), json!({"forZones": [{"name": "z"}]}));
        assert_eq!(hints("PreferSameNode"), json!({"forNodes": [{"name": "n"}], "forZones": [{"name": "z"}]}));
        assert_eq!(hints("other"), Value::Null);
        let mut by_topology = service(&json!({"trafficDistribution": "PreferSameNode"}));
        let mode = ("service.kubernetes.io/topology-mode".to_owned(), "Auto".to_owned());
        by_topology.metadata.annotations = Some(BTreeMap::from([mode]));
        let text = format!("{:?}", planned(&by_topology, &[]).actions());
        assert!(text.contains("forZones") && !text.contains("forNodes"), "{text}");
    }

    #[test]
    fn records_when_the_change_of_a_slice_was_triggered() {
        let mut service = service(&json!({}));
        service.metadata.creation_timestamp = Some(Time("2026-01-01T00:00:00Z".parse().expect("time")));
        let node = Arc::new(Node::default());
        let pod = |uid: &str, ready: &str, minute: u8| {
            let ready =
                json!({"type": "Ready", "status": ready, "lastTransitionTime": format!("2026-01-01T00:0{minute}:00Z")});
            let pod = json!({"metadata": {"uid": uid, "labels": {"app": "x"}},
                "status": {"podIP": format!("10.0.0.{uid}"), "conditions": [ready]}});
            Arc::new(Pod::from_value(&pod).expect("pod"))
        };
        let mut slices = Vec::new();
        for (pods, expected) in [
            (vec![], Some("2026-01-01T00:00:00Z")),
            (vec![pod("1", "True", 1), pod("2", "False", 2)], Some("2026-01-01T00:01:00Z")),
            (vec![pod("1", "True", 1), pod("2", "True", 3)], Some("2026-01-01T00:03:00Z")),
            (vec![pod("1", "True", 1)], None),
        ] {
            let node = |_: &str| Some(node.clone());
            let plan_for = |slices: &[Arc<EndpointSlice>]| {
                plan(&View { service: &service, slices, pods: &pods, node: &node, shares: None, endpoints_max: 100 })
            };
            let plan = plan_for(&slices);
            let [Action::Create { object, .. } | Action::Update { object, .. }] = plan.actions() else {
                panic!("{plan}")
            };
            slices = vec![Arc::new(EndpointSlice::from_value(object).expect("slice"))];
            assert_eq!(slices[0].annotation(TRIGGER_TIME), expected);
            assert!(plan_for(&slices).actions().is_empty(), "the annotation causes no further write");
        }
    }

    #[test]
    fn slices_of_an_earlier_service_are_not_used() {
        let slice = json!({"metadata": {"name": "s-old", "namespace": "d", "labels": {MANAGED_BY: CONTROLLER},
            "ownerReferences": [{"apiVersion": "v1", "kind": "Service", "name": "s", "uid": "old"}]},
            "addressType": "IPv4", "endpoints": []});
        let slices: [Arc<EndpointSlice>; 1] = [Arc::new(coracle_json::from_value(slice).expect("slice"))];
        let text = planned(&service(&json!({})), &slices).to_string();
        assert!(text.contains("delete endpointslices.discovery.k8s.io d/s-old") && text.contains("create"), "{text}");
    }

    #[test]
    fn slices_and_mirrors_keep_to_their_limits() {
        let pod =
            |number| json!({"metadata": {"labels": {"app": "x"}}, "status": {"podIP": format!("10.0.0.{number}")}});
        let pods = [1, 2, 3].map(|number| Arc::new(Pod::from_value(&pod(number)).expect("pod")));
        let node = |_: &str| Some(Arc::default());
        let view = View {
            service: &service(&json!({})),
            slices: &[],
            pods: &pods,
            node: &node,
            shares: None,
            endpoints_max: 2,
        };
        assert_eq!(plan(&view).actions().len(), 2);

        let addresses: Vec<_> = (0..200).map(|number| json!({"ip": format!("10.0.0.{number}")})).collect();
        let endpoints = Endpoints::from_value(&json!({"subsets": [{"addresses": addresses}]})).expect("endpoints");
        let plan = plan_mirror(Some(&endpoints), Some(&service(&json!({"selector": {}}))), &[], 150);
        let [Action::Create { object, .. }] = plan.actions() else { panic!("{plan}") };
        assert_eq!(object["endpoints"].as_array().map(Vec::len), Some(150));
    }

    #[test]
    fn subsets_with_the_same_addresses_share_a_mirror() {
        let subset = |ip: &str, name: &str, port: u16| json!({"addresses": [{"ip": ip}], "ports": [{"name": name, "port": port}]});
        for (ip, name, slices) in [("10.0.0.1", "b", 1), ("10.0.0.1", "a", 2), ("10.0.0.2", "b", 2)] {
            let endpoints = json!({"subsets": [subset("10.0.0.1", "a", 80), subset(ip, name, 90)]});
            let desired = mirrored_subsets(&Endpoints::from_value(&endpoints).expect("endpoints"), 1000);
            assert_eq!(desired.len(), slices, "{ip} {name}");
            assert_eq!(desired.keys().map(|(_, ports)| ports.len()).sum::<usize>(), 2);
        }
    }

    #[test]
    fn a_mirror_has_canonical_addresses_and_passes_to_recreated_endpoints() {
        let service = service(&json!({"selector": {}}));
        let mut slices = Vec::new();
        for uid in ["first", "second"] {
            let endpoints =
                json!({"metadata": {"name": "s", "uid": uid}, "subsets": [{"addresses": [{"ip": "2001:DB8:0::1"}]}]});
            let endpoints = Endpoints::from_value(&endpoints).expect("endpoints");

            let plan = plan_mirror(Some(&endpoints), Some(&service), &slices, 1000);
            let [Action::Create { object, .. } | Action::Update { object, .. }] = plan.actions() else {
                panic!("{plan}")
            };
            assert_eq!(object.pointer("/metadata/ownerReferences/0/uid"), Some(&json!(uid)));
            assert_eq!(object.pointer("/endpoints/0/addresses/0"), Some(&json!("2001:db8::1")));
            slices = vec![Arc::new(EndpointSlice::from_value(object).expect("slice"))];
        }
    }
}
