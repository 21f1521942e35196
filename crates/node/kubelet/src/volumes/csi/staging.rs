//! Stages a volume for its first pod on the node, and unstages it after the last.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use coracle_host::mount::{self, MountInfo};
use coracle_plugins::csi::{self, StageRequest, Strings, VolumePath};
use tokio::sync::Mutex;

use super::driver::Driver;
use super::record::{self, Progress, Record};
use super::request::{Request, secrets};
use super::{RETRY, remove_target};
use crate::context::Context;
use crate::volumes::blocking;
use crate::{Error, Result};

/// A volume on this node.
pub(super) struct Volume {
    pub(super) record: Record,
    /// How far it is staged. The lock is held across calls, because CSI allows one at a time for a volume.
    pub(super) staged: Mutex<Progress>,
    attachable: AtomicBool,
}

impl Volume {
    pub(super) fn new(record: Record, staged: Progress) -> Self {
        let attachable = AtomicBool::new(record.attachable);
        Self { record: Record { complete: false, target_kind: None, ..record }, staged: Mutex::new(staged), attachable }
    }

    /// Returns whether the volume belongs in `volumesInUse`.
    pub(super) fn is_attachable(&self) -> bool {
        self.attachable.load(Ordering::Relaxed)
    }

    pub(super) fn set_attachable(&self) {
        self.attachable.store(true, Ordering::Relaxed);
    }

    /// Stages the volume unless that is done. `staged` is the content of [`Self::staged`].
    pub(super) async fn stage(
        &self,
        ctx: &Context,
        staged: &mut Progress,
        driver: &Driver,
        request: &Request,
        publish_context: &Strings,
    ) -> Result<()> {
        if *staged == Progress::Done {
            return Ok(());
        }
        let arguments = StageRequest {
            volume_id: self.record.handle.clone(),
            publish_context: publish_context.clone(),
            staging_target_path: driver.path(&self.record.staging()),
            volume_capability: Some(request.capability(&driver.capabilities)),
            secrets: secrets(ctx, request.source.node_stage_secret_ref.as_ref()).await?,
            volume_context: request.source.volume_attributes.clone().unwrap_or_default(),
        };
        let root = ctx.config.root_dir.clone();
        let record = Record { attachable: self.is_attachable(), ..self.record.clone() };
        blocking(move || {
            record.save(&root.join(record.node_dir()))?;
            let staging = root.join(record.staging());
            // A mount whose server is gone cannot even be looked at; the driver may be able to repair it.
            if crate::volumes::is_mounted(&staging)? { Ok(()) } else { record::create_dir(&staging) }
        })
        .await?;
        let before = std::mem::replace(staged, Progress::Uncertain);
        match driver.call(ctx, csi::STAGE, arguments).await {
            Ok(()) => *staged = Progress::Done,
            Err(error) => {
                if error.is_final && before == Progress::None && self.remove_files(ctx).await.is_ok() {
                    *staged = Progress::None;
                }
                return Err(error.into());
            }
        }
        Ok(())
    }

    pub(super) async fn unstage(&self, ctx: &Context, staged: &mut Progress) -> Result<()> {
        let driver = ctx.csi.drivers.get(&self.record.driver)?;
        let root = ctx.config.root_dir.clone();
        let staging = self.record.staging();
        // Only the root is resolved, because the volume's server may be gone.
        blocking(move || check_unused(&mount::mounts()?, &root.canonicalize().unwrap_or(root).join(staging))).await?;

        *staged = Progress::Uncertain;
        let arguments = VolumePath { volume_id: self.record.handle.clone(), path: driver.path(&self.record.staging()) };
        driver.call::<_, ()>(ctx, csi::UNSTAGE, arguments).await?;
        self.remove_files(ctx).await?;
        *staged = Progress::None;
        Ok(())
    }

    async fn remove_files(&self, ctx: &Context) -> Result<()> {
        remove_target(ctx, &self.record.driver, &ctx.config.root_dir.join(self.record.staging())).await?;
        let dir = ctx.config.root_dir.join(self.record.node_dir());
        blocking(move || record::remove(&dir)).await
    }
}

/// Unstages and forgets a volume that has no publications. Retries until that is done or the volume is used again.
pub(super) async fn release(ctx: &Context, volume: &Arc<Volume>) {
    let mut retry = RETRY.delays();
    let mut drivers = ctx.csi.drivers.changes();
    while let Err(error) = try_release(ctx, volume).await {
        let message = format!("UnmountDevice failed for volume {:?} : {error}", volume.record.name);
        ctx.events.warning(&ctx.node_reference(), "FailedUnmountDevice", &message);
        let _ = tokio::time::timeout(retry.failed(), drivers.changed()).await;
    }
}

async fn try_release(ctx: &Context, volume: &Arc<Volume>) -> Result<()> {
    let mut staged = volume.staged.lock().await;
    if ctx.csi.locked().users(volume).next().is_some() {
        return Ok(());
    }
    if *staged != Progress::None {
        volume.unstage(ctx, &mut staged).await?;
    }
    ctx.csi.change(|state| {
        if state.users(volume).next().is_none() {
            state.volumes.retain(|_, other| !Arc::ptr_eq(other, volume));
        }
    });
    Ok(())
}

/// Fails if something else than a kubelet has mounted the staged volume. Source: kubelet `HasMountRefs`.
fn check_unused(mounts: &[MountInfo], staging: &Path) -> Result<()> {
    let Some(staged) = mounts.iter().rfind(|mount| mount.target == staging) else { return Ok(()) };
    let same = mounts.iter().filter(|mount| mount.device == staged.device && mount.root == staged.root);
    // The kubelet's root may be mounted in several places, and other volumes may be the same export of a server.
    let is_managed = |path: &str| {
        ["/plugins/kubernetes.io/", "/volumes/kubernetes.io~", "/volume-subpaths/"].iter().any(|dir| path.contains(dir))
    };
    let others: Vec<_> = same.map(|mount| mount.target.to_string_lossy()).filter(|path| !is_managed(path)).collect();
    if others.is_empty() {
        return Ok(());
    }
    let others = others.join(" ");
    Err(Error::message(format!("the device mount path {staging:?} is still mounted by other references [{others}]")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_foreign_mount_of_the_same_directory_keeps_a_volume_staged() {
        let any = mount::mounts().expect("the mount table").remove(0);
        let mount = |root: &str, target: &str| MountInfo { root: root.into(), target: target.into(), ..any.clone() };
        let staging = "/kubelet/plugins/kubernetes.io/csi/a/globalmount";
        for (root, target, is_unused) in [
            ("/a", "/mnt", false),
            ("/", "/mnt", true),
            ("/a", "/var/lib/kubelet/plugins/kubernetes.io/csi/a/globalmount", true),
        ] {
            let mounts = [mount("/a", staging), mount(root, target)];
            assert_eq!(check_unused(&mounts, staging.as_ref()).is_ok(), is_unused, "{root} at {target}");
        }
    }
}
