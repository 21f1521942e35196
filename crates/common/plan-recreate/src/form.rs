//! What each kind of object keeps when it is created again.

use coracle_api_meta::object::ObjectExt as _;
use coracle_json::Value;

use crate::{is_custom, remove, service};

/// The fields of `metadata` that mark an object as being deleted.
pub const DELETION_FIELDS: [&str; 2] = ["deletionTimestamp", "deletionGracePeriodSeconds"];
/// The labels by which a Job selects the pods of one UID.
const JOB_LABELS: [&str; 2] = ["controller-uid", "batch.kubernetes.io/controller-uid"];

/// Returns an object as it is created again. Its owner references still have the old UIDs.
#[must_use]
pub fn prepare(collection: &str, original: &Value) -> Value {
    let mut object = original.clone();
    remove(&mut object, "/metadata", &["uid", "resourceVersion", "creationTimestamp"]);
    remove(&mut object, "/metadata", &DELETION_FIELDS);

    remove_operation_finalizers(&mut object);
    remove_computed_status(collection, &mut object);
    remove_assignments(collection, &mut object);
    object
}

/// Returns what a user has chosen of an object.
#[must_use]
pub fn content(collection: &str, object: &Value) -> Value {
    let mut content = prepare(collection, object);
    remove(&mut content, "/metadata", &["managedFields", "ownerReferences", "generation"]);
    remove(&mut content, "", &["status"]);

    match collection {
        "services" => service::remove_allocations(&mut content),
        "persistentvolumeclaims" => remove(&mut content, "/spec", &["volumeName"]),
        "snapshot.storage.k8s.io/volumesnapshots" => remove(&mut content, "/spec", &["source"]),
        _ => {}
    }
    content
}

/// Returns whether a Job is complete or has failed.
#[must_use]
pub fn has_ended(job: &Value) -> bool {
    let is_end = |it: &Value| it["status"] == "True" && (it["type"] == "Complete" || it["type"] == "Failed");
    job["status"]["conditions"].items().iter().any(is_end)
}

/// Returns whether `current` has each field of the status of `wanted`. The server may have added defaults.
#[must_use]
pub fn has_status(current: &Value, wanted: &Value) -> bool {
    contains(&current["status"], &wanted["status"])
}

/// Returns the newest of an object's versions, oldest first, from before its deletion began. In a later one, its
/// controller has already removed its finalizer and dismantled its status.
pub fn last_version<'a>(mut versions: impl DoubleEndedIterator<Item = &'a Value>) -> Option<&'a Value> {
    let last = versions.next_back()?;
    let mut newest_first = std::iter::once(last).chain(versions.rev());
    newest_first.find(|version| version.uid() == last.uid() && !version.is_deleting()).or(Some(last))
}

fn contains(whole: &Value, part: &Value) -> bool {
    match part.as_object() {
        Some(fields) => fields.iter().all(|(name, value)| contains(&whole[name.as_str()], value)),
        None => part.is_null() || whole == part,
    }
}

/// A controller removes these finalizers when an operation ends, and that operation does not come back.
fn remove_operation_finalizers(object: &mut Value) {
    let Some(finalizers) = object.pointer_mut("/metadata/finalizers").and_then(Value::as_array_mut) else { return };
    let is_of_operation = |name: &str| {
        matches!(name, "foregroundDeletion" | "orphan") || name.starts_with("snapshot.storage.kubernetes.io/")
    };

    finalizers.retain(|name| !name.as_str().is_some_and(is_of_operation));
    if finalizers.is_empty() {
        remove(object, "/metadata", &["finalizers"]);
    }
}

/// A count of ready pods would be false until its controller has run. A record of work that was done has no other copy.
fn remove_computed_status(collection: &str, object: &mut Value) {
    let kept: &[&str] = match collection {
        // The status binds a snapshot to its content, which names the old UID.
        _ if collection.contains("snapshot.storage.k8s.io/") => &[],
        _ if is_custom(collection) => return,
        "batch/jobs" if has_ended(object) => return,
        "batch/jobs" => &["succeeded", "failed", "completedIndexes", "failedIndexes"],
        "batch/cronjobs" => &["lastSuccessfulTime"],
        "apps/statefulsets" => &["currentRevision", "collisionCount"],
        "apps/deployments" | "apps/daemonsets" => &["collisionCount"],
        "services" if service::has_own_address(object) => return,
        _ => &[],
    };

    let Some(status) = object.get_mut("status").and_then(Value::as_object_mut) else { return };
    status.retain(|field, _| kept.contains(&field.as_str()));
    if status.is_empty() {
        remove(object, "", &["status"]);
    }
}

/// Removes what the cluster had assigned to the original, and what the API server no longer accepts.
fn remove_assignments(collection: &str, object: &mut Value) {
    match collection {
        "pods" => remove(object, "/spec", &["nodeName", "ephemeralContainers", "priority"]),
        "batch/jobs" if object["spec"]["manualSelector"] != true => {
            remove(object, "/spec", &["selector"]);
            remove(object, "/metadata/labels", &JOB_LABELS);
            remove(object, "/spec/template/metadata/labels", &JOB_LABELS);
        }
        // The token names the old UID of its account.
        "secrets" if object["type"] == "kubernetes.io/service-account-token" => {
            remove(object, "", &["data"]);
            remove(object, "/metadata/annotations", &["kubernetes.io/service-account.uid"]);
        }
        "persistentvolumeclaims" => {
            let binding = ["pv.kubernetes.io/bind-completed", "pv.kubernetes.io/bound-by-controller"];
            remove(object, "/metadata/annotations", &binding);
            remove(object, "/metadata/annotations", &["volume.kubernetes.io/selected-node"]);
        }
        // It stays reserved for a PVC of that name.
        "persistentvolumes" => {
            remove(object, "/spec/claimRef", &["uid", "resourceVersion"]);
            remove(object, "/metadata/annotations", &["pv.kubernetes.io/bound-by-controller"]);
        }
        "apiextensions.k8s.io/customresourcedefinitions" => {
            let versions = object.pointer_mut("/spec/versions").and_then(Value::as_array_mut).into_iter().flatten();
            versions.filter_map(|version| version.pointer_mut("/schema/openAPIV3Schema")).for_each(remove_dialect);
        }
        _ => {}
    }
}

/// Releases up to 0.4.0 accepted the keyword `$schema`, which had no effect. A property of that name stays.
fn remove_dialect(schema: &mut Value) {
    remove(schema, "", &["$schema"]);

    for (keyword, value) in schema.as_object_mut().into_iter().flat_map(|keywords| keywords.iter_mut()) {
        match keyword.as_str() {
            "items" | "additionalProperties" | "not" => remove_dialect(value),
            "allOf" | "anyOf" | "oneOf" => value.as_array_mut().into_iter().flatten().for_each(remove_dialect),
            "properties" => {
                let properties = value.as_object_mut().into_iter().flat_map(|properties| properties.iter_mut());
                properties.for_each(|(_, property)| remove_dialect(property));
            }
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use coracle_json::json;

    use super::*;

    #[test]
    fn nothing_refers_to_an_old_uid() {
        let labels = json!({"controller-uid": "old", "app": "kept"});
        let spec = json!({"selector": {"matchLabels": labels}, "template": {"metadata": {"labels": labels}}});
        let annotations = json!({"kubernetes.io/service-account.uid": "old", "app": "kept"});
        let token = json!({"type": "kubernetes.io/service-account-token", "metadata": {"annotations": annotations}, "data": "old"});
        for (collection, object) in [
            ("batch/jobs", json!({"metadata": {"uid": "old", "labels": labels}, "spec": spec})),
            ("secrets", token),
            ("persistentvolumes", json!({"spec": {"claimRef": {"name": "kept", "uid": "old"}}})),
        ] {
            let text = prepare(collection, &object).to_string();
            assert!(!text.contains("old") && text.contains("kept"), "{text}");
        }
    }

    #[test]
    fn a_status_keeps_what_no_controller_can_compute() {
        let ended = json!({"conditions": [{"type": "Complete", "status": "True"}], "startTime": "then"});
        for (collection, status, expected) in [
            ("example.com/tasks", json!({"phase": "Done"}), json!({"phase": "Done"})),
            ("batch/jobs", json!({"active": 1, "completedIndexes": "0-3"}), json!({"completedIndexes": "0-3"})),
            ("batch/jobs", ended.clone(), ended),
            ("apps/statefulsets", json!({"replicas": 2, "currentRevision": "a"}), json!({"currentRevision": "a"})),
            ("pods", json!({"phase": "Running"}), Value::Null),
            ("apiextensions.k8s.io/customresourcedefinitions", json!({"storedVersions": ["v1"]}), Value::Null),
            ("apiregistration.k8s.io/apiservices", json!({"conditions": []}), Value::Null),
        ] {
            assert_eq!(prepare(collection, &json!({"status": status}))["status"], expected, "{collection}");
        }
    }

    #[test]
    fn a_crd_of_an_older_release_loses_only_the_keyword() {
        let crd = |schema: Value| json!({"spec": {"versions": [{"schema": {"openAPIV3Schema": schema}}]}});
        let old = json!({"$schema": "a", "default": {"$schema": "b"}, "properties": {"$schema": {"items": {"$schema": "a"}}}});
        let new = json!({"default": {"$schema": "b"}, "properties": {"$schema": {"items": {}}}});
        assert_eq!(prepare("apiextensions.k8s.io/customresourcedefinitions", &crd(old)), crd(new));
    }

    #[test]
    fn the_last_version_is_from_before_the_deletion() {
        let live = |uid: &str| json!({"metadata": {"uid": uid}});
        let deleting = json!({"metadata": {"uid": "2", "deletionTimestamp": "now"}});
        assert_eq!(last_version([live("2"), deleting.clone()].iter()), Some(&live("2")));
        assert_eq!(last_version([live("1"), deleting.clone()].iter()), Some(&deleting));
    }
}
