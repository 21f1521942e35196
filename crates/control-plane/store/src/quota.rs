//! The store's two size limits, and each namespace's share of them. They only refuse transactions, before those reach the
//! log or etcd.
//!
//! One limit is on the stored size. The other adds what readers derive from the entries, and follows from the memory.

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
/// Readers derive at most this much from an ordinary value, and this multiple of its length. Only what they derive beyond
/// that counts as stored, so a limit holds as many ordinary objects as their JSON allows.
const ORDINARY_DERIVED_BYTES: u64 = 16 << 10;
const ORDINARY_DERIVED_FACTOR: u64 = 8;

pub(crate) struct Quota {
    stored: Account,
    in_memory: Account,
    limits: Limits,
    /// How far the next count may raise the limit on memory.
    raised_bytes_max: u64,
}

/// What entries count for in each limit.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Size {
    stored: u64,
    in_memory: u64,
}

/// The use of one limit.
struct Account {
    /// How a refusal calls the limit.
    name: &'static str,
    shares: Shares,
    /// What the transactions that are on their way to etcd will add.
    pending: Shares,
    bytes_max: u64,
    /// How far small namespaces may fill the store.
    with_small_bytes_max: u64,
    with_reserve_bytes_max: u64,
}

impl Quota {
    pub(crate) fn new(memory: &Memory) -> Self {
        Self::count(memory, memory.limits().earlier_memory_bytes_max)
    }

    fn count(memory: &Memory, raised_bytes_max: u64) -> Self {
        let limits = *memory.limits();
        let mut stored = Shares::default();
        let mut in_memory = Shares::default();
        for (collection, content) in &memory.read().collections {
            for (name, entry) in &content.entries {
                let key = Key::new(collection.clone(), name.clone());
                let size = Size::of_entry(&key, Some(entry), &limits);
                stored.add(tenant(&key), size.stored);
                in_memory.add(tenant(&key), size.in_memory);
            }
        }

        // An earlier release, or a server with more memory, may have stored more. Such a cluster must still accept writes.
        let with_room = (in_memory.total() + in_memory.total() / RESERVE_DIVISOR).min(raised_bytes_max);
        let memory_bytes_max = with_room.clamp(limits.memory_bytes_max, limits.memory_bytes_max.saturating_mul(2));

        // A store that is already over its size limit has a reserve in proportion. The memory does not grow with it.
        let stored_base = limits.bytes_max.max(stored.total());
        Self {
            stored: Account::new("the store", stored, limits.bytes_max, stored_base),
            in_memory: Account::new("the memory for decoded objects", in_memory, memory_bytes_max, memory_bytes_max),
            limits,
            raised_bytes_max,
        }
    }

    /// Returns the limit on memory that is in effect.
    pub(crate) fn memory_bytes_max(&self) -> u64 {
        self.in_memory.bytes_max
    }

    /// Counts all entries again, after they were replaced.
    pub(crate) fn recount(&mut self, memory: &Memory) {
        let old = std::mem::replace(self, Self::count(memory, self.raised_bytes_max));
        self.raised_bytes_max = self.memory_bytes_max();
        self.stored.pending = old.stored.pending;
        self.in_memory.pending = old.in_memory.pending;
    }

    /// Checks whether the store may grow by `size` for the sake of `key`.
    pub(crate) fn check(&self, key: &Key, size: Size, allowance: Allowance) -> Result<(), StoreError> {
        self.stored.check(tenant(key), size.stored, allowance)?;
        self.in_memory.check(tenant(key), size.in_memory, allowance)
    }

    /// Counts a transaction that is on its way to etcd.
    pub(crate) fn add_pending(&mut self, tenant: &str, size: Size) {
        self.stored.pending.add(tenant, size.stored);
        self.in_memory.pending.add(tenant, size.in_memory);
    }

    pub(crate) fn remove_pending(&mut self, tenant: &str, size: Size) {
        self.stored.pending.remove(tenant, size.stored);
        self.in_memory.pending.remove(tenant, size.in_memory);
    }

    pub(crate) fn replace(&mut self, key: &Key, old: Option<&Entry>, new: Option<&Entry>) {
        let added = Size::of_entry(key, new, &self.limits);
        self.stored.shares.add(tenant(key), added.stored);
        self.in_memory.shares.add(tenant(key), added.in_memory);

        let removed = Size::of_entry(key, old, &self.limits);
        self.stored.shares.remove(tenant(key), removed.stored);
        self.in_memory.shares.remove(tenant(key), removed.in_memory);
    }
}

impl Account {
    /// The reserve begins at `base`.
    fn new(name: &'static str, shares: Shares, bytes_max: u64, base: u64) -> Self {
        let reserve = base / RESERVE_DIVISOR;
        // The cluster itself keeps the last part of the reserve.
        let with_small_bytes_max = base.saturating_add(reserve - reserve / RESERVE_DIVISOR);
        // A server must write to start, also if the reserve is used up.
        let with_reserve_bytes_max = base.saturating_add(reserve).max(shares.total() + base / SMALL_DIVISOR);
        Self { name, shares, pending: Shares::default(), bytes_max, with_small_bytes_max, with_reserve_bytes_max }
    }

    fn check(&self, tenant: &str, bytes: u64, allowance: Allowance) -> Result<(), StoreError> {
        let held = self.shares.held(tenant) + self.pending.held(tenant);
        let capacity = match allowance {
            Allowance::Share if held + bytes <= self.bytes_max / SMALL_DIVISOR => self.with_small_bytes_max,
            Allowance::Share => self.bytes_max,
            Allowance::Reserve => self.with_reserve_bytes_max,
            Allowance::Unlimited => return Ok(()),
        };
        if bytes == 0 || leaves_room(held, bytes, capacity.saturating_sub(self.shares.total() + self.pending.total())) {
            return Ok(());
        }
        Err(StoreError::OverLimit {
            limit: self.name,
            tenant: tenant.to_owned(),
            held_bytes: self.shares.held(tenant),
            total_bytes: self.shares.total(),
            bytes_max: self.bytes_max,
        })
    }
}

impl Size {
    /// Returns what a value of this length, without its revision, counts for.
    fn of_value(key: &Key, length: usize, derived: u32) -> Self {
        let bytes = (key.name.len() + length + ENTRY_BYTES) as u64;
        let ordinary = ORDINARY_DERIVED_BYTES + ORDINARY_DERIVED_FACTOR * length as u64;
        Self { stored: bytes + u64::from(derived).saturating_sub(ordinary), in_memory: bytes + u64::from(derived) }
    }

    /// Leaves out the revision, so that writing the same content again is never growth.
    fn of_entry(key: &Key, entry: Option<&Entry>, limits: &Limits) -> Self {
        entry.map_or_else(Self::default, |entry| {
            let digits = entry.revision_at.map_or(0, |_| entry.modified.0.max(1).ilog10() as usize + 1);
            Self::of_value(key, entry.value.len().saturating_sub(digits), entry.derived_bytes(&key.collection, limits))
        })
    }

    fn add(&mut self, other: Self) {
        self.stored += other.stored;
        self.in_memory += other.in_memory;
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

/// Returns how much the writes, with their [`derived_bytes`], add to the `current` entries.
pub(crate) fn growth(
    writes: &[Write],
    derived: &[u32],
    limits: &Limits,
    current: impl Fn(&Key) -> Option<Arc<Entry>>,
) -> Size {
    let mut before = Size::default();
    let mut after = Size::default();
    for (write, derived) in writes.iter().zip(derived) {
        before.add(Size::of_entry(write.key(), current(write.key()).as_deref(), limits));
        if let Write::Put { key, content, .. } = write {
            after.add(Size::of_value(key, content.bytes.len(), *derived));
        }
    }

    Size {
        stored: after.stored.saturating_sub(before.stored),
        in_memory: after.in_memory.saturating_sub(before.in_memory),
    }
}

/// Returns the namespace of a name, or else the collection.
pub(crate) fn tenant(key: &Key) -> &str {
    key.name.split_once('/').map_or(&*key.collection, |(namespace, _)| namespace)
}
