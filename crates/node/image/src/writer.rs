//! Writes a layer as a gzip-compressed PAX archive. Source: OCI image specification, "Image Layer Filesystem Changeset".

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufWriter, Read};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use coracle_host::Context;
use flate2::Compression;
use flate2::write::GzEncoder;
use tar::EntryType;

use crate::archive::XATTR_PREFIX;
use crate::compression::BUFFER_BYTES;
use crate::digest::{Hasher, Hashing};
use crate::layer::{OPAQUE_WHITEOUT, WHITEOUT_PREFIX};
use crate::{Digest, Entry, Error, Kind, Metadata, Result, TreeNode};

/// Several times faster than the default level, for about a tenth more bytes.
const GZIP_LEVEL: u32 = 2;
/// The size of a ustar header's name fields.
const NAME_BYTES_MAX: usize = 100;

/// Receives the entries of a new layer. Directories must come before their content.
pub struct LayerWriter {
    archive: tar::Builder<BufWriter<Hashing<GzEncoder<Hashing<File>>>>>,
    /// The first path of each file that has several.
    links: BTreeMap<(u64, u64), Vec<u8>>,
    is_empty: bool,
}

/// A finished layer archive.
pub(crate) struct Written {
    pub diff_id: Digest,
    pub blob: Digest,
    pub size: u64,
}

impl LayerWriter {
    pub(crate) fn new(file: File) -> Self {
        let plain = BufWriter::with_capacity(BUFFER_BYTES, Hashing::new(gzip_into(file), Hasher::default()));
        Self { archive: tar::Builder::new(plain), links: BTreeMap::new(), is_empty: true }
    }

    /// Adds an entry with `size` bytes of content.
    pub fn append(&mut self, entry: &Entry, size: u64, content: impl Read) -> Result<()> {
        let name = entry.path.rsplit(|byte| *byte == b'/').next().unwrap_or_default();
        if name.starts_with(WHITEOUT_PREFIX) {
            let path = String::from_utf8_lossy(&entry.path);
            return Err(Error::Corrupt(format!("/{path}: names that begin with .wh. are reserved in images")));
        }
        self.write(entry, size, content)
    }

    /// Adds an entry with the content of `source`, or as a hard link if that file is in the layer already.
    pub fn append_node(&mut self, entry: Entry, source: &TreeNode) -> Result<()> {
        if let Some(inode) = source.shared_inode() {
            let first = self.links.entry(inode).or_insert_with(|| entry.path.clone()).clone();
            if first != entry.path {
                return self.append(&Entry { kind: Kind::HardLink, link_target: first, ..entry }, 0, io::empty());
            }
        }
        match entry.kind {
            Kind::File => self.append(&entry, source.size(), source.open()?),
            _ => self.append(&entry, 0, io::empty()),
        }
    }

    /// Deletes `path` of the lower layers.
    pub(crate) fn append_whiteout(&mut self, path: &Path) -> Result<()> {
        let name = [WHITEOUT_PREFIX, path.file_name().unwrap_or_default().as_bytes()].concat();
        self.append_marker(&path.with_file_name(std::ffi::OsStr::from_bytes(&name)))
    }

    /// Hides what the lower layers have in the directory `path`.
    pub(crate) fn append_opaque(&mut self, path: &Path) -> Result<()> {
        self.append_marker(&path.join(OPAQUE_WHITEOUT))
    }

    fn append_marker(&mut self, path: &Path) -> Result<()> {
        let path = path.as_os_str().as_bytes().to_vec();
        let entry =
            Entry { kind: Kind::File, path, link_target: Vec::new(), device: (0, 0), metadata: Metadata::default() };
        self.write(&entry, 0, io::empty())
    }

    /// Like [`Self::append`], for whiteouts too.
    pub(crate) fn write(&mut self, entry: &Entry, size: u64, content: impl Read) -> Result<()> {
        append_entry(&mut self.archive, entry, size, content)?;
        self.is_empty = false;
        Ok(())
    }

    /// Completes the archive. Returns `None` if it has no entries.
    pub(crate) fn finish(self) -> Result<Option<Written>> {
        let action = || "write a layer".to_owned();
        let plain = self.archive.into_inner().and_then(|buffer| buffer.into_inner().map_err(|it| it.into_error()));
        let plain = plain.context(action)?;
        let compressed = plain.inner.finish().context(action)?;
        let written =
            Written { diff_id: plain.hasher.finish(), blob: compressed.hasher.finish(), size: compressed.bytes };
        Ok((!self.is_empty).then_some(written))
    }
}

/// Returns a writer that compresses a layer into `file`, and hashes the result.
pub(crate) fn gzip_into(file: File) -> GzEncoder<Hashing<File>> {
    GzEncoder::new(Hashing::new(file, Hasher::default()), Compression::new(GZIP_LEVEL))
}

/// Adds an entry with `size` bytes of content to a PAX archive.
pub(crate) fn append_entry(
    archive: &mut tar::Builder<impl io::Write>,
    entry: &Entry,
    size: u64,
    content: impl Read,
) -> Result<()> {
    let action = || format!("add /{} to the archive", String::from_utf8_lossy(&entry.path));
    let path = [entry.path.as_slice(), if entry.kind == Kind::Directory { b"/" } else { b"" }].concat();
    let mut records = Vec::new();
    for (key, value) in [("path", &path), ("linkpath", &entry.link_target)] {
        if value.len() > NAME_BYTES_MAX {
            records.extend(pax_record(key.as_bytes(), value));
        }
    }
    let time = entry.metadata.mtime;
    if time.tv_nsec != 0 && time.tv_sec >= 0 {
        records.extend(pax_record(b"mtime", format!("{}.{:09}", time.tv_sec, time.tv_nsec).as_bytes()));
    }
    for (name, value) in &entry.metadata.xattrs {
        records.extend(pax_record(&[XATTR_PREFIX, name].concat(), value));
    }
    if !records.is_empty() {
        let mut header = header(EntryType::XHeader, b"PaxHeader", &Metadata::default(), records.len() as u64);
        header.set_cksum();
        archive.append(&header, records.as_slice()).context(action)?;
    }
    let mut header = header(entry_type(entry.kind), &path, &entry.metadata, size);
    copy_truncated(&entry.link_target, &mut header.as_old_mut().linkname);
    header.set_device_major(entry.device.0).and_then(|()| header.set_device_minor(entry.device.1)).context(action)?;
    header.set_cksum();
    let mut content = content.take(size);
    archive.append(&header, &mut content).context(action)?;
    if content.limit() > 0 {
        return Err(Error::Corrupt(format!("{}: it is truncated, or changed while it was read", action())));
    }
    Ok(())
}

/// Fills the name field directly, because the `tar` crate normalizes paths and link targets.
fn header(entry_type: EntryType, path: &[u8], metadata: &Metadata, size: u64) -> tar::Header {
    let mut header = tar::Header::new_ustar();
    copy_truncated(path, &mut header.as_old_mut().name);
    header.set_entry_type(entry_type);
    header.set_size(size);
    header.set_mode(metadata.mode);
    header.set_uid(metadata.uid.into());
    header.set_gid(metadata.gid.into());
    header.set_mtime(metadata.mtime.tv_sec.try_into().unwrap_or(0));
    header
}

fn copy_truncated(value: &[u8], field: &mut [u8]) {
    let length = value.len().min(field.len());
    field[..length].copy_from_slice(&value[..length]);
}

fn entry_type(kind: Kind) -> EntryType {
    match kind {
        Kind::File => EntryType::Regular,
        Kind::Directory => EntryType::Directory,
        Kind::Symlink => EntryType::Symlink,
        Kind::HardLink => EntryType::Link,
        Kind::CharDevice => EntryType::Char,
        Kind::BlockDevice => EntryType::Block,
        Kind::Fifo => EntryType::Fifo,
    }
}

/// Returns `LENGTH key=value\n`, where the length counts its own digits.
fn pax_record(key: &[u8], value: &[u8]) -> Vec<u8> {
    let rest = key.len() + value.len() + " =\n".len();
    let digits = |number: usize| number.to_string().len();
    let length = rest + digits(rest + digits(rest));
    [format!("{length} ").as_bytes(), key, b"=", value, b"\n"].concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pax_records_state_their_own_length() {
        for length in 0..1100 {
            let record = pax_record(b"k", &vec![b'v'; length]);
            assert!(record.starts_with(format!("{} ", record.len()).as_bytes()), "{length}");
        }
    }
}
