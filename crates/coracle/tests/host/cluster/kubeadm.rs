//! Upstream's `kubeadm join` adds a node that runs upstream's kubelet on containerd.

use std::path::Path;

use anyhow::Result;
use coracle_testkit::Lab;

use crate::cluster::host::{self, Host, IMAGE};

#[test]
#[ignore = "slow: scripts/test-slow runs it"]
fn kubeadm_joins_a_containerd_node() -> Result<()> {
    let lab = Lab::new()?;
    let mut hosts = [Host::new(&lab, "first")?, Host::new(&lab, "theirs")?];
    let [first, theirs] = &mut hosts;
    let result = scenario(first, theirs);
    host::with_logs(result, &hosts)
}

fn scenario(first: &mut Host, theirs: &Host) -> Result<()> {
    let join = host::join_arguments(&first.start("init --foreground", "--discovery-token-ca-cert-hash")?)?;
    let package = Path::new(env!("CARGO_MANIFEST_DIR"));
    let mut command = theirs.machine.command("bash");
    command.arg(package.join("tests/host/cluster/kubeadm.sh")).args(join.split_whitespace());
    command
        .env("PROGRAMS", package.join("../../target"))
        .env("IMAGE", IMAGE)
        .env("TEST_PID", std::process::id().to_string());
    let mut node = theirs.machine.spawn("coracle", &mut command)?;
    node.wait_for_log("This node has joined the cluster", host::TIMEOUT * 2)?;

    let status =
        r#"kubectl get node theirs -o jsonpath='{.spec.podCIDR} {.status.conditions[?(@.type=="Ready")].status}'"#;
    first.prints(status, "10.244.1.0/24 True")?;
    let overrides = r#"{"spec":{"nodeSelector":{"kubernetes.io/hostname":"theirs"}}}"#;
    first.sh(&format!(
        "kubectl run hello --image {IMAGE} --overrides '{overrides}' --command -- sh -c 'echo hello; sleep 600'"
    ))?;
    // The API server verifies the kubelet's certificate, so these need the approved one.
    first.prints("kubectl logs hello", "hello")?;
    first.prints("kubectl exec hello -- grep nameserver /etc/resolv.conf", "nameserver 10.96.0.10")
}
