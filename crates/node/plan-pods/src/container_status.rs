//! Computes the API statuses of a pod's containers.

use std::collections::BTreeMap;

use coracle_cri::{ContainerState as State, ContainerStatus as RuntimeStatus};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{
    Container, ContainerState, ContainerStateRunning, ContainerStateTerminated, ContainerStateWaiting, ContainerStatus,
    ContainerUser, LinuxContainerUser, ResourceRequirements, VolumeMountStatus,
};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity as ApiQuantity;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;

use crate::resources::{MILLI_CPU_LIMIT_MIN, cpu_shares, is_same_memory, quantity};
use crate::{ContainerKind, View, is_sidecar};

/// The waiting and termination reason of a container that was removed by a `RestartAllContainers` rule.
pub(crate) const RESTARTING_ALL: &str = "RestartingAllContainers";
const CREATING: &str = "ContainerCreating";
const INITIALIZING: &str = "PodInitializing";

/// Returns whether a container that waits for this reason has not failed to start.
pub(crate) fn is_plain_wait(reason: &str) -> bool {
    [CREATING, INITIALIZING, RESTARTING_ALL].contains(&reason)
}

/// Where a pod is in its lifecycle, as far as container statuses depend on it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Lifecycle {
    Active,
    /// A `RestartAllContainers` rule is removing the pod's containers.
    RestartingAll,
    /// No container will be started again.
    Terminal,
}

/// Statuses by the name of their container.
pub(crate) type ByName<'a> = BTreeMap<&'a str, &'a ContainerStatus>;

pub(crate) fn by_name<'a>(statuses: impl Iterator<Item = &'a ContainerStatus>) -> ByName<'a> {
    statuses.map(|status| (status.name.as_str(), status)).collect()
}

/// Returns the statuses of one list of containers: init containers in spec order, others by name.
pub(crate) fn statuses(
    view: &View<'_>,
    containers: &[Container],
    old: &[ContainerStatus],
    kind: ContainerKind,
    lifecycle: Lifecycle,
) -> Vec<ContainerStatus> {
    let old = by_name(old.iter());
    let each = containers.iter().map(|container| {
        let old = old.get(container.name.as_str()).copied();
        let removed = lifecycle == Lifecycle::RestartingAll
            && kind != ContainerKind::Ephemeral
            && view.runtime.latest(&container.name).is_none();
        let mut status = match old.filter(|_| removed).and_then(removed_for_restart) {
            Some(status) => status,
            None => container_status(view, container, old, kind, lifecycle == Lifecycle::Terminal),
        };
        set_started_and_ready(view, container, kind, &mut status);
        status
    });
    let mut all: Vec<ContainerStatus> = each.collect();
    if kind != ContainerKind::Init {
        all.sort_by(|a, b| a.name.cmp(&b.name));
    }
    all
}

fn container_status(
    view: &View<'_>,
    container: &Container,
    old: Option<&ContainerStatus>,
    kind: ContainerKind,
    terminal: bool,
) -> ContainerStatus {
    let mut runs = view.runtime.runs(&container.name);
    let mut status = match runs.next() {
        Some(latest) => from_runtime(view, container, latest, old),
        None => without_runtime(view, container, old, kind),
    };
    if let Some(previous) = runs.next() {
        status.last_state =
            Some(ContainerState { terminated: terminated_state(view, previous), ..ContainerState::default() })
                .filter(|state| state.terminated.is_some());
    } else if status.last_state.is_none() {
        status.last_state = inherited_last_state(&status, old);
    }
    // A container that never ran keeps the reason for that, also after the pod has ended.
    if (terminal || kind == ContainerKind::Ephemeral) && status.container_id.is_some() {
        return status;
    }
    let latest = view.runtime.latest(&container.name);
    let finished_init = kind == ContainerKind::Init
        && !is_sidecar(container)
        && (latest.is_some_and(|latest| latest.state == State::Exited && latest.exit_code == 0)
            || (latest.is_none() && view.any_regular_created()));
    if !finished_init
        && view.wants_start(container)
        && let Some(waiting) = view.records.waiting(&container.name)
    {
        set_waiting(&mut status, &waiting.reason, &waiting.message);
    }
    status
}

/// Returns the status of a container that a `RestartAllContainers` rule has just removed, or `None` if it was waiting.
/// Source: kubelet `convertToAPIContainerStatuses`.
fn removed_for_restart(old: &ContainerStatus) -> Option<ContainerStatus> {
    const MESSAGE: &str = "The container is removed because RestartAllContainers in place";
    old.state.as_ref().filter(|state| state.waiting.is_none())?;
    let terminated = ContainerStateTerminated {
        reason: Some(RESTARTING_ALL.to_owned()),
        message: Some(MESSAGE.to_owned()),
        exit_code: 137,
        // Upstream leaves this empty. With it, `logs --previous` finds the run.
        container_id: old.container_id.clone(),
        ..ContainerStateTerminated::default()
    };
    Some(ContainerStatus {
        name: old.name.clone(),
        image: old.image.clone(),
        volume_mounts: old.volume_mounts.clone(),
        restart_count: old.restart_count.saturating_add(1),
        state: Some(waiting(RESTARTING_ALL, MESSAGE)),
        last_state: Some(ContainerState { terminated: Some(terminated), ..ContainerState::default() }),
        ..ContainerStatus::default()
    })
}

/// Carries over the previous termination from the old status, for when the runtime no longer has that container.
fn inherited_last_state(status: &ContainerStatus, old: Option<&ContainerStatus>) -> Option<ContainerState> {
    let old = old?;
    let end = |state: &Option<ContainerState>| state.as_ref().and_then(|state| state.terminated.clone());
    let terminated = match end(&old.state) {
        Some(terminated) if bare_id(old) != bare_id(status) => Some(terminated),
        _ => end(&old.last_state),
    };
    terminated.map(|terminated| ContainerState { terminated: Some(terminated), ..ContainerState::default() })
}

/// The prefix of an ID can change when the kubelet restarts.
fn bare_id(status: &ContainerStatus) -> Option<&str> {
    status.container_id.as_deref()?.rsplit("//").next()
}

fn set_waiting(status: &mut ContainerStatus, reason: &str, message: &str) {
    if let Some(state) = status.state.take()
        && state.terminated.is_some()
    {
        status.last_state = Some(state);
    }
    status.state = Some(waiting(reason, message));
}

fn waiting(reason: &str, message: &str) -> ContainerState {
    let text = |value: &str| Some(value.to_owned()).filter(|value| !value.is_empty());
    let waiting = ContainerStateWaiting { reason: text(reason), message: text(message) };
    ContainerState { waiting: Some(waiting), ..ContainerState::default() }
}

/// Returns the status of a container that is not in the runtime: not yet created, or already removed.
fn without_runtime(
    view: &View<'_>,
    container: &Container,
    old: Option<&ContainerStatus>,
    kind: ContainerKind,
) -> ContainerStatus {
    let reason = if view.init_containers().is_empty() { CREATING } else { INITIALIZING };
    let mut status = ContainerStatus {
        name: container.name.clone(),
        image: container.image.clone().unwrap_or_default(),
        state: Some(waiting(reason, "")),
        volume_mounts: volume_mounts(container),
        ..ContainerStatus::default()
    };
    let Some(old) = old else { return assume_init_completed(view, container, kind, status) };
    let old_state = old.state.clone().unwrap_or_default();
    if old_state.terminated.is_some() {
        return old.clone();
    }
    status.restart_count = old.restart_count;
    status.last_state.clone_from(&old.last_state);
    if old_state.running.is_some() {
        // It was running, and there is no record of how it terminated.
        let end = ContainerStateTerminated {
            reason: Some("ContainerStatusUnknown".to_owned()),
            message: Some(
                "The container could not be located when the pod was deleted.  The container used to be Running"
                    .to_owned(),
            ),
            exit_code: 137,
            container_id: old.container_id.clone(),
            ..ContainerStateTerminated::default()
        };
        status.last_state = Some(ContainerState { terminated: Some(end), ..ContainerState::default() });
        if !view.is_deleting() {
            status.restart_count += 1;
        }
    }
    assume_init_completed(view, container, kind, status)
}

/// Marks a missing init container as completed if regular containers exist, because it must have succeeded.
fn assume_init_completed(
    view: &View<'_>,
    container: &Container,
    kind: ContainerKind,
    mut status: ContainerStatus,
) -> ContainerStatus {
    if kind == ContainerKind::Init && !is_sidecar(container) && view.any_regular_created() {
        let end = ContainerStateTerminated {
            reason: Some("Completed".to_owned()),
            message: Some(
                "Unable to get init container status from container runtime and pod has been initialized, treat it as exited normally"
                    .to_owned(),
            ),
            ..ContainerStateTerminated::default()
        };
        status.state = Some(ContainerState { terminated: Some(end), ..ContainerState::default() });
    }
    status
}

fn from_runtime(
    view: &View<'_>,
    container: &Container,
    found: &RuntimeStatus,
    old: Option<&ContainerStatus>,
) -> ContainerStatus {
    let state = match found.state {
        State::Running => {
            let running = ContainerStateRunning { started_at: time(found.started_at) };
            ContainerState { running: Some(running), ..ContainerState::default() }
        }
        State::Created => waiting("", ""),
        State::Exited => ContainerState { terminated: terminated_state(view, found), ..ContainerState::default() },
        State::Unknown => unknown_state(old),
    };
    let attempt = i32::try_from(found.metadata.attempt).unwrap_or(i32::MAX);
    ContainerStatus {
        name: container.name.clone(),
        restart_count: attempt.max(old.map_or(0, |old| old.restart_count)),
        image: found.image.clone(),
        image_id: found.image_ref.clone(),
        container_id: Some(container_id(view, &found.id)),
        state: Some(state),
        volume_mounts: volume_mounts(container),
        resources: reported_resources(container, found),
        allocated_resources: container.resources.as_ref().and_then(|resources| resources.requests.clone()),
        user: found.user.as_ref().map(|user| ContainerUser {
            linux: Some(LinuxContainerUser {
                uid: user.uid,
                gid: user.gid,
                supplemental_groups: Some(user.supplemental_groups.clone()).filter(|groups| !groups.is_empty()),
            }),
        }),
        ..ContainerStatus::default()
    }
}

fn unknown_state(old: Option<&ContainerStatus>) -> ContainerState {
    let ran = old.and_then(|old| old.state.as_ref()).is_some_and(|state| state.running.is_some());
    if ran { crate::unfinished::unknown_end() } else { waiting("", "") }
}

fn container_id(view: &View<'_>, id: &str) -> String {
    format!("{}://{id}", view.node.runtime_name)
}

fn time(nanos: i64) -> Option<Time> {
    (nanos > 0).then(|| Timestamp::from_nanosecond(i128::from(nanos)).ok().map(Time)).flatten()
}

fn terminated_state(view: &View<'_>, found: &RuntimeStatus) -> Option<ContainerStateTerminated> {
    if !matches!(found.state, State::Exited | State::Unknown) {
        return None;
    }
    let text = |value: &str| Some(value.to_owned()).filter(|value| !value.is_empty());
    Some(ContainerStateTerminated {
        exit_code: found.exit_code,
        reason: text(&found.reason).or_else(|| text(if found.exit_code == 0 { "Completed" } else { "Error" })),
        message: text(&found.message),
        started_at: time(found.started_at),
        finished_at: time(found.finished_at),
        container_id: Some(container_id(view, &found.id)),
        signal: None,
    })
}

fn volume_mounts(container: &Container) -> Option<Vec<VolumeMountStatus>> {
    let each = container.volume_mounts.as_ref()?.iter().map(|mount| VolumeMountStatus {
        name: mount.name.clone(),
        mount_path: mount.mount_path.clone(),
        read_only: mount.read_only.filter(|read_only| *read_only),
        recursive_read_only: (mount.read_only == Some(true)).then(|| {
            let recursive = matches!(mount.recursive_read_only.as_deref(), Some("Enabled" | "IfPossible"));
            if recursive { "Enabled" } else { "Disabled" }.to_owned()
        }),
        volume_status: None,
    });
    Some(each.collect())
}

/// Returns the spec's resources, with the values that the cgroup enforces wherever they differ. Source: KEP-1287.
fn reported_resources(container: &Container, found: &RuntimeStatus) -> Option<ResourceRequirements> {
    let mut resources = container.resources.clone().unwrap_or_default();
    resources.claims = None;
    if found.state != State::Running {
        return Some(resources);
    }
    let actual = &found.resources;
    if let Some(limits) = &mut resources.limits {
        if actual.cpu_quota > 0 && actual.cpu_period > 0 {
            let milli = actual.cpu_quota.saturating_mul(1000) / i64::try_from(actual.cpu_period).unwrap_or(i64::MAX);
            let desired = quantity(Some(limits), "cpu").map_or(0, |quantity| quantity.milli_value());
            if limits.contains_key("cpu")
                && (milli > MILLI_CPU_LIMIT_MIN || desired > MILLI_CPU_LIMIT_MIN)
                && milli != desired
            {
                limits.insert("cpu".to_owned(), milli_quantity(milli));
            }
        }
        if actual.memory_limit > 0 && limits.contains_key("memory") {
            let desired = quantity(Some(limits), "memory").map_or(0, |quantity| quantity.value());
            if !is_same_memory(actual.memory_limit, desired) {
                limits.insert("memory".to_owned(), byte_quantity(actual.memory_limit));
            }
        }
    }
    if let Some(requests) = &mut resources.requests
        && let Some(desired) = quantity(Some(requests), "cpu").map(|quantity| quantity.milli_value())
        && actual.cpu_shares > 0
        && cpu_shares(desired) != actual.cpu_shares
    {
        let milli = i64::try_from(actual.cpu_shares.saturating_mul(1000).div_ceil(1024)).unwrap_or(0);
        requests.insert("cpu".to_owned(), milli_quantity(milli));
    }
    Some(resources)
}

fn milli_quantity(milli: i64) -> ApiQuantity {
    ApiQuantity(coracle_api_meta::Quantity::from_millis(milli).to_string())
}

fn byte_quantity(bytes: i64) -> ApiQuantity {
    use coracle_api_meta::quantity::{Format, Quantity};
    ApiQuantity(Quantity::from_units(bytes, Format::BinarySi).to_string())
}

/// Sets `started` and `ready` from probe results.
fn set_started_and_ready(view: &View<'_>, container: &Container, kind: ContainerKind, status: &mut ContainerStatus) {
    if kind == ContainerKind::Ephemeral {
        status.started = None;
        status.ready = false;
        return;
    }

    let run = view.runtime.running(&container.name).map(|running| view.records.run(running));
    status.started = Some(run.is_some_and(|run| run.has_started(container)));
    status.ready = if kind == ContainerKind::Init && !is_sidecar(container) {
        status.state.as_ref().and_then(|state| state.terminated.as_ref()).is_some_and(|end| end.exit_code == 0)
    } else {
        run.is_some_and(|run| run.is_ready(container))
    };
}
