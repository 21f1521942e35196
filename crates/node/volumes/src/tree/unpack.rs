//! Writes a volume's files. Every entry is new, in a directory that was made here, so nothing is ever followed.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::fs::{File, Permissions};
use std::io::{self, ErrorKind, Read};
use std::num::NonZeroU64;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{DirBuilderExt as _, FileExt as _, OpenOptionsExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use rustix::fs::{Advice, AtFlags, CWD, FileType, Mode, Timespec, Timestamps};

use super::{Entry, Kind, Pass, Visitor, path_of, walk};

/// How many names of extended attributes are reported.
const SKIPPED_MAX: usize = 10;
/// Holds the copies of early passes. It is inside the volume, because a file cannot be moved into another project quota.
const COPIES_DIR: &str = ".copies";
/// The disk is told to write after so much of one file, so that it works while more arrives.
const WRITEBACK_BYTES: u64 = 512 << 10;

/// Writes one pass to the directory `root`, which is empty before the first, and whose parent only this user may enter.
/// No pass may follow the last. Returns the names of the extended attributes that the file system refused. Nothing is synced.
pub fn unpack(input: &mut dyn Read, root: &Path) -> io::Result<BTreeSet<String>> {
    unpack_pass(input, root).map(|(_, skipped)| skipped)
}

pub(crate) fn unpack_pass(input: &mut dyn Read, root: &Path) -> io::Result<(Pass, BTreeSet<String>)> {
    let links = tempfile::Builder::new().prefix(".links").tempdir_in(root.parent().unwrap_or(root))?;
    let copies = root.join(COPIES_DIR);
    std::fs::create_dir_all(&copies)?;

    let skipped = BTreeSet::new();
    let mut unpacker = Unpacker { root, links: links.path(), copies, copy: None, open: Vec::new(), skipped };
    let pass = walk(input, &mut unpacker)?;
    let skipped = unpacker.skipped;
    links.close().map(|()| (pass, skipped))
}

struct Unpacker<'a> {
    root: &'a Path,
    /// Has a hard link to each file with several names, named by its number.
    links: &'a Path,
    copies: PathBuf,
    /// The copy that an early pass is writing.
    copy: Option<File>,
    /// The directories from the root down, and perhaps a file. Their metadata is applied when they are complete.
    open: Vec<(File, PathBuf, Entry)>,
    skipped: BTreeSet<String>,
}

impl Visitor for Unpacker<'_> {
    fn copy(&mut self, number: u64, size: u64) -> io::Result<()> {
        let path = self.copies.join(number.to_string());
        let file = File::options().write(true).create(true).truncate(false).mode(0o600).open(path)?;
        self.copy.insert(file).set_len(size)
    }

    fn entry(&mut self, entry: Entry) -> io::Result<()> {
        let Some((parent, ..)) = self.open.last() else {
            // The volume may have a file of any name that can be guessed.
            let hidden = self.root.join(format!(".{}", uuid::Uuid::new_v4()));
            std::fs::rename(&self.copies, &hidden)?;
            self.copies = hidden;

            self.open.push((File::open(self.root)?, self.root.to_owned(), entry));
            return Ok(());
        };
        let path = path_of(parent).join(OsStr::from_bytes(&entry.name));
        match &entry.kind {
            Kind::Directory => {
                std::fs::DirBuilder::new().mode(0o700).create(&path)?;
                self.open.push((File::open(&path)?, path, entry));
                return Ok(());
            }
            Kind::File(size) => {
                let file = File::options().write(true).create_new(true).mode(0o600).open(&path)?;
                file.set_len(*size)?;
                self.open.push((file, path, entry));
                return Ok(());
            }
            Kind::Copied { size, number } => {
                let copy = self.copies.join(number.to_string());
                let file = File::options().write(true).open(&copy)?;
                // Even a truncation to the same size goes through the journal.
                if file.metadata()?.len() != *size {
                    file.set_len(*size)?;
                }
                std::fs::rename(&copy, &path)?;
                self.open.push((file, path, entry));
                return Ok(());
            }
            Kind::HardLink => return link(&self.links.join(entry.shared.to_string()), &path),
            Kind::Device => return Ok(()),
            Kind::Symlink(target) => std::os::unix::fs::symlink(OsStr::from_bytes(target), &path)?,
            Kind::Fifo => rustix::fs::mknodat(CWD, &path, FileType::Fifo, Mode::RUSR, 0)?,
            Kind::Whiteout => rustix::fs::mknodat(CWD, &path, FileType::CharacterDevice, Mode::RUSR, 0)?,
        }
        self.finish(None, &path, &entry)
    }

    fn extent(&mut self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let file = self.copy.as_ref().or(self.open.last().map(|(file, ..)| file));
        let Some(file) = file else { return Ok(()) };
        file.write_all_at(bytes, offset)?;

        let start = offset - offset % WRITEBACK_BYTES;
        if offset + bytes.len() as u64 >= start + WRITEBACK_BYTES {
            // For dirty pages, this advice starts the writeback and does not wait for it.
            let _ = rustix::fs::fadvise(file, start, NonZeroU64::new(WRITEBACK_BYTES), Advice::DontNeed);
        }
        Ok(())
    }

    fn close(&mut self) -> io::Result<()> {
        self.copy = None;
        // Before the root gets its time. What is left was deleted after it was copied.
        if self.open.len() == 1 {
            std::fs::remove_dir_all(&self.copies)?;
        }
        self.open.pop().map_or(Ok(()), |(file, path, entry)| self.finish(Some(&file), &path, &entry))
    }
}

/// Gives a file a further name. `spare` counts toward the file system's limit, so at the limit it becomes that name.
fn link(spare: &Path, path: &Path) -> io::Result<()> {
    match std::fs::hard_link(spare, path) {
        Err(error) if error.kind() == ErrorKind::TooManyLinks => std::fs::rename(spare, path),
        Err(error) if error.kind() == ErrorKind::NotFound => {
            Err(io::Error::new(ErrorKind::TooManyLinks, "a file has more hard links than this file system allows"))
        }
        linked => linked,
    }
}

impl Unpacker<'_> {
    /// The owner comes first, because changing it clears the set-ID bits and the capabilities. With an open `file`, the
    /// kernel need not resolve `path` for each step.
    fn finish(&mut self, file: Option<&File>, path: &Path, entry: &Entry) -> io::Result<()> {
        if entry.shared > 0 {
            std::fs::hard_link(path, self.links.join(entry.shared.to_string()))?;
        }
        coracle_host::rootless::require_ids(&[entry.uid], &[entry.gid])?;
        match file {
            Some(file) => std::os::unix::fs::fchown(file, Some(entry.uid), Some(entry.gid))?,
            None => std::os::unix::fs::lchown(path, Some(entry.uid), Some(entry.gid))?,
        }
        for (name, value) in &entry.xattrs {
            match xattr::set(path, OsStr::from_bytes(name), value) {
                Err(error) if error.kind() == ErrorKind::QuotaExceeded => return Err(error),
                Err(_) if self.skipped.len() < SKIPPED_MAX => _ = self.skipped.insert(super::quoted(name)),
                _ => {}
            }
        }

        let permissions = Permissions::from_mode(entry.mode);
        let time = Timespec { tv_sec: entry.modified.0, tv_nsec: entry.modified.1.into() };
        let times = Timestamps { last_access: time, last_modification: time };
        if let Some(file) = file {
            file.set_permissions(permissions)?;
            return Ok(rustix::fs::futimens(file, &times)?);
        }

        if !matches!(entry.kind, Kind::Symlink(_)) {
            std::fs::set_permissions(path, permissions)?;
        }
        Ok(rustix::fs::utimensat(CWD, path, &times, AtFlags::SYMLINK_NOFOLLOW)?)
    }
}
