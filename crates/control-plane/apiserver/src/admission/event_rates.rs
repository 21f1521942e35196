//! EventRateLimit: events beyond a rate are turned away. Source: `plugin/pkg/admission/eventratelimit`.

use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};
use std::sync::{Mutex, PoisonError};
use std::time::Instant;

use coracle_api_access::admission::Plugin;
use coracle_api_meta::object::ObjectExt;
use coracle_api_meta::{Status, Value};

use super::is_on;
use crate::access::{EventLimit, EventLimitKind};
use crate::registry::admit::{Attempt, Operation};

/// Events that may still come, as of a time.
struct Bucket {
    left: f64,
    at: Instant,
}

/// One limit with what was counted under each key.
struct Limiter {
    limit: EventLimit,
    /// By the hash of the key, as clients choose how long keys are.
    buckets: Mutex<HashMap<u64, Bucket>>,
    hasher: RandomState,
}

/// The limits of the configuration.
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
    /// Takes one from the bucket of a key, unless it is empty.
    fn take(&self, key: &str, now: Instant) -> bool {
        let (full, key) = (f64::from(self.limit.burst), self.hasher.hash_one(key));
        let mut buckets = self.buckets.lock().unwrap_or_else(PoisonError::into_inner);
        if !buckets.contains_key(&key) && buckets.len() >= self.limit.keys_max {
            let oldest = buckets.iter().min_by_key(|(_, bucket)| bucket.at).map(|(key, _)| *key);
            oldest.map(|key| buckets.remove(&key));
        }
        let bucket = buckets.entry(key).or_insert(Bucket { left: full, at: now });
        let since = now.saturating_duration_since(bucket.at).as_secs_f64();
        bucket.left = (bucket.left + since * self.limit.qps).min(full);
        bucket.at = now;
        let taken = bucket.left >= 1.0;
        if taken {
            bucket.left -= 1.0;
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
    for limiter in &attempt.ctx.server.event_rates.0 {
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
    fn buckets_fill_again() {
        let limit = EventLimit { kind: EventLimitKind::User, qps: 2.0, burst: 2, keys_max: 2 };
        let EventRates(limiters) = EventRates::new(&[limit]);
        let (begin, own) = (Instant::now(), &limiters[0]);
        let at = |millis| begin + Duration::from_millis(millis);
        let answers = [own.take("a", at(0)), own.take("a", at(0)), own.take("a", at(0)), own.take("b", at(0))];
        assert_eq!(answers, [true, true, false, true]);
        assert_eq!([own.take("a", at(400)), own.take("a", at(500)), own.take("a", at(500))], [false, true, false]);
        // The key that was asked for longest ago makes room, and is full when it comes again.
        assert!(own.take("c", at(500)) && own.take("b", at(500)));
    }
}
