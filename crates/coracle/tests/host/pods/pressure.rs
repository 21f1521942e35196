//! A node on a small disk, with pods that use up its bytes, its inodes and its memory.

use std::path::Path;

use coracle_json::json;
use coracle_testkit::{
    Cluster, Kubectl, Options, busybox_files, coracle_binary, enter_private_host, isolated_command, wait_for,
    write_layout,
};

use crate::pods::{IMAGE, TIMEOUT, container, create_pod, wait_ready};

/// What each pod does once the test lets it. All but the last keep writing, so they take any space that is freed.
const FILLERS: [(&str, &str); 6] = [
    ("layer", "while :; do cat /dev/zero >>/f; sleep 0.1; done"),
    ("volume", "while :; do cat /dev/zero >>/scratch/f; sleep 0.1; done"),
    ("deleted", "exec 3>/f; rm /f; while :; do cat /dev/zero >&3; sleep 0.1; done"),
    ("inodes", "cd /scratch; while :; do seq 5000 | xargs touch; sleep 1; done"),
    ("logs", "head -c 150000000 /dev/zero; sleep 999"),
    ("message", "cat /dev/zero >/dev/termination-log; sleep 999"),
];

/// A loop-mounted file system at the data directory, which also holds `/var/log`.
struct SmallDisk<'a>(&'a Path);

impl SmallDisk<'_> {
    fn sh(&self, script: &str) -> String {
        let output = isolated_command("sh").args(["-ec", script]).env("D", self.0).output().expect("run sh");
        assert!(output.status.success(), "{script}: {output:?}");
        String::from_utf8_lossy(&output.stdout).trim().to_owned()
    }

    fn is_mostly_free(&self) -> bool {
        self.sh("stat -f -c '%a %b %d %c' $D | awk '{print ($1 > $2 / 2 && $3 > $4 / 2)}'") == "1"
    }
}

#[test]
fn a_pod_that_exhausts_the_node_gets_only_itself_evicted() {
    enter_private_host();
    let installed = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).expect("a directory");
    let binary = installed.path().join("coracle");
    std::fs::copy(coracle_binary(), &binary).expect("copy the binary");
    let options = Options { binary: binary.clone(), ..Options::default() };
    let mut cluster = Cluster::new(options).expect("a cluster");
    let data = cluster.data_dir();
    let kubectl = cluster.kubectl("default");
    // The mount ends with the private host. It covers the whole directory, so that `reset` can remove the data.
    let scratch = cluster.scratch().to_owned();
    let disk = SmallDisk(&scratch);
    disk.sh("truncate -s 128M /run/disk; mkfs.ext4 -q -m0 -N 4096 -d $D /run/disk; mount -o loop /run/disk $D");
    disk.sh("mkdir $D/log; mount --bind $D/log /var/log");
    cluster.up().expect("start the cluster");
    let layout = Path::new("/run/busybox");
    write_layout(layout, IMAGE, &busybox_files().expect("read busybox")).expect("write the image");
    cluster.load_image(layout).expect("load the image");
    kubectl.wait("serviceaccount/default", ".metadata.name", "default", TIMEOUT);

    // All start now, because a node under pressure admits no pod.
    let hog = "for i in $(seq 14); do dd if=/dev/zero bs=25M count=1 | sleep 999 & done; wait";
    let pods = FILLERS.into_iter().chain([("good", "sleep 999"), ("hog", hog), ("job", "touch /of-job; false")]);
    pods.clone().for_each(|(name, script)| create_waiting_pod(&kubectl, name, script));
    pods.for_each(|(name, _)| wait_ready(&kubectl, name));
    // As after an upgrade, each pod's sandbox now maps a deleted binary. That must not make idle pods worth evicting.
    std::fs::remove_file(&binary).expect("remove the binary");
    std::os::unix::fs::symlink(coracle_binary(), &binary).expect("replace the binary");
    disk.sh("fallocate -l $(($(stat -f -c '%a * %S' $D) - 4000000)) $D/other");
    wait_for("a check of the full disk", TIMEOUT, || {
        assert_eq!(kubectl.value("pods", ".items[*].status.reason"), "");
        cluster.log().contains("no pod can be evicted")
    });
    disk.sh("rm $D/other");

    for (name, _) in FILLERS {
        release(&kubectl, name);
        wait_for(&format!("the eviction of {name}"), TIMEOUT, || {
            kubectl.apply(&json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "written"}, "data": {"at": format!("{:?}", std::time::Instant::now())}}).to_string());
            kubectl.value(&format!("pod/{name}"), ".status.reason") == "Evicted" && disk.is_mostly_free()
        });
    }
    // The node keeps DiskPressure for minutes.
    kubectl.wait("node/node-1", ".spec.taints[*].key", "node.kubernetes.io/disk-pressure", TIMEOUT);
    create_waiting_pod(&kubectl, "late", "true");
    for pod in ["late", FILLERS[0].0] {
        wait_for(&format!("advice about {pod}"), TIMEOUT, || {
            let why = cluster.coracle(&["why", &format!("pod/{pod}")]).expect("run why");
            String::from_utf8_lossy(&why.stdout).contains("`coracle system df` shows the sizes")
        });
    }
    // A pod that has ended by itself loses its files, and is not evicted.
    release(&kubectl, "job");
    kubectl.wait("pod/job", ".status.phase", "Failed", TIMEOUT);
    // Filled from here, because a check that came while the pod was writing would rightly evict it.
    disk.sh(r#"file=$(find $D -name of-job -print -quit || true); test -f "$file"; cat /dev/zero >>"$file" || true"#);
    wait_for("the removal of a dead container", TIMEOUT, || disk.is_mostly_free());
    assert_eq!(kubectl.value("pod/job", ".status.reason"), "");

    cluster.kill().expect("stop the cluster");
    std::fs::write(data.join("node/images/index.json"), "{\"version\"").expect("damage the index");
    let reserved = disk.sh("awk '/MemTotal/ {print int($2 / 1024) - 400}' /proc/meminfo");
    cluster.set_arguments(&format!("--system-reserved memory={reserved}Mi"));
    cluster.up().expect("start with a damaged image index");
    assert!(
        kubectl.value("node/node-1", ".status.images").contains(IMAGE) && cluster.log().contains("index is damaged")
    );
    release(&kubectl, "hog");
    kubectl.wait("pod/hog", ".status.reason", "Evicted", TIMEOUT);
    kubectl.wait("node/node-1", r#".status.conditions[?(@.type=="MemoryPressure")].status"#, "True", TIMEOUT);
    assert_eq!(kubectl.value("pod/good", ".status.phase"), "Running");
    cluster.kill().expect("stop the cluster");
    assert!(cluster.coracle(&["reset", "--yes"]).expect("reset").status.success());
    disk.sh("umount -l $D");
}

fn create_waiting_pod(kubectl: &Kubectl, name: &str, script: &str) {
    let script = format!("mkfifo /dev/go; cat /dev/go; exec 2>/dev/null; {script}");
    let main = container("main", &script, &json!({"volumeMounts": [{"name": "scratch", "mountPath": "/scratch"}]}));
    let volumes = json!([{"name": "scratch", "emptyDir": {}}]);
    create_pod(kubectl, name, json!({"restartPolicy": "Never", "containers": [main], "volumes": volumes}));
}

fn release(kubectl: &Kubectl, name: &str) {
    let _ = kubectl.ok(&[
        "exec",
        name,
        "--",
        "sh",
        "-c",
        "until [ -p /dev/go ]; do sleep 0.1; done; (sleep 1; : >/dev/go) >/dev/null 2>&1 &",
    ]);
}
