//! `rollout`: status, history, undo, restart, pause and resume.

mod revisions;
mod status;

use std::time::Duration;

use anyhow::{Result, ensure};
use clap::{Args, Subcommand};
use coracle_client::Patch;
use coracle_json::json;

use crate::fields::duration;
use crate::output::PrintFlags;
use crate::selection::{Needs, Selection, Source};
use crate::session::Session;
use crate::target::Target;
use crate::write::{WriteFlags, Writer};

#[derive(Debug, Args)]
pub struct Objects {
    /// Deployments, DaemonSets or StatefulSets, such as `deployment/web`.
    what: Vec<String>,
    #[command(flatten)]
    selection: Selection,
}

#[derive(Debug, Args)]
pub struct Change {
    #[command(flatten)]
    objects: Objects,
    #[command(flatten)]
    write: WriteFlags,
}

#[derive(Debug, Subcommand)]
pub enum Command {
    /// Waits until a rollout has finished.
    Status {
        #[command(flatten)]
        objects: Objects,
        /// With `=false`, prints the status once.
        #[arg(long, short, default_value_t = true)]
        watch: bool,
        /// How long to wait; 0 for no limit.
        #[arg(long, default_value = "0s", value_parser = duration)]
        timeout: Duration,
        /// Fails if the Deployment moves on from this revision; 0 for the newest.
        #[arg(long, default_value_t = 0)]
        revision: u32,
    },
    /// Lists the revisions.
    History {
        #[command(flatten)]
        objects: Objects,
        /// Shows the pod template of this revision.
        #[arg(long, default_value_t = 0)]
        revision: i64,
        #[command(flatten)]
        print: PrintFlags,
    },
    /// Returns to an earlier revision.
    Undo {
        #[command(flatten)]
        objects: Objects,
        /// The revision; 0 for the previous one.
        #[arg(long, default_value_t = 0)]
        to_revision: i64,
        #[command(flatten)]
        write: WriteFlags,
    },
    /// Replaces all pods.
    Restart(Change),
    /// Stops acting on changes of a Deployment.
    Pause(Change),
    /// Continues a paused Deployment.
    Resume(Change),
}

pub async fn run(session: &Session, command: &Command) -> Result<()> {
    let (objects, writer) = match command {
        Command::Status { objects, .. } => (objects, WriteFlags::default().writer("")?),
        Command::History { objects, print, .. } => {
            (objects, WriteFlags { print: print.clone(), ..WriteFlags::default() }.writer("")?)
        }
        Command::Undo { objects, write, .. } => (objects, write.writer("kubectl")?),
        Command::Restart(change) | Command::Pause(change) | Command::Resume(change) => {
            (&change.objects, change.write.writer("kubectl-rollout")?)
        }
    };
    ensure!(!objects.what.is_empty() || !objects.selection.files.is_empty(), "required resource not specified");
    let found =
        objects.selection.load(session, &objects.what, Needs { implies_all: true, ..Source::Server.into() }).await?;
    if found.is_empty() && !matches!(command, Command::History { .. } | Command::Undo { .. }) {
        session.report_no_resources(!objects.selection.all_namespaces);
    }

    let act = async |mut target: Target| {
        let has_rollouts = target.resource.gvr.group == "apps"
            && ["Deployment", "DaemonSet", "StatefulSet"].contains(&&*target.resource.kind);
        match command {
            Command::Pause(_) => set_paused(&mut target, true, &writer).await,
            Command::Resume(_) => set_paused(&mut target, false, &writer).await,
            _ if !has_rollouts => anyhow::bail!("{} has no rollouts", target.qualified_name()),
            Command::Status { watch, timeout, revision, .. } => {
                status::follow(&target, *watch, *timeout, *revision).await
            }
            Command::History { revision, .. } => revisions::history(&target, *revision, &writer.printer).await,
            Command::Undo { to_revision, .. } => revisions::undo(&mut target, *to_revision, &writer).await,
            Command::Restart(_) => restart(&mut target, &writer).await,
        }
    };
    found.each(act).await
}

fn described(target: &Target) -> String {
    format!("{} {:?}", target.resource.gvr.group_resource(), target.name())
}

async fn restart(target: &mut Target, writer: &Writer) -> Result<()> {
    const RESTARTED_AT: &str = "kubectl.kubernetes.io/restartedAt";
    ensure!(
        target.object["spec"]["paused"] != true,
        "{} can't restart paused deployment (run rollout resume first)",
        described(target)
    );

    let now = jiff::Timestamp::now();
    // A second restart within a second must change the template too.
    let is_repeated =
        target.object["spec"]["template"]["metadata"]["annotations"][RESTARTED_AT] == *format!("{now:.0}");
    let time = if is_repeated { format!("{now:.9}") } else { format!("{now:.0}") };
    writer
        .patch(
            target,
            &Patch::Merge(json!({"spec": {"template": {"metadata": {"annotations": {RESTARTED_AT: time}}}}})),
        )
        .await?;
    writer.report(&target.object, "restarted")
}

async fn set_paused(target: &mut Target, paused: bool, writer: &Writer) -> Result<()> {
    let (action, state, outcome) =
        if paused { ("pausing", "already", "paused") } else { ("resuming", "not", "resumed") };
    ensure!(target.resource.kind == "Deployment", "{} {action} is not supported", described(target));
    ensure!((target.object["spec"]["paused"] == true) != paused, "{} is {state} paused", described(target));
    writer.patch(target, &Patch::Merge(json!({"spec": {"paused": paused.then_some(true)}}))).await?;
    writer.report(&target.object, outcome)
}
