//! Whom the claims of a stateful set's pods go with. Source: `isClaimOwnerUpToDate` of `pkg/controller/statefulset`.

use coracle_plan_core::owner::controller_ref;
use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;

/// What of the policy is `Delete`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Policy {
    pub when_deleted: bool,
    pub when_scaled: bool,
}

impl Policy {
    #[must_use]
    pub fn of(set: &StatefulSet) -> Self {
        let policy = set.spec.as_ref().and_then(|spec| spec.persistent_volume_claim_retention_policy.as_ref());
        let deletes = |word: Option<&String>| word.is_some_and(|word| word == "Delete");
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

/// Whether an earlier object of the owner's name has the claim, which goes with that one.
#[must_use]
pub fn is_stale(claim: &PersistentVolumeClaim, owner: &OwnerReference) -> bool {
    owners_of(claim).iter().find(|own| has_same_name(own, owner)).is_some_and(|own| own.uid != owner.uid)
}

/// The owners that the claim is to have, `None` when it has them. `is_wanted`: the pod's number is one of the set's.
#[must_use]
pub fn owners(
    set: &StatefulSet,
    pod: &Pod,
    is_wanted: bool,
    claim: &PersistentVolumeClaim,
) -> Option<Vec<OwnerReference>> {
    let (by_set, by_pod) = (controller_ref(set), controller_ref(pod));
    if is_stale(claim, &by_set) || is_stale(claim, &by_pod) {
        return None;
    }
    let policy = Policy::of(set);
    let is_ours = |own: &OwnerReference| has_same_name(own, &by_set) || has_same_name(own, &by_pod);
    let (ours, others): (Vec<_>, Vec<_>) = owners_of(claim).iter().cloned().partition(is_ours);
    let wanted = if others.iter().any(|own| own.controller == Some(true)) {
        None
    } else if policy.when_scaled && !is_wanted {
        Some(by_pod)
    } else {
        policy.when_deleted.then_some(by_set)
    };
    let is_settled = match (&wanted, ours.as_slice()) {
        (None, []) => true,
        (Some(wanted), [own]) => own.uid == wanted.uid && own.controller == Some(true),
        _ => false,
    };
    (!is_settled).then(|| others.into_iter().chain(wanted).collect())
}
