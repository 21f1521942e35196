//! A model of the API server: resource versions, preconditions, generations, finalizers and graceful deletion.

use std::any::Any;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::sync::{Arc, OnceLock};

use coracle_api_merge::{json_patch, merge_patch, strategic_merge_patch};
use coracle_api_meta::{Gvr, ObjectExt as _, ObjectKey, Value};
use coracle_api_types::Object;
use coracle_json::json;
use coracle_plan_controllers::gc::{FOREGROUND, ORPHAN};
use coracle_plan_core::time::seconds;
use coracle_plan_core::{Action, PlannedPatch, Propagation, Target};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Namespace;

use crate::users::NAMESPACE;

/// One version of an object, as a tree and decoded.
#[derive(Clone)]
pub struct Stored {
    pub value: Arc<Value>,
    decoded: Arc<OnceLock<Arc<dyn Any + Send + Sync>>>,
}

impl Stored {
    fn new(value: Value) -> Self {
        Self { value: Arc::new(value), decoded: Arc::default() }
    }

    pub fn typed<K: Object>(&self) -> Option<Arc<K>> {
        if self.value.kind() != K::KIND {
            return None;
        }
        let decode = || -> Arc<dyn Any + Send + Sync> {
            Arc::new(K::from_value(&self.value).expect("planners write valid objects"))
        };
        self.decoded.get_or_init(decode).clone().downcast().ok()
    }
}

pub type Objects = BTreeMap<Target, Stored>;

pub fn list<K: Object>(objects: &Objects) -> Vec<Arc<K>> {
    objects
        .iter()
        .filter(|(target, _)| target.gvr.resource == K::PLURAL)
        .filter_map(|(_, stored)| stored.typed())
        .collect()
}

pub fn list_values<'a>(objects: &'a Objects, resource: &'a str) -> impl Iterator<Item = &'a Value> {
    objects.iter().filter(move |(target, _)| target.gvr.resource == resource).map(|(_, stored)| &*stored.value)
}

pub fn gvr<K: Object>() -> Gvr {
    Gvr::new(K::GROUP, K::VERSION, K::PLURAL)
}

/// Why a write failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Rejected {
    AlreadyExists,
    Conflict,
    Refused,
}

#[derive(Default)]
pub struct Api {
    pub objects: Objects,
    /// Every change; its index is its revision less one.
    pub events: Vec<(Target, Option<Stored>)>,
    /// The revision of each resource's last change.
    pub last_changes: BTreeMap<Gvr, usize>,
    pub now: Timestamp,
    /// Passes like `now`, and does not jump.
    pub steady: Timestamp,
    pub trace: String,
    /// The kinds of write that controllers have tried, such as `create pods` and `write jobs/status`.
    pub tried: BTreeSet<String>,
    /// Those that admission refuses.
    pub refused: BTreeSet<String>,
}

impl Api {
    pub fn revision(&self) -> usize {
        self.events.len()
    }

    pub fn pass(&mut self, time: jiff::SignedDuration) {
        self.now += time;
        self.steady += time;
    }

    pub fn note(&mut self, text: &str) {
        let _ = writeln!(self.trace, "{:>4} {text}", self.events.len());
    }

    pub fn get<K: Object>(&self, namespace: &str, name: &str) -> Option<Arc<Value>> {
        self.objects.get(&Target::named::<K>(namespace, name)).map(|stored| stored.value.clone())
    }

    pub fn find_uid(&self, uid: &str) -> Option<(&Target, &Stored)> {
        self.objects.iter().find(|(_, stored)| stored.value.uid() == uid)
    }

    fn store(&mut self, target: Target, mut object: Value) {
        self.last_changes.insert(target.gvr.clone(), self.revision() + 1);
        let is_unheld = ["metadata", "spec"].iter().all(|part| object[*part]["finalizers"].items().is_empty());
        if object.is_deleting() && is_unheld && object["metadata"]["deletionGracePeriodSeconds"] == 0 {
            self.objects.remove(&target);
            return self.events.push((target, None));
        }
        object.set_meta("resourceVersion", (self.revision() + 1).to_string());
        let stored = Stored::new(object);
        self.objects.insert(target.clone(), stored.clone());
        self.events.push((target, Some(stored)));
    }

    pub fn create(&mut self, gvr: &Gvr, mut object: Value) -> Result<(), Rejected> {
        if object.name().is_empty() {
            object.set_meta("name", format!("{}{}", object.meta_str("generateName"), self.revision()));
        }
        let target = Target::new(gvr.clone(), object.object_key());
        if self.objects.contains_key(&target) {
            return Err(Rejected::AlreadyExists);
        }
        let namespace = self.get::<Namespace>("", &target.key.namespace);
        if !["", NAMESPACE].contains(&object.namespace()) && namespace.is_none_or(|namespace| namespace.is_deleting()) {
            return Err(Rejected::Refused);
        }

        object.set_meta("uid", format!("uid-{}", self.revision()));
        if object.meta_str("creationTimestamp").is_empty() {
            object.set_meta("creationTimestamp", json!(seconds(self.now)));
        }
        object.set_meta("generation", 1);
        if ["Pod", "PersistentVolumeClaim"].contains(&object.kind()) {
            object["status"]["phase"] = "Pending".into();
        }
        self.store(target, object);
        Ok(())
    }

    /// Changes an object that exists, without preconditions.
    pub fn edit<K: Object>(&mut self, key: &ObjectKey, change: impl FnOnce(&mut Value)) {
        self.edit_target(&Target::new(gvr::<K>(), key.clone()), change);
    }

    pub fn edit_target(&mut self, target: &Target, change: impl FnOnce(&mut Value)) {
        let Some(old) = self.objects.get(target).map(|stored| stored.value.clone()) else { return };
        let mut new = (*old).clone();
        change(&mut new);
        self.replace(target.clone(), &old, new);
    }

    fn replace(&mut self, target: Target, old: &Value, mut new: Value) {
        let generation = old["metadata"]["generation"].as_i64().unwrap_or_default();
        new.set_meta("generation", generation + i64::from(new["spec"] != old["spec"]));
        new.set_meta("resourceVersion", old.resource_version());
        if new != *old {
            self.store(target, new);
        }
    }

    /// Like the executor, this takes a missing object for success.
    fn update(
        &mut self,
        target: Target,
        subresource: &str,
        make: impl FnOnce(&Value) -> Option<Value>,
    ) -> Result<(), Rejected> {
        let Some(old) = self.objects.get(&target).map(|stored| stored.value.clone()) else { return Ok(()) };
        let mut new = make(&old).ok_or(Rejected::Conflict)?;
        if new.uid() != old.uid() || !["", old.resource_version()].contains(&new.resource_version()) {
            return Err(Rejected::Conflict);
        }
        let finalizers = |object: &Value| object["metadata"]["finalizers"].items().len();
        if old.is_deleting() && finalizers(&new) > finalizers(&old) {
            return Err(Rejected::Refused);
        }

        let kept = if ["status", "approval"].contains(&subresource) { "spec" } else { "status" };
        if let Some(value) = old.get(kept) {
            new[kept] = value.clone();
        }
        self.replace(target, &old, new);
        Ok(())
    }

    /// A pod on a node stays until its kubelet deletes it again with `now`.
    pub fn delete(&mut self, target: &Target, propagation: Option<Propagation>, now: bool) {
        let Some(old) = self.objects.get(target).map(|stored| stored.value.clone()) else { return };
        let mut new = (*old).clone();
        if !old.is_deleting() {
            new.set_meta("deletionTimestamp", json!(seconds(self.now)));
            let finalizer = match propagation {
                Some(Propagation::Foreground) => Some(FOREGROUND),
                Some(Propagation::Orphan) => Some(ORPHAN),
                _ => None,
            };
            let finalizers = old["metadata"]["finalizers"].items().iter().cloned().chain(finalizer.map(Value::from));
            new.set_meta("finalizers", finalizers.collect::<Value>());
        }
        let is_graceful = !now
            && old.kind() == "Pod"
            && old["spec"].get("nodeName").is_some()
            && old["metadata"]["deletionGracePeriodSeconds"] != 0;
        new.set_meta("deletionGracePeriodSeconds", if is_graceful { 30 } else { 0 });
        self.replace(target.clone(), &old, new);
    }

    /// Makes a controller's write, unless admission refuses it.
    pub fn execute(&mut self, action: &Action) -> Result<(), Rejected> {
        let kind = kind_of_write(action);
        if self.refused.contains(&kind) {
            return Err(Rejected::Refused);
        }
        self.tried.insert(kind);

        match action {
            Action::Update { gvr, subresource: "scale", object } => {
                let target = Target::new(gvr.clone(), object.object_key());
                self.edit_target(&target, |scaled| scaled["spec"]["replicas"] = object["spec"]["replicas"].clone());
                Ok(())
            }
            Action::Create { gvr, object, exists_is_fine, .. } => {
                self.create(gvr, object.clone()).or_else(|error| exists_is_fine.then_some(()).ok_or(error))
            }
            Action::Update { gvr, subresource, object } => {
                self.update(Target::new(gvr.clone(), object.object_key()), subresource, |_| Some(object.clone()))
            }
            Action::Patch { target, subresource, patch, owner } => {
                if owner
                    .as_ref()
                    .is_some_and(|owner| self.find_uid(&owner.uid).is_none_or(|(_, found)| found.value.is_deleting()))
                {
                    return Err(Rejected::Conflict);
                }
                self.update(target.clone(), subresource, |old| patched(old, patch))
            }
            Action::Delete { target, uid, version, grace_seconds, propagation, .. } => {
                let differs = |old: &Value| {
                    old.uid() != uid || version.as_ref().is_some_and(|version| version != old.resource_version())
                };
                if self.objects.get(target).is_some_and(|stored| differs(&stored.value)) {
                    return Err(Rejected::Conflict);
                }
                self.delete(target, *propagation, *grace_seconds == Some(0));
                Ok(())
            }
            Action::Post { .. } => unreachable!("no simulated controller posts"),
            Action::Event(_) => Ok(()),
        }
    }
}

fn kind_of_write(action: &Action) -> String {
    let (verb, gvr, subresource) = match action {
        Action::Create { gvr, .. } => ("create", gvr, ""),
        Action::Update { gvr, subresource, .. } => ("write", gvr, *subresource),
        Action::Patch { target, subresource, .. } | Action::Post { target, subresource, .. } => {
            ("write", &target.gvr, *subresource)
        }
        Action::Delete { target, .. } => ("delete", &target.gvr, ""),
        Action::Event(_) => return "event".to_owned(),
    };
    format!("{verb} {}/{subresource}", gvr.resource).trim_end_matches('/').to_owned()
}

fn patched(old: &Value, patch: &PlannedPatch) -> Option<Value> {
    let schemas = coracle_api_schema::builtin();
    match patch {
        PlannedPatch::Json(patch) => json_patch(old.clone(), patch).ok(),
        PlannedPatch::Merge(patch) => merge_patch(old.clone(), patch).ok(),
        PlannedPatch::Strategic(patch) => {
            strategic_merge_patch(schemas, schemas.kind(&old.gvk()?)?, old.clone(), patch).ok()
        }
    }
}
