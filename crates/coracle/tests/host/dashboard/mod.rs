//! `coracle dashboard` in headless Chromium. The scenarios are in the scripts beside this file.

use std::path::Path;
use std::time::Duration;

use anyhow::Result;
use coracle_testkit::{Lab, busybox_files, coracle_binary, write_layout};

const START_TIME_MAX: Duration = Duration::from_secs(400);

/// Starts a cluster with the image `busybox:1` on a machine of its own, and runs a script there.
fn run(script: &str, flags: &[&str]) -> Result<()> {
    let lab = Lab::new()?;
    let machine = lab.machine("node-1")?;
    let mut up = machine.command(coracle_binary());
    up.args(["up", "--data-dir=data", "--kubeconfig=kubeconfig", "--resolv-conf="]).args(flags);
    let mut cluster = machine.spawn("coracle", &mut up)?;
    cluster.wait_for_log("Ready after", START_TIME_MAX)?;
    write_layout(&machine.dir().join("image"), "busybox:1", &busybox_files()?)?;
    machine.sh(&format!("'{}' image load image --data-dir=data", coracle_binary()))?;
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/host/dashboard").join(script);
    print!(
        "{}",
        machine.sh(&format!("KUBECONFIG=$PWD/kubeconfig node '{}' '{}'", script.display(), coracle_binary()))?
    );
    Ok(())
}

#[test]
fn the_dashboard_shows_and_changes_a_cluster() -> Result<()> {
    run("scenarios.mjs", &["--simulated-nodes=3"])
}

#[test]
#[ignore = "slow: 5,000 simulated nodes"]
fn the_dashboard_stays_usable_with_5000_nodes() -> Result<()> {
    run("large.mjs", &["--simulated-nodes=5000"])
}
