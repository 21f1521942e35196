//! Runs Coracle's components together with upstream's components and with containerd.

use std::path::Path;
use std::process::Command;

use coracle_testkit::{ImageSpec, busybox_files, coracle_binary, write_layout};

#[test]
fn upstream_components_make_a_cluster() {
    run("check.sh");
}

#[test]
fn our_kubelet_runs_pods_on_containerd() {
    run("containerd.sh");
}

#[test]
fn our_kubelet_puts_pods_into_slices_of_systemd() {
    run("systemd.sh");
}

#[test]
fn upstream_kubelet_runs_pods_on_our_runtime() {
    run("runtime.sh");
}

fn run(script: &str) {
    let dir = tempfile::tempdir().expect("create a directory");
    // With this command, the image also serves as the `pause` image.
    let image = ImageSpec { cmd: vec!["sleep".to_owned(), "3600".to_owned()], ..busybox_files().expect("busybox") };
    write_layout(&dir.path().join("image"), "1.0", &image).expect("layout");
    let here = Path::new(env!("CARGO_MANIFEST_DIR"));
    let output = Command::new(here.join("tests/host/upstream/isolated.sh"))
        .arg(here.join("tests/host/upstream").join(script))
        .env("CORACLE", coracle_binary())
        .env("PROGRAMS", here.join("../../target"))
        .current_dir(dir.path())
        .output()
        .expect("bash");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&[output.stdout, output.stderr].concat()));
}
