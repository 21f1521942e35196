//! Consistency between API servers that share a store.
//!
//! A request first waits until this server has every write that any server has acknowledged. Everything after that
//! reads from memory, from authentication to the handler, and still sees all earlier writes of the client.

use std::time::Duration;

use coracle_api_meta::Status;

use super::server::Server;
use crate::request::query::Query;
use crate::request::request_info::RequestInfo;
use crate::storage;

/// How long a request that can be served from memory waits for a slow store.
const OPTIONAL_WAIT_MAX: Duration = Duration::from_secs(5);
/// How long the update of a Lease waits. On a slow store, a read before the write would double the time of a renewal, and
/// the write is conditional on the stored version anyway.
const RENEWAL_WAIT_MAX: Duration = Duration::from_millis(250);

/// Marks a request that needs current data, which the store could not provide. It fails once it is authorized.
#[derive(Clone)]
pub(super) struct Stale(pub(super) Status);

/// Waits for the store, unless the request is about this server alone.
pub(super) async fn catch_up(server: &Server, info: &RequestInfo, query: &Query) -> Result<(), Stale> {
    let root = info.path.trim_start_matches('/').split('/').next().unwrap_or_default();
    if matches!(root, "healthz" | "livez" | "readyz" | "metrics" | "version")
        || info.path == "/coracle/built-in-objects"
        || info.path == coracle_problems::CONTROL_PLANE_PATH
    {
        return Ok(());
    }
    if !needs_current_data(info, query) {
        let _ = tokio::time::timeout(OPTIONAL_WAIT_MAX, server.store.revision()).await;
        return Ok(());
    }
    let revision = match is_renewal(info) {
        true => tokio::time::timeout(RENEWAL_WAIT_MAX, server.store.revision()).await.ok(),
        false => Some(server.store.revision().await),
    };
    revision.transpose().map(drop).map_err(|error| Stale(storage::error_status(&error)))
}

fn is_renewal(info: &RequestInfo) -> bool {
    info.verb == "update" && info.resource == "leases" && info.group == "coordination.k8s.io"
}

/// Returns false for discovery, ComponentStatuses and reads that name a resource version, which keep working while etcd is down.
fn needs_current_data(info: &RequestInfo, query: &Query) -> bool {
    let is_stored = info.is_resource && !(info.group.is_empty() && info.resource == "componentstatuses");
    is_stored && (info.is_mutating() || query.get("resourceVersion").is_empty())
}
