//! Warnings for kinds other than pods, and shared helpers. Source: `WarningsOnCreate` and `WarningsOnUpdate` of the
//! strategies, `pkg/api/*/warnings.go`.

use std::net::IpAddr;

use base64::Engine;
use coracle_api_meta::{ObjectExt, Value, names};
use coracle_api_schema::Capped as _;

use crate::cursor::Cursor;
use crate::formats::{masked, parse_cidr_sloppy, parse_ip_sloppy};

/// Returns the warning for a deprecated node label.
pub(crate) fn deprecated_label(label: &str) -> Option<&'static str> {
    Some(match label {
        "beta.kubernetes.io/arch" => r#"deprecated since v1.14; use "kubernetes.io/arch" instead"#,
        "beta.kubernetes.io/os" => r#"deprecated since v1.14; use "kubernetes.io/os" instead"#,
        "failure-domain.beta.kubernetes.io/region" => {
            r#"deprecated since v1.17; use "topology.kubernetes.io/region" instead"#
        }
        "failure-domain.beta.kubernetes.io/zone" => {
            r#"deprecated since v1.17; use "topology.kubernetes.io/zone" instead"#
        }
        "beta.kubernetes.io/instance-type" => {
            r#"deprecated since v1.17; use "node.kubernetes.io/instance-type" instead"#
        }
        "app.kubernetes.io/created-by" => "deprecated since v1.9",
        "scheduler.alpha.kubernetes.io/preferAvoidPods" => "deprecated since v1.22; use Taints and Tolerations instead",
        "node-role.kubernetes.io/master" => r#"use "node-role.kubernetes.io/control-plane" instead"#,
        _ => return None,
    })
}

/// Warns about admission configuration names that are reserved for static manifests. Source: `static_suffix.go`.
pub(crate) fn admission(object: &Value, _: Option<&Value>) -> Vec<String> {
    const MESSAGE: &str = r#"metadata.name: names ending with ".static.k8s.io" are reserved for static manifest-based configurations and cannot be managed via the API"#;
    if object.name().ends_with(".static.k8s.io") { vec![MESSAGE.to_owned()] } else { Vec::new() }
}

/// Adds warnings for a node selector term. `check_values` is set for preferred terms, where invalid label values are
/// only a warning.
pub(crate) fn selector_term(term: &Cursor<'_>, check_values: bool, warnings: &mut Vec<String>) {
    for expression in term.get("matchExpressions").items() {
        let key = expression.get("key");
        if let Some(message) = deprecated_label(key.str()) {
            warnings.push_capped(format!("{}: {} is {message}", key.path(), key.str()));
        }
        for value in expression.get("values").items().iter().filter(|_| check_values) {
            for message in names::is_label_value(value.str()) {
                warnings.push_capped(format!("{}: {} is invalid, {message}", value.path(), value.str()));
            }
        }
    }
}

/// Warns about a fractional number of bytes.
pub(crate) fn fractional_bytes(amount: &Cursor<'_>, warnings: &mut Vec<String>) {
    let found = crate::equality::quantity(amount.value());
    if let Some(found) = found.filter(|found| found.milli_value() % 1000 != 0) {
        let reported = found.to_string();
        warnings.push_capped(format!(
            "{}: fractional byte value {reported:?} is invalid, must be an integer",
            amount.path()
        ));
    }
}

pub(crate) fn claim_spec(spec: &Cursor<'_>, warnings: &mut Vec<String>) {
    for list in ["requests", "limits"] {
        fractional_bytes(&spec.get("resources").get(list).key("storage"), warnings);
    }
}

/// Warns about a non-canonical IP address. Source: `GetWarningsForIP`.
pub(crate) fn ip(at: &Cursor<'_>, warnings: &mut Vec<String>) {
    let value = at.str();
    let Some(parsed) = parse_ip_sloppy(value) else { return };
    let canonical = unmap(parsed).to_string();
    let strict = value.parse::<IpAddr>().ok().filter(|ip| unmap(*ip) == *ip);
    match strict {
        None => {
            warnings
                .push_capped(format!("{}: non-standard IP address {value:?} is invalid: use {canonical:?}", at.path()));
        }
        Some(IpAddr::V6(_)) if canonical != value => {
            let message = format!("IPv6 address {value:?} should be in RFC 5952 canonical format ({canonical:?})");
            warnings.push_capped(format!("{}: {message}", at.path()));
        }
        Some(_) => {}
    }
}

/// Converts an IPv4-mapped IPv6 address to IPv4.
fn unmap(ip: IpAddr) -> IpAddr {
    match ip {
        IpAddr::V6(v6) => v6.to_ipv4_mapped().map_or(ip, IpAddr::V4),
        IpAddr::V4(_) => ip,
    }
}

/// Warns about a non-canonical or ambiguous CIDR. Source: `GetWarningsForCIDR`.
pub(crate) fn cidr(at: &Cursor<'_>, warnings: &mut Vec<String>) {
    let value = at.str();
    let Some((parsed, length)) = parse_cidr_sloppy(value) else { return };
    let network = format!("{}/{length}", masked(parsed, length));
    let warning_count = warnings.len();
    if masked(parsed, length) != parsed {
        let single = format!("{parsed}/{}", if parsed.is_ipv4() { 32 } else { 128 });
        let message =
            format!("CIDR value {value:?} is ambiguous in this context (should be {network:?} or {single:?}?)");
        warnings.push_capped(format!("{}: {message}", at.path()));
    }
    let address = value.split('/').next().unwrap_or_default();
    let strict = address.parse::<IpAddr>().ok().filter(|ip| unmap(*ip) == *ip);
    if strict.is_none() {
        warnings.push_capped(format!("{}: non-standard CIDR value {value:?} is invalid: use {network:?}", at.path()));
    }
    let canonical = format!("{parsed}/{length}");
    if warnings.len() == warning_count && parsed.is_ipv6() && canonical != value {
        let message = format!("IPv6 CIDR value {value:?} should be in RFC 5952 canonical format ({canonical:?})");
        warnings.push_capped(format!("{}: {message}", at.path()));
    }
}

pub fn node(node: &Value, _: Option<&Value>) -> Vec<String> {
    let mut warnings = Vec::new();
    let spec = Cursor::root(node).get("spec");
    if spec.has("configSource") {
        warnings.push_capped("spec.configSource: the feature is removed".to_owned());
    }
    if !spec.get("externalID").is_empty() {
        warnings.push_capped("spec.externalID: this field is deprecated, and is unused by Kubernetes".to_owned());
    }
    spec.get("podCIDRs").items().iter().for_each(|range| cidr(range, &mut warnings));
    warnings
}

pub fn service(service: &Value, _: Option<&Value>) -> Vec<String> {
    let mut warnings = Vec::new();
    let service = Cursor::root(service);
    let spec = service.get("spec");
    if service.get("metadata").get("annotations").has("service.kubernetes.io/topology-aware-hints") {
        warnings.push_capped("annotation service.kubernetes.io/topology-aware-hints is deprecated, please use service.kubernetes.io/topology-mode instead".to_owned());
    }
    let kind = spec.str_field("type");
    let cluster_ip = spec.str_field("clusterIP");
    if kind != "ExternalName" && !matches!(cluster_ip, "" | "None") {
        spec.get("clusterIPs").items().iter().for_each(|item| ip(item, &mut warnings));
    }
    let headless = kind == "ClusterIP" && cluster_ip == "None";
    let externals = spec.get("externalIPs");
    let balancer = spec.get("loadBalancerIP");
    let mut warn_if = |condition: bool, message: &str| {
        if condition {
            warnings.push_capped(message.to_owned());
        }
    };
    warn_if(headless && !balancer.is_empty(), "spec.loadBalancerIP is ignored for headless services");
    warn_if(headless && !externals.is_empty(), "spec.externalIPs is ignored for headless services");
    warn_if(
        headless && spec.str_field("sessionAffinity") != "None",
        "spec.SessionAffinity is ignored for headless services",
    );
    externals.items().iter().for_each(|item| ip(item, &mut warnings));
    if !externals.is_empty() && !headless && kind != "ExternalName" {
        warnings
            .push_capped("spec.externalIPs is deprecated and may no longer be implemented in some clusters".to_owned());
    }
    ip(&balancer, &mut warnings);
    spec.get("loadBalancerSourceRanges").items().iter().for_each(|range| cidr(range, &mut warnings));
    if kind == "ExternalName" && !externals.is_empty() {
        warnings.push_capped("spec.externalIPs is ignored when spec.type is \"ExternalName\"".to_owned());
    }
    if kind != "ExternalName" && !spec.str_field("externalName").is_empty() {
        warnings.push_capped("spec.externalName is ignored when spec.type is not \"ExternalName\"".to_owned());
    }
    if spec.str_field("trafficDistribution") == "PreferClose" {
        warnings
            .push_capped("spec.trafficDistribution: \"PreferClose\" is deprecated; use \"PreferSameZone\"".to_owned());
    }
    warnings
}

pub(crate) fn service_status(service: &Value) -> Vec<String> {
    let mut warnings = Vec::new();
    for ingress in Cursor::root(service).get_path("status.loadBalancer.ingress").items() {
        // Upstream reports the path of the entry, not of its `ip`.
        ip(&ingress.with_value(ingress.get("ip").value()), &mut warnings);
    }
    warnings
}

pub(crate) fn pod_status(pod: &Value) -> Vec<String> {
    let mut warnings = Vec::new();
    let status = Cursor::root(pod).get("status");
    for address in ["podIPs", "hostIPs"].iter().flat_map(|list| status.get(list).items()) {
        ip(&address.get("ip"), &mut warnings);
    }
    warnings
}

pub fn endpoints(endpoints: &Value, _: Option<&Value>) -> Vec<String> {
    let mut warnings = Vec::new();
    let endpoints = Cursor::root(endpoints);
    if endpoints.get_path("metadata.labels").str_field("endpoints.kubernetes.io/managed-by") == "endpoint-controller" {
        return warnings;
    }
    for subset in endpoints.get("subsets").items() {
        for address in ["addresses", "notReadyAddresses"].iter().flat_map(|list| subset.get(list).items()) {
            ip(&address.get("ip"), &mut warnings);
        }
    }
    warnings
}

/// Warns about requests that exceed their limits.
pub fn resource_quota(quota: &Value, old: Option<&Value>) -> Vec<String> {
    let hard = Cursor::root(quota).get_path("spec.hard");
    let amount = |name: &str| crate::equality::quantity(hard.value().get(name)?);
    let check = |resource: &&str| {
        let requests = format!("requests.{resource}");
        let limits = format!("limits.{resource}");
        let bare = (*resource).to_owned();
        let has_bare = matches!(*resource, "cpu" | "memory") && amount(&requests).is_none();
        let requests = if has_bare { bare } else { requests };
        let request = amount(&requests)?;
        let limit = amount(&limits)?;
        let message = format!("ResourceQuota {requests} ({request}) should be less than {limits} ({limit})");
        (request > limit).then_some(message)
    };
    let resources = ["cpu", "memory", "storage", "ephemeral-storage"];
    resources.iter().filter(|_| old.is_none()).filter_map(check).collect()
}

/// Warns about a TLS Secret without PEM data in its certificate or key.
pub fn secret(secret: &Value, _: Option<&Value>) -> Vec<String> {
    let secret = Cursor::root(secret);
    if secret.str_field("type") != "kubernetes.io/tls" {
        return Vec::new();
    }
    let has_pem = |key: &str| {
        let bytes =
            base64::engine::general_purpose::STANDARD.decode(secret.get("data").str_field(key)).unwrap_or_default();
        bytes.windows(11).any(|part| part == b"-----BEGIN ")
    };
    let missing = [("tls.crt", "certificate"), ("tls.key", "key")].into_iter().find(|(key, _)| !has_pem(key));
    missing.map(|(_, what)| format!("tls: failed to find any PEM data in {what} input")).into_iter().collect()
}

pub fn service_account(account: &Value, old: Option<&Value>) -> Vec<String> {
    const KEY: &str = "kubernetes.io/enforce-mountable-secrets";
    let has = |account: &Value| Cursor::root(account).get_path("metadata.annotations").has(KEY);
    if !has(account) || old.is_some_and(has) {
        return Vec::new();
    }
    vec![format!(
        "metadata.annotations[{KEY}]: deprecated in v1.32+; prefer separate namespaces to isolate access to mounted secrets"
    )]
}

const CLASS_ANNOTATION: &str = "volume.beta.kubernetes.io/storage-class";
const CLASS_MESSAGE: &str = r#"deprecated since v1.8; use "storageClassName" attribute instead"#;

pub fn persistent_volume(volume: &Value, _: Option<&Value>) -> Vec<String> {
    let mut warnings = Vec::new();
    let volume = Cursor::root(volume);
    let annotations = volume.get_path("metadata.annotations");
    let spec = volume.get("spec");
    let mount_message = r#"deprecated since v1.31; use "mountOptions" attribute instead"#;
    for (key, message) in
        [(CLASS_ANNOTATION, CLASS_MESSAGE), ("volume.beta.kubernetes.io/mount-options", mount_message)]
    {
        if annotations.has(key) {
            warnings.push_capped(format!("metadata.annotations[{key}]: {message}"));
        }
    }
    if spec.str_field("persistentVolumeReclaimPolicy") == "Recycle" {
        warnings.push_capped("spec.persistentVolumeReclaimPolicy: The Recycle reclaim policy is deprecated. Instead, the recommended approach is to use dynamic provisioning.".to_owned());
    }
    for term in spec.get_path("nodeAffinity.required.nodeSelectorTerms").items() {
        selector_term(&term, false, &mut warnings);
    }
    for (field, reported, message) in [
        ("cephfs", "cephfs", "deprecated in v1.28, non-functional in v1.31+"),
        ("photonPersistentDisk", "photonPersistentDisk", "deprecated in v1.11, non-functional in v1.16+"),
        ("scaleIO", "scaleIO", "deprecated in v1.16, non-functional in v1.22+"),
        ("storageos", "storageOS", "deprecated in v1.22, non-functional in v1.25+"),
        ("glusterfs", "glusterfs", "deprecated in v1.25, non-functional in v1.26+"),
        ("rbd", "rbd", "deprecated in v1.28, non-functional in v1.31+"),
    ] {
        if spec.has(field) {
            warnings.push_capped(format!("spec.{reported}: {message}"));
        }
    }
    warnings
}

/// Warns about deprecated node labels. Source: `GetWarningsForNodeSelector`.
pub fn storage_capacity(capacity: &Value, _: Option<&Value>) -> Vec<String> {
    let mut warnings = Vec::new();
    let topology = Cursor::root(capacity).get("nodeTopology");
    selector_term(&topology, false, &mut warnings);
    for (label, _) in topology.get("matchLabels").entries() {
        if let Some(message) = deprecated_label(label) {
            warnings.push_capped(format!("nodeTopology.matchLabels.{label}: {message}"));
        }
    }
    warnings
}

pub fn claim(claim: &Value, _: Option<&Value>) -> Vec<String> {
    let mut warnings = Vec::new();
    let claim = Cursor::root(claim);
    if claim.get_path("metadata.annotations").has(CLASS_ANNOTATION) {
        warnings.push_capped(format!("metadata.annotations[{CLASS_ANNOTATION}]: {CLASS_MESSAGE}"));
    }
    claim_spec(&claim.get("spec"), &mut warnings);
    warnings
}

pub fn endpoint_slice(slice: &Value, old: Option<&Value>) -> Vec<String> {
    let mut warnings = Vec::new();
    let slice = Cursor::root(slice);
    if old.is_none() && slice.str_field("addressType") == "FQDN" {
        warnings.push_capped("spec.addressType: FQDN endpoints are deprecated".to_owned());
    }
    let manager = slice.get_path("metadata.labels").str_field("endpointslice.kubernetes.io/managed-by");
    if matches!(manager, "endpointslice-controller.k8s.io" | "endpointslicemirroring-controller.k8s.io") {
        return warnings;
    }
    for endpoint in slice.get("endpoints").items() {
        endpoint.get("addresses").items().iter().for_each(|address| ip(address, &mut warnings));
    }
    warnings
}

pub fn ingress(ingress: &Value, old: Option<&Value>) -> Vec<String> {
    const KEY: &str = "kubernetes.io/ingress.class";
    if old.is_some() || !Cursor::root(ingress).get_path("metadata.annotations").has(KEY) {
        return Vec::new();
    }
    vec![format!("annotation {KEY:?} is deprecated, please use 'spec.ingressClassName' instead")]
}

pub fn network_policy(policy: &Value, _: Option<&Value>) -> Vec<String> {
    let mut warnings = Vec::new();
    let spec = Cursor::root(policy).get("spec");
    for (direction, side) in [("ingress", "from"), ("egress", "to")] {
        for rule in spec.get(direction).items() {
            for block in rule.get(side).items().iter().map(|peer| peer.get("ipBlock")) {
                cidr(&block.get("cidr"), &mut warnings);
                block.get("except").items().iter().for_each(|except| cidr(except, &mut warnings));
            }
        }
    }
    warnings
}

pub fn storage_class(class: &Value, _: Option<&Value>) -> Vec<String> {
    let terms = Cursor::root(class).get("allowedTopologies").items();
    let keys = terms.iter().flat_map(|term| term.get("matchLabelExpressions").items());
    keys.map(|expression| expression.get("key"))
        .filter_map(|key| deprecated_label(key.str()).map(|message| format!("{}: {message}", key.path())))
        .collect()
}

pub fn csi_driver(driver: &Value, old: Option<&Value>) -> Vec<String> {
    let requests = |driver: &Value| driver.pointer("/spec/tokenRequests").cloned().unwrap_or_default();
    let spec = Cursor::root(driver).get("spec");
    let unchanged = old.is_some_and(|old| requests(old) == requests(driver));
    if spec.get("tokenRequests").is_empty() || spec.has("serviceAccountTokenInSecrets") || unchanged {
        return Vec::new();
    }
    vec!["spec.serviceAccountTokenInSecrets is unset; if supported by this CSI driver, set to true to prevent possible logging of tokens in volume attributes".to_owned()]
}

pub fn runtime_class(class: &Value, _: Option<&Value>) -> Vec<String> {
    let selector = Cursor::root(class).get_path("scheduling.nodeSelector");
    let keys = selector.entries().into_iter().filter_map(|(key, _)| deprecated_label(key));
    keys.map(|message| format!("scheduling.nodeSelector: {message}")).collect()
}

pub fn resource_slice(slice: &Value, _: Option<&Value>) -> Vec<String> {
    let driver = Cursor::root(slice).get("spec").str_field("driver");
    if driver == driver.to_lowercase() {
        return Vec::new();
    }
    vec![format!("spec.driver: driver names should be lowercase; {driver:?} contains uppercase characters")]
}

#[cfg(test)]
mod tests {
    use super::*;
    use coracle_json::json;

    #[test]
    fn warns_about_non_canonical_ips_and_cidrs() {
        let input = json!({"ips": ["10.0.0.1", "010.0.0.1", "::ffff:1.2.3.4", "2001:DB8::1"],
            "nets": ["10.0.0.0/8", "10.0.0.1/8", "2001:db8:0::/32"]});
        let mut warnings = Vec::new();
        Cursor::root(&input).get("ips").items().iter().for_each(|item| ip(item, &mut warnings));
        Cursor::root(&input).get("nets").items().iter().for_each(|item| cidr(item, &mut warnings));
        expect_test::expect![[r#"
            ips[1]: non-standard IP address "010.0.0.1" is invalid: use "10.0.0.1"
            ips[2]: non-standard IP address "::ffff:1.2.3.4" is invalid: use "1.2.3.4"
            ips[3]: IPv6 address "2001:DB8::1" should be in RFC 5952 canonical format ("2001:db8::1")
            nets[1]: CIDR value "10.0.0.1/8" is ambiguous in this context (should be "10.0.0.0/8" or "10.0.0.1/32"?)
            nets[2]: IPv6 CIDR value "2001:db8:0::/32" should be in RFC 5952 canonical format ("2001:db8::/32")"#]]
        .assert_eq(&warnings.join("\n"));
    }
}
