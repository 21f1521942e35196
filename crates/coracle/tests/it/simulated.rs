//! Simulated nodes, and the benchmarks that run on them.

use std::time::Duration;

use coracle_testkit::{coracle_binary, isolated_command, wait_for};

use crate::no_node::TestDir;

const WAIT: Duration = Duration::from_secs(120);

fn bench(dir: &TestDir, arguments: &[&str]) -> String {
    let mut command = isolated_command(coracle_binary());
    let output =
        command.arg("bench").args(arguments).arg("--kubeconfig").arg(dir.path("kubeconfig")).output().expect("run");
    let text = format!("{}{}", String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    assert!(output.status.success(), "{text}");
    text
}

#[test]
fn simulated_nodes_run_pods_and_benchmarks() {
    let dir = TestDir::new();
    let data = dir.path("data");
    let count = |arguments: &[&str]| dir.kubectl(arguments).lines().filter(|line| line.contains('/')).count();
    let running = dir.start_with(&data, &["--simulated-nodes", "12", "--simulated-node-labels", "tier=old"]);
    assert_eq!(count(&["get", "nodes", "-o", "name", "-l", "topology.kubernetes.io/zone=zone-2,tier=old"]), 4);

    let text = bench(&dir, &["scheduler", "--pods", "10"]);
    assert_eq!(text.lines().count(), 12, "a line for each workload: {text}");
    wait_for("the benchmark's PVs to go", WAIT, || (count(&["get", "pv", "-o", "name"]) == 0).then_some(()));
    let text = bench(&dir, &["cluster", "--pods", "60", "--rollout-pods", "8", "--samples", "3", "--keep"]);
    assert!(text.contains("fill 60 pods") && text.contains("rollout 8 pods") && text.contains("delete pod"), "{text}");

    let pods = dir.kubectl(&["get", "pods", "-n", "coracle-bench", "-l", "name=bench-0", "-o", "name"]);
    let logs = dir.kubectl(&["logs", "-n", "coracle-bench", pods.lines().next().expect("a pod")]);
    assert!(logs.contains("is simulated and runs no containers"), "{logs}");
    let leases = ["get", "leases", "-n", "kube-node-lease", "-o", "name"];
    wait_for("a Lease for each node", WAIT, || (count(&leases) == 12).then_some(()));

    drop(running);
    let _running = dir.start_with(&data, &["--simulated-nodes", "5", "--simulated-node-capacity", "cpu=7"]);
    assert_eq!([count(&["get", "nodes", "-o", "name"]), count(&["get", "nodes", "-o", "name", "-l", "tier"])], [5, 0]);
    let cpu = ["get", "node", "sim-00001", "-o", "jsonpath={.status.allocatable.cpu}"];
    wait_for("the new capacity", WAIT, || (dir.kubectl(&cpu).trim() == "7").then_some(()));
}
