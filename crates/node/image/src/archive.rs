//! Reads tar archives as Go's `archive/tar` does, since that defines which layers other runtimes accept.
//!
//! The `tar` crate splits PAX records at newlines, which corrupts binary extended attributes, and does not know the
//! PAX sparse formats. Source: POSIX `pax` (ustar and pax formats); the GNU tar manual, "Storing Sparse Files".

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufRead, ErrorKind, Read, Seek, SeekFrom, Write};
use std::ops::Range;

use coracle_host::Context;
use rustix::fs::Timespec;

use crate::{Error, Result};

const BLOCK_BYTES: usize = 512;
/// Limit of one long name, PAX header or sparse map, which are held in memory.
const METADATA_BYTES_MAX: u64 = 4 << 20;
pub(crate) const XATTR_PREFIX: &[u8] = b"SCHILY.xattr.";

/// The type of an entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// A regular file.
    File,
    /// A directory, whose content comes in entries of its own.
    Directory,
    /// A symbolic link, whose target need not exist.
    Symlink,
    /// Another name for an earlier entry.
    HardLink,
    /// A character device file.
    CharDevice,
    /// A block device file.
    BlockDevice,
    /// A named pipe.
    Fifo,
}

/// The attributes of an inode.
#[derive(Debug, Clone, Default)]
pub struct Metadata {
    /// The owning user.
    pub uid: u32,
    /// The owning group.
    pub gid: u32,
    /// The permission bits, with setuid, setgid and sticky but without the file type.
    pub mode: u32,
    /// The time of the last modification.
    pub mtime: Timespec,
    /// The names and values of extended attributes.
    pub xattrs: Vec<(Vec<u8>, Vec<u8>)>,
}

/// An entry of an archive, with its PAX and GNU extension headers applied.
#[derive(Debug, Clone)]
pub struct Entry {
    /// The type of file.
    pub kind: Kind,
    /// The name as the archive has it. It is untrusted, and need not be UTF-8.
    pub path: Vec<u8>,
    /// What a symbolic or hard link points to.
    pub link_target: Vec<u8>,
    /// Major and minor number.
    pub device: (u32, u32),
    /// The owner, mode, time and extended attributes.
    pub metadata: Metadata,
}

/// Where the data of a sparse file belongs.
struct SparseMap {
    /// Offsets and lengths, alternating.
    extents: Vec<u64>,
    file_size: u64,
}

/// The extension headers that precede an entry.
#[derive(Default)]
struct Extensions {
    records: BTreeMap<Vec<u8>, Vec<u8>>,
    /// The repeated records of sparse format 0.0.
    extents: Vec<u64>,
    long_name: Vec<u8>,
    long_link: Vec<u8>,
}

pub(crate) struct Reader<R> {
    stream: R,
    /// Unread data of the current entry, and the padding after it.
    remaining: u64,
    padding: u64,
    sparse: Option<SparseMap>,
}

impl<R: Read> Reader<R> {
    pub fn new(stream: R) -> Self {
        Self { stream, remaining: 0, padding: 0, sparse: None }
    }

    /// Returns the next entry, or `None` at the end. The trailer and the last padding may be missing.
    pub fn next_entry(&mut self) -> io::Result<Option<Entry>> {
        let mut extensions = Extensions::default();
        loop {
            self.skip_rest()?;
            let Some(header) = self.read_header()? else { return Ok(None) };
            self.begin_data(header.number(124..136)?)?;
            match header.type_flag() {
                b'x' => extensions.add_records(&self.read_metadata()?)?,
                b'L' => extensions.long_name = until_nul(&self.read_metadata()?).to_vec(),
                b'K' => extensions.long_link = until_nul(&self.read_metadata()?).to_vec(),
                // Go does not apply global headers to later entries.
                b'g' => {}
                _ => return self.begin_entry(&header, extensions).map(Some),
            }
        }
    }

    /// Returns the content of the current entry, all of which must be read. Fails for a sparse file.
    pub fn content(&mut self) -> io::Result<io::Take<&mut R>> {
        if self.sparse.is_some() {
            return Err(invalid("unexpected sparse file"));
        }
        Ok(self.stream.by_ref().take(std::mem::take(&mut self.remaining)))
    }

    fn begin_data(&mut self, size: i64) -> io::Result<()> {
        self.remaining = u64::try_from(size).map_err(|_| invalid("negative size"))?;
        self.padding = self.remaining.wrapping_neg() % BLOCK_BYTES as u64;
        self.sparse = None;
        Ok(())
    }

    fn skip_rest(&mut self) -> io::Result<()> {
        let skipped = io::copy(&mut self.stream.by_ref().take(self.remaining + self.padding), &mut io::sink())?;
        if skipped < self.remaining {
            return Err(ErrorKind::UnexpectedEof.into());
        }
        (self.remaining, self.padding) = (0, 0);
        Ok(())
    }

    /// Reads a block. Returns `None` if it is zero or the stream ends.
    fn read_block(&mut self) -> io::Result<Option<Header>> {
        let mut block = Vec::with_capacity(BLOCK_BYTES);
        self.stream.by_ref().take(BLOCK_BYTES as u64).read_to_end(&mut block)?;
        if block.iter().all(|byte| *byte == 0) {
            return Ok(None);
        }
        block.try_into().map(|block| Some(Header(block))).map_err(|_| invalid("incomplete header"))
    }

    fn read_header(&mut self) -> io::Result<Option<Header>> {
        match self.read_block()? {
            Some(header) if header.has_valid_checksum() => Ok(Some(header)),
            Some(_) => Err(invalid("invalid header checksum")),
            None if self.read_block()?.is_some() => Err(invalid("an entry follows a zero block")),
            None => Ok(None),
        }
    }

    fn read_metadata(&mut self) -> io::Result<Vec<u8>> {
        if self.remaining > METADATA_BYTES_MAX {
            return Err(invalid("an extended header is too long"));
        }
        let mut data = vec![0; std::mem::take(&mut self.remaining) as usize];
        self.stream.read_exact(&mut data)?;
        Ok(data)
    }

    fn begin_entry(&mut self, header: &Header, extensions: Extensions) -> io::Result<Entry> {
        let number = |key: &str, field| extensions.text(key).map_or_else(|| header.number(field), decimal);
        let id = |key: &str, field| match number(key, field)? {
            -1 => Ok(u32::MAX),
            id => u32::try_from(id).map_err(|_| invalid("user or group ID out of range")),
        };
        let long_name = Some(extensions.long_name.as_slice()).filter(|name| !name.is_empty());
        let long_link = Some(extensions.long_link.as_slice()).filter(|name| !name.is_empty());
        let path = extensions.text("GNU.sparse.name").or(long_name).or(extensions.text("path"));
        let path = path.map_or_else(|| header.path(), <[u8]>::to_vec);
        let link_target = long_link.or(extensions.text("linkpath")).unwrap_or(header.text(157..257)).to_vec();
        let kind = header.kind(&path)?;
        // Only regular files have data, whatever the size field of other entries says.
        self.begin_data(if kind == Kind::File { number("size", 124..136)? } else { 0 })?;
        if kind == Kind::File {
            self.sparse = self.read_sparse_map(header, &extensions)?;
        }
        let device_part = |field| u32::try_from(header.number(field)?).map_err(|_| invalid("invalid device number"));
        let is_device = matches!(kind, Kind::CharDevice | Kind::BlockDevice);
        let device = if is_device { (device_part(329..337)?, device_part(337..345)?) } else { (0, 0) };
        let mtime = match extensions.text("mtime") {
            Some(text) => pax_time(text)?,
            None => Timespec { tv_sec: header.number(136..148)?, tv_nsec: 0 },
        };
        let xattrs = extensions.records.iter();
        let xattrs = xattrs.filter_map(|(key, value)| Some((key.strip_prefix(XATTR_PREFIX)?.to_vec(), value.clone())));
        let metadata = Metadata {
            uid: id("uid", 108..116)?,
            gid: id("gid", 116..124)?,
            mode: (header.number(100..108)? & 0o7777) as u32,
            mtime: bounded(mtime),
            xattrs: xattrs.collect(),
        };
        Ok(Entry { kind, path, link_target, device, metadata })
    }

    fn read_sparse_map(&mut self, header: &Header, extensions: &Extensions) -> io::Result<Option<SparseMap>> {
        let extents = if header.type_flag() == b'S' {
            self.read_gnu_extents(header)?
        } else if extensions.text("GNU.sparse.major") == Some(b"1") {
            self.read_inline_extents()?
        } else if let Some(map) = extensions.text("GNU.sparse.map") {
            map.split(|byte| *byte == b',').map(|text| unsigned(decimal(text)?)).collect::<io::Result<_>>()?
        } else if extensions.text("GNU.sparse.size").is_some() {
            extensions.extents.clone()
        } else {
            return Ok(None);
        };
        let size = extensions.text("GNU.sparse.size").or(extensions.text("GNU.sparse.realsize"));
        let file_size = unsigned(size.map_or_else(|| header.number(483..495), decimal)?)?;
        let (pairs, odd) = extents.as_chunks::<2>();
        let mut end = 0;
        let mut data_bytes = 0;
        for &[offset, length] in pairs {
            if offset < end || offset + length > file_size {
                return Err(invalid("invalid sparse map"));
            }
            (end, data_bytes) = (offset + length, data_bytes + length);
        }
        if !odd.is_empty() || data_bytes != self.remaining {
            return Err(invalid("the sparse map does not match the data"));
        }
        Ok(Some(SparseMap { extents, file_size }))
    }

    /// Reads the old GNU format: four extents in the header, and 21 in each block that follows it.
    fn read_gnu_extents(&mut self, header: &Header) -> io::Result<Vec<u64>> {
        let mut block = Header(header.0);
        let mut fields = 386..482;
        let mut extents = Vec::new();
        for _ in 0..METADATA_BYTES_MAX / BLOCK_BYTES as u64 {
            for start in fields.clone().step_by(24).take_while(|start| block.0[*start] != 0) {
                extents.push(unsigned(block.number(start..start + 12)?)?);
                extents.push(unsigned(block.number(start + 12..start + 24)?)?);
            }
            if block.0[fields.end] == 0 {
                return Ok(extents);
            }
            self.stream.read_exact(&mut block.0)?;
            fields = 0..504;
        }
        Err(invalid("a sparse map is too long"))
    }

    /// Reads format 1.0: the data begins with the number of extents and the extents, one number on each line.
    fn read_inline_extents(&mut self) -> io::Result<Vec<u64>> {
        let mut numbers = Vec::new();
        let mut line = Vec::new();
        for _ in 0..METADATA_BYTES_MAX / BLOCK_BYTES as u64 {
            let mut block = [0; BLOCK_BYTES];
            let remaining = self.remaining.checked_sub(BLOCK_BYTES as u64);
            self.remaining = remaining.ok_or_else(|| invalid("invalid sparse map"))?;
            self.stream.read_exact(&mut block)?;
            for byte in block {
                if byte != b'\n' {
                    line.push(byte);
                    continue;
                }
                numbers.push(unsigned(decimal(&std::mem::take(&mut line))?)?);
                if numbers.len() as u64 - 1 == numbers[0] * 2 {
                    return Ok(numbers.split_off(1));
                }
            }
        }
        Err(invalid("a sparse map is too long"))
    }
}

impl<R: BufRead> Reader<R> {
    /// Writes the content of the current entry to an empty file, leaving holes where it is sparse.
    pub fn copy_to(&mut self, file: &mut File, action: impl Fn() -> String) -> Result<()> {
        let Some(map) = self.sparse.take() else { return self.copy_data(self.remaining, file, &action) };
        for [offset, length] in map.extents.as_chunks::<2>().0 {
            file.seek(SeekFrom::Start(*offset)).context(&action)?;
            self.copy_data(*length, file, &action)?;
        }
        Ok(file.set_len(map.file_size).context(&action)?)
    }

    fn copy_data(&mut self, mut length: u64, file: &mut File, action: &impl Fn() -> String) -> Result<()> {
        self.remaining -= length;
        while length > 0 {
            let available = self.stream.fill_buf().map_err(unreadable)?;
            let count = length.min(available.len() as u64) as usize;
            if count == 0 {
                return Err(unreadable(ErrorKind::UnexpectedEof.into()));
            }
            file.write_all(&available[..count]).context(action)?;
            self.stream.consume(count);
            length -= count as u64;
        }
        Ok(())
    }
}

impl Extensions {
    /// Parses the records of a PAX header, each `<length> <key>=<value>\n`. They replace those of an earlier header.
    fn add_records(&mut self, mut data: &[u8]) -> io::Result<()> {
        (self.records, self.extents) = Default::default();
        while !data.is_empty() {
            let (key, value, rest) = split_record(data).ok_or_else(|| invalid("invalid PAX record"))?;
            if key == b"GNU.sparse.offset" || key == b"GNU.sparse.numbytes" {
                self.extents.push(unsigned(decimal(value)?)?);
            } else {
                self.records.insert(key.to_vec(), value.to_vec());
            }
            data = rest;
        }
        Ok(())
    }

    /// Returns the value of a record. An empty one leaves the field of the header in force.
    fn text(&self, key: &str) -> Option<&[u8]> {
        self.records.get(key.as_bytes()).map(Vec::as_slice).filter(|value| !value.is_empty())
    }
}

/// Returns the key and the value of the first record, and the data after it.
fn split_record(data: &[u8]) -> Option<(&[u8], &[u8], &[u8])> {
    let space = data.iter().position(|byte| *byte == b' ')?;
    let (record, rest) = data.split_at_checked(usize::try_from(decimal(&data[..space]).ok()?).ok()?)?;
    let pair = record.get(space + 1..)?.strip_suffix(b"\n")?;
    let equals = pair.iter().position(|byte| *byte == b'=')?;
    Some((&pair[..equals], &pair[equals + 1..], rest))
}

struct Header([u8; BLOCK_BYTES]);

impl Header {
    fn type_flag(&self) -> u8 {
        self.0[156]
    }

    fn kind(&self, path: &[u8]) -> io::Result<Kind> {
        Ok(match self.type_flag() {
            // The oldest format marks directories only by a trailing slash.
            0 if path.ends_with(b"/") => Kind::Directory,
            0 | b'0' | b'7' | b'S' => Kind::File,
            b'1' => Kind::HardLink,
            b'2' => Kind::Symlink,
            b'3' => Kind::CharDevice,
            b'4' => Kind::BlockDevice,
            b'5' => Kind::Directory,
            b'6' => Kind::Fifo,
            other => {
                let path = String::from_utf8_lossy(path);
                return Err(invalid(&format!("{path} has the unsupported entry type {:?}", char::from(other))));
            }
        })
    }

    fn text(&self, field: Range<usize>) -> &[u8] {
        until_nul(&self.0[field])
    }

    fn path(&self) -> Vec<u8> {
        // The star format shortens the prefix, and GNU's has none.
        let prefix_end = if self.0.ends_with(b"tar\0") { 476 } else { 500 };
        match self.text(345..prefix_end) {
            prefix if !prefix.is_empty() && self.0[257..263] == *b"ustar\0" => {
                [prefix, b"/", self.text(0..100)].concat()
            }
            _ => self.text(0..100).to_vec(),
        }
    }

    /// Parses a numeric field: octal digits, or two's complement in base 256 if the first bit is set.
    fn number(&self, field: Range<usize>) -> io::Result<i64> {
        let bytes = &self.0[field];
        let number = if bytes[0] & 0x80 == 0 {
            let text = std::str::from_utf8(bytes).ok().map(|text| text.trim_matches([' ', '\0']));
            let digits = text.and_then(|text| text.split('\0').next());
            digits.and_then(|digits| if digits.is_empty() { Some(0) } else { i64::from_str_radix(digits, 8).ok() })
        } else {
            let first = i128::from((bytes[0] << 1).cast_signed() >> 1);
            i64::try_from(bytes[1..].iter().fold(first, |number, byte| (number << 8) | i128::from(*byte))).ok()
        };
        number.ok_or_else(|| invalid("invalid number in a header"))
    }

    /// Old writers summed signed bytes, so both sums are accepted.
    fn has_valid_checksum(&self) -> bool {
        let bytes = || self.0[..148].iter().chain(&[b' '; 8]).chain(&self.0[156..]);
        let unsigned_sum: i64 = bytes().map(|byte| i64::from(*byte)).sum();
        let signed_sum: i64 = bytes().map(|byte| i64::from(byte.cast_signed())).sum();
        self.number(148..156).is_ok_and(|sum| sum == unsigned_sum || sum == signed_sum)
    }
}

fn until_nul(bytes: &[u8]) -> &[u8] {
    bytes.split(|byte| *byte == 0).next().unwrap_or_default()
}

fn decimal(text: &[u8]) -> io::Result<i64> {
    let number = std::str::from_utf8(text).ok().and_then(|text| text.parse().ok());
    number.ok_or_else(|| invalid("invalid number in an extended header"))
}

fn unsigned(number: i64) -> io::Result<u64> {
    u64::try_from(number).map_err(|_| invalid("negative number in a sparse map"))
}

/// Parses seconds with an optional fraction.
fn pax_time(text: &[u8]) -> io::Result<Timespec> {
    let mut parts = text.splitn(2, |byte| *byte == b'.');
    let seconds = decimal(parts.next().unwrap_or_default())?;
    let fraction: Vec<u8> = parts.next().unwrap_or_default().iter().copied().chain([b'0'; 9]).take(9).collect();
    Ok(Timespec { tv_sec: seconds, tv_nsec: decimal(&fraction)?.max(0) })
}

/// Maps times that do not fit in 64 bits of nanoseconds since 1970 to 1970. Source: containerd `boundTime`.
fn bounded(time: Timespec) -> Timespec {
    if (0..=i64::MAX / 1_000_000_000).contains(&time.tv_sec) { time } else { Timespec::default() }
}

fn invalid(reason: &str) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, reason)
}

/// Keeps the kernel's errors as they are. All others mean that the archive is corrupt.
pub(crate) fn unreadable(error: io::Error) -> Error {
    match error.raw_os_error() {
        Some(errno) => coracle_host::Error::new("read an archive", errno).into(),
        None if error.kind() == ErrorKind::UnexpectedEof => Error::Corrupt("the archive is truncated".into()),
        None => Error::Corrupt(format!("unreadable archive: {error}")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample() -> Vec<u8> {
        let mut builder = tar::Builder::new(Vec::new());
        let records = [("GNU.sparse.map", b"1,2".as_slice()), ("GNU.sparse.size", b"9"), ("mtime", b"1.5")];
        builder.append_pax_extensions(records).unwrap();
        let mut header = tar::Header::new_gnu();
        header.set_size(2);
        header.set_uid(1 << 30);
        builder.append_data(&mut header, "n".repeat(200), b"ab".as_slice()).unwrap();
        builder.into_inner().unwrap()
    }

    fn read_all(bytes: &[u8]) -> io::Result<Vec<Entry>> {
        let mut reader = Reader::new(bytes);
        std::iter::from_fn(|| reader.next_entry().transpose()).collect()
    }

    #[test]
    fn applies_extension_headers() {
        let entry = read_all(&sample()).unwrap().remove(0);
        assert_eq!((entry.path.len(), entry.metadata.uid), (200, 1 << 30));
        assert_eq!(entry.metadata.mtime, Timespec { tv_sec: 1, tv_nsec: 500_000_000 });
    }

    #[test]
    fn never_panics_on_damaged_archives() {
        let sample = sample();
        for index in 0..sample.len() - 2 * BLOCK_BYTES {
            drop(read_all(&sample[..index]));
            for byte in [b'9', b'S', b'-', 0xff] {
                let mut damaged = sample.clone();
                damaged[index] = byte;
                let start = index - index % BLOCK_BYTES;
                if start.is_multiple_of(2 * BLOCK_BYTES) {
                    let mut header = tar::Header::from_byte_slice(&damaged[start..start + BLOCK_BYTES]).clone();
                    header.set_cksum();
                    damaged[start..start + BLOCK_BYTES].copy_from_slice(header.as_bytes());
                }
                drop(read_all(&damaged));
            }
        }
    }
}
