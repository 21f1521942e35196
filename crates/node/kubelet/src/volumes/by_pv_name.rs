//! Shows a PV at `pods/<uid>/volumes/<plugin>/<PV name>`, or a raw block volume in `pods/<uid>/volumeDevices`. Backup tools
//! such as Velero look for it there.

use std::path::{Path, PathBuf};

use coracle_api_types::Object;
use coracle_host::mount::{self, BindOptions, Propagation};
use k8s_openapi::api::core::v1::Pod;

use super::{blocking, is_mounted, volume_dir};
use crate::Result;
use crate::context::Context;
use crate::error::IoContext;

/// In a pod's directory.
pub(super) const DEVICES_DIR: &str = "volumeDevices";

/// Returns where the PV of the pod's `volume` is shown, or `None` if another volume of the pod has the PV's name, and would
/// take that mount for its own.
pub(super) fn dir(ctx: &Context, pod: &Pod, plugin_dir: &str, volume: &str, pv_name: &str) -> Option<PathBuf> {
    let mut volumes = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
    let is_taken = volume != pv_name && volumes.any(|other| other.name == pv_name);
    (!is_taken).then(|| volume_dir(ctx, pod, plugin_dir, pv_name))
}

/// Links to the `device` that the pod has from the PV `pv_name`. Source: upstream's `MapBlockVolume`.
pub(super) async fn link_device(
    ctx: &Context,
    pod: &Pod,
    plugin_dir: &str,
    pv_name: &str,
    device: &Path,
) -> Result<()> {
    let dir = ctx.pod_dir(pod.uid()).join(DEVICES_DIR).join(plugin_dir);
    let link = dir.join(pv_name);
    let device = device.to_owned();
    blocking(move || {
        if link.read_link().is_ok_and(|target| target == device) {
            return Ok(());
        }

        std::fs::create_dir_all(&dir).context(|| format!("create {}", dir.display()))?;
        let _ = std::fs::remove_file(&link);
        std::os::unix::fs::symlink(&device, &link).context(|| format!("create {}", link.display()))
    })
    .await
}

/// Mounts `files`, which the pod's `volume` has from the PV `pv_name`. A failure does not keep the pod from running.
pub(super) async fn show(ctx: &Context, pod: &Pod, plugin_dir: &str, volume: &str, pv_name: &str, files: &Path) {
    let Some(target) = dir(ctx, pod, plugin_dir, volume, pv_name) else { return };
    let files = files.to_owned();
    if let Err(error) = blocking(move || bind(&files, &target)).await {
        coracle_tasks::warn_limited!(%error, object = pod.name(), pv_name, "failed to mount a PV for backup tools");
    }
}

fn bind(files: &Path, target: &Path) -> Result<()> {
    if is_mounted(target)? {
        return Ok(());
    }

    std::fs::create_dir_all(target).context(|| format!("create {}", target.display()))?;
    if let Err(error) = mount::bind(files, target, BindOptions::default()) {
        // A tool would back up the empty directory and report success.
        let _ = std::fs::remove_dir(target);
        return Err(error.into());
    }
    // Keeps the final unmount from propagating to later mounts below `files`.
    Ok(mount::set_propagation(target, Propagation::Private, false)?)
}
