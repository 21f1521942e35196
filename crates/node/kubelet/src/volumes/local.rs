//! `local` PersistentVolumes in `Filesystem` mode: a directory or a block device of the node.
//! Source: `pkg/volume/local`.

use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::Mutex;

use coracle_api_types::Object;
use k8s_openapi::api::core::v1::{LocalVolumeSource, Pod};

use super::mount_options::MountOptions;
use super::{blocking, device, fs_group, ownership, volume_dir};
use crate::context::{Context, Ctx};
use crate::error::IoContext;
use crate::{Error, Result};

const PLUGIN_DIR: &str = "kubernetes.io~local-volume";

/// Keeps two pods from both finding a `ReadWriteOncePod` volume unused.
static TAKING_EXCLUSIVE: Mutex<()> = Mutex::new(());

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
    let (context, user, claim) = (ctx.clone(), pod.clone(), claim.to_owned());
    let (target, marker) = (volume_dir(ctx, pod, PLUGIN_DIR, name), ready_marker(ctx, pod, name));
    let (path, other_group) = blocking(move || {
        let is_taking = is_exclusive && !marker.exists();
        let _taking = is_taking.then(|| coracle_tasks::locked(&TAKING_EXCLUSIVE));
        let shared = is_used_by_another_pod(&context, &user, &claim);
        if is_taking && shared {
            return Err(Error::message(
                "volume uses the ReadWriteOncePod access mode and is already in use by another pod",
            ));
        }
        let path = mount(&source, target, &options)?;
        if marker.exists() {
            return Ok((path, None));
        }
        // Changing ownership would pull the files from under the pods that use them.
        if !(shared || on_root_mismatch && ownership::belongs_to(&path, group)) {
            ownership::apply(&path, group, ownership::Access::ReadWrite)?;
        }
        if let Some(parent) = marker.parent() {
            create_dir(parent)?;
        }
        std::fs::write(&marker, b"").context(|| format!("write {}", marker.display()))?;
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
    if target.exists() && coracle_host::mount::is_mountpoint(&target)? {
        return Ok(target);
    }
    let path = Path::new(&source.path);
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
    } else if (options.flags - coracle_host::mount::Flags::RDONLY).is_empty() {
        return Ok(path.to_owned());
    } else {
        create_dir(&target)?;
        device::bind(path, &target, options)?;
    }
    Ok(target)
}

fn create_dir(path: &Path) -> Result<()> {
    std::fs::create_dir_all(path).context(|| format!("create {}", path.display()))
}

/// Returns the path of a file that exists from the pod's first use of the volume until teardown.
fn ready_marker(ctx: &Context, pod: &Pod, volume: &str) -> PathBuf {
    volume_dir(ctx, pod, PLUGIN_DIR, volume).with_extension("ready")
}

fn is_used_by_another_pod(ctx: &Context, pod: &Pod, claim: &str) -> bool {
    let others = ctx.workers.snapshots().into_values().filter_map(|snapshot| snapshot.pod);
    // Just after a start, running pods are admitted but not published yet.
    let others = others.chain(ctx.admission.pods());
    let mut others = others.filter(|other| other.uid() != pod.uid() && other.namespace() == pod.namespace());
    others.any(|other| {
        other.spec.iter().flat_map(|spec| spec.volumes.iter().flatten()).any(|volume| {
            volume.persistent_volume_claim.as_ref().is_some_and(|source| source.claim_name == claim)
                && ready_marker(ctx, &other, &volume.name).exists()
        })
    })
}
