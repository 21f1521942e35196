//! Chooses the steps of a sequence: each goal, and before it the commands that give it something to act on.

use anyhow::{Context as _, Result, bail};

use super::commands;
use super::table::{self, Command, Need};
use super::world::World;

const STEPS_PER_GOAL_MAX: usize = 16;

/// Runs all `goals`, and then resets both clusters.
pub fn run(world: &mut World, mut goals: Vec<&'static Command>) -> Result<()> {
    while let Some(&goal) = goals.first() {
        // What has prepared this goal need not run again as a goal of its own.
        for name in reach(world, goal)? {
            goals.extract_if(.., |goal| goal.name == name).next();
        }

        // These are cheap, so all groups mix with them.
        let index = world.random(2);
        let possible = table::CONTAINERS.iter().filter(|command| unmet(world, index, command).is_empty());
        let extra = world.pick(&Vec::from_iter(possible));
        step(world, index, extra)?;
    }

    (0..2).try_for_each(|index| commands::reset(world, index))?;
    world.check_only_the_users_files_are_left()
}

/// Runs `goal` on the cluster that needs less preparation. Returns the names of all commands that have run.
fn reach(world: &mut World, goal: &'static Command) -> Result<Vec<&'static str>> {
    let first = world.random(2);
    let target = std::cmp::min_by_key(first, 1 - first, |index| unmet(world, *index, goal).len());

    let mut names = Vec::new();
    for _ in 0..STEPS_PER_GOAL_MAX {
        let (index, command) = next_step(world, target, goal)?;
        step(world, index, command)?;
        names.push(command.name);
        if command.name == goal.name {
            return Ok(names);
        }
    }
    bail!("{} was never reached: {names:?} did not meet its needs", goal.name)
}

/// Returns `goal` if it can run, or else the first command on the way to it, with the cluster to run it on.
fn next_step(world: &World, index: usize, goal: &'static Command) -> Result<(usize, &'static Command)> {
    match unmet(world, index, goal).first() {
        Some(need) => next_step(world, need.cluster(index), table::find(need.met_by)?),
        None => Ok((index, goal)),
    }
}

fn unmet(world: &World, index: usize, command: &Command) -> Vec<&'static Need> {
    command.needs.iter().filter(|need| !(need.is_met)(&world.clusters[need.cluster(index)])).collect()
}

fn step(world: &mut World, index: usize, command: &Command) -> Result<()> {
    let title = format!("cluster {index}: {}", command.name);
    println!("{title}");
    (command.run)(world, index).and_then(|()| world.check()).and_then(|()| world.check_workloads()).context(title)
}
