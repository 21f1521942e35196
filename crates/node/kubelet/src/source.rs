//! The registry of pod workers, and the inbox through which each receives updates.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use coracle_api_types::Object;
use coracle_plan_pods::RuntimePod;
use k8s_openapi::api::core::v1::{Pod, PodStatus};
use tokio::sync::{Notify, watch};
use tokio_util::sync::CancellationToken;

/// The inboxes of all pod workers by pod UID. Clones share the same state.
#[derive(Clone, Default)]
pub(crate) struct Workers {
    inboxes: Arc<Mutex<HashMap<String, Arc<Inbox>>>>,
    /// Notified when a pod is added, removed or changed.
    changed: Arc<Notify>,
    /// Notified when a pod is removed.
    closed: Arc<Notify>,
    /// Cancelled once every pod of the initial list has a worker.
    complete: CancellationToken,
}

/// Holds the pending updates for a worker, which are coalesced, and the state that it last published.
#[derive(Default)]
pub(crate) struct Inbox {
    state: Mutex<InboxState>,
    wake: Notify,
    changed: Arc<Notify>,
    /// Incremented whenever the worker publishes.
    published: watch::Sender<u64>,
}

#[derive(Default)]
struct InboxState {
    updates: PendingUpdates,
    /// The state that the worker last published.
    pod: Option<Arc<Pod>>,
    status: Option<Arc<PodStatus>>,
    runtime: Arc<RuntimePod>,
    /// The pod was removed from its source. Unlike the update, this stays set.
    is_orphan: bool,
    /// No container runs, and none starts again.
    has_stopped: bool,
    /// The UIDs of the pods that wait for its volumes.
    waiting: BTreeSet<String>,
}

/// A probe result: container ID, probe type and success.
pub(crate) type Verdict = (String, coracle_plan_pods::ProbeKind, bool);

/// The updates since the worker last checked.
#[derive(Debug, Default)]
pub(crate) struct PendingUpdates {
    pub(crate) pod: Option<Arc<Pod>>,
    /// The mirror pod of a static pod.
    pub(crate) mirror: Option<Arc<Pod>>,
    /// The first list of pods has arrived, with this status of a static pod's mirror pod, or an empty one.
    pub(crate) listed: Option<Box<PodStatus>>,
    /// The pod was removed from its source.
    pub(crate) gone: bool,
    /// With `gone`: a restore has removed it, so it keeps its grace period.
    pub(crate) dropped: bool,
    /// IDs of sandboxes and containers whose status to fetch.
    pub(crate) sandboxes: Vec<String>,
    pub(crate) containers: Vec<String>,
    pub(crate) verdicts: Vec<Verdict>,
    /// Resources were freed, so a deferred resize may fit.
    pub(crate) resources_freed: bool,
    pub(crate) evict: Option<coracle_plan_pods::Ended>,
    pub(crate) suspend: Option<crate::shutdown::Suspension>,
    /// The pod is to leave its Services, because the host shuts down.
    pub(crate) withdraw: bool,
    /// Once the pod has terminated, its containers and files are to be removed. Dropping the sender reports that.
    pub(crate) free_disk: Option<tokio::sync::oneshot::Sender<()>>,
    /// A ConfigMap or Secret that the pod uses has changed.
    pub(crate) objects: bool,
}

impl Inbox {
    fn locked(&self) -> MutexGuard<'_, InboxState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn post(&self, change: impl FnOnce(&mut PendingUpdates)) {
        let mut state = self.locked();
        change(&mut state.updates);
        state.is_orphan |= state.updates.gone;
        drop(state);
        self.wake.notify_one();
    }

    /// Reports that the pod has left the API, by a restore if `is_dropped`.
    pub(crate) fn post_removal(&self, is_dropped: bool) {
        self.post(|updates| {
            updates.gone = true;
            updates.dropped = is_dropped;
        });
    }

    pub(crate) fn take(&self) -> PendingUpdates {
        std::mem::take(&mut self.locked().updates)
    }

    /// Takes only the probe results, leaving other updates pending.
    pub(crate) fn take_verdicts(&self) -> Vec<Verdict> {
        std::mem::take(&mut self.locked().updates.verdicts)
    }

    /// Returns whether a pending update requires the pod to stop.
    pub(crate) fn has_termination_request(&self) -> bool {
        let state = self.locked();
        let deleting = state.updates.pod.as_ref().is_some_and(|pod| pod.is_deleting());
        state.updates.gone || deleting || state.updates.evict.is_some() || state.updates.suspend.is_some()
    }

    pub(crate) async fn woken(&self) {
        self.wake.notified().await;
    }

    pub(crate) fn publish(&self, pod: &Arc<Pod>, status: &PodStatus, runtime: &RuntimePod) {
        let mut state = self.locked();
        state.pod = Some(pod.clone());
        state.status = Some(Arc::new(status.clone()));
        state.runtime = Arc::new(runtime.clone());
        drop(state);
        self.changed.notify_one();
        self.published.send_modify(|count| *count += 1);
    }

    /// Subscribes to changes of the pod, its status or its containers.
    pub(crate) fn changes(&self) -> watch::Receiver<u64> {
        self.published.subscribe()
    }

    pub(crate) fn snapshot(&self) -> Snapshot {
        let state = self.locked();
        Snapshot { pod: state.pod.clone(), status: state.status.clone(), runtime: state.runtime.clone() }
    }
}

/// The state of a pod as its worker last published it.
#[derive(Clone)]
pub(crate) struct Snapshot {
    pub(crate) pod: Option<Arc<Pod>>,
    pub(crate) status: Option<Arc<PodStatus>>,
    pub(crate) runtime: Arc<RuntimePod>,
}

impl Workers {
    fn locked(&self) -> MutexGuard<'_, HashMap<String, Arc<Inbox>>> {
        self.inboxes.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn get(&self, uid: &str) -> Option<Arc<Inbox>> {
        self.locked().get(uid).cloned()
    }

    /// Creates an inbox, or returns `None` if the pod already has one.
    pub(crate) fn open(&self, uid: &str) -> Option<Arc<Inbox>> {
        let mut inboxes = self.locked();
        if inboxes.contains_key(uid) {
            return None;
        }
        let inbox = Arc::new(Inbox { changed: self.changed.clone(), ..Inbox::default() });
        inboxes.insert(uid.to_owned(), inbox.clone());
        Some(inbox)
    }

    /// Records that every pod of the initial list has a worker.
    pub(crate) fn set_complete(&self) {
        self.complete.cancel();
    }

    /// Returns whether the pod is certainly gone. Before the initial list, running pods may have no worker yet.
    pub(crate) fn is_gone(&self, uid: &str) -> bool {
        self.is_complete() && self.get(uid).is_none()
    }

    pub(crate) fn is_complete(&self) -> bool {
        self.complete.is_cancelled()
    }

    /// Waits until every pod of the initial list has a worker.
    pub(crate) async fn wait_complete(&self) {
        self.complete.cancelled().await;
    }

    /// Returns the UIDs of the pods that were removed from their source, and are not known to have stopped.
    pub(crate) fn running_orphans(&self) -> Vec<String> {
        let is_match = |state: &InboxState| state.is_orphan && !state.has_stopped;
        self.locked().iter().filter(|(_, inbox)| is_match(&inbox.locked())).map(|(uid, _)| uid.clone()).collect()
    }

    /// Ends the grace period of the orphans whose volumes the pod `waiter` needs.
    pub(crate) fn force_orphans_before(&self, waiter: &str) {
        for inbox in self.locked().values() {
            let is_in_the_way = inbox.locked().waiting.contains(waiter);
            if is_in_the_way {
                inbox.post_removal(false);
            }
        }
    }

    /// Has the pod `waiter` woken when the pod `uid` has stopped. Returns `false` if it has stopped already.
    pub(crate) fn wake_after_stop(&self, uid: &str, waiter: &str) -> bool {
        let Some(inbox) = self.get(uid) else { return false };
        let mut state = inbox.locked();
        state.waiting.insert(waiter.to_owned());
        !state.has_stopped
    }

    /// Records that a pod has stopped for good, and wakes the pods that wait for that.
    pub(crate) fn set_stopped(&self, uid: &str) {
        let Some(inbox) = self.get(uid) else { return };
        let mut state = inbox.locked();
        state.has_stopped = true;
        let waiting = std::mem::take(&mut state.waiting);
        drop(state);

        waiting.iter().for_each(|waiter| self.wake(waiter));
    }

    pub(crate) fn close(&self, uid: &str) {
        self.locked().remove(uid);
        self.changed.notify_one();
        self.closed.notify_one();
    }

    /// Waits until a pod is removed. Supports only one waiter.
    pub(crate) async fn closed(&self) {
        self.closed.notified().await;
    }

    /// Waits until a pod is added, removed or changed. Supports only one waiter.
    pub(crate) async fn changed(&self) {
        self.changed.notified().await;
    }

    pub(crate) fn wake(&self, uid: &str) {
        if let Some(inbox) = self.get(uid) {
            inbox.post(|updates| updates.objects = true);
        }
    }

    pub(crate) fn wake_all(&self) {
        let inboxes: Vec<_> = self.locked().values().cloned().collect();
        for inbox in inboxes {
            inbox.post(|updates| updates.objects = true);
        }
    }

    /// Returns the snapshots of all pods by UID.
    pub(crate) fn snapshots(&self) -> BTreeMap<String, Snapshot> {
        self.locked().iter().map(|(uid, inbox)| (uid.clone(), inbox.snapshot())).collect()
    }

    /// Finds a pod by name and, unless `uid` is empty, by UID.
    pub(crate) fn find(&self, namespace: &str, name: &str, uid: &str) -> Option<Snapshot> {
        let is_match = |snapshot: &Snapshot| {
            let Some(pod) = &snapshot.pod else { return false };
            pod.namespace() == namespace && pod.name() == name && (uid.is_empty() || pod.uid() == uid)
        };
        // An earlier pod of the same name may not have been cleaned up yet.
        let age = |snapshot: &Snapshot| {
            let meta = snapshot.pod.as_ref().map(|pod| &pod.metadata)?;
            Some((meta.deletion_timestamp.is_none(), meta.creation_timestamp.as_ref().map(|time| time.0)))
        };
        self.snapshots().into_values().filter(is_match).max_by_key(age)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_pod_is_gone_before_the_initial_sync() {
        let workers = Workers::default();
        assert!(!workers.is_gone("a"));
        assert!(workers.open("b").is_some());
        workers.set_complete();
        assert_eq!([workers.is_gone("a"), workers.is_gone("b")], [true, false]);
    }
}
