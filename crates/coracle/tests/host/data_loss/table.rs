//! The groups of commands, and the state in which each command has something to remove and something to spare.

use anyhow::{Context as _, Result};

use super::commands;
use super::world::{Cluster, World};

/// A step of a sequence.
pub struct Command {
    pub name: &'static str,
    /// They are met in this order, so the way to one must not undo an earlier one.
    pub needs: &'static [Need],
    /// Fails if the command has no effect.
    pub run: fn(&mut World, usize) -> Result<()>,
}

/// A state of a cluster.
pub struct Need {
    pub is_met: fn(&Cluster) -> bool,
    /// The name of the command that leads to it.
    pub met_by: &'static str,
    is_of_other: bool,
}

macro_rules! commands {
    ($($run:ident: $needs:expr;)*) => {
        &[$(Command { name: stringify!($run), needs: &$needs, run: commands::$run }),*]
    };
}

/// The commands that need no running cluster.
pub const CONTAINERS: &[Command] = commands! {
    write_file: [];
    run: [];
    run_and_remove: [UNUSED_VOLUME];
    copy: [CONTAINER];
    remove: [CONTAINER];
    remove_with_volumes: [CONTAINER];
    interrupt_remove: [CONTAINER];
    prune_containers: [CONTAINER];
    prune_system: [UNUSED_VOLUME, CONTAINER];
    prune_volumes: [UNUSED_VOLUME, CONTAINER];
    prune_all_volumes: [UNUSED_VOLUME, CONTAINER];
    interrupt_prune: [UNUSED_VOLUME, CONTAINER];
};

/// The life of a pod and its PVC.
pub const PODS: &[Command] = commands! {
    up: [STOPPED];
    kill: [POD, RUNNING];
    create_pod: [NO_WRITER, NO_RELEASES, NO_POD, RUNNING];
    backup: [POD, RUNNING];
    move_clone: [NO_WRITER, NO_RELEASES, POD, RUNNING];
    delete_pod: [NO_WRITER, NO_RELEASES, POD, RUNNING];
    restore: [NO_WRITER, NO_RELEASES, BACKUP, NO_POD, RUNNING];
};

/// Moves, clones and backups of a volume that is being written.
pub const WRITERS: &[Command] = commands! {
    start_writer: [NO_WRITER, NO_RELEASES, RUNNING];
    move_twice_at_once: [WRITER, RUNNING];
    move_during_backup: [WRITER, RUNNING];
    clone_and_delete_source: [WRITER, RUNNING];
    fill_disk: [WRITER, RUNNING];
    break_disk: [WRITER, RUNNING];
};

/// Accidents of two releases of one chart, and the restores after them.
pub const RELEASES: &[Command] = commands! {
    install_releases: [NO_WRITER, NO_RELEASES, RUNNING];
    restart_container: [TWO_RELEASES, RUNNING];
    unmount_disk: [TWO_RELEASES, RUNNING];
    lose_directory: [TWO_RELEASES, RUNNING];
    lose_release: [TWO_RELEASES, RUNNING];
    replace_on_full_disk: [TWO_RELEASES, RUNNING];
    interrupt_replacement: [TWO_RELEASES, RUNNING];
};

/// Makes way for the commands that expect one node and one PVC.
const TRANSITIONS: &[Command] = commands! {
    stop_writer: [WRITER, RUNNING];
    uninstall_releases: [TWO_RELEASES, RUNNING];
};

/// The outcomes of `upgrade`.
pub const UPGRADES: &[Command] = commands! {
    upgrade: [NO_WRITER, NO_RELEASES, NOT_UPGRADED, POD, CONTAINER, RUNNING];
    upgrade_to_broken: [NO_WRITER, NO_RELEASES, POD, CONTAINER, RUNNING];
    roll_back: [NO_WRITER, NO_RELEASES, UPGRADED, POD, CONTAINER, RUNNING];
};

/// The forms of `reset`.
pub const RESETS: &[Command] = commands! {
    dry_run: [POD, CONTAINER];
    reset: [OTHERS_POD, POD, CONTAINER];
    reset_keeping_engine: [POD, CONTAINER];
    reset_keeping_volumes: [NO_WRITER, NO_RELEASES, POD, CONTAINER];
    reset_twice_by_context: [OTHERS_POD, POD, CONTAINER, CURRENT];
};

const RUNNING: Need = Need::new("up", |it| it.process.is_some());
const STOPPED: Need = Need::new("kill", |it| it.process.is_none());
const CURRENT: Need = Need::new("up", |it| it.is_current);
const POD: Need = Need::new("create_pod", |it| !it.namespaces.is_empty());
const OTHERS_POD: Need = Need { is_of_other: true, ..POD };
const NO_POD: Need = Need::new("delete_pod", |it| it.namespaces.is_empty());
const WRITER: Need = Need::new("start_writer", |it| it.has_writer);
const NO_WRITER: Need = Need::new("stop_writer", |it| !it.has_writer);
const TWO_RELEASES: Need = Need::new("install_releases", |it| it.has_releases);
const NO_RELEASES: Need = Need::new("uninstall_releases", |it| !it.has_releases);
const BACKUP: Need = Need::new("backup", |it| !it.saved.is_empty());
const CONTAINER: Need = Need::new("run", |it| !it.containers.is_empty());
const UNUSED_VOLUME: Need = Need::new("remove", Cluster::has_unused_anonymous_volume);
const UPGRADED: Need = Need::new("upgrade", |it| it.is_upgraded);
const NOT_UPGRADED: Need = Need::new("roll_back", |it| !it.is_upgraded);

/// Returns the commands of all groups.
pub fn all() -> impl Iterator<Item = &'static Command> {
    [CONTAINERS, PODS, WRITERS, RELEASES, TRANSITIONS, UPGRADES, RESETS].into_iter().flatten()
}

/// Returns the command of this name.
pub fn find(name: &str) -> Result<&'static Command> {
    all().find(|command| command.name == name).with_context(|| format!("no command is named {name}"))
}

impl Need {
    /// Returns the cluster that must be in this state, for a command on the cluster `index`.
    pub fn cluster(&self, index: usize) -> usize {
        if self.is_of_other { 1 - index } else { index }
    }

    const fn new(met_by: &'static str, is_met: fn(&Cluster) -> bool) -> Self {
        Self { is_met, met_by, is_of_other: false }
    }
}
