//! Renews the node's heartbeat Lease. Source: KEP-589.

use std::time::Duration;

use coracle_backoff::Backoff;
use coracle_client::Api;
use coracle_tasks::{Warning, warn_failing};
use k8s_openapi::api::coordination::v1::{Lease, LeaseSpec};
use k8s_openapi::api::core::v1::Node;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{MicroTime, ObjectMeta, OwnerReference};

use crate::context::Ctx;

const NAMESPACE: &str = "kube-node-lease";
const RETRY: Backoff = Backoff::new(Duration::from_millis(200), Duration::from_secs(2));

/// Renews the Lease every quarter of its duration.
pub(super) async fn run(ctx: Ctx) {
    let mut cached = None;
    let mut delays = RETRY.delays();
    let warning = Warning::after(super::QUIET_TIME);
    let interval = ctx.config.lease_duration / 4;
    let mut time_max = interval;
    loop {
        // A request that hangs must not use up the whole Lease.
        let result = tokio::time::timeout(time_max, renew(&ctx, cached.take())).await;
        // The store may only be slow, and the next attempt needs a read as well.
        let waited = std::mem::replace(&mut time_max, if result.is_err() { interval * 2 } else { interval });
        let error = match result {
            Ok(Ok(lease)) => {
                if warning.succeeded() {
                    tracing::info!("renewed the node's Lease again");
                }
                cached = Some(lease);
                delays.reset();
                tokio::time::sleep(interval).await;
                continue;
            }
            Ok(Err(error)) => error.to_string(),
            Err(_) => format!("no response within {waited:?}"),
        };
        warn_failing!(warning, error, "failed to renew the node's Lease; retrying");
        tokio::time::sleep(delays.failed()).await;
    }
}

async fn renew(ctx: &Ctx, cached: Option<Lease>) -> coracle_client::Result<Lease> {
    let api = Api::<Lease>::namespaced(&ctx.client, NAMESPACE);
    let name = &ctx.config.node_name;
    let cached = match cached {
        Some(cached) => Some(cached),
        None => api.get_opt(name).await?,
    };
    let Some(mut lease) = cached else { return api.create(&new_lease(ctx).await?).await };
    lease.spec = Some(spec(ctx));
    api.update(&lease).await
}

fn spec(ctx: &Ctx) -> LeaseSpec {
    LeaseSpec {
        holder_identity: Some(ctx.config.node_name.clone()),
        lease_duration_seconds: i32::try_from(ctx.config.lease_duration.as_secs()).ok(),
        renew_time: Some(MicroTime(ctx.config.clock.now())),
        ..LeaseSpec::default()
    }
}

async fn new_lease(ctx: &Ctx) -> coracle_client::Result<Lease> {
    let name = ctx.config.node_name.clone();
    let node = Api::<Node>::all(&ctx.client).get(&name).await?;
    let owner = OwnerReference {
        api_version: "v1".to_owned(),
        kind: "Node".to_owned(),
        name: name.clone(),
        uid: node.metadata.uid.unwrap_or_default(),
        ..OwnerReference::default()
    };
    Ok(Lease {
        metadata: ObjectMeta {
            name: Some(name),
            namespace: Some(NAMESPACE.to_owned()),
            owner_references: Some(vec![owner]),
            ..ObjectMeta::default()
        },
        spec: Some(spec(ctx)),
    })
}
