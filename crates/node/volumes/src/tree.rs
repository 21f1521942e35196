//! The format of a volume's files, and its validation.
//!
//! It has no paths. An entry has one name, a directory's entries follow it in order up to an end mark, and a hard link
//! names its file by number. So no stream can name anything outside of its root, or lead through a symlink.
//!
//! That tree is a volume's last pass. Early passes may come before it. They have no names at all, only the contents of
//! numbered copies, which later passes patch. A file of the tree can take a copy as its base, wherever it has moved since.
//! A move sends drafts in their place, which `draft` describes. A backup has none.

mod blocks;
mod children;
mod draft;
mod early;
mod leases;
mod outline;
mod pack;
mod scan;
#[cfg(test)]
pub(crate) mod tests;
mod unpack;

use std::fs::Metadata;
use std::io::{self, Read, Write};
use std::os::unix::fs::MetadataExt as _;

pub(crate) use draft::Draft;
pub use outline::Outline;
pub(crate) use pack::Source;
pub use pack::pack;
pub use scan::{Scan, Usage, scan};
pub use unpack::unpack;
pub(crate) use unpack::unpack_pass;

use crate::wire::{self, BUFFER_BYTES, get_u32, get_u64, invalid};

/// Each level takes a file descriptor.
const DEPTH_MAX: usize = 400;
/// Source: linux/limits.h.
const NAME_BYTES_MAX: usize = 255;
const TARGET_BYTES_MAX: usize = 4095;
const XATTR_BYTES_MAX: usize = 64 << 10;
/// Limit of the extended attributes of one file together.
const XATTRS_BYTES_MAX: usize = 4 << 20;
/// The largest file of ext4, so that a backup can be restored there.
const FILE_BYTES_MAX: u64 = (16 << 40) - 4096;
/// How many files early passes copy. Each takes about 100 bytes of the sender's memory, and in a draft 200 of the
/// receiver's.
const COPIES_MAX: u64 = 900_000;

const END: u8 = 0;
/// The first byte of an early pass. That of the last pass is the tag of a directory.
const EARLY_PASS: u8 = 0x80;
/// The first byte of a draft. A tree follows, of all directories and of the copies that have changed.
const DRAFT: u8 = 0x81;

/// Called for each file and block that is read. An error ends the pass.
pub(crate) type Progress<'a> = &'a dyn Fn() -> io::Result<()>;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Pass {
    Early,
    Last,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
enum Kind {
    #[default]
    Directory,
    /// Followed by its extents. What they leave of this size are holes.
    File(u64),
    /// A file that an early pass has copied. Followed by the extents that have changed.
    Copied {
        size: u64,
        number: u64,
    },
    Symlink(Vec<u8>),
    /// A further name of the entry with the same [`Entry::shared`].
    HardLink,
    Fifo,
    /// The character device 0:0, which overlayfs uses.
    Whiteout,
    /// Any other device. It is not restored, because it would open that device of the new machine to a tenant.
    Device,
}

impl Kind {
    /// Returns `None` unless extents follow.
    fn size(&self) -> Option<u64> {
        if let Self::File(size) | Self::Copied { size, .. } = self { Some(*size) } else { None }
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct Entry {
    /// Empty for the root.
    name: Vec<u8>,
    kind: Kind,
    /// The number, from 1, of a file that has several names; otherwise 0.
    shared: u64,
    mode: u32,
    uid: u32,
    gid: u32,
    /// Seconds and nanoseconds.
    modified: (i64, u32),
    xattrs: Vec<(Vec<u8>, Vec<u8>)>,
}

impl Entry {
    /// It has one name and no extended attributes.
    fn new(name: Vec<u8>, kind: Kind, metadata: &Metadata) -> Self {
        let modified = (metadata.mtime(), metadata.mtime_nsec() as u32);
        let mode = metadata.mode() & 0o7777;
        Self { name, kind, mode, uid: metadata.uid(), gid: metadata.gid(), modified, ..Self::default() }
    }

    fn put(&self, out: &mut dyn Write) -> io::Result<()> {
        let (tag, size, target): (u8, u64, &[u8]) = match &self.kind {
            Kind::Directory => (1, 0, &[]),
            Kind::File(size) => (2, *size, &[]),
            Kind::Symlink(target) => (3, 0, target),
            Kind::HardLink => (4, 0, &[]),
            Kind::Fifo => (5, 0, &[]),
            Kind::Whiteout => (6, 0, &[]),
            Kind::Device => (7, 0, &[]),
            Kind::Copied { size, number } => (8, *size, &number.to_le_bytes()),
        };
        out.write_all(&[tag])?;
        wire::put_bytes(out, &self.name)?;
        wire::put_bytes(out, target)?;
        for number in [size, self.shared, self.modified.0.cast_unsigned()] {
            out.write_all(&number.to_le_bytes())?;
        }
        for number in [self.modified.1, self.mode, self.uid, self.gid, self.xattrs.len() as u32] {
            out.write_all(&number.to_le_bytes())?;
        }
        self.xattrs
            .iter()
            .try_for_each(|(name, value)| wire::put_bytes(out, name).and_then(|()| wire::put_bytes(out, value)))
    }

    /// Returns `None` at the end of a directory.
    fn get(input: &mut dyn Read) -> io::Result<Option<Self>> {
        let [tag] = wire::get(input)?;
        if tag == END {
            return Ok(None);
        }
        let name = wire::get_bytes(input, NAME_BYTES_MAX)?;
        let target = wire::get_bytes(input, TARGET_BYTES_MAX)?;
        let size = get_u64(input)?;
        let shared = get_u64(input)?;
        let modified = (get_u64(input)?.cast_signed(), get_u32(input)? % 1_000_000_000);
        let mode = get_u32(input)? & 0o7777;
        let uid = get_u32(input)?;
        let gid = get_u32(input)?;
        let kind = match tag {
            1 => Kind::Directory,
            2 if size <= FILE_BYTES_MAX => Kind::File(size),
            8 if size <= FILE_BYTES_MAX => Kind::Copied { size, number: get_u64(&mut target.as_slice())? },
            2 | 8 => return Err(invalid(format!("the file {} is larger than 16 TiB", quoted(&name)))),
            3 if !target.is_empty() && !target.contains(&0) => Kind::Symlink(target),
            4 => Kind::HardLink,
            5 => Kind::Fifo,
            6 => Kind::Whiteout,
            7 => Kind::Device,
            _ => return Err(invalid(format!("the file {} is of no known type", quoted(&name)))),
        };
        let mut xattrs = Vec::new();
        let mut bytes = 0;
        for _ in 0..get_u32(input)? {
            let xattr = (wire::get_bytes(input, NAME_BYTES_MAX)?, wire::get_bytes(input, XATTR_BYTES_MAX)?);
            bytes += size_of_val(&xattr) + xattr.0.len() + xattr.1.len();
            if bytes > XATTRS_BYTES_MAX {
                return Err(invalid(format!("the file {} has too many extended attributes", quoted(&name))));
            }
            xattrs.push(xattr);
        }
        Ok(Some(Self { name, kind, shared, mode, uid, gid, modified, xattrs }))
    }
}

pub(crate) fn quoted(name: &[u8]) -> String {
    format!("{:?}", String::from_utf8_lossy(name))
}

/// Returns whether `name` is one component of a path, and no special one.
#[must_use]
pub fn is_name(name: &[u8]) -> bool {
    !matches!(name, b"" | b"." | b"..") && !name.contains(&b'/') && !name.contains(&0)
}

/// Receives a valid pass, in order.
trait Visitor {
    /// Opens a copy of an early pass, which may be new, and sets its size.
    fn copy(&mut self, number: u64, size: u64) -> io::Result<()>;
    fn entry(&mut self, entry: Entry) -> io::Result<()>;
    /// Content of the last file.
    fn extent(&mut self, offset: u64, bytes: &[u8]) -> io::Result<()>;
    /// The innermost open file or directory is complete.
    fn close(&mut self) -> io::Result<()>;
}

/// Reads one pass and nothing after it.
fn walk(input: &mut dyn Read, visitor: &mut dyn Visitor) -> io::Result<Pass> {
    let first = wire::get(input)?;
    if first != [EARLY_PASS] {
        return walk_tree(&mut first.as_slice().chain(input), visitor).map(|()| Pass::Last);
    }

    let mut buffer = vec![0; BUFFER_BYTES];
    loop {
        let number = get_u64(input)?;
        if number == 0 {
            return Ok(Pass::Early);
        }

        let size = get_u64(input)?;
        if number > COPIES_MAX || size > FILE_BYTES_MAX {
            return Err(invalid("it has too many files, or one that is larger than 16 TiB"));
        }
        visitor.copy(number, size)?;
        walk_extents(input, size, &mut buffer, visitor)?;
    }
}

fn walk_tree(input: &mut dyn Read, visitor: &mut dyn Visitor) -> io::Result<()> {
    let root =
        Entry::get(input)?.filter(|root| root.kind == Kind::Directory && root.name.is_empty() && root.shared == 0);
    visitor.entry(root.ok_or_else(|| invalid("it does not begin with a directory"))?)?;
    // The last name in each open directory. Names ascend, so none can replace another.
    let mut open = vec![Vec::new()];
    let mut shared = 0;
    let mut buffer = vec![0; BUFFER_BYTES];
    while let Some(previous) = open.last_mut() {
        let Some(entry) = Entry::get(input)? else {
            open.pop();
            visitor.close()?;
            continue;
        };
        let has_valid_number = match entry.kind {
            Kind::HardLink => (1..=shared).contains(&entry.shared),
            Kind::Directory | Kind::Device => entry.shared == 0,
            _ => entry.shared == 0 || entry.shared == shared + 1,
        };
        if !is_name(&entry.name) || entry.name <= *previous || !has_valid_number {
            return Err(invalid(format!("it has the invalid entry {}", quoted(&entry.name))));
        }
        previous.clone_from(&entry.name);
        shared = shared.max(entry.shared);
        if entry.kind == Kind::Directory {
            open.push(Vec::new());
        }
        if open.len() > DEPTH_MAX {
            return Err(too_deep());
        }
        let size = entry.kind.size();
        visitor.entry(entry)?;
        if let Some(size) = size {
            walk_extents(input, size, &mut buffer, visitor)?;
        }
    }
    Ok(())
}

fn walk_extents(input: &mut dyn Read, size: u64, buffer: &mut [u8], visitor: &mut dyn Visitor) -> io::Result<()> {
    let mut end = 0;
    loop {
        let bytes = wire::get_bytes_into(input, buffer)?;
        if bytes.is_empty() {
            return visitor.close();
        }
        let offset = get_u64(input)?;
        if offset < end || offset.saturating_add(bytes.len() as u64) > size {
            return Err(invalid("it has data outside of its file"));
        }
        end = offset + bytes.len() as u64;
        visitor.extent(offset, bytes)?;
    }
}

fn put_extent(out: &mut dyn Write, offset: u64, bytes: &[u8]) -> io::Result<()> {
    wire::put_bytes(out, bytes)?;
    out.write_all(&offset.to_le_bytes())
}

pub(crate) fn pass_after_last() -> io::Error {
    invalid("it continues after its last pass")
}

fn too_deep() -> io::Error {
    invalid(format!("its directories are nested more than {DEPTH_MAX} deep"))
}

/// Returns a short path that leads to an open file, wherever that has been moved.
fn path_of(file: &impl std::os::fd::AsRawFd) -> std::path::PathBuf {
    format!("/proc/self/fd/{}", file.as_raw_fd()).into()
}
