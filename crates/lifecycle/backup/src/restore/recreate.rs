//! Decides which objects of a namespace are created again through the API, in what form and in what order.

use coracle_api_meta::object::ObjectExt as _;
use coracle_json::Value;

use super::item::Item;
use super::snapshots::{GROUP_SNAPSHOTS, SNAPSHOTS};
use super::{CLAIMS, DELETION_FIELDS, PODS, elements, has_finished, is_deleting, is_managed, remove};

pub(super) const QUOTAS: &str = "resourcequotas";
/// Stands for the built-in collections that [`ORDER`] does not name.
const OTHERS: &str = "*";
/// What others depend on comes first, and what an owner would otherwise create anew comes before that owner. Limits come
/// after what was admitted before, and ahead of everything that creates pods. Custom resources are last.
const ORDER: [&str; 19] = [
    "serviceaccounts",
    "secrets",
    "configmaps",
    "networking.k8s.io/networkpolicies",
    CLAIMS,
    "services",
    OTHERS,
    PODS,
    "limitranges",
    "apps/controllerrevisions",
    QUOTAS,
    "apps/replicasets",
    "batch/jobs",
    "replicationcontrollers",
    "apps/deployments",
    "apps/statefulsets",
    "apps/daemonsets",
    "batch/cronjobs",
    "autoscaling/horizontalpodautoscalers",
];
const JOB_LABELS: [&str; 2] = ["controller-uid", "batch.kubernetes.io/controller-uid"];

/// Returns the position of a collection in the order of creation.
pub(super) fn rank(collection: &str, is_custom: bool) -> usize {
    let position = |name: &str| ORDER.iter().position(|known| *known == name);
    position(collection).or(position(OTHERS)).filter(|_| !is_custom).unwrap_or(ORDER.len())
}

/// Returns whether an object that is not restored will not come back by itself either.
pub(super) fn is_missed(collection: &str, object: &Value) -> bool {
    match collection {
        CLAIMS => true,
        _ if is_deleting(object) => false,
        GROUP_SNAPSHOTS => true,
        PODS | "batch/jobs" => !is_managed(object),
        "resource.k8s.io/resourceclaims" | "coordination.k8s.io/leases" => false,
        _ => is_for_pod(object),
    }
}

/// Returns whether an object goes with a pod, as the PVC of an ephemeral volume does.
pub(super) fn is_for_pod(object: &Value) -> bool {
    elements(&object["metadata"]["ownerReferences"]).any(|owner| owner["kind"] == "Pod")
}

/// Returns whether `current` only stands in for the object of the backup: it came with a new namespace, and has no
/// content of its own.
pub(super) fn is_placeholder(collection: &str, saved: &Value, current: &Value) -> bool {
    let is_bare = match collection {
        "namespaces" => current.labels().is_none_or(|labels| labels.len() <= 1),
        "serviceaccounts" => {
            let fields = ["secrets", "imagePullSecrets", "automountServiceAccountToken"];
            current.name() == "default"
                && current.labels().is_none()
                && fields.iter().all(|field| current[*field].is_null())
        }
        _ => false,
    };
    is_bare && current.annotations().is_none() && current.uid() != saved.uid()
}

/// Returns what a user has chosen of an object.
pub(super) fn content(collection: &str, object: &Value) -> Value {
    let mut content = object.clone();
    strip(collection, &mut content);
    remove(&mut content, "/metadata", &["managedFields"]);
    match collection {
        "services" => release_addresses(&mut content),
        CLAIMS => remove(&mut content, "/spec", &["volumeName"]),
        SNAPSHOTS => remove(&mut content, "/spec", &["source"]),
        _ => {}
    }
    content
}

/// Returns whether an object is restored. Those that controllers make, and finished work, are not.
pub(super) fn is_restored(collection: &str, object: &Value) -> bool {
    let metadata = &object["metadata"];
    let labels = &object["metadata"]["labels"];
    let has_ended = |it: &Value| it["status"] == "True" && (it["type"] == "Complete" || it["type"] == "Failed");
    let is_skipped = match collection {
        "pods" => is_managed(object) || has_finished(object),
        "batch/jobs" => object["status"]["conditions"].as_array().into_iter().flatten().any(has_ended),
        // It would take new snapshots. Its members come back on their own.
        GROUP_SNAPSHOTS => true,
        "configmaps" => object.name() == "kube-root-ca.crt",
        "endpoints" => labels.get("endpoints.kubernetes.io/managed-by").is_some(),
        "discovery.k8s.io/endpointslices" => {
            labels.str_at(&["endpointslice.kubernetes.io/managed-by"]).ends_with("-controller.k8s.io")
        }
        _ => false,
    };
    // A deleted PVC stays in use for as long as its pods run.
    let is_gone = metadata.get("deletionTimestamp").is_some() && collection != "persistentvolumeclaims";
    !is_skipped && !is_for_pod(object) && !is_gone
}

/// Removes what the old cluster has assigned. Owners are set once they all exist.
pub(super) fn strip(collection: &str, object: &mut Value) {
    let assigned = ["uid", "resourceVersion", "generation", "creationTimestamp", "ownerReferences"];
    remove(object, "/metadata", &assigned);
    remove(object, "/metadata", &DELETION_FIELDS);
    remove(object, "", &["status"]);
    // The snapshot controller removes these when an operation ends, and that operation does not come back.
    if let Some(finalizers) = object.pointer_mut("/metadata/finalizers").and_then(Value::as_array_mut) {
        finalizers
            .retain(|name| !name.as_str().is_some_and(|name| name.starts_with("snapshot.storage.kubernetes.io/")));
        if finalizers.is_empty() {
            remove(object, "/metadata", &["finalizers"]);
        }
    }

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
        _ => {}
    }
}

/// Returns whether a PVC was filled from another PVC or a VolumeSnapshot of its namespace that is not among `items`.
pub(super) fn has_lost_source(claim: &Value, items: &[&Item]) -> bool {
    let source = &claim["spec"]["dataSource"];
    let collection = match (source.str_at(&["apiGroup"]), source.kind()) {
        ("", "PersistentVolumeClaim") => CLAIMS,
        ("snapshot.storage.k8s.io", "VolumeSnapshot") => SNAPSHOTS,
        _ => return false,
    };
    !items.iter().any(|item| item.collection == collection && item.value.name() == source.str_at(&["name"]))
}

/// Removes the addresses and ports of a Service that the server may have chosen.
fn release_addresses(service: &mut Value) {
    if service["spec"]["clusterIP"] != "None" {
        remove(service, "/spec", &["clusterIP", "clusterIPs"]);
    }
    remove(service, "/spec", &["healthCheckNodePort"]);
    for port in service.pointer_mut("/spec/ports").and_then(Value::as_array_mut).into_iter().flatten() {
        remove(port, "", &["nodePort"]);
    }
}

#[cfg(test)]
mod tests {
    use coracle_json::json;

    use super::*;

    #[test]
    fn work_that_has_ended_does_not_run_again() {
        let job = |status: &str| json!({"status": {"conditions": [{"type": "Complete", "status": status}]}});
        let owned = |kind: &str| json!({"metadata": {"ownerReferences": [{"kind": kind, "controller": true}]}});
        for (collection, object, expected) in [
            ("batch/jobs", job("True"), false),
            ("batch/jobs", job("False"), true),
            ("pods", json!({"status": {"phase": "Succeeded"}}), false),
            ("pods", json!({"status": {"phase": "Running"}}), true),
            ("pods", owned("ReplicaSet"), false),
            ("persistentvolumeclaims", owned("Pod"), false),
            ("persistentvolumeclaims", owned("StatefulSet"), true),
            ("persistentvolumeclaims", json!({"metadata": {"deletionTimestamp": "now"}}), true),
            ("endpoints", json!({}), true),
            ("secrets", json!({"metadata": {"deletionTimestamp": "now"}}), false),
        ] {
            assert_eq!(is_restored(collection, &object), expected, "{collection} {object}");
        }
    }

    #[test]
    fn a_quota_is_in_place_before_anything_creates_pods() {
        let order = [
            "secrets",
            CLAIMS,
            "rbac.authorization.k8s.io/roles",
            PODS,
            QUOTAS,
            "apps/replicasets",
            "apps/deployments",
        ];
        assert!(order.map(|collection| rank(collection, false)).is_sorted_by(|one, next| one < next));
        assert!(rank("example.com/databases", true) > rank(QUOTAS, false));
    }

    #[test]
    fn only_a_new_and_unedited_account_is_overwritten() {
        let account = |uid: &str, secrets: Value| json!({"metadata": {"name": "default", "uid": uid}, "imagePullSecrets": secrets});
        let saved = account("old", json!(["a"]));
        assert!(is_placeholder("serviceaccounts", &saved, &account("new", Value::Null)));
        assert!(!is_placeholder("serviceaccounts", &saved, &account("new", json!(["b"]))));
        assert!(!is_placeholder("serviceaccounts", &saved, &account("old", Value::Null)));
    }

    #[test]
    fn nothing_refers_to_an_old_uid() {
        let labels = json!({"controller-uid": "old", "app": "kept"});
        let spec = json!({"selector": {"matchLabels": labels}, "template": {"metadata": {"labels": labels}}});
        let annotations = json!({"kubernetes.io/service-account.uid": "old", "app": "kept"});
        let token = json!({"type": "kubernetes.io/service-account-token", "metadata": {"annotations": annotations}, "data": "old"});
        for (collection, mut object) in [
            ("batch/jobs", json!({"metadata": {"uid": "old", "labels": labels}, "spec": spec, "status": "old"})),
            ("secrets", token),
            ("persistentvolumes", json!({"spec": {"claimRef": {"name": "kept", "uid": "old"}}})),
        ] {
            strip(collection, &mut object);
            assert!(!object.to_string().contains("old") && object.to_string().contains("kept"), "{object}");
        }
    }

    #[test]
    fn what_belonged_to_a_pod_is_missed_unless_it_comes_back() {
        let object = json!({"metadata": {"ownerReferences": [{"kind": "Pod"}]}});
        assert!(is_missed("secrets", &object) && is_missed(CLAIMS, &object));
        assert!(!is_missed("resource.k8s.io/resourceclaims", &object) && !is_missed("configmaps", &json!({})));
    }
}
