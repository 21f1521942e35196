//! Moves the times that kubelets report to the controller's clock.
//!
//! `minReadySeconds` and a Job's backoff count from a time in a pod's status, which the pod's node wrote. If that clock
//! is wrong, the wait would be skipped or last for hours. So it counts from when the controller saw the change.

use std::collections::HashMap;
use std::sync::Arc;

use coracle_api_types::Object;
use coracle_plan_core::pod;
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::Pod;

/// A reported time this close to the observed one is left as it is, which saves a copy of the pod.
const SKEW_MAX: SignedDuration = SignedDuration::from_secs(5);

/// The time from which a controller waits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Since {
    /// When the pod became ready.
    Ready,
    /// When the pod succeeded or failed.
    Finished,
}

/// What a controller has seen of the pods of one owner.
#[derive(Debug, Default)]
pub struct PodTimes {
    /// By UID, the reported time and the steady time that stands for it. `None` before the first reconcile.
    seen: Option<HashMap<String, (Timestamp, Timestamp)>>,
}

impl PodTimes {
    /// Replaces each pod whose reported time is off with a corrected copy. `steady` is the time on a clock that does not
    /// jump. At the first call nothing has been observed, so only times in the future are corrected.
    pub fn correct(&mut self, pods: &mut [Arc<Pod>], since: Since, now: Timestamp, steady: Timestamp) {
        let before = self.seen.take();
        let mut seen = HashMap::new();
        for pod in pods {
            let Some(reported) = reported(pod, since) else { continue };
            let age = match before.as_ref().map(|before| before.get(pod.uid())) {
                Some(Some((known, at))) if *known == reported => steady.duration_since(*at),
                // No kubelet has written the status of a pod without a node.
                Some(_) if pod.spec.as_ref().is_some_and(|spec| spec.node_name.is_some()) => SignedDuration::ZERO,
                _ => now.duration_since(reported).max(SignedDuration::ZERO),
            };
            seen.insert(pod.uid().to_owned(), (reported, steady.checked_sub(age).unwrap_or(Timestamp::MIN)));
            let skew = now.duration_since(reported) - age;
            if skew.abs() > SKEW_MAX {
                shift(Arc::make_mut(pod), skew);
            }
        }
        self.seen = Some(seen);
    }
}

fn reported(pod: &Pod, since: Since) -> Option<Timestamp> {
    match since {
        Since::Ready => pod::ready_since(pod),
        Since::Finished => pod::is_finished(pod).then(|| crate::job::backoff::finished_at(pod)).flatten(),
    }
}

fn shift(pod: &mut Pod, by: SignedDuration) {
    let Some(status) = &mut pod.status else { return };
    let changes =
        status.conditions.iter_mut().flatten().filter_map(|condition| condition.last_transition_time.as_mut());
    let containers = status.container_statuses.iter_mut().flatten();
    let ends = containers.filter_map(|container| container.state.as_mut()?.terminated.as_mut()?.finished_at.as_mut());
    for time in changes.chain(ends) {
        time.0 = time.0.checked_add(by).unwrap_or(time.0);
    }
}

#[cfg(test)]
mod tests {
    use coracle_json::json;

    use super::*;

    fn at(second: i64) -> Timestamp {
        Timestamp::from_second(1_000_000 + second).expect("time")
    }

    /// Returns the age that planners see, at the wall-clock and steady times given.
    fn age(times: &mut PodTimes, since: Since, reported_at: i64, (now, steady): (i64, i64)) -> i64 {
        let time = at(reported_at).to_string();
        let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"uid": "1"},
            "spec": {"nodeName": "a", "containers": []}, "status": {"phase": "Failed",
            "conditions": [{"type": "Ready", "status": "True", "lastTransitionTime": time}],
            "containerStatuses": [{"name": "a", "image": "a", "imageID": "", "ready": false, "restartCount": 0,
                "state": {"terminated": {"exitCode": 1, "finishedAt": time}}}]}});
        let mut pods = [Arc::new(Pod::from_value(&pod).expect("pod"))];
        times.correct(&mut pods, since, at(now), at(steady));
        at(now).duration_since(reported(&pods[0], since).expect("time")).as_secs()
    }

    #[test]
    fn ages_count_from_the_observation_whatever_the_clocks_do() {
        for (since, node_clock) in [(Since::Ready, 36_000), (Since::Ready, -36_000), (Since::Finished, 36_000)] {
            let mut times = PodTimes::default();
            times.correct(&mut [], since, at(0), at(0));
            let ages = [(0, 0), (30, 30), (9000, 40), (-9000, 50)].map(|now| age(&mut times, since, node_clock, now));
            assert_eq!(ages, [0, 30, 40, 50], "{since:?} with a node at {node_clock}");
        }
    }

    #[test]
    fn a_new_controller_trusts_times_in_the_past() {
        let first = |reported_at| age(&mut PodTimes::default(), Since::Ready, reported_at, (0, 0));
        assert_eq!([first(-600), first(600)], [600, 0]);
    }

    #[test]
    fn the_time_of_a_pod_without_a_node_is_kept() {
        let ready = json!({"type": "Ready", "status": "True", "lastTransitionTime": at(-600).to_string()});
        let mut pods = [Arc::new(Pod::from_value(&json!({"status": {"conditions": [ready]}})).expect("pod"))];

        let mut times = PodTimes::default();
        times.correct(&mut [], Since::Ready, at(0), at(0));
        times.correct(&mut pods, Since::Ready, at(0), at(0));
        assert_eq!(reported(&pods[0], Since::Ready), Some(at(-600)));
    }
}
