//! Starts the binding or provisioning of PVCs, and waits for the PersistentVolume controller to complete it.

use std::collections::HashMap;
use std::sync::Arc;

use coracle_api_meta::ObjectKey;
use coracle_api_types::Object;
use coracle_client::{Api, Client, Patch, PatchParams, Result};
use coracle_json::json;
use coracle_plan_scheduler::cluster::key_of;
use coracle_plan_scheduler::cluster::storage::SELECTED_NODE;
use coracle_plan_scheduler::plugins::volume_binding::{VolumeAction, bound_volume};
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use tokio::sync::watch;

/// The latest version of a PVC; `None` once it is deleted.
type Latest = Option<Arc<PersistentVolumeClaim>>;
pub type ClaimWatch = watch::Receiver<Latest>;

/// Passes the changes of PVCs to the bindings that wait for them.
#[derive(Default)]
pub struct Waiters(HashMap<ObjectKey, watch::Sender<Latest>>);

impl Waiters {
    /// `claim` must be the latest version.
    pub fn watch(&mut self, claim: &Arc<PersistentVolumeClaim>) -> ClaimWatch {
        self.0.entry(key_of(&**claim)).or_insert_with(|| watch::Sender::new(Some(claim.clone()))).subscribe()
    }

    pub fn notify(&mut self, claim: &Arc<PersistentVolumeClaim>, exists: bool) {
        let key = key_of(&**claim);
        let Some(sender) = self.0.get(&key) else { return };
        let is_awaited = sender.send(exists.then(|| claim.clone())).is_ok();
        if !is_awaited || !exists || bound_volume(claim).is_some() {
            self.0.remove(&key);
        }
    }
}

fn version(claim: &PersistentVolumeClaim) -> u64 {
    claim.resource_version().parse().unwrap_or_default()
}

/// Makes the write of an action. Returns the version of the PVC from which on it must name the selected node.
pub async fn start(client: &Client, action: &VolumeAction, node: &str) -> Result<u64> {
    match action {
        VolumeAction::Bind { claim, volume } => claim_volume(client, claim, volume).await.map(|()| u64::MAX),
        VolumeAction::Provision { claim } if claim.annotation(SELECTED_NODE) == Some(node) => Ok(version(claim)),
        VolumeAction::Provision { claim } => {
            let api = Api::<PersistentVolumeClaim>::namespaced(client, claim.namespace());
            let patch = json!({"metadata": {"uid": claim.uid(), "annotations": {SELECTED_NODE: node}}});
            api.patch(claim.name(), &Patch::Merge(patch), &PatchParams::default()).await.map(|new| version(&new))
        }
    }
}

async fn claim_volume(client: &Client, claim: &PersistentVolumeClaim, volume: &PersistentVolume) -> Result<()> {
    let owner = |volume: &PersistentVolume| volume.spec.as_ref().and_then(|spec| spec.claim_ref.clone());
    let is_own = |volume: &PersistentVolume| owner(volume).is_some_and(|own| own.uid.as_deref() == Some(claim.uid()));
    if is_own(volume) {
        return Ok(());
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
        Err(error) if error.is_conflict() && is_own(&api.get(volume.name()).await?) => Ok(()),
        result => result.map(drop),
    }
}

/// Waits until the PVC is bound, so that the kubelet is not given a pod whose volume does not exist.
pub(crate) async fn wait_bound(
    action: &VolumeAction,
    node: &str,
    selected_since: u64,
    mut changes: ClaimWatch,
) -> std::result::Result<(), String> {
    let name = action.claim().name();
    loop {
        let latest = changes.borrow_and_update().clone();
        let claim = latest.ok_or_else(|| format!("persistentvolumeclaim {name:?} not found"))?;
        match (bound_volume(&claim), action) {
            (Some(bound), VolumeAction::Bind { volume, .. }) if bound != volume.name() => {
                return Err(format!("persistentvolumeclaim {name:?} was bound to another volume"));
            }
            (Some(_), _) => return Ok(()),
            // A provisioner removes the annotation to ask for another node.
            (None, _) if version(&claim) >= selected_since && claim.annotation(SELECTED_NODE) != Some(node) => {
                return Err(format!("provisioning failed for PVC {name:?}"));
            }
            (None, _) => changes.changed().await.map_err(|_| "the scheduler has stopped".to_owned())?,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn claim(version: u64, annotations: &coracle_json::Value, volume: &str) -> Arc<PersistentVolumeClaim> {
        let metadata = json!({"name": "data", "resourceVersion": version.to_string(), "annotations": annotations});
        Arc::new(coracle_json::from_value(json!({"metadata": metadata, "spec": {"volumeName": volume}})).expect("PVC"))
    }

    #[tokio::test]
    async fn waiting_ends_with_the_last_state_of_the_claim() {
        let bound = json!({"pv.kubernetes.io/bind-completed": "yes"});
        for (last, exists, expected) in [
            (claim(3, &bound, "pv"), true, Ok(())),
            (claim(3, &json!({}), ""), true, Err("provisioning failed for PVC \"data\"")),
            (claim(3, &json!({}), ""), false, Err("persistentvolumeclaim \"data\" not found")),
        ] {
            let mut waiters = Waiters::default();
            let action = VolumeAction::Provision { claim: claim(1, &json!({}), "") };
            let waiting = wait_bound(&action, "a", 2, waiters.watch(action.claim()));
            let (result, ()) = tokio::join!(waiting, async { waiters.notify(&last, exists) });
            assert_eq!(result, expected.map_err(str::to_owned));
        }
    }
}
