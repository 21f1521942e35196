//! What each part of the planner reads from, and adds its writes to.

use std::collections::BTreeSet;

use coracle_api_meta::{ObjectExt as _, Value};

use crate::difference::{merge_patch, without_nulls};
use crate::key::{CONFIG_MAP, GATEWAY_CLASS, INGRESS_CLASS, RUNTIME_CLASS, SERVICE, STORAGE_CLASS};
use crate::{Action, FIELD_MANAGER, Key, Memory, Plan, Snapshot, Write};

/// The snapshot lacks a key.
pub(crate) struct Unread;

pub(crate) type Read<T> = Result<T, Unread>;

pub(crate) struct View<'a> {
    snapshot: &'a Snapshot,
    /// The keys for which [`Self::is_starting`] has returned true.
    starting: BTreeSet<Key>,
    pub plan: Plan,
}

impl<'a> View<'a> {
    pub fn new(snapshot: &'a Snapshot, memory: &Memory) -> Self {
        Self { snapshot, starting: BTreeSet::new(), plan: Plan { memory: memory.clone(), ..Plan::default() } }
    }

    pub fn list(&mut self, key: &Key) -> Read<&'a [Value]> {
        self.plan.reads.insert(key.clone());
        self.snapshot.get(key).map(Vec::as_slice).ok_or(Unread)
    }

    pub fn get(&mut self, key: &Key) -> Read<Option<&'a Value>> {
        Ok(self.list(key)?.first())
    }

    /// Returns whether the work of this start on these objects is not yet done. It is done once a plan that asks has no
    /// write for them.
    pub fn is_starting(&mut self, key: &Key) -> bool {
        let is_starting = !self.is_settled(key);
        if is_starting {
            self.starting.insert(key.clone());
        }
        is_starting
    }

    pub fn is_settled(&self, key: &Key) -> bool {
        self.plan.memory.settled.contains(key)
    }

    /// Creates the object if it is missing. `desired` needs no kind and no name.
    pub fn provide(&mut self, key: &Key, manager: &'static str, current: Option<&Value>, desired: &Value) {
        self.plan.objects.push(key.clone());
        if current.is_some() {
            // Users replace these by deleting and creating them, because some of their fields are immutable.
            let replaceable = [CONFIG_MAP, SERVICE, STORAGE_CLASS, INGRESS_CLASS, GATEWAY_CLASS, RUNTIME_CLASS];
            if replaceable.iter().any(|resource| resource.kind == key.resource.kind) {
                self.plan.memory.seen.insert(key.clone());
            }
            return;
        }

        let mut object = without_nulls(desired);
        object["apiVersion"] = key.resource.api_version().into();
        object["kind"] = key.resource.kind.into();
        object["metadata"]["name"] = key.name.as_str().into();
        self.write(key, manager, &Value::Null, Action::Create(object));
    }

    /// Creates the object, or gives it the fields of `desired`.
    pub fn keep(&mut self, key: &Key, manager: &'static str, current: Option<&Value>, desired: &Value) {
        self.provide(key, manager, current, desired);
        if let Some(current) = current {
            self.change(key, manager, current, desired);
        }
    }

    /// Gives an object those of `fields` that differ. A null removes a field.
    pub fn change(&mut self, key: &Key, manager: &'static str, current: &Value, fields: &Value) {
        if let Some(patch) = merge_patch(current, fields) {
            self.write(key, manager, current, Action::Patch(patch));
        }
    }

    pub fn delete(&mut self, key: &Key, current: &Value) {
        if current.meta_str("deletionTimestamp").is_empty() {
            self.write(key, FIELD_MANAGER, current, Action::Delete);
        }
    }

    /// Deletes our own among the selected objects, once for each start. Returns whether that is done.
    pub fn retire(&mut self, selection: &Key, is_own: fn(&Value) -> bool) -> bool {
        if !self.is_starting(selection) {
            return true;
        }
        let Ok(objects) = self.list(selection) else { return false };

        let writes_before = self.plan.writes.len();
        for object in objects.iter().filter(|object| is_own(object)) {
            let key = selection.resource.key_of(object);
            if !self.is_settled(&key) {
                self.delete(&key, object);
            }
        }
        self.plan.writes.len() == writes_before
    }

    pub fn write(&mut self, key: &Key, manager: &'static str, current: &Value, action: Action) {
        self.plan.writes.push(Write {
            key: key.clone(),
            manager,
            resource_version: current.resource_version().to_owned(),
            is_last: false,
            is_delayed: matches!(action, Action::Create(_)) && self.plan.memory.seen.contains(key),
            settles: self.starting.iter().any(|selection| selection.selects(key)),
            action,
        });
    }

    pub fn finish(self) -> Plan {
        let Self { snapshot, mut starting, mut plan } = self;
        if plan.reads.iter().all(|key| snapshot.contains_key(key)) {
            starting.retain(|selection| !plan.writes.iter().any(|write| selection.selects(&write.key)));
            plan.memory.settled.extend(starting);
        }
        plan
    }
}
