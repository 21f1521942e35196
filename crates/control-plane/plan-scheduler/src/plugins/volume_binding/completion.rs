//! Decides whether the PVCs of a waiting pod are bound, to volumes that its node can reach.
//! Source: `checkBindings` of `pkg/scheduler/framework/plugins/volumebinding`.

use coracle_api_types::Object;
use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim};

use super::{VOLUME_BINDING, VolumeAction, bound_volume, is_accessible, volume_name};
use crate::cluster::storage::{SELECTED_NODE, Storage};
use crate::cluster::{key_of, version_of};
use crate::info::PodInfo;
use crate::plugin::Write;

/// Returns the message for a pod whose volumes could not be bound.
#[must_use]
pub fn failure_message(reason: &str) -> String {
    format!("running PreBind plugin {VOLUME_BINDING:?}: binding volumes: {reason}")
}

/// Returns whether the pod can be bound, or why it must be scheduled again. `writes` have the objects as they were stored.
pub(crate) fn are_bound(storage: &Storage, pod: &PodInfo, node: &Node, writes: &[Write]) -> Result<bool, String> {
    for write in writes {
        if let Write::Volume(action) = write {
            check_action(storage, action, node)?;
        }
    }

    let mut are_bound = true;
    for mounted in &pod.claims {
        let claim = storage.claims.get(&mounted.key).ok_or_else(|| not_found(&mounted.key.name))?;
        // The informers can deliver a bound PVC before its PV.
        let volume = volume_name(claim).and_then(|name| storage.volume(name));
        if let Some(volume) = volume {
            check_affinity(volume, node)?;
        }
        are_bound &= volume.is_some() && bound_volume(claim).is_some();
    }
    Ok(are_bound)
}

/// Fails if the write has been undone. An object from before the write says nothing about that.
fn check_action(storage: &Storage, action: &VolumeAction, node: &Node) -> Result<(), String> {
    let name = action.claim().name();
    let current = storage.claims.get(&key_of(&**action.claim())).filter(|claim| claim.uid() == action.claim().uid());
    let current = current.ok_or_else(|| not_found(name))?;
    match action {
        VolumeAction::Provision { claim } => {
            // A provisioner removes the annotation to ask for another node.
            let is_selected = current.annotation(SELECTED_NODE) == Some(node.name());
            if version_of(&**current) >= version_of(&**claim) && !is_selected && bound_volume(current).is_none() {
                return Err(format!("provisioning failed for PVC {name:?}"));
            }
            Ok(())
        }
        VolumeAction::Bind { volume, .. } => check_chosen_volume(storage, current, volume, node),
    }
}

fn check_chosen_volume(
    storage: &Storage,
    claim: &PersistentVolumeClaim,
    written: &PersistentVolume,
    node: &Node,
) -> Result<(), String> {
    let name = written.name();
    if bound_volume(claim).is_some_and(|bound| bound != name) {
        return Err(format!("persistentvolumeclaim {:?} was bound to another volume", claim.name()));
    }

    let volume = storage.volume(name).ok_or_else(|| format!("persistentvolume {name:?} not found"))?;
    let owner = volume.spec.as_ref().and_then(|spec| spec.claim_ref.as_ref()?.uid.as_deref());
    if version_of(&**volume) >= version_of(written) && owner != Some(claim.uid()) {
        return Err(format!("ClaimRef got reset for pv {name:?}"));
    }
    check_affinity(volume, node)
}

fn check_affinity(volume: &PersistentVolume, node: &Node) -> Result<(), String> {
    if is_accessible(volume, node) {
        return Ok(());
    }
    let volume = volume.name();
    Err(format!("pv {volume:?} node affinity doesn't match node {:?}: no matching NodeSelectorTerms", node.name()))
}

fn not_found(claim: &str) -> String {
    format!("persistentvolumeclaim {claim:?} not found")
}
