//! The steps and messages for the objects outside of the namespace that belong with it.

use std::collections::BTreeMap;

use coracle_api_meta::object::ObjectExt as _;
use coracle_json::{Value, json};
use coracle_well_known::names::AWAITS_RESTORE;

use super::Planner;
use crate::item::{Key, NAMESPACES};
use crate::needs::{self, BINDINGS, CRDS};
use crate::{Action, Gate, Item};

/// Returns whether a restore has created a CRD, and has not yet created all of its cluster-wide objects.
#[must_use]
pub fn awaits_objects(crd: &Value) -> bool {
    crd.kind() == "CustomResourceDefinition" && crd.annotation(AWAITS_RESTORE).is_some()
}

impl Planner<'_> {
    pub(super) fn add_outside(&mut self, saved: &Item) {
        if self.current(saved).is_some_and(awaits_objects) {
            self.marked_crds.push(saved.clone());
        }
        if !self.is_missing(saved) {
            return;
        }
        let mut item = saved.clone();
        let label = item.full_label();

        // Each driver has a default VolumeSnapshotClass of its own.
        let is_rival = |other: &Value| needs::is_default(other) && other["driver"] == saved.value["driver"];
        if needs::is_default(&item.value) && self.present.list(&item.collection).iter().any(is_rival) {
            needs::clear_default(&mut item.value);
            self.plan.report.note(format!("{label} is no longer the default, because the cluster has another"));
        }

        if item.collection == CRDS {
            self.new_crds.insert(item.value.name().to_owned());
        }
        // Without the mark, the next attempt would take the CRD for one that was never deleted.
        if item.collection == CRDS && !self.objects_of(saved).is_empty() {
            item.value["metadata"]["annotations"][AWAITS_RESTORE] = json!(self.selection.contents.taken.to_string());
            self.marked_crds.push(saved.clone());
        }

        let scope = if needs::is_binding(saved) { ", for this namespace's accounts" } else { "" };
        self.create(item, |step| {
            step.note = Some(format!("Created {label}{scope}"));
            // Without their pods, these would make the API server reject requests.
            step.waits_for.extend(needs::intercepts_requests(saved).then_some(Gate::Webhooks));
        });
    }

    pub(super) fn unmark_crds(&mut self) {
        for item in std::mem::take(&mut self.marked_crds) {
            let objects = self.objects_of(&item);
            let uid = item.value.uid().to_owned();
            let patch = json!({"metadata": {"annotations": {AWAITS_RESTORE: null}}});
            self.plan.push(&uid, Action::Patch { item, patch, purpose: "unmark" }).waits_for.extend(objects);
        }
    }

    /// Others may share the binding, so it is not changed.
    pub(super) fn compare_binding(&mut self, saved: &Item, current: &Value) {
        let subjects = &saved.value["subjects"];
        let is_bound = |subject: &Value| current["subjects"].items().contains(subject);
        if current["roleRef"] == saved.value["roleRef"] && subjects.items().iter().all(is_bound) {
            return;
        }

        let role = saved.value.str_at(&["roleRef", "name"]);
        let text = format!("{} exists, but does not give {role} to {subjects}", saved.full_label());
        let is_failure = saved.collection == BINDINGS && !self.options.is_replacing();
        if is_failure { self.plan.report.fail(text) } else { self.plan.report.lose(text) }
    }

    /// Returns whether an object can be created: it is cluster-wide, or its namespace exists or is restored.
    pub(super) fn has_namespace_of(&self, item: &Item) -> bool {
        let name = item.value.namespace();
        let found = self.present.objects.get(&Key::new(NAMESPACES, name));
        let exists = found.is_some_and(|found| !found.as_ref().is_ok_and(Value::is_deleting));
        exists || name.is_empty() || name == self.selection.name()
    }

    pub(super) fn skip_outside(&mut self, item: &Item) {
        self.plan.report.note(format!("{} is left out, because its namespace does not exist", item.full_label()));
    }

    /// Names the missing objects that belong with the namespace, and that its restore must not create.
    pub(super) fn name_outside(&mut self) {
        let mut groups = BTreeMap::<_, Vec<_>>::new();
        for (item, reason) in &self.selection.needs.named {
            if self.current(item).is_none() {
                groups.entry((self.has_namespace_of(item), reason)).or_default().push(item.full_label());
            }
        }

        for ((has_namespace, reason), labels) in groups {
            let text = format!("Missing outside of the namespace: {} ({reason})", labels.join(", "));
            // A cluster that lacks the whole namespace does not miss a part of it.
            if has_namespace { self.plan.report.lose(text) } else { self.plan.report.note(text) }
        }
    }

    /// Returns the gates of the cluster-wide objects of a CRD that are restored.
    fn objects_of(&self, crd: &Item) -> Vec<Gate> {
        let outside = self.selection.needs.before.iter().chain(&self.selection.needs.after);
        let objects = outside.filter(|it| it.is_custom() && needs::crd_name(&it.collection) == crd.value.name());
        objects.map(|item| Gate::Object(item.value.uid().to_owned())).collect()
    }
}
