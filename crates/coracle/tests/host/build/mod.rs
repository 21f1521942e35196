//! `coracle build` and the image commands, with the real binary, docker-registry, buildah and skopeo.
//!
//! Each test is a shell script that runs on a machine of its own, after `prelude.sh`.

use std::path::Path;

use coracle_testkit::{Lab, coracle_binary};

const PRELUDE: &str = include_str!("prelude.sh");

fn run(script: &str) {
    let lab = Lab::new().expect("create the lab");
    let machine = lab.machine("builder").expect("start the machine");
    std::fs::write(machine.dir().join("test.sh"), format!("{PRELUDE}\n{script}")).expect("write the script");
    let status = machine
        .command("timeout")
        .args(["600", "bash", "-c", "bash test.sh >test.log 2>&1"])
        .env("CORACLE", coracle_binary())
        .env("FLASK", Path::new(env!("CARGO_MANIFEST_DIR")).join("../../target/flask"))
        .status()
        .expect("run the script");
    let log = std::fs::read(machine.dir().join("test.log")).unwrap_or_default();
    assert!(status.success(), "{status}\n{}", String::from_utf8_lossy(&log[log.len().saturating_sub(3000)..]));
}

#[test]
fn a_flask_application_goes_from_source_to_a_deployment() {
    run(include_str!("flask.sh"));
}

#[test]
fn builds_the_same_files_and_configuration_as_buildah() {
    run(include_str!("buildah.sh"));
}

#[test]
fn builds_heredocs_mounts_and_downloads_with_a_cache() {
    run(include_str!("dockerfile.sh"));
}

#[test]
fn builds_what_buildkit_does_in_parallel_to_any_output() {
    run(include_str!("buildkit.sh"));
}

#[test]
fn a_file_that_is_saved_during_a_build_does_not_enter_it() {
    run(include_str!("saved_files.sh"));
}

#[test]
fn kept_copies_are_neither_stale_nor_fill_the_disk() {
    run(include_str!("kept_copies.sh"));
}

#[test]
fn repeats_later_steps_and_lets_an_archive_replace_a_directory() {
    run(include_str!("steps.sh"));
}

#[test]
fn takes_bases_caches_and_other_platforms_from_a_registry() {
    run(include_str!("registry.sh"));
}

#[test]
fn failed_and_killed_builds_leave_nothing() {
    run(include_str!("bad_input.sh"));
}

#[test]
fn image_commands_work_as_dockers_do() {
    run(include_str!("commands.sh"));
}
