//! Signals and pipes that the binary inherits from its parent.

use coracle_testkit::{coracle_binary, isolated_command};

use crate::no_node::TestDir;

#[test]
fn waits_for_a_child_although_the_parent_ignores_sigchld() {
    let dir = TestDir::new();
    let _running = dir.start(&dir.path("data"));

    let mut shell = isolated_command("bash");
    shell.args(["-c", r#"trap '' CHLD; exec "$0" kubectl edit namespace default"#]).arg(coracle_binary());
    shell.env("KUBECONFIG", dir.path("kubeconfig")).env("KUBE_EDITOR", "true");
    let output = shell.output().expect("bash");
    assert!(output.status.success(), "{output:?}");
}

#[test]
fn a_closed_pipe_causes_no_panic() {
    let dir = crate::no_node::TestDir::new();
    drop(dir.start(&dir.path("data")));

    for (line, code) in [("backup copy", 0), ("up --no-node --dry-run --config absent.yaml", 2), ("reset --yes", 0)] {
        let (_, closed) = std::io::pipe().expect("a pipe");
        let mut command = isolated_command(coracle_binary());
        command.args(line.split(' ')).args(["--data-dir", "data"]).current_dir(dir.path(""));
        let status = command.stdout(closed.try_clone().expect("a copy")).stderr(closed).status().expect("run");
        assert_eq!(status.code(), Some(code), "{line}");
    }
}
