//! `local` PersistentVolumes in `Filesystem` mode: a directory or a block device of the node.
//! Source: `pkg/volume/local`.
//!
//! Containers get the pod's own mount, which keeps the files within reach if their disk is unmounted from the host.

use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

use coracle_host::mount::{self, MountInfo};
use k8s_openapi::api::core::v1::{LocalVolumeSource, Pod};

use super::mount_options::MountOptions;
use super::{blocking, by_pv_name, device, find_mount, fs_group, is_mounted, ownership, presence, sharing, volume_dir};
use crate::context::Ctx;
use crate::error::IoContext;
use crate::{Error, Result};

pub(super) const PLUGIN: &str = "kubernetes.io/local-volume";
pub(super) const PLUGIN_DIR: &str = "kubernetes.io~local-volume";

/// The names of one volume of a pod.
pub(super) struct Names<'a> {
    /// In the pod's spec.
    pub(super) volume: &'a str,
    pub(super) claim: &'a str,
    pub(super) pv: &'a str,
}

/// Prepares a volume of the pod, and returns the directory that containers mount.
/// With `is_exclusive`, this fails while another pod has the volume.
pub(super) async fn set_up(
    ctx: &Ctx,
    pod: &Pod,
    names: Names<'_>,
    source: LocalVolumeSource,
    options: MountOptions,
    is_exclusive: bool,
) -> Result<PathBuf> {
    let Names { volume: name, claim, pv } = names;
    let group = fs_group(pod).filter(|_| !options.is_read_only());
    let on_root_mismatch = super::changes_group_on_root_mismatch(pod);
    let context = ctx.clone();
    let user = pod.clone();
    let claim = claim.to_owned();
    let of_volume = volume_dir(ctx, pod, PLUGIN_DIR, name);
    let of_pv = by_pv_name::dir(ctx, pod, PLUGIN_DIR, name, pv);
    let propagates = has_propagation(pod, name);
    let marker = sharing::ready_marker(ctx, pod, name);
    let (path, other_group) = blocking(move || {
        let is_taking = is_exclusive && !marker.exists();
        let _taking = is_taking.then(|| sharing::lock_unused(&context, &user, &claim)).transpose()?;
        // Two volumes of a pod can use one PV with different options, so only a plain directory has one mount for both.
        let files = Path::new(&source.path);
        let is_device = files.metadata().is_ok_and(|found| found.file_type().is_block_device());
        let is_separate = is_device || options.changes_directory() || is_mounted(&of_volume)?;
        let path = if is_separate { of_volume } else { of_pv.unwrap_or(of_volume) };
        // A bind mount of a private mount cannot become its peer later.
        if propagates && files.is_dir() {
            context.runtime.share_mounts(files)?;
        }
        mount(&source, &path, &options, propagates)?;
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

/// Mounts the volume at `target`, unless it is mounted there. With `propagates`, later mounts in a directory cross between
/// it and `target`.
pub fn mount(source: &LocalVolumeSource, target: &Path, options: &MountOptions, propagates: bool) -> Result<()> {
    let path = Path::new(&source.path);
    let table = mount::mounts()?;
    let mounted = find_mount(&table, target);
    if mounted.is_some_and(|mounted| !presence::is_deleted(mounted) && !is_partial(&table, mounted, path, propagates)) {
        return Ok(());
    }

    let file_type = match path.metadata() {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
            return Err(Error::message(format!("path {path:?} does not exist")));
        }
        result => result.context(|| format!("stat {}", path.display()))?.file_type(),
    };
    if !file_type.is_block_device() && !file_type.is_dir() {
        return Err(Error::message(format!("path {path:?}: only directory and block device are supported")));
    }
    if mounted.is_some() {
        mount::umount_tree(target)?;
    }

    // Created before the slow steps: if the pod is deleted meanwhile, the mount fails instead of leaking.
    create_dir(target)?;
    if file_type.is_dir() {
        return device::bind(path, target, options, propagates);
    }
    let fs_type = source.fs_type.as_deref().filter(|fs_type| !fs_type.is_empty());
    device::format_and_mount(path, target, fs_type, options)
}

/// Returns whether `mounted` shows `dir` without the mounts below it or without propagation, as [`by_pv_name::show`] does.
fn is_partial(table: &[MountInfo], mounted: &MountInfo, dir: &Path, propagates: bool) -> bool {
    let Ok(dir) = dir.canonicalize() else { return false };
    let identity = |path: &Path| path.metadata().ok().map(|found| (found.dev(), found.ino()));
    let has_submounts = |top: &Path| table.iter().any(|other| other.target != top && other.target.starts_with(top));

    let lacks_submounts = has_submounts(&dir) && !has_submounts(&mounted.target);
    let lacks_propagation = propagates && !mounted.shared;
    (lacks_submounts || lacks_propagation) && identity(&dir) == identity(&mounted.target)
}

/// Returns whether a container mounts the pod's volume `name` with mount propagation.
fn has_propagation(pod: &Pod, name: &str) -> bool {
    let containers =
        pod.spec.iter().flat_map(|spec| spec.containers.iter().chain(spec.init_containers.iter().flatten()));
    let mut mounts = containers.flat_map(|container| container.volume_mounts.iter().flatten());
    mounts.any(|mount| mount.name == name && mount.mount_propagation.as_deref().is_some_and(|mode| mode != "None"))
}

fn create_dir(path: &Path) -> Result<()> {
    std::fs::create_dir_all(path).context(|| format!("create {}", path.display()))
}
