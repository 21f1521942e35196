//! Writes and reads the resource limits of a cgroup.

use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::{Cgroup, Cgroups, read, write};
use crate::{Error, Result};

/// Resource limits of a cgroup. Zero or empty fields are unset.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Limits {
    /// 2 to 262144, on the cgroup v1 scale.
    pub cpu_shares: u64,
    /// How `cpu_shares` become a v2 weight.
    #[serde(default)]
    pub weight_scale: WeightScale,
    /// Microseconds in each period; -1: no limit.
    pub cpu_quota: i64,
    /// The period of `cpu_quota`, in microseconds.
    pub cpu_period: u64,
    /// Bytes, including swap; -1: no limit.
    pub memory: i64,
    /// -1: no limit.
    pub pids: i64,
    /// The allowed CPUs, such as `0-3,6`.
    pub cpuset_cpus: String,
    /// The allowed NUMA nodes, such as `0-1`.
    pub cpuset_mems: String,
    /// Page size (`2MB`) and bytes.
    pub hugepages: Vec<(String, u64)>,
    /// v2 files and their content.
    pub unified: Vec<(String, String)>,
}

/// A conversion of v1 CPU shares to v2 weights.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum WeightScale {
    /// That of container runtimes, a curve on which the default shares become the default weight.
    #[default]
    Container,
    /// That of the kubelet for pods and QoS classes, which keeps the proportions of their requests.
    Pod,
}

impl WeightScale {
    /// Converts shares (2 to 262144) to a weight (1 to 10000).
    #[must_use]
    fn weight(self, shares: u64) -> u64 {
        match self {
            Self::Container => weight_of_shares(shares),
            // Source: kubelet `getCPUWeight`.
            Self::Pod => 1 + (shares.clamp(2, 262_144) - 2) * 9999 / 262_142,
        }
    }

    /// Returns the lowest shares that convert to `weight`, or 0 for 0.
    fn shares(self, weight: u64) -> u64 {
        if weight == 0 {
            return 0;
        }
        let mut low = 2_u64;
        let mut high = 262_144;
        while low < high {
            let middle = low.midpoint(high);
            if self.weight(middle) < weight { low = middle + 1 } else { high = middle }
        }
        low
    }
}

/// Allows access to devices. A major or minor number of `None` matches any.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeviceRule {
    /// `a`ll, `b`lock or `c`haracter.
    pub kind: char,
    /// The driver's number.
    pub major: Option<u32>,
    /// The device's number within its driver.
    pub minor: Option<u32>,
    /// A subset of `rwm`.
    pub access: String,
}

impl DeviceRule {
    fn new(kind: char, major: Option<u32>, minor: Option<u32>, access: &str) -> Self {
        Self { kind, major, minor, access: access.into() }
    }

    /// Returns rules that allow every device.
    #[must_use]
    pub fn all() -> Vec<Self> {
        vec![Self::new('a', None, None, "rwm")]
    }

    /// Returns the rules of every container: null, zero, full, random, urandom, tty, console, ptmx, terminals, and
    /// `mknod` of any device. Source: OCI runtime specification, config-linux "Default Devices".
    ///
    /// runc also allows `/dev/net/tun`, which VPN containers rely on. Creating a tunnel still needs `NET_ADMIN`.
    #[must_use]
    pub fn defaults() -> Vec<Self> {
        let mut rules = vec![Self::new('c', None, None, "m"), Self::new('b', None, None, "m")];
        let nodes = [(1, 3), (1, 5), (1, 7), (1, 8), (1, 9), (5, 0), (5, 1), (5, 2), (10, 200)];
        rules.extend(nodes.map(|(major, minor)| Self::new('c', Some(major), Some(minor), "rwm")));
        rules.push(Self::new('c', Some(136), None, "rwm"));
        rules
    }

    fn line(&self) -> String {
        let number = |part: Option<u32>| part.map_or_else(|| "*".to_owned(), |number| number.to_string());
        match self.kind {
            'a' => "a".to_owned(),
            kind => format!("{kind} {}:{} {}", number(self.major), number(self.minor), self.access),
        }
    }
}

impl Cgroups {
    /// Returns the missing controllers that `limits` need. CPU shares and the PID limit, which every pod has, need none.
    #[must_use]
    pub fn unenforced(&self, limits: &Limits) -> Vec<&'static str> {
        let required = [
            ("memory", limits.memory > 0),
            ("cpu", limits.cpu_quota > 0),
            ("cpuset", !limits.cpuset_cpus.is_empty() || !limits.cpuset_mems.is_empty()),
            ("hugetlb", limits.hugepages.iter().any(|(_, bytes)| *bytes > 0)),
        ];
        let missing = required.into_iter().filter(|(name, is_required)| *is_required && !self.has_controller(name));
        missing.map(|(name, _)| name).collect()
    }
}

impl Cgroup<'_> {
    /// Applies the limits. Unset fields keep their current value.
    pub fn set(&self, limits: &Limits) -> Result<()> {
        self.require_controllers(limits)?;
        self.set_cpu(limits)?;
        self.set_memory(limits.memory)?;
        self.set_number("pids", "pids.max", limits.pids)?;
        for (file, value) in [("cpuset.cpus", &limits.cpuset_cpus), ("cpuset.mems", &limits.cpuset_mems)] {
            if let (false, Some(dir)) = (value.is_empty(), self.controller_dir("cpuset")) {
                write(&dir.join(file), value)?;
            }
        }
        self.set_hugepages(&limits.hugepages)?;
        if let (true, Some(mount)) = (self.all.is_v2(), &self.all.unified) {
            let is_skipped =
                |file: &str| file.split('.').next().is_some_and(|name| name != "cgroup" && self.all.skips(name));
            for (file, value) in limits.unified.iter().filter(|(file, _)| !file.contains('/') && !is_skipped(file)) {
                write(&mount.join(&self.path).join(file), value)?;
            }
        }
        Ok(())
    }

    /// Applies what every container gets regardless of its limits, and a pod's cgroup must not: an OOM kill takes all of its
    /// processes, and it uses no swap and no huge pages. Call it before [`Self::set`].
    ///
    /// Source: kubelet `generateLinuxContainerResources`, `GetHugepageLimitsFromResources`.
    pub fn set_container_defaults(&self) -> Result<()> {
        if let Some(dir) = self.dir_of("memory") {
            write_if_present(&dir.join("memory.oom.group"), "1")?;
            write_if_present(&dir.join("memory.swap.max"), "0")?;
        }
        let Some((dir, suffix)) = self.hugetlb_files() else { return Ok(()) };
        for entry in std::fs::read_dir(dir).into_iter().flatten().flatten() {
            let name = entry.file_name().to_string_lossy().into_owned();
            if name.starts_with("hugetlb.") && name.rsplit('.').next() == Some(suffix) {
                write(&entry.path(), "0")?;
            }
        }
        Ok(())
    }

    /// With real root, fails if a limit cannot be enforced.
    fn require_controllers(&self, limits: &Limits) -> Result<()> {
        let missing = self.all.unenforced(limits).into_iter().find(|_| !self.all.is_rootless);
        let Some(name) = missing else { return Ok(()) };
        let hint = if name == "memory" { " (boot with cgroup_enable=memory)" } else { "" };
        let operation = format!("cannot enforce the {name} limit: this node has no {name} cgroup controller{hint}");
        Err(Error::new(operation, libc::EOPNOTSUPP))
    }

    /// Returns the directory of the hugetlb files and the suffix of those that hold limits.
    fn hugetlb_files(&self) -> Option<(PathBuf, &'static str)> {
        match self.all.v1_mount("hugetlb") {
            Some(mount) => Some((mount.join(&self.path), "limit_in_bytes")),
            None => Some((self.all.unified.as_ref()?.join(&self.path), "max")),
        }
    }

    fn set_hugepages(&self, limits: &[(String, u64)]) -> Result<()> {
        let Some((dir, suffix)) = self.hugetlb_files().filter(|_| !self.all.skips("hugetlb")) else { return Ok(()) };
        for (size, bytes) in limits {
            let limit = dir.join(format!("hugetlb.{size}.{suffix}"));
            if *bytes == 0 {
                write_if_present(&limit, "0")?;
            } else {
                if !limit.exists() {
                    // On a hybrid host the controller may be in the unified hierarchy, where `create` enables none.
                    self.enable_unified_controllers();
                }
                write(&limit, &bytes.to_string())?;
            }
            // With a limit on reservations, mmap fails instead of the program getting SIGBUS later.
            write_if_present(&dir.join(format!("hugetlb.{size}.rsvd.{suffix}")), &bytes.to_string())?;
        }
        Ok(())
    }

    /// Returns the directory of a controller's files, or `None` if the host lacks the controller.
    fn controller_dir(&self, controller: &str) -> Option<PathBuf> {
        self.dir_of(controller).filter(|_| self.all.has_controller(controller))
    }

    fn set_cpu(&self, limits: &Limits) -> Result<()> {
        let Some(dir) = self.controller_dir("cpu") else { return Ok(()) };
        if self.all.is_v2() {
            if limits.cpu_shares > 0 {
                write(&dir.join("cpu.weight"), &limits.weight_scale.weight(limits.cpu_shares).to_string())?;
            }
            if limits.cpu_quota != 0 || limits.cpu_period > 0 {
                let quota = if limits.cpu_quota > 0 { limits.cpu_quota.to_string() } else { "max".to_owned() };
                let period = if limits.cpu_period > 0 { limits.cpu_period } else { 100_000 };
                write(&dir.join("cpu.max"), &format!("{quota} {period}"))?;
            }
            return Ok(());
        }
        if limits.cpu_shares > 0 {
            write(&dir.join("cpu.shares"), &limits.cpu_shares.to_string())?;
        }
        if limits.cpu_quota == 0 {
            return self.set_period(&dir, limits.cpu_period);
        }
        // The kernel validates quota and period together against the parent, so either may have to be written first.
        let quota = limits.cpu_quota.max(-1).to_string();
        self.set_period(&dir, limits.cpu_period).ok();
        write(&dir.join("cpu.cfs_quota_us"), &quota)?;
        self.set_period(&dir, limits.cpu_period)
    }

    fn set_period(&self, dir: &Path, period: u64) -> Result<()> {
        if period == 0 { Ok(()) } else { write(&dir.join("cpu.cfs_period_us"), &period.to_string()) }
    }

    fn set_memory(&self, bytes: i64) -> Result<()> {
        let Some(dir) = self.controller_dir("memory").filter(|_| bytes != 0) else { return Ok(()) };
        let number = if bytes < 0 { "-1".to_owned() } else { bytes.to_string() };
        if self.all.is_v2() {
            if bytes > 0 {
                write_if_present(&dir.join("memory.swap.max"), "0")?;
            }
            return write(&dir.join("memory.max"), if bytes < 0 { "max" } else { &number });
        }
        let memory = dir.join("memory.limit_in_bytes");
        let both = dir.join("memory.memsw.limit_in_bytes");
        if !both.exists() {
            return write(&memory, &number);
        }
        // The limit with swap must never be below the memory limit, so the order depends on whether the limit grows.
        if write(&memory, &number).is_ok() {
            return write(&both, &number);
        }
        write(&both, &number)?;
        write(&memory, &number)
    }

    /// Lets the cgroup use `swap` bytes of swap, or any amount, beyond its limit of `memory` bytes. Call it after
    /// [`Self::set`].
    pub fn allow_swap(&self, memory: u64, swap: Option<u64>) -> Result<()> {
        let (file, value) = if self.all.is_v2() {
            ("memory.swap.max", swap.map_or_else(|| "max".to_owned(), |swap| swap.to_string()))
        } else {
            let total = swap.map(|swap| memory.saturating_add(swap));
            ("memory.memsw.limit_in_bytes", total.map_or_else(|| "-1".to_owned(), |total| total.to_string()))
        };
        write(&self.existing_file("memory", file)?, &value)
    }

    /// Sets the amount of memory that the cgroup keeps while the host reclaims memory.
    pub fn reserve_memory(&self, bytes: u64) -> Result<()> {
        let file = if self.all.is_v2() { "memory.low" } else { "memory.soft_limit_in_bytes" };
        write(&self.existing_file("memory", file)?, &bytes.to_string())
    }

    /// Returns the path of a controller's file. Fails if the kernel does not provide it.
    pub(super) fn existing_file(&self, controller: &str, file: &str) -> Result<PathBuf> {
        let path = self.dir_of(controller).map(|dir| dir.join(file)).filter(|path| path.exists());
        path.ok_or_else(|| {
            Error::new(format!("cannot enforce the limit: cgroups have no {file} here"), libc::EOPNOTSUPP)
        })
    }

    fn set_number(&self, controller: &str, file: &str, value: i64) -> Result<()> {
        match self.controller_dir(controller) {
            Some(dir) if value != 0 => {
                write(&dir.join(file), &if value < 0 { "max".to_owned() } else { value.to_string() })
            }
            _ => Ok(()),
        }
    }

    /// Restricts the cgroup to the devices that `rules` allow. In a user namespace that is neither possible nor needed:
    /// no device node can be created there, so a container has only those that are mounted into it.
    pub fn set_devices(&self, rules: &[DeviceRule]) -> Result<()> {
        if self.all.is_rootless || rules.iter().any(|rule| rule.kind == 'a') {
            return Ok(());
        }
        if let Some(mount) = self.all.v1_mount("devices") {
            let dir = mount.join(&self.path);
            write(&dir.join("devices.deny"), "a")?;
            for rule in rules {
                write(&dir.join("devices.allow"), &rule.line())?;
            }
            return Ok(());
        }
        match &self.all.unified {
            Some(mount) => crate::device_filter::attach(&mount.join(&self.path), rules),
            None => Err(Error::new("restrict devices without a hierarchy", libc::ENOENT)),
        }
    }

    /// Like [`Self::limits`], but reports `shares` if they convert to the current v2 weight. The conversion is lossy.
    #[must_use]
    pub fn limits_with_shares(&self, shares: u64) -> Limits {
        let mut limits = self.limits();
        if self.all.is_v2() && limits.cpu_shares != 0 && weight_of_shares(limits.cpu_shares) == weight_of_shares(shares)
        {
            limits.cpu_shares = shares;
        }
        limits
    }

    /// Reads the current limits of a container. Fields without a limit are zero or empty.
    #[must_use]
    pub fn limits(&self) -> Limits {
        self.limits_on_scale(WeightScale::Container)
    }

    /// Like [`Self::limits`], for a cgroup whose CPU weight is on `weight_scale`.
    #[must_use]
    pub fn limits_on_scale(&self, weight_scale: WeightScale) -> Limits {
        let text = |controller: &str, file: &str| {
            let dir = self.dir_of(controller);
            dir.and_then(|dir| read(&dir.join(file)).ok()).unwrap_or_default().trim().to_owned()
        };
        let number = |controller: &str, file: &str| text(controller, file).parse::<i64>().unwrap_or(0);
        let mut limits = Limits {
            weight_scale,
            pids: number("pids", "pids.max"),
            cpuset_cpus: text("cpuset", "cpuset.cpus"),
            cpuset_mems: text("cpuset", "cpuset.mems"),
            ..Limits::default()
        };
        if self.all.is_v2() {
            limits.memory = number("memory", "memory.max");
            limits.cpu_shares = weight_scale.shares(text("cpu", "cpu.weight").parse().unwrap_or(0));
            let max = text("cpu", "cpu.max");
            let (quota, period) = max.split_once(' ').unwrap_or_default();
            limits.cpu_quota = quota.parse().unwrap_or(0);
            limits.cpu_period = period.parse().unwrap_or(0);
        } else {
            let memory = number("memory", "memory.limit_in_bytes");
            limits.memory = if memory > i64::MAX - (1 << 20) { 0 } else { memory };
            limits.cpu_shares = text("cpu", "cpu.shares").parse().unwrap_or(0);
            limits.cpu_quota = number("cpu", "cpu.cfs_quota_us").max(0);
            limits.cpu_period = text("cpu", "cpu.cfs_period_us").parse().unwrap_or(0);
        }
        limits
    }
}

fn write_if_present(file: &Path, value: &str) -> Result<()> {
    if file.exists() { write(file, value) } else { Ok(()) }
}

/// Converts v1 shares (2 to 262144) to a v2 weight (1 to 10000), so that 1024 shares are 100. Source: KEP-2254, as
/// runtimes convert since 2025: 10^((log2(s)^2 + 125 log2(s)) / 612 - 7/34).
fn weight_of_shares(shares: u64) -> u64 {
    match shares {
        0..=2 => 1,
        262_144.. => 10_000,
        _ => {
            let log = f64::from(u32::try_from(shares).unwrap_or(u32::MAX)).log2();
            let exponent = (log * log + 125.0 * log) / 612.0 - 7.0 / 34.0;
            // In range by the two arms above.
            #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss)]
            let weight = 10f64.powf(exponent).ceil() as u64;
            weight
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shares_and_weights_convert() {
        let weights = [2, 3, 102, 512, 1024, 2048, 262_144].map(weight_of_shares);
        assert_eq!(weights, [1, 2, 17, 59, 100, 174, 10_000]);
        assert_eq!([0, 51, 716, 2048, 262_144].map(|shares| WeightScale::Pod.weight(shares)), [1, 2, 28, 79, 10_000]);

        for scale in [WeightScale::Container, WeightScale::Pod] {
            for weight in [2, 1000, 1024, 262_144].map(|shares| scale.weight(shares)) {
                assert_eq!(scale.weight(scale.shares(weight)), weight);
            }
        }
    }

    #[test]
    fn formats_v1_device_rules() {
        let lines = DeviceRule::defaults().iter().map(DeviceRule::line).collect::<Vec<_>>();
        assert_eq!(lines.first().unwrap(), "c *:* m");
        assert_eq!(lines.last().unwrap(), "c 136:* rwm");
        assert!(lines.iter().any(|line| line == "c 10:200 rwm"));
    }
}
