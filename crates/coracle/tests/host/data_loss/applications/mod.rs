//! Backups and restores of applications that Coracle does not recognize. Each script has a namespace of one cluster.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use coracle_testkit::Lab;

use crate::cluster::host::{Host, IMAGE};

const SCRIPTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/host/data_loss/applications");
const TIMEOUT: Duration = Duration::from_secs(1800);

#[test]
fn replicas_uploads_and_shards_lose_nothing() -> Result<()> {
    run(&["redis", "uploads", "shards", "releases", "neighbors"])
}

#[test]
#[ignore = "slow: it waits for a dead backup to be noticed"]
fn a_database_is_unlocked_whichever_process_dies() -> Result<()> {
    run(&["unlock"])
}

fn run(scripts: &[&str]) -> Result<()> {
    let redis = crate::backup::tools()?.with_file_name("redis").canonicalize();
    let redis = redis.context("target/redis: run scripts/setup")?;
    let lab = Lab::new()?;
    let host = Host::new(&lab, "one")?;
    host.load_image()?;

    let mut command = host.machine.command("bash");
    command.arg(format!("{SCRIPTS}/run.sh")).arg(IMAGE).arg(redis).args(scripts);
    let mut bash = host.machine.spawn("script", &mut command)?;
    ensure!(bash.wait(TIMEOUT).with_context(|| bash.log_tail())?.success(), "{}", bash.log_tail());
    Ok(())
}
