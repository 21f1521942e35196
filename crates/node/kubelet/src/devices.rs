//! Connects pod workers and the runtime to the managers of devices and CPUs.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use coracle_api_types::Object;
use coracle_client::{Client, EventRecorder};
use coracle_cri::{ContainerState, LinuxContainerResources};
use coracle_devices::cpu::CpuSet;
use coracle_devices::{Devices, Failure};
use coracle_plan_pods::{Backoff, is_terminal};
use tokio_util::sync::CancellationToken;

use crate::context::{Context, Ctx, NodeUid, node_reference};
use crate::execute::Interrupted;
use crate::sandbox::{LABEL_CONTAINER_NAME, LABEL_POD_UID};
use crate::source::Snapshot;
use crate::worker::Worker;
use crate::{Config, Error};

/// The first and the longest delay between attempts to prepare or release a pod's devices.
const RETRY: (Duration, Duration) = (Duration::from_millis(500), Duration::from_secs(30));
/// How often CPU sets are checked and the devices of vanished pods released, while there are any. Source:
/// `cpuManagerReconcilePeriod`.
const RECONCILE_INTERVAL: Duration = Duration::from_secs(10);

/// The CPUs that containers were last given, by container ID.
pub(crate) type AppliedCpus = tokio::sync::Mutex<HashMap<String, CpuSet>>;

/// What a worker knows of its pod's devices.
pub(crate) struct PodDevices {
    is_prepared: bool,
    backoff: Backoff,
}

impl Default for PodDevices {
    fn default() -> Self {
        Self { is_prepared: false, backoff: Backoff::new(RETRY.0, RETRY.1) }
    }
}

pub(crate) fn start(
    config: &Config,
    client: &Client,
    events: &EventRecorder,
    node_uid: NodeUid,
    stop: &CancellationToken,
) -> crate::Result<Devices> {
    let name = config.node_name.clone();
    let events = events.clone();
    let started = Devices::start(coracle_devices::Config {
        node_name: config.node_name.clone(),
        root_dir: config.root_dir.clone(),
        cpu: config.cpu_policy.clone(),
        offers_gpus: config.offers_gpus,
        client: client.clone(),
        warn: Arc::new(move |reason, message| events.warning(&node_reference(&name, &node_uid), reason, message)),
        stop: stop.clone(),
    });
    started.map_err(|error| Error::message(error.to_string()))
}

pub(crate) fn serve_pod_resources(ctx: &Ctx) -> crate::Result<()> {
    let owner = ctx.clone();
    let pods = move || {
        let active = owner.workers.snapshots().into_iter().filter(|(uid, _)| owner.admission.holds(uid));
        active.filter_map(|(_, snapshot)| snapshot.pod).collect()
    };
    ctx.devices.serve_pod_resources(pods).map_err(|error| Error::message(error.to_string()))
}

/// Follows changes of devices and CPUs until the kubelet stops.
pub(crate) async fn run(ctx: Ctx) {
    let mut changes = ctx.devices.changes();
    let follow = async {
        loop {
            apply_cpus(&ctx).await;
            tokio::select! {
                Ok(()) = changes.changed() => wake_users(&ctx),
                () = tokio::time::sleep(RECONCILE_INTERVAL), if ctx.devices.cpus().is_active() => {}
                else => return,
            }
        }
    };
    tokio::join!(follow, release_orphans(&ctx));
}

fn wake_users(ctx: &Context) {
    for (uid, snapshot) in ctx.workers.snapshots() {
        if snapshot.pod.is_some_and(|pod| ctx.devices.concern(&pod)) {
            ctx.workers.wake(&uid);
        }
    }
}

/// Releases what is held for pods that were force-deleted, or that vanished or were rejected across a restart.
async fn release_orphans(ctx: &Context) {
    let mut changes = ctx.devices.changes();
    loop {
        if ctx.devices.holders().is_empty() && changes.changed().await.is_err() {
            return;
        }
        tokio::time::sleep(RECONCILE_INTERVAL).await;
        let is_rejected = |snapshot: Snapshot| {
            snapshot.status.is_some_and(|status| is_terminal(&status) && status.container_statuses.is_none())
        };
        for uid in ctx.devices.holders() {
            let is_orphan =
                ctx.workers.is_gone(&uid) || ctx.workers.get(&uid).is_some_and(|inbox| is_rejected(inbox.snapshot()));
            if is_orphan && let Err(failure) = ctx.devices.release(&uid).await {
                coracle_tasks::warn_limited!(
                    object = uid,
                    error = failure.message,
                    "failed to release the devices of a deleted pod"
                );
            }
        }
    }
}

/// Moves containers to the CPUs that they should have, since the shared pool changes with each exclusive container.
pub(crate) async fn apply_cpus(ctx: &Context) {
    if !ctx.devices.cpus().is_active() {
        return;
    }
    let mut applied = ctx.applied_cpus.lock().await;
    let Ok(mut containers) = ctx.runtime.list_containers().await else { return };
    containers.retain(|container| matches!(container.state, ContainerState::Created | ContainerState::Running));
    applied.retain(|id, _| containers.iter().any(|container| container.id == *id));
    let mut is_complete = true;
    for container in containers {
        let labels = container.labels.get(LABEL_POD_UID).zip(container.labels.get(LABEL_CONTAINER_NAME));
        let cpus = labels.and_then(|(uid, name)| ctx.devices.cpus().cpuset_of(uid, name));
        let Some(cpus) = cpus.filter(|cpus| applied.get(&container.id) != Some(cpus)) else { continue };
        let update = LinuxContainerResources { cpuset_cpus: cpus.to_string(), ..LinuxContainerResources::default() };
        match ctx.runtime.update_container_resources(&container.id, &update).await {
            Ok(()) => drop(applied.insert(container.id, cpus)),
            Err(error) => {
                tracing::warn!(%error, object = container.id, "failed to set the CPUs of a container");
                is_complete = false;
            }
        }
    }
    if is_complete {
        ctx.devices.cpus().set_applied();
    }
}

impl Worker {
    /// Prepares devices and CPUs before the first sandbox. The inner error is the time to retry.
    pub(crate) async fn ensure_devices(&mut self) -> Result<Result<(), Instant>, Interrupted> {
        let ctx = self.ctx.clone();
        let pod = self.pod.clone();
        if self.devices.is_prepared || self.runtime.ready_sandbox().is_some() || !ctx.devices.concern(&pod) {
            return Ok(Ok(()));
        }
        if let Err(failure) = self.unless_terminating(ctx.devices.prepare(&pod)).await? {
            return Ok(Err(self.devices_failed(&failure)));
        }
        self.devices = PodDevices { is_prepared: true, ..PodDevices::default() };
        apply_cpus(&ctx).await;
        Ok(Ok(()))
    }

    /// Releases devices and CPUs after all containers have stopped. Retries until that succeeds or the pod is
    /// force-deleted, so that a pod outlives the preparation of its claims.
    pub(crate) async fn release_devices(&mut self) {
        while let Err(failure) = self.ctx.devices.release(self.pod.uid()).await {
            let retry = self.devices_failed(&failure);
            if self.termination.is_gone() {
                return;
            }
            tokio::select! {
                () = self.inbox.woken() => self.drain_inbox(),
                () = crate::clock::sleep_until(Some(retry)) => {}
            }
        }
    }

    /// Emits the event, and returns the time of the next attempt.
    fn devices_failed(&mut self, failure: &Failure) -> Instant {
        self.ctx.warning(&self.pod, None, failure.reason, &failure.message);
        let now = crate::clock::now();
        self.devices.backoff.raise("", now, now);
        self.devices.backoff.hold_since_raised("", now).map_or(now, |(until, _)| until)
    }
}
