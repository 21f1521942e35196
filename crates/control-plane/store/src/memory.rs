//! The current state and recent history in memory, from which reads and watches are served.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound;
use std::sync::{Arc, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};
use std::time::{Duration, Instant};

use foldhash::HashMap;
use tokio::sync::watch;

use crate::index::{Extract, Index, Topic, TopicKey};
use crate::replay::History;
use crate::snapshot::State as Captured;
use crate::{Entry, Event, Key, Page, Range, Revision, StoreError};

/// Size and retention limits of a store.
#[derive(Debug, Clone, Copy)]
pub struct Limits {
    /// Maximum size of the current entries. See [`crate::Allowance`].
    pub bytes_max: u64,
    /// Like `bytes_max`, for the entries together with all of their `derived_bytes`. A store that opens with nearly as
    /// much or more gets a quarter more than it has, up to twice the limit.
    pub memory_bytes_max: u64,
    /// The limit on memory that was in effect when the store was last open. It is not raised beyond this again, or each
    /// restart would add a quarter.
    pub earlier_memory_bytes_max: u64,
    /// Estimates the memory that the store's readers keep for a value of a collection. What is far more than the value
    /// itself counts toward `bytes_max` too. It must not depend on the revision in the value.
    pub derived_bytes: fn(&str, &[u8]) -> usize,
    /// Maximum size of the events of all collections together. The collection that has most loses its oldest.
    pub history_total_bytes_max: u64,
    /// Events younger than this are kept, subject to the count and size limits.
    pub history_age_min: Duration,
    /// Maximum number of events per collection.
    pub history_events_max: usize,
    /// Size of a collection's events above which only fresh ones are kept.
    pub history_bytes_max: usize,
    /// Events younger than this count as fresh and remain available to lagging watchers.
    pub history_fresh_age: Duration,
    /// Maximum size of a collection's events, including fresh ones.
    pub history_burst_bytes_max: usize,
    /// How long logs superseded by a snapshot are retained, so that watches can resume after a restart.
    pub history_disk_age_min: Duration,
    /// Maximum size of those logs.
    pub history_disk_bytes_max: u64,
    /// A snapshot is taken once the log exceeds both this and the size of the state.
    pub log_bytes_min: u64,
    /// Ranges at revisions older than this are rejected.
    pub range_age_max: Duration,
    /// Maximum delay before relaxed writes reach the disk.
    pub relaxed_age_max: Duration,
    /// Disk space reserved so that objects can still be deleted when the disk is full.
    pub reserve_bytes: u64,
    /// Disk space that is allocated ahead of the log's end, so that all writes succeed for a while after something else
    /// has filled the disk.
    pub log_headroom_bytes: u64,
    /// Maximum number of transactions queued for the writer.
    pub queue_max: usize,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            // Source: etcd's `--quota-backend-bytes`.
            bytes_max: 2 << 30,
            memory_bytes_max: u64::MAX,
            earlier_memory_bytes_max: u64::MAX,
            derived_bytes: |_, _| 0,
            history_total_bytes_max: u64::MAX,
            history_age_min: Duration::from_secs(10 * 60),
            history_events_max: 100_000,
            history_bytes_max: 16 * 1024 * 1024,
            history_fresh_age: Duration::from_secs(75),
            history_burst_bytes_max: 256 * 1024 * 1024,
            history_disk_age_min: Duration::from_secs(5 * 60),
            history_disk_bytes_max: 64 * 1024 * 1024,
            log_bytes_min: 16 * 1024 * 1024,
            range_age_max: Duration::from_secs(5 * 60),
            relaxed_age_max: Duration::from_secs(60),
            reserve_bytes: 8 * 1024 * 1024,
            log_headroom_bytes: 8 * 1024 * 1024,
            queue_max: 16_384,
        }
    }
}

impl Limits {
    pub(crate) fn derived_bytes_of(&self, collection: &str, value: &[u8]) -> u32 {
        u32::try_from((self.derived_bytes)(collection, value)).unwrap_or(u32::MAX)
    }
}

pub(crate) struct Collection {
    pub(crate) entries: BTreeMap<Arc<str>, Arc<Entry>>,
    /// Total size of the entries' values.
    bytes: usize,
    pub(crate) events: VecDeque<Arc<Event>>,
    /// Memory retained by the events.
    events_bytes: usize,
    /// The sum of their [`Event::bytes_max`].
    events_bytes_max: u64,
    /// The oldest revision that a watch can start from.
    floor: Revision,
    changed: watch::Sender<Revision>,
    index: Option<Index>,
    topics: HashMap<TopicKey, Topic>,
}

pub(crate) struct State {
    pub(crate) collections: HashMap<Arc<str>, Collection>,
    pub(crate) revision: Revision,
    /// The oldest revision that a range can be read at.
    pub(crate) compacted: Revision,
    /// The start of the history for collections without a floor of their own.
    floor: Revision,
    /// The last change of every collection that is absent: the revision at process start, or that of a dropped collection.
    start: Revision,
    /// Periodic samples of the current revision, oldest first.
    samples: VecDeque<(Instant, Revision)>,
}

pub(crate) struct Memory {
    state: RwLock<State>,
    limits: Limits,
    /// The error of the last write, if it failed.
    write_error: RwLock<Option<StoreError>>,
}

/// A change committed by the writer.
pub(crate) struct Change {
    pub(crate) key: Key,
    pub(crate) entry: Option<Arc<Entry>>,
    pub(crate) revision: Revision,
}

impl Collection {
    /// `changed` is the revision of the last known change.
    fn new(floor: Revision, changed: Revision) -> Self {
        Self {
            entries: BTreeMap::new(),
            bytes: 0,
            events: VecDeque::new(),
            events_bytes: 0,
            events_bytes_max: 0,
            floor,
            changed: watch::Sender::new(changed),
            index: None,
            topics: HashMap::default(),
        }
    }

    /// Sets the entry for `name`, or removes it if `entry` is `None`. Returns the previous entry.
    fn put(&mut self, name: &Arc<str>, entry: Option<&Arc<Entry>>) -> Option<Arc<Entry>> {
        let prev = match entry {
            Some(entry) => self.entries.insert(Arc::clone(name), Arc::clone(entry)),
            None => self.entries.remove(name),
        };
        let size = |entry: Option<&Arc<Entry>>| entry.map_or(0, |entry| entry.value.len());
        self.bytes = self.bytes + size(entry) - size(prev.as_ref());
        if let Some(index) = &mut self.index {
            index.replace(name, prev.as_deref(), entry.map(AsRef::as_ref));
        }
        prev
    }

    fn notify_topics(&mut self, event: &Event) {
        if self.topics.is_empty() {
            return;
        }
        for key in TopicKey::of(event, self.index.as_ref()) {
            if let Some(topic) = self.topics.get_mut(&key) {
                topic.record(event.revision);
            }
        }
    }

    /// Returns the events after `after` that may belong to the topic, or `None` if some have left the history.
    fn candidates(&self, topic: Option<&TopicKey>, after: Revision) -> Option<impl Iterator<Item = &Arc<Event>>> {
        let known = topic.and_then(|key| self.topics.get(key)?.after(after));
        let is_complete = match &known {
            Some(revisions) => revisions.clone().next().is_none_or(|first| first > self.floor),
            None => after >= self.floor,
        };
        let all = known.is_none().then(|| self.events_after(after));
        let of_topic = known.into_iter().flatten().flat_map(|revision| {
            self.events_after(Revision(revision.0 - 1)).take_while(move |event| event.revision == revision)
        });
        is_complete.then(|| all.into_iter().flatten().chain(of_topic))
    }

    fn range(&self, prefix: &str, after: Option<&str>) -> impl Iterator<Item = (&Arc<str>, &Arc<Entry>)> {
        let start = match after {
            Some(after) if after >= prefix => Bound::Excluded(after),
            _ => Bound::Included(prefix),
        };
        let prefix_end = prefix_end(prefix);
        let end = match (prefix_end.as_deref(), after) {
            (Some(end), Some(after)) if after >= end => Bound::Included(after),
            (Some(end), _) => Bound::Excluded(end),
            (None, _) => Bound::Unbounded,
        };
        self.entries.range::<str, _>((start, end))
    }

    pub(crate) fn events_after(&self, revision: Revision) -> impl Iterator<Item = &Arc<Event>> {
        let start = self.events.partition_point(|event| event.revision <= revision);
        self.events.range(start..)
    }

    fn trim(&mut self, name: &str, limits: &Limits, now: Instant) {
        while let Some(oldest) = self.events.front() {
            let age = now.duration_since(oldest.at);
            let retain = age <= limits.history_fresh_age
                || (age <= limits.history_age_min && self.events_bytes <= limits.history_bytes_max);
            let within_limits =
                self.events.len() <= limits.history_events_max && self.events_bytes <= limits.history_burst_bytes_max;
            if retain && within_limits {
                break;
            }
            self.pop_event(name, limits);
        }
    }

    fn push_event(&mut self, name: &str, limits: &Limits, event: Arc<Event>) {
        self.events_bytes += event.bytes();
        self.events_bytes_max += event.bytes_max(name, limits);
        self.events.push_back(event);
    }

    fn pop_event(&mut self, name: &str, limits: &Limits) {
        let Some(oldest) = self.events.pop_front() else { return };
        self.floor = oldest.revision;
        self.events_bytes -= oldest.bytes();
        self.events_bytes_max -= oldest.bytes_max(name, limits);
    }
}

/// Returns the smallest string greater than all strings that start with `prefix`, if there is one.
fn prefix_end(prefix: &str) -> Option<String> {
    let mut text = prefix.to_owned();
    while let Some(last) = text.pop() {
        if let Some(next) = (u32::from(last) + 1..=u32::from(char::MAX)).find_map(char::from_u32) {
            text.push(next);
            return Some(text);
        }
    }
    None
}

impl State {
    /// Enforces [`Limits::history_total_bytes_max`].
    fn trim_largest_histories(&mut self, limits: &Limits) {
        while self.collections.values().map(|it| it.events_bytes_max).sum::<u64>() > limits.history_total_bytes_max {
            let largest = self.collections.iter_mut().max_by_key(|(_, collection)| collection.events_bytes_max);
            let Some((name, collection)) = largest else { return };
            collection.pop_event(name, limits);
        }
    }

    /// Drops the collections that have no entry, history or watch, such as those of deleted CRDs.
    fn drop_unused_collections(&mut self) {
        let compacted = self.compacted;
        let unused = self.collections.extract_if(|_, it| {
            let is_watched = it.changed.receiver_count() > 0 || !it.topics.is_empty() || it.index.is_some();
            it.entries.is_empty() && it.events.is_empty() && it.floor <= compacted && !is_watched
        });
        // A reader that has missed the last deletions must still learn of that.
        for (_, collection) in unused {
            self.floor = self.floor.max(collection.floor);
            self.start = self.start.max(*collection.changed.borrow());
        }
        self.collections.shrink_to(2 * self.collections.len());
    }

    /// Loads the history replayed from disk.
    fn load_history(&mut self, history: History, limits: &Limits) {
        let floor = self.floor;
        let start = self.start;
        let at = Instant::now();
        for (name, collection_floor) in history.floors {
            let collection = self.collections.entry(name).or_insert_with(|| Collection::new(floor, start));
            collection.floor = collection.floor.max(collection_floor);
        }
        for old in history.events {
            let collection =
                self.collections.entry(old.key.collection.clone()).or_insert_with(|| Collection::new(floor, start));
            if old.revision <= collection.floor {
                continue;
            }
            let name = old.key.name;
            let event =
                Event { revision: old.revision, name, entry: old.entry, prev: old.prev, at, note: Default::default() };
            collection.push_event(&old.key.collection, limits, Arc::new(event));
        }
    }
}

impl Memory {
    pub(crate) fn new(
        limits: Limits,
        revision: Revision,
        entries: impl IntoIterator<Item = (Key, Arc<Entry>)>,
        history: History,
    ) -> Self {
        let floor = history.floor;
        let mut state = State {
            collections: HashMap::default(),
            revision,
            compacted: floor,
            floor,
            start: revision,
            samples: VecDeque::from([(Instant::now(), revision)]),
        };
        for (key, entry) in entries {
            let collection =
                state.collections.entry(key.collection).or_insert_with(|| Collection::new(floor, revision));
            collection.put(&key.name, Some(&entry));
        }
        state.load_history(history, &limits);
        Self { state: RwLock::new(state), limits, write_error: RwLock::default() }
    }

    pub(crate) fn read(&self) -> RwLockReadGuard<'_, State> {
        self.state.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn write(&self) -> RwLockWriteGuard<'_, State> {
        self.state.write().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn write_error(&self) -> Option<StoreError> {
        self.write_error.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    pub(crate) fn set_write_error(&self, write_error: Option<StoreError>) {
        *self.write_error.write().unwrap_or_else(PoisonError::into_inner) = write_error;
    }

    pub(crate) fn limits(&self) -> &Limits {
        &self.limits
    }

    pub(crate) fn get(&self, key: &Key) -> Option<Arc<Entry>> {
        self.read().collections.get(&key.collection)?.entries.get(&key.name).cloned()
    }

    /// Makes the changes visible atomically.
    pub(crate) fn apply(&self, changes: Vec<Change>) {
        self.apply_with(changes, |_, _| {});
    }

    /// Like [`Self::apply`], and passes each change to `observe` with the entry that it replaces.
    pub(crate) fn apply_with(&self, changes: Vec<Change>, mut observe: impl FnMut(&Change, Option<&Entry>)) {
        let now = Instant::now();
        let mut guard = self.write();
        let state = &mut *guard;
        let mut touched: Vec<Arc<str>> = Vec::new();
        for change in changes {
            state.revision = state.revision.max(change.revision);
            let floor = state.floor;
            let start = state.start;
            let collection = state
                .collections
                .entry(Arc::clone(&change.key.collection))
                .or_insert_with(|| Collection::new(floor, start));
            let prev = collection.put(&change.key.name, change.entry.as_ref());
            observe(&change, prev.as_deref());
            let event = Arc::new(Event {
                revision: change.revision,
                name: change.key.name,
                entry: change.entry,
                prev,
                at: now,
                note: Default::default(),
            });
            collection.notify_topics(&event);
            collection.push_event(&change.key.collection, &self.limits, event);
            if collection.events.len() > self.limits.history_events_max
                || collection.events_bytes > self.limits.history_bytes_max
            {
                collection.trim(&change.key.collection, &self.limits, now);
            }
            if touched.last() != Some(&change.key.collection) {
                touched.push(change.key.collection);
            }
        }
        state.trim_largest_histories(&self.limits);

        let revision = state.revision;
        for name in &touched {
            if let Some(collection) = state.collections.get(name) {
                collection.changed.send_replace(revision);
            }
        }
    }

    /// Records that nothing changed up to `revision`.
    pub(crate) fn advance(&self, revision: Revision) {
        let mut state = self.write();
        state.revision = state.revision.max(revision);
    }

    /// Replaces the whole state. The history is dropped, so watches from before `revision` fail.
    pub(crate) fn reset(&self, revision: Revision, entries: Vec<(Key, Arc<Entry>)>) {
        let mut guard = self.write();
        let state = &mut *guard;
        (state.revision, state.compacted, state.floor, state.start) = (revision, revision, revision, revision);
        state.samples = VecDeque::from([(Instant::now(), revision)]);
        for collection in state.collections.values_mut() {
            // Receivers cannot read the collection before the lock is released.
            collection.changed.send_replace(revision);
            collection.topics.values_mut().for_each(|topic| topic.reset(revision));
            *collection = Collection {
                changed: collection.changed.clone(),
                index: collection.index.as_ref().map(|index| Index::new(index.extract)),
                topics: std::mem::take(&mut collection.topics),
                ..Collection::new(revision, revision)
            };
        }
        for (key, entry) in entries {
            let collection =
                state.collections.entry(key.collection).or_insert_with(|| Collection::new(revision, revision));
            collection.put(&key.name, Some(&entry));
        }
    }

    /// Returns the entry that `revision` wrote to `key`, if it is current or in the history.
    pub(crate) fn written_at(&self, key: &Key, revision: Revision) -> Option<Arc<Entry>> {
        let state = self.read();
        let collection = state.collections.get(&key.collection)?;
        let events = collection.events_after(Revision(revision.0.saturating_sub(1)));
        let past = events.take_while(|event| event.revision == revision).filter(|event| event.name == key.name);
        let mut versions = collection.entries.get(&key.name).into_iter().chain(past.flat_map(|event| &event.entry));
        versions.find(|entry| entry.modified == revision).cloned()
    }

    /// Drops expired history. Called periodically, outside the write path.
    pub(crate) fn prune(&self, now: Instant) {
        let mut guard = self.write();
        let state = &mut *guard;
        for (name, collection) in &mut state.collections {
            collection.trim(name, &self.limits, now);
            collection.topics.retain(|_, topic| topic.changed.receiver_count() > 0);
            collection.topics.shrink_to(2 * collection.topics.len());
            if collection.events.len() * 4 < collection.events.capacity() {
                collection.events.shrink_to_fit();
            }
        }
        let revision = state.revision;
        state.samples.push_back((now, revision));
        while let Some(&(at, sampled)) = state.samples.front() {
            if now.duration_since(at) <= self.limits.range_age_max {
                break;
            }
            state.compacted = state.compacted.max(sampled);
            state.samples.pop_front();
        }
        state.drop_unused_collections();
    }

    pub(crate) fn compact(&self, revision: Revision) {
        let mut state = self.write();
        state.compacted = state.compacted.max(revision.min(state.revision));
    }

    /// Returns the total size of all values.
    pub(crate) fn bytes(&self) -> u64 {
        self.read().collections.values().map(|collection| collection.bytes as u64).sum()
    }

    /// Returns all entries, for a snapshot.
    pub(crate) fn capture(&self) -> Captured {
        let state = self.read();
        let entries = |collection: &Collection| collection.entries.values().cloned().collect();
        state.collections.iter().map(|(name, collection)| (Arc::clone(name), entries(collection))).collect()
    }

    pub(crate) fn size(&self, collection: &str) -> (usize, usize) {
        let state = self.read();
        state.collections.get(collection).map_or((0, 0), |collection| (collection.entries.len(), collection.bytes))
    }

    pub(crate) fn local_range(&self, collection: &str, prefix: &str) -> Vec<Arc<Entry>> {
        let state = self.read();
        let Some(collection) = state.collections.get(collection) else { return Vec::new() };
        collection.range(prefix, None).map(|(_, entry)| Arc::clone(entry)).collect()
    }

    pub(crate) fn range(&self, range: &Range) -> Result<Page, StoreError> {
        if let Some(indexed) = range.indexed {
            self.ensure_index(&range.collection, indexed.extract);
        }
        let state = self.read();
        let latest = state.revision;
        let at = range.at.unwrap_or(latest);
        if at > latest {
            return Err(StoreError::Future { requested: at, latest });
        }
        if at < state.compacted {
            return Err(StoreError::Compacted { requested: at, oldest: state.compacted });
        }
        let Some(collection) = state.collections.get(&range.collection) else {
            return Ok(Page { entries: Vec::new(), revision: at, remaining: 0 });
        };
        if at < latest {
            if at < collection.floor {
                return Err(StoreError::Compacted { requested: at, oldest: collection.floor });
            }
            return Ok(range_at(collection, range, at));
        }
        if let (Some(indexed), Some(index)) = (range.indexed, &collection.index) {
            let names = index.names(indexed.hash).filter(|name| is_in_range(range, name));
            return Ok(page(names.filter_map(|name| collection.entries.get(name)), range, at));
        }
        Ok(page(collection.range(&range.prefix, range.after.as_deref()).map(|(_, entry)| entry), range, at))
    }

    /// Checks that a watch can start after `after` and returns a receiver for change notifications.
    pub(crate) fn subscribe(&self, name: &str, after: Revision) -> Result<watch::Receiver<Revision>, StoreError> {
        let receiver = self.changes(name);
        let state = self.read();
        let oldest = state.collections.get(name).map_or(state.floor, |collection| collection.floor);
        if after < oldest {
            return Err(StoreError::Compacted { requested: after, oldest });
        }
        Ok(receiver)
    }

    /// Builds the index of a collection that exists and has none yet.
    pub(crate) fn ensure_index(&self, name: &str, extract: Extract) {
        if self.read().collections.get(name).is_none_or(|collection| collection.index.is_some()) {
            return;
        }
        // Parses the entries before taking the lock, which would stop all reads and writes meanwhile.
        let mut index = Index::new(extract);
        for entry in self.local_range(name, "") {
            index.hash_of(&entry);
        }
        let mut state = self.write();
        let Some(collection) = state.collections.get_mut(name).filter(|collection| collection.index.is_none()) else {
            return;
        };
        collection.entries.iter().for_each(|(name, entry)| index.replace(name, None, Some(entry)));
        collection.index = Some(index);
    }

    /// Returns a receiver that is notified of the changes of one topic only.
    pub(crate) fn subscribe_topic(&self, name: &str, key: TopicKey) -> watch::Receiver<Revision> {
        let mut state = self.write();
        let floor = state.floor;
        let start = state.start;
        let collection = state.collections.entry(name.into()).or_insert_with(|| Collection::new(floor, start));
        let last_change = *collection.changed.borrow();
        collection.topics.entry(key).or_insert_with(|| Topic::new(last_change)).changed.subscribe()
    }

    pub(crate) fn changes(&self, name: &str) -> watch::Receiver<Revision> {
        if let Some(collection) = self.read().collections.get(name) {
            return collection.changed.subscribe();
        }
        let mut state = self.write();
        let floor = state.floor;
        let start = state.start;
        let collection = state.collections.entry(name.into()).or_insert_with(|| Collection::new(floor, start));
        collection.changed.subscribe()
    }

    pub(crate) fn collection_revision(&self, name: &str) -> Revision {
        let state = self.read();
        state.collections.get(name).map_or(state.start, |collection| *collection.changed.borrow())
    }

    /// Returns the events after `after`, up to the count and size limits, and the revision that the caller has then
    /// caught up to. The events of one revision are never split.
    pub(crate) fn events(
        &self,
        name: &str,
        (prefix, topic): (&str, Option<&TopicKey>),
        after: Revision,
        (events_max, bytes_max): (usize, usize),
    ) -> Result<(Vec<Arc<Event>>, Revision), StoreError> {
        let state = self.read();
        let Some(collection) = state.collections.get(name) else { return Ok((Vec::new(), state.revision.max(after))) };
        let Some(candidates) = collection.candidates(topic, after) else {
            return Err(StoreError::Compacted { requested: after, oldest: collection.floor });
        };
        let is_watched = |event: &&Arc<Event>| {
            event.name.starts_with(prefix)
                && topic.is_none_or(|topic| TopicKey::of(event, collection.index.as_ref()).any(|key| key == *topic))
        };
        let mut events: Vec<Arc<Event>> = Vec::new();
        let mut bytes: usize = 0;
        for event in candidates.filter(is_watched) {
            let is_full = events.len() >= events_max || bytes >= bytes_max;
            if is_full && events.last().is_some_and(|last| last.revision != event.revision) {
                let seen = events.last().map_or(after, |last| last.revision);
                return Ok((events, seen));
            }
            bytes += event.bytes();
            events.push(Arc::clone(event));
        }
        Ok((events, state.revision.max(after)))
    }
}

fn is_in_range(range: &Range, name: &str) -> bool {
    name.starts_with(&range.prefix) && range.after.as_deref().is_none_or(|after| name > after)
}

fn page<'a>(entries: impl Iterator<Item = &'a Arc<Entry>>, range: &Range, revision: Revision) -> Page {
    let limit = if range.limit == 0 { usize::MAX } else { range.limit };
    let mut matching = entries.filter(|entry| entry.may_have_tags(range.tags));
    let entries: Vec<_> = matching.by_ref().take(limit).cloned().collect();
    let remaining = if entries.len() == limit { matching.count() } else { 0 };
    Page { entries, revision, remaining }
}

/// Reads a range at an earlier revision by undoing the events since then.
fn range_at(collection: &Collection, range: &Range, at: Revision) -> Page {
    let mut undone: BTreeMap<&str, Option<&Arc<Entry>>> = BTreeMap::new();
    for event in collection.events_after(at).filter(|event| is_in_range(range, &event.name)) {
        undone.entry(&event.name).or_insert(event.prev.as_ref());
    }
    let mut older = undone.into_iter().filter_map(|(name, entry)| Some((name, entry?))).peekable();
    let current = collection.range(&range.prefix, range.after.as_deref());
    let mut unchanged = current.filter(|(_, entry)| entry.modified <= at).peekable();
    let merged = std::iter::from_fn(|| {
        let is_next = |(name, _): &(&str, _)| unchanged.peek().is_none_or(|(other, _)| *name < &***other);
        older.next_if(is_next).map(|(_, entry)| entry).or_else(|| unchanged.next().map(|(_, entry)| entry))
    });
    page(merged, range, at)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_emptied_collection_goes_without_hiding_its_last_change() {
        let keys = ["deleted", "watched"].map(|collection| Key::new(collection, "a"));
        let entries = keys.clone().map(|key| (key, Arc::new(Entry::default())));
        let memory = Memory::new(Limits::default(), Revision(1), entries, History::default());
        let _watch = memory.changes("watched");
        memory.apply(keys.map(|key| Change { key, entry: None, revision: Revision(2) }).into());

        for hours in [1, 2] {
            memory.prune(Instant::now() + Duration::from_secs(hours * 3600));
        }
        assert_eq!(memory.read().collections.keys().map(|name| &**name).collect::<Vec<_>>(), ["watched"]);
        assert_eq!(memory.collection_revision("deleted"), Revision(2));
        assert!(memory.subscribe("deleted", Revision(1)).is_err());
        assert!(memory.subscribe("deleted", Revision(2)).is_ok());
    }
}
