//! Lets lists and watches of one node's pods, or of one object, cost what they select and not what the collection holds.

use std::collections::{BTreeSet, VecDeque};
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::sync::Arc;

use foldhash::HashMap;
use tokio::sync::watch;

use crate::{Entry, Event, Revision};

/// Revisions remembered per topic. A watch that is further behind scans the collection's history.
const TOPIC_REVISIONS_MAX: usize = 128;

/// Returns the indexed field of a stored value.
pub type Extract = fn(&[u8]) -> String;

/// Selects the entries whose indexed field has one value, and rarely some others, because fields are compared by hash.
/// A collection has one index, built on first use: all its users must pass the same [`Extract`].
#[derive(Debug, Clone, Copy)]
pub struct Indexed {
    pub(crate) extract: Extract,
    pub(crate) hash: u64,
}

impl Indexed {
    /// Selects the entries for which `extract` yields `value`. Hashes are compared, so callers must check the results.
    #[must_use]
    pub fn new(extract: Extract, value: &str) -> Self {
        Self { extract, hash: hash(value) }
    }
}

fn hash(value: &str) -> u64 {
    BuildHasherDefault::<DefaultHasher>::new().hash_one(value)
}

/// The names of a collection by the hash of their indexed field.
pub(crate) struct Index {
    pub(crate) extract: Extract,
    names: HashMap<u64, BTreeSet<Arc<str>>>,
}

impl Index {
    pub(crate) fn new(extract: Extract) -> Self {
        Self { extract, names: HashMap::default() }
    }

    pub(crate) fn hash_of(&self, entry: &Entry) -> u64 {
        *entry.indexed.get_or_init(|| hash(&(self.extract)(&entry.value)))
    }

    pub(crate) fn replace(&mut self, name: &Arc<str>, old: Option<&Entry>, new: Option<&Entry>) {
        let old = old.map(|entry| self.hash_of(entry));
        let new = new.map(|entry| self.hash_of(entry));
        if old == new {
            return;
        }
        if let Some(old) = old
            && let Some(names) = self.names.get_mut(&old)
        {
            names.remove(name);
            if names.is_empty() {
                self.names.remove(&old);
            }
        }
        if let Some(new) = new {
            self.names.entry(new).or_default().insert(Arc::clone(name));
        }
    }

    pub(crate) fn names(&self, hash: u64) -> impl Iterator<Item = &Arc<str>> {
        self.names.get(&hash).into_iter().flatten()
    }
}

/// What a narrow watch waits for.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) enum TopicKey {
    Name(Arc<str>),
    Indexed(u64),
}

impl TopicKey {
    /// Returns the topics that an event belongs to.
    pub(crate) fn of(event: &Event, index: Option<&Index>) -> impl Iterator<Item = Self> {
        let indexed = |entry: &Option<Arc<Entry>>| Some(Self::Indexed(index?.hash_of(entry.as_ref()?)));
        [Some(Self::Name(Arc::clone(&event.name))), indexed(&event.prev), indexed(&event.entry)].into_iter().flatten()
    }
}

/// The recent changes that concern the watches of one [`TopicKey`].
pub(crate) struct Topic {
    /// Every revision after `floor` that changed something of this topic, oldest first.
    revisions: VecDeque<Revision>,
    floor: Revision,
    pub(crate) changed: watch::Sender<Revision>,
}

impl Topic {
    pub(crate) fn new(floor: Revision) -> Self {
        Self { revisions: VecDeque::new(), floor, changed: watch::Sender::new(floor) }
    }

    pub(crate) fn record(&mut self, revision: Revision) {
        if self.revisions.back() == Some(&revision) {
            return;
        }
        if self.revisions.len() == TOPIC_REVISIONS_MAX {
            self.floor = self.revisions.pop_front().unwrap_or(self.floor);
        }
        self.revisions.push_back(revision);
        self.changed.send_replace(revision);
    }

    /// Forgets everything up to `revision`, and wakes the watches.
    pub(crate) fn reset(&mut self, revision: Revision) {
        self.revisions.clear();
        self.floor = revision;
        self.changed.send_replace(revision);
    }

    /// Returns the topic's revisions after `after`, or `None` if not all of them are known.
    pub(crate) fn after(&self, after: Revision) -> Option<impl Iterator<Item = Revision> + Clone> {
        let start = self.revisions.partition_point(|revision| *revision <= after);
        (after >= self.floor).then(|| self.revisions.range(start..).copied())
    }
}
