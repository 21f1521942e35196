//! The file `unsynced` keeps [`Durability::Written`](crate::Durability::Written) writes until the next frame of the log.
//!
//! It is never synced, so it survives a crash of the process but not a power failure. Each key has two slots that are
//! overwritten alternately. So a torn write leaves the previous one, and the kernel has only a few pages to write back.
//!
//! A record is its revision, the length of its row and a checksum, each a little-endian word, and then the row. The
//! checksum starts from that of the log's last frame. The next frame has all of these writes, and voids their records.

use std::collections::HashMap;
use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

use crate::Key;
use crate::frame::End;
use crate::hash::Hash;
use crate::record::Row;

const FILE_NAME: &str = "unsynced";
const HEAD_BYTES: usize = 24;
/// Slots start at multiples of this.
const ALIGNMENT_BYTES: usize = 256;
const FILE_BYTES_MAX: usize = 32 << 20;

pub(crate) struct Unsynced {
    path: PathBuf,
    /// Created by the first write.
    file: Option<File>,
    /// The end of the log that the slots belong to.
    log_end: End,
    slots: HashMap<Key, Slots>,
    used_bytes: usize,
}

/// The two slots of one key.
struct Slots {
    /// The offsets of the slot to write next, and of the one that holds the last write.
    offsets: [usize; 2],
    bytes: usize,
}

impl Unsynced {
    pub(crate) fn new(dir: &Path) -> Self {
        Self { path: dir.join(FILE_NAME), file: None, log_end: End::default(), slots: HashMap::new(), used_bytes: 0 }
    }

    /// Returns the encoded rows that were written after the log reached `log_end`, the oldest first.
    pub(crate) fn read(&self, log_end: End) -> io::Result<Vec<u8>> {
        let bytes = match std::fs::read(&self.path) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
            bytes => bytes?,
        };

        let offsets = (0..bytes.len()).step_by(ALIGNMENT_BYTES);
        let mut records: Vec<_> = offsets.filter_map(|offset| decode(&bytes[offset..], log_end)).collect();
        records.sort_unstable();
        Ok(records.into_iter().flat_map(|(_, row)| row).copied().collect())
    }

    /// Hands a row to the kernel. Fails if the disk or the file is full.
    pub(crate) fn write(&mut self, row: &Row<'_>, log_end: End) -> io::Result<()> {
        if std::mem::replace(&mut self.log_end, log_end) != log_end {
            self.slots.clear();
            self.used_bytes = 0;
        }

        let record = encode(row, log_end);
        let offset = self.next_slot(row.key, record.len())?;
        let file = match &mut self.file {
            Some(file) => file,
            None => {
                self.file.insert(File::options().write(true).create(true).truncate(false).mode(0o600).open(&self.path)?)
            }
        };
        file.write_all_at(&record, offset as u64)?;

        if let Some(slots) = self.slots.get_mut(row.key) {
            slots.offsets.reverse();
        }
        Ok(())
    }

    /// Removes the file, whose writes must all be in the log. A file that stays has only void records.
    pub(crate) fn remove(&mut self) {
        self.file = None;
        let _ = std::fs::remove_file(&self.path);
    }

    /// Lets the next write create the file again, if it has been deleted.
    pub(crate) fn forget_if_deleted(&mut self) {
        if self.file.is_some() && !self.path.exists() {
            self.file = None;
        }
    }

    /// Returns the offset for a key's next record. A key gets new slots if the record does not fit.
    fn next_slot(&mut self, key: &Key, record_bytes: usize) -> io::Result<usize> {
        if let Some(slots) = self.slots.get(key).filter(|slots| slots.bytes >= record_bytes) {
            return Ok(slots.offsets[0]);
        }

        let bytes = record_bytes.next_multiple_of(ALIGNMENT_BYTES);
        let offset = self.used_bytes;
        if offset + 2 * bytes > FILE_BYTES_MAX {
            return Err(ErrorKind::FileTooLarge.into());
        }
        self.used_bytes += 2 * bytes;
        self.slots.insert(key.clone(), Slots { offsets: [offset, offset + bytes], bytes });
        Ok(offset)
    }
}

fn encode(row: &Row<'_>, log_end: End) -> Vec<u8> {
    let mut encoded = Vec::new();
    row.encode(&mut encoded);
    let head = [row.revision.0, encoded.len() as u64, checksum(log_end, row.revision.0, &encoded)];
    [head.map(u64::to_le_bytes).as_flattened(), &encoded].concat()
}

/// Returns the revision and the row of the record at the start of `bytes`, if there is a valid one.
fn decode(bytes: &[u8], log_end: End) -> Option<(u64, &[u8])> {
    let (head, rest) = bytes.split_at_checked(HEAD_BYTES)?;
    let mut words = head.as_chunks::<8>().0.iter().map(|word| u64::from_le_bytes(*word));
    let revision = words.next()?;
    let row = rest.get(..usize::try_from(words.next()?).ok()?)?;
    (words.next()? == checksum(log_end, revision, row)).then_some((revision, row))
}

fn checksum(log_end: End, revision: u64, row: &[u8]) -> u64 {
    Hash::default().number(log_end.hash).number(revision).bytes(row).finish()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Entry, Revision};

    const LOG_END: End = End { bytes: 80, hash: 1 };

    /// Returns the encoded row.
    fn write(unsynced: &mut Unsynced, name: &str, revision: u64, value_bytes: usize, log_end: End) -> Vec<u8> {
        let entry = Entry { value: vec![b'x'; value_bytes].into(), modified: Revision(revision), ..Entry::default() };
        let row = Row { key: &Key::new("leases", name), entry: Some(&entry), sealed: None, revision: entry.modified };
        unsynced.write(&row, log_end).expect("written");
        encode(&row, log_end).split_off(HEAD_BYTES)
    }

    #[test]
    fn keeps_the_last_two_writes_of_a_key_until_the_log_grows() {
        let dir = tempfile::tempdir().expect("directory");
        let mut unsynced = Unsynced::new(dir.path());
        let rows = Vec::from_iter((1..=101).map(|revision| write(&mut unsynced, "a", revision, 10, LOG_END)));
        assert_eq!(unsynced.read(LOG_END).expect("read"), rows[99..].concat());

        let mut torn = std::fs::read(&unsynced.path).expect("read");
        assert!(torn.len() <= 2 * ALIGNMENT_BYTES, "the file has grown");
        torn[HEAD_BYTES] ^= 1;
        std::fs::write(&unsynced.path, torn).expect("write");
        assert_eq!(unsynced.read(LOG_END).expect("read"), rows[99]);

        let other = write(&mut unsynced, "b", 102, 10, LOG_END);
        let larger = write(&mut unsynced, "a", 103, 1000, LOG_END);
        assert_eq!(unsynced.read(LOG_END).expect("read"), [&rows[99][..], &other, &larger].concat());

        let later = End { hash: 2, ..LOG_END };
        assert_eq!(unsynced.read(later).expect("read"), b"");
        let row = write(&mut unsynced, "b", 104, 10, later);
        assert_eq!(unsynced.read(later).expect("read"), row);
    }

    #[test]
    fn the_format_is_stable() {
        let row = Row { key: &Key::new("leases", "a"), entry: None, sealed: None, revision: Revision(7) };
        expect_test::expect![[r#"\x07\x00\x00\x00\x00\x00\x00\x00\x0b\x00\x00\x00\x00\x00\x00\x00S\x0e\xd1\xef\x9b\xa2\xf4\xc5\x02\x06leases\x01a\x07"#]].assert_eq(&encode(&row, LOG_END).escape_ascii().to_string());
    }
}
