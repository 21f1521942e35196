//! Signal dispositions that the binary inherits from its parent.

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
