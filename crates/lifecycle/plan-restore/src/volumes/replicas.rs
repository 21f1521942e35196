//! Keeps the volumes of an application consistent with each other when some get the backup's data.

use std::collections::{BTreeMap, BTreeSet};

use coracle_api_meta::object::ObjectExt as _;
use coracle_json::{Value, json};
use coracle_plan_recreate::owners;
use coracle_well_known::names::AWAITS_RESTORE;
use jiff::Timestamp;

use super::{Planner, Purpose};
use crate::claims::{Origin, Saved};
use crate::item::{CLAIMS, PODS};
use crate::local_volume::claims_of;
use crate::operators::Workload;
use crate::rules::{GUESS, Survivors};
use crate::selection::is_for_pod;
use crate::{Action, Gate, Item, products};

impl Planner<'_> {
    pub(super) fn find_survivors(&mut self, origins: &[(&Saved, Origin<'_>)]) {
        let storage = self.storage;
        // The backup does not know those that are newer.
        let existing = storage.claims.iter().filter(|(_, claim)| storage.may_have_data(claim) && !is_for_pod(claim));
        let mut surviving = BTreeSet::from_iter(existing.map(|(name, _)| name.clone()));
        for (saved, origin) in origins {
            if storage.has_newer_data(saved, origin) && !is_for_pod(&saved.claim) {
                surviving.insert(saved.key());
                self.bindings.survivors.insert(saved.key());
            } else {
                surviving.remove(&saved.key());
            }
        }

        let then = self.contents.items.iter().filter(|item| item.is_connector()).map(|item| &item.value);
        let now = storage.claims.values().chain(&storage.volumes).chain(&storage.pods).chain(&storage.workloads);
        self.survivors = Survivors::new(&Vec::from_iter(then.chain(now)), &surviving);
    }

    /// Rule 3: withholds the backup's data from a PVC beside a survivor. Returns whether the PVC needs any step.
    pub(super) fn check_survivors(&mut self, saved: &Saved, origin: &Origin<'_>) -> bool {
        if let Some(source) = self.options.copy_source(saved) {
            return self.check_copy(saved, origin, source);
        }
        if matches!(origin, Origin::Empty) {
            return self.options.prefers_backup(saved) || self.check_empty_volume(saved);
        }
        if !self.storage.needs_data(saved, origin) || self.options.prefers_backup(saved) || self.is_marked(saved) {
            return true;
        }
        let flags = match self.purpose {
            Purpose::Namespace if !matches!(origin, Origin::Move { .. }) => {
                format!("--namespace {}", saved.claim.namespace())
            }
            _ => "--volumes".to_owned(),
        };
        let objection =
            self.object_to_older_copy(saved, &flags).or_else(|| self.survivors.objection(&saved.key(), &flags));
        let Some(objection) = objection else { return true };
        self.plan.report.lose(objection);

        let root = self.roots.get(saved.claim.uid());
        let has_operator = root.is_some_and(|root| root.is_custom() && self.plan.uids.contains_key(root.value.uid()));
        if has_operator || self.storage.claims.contains_key(&saved.key()) {
            self.bindings.left_out.insert(saved.key());
            return false;
        }

        // A PVC without a directory makes its pods wait. Without the PVC, they would start on an empty volume.
        self.withheld.insert(saved.key());
        true
    }

    /// Records the volume that a PVC gets a copy of. Returns whether the PVC needs any step.
    fn check_copy(&mut self, saved: &Saved, origin: &Origin<'_>, source: &str) -> bool {
        let claim = saved.key();
        let source = format!("{}/{source}", saved.claim.namespace());
        let volume = self.storage.local_volume_of(&source).filter(|volume| self.storage.has_directory(volume));
        let reason = match volume {
            // It has a volume, which an earlier attempt may have sent.
            _ if saved.has_data && !self.storage.needs_data(saved, origin) => return true,
            _ if !saved.has_data => "the backup has no volume of it",
            None => "that PVC has no local-path volume on a Ready node",
            Some(volume) => {
                self.copy_sources.insert(claim, volume);
                return true;
            }
        };

        self.plan.report.fail(format!("PVC {claim} gets no copy of PVC {source}: {reason}"));
        self.plan.close(&[Gate::Workloads], &format!("PVC {claim}"));
        self.bindings.left_out.insert(claim);
        false
    }

    /// A survivor need not have a PVC any more.
    fn object_to_older_copy(&self, saved: &Saved, flags: &str) -> Option<String> {
        let volume = self.storage.newer_retained_volume(saved)?.name();
        let claim = saved.key();
        let namespace = saved.claim.namespace();
        Some(format!(
            "PVC {claim} is left out, because the retained PersistentVolume {volume} may have newer data for it. To \
             continue with that data, delete the PVC and its workload, and run `coracle restore BACKUP --namespace \
             {namespace}`. Or start on the backup's data: `coracle restore BACKUP {flags} --prefer-backup={claim}`"
        ))
    }

    /// A replica would copy an empty volume like an older one. Returns whether the PVC may be created.
    fn check_empty_volume(&mut self, saved: &Saved) -> bool {
        let claim = saved.key();
        let Some(survivors) = self.survivors.describe(&claim) else { return true };
        let namespace = saved.claim.namespace();
        let guess = if self.survivors.is_guess(&claim) { format!(" {GUESS}") } else { String::new() };
        self.plan.report.lose(format!(
            "PVC {claim} is left out, because the backup lacks its data and {survivors} may have newer data.{guess} \
             Restore a backup that has its data. Or start on a new volume, which a replica may copy: \
             `coracle restore BACKUP --namespace {namespace} --prefer-backup={claim}`"
        ));

        // Its workload would create the PVC.
        if let Some(root) = self.roots.get(saved.claim.uid()).filter(|it| !self.plan.uids.contains_key(it.value.uid()))
        {
            self.plan.close(&[Gate::Object(root.value.uid().to_owned())], &format!("PVC {claim}"));
        }
        self.bindings.left_out.insert(claim);
        false
    }

    /// Without the marks, the next attempt would take a volume that has arrived for a survivor with newer data.
    pub(super) fn mark_claims(&mut self, origins: &[(&Saved, Origin<'_>)]) {
        let mut lost = BTreeMap::<_, usize>::new();
        for (saved, _) in origins.iter().filter(|(saved, origin)| self.storage.needs_data(saved, origin)) {
            *lost.entry(self.survivors.applications.of_claim(&saved.key())).or_default() += 1;
        }

        for (saved, origin) in origins {
            let Some(claim) = self.storage.claims.get(&saved.key()) else { continue };
            let Some(application) = self.survivors.applications.of_claim(&saved.key()) else { continue };
            let claim = Item::new(CLAIMS, claim.clone());
            // A mark would let the next attempt send the backup's data in place of a copy.
            let is_copy = self.copy_sources.contains_key(&saved.key());
            let needs_mark = !is_copy && self.storage.needs_data(saved, origin) && lost[&Some(application)] > 1;
            if needs_mark {
                self.plan.push(application, mark(claim.clone(), Some(saved.taken)));
            }
            if needs_mark || self.is_marked(saved) {
                self.marked.insert(saved.claim.uid().to_owned(), claim);
            }
        }
    }

    /// When all volumes go back, the present primary gets a replica's data, which may be behind the other volumes.
    pub(super) fn rewind_state(&mut self, workloads: &[Workload<'_>], origins: &[(&Saved, Origin<'_>)]) {
        let storage = self.storage;
        let lost = origins.iter().filter(|(saved, origin)| storage.needs_data(saved, origin));
        let lost =
            BTreeSet::from_iter(lost.map(|(saved, _)| saved.key()).filter(|it| !self.copy_sources.contains_key(it)));
        let surviving = by_owner(storage.claims.values().filter(|claim| storage.may_have_data(claim)));
        let pods =
            by_owner(storage.pods.iter().filter(|it| storage.disks.contains_key(it.str_at(&["spec", "nodeName"]))));

        for workload in workloads {
            let claim = workload.claims.keys().find(|key| lost.contains(&key.name));
            let Some(application) = claim.and_then(|key| self.survivors.applications.of_claim(&key.name)) else {
                continue;
            };
            for (item, patch) in products::ALL.iter().flat_map(|product| product.rewind(workload)) {
                let owner = [item.value.namespace(), item.value.kind(), item.value.name()];
                if surviving.contains_key(&owner) {
                    continue;
                }

                // The operator starts the primary's new pod first, and the other pods only when that pod runs.
                self.plan.push(application, Action::SetPrimary { item: item.clone(), patch: patch.clone() });
                for &pod in pods.get(&owner).into_iter().flatten().filter(|pod| self.purged.insert(pod.uid())) {
                    self.plan.push(application, Action::Stop(Item::new(PODS, pod.clone())));
                    self.stopped.extend(claims_of(pod));
                }

                // The operator may have failed over while the pods stopped.
                self.plan.push(application, Action::SetPrimary { item: item.clone(), patch });
            }
        }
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

/// Groups objects by the namespace, kind and name of each owner. An earlier restore may have given the owner a new UID.
fn by_owner<'a>(objects: impl Iterator<Item = &'a Value>) -> BTreeMap<[&'a str; 3], Vec<&'a Value>> {
    let mut groups = BTreeMap::<_, Vec<_>>::new();
    for object in objects {
        for owner in owners::references(object) {
            groups.entry([object.namespace(), owner.kind(), owner.str_at(&["name"])]).or_default().push(object);
        }
    }
    groups
}
