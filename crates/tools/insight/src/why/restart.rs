//! For how long the end of a container counts against its pod, once the container runs again.

use coracle_api_meta::{ObjectExt as _, Value};
use jiff::Timestamp;

use super::exam::RECENT_SECONDS;
use super::fields::{condition, time};

/// For how long a single exit counts, as when a container started before its database.
const SETTLING_SECONDS: i64 = 60;
const HOUR_SECONDS: i64 = 3600;

/// What only the Events of a pod say.
#[derive(Debug, Clone, Copy, Default)]
pub struct Evidence {
    /// A probe has killed the container.
    pub was_killed: bool,
    /// When the pod's sandbox was last replaced.
    pub sandbox_changed: Option<Timestamp>,
}

/// Returns the time until which `why` calls a pod failing for its restarts, as far as the pod alone shows that.
#[must_use]
pub fn failing_until(pod: &Value) -> Option<Timestamp> {
    let lists = ["initContainerStatuses", "containerStatuses"].map(|list| pod["status"][list].items());
    let running = lists.into_iter().flatten().filter(|status| status["state"].get("running").is_some());
    running.filter_map(|status| counts_until(pod, status, Evidence::default())).max()
}

/// Returns the time until which the last end of a container counts. `status` is the container's.
pub fn counts_until(pod: &Value, status: &Value, evidence: Evidence) -> Option<Timestamp> {
    let ended = status["lastState"].get("terminated").filter(|ended| !was_lost(ended))?;
    let finished = second(&ended["finishedAt"])?;
    let ran = second(&ended["startedAt"]).map_or(0, |started| finished - started);
    let was_killed = evidence.was_killed || ended["reason"] == "OOMKilled";
    let window = match status["restartCount"].as_i64() {
        Some(3..) => (2 * ran).clamp(RECENT_SECONDS, HOUR_SECONDS),
        _ if was_killed => RECENT_SECONDS,
        _ => (2 * ran).clamp(SETTLING_SECONDS, RECENT_SECONDS),
    };

    // After a reboot all pods start at once, and many exit because what they need is not there yet.
    let renewed = new_sandbox(pod, ended).max(evidence.sandbox_changed.map(Timestamp::as_second));
    let until = match renewed.zip(second(&status["state"]["running"]["startedAt"])) {
        Some((renewed, _)) if !was_killed && finished <= renewed => return None,
        Some((renewed, running)) if !was_killed && finished - renewed <= SETTLING_SECONDS => {
            (running + ran + 1).min(finished + window)
        }
        _ => finished + window,
    };
    Timestamp::from_second(until).ok()
}

/// Whether a run has ended with its node or its runtime. The exit code of such a run means nothing.
pub fn was_lost(ended: &Value) -> bool {
    ended["reason"] == "Unknown" || ended["reason"] == "ContainerStatusUnknown"
}

/// Returns when the pod's sandbox was replaced. A webhook that is down after a reboot refuses the Event, so the pod's
/// condition counts too.
fn new_sandbox(pod: &Value, ended: &Value) -> Option<i64> {
    let ready = second(&condition(pod, "PodReadyToStartContainers", "True")?["lastTransitionTime"])?;
    let precedes = |field: &Value, seconds: i64| second(field).is_some_and(|time| time + seconds < ready);

    // The first sandbox is older than every run, and about as old as the pod.
    (precedes(&ended["startedAt"], 1) || precedes(&pod["status"]["startTime"], RECENT_SECONDS)).then_some(ready)
}

fn second(field: &Value) -> Option<i64> {
    time(field).map(Timestamp::as_second)
}

#[cfg(test)]
mod tests {
    use coracle_json::json;

    use super::*;

    #[test]
    fn an_end_counts_unless_the_node_has_caused_it() {
        let at = |second: i64| Timestamp::from_second(second).expect("a time").to_string();
        for (reason, started, sandbox, expected) in [
            ("Error", 1000, 0, Some(1610)),
            ("Unknown", 1000, 0, None),
            ("Error", 1000, 1015, None),
            ("OOMKilled", 1000, 1015, Some(1610)),
            ("Error", 1005, 1000, Some(1026)),
        ] {
            let ended = json!({"reason": reason, "startedAt": at(started), "finishedAt": at(1010)});
            let pod = json!({"status": {
                "startTime": at(0),
                "conditions": [{"type": "PodReadyToStartContainers", "status": "True", "lastTransitionTime": at(sandbox)}],
                "containerStatuses": [
                    {"restartCount": 3, "state": {"running": {"startedAt": at(1020)}}, "lastState": {"terminated": ended}}]}});
            assert_eq!(failing_until(&pod).map(Timestamp::as_second), expected, "{reason} {started} {sandbox}");
        }
    }
}
