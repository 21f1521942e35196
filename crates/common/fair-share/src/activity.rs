//! A holder that is idle between requests, such as a connection.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use crate::Holder;

/// Orders the moments at which holders became idle, without a clock.
static MOMENTS: AtomicU64 = AtomicU64::new(0);

/// Is idle while no [`Busy`] of it exists.
pub struct Activity {
    busy: AtomicU64,
    idle_since: AtomicU64,
    close: Box<dyn Fn() + Send + Sync>,
}

/// Keeps an [`Activity`] from being idle until it is dropped.
#[must_use]
pub struct Busy(Arc<Activity>);

impl Activity {
    /// Creates an idle holder. `close` is called when it must yield.
    pub fn new(close: impl Fn() + Send + Sync + 'static) -> Arc<Self> {
        Arc::new(Self { busy: 0.into(), idle_since: MOMENTS.fetch_add(1, Relaxed).into(), close: Box::new(close) })
    }

    /// Begins a request.
    pub fn busy(self: &Arc<Self>) -> Busy {
        self.busy.fetch_add(1, Relaxed);
        Busy(self.clone())
    }
}

impl Holder for Activity {
    fn idle_since(&self) -> Option<u64> {
        (self.busy.load(Relaxed) == 0).then(|| self.idle_since.load(Relaxed))
    }

    fn revoke(&self) {
        (self.close)();
    }
}

impl Drop for Busy {
    fn drop(&mut self) {
        self.0.idle_since.store(MOMENTS.fetch_add(1, Relaxed), Relaxed);
        self.0.busy.fetch_sub(1, Relaxed);
    }
}
