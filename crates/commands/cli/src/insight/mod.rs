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
    /// Shows who changed an object, when and how, even if it was deleted.
    History {
        #[command(flatten)]
        object: ObjectArguments,
        /// Output format.
        #[arg(long, short, value_name = "FORMAT", value_parser = ["json"])]
        output: Option<String>,
    },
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

pub(crate) async fn run(command: Command) -> Result<ExitCode> {
    match command {
        Command::Why { object, output } => {
            let (connection, discovery, resource, name) = object.resolve().await?;
            let report = explain(&connection.client, &discovery, &resource, &connection.namespace, &name).await?;
            print(output.is_some(), &report, &report.to_string())?;
        }
        Command::WhatIf(options) => what_if::run(&options).await?,
        Command::History { object, output } => {
            let (connection, _, resource, name) = object.resolve().await?;
            let changes = changes(&connection.client, &resource, &connection.namespace, &name).await?;
            let shown: Vec<Value> = changes.iter().map(Change::summary).collect();
            print(output.is_some(), &shown, &changes.iter().map(ToString::to_string).collect::<Vec<_>>().join("\n"))?;
        }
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
