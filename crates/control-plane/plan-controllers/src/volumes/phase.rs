//! The phase of a PV, which follows from its PVC and its reclaim policy.

use coracle_api_types::Object;
use coracle_json::json;
use coracle_plan_core::{Action, EventKind, Plan};
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};

use super::{BOUND_BY_CONTROLLER, PROVISIONED_BY, has_same_mode};

const MIGRATED_TO: &str = "pv.kubernetes.io/migrated-to";

pub(super) fn volume_phase(volume: &PersistentVolume) -> &str {
    volume.status.as_ref().and_then(|status| status.phase.as_deref()).unwrap_or_default()
}

/// Source: `syncVolume`.
pub(super) fn sync_phase(volume: &PersistentVolume, claim: Option<&PersistentVolumeClaim>) -> Plan {
    let Some(spec) = &volume.spec else { return Plan::nothing() };
    let uid = spec.claim_ref.as_ref().and_then(|owner| owner.uid.as_deref()).unwrap_or_default();
    if uid.is_empty() {
        return set_phase(volume, "Available", None);
    }
    let Some(claim) = claim.filter(|claim| claim.uid() == uid) else { return release(volume) };

    let is_made_for_claim = volume.annotation(PROVISIONED_BY).is_some()
        && spec.persistent_volume_reclaim_policy.as_deref() == Some("Delete");
    match claim.spec.as_ref().and_then(|spec| spec.volume_name.as_deref()).unwrap_or_default() {
        // The PVC's own reconcile completes the binding.
        "" if has_same_mode(volume, claim) => Plan::nothing(),
        "" => {
            let message = format!(
                "Cannot bind PersistentVolume {:?} to requested PersistentVolumeClaim due to incompatible volumeMode.",
                volume.name()
            );
            Plan::from(vec![Action::event(claim, EventKind::Warning, "VolumeMismatch", message)])
        }
        named if named == volume.name() => set_phase(volume, "Bound", None),
        _ if is_made_for_claim => release(volume),
        _ => unbind(volume),
    }
}

/// Makes the volume `Released`, at which its provisioner reclaims it, and then `Failed` if nothing will.
fn release(volume: &PersistentVolume) -> Plan {
    match (volume_phase(volume), reclaim_failure(volume)) {
        ("Failed", _) => Plan::nothing(),
        ("Released", Some((reason, message))) if !volume.is_deleting() => {
            let mut plan = set_phase(volume, "Failed", Some(&message));
            plan.push(Action::event(volume, EventKind::Warning, reason, message));
            plan
        }
        _ => set_phase(volume, "Released", None),
    }
}

/// Returns the reason and the message if nothing carries out the reclaim policy. Source: `findDeletablePlugin`.
fn reclaim_failure(volume: &PersistentVolume) -> Option<(&'static str, String)> {
    let spec = volume.spec.as_ref()?;
    let provisioner = volume.annotation(PROVISIONED_BY).unwrap_or_default();
    let has_provisioner = !provisioner.is_empty() && !provisioner.starts_with("kubernetes.io/");
    match spec.persistent_volume_reclaim_policy.as_deref()? {
        _ if volume.annotation(MIGRATED_TO).is_some() => None,
        "Recycle" => Some(("VolumeFailedRecycle", "No recycler plugin found for the volume!".to_owned())),
        "Delete" if !has_provisioner && spec.csi.is_none() => {
            let name = volume.name();
            let message = match spec.host_path.as_ref().map(|source| &source.path) {
                // The provisioner of `local-path` deletes these directories too.
                Some(path) if path.starts_with("/tmp/") => return None,
                Some(path) => format!("host_path deleter only supports /tmp/.+ but received provided {path}"),
                None => format!(
                    "error getting deleter volume plugin for volume {name:?}: no deletable volume plugin matched"
                ),
            };
            Some(("VolumeFailedDelete", message))
        }
        _ => None,
    }
}

fn set_phase(volume: &PersistentVolume, phase: &str, message: Option<&str>) -> Plan {
    if volume_phase(volume) == phase {
        return Plan::nothing();
    }
    let metadata = json!({"resourceVersion": volume.resource_version()});
    let patch = json!({"metadata": metadata, "status": {"phase": phase, "message": message}});
    Plan::from(vec![Action::merge(volume, "status", patch)])
}

/// Unbinds a volume whose PVC is bound elsewhere. A volume that a user pre-bound stays reserved by name.
fn unbind(volume: &PersistentVolume) -> Plan {
    let version = volume.resource_version();
    let patch = if volume.annotation(BOUND_BY_CONTROLLER).is_some() {
        let metadata = json!({"resourceVersion": version, "annotations": {BOUND_BY_CONTROLLER: null}});
        json!({"metadata": metadata, "spec": {"claimRef": null}})
    } else {
        json!({"metadata": {"resourceVersion": version}, "spec": {"claimRef": {"uid": null}}})
    };
    Plan::from(vec![Action::merge(volume, "", patch)])
}
