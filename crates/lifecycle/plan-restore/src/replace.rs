//! Plans a restore of all objects. Machines, volumes and running programs do not go back in time, so the objects that
//! describe them stay.

mod check;
mod machines;
mod pods;
mod programs;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use coracle_api_meta::object::ObjectExt as _;
use coracle_json::Value;
use jiff::Timestamp;

pub use self::machines::addresses;
use crate::item::{Key, NODES, VOLUMES};
use crate::operators::Index;
use crate::plan::printable;
use crate::products::{Role, Roles};
use crate::{Item, Report};

const OF_LOCKS: &str = "a lock must not return to a former holder";
const OF_STATE: &str = "an operator's state must agree with its volumes";

/// How the new store differs from the backup.
#[derive(Debug, Default)]
pub struct Replacement {
    /// Every other object is as the backup has it, or absent if the backup lacks it.
    pub changes: BTreeMap<Key, Change>,
    /// The PVs that do not get the backup's data, because their application has newer data.
    pub withheld: BTreeSet<String>,
    /// What the user must know.
    pub report: Report,
    /// Why each change was made.
    reasons: BTreeMap<Key, &'static str>,
}

/// What takes the place of the backup's version of an object.
#[derive(Debug, PartialEq)]
pub enum Change {
    /// The present version.
    Keep,
    /// Nothing.
    Drop,
    /// This version.
    Edit(Value),
    /// This version, which is derived from the present one. The backup may have none.
    Amend(Value),
}

/// Plans the replacement of the `present` objects by the `saved` ones of the same cluster.
#[must_use]
pub fn plan(saved: &[Item], present: &[Item], now: Timestamp) -> Replacement {
    let saved_index = Index::new(saved);
    let present_index = Index::new(present);
    let mut plan = Replacement::default();

    programs::keep_locks(&saved_index, &present_index, now, &mut plan);
    plan.explain(OF_LOCKS);
    programs::keep_state(&saved_index, &present_index, &mut plan);
    plan.explain(OF_STATE);
    pods::leave_to_controllers(&saved_index, &present_index, &mut plan);

    check::keep_newer_claims(&saved_index, &present_index, &mut plan);
    let left = machines::keep_volumes(saved, present, &mut plan);
    machines::drop_stranded_pods(saved, &left, &mut plan);
    machines::keep_nodes(saved, present, &mut plan);
    plan.explain("machines and volumes do not go back");

    check::name_differences(&saved_index, &present_index, &mut plan);
    check::retain_volumes(&saved_index, &present_index, &mut plan);
    check::record_pods(&saved_index, Some(&present_index), now, &mut plan);
    plan
}

/// Plans a restore under pods or volumes that have outlived their store. `unpacked` names the PVs that have no data but the backup's.
#[must_use]
pub fn plan_without_present(saved: &[Item], unpacked: &BTreeSet<&str>, roles: &Roles, now: Timestamp) -> Replacement {
    let mut plan = Replacement::default();
    let index = Index::new(saved);
    programs::expire_locks(saved, now, &mut plan);
    plan.explain(OF_LOCKS);
    programs::restart(&index, unpacked, roles, &mut plan);
    plan.explain(OF_STATE);

    let has_survived = |name: &str| !unpacked.contains(name) && roles.get(name) != Some(&Role::Lost);
    check::withhold_older_data(&index, unpacked, &has_survived, &mut plan);
    check::name_differences(&index, &Index::new(&[]), &mut plan);
    check::retain_survivors(&index, &has_survived, &mut plan);
    check::record_pods(&index, None, now, &mut plan);
    plan
}

impl Replacement {
    /// Returns a line for each object in which the backup and the present state differ.
    #[must_use]
    pub fn describe(&self, saved: &[Item], present: &[Item]) -> Vec<String> {
        let mut versions = BTreeMap::<Key, [Option<&Item>; 2]>::new();
        for (side, items) in [saved, present].into_iter().enumerate() {
            for item in items {
                versions.entry(item.key()).or_default()[side] = Some(item);
            }
        }

        let line = |(key, [saved, present]): (Key, [Option<&Item>; 2])| {
            let verb = match (self.changes.get(&key), saved, present) {
                (None | Some(Change::Keep), ..) if saved == present => return None,
                (Some(Change::Edit(_) | Change::Amend(_)), ..) if saved == present => "change",
                (Some(Change::Keep | Change::Amend(_)), ..) => "keep",
                (Some(Change::Drop), _, None) => "leave out",
                (Some(Change::Drop), ..) | (_, None, _) => "delete",
                (_, _, None) => "create",
                (Some(Change::Edit(_)), ..) if [NODES, VOLUMES].contains(&key.collection.as_str()) => "revert",
                (Some(Change::Edit(_)), ..) => "revert, except for its status,",
                (None, Some(saved), Some(present)) if saved.value.uid() != present.value.uid() => "replace",
                (None, ..) => "revert",
            };
            Some(printable(&format!("{verb} {}", saved.or(present)?.full_label())))
        };
        versions.into_iter().filter_map(line).collect()
    }

    fn set(&mut self, item: &Item, change: Change) {
        self.changes.insert(item.key(), change);
    }

    /// Gives a reason to the changes since the last call.
    fn explain(&mut self, reason: &'static str) {
        for key in self.changes.keys() {
            self.reasons.entry(key.clone()).or_insert(reason);
        }
    }

    /// Returns an object as the new store would have it.
    fn result<'a>(&'a self, key: &Key, saved: &Index<'a>, present: &Index<'a>) -> Option<&'a Value> {
        match self.changes.get(key) {
            None => saved.by_key.get(key).map(|item| &item.value),
            Some(Change::Keep) => present.by_key.get(key).map(|item| &item.value),
            Some(Change::Drop) => None,
            Some(Change::Edit(value) | Change::Amend(value)) => Some(value),
        }
    }

    /// Puts an edited copy of [`Self::result`] in its place.
    fn edit(&mut self, key: Key, value: Value) {
        let is_present = matches!(self.changes.get(&key), Some(Change::Keep | Change::Amend(_)));
        self.changes.insert(key, if is_present { Change::Amend(value) } else { Change::Edit(value) });
    }

    fn has_decided(&self, item: &Item) -> bool {
        self.changes.contains_key(&item.key())
    }
}
