//! Judges `coracle status` by a canary, after one random fault. `judge.py` has the rules.
//!
//! `cargo xtask judge status 17` replays a seed, and a range tries more. A seed chooses among what it finds on the
//! machine, so another release may get another fault from it.

use std::collections::BTreeMap;
use std::hash::{BuildHasher as _, RandomState};
use std::ops::Range;
use std::sync::Mutex;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use coracle_testkit::{Lab, busybox_files, coracle_binary, write_layout};

const JUDGE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/host/health/judge.py");
/// A seed mostly waits.
const PARALLEL_MAX: usize = 16;
const TIMEOUT: Duration = Duration::from_secs(900);

#[test]
fn status_agrees_with_a_canary_after_a_few_faults() -> Result<()> {
    judge_all(0..3)
}

#[test]
#[ignore = "slow: a hundred clusters, with new faults each time"]
fn status_agrees_with_a_canary_after_a_hundred_fresh_faults() -> Result<()> {
    let of_the_gate = std::env::var("CORACLE_TEST_SEED").ok().and_then(|seed| seed.parse::<u32>().ok());
    let first = of_the_gate.map_or_else(|| RandomState::new().hash_one(()) >> 32, u64::from);
    judge_all(first..first + 100)
}

#[test]
#[ignore = "slow: it waits until the judge gives up"]
fn the_judge_catches_a_status_that_always_says_the_same() -> Result<()> {
    for (arguments, verdict) in [(["--sabotage", "blind"], "SILENT OUTAGE"), (["--sabotage", "alarmed"], "FALSE ALARM")]
    {
        let story = judge(0, &arguments)?;
        ensure!(last_line(&story) == verdict, "{story}");
    }
    Ok(())
}

fn judge_all(default_seeds: Range<u64>) -> Result<()> {
    let named = std::env::var("CORACLE_SEEDS").ok().map(|text| crate::data_loss::seeds(&text));
    let seeds = Mutex::new(named.unwrap_or(Some(default_seeds)).context("CORACLE_SEEDS is `fresh`, or FIRST..END")?);
    let counts = Mutex::new(BTreeMap::<String, usize>::new());

    let next_seed = || seeds.lock().expect("no panic").next();
    let work = || {
        while let Some(seed) = next_seed() {
            let story = judge(seed, &[]).unwrap_or_else(|error| format!("{error:#}\nNO VERDICT"));
            println!("cargo xtask judge status {seed}\n{story}");
            *counts.lock().expect("no panic").entry(last_line(&story).to_owned()).or_default() += 1;
        }
    };
    std::thread::scope(|scope| (0..PARALLEL_MAX).for_each(|_| drop(scope.spawn(work))));

    let counts = counts.into_inner()?;
    println!("{counts:#?}");
    ensure!(counts.keys().all(|verdict| verdict.starts_with("right: ")), "{counts:#?}");
    Ok(())
}

/// Returns the story of a seed, whose last line is the verdict.
fn judge(seed: u64, arguments: &[&str]) -> Result<String> {
    let lab = Lab::new()?;
    let machine = lab.machine("judged")?;
    write_layout(&machine.dir().join("busybox"), "busybox:1", &busybox_files()?)?;

    let mut command = machine.command("python3");
    command.args(["-B", JUDGE, coracle_binary(), &seed.to_string()]).args(arguments);
    for kind in ["net", "mnt", "pid"] {
        command.arg("--outside").arg(std::fs::read_link(format!("/proc/self/ns/{kind}"))?);
    }

    let mut judge = machine.spawn("judge", &mut command)?;
    ensure!(judge.wait(TIMEOUT).with_context(|| judge.log())?.success(), "{}", judge.log());
    Ok(judge.log())
}

fn last_line(story: &str) -> &str {
    story.lines().last().unwrap_or_default()
}
