//! Lists a directory whose entries belong to a tenant and may change meanwhile.

use std::fs::File;
use std::io;
use std::os::unix::ffi::OsStringExt as _;
use std::os::unix::fs::DirEntryExt as _;

use rustix::fs::{AtFlags, FileType, Mode, OFlags, ResolveFlags, Statx, StatxFlags};
use rustix::io::Errno;

use super::{DEPTH_MAX, Entry, Kind, path_of, too_deep};
use crate::wire::invalid;

/// Limit of the memory for the names in a directory and in all directories above it.
const LISTED_BYTES_MAX: usize = 768 << 20;

/// What the directories above an entry take.
#[derive(Clone, Copy)]
pub(super) struct Depth {
    level: usize,
    listed_bytes: usize,
}

impl Depth {
    pub const ROOT: Self = Self { level: 1, listed_bytes: 0 };
}

/// An entry of a directory.
pub(super) struct Child {
    pub name: Vec<u8>,
    /// 0 unless it was listed as a regular file.
    inode: u64,
}

impl Child {
    /// Opens it as a path, without following a symlink. Returns `None` if it is gone or a mount.
    pub fn open(&self, dir: &File) -> io::Result<Option<File>> {
        let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let resolve = ResolveFlags::BENEATH | ResolveFlags::NO_XDEV;
        match rustix::fs::openat2(dir, self.name.as_slice(), flags, Mode::empty(), resolve) {
            Err(Errno::NOENT | Errno::XDEV) => Ok(None),
            child => Ok(Some(child?.into())),
        }
    }

    /// Describes a regular file that has one name, in one system call. With `None`, only [`Self::open`] can tell.
    pub fn stat_plain_file(&self, dir: &File) -> Option<Statx> {
        if self.inode == 0 {
            return None;
        }

        let flags = AtFlags::SYMLINK_NOFOLLOW | AtFlags::NO_AUTOMOUNT;
        let stat = rustix::fs::statx(dir, self.name.as_slice(), flags, StatxFlags::BASIC_STATS).ok()?;
        let is_file = FileType::from_raw_mode(stat.stx_mode.into()) == FileType::RegularFile;
        // Another inode has replaced it, or is mounted on it.
        (is_file && stat.stx_ino == self.inode && stat.stx_nlink == 1).then_some(stat)
    }

    /// Returns its entry, without extended attributes.
    pub fn into_entry(self, kind: Kind, stat: &Statx) -> Entry {
        Entry {
            name: self.name,
            kind,
            mode: u32::from(stat.stx_mode) & 0o7777,
            uid: stat.stx_uid,
            gid: stat.stx_gid,
            modified: (stat.stx_mtime.tv_sec, stat.stx_mtime.tv_nsec),
            ..Entry::default()
        }
    }
}

/// Returns the entries of a directory at `depth` in the order of their names, and their own depth.
pub(super) fn list(dir: &File, depth: Depth) -> io::Result<(Vec<Child>, Depth)> {
    if depth.level > DEPTH_MAX {
        return Err(too_deep());
    }

    let mut below = Depth { level: depth.level + 1, ..depth };
    let mut children = Vec::new();
    for entry in std::fs::read_dir(path_of(dir))? {
        let entry = entry?;
        let name = entry.file_name().into_vec();
        below.listed_bytes += size_of::<Child>() + name.len();
        if below.listed_bytes > LISTED_BYTES_MAX {
            return Err(invalid(format!("the names in a directory take more than {} MiB", LISTED_BYTES_MAX >> 20)));
        }

        let inode = if entry.file_type().is_ok_and(|kind| kind.is_file()) { entry.ino() } else { 0 };
        children.push(Child { name, inode });
    }

    children.sort_unstable_by(|one, other| one.name.cmp(&other.name));
    children.dedup_by(|one, other| one.name == other.name);
    Ok((children, below))
}
