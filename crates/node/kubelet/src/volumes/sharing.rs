//! Records which pods use a PVC that no CSI driver serves, and enforces `ReadWriteOncePod` for it.

use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard};

use coracle_api_types::Object as _;
use k8s_openapi::api::core::v1::Pod;

use super::local::PLUGIN_DIR;
use super::{blocking, volume_dir};
use crate::context::{Context, Ctx};
use crate::error::IoContext as _;
use crate::{Error, Result};

/// Keeps two pods from both finding a `ReadWriteOncePod` volume unused.
static TAKING_EXCLUSIVE: Mutex<()> = Mutex::new(());

/// Makes the pod's volume `name` the only user of the PVC until its teardown. Fails while another pod uses it.
pub(super) async fn take_exclusively(ctx: &Ctx, pod: &Pod, name: &str, claim: &str) -> Result<()> {
    let marker = ready_marker(ctx, pod, name);
    let ctx = ctx.clone();
    let pod = pod.clone();
    let claim = claim.to_owned();
    blocking(move || {
        if marker.exists() {
            return Ok(());
        }
        let _taking = lock_unused(&ctx, &pod, &claim)?;
        mark(&marker)
    })
    .await
}

/// Fails if another pod uses the PVC. No pod can take it while the guard lives.
pub(super) fn lock_unused(ctx: &Context, pod: &Pod, claim: &str) -> Result<MutexGuard<'static, ()>> {
    let guard = coracle_tasks::locked(&TAKING_EXCLUSIVE);
    if is_used_by_another_pod(ctx, pod, claim) {
        let message = "volume uses the ReadWriteOncePod access mode and is already in use by another pod";
        return Err(Error::message(message));
    }
    Ok(guard)
}

/// Creates the file of [`ready_marker`].
pub(super) fn mark(marker: &Path) -> Result<()> {
    let created = marker.parent().map_or(Ok(()), std::fs::create_dir_all);
    created.and_then(|()| std::fs::write(marker, b"")).context(|| format!("write {}", marker.display()))
}

/// Returns the path of a file that exists from the pod's first use of the volume until teardown.
pub(super) fn ready_marker(ctx: &Context, pod: &Pod, volume: &str) -> PathBuf {
    volume_dir(ctx, pod, PLUGIN_DIR, volume).with_extension("ready")
}

pub(super) fn is_used_by_another_pod(ctx: &Context, pod: &Pod, claim: &str) -> bool {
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
