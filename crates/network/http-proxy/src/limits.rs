//! Limits for each route: its clients' rates, and the requests that it may have in flight to helper services.

use std::collections::HashMap;
use std::hash::{BuildHasher as _, RandomState};
use std::net::IpAddr;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use coracle_plan_routes::RateLimit;
use coracle_tasks::locked;

/// Beyond this, half of the clients without a request in flight are forgotten.
const ENTRIES_MAX: usize = 100_000;
const BURST_TIME_MAX: Duration = Duration::from_secs(86_400);

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum Purpose {
    Client(IpAddr),
    Authentication,
    Mirror,
}

/// With the hash of a route's source.
type Key = (u64, Purpose);

#[derive(Default)]
pub(crate) struct Limits {
    hasher: RandomState,
    entries: Mutex<HashMap<Key, Entry>>,
}

#[derive(Clone, Copy)]
struct Entry {
    /// For each rate, when the requests so far would have been due: the generic cell rate algorithm.
    due: [Instant; 2],
    in_flight: u32,
}

/// Counts as in flight until it is dropped.
pub(crate) struct Slot(Arc<Limits>, Key);

impl Limits {
    /// Returns `None` if the client is over a limit.
    pub fn admit(self: &Arc<Self>, source: &str, client: IpAddr, limit: &RateLimit, now: Instant) -> Option<Slot> {
        self.take(source, Purpose::Client(client), limit, now)
    }

    /// Returns `None` if `max` are in flight.
    pub fn reserve(self: &Arc<Self>, source: &str, purpose: Purpose, max: u32) -> Option<Slot> {
        self.take(source, purpose, &RateLimit { concurrent: max, ..RateLimit::default() }, Instant::now())
    }

    /// Forgets what no longer limits anything.
    pub fn sweep(&self, now: Instant) {
        let mut entries = locked(&self.entries);
        entries.retain(|_, entry| entry.in_flight > 0 || entry.due.iter().any(|due| now < *due));
        let kept = entries.len();
        entries.shrink_to(2 * kept);
    }

    fn take(self: &Arc<Self>, source: &str, purpose: Purpose, limit: &RateLimit, now: Instant) -> Option<Slot> {
        let key = (self.hasher.hash_one(source), purpose);
        let mut entries = locked(&self.entries);
        let mut entry = entries.get(&key).copied().unwrap_or(Entry { due: [now; 2], in_flight: 0 });
        if limit.concurrent > 0 && entry.in_flight >= limit.concurrent {
            return None;
        }
        for (due, (count, seconds)) in entry.due.iter_mut().zip([(limit.per_second, 1), (limit.per_minute, 60)]) {
            let period = Duration::from_secs(seconds);
            let Some(interval) = period.checked_div(count) else { continue };
            if due.saturating_duration_since(now) > period.saturating_mul(limit.burst_multiplier).min(BURST_TIME_MAX) {
                return None;
            }
            *due = now.max(*due) + interval;
        }
        if entries.len() >= ENTRIES_MAX {
            let mut keeps = false;
            entries.retain(|_, entry| {
                keeps = !keeps;
                keeps || entry.in_flight > 0
            });
        }
        entry.in_flight += 1;
        entries.insert(key, entry);
        Some(Slot(self.clone(), key))
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        if let Some(entry) = locked(&self.0.entries).get_mut(&self.1) {
            entry.in_flight -= 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_client_gets_its_burst_and_then_its_rate() {
        let limits = Arc::<Limits>::default();
        let start = Instant::now();
        let limit = RateLimit { per_second: 2, burst_multiplier: 5, ..RateLimit::default() };
        let admitted = |source: &str, host: u8, seconds: u64| {
            let client = [192, 0, 2, host].into();
            let now = start + Duration::from_secs(seconds);
            (0..100).filter_map(|_| limits.admit(source, client, &limit, now)).count()
        };
        let counts = [admitted("a", 1, 0), admitted("a", 1, 1), admitted("a", 2, 1), admitted("b", 1, 1)];
        assert_eq!(counts, [11, 2, 11, 11]);
        limits.sweep(start + Duration::from_secs(7));
        assert!(locked(&limits.entries).is_empty());
    }

    #[test]
    fn a_slot_is_free_once_it_is_dropped() {
        let limits = Arc::<Limits>::default();
        let slot = limits.reserve("a", Purpose::Mirror, 1).expect("a slot");
        limits.sweep(Instant::now());
        assert!(limits.reserve("a", Purpose::Mirror, 1).is_none());
        drop(slot);
        assert!(limits.reserve("a", Purpose::Mirror, 1).is_some());
    }
}
