//! The standard `process_*` families. Source: the process collector of `prometheus/client_golang`.

use std::time::Duration;

use coracle_files::proc::Stat;
use rustix::process::{Resource, getrlimit};

use crate::text::Text;

/// `USER_HZ` is 100 on every supported architecture.
const TICK_MILLIS: u64 = 10;

/// Returns the start time of this process, in seconds since the epoch.
#[must_use]
pub fn start_time_seconds() -> Option<f64> {
    let boot = Duration::from_secs(proc_value("/proc/stat", "btime")?);
    Some((boot + ticks(Stat::of("self")?.start_ticks)).as_secs_f64())
}

/// Writes the current values. Those that `/proc` does not have are left out.
pub fn write(out: &mut Text) {
    let stat = Stat::of("self");
    if let Some(Stat { cpu_ticks: [user, system], .. }) = &stat {
        let help = "User and system CPU time of the process.";
        out.single("process_cpu_seconds_total", "counter", help, ticks(user + system).as_secs_f64());
    }
    let resident = proc_value("/proc/self/status", "VmRSS:").map(|kib| kib << 10);
    let open_fds = std::fs::read_dir("/proc/self/fd").ok().map(|entries| entries.count() as u64);
    for (name, help, value) in [
        ("process_resident_memory_bytes", "Resident memory of the process.", resident),
        ("process_virtual_memory_bytes", "Virtual memory of the process.", stat.map(|stat| stat.virtual_bytes)),
        ("process_open_fds", "Open file descriptors.", open_fds),
        ("process_max_fds", "Limit of open file descriptors.", getrlimit(Resource::Nofile).current),
    ] {
        if let Some(value) = value {
            out.single(name, "gauge", help, value);
        }
    }
    write_start_time(out);
}

pub(crate) fn write_start_time(out: &mut Text) {
    if let Some(seconds) = start_time_seconds() {
        out.single("process_start_time_seconds", "gauge", "Start time of the process since the epoch.", seconds);
    }
}

/// Writes the number of tasks under the name that dashboards use to show a leak of them.
pub(crate) fn write_tasks(out: &mut Text) {
    if let Ok(runtime) = tokio::runtime::Handle::try_current() {
        let help = "Asynchronous tasks, the counterpart of goroutines.";
        out.single("go_goroutines", "gauge", help, runtime.metrics().num_alive_tasks());
    }
}

/// Returns the number after `key` in a file of `/proc`.
fn proc_value(path: &str, key: &str) -> Option<u64> {
    let text = std::fs::read_to_string(path).ok()?;
    text.lines().find_map(|line| line.strip_prefix(key)?.split_whitespace().next()?.parse().ok())
}

fn ticks(count: u64) -> Duration {
    Duration::from_millis(count * TICK_MILLIS)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reports_this_process() {
        let mut out = Text::default();
        write(&mut out);
        let text = out.finish();
        let value = |name: &str| -> f64 {
            let line = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
            line.and_then(|value| value.parse().ok()).expect("a value")
        };
        assert!(value("process_resident_memory_bytes") > 1e5);
        assert!(value("process_start_time_seconds") > 1e9);
        assert!(value("process_open_fds") > 2.0);
    }
}
