//! Finds the signs that the node may be unable to start pods.

use coracle_api_types::Object as _;
use coracle_host::cgroup::Cgroups;
use coracle_plan_pods::qos::QosClass;
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::{ContainerState, ContainerStatus, PodStatus};

use crate::{CgroupTree, Pods};

/// A pod usually starts sooner.
const START_TIME: SignedDuration = SignedDuration::from_secs(10);
/// A pod needs these for its sandbox, its container and one child.
const PIDS_MIN: u64 = 3;

impl Pods {
    /// Returns a pod whose container is overdue or could not be started, as `NAMESPACE/NAME`. The pod may be the cause.
    #[must_use]
    pub fn not_starting(&self) -> Option<String> {
        let now = Timestamp::now();
        let snapshots = self.0.workers.snapshots();
        let late = snapshots.values().find(|it| it.status.as_deref().is_some_and(|status| is_late(status, now)))?;
        late.pod.as_ref().map(|pod| format!("{}/{}", pod.namespace(), pod.name()))
    }

    /// Returns the limit on the processes of all pods together, if it leaves no room for a new pod. Blocks.
    #[must_use]
    pub fn exhausted_pid_limit(&self) -> Option<u64> {
        let groups = Cgroups::discover().ok()?;
        let group = groups.group(&CgroupTree::of(&self.0.config).class_path(QosClass::Guaranteed)).ok()?;
        let limit = u64::try_from(group.limits().pids).ok()?;
        (limit > 0 && group.usage().pids + PIDS_MIN > limit).then_some(limit)
    }
}

fn is_late(status: &PodStatus, now: Timestamp) -> bool {
    let is_due = status.start_time.as_ref().is_some_and(|time| now.duration_since(time.0).abs() >= START_TIME);
    let mut containers = [&status.init_container_statuses, &status.container_statuses].into_iter().flatten().flatten();
    is_due && containers.any(has_not_started)
}

/// A container that crashes has started.
fn has_not_started(container: &ContainerStatus) -> bool {
    let is_start_error = |state: &ContainerState| {
        state.terminated.as_ref().is_some_and(|ended| ended.reason.as_deref() == Some("StartError"))
    };
    let Some(state) = &container.state else { return false };
    match state.waiting.as_ref().map(|waiting| waiting.reason.as_deref()) {
        Some(Some("CrashLoopBackOff")) => container.last_state.as_ref().is_some_and(is_start_error),
        Some(_) => true,
        None => is_start_error(state),
    }
}

#[cfg(test)]
mod tests {
    use coracle_json::json;

    use super::*;

    #[test]
    fn a_pod_is_late_if_a_container_has_not_started() {
        let waiting = |reason: &str| json!({"waiting": {"reason": reason}});
        let ended = |reason: &str| json!({"terminated": {"reason": reason, "exitCode": 1}});
        for (state, last, age, expected) in [
            (waiting("ContainerCreating"), json!({}), 9, false),
            (waiting("ContainerCreating"), json!({}), 10, true),
            (waiting("CrashLoopBackOff"), ended("Error"), 10, false),
            (waiting("CrashLoopBackOff"), ended("StartError"), 10, true),
            (ended("StartError"), json!({}), 10, true),
            (json!({"running": {}}), ended("StartError"), 10, false),
        ] {
            let status = json!({"startTime": "1970-01-01T00:00:00Z", "containerStatuses": [{"state": state, "lastState": last}]});
            let parsed = coracle_json::from_str(&status.to_string()).expect("a status");
            assert_eq!(is_late(&parsed, Timestamp::from_second(age).expect("a time")), expected, "{status}");
        }
    }
}
