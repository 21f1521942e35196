//! Detailed accounting of a cgroup, for metrics. A value that the kernel does not provide is `None`.
//!
//! Source: the kernel's `admin-guide/cgroup-v1/{cpuacct,memory,blkio-controller}` and `admin-guide/cgroup-v2`.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use super::{Cgroup, Cgroups, processes, tracked};

/// The unit of `cpuacct.stat`: `USER_HZ` is 100 on every supported architecture.
pub(super) const TICK_MILLIS: u64 = 10;

/// The counters of a cgroup, including its descendants.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Stats {
    /// CPU time and throttling.
    pub cpu: CpuStats,
    /// Memory usage and events.
    pub memory: MemoryStats,
    /// By the major and minor number of the block device.
    pub io: BTreeMap<(u32, u32), IoStats>,
    /// The number of processes and threads.
    pub threads: Option<u64>,
    /// Time that tasks waited for a CPU (PSI).
    pub cpu_pressure: Pressure,
    /// Time that tasks stalled on memory (PSI).
    pub memory_pressure: Pressure,
    /// Time that tasks stalled on IO (PSI).
    pub io_pressure: Pressure,
}

/// CPU time and CFS bandwidth control.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct CpuStats {
    /// CPU time since the cgroup was created.
    pub total: Option<Duration>,
    /// CPU time in user mode.
    pub user: Option<Duration>,
    /// CPU time in the kernel.
    pub system: Option<Duration>,
    /// Enforcement periods of the quota that have elapsed.
    pub periods: Option<u64>,
    /// Periods in which the quota ran out.
    pub throttled_periods: Option<u64>,
    /// Total time without CPU because the quota had run out.
    pub throttled: Option<Duration>,
}

/// Memory in bytes, and counts of memory events.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct MemoryStats {
    /// Everything that is charged, including the page cache.
    pub usage: Option<u64>,
    /// The peak of `usage`.
    pub max_usage: Option<u64>,
    /// Anonymous memory.
    pub rss: Option<u64>,
    /// The page cache.
    pub cache: Option<u64>,
    /// Swap space in use.
    pub swap: Option<u64>,
    /// Page cache that is mapped into processes.
    pub mapped_file: Option<u64>,
    /// Page cache that was used recently.
    pub active_file: Option<u64>,
    /// Page cache that the kernel reclaims first.
    pub inactive_file: Option<u64>,
    /// All page faults.
    pub page_faults: Option<u64>,
    /// Page faults that had to read from a disk.
    pub major_page_faults: Option<u64>,
    /// How often usage reached the limit.
    pub limit_hits: Option<u64>,
    /// Processes that the OOM killer has killed.
    pub oom_kills: Option<u64>,
}

impl MemoryStats {
    /// Returns the usage less inactive file pages, which the kernel reclaims first.
    #[must_use]
    pub fn working_set(&self) -> Option<u64> {
        Some(self.usage?.saturating_sub(self.inactive_file.unwrap_or(0)))
    }
}

/// Completed IO on one block device.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct IoStats {
    /// Bytes read since the cgroup was created.
    pub read_bytes: u64,
    /// Bytes written since the cgroup was created.
    pub write_bytes: u64,
    /// Read operations.
    pub reads: u64,
    /// Write operations.
    pub writes: u64,
}

/// Pressure stall information for one resource. Source: the kernel's `accounting/psi`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Pressure {
    /// Total time in which at least one task waited for the resource.
    pub some: Option<Duration>,
    /// Total time in which all tasks waited for it.
    pub full: Option<Duration>,
}

impl Cgroups {
    /// Reads the counters of the root cgroup, which cover the whole machine.
    #[must_use]
    pub fn root_stats(&self) -> Stats {
        let mut stats = Cgroup { all: self, path: PathBuf::new() }.stats();
        // The v2 root has no `memory.current`.
        let memory = &mut stats.memory;
        memory.usage = memory.usage.or(memory.rss.zip(memory.cache).map(|(rss, cache)| rss + cache));
        stats
    }
}

impl Cgroup<'_> {
    /// Reads the counters of this cgroup. Without root, its processes are added up where a controller is missing.
    #[must_use]
    pub fn stats(&self) -> Stats {
        if let Some(dir) = self.tracked_dir() {
            return if dir.exists() { processes::measure(&tracked::recent_pids(&dir)) } else { Stats::default() };
        }
        let mut stats = self.kernel_stats();
        if self.all.skips("memory") && self.exists() {
            let sum = processes::measure(&self.pids());
            (stats.memory, stats.threads) = (sum.memory, stats.threads.or(sum.threads));
        }
        stats
    }

    fn kernel_stats(&self) -> Stats {
        let read = |controller: &str, file: &str| {
            let path = self.dir_of(controller).map(|dir| dir.join(file));
            path.and_then(|path| std::fs::read_to_string(path).ok()).unwrap_or_default()
        };
        // A hybrid host has pressure files in its unified hierarchy.
        let pressure = |file: &str| {
            let path = self.all.unified.as_ref().map(|mount| mount.join(&self.path).join(file));
            parse_pressure(&path.and_then(|path| std::fs::read_to_string(path).ok()).unwrap_or_default())
        };
        Stats {
            threads: number(&read("pids", "pids.current")),
            cpu_pressure: pressure("cpu.pressure"),
            memory_pressure: pressure("memory.pressure"),
            io_pressure: pressure("io.pressure"),
            ..if self.all.is_v2() { read_v2(read) } else { read_v1(read) }
        }
    }
}

/// `read` returns the content of a controller's file, or nothing if it does not exist.
fn read_v1(read: impl Fn(&str, &str) -> String) -> Stats {
    let times = read("cpuacct", "cpuacct.stat");
    let bandwidth = read("cpu", "cpu.stat");
    let ticks = |key: &str| field(&times, key).map(|ticks| Duration::from_millis(ticks.saturating_mul(TICK_MILLIS)));
    let cpu = CpuStats {
        total: number(&read("cpuacct", "cpuacct.usage")).map(Duration::from_nanos),
        user: ticks("user"),
        system: ticks("system"),
        periods: field(&bandwidth, "nr_periods"),
        throttled_periods: field(&bandwidth, "nr_throttled"),
        throttled: field(&bandwidth, "throttled_time").map(Duration::from_nanos),
    };
    let stat = read("memory", "memory.stat");
    let memory = MemoryStats {
        usage: number(&read("memory", "memory.usage_in_bytes")),
        max_usage: number(&read("memory", "memory.max_usage_in_bytes")),
        rss: field(&stat, "total_rss"),
        cache: field(&stat, "total_cache"),
        swap: field(&stat, "total_swap"),
        mapped_file: field(&stat, "total_mapped_file"),
        active_file: field(&stat, "total_active_file"),
        inactive_file: field(&stat, "total_inactive_file"),
        page_faults: field(&stat, "total_pgfault"),
        major_page_faults: field(&stat, "total_pgmajfault"),
        limit_hits: number(&read("memory", "memory.failcnt")),
        oom_kills: field(&read("memory", "memory.oom_control"), "oom_kill"),
    };
    let bytes = read("blkio", "blkio.throttle.io_service_bytes_recursive");
    let operations = read("blkio", "blkio.throttle.io_serviced_recursive");
    let io_stats = |device: &str| IoStats {
        read_bytes: field(&bytes, &format!("{device} Read")).unwrap_or(0),
        write_bytes: field(&bytes, &format!("{device} Write")).unwrap_or(0),
        reads: field(&operations, &format!("{device} Read")).unwrap_or(0),
        writes: field(&operations, &format!("{device} Write")).unwrap_or(0),
    };
    let devices = bytes.lines().filter_map(|line| Some(line.split_once(" Read ")?.0));
    let io = devices.filter_map(|device| Some((device_number(device)?, io_stats(device)))).collect();
    Stats { cpu, memory, io, ..Stats::default() }
}

fn read_v2(read: impl Fn(&str, &str) -> String) -> Stats {
    let stat = read("cpu", "cpu.stat");
    let micros = |key: &str| field(&stat, key).map(Duration::from_micros);
    let cpu = CpuStats {
        total: micros("usage_usec"),
        user: micros("user_usec"),
        system: micros("system_usec"),
        periods: field(&stat, "nr_periods"),
        throttled_periods: field(&stat, "nr_throttled"),
        throttled: micros("throttled_usec"),
    };
    let stat = read("memory", "memory.stat");
    let events = read("memory", "memory.events");
    let memory = MemoryStats {
        usage: number(&read("memory", "memory.current")),
        max_usage: number(&read("memory", "memory.peak")),
        rss: field(&stat, "anon"),
        cache: field(&stat, "file"),
        swap: number(&read("memory", "memory.swap.current")),
        mapped_file: field(&stat, "file_mapped"),
        active_file: field(&stat, "active_file"),
        inactive_file: field(&stat, "inactive_file"),
        page_faults: field(&stat, "pgfault"),
        major_page_faults: field(&stat, "pgmajfault"),
        limit_hits: field(&events, "max"),
        oom_kills: field(&events, "oom_kill"),
    };
    let parse_io = |line: &str| {
        let stats = IoStats {
            read_bytes: nested_field(line, "rbytes")?,
            write_bytes: nested_field(line, "wbytes")?,
            reads: nested_field(line, "rios")?,
            writes: nested_field(line, "wios")?,
        };
        Some((device_number(line.split(' ').next()?)?, stats))
    };
    Stats { cpu, memory, io: read("io", "io.stat").lines().filter_map(parse_io).collect(), ..Stats::default() }
}

fn parse_pressure(text: &str) -> Pressure {
    let total = |kind: &str| {
        let line = text.lines().find(|line| line.starts_with(kind))?;
        nested_field(line, "total").map(Duration::from_micros)
    };
    Pressure { some: total("some "), full: total("full ") }
}

fn number(text: &str) -> Option<u64> {
    text.trim().parse().ok()
}

/// Returns the value of `key` in lines of `key value`.
fn field(text: &str, key: &str) -> Option<u64> {
    text.lines().find_map(|line| number(line.strip_prefix(key)?.strip_prefix(' ')?))
}

/// Returns the value of `key` in a line of `key=value` pairs.
fn nested_field(line: &str, key: &str) -> Option<u64> {
    line.split(' ').find_map(|pair| number(pair.strip_prefix(key)?.strip_prefix('=')?))
}

/// Parses `major:minor`.
fn device_number(text: &str) -> Option<(u32, u32)> {
    let (major, minor) = text.split_once(':')?;
    Some((major.parse().ok()?, minor.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn files(files: &'static [(&str, &str)]) -> impl Fn(&str, &str) -> String {
        move |_, name| files.iter().find(|(file, _)| *file == name).map_or("", |(_, text)| text).to_owned()
    }

    #[test]
    fn v1_and_v2_report_the_same_counters() {
        let v1 = read_v1(files(&[
            ("cpuacct.usage", "3000000000\n"),
            ("cpuacct.stat", "user 200\nsystem 100\n"),
            ("cpu.stat", "nr_periods 9\nnr_throttled 4\nthrottled_time 5000\n"),
            ("memory.usage_in_bytes", "100\n"),
            ("memory.oom_control", "oom_kill_disable 0\nunder_oom 0\noom_kill 2\n"),
            ("memory.stat", "rss 1\ntotal_rss_huge 0\ntotal_rss 60\ntotal_cache 40\ntotal_inactive_file 30\n"),
            ("blkio.throttle.io_service_bytes_recursive", "8:0 Read 512\n8:0 Write 1024\n8:0 Total 1536\nTotal 1536\n"),
            ("blkio.throttle.io_serviced_recursive", "8:0 Read 1\n8:0 Write 2\nTotal 3\n"),
        ]));
        let v2 = read_v2(files(&[
            (
                "cpu.stat",
                "usage_usec 3000000\nuser_usec 2000000\nsystem_usec 1000000\n\
                 nr_periods 9\nnr_throttled 4\nthrottled_usec 5\n",
            ),
            ("memory.current", "100\n"),
            ("memory.events", "oom 7\noom_kill 2\n"),
            ("memory.stat", "anon_thp 0\nanon 60\nfile 40\ninactive_file 30\n"),
            ("io.stat", "8:0 rbytes=512 wbytes=1024 rios=1 wios=2 dbytes=0 dios=0\n7:0 \n"),
        ]));
        assert_eq!(v1, v2);
        assert_eq!((v2.cpu.total, v2.cpu.throttled_periods), (Some(Duration::from_secs(3)), Some(4)));
        assert_eq!((v2.memory.working_set(), v2.memory.swap, v2.memory.oom_kills), (Some(70), None, Some(2)));
        assert_eq!(v2.io, [((8, 0), IoStats { read_bytes: 512, write_bytes: 1024, reads: 1, writes: 2 })].into());
    }

    #[test]
    fn parses_pressure_totals() {
        let pressure = parse_pressure("some avg10=0.00 avg60=0.00 avg300=0.00 total=12\n");
        assert_eq!(pressure, Pressure { some: Some(Duration::from_micros(12)), full: None });
    }
}
