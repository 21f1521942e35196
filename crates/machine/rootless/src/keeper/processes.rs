//! Finds the processes of a namespace.

use std::path::PathBuf;

use coracle_host::process::{self, Namespace};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::process::{Pid, Signal, getpgid};
use serde::{Deserialize, Serialize};

const EXIT_TIMEOUT: Timespec = Timespec { tv_sec: 1, tv_nsec: 0 };

pub(super) fn all() -> impl Iterator<Item = i32> {
    std::fs::read_dir("/proc").into_iter().flatten().filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok())
}

/// Returns the ID of a namespace of a process that this one may inspect.
pub(super) fn namespace(pid: i32, kind: Namespace) -> Option<PathBuf> {
    std::fs::read_link(format!("/proc/{pid}/ns/{}", kind.name())).ok()
}

/// Returns whether this user namespace has a process besides this one, the one that is `leaving`, and a process `group`.
pub(super) fn has_others(leaving: Option<i32>, group: Option<i32>) -> bool {
    let own = std::process::id().cast_signed();
    let user = namespace(own, Namespace::User);
    // A zombie has no mount namespace.
    let is_member = |pid| namespace(pid, Namespace::User) == user && namespace(pid, Namespace::Mount).is_some();
    let is_in_group = |pid| getpgid(Pid::from_raw(pid)).is_ok_and(|found| Some(found.as_raw_nonzero().get()) == group);
    all().any(|pid| pid != own && Some(pid) != leaving && is_member(pid) && !is_in_group(pid))
}

/// Identifies a user namespace after its keeper has gone. Its ID alone is reused, so its map of project IDs, which nothing
/// else uses and everybody can read, gets a random line.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct UserNamespace {
    id: PathBuf,
    project_map: String,
}

impl UserNamespace {
    /// Marks this process's namespace.
    pub fn mark(random: u32) -> Option<Self> {
        let own = std::process::id().cast_signed();
        std::fs::write("/proc/self/projid_map", format!("{0} {0} 1", random >> 1)).ok()?;
        Self::of(own)
    }

    /// Kills its processes, and waits briefly for their end.
    pub fn kill_all(&self) {
        let members = all().filter_map(|pid| process::pidfd(pid).ok().filter(|_| Self::of(pid).as_ref() == Some(self)));
        let killed: Vec<_> =
            members.filter(|pidfd| process::pidfd_kill(pidfd, Signal::KILL.as_raw()).is_ok()).collect();
        for pidfd in killed {
            let _ = poll(&mut [PollFd::new(&pidfd, PollFlags::IN)], Some(&EXIT_TIMEOUT));
        }
    }

    fn of(pid: i32) -> Option<Self> {
        Some(Self { id: namespace(pid, Namespace::User)?, project_map: crate::read(format!("/proc/{pid}/projid_map")) })
    }
}
