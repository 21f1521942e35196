//! Tells a removal that a volume is being read, and a reader that its volume was removed.
//!
//! Each side locks one byte of the volume's parent directory, at an offset that follows from the volume's name. Such a lock
//! is seen by other processes, ends with its own, and needs no space. The volume's own directory would not do, because
//! its pods can lock that too.

use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use aws_lc_rs::digest::{SHA256, digest};
use nix::fcntl::{FcntlArg, fcntl};
use nix::libc;
use rustix::fs::{Mode, OFlags};

use crate::wire;

const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// An open volume, for which a removal waits.
pub(crate) struct Reader {
    /// Opened only as a path.
    pub root: File,
    path: PathBuf,
    locks: Locks,
}

impl Reader {
    /// Fails for a symlink.
    pub fn open(path: &Path) -> io::Result<Self> {
        let locks = Locks::of(path)?;
        locks.take(Role::Reading)?;

        let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC | OFlags::DIRECTORY;
        let reader = Self { root: rustix::fs::open(path, flags, Mode::empty())?.into(), path: path.to_owned(), locks };
        reader.check().map(|()| reader)
    }

    /// Fails if a removal has begun, so that files may be missing from what was read.
    pub fn check(&self) -> io::Result<()> {
        let own = self.root.metadata()?;
        let is_whole = !self.locks.is_taken(Role::Deleting)?
            && self.path.symlink_metadata().is_ok_and(|found| (found.dev(), found.ino()) == (own.dev(), own.ino()));
        if is_whole { Ok(()) } else { Err(io::Error::new(ErrorKind::NotFound, "it was deleted meanwhile")) }
    }
}

/// Fails with `WouldBlock` if the files at `path` still have a reader after `time_max`.
pub(crate) fn wait_for_readers(path: &Path, time_max: Duration) -> io::Result<()> {
    let locks = match Locks::of(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        locks => locks?,
    };

    let began = Instant::now();
    while locks.is_taken(Role::Reading)? {
        if began.elapsed() >= time_max {
            return Err(io::Error::new(ErrorKind::WouldBlock, "a backup, a clone or a move is still reading it"));
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    Ok(())
}

/// Makes the readers of `path` fail for as long as the result is open.
pub(crate) fn exclude_readers(path: &Path) -> io::Result<File> {
    let locks = Locks::of(path)?;
    locks.take(Role::Deleting).map(|()| locks.parent)
}

#[derive(Clone, Copy)]
enum Role {
    Reading,
    Deleting,
}

struct Locks {
    parent: File,
    offset: i64,
}

impl Locks {
    fn of(path: &Path) -> io::Result<Self> {
        let hash = digest(&SHA256, path.file_name().unwrap_or_default().as_encoded_bytes());
        let offset = (wire::get_u64(&mut hash.as_ref())? >> 2).cast_signed();
        Ok(Self { parent: File::open(path.with_file_name("."))?, offset })
    }

    fn take(&self, role: Role) -> io::Result<()> {
        Ok(fcntl(&self.parent, FcntlArg::F_OFD_SETLK(&self.range(role, libc::F_RDLCK))).map(drop)?)
    }

    fn is_taken(&self, role: Role) -> io::Result<bool> {
        let mut range = self.range(role, libc::F_WRLCK);
        fcntl(&self.parent, FcntlArg::F_OFD_GETLK(&mut range))?;
        Ok(i32::from(range.l_type) != libc::F_UNLCK)
    }

    fn range(&self, role: Role, kind: i32) -> libc::flock {
        let l_start = self.offset + role as i64;
        libc::flock { l_type: kind as i16, l_whence: libc::SEEK_SET as i16, l_start, l_len: 1, l_pid: 0 }
    }
}
