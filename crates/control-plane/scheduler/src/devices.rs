//! The API writes of the DynamicResources plugin.

use std::time::Duration;

use coracle_api_types::Object;
use coracle_client::{Api, Client, DeleteParams, Patch, PatchParams};
use coracle_json::json;
use coracle_plan_core::devices::FINALIZER;
use coracle_plan_core::time::seconds;
use coracle_plan_devices::{ClaimUse, reserved};
use coracle_plan_scheduler::plugins::dynamic_resources::DeviceWrite;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::resource::v1::{ResourceClaim, ResourceClaimStatus};

use crate::metrics::Metrics;

/// How often a write is repeated after a conflict. All pods that share a claim write to it.
const ATTEMPTS_MAX: u32 = 20;
const CONFLICT_PAUSE: Duration = Duration::from_millis(10);

pub(crate) async fn write(client: &Client, metrics: &Metrics, pod: &Pod, write: &DeviceWrite) -> Result<(), String> {
    let api = Api::<ResourceClaim>::namespaced(client, pod.namespace());
    match write {
        DeviceWrite::Reserve(planned, written) => {
            let stored = reserve(&api, metrics, pod, planned).await?;
            written.get_or_init(|| stored.resource_version().parse().unwrap_or(0));
            let Some(status) = &planned.extended else { return Ok(()) };
            let patch = json!({"metadata": {"uid": pod.uid()}, "status": {"extendedResourceClaimStatus": status}});
            let pods = Api::<Pod>::namespaced(client, pod.namespace());
            let patched = pods.patch_status(pod.name(), &Patch::Merge(patch), &PatchParams::default()).await;
            patched.map(drop).map_err(|error| format!("update ExtendedResourceClaimStatus: {error}"))
        }
        DeviceWrite::Deallocate(claim) => deallocate(&api, claim).await,
        DeviceWrite::Delete(claim) => {
            // The controller removes the finalizer once the claim is unreserved.
            deallocate(&api, claim).await?;
            api.delete(claim.name(), &DeleteParams::default()).await.map_err(|error| error.to_string())
        }
    }
}

async fn reserve(
    api: &Api<ResourceClaim>,
    metrics: &Metrics,
    pod: &Pod,
    planned: &ClaimUse,
) -> Result<ResourceClaim, String> {
    let failed = |error: coracle_client::Error| format!("reserve claim {}: {error}", planned.claim.name());
    let mut claim = (*planned.claim).clone();
    if planned.extended.is_some() {
        claim.metadata.finalizers = Some(vec![FINALIZER.to_owned()]);
        let created = api.create(&claim).await;
        metrics.claim_created(created.is_ok());
        claim = created.map_err(failed)?;
    }
    let mut attempt = 0;
    loop {
        match store(
            api,
            reserved(claim, planned, pod).map_err(|error| error.to_string())?,
            planned.allocation.is_some(),
        )
        .await
        {
            Err(error) if error.is_conflict() && attempt < ATTEMPTS_MAX => attempt += 1,
            result => return result.map_err(failed),
        }
        tokio::time::sleep(CONFLICT_PAUSE * attempt).await;
        claim = api.get(planned.claim.name()).await.map_err(failed)?;
    }
}

/// Writes the status. A new allocation gets the finalizer first, which makes the controller release it after use.
async fn store(
    api: &Api<ResourceClaim>,
    mut claim: ResourceClaim,
    is_new: bool,
) -> coracle_client::Result<ResourceClaim> {
    if is_new && !claim.metadata.finalizers.iter().flatten().any(|finalizer| finalizer == FINALIZER) {
        claim.metadata.finalizers.get_or_insert_default().push(FINALIZER.to_owned());
        let status = claim.status.take();
        claim = ResourceClaim { status, ..api.update(&claim).await? };
    }
    if let Some(allocation) = claim.status.as_mut().and_then(|status| status.allocation.as_mut()).filter(|_| is_new) {
        allocation.allocation_timestamp = Some(seconds(Timestamp::now()));
    }
    api.update_status(&claim).await
}

/// Fails if the claim has changed, because another pod may use it by now.
async fn deallocate(api: &Api<ResourceClaim>, claim: &ResourceClaim) -> Result<(), String> {
    let cleared = ResourceClaim { status: Some(ResourceClaimStatus::default()), ..claim.clone() };
    api.update_status(&cleared).await.map(drop).map_err(|error| format!("deallocate claim {}: {error}", claim.name()))
}
