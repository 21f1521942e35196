//! The cache of upstream responses.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Instant;

use hickory_proto::rr::{Name, RecordType};

use crate::relayed::Relayed;

/// Maximum number of cached responses.
const ENTRIES_MAX: usize = 10_000;
/// Maximum size of all of them.
const BYTES_MAX: usize = 16 << 20;

/// The cache key: the parts of a query that affect the response.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct Question {
    /// In lower case.
    pub(crate) name: Name,
    pub(crate) kind: RecordType,
    pub(crate) dnssec_ok: bool,
    pub(crate) checking_disabled: bool,
    pub(crate) authentic_data: bool,
}

/// A response with the rest of its TTL.
pub(crate) type Answer = (Arc<Relayed>, u32);

#[derive(Default)]
pub(crate) struct Cache {
    /// Each with the time at which it was received.
    entries: HashMap<Question, (Arc<Relayed>, Instant)>,
    bytes: usize,
}

impl Cache {
    pub(crate) fn len(&self) -> usize {
        self.entries.len()
    }

    pub(crate) fn get(&self, question: &Question, now: Instant) -> Option<Answer> {
        let (response, received) = self.entries.get(question)?;
        Some((response.clone(), ttl_left(response, *received, now)?))
    }

    pub(crate) fn put(&mut self, question: Question, response: &Arc<Relayed>, now: Instant) {
        if !response.is_cacheable {
            return;
        }
        if self.entries.len() >= ENTRIES_MAX || self.bytes >= BYTES_MAX {
            self.evict(now);
        }

        self.bytes += response.size();
        if let Some((replaced, _)) = self.entries.insert(question, (response.clone(), now)) {
            self.bytes -= replaced.size();
        }
    }

    /// Evicts expired entries, and as many others as it takes to leave the cache half full.
    fn evict(&mut self, now: Instant) {
        let mut count = 0;
        self.bytes = 0;
        self.entries.retain(|_, (response, received)| {
            let has_room = count < ENTRIES_MAX / 2 && self.bytes < BYTES_MAX / 2;
            let is_kept = has_room && ttl_left(response, *received, now).is_some();
            if is_kept {
                count += 1;
                self.bytes += response.size();
            }
            is_kept
        });
    }
}

/// Returns `None` once the response has expired.
fn ttl_left(response: &Relayed, received: Instant, now: Instant) -> Option<u32> {
    let age = u32::try_from(now.duration_since(received).as_secs()).ok()?;
    (age < response.ttl).then(|| response.ttl - age)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn a_response_ages_and_expires() {
        let name = Name::root();
        let question =
            Question { name, kind: RecordType::A, dnssec_ok: false, checking_disabled: false, authentic_data: false };
        let now = Instant::now();
        for (code, expected) in [(0, [Some(5), Some(1), None]), (2, [None; 3]), (3, [None; 3])] {
            let response =
                Relayed::parse(&[0, 0, 0x81, code, 0, 1, 0, 0, 0, 0, 0, 0, 0, 0, 1, 0, 1]).expect("a response");
            let mut cache = Cache::default();
            cache.put(question.clone(), &Arc::new(response), now);
            let ttl_after = |seconds| Some(cache.get(&question, now + Duration::from_secs(seconds))?.1);
            assert_eq!([0, 4, 5].map(ttl_after), expected, "code {code}");
        }
    }
}
