//! Runs cluster DNS in a process of its own, so that pods resolve names while Coracle is stopped.
//!
//! Every start of Coracle spawns a new DNS process from its own binary and streams the cluster state to it. The new process
//! gets the listening sockets of the previous one, which is terminated once its successor serves: no query is lost, and an
//! upgrade needs no special case. The process has its own session and cgroup, as the shims do.
//!
//! Only the handover is spoken between releases: a process sends its network namespace and its sockets to every client of
//! `dns.sock`, and drains and exits on SIGTERM.

mod process;

use std::net::SocketAddr;
use std::os::fd::{AsFd as _, OwnedFd};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow};
use coracle_backoff::Backoff;
use coracle_dns::{Feed, Sockets};
use coracle_host::cgroup::Cgroups;
use coracle_host::unix;
use coracle_instance::{HostNames, Scope};
use coracle_tasks::Task;
use rustix::process::Signal;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, BufReader};
use tokio::net::UnixStream;
use tokio::process::{Child, ChildStderr, Command};
use tokio::sync::oneshot;
use tokio_util::task::TaskTracker;

pub use process::dns_server_main;

/// The hidden subcommand of the DNS process. Its one argument is the log level.
pub const DNS_SERVER_COMMAND: &str = "dns-server";
const HANDOVER_SOCKET: &str = "dns.sock";
/// How long the previous process may take to send its sockets.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(5);
/// A process that was just killed may still hold the port.
const BIND_ATTEMPTS: u32 = 50;
const BIND_RETRY_DELAY: Duration = Duration::from_millis(100);
const RESTART: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(5));

/// What the DNS process is started with.
#[derive(Debug, serde::Serialize, serde::Deserialize)]
struct Setup {
    config: coracle_dns::Config,
    handover_socket: PathBuf,
}

struct Supervisor {
    setup: Setup,
    cgroup: String,
    /// Kept open here too, so that queries queue up while the process restarts.
    sockets: Sockets,
    feed: Feed,
    tasks: TaskTracker,
}

/// Starts the DNS process, waits until it serves, and restarts it whenever it exits.
pub(crate) async fn start(
    config: coracle_dns::Config,
    monitor: SocketAddr,
    feed: Feed,
    names: &HostNames,
    scope: &Scope,
) -> Result<()> {
    spawn_supervisor(config, monitor, feed, names, scope).await?.await?.context("start the DNS server")
}

/// Like [`start`], but does not wait for the API server. The previous process serves until the feed has synced.
pub(crate) async fn start_in_background(
    config: coracle_dns::Config,
    monitor: SocketAddr,
    feed: Feed,
    names: &HostNames,
    scope: &Scope,
) -> Result<()> {
    let first_result = spawn_supervisor(config, monitor, feed, names, scope).await?;
    // There is no result if Coracle stops first.
    let stop = scope.stop.clone();
    scope.run("start the DNS server", async move {
        first_result.await.unwrap_or(Ok(()))?;
        stop.cancelled().await;
        anyhow::Ok(())
    });
    Ok(())
}

async fn spawn_supervisor(
    config: coracle_dns::Config,
    monitor: SocketAddr,
    feed: Feed,
    names: &HostNames,
    scope: &Scope,
) -> Result<oneshot::Receiver<Result<()>>> {
    let address = *config.listen.first().context("cluster DNS has no address")?;
    let setup = Setup { config, handover_socket: names.run_dir.join(HANDOVER_SOCKET) };
    let cgroup = cgroup_path(names);
    let mut sockets = match inherit_sockets(&setup.handover_socket, address).await {
        Some(sockets) => sockets,
        None => {
            Cgroups::discover()?.group(&cgroup)?.kill()?;
            bind(address).await?
        }
    };
    sockets.bind_monitor(monitor);
    let supervisor = Supervisor { setup, cgroup, sockets, feed, tasks: scope.tasks.clone() };
    let (started, first_result) = oneshot::channel();
    // Returns if the first start fails, which `first_result` reports.
    scope.spawn_once("DNS supervisor", supervisor.supervise(started));
    Ok(first_result)
}

/// Kills the DNS process and removes its cgroup and socket, after a first start that failed or for `--disable dns`.
pub(crate) fn remove(names: &HostNames) -> Result<()> {
    let cgroups = Cgroups::discover()?;
    cgroups.group(&cgroup_path(names))?.remove()?;
    cgroups.group(&names.cgroup_root)?.remove_if_unused();
    Ok(coracle_host::fs::remove_all(&names.run_dir.join(HANDOVER_SOCKET))?)
}

fn cgroup_path(names: &HostNames) -> String {
    format!("{}/dns", names.cgroup_root)
}

/// Identifies the network namespace of this thread: `net:[4026531840]`.
fn network_namespace() -> std::io::Result<Vec<u8>> {
    Ok(std::fs::read_link("/proc/thread-self/ns/net")?.into_os_string().into_encoded_bytes())
}

/// Returns the sockets of the previous DNS process, if one runs in this network namespace and on this address.
async fn inherit_sockets(path: &Path, address: SocketAddr) -> Option<Sockets> {
    // Only used to wait for readiness, which works for any type of socket.
    let connection = UnixStream::from_std(unix::connect(path).ok()?.into()).ok()?;
    tokio::time::timeout(HANDOVER_TIMEOUT, connection.readable()).await.ok()?.ok()?;
    let message = unix::receive(&connection).ok()??;
    let sockets = Sockets::from_fds(message.descriptors)?;
    (message.bytes == network_namespace().ok()? && sockets.local_addr().ok()? == address).then_some(sockets)
}

async fn bind(address: SocketAddr) -> Result<Sockets> {
    for _ in 1..BIND_ATTEMPTS {
        if let Ok(sockets) = Sockets::bind(address) {
            return Ok(sockets);
        }
        tokio::time::sleep(BIND_RETRY_DELAY).await;
    }
    Sockets::bind(address)
        .context("cluster DNS needs port 53 of the bridge: bind other DNS servers to their own addresses")
}

impl Supervisor {
    async fn supervise(self, started: oneshot::Sender<Result<()>>) {
        let mut started = Some(started);
        let mut delay = RESTART.first;
        loop {
            let spawned_at = tokio::time::Instant::now();
            let Err(error) = self.run_process(&mut started).await;
            if let Some(started) = started {
                // The start may have been interrupted.
                let _ = started.send(Err(error));
                return;
            }
            tracing::warn!(error = format!("{error:#}"), "restarting the DNS server");
            delay = if spawned_at.elapsed() > RESTART.max { RESTART.first } else { RESTART.after(delay) };
            tokio::time::sleep(delay).await;
        }
    }

    /// Runs one process until it exits. Dropping the future leaves a process that serves running.
    async fn run_process(&self, started: &mut Option<oneshot::Sender<Result<()>>>) -> Result<std::convert::Infallible> {
        let (mut child, mut stream) = self.spawn()?;
        let pid = child.id().context("the process has no ID")?.cast_signed();
        // The process exits with its feed until it has the whole state, so one that outlives Coracle is in the cgroup.
        let cgroup = self.cgroup.clone();
        let predecessors = self.tasks.spawn_blocking(move || enter_cgroup(&cgroup, pid)).await??;
        let (mut reader, writer) = stream.split();
        let serving = async {
            reader.read_u8().await?;
            for predecessor in predecessors {
                coracle_host::process::pidfd_kill(predecessor, Signal::TERM.as_raw())?;
            }
            if let Some(started) = started.take() {
                let _ = started.send(Ok(()));
            }
            // Fails when the process exits.
            anyhow::Ok(reader.read_u8().await?)
        };
        let cause = tokio::select! {
            Err(error) = self.feed.write_to(writer) => error.into(),
            result = serving => result.err().unwrap_or_else(|| anyhow!("unexpected message")),
        };
        // A process that has exited keeps its own status.
        let _ = child.start_kill();
        Err(cause.context(format!("the process ended ({})", child.wait().await?)))
    }

    /// Spawns the process and returns the stream for its feed.
    fn spawn(&self) -> Result<(Child, UnixStream)> {
        let (setup_socket, stdin) = unix::pair()?;
        let (stream, peer) = std::os::unix::net::UnixStream::pair()?;
        let peer = OwnedFd::from(peer);
        let fds: Vec<_> = [peer.as_fd()].into_iter().chain(self.sockets.as_fds()).collect();
        unix::send(&setup_socket, &coracle_json::to_vec(&self.setup)?, &fds)?;
        let level = if tracing::enabled!(target: "coracle_dns", tracing::Level::DEBUG) { "debug" } else { "warn" };
        // The file on disk may already be another release, with another feed format.
        let mut child = Command::new("/proc/self/exe")
            .arg0("coracle")
            .args([DNS_SERVER_COMMAND, level])
            .env_clear()
            .current_dir("/")
            .stdin(stdin)
            .stdout(Stdio::null())
            .stderr(Stdio::piped())
            .spawn()
            .context("spawn the process")?;
        if let Some(stderr) = child.stderr.take() {
            Task::finite("DNS server log", relay_log(stderr)).spawn();
        }
        stream.set_nonblocking(true)?;
        Ok((child, UnixStream::from_std(stream)?))
    }
}

/// Moves the process into the cgroup and returns pidfds of the processes that were in it before.
fn enter_cgroup(path: &str, pid: i32) -> coracle_host::Result<Vec<OwnedFd>> {
    let cgroups = Cgroups::discover()?;
    let cgroup = cgroups.group(path)?;
    let others = cgroup.pids().into_iter().filter_map(|other| coracle_host::process::pidfd(other).ok()).collect();
    cgroup.create()?;
    cgroup.add(pid)?;
    Ok(others)
}

/// Copies the log of the process, which must not hold Coracle's own standard error, into Coracle's log.
async fn relay_log(stderr: ChildStderr) {
    let mut lines = BufReader::new(stderr).lines();
    while let Ok(Some(line)) = lines.next_line().await {
        let line = line.trim_start();
        match line.strip_prefix("DEBUG ").or_else(|| line.strip_prefix("INFO ")) {
            Some(text) => tracing::debug!(target: "coracle_dns", "{text}"),
            None => tracing::warn!(target: "coracle_dns", "{}", line.trim_start_matches("WARN ")),
        }
    }
}
