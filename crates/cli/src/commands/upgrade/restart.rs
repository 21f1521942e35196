//! The command line with which an upgrade starts this node again.

use anyhow::Result;
use clap::ArgMatches;

use crate::Command;
use crate::commands::service::flags_of;
use crate::commands::{init, join, up};
use crate::settings::Repeater;

/// Tells the upgrade how to start this process again, if it may run a node.
pub fn allow_restart(command: &Command, matches: &ArgMatches) {
    if matches!(command, Command::Up(_) | Command::Init(_) | Command::Join(_) | Command::JoinControlPlane(_)) {
        let matches = matches.clone();
        coracle_upgrade::guard::set_arguments(Box::new(move || restart_arguments(&matches)));
    }
}

/// Returns this process's arguments without those of one run, such as `--from` or a token that has expired since.
fn restart_arguments(matches: &ArgMatches) -> Vec<String> {
    lasting_arguments(matches).unwrap_or_else(|error| {
        tracing::warn!("restarting with the original command line: {error:#}");
        crate::process_list::given_arguments()
    })
}

fn lasting_arguments(matches: &ArgMatches) -> Result<Vec<String>> {
    let lasting = |flags| crate::config::for_later_starts(flags, Repeater::Restart);
    let (command, flags) = match matches.subcommand_name() {
        Some("join") => ("join", join::member_flags(matches)?),
        Some("up") => ("up", lasting(flags_of::<up::Command>(matches, &[])?)),
        Some("init") => ("init --foreground", lasting(flags_of::<init::Options>(matches, &[])?)),
        // A control plane that has joined starts as its service does.
        _ => ("init --foreground", lasting(flags_of::<up::Options>(matches, &[])?)),
    };
    Ok(command.split(' ').map(str::to_owned).chain(flags).collect())
}
