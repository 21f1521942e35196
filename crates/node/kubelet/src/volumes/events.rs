//! The Events about the volumes of a pod.

use std::path::Path;
use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::Pod;

use super::{Failure, PreparedVolume, Volumes, ownership, used_names};
use crate::context::Context;
use crate::{Error, Result};

/// When a change of ownership is first reported, and how often from then on. Source: upstream `SetVolumeOwnership`.
const PROGRESS_AFTER: Duration = Duration::from_secs(30);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(60);

pub(crate) fn report_failures(ctx: &Context, pod: &Pod, failures: &[Failure]) {
    let (_, devices) = used_names(pod);
    for Failure { volume, error } in failures {
        let (reason, message) = match error {
            Error::VolumePending => continue,
            Error::NodeAffinity(_) => ("FailedMount", error.to_string()),
            _ if devices.contains(volume.as_str()) => {
                ("FailedMapVolume", format!("MapVolume.SetUpDevice failed for volume {volume:?} : {error}"))
            }
            _ => ("FailedMount", format!("MountVolume.SetUp failed for volume {volume:?} : {error}")),
        };
        ctx.warning(pod, None, reason, &message);
    }
}

/// Reports the raw block devices that are new in `prepared`.
pub(crate) fn report_mapped(ctx: &Context, pod: &Pod, before: &Volumes, prepared: &Volumes) {
    for (name, volume) in &prepared.by_name {
        if matches!(volume, PreparedVolume::Device { .. }) && !before.by_name.contains_key(name) {
            let message = format!("MapVolume.MapPodDevice succeeded for volume {name:?}");
            ctx.normal(pod, None, "SuccessfulMountVolume", &message);
        }
    }
}

/// Applies `fsGroup` to a persistent volume, and reports the progress if that takes long. Blocks.
pub(super) fn apply_group(ctx: &Context, pod: &Pod, root: &Path, group: Option<u32>) -> Result<()> {
    let mut progress = Progress { files: 0, report_at: Instant::now() + PROGRESS_AFTER };
    ownership::apply_each(root, group, ownership::Access::ReadWrite, &mut || {
        if let Some(files) = progress.count(Instant::now()) {
            let message = format!(
                "Setting volume ownership for {} is taking longer than expected, processed {files} files. Consider using \
                 fsGroupChangePolicy: OnRootMismatch",
                root.display()
            );
            ctx.warning(pod, None, "VolumePermissionChangeInProgress", &message);
        }
    })
}

struct Progress {
    files: u64,
    report_at: Instant,
}

impl Progress {
    /// Counts a file, and returns the total if a report is due.
    fn count(&mut self, now: Instant) -> Option<u64> {
        self.files += 1;
        if now < self.report_at {
            return None;
        }

        self.report_at = now + PROGRESS_INTERVAL;
        Some(self.files)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn progress_is_reported_after_a_while_and_then_each_minute() {
        let start = Instant::now();
        let mut progress = Progress { files: 0, report_at: start + PROGRESS_AFTER };
        let reports = [1, 30, 89, 90].map(|second| progress.count(start + Duration::from_secs(second)));
        assert_eq!(reports, [None, Some(2), None, Some(4)]);
    }
}
