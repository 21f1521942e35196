//! Periodic log rotation, and garbage collection of images, dead containers and orphaned pod directories.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Instant;

use coracle_cri::ContainerState;
use coracle_plan_pods::gc::UnusedImage;
use coracle_problems::{Code, Problem};
use coracle_tasks::warn_limited;

use crate::context::{Context, Ctx, blocking};
use crate::metrics::IMAGES_COLLECTED;
use crate::{cleanup, logs, volumes};

/// The number of monitor intervals per image garbage collection. Source: kubelet `ImageGCPeriod`, 5 minutes.
const ROUNDS_PER_IMAGE_GC: u64 = 30;
/// Source: kubelet `ContainerGCPeriod`, 1 minute.
const ROUNDS_PER_CONTAINER_GC: u64 = 6;

pub(crate) async fn run(ctx: Ctx) {
    // A kubelet that stops while it removes a pod can leave the pod's files, with its Secrets, and nothing in the runtime.
    let at_start = async {
        ctx.workers.wait_complete().await;
        remove_orphaned_dirs(&ctx).await;
    };
    tokio::join!(at_start, collect_periodically(ctx.clone()));
}

async fn collect_periodically(ctx: Ctx) {
    let mut exits = BTreeMap::new();
    for round in 1_u64.. {
        tokio::time::sleep(ctx.config.monitor_interval).await;
        logs::rotate_all(&ctx).await;
        if round.is_multiple_of(ROUNDS_PER_CONTAINER_GC) {
            collect_containers(&ctx, &mut exits).await;
        }
        if round.is_multiple_of(ROUNDS_PER_IMAGE_GC) {
            collect_images(&ctx).await;
            if let Err(error) = ctx.images.prune_records().await {
                warn_limited!(%error, "failed to prune image pull records");
            }
            remove_orphaned_dirs(&ctx).await;
        }
    }
}

/// Applies the node's limit of dead containers, and their minimum age. Each worker applies the limit per container at
/// once. `exits` holds when each dead container was first seen.
async fn collect_containers(ctx: &Context, exits: &mut BTreeMap<String, Instant>) {
    let policy = &ctx.config.container_gc;
    let now = Instant::now();
    if policy.total_max.is_none() && policy.age_min.is_zero() {
        return;
    }
    let snapshots = ctx.workers.snapshots();
    let pods: Vec<_> = snapshots.values().map(|snapshot| &*snapshot.runtime).collect();
    let dead = pods.iter().flat_map(|pod| &pod.containers).filter(|each| each.state == ContainerState::Exited);
    *exits = dead.map(|each| (each.id.clone(), exits.get(&each.id).copied().unwrap_or(now))).collect();
    let excess = policy.excess(&pods, &|id| exits.get(id).map(|exit| now - *exit).unwrap_or_default());
    for container in excess {
        cleanup::remove_dead_container(ctx, container).await;
    }
}

/// Removes images that have reached the maximum age, then others while the disk usage is too high.
async fn collect_images(ctx: &Context) {
    let mut expired = unused_images(ctx).await;
    expired.retain(|image| image.is_expired);
    remove_images(ctx, &expired, "age").await;

    let Some(path) = ctx.images.fs_path().await else { return };
    let Ok(stat) = blocking(move || coracle_host::info::statfs(Path::new(&path))).await else { return };
    if stat.capacity == 0 {
        let message = "invalid capacity 0 on image filesystem";
        return ctx.events.warning(&ctx.node_reference(), "InvalidDiskCapacity", message);
    }

    let wanted = ctx.config.image_gc.bytes_to_free(stat.capacity, stat.available);
    let freed = free_bytes(ctx, wanted).await;
    if freed < wanted {
        let percent = 100 - stat.available.min(stat.capacity) * 100 / stat.capacity;
        let message = format!(
            "Insufficient free disk space on the node's image filesystem ({percent}% of {:.1} GiB used). Failed to free \
             sufficient space by deleting unused images (freed {freed} bytes). Investigate disk usage, as it could be \
             used by active images, logs, volumes, or other data.",
            stat.capacity as f64 / f64::from(1 << 30)
        );
        ctx.events.warning(&ctx.node_reference(), "FreeDiskSpaceFailed", &message);
    }
}

/// Frees `wanted` bytes from the build cache, and then from the unused images that have reached the minimum age, the
/// least recently used first. Returns the bytes freed.
pub(crate) async fn free_bytes(ctx: &Context, wanted: u64) -> u64 {
    if wanted == 0 {
        return 0;
    }
    let mut freed = trim_build_cache(ctx, wanted).await;

    // A further round replaces the images that could not be removed.
    let mut unused = unused_images(ctx).await.into_iter().peekable();
    while freed < wanted && unused.peek().is_some() {
        let mut batch = Vec::new();
        let mut expected = freed;
        while let Some(image) = unused.next_if(|_| expected < wanted) {
            expected += image.size;
            batch.push(image);
        }
        freed += remove_images(ctx, &batch, "space").await;
        // The cache still holds the layers of the built images among them, and nothing else that could go.
        trim_build_cache(ctx, u64::MAX).await;
    }
    freed
}

/// Says what holds the disk when garbage collection has not freed enough, and how to free it.
pub(crate) async fn describe_kept_data(ctx: &Context) -> Problem {
    let mut holders = "pods, volumes, containers or other files of the host".to_owned();
    let mut remedy = "on the node, `coracle system df` shows the sizes".to_owned();

    let images = ctx.images.service().list_images().await;
    let bytes: u64 = images.iter().flatten().filter(|image| image.pinned).map(|image| image.size).sum();
    if bytes >> 20 > 0 {
        holders =
            format!("images that were built or loaded here ({} MiB when compressed), and by {holders}", bytes >> 20);
        remedy += ", and `coracle image prune --all && coracle builder prune` frees the unused images";
    }
    let cause = format!("the disk is low after garbage collection: the space is held by {holders}");
    Code::DiskFailing.because(cause).with_remedy(remedy).warning_unless(false)
}

/// Returns the bytes freed.
async fn trim_build_cache(ctx: &Context, wanted: u64) -> u64 {
    ctx.images.service().trim_build_cache(wanted).await.unwrap_or_else(|error| {
        warn_limited!(%error, "failed to trim the build cache");
        0
    })
}

/// Returns the size of the images that were removed.
async fn remove_images(ctx: &Context, images: &[UnusedImage], reason: &'static str) -> u64 {
    if images.is_empty() {
        return 0;
    }

    let ids: Vec<_> = images.iter().map(|image| image.id.clone()).collect();
    let mut freed = 0;
    for (image, result) in images.iter().zip(ctx.images.service().remove_images(&ids).await) {
        match result {
            Ok(()) => {
                tracing::info!(image = image.id, reason, "removed unused image");
                ctx.metrics.increment(IMAGES_COLLECTED, &[("reason", reason)]);
                freed += image.size;
            }
            Err(error) => {
                warn_limited!(%error, object = image.id, "failed to remove unused image");
                ctx.events.warning(&ctx.node_reference(), "ImageGCFailed", &error.to_string());
            }
        }
    }
    freed
}

async fn unused_images(ctx: &Context) -> Vec<UnusedImage> {
    let now = Instant::now();
    match tokio::try_join!(ctx.images.service().list_images(), ctx.runtime.list_containers()) {
        Ok((images, containers)) => ctx.images.ages().unused(&ctx.config.image_gc, &images, &containers, now),
        Err(error) => {
            warn_limited!(%error, "failed to find unused images");
            Vec::new()
        }
    }
}

/// Removes pod directories that a crash left behind.
pub(crate) async fn remove_orphaned_dirs(ctx: &Ctx) {
    let shared = ctx.clone();
    let uids: Vec<String> = blocking(move || {
        for error in shared.config.logs.remove_where(|uid| shared.workers.is_gone(uid)) {
            tracing::warn!(%error, "failed to remove the logs of a deleted pod");
        }
        let entries = std::fs::read_dir(shared.pods_dir()).into_iter().flatten().flatten();
        entries.map(|entry| entry.file_name().to_string_lossy().into_owned()).collect()
    })
    .await;
    for uid in uids {
        // The volumes of a CSI driver are unpublished by their own tasks, which may wait for the driver.
        if ctx.workers.is_gone(&uid) && !ctx.csi.has_pod(&uid) {
            crate::sandbox::remove_cgroup(ctx, &uid).await;
            volumes::remove_orphan(ctx, &uid).await;
        }
    }
}
