//! The limits of the cgroups above a node's pods, such as a container's or a user's. They bound the node's capacity.

use std::path::{Path, PathBuf};

use super::usage::field;
use super::{Cgroups, path_prefixes};

const MOUNT_POINT: &str = "/sys/fs/cgroup";
/// In the names of cgroup v2, and then of v1.
const MEMORY_LIMIT_FILES: [&str; 2] = ["memory.max", "memory.limit_in_bytes"];
const MEMORY_USAGE_FILES: [&str; 2] = ["memory.current", "memory.usage_in_bytes"];
/// cgroup v1 shows no limit as a number just below 2^63.
const MEMORY_BYTES_MAX: u64 = 1 << 62;

/// The directories of the cgroups above one cgroup, by controller. Each method reads their present limits, and returns `None`
/// if none of them has one.
#[derive(Debug, Clone, Default)]
pub struct Ceiling {
    cpu: Vec<PathBuf>,
    memory: Vec<PathBuf>,
    pids: Vec<PathBuf>,
}

/// How much of one resource the cgroups allow.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Allowance {
    /// The lowest limit.
    pub limit: u64,
    /// The usage of the cgroup that has this limit. For memory, it is the working set.
    pub used: u64,
    /// What is left before any limit is reached. The page cache counts as available.
    pub available: u64,
}

impl Allowance {
    /// Returns what both allow. The higher limit can be the nearer one, because it also counts other programs.
    #[must_use]
    pub fn tighter(self, other: Self) -> Self {
        let lowest = if other.limit < self.limit { other } else { self };
        Self { available: self.available.min(other.available), ..lowest }
    }
}

/// The lowest CPU quota.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CpuQuota {
    /// In thousandths of a CPU.
    pub millis: u64,
    /// The CPU time of the cgroup that has this quota, if the quota's hierarchy counts it.
    pub used_nanos: Option<u64>,
}

impl Cgroups {
    /// Finds the cgroups above the one at `path`, which need not exist.
    #[must_use]
    pub fn ceiling(&self, path: &str) -> Ceiling {
        let parent = Path::new(path.trim_matches('/')).parent().unwrap_or(Path::new(""));
        let outer = Path::new(crate::rootless::OUTER_CGROUP).canonicalize().ok();

        let dirs = |controller: &str| {
            let mut dirs = Vec::new();
            if let Some(mount) = self.v1_mount(controller).or(self.unified.as_deref()) {
                dirs.push(mount.to_owned());
                dirs.extend(path_prefixes(mount, parent));
            }
            match &outer {
                Some(outer) => dirs.extend(with_ancestors(outer)),
                // Pods then stay in the cgroup of this process.
                None if self.skips(controller) => {
                    let own = own_dir(&text(Path::new("/proc/self"), "cgroup"), controller);
                    dirs.extend(own.iter().flat_map(|own| with_ancestors(own)));
                }
                None => {}
            }
            dirs
        };
        Ceiling { cpu: dirs("cpu"), memory: dirs("memory"), pids: dirs("pids") }
    }
}

impl Ceiling {
    /// Returns the limit of processes and threads.
    #[must_use]
    pub fn pids(&self) -> Option<Allowance> {
        let limited = self.pids.iter().filter_map(|dir| {
            let limit = number(dir, &["pids.max"])?;
            let used = number(dir, &["pids.current"])?;
            Some(Allowance { limit, used, available: limit.saturating_sub(used) })
        });
        limited.reduce(Allowance::tighter)
    }

    /// Returns the limit of memory, in bytes.
    #[must_use]
    pub fn memory(&self) -> Option<Allowance> {
        let limited = self.memory.iter().filter_map(|dir| {
            let limit = number(dir, &MEMORY_LIMIT_FILES).filter(|limit| *limit < MEMORY_BYTES_MAX)?;
            let usage = number(dir, &MEMORY_USAGE_FILES)?;
            let stat = text(dir, "memory.stat");
            // On cgroup v1, only the totals include the descendants.
            let bytes = |key: &str| field(&stat, key).max(field(&stat, &format!("total_{key}")));

            let used = usage.saturating_sub(bytes("inactive_file"));
            Some(Allowance { limit, used, available: limit.saturating_sub(used.saturating_sub(bytes("active_file"))) })
        });
        limited.reduce(Allowance::tighter)
    }

    /// Returns the CPU quota.
    #[must_use]
    pub fn cpu(&self) -> Option<CpuQuota> {
        self.cpu.iter().filter_map(|dir| cpu_quota(dir)).min_by_key(|quota| quota.millis)
    }
}

fn cpu_quota(dir: &Path) -> Option<CpuQuota> {
    let millis = |quota: u64, period| Some(quota.saturating_mul(1000).checked_div(period)?.max(1));
    Some(match text(dir, "cpu.max").trim().split_once(' ') {
        Some((quota, period)) => CpuQuota {
            millis: millis(quota.parse().ok()?, period.parse().ok()?)?,
            used_nanos: Some(field(&text(dir, "cpu.stat"), "usage_usec") * 1000),
        },
        None => CpuQuota {
            millis: millis(number(dir, &["cpu.cfs_quota_us"])?, number(dir, &["cpu.cfs_period_us"])?)?,
            used_nanos: number(dir, &["cpuacct.usage"]),
        },
    })
}

/// Returns the directory of the cgroup that `membership`, the text of `/proc/PID/cgroup`, names for a controller.
fn own_dir(membership: &str, controller: &str) -> Option<PathBuf> {
    let groups = || membership.lines().filter_map(|line| line.split_once(':')?.1.split_once(":/"));
    let of_v1 = groups().find(|(names, _)| names.split(',').any(|name| name == controller));
    let (names, path) = of_v1.or_else(|| groups().find(|(names, _)| names.is_empty()))?;
    Some(Path::new(MOUNT_POINT).join(names).join(path))
}

/// In a container, a mount may show only the last part of a path. Its root is then the one that exists.
fn with_ancestors(dir: &Path) -> Vec<PathBuf> {
    dir.ancestors().filter(|dir| dir.join("cgroup.procs").exists()).map(Path::to_owned).collect()
}

/// Returns the number in the first of `files` that has one. `max` and `-1` are none.
fn number(dir: &Path, files: &[&str]) -> Option<u64> {
    files.iter().find_map(|file| text(dir, file).trim().parse().ok())
}

fn text(dir: &Path, file: &str) -> String {
    std::fs::read_to_string(dir.join(file)).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the ceiling of `a/pods` in a hierarchy with these files.
    fn ceiling(files: &[(&str, &str)]) -> (tempfile::TempDir, Ceiling) {
        let root = tempfile::tempdir().unwrap();
        std::fs::create_dir_all(root.path().join("a/pods")).unwrap();
        for (file, text) in files {
            std::fs::write(root.path().join(file), text).unwrap();
        }
        let ceiling = Cgroups { unified: Some(root.path().to_owned()), ..Cgroups::default() }.ceiling("/a/pods");
        (root, ceiling)
    }

    #[test]
    fn the_lowest_limit_above_the_pods_is_the_capacity_and_the_nearest_is_what_is_left() {
        let (_root, ceiling) = ceiling(&[
            ("pids.max", "1000\n"),
            ("pids.current", "990\n"),
            ("a/pids.max", "250\n"),
            ("a/pids.current", "50\n"),
            ("a/pods/pids.max", "5\n"),
            ("a/pods/pids.current", "5\n"),
        ]);
        assert_eq!(ceiling.pids(), Some(Allowance { limit: 250, used: 50, available: 10 }));
    }

    #[test]
    fn both_versions_give_the_same_figures() {
        let v2 = [
            ("memory.max", "1000\n"),
            ("memory.current", "900\n"),
            ("memory.stat", "inactive_file 300\nactive_file 200\n"),
            ("cpu.max", "150000 100000\n"),
            ("cpu.stat", "usage_usec 7\n"),
        ];
        let v1 = [
            ("memory.limit_in_bytes", "1000\n"),
            ("memory.usage_in_bytes", "900\n"),
            ("memory.stat", "inactive_file 1\ntotal_inactive_file 300\ntotal_active_file 200\n"),
            ("cpu.cfs_quota_us", "150000\n"),
            ("cpu.cfs_period_us", "100000\n"),
            ("cpuacct.usage", "7000\n"),
        ];
        for files in [&v2[..], &v1] {
            let (_root, ceiling) = ceiling(files);
            assert_eq!(ceiling.memory(), Some(Allowance { limit: 1000, used: 600, available: 600 }));
            assert_eq!(ceiling.cpu(), Some(CpuQuota { millis: 1500, used_nanos: Some(7000) }));
        }
    }

    #[test]
    fn no_limit_is_no_ceiling() {
        let (_root, ceiling) = ceiling(&[
            ("pids.max", "max\n"),
            ("pids.current", "1\n"),
            ("cpu.max", "max 100000\n"),
            ("a/cpu.cfs_quota_us", "-1\n"),
            ("a/cpu.cfs_period_us", "100000\n"),
            ("a/memory.limit_in_bytes", "9223372036854771712\n"),
            ("a/memory.usage_in_bytes", "1\n"),
        ]);
        assert_eq!((ceiling.pids(), ceiling.memory(), ceiling.cpu()), (None, None, None));
    }

    #[test]
    fn a_controller_of_version_1_has_its_own_hierarchy() {
        let dirs = ["cpu", "pids"].map(|controller| own_dir("2:cpu,cpuacct:/one\n0::/two\n", controller));
        assert_eq!(dirs, ["cpu,cpuacct/one", "two"].map(|path| Some(Path::new(MOUNT_POINT).join(path))));
    }
}
