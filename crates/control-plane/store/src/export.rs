//! All entries of a store, for moving them to another engine.

use std::sync::Arc;

use crate::memory::Memory;
use crate::{Entry, Key, Revision, Write};

/// Limits what an import writes at once.
const BATCH_WRITES_MAX: usize = 100;
const BATCH_BYTES_MAX: usize = 512 << 10;

/// The entries of a store at one revision. Importing them assigns new revisions, and keeps the order between collections.
pub struct Export {
    pub(crate) revision: Revision,
    /// Oldest first.
    entries: Vec<(Arc<str>, Arc<Entry>)>,
}

impl Export {
    pub(crate) fn of(memory: &Memory) -> Self {
        let mut entries = Vec::new();
        for (collection, members) in memory.capture() {
            entries.extend(members.into_iter().map(|entry| (Arc::clone(&collection), entry)));
        }
        Self::sorted(memory.read().revision, entries)
    }

    pub(crate) fn sorted(revision: Revision, mut entries: Vec<(Arc<str>, Arc<Entry>)>) -> Self {
        entries.sort_by_key(|(_, entry)| entry.modified);
        Self { revision, entries }
    }

    /// Assembles an export from the entries that [`Self::entries`] returned at `revision`.
    #[must_use]
    pub fn new(revision: Revision, entries: Vec<(Key, Entry)>) -> Self {
        let named = |(key, entry): (Key, Entry)| (key.collection, Arc::new(Entry { name: Some(key.name), ..entry }));
        Self { revision, entries: entries.into_iter().map(named).collect() }
    }

    /// Returns the revision of the store.
    #[must_use]
    pub fn revision(&self) -> Revision {
        self.revision
    }

    /// Returns each entry with its collection, the oldest first.
    #[must_use]
    pub fn entries(&self) -> &[(Arc<str>, Arc<Entry>)] {
        &self.entries
    }

    /// Returns the number of entries.
    #[must_use]
    pub fn count(&self) -> usize {
        self.entries.len()
    }

    /// Returns the writes that recreate the entries, in groups. A large entry is alone in its group.
    pub(crate) fn batches(&self) -> impl Iterator<Item = Vec<Write>> + Send {
        let mut rest = self.entries.iter().peekable();
        std::iter::from_fn(move || {
            let mut writes = Vec::new();
            let mut bytes = 0;
            while let Some((collection, entry)) = rest.next_if(|(_, entry)| {
                writes.is_empty() || (writes.len() < BATCH_WRITES_MAX && bytes + entry.value.len() <= BATCH_BYTES_MAX)
            }) {
                bytes += entry.value.len();
                writes.push(entry.to_write(Key::new(Arc::clone(collection), entry.name())));
            }
            (!writes.is_empty()).then_some(writes)
        })
    }
}
