//! The early passes over a volume that is in use, and the record of what they have sent.

use std::collections::HashMap;
use std::fs::{File, Metadata};
use std::io::{self, Write};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use rustix::fs::Statx;
use xattr::FileExt as _;

use super::blocks::{Blocks, Sent};
use super::children::{self, Child, Depth};
use super::pack::SELINUX_LABEL;
use super::{COPIES_MAX, END, Entry, Kind, Progress, leases, path_of};

/// A file that changed this recently may change again without getting another time.
const TIME_STEP_SECONDS_MAX: i64 = 1;

/// How an early pass introduces each copy.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Form {
    Numbered,
    Draft,
}

/// The files that the receiver has a copy of.
pub(super) struct Copies {
    blocks: Blocks,
    /// By device and inode. If an inode is used again, its copy is only a poor base.
    files: HashMap<(u64, u64), FileCopy>,
    count: u64,
}

#[derive(Clone, Default)]
pub(super) struct FileCopy {
    pub number: u64,
    sent: Sent,
    /// The copy is current while the file has this. With `None`, only its content can tell.
    stamp: Option<Stamp>,
    /// Whether it had no extended attributes. Setting one changes the stamp.
    is_bare: bool,
}

/// The ctime, which no program can set, and the size.
type Stamp = (i64, i64, u64);

fn stamp_of(metadata: &Metadata) -> Stamp {
    (metadata.ctime(), metadata.ctime_nsec(), metadata.len())
}

impl FileCopy {
    pub fn is_current(&self, metadata: &Metadata) -> bool {
        self.stamp == Some(stamp_of(metadata))
    }
}

impl Copies {
    pub fn new(scratch_dir: &Path) -> io::Result<Self> {
        Ok(Self { blocks: Blocks::new(scratch_dir)?, files: HashMap::new(), count: 0 })
    }

    pub fn find(&self, metadata: &Metadata) -> Option<FileCopy> {
        self.files.get(&(metadata.dev(), metadata.ino())).cloned()
    }

    /// Returns the number of a current copy and all metadata of its file, if that is known without opening the file.
    pub fn find_unchanged(&self, dir: &File, child: &Child) -> Option<(u64, Statx)> {
        let stat = child.stat_plain_file(dir)?;
        let copy = self.files.get(&(rustix::fs::makedev(stat.stx_dev_major, stat.stx_dev_minor), stat.stx_ino))?;
        let stamp = (stat.stx_ctime.tv_sec, i64::from(stat.stx_ctime.tv_nsec), stat.stx_size);
        (copy.is_bare && copy.stamp == Some(stamp)).then_some((copy.number, stat))
    }

    /// Writes the copies of an early pass.
    pub fn update(&mut self, root: &File, form: Form, out: &mut dyn Write, progress: Progress<'_>) -> io::Result<()> {
        let dir = File::open(path_of(root))?;
        let now = coracle_host::info::now_nanos() / 1_000_000_000;
        // Elsewhere, as on tmpfs, every file is compared.
        let is_reliable = coracle_files::disk::has_reliable_ctime(&dir)? && rustix::fs::syncfs(&dir).is_ok();
        let settled_before = if is_reliable { now - TIME_STEP_SECONDS_MAX } else { i64::MIN };

        let is_first = self.count == 0;
        EarlyPass { copies: self, form, is_first, settled_before, out, progress }.add_dir(root, Vec::new(), Depth::ROOT)
    }

    /// Writes the extents in which a file differs from its copy. Returns what has then been sent, if that is known.
    pub fn put_changes(
        &mut self,
        copy: &FileCopy,
        file: &File,
        metadata: &Metadata,
        out: &mut dyn Write,
        progress: Progress<'_>,
    ) -> io::Result<Option<Sent>> {
        self.blocks.put_changes(file, metadata.len(), copy.sent.clone(), out, progress)
    }
}

struct EarlyPass<'a> {
    copies: &'a mut Copies,
    form: Form,
    is_first: bool,
    /// A file whose ctime is before this second gets another with its next change.
    settled_before: i64,
    out: &'a mut dyn Write,
    progress: Progress<'a>,
}

impl EarlyPass<'_> {
    fn add_dir(&mut self, dir: &File, name: Vec<u8>, depth: Depth) -> io::Result<()> {
        let is_draft = self.form == Form::Draft;
        let (children, below) = children::list(dir, depth)?;
        if is_draft {
            Entry { name, ..Entry::default() }.put(self.out)?;
        }

        for child in children {
            (self.progress)()?;
            if !self.is_first && self.copies.find_unchanged(dir, &child).is_some() {
                continue;
            }

            let Some(file) = child.open(dir)? else { continue };
            match file.metadata()? {
                found if found.is_dir() => self.add_dir(&file, child.name, below)?,
                found if found.is_file() && (found.len() > 0 || self.takes_empty_files()) => {
                    self.add_file(&file, child.name, &found)?
                }
                _ => {}
            }
        }
        if is_draft { self.out.write_all(&[END]) } else { Ok(()) }
    }

    /// Only a draft saves work on them, and they must leave most numbers to files with content.
    fn takes_empty_files(&self) -> bool {
        self.form == Form::Draft && self.copies.count < COPIES_MAX / 4
    }

    /// A file that is skipped here is sent whole in the last pass.
    fn add_file(&mut self, file: &File, name: Vec<u8>, metadata: &Metadata) -> io::Result<()> {
        let copies = &mut *self.copies;
        let copy = copies.find(metadata).unwrap_or(FileCopy { number: copies.count + 1, ..FileCopy::default() });
        if copy.is_current(metadata) || copy.number > COPIES_MAX || copies.blocks.is_full() {
            return Ok(());
        }
        let Some(file) = &leases::try_open(file)? else { return Ok(()) };

        copies.count = copies.count.max(copy.number);
        if self.form == Form::Draft {
            Entry::new(name, Kind::Copied { size: metadata.len(), number: copy.number }, metadata).put(self.out)?;
        } else {
            self.out.write_all(&copy.number.to_le_bytes())?;
            self.out.write_all(&metadata.len().to_le_bytes())?;
        }

        let is_bare = file.list_xattr().is_ok_and(|mut names| names.all(|name| name == SELINUX_LABEL));
        let inode = (metadata.dev(), metadata.ino());
        let stamp = (metadata.ctime() < self.settled_before).then(|| stamp_of(metadata));
        match copies.put_changes(&copy, file, metadata, self.out, self.progress)? {
            Some(sent) => copies.files.insert(inode, FileCopy { sent, stamp, is_bare, ..copy }),
            None => copies.files.remove(&inode),
        };
        Ok(())
    }
}
