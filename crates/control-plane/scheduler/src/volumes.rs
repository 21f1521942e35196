//! Starts the binding or provisioning of PVCs, which the PersistentVolume controller completes.

use std::sync::Arc;

use coracle_api_types::Object;
use coracle_client::{Api, Client, Patch, PatchParams, Result};
use coracle_json::json;
use coracle_plan_scheduler::cluster::storage::SELECTED_NODE;
use coracle_plan_scheduler::plugins::volume_binding::VolumeAction;
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};

/// Makes the write of an action, and replaces the written object in it with the stored version.
pub async fn start(client: &Client, action: &mut VolumeAction, node: &str) -> Result<()> {
    match action {
        VolumeAction::Bind { claim, volume } => *volume = claim_volume(client, claim, volume).await?,
        VolumeAction::Provision { claim } if claim.annotation(SELECTED_NODE) == Some(node) => {}
        VolumeAction::Provision { claim } => {
            let api = Api::<PersistentVolumeClaim>::namespaced(client, claim.namespace());
            let patch = json!({"metadata": {"uid": claim.uid(), "annotations": {SELECTED_NODE: node}}});
            *claim = Arc::new(api.patch(claim.name(), &Patch::Merge(patch), &PatchParams::default()).await?);
        }
    }
    Ok(())
}

async fn claim_volume(
    client: &Client,
    claim: &PersistentVolumeClaim,
    volume: &Arc<PersistentVolume>,
) -> Result<Arc<PersistentVolume>> {
    let owner = |volume: &PersistentVolume| volume.spec.as_ref().and_then(|spec| spec.claim_ref.clone());
    let is_own = |volume: &PersistentVolume| owner(volume).is_some_and(|own| own.uid.as_deref() == Some(claim.uid()));
    if is_own(volume) {
        return Ok(volume.clone());
    }
    let reference = json!({
        "apiVersion": "v1",
        "kind": "PersistentVolumeClaim",
        "namespace": claim.namespace(),
        "name": claim.name(),
        "uid": claim.uid(),
    });
    let mut patch =
        json!({"metadata": {"resourceVersion": volume.resource_version()}, "spec": {"claimRef": reference}});
    if owner(volume).is_none() {
        patch["metadata"]["annotations"] = json!({"pv.kubernetes.io/bound-by-controller": "yes"});
    }
    let api = Api::<PersistentVolume>::all(client);
    match api.patch(volume.name(), &Patch::Merge(patch), &PatchParams::default()).await {
        // Another pod of the same PVC may have been first.
        Err(error) if error.is_conflict() => {
            let current = api.get(volume.name()).await?;
            if is_own(&current) { Ok(Arc::new(current)) } else { Err(error) }
        }
        result => result.map(Arc::new),
    }
}
