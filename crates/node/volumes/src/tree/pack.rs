//! Reads a volume, whose files belong to a tenant and may change meanwhile.
//!
//! Each entry is opened once, relative to its directory, without following a symlink or entering a mount, and only as a
//! path. All else goes through that descriptor, so a device or a FIFO is never opened. A file that has not changed
//! since an early pass is not opened at all.

use std::collections::{HashMap, HashSet};
use std::fs::{File, Metadata};
use std::io::{self, ErrorKind, Write};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{FileExt as _, FileTypeExt as _, MetadataExt as _};
use std::path::Path;
use std::time::Duration;

use super::blocks::next_data;
use super::children::{self, Depth};
use super::early::{Copies, Form};
use super::{DRAFT, EARLY_PASS, END, Entry, Kind, Progress, leases, path_of, put_extent};
use crate::readers::Reader;
use crate::wire::{self, BUFFER_BYTES, invalid};

/// Limit of the files with several names, which are held in memory.
const NAMES_MAX: usize = 10_000_000;
/// It belongs to the host and to the last pod. The next one sets its own.
pub(super) const SELINUX_LABEL: &str = "security.selinux";

/// Writes the directory `root`. Sockets and the mounts in it are left out.
pub fn pack(root: &Path, out: &mut dyn Write) -> io::Result<()> {
    Source { reader: Reader::open(root)?, copies: None, lease_wait: leases::WAIT_MAX }.last_pass(out, &|| Ok(()))
}

/// A volume that is read in several passes.
pub(crate) struct Source {
    reader: Reader,
    /// `None` if nothing can be recorded, as on a disk that has become read-only. Then the last pass has everything.
    copies: Option<Copies>,
    /// How much longer it may wait for leases on its files.
    lease_wait: Duration,
}

impl Source {
    /// Digests are kept in a file without a name in `scratch_dir`.
    pub fn open(root: &Path, scratch_dir: &Path) -> io::Result<Self> {
        Ok(Self { reader: Reader::open(root)?, copies: Copies::new(scratch_dir).ok(), lease_wait: leases::WAIT_MAX })
    }

    /// Shortens the time for which the last passes wait for leases on files.
    pub fn limit_lease_wait(&mut self, time_max: Duration) {
        self.lease_wait = self.lease_wait.min(time_max);
    }

    /// Writes the contents that the passes before have not. The volume may be in use.
    pub fn early_pass(&mut self, out: &mut dyn Write, progress: Progress<'_>) -> io::Result<()> {
        out.write_all(&[EARLY_PASS])?;
        if let Some(copies) = &mut self.copies {
            copies.update(&self.reader.root, Form::Numbered, out, progress)?;
        }
        out.write_all(&0_u64.to_le_bytes())
    }

    /// Like [`Self::early_pass`], with the names and metadata of the files.
    pub fn draft(&mut self, out: &mut dyn Write, progress: Progress<'_>) -> io::Result<()> {
        let Some(copies) = &mut self.copies else { return self.early_pass(out, progress) };
        out.write_all(&[DRAFT])?;
        copies.update(&self.reader.root, Form::Draft, out, progress)
    }

    /// Writes all names and metadata, and the contents that no early pass has. It can be discarded and repeated.
    pub fn last_pass(&mut self, out: &mut dyn Write, progress: Progress<'_>) -> io::Result<()> {
        let copies = self.copies.as_mut();
        let buffer = vec![0; BUFFER_BYTES];
        let mut packer = Packer {
            out,
            progress,
            copies,
            taken: HashSet::new(),
            shared: HashMap::new(),
            buffer,
            lease_wait: &mut self.lease_wait,
        };
        packer.add(&self.reader.root, Vec::new(), Depth::ROOT)?;
        self.reader.check()
    }
}

struct Packer<'a> {
    out: &'a mut dyn Write,
    progress: Progress<'a>,
    copies: Option<&'a mut Copies>,
    /// The copies that are the base of a file. One that the host renames meanwhile can be seen twice.
    taken: HashSet<u64>,
    /// The numbers of the files with several names, by device and inode.
    shared: HashMap<(u64, u64), u64>,
    buffer: Vec<u8>,
    lease_wait: &'a mut Duration,
}

impl Packer<'_> {
    fn add(&mut self, file: &File, name: Vec<u8>, depth: Depth) -> io::Result<()> {
        (self.progress)()?;
        let metadata = file.metadata()?;
        let Some(mut kind) = kind_of(file, &metadata)? else { return Ok(()) };
        let mut shared = 0;
        if metadata.nlink() > 1 && !matches!(kind, Kind::Directory | Kind::Device) {
            let next = self.shared.len() as u64 + 1;
            shared = *self.shared.entry((metadata.dev(), metadata.ino())).or_insert(next);
            kind = if shared == next { kind } else { Kind::HardLink };
        }
        if self.shared.len() > NAMES_MAX {
            return Err(invalid(format!("it has more than {NAMES_MAX} files with hard links")));
        }

        let copy = self.copies.as_ref().and_then(|copies| copies.find(&metadata));
        let copy = copy.filter(|copy| matches!(kind, Kind::File(_)) && self.taken.insert(copy.number));
        if let Some(copy) = &copy {
            kind = Kind::Copied { size: metadata.len(), number: copy.number };
        }

        let entry = Entry { shared, xattrs: xattrs_of(&path_of(file))?, ..Entry::new(name, kind, &metadata) };
        entry.put(self.out)?;

        if let (Some(copy), Some(copies)) = (&copy, &mut self.copies) {
            if copy.is_current(&metadata) {
                return wire::put_bytes(self.out, &[]);
            }
            let file = leases::open(file, self.lease_wait, self.progress)?;
            return copies.put_changes(copy, &file, &metadata, self.out, self.progress).map(drop);
        }
        match entry.kind {
            Kind::Directory => self.add_children(file, depth),
            Kind::File(size) => self.add_extents(file, size),
            _ => Ok(()),
        }
    }

    fn add_children(&mut self, dir: &File, depth: Depth) -> io::Result<()> {
        let (children, below) = children::list(dir, depth)?;
        for child in children {
            if let Some((number, stat)) = self.copies.as_ref().and_then(|copies| copies.find_unchanged(dir, &child))
                && self.taken.insert(number)
            {
                (self.progress)()?;
                child.into_entry(Kind::Copied { size: stat.stx_size, number }, &stat).put(self.out)?;
                wire::put_bytes(self.out, &[])?;
            } else if let Some(file) = child.open(dir)? {
                self.add(&file, child.name, below)?;
            }
        }
        self.out.write_all(&[END])
    }

    fn add_extents(&mut self, file: &File, size: u64) -> io::Result<()> {
        let file = &leases::open(file, self.lease_wait, self.progress)?;
        let mut offset = 0;
        let mut hole = 0;
        while offset < size {
            if offset >= hole {
                let data = next_data(file, offset, size)?;
                offset = data.start;
                hole = data.end;
            }
            let wanted = (hole - offset).min(BUFFER_BYTES as u64) as usize;
            let count = file.read_at(&mut self.buffer[..wanted], offset)?;
            if count == 0 {
                break;
            }
            put_extent(self.out, offset, &self.buffer[..count])?;
            (self.progress)()?;
            offset += count as u64;
        }
        wire::put_bytes(self.out, &[])
    }
}

pub(super) fn kind_of(file: &File, metadata: &Metadata) -> io::Result<Option<Kind>> {
    Ok(Some(match metadata.file_type() {
        kind if kind.is_dir() => Kind::Directory,
        kind if kind.is_file() => Kind::File(metadata.len()),
        kind if kind.is_symlink() => Kind::Symlink(rustix::fs::readlinkat(file, "", Vec::new())?.into_bytes()),
        kind if kind.is_fifo() => Kind::Fifo,
        kind if kind.is_socket() => return Ok(None),
        kind if kind.is_char_device() && metadata.rdev() == 0 => Kind::Whiteout,
        _ => Kind::Device,
    }))
}

/// `path` is from [`path_of`]. Following it leads to the open entry, even if that is a symlink.
pub(super) fn xattrs_of(path: &Path) -> io::Result<Vec<(Vec<u8>, Vec<u8>)>> {
    let names = match xattr::list_deref(path) {
        Err(error) if error.kind() == ErrorKind::Unsupported => return Ok(Vec::new()),
        names => names?,
    };
    let mut xattrs = Vec::new();
    for name in names.filter(|name| name != SELINUX_LABEL) {
        xattrs.extend(xattr::get_deref(path, &name)?.map(|value| (name.as_bytes().to_vec(), value)));
    }
    xattrs.sort();
    Ok(xattrs)
}
