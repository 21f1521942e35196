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
mod way_back;

use std::collections::{BTreeMap, BTreeSet};

use coracle_api_meta::object::ObjectExt as _;
use coracle_json::{Value, json};

pub use self::trial::creations_to_try;
pub use self::way_back::Unsaved;
use super::{Planner, Present};
use crate::claims::{Indexed, Saved};
use crate::item::{CLAIMS, Key, PODS, VOLUMES, full_name, of_collection};
use crate::operators::Index;
use crate::rules::{GUESS, RECLAIM_POLICY};
use crate::selection::{FENCE, QUOTAS};
use crate::volumes::{self, Options};
use crate::{Action, Applications, Gate, Item, Plan, Selection, Step, Storage};

/// The type of the condition that a Namespace has from before the first change of a replacement until after its last.
///
/// A replacement does not take the status back, and no tenant or GitOps controller writes it.
pub const UNFINISHED: &str = "RestoreUnfinished";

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

/// Returns whether a Namespace has the condition [`UNFINISHED`].
#[must_use]
pub fn is_unfinished(namespace: &Value) -> bool {
    namespace["status"]["conditions"].items().iter().any(|condition| condition["type"] == UNFINISHED)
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

    /// Returns a reason not to begin for each PVC whose data cannot go back, unless the user has accepted that.
    #[must_use]
    pub fn missing_volumes(&self, storage: &Storage, options: Options<'_>) -> Vec<String> {
        if options.prefer_backup.is_some() {
            return Vec::new();
        }

        let indexed = Indexed::new(storage);
        let missing = self.claims.iter().filter(|(_, saved)| !self.has_data(saved, &indexed, options));
        let reason = |(claim, saved): (&String, &Saved)| {
            let cause = if options.leads_back {
                format!("the data of PersistentVolume {}, which PVC {claim} had, is gone", saved.volume.name())
            } else {
                format!("the backup lacks the volume of PVC {claim}")
            };
            format!("{cause}, so the objects would not match the data: pass --prefer-backup to accept that")
        };
        missing.map(reason).collect()
    }

    /// Returns how many PVCs get the data that they had at the time of the backup, in place of another volume.
    #[must_use]
    pub fn count_returning(&self, storage: &Storage, options: Options<'_>) -> usize {
        let indexed = Indexed::new(storage);
        let returning = self.claims.iter().filter(|(claim, _)| options.goes_back(claim));
        returning.filter(|(_, saved)| self.has_data(saved, &indexed, options)).count()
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

    /// Returns whether the data of a PVC is in the backup, or for a way back, still in the PV that the PVC had then.
    fn has_data(&self, saved: &Saved, storage: &Indexed<'_>, options: Options<'_>) -> bool {
        let is_unchanged = |claim: &Value| {
            claim.str_at(&["spec", "volumeName"]) == saved.volume.name() && storage.may_have_data(claim)
        };
        let has_volume = || {
            storage.claims.get(&saved.key()).is_some_and(is_unchanged)
                || storage.replacement(saved, self.seed).is_some()
        };
        saved.has_data || (options.leads_back && has_volume())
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
                let is_guess = applications.certain_owner(claim) != applications.certain_owner(survivor);
                let guess = if is_guess { format!(". {GUESS}") } else { String::new() };
                plan.report.fail(format!(
                    "PVC {claim} would be older than PVC {survivor} of the same application, whose data the backup \
                     lacks: pass --prefer-backup to accept that{guess}"
                ));
            }
        }
    }
}

impl Planner<'_> {
    /// Lets the pods of a namespace that is being replaced start, and names the data that has not gone back.
    pub(super) fn lift_fence(&mut self) {
        let saved = self.selection.items.iter().filter(|item| item.collection == CLAIMS);
        let saved = BTreeMap::from_iter(saved.map(|item| (item.key().name, &item.value["spec"]["volumeName"])));
        for claim in self.options.kept_claims.into_iter().flatten() {
            let bound = self.storage.claims.get(claim).map(|present| &present["spec"]["volumeName"]);
            if self.options.leads_back && bound == saved.get(claim).copied() {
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
