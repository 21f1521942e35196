//! Decides whether an event is created, counted as a duplicate or dropped.
//! Source: client-go `tools/record` `EventCorrelator`: spam filter, aggregation of similar messages, counting of
//! duplicates.

use std::collections::HashMap;
use std::hash::{BuildHasher as _, Hash, RandomState};

use coracle_api_types::Object;
use k8s_openapi::api::core::v1::{Event, ObjectReference};
use k8s_openapi::jiff::Timestamp;

/// Maximum entries per cache; the least recently used are evicted first.
const CACHE_ENTRIES_MAX: usize = 4096;
/// Number of messages with the same object and reason at which they are aggregated.
const SIMILAR_MESSAGES_MAX: usize = 10;
/// Aggregation ends after this many seconds without a similar event.
const SIMILAR_SECONDS_MAX: i64 = 600;
/// Burst size of the rate limit per object and event type.
const BURST_MAX: f64 = 25.0;
/// Refill rate of the rate limit per object and event type.
const REFILL_PER_SECOND: f64 = 1.0 / 300.0;

/// An event waiting to be recorded.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct PendingEvent {
    pub(super) object: ObjectReference,
    /// `Normal` or `Warning`.
    pub(super) type_: String,
    pub(super) reason: String,
    pub(super) message: String,
    pub(super) at: Timestamp,
}

/// How to record an event.
#[derive(Debug, Clone, PartialEq)]
pub(super) enum Decision {
    Create {
        message: String,
    },
    /// A duplicate of the existing event `name`.
    Count {
        name: String,
        count: i32,
        message: String,
    },
    Drop,
}

/// Keys are hashes, because a recorder remembers thousands of objects.
#[derive(Default)]
pub(super) struct Correlator {
    /// Has a random key, so that nobody can choose names that collide.
    hasher: RandomState,
    /// Keyed by object and type, so that a flood of warnings does not suppress normal events.
    buckets: LruMap<Bucket>,
    /// Keyed by object, type and reason.
    similar: LruMap<Similar>,
    /// Keyed by those and the message.
    written: LruMap<Written>,
}

struct Bucket {
    tokens: f64,
    at: Timestamp,
}

struct Similar {
    /// Hashes.
    messages: Vec<u64>,
    at: Timestamp,
}

struct Written {
    name: String,
    count: i32,
}

impl Correlator {
    pub(super) fn decide(&mut self, pending: &PendingEvent) -> Decision {
        if !self.take_token(pending) {
            return Decision::Drop;
        }
        let (key, message) = self.key_of(pending);
        match self.written.get(key) {
            Some(written) => {
                written.count = written.count.saturating_add(1);
                Decision::Count { name: written.name.clone(), count: written.count, message }
            }
            None => Decision::Create { message },
        }
    }

    /// Records the event that the server stored.
    pub(super) fn stored(&mut self, pending: &PendingEvent, event: &Event) {
        let (key, _) = self.key_of(pending);
        self.written.insert(key, Written { name: event.name().to_owned(), count: event.count.unwrap_or(1) });
    }

    /// Forgets an event that was deleted from the server.
    pub(super) fn forget(&mut self, pending: &PendingEvent) {
        let (key, _) = self.key_of(pending);
        self.written.remove(key);
    }

    fn take_token(&mut self, pending: &PendingEvent) -> bool {
        let key = self.hasher.hash_one((object_id(&pending.object), &pending.type_));
        let bucket = self.buckets.get_or_insert(key, || Bucket { tokens: BURST_MAX, at: pending.at });
        let seconds = (pending.at.as_second() - bucket.at.as_second()).max(0);
        #[allow(clippy::cast_precision_loss)]
        let refill = seconds as f64 * REFILL_PER_SECOND;
        bucket.tokens = (bucket.tokens + refill).min(BURST_MAX);
        bucket.at = pending.at;
        if bucket.tokens < 1.0 {
            return false;
        }
        bucket.tokens -= 1.0;
        true
    }

    /// Returns the deduplication key and the message to record.
    fn key_of(&mut self, pending: &PendingEvent) -> (u64, String) {
        let similar_key = self.hasher.hash_one((object_id(&pending.object), &pending.type_, &pending.reason));
        let key = self.hasher.hash_one((similar_key, &pending.message));
        let fresh = || Similar { messages: Vec::new(), at: pending.at };
        let similar = self.similar.get_or_insert(similar_key, fresh);
        if pending.at.as_second() - similar.at.as_second() > SIMILAR_SECONDS_MAX {
            similar.messages.clear();
        }
        similar.at = pending.at;
        if similar.messages.len() <= SIMILAR_MESSAGES_MAX && !similar.messages.contains(&key) {
            similar.messages.push(key);
        }
        if similar.messages.len() < SIMILAR_MESSAGES_MAX {
            return (key, pending.message.clone());
        }
        let message = format!("(combined from similar events): {}", pending.message);
        (similar_key, message)
    }
}

fn object_id(object: &ObjectReference) -> impl Hash {
    let ObjectReference { api_version, kind, namespace, name, uid, field_path, .. } = object;
    [api_version, kind, namespace, name, uid, field_path].map(|text| text.as_deref().unwrap_or_default())
}

/// A size-limited map.
struct LruMap<V> {
    entries: HashMap<u64, (u64, V)>,
    clock: u64,
}

impl<V> Default for LruMap<V> {
    fn default() -> Self {
        Self { entries: HashMap::new(), clock: 0 }
    }
}

impl<V> LruMap<V> {
    fn get(&mut self, key: u64) -> Option<&mut V> {
        self.clock += 1;
        let clock = self.clock;
        self.entries.get_mut(&key).map(|(seen, value)| {
            *seen = clock;
            value
        })
    }

    fn get_or_insert(&mut self, key: u64, make: impl FnOnce() -> V) -> &mut V {
        if !self.entries.contains_key(&key) {
            self.evict_if_full();
        }
        self.clock += 1;
        let entry = self.entries.entry(key).or_insert_with(|| (0, make()));
        entry.0 = self.clock;
        &mut entry.1
    }

    fn insert(&mut self, key: u64, value: V) {
        self.evict_if_full();
        self.clock += 1;
        self.entries.insert(key, (self.clock, value));
    }

    fn remove(&mut self, key: u64) {
        self.entries.remove(&key);
    }

    /// Evicts the older half when full.
    fn evict_if_full(&mut self) {
        if self.entries.len() < CACHE_ENTRIES_MAX {
            return;
        }
        let mut seen: Vec<u64> = self.entries.values().map(|(seen, _)| *seen).collect();
        let middle = seen.len() / 2;
        let (_, &mut median, _) = seen.select_nth_unstable(middle);
        self.entries.retain(|_, (seen, _)| *seen >= median);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pending(message: &str, second: i64) -> PendingEvent {
        PendingEvent {
            object: ObjectReference { name: Some("web".into()), ..ObjectReference::default() },
            type_: "Normal".into(),
            reason: "BackOff".into(),
            message: message.into(),
            at: Timestamp::from_second(second).expect("time"),
        }
    }

    fn store(correlator: &mut Correlator, pending: &PendingEvent, name: &str) {
        let mut event = Event { count: Some(1), ..Event::default() };
        event.metadata.name = Some(name.to_owned());
        correlator.stored(pending, &event);
    }

    #[test]
    fn equal_messages_are_counted() {
        let mut correlator = Correlator::default();
        let first = pending("again", 0);
        assert_eq!(correlator.decide(&first), Decision::Create { message: "again".into() });
        store(&mut correlator, &first, "web.1");
        let counted = Decision::Count { name: "web.1".into(), count: 2, message: "again".into() };
        assert_eq!(correlator.decide(&pending("again", 1)), counted);
        correlator.forget(&first);
        assert_eq!(correlator.decide(&pending("again", 2)), Decision::Create { message: "again".into() });
    }

    #[test]
    fn similar_messages_are_combined() {
        let mut correlator = Correlator::default();
        for number in 0..9 {
            let decision = correlator.decide(&pending(&format!("m{number}"), 0));
            assert_eq!(decision, Decision::Create { message: format!("m{number}") });
        }
        let tenth = pending("m9", 0);
        assert_eq!(
            correlator.decide(&tenth),
            Decision::Create { message: "(combined from similar events): m9".into() }
        );
        store(&mut correlator, &tenth, "web.9");
        assert!(matches!(correlator.decide(&pending("m10", 0)), Decision::Count { count: 2, .. }));
        assert_eq!(correlator.decide(&pending("m10", 601)), Decision::Create { message: "m10".into() });
    }

    #[test]
    fn rate_limits_warnings_and_normal_events_separately() {
        let mut correlator = Correlator::default();
        let warning = PendingEvent { type_: "Warning".into(), ..pending("probe failed", 0) };
        assert_eq!((0..100).filter(|_| correlator.decide(&warning) != Decision::Drop).count(), 25);
        assert_eq!(correlator.decide(&pending("restarted", 0)), Decision::Create { message: "restarted".into() });
    }

    #[test]
    fn rate_limits_per_object() {
        let mut correlator = Correlator::default();
        let passed = (0..100).filter(|_| correlator.decide(&pending("x", 0)) != Decision::Drop).count();
        assert_eq!(passed, 25);
        assert_ne!(correlator.decide(&pending("x", 300)), Decision::Drop);
        assert_eq!(correlator.decide(&pending("x", 301)), Decision::Drop);
    }
}
