//! The API servers that share a store. Each renews a key with a short expiry, and all derive the endpoints of the
//! `kubernetes` Service from those keys. Source: `pkg/controlplane/reconcilers/lease.go`.

use std::net::SocketAddr;
use std::sync::{Arc, Weak};
use std::time::Duration;

use coracle_api_meta::Status;
use coracle_store::{Content, Etcd, Key, Transaction, Write};
use coracle_tasks::warn_limited;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::service;
use crate::registry::{Ctx, Registry};
use crate::storage;

/// Keyed by advertised address. No resource has this name.
const PEERS: &str = Etcd::SERVERS;
/// Source: `DefaultEndpointReconcilerTTL`.
const TTL: Duration = Duration::from_secs(15);
/// Limit on the expiry while the store is slow.
const TTL_MAX: Duration = Duration::from_secs(120);
const RENEW_INTERVAL: Duration = Duration::from_secs(5);
/// How long a stopping server tries to remove itself from the endpoints.
const WITHDRAW_TIME_MAX: Duration = Duration::from_secs(3);

/// Returns the advertised addresses of the live servers, in order.
pub(crate) fn addresses(registry: &Registry) -> Vec<SocketAddr> {
    let entries = if registry.store.is_shared() { registry.store.local_range(PEERS, "") } else { Vec::new() };
    let mut addresses: Vec<SocketAddr> = entries.iter().filter_map(|entry| entry.name().parse().ok()).collect();
    addresses
        .extend((!registry.is_shutting_down() || !registry.store.is_shared()).then(|| registry.addresses.advertised()));
    addresses.sort();
    addresses.dedup();
    addresses
}

/// Announces this server to the others.
pub(super) async fn renew(registry: &Registry) -> Result<(), Status> {
    renew_for(registry, TTL).await
}

async fn renew_for(registry: &Registry, ttl: Duration) -> Result<(), Status> {
    let content = Content::plain(Etcd::SERVER_FEATURES);
    commit(registry, Write::Put { key: own_key(registry), content, ttl: Some(ttl) }).await
}

/// Renews this server's key and keeps the endpoints current, until the server shuts down.
pub(crate) async fn run(registry: Weak<Registry>, shutting_down: CancellationToken) {
    let mut ttl = TTL;
    while let Some(registry) = registry.upgrade() {
        let ctx = Ctx::internal(registry);
        let started = Instant::now();
        let result = async { renew_for(&ctx.registry, ttl).await.and(service::ensure(&ctx).await) };
        let Some(result) = shutting_down.run_until_cancelled(result).await else { return };
        match result {
            // The key must outlast this renewal and the next, also if the store gets slower still.
            Ok(()) => ttl = (started.elapsed() * 4).clamp(TTL, TTL_MAX),
            Err(status) => {
                warn_limited!(error = status.message, "failed to update the endpoints of the kubernetes Service");
            }
        }
        drop(ctx);
        if shutting_down.run_until_cancelled(tokio::time::sleep_until(started + RENEW_INTERVAL)).await.is_none() {
            return;
        }
    }
}

/// Removes a stopping server from the endpoints, unless it is the last. If that fails, its key expires.
pub(crate) async fn withdraw(registry: &Arc<Registry>) {
    let withdrawn = async {
        commit(registry, Write::Delete { key: own_key(registry) }).await?;
        service::ensure(&Ctx::internal(Arc::clone(registry))).await
    };
    if !matches!(tokio::time::timeout(WITHDRAW_TIME_MAX, withdrawn).await, Ok(Ok(()))) {
        tracing::warn!("failed to remove this server from the endpoints of the kubernetes Service");
    }
}

fn own_key(registry: &Registry) -> Key {
    Key::new(PEERS, registry.addresses.advertised().to_string())
}

async fn commit(registry: &Registry, write: Write) -> Result<(), Status> {
    if !registry.store.is_shared() {
        return Ok(());
    }
    let transaction = Transaction { writes: vec![write], ..Transaction::default() };
    registry.store.commit(transaction).await.map(drop).map_err(|error| storage::error_status(&error))
}
