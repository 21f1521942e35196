//! Runs random sequences of commands, some of them killed, on two clusters of one machine. After each command, every marked
//! file must be intact unless the [model](world) allows its loss.
//!
//! `CORACLE_SEEDS=17..18` replays a sequence, and a wider range searches for more. To cover another command, add it to
//! [`commands::ALL`]. `CORACLE_COMMANDS=up,upgrade,upgrade` runs those commands on one cluster instead.

mod commands;
mod world;

use anyhow::{Context as _, Result};
use coracle_testkit::Lab;

use self::world::World;

const STEPS: usize = 60;

#[test]
fn no_sequence_of_commands_loses_a_file() -> Result<()> {
    let range = std::env::var("CORACLE_SEEDS").unwrap_or_else(|_| "0..2".to_owned());
    let (first, end) = range.split_once("..").context("CORACLE_SEEDS is FIRST..END")?;
    for seed in first.parse::<u64>()?..end.parse()? {
        run(seed).with_context(|| format!("replay it with CORACLE_SEEDS={seed}..{}", seed + 1))?;
    }
    Ok(())
}

fn run(seed: u64) -> Result<()> {
    let lab = Lab::new()?;
    let mut world = World::new(lab.machine("host")?, seed)?;
    let script = std::env::var("CORACLE_COMMANDS").ok();
    for name in script.iter().flat_map(|names| names.split(',')) {
        let command = commands::ALL.iter().find(|command| command.name == name).context("no such command")?;
        (command.run)(&mut world, 0)?;
        world.check()?;
    }

    for step in 0..script.map_or(STEPS, |_| 0) {
        let index = world.random(2);
        let possible = commands::ALL.iter().filter(|command| (command.is_possible)(&world.clusters[index]));
        let weighted: Vec<_> = possible.flat_map(|command| std::iter::repeat_n(command, command.weight)).collect();
        let command = weighted[world.random(weighted.len())];

        println!("seed {seed}, step {step}, cluster {index}: {}", command.name);
        (command.run)(&mut world, index)?;
        world.check()?;
    }

    (0..2).try_for_each(|index| commands::reset(&mut world, index))?;
    world.check_only_the_users_files_are_left()
}
