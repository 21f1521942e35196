//! Named locks that the threads and processes of one store share.
//!
//! Each name is one byte of the empty file `lock`, locked per open file description. Such a lock needs no disk space
//! and ends with its process, so there is nothing to clean up after a crash.

use std::fs::File;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use aws_lc_rs::digest::{SHA256, digest};
use coracle_host::{Context, Result};
use nix::errno::Errno;
use nix::fcntl::{FcntlArg, fcntl};
use nix::libc;

/// What a lock protects.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Key<'a> {
    /// The index and the leases.
    Index,
    /// Shared by imports whose content is not known in advance; exclusive during garbage collection.
    Collection,
    /// A blob or a layer directory, by file name. Shared by its users; exclusive while it is removed.
    Content(&'a str),
    /// The download of a layer.
    Download(&'a str),
    /// The temporary files of one open store. Shared while it is open.
    Temporary(&'a str),
    /// A directory of `RUN --mount=type=cache`.
    CacheMount(&'a str),
}

impl Key<'_> {
    fn offset(self) -> i64 {
        let (kind, name) = match self {
            Self::Index => ("index", ""),
            Self::Collection => ("collection", ""),
            Self::Content(name) => ("content", name),
            Self::Download(name) => ("download", name),
            Self::Temporary(name) => ("temporary", name),
            Self::CacheMount(name) => ("cache-mount", name),
        };
        let hash = digest(&SHA256, format!("{kind}/{name}").as_bytes());
        hash.as_ref().iter().take(7).fold(0, |offset, byte| offset << 8 | i64::from(*byte))
    }
}

/// A set of locks, all released when it is dropped.
#[derive(Debug)]
pub(crate) struct Locks(File);

impl Locks {
    /// Returns an empty set for the store in `dir`.
    pub fn new(dir: &Path) -> Result<Self> {
        let path = dir.join("lock");
        let file = File::options().read(true).write(true).create(true).truncate(false).mode(0o600).open(&path);
        file.map(Self).context(|| format!("open {}", path.display()))
    }

    /// Waits for a shared lock.
    pub fn share(&self, key: Key<'_>) -> Result<()> {
        self.wait(&range(libc::F_RDLCK, key.offset(), 1))
    }

    /// Waits for an exclusive lock.
    pub fn lock(&self, key: Key<'_>) -> Result<()> {
        self.wait(&range(libc::F_WRLCK, key.offset(), 1))
    }

    /// Takes an exclusive lock, or returns `false` if the key is in use.
    pub fn try_lock(&self, key: Key<'_>) -> Result<bool> {
        match fcntl(&self.0, FcntlArg::F_OFD_SETLK(&range(libc::F_WRLCK, key.offset(), 1))) {
            Err(Errno::EAGAIN | Errno::EACCES) => Ok(false),
            result => result.map(|_| true).context(|| "lock the image store".into()),
        }
    }

    fn wait(&self, range: &libc::flock) -> Result<()> {
        loop {
            match fcntl(&self.0, FcntlArg::F_OFD_SETLKW(range)) {
                Err(Errno::EINTR) => {}
                result => return result.map(drop).context(|| "lock the image store".into()),
            }
        }
    }
}

impl Drop for Locks {
    fn drop(&mut self) {
        // Closing is not enough while a forked child has a copy of the descriptor.
        fcntl(&self.0, FcntlArg::F_OFD_SETLK(&range(libc::F_UNLCK, 0, 0))).ok();
    }
}

fn range(kind: libc::c_int, start: i64, length: i64) -> libc::flock {
    let l_type = kind as libc::c_short;
    let l_whence = libc::SEEK_SET as libc::c_short;
    libc::flock { l_type, l_whence, l_start: start, l_len: length, l_pid: 0 }
}
