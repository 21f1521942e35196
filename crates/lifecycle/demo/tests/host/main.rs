//! Runs programs of the host from the demo's image. Needs root and a static busybox.

use std::path::Path;
use std::process::Command;

use coracle_demo::image::contents;
use coracle_image::NewContent;

/// Unpacks the image of `binary` and runs its program in a chroot.
fn run_in_image(binary: &str, arguments: &[&str]) -> (usize, String) {
    let (files, env) = contents(Path::new(binary)).expect("image contents");
    let root = tempfile::tempdir().expect("temporary directory");
    for file in &files {
        let NewContent::CopyOf(source) = &file.content else { panic!("unexpected entry {file:?}") };
        // In a child process, so that no fork of this one holds the program open for writing.
        let status = Command::new("install").arg("-D").arg(source).arg(root.path().join(&file.path)).status();
        assert!(status.expect("run install").success());
    }
    let mut command = Command::new("env");
    command.args(env).arg("/usr/sbin/chroot").arg(root.path()).arg("/coracle").args(arguments);
    let output = command.output().expect("run chroot");
    (files.len(), String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned())
}

#[test]
fn dynamically_linked_binary_runs_in_the_image() {
    let (files, output) = run_in_image("/bin/bash", &["-c", "echo hello"]);
    assert!(files > 2, "bash needs a loader and libraries");
    assert_eq!(output, "hello\n");
}

#[test]
fn static_binary_is_the_only_file() {
    let (files, env) = contents(Path::new("/bin/busybox")).expect("image contents");
    assert_eq!((files.len(), env.len()), (1, 0));
}
