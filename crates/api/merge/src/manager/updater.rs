//! Ownership after a change: fields that changed move to who changed them, fields that are gone are nobody's.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use coracle_api_meta::Value;

use super::conflict::Contested;
use super::entries::{Entry, Managed, ManagerId};
use super::versions::Versions;
use crate::fields::{FieldFilter, FieldSet, PathElement};
use crate::typed::{Delta, Form, Shape, Types, compare, reconcile};

/// Versions that an object is looked at in. Clients may name any number of them, and entries of more are dropped.
const VERSIONS_MAX: usize = 16;

pub(crate) struct Updater<'a> {
    pub types: Types<'a>,
    pub shape: Shape,
    pub api_version: String,
    pub filter: &'a FieldFilter,
    pub versions: &'a dyn Versions,
}

impl Updater<'_> {
    /// Takes the fields that changed from all managers but `workflow`.
    ///
    /// # Errors
    /// The conflicts, when `force` is not set and others own changed fields. `managed` is left as it was then.
    pub(crate) fn take_changed(
        &self,
        live: &Value,
        (new, form): (&Value, Form),
        managed: &mut Managed,
        workflow: Option<&ManagerId>,
        force: bool,
    ) -> Result<Delta, Contested> {
        let unseen = self.filter.unseen();
        let delta = self.filtered(compare(self.types, self.shape, (live, Form::Stored), (new, form), unseen));
        let changed = [&delta.removed, &delta.modified, &delta.added];
        for entry in managed.values_mut().filter(|entry| !entry.set.is_read()) {
            if entry.api_version != self.api_version || entry.set.may_have(&changed) {
                self.read(entry);
            }
        }
        let mut other_versions: BTreeMap<String, Option<Delta>> = BTreeMap::new();
        let mut taken: Vec<(ManagerId, FieldSet)> = Vec::new();
        let mut gone: Vec<ManagerId> = Vec::new();
        let mut contested = Contested::new();
        let concerned = managed.iter().filter(|(id, entry)| Some(*id) != workflow && entry.set.is_read());
        for (id, entry) in concerned {
            let changes = if entry.api_version == self.api_version {
                Some(&delta)
            } else {
                let (version, is_full) = (&entry.api_version, other_versions.len() >= VERSIONS_MAX);
                let changes = || if is_full { None } else { self.at(version, live, (new, form)) };
                other_versions.entry(version.clone()).or_insert_with(changes).as_ref()
            };
            let Some(changes) = changes else {
                gone.push(id.clone());
                continue;
            };
            let mut lost = entry.set.intersection(&changes.modified);
            lost.absorb(entry.set.intersection(&changes.added));
            if !force && !lost.is_empty() {
                contested.push((id.clone(), lost.clone()));
            }
            let removed = entry.set.intersection(&changes.removed);
            if !lost.is_empty() || !removed.is_empty() {
                lost.absorb(removed);
                taken.push((id.clone(), lost));
            }
        }
        if !contested.is_empty() {
            return Err(contested);
        }
        for id in gone {
            managed.remove(&id);
        }
        for (id, set) in taken {
            if let Some(entry) = managed.get_mut(&id) {
                entry.set.subtract(&set);
            }
        }
        managed.retain(|_, entry| !entry.set.is_empty());
        Ok(delta)
    }

    fn filtered(&self, delta: Delta) -> Delta {
        Delta {
            removed: self.filter.apply(delta.removed),
            modified: self.filter.apply(delta.modified),
            added: self.filter.apply(delta.added),
        }
    }

    fn at(&self, api_version: &str, live: &Value, (new, form): (&Value, Form)) -> Option<Delta> {
        let live = self.versions.convert(live, api_version)?;
        let new = self.versions.convert(new, api_version)?;
        let shape = live.ty.map_or(Shape::Custom, Shape::Typed);
        let types = Types { schemas: live.schemas };
        let unseen = self.filter.unseen();
        Some(self.filtered(compare(types, shape, (&live.object, Form::Stored), (&new.object, form), unseen)))
    }

    /// Reads what an entry owns; what was written under an older schema is seen under today's.
    pub(crate) fn read(&self, entry: &mut Entry) {
        let (set, is_ours): (&FieldSet, _) = (&entry.set, entry.api_version == self.api_version);
        if let Some(set) = is_ours.then(|| reconcile(self.types, self.shape, set)).flatten() {
            entry.set = set.into();
        }
    }

    /// Reads again what was read already.
    pub(crate) fn reconcile(&self, managed: &mut Managed) {
        managed.values_mut().filter(|entry| entry.set.is_read()).for_each(|entry| self.read(entry));
    }

    /// The fields that a write other than apply changed; the caller owns them from now on.
    pub(crate) fn update(&self, live: &Value, new: &Value, managed: &mut Managed) -> FieldSet {
        self.reconcile(managed);
        // Without a workflow of its own the caller's earlier entry loses the fields too, and gets them back with the time.
        let delta = self.take_changed(live, (new, Form::Stored), managed, None, true).unwrap_or_default();
        let mut changed = delta.modified;
        changed.absorb(delta.added);
        changed
    }

    /// An entry without a time.
    pub(crate) fn entry(&self, set: FieldSet) -> Entry {
        Entry { set: set.into(), api_version: self.api_version.clone(), time: None }
    }
}

/// Fields that are never managed.
pub(crate) static NEVER: LazyLock<FieldSet> = LazyLock::new(|| {
    let metadata = [
        "name",
        "namespace",
        "creationTimestamp",
        "selfLink",
        "uid",
        "clusterName",
        "generation",
        "managedFields",
        "resourceVersion",
    ];
    let mut set = FieldSet::of_fields(&[&["apiVersion"], &["kind"], &["metadata"]]);
    for field in metadata {
        set.insert(&[PathElement::field("metadata"), PathElement::field(field)]);
    }
    set
});

pub(crate) fn without_meta(mut set: FieldSet) -> FieldSet {
    set.subtract(&NEVER);
    set
}
