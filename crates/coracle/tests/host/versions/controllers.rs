//! The controllers of 1.37, with their own roles, on a control plane that is raised to it while it runs.

use std::time::Duration;

use coracle_json::{Value, json};
use coracle_testkit::wait_for;

use crate::no_node::TestDir;

const WAIT: Duration = Duration::from_secs(120);
const UNUSED: &str = r#"{.status.conditions[?(@.type=="Unused")].reason}"#;

#[test]
fn a_raised_cluster_starts_its_new_controllers() {
    let dir = TestDir::new();
    let flags = ["--disable-admission-plugins=TaintNodesByCondition,ServiceAccount", "--node-monitor-grace-period=1h"];
    let _running = dir.start_with(&dir.path("data"), &flags);
    let spec = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Mi"}}});
    apply(&dir, "v1", "PersistentVolumeClaim", "data", json!({"spec": spec}));

    dir.succeeds("kubectl annotate namespace kube-system coracle.local/kubernetes-version=1.37");

    pvcs_tell_whether_they_are_used(&dir);
    bundles_are_published_and_collected(&dir);
    a_rule_keeps_devices_from_pods(&dir);
    custom_resources_are_migrated(&dir);
    built_in_resources_are_migrated(&dir);
}

#[track_caller]
fn apply(dir: &TestDir, api_version: &str, kind: &str, name: &str, mut object: Value) {
    object["apiVersion"] = api_version.into();
    object["kind"] = kind.into();
    object["metadata"]["name"] = name.into();
    std::fs::write(dir.path("object.json"), object.to_string()).expect("written");
    dir.succeeds("kubectl apply -f object.json");
}

fn get(dir: &TestDir, object: &str, jsonpath: &str) -> String {
    dir.kubectl(&["get", object, &format!("-o=jsonpath={jsonpath}")])
}

#[track_caller]
fn wait(dir: &TestDir, object: &str, jsonpath: &str, part: &str) {
    wait_for(&format!("{object} to have {part}"), WAIT, || {
        let found = get(dir, object, jsonpath);
        if found.contains(part) { Ok(()) } else { Err(found) }
    });
}

fn pod(dir: &TestDir, name: &str, mut spec: Value) {
    spec["containers"] = json!([{"name": "c", "image": "none"}]);
    spec["terminationGracePeriodSeconds"] = 0.into();
    apply(dir, "v1", "Pod", name, json!({"spec": spec}));
}

fn pvcs_tell_whether_they_are_used(dir: &TestDir) {
    wait(dir, "pvc/data", UNUSED, "NoPodsUsingPVC");
    pod(dir, "user", json!({"volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": "data"}}]}));
    wait(dir, "pvc/data", UNUSED, "PodUsingPVC");
    dir.succeeds("kubectl delete pod user");
    wait(dir, "pvc/data", UNUSED, "NoPodsUsingPVC");
}

fn bundles_are_published_and_collected(dir: &TestDir) {
    wait(dir, "clustertrustbundles", "{.items[*].spec.signerName}", "kubernetes.io/kube-apiserver-serving");
    let published = get(dir, "clustertrustbundles", "{.items[*].spec.trustBundle}");
    assert_eq!(published, get(dir, "configmap/kube-root-ca.crt", r"{.data.ca\.crt}"));

    // The garbage collector began before the resource existed.
    let owner = json!({"apiVersion": "v1", "kind": "Node", "name": "gone", "uid": "gone"});
    let orphan = json!({"metadata": {"ownerReferences": [owner]}, "spec": {"trustBundle": published}});
    apply(dir, "certificates.k8s.io/v1", "ClusterTrustBundle", "orphan", orphan);
    wait(dir, "clustertrustbundle/orphan", "{.kind}", "NotFound");
}

fn a_rule_keeps_devices_from_pods(dir: &TestDir) {
    const DRA: &str = "resource.k8s.io/v1";
    let rule = |name: &str, effect: &str| {
        let spec = json!({"deviceSelector": {"driver": "example.com"}, "taint": {"key": "broken", "effect": effect}});
        apply(dir, DRA, "DeviceTaintRule", name, json!({"spec": spec}));
    };
    let amounts = json!({"cpu": "1", "memory": "1Gi", "pods": "10"});
    let status =
        json!({"capacity": amounts, "allocatable": amounts, "conditions": [{"type": "Ready", "status": "True"}]});
    apply(dir, "v1", "Node", "n", json!({"status": status}));
    apply(dir, DRA, "DeviceClass", "any", json!({"spec": {}}));
    let slice = json!({"driver": "example.com", "nodeName": "n", "devices": [{"name": "x"}],
        "pool": {"name": "n", "generation": 1, "resourceSliceCount": 1}});
    apply(dir, DRA, "ResourceSlice", "n", json!({"spec": slice}));
    let request = json!({"name": "r", "exactly": {"deviceClassName": "any"}});
    apply(dir, DRA, "ResourceClaim", "device", json!({"spec": {"devices": {"requests": [request]}}}));

    rule("closed", "NoSchedule");
    pod(dir, "worker", json!({"resourceClaims": [{"name": "c", "resourceClaimName": "device"}]}));
    wait(dir, "pod/worker", "{.status.conditions[*].message}", "cannot allocate all claims");
    dir.succeeds("kubectl delete devicetaintrule closed");
    wait(dir, "pod/worker", "on {.spec.nodeName}", "on n");

    rule("evict", "NoExecute");
    wait(dir, "pod/worker", "{.kind}", "NotFound");
    wait(dir, "devicetaintrule/evict", "{.status.conditions[*].message}", "1 pod evicted");
}

/// Returns the conditions and their statuses once the migration has ended.
fn migrate(dir: &TestDir, name: &str, group: &str, resource: &str) -> String {
    let spec = json!({"resource": {"group": group, "resource": resource}});
    apply(dir, "storagemigration.k8s.io/v1", "StorageVersionMigration", name, json!({"spec": spec}));
    wait_for(&format!("the migration of {resource}"), WAIT, || {
        let jsonpath = "{range .status.conditions[*]}{.type}={.status} {.message};{end}";
        let found = get(dir, &format!("storageversionmigration/{name}"), jsonpath);
        if found.contains("Succeeded=") || found.contains("Failed=") { Ok(found) } else { Err(found) }
    })
}

fn custom_resources_are_migrated(dir: &TestDir) {
    const CRD: &str = "crd/things.example.com";
    let define = |names: &[&str]| {
        let schema = json!({"openAPIV3Schema": {"type": "object"}});
        let version =
            |name: &&str| json!({"name": name, "served": true, "storage": *name == names[0], "schema": schema});
        let spec = json!({"group": "example.com", "scope": "Namespaced", "names": {"plural": "things", "kind": "Thing"},
            "versions": names.iter().map(version).collect::<Vec<_>>()});
        apply(dir, "apiextensions.k8s.io/v1", "CustomResourceDefinition", "things.example.com", json!({"spec": spec}));
    };
    let versions = || get(dir, "things", "{.items[*].metadata.resourceVersion}");

    // More than two pages.
    define(&["v1"]);
    dir.succeeds(&format!("kubectl wait --for=condition=Established --timeout=2m {CRD}"));
    let thing =
        |number| json!({"apiVersion": "example.com/v1", "kind": "Thing", "metadata": {"name": format!("t{number}")}});
    let list = json!({"apiVersion": "v1", "kind": "List", "items": (0..60).map(thing).collect::<Vec<_>>()});
    std::fs::write(dir.path("things.json"), list.to_string()).expect("written");
    dir.succeeds("kubectl create -f things.json");
    define(&["v2", "v1"]);
    let before = versions();

    assert_eq!(migrate(dir, "first", "example.com", "things"), "Running=False Migration completed;Succeeded=True ;");
    let after = versions();
    assert_eq!(before.split(' ').zip(after.split(' ')).filter(|(before, after)| before != after).count(), 60);
    assert_eq!(get(dir, CRD, "{.status.storedVersions}"), r#"["v2"]"#);
    assert!(get(dir, CRD, "{.status.conditions[*].reason}").contains("MigrationSucceeded"));

    define(&["v2"]);
    assert!(migrate(dir, "second", "example.com", "things").contains("Succeeded=True"));
    assert_eq!(versions(), after, "objects that are up to date are not written");
}

fn built_in_resources_are_migrated(dir: &TestDir) {
    // Admission must not take these writes for an escalation, or for an attestation.
    for (group, resource, expected) in [
        ("rbac.authorization.k8s.io", "clusterroles", "Succeeded=True"),
        ("certificates.k8s.io", "clustertrustbundles", "Succeeded=True"),
        ("", "componentstatuses", "Failed=True resource \"componentstatuses\" does not support"),
    ] {
        let conditions = migrate(dir, resource, group, resource);
        assert!(conditions.contains(expected), "{resource}: {conditions}");
    }
}
