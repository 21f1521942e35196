//! The processes that the command of `run` has started. A shell passes no signal on to them.

use std::os::fd::OwnedFd;
use std::os::unix::fs::MetadataExt as _;
use std::time::Duration;

use anyhow::Result;
use coracle_host::process::{self, Stat};
use rustix::process::Signal;
use tokio::io::unix::AsyncFd;

/// Has the cluster's name in the command's environment, by which its orphans are found.
pub(crate) const MARKER: &str = "CORACLE_RUN";
/// Bounds the walk up the process tree, which may change meanwhile.
const ANCESTORS_MAX: usize = 64;

/// Returns a pidfd for each process that has inherited the [`MARKER`] of a cluster. It leaves out Coracle's daemons, which other
/// clusters may share, and their children. Those have left `group`.
pub(crate) fn marked(cluster: &str, group: Option<u32>) -> Vec<OwnedFd> {
    let entry = format!("{MARKER}={cluster}");
    let read = |pid: u32, file: &str| {
        String::from_utf8_lossy(&std::fs::read(format!("/proc/{pid}/{file}")).unwrap_or_default()).into_owned()
    };
    let is_marked = |pid: &u32| read(*pid, "environ").split('\0').any(|it| it == entry);
    let program = |pid: u32| std::fs::metadata(format!("/proc/{pid}/exe")).ok().map(|file| (file.dev(), file.ino()));
    let is_daemon = |pid: u32| {
        let line = read(pid, "cmdline");
        (line.starts_with("coracle\0") || program(pid) == program(std::process::id()))
            && !line.split('\0').take(2).any(|word| word.ends_with("kubectl"))
            && Stat::of(pid).map(|stat| stat.group) != group
    };
    let is_spared = |pid: u32| {
        let lineage = std::iter::successors(Some(pid), |pid| Some(Stat::of(pid)?.parent));
        lineage.take(ANCESTORS_MAX).take_while(is_marked).any(is_daemon)
    };
    // The ID may have passed to another process before it was opened.
    let open = |pid: u32| process::pidfd(pid.cast_signed()).ok().filter(|_| is_marked(&pid) && !is_spared(pid));
    all().filter(is_marked).filter_map(open).collect()
}

fn all() -> impl Iterator<Item = u32> {
    std::fs::read_dir("/proc")
        .into_iter()
        .flatten()
        .flatten()
        .filter_map(|entry| entry.file_name().to_str()?.parse().ok())
}

/// Returns a pidfd for each descendant of `root` in its process group. Daemons that clusters share have left the group.
pub(crate) fn find(root: u32) -> Vec<OwnedFd> {
    let Some(Stat { group, .. }) = Stat::of(root) else { return Vec::new() };
    let parent_of_member = |pid: u32| Stat::of(pid).filter(|stat| stat.group == group).map(|stat| stat.parent);

    let mut members: Vec<(u32, u32)> = all().filter_map(|pid| Some((pid, parent_of_member(pid)?))).collect();

    let mut found = Vec::new();
    let mut parents = vec![root];
    while let Some(parent) = parents.pop() {
        for (pid, _) in members.extract_if(.., |member| member.1 == parent) {
            parents.push(pid);
            // The ID may have passed to another process before it was opened.
            found.extend(process::pidfd(pid.cast_signed()).ok().filter(|_| parent_of_member(pid) == Some(parent)));
        }
    }
    found
}

/// Like [`find`], with `root` itself. Returns none unless it is still the process that started at `start_time`.
pub(crate) fn with_root(root: u32, start_time: u64) -> Vec<OwnedFd> {
    let mut found = Vec::from_iter(process::pidfd(root.cast_signed()));
    found.extend(find(root));
    if process::start_time(root.cast_signed()) == Some(start_time) { found } else { Vec::new() }
}

/// Sends the processes SIGTERM, and kills those that are left after `grace`.
pub(crate) async fn end(mut pidfds: Vec<OwnedFd>, grace: Duration) -> Result<()> {
    // Those of another user, as under sudo, cannot be signalled.
    pidfds.retain(|pidfd| process::pidfd_kill(pidfd, Signal::TERM.as_raw()).is_ok());

    let deadline = tokio::time::Instant::now() + grace;
    for pidfd in pidfds {
        // The descriptor is owned, so the unsafe `register` would guarantee nothing more.
        #[allow(deprecated)]
        let pidfd = AsyncFd::new(pidfd)?;
        if tokio::time::timeout_at(deadline, pidfd.readable()).await.is_err() {
            process::pidfd_kill(pidfd.get_ref(), Signal::KILL.as_raw())?;
        }
    }
    Ok(())
}

/// It is 0 if its leader is outside of this PID namespace, which rustix's `getpgrp` cannot return.
pub(crate) fn own_group() -> Option<u32> {
    Some(Stat::of("self")?.group)
}

/// Returns the process group of this process's parent.
pub(crate) fn parents_group() -> Option<u32> {
    Some(Stat::of(std::os::unix::process::parent_id())?.group)
}
