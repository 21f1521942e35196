//! `attach`, and how `run` and `debug` join the container that they made.

mod overlap;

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
use crate::stream::{StreamFlags, outcome, send_input};

/// How long the end of a container may take to reach the pod's status.
const STATUS_DELAY_MAX: Duration = Duration::from_secs(3);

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
    stream.relay(open(session, &pod, &name, stream).await?).await
}

/// Waits for a new container to start, and relays its streams until it ends. The output so far comes from the log.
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
    let mut remote = match open(session, pod, container, stream).await {
        Ok(remote) => remote,
        Err(error) => {
            warn_unless_ended(session, pod, container, &error).await;
            return logs::print(session, &log, None).await;
        }
    };
    announce(stream);

    // If the container has printed meanwhile, the stream may repeat some of the log. The log alone has all output once,
    // but a terminal needs the stream, because the log holds back incomplete lines.
    let after = read_log().await;
    if after != before && !stream.tty {
        return relay_from_log(session, &followed, remote).await;
    }
    let new = overlap::skip(after.get(before.len()..).unwrap_or_default(), &mut remote.stdout).await?;
    print(&after)?;
    print(&new)?;

    let end = stream.relay_to_end(remote).await?;
    if end.status.is_none() || end.had_output || !new.is_empty() {
        return outcome(end.status);
    }

    // The container may have ended before the runtime attached.
    if let Err(error) = outcome(end.status) {
        warn_unless_ended(session, pod, container, &error).await;
    }
    print(read_log().await.strip_prefix(&*after).unwrap_or_default())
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
        let mut statuses = lists.iter().flat_map(|list| current["status"][*list].items());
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

async fn open(session: &Session, pod: &Value, container: &str, stream: StreamFlags) -> Result<RemoteClient> {
    let remote = stream.open(&session.client, pod, container, &[]).await?;
    if stream.tty {
        // The real size follows, and the change makes a program redraw its screen. Source: kubectl's `AttachOptions.Run`.
        let size = rustix::termios::tcgetwinsize(std::io::stdin())?;
        let _ = remote.resize.try_send((size.ws_col.saturating_add(1), size.ws_row.saturating_add(1)));
    }
    Ok(remote)
}

/// Sends the input through the stream, and takes the output from the followed log.
async fn relay_from_log(session: &Session, log: &str, remote: RemoteClient) -> Result<()> {
    let RemoteClient { stdin, stdout, stderr, status: _status, resize: _resize } = remote;
    drop((stdout, stderr));
    tokio::select! {
        printed = logs::print(session, log, None) => printed,
        Err(error) = send_input(stdin) => Err(error),
    }
}

/// Reports a failed attach, unless the reason is that the container has ended.
async fn warn_unless_ended(session: &Session, pod: &Value, container: &str, error: &anyhow::Error) {
    let mut has_ended = |status: &Value| termination(status).is_some();
    if wait_for_status(session, pod, container, STATUS_DELAY_MAX, &mut has_ended).await.is_err() {
        eprintln!("warning: couldn't attach to pod/{}, falling back to streaming logs: {error:#}", pod.name());
    }
}

fn print(bytes: &[u8]) -> Result<()> {
    std::io::stdout().write_all(bytes)?;
    Ok(std::io::stdout().flush()?)
}

fn announce(stream: StreamFlags) {
    if !stream.quiet {
        eprintln!(
            "All commands and output from this session will be recorded in container logs, including credentials and sensitive information passed through the command prompt."
        );
        eprintln!("If you don't see a command prompt, try pressing enter.");
    }
}
