//! The judge of restores, `round_trip/judge.py`, on a control plane and a worker.
//!
//! `cargo xtask judge restores 17` replays a story, and a range searches for more.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use coracle_sites::seeds;
use coracle_testkit::Lab;

use crate::cluster::host::{self, Host, TIMEOUT};

const JUDGE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/host/backup/round_trip/judge.py");
/// Each wait of the judge has a limit of its own.
const STORY_TIME_MAX: Duration = Duration::from_secs(3600);

#[test]
fn an_upgrade_and_an_uninstallation_are_taken_back() -> Result<()> {
    seeds(1).try_for_each(|seed| run(seed, &["replace", "uninstall"]))
}

#[test]
#[ignore = "slow: CI runs two forms of restore on one installation"]
fn every_form_of_restore_is_a_round_trip() -> Result<()> {
    seeds(4).try_for_each(|seed| run(seed, &[]))
}

/// Without `forms`, the seed chooses an order of all.
fn run(seed: u64, forms: &[&str]) -> Result<()> {
    let lab = Lab::new()?;
    let mut hosts = [Host::new(&lab, "first")?, Host::new(&lab, "worker")?];
    let result = judge(&mut hosts, seed, forms);
    let name = if forms.is_empty() { "restores" } else { "rollbacks" };
    host::with_logs(result, &hosts).with_context(|| format!("replay it with `cargo xtask judge {name} {seed}`"))
}

fn judge([first, worker]: &mut [Host; 2], seed: u64, forms: &[&str]) -> Result<()> {
    let mut command = first.machine.command("python3");
    command.args(["-B", JUDGE, &first.machine.address().to_string(), &seed.to_string()]).args(forms);
    let mut judge = first.machine.spawn("judge", &mut command)?;

    let join = host::join_arguments(&judge.wait_for_log("The worker can join.", TIMEOUT)?)?;
    worker.start(&format!("{join} --foreground"), "Ready after")?;
    worker.load_image()?;

    ensure!(judge.wait(STORY_TIME_MAX)?.success(), "{}", judge.log());
    println!("{}", judge.log());
    Ok(())
}
