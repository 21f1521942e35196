//! The owner references and the field managers of an object that is created again.
//!
//! The garbage collector deletes an object whose owner does not exist, and an owner that comes first replaces its missing
//! dependents. So a dependent is created first, without the reference, and gets it later. Meanwhile an entry in its
//! `managedFields` marks it, so that a command that is repeated can finish the work. Unlike an annotation, no controller
//! copies that entry to other objects.

use std::collections::BTreeMap;

use coracle_api_meta::object::ObjectExt as _;
use coracle_json::{Value, json};

/// The field manager of all writes. In the end it owns no field.
pub const MANAGER: &str = "coracle-recreate";
/// The field manager that marks an object whose owners are still to be set.
const AWAITS_OWNERS: &str = "coracle-awaits-owners";

/// The present UIDs of objects, by their original ones.
pub type Uids = BTreeMap<String, String>;

/// Returns the owner references of an object.
pub fn references(object: &Value) -> impl Iterator<Item = &Value> {
    object["metadata"]["ownerReferences"].items().iter()
}

/// Removes the references to owners that will not exist. Returns those owners as `KIND NAME`.
pub fn forget(object: &mut Value, is_lost: &dyn Fn(&str) -> bool) -> Vec<String> {
    let (lost, kept): (Vec<_>, Vec<_>) = references(object).cloned().partition(|it| is_lost(it.str_at(&["uid"])));
    set_list(object, "ownerReferences", kept);
    lost.iter().map(|owner| format!("{} {}", owner.kind(), owner.str_at(&["name"]))).collect()
}

/// Points a new object at those of its owners that exist, and marks it if it has others.
pub fn link(object: &mut Value, uids: &Uids) {
    let mut entries = Vec::from_iter(managers(object).filter(|entry| entry["manager"] != AWAITS_OWNERS).cloned());
    entries.iter_mut().for_each(|entry| rename_owners(entry, object, uids));

    if let Some(uid) = references(object).map(|owner| owner.str_at(&["uid"])).find(|uid| !uids.contains_key(*uid)) {
        let fields = json!({"f:metadata": {"f:ownerReferences": {(field_of(uid)): {}}}});
        entries.push(json!({"manager": AWAITS_OWNERS, "operation": "Update", "apiVersion": object.api_version(),
            "fieldsType": "FieldsV1", "fieldsV1": fields}));
    }

    let owners = present_references(object, uids).collect();
    set_list(object, "ownerReferences", owners);
    set_list(object, "managedFields", entries);
}

/// Returns whether [`link`] has marked an object.
#[must_use]
pub fn is_awaiting(object: &Value) -> bool {
    managers(object).any(|entry| entry["manager"] == AWAITS_OWNERS)
}

/// Returns the next merge patch that gives `current` the owners of `original`, or `None` once it has them.
///
/// It takes two, because the server assigns a field that a request adds to the manager of that request.
#[must_use]
pub fn adoption(current: &Value, original: &Value, uids: &Uids) -> Option<Value> {
    let is_rival = |one: &Value, other: &Value| one["controller"] == true && other["controller"] == true;
    let is_new = |owner: &Value| !references(current).any(|it| it["uid"] == owner["uid"] || is_rival(it, owner));
    let added = Vec::from_iter(present_references(original, uids).filter(is_new));
    if !added.is_empty() {
        return Some(patch(current, "ownerReferences", references(current).cloned().chain(added).collect()));
    }

    let is_own = |entry: &Value| entry["manager"] == MANAGER || entry["manager"] == AWAITS_OWNERS;
    let mut entries = Vec::from_iter(managers(current).filter(|entry| !is_own(entry)).cloned());
    entries.iter_mut().for_each(|entry| rename_owners(entry, original, uids));
    managers(current).any(is_own).then(|| managers_patch(current, entries))
}

/// Returns the merge patch that gives `current` the field managers of `wanted`, or `None` if it has them.
#[must_use]
pub fn handover(current: &Value, wanted: &Value) -> Option<Value> {
    let has_manager = |object: &Value, entry: &Value| {
        managers(object).any(|it| ["manager", "operation", "subresource"].iter().all(|key| it[*key] == entry[*key]))
    };
    let is_done = managers(current).all(|entry| entry["manager"] != MANAGER)
        && managers(wanted).all(|entry| entry["manager"] == MANAGER || has_manager(current, entry));

    let later = managers(current).filter(|entry| !has_manager(wanted, entry));
    let entries = managers(wanted).chain(later).filter(|entry| entry["manager"] != MANAGER);
    (!is_done).then(|| managers_patch(current, entries.cloned().collect()))
}

fn managers(object: &Value) -> impl Iterator<Item = &Value> {
    object["metadata"]["managedFields"].items().iter()
}

fn present_references<'a>(original: &'a Value, uids: &'a Uids) -> impl Iterator<Item = Value> + 'a {
    references(original).filter_map(|owner| {
        let mut present = owner.clone();
        present["uid"] = json!(uids.get(owner.str_at(&["uid"]))?);
        Some(present)
    })
}

/// A manager names each of its owner references by the owner's UID.
fn rename_owners(entry: &mut Value, original: &Value, uids: &Uids) {
    let owned = entry.pointer_mut("/fieldsV1/f:metadata/f:ownerReferences").and_then(Value::as_object_mut);
    let Some(owned) = owned else { return };

    for (old, new) in references(original).filter_map(|owner| uids.get_key_value(owner.str_at(&["uid"]))) {
        if let Some(fields) = owned.shift_remove(field_of(old).as_str()) {
            owned.insert(field_of(new), fields);
        }
    }
}

fn field_of(uid: &str) -> String {
    format!("k:{}", json!({"uid": uid}))
}

fn set_list(object: &mut Value, field: &str, list: Vec<Value>) {
    if list.is_empty() { object.remove_meta(field) } else { object.set_meta(field, list) }
}

fn managers_patch(current: &Value, entries: Vec<Value>) -> Value {
    // One empty entry asks the server to remove all.
    patch(current, "managedFields", if entries.is_empty() { vec![json!({})] } else { entries })
}

fn patch(current: &Value, field: &str, list: Vec<Value>) -> Value {
    json!({"metadata": {"resourceVersion": current.resource_version(), (field): list}})
}

#[cfg(test)]
mod tests {
    use super::*;

    fn owned_by(uid: &str) -> Value {
        let entry =
            json!({"manager": "operator", "fieldsV1": {"f:metadata": {"f:ownerReferences": {(field_of(uid)): {}}}}});
        json!({"metadata": {"ownerReferences": [{"uid": uid, "controller": true}], "managedFields": [entry]}})
    }

    #[test]
    fn an_owner_that_comes_later_gives_the_same_object_as_one_that_exists() {
        let uids = Uids::from([("old".to_owned(), "new".to_owned())]);
        let mut at_once = owned_by("old");
        link(&mut at_once, &uids);
        assert_eq!(at_once, owned_by("new"));

        let mut later = owned_by("old");
        link(&mut later, &Uids::new());
        assert_eq!(references(&later).count(), 0);
        for field in ["ownerReferences", "managedFields"] {
            assert!(is_awaiting(&later));
            let patch = adoption(&later, &owned_by("old"), &uids).expect("a patch");
            later["metadata"][field] = patch["metadata"][field].clone();
        }
        assert_eq!(later, at_once);
        assert_eq!(adoption(&later, &owned_by("old"), &uids), None);
        assert_eq!(adoption(&owned_by("another controller"), &owned_by("old"), &uids), None);
    }
}
