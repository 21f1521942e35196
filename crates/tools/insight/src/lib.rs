//! Commands that explain what a cluster does: `why`, `what-if`, `history` and `undo`. `status` takes its trial of a new pod
//! and the failing work from here.

mod history;
mod listener;
mod snapshot;
mod undo;
mod what_if;
mod why;

use std::io::Write as _;
use std::process::ExitCode;

use anyhow::{Result, bail};
use clap::{Args, Subcommand};
use coracle_api_meta::Value;
use coracle_kubectl::{Connection, Discovery, Flags, Resource, select, to_yaml};

pub use history::{Change, changes, diff};
pub use listener::{Listener, find_listener};
pub use undo::{Undone, run as undo};
pub use what_if::{Forecast, what_if};
pub use why::{
    Failing, FailingWork, Finding, Graph, Link, Node, Problem, Report, State, Subject, Survey, Trial, Verdict, explain,
    failing_until, failing_work, graph, survey, try_new_pod,
};

/// The exit code of `why --exit-code` if no fault was found and something that matters was not checked.
const EXIT_UNKNOWN: u8 = 3;
/// The exit code of `undo` if the object is back without its data, as that of `restore`.
const EXIT_INCOMPLETE: u8 = 3;

/// The subcommands of this crate, flattened into those of the binary. It adds `history`, which Docker has too.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Explains why an object is not working, and what would help. Without an object, lists all that is wrong.
    Why(WhyOptions),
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

/// The arguments of `why`.
#[derive(Debug, Args)]
pub struct WhyOptions {
    /// The object, such as `deployment/web` or `pod web-1` [default: all in the namespace].
    #[arg(num_args = 0..=2, value_name = "KIND/NAME")]
    what: Vec<String>,
    /// Lists what is wrong in all namespaces, and with nodes and other cluster-scoped objects.
    #[arg(long, short = 'A', conflicts_with = "what")]
    all_namespaces: bool,
    /// Exits with 1 if a fault was found, and with 3 if none was but something that matters could not be checked.
    #[arg(long)]
    exit_code: bool,
    /// Only reads objects and logs: runs no command in pods and opens no connection to them.
    #[arg(long)]
    read_only: bool,
    /// Output format.
    #[arg(long, short, value_name = "FORMAT", value_parser = ["json"])]
    output: Option<String>,
    #[command(flatten)]
    connection: Flags,
}

impl WhyOptions {
    async fn run(self) -> Result<ExitCode> {
        let as_json = self.output.is_some();
        let enters_pods = !self.read_only;
        let verdict = if self.what.is_empty() {
            let Connection { client, namespace, .. } = &Connection::open(&self.connection)?;
            let discovery = &discover(client, &self.connection).await?;
            let inquiry = why::Inquiry { client, discovery, enters_pods };
            let survey = inquiry.survey((!self.all_namespaces).then_some(namespace.as_str())).await?;
            let scope = if self.all_namespaces { "Cluster".to_owned() } else { format!("Namespace {namespace}") };
            print(as_json, &survey, &format!("{scope}: {survey}"))?;
            survey.verdict
        } else {
            let arguments = ObjectArguments { what: self.what, connection: self.connection };
            let Object { connection, discovery, resource, name } = &arguments.resolve().await?;
            let inquiry = why::Inquiry { client: &connection.client, discovery, enters_pods };
            let report = inquiry.explain(resource, &connection.namespace, name).await?;
            print(as_json, &report, &report.to_string())?;
            report.verdict
        };
        Ok(match verdict {
            Verdict::Broken if self.exit_code => ExitCode::FAILURE,
            Verdict::Unknown if self.exit_code => ExitCode::from(EXIT_UNKNOWN),
            _ => ExitCode::SUCCESS,
        })
    }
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
        let discovery = discover(&connection.client, &self.connection).await?;
        let selected = select(&discovery, &self.what, false)?;
        let [one] = selected.as_slice() else { bail!("name one object, such as deployment/web") };
        let [name] = one.names.as_slice() else { bail!("name one object, such as {}/web", one.resource.singular) };
        let resource = one.resource.clone();
        let name = name.clone();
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
#[coracle_tasks::boxed(?Send)]
pub async fn run(command: Command) -> Result<ExitCode> {
    match command {
        Command::Why(options) => return options.run().await,
        Command::WhatIf(options) => what_if::run(&options).await?,
        Command::Undo { object, revision, dry_run } => {
            let Object { connection, resource, name, .. } = object.resolve().await?;
            let undone = undo::run(&connection, &resource, &name, revision, dry_run).await?;
            print(false, &(), &undone.text)?;
            if undone.lacks_data {
                return Ok(ExitCode::from(EXIT_INCOMPLETE));
            }
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// This is the first request of each command, so it is the one that finds a stopped cluster.
async fn discover(client: &coracle_client::Client, flags: &Flags) -> Result<Discovery> {
    Discovery::load(client).await.map_err(|error| coracle_kubectl::explain_stopped(error, flags))
}

/// Prints JSON, or text whose control characters cannot act on the terminal.
fn print(as_json: bool, value: &impl serde::Serialize, text: &str) -> Result<()> {
    if as_json {
        writeln!(std::io::stdout(), "{}", coracle_json::to_string_pretty(value)?)?;
    } else {
        write!(std::io::stdout(), "{}", printable(text))?;
    }
    Ok(())
}

/// Replaces control characters, and those that reverse the order in which text is shown.
fn printable(text: &str) -> String {
    let reorders = |c: char| matches!(c, '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
    text.replace(|c: char| (c.is_control() && c != '\n' && c != '\t') || reorders(c), "\u{fffd}")
}

/// Returns a count with its noun: `1 node`, `3 nodes`.
#[must_use]
pub fn counted(count: usize, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

#[cfg(test)]
mod tests {
    #[test]
    fn text_cannot_act_on_the_terminal() {
        assert_eq!(super::printable("\u{1b}[2J\u{9b}\r\u{202e}é\t\n").replace('\u{fffd}', "?"), "?[2J???é\t\n");
    }
}
