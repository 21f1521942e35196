//! Tests that data format 1 (commit 250214d) opens without loss.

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
