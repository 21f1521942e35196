//! Shares equal values, such as the labels of the replicas of one workload.

use std::collections::BTreeSet;
use std::sync::Arc;

/// Minimum number of values before unused ones are dropped.
const SWEEP_VALUES_MIN: usize = 64;

/// Hands out one copy of each distinct value. It holds at most twice as many as were in use at one time.
#[derive(Debug, Clone)]
pub struct Interner<T> {
    values: BTreeSet<Arc<T>>,
    sweep_at: usize,
}

impl<T> Default for Interner<T> {
    fn default() -> Self {
        Self { values: BTreeSet::new(), sweep_at: SWEEP_VALUES_MIN }
    }
}

impl<T: Ord + Clone> Interner<T> {
    /// Returns the shared copy of `value`.
    pub fn share(&mut self, value: &T) -> Arc<T> {
        if let Some(shared) = self.values.get(value) {
            return shared.clone();
        }
        if self.values.len() >= self.sweep_at {
            self.values.retain(|shared| Arc::strong_count(shared) > 1);
            self.sweep_at = SWEEP_VALUES_MIN.max(2 * self.values.len());
        }
        let shared = Arc::new(value.clone());
        self.values.insert(shared.clone());
        shared
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shares_values_in_use_and_forgets_the_others() {
        let mut interner = Interner::default();
        let held = interner.share(&0);
        (1..1000).for_each(|value| drop(interner.share(&value)));
        assert!(Arc::ptr_eq(&held, &interner.share(&0)));
        assert!(interner.values.len() <= SWEEP_VALUES_MIN);
    }
}
