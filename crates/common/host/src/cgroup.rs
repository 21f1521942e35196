//! One interface to cgroup v1, v2 and hybrid hosts.
//!
//! A cgroup is named by its path from the root (`/coracle/pod1/c2`) and exists under that path in every hierarchy: each
//! v1 controller and, if mounted, the unified one. On a hybrid host the unified hierarchy usually has no controllers,
//! but can still kill, freeze and report emptiness. Nothing outside the given path is written, except
//! `cgroup.subtree_control` of v2 ancestors and the cpusets of v1 ancestors. In a container, `nested` first moves the
//! processes of the root to a child.
//!
//! In a user namespace only writable hierarchies count, and limits without a controller are skipped: callers report
//! [`Cgroups::unenforced`]. With no such hierarchy, `tracked` stands in for one.

mod ceiling;
mod io;
mod limits;
mod nested;
mod processes;
pub mod stats;
mod tracked;
mod usage;

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use rustix::fs::Access;

use crate::{Context, Error, Result};

pub use ceiling::{Allowance, Ceiling, CpuQuota};
pub use io::{IoLimit, IoLimitKind};
pub use limits::{DeviceRule, Limits, WeightScale};
pub use nested::usable_mounts;
pub use usage::Usage;

/// The v1 controllers that are used if mounted.
const CONTROLLERS: [&str; 9] = ["cpu", "cpuacct", "cpuset", "memory", "devices", "freezer", "blkio", "pids", "hugetlb"];
/// The v2 controllers that are enabled if available.
const CONTROLLERS_V2: [&str; 6] = ["cpuset", "cpu", "io", "memory", "hugetlb", "pids"];
/// How long to wait for killed processes to leave a cgroup.
const EMPTY_WAIT_MAX: Duration = Duration::from_secs(10);

/// The cgroup hierarchies of the host.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Cgroups {
    /// Controllers and mount points, one entry for each mount.
    v1: Vec<(Vec<String>, PathBuf)>,
    unified: Option<PathBuf>,
    /// The directory of [`tracked`] groups, if there is no hierarchy.
    tracked: Option<PathBuf>,
    is_rootless: bool,
}

impl Cgroups {
    /// Reads the hierarchies from the mount table.
    pub fn discover() -> Result<Self> {
        let is_rootless = crate::rootless::is_active();
        let mut found = Self { is_rootless, ..Self::default() };
        let is_writable = |dir: &Path| rustix::fs::access(dir.join("cgroup.procs"), Access::WRITE_OK).is_ok();
        for info in usable_mounts()? {
            match info.fs_type.as_str() {
                "cgroup" | "cgroup2" if is_rootless && !is_writable(&info.target) => {}
                "cgroup2" if found.unified.is_none() => found.unified = Some(info.target),
                "cgroup" => {
                    let is_supported = |option: &&str| CONTROLLERS.contains(option);
                    let names = info.fs_options.split(',').filter(is_supported).map(str::to_owned).collect::<Vec<_>>();
                    if !names.is_empty() && !found.v1.iter().any(|(other, _)| *other == names) {
                        found.v1.push((names, info.target));
                    }
                }
                _ => {}
            }
        }
        if found.v1.is_empty() && found.unified.is_none() {
            if is_rootless {
                return Ok(Self { tracked: Some(tracked::ROOT.into()), ..found });
            }
            let operation = "find a mounted cgroup hierarchy (`ip netns exec NAME` hides them, `nsenter --net=/run/netns/NAME` does not)";
            return Err(Error::new(operation, libc::ENOENT));
        }
        Ok(found)
    }

    /// Returns whether groups are cgroups of the kernel. Otherwise they only keep track of processes.
    #[must_use]
    pub fn has_hierarchy(&self) -> bool {
        self.tracked.is_none()
    }

    /// Returns whether limits of this controller are skipped. With real root they fail instead.
    #[must_use]
    pub fn skips(&self, controller: &str) -> bool {
        self.is_rootless && !self.has_controller(controller)
    }

    /// Returns whether the host uses cgroup v2 only.
    #[must_use]
    pub fn is_v2(&self) -> bool {
        self.v1.is_empty()
    }

    /// Returns whether any hierarchy offers the controller.
    #[must_use]
    pub fn has_controller(&self, controller: &str) -> bool {
        let is_listed = |mount: &PathBuf| {
            read(&mount.join("cgroup.controllers"))
                .is_ok_and(|list| list.split_whitespace().any(|name| name == controller))
        };
        self.v1_mount(controller).is_some() || self.unified.as_ref().is_some_and(is_listed)
    }

    /// Returns the v1 hierarchies as comma-separated controllers and directory name. Empty on cgroup v2.
    #[must_use]
    pub fn hierarchies(&self) -> Vec<(String, String)> {
        let name = |path: &Path| path.file_name().map(|name| name.to_string_lossy().into_owned()).unwrap_or_default();
        self.v1.iter().map(|(names, path)| (names.join(","), name(path))).collect()
    }

    /// Returns the names of the top-level cgroups of all hierarchies.
    #[must_use]
    pub fn top_level_names(&self) -> Vec<String> {
        let mounts = self.v1.iter().map(|(_, path)| path).chain(&self.unified).chain(&self.tracked);
        let entries = mounts.filter_map(|mount| std::fs::read_dir(mount).ok()).flatten().flatten();
        let dirs = entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()));
        let names = dirs.map(|entry| entry.file_name().to_string_lossy().into_owned());
        names.collect::<std::collections::BTreeSet<_>>().into_iter().collect()
    }

    /// Returns a handle to the cgroup at `path`, which need not exist. Rejects the root and paths with `.` or `..`.
    pub fn group(&self, path: &str) -> Result<Cgroup<'_>> {
        let path = path.trim_matches('/');
        if path.is_empty() || path.split('/').any(|name| name.is_empty() || name == "." || name == "..") {
            return Err(Error::new(format!("use cgroup {path:?}"), libc::EINVAL));
        }
        Ok(Cgroup { all: self, path: path.into() })
    }

    fn v1_mount(&self, controller: &str) -> Option<&Path> {
        self.v1.iter().find(|(names, _)| names.iter().any(|name| name == controller)).map(|(_, path)| path.as_path())
    }
}

/// One cgroup, in all hierarchies.
#[derive(Debug, Clone)]
pub struct Cgroup<'a> {
    all: &'a Cgroups,
    path: PathBuf,
}

impl Cgroup<'_> {
    /// Creates the cgroup and its ancestors.
    pub fn create(&self) -> Result<()> {
        if let Some(dir) = self.tracked_dir() {
            return std::fs::create_dir_all(&dir).context(|| format!("create {}", dir.display()));
        }
        for (names, mount) in &self.all.v1 {
            let cpuset = names.iter().any(|name| name == "cpuset");
            for dir in path_prefixes(mount, &self.path) {
                make_dir(&dir)?;
                if cpuset {
                    inherit_cpuset(&dir)?;
                }
            }
        }
        if let Some(mount) = &self.all.unified {
            if self.all.is_v2() {
                nested::vacate(mount)?;
            }
            let mut parent = mount.clone();
            for dir in path_prefixes(mount, &self.path) {
                if self.all.is_v2() {
                    enable_controllers(&parent);
                }
                make_dir(&dir)?;
                parent = dir;
            }
        }
        Ok(())
    }

    /// Without a hierarchy, creates a cgroup namespace whose processes are members of the group, and returns its path.
    pub fn create_namespace(&self) -> Result<Option<PathBuf>> {
        self.tracked_dir().map(|dir| tracked::create_namespace(&dir)).transpose()
    }

    /// Enables the controllers of the unified hierarchy in every ancestor of the group.
    fn enable_unified_controllers(&self) {
        let Some(mount) = &self.all.unified else { return };
        path_prefixes(mount, &self.path).iter().filter_map(|dir| dir.parent()).for_each(enable_controllers);
    }

    /// Returns the `cgroup.procs` file of each hierarchy.
    #[must_use]
    pub fn procs_files(&self) -> Vec<PathBuf> {
        let dirs = self.dirs().into_iter().filter(|_| self.all.has_hierarchy());
        dirs.map(|dir| dir.join("cgroup.procs")).collect()
    }

    /// Moves a process into the cgroup. PID 0 is the caller.
    pub fn add(&self, pid: i32) -> Result<()> {
        if let Some(dir) = self.tracked_dir() {
            return tracked::add(&dir, pid);
        }
        for file in self.procs_files() {
            write(&file, &pid.to_string())?;
        }
        Ok(())
    }

    /// Returns whether the cgroup's directory exists in at least one hierarchy.
    #[must_use]
    pub fn exists(&self) -> bool {
        self.dirs().iter().any(|dir| dir.exists())
    }

    /// Returns the processes of the cgroup and its descendants.
    #[must_use]
    pub fn pids(&self) -> Vec<i32> {
        if let Some(dir) = self.tracked_dir() {
            return tracked::pids(&dir);
        }
        let mut pids = std::collections::BTreeSet::new();
        for dir in self.dirs() {
            for below in subtree(&dir) {
                let text = std::fs::read_to_string(below.join("cgroup.procs")).unwrap_or_default();
                pids.extend(text.lines().filter_map(|line| line.parse::<i32>().ok()).filter(|pid| *pid > 0));
            }
        }
        pids.into_iter().collect()
    }

    /// Kills every process of the cgroup and its descendants, without waiting for them to exit.
    pub fn kill(&self) -> Result<()> {
        if let Some(dir) = self.tracked_dir() {
            return tracked::signal(&dir, libc::SIGKILL);
        }
        if let Some(mount) = &self.all.unified {
            let file = mount.join(&self.path).join("cgroup.kill");
            if file.exists() {
                // The write is asynchronous. It fails if the cgroup was removed, in which case it had no processes.
                std::fs::write(&file, "1").ok();
            }
        }
        for pid in self.pids() {
            crate::process::kill(pid, libc::SIGKILL)?;
        }
        self.thaw();
        Ok(())
    }

    /// Like [`Self::kill`], and waits for the processes to exit. Fails with `EBUSY` if one does not, as on a hung disk.
    pub fn kill_and_wait(&self) -> Result<()> {
        let deadline = Instant::now() + EMPTY_WAIT_MAX;
        let mut delay = Duration::from_millis(1);
        while let Some(pid) = self.pids().first().copied() {
            if Instant::now() > deadline {
                return Err(Error::new(format!("wait for the killed process {pid} to exit"), libc::EBUSY));
            }
            self.kill()?;
            std::thread::sleep(delay);
            delay = (delay * 2).min(Duration::from_millis(200));
        }
        Ok(())
    }

    /// Freezes or thaws every process of the cgroup.
    pub fn freeze(&self, frozen: bool) -> Result<()> {
        if let Some(dir) = self.tracked_dir() {
            return tracked::freeze(&dir, frozen);
        }
        if let Some(mount) = self.all.v1_mount("freezer") {
            return write(&mount.join(&self.path).join("freezer.state"), if frozen { "FROZEN" } else { "THAWED" });
        }
        match &self.all.unified {
            Some(mount) => write(&mount.join(&self.path).join("cgroup.freeze"), if frozen { "1" } else { "0" }),
            None => Err(Error::new("freeze without a freezer", libc::ENOENT)),
        }
    }

    /// Returns whether [`Self::freeze`] is in effect.
    #[must_use]
    pub fn is_frozen(&self) -> bool {
        let file = match (self.all.v1_mount("freezer"), &self.all.unified) {
            (Some(mount), _) => mount.join(&self.path).join("freezer.self_freezing"),
            (None, Some(mount)) => mount.join(&self.path).join("cgroup.freeze"),
            (None, None) => return self.tracked_dir().is_some_and(|dir| tracked::is_frozen(&dir)),
        };
        read(&file).is_ok_and(|state| state.trim() == "1")
    }

    /// Returns whether [`Self::freeze`], which is asynchronous, has reached every process.
    #[must_use]
    pub fn has_stopped(&self) -> bool {
        if let Some(dir) = self.tracked_dir() {
            return tracked::has_stopped(&dir);
        }
        let has_line =
            |file: PathBuf, line: &str| read(&file).is_ok_and(|text| text.lines().any(|found| found == line));
        self.dirs()
            .iter()
            .any(|dir| has_line(dir.join("freezer.state"), "FROZEN") || has_line(dir.join("cgroup.events"), "frozen 1"))
    }

    /// On cgroup v1 a frozen process cannot be killed.
    fn thaw(&self) {
        if let Some(mount) = self.all.v1_mount("freezer") {
            std::fs::write(mount.join(&self.path).join("freezer.state"), "THAWED").ok();
        }
    }

    /// Kills all processes and removes the cgroup and its descendants from every hierarchy. Idempotent.
    pub fn remove(&self) -> Result<()> {
        let deadline = Instant::now() + EMPTY_WAIT_MAX;
        loop {
            let last_error = self.remove_empty();
            match last_error {
                None => return Ok(()),
                Some(error) if Instant::now() > deadline => return Err(error),
                Some(_) => {}
            }
            self.kill()?;
            // Polls, because cgroup v1 has no notification that a cgroup became empty.
            std::thread::sleep(Duration::from_millis(2));
        }
    }

    /// Removes the cgroup and its descendants if they have no processes. Returns the last error.
    #[must_use]
    pub fn remove_empty(&self) -> Option<Error> {
        let mut last_error = None;
        for dir in self.dirs() {
            for below in subtree(&dir).into_iter().rev() {
                if !self.all.has_hierarchy()
                    && let Err(error) = tracked::clear(&below)
                {
                    last_error = Some(error);
                    continue;
                }
                match std::fs::remove_dir(&below) {
                    Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
                        last_error = Err::<(), _>(error).context(|| format!("remove cgroup {}", below.display())).err();
                    }
                    _ => {}
                }
            }
        }
        last_error
    }

    /// Returns the names of the child cgroups.
    #[must_use]
    pub fn children(&self) -> Vec<String> {
        let entries = self.dirs().into_iter().filter_map(|dir| std::fs::read_dir(dir).ok()).flatten().flatten();
        let dirs = entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()));
        let names = dirs.map(|entry| entry.file_name().to_string_lossy().into_owned());
        names.collect::<std::collections::BTreeSet<_>>().into_iter().collect()
    }

    /// Removes the cgroup if it has neither processes nor children.
    pub fn remove_if_unused(&self) {
        if let Some(dir) = self.tracked_dir().filter(|_| self.children().is_empty()) {
            tracked::clear(&dir).ok();
        }
        for dir in self.dirs() {
            std::fs::remove_dir(dir).ok();
        }
    }

    /// Returns the directory that holds the files of `controller`.
    fn dir_of(&self, controller: &str) -> Option<PathBuf> {
        let mount = self.all.v1_mount(controller).or_else(|| {
            let unified = self.all.unified.as_deref();
            unified.filter(|_| self.all.is_v2())
        })?;
        Some(mount.join(&self.path))
    }

    fn tracked_dir(&self) -> Option<PathBuf> {
        Some(self.all.tracked.as_ref()?.join(&self.path))
    }

    fn dirs(&self) -> Vec<PathBuf> {
        let mounts = self.all.v1.iter().map(|(_, path)| path).chain(&self.all.unified).chain(&self.all.tracked);
        mounts.map(|mount| mount.join(&self.path)).collect()
    }
}

/// Returns the directories on the way from `mount` (exclusive) to `mount/path`.
fn path_prefixes(mount: &Path, path: &Path) -> Vec<PathBuf> {
    let mut current = mount.to_owned();
    path.components()
        .map(|component| {
            current.push(component);
            current.clone()
        })
        .collect()
}

/// Returns the directory and its descendants, parents first.
fn subtree(dir: &Path) -> Vec<PathBuf> {
    let mut all = vec![dir.to_owned()];
    let mut next = 0;
    while let Some(current) = all.get(next).cloned() {
        next += 1;
        let entries = std::fs::read_dir(&current).into_iter().flatten().flatten();
        all.extend(entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir())).map(|entry| entry.path()));
    }
    all
}

fn make_dir(dir: &Path) -> Result<()> {
    match std::fs::create_dir(dir) {
        Err(error) if error.kind() == std::io::ErrorKind::AlreadyExists => Ok(()),
        other => other.context(|| format!("create cgroup {}", dir.display())),
    }
}

/// Copies the parent's CPUs and memory nodes, without which a v1 cpuset accepts no processes.
fn inherit_cpuset(dir: &Path) -> Result<()> {
    for file in ["cpuset.cpus", "cpuset.mems"] {
        let own = read(&dir.join(file))?;
        if own.trim().is_empty()
            && let Some(parent) = dir.parent()
        {
            write(&dir.join(file), read(&parent.join(file))?.trim())?;
        }
    }
    Ok(())
}

/// Enables the available controllers for the children of a v2 cgroup, skipping those that fail.
fn enable_controllers(dir: &Path) {
    let text = |name: &str| std::fs::read_to_string(dir.join(name)).unwrap_or_default();
    let available = text("cgroup.controllers");
    let enabled = text("cgroup.subtree_control");
    let has = |list: &str, name: &str| list.split_whitespace().any(|item| item == name);
    for name in CONTROLLERS_V2.iter().filter(|name| has(&available, name) && !has(&enabled, name)) {
        if let Err(error) = std::fs::write(dir.join("cgroup.subtree_control"), format!("+{name}")) {
            tracing::debug!(dir = %dir.display(), %error, "failed to enable cgroup controller {name}");
        }
    }
}

fn read(file: &Path) -> Result<String> {
    std::fs::read_to_string(file).context(|| format!("read {}", file.display()))
}

fn write(file: &Path, value: &str) -> Result<()> {
    std::fs::write(file, value).context(|| format!("write {value:?} to {}", file.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejects_invalid_cgroup_paths() {
        let all = Cgroups::default();
        for path in ["", "/", "/a/../b", "/a//b", "."] {
            assert!(all.group(path).is_err(), "{path}");
        }
    }

    #[test]
    fn writes_limits_in_v2_format() {
        let dir = tempfile::tempdir().unwrap();
        let all = Cgroups { unified: Some(dir.path().into()), ..Cgroups::default() };
        std::fs::write(dir.path().join("cgroup.controllers"), "cpu memory pids").unwrap();
        std::fs::write(dir.path().join("cgroup.subtree_control"), "").unwrap();
        let group = all.group("/a/b").unwrap();
        group.create().unwrap();
        for file in ["memory.swap.max", "memory.oom.group"] {
            std::fs::write(dir.path().join("a/b").join(file), "").unwrap();
        }
        let limits = Limits {
            cpu_shares: 1024,
            cpu_quota: 20_000,
            cpu_period: 100_000,
            memory: 1 << 20,
            pids: 7,
            unified: vec![("memory.high".into(), "5".into())],
            ..Limits::default()
        };
        group.set(&limits).unwrap();
        let read = |file: &str| std::fs::read_to_string(dir.path().join("a/b").join(file)).unwrap();
        assert_eq!(read("memory.oom.group"), "", "only containers are killed as a group");
        group.set_container_defaults().unwrap();
        let files = ["cpu.weight", "cpu.max", "memory.max", "memory.swap.max", "memory.oom.group", "pids.max"];
        assert_eq!(files.map(read), ["100", "20000 100000", "1048576", "0", "1", "7"]);
        assert_eq!(read("memory.high"), "5");
        let found = group.limits();
        assert_eq!((found.cpu_quota, found.cpu_period, found.memory, found.pids), (20_000, 100_000, 1 << 20, 7));
        group.set(&Limits { cpu_quota: -1, memory: -1, pids: -1, ..Limits::default() }).unwrap();
        assert_eq!(["cpu.max", "memory.max", "pids.max"].map(read), ["max 100000", "max", "max"]);
        std::fs::write(dir.path().join("a/b/memory.events"), "low 0\noom 1\noom_kill 2\n").unwrap();
        assert_eq!(group.oom_kills(), 2);
    }

    #[test]
    fn missing_controller_fails_only_limits_that_need_it() {
        let dir = tempfile::tempdir().unwrap();
        let all = Cgroups { unified: Some(dir.path().into()), ..Cgroups::default() };
        std::fs::write(dir.path().join("cgroup.controllers"), "cpuset io").unwrap();
        let group = all.group("/pod").unwrap();
        group.create().unwrap();
        group.set(&Limits { cpu_shares: 2, cpu_period: 100_000, memory: -1, pids: 9, ..Limits::default() }).unwrap();
        assert_eq!(std::fs::read_dir(dir.path().join("pod")).unwrap().count(), 0);
        assert_eq!(
            group.set(&Limits { memory: 1 << 20, ..Limits::default() }).unwrap_err().to_string(),
            "cannot enforce the memory limit: this node has no memory cgroup controller (boot with \
             cgroup_enable=memory): operation not supported"
        );
        assert!(group.set(&Limits { cpu_quota: 1000, ..Limits::default() }).is_err());
        assert!(group.set(&Limits { hugepages: vec![("2MB".into(), 2 << 20)], ..Limits::default() }).is_err());
    }

    #[test]
    fn without_root_limits_without_a_controller_are_named_and_skipped() {
        let dir = tempfile::tempdir().unwrap();
        let all = Cgroups { unified: Some(dir.path().into()), is_rootless: true, ..Cgroups::default() };
        std::fs::write(dir.path().join("cgroup.controllers"), "memory pids").unwrap();
        let group = all.group("/pod").unwrap();
        group.create().unwrap();
        let unified = vec![("cpu.idle".into(), "1".into())];
        let limits = Limits { memory: 5, cpu_quota: 1000, cpuset_cpus: "0".into(), unified, ..Limits::default() };
        assert_eq!(all.unenforced(&limits), ["cpu", "cpuset"]);
        group.set(&limits).unwrap();
        group.set_devices(&DeviceRule::defaults()).unwrap();
        let written: Vec<_> = std::fs::read_dir(dir.path().join("pod")).unwrap().flatten().collect();
        assert_eq!(written.iter().map(std::fs::DirEntry::file_name).collect::<Vec<_>>(), ["memory.max"]);
    }

    #[test]
    fn containers_get_only_the_huge_pages_they_request() {
        let dir = tempfile::tempdir().unwrap();
        let v1 = vec![(vec!["memory".to_owned()], dir.path().join("memory"))];
        let all = Cgroups { v1, unified: Some(dir.path().into()), ..Cgroups::default() };
        std::fs::write(dir.path().join("cgroup.controllers"), "hugetlb").unwrap();
        std::fs::create_dir(dir.path().join("c")).unwrap();
        let files = ["2MB.max", "2MB.rsvd.max", "1GB.max"].map(|name| dir.path().join(format!("c/hugetlb.{name}")));
        files.iter().for_each(|file| std::fs::write(file, "max").unwrap());
        let group = all.group("/c").unwrap();
        group.set_container_defaults().unwrap();
        group.set(&Limits { hugepages: vec![("2MB".into(), 4 << 20)], ..Limits::default() }).unwrap();
        assert_eq!(files.map(|file| read(&file).unwrap()), ["4194304", "4194304", "0"]);
    }
}
