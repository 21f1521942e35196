//! Groups of processes for a user who may create no cgroup.
//!
//! A group is a directory. Its members are the processes that were added, each a file named `PID-STARTTIME`, and all
//! processes in the cgroup namespace that is mounted on its file `namespace`. A container runs in that namespace, which its
//! children inherit. The mount keeps the kernel from reusing the namespace's number while the group exists.
//!
//! Such a group can be listed, killed, stopped and measured. It limits nothing.

use std::collections::BTreeSet;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use coracle_files::proc::Stat;
use rustix::thread::UnshareFlags;

use super::subtree;
use crate::mount::{BindOptions, bind, umount_detach};
use crate::{Context, Error, Result, netns, process};

/// The directory of all groups. Like the processes, it lasts until the next boot.
pub(super) const ROOT: &str = "/run/coracle-groups";
const NAMESPACE_FILE: &str = "namespace";
/// Exists while the members are stopped.
const FROZEN_FILE: &str = "frozen";
/// How often a signal is repeated for processes that were forked meanwhile.
const SIGNAL_ROUNDS_MAX: usize = 64;
/// Measurements of many groups share one scan of all processes for this long.
const SCAN_AGE_MAX: Duration = Duration::from_millis(500);

/// Each process with the device and inode of its cgroup namespace.
type Scan = Vec<(i32, (u64, u64))>;

/// Creates the group's namespace, and returns its path.
pub(super) fn create_namespace(dir: &Path) -> Result<PathBuf> {
    let path = dir.join(NAMESPACE_FILE);
    umount_detach(&path)?;
    std::fs::write(&path, "").context(|| format!("create {}", path.display()))?;
    netns::in_thread(|| {
        netns::unshare(UnshareFlags::NEWCGROUP).context(|| "create a cgroup namespace".to_owned())?;
        bind(Path::new("/proc/thread-self/ns/cgroup"), &path, BindOptions::default())
    })?;
    Ok(path)
}

/// Adds a process, without its children. PID 0 is the caller.
pub(super) fn add(dir: &Path, pid: i32) -> Result<()> {
    let pid = if pid == 0 { std::process::id().cast_signed() } else { pid };
    let start = process::start_time(pid).ok_or_else(|| Error::new(format!("find process {pid}"), libc::ESRCH))?;
    for (file, _) in added(dir).filter(|(_, live)| live.is_none()) {
        // Another process may have removed it first.
        std::fs::remove_file(file).ok();
    }
    let path = dir.join(format!("{pid}-{start}"));
    std::fs::write(&path, "").context(|| format!("create {}", path.display()))
}

/// Returns the members of the group and its descendants.
pub(super) fn pids(dir: &Path) -> Vec<i32> {
    members(dir, || Arc::new(scan()))
}

/// Like [`pids`], but possibly out of date, so that they must not be signalled.
pub(super) fn recent_pids(dir: &Path) -> Vec<i32> {
    static LAST: Mutex<Option<(Instant, Arc<Scan>)>> = Mutex::new(None);
    members(dir, || {
        let mut last = LAST.lock().unwrap_or_else(PoisonError::into_inner);
        last.take_if(|(at, _)| at.elapsed() > SCAN_AGE_MAX);
        last.get_or_insert_with(|| (Instant::now(), Arc::new(scan()))).1.clone()
    })
}

/// Sends a signal to every member.
pub(super) fn signal(dir: &Path, signal: i32) -> Result<()> {
    let mut reached = BTreeSet::new();
    for _ in 0..SIGNAL_ROUNDS_MAX {
        let new: Vec<i32> = pids(dir).into_iter().filter(|pid| reached.insert(*pid)).collect();
        if new.is_empty() {
            break;
        }
        new.into_iter().try_for_each(|pid| process::kill(pid, signal))?;
    }
    Ok(())
}

/// Stops or continues every member. Unlike a freezer, this is visible to their parents.
pub(super) fn freeze(dir: &Path, frozen: bool) -> Result<()> {
    let marker = dir.join(FROZEN_FILE);
    if frozen {
        std::fs::write(&marker, "").context(|| format!("create {}", marker.display()))?;
        return signal(dir, libc::SIGSTOP);
    }
    if !is_frozen(dir) {
        // Processes that have stopped for their own reasons stay stopped.
        return Ok(());
    }
    signal(dir, libc::SIGCONT)?;
    crate::fs::remove_all(&marker)
}

pub(super) fn is_frozen(dir: &Path) -> bool {
    dir.join(FROZEN_FILE).exists()
}

/// Returns whether no member runs.
pub(super) fn has_stopped(dir: &Path) -> bool {
    pids(dir).into_iter().all(|pid| Stat::of(pid).is_none_or(|stat| matches!(stat.state, 'T' | 't' | 'Z' | 'X')))
}

/// Removes the files of one group that has no members, so that its directory can be removed.
pub(super) fn clear(dir: &Path) -> Result<()> {
    if !pids(dir).is_empty() {
        return Err(Error::new(format!("remove the group {}", dir.display()), libc::EBUSY));
    }
    umount_detach(&dir.join(NAMESPACE_FILE))?;
    let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
    let mut files = entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_file()));
    files.try_for_each(|entry| crate::fs::remove_all(&entry.path()))
}

fn members(dir: &Path, scan: impl FnOnce() -> Arc<Scan>) -> Vec<i32> {
    let groups = subtree(dir);
    let mut pids: BTreeSet<i32> = groups.iter().flat_map(|dir| added(dir)).filter_map(|(_, live)| live).collect();
    let namespaces: BTreeSet<_> = groups.iter().filter_map(|dir| identity(&dir.join(NAMESPACE_FILE))).collect();
    if !namespaces.is_empty() {
        pids.extend(scan().iter().filter(|(_, namespace)| namespaces.contains(namespace)).map(|(pid, _)| *pid));
    }
    pids.into_iter().collect()
}

/// Returns the files of added processes, each with its PID unless that process has exited.
fn added(dir: &Path) -> impl Iterator<Item = (PathBuf, Option<i32>)> + use<> {
    std::fs::read_dir(dir).into_iter().flatten().flatten().filter_map(|entry| {
        let name = entry.file_name();
        let (pid, start) = name.to_str()?.split_once('-')?;
        let pid = pid.parse::<i32>().ok()?;
        let start = start.parse::<u64>().ok()?;
        let is_live = Stat::of(pid).is_some_and(|stat| stat.start_ticks == start && !matches!(stat.state, 'Z' | 'X'));
        Some((entry.path(), is_live.then_some(pid)))
    })
}

/// Leaves out zombies and the processes of other users, whose namespaces cannot be read.
fn scan() -> Scan {
    let entries = std::fs::read_dir("/proc").into_iter().flatten().flatten();
    let found = entries.filter_map(|entry| {
        let pid = entry.file_name().to_str()?.parse().ok()?;
        Some((pid, identity(&entry.path().join("ns/cgroup"))?))
    });
    found.collect()
}

fn identity(path: &Path) -> Option<(u64, u64)> {
    std::fs::metadata(path).ok().map(|metadata| (metadata.dev(), metadata.ino()))
}

#[cfg(test)]
mod tests {
    use super::super::Cgroups;

    #[test]
    fn added_processes_are_listed_stopped_measured_and_killed() {
        let dir = tempfile::tempdir().unwrap();
        let all = Cgroups { tracked: Some(dir.path().join("groups")), is_rootless: true, ..Cgroups::default() };
        let parent = all.group("/a").unwrap();
        let group = all.group("/a/b").unwrap();
        group.create().unwrap();
        let mut child = std::process::Command::new("sleep").arg("600").spawn().unwrap();
        let pid = child.id().cast_signed();
        group.add(pid).unwrap();
        // An earlier process with the PID of this one.
        std::fs::write(dir.path().join(format!("groups/a/{}-1", std::process::id())), "").unwrap();
        assert_eq!((parent.pids(), parent.children()), (vec![pid], vec!["b".to_owned()]));
        assert_eq!(all.top_level_names(), ["a"]);
        assert_eq!(parent.usage().pids, 1);
        assert_eq!(parent.remove_empty().map(|error| error.errno()), Some(libc::EBUSY));

        parent.freeze(true).unwrap();
        let waited = rustix::process::Pid::from_raw(pid);
        rustix::process::waitpid(waited, rustix::process::WaitOptions::UNTRACED).unwrap();
        assert!(parent.is_frozen() && parent.has_stopped());
        parent.freeze(false).unwrap();
        assert!(!parent.is_frozen() && !parent.has_stopped());

        parent.remove().unwrap();
        assert!(!child.wait().unwrap().success() && !parent.exists());
    }
}
