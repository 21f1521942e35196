//! Servers that run in a process of their own, so that they outlive Coracle: cluster DNS and the Ingress proxy.
//!
//! Every start of Coracle spawns a new process from its own binary and streams the cluster state to it. The new process
//! gets the listening sockets of the previous one, which is terminated once its successor serves: no client is refused, and
//! an upgrade needs no special case. The process has its own session and cgroup, as the shims do.
//!
//! Only the handover is spoken between releases: a process sends its sockets to every client of `NAME.sock`, in messages
//! whose text is its network namespace, and drains and exits on SIGTERM.
//!
//! A process that hangs is killed: by its supervisor if it fails the probe, or by the next to need its sockets.

#![cfg_attr(test, allow(clippy::disallowed_methods))]

pub mod dns;
pub mod ingress;
mod probe;

use std::convert::Infallible;
use std::io;
use std::os::fd::{AsFd as _, BorrowedFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result};
use coracle_backoff::Backoff;
use coracle_host::cgroup::Cgroups;
use coracle_host::{process, unix};
use coracle_tasks::{Task, locked};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::process::Signal;
use tokio::io::{AsyncBufReadExt as _, BufReader, Interest};
use tokio::net::{UnixListener, UnixStream};
use tokio::process::{Child, ChildStderr, Command};
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::Instant;
use tokio_util::task::TaskTracker;

/// How long the previous process may take to send its sockets.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a killed process is waited for. One that hangs in the kernel may never exit.
const EXIT_TIMEOUT: Duration = Duration::from_secs(10);
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);
const RESTART: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(5));

/// One kind of server on a host.
#[derive(Clone)]
pub struct Detached {
    /// The hidden subcommand of the process. Its one argument is the log level.
    command: &'static str,
    /// The cgroup of the cluster, which contains `cgroup`.
    cgroup_root: String,
    cgroup: String,
    handover_socket: PathBuf,
}

/// A process that has been spawned. Dropping it leaves the process running, if it has read its state.
pub(crate) struct Spawned {
    child: Child,
    /// The processes that were in the cgroup before.
    predecessors: Mutex<Vec<OwnedFd>>,
    serves: AtomicBool,
    probe: std::os::unix::net::UnixStream,
}

/// What a process gets from its supervisor.
pub(crate) struct Entered {
    pub setup: Vec<u8>,
    /// The stream for the state.
    pub feed: std::os::unix::net::UnixStream,
    pub probe: std::os::unix::net::UnixStream,
    pub sockets: Vec<OwnedFd>,
}

/// What a process is started with.
pub(crate) struct Start<'a> {
    pub setup: &'a [u8],
    pub sockets: &'a [BorrowedFd<'a>],
    pub log_level: &'static str,
    /// Writes a line of the process to Coracle's log, given its level and its text.
    pub log: fn(&str, &str),
}

impl Detached {
    /// `name` is that of its cgroup and its socket.
    fn new(name: &str, command: &'static str, cgroup_root: &str, run_dir: &Path) -> Self {
        let cgroup = format!("{cgroup_root}/{name}");
        let socket = format!("{name}.sock");
        Self { command, cgroup_root: cgroup_root.to_owned(), cgroup, handover_socket: run_dir.join(socket) }
    }

    /// Spawns a process and returns the stream for its state. The process exits with that stream until it has the whole
    /// state, so one that outlives Coracle is in the cgroup.
    async fn spawn(&self, start: Start<'_>, tasks: &TaskTracker) -> Result<(Spawned, UnixStream)> {
        let (setup_socket, stdin) = unix::pair()?;
        let (stream, peer) = std::os::unix::net::UnixStream::pair()?;
        let (probe, probed) = std::os::unix::net::UnixStream::pair()?;
        unix::send(&setup_socket, start.setup, &[&[peer.as_fd(), probed.as_fd()][..], start.sockets].concat())?;
        // The file on disk may already be another release, with another format of the state.
        let mut child = Command::new("/proc/self/exe")
            .arg0("coracle")
            .args([self.command, start.log_level])
            .env_clear()
            .current_dir("/")
            .stdin(stdin)
            .stdout(Stdio::null())
            .stderr(Stdio::piped())
            .spawn()
            .context("spawn the process")?;
        if let Some(stderr) = child.stderr.take() {
            Task::finite("server log", relay_log(stderr, start.log)).spawn();
        }
        let pid = child.id().context("the process has no ID")?.cast_signed();
        let this = self.clone();
        let predecessors = tasks.spawn_blocking(move || this.enter_cgroup(pid)).await??;
        stream.set_nonblocking(true)?;
        probe.set_nonblocking(true)?;
        let spawned = Spawned { child, predecessors: Mutex::new(predecessors), serves: AtomicBool::new(false), probe };
        Ok((spawned, UnixStream::from_std(stream)?))
    }

    /// Asks all processes to drain. Returns whether there are any.
    fn terminate(&self) -> Result<bool> {
        let processes = self.processes()?;
        terminate(&processes)?;
        Ok(!processes.is_empty())
    }

    /// Kills all processes, without waiting for them.
    fn kill(&self) -> Result<()> {
        Ok(Cgroups::discover()?.group(&self.cgroup)?.kill()?)
    }

    /// Kills all processes, and removes the cgroup and the socket.
    pub fn remove(&self) -> Result<()> {
        Cgroups::discover()?.group(&self.cgroup)?.remove()?;
        Ok(coracle_host::fs::remove_all(&self.handover_socket)?)
    }

    /// Returns pidfds.
    fn processes(&self) -> Result<Vec<OwnedFd>> {
        let pids = Cgroups::discover()?.group(&self.cgroup)?.pids();
        Ok(pids.into_iter().filter_map(|pid| process::pidfd(pid).ok()).collect())
    }

    fn enter_cgroup(&self, pid: i32) -> Result<Vec<OwnedFd>> {
        let others = self.processes()?;
        let cgroups = Cgroups::discover()?;
        let cgroup = cgroups.group(&self.cgroup)?;
        cgroup.create()?;
        cgroup.add(pid)?;
        Ok(others)
    }
}

impl Spawned {
    /// Call it once the process serves.
    pub fn terminate_predecessors(&self) -> Result<()> {
        self.serves.store(true, Ordering::Relaxed);
        terminate(&std::mem::take(&mut *locked(&self.predecessors)))
    }

    /// Fails once the process hangs or exits. While it is slow to respond, the health endpoints report it as `name`.
    pub async fn probe(&self, name: &'static str) -> Result<Infallible> {
        Ok(probe::ask(UnixStream::from_std(self.probe.try_clone()?)?, name, &self.serves).await?)
    }

    /// Ends the process after a failure of its stream or probe, and returns that failure with the exit status.
    pub async fn end(mut self, cause: anyhow::Error) -> Result<Infallible> {
        // A process that has exited keeps its own status.
        let _ = self.child.start_kill();
        match tokio::time::timeout(EXIT_TIMEOUT, self.child.wait()).await {
            Ok(status) => Err(cause.context(format!("the process ended ({})", status?))),
            Err(_) => Err(cause.context("the process was killed, but has not ended")),
        }
    }
}

/// Decides when a process that has ended is started again.
pub(crate) struct Restarts {
    last_delay: Option<Duration>,
    /// `None` if the signal cannot be observed.
    terminate: Option<tokio::signal::unix::Signal>,
}

impl Restarts {
    /// Call it before the first process starts.
    pub fn new() -> Self {
        Self { last_delay: None, terminate: signal(SignalKind::terminate()).ok() }
    }

    /// Waits for a delay that grows while processes fail early. Never returns once Coracle has got SIGTERM.
    ///
    /// At a logout or a shutdown, systemd signals all processes together, and would wait 90 s for one that starts later.
    pub async fn wait(&mut self, spawned_at: Instant) {
        let delay = match self.last_delay {
            Some(delay) if spawned_at.elapsed() <= RESTART.max => RESTART.after(delay),
            _ => RESTART.first,
        };
        self.last_delay = Some(delay);

        let terminated = async { self.terminate.as_mut()?.recv().await };
        tokio::select! {
            biased;
            Some(()) = terminated => std::future::pending().await,
            () = tokio::time::sleep(delay) => {}
        }
    }
}

/// Returns the sockets of the previous process, if one runs in this network namespace. Kills one that hangs, because
/// it would keep its ports.
pub(crate) async fn inherit_sockets(handover_socket: &Path) -> Vec<OwnedFd> {
    let mut sockets = Vec::new();
    let mut previous = None;
    let receive_all = async {
        // Only used to wait for readiness, which works for any type of socket.
        let connection = UnixStream::from_std(unix::connect(handover_socket)?.into())?;
        previous = connection.peer_cred()?.pid().and_then(|pid| process::pidfd(pid).ok());
        let receive = || unix::receive(&connection).map_err(|error| io::Error::from_raw_os_error(error.errno()));
        while let Some(message) = connection.async_io(Interest::READABLE, receive).await?
            && message.bytes == network_namespace()?
        {
            sockets.extend(message.descriptors);
        }
        anyhow::Ok(())
    };
    // Usually there is no previous process.
    let is_hung = tokio::time::timeout(HANDOVER_TIMEOUT, receive_all).await.is_err();
    if let Some(previous) = previous.filter(|_| is_hung) {
        tracing::warn!(socket = %handover_socket.display(), "killing the previous process, which does not respond");
        if let Err(error) = kill_and_wait(previous).await {
            tracing::warn!(%error, "failed to end the previous process");
        }
    }
    sockets
}

async fn kill_and_wait(pidfd: OwnedFd) -> Result<()> {
    process::pidfd_kill(&pidfd, Signal::KILL.as_raw())?;
    let timeout = Timespec { tv_sec: EXIT_TIMEOUT.as_secs().cast_signed(), tv_nsec: 0 };
    let wait = move || poll(&mut [PollFd::new(&pidfd, PollFlags::IN)], Some(&timeout));
    anyhow::ensure!(coracle_tasks::spawn_blocking(wait).await?? > 0, "it has not exited");
    Ok(())
}

/// The first thing that a process does: no thread may have been started and no file opened before.
pub(crate) fn enter(name: &str) -> Result<Entered> {
    process::new_session()?;
    process::close_inherited()?;
    process::set_name(name);
    let message = unix::receive(io::stdin())?.context("no setup on standard input")?;
    let mut descriptors = message.descriptors.into_iter();
    let mut next_stream = || {
        let stream = std::os::unix::net::UnixStream::from(descriptors.next().context("too few descriptors")?);
        stream.set_nonblocking(true)?;
        anyhow::Ok(stream)
    };
    Ok(Entered { setup: message.bytes, feed: next_stream()?, probe: next_stream()?, sockets: descriptors.collect() })
}

/// Takes the place of the previous process for successors.
pub(crate) fn listen(handover_socket: &Path) -> Result<UnixListener> {
    Ok(UnixListener::from_std(unix::listen(handover_socket)?.into())?)
}

/// Sends the sockets to every client that is root.
pub(crate) async fn hand_over(listener: UnixListener, sockets: &dyn Fn() -> io::Result<Vec<OwnedFd>>) -> Result<()> {
    let namespace = network_namespace()?;
    let send = |connection: &UnixStream| {
        for part in sockets()?.chunks(unix::DESCRIPTORS_MAX) {
            unix::send(connection, &namespace, &Vec::from_iter(part.iter().map(OwnedFd::as_fd)))?;
        }
        anyhow::Ok(())
    };
    loop {
        let Ok((connection, _)) = listener.accept().await else {
            tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
            continue;
        };
        if connection.peer_cred().is_ok_and(|peer| peer.uid() == 0)
            && let Err(error) = send(&connection)
        {
            tracing::warn!(%error, "failed to hand over the listening sockets");
        }
    }
}

/// Gives back the memory that only the start needed.
pub(crate) fn release_memory() {
    coracle_host::memory::release_free_pages();
    if let Err(error) = coracle_host::memory::drop_executable_pages() {
        tracing::debug!(%error, "failed to release startup memory");
    }
}

fn terminate(processes: &[OwnedFd]) -> Result<()> {
    // A stopped process handles no signal until it continues.
    for signal in [Signal::TERM, Signal::CONT] {
        processes.iter().try_for_each(|pidfd| process::pidfd_kill(pidfd, signal.as_raw()))?;
    }
    Ok(())
}

/// Identifies the network namespace of this thread: `net:[4026531840]`.
fn network_namespace() -> io::Result<Vec<u8>> {
    Ok(std::fs::read_link("/proc/thread-self/ns/net")?.into_os_string().into_encoded_bytes())
}

/// Returns whether a line of the process's log has the field `object`, which its copy then needs too.
pub(crate) fn is_about_object(text: &str) -> bool {
    text.contains(" object=")
}

/// Copies the log of the process, which must not hold Coracle's own standard error, into Coracle's log.
async fn relay_log(stderr: ChildStderr, log: fn(&str, &str)) {
    let mut lines = BufReader::new(stderr).lines();
    while let Ok(Some(line)) = lines.next_line().await {
        match line.trim_start().split_once(' ') {
            Some((level @ ("DEBUG" | "INFO" | "WARN"), text)) => log(level, text),
            _ => log("WARN", line.trim_start()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn nothing_is_restarted_after_sigterm() {
        let mut restarts = Restarts::new();
        restarts.wait(Instant::now()).await;

        let mut observer = signal(SignalKind::terminate()).expect("a handler");
        rustix::process::kill_process(rustix::process::getpid(), Signal::TERM).expect("a signal");
        observer.recv().await;
        assert!(tokio::time::timeout(10 * RESTART.max, restarts.wait(Instant::now())).await.is_err());
    }
}
