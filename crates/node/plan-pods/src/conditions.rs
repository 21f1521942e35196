//! Computes the pod conditions that the kubelet owns.

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{ContainerStatus, PodCondition, PodSpec, PodStatus};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;

use crate::container_status::by_name;
use crate::{View, is_sidecar};

const READY_TO_START: &str = "PodReadyToStartContainers";
const INITIALIZED: &str = "Initialized";
pub(crate) const READY: &str = "Ready";
pub(crate) const CONTAINERS_READY: &str = "ContainersReady";
const SCHEDULED: &str = "PodScheduled";
const RESIZE_PENDING: &str = "PodResizePending";
const RESIZE_IN_PROGRESS: &str = "PodResizeInProgress";
const ALL_RESTARTING: &str = "AllContainersRestarting";
/// Others set and reset this one too.
pub(crate) const DISRUPTION_TARGET: &str = "DisruptionTarget";
const BY_KUBELET: &str = "TerminationByKubelet";

/// Returns whether the kubelet owns this condition type.
pub(crate) fn is_owned(kind: &str) -> bool {
    matches!(
        kind,
        READY_TO_START
            | INITIALIZED
            | READY
            | CONTAINERS_READY
            | SCHEDULED
            | RESIZE_PENDING
            | RESIZE_IN_PROGRESS
            | ALL_RESTARTING
    )
}

struct ConditionValue {
    status: bool,
    reason: &'static str,
    message: String,
}

impl ConditionValue {
    fn met() -> Self {
        Self { status: true, reason: "", message: String::new() }
    }

    fn unmet(reason: &'static str, message: String) -> Self {
        Self { status: false, reason, message }
    }
}

/// Returns all conditions for a status whose container statuses and phase are set. Conditions of other owners are kept.
pub(crate) fn conditions(view: &View<'_>, old: &PodStatus, new: &PodStatus) -> Vec<PodCondition> {
    let others = view.pod.status.as_ref().and_then(|status| status.conditions.as_ref());
    let is_foreign = |it: &&PodCondition| !is_owned(&it.type_) && it.reason.as_deref() != Some(BY_KUBELET);
    let mut all: Vec<PodCondition> = others.into_iter().flatten().filter(is_foreign).cloned().collect();
    let foreign_count = all.len();

    let statuses: Vec<&ContainerStatus> = [&new.init_container_statuses, &new.container_statuses]
        .into_iter()
        .flat_map(|list| list.as_deref().unwrap_or_default())
        .collect();
    let phase = new.phase.as_deref().unwrap_or_default();
    let spec = view.spec();
    let start = match crate::plan::sandbox_obstacle(view) {
        Some(obstacle) => ConditionValue::unmet("PodSandboxNotReady", obstacle.to_owned()),
        None => ConditionValue::met(),
    };
    let containers = containers_ready(spec, &statuses, phase);
    let ready = match containers.status {
        true if view.is_frozen => ConditionValue::unmet("Frozen", "its volumes are being copied".to_owned()),
        true => gates(spec, &all),
        false => containers_ready(spec, &statuses, phase),
    };
    let owned = [
        (READY_TO_START, start),
        (INITIALIZED, initialized(spec, &statuses, phase, old)),
        (READY, ready),
        (CONTAINERS_READY, containers),
        (SCHEDULED, ConditionValue::met()),
    ];
    let generation = view.pod.metadata.generation;
    all.extend(owned.into_iter().map(|(kind, verdict)| condition(kind, verdict, generation)));
    if could_restart_all(spec) {
        all.push(condition(ALL_RESTARTING, restarting_all(view, phase), generation));
    }
    if !matches!(phase, "Succeeded" | "Failed") {
        all.extend(view.resize.conditions());
    }
    set_transition_times(&mut all[foreign_count..], old.conditions.as_deref(), view.now);
    all
}

/// Returns whether any container has a `RestartAllContainers` rule (KEP-5532).
pub(crate) fn could_restart_all(spec: &PodSpec) -> bool {
    let init = spec.init_containers.as_deref().unwrap_or_default();
    let rules =
        spec.containers.iter().chain(init).flat_map(|container| container.restart_policy_rules.iter().flatten());
    rules.into_iter().any(|rule| rule.action == "RestartAllContainers")
}

/// Returns whether `status` reports that a `RestartAllContainers` rule is being applied.
pub(crate) fn is_restarting_all(status: &PodStatus) -> bool {
    find(status.conditions.as_deref(), ALL_RESTARTING).is_some_and(|condition| condition.status == "True")
}

fn restarting_all(view: &View<'_>, phase: &str) -> ConditionValue {
    match phase {
        "Succeeded" => ConditionValue::unmet("PodCompleted", String::new()),
        "Failed" => ConditionValue::unmet("PodFailed", String::new()),
        _ if view.restarts_all() => ConditionValue {
            reason: "RestartAllContainersStarted",
            message: "container exited with restart policy rule".to_owned(),
            ..ConditionValue::met()
        },
        _ => ConditionValue::unmet("", String::new()),
    }
}

pub(crate) fn find<'a>(conditions: Option<&'a [PodCondition]>, kind: &str) -> Option<&'a PodCondition> {
    conditions?.iter().find(|condition| condition.type_ == kind)
}

fn condition(kind: &str, verdict: ConditionValue, generation: Option<i64>) -> PodCondition {
    let text = |value: &str| Some(value.to_owned()).filter(|value| !value.is_empty());
    PodCondition {
        type_: kind.to_owned(),
        status: if verdict.status { "True" } else { "False" }.to_owned(),
        reason: text(verdict.reason),
        message: text(&verdict.message),
        observed_generation: generation,
        ..PodCondition::default()
    }
}

/// Sets `lastTransitionTime`, keeping the old one for conditions whose status is unchanged.
fn set_transition_times(conditions: &mut [PodCondition], old: Option<&[PodCondition]>, now: Timestamp) {
    for condition in conditions.iter_mut() {
        let before = find(old, &condition.type_);
        match before.filter(|before| before.status == condition.status) {
            Some(before) => condition.last_transition_time.clone_from(&before.last_transition_time),
            None => condition.last_transition_time = Some(Time(now)),
        }
    }
}

/// Formats names like a Go slice.
fn names(list: &[&str]) -> String {
    format!("[{}]", list.join(" "))
}

fn containers_ready(spec: &PodSpec, statuses: &[&ContainerStatus], phase: &str) -> ConditionValue {
    let sidecars = spec.init_containers.as_deref().unwrap_or_default().iter().filter(|container| is_sidecar(container));
    let named = by_name(statuses.iter().copied());
    let mut unknown = Vec::new();
    let mut unready = Vec::new();
    for container in sidecars.chain(&spec.containers) {
        match named.get(container.name.as_str()) {
            None => unknown.push(container.name.as_str()),
            Some(status) if !status.ready => unready.push(container.name.as_str()),
            Some(_) => {}
        }
    }
    if phase == "Succeeded" && unknown.is_empty() {
        return ConditionValue::unmet("PodCompleted", String::new());
    }
    if phase == "Failed" {
        return ConditionValue::unmet("PodFailed", String::new());
    }
    let mut messages = Vec::new();
    if !unknown.is_empty() {
        messages.push(format!("containers with unknown status: {}", names(&unknown)));
    }
    if !unready.is_empty() {
        messages.push(format!("containers with unready status: {}", names(&unready)));
    }
    if messages.is_empty() {
        ConditionValue::met()
    } else {
        ConditionValue::unmet("ContainersNotReady", messages.join(", "))
    }
}

fn gates(spec: &PodSpec, conditions: &[PodCondition]) -> ConditionValue {
    let mut messages = Vec::new();
    for gate in spec.readiness_gates.as_deref().unwrap_or_default() {
        let kind = &gate.condition_type;
        match find(Some(conditions), kind) {
            None => messages.push(format!("corresponding condition of pod readiness gate \"{kind}\" does not exist.")),
            Some(condition) if condition.status != "True" => messages
                .push(format!("the status of pod readiness gate \"{kind}\" is not \"True\", but {}", condition.status)),
            Some(_) => {}
        }
    }
    if messages.is_empty() {
        ConditionValue::met()
    } else {
        ConditionValue::unmet("ReadinessGatesNotReady", messages.join(", "))
    }
}

fn initialized(spec: &PodSpec, statuses: &[&ContainerStatus], phase: &str, old: &PodStatus) -> ConditionValue {
    let named = by_name(statuses.iter().copied());
    let mut unknown = Vec::new();
    let mut incomplete = Vec::new();
    for container in spec.init_containers.as_deref().unwrap_or_default() {
        match named.get(container.name.as_str()) {
            None => unknown.push(container.name.as_str()),
            Some(status) => {
                let done = if is_sidecar(container) { status.started == Some(true) } else { status.ready };
                if !done {
                    incomplete.push(container.name.as_str());
                }
            }
        }
    }
    if phase == "Succeeded" && unknown.is_empty() {
        return ConditionValue { reason: "PodCompleted", ..ConditionValue::met() };
    }
    let has_started = |name: &str| {
        let state = named.get(name).and_then(|status| status.state.as_ref());
        state.is_some_and(|state| state.running.is_some() || state.terminated.is_some())
    };
    if spec.containers.iter().any(|container| has_started(&container.name)) {
        return ConditionValue::met();
    }
    let mut messages = Vec::new();
    if !unknown.is_empty() {
        messages.push(format!("containers with unknown status: {}", names(&unknown)));
    }
    if !incomplete.is_empty() {
        messages.push(format!("containers with incomplete status: {}", names(&incomplete)));
    }
    if messages.is_empty() || is_initialized(old) {
        ConditionValue::met()
    } else {
        ConditionValue::unmet("ContainersNotInitialized", messages.join(", "))
    }
}

/// Returns whether `status` reports that the pod has been initialized.
pub(crate) fn is_initialized(status: &PodStatus) -> bool {
    find(status.conditions.as_deref(), INITIALIZED).is_some_and(|condition| condition.status == "True")
}

/// Returns the `DisruptionTarget` condition if the kubelet has set it.
pub(crate) fn own_disruption(status: &PodStatus) -> Option<&PodCondition> {
    let target = find(status.conditions.as_deref(), DISRUPTION_TARGET)?;
    (target.status == "True" && target.reason.as_deref() == Some(BY_KUBELET)).then_some(target)
}

/// Adds the `DisruptionTarget` condition to a pod that the kubelet terminates.
pub(crate) fn set_disruption_target(view: &View<'_>, old: &PodStatus, new: &mut PodStatus, message: &str) {
    let target = own_disruption(old).cloned().unwrap_or_else(|| {
        let verdict = ConditionValue { reason: BY_KUBELET, message: message.to_owned(), ..ConditionValue::met() };
        let target = condition(DISRUPTION_TARGET, verdict, view.pod.metadata.generation);
        PodCondition { last_transition_time: Some(Time(view.now)), ..target }
    });

    let all = new.conditions.get_or_insert_default();
    all.retain(|condition| condition.type_ != DISRUPTION_TARGET);
    all.push(target);
}
