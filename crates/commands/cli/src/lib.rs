//! Client commands: `kubectl`-compatible verbs and image management.
//!
//! `kubectl` uses the API ([`coracle_client`]). Docker's image commands ([`images`]) open the node's image store;
//! `image ls`, `load`, `pull`, `tag` and `rm` go through the control socket of the node while it runs.

mod image;
pub mod images;
pub mod insight;
mod kubectl;
mod location;
mod unsupported;

use std::process::ExitCode;

use clap::Subcommand;

pub use location::ClusterLocation;
pub use unsupported::unsupported_flag_message;

/// The subcommands of this crate, flattened into those of the binary.
#[derive(Debug, Subcommand)]
pub enum Command {
    #[command(flatten)]
    Images(images::Command),
    /// Manages the images of this node.
    #[command(subcommand)]
    Image(image::Command),
    /// Runs the most common kubectl commands, for machines without kubectl.
    Kubectl(kubectl::Arguments),
    #[command(flatten)]
    Insight(insight::Command),
}

/// Runs one command.
pub async fn run(command: Command) -> anyhow::Result<ExitCode> {
    match command {
        Command::Image(command) => image::run(command).await,
        Command::Images(command) => images::run(command).await,
        Command::Insight(command) => insight::run(command).await,
        Command::Kubectl(arguments) => kubectl::run(arguments).await,
    }
}
