//! Sends copies of a request to further backends, once its body is complete. The request itself never waits for them.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coracle_plan_routes::{Route, Timeouts};
use coracle_tasks::Task;
use http::request::Parts;
use http_body::Body as _;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};

use crate::balance::Preference;
use crate::body::Body;
use crate::deadline::Progress;
use crate::forward::Destination;
use crate::headers::{self, Hops};
use crate::limits::Purpose;
use crate::server::Context;

/// A request that exceeds one of these limits is not copied.
const BODY_BYTES_MAX: usize = 1 << 20;
const ALL_BODIES_BYTES_MAX: usize = 32 << 20;
/// For each route's source.
const IN_FLIGHT_MAX: u32 = 256;
const TIME_MAX: Duration = Duration::from_secs(30);

/// The memory for recorded bodies.
pub(crate) struct Budget(Arc<Semaphore>);

/// A body that is being copied. Dropping it cancels the mirrors.
pub(crate) struct Recording {
    recorded: Recorded,
    budget: Arc<Semaphore>,
    finished: watch::Sender<Bytes>,
}

#[derive(Default)]
struct Recorded {
    bytes: Vec<u8>,
    permit: Option<OwnedSemaphorePermit>,
}

impl Default for Budget {
    fn default() -> Self {
        Self(Arc::new(Semaphore::new(ALL_BODIES_BYTES_MAX)))
    }
}

impl AsRef<[u8]> for Recorded {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Recording {
    /// Returns false if there is no room.
    pub fn push(&mut self, data: &[u8]) -> bool {
        let Recorded { bytes, permit } = &mut self.recorded;
        if bytes.len() + data.len() > BODY_BYTES_MAX {
            return false;
        }
        let Ok(mut more) = self.budget.clone().try_acquire_many_owned(data.len() as u32) else { return false };
        if let Some(earlier) = permit.take() {
            more.merge(earlier);
        }
        *permit = Some(more);
        bytes.extend(data);
        true
    }

    pub fn finish(self) {
        self.finished.send_replace(Bytes::from_owner(self.recorded));
    }
}

/// `head` is prepared, but not finished.
pub(crate) fn start(context: &Context, route: &Arc<Route>, head: &Parts, hops: Hops, body: &mut Body) {
    let finished = watch::Sender::new(Bytes::new());
    for (position, mirror) in route.mirrors.iter().enumerate() {
        if rand::random_range(0..1_000_000) >= mirror.per_million {
            continue;
        }
        let Some(slot) = context.shared.limits.reserve(&route.source, Purpose::Mirror, IN_FLIGHT_MAX) else { break };
        let Some((lease, revoked)) = context.shared.pools.admit_mirror(route) else { break };
        let mut head = head.clone();
        if headers::finish(&mut head, &mirror.backend, hops.counted(), !body.is_end_stream()).is_err() {
            continue;
        }
        let shared = context.shared.clone();
        let pool = context.pool.clone();
        let route = route.clone();
        let recorded = finished.subscribe();
        let copy = async move {
            let backend = &route.mirrors[position].backend;
            let destination = Destination { shared: &shared, pool: &pool, route: &route, backend };
            revoked.run_until_cancelled(send(destination, head, recorded)).await;
            drop((slot, lease));
        };
        Task::request("Ingress mirror", copy).spawn();
    }
    if !finished.is_closed() {
        body.record(Recording { recorded: Recorded::default(), budget: context.shared.recordings.0.clone(), finished });
    }
}

async fn send(destination: Destination<'_>, head: Parts, mut recorded: watch::Receiver<Bytes>) {
    if recorded.changed().await.is_err() {
        return;
    }
    let progress = Progress::started(None, &Timeouts::default());
    progress.limit_to(TIME_MAX);
    let body = Body::whole(recorded.borrow().clone(), &progress);
    drop(recorded);
    if let Ok((response, _)) = destination.send(destination.balancer(), Preference::None, &head, body, &progress).await
    {
        // Read to its end, so that the connection can be used again.
        let mut body = response.into_body();
        while let Some(Ok(_)) = std::future::poll_fn(|context| Pin::new(&mut body).poll_frame(context)).await {}
    }
}
