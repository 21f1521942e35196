//! Serves the API from a child process, which gets the socket as its standard input.

use std::os::fd::{AsFd as _, OwnedFd};
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use coracle_backoff::Backoff;
use coracle_host::{Context as _, process};
use coracle_tasks::warn_limited;

use crate::server::{readable, serve_engine, serve_until, set_up};
use crate::{IDLE_TIME_DEFAULT, ServeError, Socket};

/// The hidden subcommand.
pub(crate) const COMMAND: &str = "docker-api-service";
/// The child exits when it is idle, and the parent keeps the socket.
const ON_DEMAND: &str = "on-demand";
/// The child stays as long as its parent, and then removes the socket.
const BESIDE: &str = "beside";

/// Starts a process that serves `socket` whenever a client connects and there is none. It exits when it is idle. Never returns.
pub async fn serve_on_demand(socket: &Socket, data_dir: &Path) {
    // A container may mount the socket before any client has connected.
    if let Err(error) =
        coracle_engine::Engine::open(data_dir).and_then(|engine| engine.announce_api_socket(&socket.path))
    {
        tracing::warn!(%error, "failed to record the Docker API's socket");
    }

    let mut delays = Backoff::new(Duration::from_millis(100), Duration::from_secs(10)).delays();
    loop {
        match serve_once(socket, data_dir).await {
            Ok(()) => delays.reset(),
            Err(error) => {
                warn_limited!(%error, "the Docker API's process failed");
                tokio::time::sleep(delays.failed()).await;
            }
        }
    }
}

/// Starts a process that serves `socket` until this one has exited, even if this one executes another program.
pub fn serve_beside(socket: Socket, data_dir: &Path) -> Result<(), ServeError> {
    let spawned = command(&socket, data_dir, BESIDE).and_then(|mut command| command.spawn());
    spawned.map(|_| socket.hand_over()).context(|| "start the Docker API's process".to_owned())?;
    Ok(())
}

async fn serve_once(socket: &Socket, data_dir: &Path) -> std::io::Result<()> {
    readable(socket.listener.try_clone()?.into()).await?;
    let status = tokio::process::Command::from(command(socket, data_dir, ON_DEMAND)?).status().await?;
    if status.success() { Ok(()) } else { Err(std::io::Error::other(status.to_string())) }
}

fn command(socket: &Socket, data_dir: &Path, mode: &str) -> std::io::Result<Command> {
    let mut command = Command::new("/proc/self/exe");
    command.arg0("coracle").arg(COMMAND).arg(data_dir).arg(std::process::id().to_string()).arg(mode);
    // Ctrl-C is for the parent, which may still need the API to stop its containers.
    command.process_group(0).current_dir("/");
    command.stdin(OwnedFd::from(socket.listener.try_clone()?)).stdout(Stdio::null());
    Ok(command)
}

pub(crate) fn main(data_dir: &Path, parent: &str, mode: &str) -> i32 {
    let run = || {
        let socket = socket_on_stdin(mode == BESIDE)?;
        // The parent has exited already if this process has another one.
        let exited = parent.parse().ok().and_then(|pid| process::pidfd(pid).ok());
        let Some(exited) = exited.filter(|_| std::os::unix::process::parent_id().to_string() == parent) else {
            return Ok(());
        };
        // `up` protects itself from the OOM killer, which builds and containers must not inherit.
        process::set_oom_score(0).ok();
        serve_until(socket, data_dir, (mode == ON_DEMAND).then_some(IDLE_TIME_DEFAULT), Some(exited))
    };
    exit_code(run())
}

/// Serves the socket that containers mount. It outlives the monitor that has started it, which other clients do not depend on.
pub(crate) fn main_for_containers(data_dir: &Path) -> i32 {
    let run = || {
        // Monitors block SIGTERM.
        nix::sys::signal::SigSet::all().thread_unblock().context(|| "unblock signals".to_owned())?;
        serve_engine(socket_on_stdin(false)?, set_up(data_dir)?, data_dir, Some(IDLE_TIME_DEFAULT), None)
    };
    exit_code(run())
}

fn socket_on_stdin(is_owned: bool) -> Result<Socket, ServeError> {
    let listener = std::io::stdin().as_fd().try_clone_to_owned().context(|| "copy stdin".to_owned())?;
    process::redirect_to_null(std::io::stdin())?;
    Socket::inherited(listener.into(), is_owned)
}

fn exit_code(result: Result<(), ServeError>) -> i32 {
    i32::from(result.inspect_err(|error| coracle_tasks::complain!("coracle: {error}")).is_err())
}
