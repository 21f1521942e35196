//! Volumes when a driver, the kubelet or a node fails. The data must survive all of it.

use anyhow::Result;

use crate::storage::FLAGS;
use crate::storage::cluster::Cluster;
use crate::storage::objects::{pod, volume, wait_calls, wait_event, wait_running};

const DRIVER_OF_FIRST: &str = "kubectl get csinode first -o jsonpath='{.spec.drivers[*].name}'";

pub fn driver_misbehaves(cluster: &Cluster<'_>) -> Result<()> {
    cluster.sh(
        "cd csi/faults; echo fail >Stage-bad; echo lie >Publish-bad; echo lie >Unpublish-bad; echo crash >Unstage-bad",
    )?;
    cluster.apply(&[volume("bad", None), vec![pod("bad", "first", "bad")]].concat())?;
    wait_event(cluster, "MountDevice failed .* csi.test: NodeStageVolume: .* told to fail")?;
    cluster.sh("rm csi/faults/Stage-bad")?;
    wait_event(cluster, "CSI driver csi.test published no volume")?;
    cluster.sh("rm csi/faults/Publish-bad")?;
    wait_running(cluster, "bad")?;
    cluster.sh("kubectl exec bad -- sh -c 'echo kept >/sub/file'; kubectl delete pod bad")?;
    wait_event(cluster, "CSI driver csi.test reported success but left .* mounted")?;
    wait_event(cluster, "UnmountDevice failed .* CSI driver csi.test: NodeUnstageVolume")?;
    // The restarted driver registers again.
    cluster.prints("kubectl get volumeattachments -o name; cat csi/volumes/bad/sub/file", "kept")?;
    wait_calls(cluster, "bad", true, "Stage Publish Unpublish Unstage")?;
    cluster.has_nodes("first=True node-2=True")
}

pub fn kubelet_and_driver_disappear(cluster: &mut Cluster<'_>) -> Result<()> {
    cluster.sh("echo hang >csi/faults/Publish-held")?;
    for name in ["held", "lost", "adopted"] {
        cluster.apply(&[volume(name, None), vec![pod(name, "first", name)]].concat())?;
    }
    wait_calls(cluster, "held", true, "Stage Publish")?;
    wait_running(cluster, "lost")?;
    wait_running(cluster, "adopted")?;
    cluster.stop("KILL")?;
    cluster.sh("rm csi/faults/Publish-held; echo hang >csi/faults/Publish-lost")?;
    cluster.sh("umount /var/lib/kubelet/pods/*/volumes/*csi/lost/mount")?;
    cluster.up(FLAGS)?;
    // The driver can repair a mount whose server has died.
    wait_calls(cluster, "adopted", true, "Stage Publish Stage Publish")?;
    containers_wait_for_unmounted_volumes(cluster)?;
    wait_running(cluster, "held")?;
    cluster.sh("kubectl exec held -- sh -c 'echo kept >/data/file'; kubectl label node first no-driver=yes")?;
    cluster.prints(DRIVER_OF_FIRST, "")?;

    cluster.sh("kubectl delete pod held --wait=false")?;
    wait_event(cluster, "TearDown failed .* driver name csi.test not found")?;
    cluster.sh("kubectl delete pod held --force --grace-period=0")?;
    cluster.stop("KILL")?;
    cluster.up(FLAGS)?;
    cluster.sh("touch csi/faults/Info; kubectl label node first no-driver-")?;
    wait_event(cluster, "failed to register plugin .csi.test. .* driverNodeID must not be empty")?;
    cluster.prints("cat /var/lib/kubelet/pods/*/volumes/*csi/held/mount/file", "kept")?;
    cluster
        .prints("kubectl get volumeattachments -o jsonpath='{.items[*].spec.source.persistentVolumeName}'", "held")?;

    cluster.sh("rm csi/faults/Info")?;
    wait_calls(cluster, "held", true, "Stage Publish Stage Publish Unpublish Unstage")?;
    cluster.prints("cat csi/volumes/held/file", "kept")?;
    cluster.has_nodes("first=True node-2=True")
}

/// The volume `lost` was unmounted while the kubelet was down, and its driver hangs.
fn containers_wait_for_unmounted_volumes(cluster: &Cluster<'_>) -> Result<()> {
    cluster.sh("echo lie >csi/faults/Publish-adopted; umount /var/lib/kubelet/pods/*/volumes/*csi/adopted/mount")?;
    for name in ["lost", "adopted"] {
        cluster.sh(&format!("echo kept >csi/volumes/{name}/file; kubectl exec {name} -- kill 1 || true"))?;
    }
    let messages =
        "kubectl get pods lost adopted -o jsonpath='{..waiting.message}' | grep -o 'publish it again' | wc -l";
    cluster.prints(messages, "2")?;
    wait_event(cluster, "published no volume at .*/adopted/mount")?;

    cluster.sh("rm csi/faults/Publish-lost csi/faults/Publish-adopted")?;
    cluster.prints("for pod in lost adopted; do kubectl exec $pod -- cat /data/file; done", "kept\nkept")?;
    cluster.sh("kubectl delete pods lost adopted")?;
    cluster.prints("kubectl get volumeattachments -o jsonpath='{.items[*].spec.source.persistentVolumeName}'", "held")
}

pub fn node_dies(cluster: &Cluster<'_>) -> Result<()> {
    cluster.apply(&[pod("old", "node-2", "shared")])?;
    wait_running(cluster, "old")?;
    cluster.sh("coracle node stop --now node-2; kubectl delete pod old --force --grace-period=0")?;
    cluster.apply(&[pod("new", "first", "shared")])?;
    wait_event(cluster, "Multi-Attach error for volume .shared.")?;
    cluster.prints("kubectl get volumeattachments -o jsonpath='{.items[*].spec.nodeName}'", "node-2")?;
    cluster.sh("kubectl taint node node-2 node.kubernetes.io/out-of-service=nodeshutdown:NoExecute")?;
    wait_running(cluster, "new")?;
    cluster.prints("kubectl exec new -- cat /data/file", "kept")
}

/// Creates pods and deletes them at once, each at whatever step it has reached. Some rounds also kill the kubelet.
pub fn churn(cluster: &mut Cluster<'_>, rounds: usize, pods: usize) -> Result<()> {
    let names = ["v0", "v1", "v2", "v3"];
    cluster.apply(&names.map(|name| volume(name, None)).concat())?;
    cluster.sh("for i in 0 1 2 3; do mkdir -p csi/volumes/v$i; echo kept >csi/volumes/v$i/file; done")?;
    for round in 0..rounds {
        let name = |index: usize| format!("p{round}-{index}");
        let all: Vec<_> = (0..pods).map(|index| pod(&name(index), "first", names[index % names.len()])).collect();
        cluster.apply(&all)?;
        wait_running(cluster, &name(round % pods))?;
        let force = if round % 2 == 0 { "--force --grace-period=0" } else { "--grace-period=1" };
        cluster.sh(&format!("kubectl delete pods -l '!app' --wait=false {force}"))?;
        if round % 10 == 5 {
            cluster.stop("KILL")?;
            cluster.up(FLAGS)?;
        }
        cluster.prints("kubectl get pods -l '!app' -o name", "")?;
    }
    cluster.prints("cat csi/volumes/v?/file | xargs", "kept kept kept kept")
}
