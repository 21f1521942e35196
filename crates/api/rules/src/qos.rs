//! The QoS class of a pod. Source: `pkg/apis/core/v1/helper/qos`.

use coracle_api_meta::{ObjectExt as _, Value};

use crate::resources::{ResourceList, add, parse_list};

/// Returns the pod's QoS class: `Guaranteed`, `Burstable` or `BestEffort`.
#[must_use]
pub fn class(pod: &Value) -> &'static str {
    class_with(pod, pod.at(&["spec", "resources"]).filter(|resources| resources.is_object()))
}

/// Like [`class`], but pod-level resources count only if they have a request or a limit.
pub(crate) fn class_ignoring_empty_pod_level(pod: &Value) -> &'static str {
    let has_any =
        |resources: &&Value| ["requests", "limits"].iter().any(|list| !parse_list(resources.get(list)).is_empty());
    class_with(pod, pod.at(&["spec", "resources"]).filter(has_any))
}

fn class_with(pod: &Value, pod_level: Option<&Value>) -> &'static str {
    let Some(spec) = pod.get("spec") else { return "BestEffort" };
    let mut requests = ResourceList::new();
    let mut limits = ResourceList::new();
    let mut guaranteed = true;
    if let Some(resources) = pod_level {
        requests = qos_resources(resources.get("requests"));
        limits = qos_resources(resources.get("limits"));
        guaranteed = limits.is_empty() || limits.len() == 2;
    } else {
        for container in ["containers", "initContainers"].iter().flat_map(|list| spec[list].items().iter()) {
            let resources = container.get("resources");
            add(&mut requests, &qos_resources(resources.and_then(|resources| resources.get("requests"))));
            let limit = qos_resources(resources.and_then(|resources| resources.get("limits")));
            guaranteed &= limit.len() == 2;
            add(&mut limits, &limit);
        }
    }
    if requests.is_empty() && limits.is_empty() {
        "BestEffort"
    } else if guaranteed && requests == limits {
        "Guaranteed"
    } else {
        "Burstable"
    }
}

/// Returns the quantities that affect the QoS class: positive CPU and memory.
fn qos_resources(list: Option<&Value>) -> ResourceList {
    let mut found = parse_list(list);
    found
        .retain(|name, amount| matches!(name.as_str(), "cpu" | "memory") && !amount.is_zero() && !amount.is_negative());
    found
}

#[cfg(test)]
mod tests {
    use super::class;
    use coracle_json::{Value, json};

    fn class_of(resources: &[Value]) -> &'static str {
        let containers: Vec<Value> = resources.iter().map(|resources| json!({"resources": resources})).collect();
        class(&json!({"spec": {"containers": containers}}))
    }

    #[test]
    fn computes_qos_class() {
        let full = json!({"cpu": "1", "memory": "1Gi"});
        assert_eq!(class_of(&[json!({})]), "BestEffort");
        assert_eq!(class_of(&[json!({"requests": full, "limits": full})]), "Guaranteed");
        assert_eq!(class_of(&[json!({"requests": full, "limits": full}), json!({})]), "Burstable");
        assert_eq!(class_of(&[json!({"requests": {"cpu": "0"}})]), "BestEffort");
        assert_eq!(class_of(&[json!({"requests": {"cpu": "1"}})]), "Burstable");
        assert_eq!(
            class_of(&[json!({"requests": {"cpu": "1000m", "memory": "1024Mi"}, "limits": full})]),
            "Guaranteed"
        );
    }
}
