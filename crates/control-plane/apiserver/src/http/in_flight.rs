//! Counts the requests in flight.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

#[derive(Default)]
pub(crate) struct InFlight {
    reading: Arc<AtomicUsize>,
    mutating: Arc<AtomicUsize>,
}

/// Counts a request as in flight until dropped.
pub(crate) struct InFlightGuard(Arc<AtomicUsize>);

impl Drop for InFlightGuard {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

impl InFlight {
    pub(crate) fn enter(&self, mutating: bool) -> InFlightGuard {
        let counter = if mutating { &self.mutating } else { &self.reading };
        counter.fetch_add(1, Ordering::Relaxed);
        InFlightGuard(Arc::clone(counter))
    }

    /// Returns the read-only and mutating counts, in that order.
    pub(crate) fn counts(&self) -> (usize, usize) {
        (self.reading.load(Ordering::Relaxed), self.mutating.load(Ordering::Relaxed))
    }
}
