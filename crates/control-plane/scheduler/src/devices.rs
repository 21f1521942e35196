//! The API writes of the DynamicResources plugin.

use std::time::Duration;

use coracle_api_types::Object;
use coracle_client::{Api, Client, DeleteParams, Patch, PatchParams};
use coracle_json::json;
use coracle_plan_core::devices::{FINALIZER, reservations};
use coracle_plan_core::time::seconds;
use coracle_plan_devices::{ClaimUse, Readiness, readiness, reserved};
use coracle_plan_scheduler::plugins::dynamic_resources::DeviceWrite;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::resource::v1::{ResourceClaim, ResourceClaimStatus};
use tokio::time::Instant;

/// How often a write is repeated after a conflict. All pods that share a claim write to it.
const ATTEMPTS_MAX: u32 = 20;
const CONFLICT_PAUSE: Duration = Duration::from_millis(10);
const BINDING_POLL_INTERVAL: Duration = Duration::from_secs(1);

pub(crate) async fn write(client: &Client, pod: &Pod, write: &DeviceWrite) -> Result<(), String> {
    let api = Api::<ResourceClaim>::namespaced(client, pod.namespace());
    match write {
        DeviceWrite::Reserve(planned, written) => {
            let stored = reserve(&api, pod, planned).await?;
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

/// Returns whether the pod must wait for drivers before it is bound.
pub fn has_binding_conditions(write: &DeviceWrite) -> bool {
    let DeviceWrite::Reserve(planned, _) = write else { return false };
    let allocation = planned.allocation.as_ref().or_else(|| planned.claim.status.as_ref()?.allocation.as_ref());
    let mut results =
        allocation.and_then(|allocation| allocation.devices.as_ref()?.results.as_ref()).into_iter().flatten();
    results.any(|result| result.binding_conditions.as_ref().is_some_and(|names| !names.is_empty()))
}

/// Waits until the drivers report the devices of a reserved claim as ready. One that takes too long is deallocated.
pub(crate) async fn wait_ready(
    client: &Client,
    pod: &Pod,
    write: &DeviceWrite,
    timeout: Duration,
) -> Result<(), String> {
    let DeviceWrite::Reserve(planned, _) = write else { return Ok(()) };
    let api = Api::<ResourceClaim>::namespaced(client, pod.namespace());
    let deadline = Instant::now() + timeout;
    loop {
        let claim = api.get(planned.claim.name()).await.map_err(|error| error.to_string())?;
        if !coracle_plan_core::devices::is_reserved_for(&claim, pod) {
            return Err(format!("claim {} is no longer reserved for the pod", claim.name()));
        }
        match readiness(&claim) {
            Readiness::Ready => return Ok(()),
            Readiness::Failed(message) => return Err(message),
            Readiness::Waiting if Instant::now() < deadline => tokio::time::sleep(BINDING_POLL_INTERVAL).await,
            Readiness::Waiting => {
                if reservations(&claim).len() == 1 {
                    deallocate(&api, &claim).await?;
                }
                return Err(format!("device binding timeout: claim={}", claim.name()));
            }
        }
    }
}

async fn reserve(api: &Api<ResourceClaim>, pod: &Pod, planned: &ClaimUse) -> Result<ResourceClaim, String> {
    let failed = |error: coracle_client::Error| format!("reserve claim {}: {error}", planned.claim.name());
    let mut claim = (*planned.claim).clone();
    if planned.extended.is_some() {
        claim.metadata.finalizers = Some(vec![FINALIZER.to_owned()]);
        claim = api.create(&claim).await.map_err(failed)?;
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

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_device_that_is_not_ready_by_the_binding_timeout_is_given_back() {
        const CLAIMS: &str = "/apis/resource.k8s.io/v1/resourceclaims";
        let device =
            json!({"request": "r", "driver": "d", "pool": "p", "device": "a", "bindingConditions": ["Attached"]});
        let claim = json!({"metadata": {"namespace": "ns", "name": "c"}, "spec": {}, "status": {
            "allocation": {"devices": {"results": [device]}}, "reservedFor": [{"resource": "pods", "name": "p", "uid": "1"}]}});
        let api = coracle_fake_api::FakeApi::default();
        api.put(CLAIMS, claim.clone());
        let is_allocated = || api.get(CLAIMS, "ns", "c").expect("the claim")["status"]["allocation"].is_object();

        let client = api.client();
        let pod = Pod::from_value(&json!({"metadata": {"namespace": "ns", "name": "p", "uid": "1"}})).expect("pod");
        let planned = ClaimUse {
            claim: ResourceClaim::from_value(&claim).expect("claim").into(),
            allocation: None,
            extended: None,
        };
        let write = DeviceWrite::Reserve(Box::new(planned), Default::default());
        let mut waiting = std::pin::pin!(wait_ready(&client, &pod, &write, Duration::from_secs(30)));

        assert!(tokio::time::timeout(Duration::from_secs(25), &mut waiting).await.is_err() && is_allocated());
        let result = tokio::time::timeout(Duration::from_secs(10), waiting).await.expect("given up");
        assert_eq!(result, Err("device binding timeout: claim=c".to_owned()));
        assert!(!is_allocated());
    }
}
