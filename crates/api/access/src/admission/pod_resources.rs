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
    let mut sum = match mode {
        TotalMode::SpecOnly | TotalMode::WithOverhead => peak(pod, &|container| desired(container, kind)),
        TotalMode::Effective => effective(pod, kind),
    };
    // LimitRanger ignores pod-level huge pages.
    let counts = |name: &str| is_pod_level(name) && (mode != TotalMode::SpecOnly || !name.starts_with("hugepages-"));
    for (name, amount) in ResourceList::at(pod, &["spec", "resources", kind.field()]).filter(counts).iter() {
        sum.set(name, *amount);
    }
    sum
}

fn desired(container: &Value, kind: ResourceField) -> ResourceList {
    ResourceList::at(container, &["resources", kind.field()])
}

/// Returns what the containers need at their peak.
fn peak(pod: &Value, amounts: &dyn Fn(&Value) -> ResourceList) -> ResourceList {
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
            let mut resources = amounts(container);
            resources.add_existing(&restartable);
            init.max_with(&resources);
        }
    }
    // Sidecars only accumulate, so their peak is already part of the sum.
    sum.max_with(&init);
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

/// Returns the largest of the totals in the spec and in the status. They are not compared for each container, which would
/// count twice what one container gives to another. Source: `AggregateContainerRequests`, `AggregateContainerLimits`.
fn effective(pod: &Value, kind: ResourceField) -> ResourceList {
    let statuses = statuses(pod);
    let desired = |container: &Value| desired(container, kind);
    if statuses.is_empty() {
        return peak(pod, &desired);
    }

    let infeasible = list(pod, &["status", "conditions"]).any(|condition| {
        condition.str_at(&["type"]) == "PodResizePending" && condition.str_at(&["reason"]) == "Infeasible"
    });
    let mut sum = if infeasible { ResourceList::default() } else { peak(pod, &desired) };
    // Each total takes the first of its paths that a container's status has.
    let totals: &[&[&[&str]]] = match kind {
        ResourceField::Requests => {
            &[&[&["allocatedResources"]], &[&["resources", "requests"], &["allocatedResources"]]]
        }
        ResourceField::Limits => &[&[&["resources", "limits"]]],
    };
    for paths in totals {
        let reported = |container: &Value| {
            let status = statuses.get(container.str_at(&["name"])).copied().unwrap_or(&Value::Null);
            match paths.iter().find(|path| status.at(path).is_some_and(Value::is_object)) {
                Some(path) => ResourceList::at(status, path),
                None if infeasible => ResourceList::default(),
                None => desired(container),
            }
        };
        sum.max_with(&peak(pod, &reported));
    }
    sum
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

    #[test]
    fn cpu_that_one_container_gives_to_another_counts_once() {
        let with = |name: &str, cpu: &str| json!({"name": name, "resources": {"requests": {"cpu": cpu}, "limits": {"cpu": cpu}}});
        let pod = json!({"spec": {"containers": [with("a", "3"), with("b", "1")]},
            "status": {"containerStatuses": [with("a", "1"), with("b", "3")]}});
        assert_eq!(pod_requests(&pod, TotalMode::Effective).pretty_print(), "cpu=4");
        assert_eq!(pod_limits(&pod, TotalMode::Effective).pretty_print(), "cpu=4");
    }
}
