//! Decides whether an event is created, counted as a duplicate or dropped.
//! Source: client-go `tools/record` `EventCorrelator`: spam filter, aggregation of similar messages, counting of
//! duplicates.

use std::collections::HashMap;
use std::hash::{BuildHasher as _, Hash, RandomState};

use k8s_openapi::api::core::v1::ObjectReference;
use k8s_openapi::jiff::Timestamp;

/// Maximum entries per cache; the least recently used are evicted first.
const CACHE_ENTRIES_MAX: usize = 4096;
/// Number of messages with the same object and reason at which they are aggregated.
const SIMILAR_MESSAGES_MAX: usize = 10;
/// Aggregation ends after this many seconds without a similar event.
const SIMILAR_SECONDS_MAX: i64 = 600;
/// A duplicate after this many seconds is a new event. Source: kube-apiserver's default `--event-ttl`.
const WRITTEN_SECONDS_MAX: i64 = 3600;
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
    pub(super) action: Option<Action>,
}

/// What a component has done to the event's object.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct Action {
    pub(super) name: &'static str,
    pub(super) related: Option<Box<ObjectReference>>,
}

/// How to record an event.
#[derive(Debug, Clone, PartialEq)]
pub(super) enum Decision {
    Create {
        message: String,
    },
    /// A duplicate of the event that was created at `first`.
    Count {
        first: Timestamp,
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

/// Has no name, because thousands of small, lasting blocks would keep the allocator from returning their pages.
struct Written {
    first: Timestamp,
    last_second: i64,
    count: i32,
}

impl Bucket {
    fn tokens_at(&self, now: Timestamp) -> f64 {
        let seconds = (now.as_second() - self.at.as_second()).max(0);
        #[allow(clippy::cast_precision_loss)]
        let refill = seconds as f64 * REFILL_PER_SECOND;
        (self.tokens + refill).min(BURST_MAX)
    }
}

impl Similar {
    fn has_ended(&self, now: Timestamp) -> bool {
        now.as_second() - self.at.as_second() > SIMILAR_SECONDS_MAX
    }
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
                written.last_second = pending.at.as_second();
                Decision::Count { first: written.first, count: written.count, message }
            }
            None => Decision::Create { message },
        }
    }

    /// Records that the server has stored a new event.
    pub(super) fn stored(&mut self, pending: &PendingEvent) {
        let (key, _) = self.key_of(pending);
        self.written.insert(key, Written { first: pending.at, last_second: pending.at.as_second(), count: 1 });
    }

    /// Forgets what no longer affects a decision, such as everything about objects that are long gone.
    pub(super) fn expire(&mut self, now: Timestamp) {
        self.buckets.retain(|bucket| bucket.tokens_at(now) < BURST_MAX);
        self.similar.retain(|similar| !similar.has_ended(now));
        self.written.retain(|written| now.as_second() - written.last_second <= WRITTEN_SECONDS_MAX);
    }

    pub(super) fn is_empty(&self) -> bool {
        self.buckets.entries.is_empty() && self.similar.entries.is_empty() && self.written.entries.is_empty()
    }

    /// Forgets an event that was deleted from the server.
    pub(super) fn forget(&mut self, pending: &PendingEvent) {
        let (key, _) = self.key_of(pending);
        self.written.remove(key);
    }

    fn take_token(&mut self, pending: &PendingEvent) -> bool {
        let key = self.hasher.hash_one((object_id(&pending.object), &pending.type_));
        let bucket = self.buckets.get_or_insert(key, || Bucket { tokens: BURST_MAX, at: pending.at });
        bucket.tokens = bucket.tokens_at(pending.at);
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
        if similar.has_ended(pending.at) {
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

    fn retain(&mut self, keep: impl Fn(&V) -> bool) {
        self.entries.retain(|_, (_, value)| keep(value));
        self.entries.shrink_to_fit();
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
            action: None,
        }
    }

    #[test]
    fn forgets_an_object_once_its_event_and_rate_limit_have_expired() {
        let mut correlator = Correlator::default();
        let at = |second| pending("again", second);
        correlator.decide(&at(0));
        correlator.stored(&at(0));
        for (second, count) in [(3600, 2), (7200, 3)] {
            correlator.expire(at(second).at);
            assert!(correlator.buckets.entries.is_empty() && correlator.similar.entries.is_empty());
            assert_eq!(
                correlator.decide(&at(second)),
                Decision::Count { first: at(0).at, count, message: "again".into() }
            );
        }
        correlator.expire(at(10_801).at);
        assert!(correlator.is_empty());
        assert_eq!(correlator.written.entries.capacity(), 0);
    }

    #[test]
    fn expiry_does_not_refill_a_rate_limit() {
        let mut correlator = Correlator::default();
        while correlator.decide(&pending("x", 0)) != Decision::Drop {}
        correlator.expire(pending("x", 3900).at);
        assert_eq!((0..100).filter(|_| correlator.decide(&pending("x", 3901)) != Decision::Drop).count(), 13);
    }

    #[test]
    fn equal_messages_are_counted() {
        let mut correlator = Correlator::default();
        let first = pending("again", 0);
        assert_eq!(correlator.decide(&first), Decision::Create { message: "again".into() });
        correlator.stored(&first);
        let counted = Decision::Count { first: first.at, count: 2, message: "again".into() };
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
        correlator.stored(&tenth);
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
