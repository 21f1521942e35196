//! Runs upstream's components as clients, in a cluster where only the API server is Coracle's.

use std::path::Path;
use std::process::Command;

use coracle_testkit::{ImageSpec, busybox_files, write_layout};

#[test]
fn upstream_components_make_a_cluster() {
    let dir = tempfile::tempdir().expect("create a directory");
    // With this command, the image also serves as the `pause` image.
    let image = ImageSpec { cmd: vec!["sleep".to_owned(), "3600".to_owned()], ..busybox_files().expect("busybox") };
    write_layout(&dir.path().join("image"), "1.0", &image).expect("layout");
    let here = Path::new(env!("CARGO_MANIFEST_DIR"));
    let output = Command::new(here.join("tests/upstream/isolated.sh"))
        .arg(here.join("tests/upstream/check.sh"))
        .env("CORACLE", env!("CARGO_BIN_EXE_coracle"))
        .env("PROGRAMS", here.join("../../target"))
        .current_dir(dir.path())
        .output()
        .expect("bash");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&[output.stdout, output.stderr].concat()));
}
