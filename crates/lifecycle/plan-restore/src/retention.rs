//! Marks the PVs that a restore retains, and gives them their reclaim policy back.

use coracle_api_meta::object::ObjectExt as _;
use coracle_json::{Value, json};
use coracle_well_known::names::RETAINED_FROM;

use crate::rules::{RECLAIM_POLICY, is_reclaimed};

/// Returns the merge patch that retains a PV, and marks it with its present policy.
pub(crate) fn patch(volume: &Value) -> Value {
    let labels = json!({RETAINED_FROM: former_policy(volume)});
    json!({"metadata": {"uid": volume.uid(), "labels": labels}, "spec": {RECLAIM_POLICY: "Retain"}})
}

/// Retains `volume`, which takes the place of `present`. It is not marked if its user has retained `present`.
pub(crate) fn retain(volume: &mut Value, present: &Value) {
    volume["spec"][RECLAIM_POLICY] = json!("Retain");
    if let Some(policy) = former_policy(present) {
        volume["metadata"]["labels"][RETAINED_FROM] = json!(policy);
    } else if let Some(labels) = volume.pointer_mut("/metadata/labels").and_then(Value::as_object_mut) {
        labels.remove(RETAINED_FROM);
    }
}

/// A PV that a restore has retained.
#[derive(Debug, PartialEq)]
pub struct Retained {
    /// The policy that it had.
    pub policy: String,
    /// Whether it has no PVC, so that its former policy would delete its data.
    pub is_released: bool,
    /// The merge patch that gives it that policy, unless the PV changes first.
    pub patch: Value,
}

impl Retained {
    /// Returns `None` for a PV without the mark, and for one whose policy was set back by hand.
    #[must_use]
    pub fn of(volume: &Value) -> Option<Self> {
        if is_reclaimed(volume) {
            return None;
        }

        let policy = former_policy(volume)?;
        let metadata = json!({"resourceVersion": volume.resource_version(), "labels": {RETAINED_FROM: null}});
        Some(Self {
            policy: policy.to_owned(),
            is_released: matches!(volume.str_at(&["status", "phase"]), "Released" | "Failed"),
            patch: json!({"metadata": metadata, "spec": {RECLAIM_POLICY: policy}}),
        })
    }
}

/// Returns the policy that a PV would have if no restore retained it, unless that is `Retain`.
fn former_policy(volume: &Value) -> Option<&str> {
    let policies = [&volume["spec"][RECLAIM_POLICY], &volume["metadata"]["labels"][RETAINED_FROM]];
    policies.into_iter().filter_map(Value::as_str).find(|policy| matches!(*policy, "Delete" | "Recycle"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_a_restore_has_retained_gets_its_policy_back() {
        for (policy, mark, expected) in [
            ("Delete", None, Some("Delete")),
            ("Recycle", None, Some("Recycle")),
            ("Retain", Some("Delete"), Some("Delete")),
            ("Retain", Some("other"), None),
            ("Retain", None, None),
        ] {
            let labels = json!({RETAINED_FROM: mark});
            let present = json!({"metadata": {"labels": labels}, "spec": {RECLAIM_POLICY: policy}});
            let mut restored =
                json!({"metadata": {"labels": {RETAINED_FROM: "Delete"}}, "spec": {RECLAIM_POLICY: "Delete"}});
            assert_eq!(Retained::of(&restored), None);

            retain(&mut restored, &present);

            for volume in [restored, patch(&present)] {
                assert_eq!(volume["spec"][RECLAIM_POLICY], "Retain");
                assert_eq!(Retained::of(&volume).map(|it| it.policy).as_deref(), expected, "{policy} {mark:?}");
            }
        }
    }
}
