//! The rules that a kubelet must keep, in the terms of a pod's owner. They use none of the kubelet's code.

use std::path::Path;

use coracle_api_meta::ObjectExt as _;
use coracle_cri::ContainerStatus;
use coracle_json::Value;

use super::processes::Run;
use super::story::{RULE_CODE, containers};
use super::world::Life;
use crate::runtime::State;

/// The error is the rule that is broken.
pub type Verdict = Result<(), String>;

const RUNS: &str = "a pod that was set up keeps running";
const FINAL: &str = "a result is final";
const OWNS: &str = "the kubelet writes only what it owns";
const ONCE: &str = "a container is stopped once";
const TRUE: &str = "the status is true";

pub fn require(holds: bool, rule: impl FnOnce() -> String) -> Verdict {
    if holds { Ok(()) } else { Err(rule()) }
}

/// Whatever has become of the API server and the sources of its volumes, the pod runs what its restart policy says.
pub fn keeps_running(life: &Life) -> Verdict {
    let was_set_up = !life.runs.is_empty() || (life.facts.is_settled && !life.facts.has_lost_sources);
    let is_lost = life.facts.has_lost_sandbox && life.pod["spec"]["restartPolicy"] == "Never";
    // A volume may be unmounted with the last sandbox, and only its PVC says what to mount again.
    let has_claim = life.pod["spec"]["volumes"].items().iter().any(|volume| volume["name"] == "data");
    let needs_claim = has_claim && life.facts.has_lost_sources && life.facts.has_lost_sandbox_unseen;
    if !was_set_up || is_lost || needs_claim || must_end(life) || life.facts.was_evicted {
        return Ok(());
    }

    for name in containers(&life.pod).map(name_of).filter(|name| *name != "init") {
        let runs = last_run(life, name).is_some_and(|run| run.exit.is_none());
        require(runs || final_code(life, name).is_some(), || format!("{RUNS}, but {name} is down"))?;
    }
    Ok(())
}

pub fn may_start(life: &Life, container: &ContainerStatus) -> Verdict {
    let name = container.metadata.name.as_str();
    let last = last_run(life, name);
    require(last.is_none_or(|run| run.exit.is_some()), || format!("{name} runs only once at a time"))?;

    let has_result = has_ended(&life.object) && !life.facts.is_failed_by_another;
    require(!has_result && !life.facts.was_stopped_by_eviction, || format!("{FINAL}, but {name} starts"))?;

    // Init containers run again in a new sandbox.
    let is_done = name != "init" && final_code(life, name).is_some() && last.is_some_and(|run| !run.was_stopped());
    require(!is_done || may_restart_all(life), || format!("{FINAL}, but {name} runs again"))?;

    let volumes = container.mounts.iter().filter(|mount| ["/settings", "/token"].contains(&&*mount.container_path));
    let has_files = volumes.into_iter().all(|mount| Path::new(&mount.host_path).join("key").exists());
    require(has_files, || format!("{RUNS} with its files, but {name} lacks them"))
}

pub fn may_run_hook(run: &Run) -> Verdict {
    require(run.hook_end.is_none() && run.signal_time.is_none(), || format!("{ONCE}, but its hook runs again"))
}

pub fn may_signal(life: &Life, run: &Run, is_kill: bool) -> Verdict {
    if is_kill {
        return require(run.was_signaled, || format!("{ONCE}, and gets its signal before it is killed"));
    }
    require(run.signal_time.is_none(), || format!("{ONCE}, but gets a second signal"))?;

    let needs_hook = spec_of(life, &run.name)["lifecycle"]["preStop"].is_object() && !may_restart_all(life);
    // As upstream, a restarted kubelet does not know the hooks of a pod whose deletion was forced.
    require(run.was_hooked || !needs_hook || life.object.is_null(), || {
        format!("{ONCE}, and runs its hook before the signal")
    })
}

pub fn may_delete(life: &Life) -> Verdict {
    let is_over = life.facts.is_deleted && life.runs.iter().all(|run| run.exit.is_some());
    require(is_over, || "a pod is deleted only after its last container".to_owned())?;
    require(!life.facts.is_settled, || "a settled pod causes no writes".to_owned())
}

/// Judges a status that the kubelet writes.
pub fn may_write(life: &Life, new: &Value) -> Verdict {
    let old = &life.object;
    require(!life.facts.is_settled, || "a settled pod causes no writes".to_owned())?;

    if has_ended(old) {
        let is_same = |field: &str| old["status"][field] == new["status"][field];
        require(is_same("phase") && is_same("reason"), || format!("{FINAL}, but the phase or its reason changes"))?;
        let mut pairs = statuses(old).zip(statuses(new));
        let are_kept = pairs.all(|(old, new)| code_of(old).is_none() || code_of(old) == code_of(new));
        require(are_kept, || format!("{FINAL}, but an exit code changes"))?;
    } else if has_ended(new) {
        require(life.runs.iter().all(|run| run.exit.is_some()), || "a pod ends after its last container".to_owned())?;
    }

    let is_same = |kind: &str| condition(old, kind) == condition(new, kind);
    let is_own_target =
        life.facts.was_evicted && condition(new, "DisruptionTarget")["reason"] == "TerminationByKubelet";
    require(is_same("DisruptionTarget") || is_own_target, || format!("{OWNS}, but it changes DisruptionTarget"))?;
    let is_kept = old["status"]["nominatedNodeName"] == new["status"]["nominatedNodeName"];
    require(is_kept && is_same("example.com/checked"), || format!("{OWNS}, but it changes what another has written"))?;

    let is_revived = life.facts.is_deleted && is_ready(new) && !is_ready(old);
    require(!is_revived, || "a pod that is being deleted never becomes Ready".to_owned())?;
    let is_early =
        |status: &Value| status["ready"] == true && run_of(life, status).is_some_and(|it| it.awaits_post_start);
    require(!statuses(new).any(is_early), || "a container is ready only after its postStart hook".to_owned())
}

/// Judges a pod some time after all faults have ended.
pub fn has_true_status(life: &Life, runtime: &State, root: &Path) -> Verdict {
    let pod = &life.object;
    let uid = name_of(&life.pod["metadata"]);
    require(!root.join("results.v1").join(uid).exists(), || "a result that is reported leaves no file".to_owned())?;
    if life.facts.is_deleted {
        let has_sandbox = runtime.sandboxes.values().any(|sandbox| sandbox.metadata.uid == uid);
        let is_released = pod.is_null() || pod["metadata"]["deletionGracePeriodSeconds"] == 0;
        require(is_released && !has_sandbox, || "a deleted pod leaves nothing".to_owned())?;
    }
    if pod.is_null() {
        return Ok(());
    }
    keeps_running(life)?;

    let mut all_run = true;
    for name in containers(&life.pod).map(name_of) {
        let status = statuses(pod).find(|status| status["name"] == name).unwrap_or(&Value::Null);
        let runs = last_run(life, name).is_some_and(|run| run.exit.is_none());
        require(runs == status["state"]["running"].is_object(), || format!("{TRUE}, but not the state of {name}"))?;
        require(!runs || !has_ended(pod), || format!("{TRUE}, but {name} outlives the pod"))?;

        let is_unready = life.facts.is_unready && spec_of(life, name)["readinessProbe"].is_object();
        all_run &= name == "init" || (runs && !is_unready);
    }
    require(all_run == is_ready(pod), || format!("{TRUE}, but not the condition Ready"))?;
    require(has_ended(pod) || !must_end(life), || format!("{TRUE}, but the pod has no result"))?;

    if has_ended(pod) && !life.facts.is_failed_by_another { has_true_result(life) } else { Ok(()) }
}

fn has_true_result(life: &Life) -> Verdict {
    let pod = &life.object;
    let has_succeeded = pod["status"]["phase"] == "Succeeded";
    let names = Vec::from_iter(life.pod["spec"]["containers"].items().iter().map(name_of));
    for name in &names {
        let status = statuses(pod).find(|status| status["name"] == *name).unwrap_or(&Value::Null);
        // As upstream, a container that was created but never started pushes the last run into `lastState`.
        let is_unstarted = status["containerID"].is_string() && run_of(life, status).is_none();
        let reported = status[if is_unstarted { "lastState" } else { "state" }]["terminated"]["exitCode"].as_i64();
        let Some(run) = last_run(life, name).filter(|_| !may_restart_all(life)) else { continue };
        let code = run.exit.map(|(_, code)| code.into());

        // Work that the loss of its sandbox has interrupted is not done, whatever its exit code.
        let is_interrupted = run.was_stopped() && life.facts.has_lost_sandbox && reported == Some(143);
        require(reported == code || is_interrupted, || format!("{FINAL}, but {name} has exited with {code:?}"))?;
    }

    let seconds = life.pod["spec"]["activeDeadlineSeconds"].as_u64().unwrap_or(3600);
    // A start time has no fractions of a second.
    let deadline = life.created_at.unwrap_or(0) + (seconds - 1) * 1000;
    let all = |holds: &dyn Fn(&Run) -> bool| names.iter().all(|name| last_run(life, name).is_some_and(holds));
    let is_success = all(&|run| run.exit.is_some_and(|(_, code)| code == 0));
    let is_own_doing = all(&|run| !run.was_stopped() && run.exit.is_some_and(|(time, _)| time < deadline));

    let must_succeed = is_success && is_own_doing && is_finished(life) && !life.facts.was_evicted;
    require(has_succeeded || !must_succeed || may_restart_all(life), || format!("{FINAL}, but the pod had succeeded"))?;
    let may_succeed = is_success && !life.facts.was_stopped_by_eviction;
    require(may_succeed || !has_succeeded, || format!("{FINAL}, but the pod had failed"))
}

fn must_end(life: &Life) -> bool {
    let has_deadline = life.pod["spec"]["activeDeadlineSeconds"].is_number();
    let facts = &life.facts;
    facts.is_deleted || facts.is_failed_by_another || facts.was_stopped_by_eviction || has_deadline || is_finished(life)
}

fn is_finished(life: &Life) -> bool {
    let mut regular = life.pod["spec"]["containers"].items().iter();
    final_code(life, "init").is_some_and(|code| code != 0) || regular.all(|it| final_code(life, name_of(it)).is_some())
}

/// Returns the exit code of a container that its restart policy does not start again.
fn final_code(life: &Life, name: &str) -> Option<i32> {
    let (_, code) = last_run(life, name)?.exit?;
    let spec = spec_of(life, name);
    let policy = spec["restartPolicy"].as_str().or(life.pod["spec"]["restartPolicy"].as_str());
    let has_rule = code == RULE_CODE && spec["restartPolicyRules"].is_array();
    let restarts = has_rule || policy == Some("Always") || (policy == Some("OnFailure") && code != 0);
    (!restarts).then_some(code)
}

fn may_restart_all(life: &Life) -> bool {
    let has_rule =
        |name: &str| spec_of(life, name)["restartPolicyRules"].items().iter().any(|it| it["action"] != "Restart");
    life.runs.iter().any(|run| run.exit.is_some_and(|(_, code)| code == RULE_CODE) && has_rule(&run.name))
}

fn last_run<'a>(life: &'a Life, name: &str) -> Option<&'a Run> {
    life.runs.iter().rfind(|run| run.name == name)
}

fn run_of<'a>(life: &'a Life, status: &Value) -> Option<&'a Run> {
    let id = status["containerID"].as_str()?;
    life.runs.iter().find(|run| id.ends_with(&run.id))
}

pub fn spec_of<'a>(life: &'a Life, name: &str) -> &'a Value {
    containers(&life.pod).find(|container| container["name"] == name).expect("a container")
}

fn name_of(value: &Value) -> &str {
    value["name"].as_str().expect("a name")
}

pub fn statuses(pod: &Value) -> impl Iterator<Item = &Value> {
    pod["status"]["initContainerStatuses"].items().iter().chain(pod["status"]["containerStatuses"].items())
}

fn code_of(status: &Value) -> Option<i64> {
    status["state"]["terminated"]["exitCode"].as_i64()
}

fn condition<'a>(pod: &'a Value, kind: &str) -> &'a Value {
    pod["status"]["conditions"].items().iter().find(|it| it["type"] == kind).unwrap_or(&Value::Null)
}

pub fn is_ready(pod: &Value) -> bool {
    condition(pod, "Ready")["status"] == "True"
}

pub fn has_ended(pod: &Value) -> bool {
    pod["status"]["phase"] == "Succeeded" || pod["status"]["phase"] == "Failed"
}
