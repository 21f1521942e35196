//! From what lies on the disk to what there is, and to what happened lately: with that, watches and ranges go on where they
//! were after a restart.

use std::collections::{BTreeMap, HashMap, HashSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use crate::record::{Facts, Payload, Record, Written};
use crate::{Entry, Key, Limits, Revision, Seal, StoreError};

/// One change of the time before the start.
pub(crate) struct Replayed {
    pub(crate) revision: Revision,
    pub(crate) key: Key,
    pub(crate) entry: Option<Arc<Entry>>,
    pub(crate) prev: Option<Arc<Entry>>,
}

/// What is known of the time before the start.
#[derive(Default)]
pub(crate) struct Past {
    /// In order.
    pub(crate) events: Vec<Replayed>,
    /// All changes after this revision are known.
    pub(crate) floor: Revision,
    /// Where that is later, as a crash may have lost changes that were seen.
    pub(crate) floors: HashMap<Arc<str>, Revision>,
}

/// A state that grows by what is read.
pub(crate) struct Replay<'a> {
    seal: Option<&'a dyn Seal>,
    age_max: Duration,
    bytes_max: u64,
    collections: HashSet<Arc<str>>,
    entries: BTreeMap<Key, Arc<Entry>>,
    /// Entries whose values cannot be opened, and why. They may have been replaced since.
    shut: HashMap<Key, String>,
    relaxed: HashMap<Arc<str>, Revision>,
    /// With the time when they reached the disk, in seconds.
    events: VecDeque<(u64, Replayed)>,
    events_bytes: u64,
    floor: Revision,
    facts: Facts,
}

impl<'a> Replay<'a> {
    pub(crate) fn new(seal: Option<&'a dyn Seal>, limits: &Limits) -> Self {
        Self {
            seal,
            age_max: limits.history_disk_age_min,
            bytes_max: limits.history_disk_bytes_max,
            collections: HashSet::new(),
            entries: BTreeMap::new(),
            shut: HashMap::new(),
            relaxed: HashMap::new(),
            events: VecDeque::new(),
            events_bytes: 0,
            floor: Revision(0),
            facts: Facts::default(),
        }
    }

    /// What the last frame said.
    pub(crate) fn facts(&self) -> Facts {
        self.facts
    }

    /// A frame of a snapshot: nothing is known of how things came to be. Returns whether it is the last one.
    pub(crate) fn restore(&mut self, payload: &[u8]) -> Option<bool> {
        self.read(payload)?;
        self.forget(Revision(self.facts.revision));
        // That says nothing about how the process ended.
        Some(std::mem::take(&mut self.facts.last))
    }

    /// A frame of a log.
    pub(crate) fn read(&mut self, payload: &[u8]) -> Option<()> {
        let (facts, mut rows) = Payload::open(payload)?;
        if std::mem::replace(&mut self.facts, facts).copied {
            self.forget(Revision(facts.revision));
        }
        while !rows.is_empty() {
            match rows.record()? {
                Record::Put { collection, name, facts, value } => self.put(self.key(collection, name), facts, value),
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

    fn put(&mut self, key: Key, facts: Written, stored: &[u8]) {
        self.collections.insert(Arc::clone(&key.collection));
        let opened = match self.seal.map(|seal| seal.open(&key, stored)).transpose() {
            Ok(opened) => opened.unwrap_or_default(),
            Err(why) => {
                self.entries.remove(&key);
                self.shut.insert(key, why);
                return;
            }
        };
        let mut entry = facts.entry(Arc::clone(&key.name));
        entry.value = opened.value.map_or_else(|| stored.to_vec().into(), Into::into);
        entry.seal = opened.id;
        let (revision, entry) = (entry.modified, Arc::new(entry));
        let prev = self.entries.insert(key.clone(), Arc::clone(&entry));
        let before = prev.as_ref().map(|prev| (prev.created, prev.version + 1));
        if before.unwrap_or((revision, 1)) != (entry.created, entry.version) {
            self.skip(&key.collection, revision);
        }
        self.note(Replayed { revision, key, entry: Some(entry), prev });
    }

    fn delete(&mut self, key: Key, revision: Revision) {
        let prev = self.entries.remove(&key);
        if prev.is_some() || self.shut.contains_key(&key) {
            self.note(Replayed { revision, key, entry: None, prev });
        } else {
            self.skip(&key.collection, revision);
        }
    }

    /// Of relaxed writes between two commits only the last one of a name is on the disk. Somebody may have seen the others,
    /// and has to start over.
    fn skip(&mut self, collection: &str, revision: Revision) {
        if let Some(floor) = self.relaxed.get_mut(collection) {
            *floor = revision.max(*floor);
        }
    }

    fn note(&mut self, event: Replayed) {
        if self.shut.remove(&event.key).is_some() {
            // What was before cannot be shown.
            self.forget(event.revision);
            return;
        }
        self.events_bytes += event.bytes();
        self.events.push_back((self.facts.time, event));
    }

    fn forget(&mut self, revision: Revision) {
        self.events.clear();
        self.events_bytes = 0;
        self.floor = self.floor.max(revision);
    }

    /// Keeps what is young, as seen from the last commit, and not too much.
    fn trim(&mut self) {
        let oldest = self.facts.time.saturating_sub(self.age_max.as_secs());
        while let Some((time, event)) = self.events.front()
            && (*time < oldest || self.events_bytes > self.bytes_max)
        {
            self.events_bytes -= event.bytes();
            self.floor = self.floor.max(event.revision);
            self.events.pop_front();
        }
    }

    /// Whether there are values that cannot be opened.
    pub(crate) fn is_shut(&self) -> bool {
        !self.shut.is_empty()
    }

    /// Goes on without what cannot be opened. Returns whether there was such.
    pub(crate) fn leave_out(&mut self) -> bool {
        let shut = std::mem::take(&mut self.shut);
        for (key, why) in &shut {
            tracing::warn!(collection = %key.collection, name = %key.name, %why, "going on without an object that cannot be opened");
        }
        if !shut.is_empty() {
            self.forget(Revision(self.facts.revision));
        }
        !shut.is_empty()
    }

    /// What there is, and what is known of the past.
    pub(crate) fn finish(self) -> Result<(Vec<(Key, Arc<Entry>)>, Past), StoreError> {
        if let Some((key, detail)) = self.shut.into_iter().next() {
            let detail = format!("{detail}; to go on without what it wrote, start once with --accept-data-loss");
            return Err(StoreError::Seal { key, detail });
        }
        let mut events: Vec<Replayed> = self.events.into_iter().map(|(_, event)| event).collect();
        // Writes that were acknowledged early reached the disk late.
        events.sort_by_key(|event| event.revision);
        let past = Past { events, floor: self.floor, floors: self.relaxed };
        Ok((self.entries.into_iter().collect(), past))
    }
}

impl Replayed {
    /// What is kept because of it.
    fn bytes(&self) -> u64 {
        self.prev.as_ref().map_or(0, |entry| entry.value.len() as u64)
    }
}
