//! The scheduling queue: pods are active, backing off or unschedulable. No operation visits pods that it does not move.
//! Source: `pkg/scheduler/backend/queue`.

mod active;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use coracle_backoff::Backoff;
use jiff::Timestamp;

use self::active::ActivePods;
use crate::HashMap;
use crate::info::PodInfo;
use crate::object::Source;

/// An unschedulable pod is retried after this long even without a relevant event.
const UNSCHEDULABLE_MAX: Duration = Duration::from_secs(5 * 60);

/// An event that may make a pod schedulable.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ClusterEvent {
    /// A node was added, or changed in a way that affects scheduling.
    Node,
    /// A pod left its node or was scaled down, or a nomination ended.
    PodRemoved,
    /// A pod was assigned to a node or began to terminate, or its labels or those of a namespace changed.
    PodAssigned,
    /// An object of [`Source::Storage`] changed.
    Storage,
    /// An object of [`Source::Devices`] changed.
    Devices,
}

/// The default delay before a pod is tried again.
pub(crate) const BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(10));

/// Numbers the pods in their order of arrival.
type Ticket = u64;
/// Orders the pods of a namespace by higher priority, then longer wait, then arrival.
type Rank = (Reverse<i32>, Timestamp, Ticket);

#[derive(Debug, Clone)]
struct QueuedPod {
    pod: Arc<PodInfo>,
    attempts: u32,
    first_attempt: Option<Timestamp>,
    /// When the pod last became active.
    activated: Timestamp,
    state: PodState,
    /// The UIDs of the pods that it has preempted and that still exist.
    victims: Vec<String>,
}

#[derive(Debug, Clone)]
enum PodState {
    Active,
    Backoff(Timestamp),
    Unschedulable {
        events: BTreeSet<ClusterEvent>,
        since: Timestamp,
    },
    Gated,
    /// Waits for the first list of a source.
    Parked(Source),
    /// Returned by [`Queue::pop`], and being scheduled or bound.
    InFlight,
}

/// The number of waiting pods in each of upstream's queues.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct PendingPods {
    /// Due for an attempt, or waiting for the first list of a source.
    pub active: usize,
    /// Waiting for the end of a backoff.
    pub backoff: usize,
    /// Waiting for a change of the cluster.
    pub unschedulable: usize,
    /// Held back by scheduling gates.
    pub gated: usize,
}

/// The pods waiting to be scheduled.
#[derive(Debug, Clone)]
pub struct Queue {
    backoff: Backoff,
    tickets: HashMap<String, Ticket>,
    next_ticket: Ticket,
    pods: HashMap<Ticket, QueuedPod>,
    active: ActivePods,
    timers: BTreeSet<(Timestamp, Ticket)>,
    by_event: BTreeMap<ClusterEvent, BTreeSet<Ticket>>,
    parked: BTreeMap<Source, BTreeSet<Ticket>>,
    /// By the UID of a victim. An entry lasts as long as the victim.
    preemptors: HashMap<String, BTreeSet<Ticket>>,
    pending: PendingPods,
}

fn affects_scheduling(before: &PodInfo, after: &PodInfo) -> bool {
    let claims = |pod: &PodInfo| pod.pod().status.as_ref().and_then(|status| status.resource_claim_statuses.clone());
    before.pod().spec != after.pod().spec || before.labels() != after.labels() || claims(before) != claims(after)
}

fn toggle<T: Ord>(set: &mut BTreeSet<T>, entry: T, exists: bool) {
    if exists {
        set.insert(entry)
    } else {
        set.remove(&entry)
    };
}

impl Default for Queue {
    fn default() -> Self {
        Self::new(BACKOFF)
    }
}

impl Queue {
    /// Creates an empty queue.
    #[must_use]
    pub fn new(backoff: Backoff) -> Self {
        Self {
            backoff,
            tickets: HashMap::default(),
            next_ticket: 0,
            pods: HashMap::default(),
            active: ActivePods::default(),
            timers: BTreeSet::new(),
            by_event: BTreeMap::new(),
            parked: BTreeMap::new(),
            preemptors: HashMap::default(),
            pending: PendingPods::default(),
        }
    }

    /// Returns the number of pods, in any state.
    #[must_use]
    pub fn len(&self) -> usize {
        self.pods.len()
    }

    /// Returns whether there is no pod in any state.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.pods.is_empty()
    }

    /// Returns the latest version of a queued pod.
    #[must_use]
    pub fn get(&self, uid: &str) -> Option<&Arc<PodInfo>> {
        self.find(uid).map(|(_, queued)| &queued.pod)
    }

    /// Counts the pods that are not being scheduled or bound.
    #[must_use]
    pub fn pending(&self) -> PendingPods {
        self.pending
    }

    /// Returns how often a pod has been tried, and when first. `None` before its first attempt.
    #[must_use]
    pub fn attempts(&self, uid: &str) -> Option<(u32, Timestamp)> {
        let (_, queued) = self.find(uid)?;
        Some((queued.attempts, queued.first_attempt?))
    }

    fn find(&self, uid: &str) -> Option<(Ticket, &QueuedPod)> {
        let ticket = *self.tickets.get(uid)?;
        Some((ticket, self.pods.get(&ticket)?))
    }

    /// Adds or updates a pod. A gated pod is held back.
    pub fn set(&mut self, pod: Arc<PodInfo>, is_gated: bool, now: Timestamp) {
        let known = self.tickets.get(pod.uid()).copied();
        let Some((ticket, queued)) = known.and_then(|ticket| Some((ticket, self.pods.get_mut(&ticket)?))) else {
            let ticket = self.next_ticket;
            self.next_ticket += 1;
            self.tickets.insert(pod.uid().to_owned(), ticket);
            let state = if is_gated { PodState::Gated } else { PodState::Active };
            self.pods.insert(
                ticket,
                QueuedPod { pod, attempts: 0, first_attempt: None, activated: now, state, victims: Vec::new() },
            );
            return self.index(ticket, true);
        };
        let wakes = match queued.state {
            PodState::Gated => !is_gated,
            PodState::Unschedulable { .. } => affects_scheduling(&queued.pod, &pod),
            _ => false,
        };
        // The priority is part of the rank. Any other update must not cost the namespace its turn.
        if queued.pod.priority() == pod.priority() {
            queued.pod = pod;
        } else {
            self.update(ticket, |queued| queued.pod = pod);
        }
        if wakes {
            self.activate(ticket, now);
        }
    }

    /// Drops a pod from whatever state it is in. An unknown UID is ignored.
    pub fn remove(&mut self, uid: &str) {
        if let Some(ticket) = self.tickets.remove(uid) {
            self.index(ticket, false);
            self.pods.remove(&ticket);
        }
    }

    /// Adds the pod to the sets of its state, or removes it from them.
    fn index(&mut self, ticket: Ticket, exists: bool) {
        let Some(queued) = self.pods.get(&ticket) else { return };
        match &queued.state {
            PodState::Active => {
                self.active.toggle(
                    queued.pod.namespace(),
                    (Reverse(queued.pod.priority()), queued.activated, ticket),
                    exists,
                );
            }
            PodState::Backoff(until) => toggle(&mut self.timers, (*until, ticket), exists),
            PodState::Unschedulable { events, since } => {
                toggle(&mut self.timers, (*since + UNSCHEDULABLE_MAX, ticket), exists);
                events.iter().for_each(|event| toggle(self.by_event.entry(*event).or_default(), ticket, exists));
            }
            PodState::Parked(source) => toggle(self.parked.entry(*source).or_default(), ticket, exists),
            PodState::Gated | PodState::InFlight => {}
        }
        let count = match queued.state {
            PodState::Active | PodState::Parked(_) => &mut self.pending.active,
            PodState::Backoff(_) => &mut self.pending.backoff,
            PodState::Unschedulable { .. } => &mut self.pending.unschedulable,
            PodState::Gated => &mut self.pending.gated,
            PodState::InFlight => return,
        };
        *count = if exists { *count + 1 } else { count.saturating_sub(1) };
    }

    fn update(&mut self, ticket: Ticket, change: impl FnOnce(&mut QueuedPod)) {
        self.index(ticket, false);
        self.pods.entry(ticket).and_modify(change);
        self.index(ticket, true);
    }

    fn activate(&mut self, ticket: Ticket, now: Timestamp) {
        self.update(ticket, |queued| (queued.state, queued.activated) = (PodState::Active, now));
    }

    /// Returns the next pod to schedule. It stays in flight until [`Self::failed`], [`Self::park`] or [`Self::remove`].
    pub fn pop(&mut self, now: Timestamp) -> Option<Arc<PodInfo>> {
        while let Some(&(_, ticket)) = self.timers.first().filter(|(due, _)| *due <= now) {
            self.activate(ticket, now);
        }
        let ticket = self.active.pop()?;
        self.pending.active = self.pending.active.saturating_sub(1);
        let queued = self.pods.get_mut(&ticket)?;
        queued.state = PodState::InFlight;
        queued.first_attempt.get_or_insert(now);
        queued.attempts = queued.attempts.saturating_add(1);
        Some(queued.pod.clone())
    }

    /// Returns when the next pod becomes active if no event occurs.
    #[must_use]
    pub fn next_due(&self) -> Option<Timestamp> {
        self.timers.first().map(|(due, _)| *due)
    }

    /// Requeues a pod that was not scheduled. Without `events` it is retried after its backoff.
    pub fn failed(&mut self, uid: &str, events: BTreeSet<ClusterEvent>, now: Timestamp) {
        let Some((ticket, queued)) = self.find(uid) else { return };
        let state = match events.is_empty() {
            true => PodState::Backoff(now.checked_add(self.backoff.delay(queued.attempts)).unwrap_or(Timestamp::MAX)),
            false => PodState::Unschedulable { events, since: now },
        };
        self.update(ticket, |queued| queued.state = state);
    }

    /// Holds a popped pod back until [`Self::unpark`]. It keeps its rank.
    pub fn park(&mut self, uid: &str, source: Source) {
        let Some((ticket, _)) = self.find(uid) else { return };
        self.update(ticket, |queued| {
            (queued.state, queued.attempts) = (PodState::Parked(source), queued.attempts.saturating_sub(1));
        });
    }

    /// Activates the pods that were waiting for the objects of `source` to be loaded.
    pub fn unpark(&mut self, source: Source) {
        for ticket in self.parked.remove(&source).unwrap_or_default() {
            self.update(ticket, |queued| queued.state = PodState::Active);
        }
    }

    /// Records whom a pod preempts.
    pub fn preempts(&mut self, uid: &str, victims: Vec<String>) {
        let Some((ticket, _)) = self.find(uid) else { return };
        for victim in &victims {
            self.preemptors.entry(victim.clone()).or_default().insert(ticket);
        }
        self.pods.entry(ticket).and_modify(|queued| queued.victims = victims);
    }

    /// Ends the backoff of the pods whose last victim this was. An earlier attempt could preempt a second time.
    pub fn victim_removed(&mut self, uid: &str, now: Timestamp) {
        for ticket in self.preemptors.remove(uid).unwrap_or_default() {
            let Some(queued) = self.pods.get_mut(&ticket) else { continue };
            let was_last = queued.victims == [uid];
            queued.victims.retain(|victim| victim != uid);
            if was_last && matches!(queued.state, PodState::Backoff(_) | PodState::Unschedulable { .. }) {
                self.activate(ticket, now);
            }
        }
    }

    /// Requeues a pod whose nominated node went to another pod.
    pub fn displaced(&mut self, uid: &str, now: Timestamp) {
        if let Some((_, QueuedPod { state: PodState::Unschedulable { .. }, .. })) = self.find(uid) {
            self.failed(uid, BTreeSet::new(), now);
        }
    }

    /// Requeues the pods that wait for the event. Those still in their backoff wait for it to end.
    pub fn notify(&mut self, event: ClusterEvent, now: Timestamp) {
        for ticket in self.by_event.remove(&event).unwrap_or_default() {
            let Some(QueuedPod { state: PodState::Unschedulable { since, .. }, attempts, .. }) = self.pods.get(&ticket)
            else {
                continue;
            };
            match since.checked_add(self.backoff.delay(*attempts)).unwrap_or(Timestamp::MAX) {
                until if until <= now => self.activate(ticket, now),
                until => self.update(ticket, |queued| queued.state = PodState::Backoff(until)),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::Pod;

    use super::*;

    #[test]
    fn counts_pods_by_queue_and_remembers_the_first_attempt() {
        let at = |second| Timestamp::from_second(second).expect("a time");
        let counts = |queue: &Queue| {
            let PendingPods { active, backoff, unschedulable, gated } = queue.pending();
            [active, backoff, unschedulable, gated]
        };
        let mut queue = Queue::default();
        for uid in ["a", "b", "gated"] {
            let mut pod = Pod::default();
            pod.metadata.uid = Some(uid.to_owned());
            queue.set(Arc::new(PodInfo::new(Arc::new(pod))), uid == "gated", at(0));
        }
        assert_eq!(counts(&queue), [2, 0, 0, 1]);
        assert!(queue.pop(at(1)).is_some() && queue.pop(at(1)).is_some());
        queue.failed("a", BTreeSet::new(), at(1));
        queue.failed("b", [ClusterEvent::Node].into(), at(1));
        assert_eq!(counts(&queue), [0, 1, 1, 1]);
        queue.remove("gated");
        assert!(queue.pop(at(30)).is_some());
        assert_eq!((counts(&queue), queue.attempts("a")), ([0, 0, 1, 0], Some((2, at(1)))));
    }

    #[test]
    fn namespaces_take_turns_within_a_priority() {
        let now = Timestamp::UNIX_EPOCH;
        // The first letter of a pod's UID is its namespace.
        let add = |queue: &mut Queue, uids: &[&str], priority: i32| {
            for &uid in uids {
                let mut pod = Pod::default();
                pod.metadata.uid = Some(uid.to_owned());
                pod.metadata.namespace = Some(uid[..1].to_owned());
                pod.spec.get_or_insert_default().priority = Some(priority);
                queue.set(Arc::new(PodInfo::new(Arc::new(pod))), false, now);
            }
        };
        let pop = |queue: &mut Queue, count: usize| {
            Vec::from_iter((0..count).filter_map(|_| Some(queue.pop(now)?.uid().to_owned()))).join(" ")
        };

        let mut queue = Queue::default();
        add(&mut queue, &["z1", "z2", "z3", "z4", "z5", "b1", "b2", "c1"], 0);
        assert_eq!(pop(&mut queue, 2), "z1 b1");

        add(&mut queue, &["c1", "d1"], 0);
        add(&mut queue, &["e1", "e2"], 1);
        queue.remove("z2");
        assert_eq!(pop(&mut queue, 20), "e1 e2 c1 z3 b2 d1 z4 z5");
    }
}
