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
use coracle_kubectl::{Connection, Discovery, Flags, Resource, select, to_yaml};

pub use history::{Change, changes};
pub use why::{Finding, Report, explain};

/// The subcommands of this crate, flattened into those of the binary. It adds `history`, which Docker has too.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Explains why an object is not working, and what would help.
    Why {
        /// The object, and the cluster that it is in.
        #[command(flatten)]
        object: ObjectArguments,
        /// Output format.
        #[arg(long, short, value_name = "FORMAT", value_parser = ["json"])]
        output: Option<String>,
    },
    /// Shows where pods would go after applying a manifest or draining a node. Changes nothing.
    WhatIf(what_if::Options),
    /// Reverts the last change to an object, or restores it if it was deleted.
    Undo {
        /// The object, and the cluster that it is in.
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

/// An object as the user names it.
#[derive(Debug, Args)]
pub struct ObjectArguments {
    /// The object, such as `deployment/web` or `pod web-1`.
    #[arg(required = true, num_args = 1..=2, value_name = "KIND/NAME")]
    pub what: Vec<String>,
    /// The cluster and namespace.
    #[command(flatten)]
    pub connection: Flags,
}

/// An object whose kind the cluster serves. It need not exist.
pub struct Object {
    connection: Connection,
    discovery: Discovery,
    resource: Resource,
    name: String,
}

impl ObjectArguments {
    /// Connects to the cluster and looks up the object's kind.
    pub async fn resolve(&self) -> Result<Object> {
        let connection = Connection::open(&self.connection)?;
        let discovery = Discovery::load(&connection.client).await?;
        let selected = select(&discovery, &self.what, false)?;
        let [one] = selected.as_slice() else { bail!("name one object, such as deployment/web") };
        let [name] = one.names.as_slice() else { bail!("name one object, such as {}/web", one.resource.singular) };
        let (resource, name) = (one.resource.clone(), name.clone());
        Ok(Object { connection, discovery, resource, name })
    }
}

impl Object {
    /// Prints the changes to the object, as text or as JSON.
    pub async fn print_history(&self, as_json: bool) -> Result<()> {
        let Self { connection, resource, name, .. } = self;
        let changes = changes(&connection.client, resource, &connection.namespace, name).await?;
        let shown: Vec<Value> = changes.iter().map(Change::summary).collect();
        print(as_json, &shown, &changes.iter().map(ToString::to_string).collect::<Vec<_>>().join("\n"))
    }
}

/// Runs one command.
pub async fn run(command: Command) -> Result<ExitCode> {
    match command {
        Command::Why { object, output } => {
            let Object { connection, discovery, resource, name } = object.resolve().await?;
            let report = explain(&connection.client, &discovery, &resource, &connection.namespace, &name).await?;
            print(output.is_some(), &report, &report.to_string())?;
        }
        Command::WhatIf(options) => what_if::run(&options).await?,
        Command::Undo { object, revision, dry_run } => {
            let Object { connection, resource, name, .. } = object.resolve().await?;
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
