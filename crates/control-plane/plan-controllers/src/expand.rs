//! PVCs that request more than they have. Source: `pkg/controller/volume/expand`.
//!
//! A volume's provisioner expands it. A CSI driver's resizer and the kubelet also update the PVC. For `local-path`
//! that is done here, because a node may write only the PVCs of its current pods.

use std::collections::BTreeMap;

use coracle_api_meta::Quantity;
use coracle_api_types::Object;
use coracle_json::json;
use coracle_plan_core::{Action, EventKind, Plan};
use coracle_well_known::names;
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity as ApiQuantity;

/// Returns whether a bound PVC requests more than its capacity.
#[must_use]
pub fn is_growing(claim: &PersistentVolumeClaim) -> bool {
    let status = claim.status.as_ref().filter(|status| status.phase.as_deref() == Some("Bound"));
    status.is_some_and(|status| storage(status.capacity.as_ref()) < requested(claim))
}

/// `volume` is the PV that the PVC names.
#[must_use]
pub fn plan(claim: &PersistentVolumeClaim, volume: &PersistentVolume) -> Plan {
    let owns = |spec: &&k8s_openapi::api::core::v1::PersistentVolumeSpec| {
        spec.claim_ref.as_ref().is_some_and(|owner| owner.uid.as_deref() == Some(claim.uid()))
    };
    let Some(spec) = volume.spec.as_ref().filter(owns).filter(|_| is_growing(claim)) else { return Plan::nothing() };
    if storage(spec.capacity.as_ref()) < requested(claim) {
        let message = "waiting for an external controller to expand this PVC";
        return Plan::from(vec![Action::event(claim, EventKind::Normal, "ExternalExpanding", message)]);
    }
    if volume.annotation("pv.kubernetes.io/provisioned-by") != Some(names::LOCAL_PATH_PROVISIONER) {
        return Plan::nothing();
    }
    let message = format!("ExpandVolume succeeded for volume {}/{}", claim.namespace(), claim.name());
    Plan::from(vec![
        Action::merge(claim, "status", json!({"status": {"capacity": spec.capacity}})),
        Action::event(claim, EventKind::Normal, "VolumeResizeSuccessful", message),
    ])
}

fn requested(claim: &PersistentVolumeClaim) -> Option<Quantity> {
    storage(claim.spec.as_ref()?.resources.as_ref()?.requests.as_ref())
}

fn storage(amounts: Option<&BTreeMap<String, ApiQuantity>>) -> Option<Quantity> {
    Quantity::parse(&amounts?.get("storage")?.0).ok()
}
