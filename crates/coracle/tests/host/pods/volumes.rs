//! Nested mounts, emptyDir modes, unsupported volume types, and local PersistentVolumes on block devices.

use std::os::unix::fs::OpenOptionsExt;
use std::process::Command;

use coracle_host::mount;
use coracle_json::{Value, json};
use coracle_testkit::{Cluster, Kubectl, wait_for};

use crate::pods::{TIMEOUT, container, create_pod, kubelet_get, wait_ready};

/// Source: upstream's e2e test "nonexistent volume subPath should have the correct mode and owner using FSGroup".
pub fn sub_path_inherits_the_mode(kubectl: &Kubectl) {
    let mounts = json!({"volumeMounts": [{"name": "memory", "mountPath": "/data", "subPath": "a/b"}]});
    let spec = json!({
        "restartPolicy": "Never",
        "securityContext": {"fsGroup": 123},
        "containers": [container("main", "stat -c '%a %u %g' /data", &mounts)],
        "volumes": [{"name": "memory", "emptyDir": {"medium": "Memory"}}],
    });
    create_pod(kubectl, "sticky", spec);
    kubectl.wait("pod/sticky", ".status.phase", "Succeeded", TIMEOUT);
    assert_eq!(kubectl.ok(&["logs", "sticky"]), "3777 0 123\n");
}

pub fn secrets_stay_exact_and_in_memory(kubectl: &Kubectl) {
    kubectl.apply("apiVersion: v1\nkind: Secret\nmetadata: {name: db}\ndata: {A: cORzcw==}");
    let fields = json!({
        "envFrom": [{"secretRef": {"name": "db"}}],
        "env": [{"name": "B", "value": "x$(A)"}],
        "volumeMounts": [{"name": "secret", "mountPath": "/secret"}, {"name": "memory", "mountPath": "/memory"}],
    });
    let volumes = json!([{"name": "secret", "secret": {"secretName": "db"}}, {"name": "memory", "emptyDir": {"medium": "Memory"}}]);
    create_pod(
        kubectl,
        "app",
        json!({"containers": [container("main", "exec sleep 3600", &fields)], "volumes": volumes}),
    );
    wait_ready(kubectl, "app");

    let run = |script: &str| kubectl.ok(&["exec", "app", "--", "sh", "-c", script]).trim().to_owned();
    assert_eq!(run(r#"printf %s "$A$B" | xxd -p"#), "70e473737870e47373");
    if coracle_host::info::kernel_version() >= (6, 4) {
        assert_eq!(run("grep -cE ' /(secret|memory) .*noswap' /proc/mounts"), "2");
    }
    let size: u64 = run("echo $(($(stat -f -c '%b * %S' /memory)))").parse().expect("a number");
    assert!(size < coracle_host::info::machine().memory, "{size} bytes are not allocatable");
}

/// The volume is a private mount, as all are on a host without systemd.
pub fn a_sub_path_receives_mounts(kubectl: &Kubectl) {
    let dir = tempfile::tempdir().expect("create a directory");
    mount::tmpfs(dir.path(), 0, 0o755).expect("mount");
    mount::set_propagation(dir.path(), mount::Propagation::Private, false).expect("make it private");
    let inner = dir.path().join("sub/inner");
    std::fs::create_dir_all(&inner).expect("create the mount point");
    let mounts = json!([{"name": "v", "mountPath": "/v", "subPath": "sub", "mountPropagation": "HostToContainer"}]);
    let main = container("main", "exec sleep 3600", &json!({"volumeMounts": mounts}));
    create_pod(
        kubectl,
        "app",
        json!({"containers": [main], "volumes": [{"name": "v", "hostPath": {"path": dir.path()}}]}),
    );
    wait_ready(kubectl, "app");

    mount::tmpfs(&inner, 0, 0o755).expect("mount");
    std::fs::write(inner.join("file"), "").expect("write");
    let seen = kubectl.ok(&["exec", "app", "--", "ls", "/v/inner"]);
    mount::umount_detach(dir.path()).expect("unmount");
    assert_eq!(seen, "file\n");

    wait_for("a count of one process", TIMEOUT, || {
        let summary: Value = coracle_json::from_str(&kubelet_get(kubectl, "stats/summary")).ok()?;
        let pod = summary["pods"].as_array()?.iter().find(|pod| pod["podRef"]["namespace"] == "propagation")?;
        (pod["process_stats"]["process_count"] == json!(1)).then_some(())
    });
}

/// Below each kind of volume: a directory, a file, a file over a key, and a directory in a directory of keys. One of
/// the outer mounts is a subPath.
pub fn mounts_below_read_only_volumes_survive_updates(kubectl: &Kubectl) {
    let set = |kind: &str, name: &str, text: &str| {
        let field = if kind == "Secret" { "stringData" } else { "data" };
        kubectl.apply(
            &json!({"apiVersion": "v1", "kind": kind, "metadata": {"name": name}, (field): {"k": text}}).to_string(),
        );
    };
    let set_outer = |text: &str| ["ConfigMap", "Secret"].map(|kind| set(kind, "outer", text));
    set("ConfigMap", "inner", "i");
    set_outer("1");
    let paths = ["a", "key", "d/a"];
    let items = paths.map(|path| json!({"key": "k", "path": path})).to_vec();
    let fields = paths.map(|path| json!({"path": path, "fieldRef": {"fieldPath": "metadata.labels['k']"}})).to_vec();
    let volumes = json!([
        {"name": "inner", "configMap": {"name": "inner"}},
        {"name": "map", "configMap": {"name": "outer", "items": items}},
        {"name": "secret", "secret": {"secretName": "outer", "items": items}},
        {"name": "projected", "projected": {"sources": [{"configMap": {"name": "outer", "items": items}}]}},
        {"name": "downward", "downwardAPI": {"items": fields}},
    ]);
    let mut mounts = vec![json!({"name": "map", "mountPath": "/sub", "subPath": "d"})];
    for outer in ["map", "secret", "projected", "downward"] {
        for (path, sub_path) in [("more/deep", ""), ("file", "k"), ("key", "k"), ("d/more", "")] {
            mounts.push(json!({"name": "inner", "mountPath": format!("/{outer}/{path}"), "subPath": sub_path}));
        }
        mounts.push(json!({"name": outer, "mountPath": format!("/{outer}/")}));
    }
    mounts.push(json!({"name": "inner", "mountPath": "/sub/file", "subPath": "k"}));
    let main = container("main", "sleep 999", &json!({"volumeMounts": mounts}));
    create_pod(kubectl, "nested", json!({"containers": [main], "volumes": volumes}));
    wait_ready(kubectl, "nested");
    let script = "for v in map secret projected downward; do cd /$v; cat a d/a more/deep/k file key d/more/k; echo; done; cat /sub/*";
    for text in ["1", "2"] {
        set_outer(text);
        let _ = kubectl.ok(&["label", "pod/nested", "--overwrite", &format!("k={text}")]);
        let expected = format!("{text}{text}iiii\n").repeat(4) + "1i";
        wait_for("the files", TIMEOUT, || {
            let found = kubectl.ok(&["exec", "nested", "--", "sh", "-c", script]);
            if found == expected { Ok(()) } else { Err(found) }
        });
    }
}

pub fn unsupported_types_are_named(kubectl: &Kubectl) {
    create_claim(kubectl, "driver", json!({"fc": {"wwids": ["w"]}}));
    let mounts = json!({"volumeMounts": [{"name": "a", "mountPath": "/a"}, {"name": "b", "mountPath": "/b"}]});
    let volumes = json!([
        {"name": "a", "rbd": {"monitors": ["127.0.0.1"], "image": "i"}},
        {"name": "b", "persistentVolumeClaim": {"claimName": "driver"}},
    ]);
    create_pod(kubectl, "stuck", json!({"containers": [container("main", "true", &mounts)], "volumes": volumes}));
    let events = [r#"volume type "rbd" is not supported"#, r#"volume type "fc" is not supported"#];
    kubectl.wait_described("pod/stuck", &events, TIMEOUT);
}

/// Creates a PV with the source in `spec` and a PVC bound to it, both called `name`.
fn create_claim(kubectl: &Kubectl, name: &str, mut spec: Value) {
    let linux = json!({"key": "kubernetes.io/os", "operator": "In", "values": ["linux"]});
    spec["nodeAffinity"] = json!({"required": {"nodeSelectorTerms": [{"matchExpressions": [linux]}]}});
    spec["storageClassName"] = json!(name);
    spec["capacity"] = json!({"storage": "32Mi"});
    spec["accessModes"] = json!(["ReadWriteOnce"]);
    let requests = json!({"requests": {"storage": "32Mi"}});
    let claim = json!({"storageClassName": name, "accessModes": ["ReadWriteOnce"], "resources": requests});
    for (kind, spec) in [("PersistentVolume", spec), ("PersistentVolumeClaim", claim)] {
        kubectl.apply(&json!({"apiVersion": "v1", "kind": kind, "metadata": {"name": name}, "spec": spec}).to_string());
    }
}

/// A blank loop device.
struct LoopDevice {
    path: String,
    _image: tempfile::NamedTempFile,
}

impl LoopDevice {
    fn new() -> Self {
        let image = tempfile::NamedTempFile::new().expect("create the image");
        image.as_file().set_len(32 << 20).expect("size the image");
        let output =
            Command::new("losetup").args(["--find", "--show"]).arg(image.path()).output().expect("run losetup");
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        Self { path: String::from_utf8_lossy(&output.stdout).trim().to_owned(), _image: image }
    }

    /// An exclusive open fails while the device is mounted in any namespace.
    fn wait_released(&self) {
        let exclusive = coracle_host::fs::OFlags::EXCL.bits().cast_signed();
        wait_for("the device to be unmounted", TIMEOUT, || {
            std::fs::OpenOptions::new().read(true).custom_flags(exclusive).open(&self.path).ok()
        });
    }
}

impl Drop for LoopDevice {
    fn drop(&mut self) {
        let _ = Command::new("losetup").args(["--detach", &self.path]).status();
    }
}

/// Restarts and then resets the cluster, so it must run last.
pub fn block_device_from_format_to_reset(cluster: &mut Cluster) {
    let kubectl = &cluster.kubectl("default");
    let device = LoopDevice::new();
    create_claim(kubectl, "disk", json!({"local": {"path": device.path}, "mountOptions": ["noexec", "commit=7"]}));
    let start = |name: &str, read_only: bool| {
        let mounts = json!({"volumeMounts": [{"name": "data", "mountPath": "/data"}]});
        let spec = json!({
            "securityContext": {"runAsUser": 1000, "fsGroup": 4321},
            "containers": [container("main", "exec sleep 10000", &mounts)],
            "volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": "disk", "readOnly": read_only}}],
        });
        create_pod(kubectl, name, spec);
        wait_ready(kubectl, name);
    };
    let run = |pod: &str, script: &str| kubectl.ok(&["exec", pod, "--", "sh", "-c", script]);
    start("writer", false);
    let mount = run("writer", "echo kept > /data/file && grep ' /data ' /proc/mounts");
    assert!([" ext4 rw,", "noexec", "commit=7"].iter().all(|part| mount.contains(part)), "{mount}");
    start("reader", true);
    assert_eq!(run("reader", "stat -c %g /data/file; touch /data/other 2>/dev/null || echo denied"), "4321\ndenied\n");
    let metrics = kubelet_get(kubectl, "metrics");
    let size = crate::pods::metrics::sample(&metrics, "kubelet_volume_stats_capacity_bytes", &[r#"claim="disk""#]);
    assert!(size.is_some_and(|size| (16e6..34e6).contains(&size)), "{size:?}");

    cluster.kill().expect("kill Coracle");
    cluster.up().expect("restart Coracle");
    let _ = kubectl.ok(&["delete", "pod", "writer"]);
    assert_eq!(run("reader", "cat /data/file"), "kept\n");
    let _ = kubectl.ok(&["delete", "pod", "reader"]);
    device.wait_released();

    start("later", false);
    assert_eq!(run("later", "cat /data/file"), "kept\n");
    cluster.interrupt().expect("stop Coracle");
    let reset = cluster.coracle(&["reset", "--yes"]).expect("run reset");
    assert!(reset.status.success(), "{}", String::from_utf8_lossy(&reset.stderr));
    device.wait_released();
    let file = Command::new("debugfs").args(["-R", "cat /file", &device.path]).output().expect("run debugfs");
    assert_eq!(String::from_utf8_lossy(&file.stdout), "kept\n");
}
