//! Keeps the replicas of an operator's application consistent with each other when volumes get the backup's data.

use std::collections::BTreeMap;

use coracle_api_meta::object::ObjectExt as _;
use coracle_json::{Value, json};
use coracle_plan_recreate::owners;
use coracle_well_known::names::AWAITS_RESTORE;
use jiff::Timestamp;

use super::Planner;
use crate::claims::{Origin, Saved};
use crate::item::{CLAIMS, Key, PODS};
use crate::local_volume::claims_of;
use crate::operators::Workload;
use crate::{Action, Item, cloudnative_pg};

impl Planner<'_> {
    /// Removes the lost replicas from `origins` if another replica has newer data.
    pub(super) fn leave_out_outdated_replicas(
        &mut self,
        applications: &[Workload<'_>],
        origins: &mut Vec<(&Saved, Origin<'_>)>,
    ) {
        let mut outdated = BTreeMap::new();
        for application in applications {
            let claims = if self.has_later_replica(application) {
                application.claims.keys().map(|key| key.name.clone()).collect()
            } else {
                application.outdated_claims(&self.bindings.survivors)
            };
            outdated.extend(claims.into_iter().map(|claim| (claim, application.root.label())));
        }

        origins.retain(|(saved, origin)| {
            let is_newly_lost = self.storage.needs_data(saved, origin) && !self.is_marked(saved);
            let Some(owner) = outdated.get(&saved.key()).filter(|_| is_newly_lost) else {
                return true;
            };
            let remedy = if self.storage.claims.contains_key(&saved.key()) {
                "delete this PVC and its pod, and the operator copies their data"
            } else {
                "the operator copies their data"
            };

            self.plan.report.lose(format!(
                "{} is left out, because the other volumes of {owner} are newer. If they are replicas, {remedy}. \
                 Otherwise pass --prefer-backup",
                self.label(saved)
            ));
            self.bindings.left_out.insert(saved.key());
            false
        });
    }

    /// Adds the steps that must succeed before any volume of an application is sent.
    pub(super) fn prepare_replicas(&mut self, application: &Workload<'_>, origins: &[(&Saved, Origin<'_>)]) {
        let root = application.root.value.uid();
        let own = origins.iter().filter(|(saved, _)| application.claims.contains_key(&Key::new(CLAIMS, &saved.key())));
        let (lost, others): (Vec<_>, Vec<_>) = own.partition(|(saved, origin)| self.storage.needs_data(saved, origin));

        // Without the marks, the next attempt would take a volume that has arrived for a survivor with newer data.
        let marks = lost.iter().map(|(saved, _)| (saved, lost.len() > 1));
        for (saved, needs_mark) in marks.chain(others.iter().map(|(saved, _)| (saved, false))) {
            let Some(claim) = self.storage.claims.get(&saved.key()) else { continue };
            let claim = Item::new(CLAIMS, claim.clone());
            if needs_mark {
                self.plan.push(root, mark(claim.clone(), Some(saved.taken)));
            }
            if needs_mark || self.is_marked(saved) {
                self.marked.push((saved.claim.uid().to_owned(), claim));
            }
        }

        for cluster in cloudnative_pg::clusters(application).into_iter().filter(|_| !lost.is_empty()) {
            let mut claims = self.storage.claims.values().filter(|claim| is_owned_by(claim, cluster));
            if !claims.any(|claim| self.storage.may_have_data(claim)) {
                self.revert_primary(root, cluster);
            }
        }
    }

    /// Returns whether an earlier step stops a pod that uses this PVC.
    pub(super) fn stops_pod_of(&self, saved: &Saved) -> bool {
        let uses_claim = |pod: &Item| claims_of(&pod.value).contains(&saved.key());
        self.plan.steps.iter().any(|step| matches!(&step.action, Action::Stop(pod) if uses_claim(pod)))
    }

    /// When all volumes go back, the present primary gets a replica's data, which may be behind the other volumes.
    fn revert_primary(&mut self, root: &str, cluster: &Item) {
        let primary = cluster.value.str_at(&["status", "currentPrimary"]);
        let patch = cloudnative_pg::with_primary(json!({}), primary);
        let set_primary = || Action::SetPrimary { item: cluster.clone(), patch: patch.clone() };

        // The operator starts the primary's new pod first, and the other pods only when that pod runs.
        self.plan.push(root, set_primary());
        for pod in self.storage.pods.iter().filter(|pod| is_owned_by(pod, cluster)) {
            if self.storage.disks.contains_key(pod.str_at(&["spec", "nodeName"])) {
                self.plan.push(root, Action::Stop(Item::new(PODS, pod.clone())));
            }
        }

        // The operator may have failed over while the pods stopped.
        self.plan.push(root, set_primary());
    }

    /// Returns whether the operator has added a replica since the backup, and that replica has survived.
    fn has_later_replica(&self, application: &Workload<'_>) -> bool {
        self.storage.claims.iter().any(|(name, claim)| {
            is_owned_by(claim, application.root)
                && !application.claims.contains_key(&Key::new(CLAIMS, name))
                && self.storage.may_have_data(claim)
        })
    }

    /// Returns whether an earlier attempt was about to fill a PVC from the same backup.
    fn is_marked(&self, saved: &Saved) -> bool {
        let claim = self.storage.claims.get(&saved.key());
        claim.is_some_and(|it| it.str_at(&["metadata", "annotations", AWAITS_RESTORE]) == saved.taken.to_string())
    }
}

/// Returns the action that marks a PVC as waiting for the backup of the time `taken`, or removes that mark.
pub(super) fn mark(claim: Item, taken: Option<Timestamp>) -> Action {
    let annotations = json!({AWAITS_RESTORE: taken.map(|time| time.to_string())});
    let patch = json!({"metadata": {"uid": claim.value.uid(), "annotations": annotations}});
    Action::Patch { item: claim, patch, purpose: if taken.is_some() { "mark" } else { "unmark" } }
}

/// Compares names, because an earlier restore may have given the owner a new UID.
fn is_owned_by(object: &Value, owner: &Item) -> bool {
    let is_owner = |it: &Value| it.kind() == owner.value.kind() && it.str_at(&["name"]) == owner.value.name();
    object.namespace() == owner.value.namespace() && owners::references(object).any(is_owner)
}
