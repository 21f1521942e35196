//! Counts the watches that a write may wake.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError};

/// Counts by collection and namespace. The empty namespace holds cluster-wide watches.
#[derive(Default)]
pub(crate) struct Watches(Mutex<HashMap<Arc<str>, HashMap<String, usize>>>);

/// Counts a watch until dropped.
pub(crate) struct WatchGuard {
    watches: Arc<Watches>,
    collection: Arc<str>,
    namespace: String,
}

impl Watches {
    pub(crate) fn add(self: &Arc<Self>, collection: &Arc<str>, namespace: &str) -> WatchGuard {
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        *all.entry(Arc::clone(collection)).or_default().entry(namespace.to_owned()).or_default() += 1;
        WatchGuard { watches: Arc::clone(self), collection: Arc::clone(collection), namespace: namespace.to_owned() }
    }

    pub(crate) fn count(&self, collection: &str, namespace: &str) -> usize {
        let all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let Some(by_namespace) = all.get(collection) else { return 0 };
        let everywhere = by_namespace.get("").copied().unwrap_or(0);
        if namespace.is_empty() { everywhere } else { everywhere + by_namespace.get(namespace).copied().unwrap_or(0) }
    }
}

impl WatchGuard {
    /// Returns the number of watches that the same changes wake, including this one.
    pub(crate) fn count(&self) -> usize {
        self.watches.count(&self.collection, &self.namespace)
    }
}

impl Drop for WatchGuard {
    fn drop(&mut self) {
        let mut all = self.watches.0.lock().unwrap_or_else(PoisonError::into_inner);
        let Some(by_namespace) = all.get_mut(&self.collection) else { return };
        if let Some(count) = by_namespace.get_mut(&self.namespace) {
            *count -= 1;
            if *count == 0 {
                by_namespace.remove(&self.namespace);
            }
        }
        if by_namespace.is_empty() {
            all.remove(&self.collection);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cluster_wide_watches_count_in_every_namespace() {
        let watches = Arc::new(Watches::default());
        let pods: Arc<str> = "pods".into();
        let all = watches.add(&pods, "");
        let one = watches.add(&pods, "a");
        assert_eq!(["", "a", "b"].map(|namespace| watches.count("pods", namespace)), [1, 2, 1]);
        drop(all);
        assert_eq!(watches.count("pods", "a"), 1);
        drop(one);
        assert!(watches.0.lock().expect("no panic").is_empty());
    }
}
