//! Timeouts that progress postpones.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use coracle_tasks::locked;
use tokio::time::Instant;

/// A connection outlives its requests by this much, so that their timeouts can be reported.
const CONNECTION_MARGIN: Duration = Duration::from_secs(15);

pub(crate) struct Deadline(Mutex<Instant>);

impl Deadline {
    pub fn after(duration: Duration) -> Self {
        Self(Mutex::new(Instant::now() + duration))
    }

    fn postpone(&self, until: Instant) {
        let mut at = locked(&self.0);
        *at = until.max(*at);
    }

    pub async fn expired(&self) {
        loop {
            let at = *locked(&self.0);
            if at <= Instant::now() {
                return;
            }
            tokio::time::sleep_until(at).await;
        }
    }
}

/// The deadline of a request, shared by both of its directions.
pub(crate) struct Progress {
    pub request: Deadline,
    connection: Arc<Deadline>,
    timeout: Duration,
}

impl Progress {
    pub fn start(connection: Arc<Deadline>, timeout: Duration) -> Arc<Self> {
        let progress = Self { request: Deadline::after(timeout), connection, timeout };
        progress.record();
        Arc::new(progress)
    }

    pub fn record(&self) {
        let until = Instant::now() + self.timeout;
        self.request.postpone(until);
        self.connection.postpone(until + CONNECTION_MARGIN);
    }
}
