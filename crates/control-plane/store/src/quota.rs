//! The store's size limit, and each namespace's share of it. It only refuses transactions, before they reach the log or
//! etcd.

use std::sync::Arc;

use coracle_fair_share::{Shares, leaves_room};

use crate::memory::Memory;
use crate::{Allowance, Entry, Key, Limits, StoreError, Write};

/// An estimate of the memory that an entry takes besides its name and its value.
const ENTRY_BYTES: usize = 256;
/// The reserve is this fraction of the limit.
const RESERVE_DIVISOR: u64 = 4;
/// A namespace is small while it has at most this fraction of the limit.
const SMALL_DIVISOR: u64 = 32;

pub(crate) struct Quota {
    shares: Shares,
    /// What the transactions that are on their way to etcd will add.
    pub pending: Shares,
    limits: Limits,
    /// How far small namespaces may fill the store.
    with_small_bytes_max: u64,
    with_reserve_bytes_max: u64,
}

impl Quota {
    pub(crate) fn new(memory: &Memory) -> Self {
        let limits = *memory.limits();
        let mut shares = Shares::default();
        for (collection, content) in &memory.read().collections {
            for (name, entry) in &content.entries {
                let key = Key::new(collection.clone(), name.clone());
                shares.add(tenant(&key), stored_bytes(&key, Some(entry), &limits));
            }
        }

        // A store that is already over its limit needs a reserve too, or its server could not start.
        let base = limits.bytes_max.max(shares.total());
        let reserve = base / RESERVE_DIVISOR;
        let with_reserve_bytes_max = base.saturating_add(reserve);
        // The cluster itself keeps the last part of the reserve.
        let with_small_bytes_max = with_reserve_bytes_max - reserve / RESERVE_DIVISOR;
        Self { shares, pending: Shares::default(), limits, with_small_bytes_max, with_reserve_bytes_max }
    }

    /// Counts all entries again, after they were replaced.
    pub(crate) fn recount(&mut self, memory: &Memory) {
        *self = Self { pending: std::mem::take(&mut self.pending), ..Self::new(memory) };
    }

    /// Checks whether the store may grow by `bytes` for the sake of `key`.
    pub(crate) fn check(&self, key: &Key, bytes: u64, allowance: Allowance) -> Result<(), StoreError> {
        let tenant = tenant(key);
        let held = self.shares.held(tenant) + self.pending.held(tenant);
        let capacity = match allowance {
            Allowance::Share if held + bytes <= self.limits.bytes_max / SMALL_DIVISOR => self.with_small_bytes_max,
            Allowance::Share => self.limits.bytes_max,
            Allowance::Reserve => self.with_reserve_bytes_max,
            Allowance::Unlimited => return Ok(()),
        };
        if bytes == 0 || leaves_room(held, bytes, capacity.saturating_sub(self.shares.total() + self.pending.total())) {
            return Ok(());
        }
        Err(StoreError::OverLimit {
            tenant: tenant.to_owned(),
            held_bytes: self.shares.held(tenant),
            total_bytes: self.shares.total(),
            bytes_max: self.limits.bytes_max,
        })
    }

    pub(crate) fn replace(&mut self, key: &Key, old: Option<&Entry>, new: Option<&Entry>) {
        self.shares.add(tenant(key), stored_bytes(key, new, &self.limits));
        self.shares.remove(tenant(key), stored_bytes(key, old, &self.limits));
    }
}

/// Returns [`Limits::derived_bytes`] for each write.
pub(crate) fn derived_bytes(writes: &[Write], limits: &Limits) -> Vec<u32> {
    let of_write = |write: &Write| match write {
        Write::Put { key, content, .. } => limits.derived_bytes_of(&key.collection, &content.bytes),
        Write::Delete { .. } => 0,
    };
    writes.iter().map(of_write).collect()
}

/// Returns how many bytes the writes, with their [`derived_bytes`], add to the `current` entries.
pub(crate) fn growth(
    writes: &[Write],
    derived: &[u32],
    limits: &Limits,
    current: impl Fn(&Key) -> Option<Arc<Entry>>,
) -> u64 {
    let mut before = 0;
    let mut after = 0_u64;
    for (write, derived) in writes.iter().zip(derived) {
        before += stored_bytes(write.key(), current(write.key()).as_deref(), limits);
        if let Write::Put { key, content, .. } = write {
            after += bytes(key, content.bytes.len(), *derived);
        }
    }
    after.saturating_sub(before)
}

/// Returns what a value of this length, without its revision, counts for.
fn bytes(key: &Key, length: usize, derived: u32) -> u64 {
    (key.name.len() + length + ENTRY_BYTES) as u64 + u64::from(derived)
}

/// Leaves out the revision, so that writing the same content again is never growth.
fn stored_bytes(key: &Key, entry: Option<&Entry>, limits: &Limits) -> u64 {
    entry.map_or(0, |entry| {
        let digits = entry.revision_at.map_or(0, |_| entry.modified.0.max(1).ilog10() as usize + 1);
        bytes(key, entry.value.len().saturating_sub(digits), entry.derived_bytes(&key.collection, limits))
    })
}

/// Returns the namespace of a name, or else the collection.
pub(crate) fn tenant(key: &Key) -> &str {
    key.name.split_once('/').map_or(&*key.collection, |(namespace, _)| namespace)
}
