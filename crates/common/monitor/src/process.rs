//! The standard `process_*` families. Source: the process collector of `prometheus/client_golang`, proc_pid_stat(5).

use std::time::Duration;

use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use rustix::process::{Resource, getrlimit};

use crate::metrics::Registry;

/// `USER_HZ` is 100 on every supported architecture.
const TICK_MILLIS: u64 = 10;

/// Returns the start time of this process, in seconds since the epoch.
#[must_use]
pub fn start_time_seconds() -> Option<f64> {
    let boot = Duration::from_secs(proc_value("/proc/stat", "btime")?);
    Some((boot + ticks(stat_field(22)?)).as_secs_f64())
}

/// Reads the current values. Those that `/proc` does not have are left out.
pub(crate) fn snapshot() -> Registry {
    let mut registry = Registry::with_prefix("process");
    if let Some((user, system)) = stat_field(14).zip(stat_field(15)) {
        let seconds = ConstCounter::new(ticks(user + system).as_secs_f64());
        registry.register("cpu_seconds", "User and system CPU time of the process", seconds);
    }
    let resident = proc_value("/proc/self/status", "VmRSS:").map(|kib| kib << 10);
    let open_fds = std::fs::read_dir("/proc/self/fd").ok().map(|entries| entries.count() as u64);
    for (name, help, value) in [
        ("resident_memory_bytes", "Resident memory of the process", resident),
        ("virtual_memory_bytes", "Virtual memory of the process", stat_field(23)),
        ("open_fds", "Open file descriptors", open_fds),
        ("max_fds", "Limit of open file descriptors", getrlimit(Resource::Nofile).current),
    ] {
        if let Some(value) = value {
            registry.register(name, help, ConstGauge::new(value));
        }
    }
    if let Some(seconds) = start_time_seconds() {
        registry.register("start_time_seconds", "Start time of the process since the epoch", ConstGauge::new(seconds));
    }
    registry
}

/// Returns a field of `/proc/self/stat` by its number in the manual page.
fn stat_field(number: usize) -> Option<u64> {
    let stat = std::fs::read_to_string("/proc/self/stat").ok()?;
    // The command name, field 2, may contain spaces.
    stat.rsplit_once(')')?.1.split_whitespace().nth(number - 3)?.parse().ok()
}

/// Returns the number after `key` in a file of `/proc`.
fn proc_value(path: &str, key: &str) -> Option<u64> {
    let text = std::fs::read_to_string(path).ok()?;
    text.lines().find_map(|line| line.strip_prefix(key)?.split_whitespace().next()?.parse().ok())
}

fn ticks(count: u64) -> Duration {
    Duration::from_millis(count * TICK_MILLIS)
}
