//! Consistency between API servers that share a store.
//!
//! A request first waits until this server has every write that any server has acknowledged. Everything after that
//! reads from memory, from authentication to the handler, and still sees all earlier writes of the client.

use std::time::Duration;

use coracle_api_meta::Status;
use http::request::Parts;

use super::server::Server;
use crate::authn::{GoAway, PeerAddress};
use crate::request::query::Query;
use crate::request::request_info::RequestInfo;
use crate::storage;

/// How long a request that can be served from memory waits for a slow store.
const OPTIONAL_WAIT_MAX: Duration = Duration::from_secs(5);
/// How long the update of a Lease waits. On a slow store, a read before the write would double the time of a renewal, and
/// the write is conditional on the stored version anyway.
const RENEWAL_WAIT_MAX: Duration = Duration::from_millis(250);

/// Marks a request for which the server may have missed writes.
#[derive(Clone)]
pub(super) struct Stale {
    /// What the request fails with once it is authorized, unless it can be served from memory.
    pub(super) refusal: Option<Status>,
}

/// Waits for the store, unless the request is about this server alone. Marks the request as [`Stale`] if that fails.
pub(super) async fn catch_up(server: &Server, info: &RequestInfo, query: &Query, parts: &mut Parts) {
    let is_remote = parts.extensions.get::<PeerAddress>().is_some();
    let Err(stale) = wait(server, info, query, is_remote).await else { return };

    // A new connection may lead to another server.
    if stale.refusal.as_ref().is_some_and(|status| status.code == 503)
        && let Some(GoAway(go_away)) = parts.extensions.get::<GoAway>()
    {
        go_away.notify_one();
    }
    parts.extensions.insert(stale);
}

/// Replaces a denial that may rest on a missed token or role, because clients do not retry a denial.
pub(super) fn doubt_denial(status: Status, extensions: &http::Extensions) -> Status {
    if matches!(status.code, 401 | 403) && extensions.get::<Stale>().is_some() {
        return Status::unavailable("etcd is unavailable, so the client's rights cannot be checked");
    }
    status
}

async fn wait(server: &Server, info: &RequestInfo, query: &Query, is_remote: bool) -> Result<(), Stale> {
    let root = info.path.trim_start_matches('/').split('/').next().unwrap_or_default();
    if matches!(root, "healthz" | "livez" | "readyz" | "metrics" | "version")
        || info.path == "/coracle/built-in-objects"
        || info.path == coracle_problems::CONTROL_PLANE_PATH
    {
        return Ok(());
    }
    let refused = |error| Stale { refusal: Some(storage::error_status(&error)) };
    if !needs_current_data(info, query) {
        return match tokio::time::timeout(OPTIONAL_WAIT_MAX, server.store.revision()).await {
            Ok(Ok(_)) => Ok(()),
            // The watch would stay silent, while another server could serve it.
            Ok(Err(error)) if is_remote && info.verb == "watch" => Err(refused(error)),
            _ => Err(Stale { refusal: None }),
        };
    }
    let revision = match is_renewal(info) {
        true => tokio::time::timeout(RENEWAL_WAIT_MAX, server.store.revision()).await.ok(),
        false => Some(server.store.revision().await),
    };
    revision.transpose().map(drop).map_err(refused)
}

fn is_renewal(info: &RequestInfo) -> bool {
    info.verb == "update" && info.resource == "leases" && info.group == "coordination.k8s.io"
}

/// Returns false for discovery, ComponentStatuses and reads of objects that name a resource version, which keep working
/// while etcd is down. A subresource, such as a pod's log, ignores the resource version.
fn needs_current_data(info: &RequestInfo, query: &Query) -> bool {
    let is_stored = info.is_resource && !(info.group.is_empty() && info.resource == "componentstatuses");
    let reads_object = matches!(&*info.verb, "get" | "list" | "watch") && info.subresource.is_empty();
    is_stored && (!reads_object || query.get("resourceVersion").is_empty())
}
