//! Checks that a path which the user names leads to the host's file.
//!
//! The namespaces have their own `/run`, `/var/lib` and `/var/log`. They also lack the disks that the host has mounted
//! later, unless the host's mounts are shared.

use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};

use anyhow::{Result, anyhow};
use rustix::fs::{Mode, OFlags, ResolveFlags, Stat};
use rustix::io::Errno;

/// The host's files, as a command saw them before it entered the namespaces.
pub(crate) struct HostFiles {
    root: OwnedFd,
    working_dir: PathBuf,
}

/// What a path leads to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Found {
    File {
        device: u64,
        inode: u64,
    },
    Nothing,
    /// For example a closed directory, or `/dev/stdout`.
    Unknown,
}

/// Fails if this process is in a user's namespaces, and would read or create another file than the host has at `path`.
pub fn check_host_path(path: &Path) -> Result<()> {
    crate::enter::host_files().map_or(Ok(()), |host| host.check(path))
}

/// Returns the error for a path that does not lead to the host's file.
pub(crate) fn unseen(path: &Path) -> anyhow::Error {
    anyhow!(
        "without root, Coracle does not see the host's {}: it has its own /run, /var/lib and /var/log, and may lack disks \
         that were mounted while it ran. Use another path",
        path.display()
    )
}

impl HostFiles {
    /// Call it before entering the mount namespace.
    pub fn open() -> Option<Self> {
        let root = rustix::fs::open("/", OFlags::PATH | OFlags::CLOEXEC, Mode::empty()).ok()?;
        Some(Self { root, working_dir: std::env::current_dir().ok()? })
    }

    fn check(&self, path: &Path) -> Result<()> {
        let complete = Path::new(".").join(path);
        let mut views = complete.ancestors().map(|path| (Found::from(rustix::fs::stat(path)), self.find(path)));
        let is_the_hosts = match views.find(|views| *views != (Found::Nothing, Found::Nothing)) {
            Some((Found::Unknown, _) | (_, Found::Unknown)) | None => true,
            Some((inside, outside)) => inside == outside,
        };
        if is_the_hosts { Ok(()) } else { Err(unseen(path)) }
    }

    fn find(&self, path: &Path) -> Found {
        let flags = OFlags::PATH | OFlags::CLOEXEC;
        let path = self.working_dir.join(path);
        let file = rustix::fs::openat2(&self.root, path, flags, Mode::empty(), ResolveFlags::IN_ROOT);
        file.and_then(rustix::fs::fstat).into()
    }
}

impl From<Result<Stat, Errno>> for Found {
    fn from(result: Result<Stat, Errno>) -> Self {
        match result {
            Ok(stat) => Self::File { device: stat.st_dev, inode: stat.st_ino },
            Err(Errno::NOENT) => Self::Nothing,
            Err(_) => Self::Unknown,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_same_nearest_file_is_the_hosts() {
        let same = HostFiles::open().expect("the root");
        for path in ["/run/absent/file", "absent", ".", "/dev/stdout", "/proc/self/fd/2"] {
            assert!(same.check(Path::new(path)).is_ok(), "{path}");
        }

        let root = rustix::fs::open("/usr", OFlags::PATH, Mode::empty()).expect("another root");
        let other = HostFiles { root, working_dir: "/".into() };
        for path in ["/run/absent/file", "absent", "/share"] {
            assert!(other.check(Path::new(path)).is_err(), "{path}");
        }
    }
}
