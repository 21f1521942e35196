//! A bounded cache with per-entry expiry.

use std::collections::HashMap;
use std::hash::Hash;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

/// Holds at most `capacity` values. When it is full, expired entries are evicted, or all entries if none has expired.
pub(crate) struct Cache<K, V> {
    values: Mutex<HashMap<K, (Instant, V)>>,
    capacity: usize,
}

impl<K: Eq + Hash, V: Clone> Cache<K, V> {
    pub(crate) fn new(capacity: usize) -> Self {
        Self { values: Mutex::default(), capacity }
    }

    pub(crate) fn get(&self, key: &K) -> Option<V> {
        let values = self.values.lock().unwrap_or_else(PoisonError::into_inner);
        values.get(key).filter(|(expires, _)| *expires > Instant::now()).map(|(_, value)| value.clone())
    }

    pub(crate) fn put(&self, key: K, value: V, ttl: Duration) {
        let mut values = self.values.lock().unwrap_or_else(PoisonError::into_inner);
        let now = Instant::now();
        if values.len() >= self.capacity {
            values.retain(|_, (expires, _)| *expires > now);
            if values.len() >= self.capacity {
                values.clear();
            }
        }
        values.insert(key, (now + ttl, value));
    }
}
