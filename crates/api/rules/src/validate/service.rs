//! Validation of Services. The registry allocates cluster IPs and node ports, before or after validation.

use std::collections::BTreeSet;

use coracle_api_meta::{FieldError, FieldPath, KubeVersion, Value, names};
use coracle_json::json;

use super::endpoints::routable_ip;
use super::pod::handlers::port as port_or_name;
use crate::cursor::{Cursor, Errors, IMMUTABLE};
use crate::formats::{allow_existing_addresses, cidr_legacy, ip_legacy, parse_ip_sloppy, port_number};

fn service_type<'v>(service: &Cursor<'v>) -> &'v str {
    service.get_path("spec.type").str()
}

fn is_headless(service: &Cursor<'_>) -> bool {
    service.get_path("spec.clusterIPs").strings() == ["None"]
}

pub fn service(service: &Cursor<'_>, errors: &mut Errors) {
    topology_annotations(service, errors);
    let spec = service.get("spec");
    let ports = spec.get("ports");
    let headless = is_headless(service);
    if ports.is_empty() && !headless && service_type(service) != "ExternalName" {
        ports.required(errors, "");
    }
    by_type(service, errors);
    check_ports(&ports, errors);
    crate::meta::labels(&spec.get("selector"), errors);
    affinity(&spec, errors);
    cluster_ips(service, errors);
    for ip in spec.get("externalIPs").items() {
        let messages = ip_legacy(ip.str(), ip.version());
        if messages.is_empty() {
            routable_ip(&ip, ip.str(), errors);
        } else {
            ip.invalid_all(errors, messages);
        }
    }
    spec.get("type").required_one_of(errors, &["ClusterIP", "ExternalName", "LoadBalancer", "NodePort"]);
    unique_ports(&ports, service_type(service), errors);
    load_balancer(service, errors);
    traffic(service, errors);
}

fn topology_annotations(service: &Cursor<'_>, errors: &mut Errors) {
    let annotations = service.get_path("metadata.annotations");
    let mode = annotations.key("service.kubernetes.io/topology-mode");
    let hints = annotations.key("service.kubernetes.io/topology-aware-hints");
    if mode.exists() && hints.exists() && mode.str() != hints.str() {
        let message = "must match annotations[service.kubernetes.io/topology-aware-hints] when both are specified";
        mode.invalid(errors, message);
    }
}

fn by_type(service: &Cursor<'_>, errors: &mut Errors) {
    let spec = service.get("spec");
    match service_type(service) {
        kind @ ("LoadBalancer" | "NodePort") if is_headless(service) => {
            spec.get("clusterIPs").index(0).invalid(errors, format!("may not be set to 'None' for {kind} services"));
        }
        "ExternalName" => {
            for field in ["clusterIPs", "ipFamilies", "ipFamilyPolicy"].map(|field| spec.get(field)) {
                // The policy is a pointer, which `""` sets too.
                if !field.is_empty() || field.value().is_string() {
                    field.forbidden(errors, "may not be set for ExternalName services");
                }
            }
            let name = spec.get("externalName");
            let bare = name.str().strip_suffix('.').unwrap_or(name.str());
            if bare.is_empty() {
                name.required(errors, "");
            } else {
                names::is_dns1123_subdomain(bare)
                    .into_iter()
                    .for_each(|message| name.invalid_as(errors, bare, message));
            }
        }
        _ => {}
    }
}

fn check_ports(ports: &Cursor<'_>, errors: &mut Errors) {
    let mut seen = BTreeSet::new();
    for port in ports.items() {
        let name = port.get("name");
        if name.is_empty() {
            if ports.len() > 1 {
                name.required(errors, "");
            }
        } else {
            name.invalid_all(errors, names::is_dns1123_label(name.str()));
            if !seen.insert(name.str()) {
                name.duplicate(errors);
            }
        }
        for message in port_number(port.int_field("port")) {
            port.get("port").invalid_as(errors, port.int_field("port"), message);
        }
        port.get("protocol").required_one_of(errors, &["SCTP", "TCP", "UDP"]);
        port_or_name(&port.get("targetPort"), errors);
        let application = port.get("appProtocol");
        if application.exists() {
            application.invalid_all(errors, names::is_qualified_name(application.str()));
        }
    }
}

fn unique_ports(ports: &Cursor<'_>, kind: &str, errors: &mut Errors) {
    let mut node_ports = BTreeSet::new();
    let mut numbers = BTreeSet::new();
    let items = ports.items();
    let with_node_port = || items.iter().filter(|port| port.int_field("nodePort") != 0);
    if kind == "ClusterIP" {
        with_node_port().for_each(|port| {
            port.get("nodePort").forbidden(errors, "may not be used when `type` is 'ClusterIP'");
        });
    }
    for port in with_node_port() {
        if !node_ports.insert((port.str_field("protocol"), port.int_field("nodePort"))) {
            port.get("nodePort").duplicate(errors);
        }
    }
    for port in &items {
        let protocol = port.str_field("protocol");
        let number = port.int_field("port");
        if !numbers.insert((protocol, number)) {
            port.duplicate_as(errors, json!({"protocol": protocol, "port": number}));
        }
    }
}

const AFFINITY_SECONDS_MAX: i64 = 86400;

fn affinity(spec: &Cursor<'_>, errors: &mut Errors) {
    let affinity = spec.get("sessionAffinity");
    affinity.required_one_of(errors, &["ClientIP", "None"]);
    let config = spec.get("sessionAffinityConfig");
    match affinity.str() {
        "ClientIP" => {
            let parts = [config.clone(), config.get("clientIP"), config.get_path("clientIP.timeoutSeconds")];
            if let Some(missing) = parts.iter().find(|part| !part.exists()) {
                return missing.required(errors, "when session affinity type is ClientIP");
            }
            let seconds = &parts[2];
            if seconds.int() <= 0 || seconds.int() > AFFINITY_SECONDS_MAX {
                seconds.invalid(errors, format!("must be greater than 0 and less than {AFFINITY_SECONDS_MAX}"));
            }
        }
        "None" if config.exists() => config.forbidden(errors, "must not be set when session affinity is None"),
        _ => {}
    }
}

fn is_ipv6(ip: &str) -> bool {
    parse_ip_sloppy(ip).is_some_and(|ip| ip.to_canonical().is_ipv6())
}

/// Validates the cluster IPs and IP families of a Service, before any are allocated. It tolerates the errors of `old`.
/// Source: `ValidateServiceClusterIPsRelatedFields`.
#[must_use]
pub fn validate_cluster_ips(version: KubeVersion, service: &Value, old: Option<&Value>) -> Vec<FieldError> {
    let errors_of = |service: &Value| {
        let mut errors = Errors::new();
        cluster_ips(&Cursor::root(service).in_version(version), &mut errors);
        errors
    };

    let existing = old.map(errors_of).unwrap_or_default();
    let mut errors = errors_of(service);
    errors.retain(|error| !existing.contains(error));
    errors.into_vec()
}

fn cluster_ips(service: &Cursor<'_>, errors: &mut Errors) {
    if service_type(service) == "ExternalName" {
        return;
    }
    let spec = service.get("spec");
    let cluster_ip = spec.str_field("clusterIP");
    let ips = spec.get("clusterIPs");
    match (cluster_ip.is_empty(), ips.strings().first()) {
        (false, None) => ips.required(errors, ""),
        (false, Some(first)) if *first != cluster_ip => ips.invalid(errors, "first value must match `clusterIP`"),
        (true, Some(_)) => ips.invalid(errors, "must be empty when `clusterIP` is not specified"),
        _ => {}
    }
    let mut seen = BTreeSet::new();
    for family in spec.get("ipFamilies").items() {
        family.one_of(errors, &["IPv4", "IPv6"]);
        if !seen.insert(family.str()) {
            family.duplicate(errors);
        }
    }
    let policies = ["PreferDualStack", "RequireDualStack", "SingleStack"];
    spec.get("ipFamilyPolicy").one_of_if_set(errors, &policies);
    let error_count = errors.len();
    for (index, ip) in ips.items().iter().enumerate() {
        if index == 0 && ip.str() == "None" {
            if ips.len() > 1 {
                ips.invalid(errors, "'None' must be the first and only value");
            }
        } else {
            ip.invalid_all(errors, ip_legacy(ip.str(), ip.version()));
        }
    }
    let has_errors = errors.len() > error_count;
    if ips.len() > 2 {
        ips.invalid(errors, "may only hold up to 2 values");
    }
    if has_errors {
        return;
    }
    let ipv6_count = ips.strings().iter().filter(|ip| is_ipv6(ip)).count();
    if ips.len() > 1 && (ipv6_count == 0 || ipv6_count == ips.len()) {
        ips.invalid(errors, "may specify no more than one IP for each IP family");
    }
    if is_headless(service) {
        return;
    }
    let families = spec.get("ipFamilies").strings();
    for (index, (ip, family)) in ips.items().iter().zip(families).enumerate() {
        if (family == "IPv4" && is_ipv6(ip.str())) || (family == "IPv6" && !is_ipv6(ip.str())) {
            ip.invalid(errors, format!("expected an {family} value as indicated by `ipFamilies[{index}]`"));
        }
    }
}

const BALANCER_ONLY: &str = "may only be used when `type` is 'LoadBalancer'";
const RANGES: &str = "service.beta.kubernetes.io/load-balancer-source-ranges";

fn load_balancer(service: &Cursor<'_>, errors: &mut Errors) {
    let spec = service.get("spec");
    let is_balancer = service_type(service) == "LoadBalancer";
    let ranges = spec.get("LoadBalancerSourceRanges").with_value(spec.get("loadBalancerSourceRanges").value());
    let annotation = service.get_path("metadata.annotations").key(RANGES);
    if !ranges.is_empty() {
        if !is_balancer {
            ranges.forbidden(errors, BALANCER_ONLY);
        }
        for range in ranges.items() {
            let cidr = range.str().trim();
            cidr_legacy(cidr, service.version()).into_iter().for_each(|detail| range.invalid_as(errors, cidr, detail));
        }
    } else if annotation.exists() {
        if !is_balancer {
            annotation.forbidden(errors, BALANCER_ONLY);
        }
        for cidr in annotation.str().split(',').map(str::trim).filter(|_| !annotation.str().trim().is_empty()) {
            cidr_legacy(cidr, service.version())
                .into_iter()
                .for_each(|detail| annotation.invalid_as(errors, cidr, detail));
        }
    }
    let allocate = spec.get("allocateLoadBalancerNodePorts");
    if allocate.exists() && !is_balancer {
        allocate.forbidden(errors, BALANCER_ONLY);
    }
    if !allocate.exists() && is_balancer {
        errors.push(FieldError::required(&FieldPath::new("allocateLoadBalancerNodePorts"), ""));
    }
    let class = spec.get("loadBalancerClass");
    if class.exists() {
        if is_balancer {
            class.invalid_all(errors, names::is_qualified_name(class.str()));
        } else {
            class.forbidden(errors, BALANCER_ONLY);
        }
    }
}

fn needs_health_check(service: &Cursor<'_>) -> bool {
    service_type(service) == "LoadBalancer" && service.get_path("spec.externalTrafficPolicy").str() == "Local"
}

fn traffic(service: &Cursor<'_>, errors: &mut Errors) {
    let spec = service.get("spec");
    let kind = service_type(service);
    let external =
        matches!(kind, "NodePort" | "LoadBalancer") || (kind == "ClusterIP" && !spec.get("externalIPs").is_empty());
    let policy = spec.get("externalTrafficPolicy");
    if external {
        policy.required_one_of(errors, &["Cluster", "Local"]);
    } else if !policy.is_empty() {
        policy.invalid(errors, "may only be set for externally-accessible services");
    }
    let health = spec.get("healthCheckNodePort");
    if needs_health_check(service) {
        if health.int() != 0 {
            health.invalid_all(errors, port_number(health.int()));
        }
    } else if health.int() != 0 {
        let message = "may only be set when `type` is 'LoadBalancer' and `externalTrafficPolicy` is 'Local'";
        health.invalid(errors, message);
    }
    let internal = spec.get("internalTrafficPolicy");
    if !internal.exists() && matches!(kind, "NodePort" | "LoadBalancer" | "ClusterIP") {
        internal.required(errors, "");
    }
    internal.one_of_if_set(errors, &["Cluster", "Local"]);
    let distribution = ["PreferClose", "PreferSameZone", "PreferSameNode"];
    spec.get("trafficDistribution").one_of_if_set(errors, &distribution);
}

/// Validates an update. Errors about immutable fields come first.
pub fn update(new: &Cursor<'_>, old: &Cursor<'_>, errors: &mut Errors) {
    if service_type(new) != "ExternalName" && service_type(old) != "ExternalName" {
        let headless = is_headless(new);
        let was_headless = is_headless(old);
        if !(headless && was_headless) {
            primary_immutable(new, old, "clusterIPs", "clusterIP", errors);
        }
        if !headless && !was_headless {
            primary_immutable(new, old, "ipFamilies", "ipFamily", errors);
        }
    }
    let class = new.get_path("spec.loadBalancerClass");
    let old_class = old.get_path("spec.loadBalancerClass");
    if service_type(new) == "LoadBalancer" && service_type(old) == "LoadBalancer" && !class.is_same(&old_class) {
        class.invalid_as(errors, class.value().clone(), "may not change once set");
    }
    let port = new.get_path("spec.healthCheckNodePort");
    let old_port = old.get_path("spec.healthCheckNodePort");
    if needs_health_check(new) && needs_health_check(old) && port.int() != old_port.int() {
        port.forbidden(errors, IMMUTABLE);
    }
    service(new, errors);
    allow_existing_addresses(errors, &existing_addresses(new, old));
}

/// Returns the IP addresses and CIDRs of the old object.
fn existing_addresses<'v>(new: &Cursor<'v>, old: &Cursor<'v>) -> Vec<&'v str> {
    let lists = ["clusterIPs", "externalIPs", "loadBalancerSourceRanges"].map(|list| old.get("spec").get(list));
    let annotation = |service: &Cursor<'v>| service.get_path("metadata.annotations").str_field(RANGES);
    let ranges = Some(annotation(old)).filter(|ranges| *ranges == annotation(new)).unwrap_or_default();
    lists.iter().flat_map(Cursor::strings).chain(ranges.split(',')).map(str::trim).collect()
}

/// The primary value is immutable; the secondary one may be added or removed.
fn primary_immutable(new: &Cursor<'_>, old: &Cursor<'_>, field: &'static str, singular: &str, errors: &mut Errors) {
    let spec = new.get("spec");
    let new_list = spec.get(field);
    let old_list = old.get("spec").get(field);
    let values = new_list.strings();
    let old_values = old_list.strings();
    let first = new_list.index(0);
    let reported = || new_list.value().clone();
    if old_values.len() == values.len() {
        for (index, _) in old_values.iter().zip(&values).enumerate().filter(|(_, (a, b))| a != b) {
            new_list.index(if field == "clusterIPs" { index } else { 0 }).invalid_as(
                errors,
                reported(),
                "may not change once set",
            );
        }
        return;
    }
    if values.is_empty() {
        first.invalid_as(errors, Value::Array(Vec::new()), format!("primary {singular} can not be unset"));
    }
    if let (Some(old_first), Some(new_first)) = (old_values.first(), values.first())
        && old_first != new_first
    {
        first.invalid_as(errors, reported(), "may not change once set");
    }
    let policy = spec.get("ipFamilyPolicy");
    if old_values.len() > values.len() && values.len() == 1 && policy.str() != "SingleStack" {
        let message = format!("must be set to 'SingleStack' when releasing the secondary {singular}");
        policy.invalid_as(errors, policy.value().clone(), message);
    }
}

/// Returns the load balancer ingress IPs of the old object.
pub(crate) fn ingress_ips<'v>(old: &Cursor<'v>) -> Vec<&'v str> {
    old.get_path("status.loadBalancer.ingress").items().iter().map(|item| item.str_field("ip")).collect()
}

pub fn status(new: &Cursor<'_>, old: &Cursor<'_>, errors: &mut Errors) {
    let ingress = new.get_path("status.loadBalancer.ingress");
    if service_type(new) != "LoadBalancer" && !ingress.is_empty() {
        return ingress.forbidden(errors, "may only be used when `spec.type` is 'LoadBalancer'");
    }
    for item in ingress.items() {
        let ip = item.get("ip");
        let mode = item.get("ipMode");
        let host = item.get("hostname");
        if !ip.is_empty() {
            ip.invalid_all(errors, ip_legacy(ip.str(), ip.version()));
        }
        match (mode.exists(), ip.is_empty()) {
            (false, false) => mode.required(errors, "must be specified when `ip` is set"),
            (true, true) => mode.forbidden(errors, "may not be specified when `ip` is not set"),
            (true, false) => mode.one_of(errors, &["Proxy", "VIP"]),
            (false, true) => {}
        }
        if !host.is_empty() {
            host.invalid_all(errors, names::is_dns1123_subdomain(host.str()));
            if parse_ip_sloppy(host.str()).is_some() {
                host.invalid(errors, "must be a DNS name, not an IP address");
            }
        }
    }
    allow_existing_addresses(errors, &ingress_ips(old));
}
