//! Client commands: `kubectl`-compatible verbs and image management.
//!
//! All commands use the API ([`coracle_client`]) or, for the node's images, the control socket of the running cluster.
//! This crate never depends on server internals.

mod image;
mod kubectl;
mod place;

use std::process::ExitCode;

use clap::Subcommand;

pub use place::Place;

/// The subcommands of this crate, flattened into those of the binary.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Lists, loads, pulls, tags and removes the images of this node.
    #[command(subcommand)]
    Image(image::Command),
    /// Runs the most common kubectl commands, for machines without kubectl.
    Kubectl(kubectl::Arguments),
}

/// Runs one command.
pub async fn run(command: Command) -> anyhow::Result<ExitCode> {
    match command {
        Command::Image(command) => image::run(command).await,
        Command::Kubectl(arguments) => kubectl::run(arguments).await,
    }
}
