//! `/metrics`: the kubelet's own metrics. Source: `pkg/kubelet/metrics` and its `collectors`.

use std::collections::BTreeMap;

use coracle_api_types::Object;
use coracle_client::metrics::Text;
use coracle_cri::ContainerState;
use coracle_host::info::{self, FsStat};

use super::{Family, counter, gauge, labels, process, write_family};
use crate::context::Context;
use crate::source::Snapshot;
use crate::volumes::VolumeInfo;

const VOLUME_STATS: &[(Family, fn(&FsStat) -> u64)] = &[
    (gauge("kubelet_volume_stats_available_bytes", "Available bytes of a PVC's file system."), |fs| fs.available),
    (gauge("kubelet_volume_stats_capacity_bytes", "Size of a PVC's file system."), |fs| fs.capacity),
    (gauge("kubelet_volume_stats_used_bytes", "Used bytes of a PVC's file system."), |fs| fs.used),
    (gauge("kubelet_volume_stats_inodes", "Inodes of a PVC's file system."), |fs| fs.inodes),
    (gauge("kubelet_volume_stats_inodes_free", "Free inodes of a PVC's file system."), |fs| fs.inodes_free),
    (gauge("kubelet_volume_stats_inodes_used", "Used inodes of a PVC's file system."), |fs| {
        fs.inodes.saturating_sub(fs.inodes_free)
    }),
];

/// Renders the endpoint. Blocks on file system calls.
pub(crate) fn render(ctx: &Context) -> String {
    let mut out = Text::default();
    let snapshots: Vec<Snapshot> = ctx.workers.snapshots().into_values().collect();
    write_node_info(ctx, &mut out);
    write_pod_counts(&snapshots, &mut out);
    write_log_usage(ctx, &snapshots, &mut out);
    write_volumes(&ctx.metrics.volumes().into_values().flatten().collect::<Vec<_>>(), &mut out);
    write_devices(ctx, &mut out);
    ctx.metrics.write_node_series(&mut out);
    coracle_client::metrics::render(&mut out);
    process::write_all(&mut out);
    if let Some(bytes) = coracle_host::Allocator::live_bytes() {
        out.single("coracle_heap_live_bytes", "gauge", "Bytes that the process has allocated and not freed.", bytes);
    }
    out.finish()
}

fn write_node_info(ctx: &Context, out: &mut Text) {
    let node = labels(&[("node", &ctx.config.node_name)]);
    write_family(out, gauge("kubelet_node_name", "The node's name; the value is always 1."), [(node, 1)]);
    let version = ctx.version.get().release();
    let mut numbers = version.trim_start_matches('v').split('.');
    let (major, minor) = (numbers.next().unwrap_or_default(), numbers.next().unwrap_or_default());
    let platform = format!("linux/{}", info::architecture());
    let build = labels(&[("git_version", version), ("major", major), ("minor", minor), ("platform", &platform)]);
    write_family(out, gauge("kubernetes_build_info", "The Kubernetes version; the value is always 1."), [(build, 1)]);
    let cgroups = coracle_host::cgroup::Cgroups::discover().ok();
    let cgroup_version = cgroups.map(|cgroups| ("", if cgroups.is_v2() { 2 } else { 1 }));
    write_family(out, gauge("kubelet_cgroup_version", "The host's cgroup version."), cgroup_version);
}

fn write_pod_counts(snapshots: &[Snapshot], out: &mut Text) {
    let running = snapshots.iter().filter(|snapshot| snapshot.runtime.ready_sandbox().is_some()).count();
    write_family(out, gauge("kubelet_running_pods", "Pods that have a running sandbox."), [("", running)]);
    let states = [
        ("created", ContainerState::Created),
        ("exited", ContainerState::Exited),
        ("running", ContainerState::Running),
        ("unknown", ContainerState::Unknown),
    ];
    let counts = states.map(|(name, state)| {
        let containers = snapshots.iter().flat_map(|snapshot| &snapshot.runtime.containers);
        (labels(&[("container_state", name)]), containers.filter(|container| container.state == state).count())
    });
    write_family(out, gauge("kubelet_running_containers", "Containers by state."), counts);
}

fn write_devices(ctx: &Context, out: &mut Text) {
    let (total, by_driver) = ctx.devices.claims_in_use();
    let claims = by_driver.iter().map(|(driver, count)| (driver.as_str(), *count)).chain([("<any>", total)]);
    let claims = claims.map(|(driver, count)| (labels(&[("driver_name", driver)]), count));
    write_family(out, gauge("dra_resource_claims_in_use", "ResourceClaims that are prepared, by driver."), claims);

    let coracle_devices::RequestCounts { list, get, get_allocatable } = ctx.devices.pod_resources_requests();
    let version = labels(&[("server_api_version", "v1")]);
    for (name, count) in [
        ("kubelet_pod_resources_endpoint_requests_total", list + get + get_allocatable),
        ("kubelet_pod_resources_endpoint_requests_list", list),
        ("kubelet_pod_resources_endpoint_requests_get", get),
        ("kubelet_pod_resources_endpoint_requests_get_allocatable", get_allocatable),
    ] {
        write_family(out, counter(name, "Requests to the pod-resources API."), [(&version, count)]);
    }
}

fn write_log_usage(ctx: &Context, snapshots: &[Snapshot], out: &mut Text) {
    let mut usage = BTreeMap::new();
    for snapshot in snapshots {
        let Some(pod) = &snapshot.pod else { continue };
        for name in snapshot.runtime.containers.iter().map(|container| container.metadata.name.as_str()) {
            let pairs = [("container", name), ("namespace", pod.namespace()), ("pod", pod.name()), ("uid", pod.uid())];
            let measure = || coracle_host::fs::disk_usage(&ctx.pod_log_dir(pod).join(name)).0;
            usage.entry(labels(&pairs)).or_insert_with(measure);
        }
    }
    write_family(out, gauge("kubelet_container_log_filesystem_used_bytes", "Disk used by a container's logs."), usage);
}

fn write_volumes(volumes: &[VolumeInfo], out: &mut Text) {
    let mut totals: BTreeMap<String, u64> = BTreeMap::new();
    // Pods that share a PVC yield one series.
    let mut claims: BTreeMap<String, FsStat> = BTreeMap::new();
    for volume in volumes {
        for (state, count) in [("desired_state_of_world", 1), ("actual_state_of_world", u64::from(volume.mounted))] {
            *totals.entry(labels(&[("plugin_name", volume.plugin), ("state", state)])).or_default() += count;
        }
        if let Some(claim) = &volume.claim
            && let Some(stat) = claim.usage.read()
        {
            claims.insert(labels(&[("namespace", &claim.namespace), ("persistentvolumeclaim", &claim.name)]), stat);
        }
    }
    write_family(out, gauge("volume_manager_total_volumes", "Volumes that pods need and that are set up."), totals);
    for (family, value) in VOLUME_STATS {
        write_family(out, *family, claims.iter().map(|(labels, stat)| (labels, value(stat))));
    }
}
