//! Total requests and limits of a pod. Source: `k8s.io/component-helpers/resource`.

use std::collections::HashMap;

use coracle_api_meta::Value;
use coracle_api_meta::object::ObjectExt;

use super::{ResourceList, list};

/// What a pod's total includes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum TotalMode {
    /// The spec without overhead, as LimitRanger checks it.
    SpecOnly,
    /// The spec with overhead, as a resize requests it from the node.
    WithOverhead,
    /// With overhead, and with the resources in the status while a resize is in progress.
    Effective,
}

#[derive(Clone, Copy)]
enum ResourceField {
    Requests,
    Limits,
}

impl ResourceField {
    fn field(self) -> &'static str {
        match self {
            Self::Requests => "requests",
            Self::Limits => "limits",
        }
    }
}

#[must_use]
pub(super) fn pod_requests(pod: &Value, mode: TotalMode) -> ResourceList {
    let mut sum = total(pod, ResourceField::Requests, mode);
    if mode != TotalMode::SpecOnly {
        sum.add(&ResourceList::at(pod, &["spec", "overhead"]));
    }
    sum
}

#[must_use]
pub(super) fn pod_limits(pod: &Value, mode: TotalMode) -> ResourceList {
    let mut sum = total(pod, ResourceField::Limits, mode);
    if mode != TotalMode::SpecOnly {
        let limited = |name: &str| sum.get(name).is_some_and(|limit| !limit.is_zero());
        let overhead = ResourceList::at(pod, &["spec", "overhead"]).filter(limited);
        sum.add(&overhead);
    }
    sum
}

/// Returns true for resources that can be set at pod level.
pub(super) fn is_pod_level(name: &str) -> bool {
    matches!(name, "cpu" | "memory") || name.starts_with("hugepages-")
}

/// Returns true if the pod has pod-level requests or limits.
pub(super) fn has_pod_level(pod: &Value) -> bool {
    let list_of = |field| ResourceList::at(pod, &["spec", "resources", field]);
    list_of("requests").names().any(is_pod_level) || list_of("limits").names().any(is_pod_level)
}

fn total(pod: &Value, kind: ResourceField, mode: TotalMode) -> ResourceList {
    let statuses = match mode {
        TotalMode::SpecOnly | TotalMode::WithOverhead => HashMap::new(),
        TotalMode::Effective => statuses(pod),
    };
    let infeasible = list(pod, &["status", "conditions"]).any(|condition| {
        condition.str_at(&["type"]) == "PodResizePending" && condition.str_at(&["reason"]) == "Infeasible"
    });
    let amounts = |container: &Value| {
        let status = statuses.get(container.str_at(&["name"])).copied();
        effective(container, status.filter(|status| status.get("resources").is_some()), kind, infeasible)
    };
    let mut sum = ResourceList::default();
    for container in list(pod, &["spec", "containers"]) {
        sum.add(&amounts(container));
    }
    let mut restartable = ResourceList::default();
    let mut init = ResourceList::default();
    for container in list(pod, &["spec", "initContainers"]) {
        if container.str_at(&["restartPolicy"]) == "Always" {
            let resources = amounts(container);
            sum.add(&resources);
            restartable.add(&resources);
        } else {
            let mut resources = ResourceList::at(container, &["resources", kind.field()]);
            resources.add_existing(&restartable);
            init.max_with(&resources);
        }
    }
    // Sidecars only accumulate, so their peak is already part of the sum.
    sum.max_with(&init);
    // LimitRanger ignores pod-level huge pages.
    let counts = |name: &str| is_pod_level(name) && (mode != TotalMode::SpecOnly || !name.starts_with("hugepages-"));
    for (name, amount) in ResourceList::at(pod, &["spec", "resources", kind.field()]).filter(counts).iter() {
        sum.set(name, *amount);
    }
    sum
}

fn statuses(pod: &Value) -> HashMap<&str, &Value> {
    let fields = ["containerStatuses", "initContainerStatuses"];
    fields
        .into_iter()
        .flat_map(|field| list(pod, &["status", field]))
        .map(|item| (item.str_at(&["name"]), item))
        .collect()
}

/// Source: `determineEffectiveRequests`, `determineEffectiveLimits`.
fn effective(container: &Value, status: Option<&Value>, kind: ResourceField, infeasible: bool) -> ResourceList {
    let desired = ResourceList::at(container, &["resources", kind.field()]);
    let Some(status) = status else { return desired };
    let mut amounts = if infeasible { ResourceList::default() } else { desired };
    amounts.max_with(&ResourceList::at(status, &["resources", kind.field()]));
    if matches!(kind, ResourceField::Requests) {
        amounts.max_with(&ResourceList::at(status, &["allocatedResources"]));
    }
    amounts
}

#[cfg(test)]
mod tests {
    use super::*;
    use coracle_json::json;

    #[test]
    fn counts_init_containers_sidecars_and_overhead() {
        let pod = json!({"spec": {
            "containers": [{"name": "a", "resources": {"requests": {"cpu": "100m"}, "limits": {"cpu": "1"}}}, {"name": "b"}],
            "initContainers": [
                {"name": "s", "restartPolicy": "Always", "resources": {"requests": {"cpu": "50m"}}},
                {"name": "i", "resources": {"requests": {"cpu": "300m", "memory": "1Gi"}}}],
            "overhead": {"cpu": "10m", "memory": "1Mi"}}});
        assert_eq!(pod_requests(&pod, TotalMode::SpecOnly).pretty_print(), "cpu=350m,memory=1Gi");
        assert_eq!(pod_requests(&pod, TotalMode::Effective).pretty_print(), "cpu=360m,memory=1025Mi");
        assert_eq!(pod_limits(&pod, TotalMode::Effective).pretty_print(), "cpu=1010m");
    }

    #[test]
    fn resize_counts_the_maximum_of_spec_and_status() {
        let pod = json!({"spec": {"containers": [{"name": "a", "resources": {"requests": {"cpu": "1"}}}]},
            "status": {"containerStatuses": [{"name": "a", "resources": {"requests": {"cpu": "2"}}, "allocatedResources": {"cpu": "3"}}]}});
        assert_eq!(pod_requests(&pod, TotalMode::Effective).pretty_print(), "cpu=3");
        assert_eq!(pod_requests(&pod, TotalMode::SpecOnly).pretty_print(), "cpu=1");
    }
}
