//! What `scripts/test-runner` writes to the gate's record.

use std::fs;
use std::os::unix::process::CommandExt as _;
use std::process::Command;

use crate::shell;

const RUNNER: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../scripts/test-runner");

#[test]
fn only_a_test_that_has_exited_with_0_is_recorded_as_passed() {
    for (script, recorded) in [
        ("true", "passed"),
        ("false", "failed"),
        ("kill -KILL $$", "failed"),
        // A timeout and Ctrl-C reach the whole process group.
        ("kill -TERM 0", "failed"),
        ("kill -INT 0", ""),
    ] {
        let dir = tempfile::tempdir().expect("temporary directory");
        fs::write(dir.path().join("script"), format!("#!/bin/sh\nset -u\n{script}\n")).expect("write");
        shell(dir.path(), "install script host-1; touch record");

        // A job in the background inherits an ignored SIGINT.
        let mut runner = Command::new("env");
        runner.args(["--default-signal=INT", RUNNER, "./host-1"]).current_dir(&dir).process_group(0);
        runner.env("CORACLE_TEST_RECORD", "record").env("CORACLE_TEST_BUILD", "a1");
        runner.env("NEXTEST_BINARY_ID", "binary").env("NEXTEST_TEST_NAME", "test");
        let status = runner.env("CORACLE_TEST_TIMES", "times").status().expect("the runner");

        assert_eq!(shell(dir.path(), "cat record").trim_end_matches(" a1 binary test\n"), recorded, "{script}");
        assert_eq!(status.success(), recorded == "passed", "{script}");
    }
}
