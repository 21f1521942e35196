//! Defaults of the remaining groups. Sources: `pkg/apis/<group>/<version>/defaults.go`.

use coracle_api_meta::{ObjectExt, Value};
use coracle_json::json;

use crate::edit::{
    default_if_empty, default_if_zero, default_struct, ensure_object, is_blank, is_missing, items_mut, object_mut,
    remove_field, set_default, set_field,
};
use crate::equality::is_zero;

const RBAC: &str = "rbac.authorization.k8s.io";

pub fn role_binding(binding: &mut Value) {
    if let Some(role) = ensure_object(binding, "roleRef") {
        default_if_empty(role, "apiGroup", RBAC);
    }
    items_mut(binding, "subjects").for_each(|subject| {
        if matches!(subject.str_at(&["kind"]), "User" | "Group") {
            default_if_empty(subject, "apiGroup", RBAC);
        }
    });
}

pub fn role(role: &mut Value) {
    // An empty list stays until it is stored, so that its sender owns the field.
    set_default(role, "rules", Value::Null);
}

pub fn endpoint_slice(slice: &mut Value) {
    items_mut(slice, "ports").for_each(|port| {
        set_default(port, "name", "");
        set_default(port, "protocol", "TCP");
    });
    for endpoint in items_mut(slice, "endpoints") {
        default_struct(endpoint, "conditions");
        // It is dropped later anyway, but would make its sender the owner of all endpoints.
        if endpoint.get("deprecatedTopology").is_some_and(is_zero) {
            remove_field(endpoint, "deprecatedTopology");
        }
    }
    set_default(slice, "endpoints", Value::Null);
    set_default(slice, "ports", Value::Null);
}

pub fn network_policy(policy: &mut Value) {
    let Some(spec) = ensure_object(policy, "spec") else { return };
    default_struct(spec, "podSelector");
    for direction in ["ingress", "egress"] {
        for rule in items_mut(spec, direction) {
            items_mut(rule, "ports").for_each(|port| set_default(port, "protocol", "TCP"));
        }
    }
    let is_non_empty = |list: &str| spec.get(list).and_then(Value::as_array).is_some_and(|list| !list.is_empty());
    if !is_non_empty("policyTypes") {
        let types = if is_non_empty("egress") { json!(["Ingress", "Egress"]) } else { json!(["Ingress"]) };
        set_field(spec, "policyTypes", types);
    }
}

pub fn ingress(ingress: &mut Value) {
    if let Some(status) = ensure_object(ingress, "status") {
        default_struct(status, "loadBalancer");
    }
}

pub fn ingress_class(class: &mut Value) {
    if let Some(parameters) = object_mut(class, "spec").and_then(|spec| object_mut(spec, "parameters")) {
        set_default(parameters, "scope", "Cluster");
    }
}

pub fn pod_certificate_request(request: &mut Value) {
    default_struct(request, "status");
    if let Some(spec) = object_mut(request, "spec") {
        set_default(spec, "maxExpirationSeconds", 86400);
    }
}

pub fn autoscaler_v1(autoscaler: &mut Value) {
    if let Some(spec) = ensure_object(autoscaler, "spec") {
        set_default(spec, "minReplicas", 1);
    }
    if let Some(status) = ensure_object(autoscaler, "status") {
        set_default(status, "currentReplicas", 0);
        set_default(status, "desiredReplicas", 0);
    }
    crate::convert::complete_autoscaler_v1(autoscaler);
}

pub fn autoscaler_v2(autoscaler: &mut Value) {
    if let Some(spec) = ensure_object(autoscaler, "spec") {
        set_default(spec, "minReplicas", 1);
        if spec.get("metrics").and_then(Value::as_array).is_none_or(Vec::is_empty) {
            let target = json!({"type": "Utilization", "averageUtilization": 80});
            set_field(spec, "metrics", json!([{"type": "Resource", "resource": {"name": "cpu", "target": target}}]));
        }
        if let Some(behavior) = object_mut(spec, "behavior") {
            let percent = json!({"type": "Percent", "value": 100, "periodSeconds": 15});
            let pods = json!({"type": "Pods", "value": 4, "periodSeconds": 15});
            if let Some(up) = ensure_object(behavior, "scaleUp") {
                set_default(up, "stabilizationWindowSeconds", 0);
                set_default(up, "selectPolicy", "Max");
                set_default(up, "policies", json!([pods, percent]));
            }
            if let Some(down) = ensure_object(behavior, "scaleDown") {
                set_default(down, "selectPolicy", "Max");
                set_default(down, "policies", json!([percent]));
            }
        }
    }
    if let Some(status) = ensure_object(autoscaler, "status") {
        set_default(status, "desiredReplicas", 0);
        set_default(status, "currentMetrics", Value::Null);
    }
}

pub fn storage_class(class: &mut Value) {
    set_default(class, "reclaimPolicy", "Delete");
    set_default(class, "volumeBindingMode", "Immediate");
}

pub fn csi_driver(driver: &mut Value) {
    let Some(spec) = ensure_object(driver, "spec") else { return };
    set_default(spec, "attachRequired", true);
    set_default(spec, "podInfoOnMount", false);
    set_default(spec, "storageCapacity", false);
    set_default(spec, "fsGroupPolicy", "ReadWriteOnceWithFSType");
    if spec.get("volumeLifecycleModes").and_then(Value::as_array).is_none_or(Vec::is_empty) {
        set_field(spec, "volumeLifecycleModes", json!(["Persistent"]));
    }
    set_default(spec, "requiresRepublish", false);
    set_default(spec, "seLinuxMount", false);
}

pub fn csi_node(node: &mut Value) {
    if let Some(spec) = ensure_object(node, "spec") {
        set_default(spec, "drivers", Value::Null);
    }
}

pub fn volume_attachment(attachment: &mut Value) {
    if let Some(status) = ensure_object(attachment, "status") {
        set_default(status, "attached", false);
    }
}

pub fn flow_schema(schema: &mut Value) {
    default_struct(schema, "status");
    if let Some(spec) = ensure_object(schema, "spec") {
        default_if_zero(spec, "matchingPrecedence", 1000);
        default_struct(spec, "priorityLevelConfiguration");
    }
}

pub fn priority_level(level: &mut Value) {
    default_struct(level, "status");
    let Some(spec) = ensure_object(level, "spec") else { return };
    if let Some(exempt) = object_mut(spec, "exempt") {
        set_default(exempt, "nominalConcurrencyShares", 0);
        set_default(exempt, "lendablePercent", 0);
    }
    let Some(limited) = object_mut(spec, "limited") else { return };
    set_default(limited, "nominalConcurrencyShares", 30);
    set_default(limited, "lendablePercent", 0);
    default_struct(limited, "limitResponse");
    if let Some(queuing) = object_mut(limited, "limitResponse").and_then(|response| object_mut(response, "queuing")) {
        default_if_zero(queuing, "handSize", 8);
        default_if_zero(queuing, "queues", 64);
        default_if_zero(queuing, "queueLengthLimit", 50);
    }
}

fn webhook(webhook: &mut Value) {
    set_default(webhook, "failurePolicy", "Fail");
    set_default(webhook, "matchPolicy", "Equivalent");
    default_struct(webhook, "namespaceSelector");
    default_struct(webhook, "objectSelector");
    set_default(webhook, "timeoutSeconds", 10);
    items_mut(webhook, "rules").for_each(|rule| set_default(rule, "scope", "*"));
    if let Some(config) = ensure_object(webhook, "clientConfig") {
        service_reference(config);
    }
}

fn service_reference(config: &mut Value) {
    if let Some(service) = object_mut(config, "service") {
        set_default(service, "port", 443);
    }
}

pub fn validating_webhooks(configuration: &mut Value) {
    items_mut(configuration, "webhooks").for_each(webhook);
}

pub fn mutating_webhooks(configuration: &mut Value) {
    items_mut(configuration, "webhooks").for_each(|hook| {
        webhook(hook);
        set_default(hook, "reinvocationPolicy", "Never");
    });
}

fn match_resources(resources: &mut Value) {
    set_default(resources, "matchPolicy", "Equivalent");
    default_struct(resources, "namespaceSelector");
    default_struct(resources, "objectSelector");
    for list in ["resourceRules", "excludeResourceRules"] {
        items_mut(resources, list).for_each(|rule| set_default(rule, "scope", "*"));
    }
}

pub fn admission_policy(policy: &mut Value) {
    let Some(spec) = ensure_object(policy, "spec") else { return };
    set_default(spec, "failurePolicy", "Fail");
    if let Some(constraints) = object_mut(spec, "matchConstraints") {
        match_resources(constraints);
    }
}

pub fn validating_policy(policy: &mut Value) {
    default_struct(policy, "status");
    admission_policy(policy);
}

pub fn admission_binding(binding: &mut Value) {
    let Some(spec) = ensure_object(binding, "spec") else { return };
    if let Some(resources) = object_mut(spec, "matchResources") {
        match_resources(resources);
    }
}

pub fn priority_class(class: &mut Value) {
    set_default(class, "value", 0);
    set_default(class, "preemptionPolicy", "PreemptLowerPriority");
}

pub fn disruption_budget(budget: &mut Value) {
    default_struct(budget, "spec");
    let Some(status) = ensure_object(budget, "status") else { return };
    for field in ["disruptionsAllowed", "currentHealthy", "desiredHealthy", "expectedPods"] {
        set_default(status, field, 0);
    }
}

pub fn device_class(class: &mut Value) {
    default_struct(class, "spec");
}

pub fn resource_claim(claim: &mut Value) {
    default_struct(claim, "status");
    if let Some(spec) = ensure_object(claim, "spec") {
        claim_spec(spec);
    }
}

pub fn resource_claim_template(template: &mut Value) {
    let Some(spec) = ensure_object(template, "spec") else { return };
    default_struct(spec, "metadata");
    if let Some(inner) = ensure_object(spec, "spec") {
        claim_spec(inner);
    }
}

fn claim_spec(spec: &mut Value) {
    let Some(devices) = ensure_object(spec, "devices") else { return };
    for request in items_mut(devices, "requests") {
        if let Some(exactly) = object_mut(request, "exactly") {
            device_request(exactly);
        }
        items_mut(request, "firstAvailable").for_each(device_request);
    }
}

fn device_request(request: &mut Value) {
    items_mut(request, "tolerations").for_each(|toleration| default_if_empty(toleration, "operator", "Equal"));
    default_if_empty(request, "allocationMode", "ExactCount");
    if request.str_at(&["allocationMode"]) == "ExactCount" {
        default_if_zero(request, "count", 1);
    }
}

pub fn custom_resource_definition(crd: &mut Value) {
    if let Some(spec) = ensure_object(crd, "spec") {
        if let Some(names) = ensure_object(spec, "names") {
            let kind = names.str_at(&["kind"]).to_owned();
            if is_blank(names, "singular") {
                set_field(names, "singular", kind.to_lowercase());
            }
            if is_blank(names, "listKind") && !kind.is_empty() {
                set_field(names, "listKind", format!("{kind}List"));
            }
        }
        set_default(spec, "conversion", json!({"strategy": "None"}));
        let client = object_mut(spec, "conversion").and_then(|conversion| object_mut(conversion, "webhook"));
        if let Some(config) = client.and_then(|webhook| object_mut(webhook, "clientConfig")) {
            service_reference(config);
        }
    }
    let storage = crd.at(&["spec", "versions"]).and_then(Value::as_array).into_iter().flatten();
    let mut storage = storage.filter(|version| version.get("storage").and_then(Value::as_bool) == Some(true));
    let name = storage.next().map(|version| version.str_at(&["name"]).to_owned());
    let Some(status) = ensure_object(crd, "status") else { return };
    set_default(status, "conditions", Value::Null);
    set_default(status, "acceptedNames", json!({"plural": "", "kind": ""}));
    let empty = status.get("storedVersions").and_then(Value::as_array).is_none_or(Vec::is_empty);
    if let Some(name) = name.filter(|_| empty) {
        set_field(status, "storedVersions", json!([name]));
    } else {
        set_default(status, "storedVersions", Value::Null);
    }
}

pub fn api_service(service: &mut Value) {
    default_struct(service, "status");
    if let Some(spec) = ensure_object(service, "spec")
        && !is_missing(spec, "service")
    {
        service_reference(spec);
    }
}

pub fn signing_request(request: &mut Value) {
    default_struct(request, "status");
}

pub fn with_spec(object: &mut Value) {
    default_struct(object, "spec");
}

pub fn with_spec_and_status(object: &mut Value) {
    default_struct(object, "spec");
    default_struct(object, "status");
}
