//! EventRateLimit: rejects events above a configured rate. Source: `plugin/pkg/admission/eventratelimit`.

use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};
use std::sync::{Mutex, PoisonError};
use std::time::Instant;

use coracle_api_access::admission::Plugin;
use coracle_api_meta::object::ObjectExt;
use coracle_api_meta::{Status, Value};

use super::{Attempt, Operation, is_on};
use crate::config::access::{EventLimit, EventLimitKind};

/// A token bucket, as of its last update.
struct Bucket {
    tokens: f64,
    at: Instant,
}

/// One limit and its buckets.
struct Limiter {
    limit: EventLimit,
    /// Keyed by hash, because clients control the length of keys.
    buckets: Mutex<HashMap<u64, Bucket>>,
    hasher: RandomState,
}

/// All configured limits.
pub(crate) struct EventRates(Vec<Limiter>);

impl EventRates {
    pub(crate) fn new(limits: &[EventLimit]) -> Self {
        let limiter = |limit: &EventLimit| Limiter {
            limit: limit.clone(),
            buckets: Mutex::default(),
            hasher: RandomState::new(),
        };
        Self(limits.iter().map(limiter).collect())
    }
}

impl Limiter {
    /// Takes a token from the key's bucket. Returns false if it is empty.
    fn take(&self, key: &str, now: Instant) -> bool {
        let full = f64::from(self.limit.burst);
        let key = self.hasher.hash_one(key);
        let mut buckets = self.buckets.lock().unwrap_or_else(PoisonError::into_inner);
        if !buckets.contains_key(&key) && buckets.len() >= self.limit.keys_max {
            let oldest = buckets.iter().min_by_key(|(_, bucket)| bucket.at).map(|(key, _)| *key);
            oldest.map(|key| buckets.remove(&key));
        }
        let bucket = buckets.entry(key).or_insert(Bucket { tokens: full, at: now });
        let since = now.saturating_duration_since(bucket.at).as_secs_f64();
        bucket.tokens = (bucket.tokens + since * self.limit.qps).min(full);
        bucket.at = now;
        let taken = bucket.tokens >= 1.0;
        if taken {
            bucket.tokens -= 1.0;
        }
        taken
    }
}

fn key(kind: EventLimitKind, attempt: &Attempt<'_>, event: &Value) -> String {
    const SOURCE_AND_OBJECT: [[&str; 2]; 7] = [
        ["source", "component"],
        ["source", "host"],
        ["involvedObject", "kind"],
        ["involvedObject", "namespace"],
        ["involvedObject", "name"],
        ["involvedObject", "uid"],
        ["involvedObject", "apiVersion"],
    ];
    match kind {
        EventLimitKind::Server => String::new(),
        EventLimitKind::Namespace => attempt.target.namespace.clone(),
        EventLimitKind::User => attempt.ctx.user.username.clone(),
        EventLimitKind::SourceAndObject => SOURCE_AND_OBJECT.iter().map(|path| event.str_at(path)).collect(),
    }
}

pub(super) fn check(attempt: &Attempt<'_>, event: &Value) -> Result<(), Status> {
    let writes = matches!(attempt.operation, Operation::Create | Operation::Update);
    let is_event = attempt.target.resource.is("", "events");
    if !is_event || !writes || attempt.dry_run || !is_on(attempt, Plugin::EventRateLimit) {
        return Ok(());
    }
    let now = Instant::now();
    let mut reached = Vec::new();
    for limiter in &attempt.chain.event_rates.0 {
        let kind = limiter.limit.kind;
        let key = key(kind, attempt, event);
        if !limiter.take(&key, now) {
            reached.push(format!("limit reached on type {kind:?} for key {key}"));
        }
    }
    let reached = match reached.as_slice() {
        [] => return Ok(()),
        [one] => one.clone(),
        many => format!("[{}]", many.join(", ")),
    };
    Err(Status::too_many_requests(format!("Too many requests: {reached}"), 0))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn buckets_refill() {
        let limit = EventLimit { kind: EventLimitKind::User, qps: 2.0, burst: 2, keys_max: 2 };
        let EventRates(limiters) = EventRates::new(&[limit]);
        let begin = Instant::now();
        let limiter = &limiters[0];
        let at = |millis| begin + Duration::from_millis(millis);
        let allowed =
            [limiter.take("a", at(0)), limiter.take("a", at(0)), limiter.take("a", at(0)), limiter.take("b", at(0))];
        assert_eq!(allowed, [true, true, false, true]);
        assert_eq!(
            [limiter.take("a", at(400)), limiter.take("a", at(500)), limiter.take("a", at(500))],
            [false, true, false]
        );
        // The least recently used key is evicted, and returns with a full bucket.
        assert!(limiter.take("c", at(500)) && limiter.take("b", at(500)));
    }
}
