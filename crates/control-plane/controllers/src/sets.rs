//! Daemon sets and stateful sets.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use coracle_api_meta::ObjectKey;
use coracle_api_types::Object;
use coracle_backoff::Backoff;
use coracle_client::Change;
use coracle_driver::{Planned, Queue, Request, enqueue_changes, enqueue_mapped};
use coracle_plan_controllers::{daemonset, statefulset};
use coracle_plan_core::Plan;
use coracle_plan_core::time::left;
use jiff::Timestamp;
use k8s_openapi::api::apps::v1::ControllerRevision;
use k8s_openapi::api::core::v1::{Node, PersistentVolumeClaim, Pod};

use crate::indexes::claimable;
use crate::pod_times::PodTimesByOwner;
use crate::workloads::{adopters, owners_of};
use crate::{Context, Controller};

/// Backoff for failed daemon pods, because a node may reject every one. Source: `failedPodsBackoff`.
const FAILED_PODS: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(15 * 60));
/// Upstream has no such delay: there, only the rate limit of its client slows the loop down.
const FAILED_STATEFUL_PODS: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(60));

pub fn start(context: &Context) {
    context.start(Controller::DaemonSet, start_daemon_sets);
    context.start(Controller::StatefulSet, start_stateful_sets);
}

/// Heartbeats of nodes do not matter to daemon sets.
fn node_matters(change: &Change<Node>) -> bool {
    let (Some(old), Some(new)) = (&change.old, &change.new) else { return true };
    let taints = |node: &Node| node.spec.as_ref().and_then(|spec| spec.taints.clone());
    old.metadata.labels != new.metadata.labels || taints(old) != taints(new)
}

/// Delays the replacement of pods that keep failing.
struct Failures {
    backoff: Backoff,
    /// By set, and node or pod name: the last failed pod, the consecutive failures and the time.
    known: Mutex<HashMap<String, (String, u32, Timestamp)>>,
}

impl Failures {
    fn new(backoff: Backoff) -> Self {
        Self { backoff, known: Mutex::default() }
    }

    /// Returns the remaining backoff, or `None` after recording that the pod is replaced now.
    fn wait(&self, key: &str, pod: &str, now: Timestamp) -> Option<Duration> {
        let mut known = self.known.lock().unwrap_or_else(PoisonError::into_inner);
        known.retain(|_, (_, _, at)| left(*at, self.backoff.max * 2, now).is_some());
        let count = match known.get(key) {
            Some((last, _, _)) if last == pod => return None,
            Some((_, count, at)) => {
                if let Some(left) = left(*at, self.backoff.delay(*count), now) {
                    return Some(left);
                }
                count + 1
            }
            None => 1,
        };
        known.insert(key.to_owned(), (pod.to_owned(), count, now));
        None
    }
}

fn start_daemon_sets(context: &Context) {
    let queue = Queue::new();
    let informers = context.informers.clone();
    enqueue_changes(&context.tasks, &context.stop, &informers.daemon_sets, &queue);
    enqueue_mapped(&context.tasks, &context.stop, &informers.nodes, &queue, {
        let sets = informers.daemon_sets.clone();
        move |change| {
            if !node_matters(change) {
                return Vec::new();
            }
            sets.list().iter().map(|set| ObjectKey::new(set.namespace(), set.name())).collect()
        }
    });
    enqueue_mapped(&context.tasks, &context.stop, &informers.pods, &queue, {
        let sets = informers.daemon_sets.clone();
        move |change| owners_of(change, "DaemonSet", |pod: &Pod| adopters(&sets, pod))
    });
    enqueue_mapped(&context.tasks, &context.stop, &informers.revisions, &queue, {
        let sets = informers.daemon_sets.clone();
        move |change| owners_of(change, "DaemonSet", |revision: &ControllerRevision| adopters(&sets, revision))
    });
    let failures = Failures::new(FAILED_PODS);
    let times = PodTimesByOwner::default();
    let plan = move |request: &Request<ObjectKey>| {
        let Some(set) = informers.daemon_sets.get_key(&request.key) else {
            times.forget(&request.key);
            return Plan::nothing();
        };
        let failed_wait = |node: &str, pod: &str| failures.wait(&format!("{}/{node}", set.uid()), pod, request.steady);
        let pods = claimable(&informers.pods, &*set);
        let pods = times.correct_ready(request, set.spec.min_ready_seconds, pods);
        let view = daemonset::View {
            set: &set,
            nodes: &informers.nodes.list(),
            pods: &pods,
            revisions: &informers.revisions.list_namespace(&request.key.namespace),

            failed_wait: &failed_wait,
        };
        daemonset::plan(&view, request.now)
    };
    let name = "daemonset-controller";
    context.spawn(Planned::new(name, context.executor(name), plan), &queue, context.workers(Controller::DaemonSet));
}

fn start_stateful_sets(context: &Context) {
    let queue = Queue::new();
    let informers = context.informers.clone();
    enqueue_changes(&context.tasks, &context.stop, &informers.stateful_sets, &queue);
    enqueue_mapped(&context.tasks, &context.stop, &informers.pods, &queue, {
        let sets = informers.stateful_sets.clone();
        move |change| owners_of(change, "StatefulSet", |pod: &Pod| adopters(&sets, pod))
    });
    enqueue_mapped(&context.tasks, &context.stop, &informers.revisions, &queue, {
        let sets = informers.stateful_sets.clone();
        move |change| owners_of(change, "StatefulSet", |revision: &ControllerRevision| adopters(&sets, revision))
    });
    enqueue_mapped(&context.tasks, &context.stop, &informers.claims, &queue, {
        let sets = informers.stateful_sets.clone();
        move |change: &Change<PersistentVolumeClaim>| {
            // Pods wait for a PVC's deletion, and a new PVC may take its name immediately.
            let uid = |claim: &Option<Arc<PersistentVolumeClaim>>| claim.as_ref().map(|claim| claim.uid().to_owned());
            if change.new.is_some() && (change.old.is_none() || uid(&change.old) == uid(&change.new)) {
                return Vec::new();
            }
            let owned = sets.list_namespace(&change.key.namespace).into_iter();
            owned.map(|set| ObjectKey::new(set.namespace(), set.name())).collect()
        }
    });
    let times = PodTimesByOwner::default();
    let failures = Failures::new(FAILED_STATEFUL_PODS);
    let plan = move |request: &Request<ObjectKey>| {
        let Some(set) = informers.stateful_sets.get_key(&request.key) else {
            times.forget(&request.key);
            return Plan::nothing();
        };
        let pods = claimable(&informers.pods, &*set);
        let pods = times.correct_ready(request, set.spec.min_ready_seconds, pods);
        let failed_wait = |name: &str, pod: &str| failures.wait(&format!("{}/{name}", set.uid()), pod, request.steady);
        let view = statefulset::View {
            set: &set,
            pods: &pods,
            revisions: &informers.revisions.list_namespace(&request.key.namespace),
            claims: &informers.claims.list_namespace(&request.key.namespace),

            failed_wait: &failed_wait,
        };
        statefulset::plan(&view, request.now)
    };
    let name = "statefulset-controller";
    context.spawn(Planned::new(name, context.executor(name), plan), &queue, context.workers(Controller::StatefulSet));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_pod_backoff_doubles() {
        let failures = Failures::new(FAILED_PODS);
        let wait = |pod: &str, second: i64| {
            failures.wait("a", pod, Timestamp::from_second(second).expect("in range")).map(|wait| wait.as_secs())
        };
        assert_eq!([wait("1", 10), wait("1", 10), wait("2", 10), wait("2", 11)], [None, None, Some(1), None]);
        assert_eq!([wait("3", 11), wait("3", 13), wait("4", 13)], [Some(2), None, Some(4)]);
    }
}
