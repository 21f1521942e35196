//! Measures the eviction signals of the node.

use std::path::{Path, PathBuf};

use coracle_host::cgroup::Cgroups;
use coracle_host::{fs as host_fs, info};
use coracle_plan_pods::eviction::{Observation, Observations, Signal};
use coracle_plan_pods::qos::QosClass;

use crate::cgroups::CgroupTree;
use crate::context::{Context, Ctx, blocking};
use crate::node::limits;

/// Returns the signals that can be measured.
pub(super) async fn observe(ctx: &Ctx) -> Observations {
    let (ctx, images) = (ctx.clone(), ctx.images.fs_path().await);
    blocking(move || {
        let memory = Observation { available: limits::memory_available(&ctx.ceiling), capacity: ctx.machine.memory };
        let mut found = Observations::from([(Signal::MemoryAvailable, memory)]);
        found.extend(allocatable_memory(&ctx).map(|memory| (Signal::AllocatableMemoryAvailable, memory)));
        add_disk(&mut found, &ctx.config.root_dir, &[(Signal::NodeFsAvailable, Signal::NodeFsInodesFree)]);
        if let Some(path) = images {
            let image = (Signal::ImageFsAvailable, Signal::ImageFsInodesFree);
            add_disk(
                &mut found,
                Path::new(&path),
                &[image, (Signal::ContainerFsAvailable, Signal::ContainerFsInodesFree)],
            );
        }
        if let Some(pids) = limits::pids(&ctx.ceiling) {
            found.insert(Signal::PidAvailable, Observation { available: pids.available, capacity: pids.limit });
        }
        found
    })
    .await
}

/// Returns a path in the file system that a disk signal measures, and one in that of images and writable layers.
pub(super) async fn file_systems(ctx: &Context, signal: Signal) -> (PathBuf, PathBuf) {
    let images = ctx.images.fs_path().await.map_or_else(|| ctx.config.root_dir.clone(), PathBuf::from);
    let is_node = matches!(signal, Signal::NodeFsAvailable | Signal::NodeFsInodesFree);
    (if is_node { ctx.config.root_dir.clone() } else { images.clone() }, images)
}

/// Returns whether removing images can relieve a disk signal.
pub(super) async fn holds_images(ctx: &Context, signal: Signal) -> bool {
    let (measured, images) = file_systems(ctx, signal).await;
    blocking(move || host_fs::same_file_system(&measured, &images)).await
}

/// Without a reservation the pods may use all memory, and `memory.available` is the stricter signal.
fn allocatable_memory(ctx: &Context) -> Option<Observation> {
    let reserved = Some(ctx.config.reserved.memory).filter(|reserved| *reserved > 0)?;
    let groups = Cgroups::discover().ok()?;
    let path = CgroupTree::of(&ctx.config).class_path(QosClass::Guaranteed);
    let capacity = ctx.machine.memory.saturating_sub(reserved);
    Some(Observation {
        available: capacity.saturating_sub(groups.group(&path).ok()?.usage().memory_working_set),
        capacity,
    })
}

/// `signals` are pairs for bytes and inodes. File systems without an inode limit report zero inodes.
fn add_disk(found: &mut Observations, path: &Path, signals: &[(Signal, Signal)]) {
    let Ok(stat) = info::statfs(path) else { return };
    for (bytes, inodes) in signals {
        if stat.capacity > 0 {
            found.insert(*bytes, Observation { available: stat.available, capacity: stat.capacity });
        }
        if stat.inodes > 0 {
            found.insert(*inodes, Observation { available: stat.inodes_free, capacity: stat.inodes });
        }
    }
}
