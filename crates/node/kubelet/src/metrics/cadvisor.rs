//! `/metrics/cadvisor`: usage by cgroup. Source: cAdvisor `docs/storage/prometheus.md`.
//!
//! As in cAdvisor, there are series for the root cgroup, the QoS cgroups, and each pod, sandbox and container. Only those of
//! sandboxes and containers have an `image`, which is how queries avoid counting usage twice.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use coracle_client::metrics::Text;
use coracle_cri::{ContainerStats, ContainerStatus, InterfaceStats, PodSandboxStats, RuntimeService};
use coracle_host::cgroup::stats::{IoStats, Stats};
use coracle_host::cgroup::{Cgroups, Limits, WeightScale};
use coracle_host::info::{self, FsStat};
use coracle_plan_pods::qos::QosClass;

use super::{Family, counter, epoch_seconds, gauge, labels, write_family};
use crate::cgroups::CgroupTree;
use crate::context::Context;

/// The running pods and containers, as the runtime reports them for one scrape.
pub(crate) struct Workloads {
    pub(super) pods: Vec<PodSandboxStats>,
    container_stats: Vec<ContainerStats>,
    statuses: Vec<ContainerStatus>,
    /// A call to the runtime failed.
    pub(super) incomplete: bool,
}

impl Workloads {
    /// `container_stats` is the response to the call that has what the endpoint needs.
    pub(crate) async fn list(
        runtime: &dyn RuntimeService,
        container_stats: coracle_cri::Result<Vec<ContainerStats>>,
    ) -> Self {
        let pods = runtime.list_pod_sandbox_stats().await;
        let statuses = runtime.list_containers().await;
        let error = pods.as_ref().err().or(container_stats.as_ref().err()).or(statuses.as_ref().err());
        if let Some(error) = error {
            tracing::warn!(%error, "failed to list containers for metrics");
        }
        let incomplete = error.is_some();
        let mut pods = pods.unwrap_or_default();
        let container_stats = container_stats.unwrap_or_default();
        // A runtime in another process does not report it.
        for pod in pods.iter_mut().filter(|pod| pod.cgroup.is_empty()) {
            let mut own = container_stats.iter().filter(|stats| stats.sandbox_id == pod.id);
            pod.cgroup = own.find_map(|stats| stats.cgroup.rsplit_once('/')).unwrap_or_default().0.to_owned();
        }
        Self { incomplete, pods, container_stats, statuses: statuses.unwrap_or_default() }
    }

    /// Returns each running container with its pod and status.
    pub(super) fn containers(&self) -> impl Iterator<Item = (&PodSandboxStats, &ContainerStats, &ContainerStatus)> {
        self.container_stats.iter().filter_map(|stats| {
            let pod = self.pods.iter().find(|pod| pod.id == stats.sandbox_id)?;
            Some((pod, stats, self.statuses.iter().find(|status| status.id == stats.id)?))
        })
    }
}

/// The readings of one cgroup.
#[derive(Default)]
struct Subject {
    labels: String,
    stats: Stats,
    /// `None` for the root cgroup.
    limits: Option<Limits>,
    processes: Option<u64>,
    /// Nanoseconds since the epoch.
    started_at: Option<i64>,
    interfaces: Vec<InterfaceStats>,
    /// For a container, `used` is the size of its writable layer.
    filesystem: Option<FsStat>,
}

impl Subject {
    fn limit(&self, value: impl Fn(&Limits) -> i64) -> Option<u64> {
        u64::try_from(value(self.limits.as_ref()?)).ok()
    }

    fn cpu_quota(&self) -> Option<u64> {
        self.limit(|limits| limits.cpu_quota).filter(|quota| *quota > 0)
    }
}

const COUNTS: &[(Family, fn(&Subject) -> Option<u64>)] = &[
    // Like cAdvisor, report throttling only under a quota: rules divide by the number of periods.
    (counter("container_cpu_cfs_periods_total", "Elapsed CFS periods."), |s| s.cpu_quota().and(s.stats.cpu.periods)),
    (counter("container_cpu_cfs_throttled_periods_total", "Throttled CFS periods."), |s| {
        s.cpu_quota().and(s.stats.cpu.throttled_periods)
    }),
    (gauge("container_memory_usage_bytes", "Memory in use, including caches."), |s| s.stats.memory.usage),
    (gauge("container_memory_max_usage_bytes", "Peak memory usage."), |s| s.stats.memory.max_usage),
    (gauge("container_memory_working_set_bytes", "Current working set."), |s| s.stats.memory.working_set()),
    (gauge("container_memory_rss", "Anonymous memory in bytes."), |s| s.stats.memory.rss),
    (gauge("container_memory_cache", "Page cache in bytes."), |s| s.stats.memory.cache),
    (gauge("container_memory_swap", "Swap usage in bytes."), |s| s.stats.memory.swap),
    (gauge("container_memory_mapped_file", "Memory-mapped files in bytes."), |s| s.stats.memory.mapped_file),
    (gauge("container_memory_total_active_file_bytes", "Active page cache."), |s| s.stats.memory.active_file),
    (gauge("container_memory_total_inactive_file_bytes", "Inactive page cache."), |s| s.stats.memory.inactive_file),
    (counter("container_memory_failcnt", "Times that memory usage hit the limit."), |s| s.stats.memory.limit_hits),
    (counter("container_oom_events_total", "Processes killed for lack of memory."), |s| s.stats.memory.oom_kills),
    (gauge("container_processes", "Processes in the container."), |s| s.processes),
    (gauge("container_threads", "Threads in the cgroup."), |s| s.stats.threads),
    (gauge("container_threads_max", "Limit of threads; 0 for none."), |s| s.limit(|limits| limits.pids)),
    (gauge("container_spec_cpu_period", "CFS period in microseconds."), |s| Some(s.limits.as_ref()?.cpu_period)),
    (gauge("container_spec_cpu_quota", "CFS quota in microseconds."), Subject::cpu_quota),
    (gauge("container_spec_cpu_shares", "CPU shares."), |s| Some(s.limits.as_ref()?.cpu_shares)),
    (gauge("container_spec_memory_limit_bytes", "Memory limit; 0 for none."), |s| s.limit(|limits| limits.memory)),
];

const TIMES: &[(Family, fn(&Subject) -> Option<Duration>)] = &[
    (counter("container_cpu_user_seconds_total", "CPU time in user mode."), |s| s.stats.cpu.user),
    (counter("container_cpu_system_seconds_total", "CPU time in kernel mode."), |s| s.stats.cpu.system),
    (counter("container_cpu_cfs_throttled_seconds_total", "Time spent throttled."), |s| {
        s.cpu_quota().and(s.stats.cpu.throttled)
    }),
    (counter("container_pressure_cpu_waiting_seconds_total", "Time some task waited for CPU."), |s| {
        s.stats.cpu_pressure.some
    }),
    (counter("container_pressure_cpu_stalled_seconds_total", "Time all tasks waited for CPU."), |s| {
        s.stats.cpu_pressure.full
    }),
    (counter("container_pressure_memory_waiting_seconds_total", "Time some task waited for memory."), |s| {
        s.stats.memory_pressure.some
    }),
    (counter("container_pressure_memory_stalled_seconds_total", "Time all tasks waited for memory."), |s| {
        s.stats.memory_pressure.full
    }),
    (counter("container_pressure_io_waiting_seconds_total", "Time some task waited for IO."), |s| {
        s.stats.io_pressure.some
    }),
    (counter("container_pressure_io_stalled_seconds_total", "Time all tasks waited for IO."), |s| {
        s.stats.io_pressure.full
    }),
];

const NETWORK: &[(Family, fn(&InterfaceStats) -> u64)] = &[
    (counter("container_network_receive_bytes_total", "Bytes received."), |i| i.receive.bytes),
    (counter("container_network_receive_packets_total", "Packets received."), |i| i.receive.packets),
    (counter("container_network_receive_errors_total", "Receive errors."), |i| i.receive.errors),
    (counter("container_network_receive_packets_dropped_total", "Incoming packets dropped."), |i| i.receive.dropped),
    (counter("container_network_transmit_bytes_total", "Bytes sent."), |i| i.transmit.bytes),
    (counter("container_network_transmit_packets_total", "Packets sent."), |i| i.transmit.packets),
    (counter("container_network_transmit_errors_total", "Transmit errors."), |i| i.transmit.errors),
    (counter("container_network_transmit_packets_dropped_total", "Outgoing packets dropped."), |i| i.transmit.dropped),
];

const DISK_IO: &[(Family, fn(&IoStats) -> u64)] = &[
    (counter("container_fs_reads_total", "Reads completed."), |io| io.reads),
    (counter("container_fs_reads_bytes_total", "Bytes read."), |io| io.read_bytes),
    (counter("container_fs_writes_total", "Writes completed."), |io| io.writes),
    (counter("container_fs_writes_bytes_total", "Bytes written."), |io| io.write_bytes),
];

const FILESYSTEM: &[(Family, fn(&FsStat) -> u64)] = &[
    (gauge("container_fs_usage_bytes", "Bytes used; for a container, by its writable layer."), |fs| fs.used),
    (gauge("container_fs_limit_bytes", "Size of the file system."), |fs| fs.capacity),
    (gauge("container_fs_inodes_total", "Inodes of the file system."), |fs| fs.inodes),
    (gauge("container_fs_inodes_free", "Free inodes of the file system."), |fs| fs.inodes_free),
];

/// Renders the endpoint. Blocks on file system calls.
pub(crate) fn render(ctx: &Context, workloads: &Workloads) -> String {
    let mut out = Text::default();
    let cgroups = Cgroups::discover().inspect_err(|error| tracing::warn!(%error, "failed to find cgroups for metrics"));
    let failed = [("", u8::from(workloads.incomplete || cgroups.is_err()))];
    write_family(&mut out, gauge("container_scrape_error", "1 if containers could not be read."), failed);
    write_machine(ctx, &mut out);
    if let Ok(cgroups) = cgroups {
        let subjects = read_subjects(ctx, &cgroups, workloads);
        write_cgroups(&subjects, &mut out);
        write_devices(&subjects, &filesystem_device(&ctx.config.root_dir), &mut out);
    }
    out.finish()
}

fn read_subjects(ctx: &Context, cgroups: &Cgroups, workloads: &Workloads) -> Vec<Subject> {
    let identify = |id: &str, pod: Option<&PodSandboxStats>, container: Option<&ContainerStatus>| {
        labels(&[
            ("container", container.map_or("", |container| container.metadata.name.as_str())),
            ("id", id),
            ("image", container.map_or("", |container| container.image.as_str())),
            ("name", container.map_or("", |container| container.id.as_str())),
            ("namespace", pod.map_or("", |pod| pod.metadata.namespace.as_str())),
            ("pod", pod.map_or("", |pod| pod.metadata.name.as_str())),
        ])
    };
    let read = |id: &str, pod: Option<&PodSandboxStats>, container: Option<&ContainerStatus>| {
        let cgroup = cgroups.group(id).ok().filter(|cgroup| cgroup.exists())?;
        Some(Subject {
            labels: identify(id, pod, container),
            stats: cgroup.stats(),
            limits: Some(match container {
                Some(container) => cgroup.limits_with_shares(container.resources.cpu_shares),
                None => cgroup.limits_on_scale(WeightScale::Pod),
            }),
            processes: container.map(|_| cgroup.pids().len() as u64),
            started_at: container.map(|container| container.started_at),
            ..Subject::default()
        })
    };
    let node_fs = info::statfs(&ctx.config.root_dir).ok();
    let mut subjects = vec![Subject {
        labels: identify("/", None, None),
        stats: cgroups.root_stats(),
        interfaces: host_interfaces(),
        filesystem: node_fs,
        ..Subject::default()
    }];
    let tree = CgroupTree::of(&ctx.config);
    let classes = [QosClass::Guaranteed, QosClass::Burstable, QosClass::BestEffort];
    subjects.extend(classes.into_iter().filter_map(|class| read(&tree.class_path(class), None, None)));
    for pod in &workloads.pods {
        subjects.extend(read(&pod.cgroup, Some(pod), None));
        subjects.push(read_sandbox(cgroups, pod));
    }
    for (pod, stats, status) in workloads.containers() {
        let filesystem = node_fs.map(|fs| FsStat { used: stats.writable_layer.used_bytes, ..fs });
        subjects.extend(read(&stats.cgroup, Some(pod), Some(status)).map(|subject| Subject { filesystem, ..subject }));
    }
    subjects
}

/// A sandbox has the pod's network series, even if its runtime has not made a cgroup of that name.
fn read_sandbox(cgroups: &Cgroups, pod: &PodSandboxStats) -> Subject {
    let id = format!("{}/{}", pod.cgroup, pod.id);
    let cgroup = cgroups.group(&id).ok().filter(|cgroup| cgroup.exists());
    Subject {
        labels: labels(&[
            ("container", ""),
            ("id", &id),
            ("image", "pause"),
            ("name", &pod.id),
            ("namespace", &pod.metadata.namespace),
            ("pod", &pod.metadata.name),
        ]),
        stats: cgroup.map(|cgroup| cgroup.stats()).unwrap_or_default(),
        interfaces: pod.interfaces.clone(),
        ..Subject::default()
    }
}

/// Returns the host's interfaces, without those that come and go with containers. Source: cAdvisor `isIgnoredDevice`.
fn host_interfaces() -> Vec<InterfaceStats> {
    let is_ignored = |name: &str| {
        let is_our_veth = name.strip_prefix("cor").is_some_and(|hash| hash.len() == 12);
        is_our_veth || ["lo", "veth", "docker"].iter().any(|prefix| name.starts_with(prefix))
    };
    let mut interfaces = InterfaceStats::parse_all(&std::fs::read_to_string("/proc/net/dev").unwrap_or_default());
    interfaces.retain(|interface| !is_ignored(&interface.name));
    interfaces
}

fn write_cgroups(subjects: &[Subject], out: &mut Text) {
    let usage = subjects.iter().filter_map(|subject| {
        Some((format!("{},cpu=\"total\"", subject.labels), subject.stats.cpu.total?.as_secs_f64()))
    });
    write_family(out, counter("container_cpu_usage_seconds_total", "CPU time consumed."), usage);
    for (family, value) in TIMES {
        let samples = subjects.iter().filter_map(|subject| Some((&subject.labels, value(subject)?.as_secs_f64())));
        write_family(out, *family, samples);
    }
    for (family, value) in COUNTS {
        write_family(out, *family, subjects.iter().filter_map(|subject| Some((&subject.labels, value(subject)?))));
    }
    let faults = subjects.iter().flat_map(|subject| {
        let memory = &subject.stats.memory;
        [("pgfault", memory.page_faults), ("pgmajfault", memory.major_page_faults)].into_iter().filter_map(
            move |(kind, count)| {
                Some((
                    format!("{},{}", subject.labels, labels(&[("failure_type", kind), ("scope", "hierarchy")])),
                    count?,
                ))
            },
        )
    });
    write_family(out, counter("container_memory_failures_total", "Page faults."), faults);
    let started = subjects.iter().filter_map(|subject| Some((&subject.labels, epoch_seconds(subject.started_at?))));
    write_family(out, gauge("container_start_time_seconds", "Start time since the epoch."), started);
    let now = info::now_nanos() / 1_000_000_000;
    let seen = subjects.iter().map(|subject| (&subject.labels, now));
    write_family(out, gauge("container_last_seen", "When the cgroup was last read, since the epoch."), seen);
}

/// Writes the families that have one series per network interface, block device or file system.
fn write_devices(subjects: &[Subject], fs_device: &str, out: &mut Text) {
    let with = |subject: &Subject, name: &str, value: &str| format!("{},{}", subject.labels, labels(&[(name, value)]));
    let mut interfaces = Vec::new();
    let mut disks = Vec::new();
    let mut filesystems = Vec::new();
    for subject in subjects {
        interfaces.extend(subject.interfaces.iter().map(|stats| (with(subject, "interface", &stats.name), stats)));
        disks.extend(subject.stats.io.iter().map(|(device, io)| (with(subject, "device", &device_path(*device)), io)));
        filesystems.extend(subject.filesystem.map(|fs| (with(subject, "device", fs_device), fs)));
    }
    for (family, value) in NETWORK {
        write_family(out, *family, interfaces.iter().map(|(labels, stats)| (labels, value(stats))));
    }
    for (family, value) in DISK_IO {
        write_family(out, *family, disks.iter().map(|(labels, stats)| (labels, value(stats))));
    }
    for (family, value) in FILESYSTEM {
        write_family(out, *family, filesystems.iter().map(|(labels, stats)| (labels, value(stats))));
    }
}

/// Returns `/dev/NAME` for a block device number, or `major:minor` if it is no block device.
fn device_path((major, minor): (u32, u32)) -> String {
    let target = std::fs::read_link(format!("/sys/dev/block/{major}:{minor}")).unwrap_or_default();
    target.file_name().map_or_else(|| format!("{major}:{minor}"), |name| format!("/dev/{}", name.to_string_lossy()))
}

fn filesystem_device(path: &Path) -> String {
    let device = rustix::fs::stat(path).map(|stat| (rustix::fs::major(stat.st_dev), rustix::fs::minor(stat.st_dev)));
    device.map_or_else(|_| String::new(), device_path)
}

fn write_machine(ctx: &Context, out: &mut Text) {
    let machine = &ctx.machine;
    let identity = labels(&[
        ("boot_id", &machine.boot_id),
        ("machine_id", &machine.machine_id),
        ("system_uuid", &machine.system_uuid),
    ]);
    for (family, value) in [
        (gauge("machine_cpu_cores", "Logical CPUs."), Some(machine.cpus as u64)),
        (gauge("machine_cpu_physical_cores", "Physical CPU cores."), count_topology("thread_siblings_list")),
        (gauge("machine_cpu_sockets", "CPU sockets."), count_topology("physical_package_id")),
        (gauge("machine_memory_bytes", "Installed memory."), Some(machine.memory)),
        (gauge("machine_swap_bytes", "Configured swap."), Some(machine.swap)),
    ] {
        write_family(out, family, value.map(|value| (&identity, value)));
    }
}

/// Counts the distinct values of a topology attribute over all CPUs. Source: the kernel's `admin-guide/cputopology`.
fn count_topology(attribute: &str) -> Option<u64> {
    let cpus = std::fs::read_dir("/sys/devices/system/cpu").ok()?.flatten();
    let values = cpus.filter_map(|cpu| std::fs::read_to_string(cpu.path().join("topology").join(attribute)).ok());
    Some(values.collect::<BTreeSet<_>>().len() as u64).filter(|count| *count > 0)
}
