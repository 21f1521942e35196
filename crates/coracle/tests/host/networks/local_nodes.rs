//! The scenario on the nodes of `up --nodes`: without IPv4, and with the backends that need a guest's kernel.

use std::process::Command;
use std::time::Duration;

use anyhow::{Result, ensure};
use coracle_guest::{File, Guest, Options};
use coracle_testkit::{Lab, busybox_files, coracle_binary, write_layout};

use crate::networks::host::Host;

const SCRIPT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/host/networks/local_nodes.sh");
const GUEST_TIMEOUT: Duration = Duration::from_secs(3000);

#[test]
fn ipv6_only() -> Result<()> {
    let lab = Lab::new()?;
    let output = Host::new(&lab, "host")?.sh(&format!("sh {SCRIPT} --ip-families IPv6 --network host-gw"))?;
    ensure!(output.ends_with("addresses: fd00:10:243::2 fd00:10:244:1::2"), "{output}");
    Ok(())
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
    let (binary, image) = (dir.path().join("coracle"), dir.path().join("image"));
    ensure!(Command::new("strip").arg("-o").arg(&binary).arg(coracle_binary()).status()?.success());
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
