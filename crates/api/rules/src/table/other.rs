//! Printers for the core group and the smaller groups.

use coracle_api_meta::{ObjectExt, Value};
use jiff::Timestamp;

use super::duration::{age, human, since};
use super::rows::{
    AGE, NAME, NAME_AGE, Table, boolean, condition, containers, count, flag, format_scalar, int, integer,
    join_truncated, labels, name_age, selector, text, text_or, wide,
};
use super::{Column, pod, storage, workloads};

pub(crate) fn core(kind: &str) -> Option<Table> {
    Some(match kind {
        "Pod" => pod::TABLE,
        "Service" => (
            const { &[NAME, text("Type"), text("Cluster-IP"), text("External-IP"), text("Port(s)"), AGE, wide("Selector")] },
            service,
        ),
        "Node" => (
            const {
                &[
                    NAME,
                    text("Status"),
                    text("Roles"),
                    AGE,
                    text("Version"),
                    wide("Internal-IP"),
                    wide("External-IP"),
                    wide("OS-Image"),
                    wide("Kernel-Version"),
                    wide("Container-Runtime"),
                ]
            },
            node,
        ),
        "Event" => (EVENT, event),
        "Namespace" => (const { &[NAME, text("Status"), AGE] }, namespace),
        "Secret" => (const { &[NAME, text("Type"), text("Data"), AGE] }, secret),
        "ConfigMap" => (const { &[NAME, text("Data"), AGE] }, config_map),
        "ServiceAccount" => (NAME_AGE, name_age),
        "Endpoints" => (const { &[NAME, text("Endpoints"), AGE] }, endpoints),
        "PersistentVolume" => storage::VOLUME,
        "PersistentVolumeClaim" => storage::CLAIM,
        "ReplicationController" => (workloads::REPLICAS, workloads::replication_controller),
        "PodTemplate" => (const { &[NAME, text("Containers"), text("Images"), text("Pod Labels")] }, pod_template),
        "ResourceQuota" => (const { &[NAME, text("Request"), text("Limit"), AGE] }, quota),
        "ComponentStatus" => (const { &[NAME, text("Status"), text("Message"), text("Error")] }, component_status),
        _ => return None,
    })
}

pub(crate) fn table(kind: &str) -> Option<Table> {
    Some(match kind {
        "Event" => (EVENT, event_v1),
        "EndpointSlice" => {
            (const { &[NAME, text("AddressType"), text("Ports"), text("Endpoints"), AGE] }, endpoint_slice)
        }
        "Ingress" => (const { &[NAME, text("Class"), text("Hosts"), text("Address"), text("Ports"), AGE] }, ingress),
        "IngressClass" => (const { &[NAME, text("Controller"), text("Parameters"), AGE] }, ingress_class),
        "NetworkPolicy" => (const { &[NAME, text("Pod-Selector"), AGE] }, network_policy),
        "ServiceCIDR" => (const { &[NAME, text("CIDRs"), AGE] }, service_cidr),
        "IPAddress" => (const { &[NAME, text("ParentRef")] }, ip_address),
        "RoleBinding" | "ClusterRoleBinding" => {
            (const { &[NAME, text("Role"), AGE, wide("Users"), wide("Groups"), wide("ServiceAccounts")] }, role_binding)
        }
        "CertificateSigningRequest" => (
            const { &[NAME, AGE, text("SignerName"), text("Requestor"), text("RequestedDuration"), text("Condition")] },
            signing_request,
        ),
        "Lease" => (const { &[NAME, text("Holder"), AGE] }, lease),
        "LeaseCandidate" => (
            const { &[NAME, text("LeaseName"), text("BinaryVersion"), text("EmulationVersion"), AGE] },
            lease_candidate,
        ),
        "DeviceTaintRule" => {
            (const { &[NAME, text("Key"), text("Value"), text("Effect"), text("TimeAdded"), AGE] }, device_taint_rule)
        }
        "PriorityClass" => (
            const { &[NAME, integer("Value"), boolean("Global-Default"), AGE, text("PreemptionPolicy")] },
            priority_class,
        ),
        "RuntimeClass" => (const { &[NAME, text("Handler"), AGE] }, runtime_class),
        "DeviceClass" | "ResourceClaimTemplate" => (NAME_AGE, name_age),
        "ResourceClaim" => (const { &[NAME, text("State"), AGE] }, resource_claim),
        "ResourceSlice" => (const { &[NAME, text("Node"), text("Driver"), text("Pool"), AGE] }, resource_slice),
        _ => return None,
    })
}

// Services and their endpoints.

fn load_balancer_addresses(object: &Value) -> String {
    let ingress = object.items_at(&["status", "loadBalancer", "ingress"]).iter();
    let mut names: Vec<&str> = ingress.map(|item| text_or(item, &["ip"], item.str_at(&["hostname"]))).collect();
    names.retain(|name| !name.is_empty());
    names.sort();
    names.dedup();
    names.join(",")
}

fn external_ip(service: &Value) -> String {
    let external_ips: Vec<&str> = service.items_at(&["spec", "externalIPs"]).iter().filter_map(Value::as_str).collect();
    let or = |text: String, none: &str| if text.is_empty() { none.to_owned() } else { text };
    match service.str_at(&["spec", "type"]) {
        "ClusterIP" | "NodePort" => or(external_ips.join(","), "<none>"),
        "LoadBalancer" => {
            let ingress = load_balancer_addresses(service);
            let all: Vec<&str> =
                [ingress.as_str()].into_iter().filter(|ip| !ip.is_empty()).chain(external_ips).collect();
            or(all.join(","), "<pending>")
        }
        "ExternalName" => service.str_at(&["spec", "externalName"]).to_owned(),
        _ => "<unknown>".to_owned(),
    }
}

fn service(object: &Value, now: Timestamp) -> Vec<Value> {
    let ports = object.items_at(&["spec", "ports"]).iter().map(|port| {
        let number = int(port, &["port"]);
        let protocol = port.str_at(&["protocol"]);
        match int(port, &["nodePort"]) {
            0 => format!("{number}/{protocol}"),
            node_port => format!("{number}:{node_port}/{protocol}"),
        }
    });
    let ports = ports.collect::<Vec<_>>().join(",");
    let ips = object.items_at(&["spec", "clusterIPs"]);
    vec![
        object.name().into(),
        object.str_at(&["spec", "type"]).into(),
        ips.first().and_then(Value::as_str).unwrap_or("<none>").into(),
        external_ip(object).into(),
        if ports.is_empty() { "<none>".to_owned() } else { ports }.into(),
        age(object, now).into(),
        labels(object.at(&["spec", "selector"])).into(),
    ]
}

const ENDPOINTS_MAX: usize = 3;

fn endpoints(object: &Value, now: Timestamp) -> Vec<Value> {
    let subsets = object.items_at(&["subsets"]);
    // Addresses times ports can be very large, so format only the first few and count the rest.
    let mut first = Vec::new();
    let mut count = 0_usize;
    for subset in subsets {
        let addresses = subset.items_at(&["addresses"]);
        let ports = subset.items_at(&["ports"]);
        count += addresses.len() * ports.len().max(1);
        let ips = || addresses.iter().map(|address| address.str_at(&["ip"]));
        let bare = ips().filter(|_| ports.is_empty()).map(str::to_owned);
        let with_port = ports.iter().flat_map(|port| {
            let number = int(port, &["port"]);
            ips().map(move |ip| host_port(ip, number))
        });
        first.extend(bare.chain(with_port).take(ENDPOINTS_MAX - first.len()));
    }
    let cell = match count.checked_sub(ENDPOINTS_MAX) {
        _ if subsets.is_empty() => "<none>".to_owned(),
        Some(more @ 1..) => format!("{} + {more} more...", first.join(",")),
        _ => first.join(","),
    };
    vec![object.name().into(), cell.into(), age(object, now).into()]
}

fn host_port(ip: &str, port: i64) -> String {
    if ip.contains(':') { format!("[{ip}]:{port}") } else { format!("{ip}:{port}") }
}

fn endpoint_slice(object: &Value, now: Timestamp) -> Vec<Value> {
    let ports: Vec<String> = object
        .items_at(&["ports"])
        .iter()
        .map(|port| {
            let name = port.get("name").and_then(Value::as_str);
            format_scalar(port.get("port")).unwrap_or_else(|| name.unwrap_or("*").to_owned())
        })
        .collect();
    let addresses: Vec<String> = object
        .items_at(&["endpoints"])
        .iter()
        .flat_map(|endpoint| endpoint.items_at(&["addresses"]))
        .filter_map(|address| address.as_str().map(str::to_owned))
        .collect();
    let summarize = |items: &[String]| {
        let cell = join_truncated(items, ENDPOINTS_MAX);
        if cell.is_empty() { "<unset>".to_owned() } else { cell }
    };
    vec![
        object.name().into(),
        object.str_at(&["addressType"]).into(),
        summarize(&ports).into(),
        summarize(&addresses).into(),
        age(object, now).into(),
    ]
}

// Nodes.

const ROLE_PREFIX: &str = "node-role.kubernetes.io/";

fn node(object: &Value, now: Timestamp) -> Vec<Value> {
    let mut status = match condition(object, "Ready") {
        None => "Unknown".to_owned(),
        Some(ready) if ready.str_at(&["status"]) == "True" => "Ready".to_owned(),
        Some(_) => "NotReady".to_owned(),
    };
    if flag(object, &["spec", "unschedulable"]) {
        status.push_str(",SchedulingDisabled");
    }
    let address = |kind: &str| {
        let all = object.items_at(&["status", "addresses"]).iter();
        all.filter(|item| item.str_at(&["type"]) == kind)
            .map(|item| item.str_at(&["address"]))
            .next()
            .unwrap_or("<none>")
    };
    let info = |field: &'static str| text_or(object, &["status", "nodeInfo", field], "<unknown>");
    let mut kernel = info("kernelVersion").to_owned();
    let architecture = object.str_at(&["status", "nodeInfo", "architecture"]);
    if !architecture.is_empty() {
        kernel = format!("{kernel} ({architecture})");
    }
    vec![
        object.name().into(),
        status.into(),
        roles(object).into(),
        age(object, now).into(),
        object.str_at(&["status", "nodeInfo", "kubeletVersion"]).into(),
        address("InternalIP").into(),
        address("ExternalIP").into(),
        info("osImage").into(),
        kernel.into(),
        info("containerRuntimeVersion").into(),
    ]
}

fn roles(node: &Value) -> String {
    let labels = node.labels().into_iter().flatten();
    let mut roles: Vec<&str> = labels
        .filter_map(|(key, value)| match key.strip_prefix(ROLE_PREFIX) {
            Some(role) => Some(role),
            None if key == "kubernetes.io/role" => value.as_str(),
            None => None,
        })
        .filter(|role| !role.is_empty())
        .collect();
    roles.sort();
    roles.dedup();
    if roles.is_empty() { "<none>".to_owned() } else { roles.join(",") }
}

// Events.

const EVENT: &[Column] = &[
    text("Last Seen"),
    text("Type"),
    text("Reason"),
    text("Object"),
    wide("Subobject"),
    wide("Source"),
    text("Message"),
    wide("First Seen"),
    wide("Count"),
    Column { priority: 1, ..NAME },
];

fn event_v1(object: &Value, now: Timestamp) -> Vec<Value> {
    let mut object = object.clone();
    crate::convert::convert(&mut object, &coracle_api_meta::Gvk::new("", "v1", "Event"));
    event(&object, now)
}

fn event(object: &Value, now: Timestamp) -> Vec<Value> {
    let first = since(text_or(object, &["firstTimestamp"], object.str_at(&["eventTime"])), now);
    let series = object.get("series").filter(|series| series.is_object());
    let last = match (series, object.str_at(&["lastTimestamp"])) {
        (Some(series), _) => since(series.str_at(&["lastObservedTime"]), now),
        (None, "") => first.clone(),
        (None, timestamp) => since(timestamp, now),
    };
    let occurrences = match series {
        Some(series) => int(series, &["count"]),
        None => int(object, &["count"]).max(1),
    };
    let involved = object.get("involvedObject").unwrap_or(&Value::Null);
    let kind = involved.str_at(&["kind"]).to_lowercase();
    let name = involved.str_at(&["name"]);
    let component = text_or(object, &["source", "component"], object.str_at(&["reportingComponent"]));
    let host = text_or(object, &["source", "host"], object.str_at(&["reportingInstance"]));
    vec![
        last.into(),
        object.str_at(&["type"]).into(),
        object.str_at(&["reason"]).into(),
        if name.is_empty() { kind } else { format!("{kind}/{name}") }.into(),
        involved.str_at(&["fieldPath"]).into(),
        if host.is_empty() { component.to_owned() } else { format!("{component}, {host}") }.into(),
        object.str_at(&["message"]).trim().into(),
        first.into(),
        occurrences.into(),
        object.name().into(),
    ]
}

// The rest of the core group.

fn namespace(object: &Value, now: Timestamp) -> Vec<Value> {
    vec![object.name().into(), object.str_at(&["status", "phase"]).into(), age(object, now).into()]
}

fn secret(object: &Value, now: Timestamp) -> Vec<Value> {
    vec![
        object.name().into(),
        object.str_at(&["type"]).into(),
        count(object, &["data"]).into(),
        age(object, now).into(),
    ]
}

fn config_map(object: &Value, now: Timestamp) -> Vec<Value> {
    let entries = count(object, &["data"]) + count(object, &["binaryData"]);
    vec![object.name().into(), entries.into(), age(object, now).into()]
}

fn pod_template(object: &Value, _: Timestamp) -> Vec<Value> {
    let (names, images) = containers(object.get("template"));
    let labels = labels(object.at(&["template", "metadata", "labels"]));
    vec![object.name().into(), names.into(), images.into(), labels.into()]
}

fn quota(object: &Value, now: Timestamp) -> Vec<Value> {
    let mut requests = Vec::new();
    let mut limits = Vec::new();
    let hard = object.at(&["status", "hard"]).and_then(Value::as_object).into_iter().flatten();
    let mut hard: Vec<(&String, &Value)> = hard.collect();
    hard.sort_by_key(|(name, _)| *name);
    for (name, limit) in hard {
        let used = format_scalar(object.at(&["status", "used", name])).unwrap_or_else(|| "0".to_owned());
        let cell = format!("{name}: {used}/{}", format_scalar(Some(limit)).unwrap_or_default());
        if name.starts_with("limits.") { limits.push(cell) } else { requests.push(cell) }
    }
    vec![object.name().into(), requests.join(", ").into(), limits.join(", ").into(), age(object, now).into()]
}

fn component_status(object: &Value, _: Timestamp) -> Vec<Value> {
    let healthy = object.items_at(&["conditions"]).iter().find(|item| item.str_at(&["type"]) == "Healthy");
    let status = match healthy {
        None => "Unknown",
        Some(healthy) if healthy.str_at(&["status"]) == "True" => "Healthy",
        Some(_) => "Unhealthy",
    };
    let part = |field: &str| healthy.map(|healthy| healthy.str_at(&[field])).unwrap_or_default();
    vec![object.name().into(), status.into(), part("message").into(), part("error").into()]
}

// Networking.

fn ingress(object: &Value, now: Timestamp) -> Vec<Value> {
    let rules = object.items_at(&["spec", "rules"]);
    let hosts = rules.iter().enumerate().map(|(index, rule)| (index, rule.str_at(&["host"])));
    let first: Vec<(usize, &str)> = hosts.filter(|(_, host)| !host.is_empty()).take(ENDPOINTS_MAX).collect();
    let names = first.iter().map(|(_, host)| *host).collect::<Vec<_>>().join(",");
    let cell = match first.last() {
        None => "*".to_owned(),
        // Upstream counts all rules, including those without a host.
        Some((last, _)) if first.len() == ENDPOINTS_MAX && last + 1 < rules.len() => {
            format!("{names} + {} more...", rules.len() - ENDPOINTS_MAX)
        }
        Some(_) => names,
    };
    let tls = !object.items_at(&["spec", "tls"]).is_empty();
    vec![
        object.name().into(),
        text_or(object, &["spec", "ingressClassName"], "<none>").into(),
        cell.into(),
        load_balancer_addresses(object).into(),
        if tls { "80, 443" } else { "80" }.into(),
        age(object, now).into(),
    ]
}

fn ingress_class(object: &Value, now: Timestamp) -> Vec<Value> {
    let annotation =
        object.annotations().and_then(|all| all.get("ingressclass.kubernetes.io/is-default-class")?.as_str());
    let suffix = if annotation == Some("true") { " (default)" } else { "" };
    let parameters = object.at(&["spec", "parameters"]).filter(|found| found.is_object()).map(|found| {
        let group = found.get("apiGroup").and_then(Value::as_str).map(|group| format!(".{group}")).unwrap_or_default();
        format!("{}{group}/{}", found.str_at(&["kind"]), found.str_at(&["name"]))
    });
    vec![
        format!("{}{suffix}", object.name()).into(),
        object.str_at(&["spec", "controller"]).into(),
        parameters.unwrap_or_else(|| "<none>".to_owned()).into(),
        age(object, now).into(),
    ]
}

fn network_policy(object: &Value, now: Timestamp) -> Vec<Value> {
    vec![object.name().into(), selector(object.at(&["spec", "podSelector"])).into(), age(object, now).into()]
}

fn service_cidr(object: &Value, now: Timestamp) -> Vec<Value> {
    let cidrs: Vec<&str> = object.items_at(&["spec", "cidrs"]).iter().filter_map(Value::as_str).collect();
    vec![object.name().into(), cidrs.join(",").into(), age(object, now).into()]
}

fn ip_address(object: &Value, _: Timestamp) -> Vec<Value> {
    let parent = object.at(&["spec", "parentRef"]).filter(|parent| parent.is_object()).map(|parent| {
        let mut cell = parent.str_at(&["resource"]).to_lowercase();
        let group = parent.str_at(&["group"]);
        let namespace = parent.str_at(&["namespace"]);
        if !group.is_empty() {
            cell = format!("{cell}.{}", group.to_lowercase());
        }
        if !namespace.is_empty() {
            cell = format!("{cell}/{namespace}");
        }
        format!("{cell}/{}", parent.str_at(&["name"]))
    });
    vec![object.name().into(), parent.unwrap_or_else(|| "<none>".to_owned()).into()]
}

// RBAC, certificates and other kinds.

fn role_binding(object: &Value, now: Timestamp) -> Vec<Value> {
    let subjects_of = |kind: &str| -> Value {
        let subjects = object.items_at(&["subjects"]).iter().filter(|subject| subject.str_at(&["kind"]) == kind);
        let names = subjects.map(|subject| match (kind, subject.str_at(&["namespace"])) {
            ("ServiceAccount", namespace) => format!("{namespace}/{}", subject.str_at(&["name"])),
            _ => subject.str_at(&["name"]).to_owned(),
        });
        names.collect::<Vec<_>>().join(", ").into()
    };
    vec![
        object.name().into(),
        format!("{}/{}", object.str_at(&["roleRef", "kind"]), object.str_at(&["roleRef", "name"])).into(),
        age(object, now).into(),
        subjects_of("User"),
        subjects_of("Group"),
        subjects_of("ServiceAccount"),
    ]
}

fn signing_request(object: &Value, now: Timestamp) -> Vec<Value> {
    let has = |kind: &str| condition(object, kind).is_some();
    let mut status = match () {
        () if has("Denied") => "Denied".to_owned(),
        () if has("Approved") => "Approved".to_owned(),
        () => "Pending".to_owned(),
    };
    if has("Failed") {
        status.push_str(",Failed");
    }
    if !object.str_at(&["status", "certificate"]).is_empty() {
        status.push_str(",Issued");
    }
    let seconds = object.at(&["spec", "expirationSeconds"]).and_then(Value::as_i64);
    vec![
        object.name().into(),
        age(object, now).into(),
        text_or(object, &["spec", "signerName"], "<none>").into(),
        object.str_at(&["spec", "username"]).into(),
        seconds.map_or_else(|| "<none>".to_owned(), human).into(),
        status.into(),
    ]
}

fn lease(object: &Value, now: Timestamp) -> Vec<Value> {
    vec![object.name().into(), object.str_at(&["spec", "holderIdentity"]).into(), age(object, now).into()]
}

fn lease_candidate(object: &Value, now: Timestamp) -> Vec<Value> {
    let spec = |field: &str| Value::from(object.str_at(&["spec", field]));
    let lease = spec("leaseName");
    let binary = spec("binaryVersion");
    let emulation = spec("emulationVersion");
    vec![object.name().into(), lease, binary, emulation, age(object, now).into()]
}

fn device_taint_rule(object: &Value, now: Timestamp) -> Vec<Value> {
    let taint = |field: &str| object.str_at(&["spec", "taint", field]);
    let added = taint("timeAdded");
    vec![
        object.name().into(),
        taint("key").into(),
        taint("value").into(),
        taint("effect").into(),
        if added.is_empty() { String::new() } else { since(added, now) }.into(),
        age(object, now).into(),
    ]
}

fn priority_class(object: &Value, now: Timestamp) -> Vec<Value> {
    vec![
        object.name().into(),
        int(object, &["value"]).into(),
        flag(object, &["globalDefault"]).into(),
        age(object, now).into(),
        object.str_at(&["preemptionPolicy"]).into(),
    ]
}

fn runtime_class(object: &Value, now: Timestamp) -> Vec<Value> {
    vec![object.name().into(), object.str_at(&["handler"]).into(), age(object, now).into()]
}

fn resource_claim(object: &Value, now: Timestamp) -> Vec<Value> {
    let mut states = Vec::new();
    if object.is_deleting() {
        states.push("deleted");
    }
    if object.at(&["status", "allocation"]).is_some_and(Value::is_object) {
        states.push("allocated");
        if !object.items_at(&["status", "reservedFor"]).is_empty() {
            states.push("reserved");
        }
    } else if !object.is_deleting() {
        states.push("pending");
    }
    vec![object.name().into(), states.join(",").into(), age(object, now).into()]
}

fn resource_slice(object: &Value, now: Timestamp) -> Vec<Value> {
    vec![
        object.name().into(),
        object.str_at(&["spec", "nodeName"]).into(),
        object.str_at(&["spec", "driver"]).into(),
        object.str_at(&["spec", "pool", "name"]).into(),
        age(object, now).into(),
    ]
}
