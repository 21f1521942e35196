//! The pod worker: one task that manages a pod from its first update to the removal of its files.

mod end;
mod observe;
mod resize;
pub(crate) mod stops;
mod volumes;

use std::future::Future;
use std::sync::Arc;
use std::time::{Duration, Instant};

use coracle_api_types::Object;
use coracle_plan_pods::admission::Rejection;
use coracle_plan_pods::resize::with_reported_resources;
use coracle_plan_pods::termination::{Step, Termination, deadline_cause};
use coracle_plan_pods::{
    Backoff, Ended, Records, Resize, RuntimePod, View, due_probes, is_terminal, plan, pod_status, rejected_status,
};
use k8s_openapi::api::core::v1::{Container, Pod, PodStatus};
use tokio::sync::oneshot;

use crate::admission::with_allocation;
use crate::clock::{instant_of, now, sleep_until};
use crate::context::Ctx;
use crate::execute::{Interrupted, PullFailures};
use crate::fieldpath::DownwardApiValues;
use crate::log_dirs::LogLinks;
use crate::metrics::{POD_START_DURATION, POD_WORKER_DURATION};
use crate::probes::ProbeSet;
use crate::reporter::Reporter;
use crate::results::{self, Saved};
use crate::shutdown::Suspension;
use crate::source::{Inbox, PendingUpdates, Verdict};
use crate::stop::Marks;
use crate::volumes::Volumes;

/// The initial and maximum delay between attempts to set up volumes. Source: upstream's `goroutinemap` backoff.
const VOLUME_BACKOFF: (Duration, Duration) = (Duration::from_millis(500), Duration::from_secs(122));
/// The delay after a sandbox or container fails to start. Source: kubelet `backOffPeriod`.
const RETRY_SECONDS: u64 = 10;
/// The delay between attempts to reach a runtime that is down.
const RUNTIME_RETRY_SECONDS: u64 = 2;
/// The limit of plans executed in one sync.
const CONSECUTIVE_PLANS_MAX: usize = 32;

/// The outcome of a sync: when to sync again at the latest, or that the pod is gone.
enum Next {
    At(Option<Instant>),
    Done,
}

pub(crate) struct Worker {
    pub(crate) ctx: Ctx,
    pub(crate) inbox: Arc<Inbox>,
    /// The pod with its allocated resources.
    pub(crate) pod: Arc<Pod>,
    /// The pod as it is in the API, with its desired resources.
    desired_pod: Arc<Pod>,
    pub(crate) resize: Resize,
    pub(crate) runtime: RuntimePod,
    /// The runtime could not be reached, so `runtime` may be outdated or incomplete.
    runtime_is_down: bool,
    pub(crate) known_sandboxes: Vec<String>,
    /// The sandbox's SELinux level, if this worker has chosen it.
    pub(crate) sandbox_level: Option<String>,
    pub(crate) sandbox_failures: crate::sandbox_failures::SandboxFailures,
    pub(crate) known_containers: Vec<String>,
    pub(crate) volumes: Volumes,
    /// All that the worker remembers of each container.
    pub(crate) records: Records,
    pub(crate) pull_failures: PullFailures,
    probe_set: ProbeSet,
    log_links: LogLinks,
    status: PodStatus,
    reporter: Option<Reporter>,
    pub(crate) termination: Termination,
    /// Set from the first attempt to stop the pod on.
    stop_times: Option<end::StopTimes>,
    stops: stops::Stops,
    /// See [`Saved::parts`].
    saved_parts: usize,
    pub(crate) devices: crate::devices::PodDevices,
    volumes_stale: bool,
    volume_backoff: Backoff,
    /// The pod's `startTime` on the monotonic clock.
    active_since: Option<Instant>,
    /// The end of `activeDeadlineSeconds`, while it lies ahead.
    deadline: Option<Instant>,
    /// The eviction manager waits for the pod's containers and files to be removed.
    disk_request: Option<oneshot::Sender<()>>,
    suspension: Option<Suspension>,
    /// After a failure, nothing is retried before this time unless something changes.
    retry_at: Option<Instant>,
    /// When the worker got the pod, until the pod leaves the Pending phase.
    pending_since: Option<Instant>,
}

impl Worker {
    /// `reporter` is `None` for a pod that is not in the API, and for a static one before the first list of pods.
    pub(crate) fn new(ctx: Ctx, inbox: Arc<Inbox>, pod: Arc<Pod>, reporter: Option<Reporter>) -> Self {
        let status = pod.status.clone().unwrap_or_default();
        let pending_since = matches!(status.phase.as_deref(), None | Some("Pending")).then(Instant::now);
        Self {
            records: Records::restore(&status),
            termination: Termination::restore(&status),
            resize: Resize::restore(&status, ctx.config.clock.now()),
            ctx,
            inbox,
            runtime: RuntimePod::default(),
            runtime_is_down: false,
            known_sandboxes: Vec::new(),
            sandbox_level: None,
            sandbox_failures: Default::default(),
            known_containers: Vec::new(),
            volumes: Volumes::default(),
            pull_failures: PullFailures::default(),
            probe_set: ProbeSet::default(),
            log_links: LogLinks::default(),
            status,
            reporter,
            stop_times: None,
            stops: Default::default(),
            saved_parts: 0,
            devices: Default::default(),
            volumes_stale: true,
            volume_backoff: Backoff::new(VOLUME_BACKOFF.0, VOLUME_BACKOFF.1),
            active_since: None,
            deadline: None,
            disk_request: None,
            suspension: None,
            retry_at: None,
            pending_since,
            pod: with_allocation(&pod, &with_reported_resources(&pod)),
            desired_pod: pod,
        }
    }

    /// Goes on with an end that an earlier kubelet may not have reported.
    pub(crate) fn restore(&mut self, saved: Saved) {
        self.saved_parts = saved.parts();
        if is_terminal(&self.status) {
            return;
        }

        if let Some(cause) = saved.cause {
            self.termination = Termination::default();
            self.termination.request(&cause);
        }
        if let Some(status) = saved.status {
            self.status = status;
        }
    }

    /// Fails the pod without running it.
    pub(crate) fn reject(&mut self, rejection: Rejection) {
        let Rejection { reason, message } = rejection;
        self.ctx.warning(&self.pod, None, &reason, &message);
        self.termination = Termination::rejected(Ended {
            reason,
            message: format!("Pod was rejected: {message}"),
            ..Ended::default()
        });
        self.publish();
    }

    /// Restores a rejection after a kubelet restart. A failed pod without container statuses was rejected at admission.
    pub(crate) fn stay_rejected(&mut self) {
        let PodStatus { reason, message, container_statuses, init_container_statuses, .. } = &self.status;
        if let (Some(reason), None, None) = (reason, container_statuses, init_container_statuses) {
            let reason = reason.clone();
            let message = message.clone().unwrap_or_default();
            self.termination = Termination::rejected(Ended { reason, message, ..Ended::default() });
            self.publish();
        }
    }

    pub(crate) async fn run(mut self) {
        let uid = self.pod.uid().to_owned();
        let stop = self.ctx.stop.clone();
        self.ctx.metrics.add_pod(&uid);
        self.stops.marks = Arc::new(Marks::read(self.ctx.pod_dir(&uid)).await);
        // Containers keep running when the kubelet stops.
        let _ = stop.run_until_cancelled(self.sync_loop()).await;
        if stop.is_cancelled() {
            return;
        }
        self.ctx.workers.set_stopped(&uid);
        self.ctx.release_volumes(self.pod.namespace(), &uid);
        coracle_tasks::locked(&self.ctx.contents).release(self.pod.namespace(), &uid, &|_| true);
        self.ctx.admission.release(&uid);
        self.ctx.users.release(&uid);
        self.ctx.metrics.remove_pod(&uid);

        if stop.run_until_cancelled(self.delete_object()).await.is_none() {
            return;
        }
        results::remove(&self.ctx, &uid).await;
        // This comes last, because an update of the pod then starts another worker, and so does a static pod's manifest.
        self.ctx.workers.close(&uid);
    }

    async fn sync_loop(&mut self) {
        let mut operation = "create";
        loop {
            self.drain_inbox();
            if let Some(suspension) = self.suspension.take() {
                Box::pin(self.suspend(suspension)).await;
                // Another sync would start the containers again.
                return std::future::pending().await;
            }
            if self.should_terminate() {
                operation = "kill";
            }
            let started = Instant::now();
            // Boxed, so that an idle pod does not hold the state of a sync.
            let next = Box::pin(self.step()).await;
            self.ctx.metrics.observe(POD_WORKER_DURATION, &[("operation_type", operation)], started.elapsed());
            operation = "sync";
            let wake = match next {
                Ok(Next::Done) => return,
                Ok(Next::At(_)) if self.suspension.is_some() => continue,
                Ok(Next::At(wake)) => wake,
                // The inbox or the deadline holds the reason to terminate.
                Err(Interrupted) => continue,
            };
            tokio::select! {
                () = self.inbox.woken() => {}
                () = sleep_until(wake) => {}
            }
        }
    }

    pub(crate) fn drain_inbox(&mut self) {
        let PendingUpdates {
            pod,
            mirror,
            listed,
            gone,
            dropped,
            sandboxes,
            containers,
            verdicts,
            resources_freed,
            evict,
            suspend,
            withdraw,
            free_disk,
            objects,
        } = self.inbox.take();
        // A sandbox that fails to start can cause events itself, which must not cut the delay before the next attempt.
        let has_sandbox_event = !sandboxes.is_empty() && self.runtime.ready_sandbox().is_some();
        let mut needs_sync = objects || has_sandbox_event || !containers.is_empty() || !verdicts.is_empty();
        if let Some(pod) = pod {
            if let Some(reporter) = &self.reporter {
                reporter.seen(&pod);
            }
            let changed = pod.metadata.labels != self.desired_pod.metadata.labels
                || pod.metadata.annotations != self.desired_pod.metadata.annotations
                || pod.spec != self.desired_pod.spec;
            self.volumes_stale |= changed;
            needs_sync |= changed;
            if changed {
                self.probe_set.check_unready();
                self.ctx.csi.check_now(pod.uid());
            }
            self.desired_pod = pod;
            self.allocate_resources();
        } else if resources_freed {
            self.allocate_resources();
            needs_sync = true;
        }
        if let Some(reported) = listed {
            self.start_reporting(&reported);
        }
        if let (Some(mirror), Some(reporter)) = (mirror, &self.reporter) {
            reporter.seen(&mirror);
        }
        if gone {
            if dropped {
                self.termination.record_dropped();
            } else {
                self.termination.record_gone();
            }
            // Its name may be that of another pod by now.
            self.reporter = None;
        }
        self.volumes_stale |= objects;
        add_new(&mut self.known_sandboxes, sandboxes);
        add_new(&mut self.known_containers, containers);
        self.take_verdicts(verdicts);
        self.disk_request = free_disk.or(self.disk_request.take());
        if withdraw && let Some(reporter) = &self.reporter {
            reporter.withdraw();
        }
        self.suspension = suspend.or(self.suspension.take());
        if let Some(cause) = evict.filter(|cause| !is_terminal(&self.status) && self.termination.request(cause)) {
            self.ctx.warning(&self.pod, None, &cause.reason, &cause.message);
        }
        if needs_sync {
            self.retry_at = None;
        }
    }

    /// Starts to report a static pod. Until now its containers seemed not to have passed the probes that they had.
    fn start_reporting(&mut self, reported: &PodStatus) {
        self.reporter = Some(Reporter::for_mirror(&self.ctx.client, &self.ctx.events, &self.pod));
        self.records.add_reported_verdicts(reported);
        if self.termination.has_ended() {
            // No sync publishes it again.
            self.publish();
        }
    }

    /// Records probe results and returns whether any changed.
    fn take_verdicts(&mut self, verdicts: Vec<Verdict>) -> bool {
        verdicts.into_iter().fold(false, |new, (id, kind, success)| self.records.set_verdict(&id, kind, success) | new)
    }

    fn should_terminate(&self) -> bool {
        self.termination.is_requested(&self.pod)
    }

    async fn step(&mut self) -> Result<Next, Interrupted> {
        self.refresh_runtime_status().await;
        let retry = || Ok(Next::At(Some(seconds_from_now(RUNTIME_RETRY_SECONDS))));
        if self.runtime_is_down {
            return retry();
        }

        if !self.termination.has_ended() {
            self.check_deadline();
            self.publish();
        }

        loop {
            match self.next_step() {
                Step::Run => return Ok(Next::At(earliest(self.sync_running().await?, self.deadline))),
                Step::Stop => self.end().await,
                Step::RetryAt(at) => return Ok(Next::At(Some(at))),
                Step::FreeDisk => {
                    if !self.free_disk().await {
                        return retry();
                    }
                }
                Step::Remove => return if self.clean_up().await { Ok(Next::Done) } else { retry() },
                Step::Keep => {
                    self.save_result().await;
                    return Ok(Next::At(None));
                }
            }
        }
    }

    fn next_step(&self) -> Step {
        self.termination.next(&self.pod, &self.status, self.disk_request.is_some(), now())
    }

    /// Terminates the pod if it has outlasted `activeDeadlineSeconds`.
    fn check_deadline(&mut self) {
        let reported = self.status.start_time.as_ref();
        let since = || reported.map_or_else(now, |start| instant_of(&self.ctx.config.clock, start.0));
        let start = *self.active_since.get_or_insert_with(since);

        let seconds = self.pod.spec.as_ref().and_then(|spec| spec.active_deadline_seconds);
        self.deadline = seconds.and_then(|it| start.checked_add(Duration::from_secs(u64::try_from(it).unwrap_or(0))));
        let Some(passed) = self.deadline.take_if(|deadline| *deadline <= now()) else { return };

        let cause = self.with_view(|view| deadline_cause(view, &self.status, passed));
        if let Some(cause) = cause.filter(|cause| self.termination.request(cause)) {
            self.ctx.normal(&self.pod, None, &cause.reason, &cause.message);
        }
    }

    /// Syncs a pod that should be running. Returns when to sync again if no event arrives.
    async fn sync_running(&mut self) -> Result<Option<Instant>, Interrupted> {
        if let Some(deadline) = self.ctx.admission.waits_for_victims(self.pod.uid()) {
            return Ok(Some(deadline));
        }
        if let Err(wake) = self.ensure_volumes().await? {
            return Ok(Some(wake));
        }
        if let Err(wake) = self.ensure_devices().await? {
            return Ok(earliest(Some(wake), self.volumes.refresh));
        }
        if let Some(at) = self.retry_at.take_if(|at| *at > now()) {
            self.retry_at = Some(at);
            return Ok(earliest(Some(at), self.volumes.refresh));
        }
        self.retry_at = None;
        let mut retry = None;
        for _ in 0..CONSECUTIVE_PLANS_MAX {
            let plan = self.with_view(plan);
            let holds = plan.start.iter().any(|start| start.hold.is_some());
            if plan.is_idle() && !holds {
                break;
            }
            let had_sandbox = self.runtime.ready_sandbox().is_some();
            let succeeded = self.execute(&plan).await?;
            self.refresh_runtime_status().await;
            if self.runtime_is_down {
                return Ok(Some(seconds_from_now(RUNTIME_RETRY_SECONDS)));
            }
            self.drain_inbox();
            self.publish();
            if self.next_step() != Step::Run || self.suspension.is_some() {
                // The next sync stops the pod.
                return Ok(Some(now()));
            }
            if had_sandbox && self.runtime.ready_sandbox().is_none() {
                // That explains a failure, and a new sandbox need not wait.
                continue;
            }
            if !succeeded {
                self.retry_at = Some(seconds_from_now(RETRY_SECONDS));
                retry = self.retry_at;
                break;
            }
            if plan.is_idle() {
                retry = plan.wake_at();
                break;
            }
        }
        Ok(earliest(retry, self.volumes.refresh))
    }

    /// Awaits `work` unless the pod must terminate first. Probe results are still published in the meantime.
    pub(crate) async fn unless_terminating<T>(&mut self, work: impl Future<Output = T>) -> Result<T, Interrupted> {
        tokio::pin!(work);
        let mut woken = false;
        let result = loop {
            tokio::select! {
                biased;
                done = &mut work => break Ok(done),
                () = sleep_until(self.deadline) => break Err(Interrupted),
                () = self.inbox.woken() => {
                    woken = true;
                    if self.inbox.has_termination_request() {
                        break Err(Interrupted);
                    }
                    if self.take_verdicts(self.inbox.take_verdicts()) {
                        self.publish();
                    }
                }
            }
        };
        // The wakeup was consumed here, so repeat it for the main loop.
        if woken {
            self.inbox.post(|_| {});
        }
        result
    }

    fn with_view<T>(&self, inspect: impl FnOnce(&View<'_>) -> T) -> T {
        inspect(&View {
            pod: &self.pod,
            runtime: &self.runtime,
            records: &self.records,
            is_frozen: crate::api::backup::is_reported_frozen(&self.ctx, &self.pod),
            resize: &self.resize,
            node: &self.ctx.node_info(),
            now: self.ctx.config.clock.now(),
            instant: now(),
        })
    }

    /// Computes the pod's status, passes it to the reporter, and starts or stops probes to match.
    pub(crate) fn publish(&mut self) {
        let terminal = self.termination.has_ended();
        self.check_resize();
        let mut status = match self.termination.cause() {
            Some(ended) if self.termination.is_rejected() => {
                rejected_status(&self.desired_pod, &self.status, ended, self.ctx.config.clock.now())
            }
            ended => self.with_view(|view| pod_status(view, &self.status, terminal, ended)),
        };
        if self.ctx.devices.concern(&self.pod) {
            self.ctx.devices.set_health(&self.pod, &mut status);
        }
        if (terminal && is_terminal(&status)) || self.desired_pod.status.as_ref().is_some_and(is_terminal) {
            // Release before reporting, because the scheduler may then bind another pod.
            self.ctx.admission.release(self.desired_pod.uid());
        }
        if let Some(since) = self.pending_since.take_if(|_| status.phase.as_deref() == Some("Running")) {
            self.ctx.metrics.observe(POD_START_DURATION, &[], since.elapsed());
        }
        if let Some(reporter) = &self.reporter
            && let Some(status) = self.termination.reportable(&self.desired_pod, &status)
        {
            reporter.report(&status);
        }
        self.ctx.metrics.record_terminations(&self.status, &status);
        if status.container_statuses != self.status.container_statuses
            || status.init_container_statuses != self.status.init_container_statuses
        {
            self.probe_set.check_unready();
        }
        self.status = status;
        self.inbox.publish(&self.pod, &self.status, &self.runtime);
        self.adjust_probes();
    }

    fn adjust_probes(&mut self) {
        let mut probe_set = std::mem::take(&mut self.probe_set);
        let is_ending = self.termination.is_requested(&self.pod);
        self.with_view(|view| {
            probe_set.adjust(&self.ctx, &self.pod, &self.inbox, &self.pod_ip(), &due_probes(view, is_ending));
        });
        self.probe_set = probe_set;
    }

    pub(crate) fn pod_ip(&self) -> String {
        self.pod_ips().first().cloned().unwrap_or_default()
    }

    fn pod_ips(&self) -> Vec<String> {
        if self.pod.spec.as_ref().and_then(|spec| spec.host_network) == Some(true) {
            return self.ctx.node_info().ips;
        }
        self.runtime.sandboxes.first().map(|sandbox| sandbox.ips.clone()).unwrap_or_default()
    }

    pub(crate) fn downward_values(&self) -> DownwardApiValues {
        let node = self.ctx.admission.node();
        DownwardApiValues {
            pod_ips: self.pod_ips(),
            host_ips: self.ctx.node_info().ips,
            allocatable: node.status.as_ref().and_then(|status| status.allocatable.clone()).unwrap_or_default(),
        }
    }

    /// Source: `RuntimeClass.handler`.
    pub(crate) async fn runtime_handler(&self) -> crate::Result<String> {
        use k8s_openapi::api::node::v1::RuntimeClass;
        let name = self.pod.spec.as_ref().and_then(|spec| spec.runtime_class_name.clone());
        let Some(name) = name.filter(|name| !name.is_empty()) else { return Ok(String::new()) };
        // It is immutable, so a pod that has had a sandbox needs the API no more.
        if let Some(sandbox) = self.runtime.sandboxes.first() {
            return Ok(sandbox.runtime_handler.clone());
        }
        let class = coracle_client::Api::<RuntimeClass>::all(&self.ctx.client).get(&name).await?;
        Ok(class.handler)
    }

    /// Builds a placeholder for a pod that exists only in the runtime, sufficient to terminate it.
    pub(crate) fn orphan(namespace: &str, name: &str, uid: &str, containers: Vec<Container>) -> Arc<Pod> {
        let mut pod = Pod::default();
        pod.metadata.name = Some(name.to_owned());
        pod.metadata.namespace = Some(namespace.to_owned());
        pod.metadata.uid = Some(uid.to_owned());
        pod.spec = Some(k8s_openapi::api::core::v1::PodSpec { containers, ..Default::default() });
        Arc::new(pod)
    }
}

pub(crate) fn is_down(error: &coracle_cri::Error) -> bool {
    matches!(error, coracle_cri::Error::Unavailable(_))
}

fn add_new(list: &mut Vec<String>, more: Vec<String>) {
    for id in more {
        if !list.contains(&id) {
            list.push(id);
        }
    }
}

fn earliest(a: Option<Instant>, b: Option<Instant>) -> Option<Instant> {
    [a, b].into_iter().flatten().min()
}

fn seconds_from_now(seconds: u64) -> Instant {
    now() + Duration::from_secs(seconds)
}
