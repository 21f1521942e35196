//! Arithmetic over resource lists of containers and pods. Source: `k8s.io/component-helpers/resource`.

use std::collections::BTreeMap;

use coracle_api_meta::{Map, Quantity, Value};

use crate::edit::object_mut;
use crate::equality::quantity;

/// Quantities by resource name.
pub type ResourceList = BTreeMap<String, Quantity>;

/// Parses a `requests`, `limits`, `capacity` or `hard` map, skipping values that are not quantities.
#[must_use]
pub fn parse_list(list: Option<&Value>) -> ResourceList {
    let entries = list.and_then(Value::as_object).into_iter().flatten();
    entries.filter_map(|(name, value)| Some((name.clone(), quantity(value)?))).collect()
}

/// Adds each entry of `more` to `total`.
pub fn add(total: &mut ResourceList, more: &ResourceList) {
    for (name, amount) in more {
        let sum = total.get(name).map_or(*amount, |old| old.plus(amount));
        total.insert(name.clone(), sum);
    }
}

/// Sets each entry of `total` to the maximum of both lists.
pub fn max_into(total: &mut ResourceList, other: &ResourceList) {
    for (name, amount) in other {
        let old = total.get(name).copied();
        if old.is_none_or(|old| old < *amount) {
            total.insert(name.clone(), *amount);
        }
    }
}

/// Returns the list as a JSON map of quantity strings.
#[must_use]
pub fn to_value(amounts: &ResourceList) -> Value {
    Value::Object(amounts.iter().map(|(name, amount)| (name.clone(), amount.to_string().into())).collect())
}

/// Rewrites each quantity of the map in `field` in canonical form, rounded up to milli-units.
pub fn canonical_list(owner: &mut Value, field: &str) {
    let Some(list) = object_mut(owner, field) else { return };
    for value in list.as_object_mut().into_iter().flat_map(Map::values_mut) {
        let parsed = value.as_str().and_then(|text| Some((text, Quantity::parse_with_text(text).ok()?)));
        if parsed.is_some_and(|(text, (amount, formatted))| formatted == text && canonical(&amount) == amount) {
            continue;
        }
        let Some(amount) = quantity(value) else { continue };
        *value = canonical(&amount).to_string().into();
    }
}

/// Rounds up to milli-units, the precision of resource lists.
fn canonical(amount: &Quantity) -> Quantity {
    let millis = amount.milli_value();
    let exact = Quantity::from_millis(millis);
    if exact == *amount || millis == i64::MAX || millis == i64::MIN { *amount } else { exact }
}

/// Canonicalizes `requests` and `limits`.
pub fn canonical_requirements(requirements: &mut Value) {
    canonical_list(requirements, "requests");
    canonical_list(requirements, "limits");
}

/// Returns true for resources that a pod's `spec.resources` supports.
#[must_use]
pub fn is_pod_level(name: &str) -> bool {
    matches!(name, "cpu" | "memory") || name.starts_with("hugepages-")
}

fn list<'v>(spec: &'v Value, field: &str) -> &'v [Value] {
    spec.get(field).and_then(Value::as_array).map(Vec::as_slice).unwrap_or_default()
}

/// Returns true for a restartable init container.
#[must_use]
pub fn is_sidecar(container: &Value) -> bool {
    container.get("restartPolicy").and_then(Value::as_str) == Some("Always")
}

/// Returns the total of a pod's containers: regular containers plus sidecars, or the peak during initialization if that
/// is higher. `field` is `requests` or `limits`.
#[must_use]
pub fn container_total(spec: &Value, field: &str) -> ResourceList {
    let of_container =
        |container: &Value| parse_list(container.get("resources").and_then(|resources| resources.get(field)));
    let mut total = ResourceList::new();
    for container in list(spec, "containers") {
        add(&mut total, &of_container(container));
    }
    let mut sidecars = ResourceList::new();
    let mut init_peak = ResourceList::new();
    for container in list(spec, "initContainers") {
        let mut resources = of_container(container);
        if is_sidecar(container) {
            add(&mut total, &resources);
            add(&mut sidecars, &resources);
            continue;
        }
        // For resources that this container does not name, the sidecars alone never exceed the total.
        for (name, amount) in &mut resources {
            *amount = sidecars.get(name).map_or(*amount, |more| amount.plus(more));
        }
        max_into(&mut init_peak, &resources);
    }
    max_into(&mut total, &init_peak);
    total
}

/// Returns the total that the scheduler and quota use for a pod `spec`: containers, or pod-level resources where set,
/// plus overhead. `field` is `requests` or `limits`.
#[must_use]
pub fn pod_total(spec: &Value, field: &str) -> ResourceList {
    let mut total = container_total(spec, field);
    for (name, amount) in parse_list(spec.get("resources").and_then(|resources| resources.get(field))) {
        if is_pod_level(&name) {
            total.insert(name, amount);
        }
    }
    let overhead = parse_list(spec.get("overhead"));
    if field == "requests" {
        add(&mut total, &overhead);
    } else {
        for (name, amount) in overhead {
            if let Some(old) = total.get(&name).copied().filter(|old| !old.is_zero()) {
                total.insert(name, old.plus(&amount));
            }
        }
    }
    total
}

#[cfg(test)]
mod tests {
    use super::*;
    use coracle_json::json;

    #[test]
    fn pod_total_includes_init_peak_and_overhead() {
        let container = |cpu: &str| json!({"resources": {"requests": {"cpu": cpu}}});
        let sidecar = json!({"restartPolicy": "Always", "resources": {"requests": {"cpu": "1"}}});
        let spec = json!({"containers": [container("1"), container("500m")], "initContainers": [sidecar, container("2")],
            "overhead": {"cpu": "250m"}});
        assert_eq!(to_value(&pod_total(&spec, "requests")), json!({"cpu": "3250m"}));
        assert_eq!(to_value(&pod_total(&spec, "limits")), json!({}));
    }

    #[test]
    fn canonicalizes_quantities() {
        let mut owner = json!({"requests": {"cpu": 1, "memory": "1024Ki", "x": "0.0001", "y": "1.250", "z": "1.250m"}});
        canonical_requirements(&mut owner);
        assert_eq!(owner, json!({"requests": {"cpu": "1", "memory": "1Mi", "x": "1m", "y": "1.250", "z": "2m"}}));
    }
}
