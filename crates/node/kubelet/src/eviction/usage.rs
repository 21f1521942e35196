//! Measures what a pod uses of memory, processes and disk.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use coracle_api_types::Object;
use coracle_client::Api;
use coracle_cri::{ContainerState, ContainerStats};
use coracle_host::cgroup::Cgroups;
use coracle_host::fs::{disk_usage, same_file_system};
use coracle_plan_pods::RuntimePod;
use coracle_plan_pods::eviction::{ContainerUsage, PodUsage, Signal};
use k8s_openapi::api::core::v1::{PersistentVolume, Pod};

use super::{observe, open_files};
use crate::container::{CONTAINERS_DIR, HOSTS_FILE};
use crate::context::{Context, Ctx, blocking};
use crate::volumes::{EMPTY_DIRS, capacity_of};

/// How long to wait for the API server to tell a PV's current capacity.
const CAPACITY_WAIT_MAX: Duration = Duration::from_secs(2);

/// The bytes and inodes of the files that the kubelet keeps for a pod.
#[derive(Debug, Default)]
pub(crate) struct Files {
    /// By container name.
    pub(crate) logs: BTreeMap<String, (u64, u64)>,
    /// The `emptyDir` volumes on disk, by name.
    pub(crate) volumes: BTreeMap<String, (u64, u64)>,
    /// `/etc/hosts` and termination messages, to which containers can write any amount.
    pub(crate) other: (u64, u64),
}

/// Measures a pod's files other than its writable layers. Blocks.
pub(crate) fn measure_files(ctx: &Context, pod: &Pod) -> Files {
    let dir = ctx.pod_dir(pod.uid());
    let log_dirs = std::fs::read_dir(ctx.pod_log_dir(pod)).into_iter().flatten().flatten();
    let logs = log_dirs.map(|entry| (entry.file_name().to_string_lossy().into_owned(), disk_usage(&entry.path())));
    let on_disk = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten()).filter(|volume| {
        volume.empty_dir.as_ref().is_some_and(|source| source.medium.as_deref().unwrap_or_default().is_empty())
    });
    let volumes = on_disk.map(|volume| (volume.name.clone(), disk_usage(&dir.join(EMPTY_DIRS).join(&volume.name))));
    let (bytes, inodes) = disk_usage(&dir.join(CONTAINERS_DIR));
    let hosts = dir.join(HOSTS_FILE).metadata().map_or(0, |file| file.blocks() * 512);
    Files { logs: logs.collect(), volumes: volumes.collect(), other: (bytes + hosts, inodes) }
}

/// Measures what counts for `signal`, or without one what counts toward the pod's ephemeral storage limits. As upstream,
/// those leave out the containers that have exited, although their files are still on the disk.
pub(super) async fn measure(ctx: &Ctx, pod: &Arc<Pod>, runtime: &RuntimePod, signal: Option<Signal>) -> PodUsage {
    let is_disk = signal.is_none_or(Signal::is_disk);
    let counts_exited = signal.is_some_and(Signal::is_disk);
    let mut containers = Vec::new();
    let mut is_partial = false;
    for status in runtime.containers.iter().filter(|status| counts_exited || status.state == ContainerState::Running) {
        match ctx.runtime.container_stats(&status.id).await {
            Ok(stats) => containers.push(stats),
            Err(coracle_cri::Error::NotFound(_)) => {}
            Err(_) => is_partial = true,
        }
    }
    let disks = match signal {
        Some(signal) if is_disk => Some(observe::file_systems(ctx, signal).await),
        _ => None,
    };
    let claim_excess = match &disks {
        Some((measured, _)) => measure_claim_excess(ctx, pod.uid(), measured).await,
        None => 0,
    };
    let ctx = ctx.clone();
    let pod = pod.clone();
    let sandboxes: Vec<_> = runtime.sandboxes.iter().map(|sandbox| sandbox.id.clone()).collect();
    blocking(move || {
        let counts = |path: &Path| disks.as_ref().is_none_or(|(measured, _)| same_file_system(path, measured));
        let has_layers = disks.as_ref().is_none_or(|(_, layers)| counts(layers));
        let mut files = if is_disk { measure_files(&ctx, &pod) } else { Files::default() };
        files.logs.retain(|name, _| counts_exited || containers.iter().any(|stats| stats.name == *name));
        if !counts(&ctx.pod_log_dir(&pod)) {
            files.logs.clear();
        }
        if !counts(&ctx.config.root_dir) {
            files = Files { logs: files.logs, ..Files::default() };
        }
        let mut usage = PodUsage { claim_excess, is_partial, ..add_up(&containers, has_layers, files) };
        let Some(groups) = signal.and_then(|_| Cgroups::discover().ok()) else { return usage };
        let path = crate::sandbox::cgroup_parent(&ctx, &pod);
        let Ok(group) = groups.group(&path) else { return usage };
        // Memory-backed volumes stay charged to the pod when the container that wrote them is gone.
        usage.memory = usage.memory.max(group.usage().memory_working_set);
        if let Some((measured, _)) = &disks {
            // After an upgrade, the process of every sandbox maps the old binary, which no single eviction frees.
            let of_sandboxes = sandboxes.iter().filter_map(|id| groups.group(&format!("{path}/{id}")).ok());
            let of_runtime: Vec<_> = of_sandboxes.flat_map(|sandbox| sandbox.pids()).collect();
            let pids: Vec<_> = group.pids().into_iter().filter(|pid| !of_runtime.contains(pid)).collect();
            let (bytes, inodes) = open_files::deleted_usage(&pids, measured, has_layers);
            (usage.disk, usage.inodes) = (usage.disk + bytes, usage.inodes + inodes);
        }
        usage
    })
    .await
}

/// Returns the bytes by which a pod's provisioned directories on the file system of `disk` exceed their capacity.
async fn measure_claim_excess(ctx: &Ctx, uid: &str, disk: &Path) -> u64 {
    let mut excess = 0;
    for info in ctx.metrics.volumes().remove(uid).unwrap_or_default() {
        let Some(dir) = info.provisioned else { continue };
        let path = dir.path.clone();
        let disk = disk.to_owned();
        let used = blocking(move || if same_file_system(&path, &disk) { disk_usage(&path).0 } else { 0 }).await;
        if used > dir.capacity {
            // The PV may have been expanded since it was mounted.
            let api = Api::<PersistentVolume>::all(&ctx.client);
            let capacity = match tokio::time::timeout(CAPACITY_WAIT_MAX, api.get(&dir.volume)).await {
                Ok(Ok(volume)) => capacity_of(&volume),
                _ => None,
            };
            excess += used.saturating_sub(capacity.unwrap_or(dir.capacity));
        }
    }
    excess
}

/// `containers` may hold several runs of one container.
fn add_up(containers: &[ContainerStats], has_layers: bool, files: Files) -> PodUsage {
    let mut usage = PodUsage::default();
    for (bytes, inodes) in files.logs.values().chain(files.volumes.values()).chain([&files.other]) {
        (usage.disk, usage.inodes) = (usage.disk + bytes, usage.inodes + inodes);
    }
    for stats in containers {
        let layer = &stats.writable_layer;
        let (bytes, inodes) = if has_layers { (layer.used_bytes, layer.inodes_used) } else { (0, 0) };
        (usage.disk, usage.inodes) = (usage.disk + bytes, usage.inodes + inodes);
        usage.memory += stats.memory_working_set;
        usage.processes += stats.pids;
        match usage.containers.iter_mut().find(|existing| existing.name == stats.name) {
            Some(existing) => existing.disk += bytes,
            None => {
                let disk = bytes + files.logs.get(&stats.name).map_or(0, |log| log.0);
                usage.containers.push(ContainerUsage {
                    name: stats.name.clone(),
                    memory: stats.memory_working_set,
                    disk,
                });
            }
        }
    }
    usage.volumes = files.volumes.into_iter().map(|(name, (bytes, _))| (name, bytes)).collect();
    usage
}
