//! The task that publishes a volume for a pod, looks after it while the pod runs, and unpublishes it.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use coracle_backoff::Backoff;
use coracle_host::info::FsStat;
use coracle_plugins::csi::{self, PublishRequest, Stats, StatsRequest, Strings, VolumePath, capability, unit};
use coracle_selinux::policy;
use k8s_openapi::api::storage::v1::CSIDriverSpec;
use tokio::sync::{Notify, watch};
use tokio_util::sync::CancellationToken;

use super::driver::{self, Driver};
use super::expansion::Expander;
use super::record::{self, Progress, Record, TargetKind};
use super::staging::{self, Volume};
use super::{RETRY, Request, attachment, remove_target};
use crate::context::Ctx;
use crate::volumes::{blocking, ownership};
use crate::{Error, Result};

/// How often a PVC is checked for expansion. A node cannot watch PVCs.
const CHECK_INTERVAL: Duration = Duration::from_secs(15);
/// Source: kubelet `volumeStatsAggPeriod`.
const STATS_INTERVAL: Duration = Duration::from_secs(60);
/// Upstream republishes at every sync of the pod: a few times while it starts, then once a minute.
const REPUBLISH: Backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(60));

/// One pod's use of a volume.
pub(super) struct Publication {
    pub(super) uid: String,
    pub(super) record: Record,
    pub(super) volume: Arc<Volume>,
    /// Cancelled when the pod no longer needs the volume.
    pub(super) released: CancellationToken,
    /// Cancelled when nothing of the volume is left in the pod's directory.
    pub(super) unpublished: CancellationToken,
    pub(super) usage: watch::Sender<Option<FsStat>>,
    /// `None` after a restart, until the pod's worker asks for the volume.
    request: Mutex<Option<Arc<Request>>>,
    requested: Notify,
    ready: AtomicBool,
    target_kind: Mutex<Option<TargetKind>>,
}

impl Publication {
    pub(super) fn new(uid: &str, record: Record, volume: Arc<Volume>, progress: Progress) -> Self {
        Self {
            uid: uid.to_owned(),
            target_kind: Mutex::new(record.target_kind),
            record,
            volume,
            released: CancellationToken::new(),
            unpublished: CancellationToken::new(),
            usage: watch::Sender::new(None),
            request: Mutex::new(None),
            requested: Notify::new(),
            ready: AtomicBool::new(progress == Progress::Done),
        }
    }

    pub(super) fn set_request(&self, request: Request) {
        let previous = self.request.lock().unwrap_or_else(PoisonError::into_inner).replace(Arc::new(request));
        if previous.is_none() {
            self.requested.notify_one();
        }
    }

    /// Ends the wait for the next check. The delay after a failed mount stays.
    pub(super) fn check_now(&self) {
        if self.is_ready() {
            self.requested.notify_one();
        }
    }

    /// Returns whether containers can use the volume.
    pub(super) fn is_ready(&self) -> bool {
        self.ready.load(Ordering::Acquire)
    }

    /// Stages and publishes a volume again whose target is gone. The delay after a failed mount stays.
    pub(super) fn publish_again(&self) {
        if self.ready.swap(false, Ordering::AcqRel) {
            self.requested.notify_one();
        }
    }

    pub(super) fn target_kind(&self) -> Option<TargetKind> {
        *coracle_tasks::locked(&self.target_kind)
    }

    pub(super) fn target(&self, root: &Path) -> PathBuf {
        root.join(self.record.target(&self.uid))
    }
}

/// Runs from a pod's first request until the volume is unpublished and, if no other pod uses it, unstaged.
pub(super) async fn run(ctx: Ctx, publication: Arc<Publication>, progress: Progress) {
    let mut task = Task {
        ctx: ctx.clone(),
        publication: publication.clone(),
        progress,
        is_adopted: progress == Progress::Done,
        expander: Expander::default(),
        republish: (Instant::now(), REPUBLISH.first),
        stats_due: Instant::now(),
    };
    task.serve().await;
    let mut retry = RETRY.delays();
    let mut drivers = ctx.csi.drivers.changes();
    while let Err(error) = task.unpublish().await {
        task.warn("FailedUnmount", "UnmountVolume.TearDown", &error);
        let _ = tokio::time::timeout(retry.failed(), drivers.changed()).await;
    }
    ctx.csi.change(|state| state.publications.retain(|_, other| !Arc::ptr_eq(other, &publication)));
    publication.unpublished.cancel();
    staging::release(&ctx, &publication.volume).await;
}

struct Task {
    ctx: Ctx,
    publication: Arc<Publication>,
    progress: Progress,
    /// An earlier kubelet has published the volume. As upstream, this one calls the driver once more, so that the driver can
    /// repair a dead mount. Containers do not wait for that call.
    is_adopted: bool,
    expander: Expander,
    /// When to publish again if the driver requires it, and the interval after that.
    republish: (Instant, Duration),
    stats_due: Instant,
}

/// The operation that failed, in upstream's words, and why.
type Failure = (&'static str, Error);

const SET_UP: &str = "MountVolume.SetUp";

impl Task {
    /// Runs until the volume is released. A call to the driver is not abandoned, because it could still mount something.
    async fn serve(&mut self) {
        let publication = self.publication.clone();
        let mut retry = RETRY.delays();
        let mut drivers = self.ctx.csi.drivers.changes();
        while !publication.released.is_cancelled() {
            let request = publication.request.lock().unwrap_or_else(PoisonError::into_inner).clone();
            let mut pause = CHECK_INTERVAL;
            if let Some(request) = request {
                match self.step(&request).await {
                    Ok(next) => (retry, pause) = (RETRY.delays(), next),
                    Err((operation, error)) => {
                        self.warn("FailedMount", operation, &error);
                        pause = retry.failed();
                    }
                }
            }
            tokio::select! {
                () = publication.released.cancelled() => {}
                () = publication.requested.notified() => {}
                _ = drivers.changed() => {}
                () = tokio::time::sleep(pause) => {}
            }
        }
    }

    /// Does what is due, and returns the time until the next step.
    async fn step(&mut self, request: &Request) -> std::result::Result<Duration, Failure> {
        let ctx = self.ctx.clone();
        let publication = self.publication.clone();
        let spec = driver::spec(&ctx, &publication.record.driver).await.map_err(|error| (SET_UP, error))?;
        let republishes = spec.as_ref().is_some_and(|spec| spec.requires_republish == Some(true));
        let driver = match ctx.csi.drivers.get(&publication.record.driver) {
            // A mounted volume works without its driver.
            Err(_) if publication.is_ready() && !republishes => return Ok(CHECK_INTERVAL),
            result => result.map_err(|error| (SET_UP, error))?,
        };
        if !publication.is_ready() && self.progress == Progress::Done {
            // The target is gone, so the staging mount may be gone too.
            self.progress = Progress::Uncertain;
            let mut staged = publication.volume.staged.lock().await;
            if *staged == Progress::Done {
                *staged = Progress::Uncertain;
            }
        }
        if !publication.is_ready() || self.is_adopted || republishes && self.republish.0 <= Instant::now() {
            request.check_lifecycle(spec.as_ref()).map_err(|error| (SET_UP, error))?;
            self.mount(request, &driver, &spec.unwrap_or_default()).await?;
            self.is_adopted = false;
            self.republish = (Instant::now() + self.republish.1, REPUBLISH.after(self.republish.1));
        }
        if self.progress != Progress::Done {
            return Ok(Duration::ZERO);
        }
        let expanded = self.expander.run(&ctx, &publication, request, &driver).await;
        if !publication.ready.swap(true, Ordering::AcqRel) {
            ctx.workers.wake(&publication.uid);
        }
        if request.claim.is_some() && (expanded || self.stats_due <= Instant::now()) {
            self.stats_due = Instant::now() + STATS_INTERVAL;
            publication.released.run_until_cancelled(self.measure(&driver)).await;
        }
        let until_republish = self.republish.0.saturating_duration_since(Instant::now());
        Ok(if republishes { until_republish.min(CHECK_INTERVAL) } else { CHECK_INTERVAL })
    }

    /// Waits for the attachment, stages and publishes. Returns early if the volume is released.
    async fn mount(
        &mut self,
        request: &Request,
        driver: &Driver,
        spec: &CSIDriverSpec,
    ) -> std::result::Result<(), Failure> {
        let ctx = self.ctx.clone();
        let publication = self.publication.clone();
        let mut publish_context = Strings::new();
        if request.needs_attachment(spec) {
            let waiting = attachment::wait(&ctx, &publication, driver, spec);
            let Some(result) = publication.released.run_until_cancelled(waiting).await else { return Ok(()) };
            publish_context = result.map_err(|error| ("MountVolume.WaitForAttach", error))?;
        }
        let volume = &publication.volume;
        let Some(mut staged) = publication.released.run_until_cancelled(volume.staged.lock()).await else {
            return Ok(());
        };
        let is_other = |other: &Arc<Publication>| other.uid != publication.uid && other.is_ready();
        if request.has_access_mode("ReadWriteOncePod") && ctx.csi.locked().users(volume).any(is_other) {
            let message = "volume uses the ReadWriteOncePod access mode and is already in use by another pod";
            return Err((SET_UP, Error::message(message)));
        }
        let of_policy =
            (request.takes_mount_label(spec) && coracle_selinux::is_enabled()).then(policy::contexts).flatten();
        let labelled = of_policy.map(|of_policy| request.with_mount_label(&of_policy));
        if labelled.is_some() && self.progress == Progress::None && *staged != Progress::None {
            // It may still be staged with the label of the previous pod.
            volume.unstage(&ctx, &mut staged).await.map_err(|error| ("UnmountDevice", error))?;
        }
        let request = labelled.as_ref().unwrap_or(request);
        let mut staging_target_path = String::new();
        if request.claim.is_some() && driver.has(capability::STAGE_UNSTAGE_VOLUME) {
            let staging = volume.stage(&ctx, &mut staged, driver, request, &publish_context);
            staging.await.map_err(|error| ("MountVolume.MountDevice", error))?;
            staging_target_path = driver.path(&volume.record.staging());
        }
        if publication.released.is_cancelled() {
            return Ok(());
        }
        let (volume_context, secrets) = request.publish_arguments(&ctx, spec).await.map_err(|error| (SET_UP, error))?;
        let arguments = PublishRequest {
            volume_id: publication.record.handle.clone(),
            publish_context,
            staging_target_path,
            target_path: driver.path(&publication.record.target(&publication.uid)),
            volume_capability: Some(request.capability(&driver.capabilities)),
            readonly: request.readonly,
            secrets,
            volume_context,
        };
        self.publish(driver, arguments).await.map_err(|error| (SET_UP, error))?;
        drop(staged);
        self.complete(request, request.group_to_apply(spec, &driver.capabilities))
            .await
            .map_err(|error| (SET_UP, error))
    }

    async fn publish(&mut self, driver: &Driver, arguments: PublishRequest) -> Result<()> {
        let before = self.progress;
        if before == Progress::None {
            self.save(false).await?;
            self.progress = Progress::Uncertain;
        }
        let result = driver.call::<_, ()>(&self.ctx, csi::PUBLISH, arguments).await;
        if before == Progress::None
            && result.as_ref().is_err_and(|error| error.is_final)
            && self.remove_files().await.is_ok()
        {
            self.progress = Progress::None;
        }
        Ok(result?)
    }

    /// Checks what the driver has published, applies `fsGroup`, and records that the volume is usable.
    async fn complete(&mut self, request: &Request, group: Option<u32>) -> Result<()> {
        // A driver that publishes again may have written new files.
        if self.progress == Progress::Done && (group.is_none() || self.is_adopted) {
            return Ok(());
        }
        let target = self.publication.target(&self.ctx.config.root_dir);
        let record = self.publication.record.clone();
        let on_root_mismatch = crate::volumes::changes_group_on_root_mismatch(&request.pod);
        let ctx = self.ctx.clone();
        let pod = request.pod.clone();
        let was_mount = self.publication.target_kind() == Some(TargetKind::Mount);
        let kind = blocking(move || {
            let is_mount = crate::volumes::is_mounted(&target)?;
            // The pod would write to the node's disk.
            let is_missing = !target.exists() || was_mount && !is_mount;
            if is_missing || record.block && coracle_host::fs::device_node(&target).is_none() {
                let driver = &record.driver;
                let target = target.display();
                let hint = "its mounts may lack `mountPropagation: Bidirectional`";
                return Err(Error::message(format!("CSI driver {driver} published no volume at {target}; {hint}")));
            }
            if !(on_root_mismatch && ownership::belongs_to(&target, group)) {
                crate::volumes::events::apply_group(&ctx, &pod, &target, group)?;
            }
            Ok(if is_mount { TargetKind::Mount } else { TargetKind::Plain })
        })
        .await?;
        *coracle_tasks::locked(&self.publication.target_kind) = Some(kind);
        if self.progress != Progress::Done {
            self.save(true).await?;
            self.progress = Progress::Done;
        }
        Ok(())
    }

    /// Writes the record, and creates the directory in which the driver creates the target.
    async fn save(&self, complete: bool) -> Result<()> {
        let publication = &self.publication;
        let root = &self.ctx.config.root_dir;
        let attachable = publication.volume.is_attachable();
        let record =
            Record { complete, attachable, target_kind: publication.target_kind(), ..publication.record.clone() };
        let dir = root.join(record.pod_dir(&publication.uid));
        let target = publication.target(root);
        blocking(move || record.save(&dir).and_then(|()| target.parent().map_or(Ok(()), record::create_dir))).await
    }

    async fn measure(&self, driver: &Driver) {
        if !driver.has(capability::GET_VOLUME_STATS) {
            return;
        }
        let Publication { uid, record, usage, .. } = &*self.publication;
        let arguments =
            StatsRequest { volume_id: record.handle.clone(), volume_path: driver.path(&record.target(uid)) };
        let stats = driver.call(&self.ctx, csi::GET_STATS, arguments).await;
        let stats = stats.inspect_err(|error| tracing::debug!(error = error.message, "failed to measure a volume"));
        usage.send_replace(stats.ok().as_ref().and_then(usage_of));
    }

    async fn unpublish(&mut self) -> Result<()> {
        if self.progress == Progress::None {
            return Ok(());
        }
        let Publication { uid, record, volume, .. } = &*self.publication;
        let driver = self.ctx.csi.drivers.get(&record.driver)?;
        let _one_call = volume.staged.lock().await;
        let arguments = VolumePath { volume_id: record.handle.clone(), path: driver.path(&record.target(uid)) };
        // After a crash, a volume that is half unpublished must not pass for usable. A full disk does not stop the call.
        if self.progress == Progress::Done && self.save(false).await.is_ok() {
            self.progress = Progress::Uncertain;
        }
        driver.call::<_, ()>(&self.ctx, csi::UNPUBLISH, arguments).await?;
        self.remove_files().await
    }

    async fn remove_files(&self) -> Result<()> {
        let publication = &self.publication;
        let root = &self.ctx.config.root_dir;
        let target = publication.target(root);
        let dir = root.join(publication.record.pod_dir(&publication.uid));
        remove_target(&self.ctx, &publication.record.driver, &target).await?;
        blocking(move || {
            // The pods of a block volume share this directory.
            let _ = target.parent().map(std::fs::remove_dir);
            record::remove(&dir)
        })
        .await
    }

    /// Emits an event for the pod, or for the Node if the pod has left the API.
    fn warn(&self, reason: &str, operation: &str, error: &Error) {
        let message = format!("{operation} failed for volume {:?} : {error}", self.publication.record.name);
        let pod = self.ctx.workers.get(&self.publication.uid).and_then(|inbox| inbox.snapshot().pod);
        match pod {
            Some(pod) => self.ctx.warning(&pod, None, reason, &message),
            None => self.ctx.events.warning(&self.ctx.node_reference(), reason, &message),
        }
    }
}

/// Negative numbers count as 0.
fn usage_of(stats: &Stats) -> Option<FsStat> {
    let of = |unit: i32| {
        let usage = stats.usage.iter().find(|usage| usage.unit == unit)?;
        Some([usage.total, usage.available, usage.used].map(|number| u64::try_from(number).unwrap_or(0)))
    };
    let [capacity, available, used] = of(unit::BYTES)?;
    let [inodes, inodes_free, _] = of(unit::INODES).unwrap_or_default();
    Some(FsStat { capacity, available, used, inodes, inodes_free })
}
