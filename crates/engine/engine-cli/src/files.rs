//! `cp`, `diff` and `commit`.

use std::process::ExitCode;

use anyhow::{Result, bail};
use clap::{ArgAction, Args};
use coracle_engine::CopyOptions;
use coracle_image::{History, Reference};
use coracle_location::ClusterLocation;

use crate::flags::values;
use crate::{open, print};

#[derive(Debug, Args)]
pub struct Cp {
    #[command(flatten)]
    location: ClusterLocation,
    /// Keeps the owners of the files. Otherwise the copies belong to root.
    #[arg(long, short)]
    archive: bool,
    /// Copies the target of SOURCE if that is a symlink.
    #[arg(long, short = 'L')]
    follow_link: bool,
    /// CONTAINER:PATH, a path of the host, or `-` for a tar archive on standard input. DIR/. copies a directory's contents.
    source: String,
    /// CONTAINER:PATH, a path of the host, or `-` for a tar archive on standard output.
    destination: String,
}

impl Cp {
    pub(crate) fn run(&self) -> Result<ExitCode> {
        let engine = open(&self.location)?;
        let options = CopyOptions { keep_owners: self.archive, to_user: self.archive, follow_link: self.follow_link };
        match (in_container(&self.source), in_container(&self.destination)) {
            (Some((name, path)), None) => {
                coracle_rootless::check_host_path(self.destination.as_ref())?;
                engine.copy_out(&engine.container(name)?, path, &self.destination, options)?
            }
            (None, Some((name, path))) => {
                coracle_rootless::check_host_path(self.source.as_ref())?;
                engine.copy_in(&engine.container(name)?, &self.source, path, options)?
            }
            _ => bail!("exactly one of the source and the destination must be CONTAINER:PATH"),
        }
        Ok(ExitCode::SUCCESS)
    }
}

/// Splits `CONTAINER:PATH`. A path of the host that contains a colon must start with `/` or `.`.
fn in_container(argument: &str) -> Option<(&str, &str)> {
    argument.split_once(':').filter(|_| !argument.starts_with(['/', '.']))
}

#[derive(Debug, Args)]
pub struct Diff {
    #[command(flatten)]
    location: ClusterLocation,
    /// Name, ID or unique ID prefix.
    container: String,
}

impl Diff {
    pub(crate) fn run(&self) -> Result<ExitCode> {
        let engine = open(&self.location)?;
        let changes = engine.diff(&engine.container(&self.container)?)?;
        let lines = changes.iter().map(|change| format!("{} {}\n", change.kind, change.path.display()));
        print(&lines.collect::<String>()).map(|()| ExitCode::SUCCESS)
    }
}

#[derive(Debug, Args)]
pub struct Commit {
    #[command(flatten)]
    location: ClusterLocation,
    /// Author of the image.
    #[arg(long, short)]
    author: Option<String>,
    /// Applies a Dockerfile instruction, such as CMD or ENV, to the image's configuration.
    #[arg(long, short, value_name = "INSTRUCTION")]
    change: Vec<String>,
    /// Comment for the image's history.
    #[arg(long, short)]
    message: Option<String>,
    /// Pauses the container while its files are read.
    #[arg(long, short, value_name = "BOOL", action = ArgAction::Set, value_parser = values::boolean)]
    #[arg(num_args = 0..=1, require_equals = true, default_value = "true", default_missing_value = "true")]
    pause: bool,
    /// Name, ID or unique ID prefix.
    container: String,
    /// Name of the new image.
    #[arg(value_name = "REPOSITORY[:TAG]", value_parser = Reference::parse)]
    name: Option<Reference>,
}

impl Commit {
    pub(crate) fn run(self) -> Result<ExitCode> {
        let engine = open(&self.location)?;
        let container = engine.container(&self.container)?;
        let mut config = engine.image_config(&container)?;
        if !self.change.is_empty() {
            coracle_dockerfile::apply_changes(&mut config, &self.change)?;
        }
        config.author = self.author.unwrap_or_default();
        let history = History {
            created_by: container.config().arguments().join(" "),
            author: config.author.clone(),
            comment: self.message.unwrap_or_default(),
            ..History::default()
        };
        let image = engine.commit(&container, (config, history), self.name.as_slice(), self.pause)?;
        print(&format!("{}\n", image.id)).map(|()| ExitCode::SUCCESS)
    }
}
