//! A pod from the choice of its node to its binding: it waits for its volumes, then for its devices, and stays assumed
//! on the node meanwhile. Source: `bindingCycle`, and the PreBind phases of VolumeBinding and DynamicResources.

use std::collections::BTreeSet;
use std::sync::Arc;

use coracle_api_meta::Gate;
use coracle_plan_core::time::since;
use jiff::Timestamp;

use super::Planner;
use crate::cluster::NodeId;
use crate::info::PodInfo;
use crate::plugin::Write;
use crate::plugins::{DEFAULT_PREEMPTION, DYNAMIC_RESOURCES, dynamic_resources, volume_binding};
use crate::queue::ClusterEvent;
use crate::status::Rejection;
use crate::step::{Binding, Failure, Waited};
use crate::waits::Wait;

/// The outcome of checking a wait.
enum Progress {
    Waiting,
    Done,
    /// With the message, and the writes that let the next attempt start afresh.
    Failed(String, Vec<Write>),
}

impl Planner {
    /// Holds a binding that [`Binding::waits`], once its writes have been made. [`Self::next_waited`] returns it.
    pub fn wait(&mut self, binding: Binding, now: Timestamp) {
        let is_pending = self.queue.get(binding.pod.uid()).is_some();
        let (Some(index), true) = (self.config.profile_of(&binding.pod), is_pending) else {
            return self.release(&binding, now);
        };

        let profile = &self.config.profiles[index];
        let timeout = if is_for_volumes(&binding) { profile.volume_bind_timeout } else { profile.device_bind_timeout };
        self.waits.insert(binding, now.checked_add(timeout).unwrap_or(Timestamp::MAX));
    }

    /// Returns a binding whose wait has ended. After `None`, call again once an object changes or [`Self::next_due`] has come.
    pub fn next_waited(&mut self, now: Timestamp) -> Option<Waited> {
        loop {
            let uid = self.waits.next_to_check(now)?;
            let failed = match self.progress(self.waits.get(&uid)?, now) {
                Progress::Waiting => continue,
                Progress::Done => None,
                Progress::Failed(message, writes) => Some((message, writes)),
            };

            let mut binding = self.waits.remove(&uid)?;
            let duration = since(binding.decided, now);
            let Some((message, writes)) = failed else {
                binding.writes = std::mem::take(&mut binding.deferred);
                binding.waits = needs_wait(&binding.writes);
                binding.nominates = false;
                return Some(Waited { duration, outcome: Ok(binding) });
            };
            if let Some(failure) = self.binding_failed(&binding, message, now) {
                return Some(Waited { duration, outcome: Err(Failure { writes, ..failure }) });
            }
        }
    }

    /// Returns when a backoff or a wait ends next, if no object changes.
    #[must_use]
    pub fn next_due(&self) -> Option<Timestamp> {
        self.queue.next_due().into_iter().chain(self.waits.next_deadline()).min()
    }

    /// Frees what a binding reserved and requeues its pod. Returns the failure to record, if the pod is still pending.
    pub fn binding_failed(&mut self, binding: &Binding, message: String, now: Timestamp) -> Option<Failure> {
        let uid = binding.pod.uid();
        self.release(binding, now);
        self.queue.failed(uid, BTreeSet::new(), now);
        self.queue.get(uid).map(|pod| Failure::new(pod, "SchedulerError", message))
    }

    /// Assumes the pod on the node, with the volumes and devices that it will get there.
    pub(super) fn reserve(
        &mut self,
        profile: usize,
        pod: &Arc<PodInfo>,
        node: NodeId,
        now: Timestamp,
    ) -> Result<Binding, Rejection> {
        let profile = &self.config.profiles[profile];
        let mut writes = Vec::new();
        for plugin in profile.reservers() {
            match plugin.reserve(&mut self.cluster, pod, node) {
                Ok(own) => writes.extend(own),
                Err(rejection) => {
                    profile.reservers().rev().for_each(|plugin| plugin.unreserve(&mut self.cluster, pod, &writes));
                    return Err(rejection);
                }
            }
        }
        self.cluster.assume(pod.clone(), node);

        // A volume can end up on another node, so devices are allocated only after the volumes are bound.
        let (volumes, devices): (Vec<_>, Vec<_>) = writes.into_iter().partition(|it| matches!(it, Write::Volume(_)));
        let (writes, deferred) = if volumes.is_empty() { (devices, Vec::new()) } else { (volumes, devices) };
        Ok(Binding {
            pod: pod.clone(),
            node: self.cluster[node].name().to_owned(),
            nominates: !writes.is_empty() && self.cluster.version.has(Gate::NominatedNodeNameForExpectation),
            waits: needs_wait(&writes),
            writes,
            deferred,
            decided: now,
        })
    }

    /// Ends the wait of a pod that is no longer pending, if it has one.
    pub(super) fn end_wait(&mut self, uid: &str, now: Timestamp) {
        if let Some(binding) = self.waits.remove(uid) {
            self.release(&binding, now);
        }
    }

    fn release(&mut self, binding: &Binding, now: Timestamp) {
        let writes = [binding.writes.as_slice(), binding.deferred.as_slice()].concat();
        if let Some(profile) = self.config.profile_of(&binding.pod) {
            for plugin in self.config.profiles[profile].reservers().rev() {
                plugin.unreserve(&mut self.cluster, &binding.pod, &writes);
            }
        }
        if self.cluster.is_assumed(binding.pod.uid()) {
            self.cluster.remove_pod(binding.pod.uid(), "");
        }

        self.queue.notify(ClusterEvent::PodRemoved, now);
        if !writes.is_empty() {
            self.queue.notify(ClusterEvent::Storage, now);
            self.queue.notify(ClusterEvent::Devices, now);
        }
    }

    fn progress(&self, wait: &Wait, now: Timestamp) -> Progress {
        let Binding { pod, node, writes, .. } = &wait.binding;
        if wait.is_preempted {
            return Progress::Failed(format!("preempted by {DEFAULT_PREEMPTION}"), Vec::new());
        }
        let is_for_volumes = is_for_volumes(&wait.binding);
        let failed = |reason: String, cleanup: Vec<Write>| match is_for_volumes {
            true => Progress::Failed(volume_binding::failure_message(&reason), cleanup),
            false => Progress::Failed(format!("running PreBind plugin {DYNAMIC_RESOURCES:?}: {reason}"), cleanup),
        };

        // The deletion of a node drops the pods that are assumed on it, so this also notices a new node of the same name.
        let Some((_, id)) = self.cluster.pod(pod.uid()) else {
            return failed(format!("failed to get node {node:?}: node {node:?} not found"), Vec::new());
        };
        let is_overdue = wait.deadline <= now;
        if is_for_volumes {
            return match volume_binding::are_bound(&self.cluster.storage, pod, &self.cluster[id].node, writes) {
                Ok(true) => Progress::Done,
                Ok(false) if is_overdue => failed("context deadline exceeded".to_owned(), Vec::new()),
                Ok(false) => Progress::Waiting,
                Err(reason) => failed(reason, Vec::new()),
            };
        }
        match self.cluster.devices.unready_claims(pod, writes) {
            Ok(claims) if claims.is_empty() => Progress::Done,
            Ok(claims) if is_overdue => {
                let (reason, cleanup) = dynamic_resources::time_out(pod, &claims);
                failed(reason, cleanup)
            }
            Ok(_) => Progress::Waiting,
            Err(reason) => failed(reason, Vec::new()),
        }
    }
}

fn is_for_volumes(binding: &Binding) -> bool {
    matches!(binding.writes.first(), Some(Write::Volume(_)))
}

fn needs_wait(writes: &[Write]) -> bool {
    writes.iter().any(|write| match write {
        Write::Volume(_) => true,
        Write::Devices(write) => write.has_binding_conditions(),
    })
}
