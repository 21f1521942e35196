//! Two releases of one chart on a disk of their own, the accidents that happen to them, and the restores that follow.
//!
//! Each acknowledges the rows that it has written. The steps are in `releases.sh`. They run the commands that Coracle
//! prints as remedies, and no row may go unless its volume was destroyed or the user has asked for older data.

use anyhow::Result;

use super::world::World;

const SCRIPT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/host/data_loss/releases.sh");
const NAMES: [&str; 2] = ["wiki", "payroll"];
/// About as long as a replacement takes to stop the pods and send their volumes.
const REPLACEMENT_MILLIS_MAX: usize = 3000;

/// Fails unless each release runs, and has all its own rows and no others.
pub fn check(world: &World, index: usize) -> Result<()> {
    step(world, index, if world.clusters[index].process.is_some() { "check running" } else { "check stopped" })
}

/// Removes the disk, before the cluster is reset.
pub fn unplug(world: &World, index: usize) -> Result<()> {
    step(world, index, "unplug")
}

pub fn install_releases(world: &mut World, index: usize) -> Result<()> {
    world.clusters[index].has_releases = true;
    step(world, index, "install")
}

pub fn uninstall_releases(world: &mut World, index: usize) -> Result<()> {
    world.clusters[index].has_releases = false;
    step(world, index, "uninstall")
}

pub fn restart_container(world: &mut World, index: usize) -> Result<()> {
    step_on_one(world, index, "restart_container")
}

/// A container restarts, and a backup and a restore run, while the disk is away.
pub fn unmount_disk(world: &mut World, index: usize) -> Result<()> {
    step_on_one(world, index, "unmount_disk")
}

/// The container restarts before the restore.
pub fn lose_directory(world: &mut World, index: usize) -> Result<()> {
    step_on_one(world, index, "lose_directory")
}

pub fn lose_release(world: &mut World, index: usize) -> Result<()> {
    step_on_one(world, index, "lose_release")
}

/// The copies would fill the disk, or leave less than the kubelet needs.
pub fn replace_on_full_disk(world: &mut World, index: usize) -> Result<()> {
    let free_mebibytes = world.pick(&[2, 5, 12]);
    step(world, index, &format!("replace_on_full_disk {free_mebibytes}"))
}

/// The user then returns to the state before it, perhaps after repeating it.
pub fn interrupt_replacement(world: &mut World, index: usize) -> Result<()> {
    let cause = world.pick(&["kill", "kill-copy", "fill"]);
    let millis = world.random(REPLACEMENT_MILLIS_MAX);
    let reaction = world.pick(&["repeat", "return"]);
    println!("{cause} after {millis} ms, and {reaction}");
    step(world, index, &format!("interrupt_replacement {cause} {millis} {reaction}"))
}

fn step_on_one(world: &mut World, index: usize, name: &str) -> Result<()> {
    let release = world.pick(&NAMES);
    step(world, index, &format!("{name} {release}"))
}

fn step(world: &World, index: usize, arguments: &str) -> Result<()> {
    world.sh(index, &format!("bash {SCRIPT} $C {index} {arguments}")).map(drop)
}
