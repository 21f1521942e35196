//! Plans init containers and sidecars in order.

use coracle_cri::{ContainerState, ContainerStatus};
use k8s_openapi::api::core::v1::Container;

use crate::plan::{ContainerKind, Outlook, Plan, kill_unknown, may_run_again, plan_container, plan_update, start_of};
use crate::{View, is_sidecar};

/// How the state of one init container affects those after it.
enum Progress {
    /// The next one may start.
    Done,
    /// The next one must wait.
    Busy,
    /// The pod has failed.
    Failed,
}

/// Plans the init containers. Returns whether the pod is initialized, so that its regular containers may start.
///
/// Iterates backwards: the last init container in the runtime shows the pod's progress, since earlier ones may have
/// been garbage collected. Source: kubelet `computeInitContainerActions`.
pub(crate) fn plan_init(view: &View<'_>, plan: &mut Plan) -> bool {
    let all = view.init_containers();
    if all.is_empty() {
        return true;
    }
    let mut initialized = has_initialized(view);
    let mut past = initialized;
    // Indexes of the sidecars and the next init container to start.
    let mut starts = Vec::new();
    for (index, container) in all.iter().enumerate().rev() {
        let Some(status) = view.runtime.latest(&container.name) else {
            if past && is_sidecar(container) {
                starts.push(index);
            }
            continue;
        };
        if past && !is_sidecar(container) {
            continue;
        }
        match step(view, plan, container, status, index, &mut starts) {
            Progress::Failed => {
                plan.kill_pod = true;
                plan.start.clear();
                return false;
            }
            Progress::Done if index + 1 == all.len() => initialized = true,
            Progress::Done if !past => starts.push(index + 1),
            Progress::Done | Progress::Busy => {}
        }
        past = true;
    }
    if !past {
        starts.push(0);
    }
    starts.sort();
    starts.dedup();
    let starts = starts.iter().filter_map(|&index| all.get(index));
    plan.start.extend(starts.map(|container| start_of(view, ContainerKind::Init, container)));
    initialized
}

/// Returns whether a regular container was created in the current sandbox, which means that initialization is complete.
fn has_initialized(view: &View<'_>) -> bool {
    let Some(sandbox) = view.runtime.sandboxes.first() else { return false };
    let regular = |name: &str| view.containers().iter().any(|container| container.name == name);
    view.runtime.in_sandbox(&sandbox.id).any(|status| regular(&status.metadata.name))
}

fn step(
    view: &View<'_>,
    plan: &mut Plan,
    container: &Container,
    status: &ContainerStatus,
    index: usize,
    starts: &mut Vec<usize>,
) -> Progress {
    if is_sidecar(container) {
        if plan_container(view, plan, ContainerKind::Init, container) == Outlook::Starts {
            starts.push(index);
        }
        let has_started = status.state == ContainerState::Running && view.records.run(status).has_started(container);
        return if has_started { Progress::Done } else { Progress::Busy };
    }

    match status.state {
        ContainerState::Created => starts.push(index),
        ContainerState::Running => plan_update(view, plan, container, status),
        ContainerState::Exited if status.exit_code == 0 && status.reason != "OOMKilled" => return Progress::Done,
        ContainerState::Exited if may_run_again(view, container, status.exit_code) => starts.push(index),
        ContainerState::Unknown if view.may_restart(container) => {
            kill_unknown(view, plan, ContainerKind::Init, container);
            starts.push(index);
        }
        ContainerState::Exited | ContainerState::Unknown => return Progress::Failed,
    }
    Progress::Busy
}
