//! Gives the containers of a pod that has ended a terminated state, also those that never ran. Source: the status
//! manager's `TerminatePod`.

use k8s_openapi::api::core::v1::{ContainerState, ContainerStateTerminated, ContainerStatus, PodStatus};

use crate::{View, conditions, is_sidecar, is_terminal};

/// Returns the state of a container whose end the runtime has no record of.
pub(crate) fn unknown_end() -> ContainerState {
    let end = ContainerStateTerminated {
        reason: Some("ContainerStatusUnknown".to_owned()),
        message: Some("The container could not be located when the pod was terminated".to_owned()),
        exit_code: 137,
        ..ContainerStateTerminated::default()
    };
    ContainerState { terminated: Some(end), ..ContainerState::default() }
}

/// Marks the containers whose turn had come as failed. Those behind an init container that did not finish keep waiting.
pub(crate) fn mark_unfinished(view: &View<'_>, old: &PodStatus, status: &mut PodStatus) {
    let init = status.init_container_statuses.as_deref_mut().unwrap_or_default();
    let regular = status.container_statuses.as_deref_mut().unwrap_or_default();

    let is_initialized = regular.iter().any(has_run) || has_passed_init(view, old, init);
    let reached = init.iter().rposition(has_run).unwrap_or(0) + 1;
    let due = init.iter_mut().take(reached).chain(regular.iter_mut().filter(|_| is_initialized));
    for container in due.filter(|container| end_of(&container.state).is_none()) {
        container.state = Some(unknown_end());
    }
}

/// Returns whether the init containers were through before the pod was stopped.
fn has_passed_init(view: &View<'_>, old: &PodStatus, init: &[ContainerStatus]) -> bool {
    let Some((last, status)) = view.init_containers().last().zip(init.last()) else { return true };
    if is_sidecar(last) {
        return conditions::is_initialized(old);
    }

    // A status that has a result was decided by a kubelet that still knew what it had stopped.
    let was_stopped = view.runtime.latest(&last.name).is_some_and(|run| view.records.run(run).is_stopping);
    !was_stopped && !is_terminal(old) && end_of(&status.state).is_some_and(|end| end.exit_code == 0)
}

fn end_of(state: &Option<ContainerState>) -> Option<&ContainerStateTerminated> {
    state.as_ref()?.terminated.as_ref()
}

fn has_run(container: &ContainerStatus) -> bool {
    container.state.as_ref().is_some_and(|state| state.waiting.is_none()) || end_of(&container.last_state).is_some()
}
