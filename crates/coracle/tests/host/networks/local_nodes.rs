//! The scenario on the nodes of `up --nodes`: without IPv4, and with the backends that need a guest's kernel.

use std::time::Duration;

use anyhow::{Result, ensure};
use coracle_guest::{File, Guest, Options};
use coracle_testkit::{Lab, busybox_files, coracle_binary, isolated_command, write_layout};

use crate::networks::host::Host;

const SCRIPT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/host/networks/local_nodes.sh");
const FIREWALL: &str = "nft 'table inet site { chain input { type filter hook input priority 0;
    ct state established,related accept; iif lo accept; meta l4proto icmpv6 accept; reject; }; }'";
const GUEST_TIMEOUT: Duration = Duration::from_secs(3000);

#[test]
fn ipv6_only() -> Result<()> {
    let lab = Lab::new()?;
    let host = Host::new(&lab, "host")?;
    host.sh(FIREWALL)?;
    let output = host.sh(&format!("sh {SCRIPT} --ip-families IPv6 --network host-gw"))?;
    ensure!(output.ends_with("addresses: fd00:10:243::2 fd00:10:244:1::2"), "{output}");

    // The firewall guards the host against an added node and its pods.
    host.sh("echo host >index.html")?;
    let _server = host.machine.spawn("httpd", host.machine.command("busybox").args(["httpd", "-f", "-p", "5432"]))?;
    host.prints("curl -sS --noproxy '*' 'http://[fd00:10:243::1]:5432'", "host")?;
    let get = "wget -qO- 'http://[fd00:10:243::1]:5432'";
    host.fails(&format!("coracle kubectl --kubeconfig kubeconfig exec node-2 -- {get}"), "refused")?;
    let node = "nsenter --net=$(ls -d /run/coracle*/local-nodes/*) busybox";
    host.fails(&format!("{node} {get}"), "refused")
}

#[test]
#[ignore = "slow: scripts/test-slow runs it"]
fn ipip_in_a_guest() -> Result<()> {
    // Only IPv4 is tunneled. IPv6 takes the routes of `bgp`, which is tested without a guest.
    run_in_guest("--network ipip", "addresses: 10.243.0.2 10.200.0.2")
}

#[test]
#[ignore = "slow: scripts/test-slow runs it"]
fn mesh_in_a_guest() -> Result<()> {
    run_in_guest("--network mesh --ip-families IPv4,IPv6", "addresses: 10.243.0.2 10.200.0.2 fd00:10:244:1::2")
}

fn run_in_guest(flags: &str, addresses: &str) -> Result<()> {
    let dir = tempfile::tempdir()?;
    let binary = dir.path().join("coracle");
    let image = dir.path().join("image");
    ensure!(isolated_command("strip").arg("-o").arg(&binary).arg(coracle_binary()).status()?.success());
    write_layout(&image, "1.0", &busybox_files()?)?;
    let files = [(binary, "/bin/coracle"), (image, "/root/image"), (SCRIPT.into(), "/root/scenario.sh")];
    let files = files.map(|(source, target)| File { source, target: target.to_owned() }).into();
    let guest = Guest::start(&Options { files, memory_mib: 2048, disk_mib: 2048, ..Options::default() })?;
    // An emulated agent takes about as long to restart as the default grace period.
    let script = format!(
        "cd /root; WAIT_SECONDS=600 REQUEST_SECONDS=15 sh scenario.sh --node-monitor-grace-period 600s {flags} 2>&1"
    );
    let output = guest.ok(&script, GUEST_TIMEOUT)?;
    ensure!(output.contains(addresses), "{output}");
    Ok(())
}
