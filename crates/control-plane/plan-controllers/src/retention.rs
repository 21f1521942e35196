//! The PVC retention policy of StatefulSets. Source: `isClaimOwnerUpToDate` of `pkg/controller/statefulset`.

use coracle_plan_core::owner::controller_ref;
use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;

/// Which fields of the policy are `Delete`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Policy {
    /// PVCs are deleted with the StatefulSet.
    pub when_deleted: bool,
    /// A PVC is deleted when a scale-down removes its pod.
    pub when_scaled: bool,
}

impl Policy {
    /// Reads the policy. Unset fields mean `Retain`.
    #[must_use]
    pub fn of(set: &StatefulSet) -> Self {
        let policy = set.spec.persistent_volume_claim_retention_policy.as_ref();
        let deletes = |action: Option<&String>| action.is_some_and(|action| action == "Delete");
        Self {
            when_deleted: deletes(policy.and_then(|policy| policy.when_deleted.as_ref())),
            when_scaled: deletes(policy.and_then(|policy| policy.when_scaled.as_ref())),
        }
    }
}

fn has_same_name(a: &OwnerReference, b: &OwnerReference) -> bool {
    a.api_version == b.api_version && a.kind == b.kind && a.name == b.name
}

fn owners_of(claim: &PersistentVolumeClaim) -> &[OwnerReference] {
    claim.metadata.owner_references.as_deref().unwrap_or_default()
}

/// Returns whether the PVC is owned by an earlier object with the owner's name, and will be deleted with it.
#[must_use]
pub fn is_stale(claim: &PersistentVolumeClaim, owner: &OwnerReference) -> bool {
    owners_of(claim)
        .iter()
        .find(|reference| has_same_name(reference, owner))
        .is_some_and(|reference| reference.uid != owner.uid)
}

/// Returns the owners that the PVC should have, or `None` if they are up to date. `is_desired`: the pod's ordinal is in
/// range.
#[must_use]
pub fn owners(
    set: &StatefulSet,
    pod: &Pod,
    is_desired: bool,
    claim: &PersistentVolumeClaim,
) -> Option<Vec<OwnerReference>> {
    let by_set = controller_ref(set);
    let by_pod = controller_ref(pod);
    if is_stale(claim, &by_set) || is_stale(claim, &by_pod) {
        return None;
    }
    let policy = Policy::of(set);
    let is_managed_by_us =
        |reference: &OwnerReference| has_same_name(reference, &by_set) || has_same_name(reference, &by_pod);
    let (owned, others): (Vec<_>, Vec<_>) = owners_of(claim).iter().cloned().partition(is_managed_by_us);
    let desired = if others.iter().any(|reference| reference.controller == Some(true)) {
        None
    } else if policy.when_scaled && !is_desired {
        Some(by_pod)
    } else {
        policy.when_deleted.then_some(by_set)
    };
    let is_up_to_date = match (&desired, owned.as_slice()) {
        (None, []) => true,
        (Some(desired), [reference]) => reference.uid == desired.uid && reference.controller == Some(true),
        _ => false,
    };
    (!is_up_to_date).then(|| others.into_iter().chain(desired).collect())
}
