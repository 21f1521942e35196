//! The objects of the tests, and ways to observe them.

use std::path::Path;

use anyhow::Result;
use coracle_json::{Value, json};

use crate::storage::cluster::{Cluster, IMAGE};

pub const DRIVER: &str = "csi.test";
/// Marks every VolumeAttachment as attached, except that the node has no room for the PV `full`.
pub const ATTACHER: &str = r#"export KUBECONFIG=$HOME/one.kubeconfig
    fields='{.metadata.name} {.spec.source.persistentVolumeName} {.status.attached}{"\n"}'
    while sleep 0.5; do
        [ -e "$KUBECONFIG" ] || continue
        kubectl get volumeattachments --watch -o jsonpath="$fields" | while read -r name volume attached; do
            status='{"attached": true, "attachmentMetadata": {"lun": "7"}}'
            [ "$volume" != full ] || status='{"attachError": {"message": "no room", "errorCode": 8}}'
            [ "$attached" = true ] ||
                kubectl patch volumeattachment "$name" --subresource status --type merge -p "{\"status\": $status}"
        done
    done"#;

fn object(api_version: &str, kind: &str, name: &str, spec: Value) -> Value {
    json!({"apiVersion": api_version, "kind": kind, "metadata": {"name": name}, "spec": spec})
}

/// Returns the driver's objects. It runs on the nodes that lack the label `no-driver`.
pub fn driver(data: &Path) -> Result<Vec<Value>> {
    let program = std::env::current_exe()?;
    let both = "Bidirectional";
    let none = "None";
    let paths = [
        ("/driver", program.as_path(), "File", none),
        ("/data", data, "Directory", none),
        ("/host/dev", Path::new("/dev"), "Directory", none),
        ("/csi", Path::new("/var/lib/kubelet/plugins/test"), "DirectoryOrCreate", none),
        ("/registration", Path::new("/var/lib/kubelet/plugins_registry"), "Directory", none),
        ("/var/lib/kubelet/pods", Path::new("/var/lib/kubelet/pods"), "Directory", both),
        ("/var/lib/kubelet/plugins", Path::new("/var/lib/kubelet/plugins"), "Directory", both),
    ];
    let each = paths.iter().enumerate().map(|(index, (inside, path, kind, propagation))| {
        let name = format!("v{index}");
        let mount = json!({"name": name, "mountPath": inside, "mountPropagation": propagation});
        (mount, json!({"name": name, "hostPath": {"path": path, "type": kind}}))
    });
    let (mounts, volumes): (Vec<Value>, Vec<Value>) = each.unzip();
    let container = json!({
        "name": "driver",
        "image": IMAGE,
        "command": ["/driver", "--exact", "storage::subprocess_driver", "--ignored", "--nocapture"],
        "env": [{"name": "CSI_NODE", "valueFrom": {"fieldRef": {"fieldPath": "spec.nodeName"}}}],
        "securityContext": {"privileged": true},
        "volumeMounts": mounts,
    });
    let terms =
        json!({"nodeSelectorTerms": [{"matchExpressions": [{"key": "no-driver", "operator": "DoesNotExist"}]}]});
    let affinity = json!({"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": terms}});
    let labels = json!({"app": "driver"});
    let pod = json!({"metadata": {"labels": labels}, "spec": {"containers": [container], "volumes": volumes, "affinity": affinity}});
    let spec = json!({
        "podInfoOnMount": true,
        "fsGroupPolicy": "File",
        "tokenRequests": [{"audience": "vault"}],
        "volumeLifecycleModes": ["Persistent", "Ephemeral"],
    });
    Ok(vec![
        json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "key"}, "stringData": {"key": "sesame"}}),
        json!({"apiVersion": "storage.k8s.io/v1", "kind": "StorageClass", "metadata": {"name": "csi"},
            "provisioner": DRIVER, "allowVolumeExpansion": true}),
        object("storage.k8s.io/v1", "CSIDriver", DRIVER, spec),
        object("apps/v1", "DaemonSet", "driver", json!({"selector": {"matchLabels": labels}, "template": pod})),
    ])
}

/// Returns a PV and its PVC, with `name` as their name and handle. With a device it is a raw block volume.
pub fn volume(name: &str, device: Option<&str>) -> Vec<Value> {
    let mode = if device.is_some() { "Block" } else { "Filesystem" };
    let mut claim = json!({"storageClassName": "csi", "accessModes": ["ReadWriteOnce"], "volumeMode": mode});
    let mut volume = claim.clone();
    volume["capacity"] = json!({"storage": "1Gi"});
    volume["csi"] = json!({
        "driver": DRIVER,
        "volumeHandle": name,
        "volumeAttributes": {"device": format!("/host{}", device.unwrap_or_default())},
        "nodeStageSecretRef": {"namespace": "default", "name": "key"},
    });
    claim["volumeName"] = json!(name);
    claim["resources"] = json!({"requests": {"storage": "1Gi"}});
    vec![object("v1", "PersistentVolume", name, volume), object("v1", "PersistentVolumeClaim", name, claim)]
}

/// Returns the PV and PVC `device` for a `local` raw block volume on the second node.
pub fn local_device(path: &str) -> Vec<Value> {
    let mut objects = volume("device", Some(path));
    let node = json!({"key": "kubernetes.io/hostname", "operator": "In", "values": ["node-2"]});
    let spec = &mut objects[0]["spec"];
    spec["csi"] = Value::Null;
    spec["local"] = json!({"path": path});
    spec["nodeAffinity"] = json!({"required": {"nodeSelectorTerms": [{"matchExpressions": [node]}]}});
    objects
}

/// Returns a pod that has the PVC at `/data`, and its directory `sub` at `/sub`.
pub fn pod(name: &str, node: &str, claim: &str) -> Value {
    let mounts = json!([{"name": "v", "mountPath": "/data"}, {"name": "v", "mountPath": "/sub", "subPath": "sub"}]);
    let spec = json!({
        "nodeSelector": {"kubernetes.io/hostname": node},
        "securityContext": {"runAsUser": 1000, "fsGroup": 4321},
        "containers": [{"name": "main", "image": IMAGE, "volumeMounts": mounts,
            "command": ["sh", "-c", "trap exit TERM; sleep 100000 & wait"]}],
        "volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": claim}}],
    });
    object("v1", "Pod", name, spec)
}

pub fn wait_running(cluster: &Cluster<'_>, pod: &str) -> Result<()> {
    cluster.prints(&format!("kubectl get pod {pod} -o jsonpath='{{.status.phase}}'"), "Running")
}

/// Waits for an event, in any namespace, whose message matches the extended regular expression.
pub fn wait_event(cluster: &Cluster<'_>, pattern: &str) -> Result<()> {
    let messages = r#"kubectl get events -A -o jsonpath='{range .items[*]}{.message}{"\n"}{end}'"#;
    cluster.prints(&format!("{messages} | grep -E '{pattern}' >/dev/null"), "")
}

/// Waits until the driver has got exactly these calls for a volume, other than repetitions if `squeeze` is set.
pub fn wait_calls(cluster: &Cluster<'_>, volume: &str, squeeze: bool, expected: &str) -> Result<()> {
    let filter = if squeeze { "uniq" } else { "cat" };
    cluster.prints(&format!("awk '$3 == \"{volume}\" {{ print $2 }}' csi/calls | {filter} | xargs"), expected)
}
