//! Resource usage of containers and pods.

use std::os::unix::fs::MetadataExt;

use coracle_cri::{ContainerStats, FsUsage, InterfaceStats, PodSandboxStats};
use coracle_host::{fs as host_fs, info, netns};

use crate::image_volumes::VOLUMES_DIR;
use crate::records::Phase;
use crate::runtime::{Container, Runtime, Sandbox};

impl Runtime {
    /// Reads a container's usage from the kernel. Blocks.
    pub(crate) fn stats_of(&self, container: &Container) -> ContainerStats {
        let record = &container.record;
        let usage = self.cgroups.group(&record.cgroup).map(|group| group.usage()).unwrap_or_default();
        let upper = self.dirs.container(&record.id).join("upper");
        let layer = host_fs::disk_usage(&upper);
        let volumes = host_fs::disk_usage(&upper.with_file_name(VOLUMES_DIR));
        // The container can write to these files of the sandbox too. Their first block is not its doing.
        let shared = ["resolv.conf", "hostname", "hosts"].map(|name| {
            let file = self.dirs.sandbox(&record.sandbox_id).join(name).metadata();
            file.map_or(0, |file| (file.blocks() * 512).saturating_sub(file.blksize()))
        });
        let used_bytes = layer.0 + volumes.0 + shared.iter().sum::<u64>();
        let inodes_used = layer.1 + volumes.1;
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
