//! Periodic log rotation, and garbage collection of images and orphaned pod directories.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use coracle_cri::Image;

use crate::context::{Context, Ctx};
use crate::{logs, volumes};

/// Source: kubelet `containerLogMonitorInterval`.
const LOG_INTERVAL: Duration = Duration::from_secs(10);
/// The number of log intervals per image garbage collection. Source: kubelet `ImageGCPeriod`, 5 minutes.
const ROUNDS_PER_IMAGE_GC: u64 = 30;
pub(crate) async fn run(ctx: Ctx) {
    let mut ticks = tokio::time::interval(LOG_INTERVAL);
    ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let mut round: u64 = 0;
    loop {
        ticks.tick().await;
        round += 1;
        logs::rotate_all(&ctx).await;
        if round.is_multiple_of(ROUNDS_PER_IMAGE_GC) {
            collect_images(&ctx).await;
            remove_orphaned_dirs(&ctx).await;
        }
    }
}

/// If disk usage is above the high threshold, removes unused images until it is expected to reach the low threshold.
async fn collect_images(ctx: &Context) {
    let Ok(usage) = ctx.images.service().image_fs_info().await else { return };
    let Ok(stat) = coracle_host::info::statfs(Path::new(&usage.mountpoint)) else { return };
    let used_percent = (stat.capacity.saturating_sub(stat.available)) * 100 / stat.capacity.max(1);
    if used_percent < ctx.config.image_gc_high_percent || stat.available >= ctx.config.image_gc_disk_available {
        return;
    }
    let target = stat.capacity / 100 * (100 - ctx.config.image_gc_low_percent);
    let mut to_free = target.saturating_sub(stat.available);
    for image in unused_images(ctx).await {
        if to_free == 0 {
            return;
        }
        match ctx.images.service().remove_image(&image.id).await {
            Ok(()) => to_free = to_free.saturating_sub(image.size),
            Err(error) => tracing::warn!(%error, image = image.id, "failed to remove unused image"),
        }
    }
}

/// Removes all unused images regardless of thresholds, to relieve disk pressure.
pub(crate) async fn remove_unused_images(ctx: &Context) {
    for image in unused_images(ctx).await {
        if let Err(error) = ctx.images.service().remove_image(&image.id).await {
            tracing::warn!(%error, image = image.id, "failed to remove unused image");
        }
    }
}

async fn unused_images(ctx: &Context) -> Vec<Image> {
    let Ok(images) = ctx.images.service().list_images().await else { return Vec::new() };
    let Ok(containers) = ctx.runtime.list_containers().await else { return Vec::new() };
    let used: BTreeSet<String> = containers
        .into_iter()
        .flat_map(|container| {
            let volumes = container.mounts.into_iter().filter_map(|mount| mount.image);
            volumes.chain([container.image_id, container.image_ref, container.image]).collect::<Vec<_>>()
        })
        .collect();
    let is_used = |image: &Image| {
        let names = image.repo_digests.iter().chain(&image.repo_tags);
        image.pinned || used.contains(&image.id) || names.into_iter().any(|name| used.contains(name))
    };
    images.into_iter().filter(|image| !is_used(image)).collect()
}

/// Removes pod directories that a crash left behind.
async fn remove_orphaned_dirs(ctx: &Context) {
    for error in ctx.config.logs.remove_where(|uid| ctx.workers.is_gone(uid)) {
        tracing::warn!(%error, "failed to remove the logs of a deleted pod");
    }
    let Ok(entries) = std::fs::read_dir(ctx.pods_dir()) else { return };
    for entry in entries.flatten() {
        let uid = entry.file_name().to_string_lossy().into_owned();
        // The volumes of a CSI driver are unpublished by their own tasks, which may wait for the driver.
        if ctx.workers.is_gone(&uid) && !ctx.csi.has_pod(&uid) {
            crate::sandbox::remove_cgroup(ctx, &uid).await;
            volumes::remove_orphan(ctx, &uid).await;
        }
    }
}
