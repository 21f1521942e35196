//! Plans to take a namespace back to a backup, while the rest of the cluster runs.
//!
//! | Stage | What happens |
//! | --- | --- |
//! | [`Replacement::stop`] | A quota forbids new pods. The volumes are retained, the workloads deleted and the pods stopped |
//! | [`Replacement::clear`] | Each other object that differs from the backup is reverted or deleted |
//! | [`super::plan`] | What is missing is created. The quota goes once all that pods read is back |
//!
//! Each stage is planned from the state that the one before has left, so each can be repeated.

mod clear;
mod shared;
mod stop;
#[cfg(test)]
mod tests;
mod trial;

use std::collections::{BTreeMap, BTreeSet};

use coracle_api_meta::object::ObjectExt as _;
use coracle_json::{Value, json};

pub use self::trial::creations_to_try;
use super::{Planner, Present};
use crate::claims::{Indexed, Saved};
use crate::item::{CLAIMS, Key, PODS, VOLUMES, full_name, of_collection};
use crate::operators::Index;
use crate::rules::RECLAIM_POLICY;
use crate::selection::{FENCE, QUOTAS};
use crate::volumes::{self, Options};
use crate::{Action, Applications, Gate, Item, Plan, Selection, Step, Storage};

/// A namespace in a backup and in the cluster.
pub struct Replacement<'a> {
    selection: &'a Selection<'a>,
    namespace: &'a str,
    /// The objects of the cluster, in the form that a backup would have.
    present: &'a [Item],
    then: Index<'a>,
    now: Index<'a>,
    /// The PVCs of the backup that were bound, by `NAMESPACE/NAME`.
    claims: BTreeMap<String, Saved>,
    seed: u64,
}

/// Returns the ResourceQuota that keeps the pods of a namespace from starting.
#[must_use]
pub fn fence(namespace: &str) -> Item {
    let metadata = json!({"namespace": namespace, "name": FENCE});
    let spec = json!({"hard": {"pods": "0"}});
    Item::new(QUOTAS, json!({"apiVersion": "v1", "kind": "ResourceQuota", "metadata": metadata, "spec": spec}))
}

impl<'a> Replacement<'a> {
    /// `seed` is the same for all attempts, which thus recognize their PVs.
    #[must_use]
    pub fn new(selection: &'a Selection<'a>, present: &'a [Item], seed: u64) -> Self {
        let claims = selection.items.iter().filter(|item| item.collection == CLAIMS).map(|item| item.value.clone());
        let claims = volumes::with_volumes(selection.contents, claims.collect());
        Self {
            selection,
            namespace: selection.name(),
            present,
            then: Index::new(&selection.contents.items),
            now: Index::new(present),
            claims: claims.into_iter().map(|saved| (saved.key(), saved)).collect(),
            seed,
        }
    }

    /// Returns the PVCs that keep their present data, because the backup lacks theirs. If the backup `leads_back` to the state
    /// before a replacement, the PVs that were retained then have its data.
    #[must_use]
    pub fn kept_claims(&self, storage: &Storage, leads_back: bool) -> BTreeSet<String> {
        let indexed = Indexed::new(storage);
        let is_kept = |(name, saved): &(&String, &Saved)| {
            let bound = storage.claims.get(*name).map_or("", |claim| claim.str_at(&["spec", "volumeName"]));
            let has_other = bound != saved.volume.name() && indexed.replacement(saved, self.seed).is_some();
            let has_data = saved.has_data || (leads_back && has_other);
            !has_data && !bound.is_empty()
        };
        self.claims.iter().filter(is_kept).map(|(name, _)| name.clone()).collect()
    }

    /// Returns the steps of all stages as far as they can be foreseen, or no step if the namespace is as in the backup.
    /// Its failures are reasons not to begin.
    #[must_use]
    pub fn preview(&self, mut present: Present, options: Options<'_>) -> Plan {
        let none = BTreeSet::new();
        let kept = options.kept_claims.unwrap_or(&none);
        let mut unchanged = self.clear(kept);
        let rest = super::plan(self.selection, &present, options);
        if unchanged.steps.is_empty() && rest.steps.is_empty() {
            unchanged.report.append(rest.report);
            return unchanged;
        }

        let mut plan = self.stop();
        self.check_nodes(&mut plan);
        self.check_applications(kept, options, &mut plan);
        let clear = self.clear_after(kept, &removed_by(&plan.steps));
        plan.steps.extend(clear.steps);
        plan.report.append(clear.report);

        assume_done(&plan.steps, &mut present);
        let rest = super::plan(self.selection, &present, options);
        plan.steps.extend(rest.steps);
        plan.closed.extend(rest.closed);
        plan.report.append(rest.report);
        plan
    }

    fn own(&self) -> impl Iterator<Item = &'a Item> {
        self.present.iter().filter(|item| item.value.namespace() == self.namespace)
    }

    /// Returns whether a PV holds what this replacement has unpacked.
    fn is_copy(&self, volume: &Value) -> bool {
        let saved = self.claims.get(&full_name(&volume["spec"]["claimRef"]));
        saved.is_some_and(|saved| saved.copy_name(self.seed) == volume.name())
    }

    /// Rule 3: an application must not get older data beside a volume that cannot go back.
    fn check_applications(&self, kept: &BTreeSet<String>, options: Options<'_>, plan: &mut Plan) {
        let saved = self.selection.contents.items.iter();
        let objects = Vec::from_iter(saved.chain(self.present).filter(|it| it.is_connector()).map(|it| &it.value));
        let applications = Applications::connect(&objects);
        let newer = BTreeMap::from_iter(kept.iter().filter_map(|claim| Some((applications.of_claim(claim)?, claim))));

        for claim in self.claims.iter().filter(|(_, saved)| saved.has_data).map(|(name, _)| name) {
            let is_chosen = options.prefer_backup.is_some_and(|names| names.is_empty() || names.contains(claim));
            let survivor = applications.of_claim(claim).and_then(|application| newer.get(application));
            if let Some(survivor) = survivor
                && !is_chosen
            {
                plan.report.fail(format!(
                    "PVC {claim} would be older than PVC {survivor} of the same application, whose data the backup \
                     lacks: pass --prefer-backup to accept that"
                ));
            }
        }
    }
}

impl Planner<'_> {
    /// Lets the pods of a namespace that is being replaced start, and names the data that has not gone back.
    pub(super) fn lift_fence(&mut self) {
        for claim in self.options.kept_claims.into_iter().flatten() {
            if self.options.leads_back {
                self.plan.report.note(format!("PVC {claim} keeps its volume, which was not replaced"));
            } else {
                self.plan
                    .report
                    .lose(format!("PVC {claim} keeps its present data, because the backup lacks its volume"));
            }
        }

        let item = fence(self.selection.name());
        if self.present.is_fenced && !self.options.is_replacing() {
            let remedy = format!("repeat that restore, or delete {}", item.label());
            self.plan
                .report
                .fail(format!("no pod can start, because a restore with --replace is unfinished: {remedy}"));
        } else if self.present.is_fenced {
            let action = Action::Remove { item, orphans: false };
            self.plan.steps.push(Step {
                waits_for: vec![Gate::Workloads],
                closes: vec![Gate::Workloads],
                ..step(action)
            });
        }
    }
}

/// Returns a step that depends on no other.
fn step(action: Action) -> Step {
    Step { action, waits_for: Vec::new(), closes: Vec::new(), note: None }
}

fn removed_by(steps: &[Step]) -> BTreeSet<Key> {
    let removed = steps.iter().flat_map(|step| match &step.action {
        Action::Remove { item, .. } => std::slice::from_ref(item),
        Action::StopAll(pods) => pods.as_slice(),
        _ => &[],
    });
    removed.map(Item::key).collect()
}

/// Changes what was read from the cluster as the steps of the first two stages would.
fn assume_done(steps: &[Step], present: &mut Present) {
    let removed = removed_by(steps);
    let is_removed =
        |collection: &str, value: &Value| removed.contains(&Key::new(collection, &full_name(&value["metadata"])));
    for key in &removed {
        present.deleted.extend(present.objects.remove(key).and_then(Result::ok).map(|last| (key.clone(), last)));
    }
    for (collection, list) in &mut present.lists {
        list.retain(|value| !is_removed(collection, value));
    }
    present.storage.claims.retain(|_, claim| !is_removed(CLAIMS, claim));
    present.storage.pods.retain(|pod| !is_removed(PODS, pod));
    present.is_fenced = true;

    let mut patched = Vec::new();
    for step in steps {
        match &step.action {
            Action::Patch { item, .. } => patched.push(item.clone()),
            Action::Revert { item, patch, .. } => {
                if let Some(Ok(current)) = present.objects.get_mut(&item.key())
                    && let Ok(reverted) = coracle_api_merge::merge_patch(current.clone(), patch)
                {
                    *current = reverted;
                }
            }
            _ => {}
        }
    }

    let retained = BTreeSet::from_iter(of_collection(&patched, VOLUMES).map(|item| item.value.name()));
    for volume in present.storage.volumes.iter_mut().filter(|volume| retained.contains(volume.name())) {
        volume["spec"][RECLAIM_POLICY] = json!("Retain");
    }
}
