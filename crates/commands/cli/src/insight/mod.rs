//! Commands that explain what a cluster does: `why`, `what-if`, `history` and `undo`.

mod history;
mod snapshot;
mod undo;
mod what_if;
mod why;

use std::process::ExitCode;

use anyhow::{Result, bail};
use clap::{Args, Subcommand};
use coracle_api_meta::Value;

pub use crate::kubectl::connection::{Connection, Flags};
pub use crate::kubectl::discovery::{Discovery, Resource};
use crate::kubectl::selection::select;
pub use crate::kubectl::yaml::to_yaml;
pub use history::{Change, changes};
pub use why::{Finding, Report, explain};

#[derive(Debug, Subcommand)]
pub enum Command {
    /// Explains why an object is not working, and what would help.
    Why {
        #[command(flatten)]
        object: ObjectArguments,
        /// Output format.
        #[arg(long, short, value_name = "FORMAT", value_parser = ["json"])]
        output: Option<String>,
    },
    /// Shows where pods would go after applying a manifest or draining a node. Changes nothing.
    WhatIf(what_if::Options),
    /// Shows who changed an object, when and how, even if it was deleted; or the steps that made an image.
    History(HistoryOptions),
    /// Reverts the last change to an object, or restores it if it was deleted.
    Undo {
        #[command(flatten)]
        object: ObjectArguments,
        /// Reverts the change with this revision in `coracle history` instead.
        #[arg(long, value_name = "NUMBER")]
        revision: Option<u64>,
        /// Shows what would change, and changes nothing.
        #[arg(long)]
        dry_run: bool,
    },
}

#[derive(Debug, Args)]
pub struct ObjectArguments {
    /// The object, such as `deployment/web` or `pod web-1`.
    #[arg(required = true, num_args = 1..=2, value_name = "KIND/NAME")]
    what: Vec<String>,
    #[command(flatten)]
    connection: Flags,
}

impl ObjectArguments {
    async fn resolve(&self) -> Result<(Connection, Discovery, Resource, String)> {
        let connection = Connection::open(&self.connection)?;
        let discovery = Discovery::load(&connection.client).await?;
        let selected = select(&discovery, &self.what, false)?;
        let [one] = selected.as_slice() else { bail!("name one object, such as deployment/web") };
        let [name] = one.names.as_slice() else { bail!("name one object, such as {}/web", one.resource.singular) };
        let (resource, name) = (one.resource.clone(), name.clone());
        Ok((connection, discovery, resource, name))
    }
}

/// Docker has a `history` too, so the argument decides which is meant.
#[derive(Debug, Args)]
#[command(mut_arg("image", |arg| arg.index(1).value_name("KIND/NAME|IMAGE").help("An object such as `deployment/web`, or an image. An image of that name on this machine wins, unless -n is given")))]
#[group(id = "object_history")]
pub struct HistoryOptions {
    #[command(flatten)]
    image: crate::images::HistoryOptions,
    /// Name of the object, after its kind.
    #[arg(index = 2)]
    name: Option<String>,
    /// Namespace of the object [default: the context's, or `default`].
    #[arg(long, short, value_name = "NAME")]
    namespace: Option<String>,
    /// Output format for an object.
    #[arg(long, short, value_name = "FORMAT", value_parser = ["json"])]
    output: Option<String>,
}

impl HistoryOptions {
    async fn run(self) -> Result<()> {
        let is_object = self.name.is_some() || self.namespace.is_some() || self.output.is_some();
        let first = &self.image.image;
        if !is_object && (!first.contains('/') || self.image.has_table_flags() || self.image.is_stored()) {
            return crate::images::history(&self.image);
        }
        anyhow::ensure!(
            !self.image.has_table_flags(),
            "--format, --human, --no-trunc and --quiet apply to images only"
        );
        let what = std::iter::once(first.clone()).chain(self.name).collect();
        let object = ObjectArguments { what, connection: self.image.location().flags(self.namespace) };
        let (connection, _, resource, name) = match object.resolve().await {
            Err(error) if !is_object => {
                return Err(error.context(format!("no such image: {first}, and no such object")));
            }
            resolved => resolved?,
        };
        let changes = changes(&connection.client, &resource, &connection.namespace, &name).await?;
        let shown: Vec<Value> = changes.iter().map(Change::summary).collect();
        print(self.output.is_some(), &shown, &changes.iter().map(ToString::to_string).collect::<Vec<_>>().join("\n"))
    }
}

pub(crate) async fn run(command: Command) -> Result<ExitCode> {
    match command {
        Command::Why { object, output } => {
            let (connection, discovery, resource, name) = object.resolve().await?;
            let report = explain(&connection.client, &discovery, &resource, &connection.namespace, &name).await?;
            print(output.is_some(), &report, &report.to_string())?;
        }
        Command::WhatIf(options) => what_if::run(&options).await?,
        Command::History(options) => options.run().await?,
        Command::Undo { object, revision, dry_run } => {
            let (connection, _, resource, name) = object.resolve().await?;
            print(false, &(), &undo::run(&connection, &resource, &name, revision, dry_run).await?)?;
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// Prints JSON, or text whose control characters cannot act on the terminal.
fn print(as_json: bool, value: &impl serde::Serialize, text: &str) -> Result<()> {
    if as_json {
        println!("{}", coracle_json::to_string_pretty(value)?);
    } else {
        print!("{}", text.replace(|c: char| c.is_control() && c != '\n' && c != '\t', "\u{fffd}"));
    }
    Ok(())
}

/// Returns a count with its noun: `1 node`, `3 nodes`.
fn counted(count: usize, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}
