//! Docker's image commands. They open the node's image store directly, so they need no running cluster.
//!
//! `image ls`, `load`, `pull`, `tag` and `rm` do the same work as `images`, `load`, `pull`, `tag` and `rmi`, with flags and
//! output of their own (module `image`).

/// Like `print!`, but ignores a closed standard output instead of panicking.
macro_rules! output {
    ($($text:tt)*) => {{
        use std::io::Write as _;
        let _ = write!(std::io::stdout(), $($text)*);
    }};
}

mod archive;
mod build;
pub(crate) mod docker_config;
mod fetch;
mod image;
mod list;
mod login;
pub(crate) mod nodes;
mod progress;
mod remove;
mod store;
mod transfer;

use std::process::ExitCode;

use anyhow::Result;
use clap::Subcommand;
use coracle_engine::images::{familiar, has_tag};
pub use list::{HistoryOptions, history};
pub(crate) use store::open_store;
pub(crate) use transfer::pull;

/// The top-level commands.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// The commands that exist both at the top level and below `image`.
    #[command(flatten)]
    Shared(SharedCommand),
    /// Lists images.
    Images(list::ListOptions),
    /// Downloads an image from a registry.
    Pull(transfer::PullOptions),
    /// Loads images from an archive of `docker save` or an OCI layout.
    Load(archive::LoadOptions),
    /// Adds a name to an image.
    Tag(transfer::TagOptions),
    /// Removes images.
    Rmi(remove::RemoveOptions),
    /// Checks and stores the credentials for a registry.
    Login(login::LoginOptions),
    /// Removes the stored credentials for a registry.
    Logout(login::LogoutOptions),
    /// Manages the build cache.
    #[command(subcommand)]
    Builder(BuilderCommand),
    /// Manages the images of this node.
    #[command(subcommand)]
    Image(image::Command),
}

/// The commands that exist both at the top level and below `image`.
#[derive(Debug, Subcommand)]
pub enum SharedCommand {
    /// Builds an image from a Dockerfile.
    Build(Box<build::Options>),
    /// Uploads an image to a registry.
    Push(transfer::PushOptions),
    /// Writes images to an archive that is both an OCI layout and in the format of `docker save`.
    Save(archive::SaveOptions),
}

/// The commands below `image` that have Docker's flags and output.
#[derive(Debug, Subcommand)]
pub enum ImageCommand {
    /// The commands that exist both at the top level and below `image`.
    #[command(flatten)]
    Shared(SharedCommand),
    /// Shows the steps that made an image.
    History(list::HistoryOptions),
    /// Shows the configuration and the layers of images.
    Inspect(list::InspectOptions),
    /// Removes images that have no tag and that no container or pod uses.
    Prune(remove::PruneOptions),
}

/// The commands below `builder`.
#[derive(Debug, Subcommand)]
pub enum BuilderCommand {
    /// Removes the build cache.
    Prune(remove::PruneCacheOptions),
}

impl Command {
    /// Returns whether this is `build`, the only one that runs containers.
    #[must_use]
    pub fn is_build(&self) -> bool {
        use image::Command::Direct;
        matches!(
            self,
            Self::Shared(SharedCommand::Build(_)) | Self::Image(Direct(ImageCommand::Shared(SharedCommand::Build(_))))
        )
    }
}

/// Runs one command.
#[coracle_tasks::boxed(?Send)]
pub async fn run(command: Command) -> Result<ExitCode> {
    match command {
        Command::Image(command) => return image::run(command).await,
        Command::Shared(command) => return run_shared(command).await,
        Command::Rmi(options) => return remove::remove(&options),
        Command::Images(options) => list::list(&options),
        Command::Pull(options) => transfer::pull_command(options).await,
        Command::Load(options) => archive::load(&options),
        Command::Tag(options) => transfer::tag(&options),
        Command::Login(options) => login::login(options).await,
        Command::Logout(options) => login::logout(&options),
        Command::Builder(BuilderCommand::Prune(options)) => remove::prune_cache(&options),
    }
    .map(|()| ExitCode::SUCCESS)
}

async fn run_image_command(command: ImageCommand) -> Result<ExitCode> {
    match command {
        ImageCommand::Shared(command) => run_shared(command).await,
        ImageCommand::History(options) => list::history(&options).map(|()| ExitCode::SUCCESS),
        ImageCommand::Inspect(options) => list::inspect_command(&options),
        ImageCommand::Prune(options) => remove::prune(&options).map(|()| ExitCode::SUCCESS),
    }
}

async fn run_shared(command: SharedCommand) -> Result<ExitCode> {
    match command {
        SharedCommand::Build(options) => build::run(*options).await,
        SharedCommand::Push(options) => transfer::push(options).await,
        SharedCommand::Save(options) => archive::save(&options),
    }
    .map(|()| ExitCode::SUCCESS)
}

/// Runs `action` for each image, reports each failure, and fails if there was one.
fn for_each(images: &[String], mut action: impl FnMut(&str) -> Result<()>) -> ExitCode {
    let mut code = ExitCode::SUCCESS;
    for image in images {
        if let Err(error) = action(image) {
            complain!("coracle: {error:#}");
            code = ExitCode::FAILURE;
        }
    }
    code
}

/// Describes an image as `docker image inspect` does.
pub(crate) fn inspect(store: &coracle_image::ImageStore, name: &str) -> Result<coracle_json::Value> {
    Ok(coracle_engine::images::inspect_image(store, name)?)
}

/// Returns the first 12 digits of a digest.
fn short_id(digest: &coracle_image::Digest) -> &str {
    &digest.hex()[..12]
}
