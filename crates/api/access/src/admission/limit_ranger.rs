//! LimitRanger: applies the resource defaults and bounds of a namespace's LimitRanges.
//! Source: `plugin/pkg/admission/limitranger`.

use std::sync::Arc;

use coracle_api_meta::object::ObjectExt;
use coracle_api_meta::{Map, Quantity, Status, Value};

use super::resource_list::{ENTRY_BYTES, quantity};
use super::{
    Lookup, Operation, Request, ResourceList, TotalMode, aggregate, ensure_object, list, pod_limits, pod_requests,
};

const ANNOTATION: &str = "kubernetes.io/limit-ranger";
/// Limit on the quantities in a namespace's LimitRanges times a pod's containers. Each pair can produce a default or an
/// error.
const QUANTITIES_MAX: usize = 100_000;

/// Returns the LimitRanges of the request's namespace.
fn ranges(request: &Request<'_>, lookup: &dyn Lookup) -> Vec<Arc<Value>> {
    lookup.list("", "limitranges", request.namespace)
}

/// Returns true if applying the LimitRanges to this pod would exceed [`QUANTITIES_MAX`].
fn exceeds_work_limit(ranges: &[Arc<Value>], pod: &Value) -> bool {
    let containers = ["containers", "initContainers"].into_iter().flat_map(|kind| list(pod, &["spec", kind])).count();
    let limits = ranges.iter().flat_map(|range| list(range, &["spec", "limits"])).filter_map(Value::as_object);
    let amounts = limits.flat_map(Map::values).filter_map(Value::as_object).map(Map::len);
    amounts.sum::<usize>().saturating_mul(containers) > QUANTITIES_MAX
}

fn applies(request: &Request<'_>) -> bool {
    if request.old.is_some_and(|old| !old.meta_str("deletionTimestamp").is_empty()) || !request.is_write() {
        return false;
    }
    let resize = request.is_or_subresource_of("", "pods")
        && request.subresource == "resize"
        && request.operation == Operation::Update;
    resize || request.is_create("", "pods") || request.is("", "persistentvolumeclaims")
}

pub(super) fn mutate(request: &Request<'_>, pod: &mut Value, lookup: &dyn Lookup) {
    if !applies(request) || !request.is_or_subresource_of("", "pods") {
        return;
    }
    let ranges = ranges(request, lookup);
    if exceeds_work_limit(&ranges, pod) {
        // `validate` rejects the pod.
        return;
    }
    for range in ranges {
        let mut requests = ResourceList::default();
        let mut limits = ResourceList::default();
        for limit in list(&range, &["spec", "limits"]).filter(|limit| limit.str_at(&["type"]) == "Container") {
            for (name, amount) in ResourceList::at(limit, &["defaultRequest"]).iter() {
                requests.set(name, *amount);
            }
            for (name, amount) in ResourceList::at(limit, &["default"]).iter() {
                limits.set(name, *amount);
            }
        }
        let changes = apply_defaults(pod, &requests, &limits);
        if !changes.is_empty() {
            let text = format!("LimitRanger plugin set: {}", changes.join("; "));
            if let Some(annotations) = pod.get_mut("metadata").and_then(|meta| ensure_object(meta, "annotations")) {
                annotations.insert(ANNOTATION.to_owned(), text.into());
            }
        }
    }
}

/// Sets missing requests and limits on every container, and returns a description of each change.
fn apply_defaults(pod: &mut Value, requests: &ResourceList, limits: &ResourceList) -> Vec<String> {
    let mut changes = Vec::new();
    for (kind, label) in [("containers", "container"), ("initContainers", "init container")] {
        let containers = pod.get_mut("spec").and_then(|spec| spec.get_mut(kind)).and_then(Value::as_array_mut);
        for container in containers.into_iter().flatten() {
            let name = container.str_at(&["name"]).to_owned();
            coracle_budget::spend(super::STEPS_PER_ITEM + name.len());
            for (field, what, defaults) in [("requests", "request", requests), ("limits", "limit", limits)] {
                let set = default_resources(container, field, defaults);
                if !set.is_empty() {
                    changes.push(format!("{} {what} for {label} {name}", set.join(", ")));
                }
            }
        }
    }
    changes
}

fn default_resources(container: &mut Value, field: &str, defaults: &ResourceList) -> Vec<String> {
    let mut set = Vec::new();
    for (name, amount) in defaults.iter() {
        if container.at(&["resources", field, name]).is_some() {
            continue;
        }
        let resources = ensure_object(container, "resources").map(|_| ()).and_then(|()| container.get_mut("resources"));
        if let Some(resource_list) = resources.and_then(|resources| ensure_object(resources, field)) {
            // The annotation repeats the name.
            coracle_budget::produce(ENTRY_BYTES + 2 * name.len());
            resource_list.insert(name.to_owned(), amount.to_string().into());
            set.push(name.to_owned());
        }
    }
    set
}

pub(super) fn validate(request: &Request<'_>, object: &Value, lookup: &dyn Lookup) -> Result<(), Status> {
    if !applies(request) {
        return Ok(());
    }
    let ranges = ranges(request, lookup);
    if exceeds_work_limit(&ranges, object) {
        return Err(request.forbidden("the limit ranges of the namespace say too much for so many containers"));
    }
    for range in ranges {
        let mut errors = Vec::new();
        for limit in list(&range, &["spec", "limits"]) {
            if request.is_or_subresource_of("", "pods") {
                pod_errors(limit, object, &mut errors);
            } else if limit.str_at(&["type"]) == "PersistentVolumeClaim" {
                claim_errors(limit, object, &mut errors);
            }
        }
        if let Some(reason) = aggregate(&errors) {
            return Err(request.forbidden(&reason));
        }
    }
    Ok(())
}

/// The requests and limits of a container, pod or PVC, to be checked against a LimitRange item.
struct Usage<'a> {
    kind: &'a str,
    requests: ResourceList,
    limits: ResourceList,
}

fn pod_errors(limit: &Value, pod: &Value, errors: &mut Vec<String>) {
    let kind = limit.str_at(&["type"]);
    match kind {
        "Container" => {
            for container in ["containers", "initContainers"].into_iter().flat_map(|field| list(pod, &["spec", field]))
            {
                let resource_list = |field| ResourceList::at(container, &["resources", field]);
                Usage { kind, requests: resource_list("requests"), limits: resource_list("limits") }
                    .check(limit, errors);
            }
        }
        "Pod" => {
            let mode = TotalMode::SpecOnly;
            Usage { kind, requests: pod_requests(pod, mode), limits: pod_limits(pod, mode) }.check(limit, errors);
        }
        _ => {}
    }
}

fn claim_errors(limit: &Value, claim: &Value, errors: &mut Vec<String>) {
    let requests = ResourceList::at(claim, &["spec", "resources", "requests"]);
    let usage = Usage { kind: "PersistentVolumeClaim", requests, limits: ResourceList::default() };
    for (name, bound) in bounds(limit, "min") {
        errors.extend(usage.check_min(&name, &bound));
    }
    for (name, bound) in bounds(limit, "max") {
        errors.extend(usage.check_max_request(&name, &bound));
    }
}

fn bounds(limit: &Value, field: &str) -> Vec<(String, Quantity)> {
    let items = limit.get(field).and_then(Value::as_object).into_iter().flatten();
    items.filter_map(|(name, value)| Some((name.clone(), quantity(value)?))).collect()
}

impl Usage<'_> {
    fn check(&self, limit: &Value, errors: &mut Vec<String>) {
        for (name, bound) in bounds(limit, "min") {
            errors.extend(self.check_min(&name, &bound));
        }
        for (name, bound) in bounds(limit, "max") {
            errors.extend(self.check_max(&name, &bound));
        }
        for (name, bound) in bounds(limit, "maxLimitRequestRatio") {
            errors.extend(self.check_ratio(&name, &bound));
        }
    }

    fn check_min(&self, name: &str, bound: &Quantity) -> Option<String> {
        let prefix = format!("minimum {name} usage per {} is {bound}", self.kind);
        match (self.requests.get(name), self.limits.get(name)) {
            (None, _) => Some(format!("{prefix}.  No request is specified")),
            (Some(actual), _) if actual < bound => Some(format!("{prefix}, but request is {actual}")),
            (_, Some(actual)) if actual < bound => Some(format!("{prefix}, but limit is {actual}")),
            _ => None,
        }
    }

    fn check_max(&self, name: &str, bound: &Quantity) -> Option<String> {
        let prefix = format!("maximum {name} usage per {} is {bound}", self.kind);
        match (self.requests.get(name), self.limits.get(name)) {
            (_, None) => Some(format!("{prefix}.  No limit is specified")),
            (_, Some(actual)) if actual > bound => Some(format!("{prefix}, but limit is {actual}")),
            (Some(actual), _) if actual > bound => Some(format!("{prefix}, but request is {actual}")),
            _ => None,
        }
    }

    fn check_max_request(&self, name: &str, bound: &Quantity) -> Option<String> {
        let prefix = format!("maximum {name} usage per {} is {bound}", self.kind);
        match self.requests.get(name) {
            None => Some(format!("{prefix}.  No request is specified")),
            Some(actual) if actual > bound => Some(format!("{prefix}, but request is {actual}")),
            Some(_) => None,
        }
    }

    #[allow(clippy::cast_precision_loss)]
    fn check_ratio(&self, name: &str, bound: &Quantity) -> Option<String> {
        let prefix = format!("{name} max limit to request ratio per {} is {bound}", self.kind);
        let Some(request) = self.requests.get(name).filter(|actual| !actual.is_zero()) else {
            return Some(format!("{prefix}, but no request is specified or request is 0"));
        };
        let Some(limit) = self.limits.get(name).filter(|actual| !actual.is_zero()) else {
            return Some(format!("{prefix}, but no limit is specified or limit is 0"));
        };
        let large = i64::MAX / 1000;
        let ratio = if request.value() <= large && limit.value() <= large {
            limit.milli_value() as f64 / request.milli_value() as f64
        } else {
            limit.value() as f64 / request.value() as f64
        };
        let max = if bound.value() <= large { bound.milli_value() as f64 / 1000.0 } else { bound.value() as f64 };
        (ratio > max).then(|| format!("{prefix}, but provided ratio is {ratio:.6}"))
    }
}

#[cfg(test)]
mod tests {
    use coracle_json::json;

    use super::super::testing::{Cluster, Write};
    use super::*;

    /// Returns the admission outcome for a pod of `count` containers with these resources, under a LimitRange with one
    /// item.
    fn admit(limit: Value, count: usize, resources: Value, init: Option<Value>, pod_level: Option<Value>) -> String {
        let container = |resources: &Value| json!({"name": "c", "resources": resources});
        let mut pod = json!({"metadata": {"name": "p", "namespace": "n"}, "spec": {"containers": vec![container(&resources); count]}});
        if let Some(init) = init {
            pod["spec"]["initContainers"] = json!([container(&init)]);
        }
        if let Some(pod_level) = pod_level {
            pod["spec"]["resources"] = pod_level;
        }
        let range = json!({"metadata": {"name": "l", "namespace": "n"}, "spec": {"limits": [limit]}});
        let outcome = Write::create("", "pods").outcome(&Cluster::with(&[("limitranges", range)]), &pod);
        outcome.replace(r#"403 pods "p" is forbidden: "#, "")
    }

    fn cpu(requests: &str, limits: &str) -> Value {
        let resource_list = |amount: &str| if amount.is_empty() { json!({}) } else { json!({"cpu": amount}) };
        json!({"requests": resource_list(requests), "limits": resource_list(limits)})
    }

    #[test]
    fn rejects_too_many_limits_times_containers() {
        let many: Value = (0..5000).map(|at| (format!("example.com/{at}"), json!("1"))).collect();
        let outcome = admit(json!({"type": "Container", "default": many}), 50, json!({}), None, None);
        assert_eq!(outcome, "the limit ranges of the namespace say too much for so many containers");
    }

    /// Cases from upstream's `TestPodLimitFunc`.
    #[test]
    fn enforces_container_and_pod_bounds() {
        let min = |kind: &str, amount: &str| json!({"type": kind, "min": {"cpu": amount}});
        let max = |kind: &str, amount: &str| json!({"type": kind, "max": {"cpu": amount}});
        let admit_simple = |limit, count, resources| admit(limit, count, resources, None, None);
        assert_eq!(admit_simple(min("Container", "50m"), 2, cpu("60m", "")), "admitted");
        assert_eq!(
            admit_simple(min("Container", "50m"), 1, cpu("", "")),
            "minimum cpu usage per Container is 50m.  No request is specified"
        );
        assert_eq!(
            admit_simple(min("Container", "50m"), 1, cpu("40m", "200m")),
            "minimum cpu usage per Container is 50m, but request is 40m"
        );
        assert_eq!(
            admit_simple(max("Container", "2"), 1, cpu("", "")),
            "maximum cpu usage per Container is 2.  No limit is specified"
        );
        assert_eq!(admit_simple(min("Pod", "100m"), 2, cpu("75m", "200m")), "admitted");
        assert_eq!(
            admit_simple(min("Pod", "100m"), 1, cpu("75m", "")),
            "minimum cpu usage per Pod is 100m, but request is 75m"
        );
        assert_eq!(admit_simple(max("Pod", "2"), 2, cpu("500m", "1")), "admitted");
        assert_eq!(
            admit_simple(max("Pod", "2"), 3, cpu("500m", "1")),
            "maximum cpu usage per Pod is 2, but limit is 3"
        );
        assert_eq!(admit(max("Pod", "2"), 2, cpu("", "1"), Some(cpu("1", "2")), None), "admitted");
        let ratio_limit = json!({"type": "Pod", "maxLimitRequestRatio": {"cpu": "1.5"}});
        assert_eq!(admit_simple(ratio_limit.clone(), 3, cpu("300m", "450m")), "admitted");
        assert_eq!(
            admit_simple(ratio_limit, 3, cpu("250m", "500m")),
            "cpu max limit to request ratio per Pod is 1500m, but provided ratio is 2.000000"
        );
    }

    #[test]
    fn pod_level_resources_override_container_totals() {
        let max = json!({"type": "Pod", "max": {"cpu": "400m"}});
        let with_pod = |limits: &str| admit(max.clone(), 3, cpu("100m", "200m"), None, Some(cpu("200m", limits)));
        assert_eq!(with_pod("400m"), "admitted");
        assert_eq!(with_pod("500m"), "maximum cpu usage per Pod is 400m, but limit is 500m");
        // Pod-level huge pages are ignored.
        let pages = json!({"requests": {"hugepages-2Mi": "2Mi"}, "limits": {"hugepages-2Mi": "2Mi"}});
        assert_eq!(
            admit(json!({"type": "Pod", "min": {"hugepages-2Mi": "2Mi"}}), 1, cpu("", ""), None, Some(pages)),
            "minimum hugepages-2Mi usage per Pod is 2Mi.  No request is specified"
        );
    }
}
