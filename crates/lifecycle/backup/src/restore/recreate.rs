//! Decides which objects of a namespace are created again through the API, in what form and in what order.

use coracle_api_meta::object::ObjectExt as _;
use coracle_json::Value;

use super::{DELETION_FIELDS, has_finished, is_managed, remove};

/// What others depend on comes first, and what an owner would otherwise create anew comes before that owner.
const FIRST: [&str; 9] = [
    "serviceaccounts",
    "secrets",
    "configmaps",
    "limitranges",
    "networking.k8s.io/networkpolicies",
    "persistentvolumeclaims",
    "services",
    "apps/controllerrevisions",
    "apps/replicasets",
];
const JOB_LABELS: [&str; 2] = ["controller-uid", "batch.kubernetes.io/controller-uid"];

/// Returns the position of a collection in the order of creation.
pub(super) fn rank(collection: &str) -> usize {
    // A quota rejects everything until its usage has been computed.
    let rest = FIRST.len() + usize::from(collection == "resourcequotas");
    FIRST.iter().position(|first| *first == collection).unwrap_or(rest)
}

/// Returns whether an object is restored. Those that controllers make, and finished work, are not.
pub(super) fn is_restored(collection: &str, object: &Value) -> bool {
    let (metadata, labels) = (&object["metadata"], &object["metadata"]["labels"]);
    let is_for_pod = metadata["ownerReferences"].as_array().into_iter().flatten().any(|owner| owner["kind"] == "Pod");
    let has_ended = |it: &Value| it["status"] == "True" && (it["type"] == "Complete" || it["type"] == "Failed");
    let is_skipped = match collection {
        "pods" => is_managed(object) || has_finished(object),
        "batch/jobs" => object["status"]["conditions"].as_array().into_iter().flatten().any(has_ended),
        "configmaps" => object.name() == "kube-root-ca.crt",
        "endpoints" => labels.get("endpoints.kubernetes.io/managed-by").is_some(),
        "discovery.k8s.io/endpointslices" => {
            labels.str_at(&["endpointslice.kubernetes.io/managed-by"]).ends_with("-controller.k8s.io")
        }
        "coordination.k8s.io/leases" => true,
        _ => false,
    };
    // A deleted PVC stays in use for as long as its pods run.
    let is_gone = metadata.get("deletionTimestamp").is_some() && collection != "persistentvolumeclaims";
    !is_skipped && !is_for_pod && !is_gone
}

/// Removes what the old cluster has assigned. Owners are set once they all exist.
pub(super) fn strip(collection: &str, object: &mut Value) {
    let assigned = ["uid", "resourceVersion", "generation", "creationTimestamp", "ownerReferences"];
    remove(object, "/metadata", &assigned);
    remove(object, "/metadata", &DELETION_FIELDS);
    remove(object, "", &["status"]);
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

/// Lets the server choose the addresses and ports of a Service whose old ones are taken.
pub(super) fn release_addresses(service: &mut Value) {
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
        assert!(["secrets", "persistentvolumeclaims", "apps/statefulsets", "resourcequotas"].map(rank).is_sorted());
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
}
