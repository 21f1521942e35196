//! Volumes when nothing goes wrong.

use anyhow::{Result, ensure};
use coracle_json::json;

use crate::storage::cluster::Cluster;
use crate::storage::objects::{DRIVER, local_device, pod, volume, wait_calls, wait_event, wait_running};

pub fn driver_is_registered(cluster: &Cluster<'_>) -> Result<()> {
    let drivers =
        "kubectl get csinodes -o jsonpath='{range .items[*].spec.drivers[*]}{.nodeID}:{.allocatable.count} {end}'";
    cluster.prints(drivers, "id-first:30 id-node-2:30")?;
    cluster.prints(&format!("kubectl get nodes -l {DRIVER}/node=node-2 -o name"), "node/node-2")
}

pub fn pods_share_a_volume(cluster: &Cluster<'_>) -> Result<()> {
    cluster
        .apply(&[volume("shared", None), vec![pod("a", "first", "shared"), pod("b", "first", "shared")]].concat())?;
    wait_running(cluster, "a")?;
    wait_running(cluster, "b")?;
    cluster.sh("kubectl exec a -- sh -c 'echo kept >/data/file'")?;
    cluster.prints("kubectl exec b -- stat -c %g /data/file; cat csi/volumes/shared/file", "4321\nkept")?;
    wait_calls(cluster, "shared", false, "Stage Publish Publish")?;
    let calls = cluster.sh("cat csi/calls")?;
    let staging = format!("\"/var/lib/kubelet/plugins/kubernetes.io/csi/{DRIVER}/");
    for part in [r#""lun": "7""#, r#""key": "sesame""#, r#"pod.name": "b""#, r#"{\"vault\":{"#, &staging] {
        ensure!(calls.contains(part), "no {part} in {calls}");
    }
    let in_use = "kubectl get node first -o jsonpath='{.status.volumesInUse[*]}'";
    cluster.prints(in_use, &format!("kubernetes.io/csi/{DRIVER}^shared"))?;
    let metrics = "kubectl get --raw /api/v1/nodes/first/proxy/metrics";
    cluster
        .prints(&format!("{metrics} | awk '/^kubelet_volume_stats_capacity_bytes.*shared/ {{ print $2 }}'"), "1234")?;

    cluster.sh("kubectl delete pod a")?;
    // The resizer's part. A change to the pod saves waiting for the kubelet's next look at the PVC.
    cluster.sh(r#"kubectl patch pvc shared -p '{"spec": {"resources": {"requests": {"storage": "2Gi"}}}}'
        kubectl patch pvc shared --subresource status -p '{"status": {"allocatedResources": {"storage": "2Gi"},
            "allocatedResourceStatuses": {"storage": "NodeResizePending"}}}'
        kubectl annotate pod b resized=yes"#)?;
    wait_event(cluster, "waiting for an external controller to expand this PVC")?;
    let status = "kubectl get pvc shared -o jsonpath='{.status.capacity.storage}{.status.allocatedResourceStatuses}'";
    cluster.prints(status, "2Gi")?;
    cluster.sh("grep -q 'Expand shared .*required_bytes: 2147483648' csi/calls; kubectl delete pod b")?;
    wait_calls(cluster, "shared", false, "Stage Publish Publish Unpublish Expand Unpublish Unstage")?;
    cluster.prints("cat csi/volumes/shared/file", "kept")
}

/// They are on the second node, whose root is not at `/var/lib/kubelet`.
pub fn inline_and_block_volumes(cluster: &Cluster<'_>) -> Result<()> {
    let device = cluster.sh("truncate -s 8M disk; losetup --find --show disk")?;
    let mut pod = pod("raw", "node-2", "block");
    let spec = &mut pod["spec"];
    spec["securityContext"] = json!({});
    spec["containers"][0]["volumeMounts"] = json!([{"name": "inline", "mountPath": "/inline"}]);
    spec["containers"][0]["volumeDevices"] =
        json!([{"name": "v", "devicePath": "/dev/raw"}, {"name": "local", "devicePath": "/dev/local"}]);
    let local = json!({"name": "local", "persistentVolumeClaim": {"claimName": "device"}});
    spec["volumes"] = json!([spec["volumes"][0], local, {"name": "inline", "csi": {"driver": DRIVER}}]);
    let using = || {
        cluster.apply(&[volume("block", Some(&device)), local_device(&device), vec![pod]].concat())?;
        wait_running(cluster, "raw")?;
        cluster.sh("kubectl exec raw -- sh -c 'echo one >/inline/file; echo two | dd of=/dev/raw conv=fsync'")?;
        cluster.prints(
            "cat csi/volumes/csi-*/file; head -c 4 disk; kubectl exec raw -- head -c 3 /dev/local",
            "one\ntwo\ntwo",
        )?;
        let links = "one/local-nodes/node-2/node/kubelet/pods/*/volumeDevices";
        cluster.prints(&format!("readlink {links}/*~local-volume/device; test -L {links}/*~csi/block"), &device)?;
        cluster.sh("kubectl delete pod raw; grep -q 'node-2 Publish csi-.*ephemeral\": \"true\"' csi/calls")?;
        wait_calls(cluster, "block", false, "Stage Publish Unpublish Unstage")
    };
    let result = using();
    cluster.sh(&format!("losetup --detach {device}"))?;
    result
}

/// Changes the CSIDriver for all later pods.
pub fn republish_and_limit(cluster: &Cluster<'_>) -> Result<()> {
    let spec = json!({"spec": {"requiresRepublish": true, "nodeAllocatableUpdatePeriodSeconds": 10}});
    cluster.sh(&format!("kubectl patch csidriver {DRIVER} -p '{spec}'"))?;
    cluster
        .apply(&["again", "full"].map(|name| [volume(name, None), vec![pod(name, "first", name)]].concat()).concat())?;
    wait_running(cluster, "again")?;
    cluster.sh("kubectl exec again -- sh -c 'umask 77; touch /data/later'")?;
    cluster.prints("kubectl exec again -- stat -c %a /data/later", "660")?;
    cluster.prints("grep -m 3 -c ' Publish again ' csi/calls", "3")?;
    wait_event(cluster, "Attach failed for volume .full. : no room .CSI driver csi.test")?;
    let status = "kubectl get pod full -o jsonpath='{.status.phase} {.status.reason}'";
    cluster.prints(status, "Failed VolumeAttachmentLimitExceeded")?;
    cluster.sh("kubectl delete pod again full").map(drop)
}

pub fn local_path_grows(cluster: &Cluster<'_>) -> Result<()> {
    let claim = |size: &str| {
        let spec = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": size}}});
        json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": "local"}, "spec": spec})
    };
    cluster.apply(&[claim("1Gi"), pod("local", "node-2", "local")])?;
    wait_running(cluster, "local")?;
    cluster.sh("kubectl exec local -- touch /data/file; ls one/local-nodes/node-2/volumes/*/file")?;

    // A container restarts with its files when their path is gone, as it is once their disk is unmounted.
    cluster.sh("mv one/local-nodes/node-2/volumes/pvc-* .; kubectl exec local -- kill 1 || true")?;
    cluster.prints("kubectl get pod local -o jsonpath='{..restartCount}'", "1")?;
    cluster.prints("kubectl exec local -- ls /data/file; ls one/local-nodes/node-2/volumes", "/data/file")?;
    cluster.sh("mv pvc-* one/local-nodes/node-2/volumes; kubectl delete pod local")?;
    cluster.apply(&[claim("3Gi")])?;
    cluster.prints("kubectl get pvc local -o jsonpath='{.status.capacity.storage}'", "3Gi")?;
    cluster.sh("kubectl delete pvc local")?;
    cluster.prints("ls one/local-nodes/node-2/volumes", "")?;

    // The provisioner chooses the node of this one.
    let class = json!({"apiVersion": "storage.k8s.io/v1", "kind": "StorageClass", "metadata": {"name": "now"},
        "provisioner": "coracle.local/local-path", "parameters": {"nodePath": "/data"}});
    let mut immediate = claim("1Gi");
    immediate["spec"]["storageClassName"] = json!("now");
    cluster.apply(&[class, immediate])?;
    cluster.prints("kubectl get pvc local -o jsonpath='{.status.phase}'", "Bound")?;
    wait_event(cluster, "takes only the parameter disk: .nodePath. has no effect")?;
    cluster.prints("find one -path '*/volumes/pvc-*' | wc -l", "1")
}

/// Uses the StorageClass of [`local_path_grows`].
pub fn local_path_reports_a_denied_volume(cluster: &Cluster<'_>) -> Result<()> {
    const API_VERSION: &str = "admissionregistration.k8s.io/v1";
    let rule = json!({"apiGroups": [""], "apiVersions": ["v1"], "resources": ["persistentvolumes"],
        "operations": ["CREATE"]});
    let policy = json!({"apiVersion": API_VERSION, "kind": "ValidatingAdmissionPolicy", "metadata": {"name": "no-pv"},
        "spec": {"matchConstraints": {"resourceRules": [rule]},
            "validations": [{"expression": "false", "message": "no new volumes"}]}});
    let binding = json!({"apiVersion": API_VERSION, "kind": "ValidatingAdmissionPolicyBinding",
        "metadata": {"name": "no-pv"}, "spec": {"policyName": "no-pv", "validationActions": ["Deny"]}});
    cluster.apply(&[policy, binding])?;
    let probe = json!({"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": "probe"},
        "spec": {"accessModes": ["ReadWriteOnce"], "capacity": {"storage": "1Gi"}, "hostPath": {"path": "/probe"}}});
    let create = format!("echo '{probe}' | kubectl create --dry-run=server -f - 2>&1");
    cluster.prints(&format!("({create} || true) | grep -c 'no new volumes'"), "1")?;
    let claim = json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": "denied"}, "spec": {
        "storageClassName": "now", "accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}});
    cluster.apply(&[claim])?;
    wait_event(cluster, "failed to provision volume with StorageClass .now.: .*no new volumes")?;
    cluster.sh("kubectl delete validatingadmissionpolicybinding/no-pv validatingadmissionpolicy/no-pv")?;
    cluster.prints("kubectl get pvc denied -o jsonpath='{.status.phase}'", "Bound")?;
    cluster.sh("kubectl delete pvc denied").map(drop)
}
