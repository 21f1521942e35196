//! `/stats/summary`: resource usage of the node and its pods. Source: kubelet `stats/v1alpha1` Summary.

mod node;

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use coracle_client::Body;
use coracle_cri::{ContainerStats, InterfaceStats, PodSandboxStats};
use coracle_host::cgroup::Cgroups;
use coracle_host::cgroup::stats::MemoryStats;
use coracle_host::fs::disk_usage;
use coracle_host::info::{self, FsStat};
use coracle_json::{Value, json};
use coracle_plan_pods::cgroups::SWAP_MAX;
use coracle_plan_pods::resources::pod_memory_limit;
use http::Response;
use jiff::Timestamp;

pub(crate) use self::node::node_working_set;
use crate::context::{Context, Ctx, blocking};
use crate::eviction::{Files, measure_files};
use crate::source::Snapshot;
use crate::volumes::VolumeInfo;

/// A CPU rate over a shorter time would be mostly rounding.
const RATE_WINDOW_MIN: Duration = Duration::from_secs(1);
/// The volume plugins whose files are in the pod's directory.
const OWN_VOLUMES: [&str; 5] = ["empty-dir", "configmap", "secret", "downward-api", "projected"];

/// The CPU counters of the last summary, from which the next one derives `usageNanoCores`.
#[derive(Default)]
pub(crate) struct CpuSamples(Mutex<BTreeMap<String, CpuSample>>);

#[derive(Clone, Copy)]
struct CpuSample {
    at: Instant,
    nanos: u64,
    nano_cores: u64,
}

/// One response that is being built.
struct Summary<'a> {
    ctx: &'a Context,
    /// False if only CPU and memory were requested.
    is_full: bool,
    /// Nanoseconds since the epoch.
    now: i64,
    disk: Option<FsStat>,
    groups: Option<Cgroups>,
    earlier: BTreeMap<String, CpuSample>,
    samples: BTreeMap<String, CpuSample>,
}

pub(super) async fn summary(ctx: &Ctx, query: &str) -> Response<Body> {
    let is_full = !super::query_flag(query, "only_cpu_and_memory");
    let containers =
        if is_full { ctx.runtime.list_container_stats() } else { ctx.runtime.list_container_cpu_and_memory() };
    let containers = containers.await.unwrap_or_default();
    let sandboxes = ctx.runtime.list_pod_sandbox_stats().await.unwrap_or_default();
    let images = if is_full { ctx.images.service().image_fs_info().await.ok() } else { None };
    let ctx = ctx.clone();
    let value = blocking(move || {
        let stored = || ctx.cpu_samples.0.lock().unwrap_or_else(PoisonError::into_inner);
        let earlier = stored().clone();
        let now = info::now_nanos();
        let disk = info::statfs(&ctx.config.root_dir).ok();
        let groups = Cgroups::discover().ok();
        let mut summary = Summary { ctx: &ctx, is_full, now, disk, groups, earlier, samples: BTreeMap::new() };
        let snapshots = ctx.workers.snapshots();
        let volumes = ctx.metrics.volumes();
        let layers = images.as_ref().and_then(|images| info::statfs(images.mountpoint.as_ref()).ok());
        let pods = sandboxes.iter().map(|sandbox| {
            let uid = &sandbox.metadata.uid;
            let own: Vec<_> = containers.iter().filter(|container| container.sandbox_id == sandbox.id).collect();
            summary.pod(sandbox, &own, snapshots.get(uid), volumes.get(uid).map_or(&[], Vec::as_slice), layers)
        });
        let pods = Value::Array(pods.collect());
        let value = json!({"node": summary.node(images.as_ref()), "pods": pods});
        *stored() = summary.samples;
        value
    });
    super::json(&value.await)
}

impl Summary<'_> {
    /// `layers` is the file system of writable layers.
    fn pod(
        &mut self,
        sandbox: &PodSandboxStats,
        containers: &[&ContainerStats],
        snapshot: Option<&Snapshot>,
        volumes: &[VolumeInfo],
        layers: Option<FsStat>,
    ) -> Value {
        let at = time(sandbox.timestamp);
        let meta = &sandbox.metadata;
        let pod = snapshot.and_then(|each| each.pod.as_deref());
        let runtime = snapshot.map(|each| &*each.runtime);
        let files = pod.filter(|_| self.is_full).map(|pod| measure_files(self.ctx, pod)).unwrap_or_default();
        let each = containers.iter().map(|stats| {
            let status = runtime.and_then(|runtime| runtime.containers.iter().find(|status| status.id == stats.id));
            self.container(stats, status, &files, layers)
        });
        let each = Value::Array(each.collect());
        let started = runtime.and_then(|runtime| runtime.ready_sandbox()).map_or(self.now, |ready| ready.created_at);
        let limit = pod.and_then(|pod| u64::try_from(pod_memory_limit(pod)).ok());
        let mut value = json!({
            "podRef": {"name": meta.name, "namespace": meta.namespace, "uid": meta.uid},
            "startTime": time(started),
            "containers": each,
            "cpu": self.cpu(&sandbox.id, started, sandbox.timestamp, sandbox.cpu_usage_core_nanos),
            "memory": memory(&at, &self.cgroup_memory(&sandbox.cgroup), limit),
        });
        value["memory"]["workingSetBytes"] = json!(sandbox.memory_working_set);
        if !self.is_full {
            return value;
        }
        self.add_swap_and_pressure(&mut value, &at, &sandbox.cgroup);
        let empty_dirs = files.volumes.iter().map(|(name, used)| {
            let mut volume = file_system(&at, self.disk, Some(*used));
            volume["name"] = json!(name);
            volume
        });
        let claims = volumes.iter().filter_map(|each| claim(&at, each));
        let others = volumes.iter().filter(|each| !files.volumes.contains_key(&each.name));
        let others = others.filter_map(|each| self.own_volume(&at, &meta.uid, each));
        value["volume"] = Value::Array(claims.chain(empty_dirs).chain(others).collect());
        let written =
            containers.iter().map(|stats| (stats.writable_layer.used_bytes, stats.writable_layer.inodes_used));
        let all = written.chain(files.logs.values().chain(files.volumes.values()).copied());
        let used = all.fold(files.other, |sum, each| (sum.0 + each.0, sum.1 + each.1));
        value["ephemeral-storage"] = file_system(&at, self.disk, Some(used));
        value["network"] = network(&at, "eth0", &sandbox.interfaces);
        value["process_stats"] = json!({"process_count": self.process_count(containers).unwrap_or(sandbox.pids)});
        value
    }

    /// Returns the usage of an `emptyDir` in memory, or of a volume whose files the kubelet writes.
    fn own_volume(&self, at: &str, uid: &str, volume: &VolumeInfo) -> Option<Value> {
        let kind = volume.plugin.strip_prefix("kubernetes.io/").filter(|kind| OWN_VOLUMES.contains(kind))?;
        let path = self.ctx.pod_dir(uid).join(format!("volumes/kubernetes.io~{kind}")).join(&volume.name);
        let disk = info::statfs(&path).ok()?;

        // A tmpfs has only this volume, and a pod may fill it with any number of files.
        let is_own_disk = coracle_host::mount::is_mountpoint(&path).unwrap_or(false);
        let mut value = file_system(at, Some(disk), (!is_own_disk).then(|| disk_usage(&path)));
        value["name"] = json!(volume.name);
        Some(value)
    }

    fn container(
        &mut self,
        stats: &ContainerStats,
        status: Option<&coracle_cri::ContainerStatus>,
        files: &Files,
        layers: Option<FsStat>,
    ) -> Value {
        let at = time(stats.timestamp);
        let started = status.map_or(0, |status| status.started_at);
        let limit = status.and_then(|status| u64::try_from(status.resources.memory_limit).ok());
        let counters = MemoryStats {
            usage: Some(stats.memory_usage.max(stats.memory_working_set)),
            rss: Some(stats.memory_rss),
            inactive_file: Some(stats.memory_usage.saturating_sub(stats.memory_working_set)),
            ..self.cgroup_memory(&stats.cgroup)
        };
        let mut value = json!({
            "name": stats.name,
            "startTime": time(started),
            "cpu": self.cpu(&stats.id, started, stats.timestamp, stats.cpu_usage_core_nanos),
            "memory": memory(&at, &counters, limit),
        });
        if self.is_full {
            self.add_swap_and_pressure(&mut value, &at, &stats.cgroup);
            let layer = &stats.writable_layer;
            value["rootfs"] = file_system(&at, layers, Some((layer.used_bytes, layer.inodes_used)));
            value["logs"] = file_system(&at, self.disk, Some(files.logs.get(&stats.name).copied().unwrap_or_default()));
        }
        value
    }

    /// Adds the figures of a cgroup that the CRI does not report, as far as the kernel keeps them.
    fn add_swap_and_pressure(&self, value: &mut Value, at: &str, path: &str) {
        let groups = self.groups.as_ref().filter(|_| !path.is_empty());
        let Some(group) = groups.and_then(|groups| groups.group(path).ok()) else { return };
        // Only the unified hierarchy has these files.
        let read = |file: &str| {
            group.procs_files().iter().find_map(|procs| std::fs::read_to_string(procs.with_file_name(file)).ok())
        };

        if let Some(used) = group.stats().memory.swap {
            let limit = read(SWAP_MAX).and_then(|text| text.trim().parse::<u64>().ok());
            let available = limit.map(|limit| limit.saturating_sub(used));
            value["swap"] = numbers(at, &[("swapAvailableBytes", available), ("swapUsageBytes", Some(used))]);
        }
        for resource in ["cpu", "memory", "io"] {
            node::add_pressure(value, resource, at, &read(&format!("{resource}.pressure")).unwrap_or_default());
        }
    }

    /// Counts processes, where the PID controller counts threads. `None` if the runtime does not name the cgroups.
    fn process_count(&self, containers: &[&ContainerStats]) -> Option<u64> {
        let groups = self.groups.as_ref()?;
        containers.iter().map(|stats| Some(groups.group(&stats.cgroup).ok()?.pids().len() as u64)).sum()
    }

    /// Returns what the CRI does not report. That is left out of a short summary, which is requested often.
    fn cgroup_memory(&self, path: &str) -> MemoryStats {
        let groups = self.groups.as_ref().filter(|_| self.is_full && !path.is_empty());
        groups.and_then(|groups| groups.group(path).ok()).map(|group| group.stats().memory).unwrap_or_default()
    }

    /// The rate is that since the last summary, or since `started` in the first one.
    fn cpu(&mut self, key: &str, started: i64, timestamp: i64, nanos: u64) -> Value {
        let at = Instant::now();
        let rate = |nanos: u64, window: Duration| (nanos as f64 / window.max(RATE_WINDOW_MIN).as_secs_f64()) as u64;
        let sample = match self.earlier.get(key) {
            Some(last) if at - last.at < RATE_WINDOW_MIN => *last,
            Some(last) => CpuSample { at, nanos, nano_cores: rate(nanos.saturating_sub(last.nanos), at - last.at) },
            None => {
                let age = Duration::from_nanos(u64::try_from(timestamp.saturating_sub(started)).unwrap_or(0));
                CpuSample { at, nanos, nano_cores: rate(nanos, age) }
            }
        };
        self.samples.insert(key.to_owned(), sample);
        json!({"time": time(timestamp), "usageNanoCores": sample.nano_cores, "usageCoreNanoSeconds": nanos})
    }
}

/// Formats a timestamp with nanoseconds, because clients derive rates from it.
fn time(nanos: i64) -> String {
    Timestamp::from_nanosecond(i128::from(nanos)).unwrap_or_default().to_string()
}

/// Returns an object with a time and the numbers that are known.
fn numbers(time: &str, numbers: &[(&str, Option<u64>)]) -> Value {
    let mut value = json!({"time": time});
    for (name, number) in numbers.iter().filter_map(|(name, number)| Some((*name, (*number)?))) {
        value[name] = json!(number);
    }
    value
}

/// A limit of 0 is none.
fn memory(time: &str, stats: &MemoryStats, limit: Option<u64>) -> Value {
    let available = limit.filter(|limit| *limit > 0).zip(stats.working_set());
    let known = [
        ("availableBytes", available.map(|(limit, used)| limit.saturating_sub(used))),
        ("usageBytes", stats.usage),
        ("workingSetBytes", stats.working_set()),
        ("rssBytes", stats.rss),
        ("pageFaults", stats.page_faults),
        ("majorPageFaults", stats.major_page_faults),
    ];
    numbers(time, &known)
}

/// `used` is the bytes and inodes of one user of the file system. Without it, those of all users are reported.
fn file_system(time: &str, disk: Option<FsStat>, used: Option<(u64, u64)>) -> Value {
    let used = used.or(disk.map(|disk| (disk.used, disk.inodes.saturating_sub(disk.inodes_free))));
    let known = [
        ("availableBytes", disk.map(|disk| disk.available)),
        ("capacityBytes", disk.map(|disk| disk.capacity)),
        ("usedBytes", used.map(|used| used.0)),
        ("inodes", disk.map(|disk| disk.inodes)),
        ("inodesFree", disk.map(|disk| disk.inodes_free)),
        ("inodesUsed", used.map(|used| used.1)),
    ];
    numbers(time, &known)
}

/// Returns the counters of the interface named `default`, and those of all interfaces.
fn network(time: &str, default: &str, interfaces: &[InterfaceStats]) -> Value {
    let counters = |interface: &InterfaceStats| {
        let InterfaceStats { name, receive, transmit } = interface;
        json!({
            "name": name,
            "rxBytes": receive.bytes,
            "rxErrors": receive.errors,
            "txBytes": transmit.bytes,
            "txErrors": transmit.errors,
        })
    };
    let default = InterfaceStats { name: default.to_owned(), ..InterfaceStats::default() };
    let mut network = counters(interfaces.iter().find(|interface| interface.name == default.name).unwrap_or(&default));
    network["time"] = json!(time);
    network["interfaces"] = Value::Array(interfaces.iter().map(counters).collect());
    network
}

/// Returns the usage of a volume's file system if the volume is a PVC.
fn claim(time: &str, volume: &VolumeInfo) -> Option<Value> {
    let claim = volume.claim.as_ref()?;
    let mut value = file_system(time, Some(claim.usage.read()?), None);
    value["name"] = json!(volume.name);
    value["pvcRef"] = json!({"name": claim.name, "namespace": claim.namespace});
    Some(value)
}
