//! `coracle dashboard` in headless Chromium. The scenarios are in the scripts beside this file.

use std::path::Path;

use anyhow::Result;
use coracle_testkit::{Lab, busybox_files, coracle_binary, write_layout};

/// Runs a script on a machine of its own. The script starts a cluster with `flag`, and loads the image `busybox:1`.
fn run(script: &str, flag: &str) -> Result<()> {
    let lab = Lab::new()?;
    let machine = lab.machine("node-1")?;
    write_layout(&machine.dir().join("image"), "busybox:1", &busybox_files()?)?;
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/host/dashboard").join(script);
    let command = format!("KUBECONFIG=$PWD/kubeconfig node '{}' '{}' {flag}", script.display(), coracle_binary());
    print!("{}", machine.sh(&command)?);
    Ok(())
}

#[test]
fn the_dashboard_shows_and_changes_a_cluster() -> Result<()> {
    run("scenarios.mjs", "--simulated-nodes=3")
}

#[test]
#[ignore = "slow: 5,000 simulated nodes"]
fn the_dashboard_stays_usable_with_5000_nodes() -> Result<()> {
    run("large.mjs", "--simulated-nodes=5000")
}
