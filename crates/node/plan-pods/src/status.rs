//! Computes the API status of a pod.

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Container, ContainerStatus, EphemeralContainer, HostIP, Pod, PodIP, PodStatus};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;

use crate::container_status::{Lifecycle, statuses};
use crate::merge::{is_terminal, keep_result};
use crate::unfinished::mark_unfinished;
use crate::{ContainerKind, View, conditions::conditions, phase::phase, qos::qos_class};

/// The reason of a pod that was terminated because its node shuts down. Such a pod can still succeed.
pub const SHUTDOWN_REASON: &str = "Terminated";
/// The message of such a pod.
pub const SHUTDOWN_MESSAGE: &str = "Pod was terminated in response to imminent node shutdown.";
/// The reason of a pod that made room for a critical one. It can succeed too.
const PREEMPTION_REASON: &str = "Preempting";
const PREEMPTION_MESSAGE: &str = "Pod was preempted by Kubelet to accommodate a critical pod.";
/// Shared equally by the termination messages of a pod. Source: kubelet `MaxPodTerminationMessageLogLength`.
const MESSAGES_BYTES_MAX: usize = 12 << 10;

/// Why the kubelet terminated a pod: eviction, an exceeded deadline or rejection at admission.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Ended {
    /// The pod's `status.reason`, such as `Evicted`.
    pub reason: String,
    /// The pod's `status.message`.
    pub message: String,
    /// Overrides the pod's termination grace period.
    pub grace_seconds: Option<i64>,
    /// The node initiated the termination, so the pod gets the `DisruptionTarget` condition (KEP-3329).
    pub disrupted: bool,
}

impl Ended {
    /// Returns the eviction, preemption or shutdown that a status reports as unfinished.
    pub(crate) fn reported_in(status: &PodStatus) -> Option<Self> {
        let target = crate::conditions::own_disruption(status).filter(|_| !is_terminal(status))?;

        // Releases up to 0.4.0 forgot the cause at a restart. A pod that they then ran again stays.
        let states = status.container_statuses.iter().flatten().filter_map(|each| each.state.as_ref());
        let mut runs = states.filter_map(|state| state.running.as_ref());
        if runs.any(|run| run.started_at > target.last_transition_time) {
            return None;
        }

        let message = target.message.clone().unwrap_or_default();
        let reason = match message.as_str() {
            PREEMPTION_MESSAGE => PREEMPTION_REASON,
            SHUTDOWN_MESSAGE => SHUTDOWN_REASON,
            _ => crate::eviction::EVICTED,
        };
        Some(Self { reason: reason.to_owned(), message, grace_seconds: None, disrupted: true })
    }
}

/// Computes a pod's status from the one last reported, `old`. `terminal` means that no container will start again.
/// An eviction or a deadline in `ended` makes the pod `Failed` regardless of its containers' exit codes, unless it had ended before.
#[must_use]
pub fn pod_status(view: &View<'_>, old: &PodStatus, terminal: bool, ended: Option<&Ended>) -> PodStatus {
    let terminal = terminal || (crate::plan::has_lost_its_only_sandbox(view) && !view.runtime.has_running());
    let api = view.pod.status.as_ref();
    let mut new = PodStatus {
        qos_class: Some(qos_class(view.pod).as_str().to_owned()),
        observed_generation: view.pod.metadata.generation,
        start_time: old.start_time.clone().or_else(|| api?.start_time.clone()).or(Some(Time(view.now))),
        ..PodStatus::default()
    };
    set_containers(view, old, terminal, &mut new);
    if terminal {
        mark_unfinished(view, old, &mut new);
    }
    set_phase(view, old, terminal, &mut new);
    if let Some(ended) = ended
        && (terminal || is_terminal(&new))
    {
        let may_succeed = [SHUTDOWN_REASON, PREEMPTION_REASON].contains(&ended.reason.as_str());
        if !may_succeed || new.phase.as_deref() != Some("Succeeded") {
            new.phase = Some("Failed".to_owned());
        }
        new.reason = Some(ended.reason.clone());
        new.message = Some(ended.message.clone()).filter(|message| !message.is_empty());
    }
    for earlier in [Some(old), api].into_iter().flatten() {
        keep_result(earlier, &mut new);
    }

    set_addresses(view, old, &mut new);
    new.conditions = Some(conditions(view, old, &new));
    if let Some(ended) = ended.filter(|ended| ended.disrupted) {
        let message = match ended.reason.as_str() {
            PREEMPTION_REASON => PREEMPTION_MESSAGE,
            _ => &ended.message,
        };
        crate::conditions::set_disruption_target(view, old, &mut new, message);
    }
    set_resources(view, old, &mut new);
    new
}

/// Returns the status of a pod that failed admission and never ran. `old` is its status in the API.
#[must_use]
pub fn rejected_status(pod: &Pod, old: &PodStatus, ended: &Ended, now: Timestamp) -> PodStatus {
    PodStatus {
        phase: Some("Failed".to_owned()),
        reason: Some(ended.reason.clone()),
        message: Some(ended.message.clone()),
        qos_class: Some(qos_class(pod).as_str().to_owned()),
        observed_generation: pod.metadata.generation,
        start_time: old.start_time.clone().or(Some(Time(now))),
        conditions: old.conditions.clone(),
        ..PodStatus::default()
    }
}

fn set_addresses(view: &View<'_>, old: &PodStatus, new: &mut PodStatus) {
    let node = &view.node.ips;
    new.host_ip = node.first().cloned();
    new.host_ips =
        Some(node.iter().map(|ip| HostIP { ip: ip.clone() }).collect::<Vec<_>>()).filter(|ips| !ips.is_empty());
    let ips = if view.host_network() {
        node.clone()
    } else {
        view.runtime.sandboxes.first().map(|sandbox| sandbox.ips.clone()).unwrap_or_default()
    };
    if ips.is_empty() {
        // A terminated pod keeps its last addresses. Those of one that waits for a sandbox may be another pod's by now.
        if !view.runtime.sandboxes.is_empty() || is_terminal(new) {
            new.pod_ip.clone_from(&old.pod_ip);
            new.pod_ips.clone_from(&old.pod_ips);
        }
        return;
    }
    new.pod_ip = ips.first().cloned();
    new.pod_ips = Some(ips.into_iter().map(|ip| PodIP { ip }).collect());
}

fn set_containers(view: &View<'_>, old: &PodStatus, terminal: bool, new: &mut PodStatus) {
    let lifecycle = if terminal {
        Lifecycle::Terminal
    } else if view.restarts_all() || crate::conditions::is_restarting_all(old) || was_reset(view, old) {
        Lifecycle::RestartingAll
    } else {
        Lifecycle::Active
    };
    let message_bytes_max = MESSAGES_BYTES_MAX / crate::admission::container_count(view.spec()).max(1);
    let list = |containers: &[Container], old: &Option<Vec<_>>, kind| {
        let mut all = statuses(view, containers, old.as_deref().unwrap_or_default(), kind, lifecycle);
        let states = all.iter_mut().flat_map(|status| [&mut status.state, &mut status.last_state]).flatten();
        for message in states.filter_map(|state| state.terminated.as_mut()?.message.as_mut()) {
            message.truncate(message.floor_char_boundary(message_bytes_max));
        }
        Some(all).filter(|all| !all.is_empty())
    };
    new.init_container_statuses = list(view.init_containers(), &old.init_container_statuses, ContainerKind::Init);
    new.container_statuses = list(view.containers(), &old.container_statuses, ContainerKind::Regular);
    let ephemeral: Vec<Container> = view.ephemeral_containers().iter().map(as_container).collect();
    new.ephemeral_container_statuses = list(&ephemeral, &old.ephemeral_container_statuses, ContainerKind::Ephemeral);
}

/// Returns whether an earlier kubelet has restarted all containers without reporting it. Nothing else removes a regular
/// container from a pod that has a sandbox, or an init container from its first sandbox.
fn was_reset(view: &View<'_>, old: &PodStatus) -> bool {
    let Some(sandbox) = view.runtime.sandboxes.first() else { return false };
    let init = old.init_container_statuses.iter().flatten().filter(|_| sandbox.metadata.attempt == 0);
    let is_removed = |status: &ContainerStatus| {
        status.state.as_ref().is_some_and(|state| state.waiting.is_none())
            && view.runtime.latest(&status.name).is_none()
    };
    crate::conditions::could_restart_all(view.spec())
        && init.chain(old.container_statuses.iter().flatten()).any(is_removed)
}

/// Converts an ephemeral container to a `Container`, with only the fields that its status needs.
fn as_container(container: &EphemeralContainer) -> Container {
    Container { name: container.name.clone(), image: container.image.clone(), ..Container::default() }
}

fn set_phase(view: &View<'_>, old: &PodStatus, terminal: bool, new: &mut PodStatus) {
    let all: Vec<_> = [&new.init_container_statuses, &new.container_statuses]
        .into_iter()
        .flat_map(|list| list.as_deref().unwrap_or_default())
        .collect();
    let sandbox = view.runtime.sandboxes.first();
    let regular = |name: &str| view.containers().iter().any(|container| container.name == name);
    let initialized = sandbox
        .is_some_and(|sandbox| view.runtime.in_sandbox(&sandbox.id).any(|status| regular(&status.metadata.name)));
    let is_static = coracle_api_types::Object::annotation(view.pod, "kubernetes.io/config.source")
        .is_some_and(|source| source != "api");
    let computed = match phase(view.spec(), &all, terminal, initialized, is_static) {
        // A static pod starts again with its manifest. Any other would hold up its Job and a drain for good.
        "Pending" | "Running" if terminal && !is_static => "Failed",
        computed => computed,
    };
    // A terminal phase is not reported while a container is still running.
    let is_early = matches!(computed, "Succeeded" | "Failed") && view.runtime.has_running();
    let reported = if is_early { old.phase.as_deref().unwrap_or("Running") } else { computed };
    new.phase = Some(reported.to_owned());
}

/// `allocatedResources` is what the node admitted; `resources` is what the pod's cgroup enforces.
fn set_resources(view: &View<'_>, old: &PodStatus, new: &mut PodStatus) {
    new.allocated_resources = Some(crate::resources::pod_requests(view.pod)).filter(|requests| !requests.is_empty());
    if view.resize.in_progress.is_some() && crate::resize::pod_cgroup_needs_update(view) {
        new.resources.clone_from(&old.resources);
        return;
    }
    new.resources = crate::resources::pod_requirements(view.pod);
}
