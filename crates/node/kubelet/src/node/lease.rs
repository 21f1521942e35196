//! Renews the node's heartbeat Lease. Source: KEP-589.

use std::time::Duration;

use coracle_client::Api;
use jiff::Timestamp;
use k8s_openapi::api::coordination::v1::{Lease, LeaseSpec};
use k8s_openapi::api::core::v1::Node;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{MicroTime, ObjectMeta, OwnerReference};

use crate::context::Ctx;

const NAMESPACE: &str = "kube-node-lease";
const RETRY: Duration = Duration::from_millis(200);

/// Renews the Lease every quarter of its duration.
pub(super) async fn run(ctx: Ctx) {
    let mut cached = None;
    loop {
        let wait = match renew(&ctx, cached.take()).await {
            Ok(lease) => {
                cached = Some(lease);
                ctx.config.lease_duration / 4
            }
            Err(error) => {
                tracing::debug!(%error, "failed to renew node Lease");
                RETRY
            }
        };
        tokio::time::sleep(wait).await;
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
        renew_time: Some(MicroTime(Timestamp::now())),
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
