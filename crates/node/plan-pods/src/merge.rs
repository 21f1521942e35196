//! Decides what a computed status may change of an earlier one. These rules come after all others.
//!
//! A result is final, and what other components write stays theirs. Source: kubelet `mergePodStatus`.

use k8s_openapi::api::core::v1::{ContainerStatus, Pod, PodCondition, PodSpec, PodStatus};

use crate::admission::is_static;
use crate::conditions::{
    CONTAINERS_READY, DISRUPTION_TARGET, READY, could_restart_all, find, is_owned, own_disruption,
};
use crate::container_status::by_name;
use crate::should_restart;

/// Returns whether a status has the phase `Succeeded` or `Failed`.
#[must_use]
pub fn is_terminal(status: &PodStatus) -> bool {
    matches!(status.phase.as_deref(), Some("Succeeded" | "Failed"))
}

/// Returns the status to write in place of `stored`, or `None` if `computed` is older than the stored result.
/// `is_deleting` goes with `stored`, which may be newer than `pod`.
#[must_use]
pub fn merged_status(pod: &Pod, stored: &PodStatus, is_deleting: bool, computed: &PodStatus) -> Option<PodStatus> {
    let mut new = computed.clone();
    keep_foreign(stored, &mut new);
    if let Some(spec) = &pod.spec {
        keep_completed(spec, stored, &mut new);
    }
    if is_deleting {
        keep_unready(stored, &mut new);
    }

    // A static pod starts again with its manifest.
    if is_static(pod) {
        return Some(new);
    }
    if is_terminal(stored) && !is_terminal(computed) {
        return None;
    }
    keep_result(stored, &mut new);
    Some(new)
}

/// If the pod had ended in `earlier`, gives `new` its phase with the reason, and the ends of its containers.
pub(crate) fn keep_result(earlier: &PodStatus, new: &mut PodStatus) {
    if !is_terminal(earlier) {
        return;
    }

    new.phase.clone_from(&earlier.phase);
    new.reason.clone_from(&earlier.reason);
    new.message.clone_from(&earlier.message);
    replace_containers(earlier, new, |before, _| exit_code(before).is_some());
}

/// Keeps the fields and conditions that have another writer, and those that are set only once.
fn keep_foreign(stored: &PodStatus, new: &mut PodStatus) {
    new.nominated_node_name.clone_from(&stored.nominated_node_name);
    new.resource_claim_statuses.clone_from(&stored.resource_claim_statuses);
    new.extended_resource_claim_status.clone_from(&stored.extended_resource_claim_status);
    new.node_allocatable_resource_claim_statuses.clone_from(&stored.node_allocatable_resource_claim_statuses);
    new.qos_class = stored.qos_class.clone().or(new.qos_class.take());
    new.start_time = stored.start_time.clone().or(new.start_time.take());
    if new.phase == stored.phase && new.reason.is_none() && new.message.is_none() {
        new.reason.clone_from(&stored.reason);
        new.message.clone_from(&stored.message);
    }

    // The kubelet only ever sets `DisruptionTarget`, and the first cause stays.
    let is_target = is_true(stored, DISRUPTION_TARGET);
    let target = if is_target || is_terminal(stored) { None } else { own_disruption(new).cloned() };
    let is_foreign = |kind: &str| !is_owned(kind) && (kind != DISRUPTION_TARGET || target.is_none());

    let foreign = stored.conditions.iter().flatten().filter(|condition| is_foreign(&condition.type_)).cloned();
    let own = new.conditions.take().into_iter().flatten().filter(|condition| is_owned(&condition.type_));
    let all: Vec<PodCondition> = foreign.chain(own).chain(target.clone()).collect();
    new.conditions = (!all.is_empty()).then_some(all);
}

/// The API refuses a status in which a container runs again against its restart policy, as init containers do in a new
/// sandbox. Such a container shows its last end until it has another. Source: `ValidateContainerStateTransition`.
fn keep_completed(spec: &PodSpec, stored: &PodStatus, new: &mut PodStatus) {
    let restarts_all = could_restart_all(spec);
    let may_restart = |name: &str, code: i32| {
        let mut containers = spec.init_containers.iter().flatten().chain(&spec.containers);
        let container = containers.find(|container| container.name == name);
        container.is_some_and(|it| restarts_all || should_restart(it, spec.restart_policy.as_deref(), code))
    };
    replace_containers(stored, new, |before, now| {
        exit_code(now).is_none() && exit_code(before).is_some_and(|code| !may_restart(&before.name, code))
    });
}

/// A pod that is being deleted can stay ready, but does not become ready, which would add it to its Services.
fn keep_unready(stored: &PodStatus, new: &mut PodStatus) {
    let earlier = by_name(containers(stored));
    for status in containers_mut(new).filter(|status| exit_code(status).is_none()) {
        status.ready &= earlier.get(status.name.as_str()).is_some_and(|before| before.ready);
    }

    for condition in new.conditions.iter_mut().flatten().filter(|condition| condition.status == "True") {
        if ![READY, CONTAINERS_READY].contains(&condition.type_.as_str()) || is_true(stored, &condition.type_) {
            continue;
        }
        match find(stored.conditions.as_deref(), &condition.type_) {
            Some(before) => condition.clone_from(before),
            None => "False".clone_into(&mut condition.status),
        }
    }
}

/// Gives each container its earlier status if `is_kept` says so of that and of the new one.
fn replace_containers(
    earlier: &PodStatus,
    new: &mut PodStatus,
    is_kept: impl Fn(&ContainerStatus, &ContainerStatus) -> bool,
) {
    let earlier = by_name(containers(earlier));
    for status in containers_mut(new) {
        if let Some(before) = earlier.get(status.name.as_str()).filter(|before| is_kept(before, status)) {
            status.clone_from(before);
        }
    }
}

fn containers(status: &PodStatus) -> impl Iterator<Item = &ContainerStatus> {
    let lists = [&status.init_container_statuses, &status.container_statuses, &status.ephemeral_container_statuses];
    lists.into_iter().flatten().flatten()
}

fn containers_mut(status: &mut PodStatus) -> impl Iterator<Item = &mut ContainerStatus> {
    let PodStatus { init_container_statuses, container_statuses, ephemeral_container_statuses, .. } = status;
    [init_container_statuses, container_statuses, ephemeral_container_statuses].into_iter().flatten().flatten()
}

fn exit_code(status: &ContainerStatus) -> Option<i32> {
    status.state.as_ref()?.terminated.as_ref().map(|end| end.exit_code)
}

fn is_true(status: &PodStatus, kind: &str) -> bool {
    find(status.conditions.as_deref(), kind).is_some_and(|condition| condition.status == "True")
}

#[cfg(test)]
mod tests {
    use coracle_api_types::Object as _;
    use coracle_json::{Value, json};

    use super::*;

    fn merged(pod: Value, stored: Value, computed: Value) -> Value {
        let status = |value| coracle_json::from_value::<PodStatus>(value).expect("a status");
        json!(merged_status(&Pod::from_value(&pod).expect("a pod"), &status(stored), false, &status(computed)))
    }

    #[test]
    fn the_kubelet_sets_the_disruption_condition_only_for_its_own_cause() {
        let target = |status: &str, reason: &str| json!({"conditions": [{"type": "DisruptionTarget", "status": status, "reason": reason}]});
        let own = target("True", "TerminationByKubelet");
        let preempted = target("True", "PreemptionByScheduler");
        let reset = target("False", "");
        for (stored, computed, expected) in [
            (&reset, &preempted, &reset),
            (&preempted, &reset, &preempted),
            (&preempted, &json!({}), &preempted),
            (&preempted, &own, &preempted),
            (&reset, &own, &own),
        ] {
            assert_eq!(merged(json!({}), stored.clone(), computed.clone()), *expected, "{computed} over {stored}");
        }
    }

    #[test]
    fn a_stored_result_stays() {
        let stored = json!({"phase": "Succeeded"});
        assert_eq!(merged(json!({}), stored.clone(), json!({"phase": "Failed", "reason": "Evicted"})), stored);
        assert_eq!(merged(json!({}), stored, json!({"phase": "Running"})), Value::Null);
    }

    #[test]
    fn an_init_container_that_runs_again_shows_its_end_if_the_api_demands_that() {
        let init = |state: Value| json!({"initContainerStatuses": [{"name": "init", "state": state}]});
        for (policy, expected) in [("OnFailure", "terminated"), ("Always", "running")] {
            let pod = json!({"spec": {"restartPolicy": policy, "initContainers": [{"name": "init"}]}});
            let status = merged(pod, init(json!({"terminated": {"exitCode": 0}})), init(json!({"running": {}})));
            assert!(status["initContainerStatuses"][0]["state"][expected].is_object(), "{policy}: {status}");
        }
    }
}
