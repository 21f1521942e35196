//! Reads from their statuses whether the pods of a volume run as they did before its move, and what keeps them from it.

use coracle_api_meta::ObjectExt as _;
use coracle_json::Value;

use crate::plan::Health;

/// Why pods do not run yet.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Delay {
    pub reason: String,
    /// Something has failed, as opposed to a pull or a recovery that takes its time.
    pub is_stuck: bool,
}

pub(crate) fn health(pods: &[Value]) -> Health {
    Health {
        running: pods.iter().filter(|pod| is_running(pod)).count(),
        ready: pods.iter().filter(|pod| is_ready(pod)).count(),
    }
}

/// Returns `None` once as many of these active pods run and are ready as `before`, or all of them.
pub(crate) fn delay(pods: &[Value], before: Health) -> Option<Delay> {
    let now = health(pods);
    if now.running >= before.running.max(1).min(pods.len()) && now.ready >= before.ready.min(pods.len()) {
        return None;
    }
    // A pod that was stuck before the move too must not cut the time of the others short.
    pods.iter().filter(|pod| !is_ready(pod)).map(explain).min_by_key(|delay| delay.is_stuck)
}

pub(crate) fn is_ready(pod: &Value) -> bool {
    pod["status"]["conditions"].items().iter().any(|it| it["type"] == "Ready" && it["status"] == "True")
}

/// Returns whether any container has run, and so may have written.
pub(crate) fn has_started(pod: &Value) -> bool {
    statuses(pod).any(|it| it["state"]["waiting"].is_null() || !it["lastState"]["terminated"].is_null())
}

fn is_running(pod: &Value) -> bool {
    pod["status"]["phase"] == "Running"
}

fn statuses(pod: &Value) -> impl Iterator<Item = &Value> {
    pod["status"]["initContainerStatuses"].items().iter().chain(pod["status"]["containerStatuses"].items().iter())
}

fn explain(pod: &Value) -> Delay {
    let unscheduled =
        pod["status"]["conditions"].items().iter().filter(|it| it["type"] == "PodScheduled" && it["status"] == "False");
    let is_failure = |it: &&Value| !matches!(it.str_at(&["reason"]), "" | "ContainerCreating" | "PodInitializing");
    let failure = statuses(pod).map(|it| &it["state"]["waiting"]).chain(unscheduled).find(is_failure);

    let state = match failure {
        Some(it) => format!("{}: {}", it.str_at(&["reason"]), it.str_at(&["message"])),
        None if is_running(pod) => "not ready".to_owned(),
        None => "Pending".to_owned(),
    };
    Delay { reason: format!("pod {} is {state}", pod.object_key()), is_stuck: failure.is_some() }
}

#[cfg(test)]
mod tests {
    use coracle_json::json;

    use super::*;

    #[test]
    fn pods_must_get_as_far_as_they_were() {
        let waiting = |phase, reason| json!({"status": {"phase": phase, "containerStatuses": [{"state": {"waiting": {"reason": reason}}}]}});
        let ready = json!({"status": {"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]}});
        let crashing = waiting("Running", "CrashLoopBackOff");
        for (pods, (running, ready), is_stuck) in [
            (vec![ready.clone()], (2, 2), None),
            (vec![ready.clone(), crashing.clone()], (2, 1), None),
            (vec![ready, crashing], (2, 2), Some(true)),
            (vec![waiting("Pending", "ImagePullBackOff")], (1, 0), Some(true)),
            (vec![waiting("Pending", "ContainerCreating")], (0, 0), Some(false)),
        ] {
            assert_eq!(delay(&pods, Health { running, ready }).map(|it| it.is_stuck), is_stuck, "{pods:?}");
        }
    }
}
