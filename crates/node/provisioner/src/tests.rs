//! Tests of the decisions, from a PVC's placement to the removal of its directory.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use coracle_api_types::Object;
use coracle_json::{Value, json};
use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::StorageClass;

use crate::plan::{Placement, REQUESTS_PER_OPERATION_MAX, Step, View, place, plan};
use crate::requests::{self, Operation, Outcome, REQUESTS_ANNOTATION, RESULTS_ANNOTATION};
use crate::volume::{self, PROVISIONED_BY, SELECTED_NODE, STORAGE_PROVISIONER};
use crate::{DIRECTORY_ANNOTATION, PROVISIONER};

const DIR: &str = "pvc-u1_a_c";
const CREATE: Operation = Operation::Create(1024);
const DELETED: &str = "2026-01-01T00:00:00Z";

/// Reads the object after setting the fields at the paths, whose parts are separated by spaces.
fn read<K: Object>(mut object: Value, changes: &[(&str, Value)]) -> Arc<K> {
    for (path, value) in changes {
        *path.split(' ').fold(&mut object, |parent, key| &mut parent[key]) = value.clone();
    }
    Arc::new(K::from_value(&object).expect("an object"))
}

fn class(mode: &str) -> Arc<StorageClass> {
    read(json!({"metadata": {"name": "local-path"}, "provisioner": PROVISIONER, "volumeBindingMode": mode}), &[])
}

fn claim(node: Option<&str>, changes: &[(&str, Value)]) -> Arc<PersistentVolumeClaim> {
    let mut object = json!({
        "metadata": {"name": "c", "namespace": "a", "uid": "u1", "resourceVersion": "7", "annotations": {STORAGE_PROVISIONER: PROVISIONER}},
        "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Ki"}}},
    });
    if let Some(node) = node {
        object["metadata"]["annotations"][SELECTED_NODE] = node.into();
    }
    read(object, changes)
}

fn node(name: &str, changes: &[(&str, Value)]) -> Arc<Node> {
    let metadata =
        json!({"name": name, "labels": {"zone": name}, "annotations": {DIRECTORY_ANNOTATION: "/data/volumes"}});
    read(json!({"metadata": metadata, "status": {"conditions": [{"type": "Ready", "status": "True"}]}}), changes)
}

fn provisioned(changes: &[(&str, Value)]) -> Arc<PersistentVolume> {
    read(volume::object(&Path::new("/data/volumes").join(DIR), &claim(None, &[]), &class("Immediate"), "n1"), changes)
}

/// The node `n1` with a request and a result for [`DIR`].
fn asked(request: Option<Operation>, result: Option<(Operation, Option<&str>)>) -> Arc<Node> {
    let requests =
        requests::requests_patch(&request.map(|operation| (DIR.to_owned(), operation)).into_iter().collect());
    let result = result.map(|(operation, error)| (DIR.to_owned(), Outcome::new(operation, error)));
    let results = requests::results_patch(&result.into_iter().collect());
    let mut node = (*node("n1", &[])).clone();
    for (key, patch) in [(REQUESTS_ANNOTATION, requests), (RESULTS_ANNOTATION, results)] {
        let text = patch["metadata"]["annotations"][key].as_str();
        node.metadata.annotations.get_or_insert_default().extend(text.map(|text| (key.to_owned(), text.to_owned())));
    }
    Arc::new(node)
}

fn done(operation: Operation) -> Arc<Node> {
    asked(Some(operation), Some((operation, None)))
}

/// Returns the requests and the steps.
fn planned(node: &Node, claim: Option<Arc<PersistentVolumeClaim>>, volume: Option<Arc<PersistentVolume>>) -> String {
    let (claims, volumes) = match volume {
        Some(volume) => (Vec::new(), vec![(volume, claim)]),
        None => (Vec::from_iter(claim.map(|claim| (claim, class("WaitForFirstConsumer")))), Vec::new()),
    };
    let plan = plan(&View { node, claims: &claims, volumes: &volumes });
    let steps = plan.steps.iter().filter_map(|step| match step {
        Step::Create { volume, .. } => Some(format!("PV at {}", volume["spec"]["local"]["path"])),
        Step::Grow(_, size) => Some(format!("PV of {size}")),
        Step::Delete(_) => Some("no PV".to_owned()),
        Step::RemoveFinalizer(_) => Some("no finalizer".to_owned()),
        Step::Fail(_, reason) => Some(format!("failed: {reason}")),
        Step::Event { type_, reason, .. } => (*type_ == "Warning").then(|| (*reason).to_owned()),
    });
    plan.requests.values().map(Operation::to_string).chain(steps).collect::<Vec<_>>().join(", ")
}

#[test]
fn a_pvc_gets_a_node_that_can_serve_it() {
    let waits = class("WaitForFirstConsumer");
    let immediate = class("Immediate");
    let tainted = node("tainted", &[("spec taints", json!([{"key": "k", "effect": "NoSchedule"}]))]);
    let old = node("old", &[("metadata annotations", json!({}))]);
    let nodes = [node("down", &[("status", json!({}))]), old, tainted, node("n1", &[])];
    let selects = |name: &str| Placement::Select(Some(name.to_owned()));
    assert_eq!(place(&claim(None, &[]), &waits, &nodes), Placement::Keep);
    assert_eq!(place(&claim(Some("n1"), &[]), &waits, &nodes), Placement::Keep);
    assert_eq!(place(&claim(Some("gone"), &[]), &waits, &nodes), Placement::Select(None));
    assert_eq!(place(&claim(Some("gone"), &[("spec volumeName", json!("v"))]), &waits, &nodes), Placement::Keep);
    assert!(
        matches!(place(&claim(Some("old"), &[]), &waits, &nodes), Placement::Wait(why) if why.contains("another kubelet"))
    );
    assert_eq!(place(&claim(None, &[]), &immediate, &nodes), selects("n1"));
    assert_eq!(place(&claim(None, &[]), &immediate, &nodes[..3]), selects("tainted"));
    assert!(matches!(place(&claim(None, &[]), &immediate, &nodes[..2]), Placement::Wait(_)));
    let terms = json!([{"matchLabelExpressions": [{"key": "zone", "values": ["other", "tainted"]}]}]);
    let zoned = read::<StorageClass>(immediate.to_value(), &[("allowedTopologies", terms)]);
    assert_eq!(place(&claim(None, &[]), &zoned, &nodes), selects("tainted"));
    assert!(matches!(place(&claim(Some("n1"), &[]), &zoned, &nodes), Placement::Wait(_)));
}

#[test]
fn a_shared_volume_is_provisioned_like_any_other() {
    let planned_for =
        |mode| planned(&node("n1", &[]), Some(claim(Some("n1"), &[("spec accessModes", json!([mode]))])), None);
    assert_ne!(planned_for("ReadWriteOnce"), "");
    assert_eq!(["ReadWriteMany", "ReadOnlyMany"].map(planned_for), ["ReadWriteOnce"; 2].map(planned_for));
}

#[test]
fn rejects_unsupported_pvcs() {
    for (path, value, reason) in [
        ("spec volumeMode", json!("Block"), "coracle.local/local-path does not support block volume provisioning"),
        ("spec selector", json!({"matchLabels": {"a": "b"}}), "claim.Spec.Selector is not supported"),
    ] {
        let claim = claim(Some("n1"), &[(path, value)]);
        assert_eq!(place(&claim, &class("Immediate"), &[]), Placement::Reject(reason.to_owned()));
        assert_eq!(planned(&node("n1", &[]), Some(claim), None), "");
    }
}

#[test]
fn a_pv_is_created_after_its_directory() {
    let pending = |node: Arc<Node>| planned(&node, Some(claim(Some("n1"), &[])), None);
    assert_eq!(pending(asked(None, None)), "create 1024");
    assert_eq!(pending(asked(None, Some((CREATE, None)))), "create 1024", "a result that was not asked for");
    assert_eq!(pending(asked(Some(CREATE), Some((CREATE, Some("no space"))))), "create 1024, ProvisioningFailed");
    assert_eq!(pending(done(CREATE)), r#"create 1024, PV at "/data/volumes/pvc-u1_a_c""#);
    assert_eq!(planned(&done(CREATE), Some(claim(None, &[])), Some(provisioned(&[]))), "");
    assert_eq!(pending(node("n1", &[("metadata annotations", json!({DIRECTORY_ANNOTATION: "relative"}))])), "");
    let volume = provisioned(&[]);
    assert_eq!((volume.name(), volume::claim_of(&volume)), ("pvc-u1", Some(("a", "c", "u1"))));
    assert_eq!(Vec::from_iter(volume::node_names(&volume)), ["n1"]);
    assert_eq!(
        volume::dir_name(&claim(None, &[("metadata name", json!("c".repeat(253)))]), &class("Immediate")).len(),
        255
    );
}

#[test]
fn a_directory_that_got_no_pv_is_discarded() {
    assert_eq!(planned(&done(CREATE), None, None), "discard");
    let discarding = asked(Some(Operation::Discard), Some((CREATE, None)));
    assert_eq!(planned(&discarding, Some(claim(Some("n1"), &[])), None), "discard");
    assert_eq!(planned(&done(Operation::Discard), Some(claim(Some("n1"), &[])), None), "create 1024");
    assert_eq!(planned(&done(Operation::Discard), None, None), "");
}

#[test]
fn a_node_has_a_limited_number_of_requests() {
    let numbered = |uid: usize| (claim(Some("n1"), &[("metadata uid", json!(uid.to_string()))]), class("Immediate"));
    let claims: Vec<_> = (0..100).map(numbered).collect();
    let volumes = [(provisioned(&[("status phase", json!("Released"))]), None)];
    let plan = plan(&View { node: &node("n1", &[]), claims: &claims, volumes: &volumes });
    assert_eq!(plan.requests.len(), REQUESTS_PER_OPERATION_MAX + 1);
}

#[test]
fn a_pv_grows_after_its_quota() {
    let larger = || Some(claim(None, &[("spec resources requests storage", json!("2Ki"))]));
    assert_eq!(planned(&done(CREATE), larger(), Some(provisioned(&[]))), "resize 2048");
    assert_eq!(planned(&done(Operation::Resize(2048)), larger(), Some(provisioned(&[]))), "resize 2048, PV of 2Ki");
}

#[test]
fn deletes_only_provisioned_directories() {
    let reclaim = |changes: &[(&str, Value)], has_claim: bool| {
        let volume = provisioned(&[&[("status phase", json!("Released"))][..], changes].concat());
        planned(&done(Operation::Remove), has_claim.then(|| claim(None, &[])), Some(volume))
    };
    let retain = ("spec persistentVolumeReclaimPolicy", json!("Retain"));
    let deleted = ("metadata deletionTimestamp", json!(DELETED));
    let bound = ("status phase", json!("Bound"));
    assert_eq!(reclaim(&[], false), "remove, no PV");
    assert_eq!(reclaim(&[], true), "");
    assert_eq!(reclaim(&[("spec local path", json!("/moved/volumes/pvc-u1_a_c"))], false), "remove, no PV");
    assert_eq!(reclaim(std::slice::from_ref(&bound), false), "");
    assert_eq!(reclaim(std::slice::from_ref(&retain), false), "");
    assert_eq!(reclaim(&[bound.clone(), deleted.clone()], false), "remove, no PV");
    assert_eq!(reclaim(&[bound, deleted.clone()], true), "");
    assert_eq!(reclaim(&[retain, deleted], true), "no finalizer");
    for other in
        ["/etc", "/data/volumes", "/data/volumes/../x", "/data/volumes/pvc-u2_a_c", "/data/volumes/pvc-u1_a_c/.."]
    {
        let refused = "failed: the path of the volume is not one of /data/volumes";
        assert_eq!(reclaim(&[("spec local path", json!(other))], false), refused);
    }
}

#[test]
fn a_request_names_nothing_outside_the_volumes_directory() {
    let text = json!({"..": "remove", "/etc": "remove", "a/b": "remove", "a/": "remove", ".": "remove", "": "remove",
        "b": "format", "c": "remove"});
    let node = node("n1", &[("metadata annotations", json!({REQUESTS_ANNOTATION: text.to_string()}))]);
    assert_eq!(Vec::from_iter(requests::requests_of(&node)), [("c".to_owned(), Operation::Remove)]);
}

#[test]
fn only_a_deleted_volume_without_a_claim_waits_for_its_node() {
    let awaited = |provisioner: &str, deleted: Option<&str>, phase: &str| {
        let volume = provisioned(&[
            ("metadata annotations", json!({PROVISIONED_BY: provisioner})),
            ("metadata deletionTimestamp", json!(deleted)),
            ("status phase", json!(phase)),
        ]);
        volume::awaited_nodes(&volume).join(",")
    };
    assert_eq!(awaited(PROVISIONER, Some(DELETED), "Released"), "n1");
    assert_eq!(awaited(PROVISIONER, Some(DELETED), "Bound"), "");
    assert_eq!(awaited(PROVISIONER, None, "Released"), "");
    assert_eq!(awaited("rancher.io/local-path", Some(DELETED), "Released"), "");
}

#[test]
fn deletes_host_paths_only_below_tmp() {
    let reclaim = |path: &str, policy: &str| {
        let spec = json!({"hostPath": {"path": path}, "persistentVolumeReclaimPolicy": policy});
        let volume = json!({"metadata": {"name": "v"}, "spec": spec, "status": {"phase": "Released"}});
        volume::plan_manual_reclaim(&read::<PersistentVolume>(volume, &[]))
    };
    assert_eq!(reclaim("/tmp/a", "Delete"), Some(Ok(PathBuf::from("/tmp/a"))));
    assert_eq!(reclaim("/tmp/a", "Retain"), None);
    for path in ["/tmp", "/tmp/", "/data/a", "/tmp/../etc"] {
        let only = format!("host_path deleter only supports /tmp/.+ but received provided {path}");
        assert_eq!(reclaim(path, "Delete"), Some(Err(only)));
    }
}

#[test]
fn a_disk_is_a_name_whose_requests_an_older_node_cannot_read() {
    let on = |disk: &str| StorageClass {
        parameters: Some([("disk".into(), disk.into())].into()),
        ..(*class("Immediate")).clone()
    };
    for disk in ["", "..", "/mnt/ssd"] {
        assert!(matches!(place(&claim(None, &[]), &on(disk), &[]), Placement::Reject(_)), "{disk}");
    }

    let name = volume::dir_name(&claim(None, &[]), &on("ssd"));
    assert!(requests::requests_patch(&[(name, CREATE)].into()).to_string().contains("on disk: create 1024"));
}
