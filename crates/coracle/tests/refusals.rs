//! Tests that a rejected start fails immediately with one clear message and leaves nothing behind. Uses the real
//! binary, without a running node.

mod alone;

use std::path::Path;
use std::process::Command;

use alone::Folder;

/// Runs a start that must fail, and returns its standard error.
fn refused(folder: &Folder, data: &Path) -> String {
    let output = folder.up(data).output().expect("run");
    assert_eq!(output.status.code(), Some(1), "{output:?}");
    String::from_utf8_lossy(&output.stderr).into_owned()
}

#[test]
fn what_is_no_folder_and_no_kubeconfig() {
    let folder = Folder::new();
    let file = folder.path("file");
    std::fs::write(&file, "precious").expect("write");
    let text = refused(&folder, &file);
    assert_eq!(
        text,
        format!("coracle: data directory {} is a file: pass a directory with --data-dir\n", file.display())
    );
    std::fs::write(folder.path("kubeconfig"), "}garbage{").expect("write");
    let data = folder.path("data");
    let text = refused(&folder, &data);
    assert!(text.starts_with(&format!("coracle: kubeconfig {}: ", folder.path("kubeconfig").display())), "{text}");
    assert!(!data.exists(), "looked at before anything is made");
    assert_eq!(std::fs::read_to_string(file).expect("read"), "precious");
}

#[test]
fn settings_that_cannot_work_together() {
    let folder = Folder::new();
    let data = folder.path("data");
    let refused = |arguments: &[&str]| {
        let output = folder.up(&data).args(arguments).output().expect("run");
        assert!(!output.status.success(), "{arguments:?}");
        String::from_utf8_lossy(&output.stderr).into_owned()
    };
    let text = refused(&["--pod-cidr", "10.96.4.0/24"]);
    assert!(text.contains("--pod-cidr 10.96.4.0/24 and --service-cidr 10.96.0.0/16 overlap"), "{text}");
    let text = refused(&["--pod-cidr", "fd00::/64"]);
    assert!(text.contains("not of the same family"), "{text}");
    let text = refused(&["--pod-cidr", "10.244.0.7/24"]);
    assert!(text.contains("did you mean 10.244.0.0/24?"), "{text}");
    let text = refused(&["--node-name", &"n".repeat(64)]);
    assert!(text.contains("must be no more than 63 characters"), "{text}");
    let text = refused(&["--service-cidr", "127.0.0.0/16"]);
    assert!(text.contains("--service-cidr \"127.0.0.0/16\" cannot be used"), "{text}");
    let text = refused(&["--insecure-registry", "http://r.test"]);
    assert!(text.contains("is not HOST:PORT"), "{text}");
    let text = refused(&["--node-name", "Not_A_Name"]);
    assert!(text.contains("a lowercase RFC 1123 subdomain"), "{text}");
    // This error is detected after the store has been opened.
    let text = refused(&["--token-auth-file", "/nonexistent"]);
    assert!(text.contains("/nonexistent"), "{text}");
    assert!(!data.exists(), "a first start that fails leaves no half of a cluster");
}

#[test]
fn an_address_that_is_not_here() {
    let folder = Folder::new();
    let mut up = Command::new(env!("CARGO_BIN_EXE_coracle"));
    up.args(["up", "--no-node", "--listen", "192.0.2.1:7000", "--kubeconfig"]).arg(folder.path("kubeconfig"));
    let output = up.arg("--data-dir").arg(folder.path("data")).output().expect("run");
    let text = String::from_utf8_lossy(&output.stderr);
    assert_eq!(text, "coracle: 192.0.2.1 is not an address of this host: choose another with --listen\n");
    assert!(!folder.path("data").exists(), "nothing is left behind");
}

#[test]
fn a_place_without_cgroups() {
    let folder = Folder::new();
    let data = folder.path("data");
    // Reproduces the mounts that `ip netns exec` leaves.
    let hidden = "umount -l /sys && mount -t tmpfs none /sys && exec \"$0\" \"$@\"";
    let mut up = Command::new("unshare");
    up.args(["--mount", "sh", "-c", hidden, env!("CARGO_BIN_EXE_coracle"), "up", "--listen", "127.0.0.1:0"]);
    up.arg("--kubeconfig").arg(folder.path("kubeconfig")).arg("--data-dir").arg(&data);
    let output = up.output().expect("run");
    let text = String::from_utf8_lossy(&output.stderr);
    assert!(text.contains("nsenter --net="), "{text}");
    assert!(!data.exists(), "the next start may choose another name for the node");
}

#[test]
fn a_reader_that_goes_away_is_no_panic() {
    let folder = Folder::new();
    let data = folder.path("data");
    let running = folder.started(&data);
    let script = format!(
        "{} kubectl get clusterroles -o yaml --kubeconfig {} | head -1",
        env!("CARGO_BIN_EXE_coracle"),
        folder.path("kubeconfig").display()
    );
    let output = Command::new("sh").args(["-c", &script]).output().expect("run");
    assert_eq!(String::from_utf8_lossy(&output.stdout), "apiVersion: v1\n");
    assert_eq!(String::from_utf8_lossy(&output.stderr), "");
    let alive = Command::new("kill").args(["-0", &running.0.id().to_string()]).status().expect("run");
    assert!(alive.success(), "what it printed was read only in part");
    drop(running);
}

#[test]
fn a_cluster_that_runs_and_one_that_lost_its_data() {
    let folder = Folder::new();
    let data = folder.path("data");
    let running = folder.started(&data);
    let text = refused(&folder, &data);
    assert!(text.contains(&format!("is in use by process {}: stop that one first", running.0.id())), "{text}");
    drop(running);

    let good = std::fs::read(data.join("pki/ca.key")).expect("read");
    std::fs::write(data.join("pki/ca.key"), "no key").expect("write");
    let text = refused(&folder, &data);
    assert!(
        text.contains(&format!("{} is damaged: it holds no private key", data.join("pki/ca.key").display())),
        "{text}"
    );
    std::fs::write(data.join("pki/ca.key"), good).expect("write");

    for file in ["pki/encryption.key", "pki/sa.key", "cluster.json"] {
        std::fs::rename(data.join(file), folder.path("away")).expect("rename");
        let text = refused(&folder, &data);
        assert!(text.contains(file) && text.contains("put it back from a copy, or remove the cluster"), "{text}");
        assert!(!data.join(file).exists(), "{file} is not made anew");
        std::fs::rename(folder.path("away"), data.join(file)).expect("rename");
    }
    std::fs::rename(data.join("store"), folder.path("copy")).expect("rename");
    let text = refused(&folder, &data);
    assert!(text.contains("has lost its data") && text.contains("Put it back from a copy"), "{text}");
    std::fs::rename(folder.path("copy"), data.join("store")).expect("rename");
    drop(folder.started(&data));

    // A cluster that cannot be repaired can still be reset, also when it is located by its kubeconfig context.
    std::fs::write(data.join("cluster.json"), "").expect("write");
    let text = refused(&folder, &data);
    assert!(text.contains("cluster.json is damaged") && text.contains("coracle reset"), "{text}");
    std::fs::write(data.join("mine"), "precious").expect("write");
    let mut reset = Command::new(env!("CARGO_BIN_EXE_coracle"));
    let reset = reset.args(["reset", "--yes", "--kubeconfig"]).arg(folder.path("kubeconfig")).output().expect("run");
    assert!(reset.status.success(), "{reset:?}");
    let left: Vec<_> = std::fs::read_dir(&data).expect("folder").flatten().map(|entry| entry.file_name()).collect();
    assert_eq!(left, ["mine"]);
    assert!(!folder.path("kubeconfig").exists(), "it was made for the context");
}

#[test]
fn a_store_that_lacks_writes() {
    let folder = Folder::new();
    let data = folder.path("data");
    let mut running = folder.started(&data);
    let stop = Command::new("kill").args(["-INT", &running.0.id().to_string()]).status().expect("run");
    assert!(stop.success() && running.0.wait().expect("ends").success());
    let log = data.join("store/log-1");
    let good = std::fs::read(&log).expect("read");
    std::fs::write(&log, "").expect("write");
    let text = refused(&folder, &data);
    let why = format!("{} is damaged: it is empty: writes up to revision ", log.display());
    assert!(text.contains(&why) && text.contains("start once with --accept-data-loss"), "{text}");
    std::fs::write(&log, good).expect("write");
    // After a kill, the WAL itself does not record that it is complete.
    drop(folder.started(&data));
    let mark = data.join("store/mark");
    std::fs::write(&mark, "").expect("write");
    let text = refused(&folder, &data);
    assert!(text.contains(&format!("{} is damaged: it is missing", mark.display())), "{text}");
    drop(folder.started_with(&data, &["--accept-data-loss"]));
    drop(folder.started(&data));
}

#[test]
fn a_store_whose_key_is_gone() {
    let folder = Folder::new();
    let data = folder.path("data");
    let kubectl = |arguments: &[&str]| folder.kubectl(arguments);
    let running = folder.started(&data);
    for (kind, name) in [("Secret", "sealed"), ("ConfigMap", "open")] {
        let manifest = folder.path(name);
        std::fs::write(&manifest, format!("{{apiVersion: v1, kind: {kind}, metadata: {{name: {name}}}}}"))
            .expect("write");
        let text = kubectl(&["create", "-f", &manifest.display().to_string()]);
        assert!(text.ends_with(" created\n"), "{text}");
    }
    drop(running);
    std::fs::remove_file(data.join("pki/encryption.key")).expect("remove");
    let text = refused(&folder, &data);
    assert!(text.contains("start once with --accept-data-loss"), "{text}");
    drop(folder.started_with(&data, &["--accept-data-loss"]));
    let _running = folder.started(&data);
    assert_eq!(kubectl(&["get", "configmap", "open", "-o", "name"]), "configmap/open\n");
    let text = kubectl(&["get", "secret", "sealed"]);
    assert!(text.contains("\"sealed\" not found"), "{text}");
}

#[test]
fn a_copied_folder_is_another_cluster() {
    let folder = Folder::new();
    let (data, copy) = (folder.path("data"), folder.path("copy"));
    let running = folder.started(&data);
    std::fs::write(data.join("mine"), "precious").expect("write");
    let copied = Command::new("cp").arg("-a").args([&data, &copy]).status().expect("run");
    assert!(copied.success());
    let reset = |data: &Path| {
        let mut reset = Command::new(env!("CARGO_BIN_EXE_coracle"));
        let output = reset.args(["reset", "--yes", "--data-dir"]).arg(data).output().expect("run");
        assert!(output.status.success(), "{output:?}");
        String::from_utf8_lossy(&output.stdout).into_owned()
    };
    let told = |data: &Path| {
        let data = data.display();
        format!("Removed the cluster in {data}.\nThe directory was kept because it contains other files.\n")
    };
    assert_eq!(reset(&copy), told(&copy));
    let context = std::fs::read_to_string(folder.path("kubeconfig")).expect("read");
    assert!(context.contains("coracle") && data.join("cluster.json").exists(), "the original keeps what it has");
    drop(running);
    assert_eq!(reset(&data), told(&data));
    assert_eq!(std::fs::read_to_string(data.join("mine")).expect("kept"), "precious");
}

#[test]
fn a_backup_is_a_cluster_to_start_from() {
    let folder = Folder::new();
    let (data, copy) = (folder.path("data"), folder.path("copy"));
    let running = folder.started(&data);
    let coracle = |arguments: &[&str]| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_coracle"));
        let output = command.args(arguments).env("KUBECONFIG", folder.path("kubeconfig")).output().expect("run");
        format!("{}{}", String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr))
    };
    let manifest = folder.path("secret.yaml");
    std::fs::write(&manifest, "{apiVersion: v1, kind: Secret, metadata: {name: kept}, stringData: {a: b}}")
        .expect("write");
    assert_eq!(coracle(&["kubectl", "create", "-f", &manifest.display().to_string()]), "secret/kept created\n");
    let target = copy.display().to_string();
    let backup = || coracle(&["backup", &target, "--data-dir", &data.display().to_string()]);
    let text = backup();
    assert!(text.starts_with(&format!("Copied the cluster in {} to {target}.\n", data.display())), "{text}");
    let text = backup();
    assert!(text.contains("is not empty: choose a new directory"), "{text}");
    drop(running);
    let _restored = folder.started(&copy);
    let text = coracle(&["kubectl", "get", "secret", "kept", "-o", "jsonpath={.data.a}"]);
    assert_eq!(text, "Yg==");
    let settings = |folder: &Path| std::fs::read_to_string(folder.join("cluster.json")).expect("read");
    let instance = |text: String| text.lines().find(|line| line.contains("instance")).expect("named").to_owned();
    assert_ne!(instance(settings(&data)), instance(settings(&copy)), "both can run side by side");
}

#[test]
fn a_control_plane_whose_controllers_are_elsewhere() {
    let folder = Folder::new();
    let data = folder.path("data");
    let kubectl = |arguments: &[&str]| folder.kubectl(arguments);
    let bare = folder.started_with(&data, &["--no-controllers", "--no-scheduler"]);
    let manifest = folder.path("namespace.yaml");
    std::fs::write(&manifest, "{apiVersion: v1, kind: Namespace, metadata: {name: left-alone}}").expect("write");
    assert_eq!(kubectl(&["create", "-f", &manifest.display().to_string()]), "namespace/left-alone created\n");
    drop(bare);
    // The namespace has no default service account, which is the first thing that controllers would create.
    let bare = folder.started_with(&data, &["--no-controllers"]);
    let text = kubectl(&["get", "serviceaccounts", "-n", "left-alone"]);
    assert!(text.contains("No resources found in left-alone namespace."), "{text}");
    drop(bare);
    let _full = folder.started(&data);
    for _ in 0..200 {
        if kubectl(&["get", "serviceaccounts", "-n", "left-alone"]).contains("default") {
            return;
        }
        std::thread::sleep(std::time::Duration::from_millis(50));
    }
    panic!("controllers of its own give it one");
}
