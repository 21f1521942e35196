//! Monitors node pressure and reclaims resources: the files of terminated pods and unused images first, then one pod
//! at a time.
//!
//! `plan-pods` makes the decisions. Pod usage is measured only under pressure, and for pods with ephemeral storage
//! limits.

mod observe;
mod open_files;
mod usage;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use coracle_api_types::Object;
use coracle_plan_pods::Ended;
use coracle_plan_pods::eviction::{
    Candidate, Monitor, PodUsage, Shortage, Signal, choose, has_storage_limits, over_limit,
};
use coracle_problems::Source;
use coracle_tasks::warn_limited;
use k8s_openapi::api::core::v1::Pod;
use tokio::sync::oneshot;

use crate::context::Ctx;
use crate::gc;
use crate::metrics::EVICTIONS;
pub(crate) use usage::{Files, measure_files};

/// How long to wait for pods to free their resources. Source: kubelet `podCleanupTimeout`.
const CLEANUP_WAIT_MAX: Duration = Duration::from_secs(30);
/// The pause after an eviction. Some file systems free the space of deleted files in the background.
const SETTLE_TIME: Duration = Duration::from_secs(2);
/// How many checks in a row may put off an eviction because the usage of a pod is unknown.
const PARTIAL_CHECKS_MAX: u32 = 2;

pub(crate) async fn run(ctx: Ctx) {
    let monitor = Monitor::new(&ctx.config.eviction, ctx.config.enforce_node_allocatable);
    let mut manager =
        Manager { ctx, monitor, evicted: BTreeSet::new(), partial_checks: 0, low_disk: Source::default() };
    loop {
        let interval = manager.ctx.config.monitor_interval;
        let has_evicted = manager.synchronize().await;
        tokio::time::sleep(if has_evicted { SETTLE_TIME.min(interval) } else { interval }).await;
    }
}

struct Manager {
    ctx: Ctx,
    monitor: Monitor,
    /// The UIDs of evicted pods that are still terminating.
    evicted: BTreeSet<String>,
    /// The consecutive checks under pressure at which the usage of a pod was unknown.
    partial_checks: u32,
    /// Says what holds the disk, for as long as the node has `DiskPressure`.
    low_disk: Source,
}

/// A pod with its usage.
struct Measured {
    pod: Arc<Pod>,
    usage: PodUsage,
    is_active: bool,
}

impl Measured {
    fn candidate(&self) -> Candidate<'_> {
        Candidate { pod: &self.pod, usage: &self.usage, is_active: self.is_active }
    }
}

impl Manager {
    /// Checks the signals and limits once. Returns whether a pod was evicted.
    async fn synchronize(&mut self) -> bool {
        let shortages = self.shortages().await;
        self.evicted.retain(|uid| self.ctx.admission.holds(uid));
        // Before all pods are known, the wrong one would be chosen. Without the API server, only static pods are known,
        // which are never evicted.
        if !self.ctx.workers.is_complete() {
            return false;
        }
        if self.enforce_limits().await {
            return true;
        }
        match shortages.first() {
            Some(shortage) => self.reclaim(shortage.signal).await,
            None => {
                self.partial_checks = 0;
                false
            }
        }
    }

    /// Measures the signals and updates the node's conditions.
    async fn shortages(&mut self) -> Vec<Shortage> {
        let observations = observe::observe(&self.ctx).await;
        let shortages = self.monitor.update(&observations, Instant::now());
        let conditions = self.monitor.conditions();
        if !conditions.contains(&"DiskPressure") {
            self.low_disk.clear();
        }
        self.ctx.admission.set_pressure(conditions);
        shortages
    }

    /// Evicts the pods that exceed their ephemeral storage limits. Returns whether there was one.
    async fn enforce_limits(&mut self) -> bool {
        let mut cleanups = Vec::new();
        for (uid, snapshot) in self.ctx.workers.snapshots() {
            let Some(pod) = snapshot.pod.filter(|pod| has_storage_limits(pod)) else { continue };
            if !self.ctx.admission.holds(&uid) || self.evicted.contains(&uid) {
                continue;
            }
            let usage = usage::measure(&self.ctx, &pod, &snapshot.runtime, None).await;
            if let Some((kind, ended)) = over_limit(&Candidate { pod: &pod, usage: &usage, is_active: true }) {
                cleanups.push(self.evict(&pod, kind, ended));
            }
        }
        let has_evicted = !cleanups.is_empty();
        wait_for(cleanups).await;
        has_evicted
    }

    /// Frees what no pod needs and, if that is not enough, evicts one pod. Returns whether it did.
    async fn reclaim(&mut self, signal: Signal) -> bool {
        let ctx = self.ctx.clone();
        let message = format!("Attempting to reclaim {}", signal.resource());
        ctx.events.warning(&ctx.node_reference(), "EvictionThresholdMet", &message);
        // Measured first: a pod that terminates from here on either has its files freed below or is still a candidate.
        let mut measured = Vec::new();
        let mut is_partial = false;
        for (uid, snapshot) in ctx.workers.snapshots() {
            // A worker publishes its pod only once it has read the runtime's state, which is after `is_complete`.
            is_partial |= snapshot.pod.is_none();
            let (Some(pod), is_active) = (snapshot.pod, ctx.admission.holds(&uid)) else { continue };
            if is_active || (signal.is_disk() && !snapshot.runtime.containers.is_empty()) {
                let usage = usage::measure(&ctx, &pod, &snapshot.runtime, Some(signal)).await;
                is_partial |= usage.is_partial;
                measured.push(Measured { pod, usage, is_active });
            }
        }
        if signal.is_disk() {
            self.free_disk(signal).await;
        }
        let Some(shortage) = self.shortages().await.into_iter().find(|shortage| shortage.signal == signal) else {
            return false;
        };
        if signal.is_disk() {
            self.report_low_disk().await;
        }
        // The pod that is unknown may be the cause. One that stays unknown must not leave the node unprotected.
        self.partial_checks = if is_partial { self.partial_checks.saturating_add(1) } else { 0 };
        if (1..=PARTIAL_CHECKS_MAX).contains(&self.partial_checks) {
            return false;
        }
        let candidates: Vec<_> = measured.iter().map(Measured::candidate).collect();
        let Some((uid, ended)) = choose(&shortage, &candidates) else {
            warn_limited!(%signal, "the node is under pressure, but no pod can be evicted to relieve it");
            return false;
        };
        let Some(chosen) = measured.iter().find(|each| each.pod.uid() == uid) else { return false };
        wait_for(vec![self.evict(&chosen.pod, signal.name(), ended)]).await;
        true
    }

    async fn report_low_disk(&self) {
        let problem = gc::describe_kept_data(&self.ctx).await;
        let message = format!("{}; {}", problem.cause, problem.remedy);
        warn_limited!("{message}");
        self.ctx.events.warning(&self.ctx.node_reference(), "FreeDiskSpaceFailed", &message);
        self.low_disk.set([problem]);
    }

    /// Removes the containers and logs of terminated pods, the files of deleted ones, and then the build cache and unused images.
    async fn free_disk(&self, signal: Signal) {
        let ctx = &self.ctx;
        let terminated = ctx.workers.snapshots().into_iter().filter(|(uid, snapshot)| {
            let runtime = &snapshot.runtime;
            !ctx.admission.holds(uid) && !runtime.has_running() && !runtime.sandboxes.is_empty()
        });
        wait_for(terminated.map(|(uid, _)| request_cleanup(ctx, &uid, None)).collect()).await;
        gc::remove_orphaned_dirs(ctx).await;
        if observe::holds_images(ctx, signal).await {
            // As upstream, all of it: the periodic collection is what frees only as much as is needed.
            gc::free_bytes(ctx, u64::MAX).await;
        }
    }

    /// `kind` is the signal or the limit, as a metric label.
    fn evict(&mut self, pod: &Pod, kind: &'static str, ended: Ended) -> oneshot::Receiver<()> {
        if self.evicted.insert(pod.uid().to_owned()) {
            tracing::info!(pod = pod.name(), namespace = pod.namespace(), message = ended.message, "evicting pod");
            self.ctx.metrics.increment(EVICTIONS, &[("eviction_signal", kind)]);
        }
        request_cleanup(&self.ctx, pod.uid(), Some(ended))
    }
}

/// Asks a pod's worker to free the pod's files once it has terminated. The channel closes when that is done.
fn request_cleanup(ctx: &Ctx, uid: &str, evict: Option<Ended>) -> oneshot::Receiver<()> {
    let (sender, receiver) = oneshot::channel();
    if let Some(inbox) = ctx.workers.get(uid) {
        inbox.post(|updates| {
            updates.free_disk = Some(sender);
            updates.evict = evict.or(updates.evict.take());
        });
    }
    receiver
}

async fn wait_for(cleanups: Vec<oneshot::Receiver<()>>) {
    if tokio::time::timeout(CLEANUP_WAIT_MAX, futures::future::join_all(cleanups)).await.is_err() {
        tracing::warn!("timed out waiting for terminated pods to free their resources");
    }
}
