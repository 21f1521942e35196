//! Total requests and limits of a pod. Source: `k8s.io/component-helpers/resource`.

use std::collections::HashMap;

use coracle_api_meta::Value;
use coracle_api_meta::object::ObjectExt;

use super::{Amounts, list};

/// What a pod's total includes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum PodAmounts {
    /// The spec without overhead, as LimitRanger checks it.
    SpecOnly,
    /// The spec with overhead, as a resize requests it from the node.
    Asked,
    /// With overhead, and with the resources in the status while a resize is in progress.
    Effective,
}

#[derive(Clone, Copy)]
enum Side {
    Requests,
    Limits,
}

impl Side {
    fn field(self) -> &'static str {
        match self {
            Self::Requests => "requests",
            Self::Limits => "limits",
        }
    }
}

#[must_use]
pub(super) fn pod_requests(pod: &Value, how: PodAmounts) -> Amounts {
    let mut sum = total(pod, Side::Requests, how);
    if how != PodAmounts::SpecOnly {
        sum.add(&Amounts::at(pod, &["spec", "overhead"]));
    }
    sum
}

#[must_use]
pub(super) fn pod_limits(pod: &Value, how: PodAmounts) -> Amounts {
    let mut sum = total(pod, Side::Limits, how);
    if how != PodAmounts::SpecOnly {
        let limited = |name: &str| sum.get(name).is_some_and(|limit| !limit.is_zero());
        let overhead = Amounts::at(pod, &["spec", "overhead"]).only(limited);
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
    let side = |field| Amounts::at(pod, &["spec", "resources", field]);
    side("requests").names().any(is_pod_level) || side("limits").names().any(is_pod_level)
}

fn total(pod: &Value, side: Side, how: PodAmounts) -> Amounts {
    let statuses = match how {
        PodAmounts::SpecOnly | PodAmounts::Asked => HashMap::new(),
        PodAmounts::Effective => statuses(pod),
    };
    let infeasible = list(pod, &["status", "conditions"]).any(|condition| {
        condition.str_at(&["type"]) == "PodResizePending" && condition.str_at(&["reason"]) == "Infeasible"
    });
    let amounts = |container: &Value| {
        let status = statuses.get(container.str_at(&["name"])).copied();
        effective(container, status.filter(|status| status.get("resources").is_some()), side, infeasible)
    };
    let mut sum = Amounts::default();
    for container in list(pod, &["spec", "containers"]) {
        sum.add(&amounts(container));
    }
    let (mut restartable, mut init) = (Amounts::default(), Amounts::default());
    for container in list(pod, &["spec", "initContainers"]) {
        if container.str_at(&["restartPolicy"]) == "Always" {
            let own = amounts(container);
            sum.add(&own);
            restartable.add(&own);
        } else {
            let mut own = Amounts::at(container, &["resources", side.field()]);
            own.add_to_known(&restartable);
            init.raise(&own);
        }
    }
    // Sidecars only accumulate, so their peak is already part of the sum.
    sum.raise(&init);
    // LimitRanger ignores pod-level huge pages.
    let counts = |name: &str| is_pod_level(name) && (how != PodAmounts::SpecOnly || !name.starts_with("hugepages-"));
    for (name, amount) in Amounts::at(pod, &["spec", "resources", side.field()]).only(counts).iter() {
        sum.set(name, *amount);
    }
    sum
}

fn statuses(pod: &Value) -> HashMap<&str, &Value> {
    let fields = ["containerStatuses", "initContainerStatuses"];
    fields.into_iter().flat_map(|field| list(pod, &["status", field])).map(|one| (one.str_at(&["name"]), one)).collect()
}

/// Source: `determineEffectiveRequests`, `determineEffectiveLimits`.
fn effective(container: &Value, status: Option<&Value>, side: Side, infeasible: bool) -> Amounts {
    let wanted = Amounts::at(container, &["resources", side.field()]);
    let Some(status) = status else { return wanted };
    let mut amounts = if infeasible { Amounts::default() } else { wanted };
    amounts.raise(&Amounts::at(status, &["resources", side.field()]));
    if matches!(side, Side::Requests) {
        amounts.raise(&Amounts::at(status, &["allocatedResources"]));
    }
    amounts
}

#[cfg(test)]
mod tests {
    use super::*;
    use coracle_json::json;

    #[test]
    fn init_containers_sidecars_and_overhead_count() {
        let pod = json!({"spec": {
            "containers": [{"name": "a", "resources": {"requests": {"cpu": "100m"}, "limits": {"cpu": "1"}}}, {"name": "b"}],
            "initContainers": [
                {"name": "s", "restartPolicy": "Always", "resources": {"requests": {"cpu": "50m"}}},
                {"name": "i", "resources": {"requests": {"cpu": "300m", "memory": "1Gi"}}}],
            "overhead": {"cpu": "10m", "memory": "1Mi"}}});
        assert_eq!(pod_requests(&pod, PodAmounts::SpecOnly).shown(), "cpu=350m,memory=1Gi");
        assert_eq!(pod_requests(&pod, PodAmounts::Effective).shown(), "cpu=360m,memory=1025Mi");
        assert_eq!(pod_limits(&pod, PodAmounts::Effective).shown(), "cpu=1010m");
    }

    #[test]
    fn a_resize_counts_the_larger_of_both() {
        let pod = json!({"spec": {"containers": [{"name": "a", "resources": {"requests": {"cpu": "1"}}}]},
            "status": {"containerStatuses": [{"name": "a", "resources": {"requests": {"cpu": "2"}}, "allocatedResources": {"cpu": "3"}}]}});
        assert_eq!(pod_requests(&pod, PodAmounts::Effective).shown(), "cpu=3");
        assert_eq!(pod_requests(&pod, PodAmounts::SpecOnly).shown(), "cpu=1");
    }
}
