//! The early passes over a volume that is in use, and the record of what they have sent.

use std::collections::HashMap;
use std::fs::{File, Metadata};
use std::io::{self, Write};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use super::blocks::{Blocks, Sent};
use super::pack::{Depth, for_each_child};
use super::{COPIES_MAX, Progress, leases, path_of};

/// A file that changed this recently may change again without getting another time.
const TIME_STEP_SECONDS_MAX: i64 = 1;

/// The files that the receiver has a copy of.
pub(super) struct Copies {
    blocks: Blocks,
    /// By device and inode. If an inode is used again, its copy is only a poor base.
    files: HashMap<(u64, u64), FileCopy>,
    count: u64,
}

#[derive(Clone)]
pub(super) struct FileCopy {
    pub number: u64,
    sent: Sent,
    /// The copy is current while the file has this. With `None`, only its content can tell.
    stamp: Option<Stamp>,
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

    /// Writes the copies of an early pass.
    pub fn update(&mut self, root: &File, out: &mut dyn Write, progress: Progress<'_>) -> io::Result<()> {
        let dir = File::open(path_of(root))?;
        let now = coracle_host::info::now_nanos() / 1_000_000_000;
        // Elsewhere, as on tmpfs, every file is compared.
        let is_reliable = coracle_files::disk::has_reliable_ctime(&dir)? && rustix::fs::syncfs(&dir).is_ok();
        let settled_before = if is_reliable { now - TIME_STEP_SECONDS_MAX } else { i64::MIN };

        EarlyPass { copies: self, settled_before, out, progress }.add_dir(root, Depth::ROOT)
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
    /// A file whose ctime is before this second gets another with its next change.
    settled_before: i64,
    out: &'a mut dyn Write,
    progress: Progress<'a>,
}

impl EarlyPass<'_> {
    fn add_dir(&mut self, dir: &File, depth: Depth) -> io::Result<()> {
        for_each_child(dir, depth, &mut |child, _, below| {
            (self.progress)()?;
            match child.metadata()? {
                found if found.is_dir() => self.add_dir(child, below),
                found if found.is_file() && found.len() > 0 => self.add_file(child, &found),
                _ => Ok(()),
            }
        })
    }

    /// A file that is skipped here is sent whole in the last pass.
    fn add_file(&mut self, file: &File, metadata: &Metadata) -> io::Result<()> {
        let copies = &mut *self.copies;
        let copy = copies.find(metadata).unwrap_or(FileCopy { number: copies.count + 1, sent: 0..0, stamp: None });
        if copy.is_current(metadata) || copy.number > COPIES_MAX || copies.blocks.is_full() {
            return Ok(());
        }
        let Some(file) = &leases::try_open(file)? else { return Ok(()) };

        copies.count = copies.count.max(copy.number);
        self.out.write_all(&copy.number.to_le_bytes())?;
        self.out.write_all(&metadata.len().to_le_bytes())?;

        let inode = (metadata.dev(), metadata.ino());
        let stamp = (metadata.ctime() < self.settled_before).then(|| stamp_of(metadata));
        match copies.put_changes(&copy, file, metadata, self.out, self.progress)? {
            Some(sent) => copies.files.insert(inode, FileCopy { sent, stamp, ..copy }),
            None => copies.files.remove(&inode),
        };
        Ok(())
    }
}
