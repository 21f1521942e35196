//! Tests of the binary on real etcd: the flags, the move from the embedded store, backup and restore.

mod snapshot;
mod upstream_flags;

use std::path::Path;
use std::process::Output;
use std::time::Duration;

use coracle_testkit::{
    Cluster, EtcdServer, Kubectl, Options, busybox_files, coracle_binary, isolated_command, wait_for, write_layout,
};

const TIMEOUT: Duration = Duration::from_secs(180);

fn cluster(arguments: &[&str]) -> Cluster {
    let options = Options {
        binary: coracle_binary().into(),
        pod_cidr: "10.189.0.0/24".to_owned(),
        service_cidr: "10.89.0.0/16".to_owned(),
        arguments: arguments.iter().map(|&argument| argument.to_owned()).collect(),
        ..Options::default()
    };
    Cluster::new(options).expect("create a directory")
}

fn succeeds(output: anyhow::Result<Output>) {
    let output = output.expect("run the command");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}

fn fails_with(output: anyhow::Result<Output>, text: &str) {
    let output = output.expect("run the command");
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success() && error.contains(text), "{error}");
}

fn start_fails_with(mut cluster: Cluster, text: &str) {
    let error = cluster.up().expect_err("the start fails").to_string();
    assert!(error.contains(text), "{error}");
}

fn copy(from: &Path, names: &[&str], to: &Cluster) {
    std::fs::create_dir_all(to.data_dir()).expect("directory");
    let copied = isolated_command("cp").arg("-a").args(names).arg(to.data_dir()).current_dir(from).status();
    assert!(copied.expect("cp").success());
}

fn uids(kubectl: &Kubectl) -> String {
    let kinds = "namespaces,nodes,pods,secrets,services,clusterroles";
    kubectl.ok(&["get", kinds, "-o", "jsonpath={range .items[*]}{.metadata.name} {.metadata.uid}{'\\n'}{end}"])
}

#[test]
fn a_running_cluster_moves_to_etcd_and_is_restored_there() {
    let etcd = EtcdServer::start(&[]).expect("etcd");
    let servers = format!("--etcd-servers={}", etcd.url());
    let mut cluster = cluster(&[]);
    cluster.up().expect("start");
    let kubectl = cluster.kubectl("default");
    let layout = cluster.scratch().join("image");
    write_layout(&layout, "busybox:test", &busybox_files().expect("busybox")).expect("write the image");
    cluster.load_image(&layout).expect("load the image");
    let _ = kubectl.ok(&["run", "web", "--image=busybox:test", "--command", "--", "sleep", "3600"]);
    let _ = kubectl.ok(&["create", "secret", "generic", "password", "--from-literal=value=kept-encrypted"]);
    let _ = kubectl.ok(&["create", "service", "nodeport", "web", "--tcp=80", "--node-port=31989"]);
    kubectl.wait("pod/web", ".status.phase", "Running", TIMEOUT);
    let container = || kubectl.value("pod/web", ".status.containerStatuses[0].containerID");
    let before = (uids(&kubectl), container());

    fails_with(cluster.coracle(&["move-to-etcd", &servers]), "must be stopped");
    cluster.interrupt().expect("stop");
    let kubeconfig = format!("--kubeconfig={}", cluster.kubeconfig().display());
    fails_with(cluster.coracle(&["up", "--no-node", &kubeconfig, &servers]), "coracle move-to-etcd");
    succeeds(cluster.coracle(&["move-to-etcd", &servers]));
    let old_store = cluster.data_dir().join("store/moved-to-etcd");
    assert!(old_store.exists());
    cluster.up().expect("start on etcd");
    assert!(!old_store.exists(), "the old store keeps Secrets under the old key");
    let _ = kubectl.ok(&["exec", "web", "--", "true"]);
    assert_eq!((uids(&kubectl), container()), before);
    let taken = kubectl.fails(&["create", "service", "nodeport", "other", "--tcp=80", "--node-port=31989"]);
    assert!(taken.contains("already allocated"), "{taken}");
    let stored = etcd.ctl(&["get", "/coracle/data/secrets:default/password"]).expect("get");
    assert!(stored.contains("k8s:enc:") && !stored.contains("a2VwdC1lbmNyeXB0ZWQ"), "{stored}");

    let backup = cluster.scratch().join("backup");
    let backup_path = backup.to_str().expect("path");
    succeeds(cluster.coracle(&["backup", "--file", backup_path]));
    let _ = kubectl.ok(&["delete", "secret", "password"]);
    fails_with(cluster.coracle(&["restore", backup_path]), "--replace");
    succeeds(cluster.coracle(&["restore", backup_path, "--replace"]));
    wait_for("the restored Secret", TIMEOUT, || {
        kubectl.command(&["get", "secret", "password"]).output().ok().filter(|output| output.status.success())
    });
    assert_eq!((uids(&kubectl), container()), before);

    succeeds(cluster.coracle(&["restore", backup_path, &servers, "--etcd-prefix=/second"]));
    assert!(etcd.ctl(&["get", "/second/data/secrets:default/password"]).expect("get").contains("k8s:enc:"));

    let mut embedded = self::cluster(&["--no-node", "--no-controllers", "--from", backup_path]);
    embedded.up().expect("start the backup without etcd");
    assert_eq!(embedded.kubectl("default").value("secret/password", ".data.value"), "a2VwdC1lbmNyeXB0ZWQ=");
}

#[test]
fn servers_with_the_same_keys_share_a_prefix() {
    let etcd = EtcdServer::start(&[]).expect("etcd");
    let flags = ["--no-node", "--etcd-servers", &etcd.url(), "--etcd-prefix=/shared"];
    let mut first = cluster(&flags);
    let mut second = cluster(&flags);
    first.up().expect("start");
    let leader = |cluster: &Cluster| {
        let mut get = cluster.kubectl("kube-system").command(&["get", "lease", "kube-controller-manager"]);
        let output = get.args(["-o", "jsonpath={.spec.holderIdentity}"]).output().ok()?;
        Some(output.stdout).filter(|holder| !holder.is_empty())
    };
    let before = wait_for("the first server to lead", TIMEOUT, || leader(&first));
    start_fails_with(cluster(&flags), "belongs to another cluster");
    copy(&first.data_dir(), &["pki"], &second);
    second.up().expect("start the second server");
    let _ = first.kubectl("default").ok(&["create", "secret", "generic", "a", "--from-literal=key=value"]);
    assert_eq!(second.kubectl("default").value("secret/a", ".data.key"), "dmFsdWU=");

    first.interrupt().expect("stop the first server");
    wait_for("the second server to take over", TIMEOUT, || leader(&second).filter(|holder| *holder != before));

    let misdirected = cluster(&["--no-node", "--etcd-servers", &etcd.url(), "--etcd-prefix=/empty"]);
    copy(&first.data_dir(), &["cluster.json", "pki"], &misdirected);
    start_fails_with(misdirected, "does not have the cluster's data");
}
