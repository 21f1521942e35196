//! Rebuilds the state and the recent history from disk, so that watches and ranges can resume after a restart.

use std::collections::{BTreeMap, HashMap, HashSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use crate::record::{Checkpoint, EntryMeta, Payload, Record};
use crate::{Encryptor, Entry, Key, Limits, Revision, SealError, StoreError};

/// A change replayed from disk.
pub(crate) struct ReplayedEvent {
    pub(crate) revision: Revision,
    pub(crate) key: Key,
    pub(crate) entry: Option<Arc<Entry>>,
    pub(crate) prev: Option<Arc<Entry>>,
}

/// The history recovered from disk.
#[derive(Default)]
pub(crate) struct History {
    /// In revision order.
    pub(crate) events: Vec<ReplayedEvent>,
    /// The history is complete after this revision.
    pub(crate) floor: Revision,
    /// Later floors of collections for which a crash may have lost changes that clients saw.
    pub(crate) floors: HashMap<Arc<str>, Revision>,
}

/// The state accumulated while frames are read.
pub(crate) struct Replay<'a> {
    seal: Option<&'a dyn Encryptor>,
    age_max: Duration,
    bytes_max: u64,
    collections: HashSet<Arc<str>>,
    entries: BTreeMap<Key, Arc<Entry>>,
    /// Entries that could not be decrypted, with the error. A later frame may still replace them.
    undecryptable: HashMap<Key, String>,
    relaxed: HashMap<Arc<str>, Revision>,
    /// Each with the Unix time at which it reached the disk.
    events: VecDeque<(u64, ReplayedEvent)>,
    events_bytes: u64,
    floor: Revision,
    checkpoint: Checkpoint,
}

impl<'a> Replay<'a> {
    pub(crate) fn new(seal: Option<&'a dyn Encryptor>, limits: &Limits) -> Self {
        Self {
            seal,
            age_max: limits.history_disk_age_min,
            bytes_max: limits.history_disk_bytes_max,
            collections: HashSet::new(),
            entries: BTreeMap::new(),
            undecryptable: HashMap::new(),
            relaxed: HashMap::new(),
            events: VecDeque::new(),
            events_bytes: 0,
            floor: Revision(0),
            checkpoint: Checkpoint::default(),
        }
    }

    /// Returns the checkpoint of the last frame.
    pub(crate) fn checkpoint(&self) -> Checkpoint {
        self.checkpoint
    }

    /// Applies a snapshot frame, which carries no history. Returns whether it is the last one.
    pub(crate) fn restore(&mut self, payload: &[u8]) -> Option<bool> {
        self.read(payload)?;
        self.clear_history(Revision(self.checkpoint.revision));
        // In a snapshot, `last` does not mean a clean shutdown.
        Some(std::mem::take(&mut self.checkpoint.last))
    }

    /// Applies a log frame.
    pub(crate) fn read(&mut self, payload: &[u8]) -> Option<()> {
        let (checkpoint, rows) = Payload::open(payload)?;
        if std::mem::replace(&mut self.checkpoint, checkpoint).copied {
            self.clear_history(Revision(checkpoint.revision));
        }
        self.read_rows(rows)
    }

    /// Applies the rows of a frame, or those that follow the last frame.
    pub(crate) fn read_rows(&mut self, mut rows: Payload<'_>) -> Option<()> {
        while !rows.is_empty() {
            match rows.record()? {
                Record::Put { collection, name, meta, value } => self.put(self.key(collection, name), meta, value),
                Record::Delete { collection, name, revision } => self.delete(self.key(collection, name), revision),
                Record::Relaxed { collection, floor } => drop(self.relaxed.insert(self.collection(collection), floor)),
            }
        }
        self.trim();
        Some(())
    }

    fn collection(&self, name: &str) -> Arc<str> {
        self.collections.get(name).cloned().unwrap_or_else(|| name.into())
    }

    fn key(&self, collection: &str, name: &str) -> Key {
        Key { collection: self.collection(collection), name: name.into() }
    }

    fn put(&mut self, key: Key, meta: EntryMeta, stored: &[u8]) {
        self.collections.insert(Arc::clone(&key.collection));
        let opened = match self.seal.map(|seal| seal.open(&key, stored)).transpose() {
            Ok(opened) => opened.unwrap_or_default(),
            Err(SealError(error)) => {
                self.entries.remove(&key);
                self.undecryptable.insert(key, error);
                return;
            }
        };
        let mut entry = meta.entry(Arc::clone(&key.name));
        entry.value = opened.value.map_or_else(|| stored.to_vec().into(), Into::into);
        entry.seal = opened.id;
        let revision = entry.modified;
        let entry = Arc::new(entry);
        let prev = self.entries.insert(key.clone(), Arc::clone(&entry));
        let before = prev.as_ref().map(|prev| (prev.created, prev.version.saturating_add(1)));
        if before.unwrap_or((revision, 1)) != (entry.created, entry.version) {
            self.raise_floor(&key.collection, revision);
        }
        self.push_event(ReplayedEvent { revision, key, entry: Some(entry), prev });
    }

    fn delete(&mut self, key: Key, revision: Revision) {
        let prev = self.entries.remove(&key);
        if prev.is_some() || self.undecryptable.contains_key(&key) {
            self.push_event(ReplayedEvent { revision, key, entry: None, prev });
        } else {
            self.raise_floor(&key.collection, revision);
        }
    }

    /// Moves a collection's floor past a gap. Only the last relaxed write to a key between two commits reaches the
    /// disk, so a watcher that saw the others has to relist.
    fn raise_floor(&mut self, collection: &str, revision: Revision) {
        if let Some(floor) = self.relaxed.get_mut(collection) {
            *floor = revision.max(*floor);
        }
    }

    fn push_event(&mut self, event: ReplayedEvent) {
        if self.undecryptable.remove(&event.key).is_some() {
            // The previous value is unreadable, so the history restarts here.
            self.clear_history(event.revision);
            return;
        }
        self.events_bytes += event.bytes();
        self.events.push_back((self.checkpoint.time, event));
    }

    fn clear_history(&mut self, revision: Revision) {
        self.events.clear();
        self.events_bytes = 0;
        self.floor = self.floor.max(revision);
    }

    /// Drops events that exceed the age limit, relative to the last commit, or the size limit.
    fn trim(&mut self) {
        let oldest = self.checkpoint.time.saturating_sub(self.age_max.as_secs());
        while let Some((time, event)) = self.events.front()
            && (*time < oldest || self.events_bytes > self.bytes_max)
        {
            self.events_bytes -= event.bytes();
            self.floor = self.floor.max(event.revision);
            self.events.pop_front();
        }
    }

    /// Returns whether any value could not be decrypted.
    pub(crate) fn has_undecryptable(&self) -> bool {
        !self.undecryptable.is_empty()
    }

    /// Discards the entries that could not be decrypted. Returns whether there were any.
    pub(crate) fn drop_undecryptable(&mut self) -> bool {
        let undecryptable = std::mem::take(&mut self.undecryptable);
        for (key, error) in &undecryptable {
            tracing::warn!(collection = %key.collection, name = %key.name, %error, "dropping an object that cannot be decrypted");
        }
        if !undecryptable.is_empty() {
            self.clear_history(Revision(self.checkpoint.revision));
        }
        !undecryptable.is_empty()
    }

    /// Returns the entries and the history.
    pub(crate) fn finish(self) -> Result<(Vec<(Key, Arc<Entry>)>, History), StoreError> {
        if let Some((key, detail)) = self.undecryptable.into_iter().next() {
            let detail =
                format!("{detail}; to continue without the objects it encrypted, start once with --accept-data-loss");
            return Err(StoreError::Encryption { key, detail });
        }
        let mut events: Vec<ReplayedEvent> = self.events.into_iter().map(|(_, event)| event).collect();
        // Relaxed writes may reach the disk out of revision order.
        events.sort_by_key(|event| event.revision);
        let history = History { events, floor: self.floor, floors: self.relaxed };
        Ok((self.entries.into_iter().collect(), history))
    }
}

impl ReplayedEvent {
    /// Returns the memory that the event retains.
    fn bytes(&self) -> u64 {
        self.prev.as_ref().map_or(0, |entry| entry.value.len() as u64)
    }
}
