//! LimitRanger: applies the resource defaults and bounds of a namespace's LimitRanges.
//! Source: `plugin/pkg/admission/limitranger`.

use std::sync::Arc;

use coracle_api_meta::object::ObjectExt;
use coracle_api_meta::{Map, Quantity, Status, Value};

use super::amounts::quantity;
use super::{Amounts, Lookup, Operation, PodAmounts, Request, aggregate, fields, list, pod_limits, pod_requests};

const ANNOTATION: &str = "kubernetes.io/limit-ranger";
/// Limit on the quantities in a namespace's LimitRanges times a pod's containers. Each pair can produce a default or an
/// error.
const AMOUNTS_MAX: usize = 100_000;

/// Returns the LimitRanges of the request's namespace.
fn ranges(request: &Request<'_>, lookup: &dyn Lookup) -> Vec<Arc<Value>> {
    lookup.all("", "limitranges", request.namespace)
}

/// Returns true if applying the LimitRanges to this pod would exceed [`QUANTITIES_MAX`].
fn is_too_much(ranges: &[Arc<Value>], pod: &Value) -> bool {
    let containers = ["containers", "initContainers"].into_iter().flat_map(|kind| list(pod, &["spec", kind])).count();
    let limits = ranges.iter().flat_map(|range| list(range, &["spec", "limits"])).filter_map(Value::as_object);
    let amounts = limits.flat_map(Map::values).filter_map(Value::as_object).map(Map::len);
    amounts.sum::<usize>().saturating_mul(containers) > AMOUNTS_MAX
}

fn applies(request: &Request<'_>) -> bool {
    if request.old.is_some_and(|old| !old.meta_str("deletionTimestamp").is_empty()) || !request.writes() {
        return false;
    }
    let resize =
        request.is_any("", "pods") && request.subresource == "resize" && request.operation == Operation::Update;
    resize || request.is_new("", "pods") || request.is("", "persistentvolumeclaims")
}

pub(super) fn mutate(request: &Request<'_>, pod: &mut Value, lookup: &dyn Lookup) {
    if !applies(request) || !request.is_any("", "pods") {
        return;
    }
    let ranges = ranges(request, lookup);
    if is_too_much(&ranges, pod) {
        // `validate` rejects the pod.
        return;
    }
    for range in ranges {
        let (mut requests, mut limits) = (Amounts::default(), Amounts::default());
        for limit in list(&range, &["spec", "limits"]).filter(|limit| limit.str_at(&["type"]) == "Container") {
            for (name, amount) in Amounts::at(limit, &["defaultRequest"]).iter() {
                requests.set(name, *amount);
            }
            for (name, amount) in Amounts::at(limit, &["default"]).iter() {
                limits.set(name, *amount);
            }
        }
        let notes = fill(pod, &requests, &limits);
        if !notes.is_empty() {
            let text = format!("LimitRanger plugin set: {}", notes.join("; "));
            if let Some(annotations) = pod.get_mut("metadata").and_then(|meta| fields(meta, "annotations")) {
                annotations.insert(ANNOTATION.to_owned(), text.into());
            }
        }
    }
}

/// Sets missing requests and limits on every container, and returns a description of each change.
fn fill(pod: &mut Value, requests: &Amounts, limits: &Amounts) -> Vec<String> {
    let mut notes = Vec::new();
    for (kind, label) in [("containers", "container"), ("initContainers", "init container")] {
        let containers = pod.get_mut("spec").and_then(|spec| spec.get_mut(kind)).and_then(Value::as_array_mut);
        for container in containers.into_iter().flatten() {
            let name = container.str_at(&["name"]).to_owned();
            for (field, what, defaults) in [("requests", "request", requests), ("limits", "limit", limits)] {
                let set = fill_side(container, field, defaults);
                if !set.is_empty() {
                    notes.push(format!("{} {what} for {label} {name}", set.join(", ")));
                }
            }
        }
    }
    notes
}

fn fill_side(container: &mut Value, field: &str, defaults: &Amounts) -> Vec<String> {
    let mut set = Vec::new();
    for (name, amount) in defaults.iter() {
        if container.at(&["resources", field, name]).is_some() {
            continue;
        }
        let resources = fields(container, "resources").map(|_| ()).and_then(|()| container.get_mut("resources"));
        if let Some(side) = resources.and_then(|resources| fields(resources, field)) {
            side.insert(name.to_owned(), amount.to_string().into());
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
    if is_too_much(&ranges, object) {
        return Err(request.forbidden("the limit ranges of the namespace say too much for so many containers"));
    }
    for range in ranges {
        let mut errors = Vec::new();
        for limit in list(&range, &["spec", "limits"]) {
            if request.is_any("", "pods") {
                pod_errors(limit, object, &mut errors);
            } else if limit.str_at(&["type"]) == "PersistentVolumeClaim" {
                claim_errors(limit, object, &mut errors);
            }
        }
        if let Some(why) = aggregate(&errors) {
            return Err(request.forbidden(&why));
        }
    }
    Ok(())
}

/// The requests and limits of a container, pod or PVC, to be checked against a LimitRange item.
struct Asked<'a> {
    kind: &'a str,
    requests: Amounts,
    limits: Amounts,
}

fn pod_errors(limit: &Value, pod: &Value, errors: &mut Vec<String>) {
    let kind = limit.str_at(&["type"]);
    match kind {
        "Container" => {
            for container in ["containers", "initContainers"].into_iter().flat_map(|field| list(pod, &["spec", field]))
            {
                let side = |field| Amounts::at(container, &["resources", field]);
                Asked { kind, requests: side("requests"), limits: side("limits") }.check(limit, errors);
            }
        }
        "Pod" => {
            let how = PodAmounts::SpecOnly;
            Asked { kind, requests: pod_requests(pod, how), limits: pod_limits(pod, how) }.check(limit, errors);
        }
        _ => {}
    }
}

fn claim_errors(limit: &Value, claim: &Value, errors: &mut Vec<String>) {
    let requests = Amounts::at(claim, &["spec", "resources", "requests"]);
    let asked = Asked { kind: "PersistentVolumeClaim", requests, limits: Amounts::default() };
    for (name, wanted) in bounds(limit, "min") {
        errors.extend(asked.below(&name, &wanted));
    }
    for (name, wanted) in bounds(limit, "max") {
        errors.extend(asked.request_above(&name, &wanted));
    }
}

fn bounds(limit: &Value, field: &str) -> Vec<(String, Quantity)> {
    let items = limit.get(field).and_then(Value::as_object).into_iter().flatten();
    items.filter_map(|(name, value)| Some((name.clone(), quantity(value)?))).collect()
}

impl Asked<'_> {
    fn check(&self, limit: &Value, errors: &mut Vec<String>) {
        for (name, wanted) in bounds(limit, "min") {
            errors.extend(self.below(&name, &wanted));
        }
        for (name, wanted) in bounds(limit, "max") {
            errors.extend(self.above(&name, &wanted));
        }
        for (name, wanted) in bounds(limit, "maxLimitRequestRatio") {
            errors.extend(self.ratio(&name, &wanted));
        }
    }

    fn below(&self, name: &str, wanted: &Quantity) -> Option<String> {
        let start = format!("minimum {name} usage per {} is {wanted}", self.kind);
        match (self.requests.get(name), self.limits.get(name)) {
            (None, _) => Some(format!("{start}.  No request is specified")),
            (Some(own), _) if own < wanted => Some(format!("{start}, but request is {own}")),
            (_, Some(own)) if own < wanted => Some(format!("{start}, but limit is {own}")),
            _ => None,
        }
    }

    fn above(&self, name: &str, wanted: &Quantity) -> Option<String> {
        let start = format!("maximum {name} usage per {} is {wanted}", self.kind);
        match (self.requests.get(name), self.limits.get(name)) {
            (_, None) => Some(format!("{start}.  No limit is specified")),
            (_, Some(own)) if own > wanted => Some(format!("{start}, but limit is {own}")),
            (Some(own), _) if own > wanted => Some(format!("{start}, but request is {own}")),
            _ => None,
        }
    }

    fn request_above(&self, name: &str, wanted: &Quantity) -> Option<String> {
        let start = format!("maximum {name} usage per {} is {wanted}", self.kind);
        match self.requests.get(name) {
            None => Some(format!("{start}.  No request is specified")),
            Some(own) if own > wanted => Some(format!("{start}, but request is {own}")),
            Some(_) => None,
        }
    }

    #[allow(clippy::cast_precision_loss)]
    fn ratio(&self, name: &str, wanted: &Quantity) -> Option<String> {
        let start = format!("{name} max limit to request ratio per {} is {wanted}", self.kind);
        let Some(request) = self.requests.get(name).filter(|own| !own.is_zero()) else {
            return Some(format!("{start}, but no request is specified or request is 0"));
        };
        let Some(limit) = self.limits.get(name).filter(|own| !own.is_zero()) else {
            return Some(format!("{start}, but no limit is specified or limit is 0"));
        };
        let large = i64::MAX / 1000;
        let ratio = if request.value() <= large && limit.value() <= large {
            limit.milli_value() as f64 / request.milli_value() as f64
        } else {
            limit.value() as f64 / request.value() as f64
        };
        let most = if wanted.value() <= large { wanted.milli_value() as f64 / 1000.0 } else { wanted.value() as f64 };
        (ratio > most).then(|| format!("{start}, but provided ratio is {ratio:.6}"))
    }
}

#[cfg(test)]
mod tests {
    use coracle_json::json;

    use super::super::testing::{Cluster, Write};
    use super::*;

    /// Returns the admission outcome for a pod of `count` containers with these resources, under a LimitRange with one
    /// item.
    fn answer(limit: Value, count: usize, resources: Value, init: Option<Value>, of_pod: Option<Value>) -> String {
        let container = |resources: &Value| json!({"name": "c", "resources": resources});
        let mut pod = json!({"metadata": {"name": "p", "namespace": "n"}, "spec": {"containers": vec![container(&resources); count]}});
        if let Some(init) = init {
            pod["spec"]["initContainers"] = json!([container(&init)]);
        }
        if let Some(of_pod) = of_pod {
            pod["spec"]["resources"] = of_pod;
        }
        let range = json!({"metadata": {"name": "l", "namespace": "n"}, "spec": {"limits": [limit]}});
        let answer = Write::create("", "pods").refusal(&Cluster::with(&[("limitranges", range)]), &pod);
        answer.replace(r#"403 pods "p" is forbidden: "#, "")
    }

    fn cpu(requests: &str, limits: &str) -> Value {
        let side = |amount: &str| if amount.is_empty() { json!({}) } else { json!({"cpu": amount}) };
        json!({"requests": side(requests), "limits": side(limits)})
    }

    #[test]
    fn ranges_are_not_multiplied_by_containers_without_end() {
        let many: Value = (0..5000).map(|at| (format!("example.com/{at}"), json!("1"))).collect();
        let answer = answer(json!({"type": "Container", "default": many}), 50, json!({}), None, None);
        assert_eq!(answer, "the limit ranges of the namespace say too much for so many containers");
    }

    /// Cases from upstream's `TestPodLimitFunc`.
    #[test]
    fn bounds_of_containers_and_pods() {
        let least = |kind: &str, amount: &str| json!({"type": kind, "min": {"cpu": amount}});
        let most = |kind: &str, amount: &str| json!({"type": kind, "max": {"cpu": amount}});
        let plain = |limit, count, resources| answer(limit, count, resources, None, None);
        assert_eq!(plain(least("Container", "50m"), 2, cpu("60m", "")), "admitted");
        assert_eq!(
            plain(least("Container", "50m"), 1, cpu("", "")),
            "minimum cpu usage per Container is 50m.  No request is specified"
        );
        assert_eq!(
            plain(least("Container", "50m"), 1, cpu("40m", "200m")),
            "minimum cpu usage per Container is 50m, but request is 40m"
        );
        assert_eq!(
            plain(most("Container", "2"), 1, cpu("", "")),
            "maximum cpu usage per Container is 2.  No limit is specified"
        );
        assert_eq!(plain(least("Pod", "100m"), 2, cpu("75m", "200m")), "admitted");
        assert_eq!(
            plain(least("Pod", "100m"), 1, cpu("75m", "")),
            "minimum cpu usage per Pod is 100m, but request is 75m"
        );
        assert_eq!(plain(most("Pod", "2"), 2, cpu("500m", "1")), "admitted");
        assert_eq!(plain(most("Pod", "2"), 3, cpu("500m", "1")), "maximum cpu usage per Pod is 2, but limit is 3");
        assert_eq!(answer(most("Pod", "2"), 2, cpu("", "1"), Some(cpu("1", "2")), None), "admitted");
        let sidecar = json!({"type": "Pod", "maxLimitRequestRatio": {"cpu": "1.5"}});
        assert_eq!(plain(sidecar.clone(), 3, cpu("300m", "450m")), "admitted");
        assert_eq!(
            plain(sidecar, 3, cpu("250m", "500m")),
            "cpu max limit to request ratio per Pod is 1500m, but provided ratio is 2.000000"
        );
    }

    #[test]
    fn resources_of_pods_stand_for_those_of_their_containers() {
        let most = json!({"type": "Pod", "max": {"cpu": "400m"}});
        let with_pod = |limits: &str| answer(most.clone(), 3, cpu("100m", "200m"), None, Some(cpu("200m", limits)));
        assert_eq!(with_pod("400m"), "admitted");
        assert_eq!(with_pod("500m"), "maximum cpu usage per Pod is 400m, but limit is 500m");
        // Pod-level huge pages are ignored.
        let pages = json!({"requests": {"hugepages-2Mi": "2Mi"}, "limits": {"hugepages-2Mi": "2Mi"}});
        assert_eq!(
            answer(json!({"type": "Pod", "min": {"hugepages-2Mi": "2Mi"}}), 1, cpu("", ""), None, Some(pages)),
            "minimum hugepages-2Mi usage per Pod is 2Mi.  No request is specified"
        );
    }
}
