//! Checks that a reset restores the host to its original state.

use std::process::Command;

use coracle_testkit::{Cluster, wait_for};

use super::{SOON, World};

fn output(program: &str, arguments: &[&str]) -> String {
    let output = Command::new(program).args(arguments).output().expect("installed");
    String::from_utf8_lossy(&output.stdout).into_owned()
}

/// A copied cluster has the same CIDRs as the original, and PVCs that refer to the original's directories.
pub fn keep_data_frees_host_for_a_copy(world: &mut World, mut copy: Cluster) {
    let volume = world.cluster.data_dir().join("volumes/kept");
    std::fs::create_dir_all(&volume).expect("directory");
    world.cluster.interrupt().expect("stopped");
    let succeeds = |arguments: &[&str]| {
        let output = world.cluster.coracle(arguments).expect("run");
        assert!(output.status.success(), "{arguments:?}: {output:?}");
    };
    std::fs::create_dir_all(copy.data_dir()).expect("directory");
    let mut cp = Command::new("cp");
    cp.args(["-a", "cluster.json", "pki", "store"]).arg(copy.data_dir()).current_dir(world.cluster.data_dir());
    assert!(cp.status().expect("cp").success());
    let rejected = copy.up().expect_err("the pods of the original run").to_string();
    assert!(rejected.contains("`coracle reset --keep-data --data-dir DIR`"), "{rejected}");
    succeeds(&["reset", "--keep-data", "--now"]);
    assert_eq!(output("pgrep", &["-f", "echo tick"]), "");
    copy.up().expect("the copy starts");
    let kubectl = copy.kubectl("default");
    kubectl.apply(&format!(
        r#"
apiVersion: v1
kind: Pod
metadata: {{name: reader}}
spec:
  containers:
  - name: main
    image: {}
    command: [sleep, "100000"]
    volumeMounts: [{{name: kept, mountPath: /kept}}]
  volumes: [{{name: kept, hostPath: {{path: {}}}}}]
"#,
        world.image,
        volume.display()
    ));
    kubectl.wait("pod/reader", ".status.phase", "Running", SOON);
    let rejected = world.cluster.coracle(&["reset", "--yes"]).expect("run");
    assert!(!rejected.status.success(), "{rejected:?}");
    assert!(String::from_utf8_lossy(&rejected.stderr).contains("use volumes in"), "{rejected:?}");
    assert!(volume.exists(), "the data of the original stays");
    copy.interrupt().expect("stopped");
    let released = copy.coracle(&["reset", "--keep-data", "--now"]).expect("run");
    assert!(released.status.success(), "{released:?}");
    let rejected = world.cluster.coracle(&["reset", "--yes"]).expect("run");
    assert!(
        !rejected.status.success() && volume.exists(),
        "no pod uses it, but the copy may have claims: {rejected:?}"
    );
    world.cluster.up().expect("the original starts again");
    let reset = copy.coracle(&["reset", "--yes"]).expect("run");
    assert!(reset.status.success(), "the original owns the CIDRs: {reset:?}");
    wait_for("its pods", SOON, || (!output("pgrep", &["-f", "echo tick"]).is_empty()).then_some(()));
}

pub fn leaves_nothing(world: &mut World) {
    let data = world.cluster.data_dir();
    let settings = std::fs::read_to_string(data.join("cluster.json")).expect("settings");
    let settings: coracle_json::Value = coracle_json::from_str(&settings).expect("JSON");
    let instance = settings["instance"].as_str().expect("instance").to_owned();
    let running = world.cluster.coracle(&["reset", "--yes"]).expect("run");
    assert!(!running.status.success(), "reset of a running cluster");
    let unconfirmed = {
        world.cluster.interrupt().expect("stopped");
        world.cluster.coracle(&["reset"]).expect("run")
    };
    assert!(!unconfirmed.status.success() && data.exists(), "reset without a terminal must ask for --yes");
    let reset = world.cluster.coracle(&["reset", "--yes", "--keep-engine=false"]).expect("run");
    assert!(
        reset.status.success(),
        "{}{}",
        String::from_utf8_lossy(&reset.stdout),
        String::from_utf8_lossy(&reset.stderr)
    );
    assert!(!data.exists());
    let mounts = std::fs::read_to_string("/proc/self/mountinfo").expect("mounts");
    assert!(!mounts.contains(&*data.to_string_lossy()), "{mounts}");
    let bridge = instance.replace("coracle-", "cor");
    assert!(!output("ip", &["link"]).contains(&format!(" {bridge}:")));
    assert!(!output("nft", &["list", "tables"]).contains(&instance));
    assert_eq!(output("pgrep", &["-f", "echo tick"]), "");
    for controller in ["memory", "cpu", "pids"] {
        assert!(!std::path::Path::new("/sys/fs/cgroup").join(controller).join(&instance).exists(), "{controller}");
    }
    assert!(!world.cluster.kubeconfig().exists(), "the kubeconfig held only this cluster's context");
}
