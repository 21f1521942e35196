//! Resource usage of containers and pods.

use std::os::unix::fs::MetadataExt;
use std::time::{Duration, Instant};

use coracle_cri::{ContainerStats, FsUsage, InterfaceStats, PodSandboxStats};
use coracle_host::{fs as host_fs, info, netns};
use coracle_tasks::locked;

use crate::image_volumes::VOLUMES_DIR;
use crate::records::Phase;
use crate::runtime::{Container, Runtime, Sandbox};

/// How long a list of statistics waits for the writable layers to be measured. It then has their earlier usage.
const WALK_WAIT_MAX: Duration = Duration::from_secs(1);
/// A measurement is reused for this many times as long as it took, so that scrapes keep little of a core busy.
const REUSE_FACTOR: u32 = 50;
const REUSE_TIME_MAX: Duration = Duration::from_secs(300);

/// What a container had written when it was last measured.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct LayerUsage {
    bytes: u64,
    inodes: u64,
    /// `None` before the first measurement.
    expires_at: Option<Instant>,
}

impl Runtime {
    pub(crate) fn running_containers(&self) -> Vec<Container> {
        self.state().containers.values().filter(|container| container.is_running()).cloned().collect()
    }

    /// Measures the writable layers whose usage has expired. A long walk goes on in the background.
    pub(crate) async fn refresh_layers(&self) {
        let runtime = self.to_arc();
        let refresh = async {
            let turn = self.layer_walk.clone().lock_owned().await;
            let walk = coracle_tasks::spawn_blocking(move || {
                let _turn = turn;
                for container in runtime.running_containers() {
                    let expires_at = locked(&container.layer).expires_at;
                    if expires_at.is_none_or(|time| time <= Instant::now()) {
                        runtime.measure_layer(&container);
                    }
                }
            });
            walk.await.ok();
        };
        tokio::time::timeout(WALK_WAIT_MAX, refresh).await.ok();
    }

    /// Walks the files that a container has written. Blocks.
    pub(crate) fn measure_layer(&self, container: &Container) {
        let began = Instant::now();
        let record = &container.record;
        let dir = self.dirs.container(&record.id);
        let layer = host_fs::disk_usage(&dir.join("upper"));
        let volumes = host_fs::disk_usage(&dir.join(VOLUMES_DIR));
        // The container can write to these files of the sandbox too. Their first block is not its doing.
        let shared = ["resolv.conf", "hostname", "hosts"].map(|name| {
            let file = self.dirs.sandbox(&record.sandbox_id).join(name).metadata();
            file.map_or(0, |file| (file.blocks() * 512).saturating_sub(file.blksize()))
        });

        *locked(&container.layer) = LayerUsage {
            bytes: layer.0 + volumes.0 + shared.iter().sum::<u64>(),
            inodes: layer.1 + volumes.1,
            expires_at: Some(Instant::now() + (began.elapsed() * REUSE_FACTOR).min(REUSE_TIME_MAX)),
        };
    }

    /// Reads a container's usage from the kernel, and adds the last measurement of its writable layer. Blocks.
    pub(crate) fn stats_of(&self, container: &Container) -> ContainerStats {
        let record = &container.record;
        let usage = self.cgroups.group(&record.cgroup).map(|group| group.usage()).unwrap_or_default();
        let upper = self.dirs.container(&record.id).join("upper");
        let LayerUsage { bytes: used_bytes, inodes: inodes_used, .. } = *locked(&container.layer);
        ContainerStats {
            id: record.id.clone(),
            sandbox_id: record.sandbox_id.clone(),
            name: record.config.metadata.name.clone(),
            timestamp: info::now_nanos(),
            cpu_usage_core_nanos: usage.cpu,
            memory_working_set: usage.memory_working_set,
            memory_usage: usage.memory,
            memory_rss: usage.memory_rss,
            writable_layer: FsUsage { mountpoint: upper.to_string_lossy().into_owned(), used_bytes, inodes_used },
            pids: usage.pids,
            cgroup: record.cgroup.clone(),
        }
    }

    /// Reads a sandbox's usage, or returns `None` if it is not ready. Blocks.
    pub(crate) fn sandbox_stats(&self, sandbox: &Sandbox) -> Option<PodSandboxStats> {
        let record = &sandbox.record;
        if record.phase != Phase::Ready {
            return None;
        }
        let group = self.cgroups.group(&record.config.linux.cgroup_parent);
        let usage = group.map(|group| group.usage()).unwrap_or_default();
        let counters = record.netns.as_ref().and_then(|path| {
            netns::run_in(path, || std::fs::read_to_string("/proc/thread-self/net/dev").unwrap_or_default()).ok()
        });
        Some(PodSandboxStats {
            id: record.id.clone(),
            metadata: record.config.metadata.clone(),
            timestamp: info::now_nanos(),
            cpu_usage_core_nanos: usage.cpu,
            memory_working_set: usage.memory_working_set,
            interfaces: counters.as_deref().map(InterfaceStats::parse_all).unwrap_or_default(),
            pids: usage.pids,
            cgroup: record.config.linux.cgroup_parent.clone(),
        })
    }
}
