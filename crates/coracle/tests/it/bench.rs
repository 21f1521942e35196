//! Tests that `coracle bench` cleans up after itself, even when interrupted. Uses a control plane without a node.

use coracle_testkit::{coracle_binary, isolated_command, send_signal, wait_for};
use std::process::{Command, Stdio};
use std::time::Duration;

use crate::no_node::TestDir;

struct Bench {
    dir: TestDir,
}

impl Bench {
    fn command(&self, arguments: &[&str]) -> Command {
        let mut command = isolated_command(coracle_binary());
        command.args(arguments).arg("--kubeconfig").arg(self.dir.path("kubeconfig"));
        command
    }

    fn stdout(&self, arguments: &[&str]) -> String {
        let output = self.command(arguments).output().expect("run");
        String::from_utf8_lossy(&output.stdout).into_owned()
    }

    /// Starts a long run and interrupts it once it has created pods in `namespace`.
    fn run_and_interrupt(&self, namespace: &str) {
        let mut bench = self.command(&["bench", "api", "--objects", "1000000", "--namespace", namespace]);
        let bench = bench.stdout(Stdio::null()).stderr(Stdio::piped()).spawn().expect("run");
        let names = || self.stdout(&["kubectl", "get", "configmaps", "-o", "name", "-n", namespace]);
        wait_for("the benchmark's objects", Duration::from_secs(60), || names().contains("bench-"));
        send_signal(bench.id(), "INT").expect("a signal");
        let output = bench.wait_with_output().expect("ends");
        assert!(!output.status.success());
        assert_eq!(String::from_utf8_lossy(&output.stderr), "coracle: interrupted\n");
    }
}

#[test]
fn bench_cleans_up() {
    let bench = Bench { dir: TestDir::new() };
    let data = bench.dir.path("data");
    let _running = bench.dir.start(&data);
    let small = ["bench", "api", "--objects", "5", "--lists", "1", "--watchers", "2", "--events", "2"];
    // The second run starts immediately after the first one ends.
    for _ in 0..2 {
        let text = bench.stdout(&small);
        assert!(text.contains("delete pod"), "{text}");
    }
    bench.run_and_interrupt("coracle-bench");
    let namespaces = bench.stdout(&["kubectl", "get", "namespaces", "-o", "name"]);
    assert!(namespaces.contains("default") && !namespaces.contains("coracle-bench"), "{namespaces}");
    // A user's namespace is kept, but the objects that the benchmark created in it are deleted.
    bench.run_and_interrupt("default");
    let left = bench.stdout(&["kubectl", "get", "configmaps,pods", "-o", "name", "-n", "default"]);
    assert_eq!(left, "configmap/kube-root-ca.crt\n");
}
