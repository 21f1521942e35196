//! `local` PersistentVolumes in `Filesystem` mode: a directory or a block device of the node.
//! Source: `pkg/volume/local`.

use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

use k8s_openapi::api::core::v1::{LocalVolumeSource, Pod};

use super::mount_options::MountOptions;
use super::{blocking, device, fs_group, ownership, sharing, volume_dir};
use crate::context::Ctx;
use crate::error::IoContext;
use crate::{Error, Result};

pub(super) const PLUGIN: &str = "kubernetes.io/local-volume";
pub(super) const PLUGIN_DIR: &str = "kubernetes.io~local-volume";

/// Prepares the pod's volume `name`, which uses the PVC `claim`. Returns the directory that containers mount.
/// With `is_exclusive`, this fails while another pod has the volume.
pub(super) async fn set_up(
    ctx: &Ctx,
    pod: &Pod,
    name: &str,
    claim: &str,
    source: LocalVolumeSource,
    options: MountOptions,
    is_exclusive: bool,
) -> Result<PathBuf> {
    let group = fs_group(pod).filter(|_| !options.is_read_only());
    let on_root_mismatch = super::changes_group_on_root_mismatch(pod);
    let context = ctx.clone();
    let user = pod.clone();
    let claim = claim.to_owned();
    let target = volume_dir(ctx, pod, PLUGIN_DIR, name);
    let marker = sharing::ready_marker(ctx, pod, name);
    let (path, other_group) = blocking(move || {
        let is_taking = is_exclusive && !marker.exists();
        let _taking = is_taking.then(|| sharing::lock_unused(&context, &user, &claim)).transpose()?;
        let path = mount(&source, target, &options)?;
        if marker.exists() {
            return Ok((path, None));
        }
        // Changing ownership would pull the files from under the pods that use them.
        let shared = sharing::is_used_by_another_pod(&context, &user, &claim);
        if !(shared || on_root_mismatch && ownership::belongs_to(&path, group)) {
            super::events::apply_group(&context, &user, &path, group)?;
        }
        sharing::mark(&marker)?;
        let owner = path.metadata().context(|| format!("stat {}", path.display()))?.gid();
        Ok((path, Some(owner).filter(|owner| shared && Some(*owner) != group)))
    })
    .await?;
    if let (Some(group), Some(other)) = (group, other_group) {
        let message = format!(
            "The requested fsGroup is {group}, but the volume {name} has GID {other}. The volume may not be shareable."
        );
        ctx.warning(pod, None, "AlreadyMountedVolume", &message);
    }
    Ok(path)
}

/// Mounts the volume at `target` unless it is a directory that can be used as it is. Returns where its files are.
pub fn mount(source: &LocalVolumeSource, target: PathBuf, options: &MountOptions) -> Result<PathBuf> {
    let path = Path::new(&source.path);
    if (options.flags - coracle_host::mount::Flags::RDONLY).is_empty() && path.is_dir() {
        return Ok(path.to_owned());
    }
    if target.exists() && coracle_host::mount::is_mountpoint(&target)? {
        return Ok(target);
    }
    let file_type = match path.metadata() {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
            return Err(Error::message(format!("path {path:?} does not exist")));
        }
        result => result.context(|| format!("stat {}", path.display()))?.file_type(),
    };
    if file_type.is_block_device() {
        // Created before the slow steps: if the pod is deleted meanwhile, the mount fails instead of leaking.
        create_dir(&target)?;
        let fs_type = source.fs_type.as_deref().filter(|fs_type| !fs_type.is_empty());
        device::format_and_mount(path, &target, fs_type, options)?;
    } else if !file_type.is_dir() {
        return Err(Error::message(format!("path {path:?}: only directory and block device are supported")));
    } else {
        create_dir(&target)?;
        device::bind(path, &target, options)?;
    }
    Ok(target)
}

fn create_dir(path: &Path) -> Result<()> {
    std::fs::create_dir_all(path).context(|| format!("create {}", path.display()))
}
