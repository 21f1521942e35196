//! The second stage of a replacement: afterwards, each object of the namespace is as in the backup, or is gone.
//!
//! An object is changed in place if possible, because its deletion could revoke tokens, or make an operator delete data.

use std::collections::{BTreeMap, BTreeSet};

use coracle_api_merge::create_merge_patch;
use coracle_api_meta::object::ObjectExt as _;
use coracle_json::{Value, json};
use coracle_plan_recreate::{content, owners, prepare, remove};

use super::{Replacement, step};
use crate::item::{CLAIMS, Key, LEASES, NAMESPACES, SERVICES, VOLUMES, owner_uids, without_operators_finalizers};
use crate::needs::CRDS;
use crate::rules::RECLAIM_POLICY;
use crate::{Action, Item, Plan, selection};

struct Clearing<'a> {
    plan: Plan,
    /// The UIDs of the present objects with dependents that no controller would create again.
    owners: BTreeSet<&'a str>,
}

impl<'a> Replacement<'a> {
    /// Plans to revert or delete what differs from the backup. The PVCs of `kept` stay.
    #[must_use]
    pub fn clear(&self, kept: &BTreeSet<String>) -> Plan {
        self.clear_after(kept, &BTreeSet::new())
    }

    /// Like [`Self::clear`], as if the objects of `removed` were gone.
    pub(super) fn clear_after(&self, kept: &BTreeSet<String>, removed: &BTreeSet<Key>) -> Plan {
        let (mut own, _) = selection::partition(self.present, self.namespace, true);
        let owners = own.iter().flat_map(|item| owner_uids(&item.value)).collect();
        let mut clearing = Clearing { plan: Plan::default(), owners };

        // An object whose finalizer waits for a stopped operator would keep its name for ever.
        let known = BTreeSet::from_iter(own.iter().map(|item| item.value.uid()));
        own.extend(self.own().filter(|item| item.value.is_deleting() && !known.contains(item.value.uid())));

        let saved = BTreeMap::from_iter(self.selection.restored().map(|item| (item.key(), item)));
        let state = self.state_of(kept);
        let namespace = self.now.get(NAMESPACES, self.namespace);
        let outside = self.outside(&saved, &mut clearing.plan.report);
        for current in namespace.into_iter().chain(outside).chain(own) {
            let key = current.key();
            let is_snapshot =
                key.collection.contains("snapshot.storage.k8s.io/") && !current.value.namespace().is_empty();
            match saved.get(&key) {
                // A lock whose holder has stopped expires by itself, and its holder may run elsewhere.
                _ if removed.contains(&key) || state.contains(&key) || key.collection == LEASES => {}
                _ if key.collection == CLAIMS && self.keeps_claim(current, saved.get(&key).copied(), kept) => {}
                None if self.then.by_key.contains_key(&key) && current.value.namespace() != self.namespace => {}
                None if is_snapshot || key.collection == CRDS => {
                    let label = current.label();
                    clearing.plan.report.note(format!("{label} is newer than the backup, and stays: it may hold data"));
                }
                Some(_) if is_snapshot => {}
                Some(saved) if key.collection != CLAIMS => clearing.revert(saved, current),
                _ => clearing.delete(current),
            }
        }

        for step in &mut clearing.plan.steps {
            let (verb, item) = match &step.action {
                Action::Remove { item, .. } => ("Deleted", item),
                Action::Revert { item, .. } => ("Took back", item),
                _ => continue,
            };
            if item.value.namespace() != self.namespace && item.collection != NAMESPACES {
                step.note.get_or_insert_with(|| format!("{verb} {}, outside of the namespace", item.full_label()));
            }
        }

        // A newer object may hold a port, a host name or a part of a quota that an older one needs.
        clearing.plan.steps.sort_by_key(|step| !matches!(step.action, Action::Remove { .. }));
        clearing.plan
    }

    /// Returns the names of the PVs that this replacement fills from the backup.
    #[must_use]
    pub fn copy_names(&self) -> BTreeSet<String> {
        self.claims.values().filter(|saved| saved.has_data).map(|saved| saved.copy_name(self.seed)).collect()
    }

    /// Plans to delete those of `copies` that an abandoned replacement has filled, and that never had a PVC. Such a PV
    /// would wait for the next PVC of that name, and give it old data.
    #[must_use]
    pub fn discard(&self, copies: &BTreeSet<String>) -> Plan {
        let claims = self.own().filter(|item| item.collection == CLAIMS);
        let in_use = BTreeSet::from_iter(claims.map(|claim| claim.value.str_at(&["spec", "volumeName"])));

        let mut plan = Plan::default();
        for item in copies.iter().filter_map(|name| self.now.get(VOLUMES, name)) {
            let volume = &item.value;
            if self.is_copy(volume) || in_use.contains(volume.name()) || !volume["spec"]["claimRef"]["uid"].is_null() {
                continue;
            }

            let patch = json!({"metadata": {"uid": volume.uid()}, "spec": {RECLAIM_POLICY: "Delete"}});
            plan.push(volume.uid(), Action::Patch { item: item.clone(), patch, purpose: "discard" });
            plan.push(volume.uid(), Action::Remove { item: item.clone(), orphans: false });
        }
        plan
    }

    /// Returns whether a PVC stays, because it has the volume that it is to have.
    fn keeps_claim(&self, current: &Item, saved: Option<&Item>, kept: &BTreeSet<String>) -> bool {
        let name = current.key().name;
        let bound = current.value.str_at(&["spec", "volumeName"]);
        let is_equal = |saved: &Item| content(CLAIMS, &saved.value) == content(CLAIMS, &current.value);
        match self.claims.get(&name) {
            _ if current.value.is_deleting() => false,
            Some(claim) => kept.contains(&name) || bound == claim.replacement_name(self.seed),
            None => saved.is_some_and(|it| is_equal(it) && it.value.str_at(&["spec", "volumeName"]) == bound),
        }
    }

    /// Returns the objects in which operators keep state about volumes that do not go back.
    fn state_of(&self, kept: &BTreeSet<String>) -> BTreeSet<Key> {
        let applications = self.selection.applications.iter();
        let newer = applications.filter(|it| it.claims.keys().any(|claim| kept.contains(&claim.name)));
        newer.flat_map(|application| application.records.keys().cloned()).collect()
    }
}

impl Clearing<'_> {
    fn revert(&mut self, saved: &Item, current: &Item) {
        // Their deletion would delete all objects in them.
        let can_be_deleted = ![NAMESPACES, CRDS].contains(&saved.collection.as_str());
        let removal = can_be_deleted.then(|| self.removal(current));
        if current.value.is_deleting() || current.value.api_version() != saved.value.api_version() {
            self.plan.steps.extend(removal.map(step));
            return;
        }

        let mut patch = create_merge_patch(&comparable(current), &comparable(saved));
        let names = BTreeSet::from_iter(owners::references(&saved.value).map(|it| (it.kind(), it.str_at(&["name"]))));
        let is_saved = |owner: &&Value| names.contains(&(owner.kind(), owner.str_at(&["name"])));
        if !owners::references(&current.value).all(|owner| is_saved(&owner)) {
            let kept = Vec::from_iter(owners::references(&current.value).filter(is_saved).cloned());
            patch["metadata"]["ownerReferences"] = kept.into();
        }

        if patch != json!({}) {
            let item = Item::new(&saved.collection, prepare(&saved.collection, &saved.value));
            self.plan.steps.push(step(Action::Revert { item, patch, otherwise: removal.map(Box::new) }));
        }
    }

    fn delete(&mut self, current: &Item) {
        let mut removal = step(self.removal(current));
        if without_operators_finalizers(&current.value).is_some() {
            let label = current.full_label();
            removal.note =
                Some(format!("{label} is deleted without its finalizers, so what it has created elsewhere stays"));
        }
        self.plan.steps.push(removal);
    }

    fn removal(&self, current: &Item) -> Action {
        Action::Remove { item: current.clone(), orphans: self.owners.contains(current.value.uid()) }
    }
}

/// Returns the part of an object that goes back.
pub(super) fn comparable(item: &Item) -> Value {
    let mut value = content(&item.collection, &item.value);
    if item.collection == SERVICES {
        // With its address and its node ports.
        value["spec"] = item.value["spec"].clone();
    }
    if let Some(status) = item.value.get("status")
        && item.is_custom()
    {
        value["status"] = status.clone();
    }
    if item.value.get("aggregationRule").is_some() {
        // A controller collects them.
        remove(&mut value, "", &["rules"]);
    }
    value
}
