//! The copy of a client's files on this machine.
//!
//! An index lists what the copy has. It is absent while the copy changes, and counts only until the machine restarts. So
//! nothing needs a sync, and a copy that was interrupted in any way is discarded.

use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use coracle_host::fs::remove_all;
use coracle_image::Kind;
use prost::Message;
use rustix::fs::{AtFlags, CWD, FileType, Mode, Timespec, Timestamps};

use super::listing::by_path;
use crate::messages::session::Stat;

const INDEX_FILE: &str = "index-1";
const NANOS_PER_SECOND: i64 = 1_000_000_000;
/// Clients tell only the last name of a context's path, so two contexts may share a copy. If they are small, one command can
/// write both within a tick of the clock, and then their lists are equal. So such files are always sent.
pub(super) const SMALL_CONTEXT_ENTRIES_MAX: usize = 256;
const SMALL_FILE_BYTES_MAX: i64 = 64 << 10;

#[derive(Clone, PartialEq, Message)]
struct Index {
    #[prost(message, repeated, tag = "1")]
    entries: Vec<Stat>,
    /// Last, so that a truncated index has none.
    #[prost(string, tag = "2")]
    boot_id: String,
}

pub(super) struct Mirror {
    pub files: PathBuf,
}

impl Mirror {
    /// Makes the copy in `dir` have no other files than those of `wanted`. Also returns the positions of those that it lacks.
    pub fn prepare(dir: &Path, wanted: &[Stat]) -> Result<(Self, Vec<usize>)> {
        let files = dir.join("files");
        let index = fs::read(dir.join(INDEX_FILE)).ok().and_then(|bytes| Index::decode(bytes.as_slice()).ok());
        let known = index.filter(|it| it.boot_id == coracle_host::info::boot_id()).unwrap_or_default().entries;
        if known.is_empty() || !files.is_dir() {
            remove_all(dir)?;
            fs::DirBuilder::new().mode(0o700).create(dir).and_then(|()| fs::create_dir(&files))?;
            return Ok((Self { files }, (0..wanted.len()).collect()));
        }
        fs::remove_file(dir.join(INDEX_FILE))?;

        let mut new = by_path(wanted);
        if wanted.len() <= SMALL_CONTEXT_ENTRIES_MAX {
            new.retain(|_, stat| stat.kind() != Kind::File || stat.size > SMALL_FILE_BYTES_MAX);
        }
        for old in
            known.iter().rev().filter(|old| !new.get(old.path.as_slice()).is_some_and(|new| is_current(old, new)))
        {
            remove_all(&files.join(old.name()))?;
        }
        // The disk decides, because a prune may have been killed halfway.
        let missing =
            (0..wanted.len()).filter(|at| files.join(wanted[*at].name()).symlink_metadata().is_err()).collect();
        Ok((Self { files }, missing))
    }

    /// Creates an entry, and returns it if it is a file that needs content.
    pub fn create(&self, stat: &Stat) -> io::Result<Option<File>> {
        let path = self.files.join(stat.name());
        let special =
            |kind| rustix::fs::mknodat(CWD, &path, kind, Mode::RUSR, rustix::fs::makedev(stat.major, stat.minor));
        match stat.kind() {
            Kind::File => return Ok(Some(File::create_new(&path)?).filter(|_| stat.size > 0)),
            Kind::Directory => fs::create_dir(&path)?,
            Kind::Symlink => std::os::unix::fs::symlink(stat.target(), &path)?,
            Kind::HardLink => fs::hard_link(self.files.join(stat.target()), &path)?,
            Kind::Fifo => special(FileType::Fifo)?,
            Kind::CharDevice => special(FileType::CharacterDevice)?,
            Kind::BlockDevice => special(FileType::BlockDevice)?,
        }
        Ok(None)
    }

    /// Gives the `created` entries and all directories their metadata, and writes the index. Returns the files' directory.
    pub fn commit(self, entries: Vec<Stat>, created: &[usize]) -> Result<PathBuf> {
        for (at, stat) in entries.iter().enumerate() {
            if stat.kind() == Kind::Directory || created.binary_search(&at).is_ok() {
                set_metadata(&self.files.join(stat.name()), stat)
                    .with_context(|| format!("store {:?}", stat.name()))?;
            }
        }

        let index = Index { entries, boot_id: coracle_host::info::boot_id() };
        fs::write(self.files.with_file_name(INDEX_FILE), index.encode_to_vec()).context("store the context")?;
        Ok(self.files)
    }
}

fn is_current(old: &Stat, new: &Stat) -> bool {
    match new.kind() {
        Kind::Directory => old.kind() == Kind::Directory && old.xattrs == new.xattrs,
        // Its file may be replaced.
        Kind::HardLink => false,
        // Archives and package managers set whole seconds, often the same for every version of a file.
        _ => old == new && new.modified_nanos % NANOS_PER_SECOND != 0,
    }
}

fn set_metadata(path: &Path, stat: &Stat) -> io::Result<()> {
    if stat.kind() != Kind::Symlink {
        fs::set_permissions(path, Permissions::from_mode(stat.permissions()))?;
        // The others, such as SELinux's labels, describe the client's machine.
        for (name, value) in
            stat.xattrs.iter().filter(|(name, _)| name.starts_with("user.") || *name == "security.capability")
        {
            xattr::set(path, name, value)?;
        }
    }

    let nanos = stat.modified_nanos;
    let time = Timespec { tv_sec: nanos.div_euclid(NANOS_PER_SECOND), tv_nsec: nanos.rem_euclid(NANOS_PER_SECOND) };
    let times = Timestamps { last_access: time, last_modification: time };
    Ok(rustix::fs::utimensat(CWD, path, &times, AtFlags::SYMLINK_NOFOLLOW)?)
}
