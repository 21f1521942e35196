//! Writes a volume's files. Every entry is new, in a directory that was made here, so nothing is ever followed.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::fs::{File, Permissions};
use std::io::{self, ErrorKind, Read};
use std::num::NonZeroU64;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use rustix::fs::{Advice, AtFlags, CWD, FileType, Mode, Timespec, Timestamps};

use super::draft::{self, Draft, Taken};
use super::{COPIES_MAX, DRAFT, Entry, Kind, Pass, Visitor, path_of, quoted, walk, walk_tree};
use crate::wire::{self, invalid};

/// How many names of extended attributes are reported.
const SKIPPED_MAX: usize = 10;
/// The disk is told to write after so much of one file, so that it works while more arrives.
const WRITEBACK_BYTES: u64 = 512 << 10;

/// Writes one pass to the directory `root`, which is empty before the first, and whose parent only this user may enter.
/// No pass may follow the last. Returns the names of the extended attributes that the file system refused. Nothing is synced.
pub fn unpack(input: &mut dyn Read, root: &Path) -> io::Result<BTreeSet<String>> {
    unpack_stored(input, &mut Draft::new(root.to_owned())).map(|(_, skipped)| skipped)
}

/// Like [`unpack`], and takes drafts too. All passes of a volume need the same `draft`.
pub(crate) fn unpack_pass(input: &mut dyn Read, draft: &mut Draft) -> io::Result<(Pass, BTreeSet<String>)> {
    let first = wire::get(input)?;
    if first != [DRAFT] {
        return unpack_stored(&mut first.as_slice().chain(input), draft);
    }

    draft.begin_pass()?;
    walk_tree(input, &mut Drafter { draft, dirs: Vec::new(), copy: None })?;
    Ok((Pass::Early, BTreeSet::new()))
}

/// Takes the kinds of passes that a backup can have.
fn unpack_stored(input: &mut dyn Read, draft: &mut Draft) -> io::Result<(Pass, BTreeSet<String>)> {
    let links = tempfile::Builder::new().prefix(".links").tempdir_in(draft.root.parent().unwrap_or(&draft.root))?;
    draft.begin_pass()?;

    let skipped = BTreeSet::new();
    let mut unpacker = Unpacker { draft, links: links.path(), copy: None, same: None, open: Vec::new(), skipped };
    let pass = walk(input, &mut unpacker)?;
    let skipped = unpacker.skipped;
    links.close().map(|()| (pass, skipped))
}

struct Drafter<'a> {
    draft: &'a mut Draft,
    /// The numbers of the directories from the root down.
    dirs: Vec<Option<usize>>,
    copy: Option<(File, Entry)>,
}

impl Visitor for Drafter<'_> {
    fn copy(&mut self, _: u64, _: u64) -> io::Result<()> {
        Err(invalid("a draft has a copy without a name"))
    }

    fn entry(&mut self, entry: Entry) -> io::Result<()> {
        match (self.dirs.last().copied(), &entry.kind) {
            (None, _) => self.dirs.push(Some(draft::ROOT)),
            (Some(dir), Kind::Directory) => self.dirs.push(self.draft.add_dir(dir, entry.name)?),
            (Some(dir), &Kind::Copied { size, number: number @ 1..=COPIES_MAX }) => {
                let file = self.draft.open_named(number, dir, &entry)?;
                file.set_len(size)?;
                self.copy = Some((file, entry));
            }
            _ => return Err(invalid(format!("a draft has the invalid entry {}", quoted(&entry.name)))),
        }
        Ok(())
    }

    fn extent(&mut self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.copy.as_ref().map_or(Ok(()), |(file, _)| write_extent(file, offset, bytes))
    }

    fn close(&mut self) -> io::Result<()> {
        let Some((file, entry)) = self.copy.take() else {
            self.dirs.pop();
            return Ok(());
        };

        coracle_host::rootless::require_ids(&[entry.uid], &[entry.gid])?;
        std::os::unix::fs::fchown(&file, Some(entry.uid), Some(entry.gid))?;
        set_mode_and_times(&file, &entry)
    }
}

struct Unpacker<'a> {
    draft: &'a mut Draft,
    /// Has a hard link to each file with several names, named by its number.
    links: &'a Path,
    /// The copy that an early pass is writing.
    copy: Option<File>,
    /// A file that is as a draft has left it, unless an extent follows.
    same: Option<Entry>,
    /// The directories from the root down, and perhaps a file. Their metadata is applied when they are complete.
    open: Vec<Open>,
    skipped: BTreeSet<String>,
}

struct Open {
    file: File,
    path: PathBuf,
    entry: Entry,
    /// Its number, if it is a directory of a draft.
    drafted: Option<usize>,
}

impl Visitor for Unpacker<'_> {
    fn copy(&mut self, number: u64, size: u64) -> io::Result<()> {
        self.copy.insert(self.draft.open_unnamed(number)?).set_len(size)
    }

    fn entry(&mut self, entry: Entry) -> io::Result<()> {
        let Some(dir) = self.open.last().map(|parent| parent.drafted) else {
            self.draft.hide()?;
            let path = self.draft.root.clone();
            self.open.push(Open { file: File::open(&path)?, path, entry, drafted: Some(draft::ROOT) });
            return Ok(());
        };

        self.draft.make_room(dir, &entry)?;
        let path = || self.path_of(&entry);
        match &entry.kind {
            Kind::Directory => {
                let path = path();
                let (file, drafted) = self.draft.take_dir(dir, &entry.name, &path)?;
                self.open.push(Open { file, path, entry, drafted });
                return Ok(());
            }
            Kind::File(size) => {
                let path = path();
                let file = File::options().write(true).create_new(true).mode(0o600).open(&path)?;
                file.set_len(*size)?;
                self.open.push(Open { file, path, entry, drafted: None });
                return Ok(());
            }
            Kind::Copied { number, .. } => {
                match self.draft.take_file(*number, dir, &entry) {
                    Taken::Same => self.same = Some(entry),
                    Taken::InPlace => self.open_copy(None, entry)?,
                    Taken::At(copy) => self.open_copy(Some(&copy), entry)?,
                }
                return Ok(());
            }
            Kind::HardLink => return link(&self.links.join(entry.shared.to_string()), &path()),
            Kind::Device => return Ok(()),
            Kind::Symlink(target) => std::os::unix::fs::symlink(OsStr::from_bytes(target), path())?,
            Kind::Fifo => rustix::fs::mknodat(CWD, path(), FileType::Fifo, Mode::RUSR, 0)?,
            Kind::Whiteout => rustix::fs::mknodat(CWD, path(), FileType::CharacterDevice, Mode::RUSR, 0)?,
        }
        let path = path();
        self.finish(None, &path, &entry)
    }

    fn extent(&mut self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        if let Some(entry) = self.same.take() {
            self.open_copy(None, entry)?;
        }
        let file = self.copy.as_ref().or(self.open.last().map(|open| &open.file));
        file.map_or(Ok(()), |file| write_extent(file, offset, bytes))
    }

    fn close(&mut self) -> io::Result<()> {
        if self.copy.take().is_some() || self.same.take().is_some() {
            return Ok(());
        }

        let Some(Open { file, path, entry, drafted }) = self.open.pop() else { return Ok(()) };
        // Before the directory gets its time.
        if let Some(dir) = drafted {
            self.draft.close_dir(dir)?;
        }
        self.finish(Some(&file), &path, &entry)
    }
}

fn write_extent(file: &File, offset: u64, bytes: &[u8]) -> io::Result<()> {
    file.write_all_at(bytes, offset)?;

    let start = offset - offset % WRITEBACK_BYTES;
    if offset + bytes.len() as u64 >= start + WRITEBACK_BYTES {
        // For dirty pages, this advice starts the writeback and does not wait for it.
        let _ = rustix::fs::fadvise(file, start, NonZeroU64::new(WRITEBACK_BYTES), Advice::DontNeed);
    }
    Ok(())
}

fn times_of(entry: &Entry) -> Timestamps {
    let time = Timespec { tv_sec: entry.modified.0, tv_nsec: entry.modified.1.into() };
    Timestamps { last_access: time, last_modification: time }
}

fn set_mode_and_times(file: &File, entry: &Entry) -> io::Result<()> {
    file.set_permissions(Permissions::from_mode(entry.mode))?;
    Ok(rustix::fs::futimens(file, &times_of(entry))?)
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
    /// Returns the path of an entry in the innermost directory.
    fn path_of(&self, entry: &Entry) -> PathBuf {
        let dir = self.open.last().map_or_else(|| self.draft.root.clone(), |parent| path_of(&parent.file));
        dir.join(OsStr::from_bytes(&entry.name))
    }

    /// Opens the copy that is the base of `entry`, and moves it there if it is `elsewhere`.
    fn open_copy(&mut self, elsewhere: Option<&Path>, entry: Entry) -> io::Result<()> {
        let path = self.path_of(&entry);
        let file = draft::reopen(elsewhere.unwrap_or(&path))?;
        // Even a truncation to the same size goes through the journal.
        if let Some(size) = entry.kind.size()
            && file.metadata()?.len() != size
        {
            file.set_len(size)?;
        }

        if let Some(copy) = elsewhere {
            std::fs::rename(copy, &path)?;
        }
        self.open.push(Open { file, path, entry, drafted: None });
        Ok(())
    }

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
                Err(_) if self.skipped.len() < SKIPPED_MAX => _ = self.skipped.insert(quoted(name)),
                _ => {}
            }
        }

        if let Some(file) = file {
            return set_mode_and_times(file, entry);
        }

        if !matches!(entry.kind, Kind::Symlink(_)) {
            std::fs::set_permissions(path, Permissions::from_mode(entry.mode))?;
        }
        Ok(rustix::fs::utimensat(CWD, path, &times_of(entry), AtFlags::SYMLINK_NOFOLLOW)?)
    }
}
