//! Named clusters: `up --name`, and `coracle cluster`.
//!
//! A named cluster is a directory with an ordinary data directory, the flags of its last start and its log. This crate runs
//! `coracle up` and `coracle reset` on that data directory as child processes. So it enters no namespace, and deletes
//! nothing but its own few files.

mod artifacts;
mod cluster;
mod descendants;
mod ingress;
mod launch;
mod log;
mod logout;
mod plan;
mod port;
mod record;
mod run;
mod signals;

use std::io::Write as _;
use std::process::ExitCode;

use anyhow::{Context as _, Result};
use clap::Subcommand;

pub use crate::cluster::Cluster;
use crate::cluster::{Locked, Removal};
pub use crate::ingress::record_ingress;
pub use crate::launch::{Start, leave_terminal, remember, report_ready};
pub use crate::log::limit_log;
pub use crate::plan::Name;
use crate::plan::State;
pub use crate::record::{first_directory, flags_of_next_start};
use crate::signals::Signals;

/// The subcommands of `coracle cluster`.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Lists your named clusters.
    #[command(visible_alias = "list")]
    Ls {
        /// Prints only the names.
        #[arg(long, short)]
        quiet: bool,
    },
    /// Starts a stopped cluster in the background with the flags that it last had, and returns when it is Ready.
    Start {
        /// Name of the cluster.
        name: Name,
    },
    /// Stops a cluster and its pods, which frees its memory. Pods get their preStop hooks and grace periods. Its objects,
    /// images and volumes stay.
    Stop {
        /// Name of the cluster.
        name: Name,
        /// Kills the pods at once. What they have not saved is lost.
        #[arg(long)]
        now: bool,
    },
    /// Prints the log of a cluster that was started in the background.
    Logs {
        /// Name of the cluster.
        name: Name,
        /// Prints new lines until the cluster stops.
        #[arg(long, short)]
        follow: bool,
    },
    /// Stops a cluster and deletes it with its PVs and context, as `reset --yes` does. Your images and
    /// containers stay. Succeeds if there is no such cluster.
    #[command(visible_alias = "remove")]
    Rm {
        /// Name of the cluster.
        name: Name,
    },
    /// Starts a private cluster, runs a command with its kubeconfig, removes the cluster and exits with the command's code.
    /// The code is 125 if the cluster fails.
    Run(run::Options),
    /// Keeps the cluster of `run` until standard input ends.
    #[command(hide = true)]
    Hold {
        /// Name of the cluster.
        name: Name,
        /// Flags of `up`.
        #[arg(last = true)]
        flags: Vec<String>,
    },
}

/// Runs one subcommand.
#[coracle_tasks::boxed(?Send)]
pub async fn run(command: Command) -> Result<ExitCode> {
    match command {
        Command::Ls { quiet } => list(quiet),
        Command::Start { name } => start(&Cluster::find(name)?).await?,
        Command::Stop { name, now } => {
            let cluster = Cluster::find(name)?;
            cluster.lock()?.stop(now).await?;
            say(&format!("Stopped the cluster {}.\n", cluster.name));
        }
        Command::Logs { name, follow } => log::print(&Cluster::find(name)?, follow).await?,
        Command::Rm { name } => remove(name).await?,
        Command::Run(options) => return Ok(run::run(&options).await),
        Command::Hold { name, flags } => run::hold(&Cluster::new(name), flags).await?,
    }
    Ok(ExitCode::SUCCESS)
}

/// Creates or starts a cluster. Unless it is to `detach`, this process becomes the cluster.
pub async fn up(cluster: &Cluster, start: &Start, detach: bool) -> Result<()> {
    let locked = cluster.lock()?;
    if !detach {
        return launch::in_foreground(&locked, start);
    }
    start_in_background(&locked, start).await
}

async fn start_in_background(locked: &Locked<'_>, start: &Start) -> Result<()> {
    let mut signals = Signals::new()?;
    say(&launch::in_background(locked, start, signals.received()).await?);
    if let Some(warning) = locked.cluster.data_dir.lock_holder().and_then(logout::warning) {
        complain(&format!("warning: {warning}"));
    }
    Ok(())
}

async fn start(cluster: &Cluster) -> Result<()> {
    let locked = cluster.lock()?;
    if cluster.state() == State::Running {
        say(&format!("The cluster {} is running already.\n", cluster.name));
        for target in coracle_bootstrap::lost_contexts(&cluster.data_dir)? {
            let context = coracle_bootstrap::restore_context(&cluster.data_dir, &target)?;
            say(&format!("The context `{context}` is in {} again.\n", target.path.display()));
        }
        return Ok(());
    }

    let remedy = || format!("the cluster's flags are lost: give them to `coracle up --detach --name {}`", cluster.name);
    let start = Start { lasting: record::load(&cluster.record())?.with_context(remedy)?, once: Vec::new() };
    // Checked first, because the port of a failed start may stay open for a moment.
    let port_advice = port::advice(cluster, &start.lasting);
    start_in_background(&locked, &start).await.map_err(|error| match port_advice {
        Some(advice) => anyhow::anyhow!("{error:#}\n{advice}"),
        None => error,
    })
}

/// A script's clean-up may run twice, or before its first start.
async fn remove(name: Name) -> Result<()> {
    match Cluster::find(name) {
        Ok(cluster) => say(&cluster.lock()?.remove(Removal::KeepEngine).await?),
        Err(absent) => complain(&format!("nothing to remove: {absent}")),
    }
    Ok(())
}

fn list(quiet: bool) {
    let clusters = Cluster::all();
    if quiet {
        return clusters.iter().for_each(|cluster| say(&format!("{}\n", cluster.name)));
    }

    let row = |cluster: &Cluster| {
        let Cluster { name, data_dir, .. } = cluster;
        let api = coracle_bootstrap::load_settings(data_dir).map_or_else(|_| "-".to_owned(), |it| it.listen);
        let state = format!("{:?}", cluster.state());
        [name.to_string(), state, format!("coracle-{name}"), api, data_dir.root().display().to_string()]
    };
    let heading = ["NAME", "STATE", "CONTEXT", "API", "DATA DIRECTORY"].map(str::to_owned);
    say(&plan::table(&Vec::from_iter(std::iter::once(heading).chain(clusters.iter().map(row)))));
}

/// A closed standard output must not interrupt the work.
fn say(text: &str) {
    let _ = std::io::stdout().write_all(text.as_bytes());
}

/// Nor must a terminal that has hung up.
fn complain(text: &str) {
    let _ = writeln!(std::io::stderr(), "coracle: {}", text.trim_end());
}

/// Returns a command that runs this binary.
fn coracle() -> Result<tokio::process::Command> {
    Ok(tokio::process::Command::new(std::env::current_exe().context("find this binary")?))
}
