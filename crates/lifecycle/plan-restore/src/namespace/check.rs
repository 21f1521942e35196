//! Checks the steps that restore a namespace against the rules, and corrects them.

use std::collections::{BTreeMap, BTreeSet};

use coracle_api_meta::object::ObjectExt as _;
use coracle_json::Value;
use coracle_plan_recreate::owners;

use super::Planner;
use crate::item::{CLAIMS, VOLUMES, full_name, of_collection};
use crate::rules::{self, NAMES_PER_LINE_MAX, is_reclaimed, may_delete_claims};
use crate::{Action, Gate, Item, Step, retention};

impl Planner<'_> {
    /// Rule 1: retains the namespace's present volumes before a step creates an object that may delete their PVCs.
    pub(super) fn retain_volumes(&mut self) {
        let cause = self.plan.steps.iter().find_map(|step| match &step.action {
            Action::Create { item, .. } if may_delete_claims(item) => Some(item.label()),
            _ => None,
        });
        let Some(cause) = cause else { return };
        let reason = format!("the restore of {cause} may lead to the deletion of PVCs");

        // The other PVs of the backup's PVCs hold nothing but the backup's data.
        let claims = of_collection(&self.selection.contents.items, CLAIMS);
        let bound =
            BTreeSet::from_iter(claims.filter(|it| !it.value["spec"]["volumeName"].is_null()).map(|it| it.key().name));
        let needs_retention = |volume: &Value| {
            let reference = &volume["spec"]["claimRef"];
            let claim = full_name(reference);
            let is_newer = self.storage.claims.contains_key(&claim) && !bound.contains(&claim);
            let is_own = reference.str_at(&["namespace"]) == self.selection.namespace.value.name();
            is_own && is_reclaimed(volume) && (is_newer || self.bindings.survivors.contains(&claim))
        };

        for step in &mut self.plan.steps {
            if let Action::Create { item, .. } = &mut step.action
                && item.collection == VOLUMES
                && needs_retention(&item.value)
            {
                let present = item.value.clone();
                retention::retain(&mut item.value, &present);
                self.plan.report.note(rules::describe_retained(&item.value, &reason));
            }
        }

        let patches = self.storage.volumes.iter().filter(|it| needs_retention(it)).map(|it| retain(it, &reason));
        self.plan.steps.splice(..0, patches);
    }

    /// Rule 2: names the objects of the namespace that the plan has not compared with the cluster.
    pub(super) fn name_skipped(&mut self) {
        let selection = self.selection;
        let compared = selection.items.iter().chain(&selection.missed).map(|item| item.value.uid());
        let known = BTreeSet::from_iter(compared.chain(self.storage.pods.iter().map(Value::uid)));

        let own = selection.contents.items.iter().filter(|it| it.value.namespace() == selection.namespace.value.name());
        let skipped = own.filter(|item| !known.contains(item.value.uid()));
        let (deleted, managed): (Vec<_>, Vec<_>) = skipped.partition(|item| item.value.is_deleting());
        rules::name_labels(&labels_by_owner(&managed), "controllers manage them", &mut self.plan.report);
        rules::name_all(deleted.into_iter().map(|item| (item, "they were being deleted")), &mut self.plan.report);
    }
}

/// Returns a label for each object, or one for all objects of a kind and an owner if they would fill a line.
fn labels_by_owner(items: &[&Item]) -> Vec<String> {
    let mut groups = BTreeMap::<_, Vec<_>>::new();
    for item in items {
        let owner = owners::references(&item.value).next().map(|owner| (owner.kind(), owner.str_at(&["name"])));
        groups.entry((item.value.kind(), owner)).or_default().push(item.full_label());
    }

    let labels = groups.into_iter().flat_map(|((kind, owner), labels)| match owner {
        Some((owner, name)) if labels.len() > NAMES_PER_LINE_MAX => {
            vec![format!("the {} {kind} objects of {owner} {name}", labels.len())]
        }
        _ => labels,
    });
    labels.collect()
}

/// Returns the step that keeps a PV's data when its PVC is deleted.
pub(super) fn retain(volume: &Value, reason: &str) -> Step {
    let patch = retention::patch(volume);
    Step {
        action: Action::Patch { item: Item::new(VOLUMES, volume.clone()), patch, purpose: "retain" },
        waits_for: Vec::new(),
        closes: vec![Gate::Workloads],
        note: Some(rules::describe_retained(volume, reason)),
    }
}
