//! Plans a restore of all objects. Machines, volumes and running programs do not go back in time, so the objects that
//! describe them stay.

mod machines;
mod programs;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use coracle_api_meta::object::ObjectExt as _;
use coracle_json::Value;
use jiff::Timestamp;

pub use self::machines::addresses;
use crate::cloudnative_pg::Roles;
use crate::item::Key;
use crate::operators::Index;
use crate::plan::printable;
use crate::{Item, Report};

/// How the new store differs from the backup.
#[derive(Debug, Default)]
pub struct Replacement {
    /// Every other object is as the backup has it, or absent if the backup lacks it.
    pub changes: BTreeMap<Key, Change>,
    /// The PVs that do not get the backup's data, because other replicas have newer data.
    pub withheld: BTreeSet<String>,
    /// What the user must know.
    pub report: Report,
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
}

/// Plans the replacement of the `present` objects by the `saved` ones of the same cluster.
#[must_use]
pub fn plan(saved: &[Item], present: &[Item], now: Timestamp) -> Replacement {
    let saved_index = Index::new(saved);
    let present_index = Index::new(present);
    let mut plan = Replacement::default();

    programs::keep_locks(&saved_index, &present_index, now, &mut plan);
    programs::keep_state(&saved_index, &present_index, &mut plan);
    let left = machines::keep_volumes(saved, present, &mut plan);
    machines::drop_stranded_pods(saved, &left, &mut plan);
    machines::keep_nodes(saved, present, &mut plan);
    plan
}

/// Plans a restore under pods or volumes that have outlived their store. `unpacked` names the PVs that have no data but the backup's.
#[must_use]
pub fn plan_without_present(saved: &[Item], unpacked: &BTreeSet<&str>, roles: &Roles, now: Timestamp) -> Replacement {
    let mut plan = Replacement::default();
    programs::expire_locks(saved, now, &mut plan);
    programs::restart(&Index::new(saved), unpacked, roles, &mut plan);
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
                (Some(Change::Keep), ..) => "keep",
                (Some(Change::Drop), _, None) => "leave out",
                (Some(Change::Drop), ..) | (_, None, _) => "delete",
                (_, _, None) => "create",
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

    fn has_decided(&self, item: &Item) -> bool {
        self.changes.contains_key(&item.key())
    }
}
