//! The shim's event loop.

use std::collections::BTreeMap;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use coracle_host::process::Exit;
use coracle_host::{Context, Result, info, process, unix};
use rustix::event::epoll;

use super::children::{Container, Exec, Launch, is_hung_up};
use super::io::{IoOutcome, READ_BYTES, read};
use super::termination::Termination;
use crate::spec::{ShimMessage, ShimSpec};

/// Maximum number of connections. There is normally one, or two while a new runtime takes over.
const CONNECTIONS_MAX: usize = 16;
/// A standalone shim has a connection for each exec.
const STANDALONE_CONNECTIONS_MAX: usize = 1024;
/// Longer timeouts do not fit `epoll_pwait`.
const POLL_WAIT_MAX: std::time::Duration = std::time::Duration::from_secs(3600);
/// Maximum number of events per `epoll_wait`.
const EVENTS_MAX: usize = 64;
/// Maximum bytes read from a stream after its container exited. It exceeds the capacity of a pipe (1 MiB), and is
/// needed because other processes may keep writing.
const DRAINED_BYTES_MAX: usize = 4 << 20;

/// A token that no connection has.
pub(super) const NO_CONNECTION: u64 = 0;

/// The owner of a descriptor that is registered with epoll.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Source {
    Listener,
    Signals,
    /// The process that owns a standalone shim.
    Owner,
    Connection,
    /// The socket to a process that is being started.
    Launch,
    /// Output 0 (stdout or terminal) or 1 (stderr) of a container.
    Output(String, usize),
    /// The container's stdin is writable.
    Input(String),
    /// An attached client is writable or has disconnected.
    Attached(String),
    /// An attached client has sent input.
    AttachedInput(String),
    /// The output of a finished exec.
    Discarded,
}

/// The state of the shim.
pub(crate) struct Shim {
    pub(super) spec: ShimSpec,
    epoll: OwnedFd,
    listener: OwnedFd,
    signals: nix::sys::signalfd::SignalFd,
    /// A pidfd of the process that owns a standalone shim.
    pub owner: Option<OwnedFd>,
    sources: BTreeMap<u64, Source>,
    next_token: u64,
    pub(super) connections: BTreeMap<u64, OwnedFd>,
    pub(super) launches: BTreeMap<u64, Launch>,
    pub(super) containers: BTreeMap<String, Container>,
    pub(super) execs: BTreeMap<u64, Exec>,
    /// The pause process of the pod's shared PID namespace.
    pub(super) pod_pid: Option<i32>,
    /// See [`super::sandbox_process`].
    pub(super) sandbox_pid: Option<i32>,
    /// See [`super::discard`].
    pub(super) discarded: BTreeMap<u64, OwnedFd>,
    pub(super) own_pid_namespace: OwnedFd,
    /// The pod's user namespace, if it has one.
    pub(super) users: Option<OwnedFd>,
    pub(super) cgroups: coracle_host::cgroup::Cgroups,
    pub(super) boot_id: String,
    /// The connection and request ID of a pending shutdown.
    pub(super) shutdown: Option<(u64, u64)>,
    /// Set once the shim has received SIGTERM.
    pub(super) termination: Option<Termination>,
    pub(super) exiting: bool,
}

impl Shim {
    pub(super) fn new(
        spec: ShimSpec,
        listener: OwnedFd,
        signals: nix::sys::signalfd::SignalFd,
        pod_pid: Option<i32>,
        users: Option<OwnedFd>,
    ) -> Result<Self> {
        let operation = || "create an epoll descriptor".to_owned();
        let mut shim = Self {
            owner: spec.standalone.map(|standalone| process::pidfd(standalone.owner_pid)).transpose()?,
            spec,
            epoll: epoll::create(epoll::CreateFlags::CLOEXEC).context(operation)?,
            listener,
            signals,
            sources: BTreeMap::new(),
            next_token: 1,
            connections: BTreeMap::new(),
            launches: BTreeMap::new(),
            containers: BTreeMap::new(),
            execs: BTreeMap::new(),
            pod_pid,
            sandbox_pid: None,
            discarded: BTreeMap::new(),
            own_pid_namespace: process::namespace_of(own_pid(), process::Namespace::Pid)?,
            users,
            cgroups: coracle_host::cgroup::Cgroups::discover()?,
            boot_id: info::boot_id(),
            shutdown: None,
            termination: None,
            exiting: false,
        };
        let listener = shim.token(Source::Listener);
        let signals = shim.token(Source::Signals);
        shim.add(&shim.listener, listener, epoll::EventFlags::IN)?;
        shim.add(&shim.signals, signals, epoll::EventFlags::IN)?;
        let token = shim.token(Source::Owner);
        if let Some(owner) = &shim.owner {
            shim.add(owner, token, epoll::EventFlags::IN | epoll::EventFlags::ONESHOT)?;
        }
        Ok(shim)
    }

    /// Runs the event loop until shutdown.
    pub(super) fn run(mut self) -> Result<()> {
        let mut buffer = Vec::with_capacity(EVENTS_MAX);
        while !self.exiting || self.has_undelivered_output() {
            buffer.clear();
            let deadline = self.next_kill().into_iter().chain(self.next_termination_deadline()).min();
            let limit = deadline.and_then(|wait| wait.min(POLL_WAIT_MAX).try_into().ok());
            match epoll::wait(&self.epoll, rustix::buffer::spare_capacity(&mut buffer), limit.as_ref()) {
                Err(rustix::io::Errno::INTR) => continue,
                other => other.context(|| "wait for events".to_owned())?,
            };
            for event in &buffer {
                let token = event.data.u64();
                // An earlier event of this batch may have removed the source.
                if let Some(source) = self.sources.get(&token).cloned() {
                    self.serve(token, source);
                }
            }
            self.kill_overdue();
            self.advance_termination();
        }
        // The socket of a standalone shim may already belong to its successor.
        if self.owner.is_none() {
            std::fs::remove_file(&self.spec.socket).ok();
        }
        Ok(())
    }

    fn has_undelivered_output(&self) -> bool {
        self.owner.is_some() && self.containers.values().any(|container| !container.attached.is_empty())
    }

    fn serve(&mut self, token: u64, source: Source) {
        match source {
            Source::Listener => self.accept(),
            Source::Signals => self.reap(),
            Source::Owner => self.begin_shutdown((NO_CONNECTION, 0)),
            Source::Connection => self.requests(token),
            Source::Discarded => self.discard_ready(token),
            Source::Launch => self.launched(token, None),
            Source::Output(container, stream) => self.output(&container, stream),
            Source::Input(container) => self.input_ready(&container),
            Source::Attached(container) => self.attached_ready(&container, token),
            Source::AttachedInput(container) => self.attached_input(&container, token),
        }
    }

    pub(super) fn token(&mut self, source: Source) -> u64 {
        let token = self.next_token;
        self.next_token += 1;
        self.sources.insert(token, source);
        token
    }

    pub(super) fn add(&self, file: impl AsFd, token: u64, flags: epoll::EventFlags) -> Result<()> {
        epoll::add(&self.epoll, file, epoll::EventData::new_u64(token), flags).context(|| "watch a descriptor".into())
    }

    pub(super) fn rearm(&self, file: impl AsFd, token: u64, flags: epoll::EventFlags) {
        epoll::modify(&self.epoll, file, epoll::EventData::new_u64(token), flags).ok();
    }

    /// Deregisters a descriptor. Must be called before closing it, or a copy in a child would keep producing events.
    pub(super) fn deregister(&mut self, file: impl AsFd, token: u64) {
        epoll::delete(&self.epoll, file).ok();
        self.sources.remove(&token);
    }

    fn accept(&mut self) {
        while let Ok(Some(connection)) = unix::accept(&self.listener) {
            let limit = if self.owner.is_some() { STANDALONE_CONNECTIONS_MAX } else { CONNECTIONS_MAX };
            if self.connections.len() >= limit {
                continue;
            }
            let token = self.token(Source::Connection);
            if self.add(&connection, token, epoll::EventFlags::IN).is_ok() {
                self.connections.insert(token, connection);
            }
        }
    }

    pub(super) fn close_connection(&mut self, token: u64) {
        if let Some(connection) = self.connections.remove(&token) {
            self.deregister(&connection, token);
            self.hang_up(token);
        }
    }

    /// Sends a message to one connection. Closes the connection if that fails; the runtime then reconnects and relists.
    pub(super) fn send(&mut self, connection: u64, message: &ShimMessage, files: &[BorrowedFd<'_>]) {
        let Some(socket) = self.connections.get(&connection) else { return };
        let Ok(bytes) = coracle_json::to_vec(message) else { return };
        if unix::send(socket, &bytes, files).is_err() {
            self.close_connection(connection);
        }
    }

    pub(super) fn broadcast(&mut self, message: &ShimMessage) {
        for connection in self.connections.keys().copied().collect::<Vec<_>>() {
            self.send(connection, message, &[]);
        }
    }

    fn reap(&mut self) {
        while let Ok(Some(signal)) = self.signals.read_signal() {
            if signal.ssi_signo == libc::SIGTERM.cast_unsigned() {
                self.begin_termination();
            }
        }
        while let Some(exit) = process::reap() {
            self.exited(exit);
        }
        self.finish_shutdown();
    }

    pub(super) fn exited(&mut self, exit: Exit) {
        // Drain the launch sockets first: a pending message may say that another process replaces this one.
        for token in self.launches.keys().copied().collect::<Vec<_>>() {
            self.launched(token, Some(exit.pid));
        }
        // PIDs are reused, and exited containers stay in the map until they are removed.
        let mut running = self.containers.values().filter(|container| container.state.finished_at == 0);
        let container = running.find(|container| container.state.pid == exit.pid);
        if let Some(id) = container.map(|container| container.id.clone()) {
            self.container_exited(&id, exit);
        }
        self.command_exited(exit);
        self.sandbox_pid.take_if(|pid| *pid == exit.pid);
        if self.pod_pid == Some(exit.pid) {
            // Nothing can start in the PID namespace any more. The kubelet sees the sandbox stop and creates a new one.
            self.pod_pid = None;
            self.exiting = true;
        }
    }

    fn output(&mut self, id: &str, stream: usize) {
        let mut buffer = [0; READ_BYTES];
        let Some(container) = self.containers.get_mut(id) else { return };
        let Some(Some(output)) = container.outputs.get(stream) else { return };
        match read(&output.file, &mut buffer) {
            IoOutcome::Bytes(count) => {
                container.emit(stream, buffer.get(..count).unwrap_or_default(), info::now_nanos());
                self.update_output_interest(id);
            }
            IoOutcome::WouldBlock => {}
            // Programs such as systemd close and reopen their terminal.
            IoOutcome::Closed if output.is_terminal => {}
            IoOutcome::Closed => self.close_output(id, stream),
        }
    }

    fn close_output(&mut self, id: &str, stream: usize) {
        let Some(container) = self.containers.get_mut(id) else { return };
        let Some(mut output) = container.outputs.get_mut(stream).and_then(Option::take) else { return };
        output.lines.finish(info::now_nanos(), &mut container.log);
        container.feed_log_driver();
        self.deregister(&output.file, output.token);
        self.update_output_interest(id);
    }

    /// Reads the remaining output of an exited container.
    pub(super) fn drain(&mut self, id: &str) {
        let mut buffer = [0; READ_BYTES];
        for stream in 0..2 {
            let mut drained = 0;
            while drained < DRAINED_BYTES_MAX
                && let Some(container) = self.containers.get_mut(id)
                && let Some(Some(output)) = container.outputs.get(stream)
                && let IoOutcome::Bytes(count) = read(&output.file, &mut buffer)
            {
                container.emit(stream, buffer.get(..count).unwrap_or_default(), info::now_nanos());
                drained += count;
            }
            self.close_output(id, stream);
        }
    }

    /// Updates the epoll interest of a container's outputs, pausing them while an attached client is full.
    pub(super) fn update_output_interest(&mut self, id: &str) {
        let Some(mut container) = self.containers.remove(id) else { return };
        for attached in &mut container.attached {
            for sink in attached.outputs.iter_mut().flatten() {
                let flags = if sink.is_empty() { epoll::EventFlags::empty() } else { epoll::EventFlags::OUT };
                self.rearm(&sink.file, sink.token, flags);
            }
        }
        container.remove_closed_clients(self);
        let full = container.is_full();
        for output in container.outputs.iter().flatten() {
            let mut flags = if full { epoll::EventFlags::empty() } else { epoll::EventFlags::IN };
            flags.set(epoll::EventFlags::ET, output.is_terminal);
            self.rearm(&output.file, output.token, flags);
        }
        self.containers.insert(id.to_owned(), container);
    }

    fn attached_ready(&mut self, id: &str, token: u64) {
        if let Some(container) = self.containers.get_mut(id) {
            container.flush_attached(token);
        }
        self.update_output_interest(id);
    }

    fn input_ready(&mut self, id: &str) {
        let Some(container) = self.containers.get_mut(id) else { return };
        if let Some(input) = &mut container.input {
            if input.is_terminal && input.is_empty() {
                return;
            }
            input.flush();
            // An event with nothing to write means that the container closed stdin, which epoll would report forever.
            input.closed |= input.is_empty() && !input.is_terminal && is_hung_up(&input.file);
        }
        self.update_input_interest(id);
    }

    fn attached_input(&mut self, id: &str, token: u64) {
        let mut buffer = [0; READ_BYTES];
        let Some(container) = self.containers.get_mut(id) else { return };
        let from = container.attached.iter().position(|attached| attached.input_token == Some(token));
        let Some(attached) = from.and_then(|index| container.attached.get_mut(index)) else { return };
        let Some(file) = &attached.input else { return };
        match read(file, &mut buffer) {
            IoOutcome::Bytes(count) => {
                if let Some(input) = &mut container.input {
                    input.push(buffer.get(..count).unwrap_or_default());
                }
                self.update_input_interest(id);
            }
            IoOutcome::WouldBlock => {}
            IoOutcome::Closed => {
                let file = attached.input.take();
                attached.input_token = None;
                // A terminal stays open, so that a client can reattach. Source: containerd `ContainerIO.Attach`.
                container.input_ended |= container.stdin_once && container.terminal.is_none();
                if let Some(file) = file {
                    self.deregister(&file, token);
                }
                self.update_input_interest(id);
            }
        }
    }

    /// Updates the epoll interest of a container's stdin, pausing attached clients while it is full.
    pub(super) fn update_input_interest(&mut self, id: &str) {
        let Some(mut container) = self.containers.remove(id) else { return };
        let has_pending = container.input.as_ref().is_some_and(|input| !input.is_empty());
        let full = container.input.as_ref().is_some_and(super::io::Sink::is_full);
        for attached in &container.attached {
            if let (Some(file), Some(token)) = (&attached.input, attached.input_token) {
                let flags = if full { epoll::EventFlags::empty() } else { epoll::EventFlags::IN };
                self.rearm(file, token, flags);
            }
        }
        if let Some(input) = &container.input {
            let mut flags = if has_pending { epoll::EventFlags::OUT } else { epoll::EventFlags::empty() };
            flags.set(epoll::EventFlags::ET, input.is_terminal);
            if input.token != 0 {
                self.rearm(&input.file, input.token, flags);
            }
            let closed = input.closed || (container.input_ended && !has_pending);
            if closed && let Some(input) = container.input.take() {
                self.deregister(&input.file, input.token);
            }
        }
        self.containers.insert(id.to_owned(), container);
    }
}

pub(super) fn own_pid() -> i32 {
    i32::try_from(std::process::id()).unwrap_or(0)
}
