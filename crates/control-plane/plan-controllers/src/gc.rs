//! Garbage collection by owner reference. Source: `pkg/controller/garbagecollector`.
//!
//! [`Graph`] tracks ownership by UID across all resources. Each change yields the objects to process ([`Work`]), and
//! the action for each is decided from its latest state and that of its owners.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use coracle_api_meta::{Gvr, ObjectKey};
use coracle_json::json;
use coracle_plan_core::{Action, EventKind, EventPlan, ObjectRef, Plan, PlannedPatch, Propagation, Target};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;

use crate::lookup::Lookup;

/// The finalizer that keeps an owner until its blocking dependents are deleted.
pub const FOREGROUND: &str = "foregroundDeletion";
/// The finalizer that keeps an owner until its dependents no longer refer to it.
pub const ORPHAN: &str = "orphan";

/// The metadata of an object that garbage collection needs.
#[derive(Debug, Clone, PartialEq)]
pub struct Item {
    /// The resource that the object belongs to.
    pub gvr: Gvr,
    /// Such as `ReplicaSet`.
    pub kind: String,
    /// The object's namespace and name.
    pub key: ObjectKey,
    /// Tells the object from another of the same name.
    pub uid: String,
    /// The version that was observed.
    pub resource_version: String,
    /// Whether it has a `deletionTimestamp`.
    pub deleting: bool,
    /// They include [`FOREGROUND`] or [`ORPHAN`] while such a deletion is in progress.
    pub finalizers: Vec<String>,
    /// The object is garbage once none of them exists.
    pub owners: Vec<OwnerReference>,
}

impl Item {
    fn has_finalizer(&self, name: &str) -> bool {
        self.finalizers.iter().any(|finalizer| finalizer == name)
    }

    /// Returns whether the object is being deleted in the foreground.
    #[must_use]
    pub fn waits_for_dependents(&self) -> bool {
        self.deleting && self.has_finalizer(FOREGROUND)
    }

    fn waits_for_orphaning(&self) -> bool {
        self.deleting && self.has_finalizer(ORPHAN)
    }

    fn target(&self) -> Target {
        Target::new(self.gvr.clone(), self.key.clone())
    }

    fn owner(&self, uid: &str) -> Option<&OwnerReference> {
        self.owners.iter().find(|owner| owner.uid == uid)
    }

    /// Returns whether this object can own objects in `namespace`.
    fn can_own_in(&self, namespace: &str) -> bool {
        self.key.namespace.is_empty() || self.key.namespace == namespace
    }

    /// Returns whether a reference with this UID, from an object in `namespace`, also matches in name, kind and group.
    /// The version is ignored.
    #[must_use]
    pub fn matches_reference(&self, owner: &OwnerReference, namespace: &str) -> bool {
        let group = owner.api_version.split_once('/').map_or("", |(group, _)| group);
        self.can_own_in(namespace) && self.key.name == owner.name && self.kind == owner.kind && self.gvr.group == group
    }
}

/// A work item for an object, by UID.
#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Work {
    /// Delete the object if it has no owner left, or finish its foreground deletion.
    AttemptDelete(String),
    /// Remove the references to the object from its dependents.
    Orphan(String),
}

impl std::fmt::Display for Work {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::AttemptDelete(uid) => write!(f, "attempt delete {uid}"),
            Self::Orphan(uid) => write!(f, "orphan {uid}"),
        }
    }
}

/// The state of an owner.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OwnerState {
    /// It exists, and keeps its dependents alive.
    Present,
    /// No object has its name and UID.
    Absent,
    /// It is being deleted in the foreground.
    Waiting,
}

/// The ownership graph.
#[derive(Debug, Clone, Default)]
pub struct Graph {
    /// Boxed, because the nodes of the tree are half empty.
    items: BTreeMap<Arc<str>, Box<Item>>,
    dependents: BTreeMap<String, BTreeSet<Arc<str>>>,
    /// The owners whose deletion was seen, for as long as they have dependents.
    deleted: BTreeMap<String, Item>,
}

impl Graph {
    /// Looks up an object by UID. `None` does not prove that it is gone, since the graph may lag.
    #[must_use]
    pub fn get(&self, uid: &str) -> Option<&Item> {
        self.items.get(uid).map(Box::as_ref)
    }

    /// Returns the number of objects.
    #[must_use]
    pub fn len(&self) -> usize {
        self.items.len()
    }

    /// Returns whether no object is known.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.items.is_empty()
    }

    /// Returns the UIDs of all objects of a resource.
    #[must_use]
    pub fn of_resource(&self, gvr: &Gvr) -> Vec<String> {
        self.items.values().filter(|item| item.gvr == *gvr).map(|item| item.uid.clone()).collect()
    }

    /// Counts the objects of a resource in a namespace.
    #[must_use]
    pub fn count(&self, gvr: &Gvr, namespace: &str) -> usize {
        self.items.values().filter(|item| item.gvr == *gvr && item.key.namespace == namespace).count()
    }

    fn dependents(&self, uid: &str) -> impl Iterator<Item = &Item> {
        self.dependents.get(uid).into_iter().flatten().filter_map(|uid| self.get(uid))
    }

    /// Returns warnings for cross-namespace owner references, once per pair of objects. Call it before
    /// [`set`](Self::set).
    #[must_use]
    pub fn cross_namespace_warnings(&self, item: &Item) -> Vec<EventPlan> {
        let before = self.get(&item.uid);
        let is_new = |owner: &&OwnerReference| before.is_none_or(|before| before.owner(&owner.uid).is_none());
        let other = item.owners.iter().filter(is_new);
        let mut events: Vec<EventPlan> =
            other.filter_map(|owner| cross_namespace_warning(item, owner, self.get(&owner.uid)?)).collect();
        if before.is_none() {
            let warning = |other: &Item| cross_namespace_warning(other, other.owner(&item.uid)?, item);
            events.extend(self.dependents(&item.uid).filter_map(warning));
        }
        events
    }

    /// Returns whether an owner may be missing, terminating, or not the object that the reference names.
    fn needs_check(&self, owner: &OwnerReference, namespace: &str) -> bool {
        let existing = self.get(&owner.uid);
        existing.is_none_or(|existing| existing.waits_for_dependents() || !existing.matches_reference(owner, namespace))
    }

    /// Adds or updates an object and returns the resulting work.
    pub fn set(&mut self, mut item: Item) -> Vec<Work> {
        if let Some(known) = self.items.get_mut(item.uid.as_str())
            && known.gvr == item.gvr
            && (known.deleting, &known.finalizers, &known.owners) == (item.deleting, &item.finalizers, &item.owners)
        {
            known.resource_version = item.resource_version;
            return Vec::new();
        }
        let mut work = Vec::new();
        let uid = item.uid.clone();
        let (key, before) = match self.items.get_key_value(uid.as_str()) {
            Some((key, before)) => (key.clone(), Some(Item::clone(before))),
            None => (Arc::from(uid.as_str()), None),
        };
        for owner in before.iter().flat_map(|before| &before.owners) {
            let now = item.owner(&owner.uid);
            if now.is_none() {
                self.unlink(&owner.uid, &uid);
            }
            let unblocked = owner.block_owner_deletion == Some(true)
                && now.is_none_or(|now| now.block_owner_deletion != Some(true));
            if unblocked && self.get(&owner.uid).is_some_and(Item::waits_for_dependents) {
                work.push(Work::AttemptDelete(owner.uid.clone()));
            }
        }
        let mut suspect = false;
        for owner in &item.owners {
            self.dependents.entry(owner.uid.clone()).or_default().insert(key.clone());
            let existing = before.as_ref().is_some_and(|before| before.owner(&owner.uid).is_some());
            suspect |= !existing && self.needs_check(owner, &item.key.namespace);
        }
        let waits = item.waits_for_dependents();
        let began_waiting = waits && before.as_ref().is_none_or(|before| !before.waits_for_dependents());
        let orphaning =
            item.waits_for_orphaning() && before.as_ref().is_none_or(|before| !before.waits_for_orphaning());
        item.owners.shrink_to_fit();
        self.deleted.remove(&uid);
        self.items.insert(key, Box::new(item));
        if orphaning {
            work.push(Work::Orphan(uid.clone()));
        }
        if began_waiting {
            work.extend(self.dependents(&uid).map(|dependent| Work::AttemptDelete(dependent.uid.clone())));
        }
        if began_waiting || suspect {
            work.push(Work::AttemptDelete(uid));
        }
        work
    }

    /// Removes an object and returns the resulting work.
    pub fn remove(&mut self, uid: &str) -> Vec<Work> {
        let Some(item) = self.items.remove(uid) else { return Vec::new() };
        let mut work: Vec<Work> =
            self.dependents(uid).map(|dependent| Work::AttemptDelete(dependent.uid.clone())).collect();
        for owner in &item.owners {
            self.unlink(&owner.uid, uid);
            if self.get(&owner.uid).is_some_and(Item::waits_for_dependents) {
                work.push(Work::AttemptDelete(owner.uid.clone()));
            }
        }
        work
    }

    fn unlink(&mut self, owner: &str, dependent: &str) {
        let Some(dependents) = self.dependents.get_mut(owner) else { return };
        dependents.remove(dependent);
        if dependents.is_empty() {
            self.dependents.remove(owner);
            self.deleted.remove(owner);
        }
    }

    /// Records that the server has deleted an object. Once its CRD is gone too, no request could prove that.
    pub fn record_deletion(&mut self, item: Item) {
        if self.dependents.contains_key(&item.uid) {
            self.deleted.insert(item.uid.clone(), item);
        }
    }

    /// Returns whether a reference from `namespace` names an object whose deletion was recorded.
    #[must_use]
    pub fn is_deleted(&self, owner: &OwnerReference, namespace: &str) -> bool {
        self.deleted.get(&owner.uid).is_some_and(|item| item.matches_reference(owner, namespace))
    }

    /// Returns the initial work: every object that may have lost its owners or is waiting on a finalizer.
    #[must_use]
    pub fn all_work(&self) -> Vec<Work> {
        let mut work = Vec::new();
        for item in self.items.values() {
            if item.waits_for_orphaning() {
                work.push(Work::Orphan(item.uid.clone()));
            }
            let suspect = item.owners.iter().any(|owner| self.needs_check(owner, &item.key.namespace));
            if item.waits_for_dependents() || suspect {
                work.push(Work::AttemptDelete(item.uid.clone()));
            }
        }
        work
    }

    /// Returns the state of an owner, if it is in the graph.
    #[must_use]
    pub fn owner_state(&self, uid: &str) -> Option<OwnerState> {
        let item = self.items.get(uid)?;
        Some(if item.waits_for_dependents() { OwnerState::Waiting } else { OwnerState::Present })
    }

    /// Plans the collection of an object from its latest state and that of its owners. Also returns work for other
    /// objects.
    #[must_use]
    pub fn attempt_delete(&self, latest: &Item, owners: impl Fn(&OwnerReference) -> OwnerState) -> (Plan, Vec<Work>) {
        if latest.deleting && !latest.waits_for_dependents() {
            return (Plan::nothing(), Vec::new());
        }
        if latest.waits_for_dependents() {
            return self.finish_foreground_deletion(latest);
        }
        if latest.owners.is_empty() {
            return (Plan::nothing(), Vec::new());
        }
        let states: Vec<(&OwnerReference, OwnerState)> =
            latest.owners.iter().map(|owner| (owner, owners(owner))).collect();
        let has_owner = states.iter().any(|(_, state)| *state == OwnerState::Present);
        let waiting = states.iter().any(|(_, state)| *state == OwnerState::Waiting);
        let mut plan = Plan::nothing();
        if has_owner {
            if states.iter().any(|(_, state)| *state != OwnerState::Present) {
                let kept =
                    states.iter().filter(|(_, state)| *state == OwnerState::Present).map(|(owner, _)| (*owner).clone());
                plan.because("drop references", "only some owners are deleted or terminating");
                plan.push(set_owners(latest, kept.collect()));
            }
            return (plan, Vec::new());
        }
        if waiting && self.dependents(&latest.uid).next().is_some() {
            // Break a cycle of foreground deletions by unblocking the owners.
            if self.dependents(&latest.uid).any(Item::waits_for_dependents) {
                let unblocked = latest.owners.iter().cloned().map(|mut owner| {
                    owner.block_owner_deletion = owner.block_owner_deletion.map(|_| false);
                    owner
                });
                plan.push(set_owners(latest, unblocked.collect()));
            }
            plan.because("delete in the foreground", "its owner waits for it, and it has dependents of its own");
            plan.push(delete(latest, Propagation::Foreground));
            return (plan, Vec::new());
        }
        let policy = if latest.has_finalizer(ORPHAN) {
            Propagation::Orphan
        } else if latest.has_finalizer(FOREGROUND) {
            Propagation::Foreground
        } else {
            Propagation::Background
        };
        plan.because("delete", "no owner is left");
        plan.push(delete(latest, policy));
        (plan, Vec::new())
    }

    fn finish_foreground_deletion(&self, latest: &Item) -> (Plan, Vec<Work>) {
        let blocks = |dependent: &&Item| {
            dependent.owner(&latest.uid).is_some_and(|owner| owner.block_owner_deletion == Some(true))
        };
        let blocking: Vec<&Item> = self.dependents(&latest.uid).filter(blocks).collect();
        if blocking.is_empty() {
            let mut plan = Plan::nothing();
            plan.because("remove the finalizer", "no blocking dependents remain");
            plan.push(drop_finalizer(latest, FOREGROUND));
            return (plan, Vec::new());
        }
        let work = blocking.into_iter().filter(|item| !item.waits_for_dependents());
        (Plan::nothing(), work.map(|item| Work::AttemptDelete(item.uid.clone())).collect())
    }

    /// Removes the references to the object from its dependents, then its `orphan` finalizer. The graph is not known
    /// while a resource has yet to be listed: a dependent that it lacks would be deleted instead of orphaned.
    #[must_use]
    pub fn orphan(graph: Lookup<&Self>, latest: &Item) -> Plan {
        let mut plan = Plan::nothing();
        if !latest.waits_for_orphaning() {
            return plan;
        }
        let Some(graph) = graph.or_retry(&mut plan) else { return plan };

        for dependent in graph.dependents(&latest.uid) {
            let kept = dependent.owners.iter().filter(|owner| owner.uid != latest.uid).cloned().collect();
            plan.push_independent(set_owners(dependent, kept));
        }
        plan.push(drop_finalizer(latest, ORPHAN));
        plan
    }
}

/// Returns a warning if the object's owner is in another namespace.
fn cross_namespace_warning(item: &Item, reference: &OwnerReference, owner: &Item) -> Option<EventPlan> {
    let namespace = &item.key.namespace;
    if owner.can_own_in(namespace) {
        return None;
    }
    let OwnerReference { api_version, kind, name, uid, .. } = reference;
    let named = format!("[{api_version}/{kind}, namespace: {namespace}, name: {name}, uid: {uid}]");
    Some(EventPlan {
        about: ObjectRef {
            api_version: item.gvr.group_version().to_string(),
            kind: item.kind.clone(),
            namespace: namespace.clone(),
            name: item.key.name.clone(),
            uid: item.uid.clone(),
            resource_version: String::new(),
        },
        kind: EventKind::Warning,
        reason: "OwnerRefInvalidNamespace".to_owned(),
        message: format!("ownerRef {named} does not exist in namespace {namespace:?}"),
        action: String::new(),
    })
}

fn delete(item: &Item, policy: Propagation) -> Action {
    Action::Delete {
        target: item.target(),
        uid: item.uid.clone(),
        // The object may have gained another owner in the meantime.
        version: Some(item.resource_version.clone()).filter(|version| !version.is_empty()),
        grace_seconds: None,
        propagation: Some(policy),
        report: None,
    }
}

/// Replaces the owner references, with a resourceVersion precondition.
fn set_owners(item: &Item, owners: Vec<OwnerReference>) -> Action {
    let owners = if owners.is_empty() { coracle_json::Value::Null } else { json!(owners) };
    let patch = json!({"metadata": {
        "uid": item.uid,
        "resourceVersion": item.resource_version,
        "ownerReferences": owners,
    }});
    Action::Patch { target: item.target(), subresource: "", patch: PlannedPatch::Merge(patch), owner: None }
}

fn drop_finalizer(item: &Item, name: &str) -> Action {
    let kept: Vec<&String> = item.finalizers.iter().filter(|finalizer| *finalizer != name).collect();
    let patch = json!({"metadata": {"resourceVersion": item.resource_version, "finalizers": kept}});
    Action::Patch { target: item.target(), subresource: "", patch: PlannedPatch::Merge(patch), owner: None }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn item(uid: &str, owners: &[&str], finalizers: &[&str]) -> Item {
        let owner = |uid: &&str| OwnerReference {
            api_version: "v1".to_owned(),
            kind: "ConfigMap".to_owned(),
            name: (*uid).to_owned(),
            uid: (*uid).to_owned(),
            block_owner_deletion: Some(true),
            controller: Some(true),
        };
        Item {
            gvr: Gvr::new("", "v1", "configmaps"),
            kind: "ConfigMap".to_owned(),
            key: ObjectKey::new("ns", uid),
            uid: uid.to_owned(),
            resource_version: "1".to_owned(),
            deleting: !finalizers.is_empty(),
            finalizers: finalizers.iter().map(|&name| name.to_owned()).collect(),
            owners: owners.iter().map(owner).collect(),
        }
    }

    fn attempt_delete(graph: &Graph, uid: &str) -> String {
        let item = graph.get(uid).expect("item").clone();
        let (plan, work) =
            graph.attempt_delete(&item, |owner| graph.owner_state(&owner.uid).unwrap_or(OwnerState::Absent));
        let work: Vec<String> = work.iter().map(ToString::to_string).collect();
        format!("{plan}{}", work.join("\n"))
    }

    #[test]
    fn deletes_dependents_of_deleted_owner() {
        let mut graph = Graph::default();
        assert!(graph.set(item("a", &[], &[])).is_empty());
        assert!(graph.set(item("b", &["a"], &[])).is_empty());
        assert_eq!(graph.remove("a"), [Work::AttemptDelete("b".to_owned())]);
        expect_test::expect![[r"
            delete configmaps ns/b Background
            because delete: no owner is left
        "]]
        .assert_eq(&attempt_delete(&graph, "b"));
    }

    #[test]
    fn owner_must_match_beyond_uid() {
        let changes: [fn(&mut Item); 4] = [
            |item| item.key.namespace = "other".to_owned(),
            |item| item.owners.iter_mut().for_each(|owner| owner.name = "x".to_owned()),
            |item| item.owners.iter_mut().for_each(|owner| owner.kind = "Secret".to_owned()),
            |item| item.owners.iter_mut().for_each(|owner| owner.api_version = "apps/v1".to_owned()),
        ];
        for change in changes {
            let mut graph = Graph::default();
            graph.set(item("a", &[], &[]));
            let mut dependent = item("b", &["a"], &[]);
            change(&mut dependent);
            assert_eq!(graph.set(dependent.clone()), [Work::AttemptDelete("b".to_owned())], "{dependent:?}");
            assert_eq!(graph.all_work(), [Work::AttemptDelete("b".to_owned())], "{dependent:?}");
        }
    }

    #[test]
    fn cluster_scoped_owner_is_valid() {
        let mut graph = Graph::default();
        let mut owner = item("a", &[], &[]);
        owner.key.namespace.clear();
        graph.set(owner);
        let mut dependent = item("b", &["a"], &[]);
        assert!(graph.cross_namespace_warnings(&dependent).is_empty());
        assert!(graph.set(dependent.clone()).is_empty());
        dependent.uid = "c".to_owned();
        dependent.owners.iter_mut().for_each(|owner| owner.name = "x".to_owned());
        assert_eq!(graph.set(dependent), [Work::AttemptDelete("c".to_owned())]);
    }

    #[test]
    fn warns_once_about_cross_namespace_owner() {
        let owner = item("a", &[], &[]);
        let mut dependent = item("b", &["a"], &[]);
        dependent.key.namespace = "other".to_owned();
        for order in [[&owner, &dependent], [&dependent, &owner]] {
            let mut graph = Graph::default();
            let mut reported = Vec::new();
            for item in order.into_iter().chain(order) {
                reported.extend(
                    graph.cross_namespace_warnings(item).into_iter().map(|event| Action::Event(event).to_string()),
                );
                graph.set(item.clone());
            }
            let reference = "[v1/ConfigMap, namespace: other, name: a, uid: a]";
            let message = format!("ownerRef {reference} does not exist in namespace \"other\"");
            assert_eq!(reported, [format!("event b Warning OwnerRefInvalidNamespace: {message}")]);
        }
    }

    #[test]
    fn delete_has_version_precondition() {
        let (plan, _) = Graph::default().attempt_delete(&item("b", &["a"], &[]), |_| OwnerState::Absent);
        assert!(matches!(plan.actions(), [Action::Delete { version: Some(version), .. }] if version == "1"));
    }

    #[test]
    fn foreground_waits_for_blocking_dependents() {
        let mut graph = Graph::default();
        graph.set(item("a", &[], &[]));
        graph.set(item("b", &["a"], &[]));
        let work = graph.set(item("a", &[], &[FOREGROUND]));
        assert_eq!(work, [Work::AttemptDelete("b".to_owned()), Work::AttemptDelete("a".to_owned())]);
        expect_test::expect!["attempt delete b"].assert_eq(&attempt_delete(&graph, "a"));
        expect_test::expect![[r"
            delete configmaps ns/b Background
            because delete: no owner is left
        "]]
        .assert_eq(&attempt_delete(&graph, "b"));
        assert_eq!(graph.remove("b"), [Work::AttemptDelete("a".to_owned())]);
        expect_test::expect![[r#"
            patch configmaps ns/a  {"metadata":{"resourceVersion":"1","finalizers":[]}}
            because remove the finalizer: no blocking dependents remain
        "#]]
        .assert_eq(&attempt_delete(&graph, "a"));
    }

    #[test]
    fn an_object_with_another_owner_stays() {
        let mut graph = Graph::default();
        graph.set(item("a", &[], &[FOREGROUND]));
        graph.set(item("b", &[], &[]));
        graph.set(item("c", &["a", "b"], &[]));
        let text = attempt_delete(&graph, "c");
        assert!(text.contains(r#""uid":"b""#) && !text.contains(r#""uid":"a""#), "{text}");
        assert!(!text.contains("delete configmaps"), "{text}");
    }

    #[test]
    fn breaks_ownership_cycle() {
        let mut graph = Graph::default();
        graph.set(item("a", &["c"], &[]));
        graph.set(item("b", &["a"], &[]));
        graph.set(item("c", &["b"], &[]));
        graph.set(item("a", &["c"], &[FOREGROUND]));
        graph.set(item("b", &["a"], &[FOREGROUND]));
        let text = attempt_delete(&graph, "c");
        assert!(text.contains(r#""blockOwnerDeletion":false"#) && text.contains("Foreground"), "{text}");
    }

    #[test]
    fn orphans_lose_their_reference() {
        let mut graph = Graph::default();
        graph.set(item("a", &[], &[]));
        graph.set(item("b", &["a"], &[]));
        assert_eq!(graph.set(item("a", &[], &[ORPHAN])), [Work::Orphan("a".to_owned())]);
        expect_test::expect![[r#"
            patch configmaps ns/b  {"metadata":{"uid":"b","resourceVersion":"1","ownerReferences":null}}
            patch configmaps ns/a  {"metadata":{"resourceVersion":"1","finalizers":[]}}
        "#]]
        .assert_eq(&Graph::orphan(Lookup::known(&graph), graph.get("a").expect("a")).to_string());
    }
}
