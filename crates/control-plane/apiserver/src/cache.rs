//! A bounded cache with per-entry expiry.

use std::collections::HashMap;
use std::hash::Hash;
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant};

use coracle_tasks::locked;

static ALL: Mutex<Vec<Weak<dyn Expiring>>> = Mutex::new(Vec::new());

type Values<K, V> = Mutex<HashMap<K, (Instant, V)>>;

/// Holds at most `capacity` values. When it is full, expired entries are evicted, or all entries if none has expired.
pub(crate) struct Cache<K, V> {
    values: Arc<Values<K, V>>,
    capacity: usize,
}

impl<K: Eq + Hash + Send + 'static, V: Clone + Send + 'static> Cache<K, V> {
    pub(crate) fn new(capacity: usize) -> Self {
        let values = Arc::<Values<K, V>>::default();
        let weak: Weak<Values<K, V>> = Arc::downgrade(&values);
        locked(&ALL).push(weak);
        Self { values, capacity }
    }

    pub(crate) fn get(&self, key: &K) -> Option<V> {
        locked(&self.values).get(key).filter(|(expires, _)| *expires > Instant::now()).map(|(_, value)| value.clone())
    }

    pub(crate) fn put(&self, key: K, value: V, ttl: Duration) {
        let mut values = locked(&self.values);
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

/// Frees the expired entries of every cache of the process.
pub(crate) fn expire_all() {
    let mut all = locked(&ALL);
    all.retain(|values| values.strong_count() > 0);
    all.iter().filter_map(Weak::upgrade).for_each(|values| values.expire(Instant::now()));
}

trait Expiring: Send + Sync {
    fn expire(&self, now: Instant);
}

impl<K: Eq + Hash + Send, V: Send> Expiring for Values<K, V> {
    fn expire(&self, now: Instant) {
        let mut values = locked(self);
        values.retain(|_, (expires, _)| *expires > now);
        values.shrink_to_fit();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_expired_value_is_freed_although_the_cache_is_not_full() {
        let cache = Cache::new(100);
        let value = Arc::new(());
        cache.put("expired", Arc::clone(&value), Duration::ZERO);
        cache.put("fresh", Arc::default(), Duration::from_secs(3600));

        expire_all();
        assert_eq!(Arc::strong_count(&value), 1);
        assert!(cache.get(&"fresh").is_some());
    }
}
