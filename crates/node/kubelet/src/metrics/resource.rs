//! `/metrics/resource`: what metrics-server reads. Source: `pkg/kubelet/metrics/collectors/resource_metrics.go`.

use std::fmt::Display;
use std::time::Duration;

use coracle_client::metrics::Text;
use coracle_host::cgroup::Cgroups;
use coracle_host::info;

use super::cadvisor::Workloads;
use super::{counter, epoch_seconds, gauge, labels, write_family};

/// One reading of the node, a pod or a container.
struct Sample<'a> {
    labels: String,
    /// Nanoseconds since the epoch.
    timestamp: i64,
    cpu_nanos: u64,
    working_set: u64,
    cgroup: &'a str,
}

/// Renders the endpoint. Blocks on file system calls.
pub(crate) fn render(workloads: &Workloads, ceiling: &coracle_host::cgroup::Ceiling) -> String {
    let mut out = Text::default();
    let node = Sample {
        labels: String::new(),
        timestamp: info::now_nanos(),
        cpu_nanos: crate::node::limits::cpu_usage_nanos(ceiling),
        working_set: crate::api::node_working_set(ceiling),
        cgroup: "",
    };
    let node_families = ["node_cpu_usage_seconds_total", "node_memory_working_set_bytes", "node_swap_usage_bytes"];
    write_usage(&mut out, node_families, &[node]);
    let pods = workloads.pods.iter().map(|pod| Sample {
        labels: labels(&[("namespace", &pod.metadata.namespace), ("pod", &pod.metadata.name)]),
        timestamp: pod.timestamp,
        cpu_nanos: pod.cpu_usage_core_nanos,
        working_set: pod.memory_working_set,
        cgroup: &pod.cgroup,
    });
    let pod_families = ["pod_cpu_usage_seconds_total", "pod_memory_working_set_bytes", "pod_swap_usage_bytes"];
    write_usage(&mut out, pod_families, &pods.collect::<Vec<_>>());
    let mut containers = Vec::new();
    let mut start_times = Vec::new();
    for (pod, stats, status) in workloads.containers() {
        let pod = &pod.metadata;
        let labels = labels(&[("container", &stats.name), ("namespace", &pod.namespace), ("pod", &pod.name)]);
        start_times.push((labels.clone(), epoch_seconds(status.started_at)));
        containers.push(Sample {
            labels,
            timestamp: stats.timestamp,
            cpu_nanos: stats.cpu_usage_core_nanos,
            working_set: stats.memory_working_set,
            cgroup: &stats.cgroup,
        });
    }
    let container_families =
        ["container_cpu_usage_seconds_total", "container_memory_working_set_bytes", "container_swap_usage_bytes"];
    write_usage(&mut out, container_families, &containers);
    write_family(&mut out, gauge("container_start_time_seconds", "Start time since the epoch."), start_times);
    let failed = [("", u8::from(workloads.incomplete))];
    write_family(&mut out, gauge("resource_scrape_error", "1 if the runtime did not report its containers."), failed);
    out.finish()
}

fn write_usage(out: &mut Text, [cpu, memory, swap]: [&'static str; 3], samples: &[Sample<'_>]) {
    // metrics-server derives rates from the samples' own timestamps, in milliseconds.
    let timed = |sample: &Sample<'_>, value: &dyn Display| {
        (sample.labels.clone(), format!("{value} {}", sample.timestamp / 1_000_000))
    };
    let seconds = samples.iter().map(|sample| timed(sample, &Duration::from_nanos(sample.cpu_nanos).as_secs_f64()));
    write_family(out, counter(cpu, "CPU time consumed, in core-seconds."), seconds);
    let working_sets = samples.iter().map(|sample| timed(sample, &sample.working_set));
    write_family(out, gauge(memory, "Current working set."), working_sets);
    let cgroups = Cgroups::discover().ok();
    let swap_used = |sample: &Sample<'_>| match sample.cgroup {
        "" => Some(info::swap_used()),
        path => cgroups.as_ref()?.group(path).ok()?.stats().memory.swap,
    };
    let swapped = samples.iter().filter_map(|sample| Some(timed(sample, &swap_used(sample)?)));
    write_family(out, gauge(swap, "Current swap usage."), swapped);
}
