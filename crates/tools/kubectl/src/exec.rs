//! `exec`.

use anyhow::{Result, ensure};
use clap::Args;

use crate::errors::usage;
use crate::manifest::Files;
use crate::pod::{self, PodFlags};
use crate::selection::Selection;
use crate::session::Session;
use crate::stream::StreamFlags;

#[derive(Debug, Args)]
pub struct Options {
    /// `POD`, or an object that selects pods, such as `deployment/NAME`.
    pod: Vec<String>,
    /// Command and its arguments.
    #[arg(last = true)]
    command: Vec<String>,
    /// Container name, if the pod has several.
    #[arg(long, short)]
    container: Option<String>,
    /// Manifest that names the pod.
    #[arg(long, short, value_name = "FILE")]
    filename: Vec<std::path::PathBuf>,
    #[command(flatten)]
    finding: PodFlags,
    #[command(flatten)]
    stream: StreamFlags,
}

pub async fn run(session: &Session, options: &Options) -> Result<()> {
    let count = options.pod.len() + options.filename.len();
    ensure!(
        count < 2,
        usage("exec", "exec [POD] [COMMAND] is not supported anymore. Use exec [POD] -- [COMMAND] instead")
    );
    ensure!(count > 0, "pod, type/name or --filename must be specified");
    ensure!(!options.command.is_empty(), "you must specify at least one command for the container");

    let selection = Selection::of(&Files { filename: options.filename.clone(), ..Files::default() }, "");
    let objects = pod::objects(session, &options.pod, &selection).await?;
    ensure!(objects.len() == 1, "cannot exec into multiple objects at a time");
    let pod = options.finding.best(session, &objects[0]).await?;
    pod::require_active(&pod, "exec into")?;

    let container = pod::container(options.container.as_deref(), &pod, options.stream.quiet)?;
    let command: Vec<&str> = options.command.iter().map(String::as_str).collect();
    let stream = options.stream.usable();
    stream.relay(stream.open(&session.client, &pod, &container, &command).await?).await
}
