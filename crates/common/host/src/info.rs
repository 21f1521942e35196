//! Information about the host.

use std::path::Path;

pub use coracle_files::disk::Usage as FsStat;

use crate::{Context, Result};

/// The machine information that a node reports.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Machine {
    /// The kernel's host name.
    pub hostname: String,
    /// The CPUs that containers can use, whatever the quota and the affinity of this process.
    pub cpus: usize,
    /// Bytes.
    pub memory: u64,
    /// Total swap space in bytes.
    pub swap: u64,
    /// As `uname -r` prints it.
    pub kernel_version: String,
    /// `Debian GNU/Linux 12 (bookworm)`.
    pub os_image: String,
    /// The `GOARCH` name: `amd64`.
    pub architecture: String,
    /// From `/etc/machine-id`, or D-Bus's copy.
    pub machine_id: String,
    /// The DMI product UUID, or the machine ID where that cannot be read.
    pub system_uuid: String,
    /// Changes with every boot.
    pub boot_id: String,
}

/// Reads the machine information. Fields that cannot be read are empty.
#[must_use]
pub fn machine() -> Machine {
    let uname = rustix::system::uname();
    let meminfo = read("/proc/meminfo");
    Machine {
        hostname: uname.nodename().to_string_lossy().into_owned(),
        cpus: cpu_count(&read),
        memory: meminfo_bytes(&meminfo, "MemTotal"),
        swap: meminfo_bytes(&meminfo, "SwapTotal"),
        kernel_version: uname.release().to_string_lossy().into_owned(),
        os_image: os_image(),
        architecture: architecture().to_owned(),
        machine_id: first_of(&["/etc/machine-id", "/var/lib/dbus/machine-id"]),
        system_uuid: first_of(&["/sys/class/dmi/id/product_uuid", "/etc/machine-id"]),
        boot_id: boot_id(),
    }
}

/// Returns the major and minor version of the running kernel, or zeros if the release cannot be parsed.
#[must_use]
pub fn kernel_version() -> (u32, u32) {
    let release = rustix::system::uname().release().to_string_lossy().into_owned();
    let mut numbers = release.split(|c: char| !c.is_ascii_digit()).map(|part| part.parse().unwrap_or(0));
    (numbers.next().unwrap_or(0), numbers.next().unwrap_or(0))
}

/// Returns an ID that changes with every boot.
#[must_use]
pub fn boot_id() -> String {
    first_of(&["/proc/sys/kernel/random/boot_id"])
}

/// Returns the bytes of memory that are available without swapping.
#[must_use]
pub fn memory_available() -> u64 {
    meminfo_bytes(&read("/proc/meminfo"), "MemAvailable")
}

/// Returns the bytes of swap in use.
#[must_use]
pub fn swap_used() -> u64 {
    let meminfo = read("/proc/meminfo");
    meminfo_bytes(&meminfo, "SwapTotal").saturating_sub(meminfo_bytes(&meminfo, "SwapFree"))
}

/// Returns the CPU time of all processes since boot, in nanoseconds.
#[must_use]
pub fn cpu_usage_nanos() -> u64 {
    /// `USER_HZ`, which is the same on all machines.
    const NANOS_PER_TICK: u64 = 1_000_000_000 / 100;
    let text = read("/proc/stat");
    let ticks =
        |line: &str| -> Vec<u64> { line.split_whitespace().skip(1).filter_map(|field| field.parse().ok()).collect() };
    match text.lines().next().map(ticks).as_deref() {
        // All time except idle and iowait. Source: proc(5).
        Some([user, nice, system, _idle, _iowait, irq, softirq, ..]) => {
            (user + nice + system + irq + softirq) * NANOS_PER_TICK
        }
        _ => 0,
    }
}

/// Returns the number of PIDs in use and the maximum. Each thread uses one.
#[must_use]
pub fn pid_usage() -> Option<(u64, u64)> {
    let limits = ["pid_max", "threads-max"].map(|file| read(&format!("/proc/sys/kernel/{file}")));
    let max = limits.iter().filter_map(|limit| limit.trim().parse().ok()).min()?;
    let load = read("/proc/loadavg");
    // Source: proc(5): "0.20 0.18 0.12 1/80 11206".
    let used = load.split(' ').nth(3)?.split_once('/')?.1.parse().ok()?;
    Some((used, max))
}

/// Returns the `GOARCH` name of the architecture.
#[must_use]
pub fn architecture() -> &'static str {
    match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    }
}

/// Returns the statistics of the file system that holds `path`.
pub fn statfs(path: &Path) -> Result<FsStat> {
    FsStat::of(path).context(|| format!("stat the file system of {}", path.display()))
}

/// Returns the time in nanoseconds since the epoch.
#[must_use]
pub fn now_nanos() -> i64 {
    let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap_or_default();
    i64::try_from(now.as_nanos()).unwrap_or(i64::MAX)
}

/// Counts the online CPUs that the root cgroup may use. That root is a container's if this runs in one.
fn cpu_count(read: &dyn Fn(&str) -> String) -> usize {
    let count = |path: &str| {
        let size = |range: &str| {
            let (first, last) = range.split_once('-').unwrap_or((range, range));
            Some(last.parse::<usize>().ok()?.checked_sub(first.parse().ok()?)? + 1)
        };
        read(path).trim().split(',').map(size).sum::<Option<usize>>()
    };

    let lists =
        ["devices/system/cpu/online", "fs/cgroup/cpuset.cpus.effective", "fs/cgroup/cpuset/cpuset.effective_cpus"];
    let fewest = lists.iter().filter_map(|list| count(&format!("/sys/{list}"))).min();
    fewest.unwrap_or_else(|| std::thread::available_parallelism().map_or(1, std::num::NonZero::get))
}

fn os_image() -> String {
    let release = read("/etc/os-release");
    let name = release.lines().find_map(|line| line.strip_prefix("PRETTY_NAME="));
    name.map_or_else(|| "Linux".to_owned(), |name| name.trim_matches('"').to_owned())
}

fn meminfo_bytes(meminfo: &str, key: &str) -> u64 {
    let line = meminfo.lines().find(|line| line.split(':').next() == Some(key));
    let kib = line.and_then(|line| line.split_whitespace().nth(1)).and_then(|number| number.parse::<u64>().ok());
    kib.unwrap_or(0) << 10
}

fn first_of(paths: &[&str]) -> String {
    paths.iter().map(|path| read(path).trim().to_owned()).find(|text| !text.is_empty()).unwrap_or_default()
}

fn read(path: &str) -> String {
    std::fs::read_to_string(path).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cpus_are_those_of_the_host_or_of_its_container() {
        let count = |allowed: &str| {
            cpu_count(&|path| match path {
                "/sys/devices/system/cpu/online" => "0-61,63\n".to_owned(),
                "/sys/fs/cgroup/cpuset.cpus.effective" => allowed.to_owned(),
                _ => String::new(),
            })
        };
        assert_eq!([count(""), count("1,4-6\n")], [63, 4]);
    }

    #[test]
    fn reads_machine_information() {
        assert!(pid_usage().is_some_and(|(used, max)| 0 < used && used < max));
        let machine = machine();
        assert!(machine.cpus > 0 && machine.memory > 0 && !machine.kernel_version.is_empty());
        assert!(statfs(Path::new("/")).unwrap().capacity > 0);
        assert_eq!(meminfo_bytes("MemTotal:       24 kB\n", "MemTotal"), 24 << 10);
    }
}
