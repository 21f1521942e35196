//! CSI volumes. Source: `pkg/volume/csi`, `pkg/kubelet/volumemanager`.
//!
//! A volume is attached to the node and staged once, and published for each pod. Every publication has a task that calls
//! the driver and retries, so a pod's worker never waits for a driver while its containers run. The task of a volume's
//! last publication unstages it. A record is on disk before each call that may mount something, and until the call that
//! undoes it has succeeded; a restarted kubelet continues from those records.
//!
//! The attach/detach controller and the kubelet meet in the Node's status. The kubelet lists a volume in `volumesInUse`
//! before it reads `volumesAttached`; the controller takes a volume out of `volumesAttached` only in a version of the
//! Node that does not use it.
//!
//! A pod's directory is removed only when it has no such record, and a volume's own directory never recursively.

mod attachment;
mod driver;
mod expansion;
mod node_info;
mod publication;
mod record;
mod request;
mod staging;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use coracle_api_types::Object;
use tokio::sync::watch;

pub(crate) use driver::Registrar;
use publication::Publication;
use record::{Progress, Record, TargetKind};
pub(super) use request::Request;
use staging::Volume;

use super::{MountedClaim, PreparedVolume, Usage, VolumeInfo};
use crate::context::{Context, Ctx};
use crate::{Error, Result};

pub(super) const PLUGIN: &str = "kubernetes.io/csi";
pub(super) const PLUGIN_DIR: &str = "kubernetes.io~csi";
/// The first and the longest delay before a failed operation is retried. Source: upstream's `exponentialbackoff`.
const RETRY: coracle_backoff::Backoff =
    coracle_backoff::Backoff::new(Duration::from_millis(500), Duration::from_secs(122));
const UNMOUNT_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The CSI drivers and volumes of the node.
#[derive(Default)]
pub(crate) struct Csi {
    drivers: driver::Drivers,
    state: Mutex<State>,
    /// The volumes that must stay attached.
    in_use: watch::Sender<BTreeSet<String>>,
    /// The last `volumesInUse` that the API server acknowledged.
    reported: watch::Sender<BTreeSet<String>>,
}

#[derive(Default)]
struct State {
    /// By pod UID and [`Record::name`].
    publications: BTreeMap<(String, String), Arc<Publication>>,
    /// By unique name. A volume is here while it has publications or is staged.
    volumes: BTreeMap<String, Arc<Volume>>,
    /// The host shuts down.
    is_closed: bool,
}

impl State {
    fn users<'a>(&'a self, volume: &'a Arc<Volume>) -> impl Iterator<Item = &'a Arc<Publication>> {
        self.publications.values().filter(|publication| Arc::ptr_eq(&publication.volume, volume))
    }

    /// Returns whether a volume that no pod needs is still published or staged.
    fn is_unmounting(&self) -> bool {
        self.volumes.values().any(|volume| self.users(volume).all(|user| user.released.is_cancelled()))
    }

    fn volume(&mut self, record: &Record, progress: Progress) -> Arc<Volume> {
        let new = || Arc::new(Volume::new(record.clone(), progress));
        self.volumes.entry(record.unique_name()).or_insert_with(new).clone()
    }
}

impl Csi {
    /// Returns whether a driver may still have something mounted in the pod's directory.
    pub(crate) fn has_pod(&self, uid: &str) -> bool {
        !self.publications_of(uid).is_empty()
    }

    /// Returns whether any volume may be published or staged.
    pub(crate) fn has_volumes(&self) -> bool {
        !self.locked().volumes.is_empty()
    }

    /// Has a pod's volumes checked for an expansion at once. Upstream does so at a change of the pod, which users rely on.
    pub(crate) fn check_now(&self, uid: &str) {
        self.publications_of(uid).iter().for_each(|publication| publication.check_now());
    }

    /// Refuses volumes to pods that have none yet.
    pub(crate) fn close(&self) {
        self.locked().is_closed = true;
    }

    /// Waits until these pods have no volumes, and the volumes that no pod needs are unstaged.
    pub(crate) async fn wait_unmounted(&self, uids: &[&str]) {
        while uids.iter().any(|uid| self.has_pod(uid)) || self.locked().is_unmounting() {
            tokio::time::sleep(UNMOUNT_POLL_INTERVAL).await;
        }
    }

    /// Unpublishes a pod's volumes. This waits for as long as their drivers fail or are absent.
    pub(super) async fn release(&self, uid: &str) {
        let publications = self.publications_of(uid);
        publications.iter().for_each(|publication| publication.released.cancel());
        for publication in publications {
            publication.unpublished.cancelled().await;
        }
    }

    fn publications_of(&self, uid: &str) -> Vec<Arc<Publication>> {
        self.locked().publications.values().filter(|publication| publication.uid == uid).cloned().collect()
    }

    /// Changes the state, and updates the volumes that are in use.
    fn change<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        let mut state = self.locked();
        let result = change(&mut state);
        let attached = state.volumes.iter().filter(|(_, volume)| volume.is_attachable());
        let in_use: BTreeSet<String> = attached.map(|(name, _)| name.clone()).collect();
        self.in_use.send_if_modified(|current| std::mem::replace(current, in_use.clone()) != in_use);
        result
    }

    fn locked(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Has the volume published, and fails with [`Error::VolumePending`] until it is. The pod's worker is woken then.
pub(super) fn set_up(ctx: &Ctx, request: Request, readonly: bool, info: &mut VolumeInfo) -> Result<PreparedVolume> {
    info.plugin = PLUGIN;
    let is_closed = ctx.csi.locked().is_closed;
    if is_closed && !ctx.csi.has_pod(request.pod.uid()) {
        return Err(Error::message("the node is shutting down"));
    }
    let record = request.record();
    let publication = publication(ctx, request.pod.uid(), &record, Progress::None);
    if publication.record.unique_name() != record.unique_name() {
        return Err(Error::message(format!("the pod has another CSI volume with the name {:?}", record.name)));
    }
    let claim = request.claim.as_ref().map(|claim| (claim.namespace().to_owned(), claim.name().to_owned()));
    publication.set_request(request);
    if !publication.is_ready() {
        return Err(Error::VolumePending);
    }
    let usage = Usage::Reported(publication.usage.subscribe());
    info.claim = claim.map(|(namespace, name)| MountedClaim { namespace, name, usage });
    let path = publication.target(&ctx.config.root_dir);
    Ok(if record.block {
        PreparedVolume::Device { path, readonly }
    } else {
        PreparedVolume::Directory { path, readonly }
    })
}

/// Fails if the volume that was published at `path` is gone, and has it published again. Returns `None` if `path` is not
/// the target of one of the pod's CSI volumes. Blocks.
pub(super) fn check_published(ctx: &Context, uid: &str, path: &Path) -> Option<Result<()>> {
    let publications = ctx.csi.publications_of(uid);
    let publication = publications.iter().find(|publication| publication.target(&ctx.config.root_dir) == path)?;

    let is_plain = publication.target_kind() == Some(TargetKind::Plain);
    let is_published = is_plain || publication.is_ready() && super::is_mounted(path).unwrap_or(false);
    // A FUSE mount stays in the mount table when its server dies.
    if is_published && path.exists() {
        return Some(Ok(()));
    }

    publication.publish_again();
    let driver = &publication.record.driver;
    Some(Err(Error::message(format!("waiting for CSI driver {driver} to publish it again"))))
}

/// Takes over the volumes of an earlier run. This must precede the start of the pods' workers.
pub(crate) fn reconstruct(ctx: &Ctx) {
    let staged = record::load_staged(&ctx.config.root_dir);
    for record in &staged {
        ctx.csi.change(|state| state.volume(record, Progress::Uncertain));
    }
    for (uid, mut record) in record::load_published(&ctx.config.root_dir, &staged) {
        let is_mounted = super::is_mounted(&ctx.config.root_dir.join(record.target(&uid))).unwrap_or(false);
        let progress = if record.complete && is_mounted { Progress::Done } else { Progress::Uncertain };
        if progress == Progress::Done {
            record.target_kind = Some(TargetKind::Mount);
        }
        publication(ctx, &uid, &record, progress);
    }
}

/// Reports the node's drivers and volumes, and releases the volumes of pods that were deleted while the kubelet was down.
pub(crate) async fn run(ctx: Ctx) {
    let (pods, volumes) = {
        let state = ctx.csi.locked();
        let pods: BTreeSet<String> = state.publications.keys().map(|(uid, _)| uid.clone()).collect();
        (pods, state.volumes.values().cloned().collect::<Vec<_>>())
    };
    let orphans = async {
        while !volumes.is_empty() && !ctx.workers.is_complete() {
            tokio::time::sleep(RETRY.first).await;
        }
        let pods = pods.iter().filter(|uid| ctx.workers.is_gone(uid)).map(|uid| super::remove_orphan(&ctx, uid));
        let volumes = volumes.iter().map(|volume| staging::release(&ctx, volume));
        tokio::join!(futures::future::join_all(pods), futures::future::join_all(volumes));
    };
    tokio::join!(orphans, node_info::report_volumes(&ctx), node_info::create(&ctx));
}

/// Returns a pod's publication of a volume, which is created and started if it is new.
fn publication(ctx: &Ctx, uid: &str, record: &Record, progress: Progress) -> Arc<Publication> {
    ctx.csi.change(|state| {
        let key = (uid.to_owned(), record.name.clone());
        if let Some(existing) = state.publications.get(&key) {
            return existing.clone();
        }
        let volume = state.volume(record, Progress::None);
        let new = Arc::new(Publication::new(uid, record.clone(), volume, progress));
        state.publications.insert(key, new.clone());
        coracle_tasks::Task::finite(
            "CSI publication",
            ctx.stop.clone().run_until_cancelled_owned(publication::run(ctx.clone(), new.clone(), progress)),
        )
        .spawn();
        new
    })
}

/// Removes the path that a driver has unpublished or unstaged, but never anything in it.
async fn remove_target(ctx: &Context, driver: &str, path: &Path) -> Result<()> {
    let target = path.to_owned();
    let was_mounted = super::blocking(move || {
        let was_mounted = super::is_mounted(&target)?;
        if was_mounted {
            coracle_host::mount::umount_tree(&target)?;
        }
        record::remove_entry(&target).map(|()| was_mounted)
    });
    if was_mounted.await.map_err(|error| Error::message(format!("CSI driver {driver}: {error}")))? {
        let message = format!("CSI driver {driver} reported success but left {} mounted; unmounted it", path.display());
        ctx.events.warning(&ctx.node_reference(), "FailedUnmount", &message);
    }
    Ok(())
}
