//! The memory of what clients have not read yet. Only closing its connection frees a buffer that the HTTP server has.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coracle_api_meta::Status;
use coracle_backoff::Backoff;
use coracle_fair_share::{Holder, Lease, Pool};
use coracle_tasks::warn_limited;
use http_body::Body as _;
use http_body_util::BodyExt as _;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::{Connection, Pools, tenant};
use crate::request::{Reply, RequestCtx};

/// A buffer that is unsent for this long yields if room is needed.
const STALL_TIME: Duration = Duration::from_secs(5);
/// A watch that waits keeps old versions of objects in memory.
const WAIT_TIME_MAX: Duration = Duration::from_secs(30);
const RETRY: Backoff = Backoff::new(Duration::from_millis(5), Duration::from_millis(500));
/// Smaller responses cost no more than the headers of their requests may.
const UNCOUNTED_BYTES_MAX: u64 = 64 << 10;

/// One watch's access to the pool.
pub(crate) struct WatchBuffers {
    pool: Pool,
    tenant: Box<str>,
    revoked: CancellationToken,
}

struct Unsent {
    since: Instant,
    revoked: CancellationToken,
}

struct Leased {
    bytes: Bytes,
    _lease: Lease,
}

impl WatchBuffers {
    /// Returns `None` for a client in this process, for which nothing is buffered.
    pub(crate) fn of(pools: &Pools, ctx: &RequestCtx) -> Option<Self> {
        let revoked = ctx.connection.as_ref()?.revoked.clone();
        Some(Self { pool: pools.watch_buffers.clone(), tenant: tenant(&ctx.user).into(), revoked })
    }

    /// Waits for room, before the bytes are allocated.
    pub(crate) async fn reserve(&self, bytes: usize) -> Result<Lease, Status> {
        let started = Instant::now();
        let mut delays = RETRY.delays();
        loop {
            if let Some(lease) = self.pool.take_spare(&self.tenant, bytes as u64, Unsent::new(&self.revoked)) {
                return Ok(lease);
            }
            if started.elapsed() > WAIT_TIME_MAX {
                return Err(no_room());
            }
            Box::pin(tokio::time::sleep(delays.failed())).await;
        }
    }
}

/// Returns bytes that keep the lease until they have been sent.
pub(crate) fn leased(bytes: Bytes, lease: Lease) -> Bytes {
    Bytes::from_owner(Leased { bytes, _lease: lease })
}

/// The whole body of `response` must be in memory.
pub(super) async fn charge_response(
    pools: &Pools,
    ctx: &RequestCtx,
    connection: &Connection,
    response: Reply,
) -> Result<Reply, Status> {
    let length = response.body().size_hint().lower();
    if length <= UNCOUNTED_BYTES_MAX {
        return Ok(response);
    }
    let pool = &pools.response_buffers;
    let lease = pool.take_spare(tenant(&ctx.user), length, Unsent::new(&connection.revoked)).ok_or_else(no_room)?;

    let (head, body) = response.into_parts();
    let bytes = Box::pin(body.collect()).await.map_err(Status::internal)?.to_bytes();
    Ok(Reply::from_parts(head, coracle_client::full_body(leased(bytes, lease))))
}

fn no_room() -> Status {
    Status::too_many_requests("this user's clients have too much data that they have not read", 1)
}

impl Unsent {
    fn new(revoked: &CancellationToken) -> Arc<Self> {
        Arc::new(Self { since: Instant::now(), revoked: revoked.clone() })
    }
}

impl Holder for Unsent {
    fn idle_since(&self) -> Option<u64> {
        (self.since.elapsed() > STALL_TIME).then_some(0)
    }

    fn revoke(&self) {
        warn_limited!("closing the connection of a client that does not read, because its buffer is needed");
        self.revoked.cancel();
    }
}

impl AsRef<[u8]> for Leased {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}
