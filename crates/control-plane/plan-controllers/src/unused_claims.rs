//! The condition `Unused` of PVCs, whose time says since when no pod has referred to one.
//! Source: `pkg/controller/volume/pvcprotection`.

use std::sync::Arc;

use coracle_api_types::Object;
use coracle_plan_core::owner::is_controlled_by;
use coracle_plan_core::time::seconds;
use coracle_plan_core::{Action, Plan};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, PersistentVolumeClaimCondition, Pod, Volume};

use crate::attach_detach::has_terminated;

const CONDITION: &str = "Unused";

/// Sets the condition if it is absent or wrong. `pods` must include all that name the PVC.
#[must_use]
pub fn plan(claim: &PersistentVolumeClaim, pods: &[Arc<Pod>], now: Timestamp) -> Plan {
    let (status, reason, message) = if pods.iter().any(|pod| uses(pod, claim)) {
        ("False", "PodUsingPVC", "A pod is currently referencing this PVC")
    } else {
        ("True", "NoPodsUsingPVC", "No pods are currently referencing this PVC")
    };
    let mut existing = claim.status.iter().flat_map(|status| status.conditions.iter().flatten());
    if claim.is_deleting() || existing.any(|condition| condition.type_ == CONDITION && condition.status == status) {
        return Plan::nothing();
    }

    let mut updated = claim.clone();
    let conditions = updated.status.get_or_insert_default().conditions.get_or_insert_default();
    conditions.retain(|condition| condition.type_ != CONDITION);
    conditions.push(PersistentVolumeClaimCondition {
        type_: CONDITION.to_owned(),
        status: status.to_owned(),
        reason: Some(reason.to_owned()),
        message: Some(message.to_owned()),
        last_transition_time: Some(seconds(now)),
        last_probe_time: None,
    });
    Plan::from(vec![Action::update_status(&updated)])
}

/// Unlike for the PVC's deletion, a pod without a node counts, and a finished one does not.
fn uses(pod: &Pod, claim: &PersistentVolumeClaim) -> bool {
    let is_claim = |volume: &Volume| match &volume.persistent_volume_claim {
        Some(source) => source.claim_name == claim.name(),
        None => {
            volume.ephemeral.is_some()
                && format!("{}-{}", pod.name(), volume.name) == claim.name()
                && is_controlled_by(&claim.metadata, pod.uid())
        }
    };
    !has_terminated(pod) && pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten()).any(is_claim)
}

#[cfg(test)]
mod tests {
    use coracle_json::{Value, json};

    use super::*;

    #[test]
    fn follows_the_pods_and_keeps_its_time() {
        let written = |status: &str, phase: &str, volume: &Value| {
            let conditions = json!([{"type": "Resizing", "status": "True"}, {"type": "Unused", "status": status}]);
            let claim = json!({"metadata": {"name": "p-v"}, "status": {"conditions": conditions}});
            let pod = json!({"metadata": {"name": "p", "uid": "u"}, "status": {"phase": phase},
                "spec": {"containers": [], "volumes": [volume]}});
            let claim = PersistentVolumeClaim::from_value(&claim).expect("a PVC");
            let plan = plan(&claim, &[Arc::new(Pod::from_value(&pod).expect("a pod"))], Timestamp::UNIX_EPOCH);

            let Action::Update { object, .. } = plan.actions().first()? else { panic!("{plan}") };
            assert_eq!(object["status"]["conditions"][0]["type"], "Resizing");
            object["status"]["conditions"][1]["reason"].as_str().map(str::to_owned)
        };

        let named = json!({"name": "v", "persistentVolumeClaim": {"claimName": "p-v"}});
        assert_eq!(written("True", "Pending", &named).as_deref(), Some("PodUsingPVC"));
        assert_eq!(written("False", "Running", &named), None);
        assert_eq!(written("False", "Succeeded", &named).as_deref(), Some("NoPodsUsingPVC"));
        assert_eq!(written("True", "Succeeded", &named), None);
        assert_eq!(written("True", "Running", &json!({"name": "v", "ephemeral": {}})), None, "not the pod's own PVC");
    }
}
