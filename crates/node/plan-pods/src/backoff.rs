//! Exponential back-off.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// The delay after the first failure. Source: kubelet.
pub const CONTAINER_BACKOFF_FIRST: Duration = Duration::from_secs(10);
/// The maximum delay. Source: kubelet.
pub const CONTAINER_BACKOFF_MAX: Duration = Duration::from_secs(300);
/// It does not follow a lower maximum, or a container that crashes after a few seconds would never back off.
pub(crate) const RESET_AFTER: Duration = Duration::from_secs(600);

/// Exponential back-off by key. An entry is reset if it has not been increased for ten minutes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Backoff {
    policy: coracle_backoff::Backoff,
    entries: BTreeMap<String, Entry>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct Entry {
    delay: Duration,
    raised: Instant,
}

impl Default for Backoff {
    fn default() -> Self {
        Self::new(CONTAINER_BACKOFF_FIRST, CONTAINER_BACKOFF_MAX)
    }
}

impl Backoff {
    /// Creates a back-off whose delay starts at `first` and doubles up to `max`.
    #[must_use]
    pub fn new(first: Duration, max: Duration) -> Self {
        Self { policy: coracle_backoff::Backoff::new(first, max), entries: BTreeMap::new() }
    }

    /// Returns the end and the length of the back-off that began at the last increase, if it is still in effect.
    #[must_use]
    pub fn hold_since_raised(&self, key: &str, now: Instant) -> Option<(Instant, Duration)> {
        let entry = self.entries.get(key)?;
        if entry.is_expired(now) {
            return None;
        }
        let until = entry.raised + entry.delay;
        (now < until).then_some((until, entry.delay))
    }

    /// Doubles the delay, or starts at the initial one.
    pub fn raise(&mut self, key: &str, event: Instant, now: Instant) {
        let delay = match self.entries.get(key) {
            Some(entry) if !entry.is_expired(event) => self.policy.after(entry.delay),
            _ => self.policy.first,
        };
        self.entries.insert(key.to_owned(), Entry { delay, raised: now });
    }

    /// Resets the back-off of a key.
    pub fn forget(&mut self, key: &str) {
        self.entries.remove(key);
    }
}

impl Entry {
    fn is_expired(&self, event: Instant) -> bool {
        event > self.raised + RESET_AFTER
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delay_doubles_up_to_the_maximum_and_resets() {
        let mut backoff = Backoff::default();
        let start = Instant::now();
        let at = |second| start + Duration::from_secs(second);
        assert_eq!(backoff.hold_since_raised("a", at(0)), None);
        let mut seen = Vec::new();
        let mut now = 0;
        for _ in 0..7 {
            backoff.raise("a", at(now), at(now));
            let (until, delay) = backoff.hold_since_raised("a", at(now + 1)).expect("in back-off");
            seen.push(delay.as_secs());
            assert_eq!(until, at(now + delay.as_secs()));
            now = (until - start).as_secs();
        }
        assert_eq!(seen, [10, 20, 40, 80, 160, 300, 300]);
        backoff.raise("a", at(now + 601), at(now + 601));
        assert_eq!(backoff.hold_since_raised("a", at(now + 602)).map(|(_, delay)| delay.as_secs()), Some(10));
    }
}
