//! Defaults of the core group, except pods. Source: `pkg/apis/core/v1/defaults.go`.

use coracle_api_meta::{Map, ObjectExt, Value};
use coracle_json::json;

use super::pod::{external_volume, template};
use crate::edit::{
    default_if_empty, default_struct, ensure_object, is_blank, is_missing, items_mut, object_mut, remove_field,
    set_default, set_field,
};
use crate::resources::{canonical_list, canonical_requirements};

pub fn service(service: &mut Value) {
    default_struct(service, "status");
    if let Some(status) = object_mut(service, "status") {
        default_struct(status, "loadBalancer");
    }
    let Some(spec) = ensure_object(service, "spec") else { return };
    session_affinity(spec);
    default_if_empty(spec, "type", "ClusterIP");
    items_mut(spec, "ports").for_each(|port| {
        default_if_empty(port, "protocol", "TCP");
        let target = port.get("targetPort");
        if target.is_none_or(|target| target.is_null() || *target == json!(0) || *target == json!("")) {
            let number = port.get("port").cloned().unwrap_or(json!(0));
            set_field(port, "targetPort", number);
        }
    });
    let kind = spec.get("type").and_then(Value::as_str).unwrap_or_default().to_owned();
    let external_ips = spec.get("externalIPs").and_then(Value::as_array).is_some_and(|list| !list.is_empty());
    if matches!(kind.as_str(), "NodePort" | "LoadBalancer") || (kind == "ClusterIP" && external_ips) {
        default_if_empty(spec, "externalTrafficPolicy", "Cluster");
    }
    if matches!(kind.as_str(), "NodePort" | "LoadBalancer" | "ClusterIP") {
        set_default(spec, "internalTrafficPolicy", "Cluster");
    }
    if kind == "LoadBalancer" {
        set_default(spec, "allocateLoadBalancerNodePorts", true);
        let balancer = object_mut(service, "status").and_then(|status| object_mut(status, "loadBalancer"));
        let Some(balancer) = balancer else { return };
        items_mut(balancer, "ingress")
            .filter(|ingress| !is_blank(ingress, "ip"))
            .for_each(|ingress| set_default(ingress, "ipMode", "VIP"));
    }
}

fn session_affinity(spec: &mut Value) {
    default_if_empty(spec, "sessionAffinity", "None");
    match spec.get("sessionAffinity").and_then(Value::as_str) {
        Some("None") => remove_field(spec, "sessionAffinityConfig"),
        Some("ClientIP") => {
            let timeout = spec.at(&["sessionAffinityConfig", "clientIP", "timeoutSeconds"]);
            if timeout.is_none_or(Value::is_null) {
                set_field(spec, "sessionAffinityConfig", json!({"clientIP": {"timeoutSeconds": 10800}}));
            }
        }
        _ => {}
    }
}

/// Defaults a Namespace, which always has the label `kubernetes.io/metadata.name`.
pub fn namespace(namespace: &mut Value) {
    let name = namespace.name().to_owned();
    if !name.is_empty()
        && let Some(meta) = ensure_object(namespace, "metadata")
        && let Some(labels) = ensure_object(meta, "labels")
    {
        set_field(labels, "kubernetes.io/metadata.name", name);
    }
    default_struct(namespace, "spec");
    if let Some(status) = ensure_object(namespace, "status") {
        default_if_empty(status, "phase", "Active");
    }
}

/// Fills `podCIDR` and `podCIDRs` from each other.
pub(crate) fn pod_cidrs(spec: &mut Value) {
    let first = spec.at(&["podCIDRs"]).and_then(Value::as_array).and_then(|cidrs| cidrs.first()).cloned();
    let single = spec.get("podCIDR").filter(|_| !is_blank(spec, "podCIDR")).cloned();
    match (single, first) {
        (Some(single), first) if first.as_ref() != Some(&single) => set_field(spec, "podCIDRs", vec![single]),
        (None, Some(first)) => set_field(spec, "podCIDR", first),
        _ => {}
    }
}

pub fn node(node: &mut Value) {
    default_struct(node, "spec");
    if let Some(spec) = object_mut(node, "spec") {
        pod_cidrs(spec);
    }
    let Some(status) = ensure_object(node, "status") else { return };
    canonical_list(status, "capacity");
    canonical_list(status, "allocatable");
    if is_missing(status, "allocatable")
        && let Some(capacity) = status.get("capacity").filter(|capacity| capacity.is_object()).cloned()
    {
        set_field(status, "allocatable", capacity);
    }
    if let Some(endpoints) = ensure_object(status, "daemonEndpoints")
        && let Some(kubelet) = ensure_object(endpoints, "kubeletEndpoint")
    {
        set_default(kubelet, "Port", 0);
    }
    let Some(info) = ensure_object(status, "nodeInfo") else { return };
    for field in [
        "machineID",
        "systemUUID",
        "bootID",
        "kernelVersion",
        "osImage",
        "containerRuntimeVersion",
        "kubeletVersion",
        "kubeProxyVersion",
        "operatingSystem",
        "architecture",
    ] {
        set_default(info, field, "");
    }
}

/// Defaults a Secret. `stringData` is write-only and is merged into `data`.
pub fn secret(secret: &mut Value) {
    use base64::Engine;
    let string_data = secret.get("stringData").and_then(Value::as_object).cloned();
    if let Some(string_data) = string_data {
        if !string_data.is_empty()
            && let Some(data) = ensure_object(secret, "data")
        {
            for (key, value) in string_data {
                let bytes = value.as_str().unwrap_or_default();
                set_field(data, &key, base64::engine::general_purpose::STANDARD.encode(bytes));
            }
        }
        remove_field(secret, "stringData");
    }
    default_if_empty(secret, "type", "Opaque");
}

pub fn endpoints(endpoints: &mut Value) {
    for subset in items_mut(endpoints, "subsets") {
        items_mut(subset, "ports").for_each(|port| default_if_empty(port, "protocol", "TCP"));
    }
}

pub fn replication_controller(rc: &mut Value) {
    if let Some(spec) = ensure_object(rc, "spec") {
        set_default(spec, "replicas", 1);
        if !is_missing(spec, "template") {
            template(spec, "template");
        }
    }
    let labels = rc.at(&["spec", "template", "metadata", "labels"]).filter(|labels| labels.is_object()).cloned();
    if let Some(labels) = labels {
        let is_empty = |value: Option<&Value>| value.and_then(Value::as_object).is_none_or(Map::is_empty);
        if is_empty(rc.at(&["spec", "selector"]))
            && let Some(spec) = object_mut(rc, "spec")
        {
            set_field(spec, "selector", labels.clone());
        }
        if is_empty(rc.at(&["metadata", "labels"])) {
            rc.set_meta("labels", labels);
        }
    }
    if let Some(status) = ensure_object(rc, "status") {
        set_default(status, "replicas", 0);
    }
}

pub fn pod_template(pod_template: &mut Value) {
    template(pod_template, "template");
}

pub fn persistent_volume(volume: &mut Value) {
    if let Some(status) = ensure_object(volume, "status") {
        default_if_empty(status, "phase", "Pending");
    }
    let Some(spec) = ensure_object(volume, "spec") else { return };
    default_if_empty(spec, "persistentVolumeReclaimPolicy", "Retain");
    set_default(spec, "volumeMode", "Filesystem");
    canonical_list(spec, "capacity");
    if let Some(host) = object_mut(spec, "hostPath") {
        set_default(host, "type", "");
    }
    external_volume(spec);
}

pub fn persistent_volume_claim(claim: &mut Value) {
    if let Some(status) = ensure_object(claim, "status") {
        default_if_empty(status, "phase", "Pending");
        canonical_list(status, "capacity");
        canonical_list(status, "allocatedResources");
    }
    let Some(spec) = ensure_object(claim, "spec") else { return };
    set_default(spec, "volumeMode", "Filesystem");
    if let Some(resources) = ensure_object(spec, "resources") {
        canonical_requirements(resources);
    }
}

pub fn resource_quota(quota: &mut Value) {
    for part in ["spec", "status"] {
        if let Some(part) = ensure_object(quota, part) {
            canonical_list(part, "hard");
            canonical_list(part, "used");
        }
    }
}

pub fn limit_range(range: &mut Value) {
    let Some(spec) = ensure_object(range, "spec") else { return };
    for item in items_mut(spec, "limits") {
        for list in ["max", "min", "default", "defaultRequest", "maxLimitRequestRatio"] {
            canonical_list(item, list);
        }
        if item.get("type").and_then(Value::as_str) == Some("Container") {
            inherit(item, "default", "max");
            inherit(item, "defaultRequest", "default");
            inherit(item, "defaultRequest", "min");
        }
    }
}

/// Copies the entries of `from` that `to` lacks.
fn inherit(item: &mut Value, to: &str, from: &str) {
    let Some(source) = item.get(from).and_then(Value::as_object).filter(|source| !source.is_empty()).cloned() else {
        return;
    };
    let Some(target) = ensure_object(item, to) else { return };
    for (name, amount) in source {
        set_default(target, &name, amount);
    }
}

pub fn event(event: &mut Value) {
    default_struct(event, "involvedObject");
    default_struct(event, "source");
    set_default(event, "firstTimestamp", Value::Null);
    set_default(event, "lastTimestamp", Value::Null);
    set_default(event, "eventTime", Value::Null);
    set_default(event, "reportingComponent", "");
    set_default(event, "reportingInstance", "");
}
