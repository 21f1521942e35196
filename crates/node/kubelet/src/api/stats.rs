//! `/stats/summary`: resource usage of the node and its pods.

use std::collections::BTreeMap;

use coracle_client::Body;
use coracle_cri::InterfaceStats;
use coracle_json::{Value, json};
use http::Response;
use jiff::Timestamp;

use crate::context::Ctx;
use crate::volumes::VolumeInfo;

/// Formats a timestamp with nanoseconds, because clients derive rates from it.
fn time(nanos: i64) -> String {
    Timestamp::from_nanosecond(i128::from(nanos)).unwrap_or_default().to_string()
}

/// Returns the start time of each container by ID.
async fn start_times(ctx: &Ctx) -> BTreeMap<String, i64> {
    let containers = ctx.runtime.list_containers().await.unwrap_or_default();
    containers.into_iter().map(|container| (container.id, container.started_at)).collect()
}

/// Source: kubelet `stats/v1alpha1` Summary.
pub(super) async fn summary(ctx: &Ctx) -> Response<Body> {
    let containers = ctx.runtime.list_container_stats().await.unwrap_or_default();
    let sandboxes = ctx.runtime.list_pod_sandbox_stats().await.unwrap_or_default();
    let started = start_times(ctx).await;
    let uid_of_sandbox: BTreeMap<&str, &str> =
        sandboxes.iter().map(|sandbox| (sandbox.id.as_str(), sandbox.metadata.uid.as_str())).collect();
    let mut by_pod: BTreeMap<String, Vec<Value>> = BTreeMap::new();
    for stats in &containers {
        let uid = uid_of_sandbox.get(stats.sandbox_id.as_str()).copied().unwrap_or_default();
        by_pod.entry(uid.to_owned()).or_default().push(json!({
            "name": stats.name,
            "startTime": time(started.get(&stats.id).copied().unwrap_or_default()),
            "cpu": {"time": time(stats.timestamp), "usageCoreNanoSeconds": stats.cpu_usage_core_nanos},
            "memory": {
                "time": time(stats.timestamp),
                "usageBytes": stats.memory_usage,
                "workingSetBytes": stats.memory_working_set,
                "rssBytes": stats.memory_rss,
            },
            "rootfs": {
                "time": time(stats.timestamp),
                "usedBytes": stats.writable_layer.used_bytes,
                "inodesUsed": stats.writable_layer.inodes_used,
            },
        }));
    }
    let volumes = ctx.metrics.volumes();
    let pods: Vec<Value> = sandboxes
        .iter()
        .map(|stats| {
            let at = time(stats.timestamp);
            let volumes = volumes.get(&stats.metadata.uid).into_iter().flatten();
            let claims: Vec<Value> = volumes.filter_map(|volume| claim_usage(&at, volume)).collect();
            json!({
                "podRef": {"name": stats.metadata.name, "namespace": stats.metadata.namespace, "uid": stats.metadata.uid},
                "containers": by_pod.remove(&stats.metadata.uid).unwrap_or_default(),
                "cpu": {"time": at, "usageCoreNanoSeconds": stats.cpu_usage_core_nanos},
                "memory": {"time": at, "workingSetBytes": stats.memory_working_set},
                "network": network(&at, &stats.interfaces),
                "volume": claims,
                "process_stats": {"process_count": stats.pids},
            })
        })
        .collect();
    super::json(&json!({"node": node(ctx), "pods": pods}))
}

fn node(ctx: &Ctx) -> Value {
    let now = time(coracle_host::info::now_nanos());
    let disk = coracle_host::info::statfs(&ctx.config.root_dir).unwrap_or_default();
    let available = coracle_host::info::memory_available();
    json!({
        "nodeName": ctx.config.node_name,
        "cpu": {"time": now, "usageCoreNanoSeconds": coracle_host::info::cpu_usage_nanos()},
        "memory": {
            "time": now,
            "availableBytes": available,
            "workingSetBytes": ctx.machine.memory.saturating_sub(available),
        },
        "fs": {
            "time": now,
            "availableBytes": disk.available,
            "capacityBytes": disk.capacity,
            "usedBytes": disk.used,
            "inodes": disk.inodes,
            "inodesFree": disk.inodes_free,
        },
    })
}

/// Returns the `network` of a pod's summary: the default interface's counters, and those of all interfaces.
fn network(time: &str, interfaces: &[InterfaceStats]) -> Value {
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
    let default = InterfaceStats { name: "eth0".to_owned(), ..InterfaceStats::default() };
    let mut network = counters(interfaces.iter().find(|interface| interface.name == default.name).unwrap_or(&default));
    network["time"] = json!(time);
    network["interfaces"] = Value::Array(interfaces.iter().map(counters).collect());
    network
}

/// Returns the usage of a volume's file system if the volume is a PVC.
fn claim_usage(time: &str, volume: &VolumeInfo) -> Option<Value> {
    let claim = volume.claim.as_ref()?;
    let fs = claim.usage.read()?;
    Some(json!({
        "time": time,
        "name": volume.name,
        "pvcRef": {"name": claim.name, "namespace": claim.namespace},
        "availableBytes": fs.available,
        "capacityBytes": fs.capacity,
        "usedBytes": fs.used,
        "inodes": fs.inodes,
        "inodesFree": fs.inodes_free,
        "inodesUsed": fs.inodes.saturating_sub(fs.inodes_free),
    }))
}
