//! Shows a `local` or `nfs` PV at `pods/<uid>/volumes/<plugin>/<PV name>`, where backup tools such as Velero look for it.
//!
//! Containers do not depend on this mount, so a running pod can get it after an upgrade.

use std::path::Path;

use coracle_api_types::Object;
use coracle_host::mount::{self, BindOptions, Propagation};
use k8s_openapi::api::core::v1::Pod;

use super::{blocking, is_mounted, volume_dir};
use crate::Result;
use crate::context::Context;
use crate::error::IoContext;

/// Mounts `files`, which the pod's `volume` has from the PV `pv_name`. A failure does not keep the pod from running.
pub(super) async fn show(ctx: &Context, pod: &Pod, plugin_dir: &str, volume: &str, pv_name: &str, files: &Path) {
    // That volume would take this mount for its own.
    let mut volumes = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
    if volume != pv_name && volumes.any(|other| other.name == pv_name) {
        return;
    }

    let files = files.to_owned();
    let target = volume_dir(ctx, pod, plugin_dir, pv_name);
    if let Err(error) = blocking(move || bind(&files, &target)).await {
        coracle_tasks::warn_limited!(%error, pod = pod.name(), pv_name, "failed to mount a PV for backup tools");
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
