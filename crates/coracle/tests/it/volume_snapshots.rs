//! Restores a namespace that has CSI snapshots. The test writes the objects that the snapshot controller would.

use coracle_testkit::wait_for;

use crate::backup::{TIMEOUT, apply};
use crate::no_node::TestDir;

const GROUP: &str = "snapshot.storage.k8s.io";

#[test]
fn a_restore_imports_retained_snapshots_and_takes_no_new_ones() {
    let dir = TestDir::new();
    let _running = dir.start(&dir.path("data"));
    define(&dir, "VolumeSnapshot", "volumesnapshots", "Namespaced");
    define(&dir, "VolumeSnapshotContent", "volumesnapshotcontents", "Cluster");
    define(&dir, "VolumeSnapshotClass", "volumesnapshotclasses", "Cluster");
    apply(
        &dir,
        &format!("apiVersion: {GROUP}/v1\nkind: VolumeSnapshotClass\nmetadata: {{name: daily}}\ndriver: disks"),
    );
    for (name, policy) in [("kept", "Retain"), ("gone", "Delete")] {
        take_snapshot(&dir, name, policy);
        provision_from(&dir, name);
    }
    dir.succeeds("backup --data-dir data --file all");
    dir.succeeds("kubectl delete volumesnapshots,volumesnapshotclasses,pvc,pv --all");
    dir.succeeds("kubectl delete volumesnapshotcontent gone");

    let (is_whole, output) = dir.coracle("restore all --data-dir data --namespace default");

    assert!(!is_whole, "{output}");
    for line in [
        "VolumeSnapshot gone is left out",
        "Created VolumeSnapshotClass daily",
        "PVC gone: its data is not in the backup, so it gets an empty volume",
        "PVC kept: its data is not in the backup, so it gets a new volume from VolumeSnapshot kept",
    ] {
        assert!(output.contains(line), "{line}: {output}");
    }
    assert_eq!(get(&dir, "volumesnapshots", ".items[*].metadata.name"), "kept");
    assert_eq!(get(&dir, "pvc", ".items[*].spec.dataSource.name"), "kept");
    let content = assert_imported(&dir);

    // The controller binds the import, and then the snapshot is lost again.
    dir.succeeds(&format!(
        r#"kubectl patch {content} --type merge -p {{"spec":{{"volumeSnapshotRef":{{"uid":"1"}}}}}}"#
    ));
    dir.succeeds("kubectl delete volumesnapshot kept");
    dir.coracle("restore all --data-dir data --namespace default");
    assert_eq!(assert_imported(&dir), content);
}

/// Returns the VolumeSnapshotContent of `kept`.
fn assert_imported(dir: &TestDir) -> String {
    let name = get(dir, "volumesnapshot/kept", ".spec.source.volumeSnapshotContentName");
    assert_eq!(get(dir, "volumesnapshot/kept", ".spec.source.*"), name);
    assert_eq!(get(dir, "volumesnapshot/kept", ".status"), "");

    let content = format!("volumesnapshotcontent/{name}");
    assert_eq!(get(dir, &content, ".spec.source"), r#"{"snapshotHandle":"handle-kept"}"#);
    assert_eq!(get(dir, &content, ".spec.volumeSnapshotRef"), r#"{"name":"kept","namespace":"default"}"#);
    content
}

fn get(dir: &TestDir, object: &str, path: &str) -> String {
    dir.succeeds(&format!("kubectl get {object} -o jsonpath={{{path}}}"))
}

fn define(dir: &TestDir, kind: &str, plural: &str, scope: &str) {
    let manifest = format!(
        "apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {{name: {plural}.{GROUP}, annotations: {{api-approved.kubernetes.io: unapproved}}}}
spec:
  group: {GROUP}
  scope: {scope}
  names: {{kind: {kind}, plural: {plural}}}
  versions:
  - name: v1
    served: true
    storage: true
    schema: {{openAPIV3Schema: {{type: object, x-kubernetes-preserve-unknown-fields: true}}}}"
    );
    apply(dir, &manifest);
}

fn take_snapshot(dir: &TestDir, name: &str, policy: &str) {
    let snapshot = format!(
        "apiVersion: {GROUP}/v1
kind: VolumeSnapshot
metadata: {{name: {name}}}
spec: {{volumeSnapshotClassName: daily, source: {{persistentVolumeClaimName: data}}}}
status: {{readyToUse: true, boundVolumeSnapshotContentName: {name}}}"
    );
    apply(dir, &snapshot);

    let uid = get(dir, &format!("volumesnapshot/{name}"), ".metadata.uid");
    let content = format!(
        "apiVersion: {GROUP}/v1
kind: VolumeSnapshotContent
metadata: {{name: {name}}}
spec:
  driver: disks
  deletionPolicy: {policy}
  source: {{volumeHandle: data}}
  volumeSnapshotRef: {{name: {name}, namespace: default, uid: {uid}}}
status: {{readyToUse: true, snapshotHandle: handle-{name}}}"
    );
    apply(dir, &content);
}

/// Creates a bound PVC with the name of the snapshot that it was filled from.
fn provision_from(dir: &TestDir, name: &str) {
    let manifest = format!(
        "apiVersion: v1
kind: PersistentVolume
metadata: {{name: {name}}}
spec:
  accessModes: [ReadWriteOnce]
  capacity: {{storage: 1Gi}}
  persistentVolumeReclaimPolicy: Delete
  csi: {{driver: disks, volumeHandle: {name}}}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {{name: {name}}}
spec:
  accessModes: [ReadWriteOnce]
  resources: {{requests: {{storage: 1Gi}}}}
  storageClassName: ''
  volumeName: {name}
  dataSource: {{apiGroup: {GROUP}, kind: VolumeSnapshot, name: {name}}}"
    );
    apply(dir, &manifest);
    wait_for("the binding", TIMEOUT, || (get(dir, &format!("pvc/{name}"), ".status.phase") == "Bound").then_some(()));
}
