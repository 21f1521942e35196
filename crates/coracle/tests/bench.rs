//! Tests that `coracle bench` cleans up after itself, even when interrupted. Uses a control plane without a node.

mod alone;

use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use alone::Folder;

struct Bench {
    folder: Folder,
}

impl Bench {
    fn command(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new(env!("CARGO_BIN_EXE_coracle"));
        command.args(arguments).arg("--kubeconfig").arg(self.folder.path("kubeconfig"));
        command
    }

    fn shown(&self, arguments: &[&str]) -> String {
        let output = self.command(arguments).output().expect("run");
        String::from_utf8_lossy(&output.stdout).into_owned()
    }

    /// Starts a long run and interrupts it once it has created pods in `namespace`.
    fn interrupted(&self, namespace: &str) {
        let mut bench = self.command(&["bench", "api", "--objects", "1000000", "--namespace", namespace]);
        let bench = bench.stdout(Stdio::null()).stderr(Stdio::piped()).spawn().expect("run");
        let end = Instant::now() + Duration::from_secs(60);
        while !self.shown(&["kubectl", "get", "configmaps", "-o", "name", "-n", namespace]).contains("bench-") {
            assert!(Instant::now() < end, "the bench makes objects");
            std::thread::sleep(Duration::from_millis(20));
        }
        let sent = Command::new("kill").args(["-INT", &bench.id().to_string()]).status().expect("run");
        assert!(sent.success());
        let output = bench.wait_with_output().expect("ends");
        assert!(!output.status.success());
        assert_eq!(String::from_utf8_lossy(&output.stderr), "coracle: interrupted\n");
    }
}

#[test]
fn a_bench_leaves_nothing() {
    let bench = Bench { folder: Folder::new() };
    let data = bench.folder.path("data");
    let _running = bench.folder.started(&data);
    let small = ["bench", "api", "--objects", "5", "--lists", "1", "--watchers", "2", "--events", "2"];
    // The second run starts immediately after the first one ends.
    for _ in 0..2 {
        let text = bench.shown(&small);
        assert!(text.contains("delete pod"), "{text}");
    }
    bench.interrupted("coracle-bench");
    let namespaces = bench.shown(&["kubectl", "get", "namespaces", "-o", "name"]);
    assert!(namespaces.contains("default") && !namespaces.contains("coracle-bench"), "{namespaces}");
    // A user's namespace is kept, but the objects that the benchmark created in it are deleted.
    bench.interrupted("default");
    let left = bench.shown(&["kubectl", "get", "configmaps,pods", "-o", "name", "-n", "default"]);
    assert_eq!(left, "configmap/kube-root-ca.crt\n");
}
