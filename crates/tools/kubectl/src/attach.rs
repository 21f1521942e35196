//! `attach`, and how `run` and `debug` join the container that they made.

use std::io::Write as _;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use clap::Args;
use coracle_api_meta::{ObjectExt as _, Value};
use coracle_streams::RemoteClient;

use crate::listing::{escape, wait_for};
use crate::logs;
use crate::pod::{self, PodFlags};
use crate::session::Session;
use crate::stream::{StreamFlags, send_input};

#[derive(Debug, Args)]
pub struct Options {
    /// `POD`, or an object that selects pods, such as `deployment/NAME`.
    #[arg(required = true, num_args = 1..=2)]
    pod: Vec<String>,
    /// Container name, if the pod has several.
    #[arg(long, short)]
    container: Option<String>,
    #[command(flatten)]
    finding: PodFlags,
    #[command(flatten)]
    stream: StreamFlags,
}

pub async fn run(session: &Session, options: &Options) -> Result<()> {
    let pod = options.finding.best(session, &pod::object(session, &options.pod.join("/")).await?).await?;
    pod::require_active(&pod, "attach")?;
    let name = pod::container(options.container.as_deref(), &pod, options.stream.quiet)?;

    let tty = pod::containers(&pod).any(|container| container["name"] == *name && container["tty"] == true);
    if options.stream.tty && !tty && !options.stream.quiet {
        eprintln!("error: Unable to use a TTY - container {name} did not allocate one");
    }
    let stream = StreamFlags { tty, ..options.stream }.usable();
    announce(stream);
    stream.relay(stream.open(&session.client, &pod, &name, &[]).await?).await
}

/// Waits for a new container to start, and relays its streams until it ends. What it printed before is not lost.
pub async fn join(session: &Session, pod: &Value, container: &str, flags: StreamFlags, limit: Duration) -> Result<()> {
    let status = wait_for_status(session, pod, container, limit, &mut has_started).await?;
    let log = format!("{}?container={}", pod::path(pod, "log"), escape(container));
    let followed = format!("{log}&follow=true");
    if !flags.stdin || termination(&status).is_some() {
        return logs::print(session, &followed, None).await;
    }

    // A user may have the right to attach, and none to read logs.
    let read_log = async || session.client.get(&log).await.unwrap_or_default();
    let stream = flags.usable();
    let before = read_log().await;
    let remote = match stream.open(&session.client, pod, container, &[]).await {
        Ok(remote) => remote,
        Err(error) => {
            eprintln!("warning: couldn't attach to pod/{}, falling back to streaming logs: {error:#}", pod.name());
            return logs::print(session, &log, None).await;
        }
    };
    announce(stream);

    let after = read_log().await;
    if stream.tty || after == before {
        std::io::stdout().write_all(&after)?;
        std::io::stdout().flush()?;
        return stream.relay(remote).await;
    }
    // It printed meanwhile, so where the stream begins in the log is unknown. The log has all, once.
    let RemoteClient { stdin, stdout, stderr, status: _status, resize: _resize } = remote;
    drop((stdout, stderr));
    tokio::select! {
        printed = logs::print(session, &followed, None) => printed,
        Err(error) = send_input(stdin) => Err(error),
    }
}

/// Returns the status of a container once `is_reached` accepts it.
pub async fn wait_for_status(
    session: &Session,
    pod: &Value,
    container: &str,
    limit: Duration,
    is_reached: &mut dyn FnMut(&Value) -> bool,
) -> Result<Value> {
    let name = pod.name();
    let mut last = Value::Null;
    let mut check = |current: Option<&Value>| {
        let current = current.filter(|it| it.uid() == pod.uid()).with_context(|| format!("pod {name} was deleted"))?;
        let lists = ["containerStatuses", "initContainerStatuses", "ephemeralContainerStatuses"];
        let mut statuses = lists.iter().flat_map(|list| crate::items(&current["status"][*list]));
        last = statuses.find(|status| status["name"] == container).cloned().unwrap_or_default();
        ensure!(
            is_reached(&last) || pod::is_active(current),
            "pod {name} has ended: {}",
            current.str_at(&["status", "message"])
        );
        Ok(is_reached(&last))
    };
    let is_done = wait_for(&session.core("pods", pod.namespace()), name, limit, &mut check).await?;
    ensure!(is_done, "timed out waiting for the condition");
    Ok(last)
}

pub fn has_started(status: &Value) -> bool {
    status["state"].get("running").is_some() || termination(status).is_some()
}

/// Returns how the container's first run ended.
pub fn termination(status: &Value) -> Option<&Value> {
    ["state", "lastState"].iter().find_map(|state| status[*state].get("terminated"))
}

fn announce(stream: StreamFlags) {
    if !stream.quiet {
        eprintln!(
            "All commands and output from this session will be recorded in container logs, including credentials and sensitive information passed through the command prompt."
        );
        eprintln!("If you don't see a command prompt, try pressing enter.");
    }
}
