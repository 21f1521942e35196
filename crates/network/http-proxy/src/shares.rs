//! Divides the proxy's connections and streams among namespaces.
//!
//! A connection counts for its client's address until a request has a route, and from then on for the namespace of its
//! latest route. The two pools are separate, so that a connection that says nothing displaces none that is served.

use std::net::IpAddr;
use std::sync::{Arc, Mutex};

use coracle_fair_share::{Activity, Busy, Lease, Pool};
use coracle_plan_routes::Route;
use coracle_tasks::{locked, warn_limited};
use tokio_util::sync::CancellationToken;

const CONNECTIONS_MAX: u64 = 8192;
const STREAMS_MAX: u64 = 32_768;

pub(crate) struct Pools {
    unrouted: Pool,
    routed: Pool,
    /// HTTP/2 requests and mirrors, each of which may need a connection to a backend.
    streams: Pool,
}

/// A connection's place in the pools.
pub(crate) struct Place {
    /// Cancelled when the connection must yield.
    pub revoked: CancellationToken,
    activity: Arc<Activity>,
    held: Mutex<Held>,
}

struct Held {
    lease: Lease,
    is_routed: bool,
}

/// Counts a request as in flight until it is dropped.
pub(crate) struct InFlight {
    _stream: Option<Lease>,
    _busy: Busy,
}

impl Pools {
    pub fn new(open_files_max: u64) -> Self {
        // A routed connection needs two descriptors, and each of the others one.
        let part = open_files_max / 4;
        let connections = || Pool::new(part.min(CONNECTIONS_MAX));
        Self { unrouted: connections(), routed: connections(), streams: Pool::new(part.min(STREAMS_MAX)) }
    }

    pub fn admit_connection(&self, client: IpAddr) -> Option<Place> {
        let (activity, revoked) = revocable();
        let lease = self.unrouted.take(&client.to_string(), activity.clone())?;
        Some(Place { revoked, activity, held: Mutex::new(Held { lease, is_routed: false }) })
    }

    /// Returns `None` if a pool is full and the route's namespace has its share.
    pub fn admit_request(&self, place: &Place, route: &Route, is_http2: bool) -> Option<InFlight> {
        let namespace = route.namespace();
        let busy = place.activity.busy();
        let take = |pool: &Pool| {
            let lease = pool.take(namespace, place.activity.clone());
            if lease.is_none() {
                warn_limited!(
                    object = namespace,
                    "refused a request: the proxy is full, and the namespace has its share"
                );
            }
            lease
        };

        let mut held = locked(&place.held);
        if held.is_routed {
            held.lease.transfer(namespace);
        } else {
            *held = Held { lease: take(&self.routed)?, is_routed: true };
        }
        let stream = if is_http2 { Some(take(&self.streams)?) } else { None };
        Some(InFlight { _stream: stream, _busy: busy })
    }

    /// A mirror counts as idle, so that it yields before any request. The token then ends it.
    pub fn admit_mirror(&self, route: &Route) -> Option<(Lease, CancellationToken)> {
        let (activity, revoked) = revocable();
        Some((self.streams.take(route.namespace(), activity)?, revoked))
    }
}

fn revocable() -> (Arc<Activity>, CancellationToken) {
    let revoked = CancellationToken::new();
    let token = revoked.clone();
    (Activity::new(move || token.cancel()), revoked)
}
