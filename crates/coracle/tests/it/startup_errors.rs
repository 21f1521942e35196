//! Tests that a rejected start fails immediately with one clear message and leaves nothing behind. Uses the real
//! binary, without a running node.

use std::path::Path;
use std::time::Duration;

use coracle_testkit::{coracle_binary, isolated_command, send_signal, wait_for};

use crate::no_node::TestDir;

/// Runs a start that must fail, and returns its standard error.
fn failed_start(dir: &TestDir, data: &Path) -> String {
    let output = dir.up(data).output().expect("run");
    assert_eq!(output.status.code(), Some(1), "{output:?}");
    String::from_utf8_lossy(&output.stderr).into_owned()
}

#[test]
fn rejects_invalid_data_dir_and_kubeconfig() {
    let dir = TestDir::new();
    let file = dir.path("file");
    std::fs::write(&file, "precious").expect("write");
    let text = failed_start(&dir, &file);
    assert_eq!(
        text,
        format!("coracle: data directory {} is a file: pass a directory with --data-dir\n", file.display())
    );
    std::fs::write(dir.path("kubeconfig"), "}garbage{").expect("write");
    let data = dir.path("data");
    let text = failed_start(&dir, &data);
    assert!(text.starts_with(&format!("coracle: kubeconfig {}: ", dir.path("kubeconfig").display())), "{text}");
    assert!(!data.exists(), "validated before anything is created");
    assert_eq!(std::fs::read_to_string(file).expect("read"), "precious");
}

#[test]
fn writes_into_no_file_of_another_kind() {
    let dir = TestDir::new();
    let kubeadm = "apiVersion: kubeadm.k8s.io/v1beta4\nkind: ClusterConfiguration\n";
    let data = dir.path("data");
    let kubeconfig = dir.path("kubeconfig");
    let log = dir.path("log");
    std::fs::write(&log, kubeadm).expect("write");
    let output = dir.up(&data).arg("--audit-log-path").arg(&log).output().expect("run");
    assert!(String::from_utf8_lossy(&output.stderr).contains("is not an audit log"), "{output:?}");
    std::fs::write(&kubeconfig, kubeadm).expect("write");
    assert!(failed_start(&dir, &data).contains("is not a kubeconfig, but of kind ClusterConfiguration"));
    assert_eq!([kubeconfig, log].map(|path| std::fs::read_to_string(path).expect("read")), [kubeadm; 2]);
}

#[test]
fn rejects_invalid_and_conflicting_flags() {
    let dir = TestDir::new();
    let data = dir.path("data");
    let failed_start = |arguments: &[&str]| {
        let output = dir.up(&data).args(arguments).output().expect("run");
        assert!(!output.status.success(), "{arguments:?}");
        String::from_utf8_lossy(&output.stderr).into_owned()
    };
    let text = failed_start(&["--pod-cidr", "10.96.4.0/24"]);
    assert!(text.contains("--pod-cidr 10.96.4.0/24 and --service-cidr 10.96.0.0/16 overlap"), "{text}");
    let text = failed_start(&["--pod-cidr", "fd00::/64"]);
    assert!(text.contains("not of the same family"), "{text}");
    let text = failed_start(&["--pod-cidr", "10.244.0.7/24"]);
    assert!(text.contains("did you mean 10.244.0.0/24?"), "{text}");
    let text = failed_start(&["--node-name", &"n".repeat(64)]);
    assert!(text.contains("must be no more than 63 characters"), "{text}");
    let text = failed_start(&["--service-cidr", "127.0.0.0/16"]);
    assert!(text.contains("--service-cidr \"127.0.0.0/16\" cannot be used"), "{text}");
    let text = failed_start(&["--insecure-registry", "http://r.test"]);
    assert!(text.contains("is not HOST:PORT"), "{text}");
    let text = failed_start(&["--node-name", "Not_A_Name"]);
    assert!(text.contains("a lowercase RFC 1123 subdomain"), "{text}");
    // This error is detected after the store has been opened.
    let text = failed_start(&["--token-auth-file", "/nonexistent"]);
    assert!(text.contains("/nonexistent"), "{text}");
    assert!(!data.exists(), "a failed first start leaves no partial cluster");
}

#[test]
fn rejects_non_local_listen_address() {
    let dir = TestDir::new();
    let mut up = isolated_command(coracle_binary());
    up.args(["up", "--no-node", "--listen", "192.0.2.1:7000", "--kubeconfig"]).arg(dir.path("kubeconfig"));
    let output = up.arg("--data-dir").arg(dir.path("data")).output().expect("run");
    let text = String::from_utf8_lossy(&output.stderr);
    assert_eq!(text, "coracle: 192.0.2.1 is not an address of this host: choose another with --listen\n");
    assert!(!dir.path("data").exists(), "nothing is left behind");
}

#[test]
fn closed_stdout_does_not_panic() {
    let dir = TestDir::new();
    let data = dir.path("data");
    let mut running = dir.start(&data);
    let script = format!(
        "{} kubectl get clusterroles -o yaml --kubeconfig {} | head -1",
        coracle_binary(),
        dir.path("kubeconfig").display()
    );
    let output = isolated_command("sh").args(["-c", &script]).output().expect("run");
    assert_eq!(String::from_utf8_lossy(&output.stdout), "apiVersion: v1\n");
    assert_eq!(String::from_utf8_lossy(&output.stderr), "");
    assert_eq!(running.0.try_wait().expect("a child"), None, "the cluster survives a closed stdout");
}

#[test]
fn rejects_data_dir_in_use_or_damaged() {
    let dir = TestDir::new();
    let data = dir.path("data");
    let running = dir.start(&data);
    let text = failed_start(&dir, &data);
    assert!(text.contains(&format!("is in use by process {}: stop that one first", running.0.id())), "{text}");
    drop(running);

    let good = std::fs::read(data.join("pki/ca.key")).expect("read");
    std::fs::write(data.join("pki/ca.key"), "no key").expect("write");
    let text = failed_start(&dir, &data);
    assert!(
        text.contains(&format!("{} is damaged: it holds no private key", data.join("pki/ca.key").display())),
        "{text}"
    );
    std::fs::write(data.join("pki/ca.key"), good).expect("write");

    for file in ["pki/encryption.key", "pki/sa.key", "cluster.json"] {
        std::fs::rename(data.join(file), dir.path("away")).expect("rename");
        let text = failed_start(&dir, &data);
        assert!(text.contains(file) && text.contains("put it back from a copy, or remove the cluster"), "{text}");
        assert!(!data.join(file).exists(), "{file} is not regenerated");
        std::fs::rename(dir.path("away"), data.join(file)).expect("rename");
    }
    std::fs::rename(data.join("store"), dir.path("copy")).expect("rename");
    let text = failed_start(&dir, &data);
    assert!(text.contains("has lost its data") && text.contains("Put it back from a copy"), "{text}");
    std::fs::rename(dir.path("copy"), data.join("store")).expect("rename");
    drop(dir.start(&data));

    // A cluster that cannot be repaired can still be reset, also when it is located by its kubeconfig context.
    std::fs::write(data.join("cluster.json"), "").expect("write");
    let text = failed_start(&dir, &data);
    assert!(text.contains("cluster.json is damaged") && text.contains("coracle reset"), "{text}");
    std::fs::write(data.join("mine"), "precious").expect("write");
    let mut reset = isolated_command(coracle_binary());
    let reset = reset.args(["reset", "--yes", "--kubeconfig"]).arg(dir.path("kubeconfig")).output().expect("run");
    assert!(reset.status.success(), "{reset:?}");
    let left: Vec<_> = std::fs::read_dir(&data).expect("directory").flatten().map(|entry| entry.file_name()).collect();
    assert_eq!(left, ["mine"]);
    assert!(!dir.path("kubeconfig").exists(), "the kubeconfig held only this cluster's context");
}

#[test]
fn truncated_wal_requires_accept_data_loss() {
    let dir = TestDir::new();
    let data = dir.path("data");
    let mut running = dir.start(&data);
    send_signal(running.0.id(), "INT").expect("a signal");
    assert!(running.0.wait().expect("ends").success());
    let log = data.join("store/log-1");
    let good = std::fs::read(&log).expect("read");
    std::fs::write(&log, "").expect("write");
    let text = failed_start(&dir, &data);
    let reason = format!("{} is damaged: it is empty: writes up to revision ", log.display());
    assert!(text.contains(&reason) && text.contains("start once with --accept-data-loss"), "{text}");
    std::fs::write(&log, good).expect("write");
    // After a kill, the WAL itself does not record that it is complete.
    drop(dir.start(&data));
    let mark = data.join("store/mark");
    std::fs::write(&mark, "").expect("write");
    let text = failed_start(&dir, &data);
    assert!(text.contains(&format!("{} is damaged: it is missing", mark.display())), "{text}");
    drop(dir.start_with(&data, &["--accept-data-loss"]));
    drop(dir.start(&data));
}

#[test]
fn missing_encryption_key_requires_accept_data_loss() {
    let dir = TestDir::new();
    let data = dir.path("data");
    let kubectl = |arguments: &[&str]| dir.kubectl(arguments);
    let running = dir.start(&data);
    for (kind, name) in [("Secret", "sealed"), ("ConfigMap", "open")] {
        let manifest = dir.path(name);
        std::fs::write(&manifest, format!("{{apiVersion: v1, kind: {kind}, metadata: {{name: {name}}}}}"))
            .expect("write");
        let text = kubectl(&["create", "-f", &manifest.display().to_string()]);
        assert!(text.ends_with(" created\n"), "{text}");
    }
    drop(running);
    std::fs::remove_file(data.join("pki/encryption.key")).expect("remove");
    let text = failed_start(&dir, &data);
    assert!(text.contains("start once with --accept-data-loss"), "{text}");
    drop(dir.start_with(&data, &["--accept-data-loss"]));
    let _running = dir.start(&data);
    assert_eq!(kubectl(&["get", "configmap", "open", "-o", "name"]), "configmap/open\n");
    let text = kubectl(&["get", "secret", "sealed"]);
    assert!(text.contains("\"sealed\" not found"), "{text}");
}

#[test]
fn reset_leaves_a_directory_of_another_kind() {
    let dir = TestDir::new();
    let reset = |data: &Path| {
        let mut reset = isolated_command(coracle_binary());
        reset.args(["reset", "--yes", "--data-dir"]).arg(data).output().expect("run").status.success()
    };
    let write = |file: &Path| {
        std::fs::create_dir_all(file.parent().expect("a parent")).expect("create");
        std::fs::write(file, "precious").expect("write");
    };
    let project = dir.path("project");
    for name in ["volumes/db/rows", "manifests/web.yaml", "pki/ca.key", "etcd/member/wal", "backups/a", "cluster.json"]
    {
        write(&project.join(name));
        assert!(!reset(&project) && project.join(name).exists() && !project.join("lock").exists(), "{name}");
    }
    let kept = dir.path("kept");
    write(&kept.join("volumes/pvc-1_default_data/rows"));
    assert!(reset(&kept) && !kept.exists(), "volumes that an earlier reset kept");
}

#[test]
fn resetting_a_copy_keeps_the_original() {
    let dir = TestDir::new();
    let data = dir.path("data");
    let copy = dir.path("copy");
    let running = dir.start(&data);
    std::fs::write(data.join("mine"), "precious").expect("write");
    let copied = isolated_command("cp").arg("-a").args([&data, &copy]).status().expect("run");
    assert!(copied.success());
    let reset = |data: &Path| {
        let mut reset = isolated_command(coracle_binary());
        let output = reset.args(["reset", "--yes", "--data-dir"]).arg(data).output().expect("run");
        assert!(output.status.success(), "{output:?}");
        String::from_utf8_lossy(&output.stdout).into_owned()
    };
    let expected_output = |data: &Path| {
        let data = data.display();
        format!("Removed the cluster in {data}.\nThe directory was kept because it contains other files.\n")
    };
    assert_eq!(reset(&copy), expected_output(&copy));
    let context = std::fs::read_to_string(dir.path("kubeconfig")).expect("read");
    assert!(context.contains("coracle") && data.join("cluster.json").exists(), "the original is unaffected");
    drop(running);
    assert_eq!(reset(&data), expected_output(&data));
    assert_eq!(std::fs::read_to_string(data.join("mine")).expect("kept"), "precious");
}

#[test]
fn starts_from_a_backup() {
    let dir = TestDir::new();
    let data = dir.path("data");
    let copy = dir.path("copy");
    let running = dir.start(&data);
    let coracle = |arguments: &[&str]| {
        let mut command = isolated_command(coracle_binary());
        let output = command.args(arguments).env("KUBECONFIG", dir.path("kubeconfig")).output().expect("run");
        format!("{}{}", String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr))
    };
    let manifest = dir.path("secret.yaml");
    std::fs::write(&manifest, "{apiVersion: v1, kind: Secret, metadata: {name: kept}, stringData: {a: b}}")
        .expect("write");
    assert_eq!(coracle(&["kubectl", "create", "-f", &manifest.display().to_string()]), "secret/kept created\n");
    let target = dir.path("saved").display().to_string();
    let text = coracle(&["backup", &target, "--data-dir", &data.display().to_string()]);
    assert!(text.starts_with(&format!("Wrote and verified {target}: ")), "{text}");
    drop(running);
    let _restored = dir.start_with(&copy, &["--from", &target]);
    let text = coracle(&["kubectl", "get", "secret", "kept", "-o", "jsonpath={.data.a}"]);
    assert_eq!(text, "Yg==");
    let settings = |dir: &Path| std::fs::read_to_string(dir.join("cluster.json")).expect("read");
    let instance = |text: String| text.lines().find(|line| line.contains("instance")).expect("named").to_owned();
    assert_ne!(instance(settings(&data)), instance(settings(&copy)), "both can run side by side");
}

#[test]
fn no_controllers_flag_disables_controllers() {
    let dir = TestDir::new();
    let data = dir.path("data");
    let kubectl = |arguments: &[&str]| dir.kubectl(arguments);
    let bare = dir.start_with(&data, &["--no-controllers", "--no-scheduler"]);
    let manifest = dir.path("namespace.yaml");
    std::fs::write(&manifest, "{apiVersion: v1, kind: Namespace, metadata: {name: left-alone}}").expect("write");
    assert_eq!(kubectl(&["create", "-f", &manifest.display().to_string()]), "namespace/left-alone created\n");
    drop(bare);
    // The namespace has no default service account, which is the first thing that controllers would create.
    let bare = dir.start_with(&data, &["--no-controllers"]);
    let text = kubectl(&["get", "serviceaccounts", "-n", "left-alone"]);
    assert!(text.contains("No resources found in left-alone namespace."), "{text}");
    drop(bare);
    let _full = dir.start(&data);
    let accounts = || kubectl(&["get", "serviceaccounts", "-n", "left-alone"]);
    wait_for("the default service account", Duration::from_secs(60), || accounts().contains("default"));
}

#[test]
fn commands_print_the_error_of_the_last_start_until_one_succeeds() {
    let dir = TestDir::new();
    let data = dir.path("data");
    let commands = ["status --data-dir data", "why --data-dir data", "kubectl get nodes --data-dir data"];
    let all_print = |text: &str| {
        for command in commands {
            let (succeeded, output) = dir.coracle(command);
            assert!(!succeeded && output.contains(text), "{command}: {output}");
        }
    };
    drop(dir.start(&data));

    // One start fails before its flags are parsed, and the other one in the store.
    std::fs::write(dir.path("broken.yaml"), "no-such-key: 1").expect("write");
    assert!(!dir.up(&data).arg("--config").arg(dir.path("broken.yaml")).output().expect("run").status.success());
    all_print("no-such-key");

    let log = data.join("store/log-1");
    let intact = std::fs::read(&log).expect("read");
    std::fs::write(&log, "damaged").expect("write");
    failed_start(&dir, &data);
    all_print("log-1 is damaged");

    std::fs::write(&log, intact).expect("write");
    drop(dir.start(&data));
    all_print("is not running: start it");
}
