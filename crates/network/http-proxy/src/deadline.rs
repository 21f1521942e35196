//! Timeouts that progress postpones.

use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use coracle_plan_routes::Timeouts;
use coracle_tasks::locked;
use hyper::body::Incoming;
use tokio::time::Instant;

use crate::client_stream::Turn;
use crate::limits::Slot;
use crate::server::Connection;
use crate::shares::InFlight;

const IDLE_TIME_DEFAULT: Duration = Duration::from_secs(60);
const TIMEOUT_MAX: Duration = Duration::from_secs(365 * 86_400);
/// A connection outlives its requests by this much, so that their timeouts can be reported.
const CONNECTION_MARGIN: Duration = Duration::from_secs(15);

/// Converts a timeout of the model.
pub(crate) fn duration(milliseconds: Option<u64>) -> Option<Duration> {
    milliseconds.filter(|count| *count > 0).map(|count| Duration::from_millis(count).min(TIMEOUT_MAX))
}

/// The time at which a connection is closed.
pub(crate) struct Deadline(Mutex<Instant>);

impl Deadline {
    pub fn after(duration: Duration) -> Self {
        Self(Mutex::new(Instant::now() + duration))
    }

    pub async fn expired(&self) {
        wait(|| *locked(&self.0)).await;
    }
}

/// The state of a request that both of its directions share. It is dropped when both are complete.
#[derive(Default)]
pub(crate) struct Progress {
    timing: Mutex<Timing>,
    connection: Option<Arc<Deadline>>,
    pub turn: Option<Turn>,
    /// The target as the client sent it, if the proxy has encoded some of its bytes.
    pub sent_target: Option<Box<[u8]>>,
    /// Counts the request against its client's limit.
    pub slot: OnceLock<Slot>,
    /// Counts it against its namespace's share.
    pub in_flight: OnceLock<InFlight>,
    /// The status for the client, once a body has failed. hyper's HTTP/2 client does not pass on a body's error.
    pub body_failure: OnceLock<http::StatusCode>,
}

#[derive(Default)]
struct Timing {
    idle: Duration,
    /// `None` before the start.
    until: Option<Instant>,
    /// What no progress postpones.
    limit: Option<Instant>,
}

impl Progress {
    /// Not yet started.
    pub fn of_request(connection: &Arc<Connection>, request: &http::Request<Incoming>) -> Arc<Self> {
        let sent_target = connection.turns.sent_target(request.uri());
        let turn = Turn::take(connection, request);
        Arc::new(Self { connection: Some(connection.context.deadline.clone()), turn, sent_target, ..Self::default() })
    }

    /// For what is not a client's request.
    pub fn started(connection: Option<Arc<Deadline>>, timeouts: &Timeouts) -> Arc<Self> {
        let progress = Self { connection, ..Self::default() };
        progress.start(timeouts);
        Arc::new(progress)
    }

    pub fn start(&self, timeouts: &Timeouts) {
        let longest = duration(timeouts.request_ms.max(timeouts.attempt_ms)).unwrap_or_default();
        let idle = duration(timeouts.idle_ms).unwrap_or(IDLE_TIME_DEFAULT.max(longest));
        let limit = duration(timeouts.request_ms).map(|time| Instant::now() + time);
        *locked(&self.timing) = Timing { idle, until: None, limit };
        self.record();
    }

    /// Ends the request after this time at the latest. A wait that has begun may not notice.
    pub fn limit_to(&self, time: Duration) {
        let limit = Instant::now() + time;
        let mut timing = locked(&self.timing);
        timing.limit = Some(timing.limit.map_or(limit, |earlier| earlier.min(limit)));
        drop(timing);
        self.record();
    }

    /// Postpones the deadlines. Returns false if the request is over its limit.
    pub fn record(&self) -> bool {
        let now = Instant::now();
        let mut timing = locked(&self.timing);
        let idle = now + timing.idle;
        timing.until = Some(timing.limit.map_or(idle, |limit| limit.min(idle)));
        if let Some(connection) = &self.connection {
            let mut at = locked(&connection.0);
            *at = (idle + CONNECTION_MARGIN).max(*at);
        }
        timing.limit.is_none_or(|limit| now < limit)
    }

    pub async fn expired(&self) {
        wait(|| locked(&self.timing).until.unwrap_or_else(Instant::now)).await;
    }
}

async fn wait(deadline: impl Fn() -> Instant) {
    loop {
        tokio::time::sleep_until(deadline()).await;
        if deadline() <= Instant::now() {
            return;
        }
    }
}
