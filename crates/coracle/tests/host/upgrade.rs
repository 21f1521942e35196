//! Tests that data format 1 (commit 250214d) opens without loss, and that pods of that release are adopted without a
//! restart.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use coracle_testkit::{Cluster, Kubectl, Options, coracle_binary, isolated_command, wait_for};

const TIMEOUT: Duration = Duration::from_secs(180);
/// Where the fixture was written. Its PersistentVolume names a path below it.
const FIXTURE_ROOT: &str = "/tmp/coracle-format-1";

fn in_package(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(path)
}

fn options(binary: PathBuf, pod_cidr: &str, service_cidr: &str) -> Options {
    Options { binary, pod_cidr: pod_cidr.to_owned(), service_cidr: service_cidr.to_owned(), ..Options::default() }
}

fn run(command: &mut Command) {
    let output = command.output().expect("start the command");
    assert!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
}

/// Waits until a script in the pod prints `expected`.
fn wait_for_output(kubectl: &Kubectl, script: &str, expected: &str) {
    wait_for(&format!("`{script}` to print {expected:?}"), TIMEOUT, || {
        let output = kubectl.command(&["exec", "web", "--", "/busybox", "sh", "-c", script]).output().ok()?;
        (String::from_utf8_lossy(&output.stdout).trim() == expected).then_some(())
    });
}

/// Checks everything that `format-1/populate.sh` stored.
fn assert_data_is_intact(kubectl: &Kubectl) {
    assert_eq!(kubectl.value("boat/small", ".spec.oars"), "2");
    assert_eq!(kubectl.value("secret/password", ".data.value"), "a2VwdC1lbmNyeXB0ZWQ=");
    assert_eq!(kubectl.value("pvc/data", ".status.phase"), "Bound");
    wait_for_output(kubectl, "cat /greeting", "from the image");
    wait_for_output(kubectl, "cat /password/value", "kept-encrypted");
    wait_for_output(kubectl, "timeout 5 wget -qO- http://web.default.svc.cluster.local", "from the volume");
}

#[test]
fn format_1_fixture_opens() {
    let binary = coracle_binary().into();
    let mut cluster = Cluster::new(options(binary, "10.231.0.0/24", "10.131.0.0/16")).expect("create a directory");
    let fixture = in_package("tests/format-1/data.tar.gz");
    run(isolated_command("tar").args(["--xattrs", "-xzf"]).arg(fixture).arg("-C").arg(cluster.scratch()));
    run(isolated_command("ln").arg("-sfn").arg(cluster.scratch()).arg(FIXTURE_ROOT));
    cluster.up().expect("start on the fixture");
    assert_data_is_intact(&cluster.kubectl("default"));
    assert!(cluster.kubectl("default").ok(&["get", "--raw", "/version"]).contains("v1.36."), "it keeps its version");
    drop(cluster);
    std::fs::remove_file(FIXTURE_ROOT).expect("remove the link");
}

#[test]
#[ignore = "slow: scripts/test-slow runs it"]
fn pods_of_the_format_1_release_are_adopted() {
    let old = in_package("../../target/format-1/coracle");
    assert!(old.exists(), "{} is missing: run scripts/test-slow", old.display());
    let mut cluster = Cluster::start(options(old.clone(), "10.232.0.0/24", "10.132.0.0/16")).expect("start");
    let mut populate = isolated_command(in_package("tests/format-1/populate.sh"));
    run(populate.arg(old).arg(cluster.data_dir()).env("KUBECONFIG", cluster.kubeconfig()));
    let kubectl = cluster.kubectl("default");
    let identity = || {
        [".status.podIP", ".status.containerStatuses[0].containerID", ".status.containerStatuses[0].restartCount"]
            .map(|path| kubectl.value("pod/web", path))
    };
    let before = identity();

    cluster.interrupt().expect("stop the old release");
    cluster.set_binary(coracle_binary().into());
    cluster.up().expect("start this release");

    assert_data_is_intact(&kubectl);
    wait_for_output(&kubectl, "cat /scratch/note", "from the emptyDir");
    // The kubelet still updates the pod's volumes, and finds the log that the old shim writes.
    let _ = kubectl.ok(&["patch", "secret", "password", "-p", r#"{"stringData":{"value":"changed"}}"#]);
    wait_for_output(&kubectl, "echo later >/proc/1/fd/1; cat /password/value", "changed");
    let log = kubectl.ok(&["logs", "web"]);
    assert!(log.starts_with("started\n") && log.contains("later"), "{log}");
    assert_eq!(identity(), before);

    // The old shim restarts a container for this release, with the same volumes.
    let _ = kubectl.command(&["exec", "web", "--", "/busybox", "touch", "/exit"]).output();
    kubectl.wait("pod/web", ".status.containerStatuses[0].restartCount", "1", TIMEOUT);
    wait_for_output(&kubectl, "cat /scratch/note", "from the emptyDir");
    let _ = kubectl.ok(&["delete", "pod", "web", "--timeout=180s"]);
}
