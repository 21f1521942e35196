//! The standard `process_*` families. Source: the process collector of `prometheus/client_golang`, proc_pid_stat(5).

use std::time::Duration;

use coracle_client::metrics::Text;
use rustix::process::{Resource, getrlimit};

use super::{counter, gauge, write_family};

/// `USER_HZ` is 100 on every supported architecture.
const TICK_MILLIS: u64 = 10;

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

pub(super) fn write_start_time(out: &mut Text) {
    let boot = proc_value("/proc/stat", "btime").map(Duration::from_secs);
    let start = boot.zip(stat_field(22)).map(|(boot, start)| ("", (boot + ticks(start)).as_secs_f64()));
    write_family(out, gauge("process_start_time_seconds", "Start time of the process since the epoch."), start);
}

pub(super) fn write_all(out: &mut Text) {
    let cpu = stat_field(14).zip(stat_field(15)).map(|(user, system)| ("", ticks(user + system).as_secs_f64()));
    write_family(out, counter("process_cpu_seconds_total", "User and system CPU time of the process."), cpu);
    let resident = proc_value("/proc/self/status", "VmRSS:").map(|kib| kib << 10);
    let open_fds = std::fs::read_dir("/proc/self/fd").ok().map(|entries| entries.count() as u64);
    for (family, value) in [
        (gauge("process_resident_memory_bytes", "Resident memory of the process."), resident),
        (gauge("process_virtual_memory_bytes", "Virtual memory of the process."), stat_field(23)),
        (gauge("process_open_fds", "Open file descriptors."), open_fds),
        (gauge("process_max_fds", "Limit of open file descriptors."), getrlimit(Resource::Nofile).current),
    ] {
        write_family(out, family, value.map(|value| ("", value)));
    }
    write_start_time(out);
}
