//! Finds what a stage of a replacement would destroy although the backup that leads back lacks it.
//!
//! That backup is taken before the pods stop, because the workloads are deleted first. Pods and users can write meanwhile.

use std::collections::BTreeSet;

use coracle_api_meta::object::ObjectExt as _;
use coracle_plan_recreate::owners;

use super::clear::comparable;
use super::{Replacement, removed_by};
use crate::item::{CLAIMS, PODS, is_managed, owner_uids};
use crate::operators::Index;
use crate::{Action, Item, Plan};

/// Objects in the form in which a backup must hold them.
#[derive(Debug, Default)]
pub struct Unsaved {
    /// Those that the backup lacks.
    pub created: Vec<Item>,
    /// Those of which it has another version.
    pub changed: Vec<Item>,
}

impl Replacement<'_> {
    /// Returns the objects that `plan` deletes or reverts, and that are not among `saved` as they are now.
    #[must_use]
    pub fn unsaved(&self, plan: &Plan, saved: &[Item]) -> Unsaved {
        let mut keys = removed_by(&plan.steps);
        keys.extend(plan.steps.iter().filter_map(|step| match &step.action {
            Action::Revert { item, .. } => Some(item.key()),
            _ => None,
        }));

        let saved = Index::new(saved);
        let mut unsaved = Unsaved::default();
        for &current in keys.iter().filter_map(|key| self.now.by_key.get(key)) {
            let earlier = saved.by_key.get(&current.key());
            if current.value.is_deleting()
                || is_controllers_pod(current)
                || earlier.is_some_and(|it| is_same(it, current))
            {
                continue;
            }

            let volume = if current.collection == CLAIMS { self.now.volume_of(current) } else { None };
            for item in std::iter::once(current).chain(volume) {
                match saved.by_key.get(&item.key()) {
                    Some(earlier) => unsaved.changed.push(with_owners_of(earlier, item)),
                    None => unsaved.created.push(item.clone()),
                }
            }
        }
        unsaved
    }
}

/// Such a pod may have lost its owner with the deletion of the workloads, and must not come back as a pod of its own.
fn is_controllers_pod(item: &Item) -> bool {
    item.collection == PODS && (is_managed(&item.value) || !item.value.meta_str("generateName").is_empty())
}

fn is_same(one: &Item, other: &Item) -> bool {
    comparable(one) == comparable(other) && one.value["spec"]["volumeName"] == other.value["spec"]["volumeName"]
}

/// Gives an object the owners back that the deletion of the workloads has taken from it.
fn with_owners_of(earlier: &Item, current: &Item) -> Item {
    let mut item = current.clone();
    let present = BTreeSet::from_iter(owner_uids(&current.value));
    let lost = Vec::from_iter(owners::references(&earlier.value).filter(|it| !present.contains(it.str_at(&["uid"]))));
    if earlier.value.uid() == current.value.uid() && !lost.is_empty() {
        item.value.set_meta("ownerReferences", Vec::from_iter(owners::references(&current.value).chain(lost).cloned()));
    }
    item
}
