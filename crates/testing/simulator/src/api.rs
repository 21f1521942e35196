//! A model of the API server: resource versions, preconditions, generations, finalizers and graceful deletion.

use std::any::Any;
use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::sync::Arc;

use coracle_api_merge::{json_patch, merge_patch, strategic_merge_patch};
use coracle_api_meta::{Gvr, ObjectExt as _, ObjectKey, Value};
use coracle_api_types::Object;
use coracle_json::json;
use coracle_plan_controllers::gc::{FOREGROUND, ORPHAN};
use coracle_plan_core::time::seconds;
use coracle_plan_core::{Action, PlannedPatch, Propagation, Target};
use jiff::Timestamp;
use k8s_openapi::api::apps::v1::{ControllerRevision, Deployment, ReplicaSet, StatefulSet};
use k8s_openapi::api::core::v1::{Node, Pod, ResourceQuota};
use k8s_openapi::api::policy::v1::PodDisruptionBudget;

/// One version of an object, as a tree and decoded.
#[derive(Clone)]
pub struct Stored {
    pub value: Arc<Value>,
    decoded: Arc<dyn Any + Send + Sync>,
}

impl Stored {
    fn new(value: Value) -> Self {
        fn decode<K: Object>(value: &Value) -> Arc<dyn Any + Send + Sync> {
            Arc::new(K::from_value(value).expect("planners write valid objects"))
        }
        let decoded = match value.kind() {
            "Pod" => decode::<Pod>(&value),
            "Node" => decode::<Node>(&value),
            "Deployment" => decode::<Deployment>(&value),
            "ReplicaSet" => decode::<ReplicaSet>(&value),
            "StatefulSet" => decode::<StatefulSet>(&value),
            "ControllerRevision" => decode::<ControllerRevision>(&value),
            "ResourceQuota" => decode::<ResourceQuota>(&value),
            _ => decode::<PodDisruptionBudget>(&value),
        };
        Self { value: Arc::new(value), decoded }
    }

    pub fn typed<K: Object>(&self) -> Option<Arc<K>> {
        self.decoded.clone().downcast().ok()
    }
}

pub type Objects = BTreeMap<Target, Stored>;

pub fn list<K: Object>(objects: &Objects) -> Vec<Arc<K>> {
    objects.values().filter_map(Stored::typed).collect()
}

pub fn gvr<K: Object>() -> Gvr {
    Gvr::new(K::GROUP, K::VERSION, K::PLURAL)
}

/// Why a write failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Rejected {
    AlreadyExists,
    Conflict,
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
        let is_unheld = object["metadata"]["finalizers"].as_array().is_none_or(Vec::is_empty);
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
        object.set_meta("uid", format!("uid-{}", self.revision()));
        object.set_meta("creationTimestamp", json!(seconds(self.now)));
        object.set_meta("generation", 1);
        if object.kind() == "Pod" {
            object["status"] = json!({"phase": "Pending"});
        }
        self.store(target, object);
        Ok(())
    }

    /// Changes an object that exists, without preconditions.
    pub fn edit<K: Object>(&mut self, key: &ObjectKey, change: impl FnOnce(&mut Value)) {
        let target = Target::new(gvr::<K>(), key.clone());
        let Some(old) = self.objects.get(&target).map(|stored| stored.value.clone()) else { return };
        let mut new = (*old).clone();
        change(&mut new);
        self.replace(target, &old, new);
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
        let kept = if subresource == "status" { "spec" } else { "status" };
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
            match propagation {
                Some(Propagation::Foreground) => new.set_meta("finalizers", json!([FOREGROUND])),
                Some(Propagation::Orphan) => new.set_meta("finalizers", json!([ORPHAN])),
                _ => {}
            }
        }
        let is_graceful =
            !now && old["spec"].get("nodeName").is_some() && old["metadata"]["deletionGracePeriodSeconds"] != 0;
        new.set_meta("deletionGracePeriodSeconds", if is_graceful { 30 } else { 0 });
        self.replace(target.clone(), &old, new);
    }

    pub fn execute(&mut self, action: &Action) -> Result<(), Rejected> {
        match action {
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
