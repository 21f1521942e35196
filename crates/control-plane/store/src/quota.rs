//! The embedded store's size limit, and each namespace's share of it. It only refuses transactions, before they reach
//! the log.

use coracle_fair_share::Shares;

use crate::memory::Memory;
use crate::{Allowance, Entry, Key, StoreError};

/// An estimate of the memory that an entry takes besides its name and its value.
const ENTRY_BYTES: usize = 256;
/// The reserve is this fraction of the limit.
const RESERVE_DIVISOR: u64 = 4;

pub(crate) struct Quota {
    shares: Shares,
    bytes_max: u64,
    with_reserve_bytes_max: u64,
}

impl Quota {
    pub(crate) fn new(memory: &Memory) -> Self {
        let mut shares = Shares::default();
        for (collection, content) in &memory.read().collections {
            for (name, entry) in &content.entries {
                let key = Key::new(collection.clone(), name.clone());
                shares.add(tenant(&key), stored_bytes(&key, Some(entry)));
            }
        }

        // A store that is already over its limit needs a reserve too, or its server could not start.
        let bytes_max = memory.limits().bytes_max;
        let base = bytes_max.max(shares.total());
        Self { shares, bytes_max, with_reserve_bytes_max: base.saturating_add(base / RESERVE_DIVISOR) }
    }

    /// Checks whether the store may grow by `bytes` for the sake of `key`.
    pub(crate) fn check(&self, key: &Key, bytes: u64, allowance: Allowance) -> Result<(), StoreError> {
        let capacity = match allowance {
            Allowance::Share => self.bytes_max,
            Allowance::Reserve => self.with_reserve_bytes_max,
            Allowance::Unlimited => return Ok(()),
        };
        let tenant = tenant(key);
        if bytes == 0 || self.shares.leaves_room(tenant, bytes, capacity) {
            return Ok(());
        }
        Err(StoreError::OverLimit {
            tenant: tenant.to_owned(),
            held_bytes: self.shares.held(tenant),
            total_bytes: self.shares.total(),
            bytes_max: self.bytes_max,
        })
    }

    pub(crate) fn replace(&mut self, key: &Key, old: Option<&Entry>, new: Option<&Entry>) {
        self.shares.add(tenant(key), stored_bytes(key, new));
        self.shares.remove(tenant(key), stored_bytes(key, old));
    }
}

/// Returns what a value of this length, without its revision, counts for.
pub(crate) fn bytes(key: &Key, length: usize) -> u64 {
    (key.name.len() + length + ENTRY_BYTES) as u64
}

/// Leaves out the revision, so that writing the same content again is never growth.
pub(crate) fn stored_bytes(key: &Key, entry: Option<&Entry>) -> u64 {
    entry.map_or(0, |entry| {
        let digits = entry.revision_at.map_or(0, |_| entry.modified.0.max(1).ilog10() as usize + 1);
        bytes(key, entry.value.len().saturating_sub(digits))
    })
}

/// Returns the namespace of a name, or else the collection.
fn tenant(key: &Key) -> &str {
    key.name.split_once('/').map_or(&*key.collection, |(namespace, _)| namespace)
}
