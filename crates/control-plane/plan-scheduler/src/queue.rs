//! The scheduling queue: pods are active, backing off or unschedulable.
//! Source: `pkg/scheduler/backend/queue`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use coracle_api_types::Object;
use jiff::Timestamp;

use crate::info::PodInfo;

const BACKOFF_FIRST: Duration = Duration::from_secs(1);
const BACKOFF_MAX: Duration = Duration::from_secs(10);
/// An unschedulable pod is retried after this long even without a relevant event.
const UNSCHEDULABLE_MAX: Duration = Duration::from_secs(5 * 60);

/// An event that may make a pod schedulable.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ClusterEvent {
    /// A node was added, or changed in a way that affects scheduling.
    Node,
    /// An assigned pod was removed or scaled down.
    PodRemoved,
    /// A pod was assigned to a node or its labels changed.
    PodAssigned,
    /// A PersistentVolume, PVC or StorageClass changed.
    Storage,
}

impl ClusterEvent {
    /// Returns whether the event could change the result of `plugin`.
    #[must_use]
    pub fn affects(self, plugin: &str) -> bool {
        match self {
            Self::Node => true,
            Self::PodRemoved => {
                matches!(
                    plugin,
                    "NodeResourcesFit" | "NodePorts" | "VolumeRestrictions" | "InterPodAffinity" | "PodTopologySpread"
                )
            }
            Self::PodAssigned => matches!(plugin, "InterPodAffinity" | "PodTopologySpread"),
            Self::Storage => matches!(plugin, "VolumeBinding" | "VolumeZone"),
        }
    }
}

/// Orders by higher priority, then longer wait, then UID.
type Rank = (std::cmp::Reverse<i32>, Timestamp, String);

#[derive(Debug, Clone)]
struct QueuedPod {
    pod: Arc<PodInfo>,
    attempts: u32,
    state: PodState,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum PodState {
    Active(Rank),
    Backoff(Timestamp),
    Unschedulable {
        plugins: BTreeSet<&'static str>,
        since: Timestamp,
    },
    Gated,
    /// Returned by [`Queue::pop`] and being scheduled.
    InFlight,
}

/// The pods waiting to be scheduled.
#[derive(Debug, Clone, Default)]
pub struct Queue {
    pods: BTreeMap<String, QueuedPod>,
    active: BTreeMap<Rank, String>,
    /// Events since the last pop, which the in-flight pod's cycle may have missed.
    missed: BTreeSet<ClusterEvent>,
}

fn is_gated(pod: &PodInfo) -> bool {
    pod.spec().and_then(|spec| spec.scheduling_gates.as_ref()).is_some_and(|gates| !gates.is_empty())
}

/// Returns whether an update can affect scheduling. Status changes do not.
fn affects_scheduling(before: &PodInfo, after: &PodInfo) -> bool {
    before.pod.spec != after.pod.spec || before.pod.metadata.labels != after.pod.metadata.labels
}

impl Queue {
    /// Adds or updates a pod.
    pub fn set(&mut self, pod: Arc<PodInfo>, now: Timestamp) {
        let uid = pod.pod.uid().to_owned();
        let Some(queued) = self.pods.get_mut(&uid) else {
            let state = if is_gated(&pod) { PodState::Gated } else { PodState::InFlight };
            let gated = state == PodState::Gated;
            self.pods.insert(uid.clone(), QueuedPod { pod, attempts: 0, state });
            if !gated {
                self.activate(&uid, now);
            }
            return;
        };
        let changed = affects_scheduling(&queued.pod, &pod);
        let ungated = !is_gated(&pod);
        queued.pod = pod;
        match queued.state {
            PodState::Gated if ungated => self.activate(&uid, now),
            PodState::Unschedulable { .. } if changed && ungated => self.activate(&uid, now),
            _ => {}
        }
    }

    pub fn remove(&mut self, uid: &str) {
        if let Some(QueuedPod { state: PodState::Active(rank), .. }) = self.pods.remove(uid) {
            self.active.remove(&rank);
        }
    }

    #[must_use]
    pub fn contains(&self, uid: &str) -> bool {
        self.pods.contains_key(uid)
    }

    fn activate(&mut self, uid: &str, now: Timestamp) {
        let Some(queued) = self.pods.get_mut(uid) else { return };
        let rank = (std::cmp::Reverse(queued.pod.priority()), now, uid.to_owned());
        if let PodState::Active(before) = &queued.state {
            self.active.remove(before);
        }
        queued.state = PodState::Active(rank.clone());
        self.active.insert(rank, uid.to_owned());
    }

    /// Returns the next pod to schedule. The caller must then call [`Self::failed`] or [`Self::remove`].
    pub fn pop(&mut self, now: Timestamp) -> Option<Arc<PodInfo>> {
        self.promote(now);
        let (_, uid) = self.active.pop_first()?;
        let queued = self.pods.get_mut(&uid)?;
        queued.state = PodState::InFlight;
        queued.attempts += 1;
        self.missed.clear();
        Some(queued.pod.clone())
    }

    fn promote(&mut self, now: Timestamp) {
        let due = |queued: &QueuedPod| match &queued.state {
            PodState::Backoff(until) => *until <= now,
            PodState::Unschedulable { since, .. } => *since + UNSCHEDULABLE_MAX <= now,
            _ => false,
        };
        let ready: Vec<String> =
            self.pods.iter().filter(|(_, queued)| due(queued)).map(|(uid, _)| uid.clone()).collect();
        ready.iter().for_each(|uid| self.activate(uid, now));
    }

    /// Returns when the next pod becomes active if no event occurs.
    #[must_use]
    pub fn next_due(&self) -> Option<Timestamp> {
        let due = |queued: &QueuedPod| match &queued.state {
            PodState::Backoff(until) => Some(*until),
            PodState::Unschedulable { since, .. } => Some(*since + UNSCHEDULABLE_MAX),
            _ => None,
        };
        self.pods.values().filter_map(due).min()
    }

    /// Requeues a pod that was not scheduled. Empty `plugins` means an error, so the pod is retried after its backoff.
    pub fn failed(&mut self, uid: &str, plugins: BTreeSet<&'static str>, now: Timestamp) {
        let missed = self.missed.iter().any(|event| plugins.iter().any(|plugin| event.affects(plugin)));
        let Some(queued) = self.pods.get_mut(uid) else { return };
        queued.state = if plugins.is_empty() || missed {
            PodState::Backoff(now + backoff(queued.attempts))
        } else {
            PodState::Unschedulable { plugins, since: now }
        };
    }

    /// Requeues a pod whose nominated node went to another pod.
    pub fn displaced(&mut self, uid: &str, now: Timestamp) {
        if let Some(queued) = self.pods.get_mut(uid)
            && matches!(queued.state, PodState::Unschedulable { .. })
        {
            queued.state = PodState::Backoff(now + backoff(queued.attempts));
        }
    }

    /// Requeues the pods rejected by a plugin that the event affects. Pods still in backoff wait for it to end.
    pub fn notify(&mut self, event: ClusterEvent, now: Timestamp) {
        self.missed.insert(event);
        let mut ready = Vec::new();
        for (uid, queued) in &mut self.pods {
            let PodState::Unschedulable { plugins, since } = &queued.state else { continue };
            if !plugins.iter().any(|plugin| event.affects(plugin)) {
                continue;
            }
            let until = *since + backoff(queued.attempts);
            if until <= now {
                ready.push(uid.clone());
            } else {
                queued.state = PodState::Backoff(until);
            }
        }
        ready.iter().for_each(|uid| self.activate(uid, now));
    }
}

fn backoff(attempts: u32) -> Duration {
    (BACKOFF_FIRST * 2_u32.pow(attempts.saturating_sub(1).min(8))).min(BACKOFF_MAX)
}
