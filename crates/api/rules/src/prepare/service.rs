//! Preparation of Services. Fields that do not apply after a change of type are dropped, unless the client also changed
//! them.
//! Source: `pkg/registry/core/service/strategy.go`.

use std::collections::{BTreeMap, BTreeSet};

use coracle_api_meta::{Map, ObjectExt, Value};

use super::get_or_null;
use crate::edit::{copy_field, ensure_object, items_mut, object_mut, remove_field, set_field};
use crate::equality::semantic_eq;

fn service_type(service: &Value) -> &str {
    service.str_at(&["spec", "type"])
}

fn needs_cluster_ip(service: &Value) -> bool {
    matches!(service_type(service), "ClusterIP" | "NodePort" | "LoadBalancer")
}

fn needs_node_port(service: &Value) -> bool {
    matches!(service_type(service), "NodePort" | "LoadBalancer")
}

/// Returns true if node ports are allocated automatically. A LoadBalancer can opt out; an omitted node port is then
/// released.
fn allocates_node_ports(service: &Value) -> bool {
    let automatic = service.at(&["spec", "allocateLoadBalancerNodePorts"]).and_then(Value::as_bool);
    needs_node_port(service) && (service_type(service) == "NodePort" || automatic != Some(false))
}

fn needs_health_check(service: &Value) -> bool {
    service_type(service) == "LoadBalancer" && service.str_at(&["spec", "externalTrafficPolicy"]) == "Local"
}

fn is_externally_accessible(service: &Value) -> bool {
    let ips = service.at(&["spec", "externalIPs"]).and_then(Value::as_array).is_some_and(|ips| !ips.is_empty());
    matches!(service_type(service), "NodePort" | "LoadBalancer") || (service_type(service) == "ClusterIP" && ips)
}

fn unchanged(new: &Value, old: &Value, field: &str) -> bool {
    let value_of = |service: &Value| service.at(&["spec", field]).cloned().unwrap_or_default();
    semantic_eq(&value_of(new), &value_of(old))
}

fn drop_fields(service: &mut Value, fields: &[&str]) {
    if let Some(spec) = object_mut(service, "spec") {
        fields.iter().for_each(|field| remove_field(spec, field));
    }
}

/// An ExternalName Service has no endpoints to choose from. Source: `defaultOnReadInternalTrafficPolicy`.
fn drop_unused_traffic_policy(service: &mut Value) {
    // Validation still has to see an unknown one.
    let is_known = matches!(service.str_at(&["spec", "internalTrafficPolicy"]), "Cluster" | "Local");
    if service_type(service) == "ExternalName" && is_known {
        drop_fields(service, &["internalTrafficPolicy"]);
    }
}

/// Fills `clusterIPs` from `clusterIP`.
pub fn create(service: &mut Value) {
    drop_unused_traffic_policy(service);
    let Some(spec) = ensure_object(service, "spec") else { return };
    let single = spec.str_at(&["clusterIP"]).to_owned();
    if !single.is_empty() && spec.get("clusterIPs").and_then(Value::as_array).is_none_or(Vec::is_empty) {
        set_field(spec, "clusterIPs", vec![Value::from(single)]);
    }
}

/// Keeps `clusterIP` and `clusterIPs` in sync for clients that know only one of them.
/// Source: `normalizeClusterIPs` in `pkg/registry/core/service/storage/storage.go`.
fn normalize(new: &mut Value, old: &Value) {
    let same_ip = unchanged(new, old, "clusterIP");
    let same_ips = unchanged(new, old, "clusterIPs");
    let Some(spec) = ensure_object(new, "spec") else { return };
    let single = spec.str_at(&["clusterIP"]).to_owned();
    if same_ip {
        if spec.get("clusterIPs").and_then(Value::as_array).is_none_or(Vec::is_empty) {
            copy_field(spec, get_or_null(old, &["spec"]), "clusterIPs");
        }
    } else if same_ips {
        if single.is_empty() {
            remove_field(spec, "clusterIPs");
        } else {
            set_field(spec, "clusterIPs", vec![Value::from(single)]);
        }
    }
}

pub fn update(new: &mut Value, old: &Value) {
    drop_unused_traffic_policy(new);
    keep_allocations(new, old);
    normalize(new, old);
    if needs_cluster_ip(old) && !needs_cluster_ip(new) {
        if unchanged(new, old, "clusterIP") && unchanged(new, old, "clusterIPs") {
            drop_fields(new, &["clusterIP", "clusterIPs"]);
        }
        for field in ["ipFamilies", "ipFamilyPolicy"] {
            if unchanged(new, old, field) {
                drop_fields(new, &[field]);
            }
        }
    }
    if needs_node_port(old)
        && !needs_node_port(new)
        && adds_no_node_ports(new, old)
        && let Some(spec) = object_mut(new, "spec")
    {
        items_mut(spec, "ports").for_each(|port| remove_field(port, "nodePort"));
    }
    if needs_health_check(old) && !needs_health_check(new) && unchanged(new, old, "healthCheckNodePort") {
        drop_fields(new, &["healthCheckNodePort"]);
    }
    let was_balancer = service_type(old) == "LoadBalancer" && service_type(new) != "LoadBalancer";
    for field in ["allocateLoadBalancerNodePorts", "loadBalancerClass"] {
        if was_balancer && unchanged(new, old, field) {
            drop_fields(new, &[field]);
        }
    }
    if is_externally_accessible(old) && !is_externally_accessible(new) && unchanged(new, old, "externalTrafficPolicy") {
        drop_fields(new, &["externalTrafficPolicy"]);
    }
    if service_type(new) != "LoadBalancer"
        && let Some(status) = ensure_object(new, "status")
    {
        set_field(status, "loadBalancer", Value::Object(Map::new()));
    }
}

/// Keeps allocated IPs and ports that the update omits (upstream's `patchAllocatedValues`).
fn keep_allocations(new: &mut Value, old: &Value) {
    let old_spec = old.get("spec").cloned().unwrap_or_default();
    let addresses = needs_cluster_ip(new) && needs_cluster_ip(old);
    let ports = allocates_node_ports(new) && allocates_node_ports(old);
    let health = needs_health_check(new) && needs_health_check(old);
    let Some(spec) = ensure_object(new, "spec") else { return };
    if addresses {
        if spec.str_at(&["clusterIP"]).is_empty() {
            copy_field(spec, &old_spec, "clusterIP");
        }
        if spec.get("clusterIPs").and_then(Value::as_array).is_none_or(Vec::is_empty) {
            copy_field(spec, &old_spec, "clusterIPs");
        }
    }
    if ports {
        keep_node_ports(spec, &old_spec);
    }
    if health && spec.get("healthCheckNodePort").and_then(Value::as_i64).unwrap_or_default() == 0 {
        copy_field(spec, &old_spec, "healthCheckNodePort");
    }
}

fn node_port(port: &Value) -> i64 {
    port.get("nodePort").and_then(Value::as_i64).unwrap_or_default()
}

fn ports(spec: &Value) -> Vec<Value> {
    spec.get("ports").and_then(Value::as_array).cloned().unwrap_or_default()
}

fn keep_node_ports(spec: &mut Value, old_spec: &Value) {
    let old = ports(old_spec);
    // If names repeat, the last port wins.
    let old: BTreeMap<&str, &Value> = old.iter().map(|port| (port.str_at(&["name"]), port)).collect();
    let sent: BTreeSet<i64> = ports(spec).iter().map(node_port).filter(|port| *port != 0).collect();
    for port in items_mut(spec, "ports").filter(|port| node_port(port) == 0) {
        let Some(from) = old.get(port.str_at(&["name"])) else { continue };
        if node_port(from) != 0 && !sent.contains(&node_port(from)) {
            copy_field(port, from, "nodePort");
        }
    }
}

/// Returns true if the update adds no node port.
fn adds_no_node_ports(new: &Value, old: &Value) -> bool {
    let all = |service: &Value| -> BTreeSet<i64> {
        let list = service.get("spec").map(ports).unwrap_or_default();
        list.iter().map(node_port).filter(|port| *port != 0).collect()
    };
    all(new).is_subset(&all(old))
}
