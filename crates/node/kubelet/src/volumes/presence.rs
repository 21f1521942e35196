//! Checks before each start that a container's persistent volumes are still there.
//!
//! A volume can be unmounted or deleted after it was set up. A container would then take the empty directory in its place
//! for a new volume.

use std::path::{Path, PathBuf};

use coracle_api_types::Object as _;
use coracle_host::mount::{self, MountInfo};
use k8s_openapi::api::core::v1::{Container, Pod};

use super::{Failure, PreparedVolume, Volumes, csi, find_mount};
use crate::context::{Context, Ctx, blocking};
use crate::error::IoContext as _;
use crate::{Error, Result};

/// Returns the first of the container's volumes that is gone. It needs nothing from the API.
pub(crate) fn find_lost(
    ctx: &Ctx,
    pod: &Pod,
    container: &Container,
    volumes: &Volumes,
) -> impl Future<Output = Option<Failure>> + use<> {
    let mounted = container.volume_mounts.iter().flatten().map(|mount| &mount.name);
    let devices = container.volume_devices.iter().flatten().map(|device| &device.name);
    let mut used = Vec::new();
    for name in mounted.chain(devices).filter(|name| is_persistent(pod, name)) {
        if let Some(PreparedVolume::Directory { path, .. } | PreparedVolume::Device { path, .. }) =
            volumes.by_name.get(name)
        {
            used.push((name.clone(), path.clone(), volumes.disks.get(name).cloned()));
        }
    }

    let ctx = ctx.clone();
    let uid = pod.uid().to_owned();
    async move {
        if used.is_empty() {
            return None;
        }
        blocking(move || {
            used.into_iter().find_map(|(volume, path, disk)| {
                check(&ctx, &uid, &path, disk.as_deref()).err().map(|error| Failure { volume, error })
            })
        })
        .await
    }
}

/// Returns whether the pod's volume `name` comes from a PVC, a CSI driver or an NFS server.
pub(crate) fn is_persistent(pod: &Pod, name: &str) -> bool {
    let mut volumes = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
    volumes.find(|volume| volume.name == name).is_some_and(|volume| {
        let has_claim = volume.persistent_volume_claim.is_some() || volume.ephemeral.is_some();
        has_claim || volume.csi.is_some() || volume.nfs.is_some()
    })
}

/// Returns the mount point of the file system that holds `path`. Blocks.
pub(super) fn disk_of(path: &Path) -> Result<PathBuf> {
    let path = path.canonicalize().context(|| format!("resolve {}", path.display()))?;
    let targets = mount::mounts()?.into_iter().map(|mount| mount.target);
    let nearest = targets.filter(|target| path.starts_with(target)).max_by_key(|target| target.components().count());
    Ok(nearest.unwrap_or_else(|| "/".into()))
}

/// Returns whether the directory that a bind mount shows was deleted. Source: the kernel's `show_mountinfo`.
pub(super) fn is_deleted(mount: &MountInfo) -> bool {
    mount.root.as_os_str().as_encoded_bytes().ends_with(b"//deleted")
}

/// `disk` is the mount point that held a `hostPath` PV when it was set up. Blocks.
fn check(ctx: &Context, uid: &str, path: &Path, disk: Option<&Path>) -> Result<()> {
    if let Some(result) = csi::check_published(ctx, uid, path) {
        return result;
    }

    if path.starts_with(ctx.pod_dir(uid)) {
        return match find_mount(&mount::mounts()?, path) {
            None => Err(Error::message(format!("{} is no longer mounted", path.display()))),
            Some(mount) if is_deleted(mount) => Err(Error::message("its directory was deleted")),
            Some(_) => Ok(()),
        };
    }

    let present = disk_of(path)?;
    match disk {
        Some(disk) if disk != present && disk.starts_with(&present) => {
            Err(Error::message(format!("its disk is no longer mounted at {}", disk.display())))
        }
        _ => Ok(()),
    }
}
