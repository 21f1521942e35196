//! Finds the processes of a namespace.

use std::path::PathBuf;

use coracle_host::process::{self, Namespace};
use rustix::process::Signal;

pub(super) fn all() -> impl Iterator<Item = i32> {
    std::fs::read_dir("/proc").into_iter().flatten().filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok())
}

/// Returns the ID of a namespace of a process that this one may inspect.
pub(super) fn namespace(pid: i32, kind: Namespace) -> Option<PathBuf> {
    std::fs::read_link(format!("/proc/{pid}/ns/{}", kind.name())).ok()
}

/// Returns whether this user namespace has a process besides this one and `ignored`.
pub(super) fn has_others(ignored: &[Option<i32>]) -> bool {
    let own = std::process::id().cast_signed();
    let user = namespace(own, Namespace::User);
    // A zombie has no mount namespace.
    let is_member = |pid| namespace(pid, Namespace::User) == user && namespace(pid, Namespace::Mount).is_some();
    all().any(|pid| pid != own && !ignored.contains(&Some(pid)) && is_member(pid))
}

/// Kills all processes that share the user namespace of `member`, unless it is the caller's too.
pub(super) fn kill_user_namespace_of(member: i32) {
    // The descriptor keeps the ID from being reused.
    let Ok(held) = process::namespace_of(member, Namespace::User) else { return };
    let user = std::fs::read_link(format!("/proc/self/fd/{}", std::os::fd::AsRawFd::as_raw_fd(&held))).ok();
    if user.is_none() || user == namespace(std::process::id().cast_signed(), Namespace::User) {
        return;
    }
    for pid in all() {
        if let Ok(pidfd) = process::pidfd(pid)
            && namespace(pid, Namespace::User) == user
        {
            // It may have exited.
            let _ = process::pidfd_kill(pidfd, Signal::KILL.as_raw());
        }
    }
}
