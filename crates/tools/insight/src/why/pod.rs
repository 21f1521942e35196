//! Examines a pod: its place, its containers, what it mounts and what it calls.

use coracle_api_meta::{ObjectExt as _, Value};

use super::exam::{Exam, Fault, Reach, event_line, unlisted};
use super::facts::{Answer, Want};
use super::fields::{condition, containers, controller, has_ended, is_ready, listed, message, name, remedy_for};
use super::{
    Subject, calls, container, environment, peers, pending, policy, probes, references, stale, storage, units,
};

/// By phrases of the reason or the message of a pod that its node has ended or rejected.
const FAILURES: &[(&str, &str)] = &[
    ("usage of emptydir", "raise that volume's `sizeLimit`, or write less to it"),
    ("ephemeral local storage|local ephemeral storage", "raise the `ephemeral-storage` limit, or write to a PVC"),
    ("low on resource", "free that resource on the node, or give the pod a request that covers what it uses"),
    ("deadlineexceeded", "raise `activeDeadlineSeconds`"),
    ("sysctlforbidden", "remove that sysctl, or allow it on the node with --allowed-unsafe-sysctls"),
    ("outof|nodeaffinity|nodeports", "remove `spec.nodeName`, so that the scheduler chooses a node that fits"),
];

/// Phrases of the message of a pod that its node has evicted or rejected for lack of disk space.
const DISK_EVICTIONS: [&str; 3] = ["resource: ephemeral-storage", "resource: inodes", "DiskPressure"];
const DISK_PRESSURE_TAINT: &str = "node.kubernetes.io/disk-pressure";

pub fn examine(exam: &mut Exam<'_>) {
    let pod = exam.object;
    exam.result.owner = controller(pod).map(|owner| name(owner).to_owned());
    if pod["status"]["phase"] == "Succeeded" {
        exam.state("has completed");
        return exam.checked("all containers exited with code 0");
    }
    exam.state("is running and ready");
    let mut needs = if has_ended(pod) { Vec::new() } else { references::check(exam, &pod["spec"]) };
    let mut own = own_fault(exam, &mut needs);
    if !has_ended(pod) && !pod.str_at(&["status", "podIP"]).is_empty() {
        needs.extend(policy::blocked_dns(exam));
    }
    // The Services on the way have no endpoints, but that is an effect.
    let deadlock = own.as_ref().filter(|_| !is_ready(pod) && !has_ended(pod)).and_then(|_| peers::deadlock(exam));
    let calls = if deadlock.is_some() { Vec::new() } else { calls::check(exam, &mut own) };
    if let Some(cause) = deadlock {
        own = own.map(|fault| fault.explained_by(cause));
    }
    needs.extend(super::cni::skipped_plugin(exam));
    exam.result.faults.extend(own.into_iter().chain(needs).chain(calls));
    exam.result.notes.extend(units::doubts(&pod["spec"]));
    // With `envFrom`, the variable may have an earlier value.
    let specs = containers(&pod["spec"]).filter(|spec| spec["envFrom"].items().is_empty());
    for (_, late) in specs.flat_map(environment::late_variables) {
        if !exam.result.faults.iter().any(|fault| fault.remedies == late.remedies) {
            exam.note(format!("may be misconfigured: {}; {}", late.summary, late.remedies.concat()));
        }
    }
    stale::check(exam);
    exam.checked("its containers and node, restarts and failed probes, what it mounts, the Services that it names");
}

/// Returns what the pod's status shows. `needs` are the faults of its references, which may say it better.
fn own_fault(exam: &mut Exam<'_>, needs: &mut [Fault]) -> Option<Fault> {
    let pod = exam.object;
    let status = &exam.object["status"];
    if let Some(reason) = status["reason"].as_str() {
        let remedy = remedy_for(&format!("{reason} {}", message(status)), FAILURES);
        let fault = Fault::new(format!("has failed: {reason}")).details([message(status)]).remedies(remedy);
        let node = exam.neighbor("nodes", pod.str_at(&["spec", "nodeName"]));
        let lacked_disk = DISK_EVICTIONS.iter().any(|phrase| message(status).contains(phrase));
        if lacked_disk && exam.view.get(&node).ok().flatten().is_some_and(has_disk_pressure) {
            return Some(fault.because(node));
        }
        return Some(fault);
    }
    let node = exam.neighbor("nodes", pod.str_at(&["spec", "nodeName"]));
    if node.name.is_empty() {
        return Some(unscheduled(exam));
    }
    match exam.view.get(&node) {
        Ok(found) if found.is_some_and(is_ready) || has_ended(pod) => {}
        Ok(None) => return Some(wrong_node_name(exam, node)),
        Ok(_) => return Some(Fault::new(format!("is on the node {}, which does not work", node.name)).because(node)),
        Err(reason) => exam.skipped(unlisted("nodes", "", reason)),
    }
    if is_ready(pod) {
        let mut running = container::all(pod).filter(|container| container.is_running());
        return running.find_map(|it| container::restarts(exam, &it).or_else(|| probes::flapping(exam, &it)));
    }
    if let Some(fault) = units::too_little_memory(&pod["spec"]) {
        return Some(fault);
    }
    let stuck = container::most_telling(pod);
    let waiting = stuck.as_ref().map_or(&Value::Null, |it| &it.status["state"]["waiting"]);
    let lacks_reference = needs.iter().any(|fault| !fault.is_conditional && fault.reach != Reach::Object);
    let is_held = ["CreateContainerConfigError", "ContainerCreating", "PodInitializing"].map(Value::from);
    if lacks_reference && (stuck.is_none() || is_held.contains(&waiting["reason"])) {
        let events = exam.events();
        let said =
            events.iter().rfind(|it| it["reason"] == "FailedMount").map_or(message(waiting), |it| event_line(it));
        let named = |fault: &&mut Fault| fault.towards.as_ref().is_some_and(|it| said.contains(&it.name));
        needs.iter_mut().filter(named).for_each(|fault| fault.details.push(said.clone()));
        return None;
    }
    Some(match stuck {
        Some(stuck) => container::examine(exam, &stuck),
        None => not_ready(exam),
    })
}

/// The pods of a node that does not exist are deleted within a minute, so only their template may be left to examine.
pub fn check_template_node(exam: &mut Exam<'_>) {
    let owner = exam.object["spec"].get("jobTemplate").unwrap_or(exam.object);
    let node = exam.neighbor("nodes", owner.str_at(&["spec", "template", "spec", "nodeName"]));
    let is_done = condition(exam.object, "Complete", "True").is_some() || exam.object["spec"]["replicas"] == 0;
    if !node.name.is_empty() && !is_done && matches!(exam.view.get(&node), Ok(None)) {
        let fault = wrong_node_name(exam, node);
        exam.result.faults.insert(0, fault);
    }
}

fn wrong_node_name(exam: &Exam<'_>, node: Subject) -> Fault {
    let names = listed(exam.view.names("nodes", "").iter().map(|node| node.name()));
    Fault::new(format!("has `nodeName: {}`, but {} does not exist", node.name, node.object))
        .remedy(format!("remove `nodeName`, so that the scheduler chooses, or name an existing node: {names}"))
        .towards(node)
}

fn unscheduled(exam: &mut Exam<'_>) -> Fault {
    let pod = exam.object;
    let view = exam.view;
    let recorded = condition(pod, "PodScheduled", "False").map(message);
    let (mut fault, may_wait_for_volumes) = match view.answer(Want::Schedule(view.subject_of(pod))) {
        Ok(Answer::Schedule(fault, volumes)) => ((**fault).clone(), *volumes),
        answer => {
            let reason = answer.err().unwrap_or_default();
            exam.skipped(format!("the reasons by node, which need all nodes and pods: {reason}"));
            let volumes = recorded.as_ref().is_none_or(|text| text.to_lowercase().contains("volume"));
            (Fault::new("is pending").details(recorded).remedies(units::huge_requests(&pod["spec"])), volumes)
        }
    };
    let claims = references::of(&pod["spec"]).into_iter().filter(|it| it.resource == "persistentvolumeclaims");
    let mut claims = claims.map(|claim| exam.neighbor(claim.resource, claim.name));
    let unbound = claims.find(|it| view.get(it).is_ok_and(|it| it.is_none_or(|it| it["status"]["phase"] != "Bound")));
    match unbound.filter(|_| may_wait_for_volumes) {
        Some(claim) => {
            if view.get(&claim).ok().flatten().is_some_and(storage::has_node) {
                // The scheduler has done its part, and waits for the provisioner.
                fault.remedies.retain(|remedy| remedy != pending::CHECK_SCHEDULER);
            }
            fault.because(claim)
        }
        None => blame_disk_pressure(exam, fault),
    }
}

/// Replaces the advice to tolerate a low disk, for which the kubelet would reject the pod, by that node's faults.
fn blame_disk_pressure(exam: &Exam<'_>, mut fault: Fault) -> Fault {
    if !fault.remedies.iter().any(|remedy| remedy.contains(DISK_PRESSURE_TAINT)) {
        return fault;
    }
    let nodes = exam.view.list("nodes", "").unwrap_or_default();
    let Some(node) = nodes.iter().find(|node| has_disk_pressure(node)) else { return fault };
    fault.remedies.retain(|remedy| !remedy.contains(DISK_PRESSURE_TAINT));
    fault.because(exam.neighbor("nodes", node.name()))
}

fn has_disk_pressure(node: &Value) -> bool {
    condition(node, "DiskPressure", "True").is_some()
}

/// Explains a pod that is not ready although none of its containers is in trouble.
fn not_ready(exam: &mut Exam<'_>) -> Fault {
    let pod = exam.object;
    if pod["status"]["containerStatuses"].items().is_empty() {
        let summary = format!("has not been started by node {} yet", pod.str_at(&["spec", "nodeName"]));
        return Fault::new(summary).details(exam.warnings(i64::MAX));
    }
    let regular = || container::all(pod).filter(|container| !container.is_init);
    if let (Some(done), Some(left)) = (regular().find(|it| it.has_succeeded()), regular().find(|it| it.is_running())) {
        let done = done.name();
        let left = left.name();
        return Fault::new(format!("does not complete: container {done} has finished, but {left} keeps running"))
            .remedy(format!("if {left} is a sidecar, move it to `initContainers` with `restartPolicy: Always`"));
    }
    let mut gates = pod["spec"]["readinessGates"].items().iter().map(|gate| gate.str_at(&["conditionType"]));
    match gates.find(|gate| condition(pod, gate, "True").is_none()) {
        Some(gate) => Fault::new(format!("waits for its readiness gate {gate}"))
            .remedy("check the controller that sets this condition, or remove the gate"),
        None => Fault::new("is not ready").details(condition(pod, "Ready", "False").map(message)),
    }
}
