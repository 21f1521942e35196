//! Plans the next actions for a pod that is not terminating.

use std::time::{Duration, Instant};

use coracle_api_meta::fnv;
use coracle_cri::{ContainerState, ContainerStatus, LinuxContainerResources, SandboxState};
use k8s_openapi::api::core::v1::Container;

use crate::crash_loop::CrashLoop;
use crate::names::pod_text;
use crate::restart::should_restart;
use crate::{KillReason, ProbeKind, View, resources};

/// Which list of the pod's spec a container is in.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ContainerKind {
    /// `ephemeralContainers`.
    Ephemeral,
    /// `initContainers`, which include sidecars.
    Init,
    /// `containers`.
    Regular,
}

impl ContainerKind {
    /// Returns how the message of an event starts.
    fn title(self) -> &'static str {
        if self == Self::Init { "Init container" } else { "Container" }
    }
}

/// The actions to take, in the order of the fields.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Plan {
    /// Stop all containers and sandboxes.
    pub kill_pod: bool,
    /// Single containers to stop.
    pub kill: Vec<Kill>,
    /// IDs of containers to remove, in order. Their logs are kept.
    pub remove: Vec<String>,
    /// The attempt number of the sandbox to create.
    pub create_sandbox: Option<u32>,
    /// The pod's previous sandbox is gone or broken.
    pub sandbox_changed: bool,
    /// Apply the allocated resources to the pod's cgroup: increases before `update`, decreases after it.
    pub resize_pod: bool,
    /// Running containers whose limits change in place.
    pub update: Vec<Update>,
    /// Started in order. If an init container that is not a sidecar fails to start, the rest are skipped.
    pub start: Vec<Start>,
}

/// A container to stop.
#[derive(Debug, Clone, PartialEq)]
pub struct Kill {
    /// The ID of the container.
    pub id: String,
    /// The container's name in the pod's spec.
    pub name: String,
    /// The message of the `Killing` event.
    pub message: String,
    /// Selects the grace period.
    pub reason: KillReason,
}

/// A container to start.
#[derive(Debug, Clone, PartialEq)]
pub struct Start {
    /// The list of the spec in which `name` is found.
    pub kind: ContainerKind,
    /// The container's name in the pod's spec.
    pub name: String,
    /// The restart count.
    pub attempt: u32,
    /// The back-off after this run, which is kept in [`crate::RESTART_DELAY_ANNOTATION`].
    pub next_delay: Duration,
    /// Set during a back-off: when it ends, and the message for the container's status.
    pub hold: Option<(Instant, String)>,
}

/// New resources for a running container.
#[derive(Debug, Clone, PartialEq)]
pub struct Update {
    /// The ID of the container.
    pub id: String,
    /// The container's name in the pod's spec.
    pub name: String,
    /// The limits to set on its cgroup.
    pub resources: LinuxContainerResources,
}

impl Plan {
    /// Returns whether there is nothing to do until an event arrives or a back-off ends.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        !self.kill_pod
            && self.kill.is_empty()
            && self.remove.is_empty()
            && self.create_sandbox.is_none()
            && !self.resize_pod
            && self.update.is_empty()
            && self.start.iter().all(|start| start.hold.is_some())
    }

    /// Returns whether the pod has nothing left to run.
    #[must_use]
    pub fn finishes_pod(&self) -> bool {
        self.kill_pod && self.create_sandbox.is_none()
    }

    /// Returns when the earliest back-off ends.
    #[must_use]
    pub fn wake_at(&self) -> Option<Instant> {
        self.start.iter().filter_map(|start| start.hold.as_ref().map(|(until, _)| *until)).min()
    }
}

/// Hashes the fields of a container's spec whose change requires a restart: its name and image.
#[must_use]
pub fn spec_hash(container: &Container) -> String {
    let image = container.image.as_deref().unwrap_or_default();
    format!("{:x}", fnv::hash32(&[container.name.as_bytes(), &[0], image.as_bytes()]))
}

/// The container annotation that holds [`spec_hash`].
pub(crate) const HASH_ANNOTATION: &str = "io.kubernetes.container.hash";

/// Returns whether a container's spec has changed since this run of it was created.
pub(crate) fn has_changed(container: &Container, status: &ContainerStatus) -> bool {
    status.annotations.get(HASH_ANNOTATION).is_some_and(|hash| *hash != spec_hash(container))
}

/// Computes the next actions for a pod. Source: kubelet `computePodActions`.
#[must_use]
pub fn plan(view: &View<'_>) -> Plan {
    if view.restarts_all() {
        return plan_reset(view);
    }
    let mut plan = Plan::default();
    if let SandboxAction::New { attempt, existed } = SandboxAction::of(view) {
        plan_sandbox(view, &mut plan, attempt, existed);
        return plan;
    }
    plan.resize_pod = crate::resize::pod_cgroup_needs_update(view);
    for container in view.ephemeral_containers() {
        if view.runtime.latest(&container.name).is_none() {
            plan.start.push(first_start(ContainerKind::Ephemeral, &container.name));
        }
    }
    let initialized = crate::init::plan_init(view, &mut plan);
    if plan.kill_pod || !initialized {
        return plan;
    }
    plan_regular(view, &mut plan);
    plan
}

#[derive(Debug, PartialEq, Eq)]
enum SandboxAction {
    Ready,
    New { attempt: u32, existed: bool },
}

impl SandboxAction {
    fn of(view: &View<'_>) -> Self {
        let Some(latest) = view.runtime.sandboxes.first() else { return Self::New { attempt: 0, existed: false } };
        if sandbox_obstacle(view).is_none() {
            return Self::Ready;
        }
        Self::New { attempt: latest.metadata.attempt + 1, existed: true }
    }
}

/// Returns why the pod has no sandbox in which containers can start. Source: `PodSandboxChanged`.
pub(crate) fn sandbox_obstacle(view: &View<'_>) -> Option<&'static str> {
    let Some(latest) = view.runtime.sandboxes.first() else { return Some("no pod sandbox exists") };
    let ready = view.runtime.sandboxes.iter().filter(|sandbox| sandbox.state == SandboxState::Ready).count();
    if ready > 1 {
        Some("multiple pod sandboxes are ready and need to be reconciled")
    } else if latest.state != SandboxState::Ready {
        Some("pod sandbox is not ready")
    } else if !view.host_network() && latest.ips.is_empty() {
        Some("pod sandbox has no IP address")
    } else {
        None
    }
}

/// Returns whether nothing of the pod can start again: with restart policy `Never`, a sandbox that has had containers is
/// not replaced.
pub(crate) fn has_lost_its_only_sandbox(view: &View<'_>) -> bool {
    let is_lost = matches!(SandboxAction::of(view), SandboxAction::New { existed: true, .. });
    is_lost && !view.restarts_on_failure() && !view.restarts_all() && !view.runtime.containers.is_empty()
}

/// Plans a new sandbox, unless the pod has nothing left to run.
fn plan_sandbox(view: &View<'_>, plan: &mut Plan, attempt: u32, existed: bool) {
    // The remains of the broken sandbox must be stopped first.
    plan.kill_pod = existed && (view.runtime.has_running() || view.runtime.ready_sandbox().is_some());
    plan.sandbox_changed = existed;
    if has_lost_its_only_sandbox(view) {
        plan.kill_pod = true;
        plan.sandbox_changed = false;
        return;
    }
    let is_runnable = |it: &&Container| view.runtime.running(&it.name).is_some() || view.wants_start(it);
    let runnable: Vec<&Container> = view.containers().iter().filter(is_runnable).collect();
    if runnable.is_empty() && view.any_regular_created() {
        plan.kill_pod = true;
        plan.sandbox_changed = false;
        return;
    }
    plan.create_sandbox = Some(attempt);
    plan.remove = view.init_containers().iter().flat_map(|init| ids_of(view, &init.name)).collect();
    if plan.kill_pod {
        // The next plan starts the containers, once the old sandbox is stopped and their statuses are final.
        return;
    }
    match view.init_containers().first() {
        Some(first) => plan.start.push(start_of(view, ContainerKind::Init, first)),
        None => plan.start.extend(runnable.iter().map(|container| start_of(view, ContainerKind::Regular, container))),
    }
    if existed {
        // Containers that exited with their sandbox did not fail, so they do not back off.
        plan.start.iter_mut().for_each(|start| start.hold = None);
    }
}

fn ids_of(view: &View<'_>, name: &str) -> Vec<String> {
    let ended = view.runtime.runs(name).filter(|container| container.state != ContainerState::Running);
    ended.map(|container| container.id.clone()).collect()
}

/// Plans `RestartAllContainers`: removes every container, so that the pod starts over in the same sandbox.
fn plan_reset(view: &View<'_>) -> Plan {
    let mut plan = Plan::default();
    let is_source = |container: &Container, status: &ContainerStatus| {
        status.state == ContainerState::Exited
            && crate::restart::matching_rule(container, status.exit_code)
                .is_some_and(|rule| rule.action == "RestartAllContainers")
    };
    let mut last = Vec::new();
    for container in view.containers().iter().rev().chain(view.init_containers().iter().rev()) {
        let Some(status) = view.runtime.latest(&container.name) else { continue };
        if status.state == ContainerState::Running {
            let message = format!("Stopping container {}", container.name);
            plan.kill.push(Kill {
                id: status.id.clone(),
                name: container.name.clone(),
                message,
                reason: KillReason::RestartAll,
            });
        }
        let ids = view.runtime.runs(&container.name).map(|other| other.id.clone());
        if is_source(container, status) { last.extend(ids) } else { plan.remove.extend(ids) }
    }
    plan.remove.extend(last);
    plan
}

fn plan_regular(view: &View<'_>, plan: &mut Plan) {
    let mut has_work = false;
    for container in view.containers() {
        let outlook = plan_container(view, plan, ContainerKind::Regular, container);
        if outlook == Outlook::Starts {
            plan.start.push(start_of(view, ContainerKind::Regular, container));
        }
        has_work |= outlook != Outlook::Ends;
    }

    // Sidecars do not keep a pod alive.
    if !has_work {
        plan.kill_pod = true;
        plan.start.retain(|start| start.kind != ContainerKind::Init);
    }
}

/// What becomes of a regular container or a sidecar.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Outlook {
    /// It keeps running.
    Runs,
    /// The caller must plan its start, in the right order.
    Starts,
    /// It has exited, or is killed, for good.
    Ends,
}

/// Plans the kill or the resize of a regular container or a sidecar.
pub(crate) fn plan_container(view: &View<'_>, plan: &mut Plan, kind: ContainerKind, container: &Container) -> Outlook {
    let Some(status) = view.runtime.running(&container.name) else {
        if !view.wants_start(container) {
            return Outlook::Ends;
        }
        kill_unknown(view, plan, kind, container);
        return Outlook::Starts;
    };
    let Some((cause, reason)) = kill_cause(view, container, status) else {
        plan_update(view, plan, container, status);
        return Outlook::Runs;
    };

    // The start is planned now, because the exit code alone might not lead to a restart.
    let restarts = reason == KillReason::Other || view.may_restart(container);
    let ending = if restarts && kind == ContainerKind::Regular { ", will be restarted" } else { "" };
    let message = format!("{} {} {cause}{ending}", kind.title(), container.name);
    plan.kill.push(Kill { id: status.id.clone(), name: container.name.clone(), message, reason });
    if restarts { Outlook::Starts } else { Outlook::Ends }
}

/// Plans the kill of a container that may still be running, before it is started again.
pub(crate) fn kill_unknown(view: &View<'_>, plan: &mut Plan, kind: ContainerKind, container: &Container) {
    let latest = view.runtime.latest(&container.name);
    let Some(status) = latest.filter(|status| status.state == ContainerState::Unknown) else { return };
    plan.kill.push(Kill {
        id: status.id.clone(),
        name: container.name.clone(),
        message: format!("{} is in \"unknown\" state, try killing it before restart", kind.title()),
        reason: KillReason::Other,
    });
}

/// Returns why a running container must be killed, as the end of the event's message.
fn kill_cause(view: &View<'_>, container: &Container, status: &ContainerStatus) -> Option<(&'static str, KillReason)> {
    let run = view.records.run(status);
    if has_changed(container, status) {
        Some(("definition changed", KillReason::Other))
    } else if run.has_failed(ProbeKind::Liveness) {
        Some(("failed liveness probe", KillReason::LivenessProbe))
    } else if run.has_failed(ProbeKind::Startup) {
        Some(("failed startup probe", KillReason::StartupProbe))
    } else if needs_restart_to_resize(view, container, status) {
        Some(("resize requires restart", KillReason::Other))
    } else {
        run.is_stopping.then_some(("was being stopped", KillReason::Unfinished))
    }
}

fn desired_resources(view: &View<'_>, container: &Container) -> LinuxContainerResources {
    resources::container_resources(view.pod, container, view.node)
}

/// Returns the annotation that records a container's memory request, if a new request must restart the container. No
/// cgroup value shows that request.
#[must_use]
pub fn memory_request_annotation(container: &Container) -> Option<(&'static str, String)> {
    let requests = container.resources.as_ref().and_then(|resources| resources.requests.as_ref());
    let bytes = || resources::quantity(requests, "memory").map_or(0, |request| request.value());
    restarts_to_resize(container, "memory").then(|| ("io.coracle.container.memoryRequest", bytes().to_string()))
}

fn restarts_to_resize(container: &Container, resource: &str) -> bool {
    let mut policies = container.resize_policy.iter().flatten();
    policies.any(|policy| policy.resource_name == resource && policy.restart_policy == "RestartContainer")
}

fn needs_restart_to_resize(view: &View<'_>, container: &Container, status: &ContainerStatus) -> bool {
    if let Some((key, request)) = memory_request_annotation(container)
        && status.annotations.get(key).is_some_and(|at_start| *at_start != request)
    {
        return true;
    }

    let desired = desired_resources(view, container);
    if !resources::differs(&status.resources, &desired) {
        return false;
    }
    let restarts = |resource| restarts_to_resize(container, resource);
    let memory_differs = !resources::is_same_memory(status.resources.memory_limit.max(0), desired.memory_limit.max(0));
    let cpu_differs = status.resources.cpu_quota.max(0) != desired.cpu_quota.max(0)
        || status.resources.cpu_shares != desired.cpu_shares;
    (memory_differs && restarts("memory")) || (cpu_differs && restarts("cpu"))
}

pub(crate) fn plan_update(view: &View<'_>, plan: &mut Plan, container: &Container, status: &ContainerStatus) {
    let resources = desired_resources(view, container);
    if resources::differs(&status.resources, &resources) {
        let resources = resources::with_removed_limits(resources, &status.resources);
        plan.update.push(Update { id: status.id.clone(), name: container.name.clone(), resources });
    }
}

fn first_start(kind: ContainerKind, name: &str) -> Start {
    Start { kind, name: name.to_owned(), attempt: 0, next_delay: Duration::ZERO, hold: None }
}

/// Plans the start of a container, either now or after its crash back-off.
pub(crate) fn start_of(view: &View<'_>, kind: ContainerKind, container: &Container) -> Start {
    let mut start = first_start(kind, &container.name);
    if let Some(latest) = view.runtime.latest(&container.name) {
        // A container that was created but never started, because the kubelet was killed, does not count as a restart.
        start.attempt = latest.metadata.attempt + u32::from(latest.state != ContainerState::Created);
    }

    let Some(CrashLoop { delay, until, next_delay }) = CrashLoop::of(view, container) else { return start };
    start.next_delay = next_delay;
    if view.instant < until {
        let message = format!(
            "back-off {} restarting failed container={} pod={}",
            coracle_api_meta::duration::format(delay),
            container.name,
            pod_text(view.pod)
        );
        start.hold = Some((until, message));
    }
    start
}

/// Returns whether a failed init container is restarted.
pub(crate) fn may_run_again(view: &View<'_>, container: &Container, exit_code: i32) -> bool {
    !view.is_deleting() && should_restart(container, view.spec().restart_policy.as_deref(), exit_code)
}
