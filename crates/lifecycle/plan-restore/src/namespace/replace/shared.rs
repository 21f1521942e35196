//! Decides which objects outside of a namespace go back with it, and names those that stay.

use std::collections::{BTreeMap, BTreeSet};

use coracle_api_meta::object::ObjectExt as _;
use coracle_plan_recreate::content;

use super::Replacement;
use crate::item::{Key, NAMESPACES};
use crate::needs::{self, CRDS};
use crate::{Item, Report};

impl<'a> Replacement<'a> {
    /// Returns the present objects outside of the namespace that go back with it, because nothing else uses them.
    pub(super) fn outside(&self, saved: &BTreeMap<Key, &Item>, report: &mut Report) -> Vec<&'a Item> {
        let is_managed = |it: &Item| needs::is_derived(&it.collection) || it.collection == NAMESPACES;
        let others = self.present.iter().filter(|item| item.value.namespace() != self.namespace && !is_managed(item));
        let (own, foreign): (Vec<_>, Vec<_>) =
            others.partition(|item| needs::is_only_for(self.namespace, item) && !needs::is_built_in(item));
        self.name_parts_elsewhere(&foreign, report);

        let own_roles = BTreeSet::from_iter(own.iter().filter_map(|it| needs::role_of(it)));
        let is_own_role = |item: &&Item| {
            let key = item.key();
            own_roles.contains(&key) && saved.contains_key(&key) && !needs::is_built_in(item)
        };
        let mut candidates = Vec::from_iter(own.into_iter().chain(foreign.iter().copied().filter(is_own_role)));
        // A CRD goes back before its objects.
        candidates.sort_by_key(|item| item.key());
        candidates.sort_by_key(|item| item.collection != CRDS);

        let users = needs::users_of(&candidates, &foreign);
        candidates.retain(|item| {
            let Some(user) = users.get(&item.key()) else { return true };
            if !self.then.by_key.contains_key(&item.key()) {
                let text = format!("{} is newer than the backup, and stays", item.full_label());
                report.note(format!("{text}: {} uses it", user.full_label()));
            }
            false
        });
        candidates
    }

    /// Names what a Helm release of the namespace has in other namespaces, where a restore changes only rights.
    fn name_parts_elsewhere(&self, foreign: &[&Item], report: &mut Report) {
        let is_part = |item: &&&Item| {
            needs::is_installed_with(self.namespace, item)
                && !item.value.namespace().is_empty()
                && !needs::has_owner(item)
        };
        for item in foreign.iter().filter(is_part) {
            let state = match self.then.by_key.get(&item.key()) {
                None => "is newer than",
                Some(then) if content(&item.collection, &then.value) != content(&item.collection, &item.value) => {
                    "differs from"
                }
                Some(_) => continue,
            };
            let reason = "it belongs to a Helm release of this namespace, but is in another";
            report.lose(format!("{} {state} the backup, and stays: {reason}", item.full_label()));
        }
    }
}
