//! Runs commands in a random order, some of them killed, on two clusters of one machine. After each command, every marked
//! file must be intact unless the [model](world) allows its loss, and so must every row that a [`writer`] or one of the [`releases`]
//! has acknowledged.
//! And whether or not the command has succeeded, every workload that ran must run again.
//!
//! [`database`] does the same for restores and drains under a replicated PostgreSQL, and [`applications`] for
//! applications that Coracle does not recognize.
//!
//! Whatever the seed, a test runs each command of its group in [`table`], and fails if one has no effect.
//!
//! `cargo xtask judge data-loss 17` replays a sequence, and a range searches for more. The judge `data-loss-slow` runs the
//! ignored tests. `CORACLE_COMMANDS=upgrade,reset` gives the last of them only these commands, in this order.

mod applications;
mod commands;
mod database;
mod releases;
mod sequence;
mod table;
mod world;
mod writer;

use std::hash::{BuildHasher as _, RandomState};
use std::ops::Range;

use anyhow::{Context as _, Result};
use coracle_testkit::Lab;

use self::table::Command;
use self::world::World;

/// Fixed, so that a run in CI depends only on the commit.
const SEEDS: &str = "0..1";

#[test]
fn container_commands_lose_no_file() -> Result<()> {
    run("data-loss", SEEDS, |world| world.shuffled(table::CONTAINERS))
}

#[test]
fn backups_and_moves_lose_no_file() -> Result<()> {
    run("data-loss", SEEDS, |world| world.shuffled(table::PODS))
}

#[test]
fn a_writer_loses_no_row_and_runs_again() -> Result<()> {
    run("data-loss", SEEDS, |world| world.shuffled(table::WRITERS))
}

#[test]
#[ignore = "slow: CI runs these restores in a fixed order, in `applications`"]
fn accidents_and_their_remedies_lose_no_row() -> Result<()> {
    run("data-loss-slow", SEEDS, |world| world.shuffled(table::RELEASES))
}

#[test]
#[ignore = "slow: CI runs these commands in a fixed order, in `site`"]
fn upgrades_lose_no_file() -> Result<()> {
    run("data-loss-slow", SEEDS, |world| world.shuffled(table::UPGRADES))
}

#[test]
fn resets_lose_no_file() -> Result<()> {
    run("data-loss", SEEDS, |world| world.shuffled(table::RESETS))
}

#[test]
#[ignore = "it takes long, and tries a new sequence each time"]
fn all_commands_together_lose_no_file() -> Result<()> {
    let Ok(names) = std::env::var("CORACLE_COMMANDS") else {
        return run("data-loss-slow", "fresh", |world| world.shuffled(table::all()));
    };

    let goals = names.split(',').map(table::find).collect::<Result<Vec<_>>>()?;
    run("data-loss-slow", SEEDS, |_| goals.clone())
}

fn run(judge: &str, default_seeds: &str, goals: impl Fn(&mut World) -> Vec<&'static Command>) -> Result<()> {
    let of_the_gate = std::env::var("CORACLE_TEST_SEED").ok().and_then(|seed| seed.parse::<u64>().ok());
    let default_seeds = of_the_gate.map_or_else(|| default_seeds.to_owned(), |seed| format!("{seed}..{}", seed + 1));
    let text = std::env::var("CORACLE_SEEDS").unwrap_or(default_seeds);
    for seed in seeds(&text).context("CORACLE_SEEDS is `fresh`, or FIRST..END with at least one seed")? {
        // Printed first, because a test that times out returns no error.
        let replay = format!("replay it with `cargo xtask judge {judge} {seed}`");
        println!("{replay}");

        let lab = Lab::new()?;
        let mut world = World::new(lab.machine("host")?, seed)?;
        let goals = goals(&mut world);
        sequence::run(&mut world, goals).context(replay)?;
    }
    Ok(())
}

pub fn seeds(text: &str) -> Option<Range<u64>> {
    if text == "fresh" {
        let seed = RandomState::new().hash_one(()) >> 32;
        return Some(seed..seed + 1);
    }

    let (first, end) = text.split_once("..")?;
    Some(first.parse().ok()?..end.parse().ok()?).filter(|range| !range.is_empty())
}
