//! Updates ownership after a change: changed fields move to the writer, and removed fields lose their owners.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use coracle_api_meta::Value;

use super::conflict::ConflictingFields;
use super::entries::{Entry, Managed, ManagerId};
use super::versions::VersionConverter;
use crate::fields::{FieldFilter, FieldSet, PathElement};
use crate::typed::{Delta, Form, Shape, Types, compare, reconcile};

/// Maximum number of versions to convert an object to. Clients can name any number; entries of further versions are
/// dropped.
const VERSIONS_MAX: usize = 16;

pub(crate) struct Updater<'a> {
    pub types: Types<'a>,
    pub shape: Shape,
    pub api_version: String,
    pub filter: &'a FieldFilter,
    pub versions: &'a dyn VersionConverter,
}

impl Updater<'_> {
    /// Removes the changed fields from all managers except `workflow`.
    ///
    /// # Errors
    /// Returns the conflicts, leaving ownership unchanged, if other managers own changed fields and `force` is not set.
    pub(crate) fn take_changed(
        &self,
        live: &Value,
        (new, form): (&Value, Form),
        managed: &mut Managed,
        workflow: Option<&ManagerId>,
        force: bool,
    ) -> Result<Delta, ConflictingFields> {
        let ignored = self.filter.ignored();
        let delta = self.filtered(compare(self.types, self.shape, (live, Form::Stored), (new, form), ignored));
        let changed = [&delta.removed, &delta.modified, &delta.added];
        for entry in managed.values_mut().filter(|entry| !entry.set.is_parsed()) {
            if entry.api_version != self.api_version || entry.set.may_contain_any(&changed) {
                self.read(entry);
            }
        }
        let mut other_versions: BTreeMap<String, Option<Delta>> = BTreeMap::new();
        let mut taken: Vec<(ManagerId, FieldSet)> = Vec::new();
        let mut obsolete: Vec<ManagerId> = Vec::new();
        let mut conflicting = ConflictingFields::new();
        let affected = managed.iter().filter(|(id, entry)| Some(*id) != workflow && entry.set.is_parsed());
        for (id, entry) in affected {
            let changes = if entry.api_version == self.api_version {
                Some(&delta)
            } else {
                let version = &entry.api_version;
                let is_full = other_versions.len() >= VERSIONS_MAX;
                let changes = || if is_full { None } else { self.delta_at(version, live, (new, form)) };
                other_versions.entry(version.clone()).or_insert_with(changes).as_ref()
            };
            let Some(changes) = changes else {
                obsolete.push(id.clone());
                continue;
            };
            let mut lost = entry.set.intersection(&changes.modified);
            lost.union_with(entry.set.intersection(&changes.added));
            if !force && !lost.is_empty() {
                conflicting.push((id.clone(), lost.clone()));
            }
            let removed = entry.set.intersection(&changes.removed);
            if !lost.is_empty() || !removed.is_empty() {
                lost.union_with(removed);
                taken.push((id.clone(), lost));
            }
        }
        if !conflicting.is_empty() {
            return Err(conflicting);
        }
        for id in obsolete {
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

    fn delta_at(&self, api_version: &str, live: &Value, (new, form): (&Value, Form)) -> Option<Delta> {
        let live = self.versions.convert(live, api_version)?;
        let new = self.versions.convert(new, api_version)?;
        let shape = live.ty.map_or(Shape::Custom, Shape::Typed);
        let types = Types { schemas: live.schemas };
        let ignored = self.filter.ignored();
        Some(self.filtered(compare(types, shape, (&live.object, Form::Stored), (&new.object, form), ignored)))
    }

    /// Parses an entry's field set and reconciles it with the current schema.
    pub(crate) fn read(&self, entry: &mut Entry) {
        let set: &FieldSet = &entry.set;
        let is_request_version = entry.api_version == self.api_version;
        if let Some(set) = is_request_version.then(|| reconcile(self.types, self.shape, set)).flatten() {
            entry.set = set.into();
        }
    }

    /// Reconciles the entries that are already parsed.
    pub(crate) fn reconcile(&self, managed: &mut Managed) {
        managed.values_mut().filter(|entry| entry.set.is_parsed()).for_each(|entry| self.read(entry));
    }

    /// Returns the fields changed by a write other than apply, which the writer takes over.
    pub(crate) fn update(&self, live: &Value, new: &Value, managed: &mut Managed) -> FieldSet {
        self.reconcile(managed);
        // With no `workflow`, the writer's previous entry loses the fields too; it regains them with a new timestamp.
        let delta = self.take_changed(live, (new, Form::Stored), managed, None, true).unwrap_or_default();
        let mut changed = delta.modified;
        changed.union_with(delta.added);
        changed
    }

    /// Creates an entry without a timestamp.
    pub(crate) fn entry(&self, set: FieldSet) -> Entry {
        Entry { set: set.into(), api_version: self.api_version.clone(), time: None }
    }
}

/// Fields that are never managed.
pub(crate) static NEVER_MANAGED: LazyLock<FieldSet> = LazyLock::new(|| {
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
    let mut set = FieldSet::from_field_paths(&[&["apiVersion"], &["kind"], &["metadata"]]);
    for field in metadata {
        set.insert(&[PathElement::field("metadata"), PathElement::field(field)]);
    }
    set
});

pub(crate) fn without_meta(mut set: FieldSet) -> FieldSet {
    set.subtract(&NEVER_MANAGED);
    set
}
