//! The scheduler as a state machine: changes of objects go in, bindings and failures come out.

mod binding;

use std::collections::BTreeSet;
use std::sync::Arc;

use coracle_api_meta::KubeVersion;
use coracle_api_types::Object;
use coracle_budget::Cost;
use coracle_plan_core::intern::Interner;
use coracle_plan_core::pod::{is_finished, node_name};
use coracle_plan_core::rng::Rng;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;

use crate::cluster::query::TERMS_MAX;
use crate::cluster::{Cluster, NodeId};
use crate::config::{Config, Profile};
use crate::cycle::Cycle;
use crate::explain::{self, Diagnosis};
use crate::held_pod::{HeldPod, Labels, LoadPod};
use crate::info::PodInfo;
use crate::node_cache::{NodeCache, Signature};
use crate::object::{ApiObject, Source};
use crate::preemption::{self, Nomination};
use crate::queue::{ClusterEvent, Queue};
use crate::scoring;
use crate::step::{ExtenderVerdict, Failure, Shortlist, Step};
use crate::waits::Waits;

/// The cache, the queue and the profiles of one scheduler.
#[derive(Debug, Clone)]
pub struct Planner {
    config: Arc<Config>,
    cluster: Cluster,
    queue: Queue,
    waits: Waits,
    /// One per profile.
    caches: Vec<NodeCache>,
    /// Where in the search order the next cycle starts.
    position: usize,
    wanted: BTreeSet<Source>,
    synced: BTreeSet<Source>,
    rng: Rng,
    labels: Interner<Labels>,
}

/// A cycle's outcome, before it is recorded.
enum Decision {
    Node(NodeId),
    Fail(Failure),
    Extend(Shortlist),
}

/// Input.
impl Planner {
    /// `seed` breaks ties between nodes.
    #[must_use]
    pub fn new(config: Arc<Config>, seed: u64) -> Self {
        Self {
            cluster: Cluster::default(),
            queue: Queue::new(config.backoff),
            waits: Waits::default(),
            caches: vec![NodeCache::default(); config.profiles.len()],
            position: 0,
            wanted: BTreeSet::new(),
            synced: BTreeSet::new(),
            rng: Rng::new(seed),
            labels: Interner::default(),
            config,
        }
    }

    /// Sets the Kubernetes version whose features later decisions use.
    pub fn set_version(&mut self, version: KubeVersion) {
        self.cluster.version = version;
    }

    /// Returns the cache, including the pods that are only assumed on their nodes.
    #[must_use]
    pub fn cluster(&self) -> &Cluster {
        &self.cluster
    }

    /// Returns the pods that wait to be scheduled.
    #[must_use]
    pub fn queue(&self) -> &Queue {
        &self.queue
    }

    /// Returns the sources that pods have needed so far. Those pods wait for [`Self::source_synced`].
    #[must_use]
    pub fn wanted_sources(&self) -> &BTreeSet<Source> {
        &self.wanted
    }

    /// Declares that all existing objects of the source have been passed to [`Self::set`].
    pub fn source_synced(&mut self, source: Source) {
        self.synced.insert(source);
        self.queue.unpark(source);
    }

    /// Adds or updates an object. If it replaces one with another UID, remove that first.
    pub fn set(&mut self, object: &ApiObject, now: Timestamp) {
        self.apply(object, true, now);
    }

    /// Like [`Self::set`], but keeps only a summary of a pod that has a node. `load` must return the same version.
    pub fn set_loadable(&mut self, pod: &Arc<Pod>, load: LoadPod, now: Timestamp) {
        let node = node_name(pod);
        if node.is_empty() || is_finished(pod) {
            return self.apply_pod(pod, true, now);
        }
        let mut info = PodInfo::new(pod.clone());
        info.held = HeldPod::summary(pod, load, &mut self.labels);
        self.set_assigned(Arc::new(info), node, now);
    }

    /// Removes an object, given its last known version.
    pub fn remove(&mut self, object: &ApiObject, now: Timestamp) {
        self.apply(object, false, now);
    }

    fn apply(&mut self, object: &ApiObject, exists: bool, now: Timestamp) {
        use ApiObject as O;
        self.waits.notify(object);
        let event = match object {
            O::Pod(pod) => return self.apply_pod(pod, exists, now),
            O::Node(node) if exists => self.cluster.set_node(node).then_some(ClusterEvent::Node),
            O::Node(node) => {
                // Its pods stop counting, its topology domain may be gone, and PVCs no longer wait for it.
                self.cluster.remove_node(node.name());
                Some(ClusterEvent::Node)
            }
            O::Namespace(object) => self.cluster.apply_namespace(object, exists).then_some(ClusterEvent::PodAssigned),
            O::PodDisruptionBudget(budget) => return self.cluster.apply_budget(budget, exists),
            O::Service(_) | O::ReplicationController(_) | O::ReplicaSet(_) | O::StatefulSet(_) => {
                return self.cluster.workloads.apply(object, exists);
            }
            O::PersistentVolume(_)
            | O::PersistentVolumeClaim(_)
            | O::StorageClass(_)
            | O::CSIDriver(_)
            | O::CSINode(_)
            | O::CSIStorageCapacity(_)
            | O::VolumeAttachment(_) => {
                self.cluster.storage.apply(object, exists);
                Some(ClusterEvent::Storage)
            }
            // A class may provide an extended resource, as if the nodes had gained it.
            O::DeviceClass(_) => self.cluster.devices.apply(object, exists).then_some(ClusterEvent::Node),
            O::ResourceClaim(_) | O::ResourceSlice(_) | O::DeviceTaintRule(_) => {
                self.cluster.devices.apply(object, exists).then_some(ClusterEvent::Devices)
            }
        };
        if let Some(event) = event {
            self.queue.notify(event, now);
        }
    }

    fn apply_pod(&mut self, pod: &Arc<Pod>, exists: bool, now: Timestamp) {
        let node = node_name(pod);
        if !exists || is_finished(pod) || (node.is_empty() && pod.is_deleting()) {
            self.end_wait(pod.uid(), now);
            self.queue.remove(pod.uid());
            self.queue.victim_removed(pod.uid(), now);
            if self.cluster.remove_pod(pod.uid(), node) {
                self.queue.notify(ClusterEvent::PodRemoved, now);
            }
        } else if node.is_empty() {
            self.set_pending(Arc::new(PodInfo::new(pod.clone())), now);
        } else {
            self.set_assigned(Arc::new(PodInfo::new(pod.clone())), node, now);
        }
    }

    fn set_pending(&mut self, pod: Arc<PodInfo>, now: Timestamp) {
        let Some(profile) = self.config.profile_of(&pod) else { return };
        self.follow_nomination(&pod, now);
        let profile = &self.config.profiles[profile];
        let awaits_claims =
            pod.awaits_generated_claims() && profile.needs(&pod).any(|source| source == Source::Devices);
        let is_gated = awaits_claims || (profile.honors_gates && pod.is_gated());
        self.queue.set(pod, is_gated, now);
    }

    /// Keeps room where the pod's status says, whoever wrote it. Source: `UpdateNominatedPod`.
    fn follow_nomination(&mut self, pod: &Arc<PodInfo>, now: Timestamp) {
        // An assumed pod counts on its node already.
        if self.cluster.is_assumed(pod.uid()) {
            return;
        }

        // Until the status changes, the cache is newer: the scheduler's own write may be under way.
        let is_changed = self.queue.get(pod.uid()).is_none_or(|old| old.nominated_node() != pod.nominated_node());
        let before = self.cluster.nomination(pod.uid()).map(str::to_owned);
        let after = if is_changed { pod.nominated_node() } else { before.as_deref() };
        match after {
            Some(node) => self.cluster.nominate(pod.clone(), node),
            None => _ = self.cluster.clear_nomination(pod.uid()),
        }
        if before.is_some() && before.as_deref() != after {
            self.queue.notify(ClusterEvent::PodRemoved, now);
        }
    }

    fn set_assigned(&mut self, pod: Arc<PodInfo>, node: &str, now: Timestamp) {
        self.end_wait(pod.uid(), now);
        let was_pending = self.queue.get(pod.uid()).is_some();
        let old = self.cluster.pod(pod.uid());
        let is_relabeled =
            old.is_none_or(|(old, _)| old.labels() != pod.labels() || old.is_deleting() != pod.is_deleting());
        let frees = old.is_some_and(|(old, id)| old.requests != pod.requests || self.cluster[id].name() != node)
            || self.cluster.nominated_node(pod.uid()).is_some();
        self.queue.remove(pod.uid());
        self.cluster.set_pod(pod, node);
        if was_pending || is_relabeled {
            self.queue.notify(ClusterEvent::PodAssigned, now);
        }
        if frees {
            self.queue.notify(ClusterEvent::PodRemoved, now);
        }
    }
}

/// Output.
impl Planner {
    /// Schedules the next pod. After `None`, call again once an object changes or [`Self::next_due`] has come.
    pub fn next(&mut self, now: Timestamp) -> Option<Step> {
        loop {
            let pod = self.queue.pop(now)?;
            let Some(profile) = self.config.profile_of(&pod) else { continue };
            let mut missing = None;
            for source in self.config.profiles[profile].needs(&pod).filter(|source| !self.synced.contains(source)) {
                self.wanted.insert(source);
                missing = Some(source);
            }
            match missing {
                Some(source) => self.queue.park(pod.uid(), source),
                None => return Some(self.schedule(profile, &pod, now)),
            }
        }
    }

    pub(crate) fn schedule(&mut self, profile: usize, pod: &Arc<PodInfo>, now: Timestamp) -> Step {
        let decision = self.within_budget(profile, pod, |planner| planner.decide(profile, pod));
        self.record(profile, pod, decision, now)
    }

    /// Runs a cycle, which changes only caches. If it panics or is over budget, only this pod fails.
    fn within_budget(
        &mut self,
        profile: usize,
        pod: &Arc<PodInfo>,
        cycle: impl FnOnce(&mut Self) -> Decision,
    ) -> Decision {
        let why = if pod.terms.len() > TERMS_MAX {
            format!("it has more than {TERMS_MAX} pod affinity and anti-affinity terms")
        } else {
            match coracle_budget::run(Cost::OBJECT_MAX, || cycle(self)) {
                Ok(decision) => return decision,
                Err(fault) => fault.to_string(),
            }
        };
        self.caches[profile] = NodeCache::default();

        let mut failure = Failure::new(pod, "SchedulerError", format!("the pod is set aside: {why}"));
        // It then waits for a change of a Node, instead of being retried every few seconds.
        failure.plugins.insert(crate::plugins::NODE_UNSCHEDULABLE);
        Decision::Fail(failure)
    }

    fn decide(&mut self, index: usize, pod: &Arc<PodInfo>) -> Decision {
        let cluster = &self.cluster;
        let profile = &self.config.profiles[index];
        let cycle = match start_cycle(cluster, profile, pod) {
            Ok(cycle) => cycle,
            Err(failure) => return Decision::Fail(*failure),
        };
        let mut cached = cycle.signature(&mut self.caches[index]);
        let (feasible, diagnosis) = cycle.find_feasible(cached.as_deref_mut(), &mut self.position);
        if let Some(message) = cycle.error() {
            return Decision::Fail(Failure::new(pod, "SchedulerError", message));
        }
        if !feasible.is_empty() && self.config.extenders.iter().any(|extender| extender.judges(pod)) {
            let nodes = feasible.iter().map(|id| cluster[*id].node.clone()).collect();
            return Decision::Extend(Shortlist { pod: pod.clone(), nodes, diagnosis });
        }
        match scoring::select(&cycle, cached.as_deref_mut(), &feasible, vec![0; feasible.len()], &mut self.rng) {
            Some(node) => Decision::Node(node),
            None => Decision::Fail(no_feasible_node(&cycle, cached, &diagnosis, &mut self.rng)),
        }
    }

    /// Completes a cycle with the extenders' verdict or error. The result is never [`Step::Extend`].
    pub fn resume(&mut self, shortlist: Shortlist, verdict: Result<ExtenderVerdict, String>, now: Timestamp) -> Step {
        let pod = shortlist.pod.clone();
        let profile = self.config.profile_of(&pod).unwrap_or_default();
        let decision = match verdict {
            Ok(verdict) => {
                self.within_budget(profile, &pod, |planner| planner.decide_extended(profile, shortlist, verdict))
            }
            Err(message) => Decision::Fail(Failure::new(&pod, "SchedulerError", message)),
        };
        self.record(profile, &pod, decision, now)
    }

    fn decide_extended(&mut self, index: usize, shortlist: Shortlist, mut verdict: ExtenderVerdict) -> Decision {
        let Shortlist { pod, nodes, mut diagnosis } = shortlist;
        let cycle = match start_cycle(&self.cluster, &self.config.profiles[index], &pod) {
            Ok(cycle) => cycle,
            Err(failure) => return Decision::Fail(*failure),
        };
        let mut feasible = Vec::new();
        let mut totals = Vec::new();
        for (name, id) in nodes.iter().filter_map(|node| Some((node.name(), self.cluster.node_id(node.name())?))) {
            if let Some(score) = verdict.scores.get(name) {
                feasible.push(id);
                totals.push(*score);
            } else if let Some(rejection) = verdict.rejections.remove(name) {
                diagnosis.add(id, rejection);
            }
        }
        let mut cached = cycle.signature(&mut self.caches[index]);
        if let Some(node) = scoring::select(&cycle, cached.as_deref_mut(), &feasible, totals, &mut self.rng) {
            return Decision::Node(node);
        }
        let mut failure = no_feasible_node(&cycle, cached, &diagnosis, &mut self.rng);
        // No event tells when an extender changes its mind, so the pod is retried after its backoff.
        failure.plugins.clear();
        Decision::Fail(failure)
    }

    fn record(&mut self, profile: usize, pod: &Arc<PodInfo>, decision: Decision, now: Timestamp) -> Step {
        let nominated = self.cluster.nominated_node(pod.uid());
        let step = self.commit(profile, pod, decision, now);
        let held = self.cluster.pod(pod.uid()).map(|(_, node)| node).or(self.cluster.nominated_node(pod.uid()));
        if nominated.is_some() && held != nominated {
            self.queue.notify(ClusterEvent::PodRemoved, now);
        }
        if let Step::Fail(failure) = &step {
            self.queue.failed(pod.uid(), self.config.profiles[profile].requeue_events(&failure.plugins), now);
        }
        step
    }

    /// Assumes or nominates the pod.
    fn commit(&mut self, profile: usize, pod: &Arc<PodInfo>, decision: Decision, now: Timestamp) -> Step {
        let mut failure = match decision {
            Decision::Extend(shortlist) => return Step::Extend(shortlist),
            Decision::Fail(failure) => failure,
            Decision::Node(node) => match self.reserve(profile, pod, node, now) {
                Ok(binding) => return Step::Bind(binding),
                Err(rejection) => {
                    let reasons = rejection.messages().join(", ");
                    let message = format!("running Reserve plugin {:?}: {reasons}", rejection.plugin);
                    Failure::new(pod, "SchedulerError", message)
                }
            },
        };
        match &mut failure.nomination {
            Nomination::Preempt(preemption) => {
                // From Kubernetes 1.36, a victim that is still waiting to be bound is not deleted.
                if self.cluster.version.minor() >= 36 {
                    let waiting = preemption.victims.extract_if(.., |victim| self.waits.preempt(victim.uid()));
                    preemption.requeued = waiting.collect();
                }
                self.queue
                    .preempts(pod.uid(), preemption.victims.iter().map(|victim| victim.uid().to_owned()).collect());
                for other in &preemption.displaced {
                    self.cluster.clear_nomination(other.uid());
                    self.queue.displaced(other.uid(), now);
                }
                self.cluster.nominate(pod.clone(), &preemption.node);
            }
            Nomination::Clear => _ = self.cluster.clear_nomination(pod.uid()),
            Nomination::Keep => {}
        }
        Step::Fail(failure)
    }

    /// Retries a pod after its backoff because the writes or evictions of its [`Failure`] did not succeed.
    pub fn retry(&mut self, uid: &str, now: Timestamp) {
        self.queue.displaced(uid, now);
    }
}

/// Runs the PreFilter phase, or says why the pod fits nowhere.
pub(crate) fn start_cycle<'a>(
    cluster: &'a Cluster,
    profile: &'a Profile,
    pod: &'a Arc<PodInfo>,
) -> Result<Cycle<'a>, Box<Failure>> {
    if cluster.node_count() == 0 {
        let mut failure = Failure::new(pod, "Unschedulable", "no nodes available to schedule pods".to_owned());
        failure.plugins.insert(crate::plugins::NODE_UNSCHEDULABLE);
        return Err(Box::new(failure));
    }
    Cycle::new(cluster, profile, pod).map_err(|rejection| {
        let message = explain::summary(cluster.node_count(), &rejection.messages());
        let mut failure = Failure::new(pod, "Unschedulable", message);
        failure.plugins.insert(rejection.plugin);
        post_filter(cluster, profile, &mut failure, |_| preemption::not_helpful(cluster, pod));
        Box::new(failure)
    })
}

pub(crate) fn no_feasible_node(
    cycle: &Cycle<'_>,
    cached: Option<&mut Signature>,
    diagnosis: &Diagnosis,
    rng: &mut Rng,
) -> Failure {
    let nodes = cycle.cluster.node_count();
    let mut failure = Failure::new(cycle.pod, "Unschedulable", diagnosis.message(nodes));
    failure.plugins.extend(diagnosis.counts(nodes).iter().map(|(rejection, _)| rejection.plugin));
    let preempt = |args| preemption::try_preempt(cycle, cached, args, diagnosis, rng);
    post_filter(cycle.cluster, cycle.profile, &mut failure, preempt);
    failure
}

/// Runs the PostFilter phase, of which preemption is the last part.
fn post_filter(
    cluster: &Cluster,
    profile: &Profile,
    failure: &mut Failure,
    preempt: impl FnOnce(crate::config::PreemptionArgs) -> (Nomination, String),
) {
    let mut notes = Vec::new();
    for plugin in &profile.post_filters {
        let result = plugin.post_filter(cluster, &failure.pod);
        notes.extend(Some(result.message).filter(|message| !message.is_empty()));
        failure.writes.extend(result.writes);
    }
    if let Some(args) = profile.preemption.filter(|_| failure.writes.is_empty()) {
        let (nomination, note) = preempt(args);
        if matches!(nomination, Nomination::Preempt(_)) {
            notes.clear();
        }
        if !note.is_empty() {
            notes.push(format!("preemption: {note}"));
        }
        failure.nomination = nomination;
    }
    if !notes.is_empty() {
        failure.message = format!("{} {}", failure.message, notes.join(", "));
    }
}
