//! Field management for writes other than apply: create, update and patch.

use coracle_api_meta::Value;
use coracle_api_meta::object::ObjectExt;

use super::cap::cap_update_managers;
use super::entries::{self, Entry, Managed, Operation};
use super::updater::{NEVER_MANAGED, without_meta};
use super::{FieldManager, ManagerId, write_managed};
use crate::fields::{FieldFilter, FieldSet, LazyFieldSet};
use crate::typed::created;

impl FieldManager<'_> {
    /// Updates `metadata.managedFields` in `new` for a write by `manager`. `live` is `None` on create. Call this after
    /// patching and defaulting, and before admission.
    ///
    /// Except on subresources, entries that the client sent in `new` are honored: an empty list or a single empty entry
    /// resets all entries, and invalid entries are replaced by those of `live`.
    pub fn update(&self, live: Option<&Value>, new: &mut Value, manager: &str) {
        if !new.get("metadata").is_some_and(Value::is_object) {
            return;
        }
        let mut managed = self.decode_live_or_new(live, new);
        new.remove_meta("managedFields");
        // An update does not start tracking an existing object that has no entries.
        let is_create = live.is_none_or(|live| live.uid().is_empty());
        if live.is_none() && managed.is_empty() && self.subresource.is_empty() {
            managed.extend(self.initial_entry(new, manager));
            return write_managed(new, &managed);
        }
        if !managed.is_empty() || is_create {
            self.update_managed(live, new, &mut managed, manager);
        }
        write_managed(new, &managed);
    }

    /// Returns the only entry of a newly created object.
    fn initial_entry(&self, new: &Value, manager: &str) -> Option<(ManagerId, Entry)> {
        let empty = FieldSet::new();
        let excluded = match self.filter {
            FieldFilter::Except(fields) => fields,
            _ => &empty,
        };
        let fields = created(self.types(), self.shape(), new, excluded, &NEVER_MANAGED)?;
        let set = LazyFieldSet::stored(&Value::lazy_object(&fields));
        let entry = Entry { set, api_version: self.gvk.api_version(), time: Some(self.time.to_owned()) };
        Some((self.id(manager, Operation::Update), entry))
    }

    fn decode_live_or_new(&self, live: Option<&Value>, new: &Value) -> Managed {
        let live = live.and_then(|live| live.at(&["metadata", "managedFields"]));
        let live_entries = || entries::decode_stored(live).unwrap_or_default();
        if !self.subresource.is_empty() {
            return live_entries();
        }
        let requested = new.at(&["metadata", "managedFields"]);
        if requested.is_some() && requested == live {
            return live_entries();
        }
        if entries::is_reset(requested) {
            return Managed::new();
        }
        entries::decode(requested).ok().filter(|managed| !managed.is_empty()).unwrap_or_else(live_entries)
    }

    pub(super) fn update_managed(&self, live: Option<&Value>, new: &Value, managed: &mut Managed, manager: &str) {
        let empty = Value::Object(coracle_api_meta::Map::new());
        let updater = self.updater();
        let changed = updater.update(live.unwrap_or(&empty), new, managed);
        let mut changed = without_meta(self.filter.apply(changed));
        if !changed.is_empty() {
            let id = self.id(manager, Operation::Update);
            if let Some(mut before) = managed.remove(&id) {
                updater.read(&mut before);
                changed.union_with(before.set.into_set());
            }
            let mut entry = updater.entry(changed);
            // Upstream loses the time when it moves a `scale` entry to the parent.
            entry.time = (self.subresource != "scale").then(|| self.time.to_owned());
            managed.insert(id, entry);
        }
        cap_update_managers(managed);
    }
}
