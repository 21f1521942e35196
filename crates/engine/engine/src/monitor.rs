//! The monitor: the process that starts one container, restarts it by its policy, and cleans up after it.
//!
//! It lives from `start` until the container stays stopped. If it is killed, the shim kills the container, and the next
//! command that loads the container cleans up.

mod backoff;
mod changes;
mod checks;
pub(crate) mod devices;
pub(crate) mod etc;
mod peers;
pub(crate) mod protocol;
mod run;
mod spec;

use std::os::fd::{AsFd as _, OwnedFd};
use std::path::Path;
use std::time::{Duration, Instant};

use coracle_host::process::{self, Cloned};
use coracle_host::{Context as _, unix};
use coracle_runtime::standalone::{Exit, ShimProgram};
use nix::sys::signal::{SigSet, Signal};
use nix::sys::signalfd::{SfdFlags, SignalFd};
use rustix::event::{PollFd, PollFlags, Timespec, poll};

use self::backoff::RestartDelay;
use self::protocol::{Reply, Request, StartRequest};
use self::run::Run;
use crate::network::LinkRemoval;
use crate::store::MONITOR_SOCKET;
use crate::{Container, Engine, Error, Phase, RestartPolicy, Result, Streams, log};

/// The hidden subcommand.
pub(crate) const COMMAND: &str = "container-monitor";
/// The search path is for the host's firewall programs. The rest stops mimalloc from holding megabytes.
pub(crate) const ENVIRONMENT: [(&str, &str); 3] = [
    ("PATH", "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"),
    ("MIMALLOC_ALLOW_THP", "0"),
    ("MIMALLOC_PURGE_DELAY", "0"),
];
const CLIENTS_MAX: usize = 1024;
/// The exit code of a container that failed to start for a reason other than its program.
const START_ERROR_CODE: u8 = 128;
/// The exit code of a container that was killed because its shim had died.
const KILLED_CODE: i32 = 128 + libc::SIGKILL;

/// What follows the container's exit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Intent {
    FollowPolicy,
    Stop,
    /// Like `Stop`, but not by the user's wish: the monitor got SIGTERM, as when the host shuts down.
    Terminate,
    Restart,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ClientState {
    /// Its request has not arrived yet.
    New,
    AwaitsExit,
    AwaitsStart,
    /// It started a build step, which is killed if it disconnects.
    Owner,
}

struct Monitor {
    engine: Engine,
    container: Container,
    program: ShimProgram,
    listener: OwnedFd,
    signals: SignalFd,
    clients: Vec<(OwnedFd, ClientState)>,
    run: Option<Run>,
    link_removal: Option<LinkRemoval>,
    intent: Intent,
    /// When the grace period or the restart delay ends.
    deadline: Option<Instant>,
    /// Whether a run has ended whose event is not recorded yet.
    has_died: bool,
    /// Keeps an error that repeats from filling the log.
    last_error: String,
}

/// Forks the monitor into the background. Stdin is a socket to the command that starts the container.
pub(crate) fn main(data_dir: &Path, id: &str) -> i32 {
    let Ok(Some(starter)) = detach() else { return 0 };
    let started = Monitor::start(data_dir, id, &starter);
    let reply = match &started {
        Ok(Some(_)) => Reply::Started,
        Ok(None) => Reply::AlreadyRunning,
        Err(error) => Reply::Refused(error.into()),
    };
    protocol::send(&starter, &reply).ok();
    let Ok(Some(mut monitor)) = started else { return 1 };
    let is_step = monitor.container.record.step.is_some();
    monitor.clients.push((starter, if is_step { ClientState::Owner } else { ClientState::AwaitsExit }));
    monitor.supervise();
    0
}

/// Returns the starter's socket in the monitor, and `None` in its parent.
fn detach() -> coracle_host::Result<Option<OwnedFd>> {
    process::close_inherited()?;
    process::new_session()?;
    if process::clone_process(&[])? != Cloned::Child {
        return Ok(None);
    }
    if let Some(netns) = coracle_rootless::netns() {
        coracle_host::netns::enter(coracle_host::netns::open(netns)?)?;
    }
    process::set_name("coracle-monitor");
    process::set_umask(0o022);
    process::raise_open_files();
    let starter = std::io::stdin().as_fd().try_clone_to_owned().context(|| "copy stdin".to_owned())?;
    process::redirect_to_null(std::io::stdin())?;
    Ok(Some(starter))
}

impl Monitor {
    /// Starts the container. Returns `None` if it has a monitor already.
    fn start(data_dir: &Path, id: &str, starter: &OwnedFd) -> Result<Option<Self>> {
        let message = unix::receive(starter)?.unwrap_or_default();
        let request: StartRequest = coracle_json::from_slice(&message.bytes)?;
        let streams = Streams::from_descriptors(request.attach, message.descriptors);
        let engine = Engine::open(data_dir)?;
        let (_lock, mut container) = engine.lock_container(id)?;
        // A container must start even if nothing can be logged.
        engine.log_stderr().ok();
        if container.status.phase.is_active() {
            return Ok(None);
        }
        container.status.restart_count = 0;
        let started = prepare(&engine, &container).and_then(|(program, listener, signals)| {
            let run = Run::start(&engine, &mut container, &program, &streams, request.terminal_size)?;
            Ok((program, listener, signals, Some(run)))
        });
        let (program, listener, signals, run) = started.inspect_err(|error| {
            record_start_error(&engine, &mut container, error);
            // The first error is the one to report.
            finalize(&engine, &container, false).ok();
        })?;
        let clients = Vec::new();
        let intent = Intent::FollowPolicy;
        Ok(Some(Self {
            engine,
            container,
            program,
            listener,
            signals,
            clients,
            run,
            link_removal: None,
            intent,
            deadline: None,
            has_died: false,
            last_error: String::new(),
        }))
    }

    /// Runs until the container stays stopped, and replies to all clients.
    fn supervise(mut self) {
        let mut backoff = RestartDelay::default();
        let mut result = Ok(());
        let mut next = self.finish_run(&mut backoff);
        while let Some(delay) = next.take() {
            self.container.status.phase = Phase::Restarting;
            self.report("save the status", self.engine.save_status(&self.container));
            if std::mem::take(&mut self.has_died) {
                record_exit(&self.engine, &self.container);
            }
            self.reply(ClientState::AwaitsExit, &Reply::Exited(self.container.status.exit_code));
            if !self.wait_for_restart(delay) {
                break;
            }
            let is_by_policy = self.intent == Intent::FollowPolicy;
            let count = self.container.status.restart_count;
            match self.restart() {
                Ok(()) => next = self.finish_run(&mut backoff),
                // Space may be freed, and the attempt is not the container's failure.
                Err(error) if is_by_policy && error.is_disk_full() => {
                    self.container.status.restart_count = count;
                    next = backoff.next(RestartPolicy::Always, 0, count, Duration::ZERO);
                }
                Err(error) => result = Err(error),
            }
        }
        self.container.status.phase = Phase::Exited;
        self.container.status.interrupted |= self.intent == Intent::Terminate;
        let Self { engine, container, listener, clients, link_removal, has_died, .. } = self;
        let lock = crate::store::lock_dir(&container.dir);
        let finalized = finalize(&engine, &container, has_died);
        let result = result.and(finalized.inspect_err(|error| log_failure(&engine, &container, "finish", error)));
        drop((listener, lock));
        let reply = result
            .map_or_else(|error| Reply::Failed(error.to_string()), |()| Reply::Exited(container.status.exit_code));
        for (client, _) in clients {
            protocol::send(&client, &reply).ok();
        }
        drop(link_removal);
    }

    /// Waits for the container's exit and cleans up. Returns the delay before the next run, if there is one.
    fn finish_run(&mut self, backoff: &mut RestartDelay) -> Option<Duration> {
        let began = Instant::now();
        let exit = loop {
            if let Some(exit) = self.run.as_ref().and_then(|run| run.shim.exit()) {
                break exit;
            }
            if self.deadline.take_if(|deadline| *deadline <= Instant::now()).is_some() {
                self.signal(libc::SIGKILL);
            } else if let Err(error) = self.serve() {
                self.report("supervise the run", Err(error));
                break Exit { code: KILLED_CODE, oom_killed: false, shim_terminated: false };
            }
        };
        let status = &mut self.container.status;
        status.end(Phase::Exited, exit.code);
        status.oom_killed = exit.oom_killed;
        status.interrupted = exit.shim_terminated && self.intent != Intent::Stop;
        let restart_count = status.restart_count;
        self.has_died = true;
        match self.run.take().map(|run| run.tear_down(&self.engine)).transpose() {
            Ok(link_removal) => self.link_removal = link_removal,
            Err(error) => {
                self.container.status.error = format!("failed to clean up: {error}");
                self.report("clean up", Err(error));
            }
        }
        match self.intent {
            Intent::Restart => Some(Duration::ZERO),
            Intent::FollowPolicy if !exit.shim_terminated => {
                backoff.next(self.container.record.config.restart, exit.code, restart_count, began.elapsed())
            }
            _ => None,
        }
    }

    /// Serves requests during the delay. Returns `false` if one of them stops the container.
    fn wait_for_restart(&mut self, delay: Duration) -> bool {
        let end = Instant::now() + delay;
        self.deadline = Some(end);
        while self.intent == Intent::FollowPolicy && Instant::now() < end && self.serve().is_ok() {}
        self.deadline = None;
        matches!(self.intent, Intent::FollowPolicy | Intent::Restart)
    }

    fn restart(&mut self) -> Result<()> {
        let count = &mut self.container.status.restart_count;
        *count = if self.intent == Intent::Restart { 0 } else { count.saturating_add(1) };
        self.intent = Intent::FollowPolicy;
        let started = Run::start(&self.engine, &mut self.container, &self.program, &Streams::default(), None);
        self.run = Some(started.inspect_err(|error| record_start_error(&self.engine, &mut self.container, error))?);
        self.reply(ClientState::AwaitsStart, &Reply::Started);
        Ok(())
    }

    /// Waits for events until the deadline, and handles them. Fails if the shim has died.
    fn serve(&mut self) -> Result<()> {
        let shim = self.run.as_ref().map(|run| run.shim.as_fd());
        let clients = self.clients.iter().map(|(socket, _)| socket.as_fd());
        let checks = self.run.as_ref().and_then(|run| run.checks.as_ref());
        let check = checks.and_then(|checks| checks.descriptor());
        let sources = clients.chain([self.listener.as_fd(), self.signals.as_fd()]).chain(check).chain(shim);
        let mut polled: Vec<_> = sources.map(|source| PollFd::from_borrowed_fd(source, PollFlags::IN)).collect();
        let deadline = self.deadline.into_iter().chain(checks.and_then(|checks| checks.due())).min();
        let has_check = check.is_some();
        let timeout = deadline.map(|deadline| deadline.saturating_duration_since(Instant::now()));
        let timeout = timeout.unwrap_or(Duration::MAX).min(log::TRIM_INTERVAL);
        match poll(&mut polled, Timespec::try_from(timeout).ok().as_ref()) {
            Err(rustix::io::Errno::INTR) => return Ok(()),
            other => other.context(|| "wait for events".to_owned())?,
        };
        let mut ready = polled.iter().map(|source| !source.revents().is_empty()).collect::<Vec<_>>().into_iter();
        if let Some(run) = &mut self.run
            && ready.next_back() == Some(true)
        {
            run.shim.receive_notification()?;
        }
        self.check_health(has_check && ready.next_back() == Some(true));
        self.report("limit the log", log::limit(&self.container));
        if let Some(links) = self.run.as_mut().and_then(|run| run.links.as_mut()) {
            let restored = links.restore_ports().and(links.restore_rules(&self.engine));
            self.report("restore the ports and rules", restored);
        }
        for ((socket, state), is_ready) in std::mem::take(&mut self.clients).into_iter().zip(ready) {
            let state = if is_ready { self.handle(&socket, state) } else { Some(state) };
            self.clients.extend(state.map(|state| (socket, state)));
        }
        if let Ok(Some(_)) = self.signals.read_signal() {
            self.stop(if self.intent == Intent::Stop { Intent::Stop } else { Intent::Terminate }, None, None);
        }
        while let Ok(Some(socket)) = unix::accept(&self.listener) {
            if self.clients.len() < CLIENTS_MAX {
                self.clients.push((socket, ClientState::New));
            } else {
                protocol::send(&socket, &Reply::Failed(format!("the container has {CLIENTS_MAX} clients"))).ok();
            }
        }
        Ok(())
    }

    /// Handles a request or a disconnect. Returns the client's new state, or `None` to close its connection.
    fn handle(&mut self, socket: &OwnedFd, state: ClientState) -> Option<ClientState> {
        let Ok(Some(request)) = protocol::receive(socket) else {
            if state == ClientState::Owner {
                self.stop(Intent::Stop, Some(libc::SIGKILL), None);
            }
            return None;
        };
        match request {
            Request::Wait => {}
            Request::Stop { signal, seconds } => self.stop(Intent::Stop, signal, seconds),
            Request::Restart { signal, seconds } => {
                self.stop(Intent::Restart, signal, seconds);
                return Some(ClientState::AwaitsStart);
            }
            Request::Change(change) => {
                let reply =
                    self.change(&change).map_or_else(|error| Reply::Refused((&error).into()), |()| Reply::Changed);
                protocol::send(socket, &reply).ok();
                return None;
            }
            Request::Signal(signal) => {
                if signal == self.container.config().stop_signal_number() {
                    self.intent = Intent::Stop;
                }
                self.signal(signal);
                protocol::send(socket, &Reply::Signalled).ok();
                return None;
            }
        }
        Some(ClientState::AwaitsExit)
    }

    fn stop(&mut self, intent: Intent, signal: Option<i32>, seconds: Option<i64>) {
        self.intent = intent;
        let config = self.container.config();
        let grace_period = config.stop_seconds(seconds).map(Duration::from_secs);
        let kill_at = grace_period.and_then(|period| Instant::now().checked_add(period));
        self.deadline = self.deadline.into_iter().chain(kill_at).min();
        self.signal(signal.unwrap_or_else(|| self.container.config().stop_signal_number()));
        if let Some(run) = &self.run {
            run.thaw(&self.engine);
        }
    }

    fn signal(&mut self, signal: i32) {
        if let Some(run) = &mut self.run {
            // This fails only if the shim has died, which the next poll reports.
            run.shim.kill(signal).ok();
            self.engine.record_for(&self.container, "kill", &[("signal", &signal.to_string())]);
        }
    }

    /// Logs a failure that the monitor goes on after, unless it is the same as the last one.
    fn report(&mut self, action: &str, result: Result<()>) {
        if let Err(error) = result
            && std::mem::replace(&mut self.last_error, error.to_string()) != self.last_error
        {
            log_failure(&self.engine, &self.container, action, &error);
        }
    }

    /// Replies to the clients in `state` and closes their connections.
    fn reply(&mut self, state: ClientState, reply: &Reply) {
        for (socket, _) in self.clients.extract_if(.., |(_, other)| *other == state) {
            protocol::send(&socket, reply).ok();
        }
    }
}

/// Registers this process on the host, and opens what it needs for all runs of the container.
fn prepare(engine: &Engine, container: &Container) -> Result<(ShimProgram, OwnedFd, SignalFd)> {
    engine.register()?;
    // Leaves the cgroup of the user's session. `reset` and `host-shutdown` find monitors and shims here.
    let shims = engine.cgroups()?.group(&engine.names.cgroup("shims"))?;
    shims.create()?;
    shims.add(0)?;
    let termination = SigSet::from(Signal::SIGTERM);
    let signals = termination
        .thread_block()
        .and_then(|()| SignalFd::with_flags(&termination, SfdFlags::SFD_CLOEXEC | SfdFlags::SFD_NONBLOCK))
        .context(|| "create a signalfd".to_owned())?;
    Ok((ShimProgram::open()?, unix::listen(&container.dir.join(MONITOR_SOCKET))?, signals))
}

fn log_failure(engine: &Engine, container: &Container, action: &str, error: &Error) {
    engine.log_error(&format!(
        "container {} ({:.12}): failed to {action}: {error}",
        container.config().name,
        container.id()
    ));
}

fn record_exit(engine: &Engine, container: &Container) {
    if container.status.oom_killed {
        engine.record_for(container, "oom", &[]);
    }
    engine.record_for(container, "die", &[("exitCode", &container.status.exit_code.to_string())]);
}

fn record_start_error(engine: &Engine, container: &mut Container, error: &Error) {
    log_failure(engine, container, "start", error);
    let interrupted = container.status.interrupted;
    let phase = if container.status.started_at == 0 { Phase::Created } else { Phase::Exited };
    container.status.end(phase, error.program_exit_code().unwrap_or(START_ERROR_CODE).into());
    (container.status.error, container.status.interrupted) = (error.to_string(), interrupted);
}

/// Saves or removes a locked container that stays stopped.
fn finalize(engine: &Engine, container: &Container, has_died: bool) -> Result<()> {
    let is_removed = container.config().auto_remove;
    let saved = if is_removed { Ok(()) } else { engine.save_status(container) };
    if has_died {
        record_exit(engine, container);
    }
    if is_removed { engine.delete(container, true) } else { saved }
}
