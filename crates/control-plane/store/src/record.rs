//! The frame payload: a checkpoint followed by rows. Numbers are LEB128; strings and values are length-prefixed.

use std::sync::Arc;

use crate::{Entry, Key, Revision};

const PUT: u8 = 1;
const DELETE: u8 = 2;
const RELAXED: u8 = 3;

/// The state of the store once a frame is durable.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Checkpoint {
    /// The last committed revision.
    pub(crate) revision: u64,
    /// The highest revision that may be issued before the next commit.
    pub(crate) reserved: u64,
    /// Seconds since the Unix epoch.
    pub(crate) time: u64,
    /// The final frame of a snapshot or of a clean shutdown.
    pub(crate) last: bool,
    /// The final frame of a backup. Clients may have seen later revisions, so the store continues far above this one.
    pub(crate) copied: bool,
}

impl Checkpoint {
    pub(crate) fn encode(self, out: &mut Vec<u8>) {
        let end = u64::from(self.last) + u64::from(self.copied);
        [self.revision, self.reserved, self.time, end].into_iter().for_each(|word| number(out, word));
    }
}

/// A put, or a deletion if there is no entry.
pub(crate) struct Row<'a> {
    pub(crate) key: &'a Key,
    pub(crate) entry: Option<&'a Entry>,
    /// The ciphertext to write instead of the entry's value.
    pub(crate) sealed: Option<&'a [u8]>,
    /// The revision of the change.
    pub(crate) revision: Revision,
}

impl Row<'_> {
    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        out.push(if self.entry.is_some() { PUT } else { DELETE });
        bytes(out, self.key.collection.as_bytes());
        bytes(out, self.key.name.as_bytes());
        let Some(entry) = self.entry else { return number(out, self.revision.0) };
        let optional = |value: Option<u64>| value.map_or(0, |value| value.saturating_add(1));
        let revision_at = entry.revision_at.map(|at| at as u64);
        [entry.modified.0, entry.created.0, entry.version, optional(entry.expires_at), optional(revision_at)]
            .into_iter()
            .for_each(|word| number(out, word));
        bytes(out, self.sealed.unwrap_or(&entry.value));
    }
}

/// Encodes a row that marks a collection as one whose writes may be lost in a crash. Its history is complete after
/// `floor`.
pub(crate) fn relaxed(out: &mut Vec<u8>, collection: &str, floor: Revision) {
    out.push(RELAXED);
    bytes(out, collection.as_bytes());
    number(out, floor.0);
}

fn number(out: &mut Vec<u8>, mut value: u64) {
    while value >= 0x80 {
        out.push(value.to_le_bytes()[0] | 0x80);
        value >>= 7;
    }
    out.push(value.to_le_bytes()[0]);
}

fn bytes(out: &mut Vec<u8>, value: &[u8]) {
    number(out, value.len() as u64);
    out.extend_from_slice(value);
}

/// A decoded row.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Record<'a> {
    Put { collection: &'a str, name: &'a str, meta: EntryMeta, value: &'a [u8] },
    Delete { collection: &'a str, name: &'a str, revision: Revision },
    Relaxed { collection: &'a str, floor: Revision },
}

/// An entry without its value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct EntryMeta {
    modified: Revision,
    created: Revision,
    version: u64,
    expires_at: Option<u64>,
    revision_at: Option<usize>,
}

impl EntryMeta {
    pub(crate) fn entry(self, name: Arc<str>) -> Entry {
        let Self { modified, created, version, expires_at, revision_at } = self;
        Entry { modified, created, version, expires_at, revision_at, name: Some(name), ..Entry::default() }
    }
}

/// A payload decoder. Its methods return `None` on malformed input.
pub(crate) struct Payload<'a>(pub(crate) &'a [u8]);

impl<'a> Payload<'a> {
    pub(crate) fn open(bytes: &'a [u8]) -> Option<(Checkpoint, Self)> {
        let mut rest = Self(bytes);
        let [revision, reserved, time, end] = [rest.number()?, rest.number()?, rest.number()?, rest.number()?];
        Some((Checkpoint { revision, reserved, time, last: end > 0, copied: end > 1 }, rest))
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn record(&mut self) -> Option<Record<'a>> {
        let kind = self.byte()?;
        let collection = self.text()?;
        if kind == RELAXED {
            return Some(Record::Relaxed { collection, floor: self.revision()? });
        }
        let name = self.text()?;
        match kind {
            PUT => {
                let meta = EntryMeta {
                    modified: self.revision()?,
                    created: self.revision()?,
                    version: self.number()?,
                    expires_at: self.number()?.checked_sub(1),
                    revision_at: self.number()?.checked_sub(1).and_then(|at| usize::try_from(at).ok()),
                };
                Some(Record::Put { collection, name, meta, value: self.bytes()? })
            }
            DELETE => Some(Record::Delete { collection, name, revision: self.revision()? }),
            _ => None,
        }
    }

    fn byte(&mut self) -> Option<u8> {
        let (first, rest) = self.0.split_first()?;
        self.0 = rest;
        Some(*first)
    }

    fn number(&mut self) -> Option<u64> {
        let mut value = 0;
        for shift in (0..64).step_by(7) {
            let byte = self.byte()?;
            value |= u64::from(byte & 0x7f) << shift;
            if byte & 0x80 == 0 {
                return Some(value);
            }
        }
        None
    }

    fn revision(&mut self) -> Option<Revision> {
        self.number().map(Revision)
    }

    fn bytes(&mut self) -> Option<&'a [u8]> {
        let length = usize::try_from(self.number()?).ok()?;
        let (value, rest) = self.0.split_at_checked(length)?;
        self.0 = rest;
        Some(value)
    }

    fn text(&mut self) -> Option<&'a str> {
        std::str::from_utf8(self.bytes()?).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rows_round_trip() {
        let checkpoint = Checkpoint { revision: u64::MAX, reserved: 300, time: 0, last: true, copied: true };
        let key = Key::new("pods", "a/b");
        let entry = Entry {
            value: "value".into(),
            created: Revision(1),
            modified: Revision(128),
            version: 3,
            expires_at: Some(0),
            revision_at: None,
            ..Entry::default()
        };
        let mut out = Vec::new();
        checkpoint.encode(&mut out);
        Row { key: &key, entry: Some(&entry), sealed: Some(b"sealed"), revision: Revision(9) }.encode(&mut out);
        Row { key: &key, entry: None, sealed: None, revision: Revision(9) }.encode(&mut out);
        relaxed(&mut out, "leases", Revision(4));
        let (decoded, mut payload) = Payload::open(&out).expect("facts");
        assert_eq!(decoded, checkpoint);
        let Some(Record::Put { collection: "pods", name: "a/b", meta, value: b"sealed" }) = payload.record() else {
            panic!("no put");
        };
        let restored = meta.entry("a/b".into());
        assert_eq!((restored.created, restored.modified, restored.version), (Revision(1), Revision(128), 3));
        assert_eq!((restored.expires_at, restored.revision_at, restored.name()), (Some(0), None, "a/b"));
        assert_eq!(payload.record(), Some(Record::Delete { collection: "pods", name: "a/b", revision: Revision(9) }));
        assert_eq!(payload.record(), Some(Record::Relaxed { collection: "leases", floor: Revision(4) }));
        assert!(payload.is_empty() && payload.record().is_none());
        for end in 0..out.len() {
            let Some((_, mut cut)) = Payload::open(&out[..end]) else { continue };
            while cut.record().is_some() {}
        }
    }
}
