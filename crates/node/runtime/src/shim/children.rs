//! Starts containers and execs as children of the shim, and handles their exits.

use std::collections::BTreeMap;
use std::os::fd::{AsFd, OwnedFd};
use std::time::{Duration, Instant};

use coracle_cdi::Stage;
use coracle_host::process::{Cloned, Exit, Namespace, Stat};
use coracle_host::{Context, Error, Result, fs as host_fs, info, process, unix};
use rustix::event::epoll::EventFlags;

use super::devices::Devices;
use super::events::{Shim, Source};
use super::io::Sink;
use super::log::{Lines, Log};
use super::{End, pipe, proc_of, set_nonblocking};
use crate::failure::Failure;
use crate::init;
use crate::spec::{
    ContainerSpec, ExecOverrides, InitMessage, PidMode, ProcessSpec, Response, RunState, SPEC_FILE, STATE_FILE,
    ShimMessage, StopSpec,
};
use crate::streams::HANGUP_WAIT;

/// Exit code of a container that failed to start. Source: containerd `internal/cri/server` `errorStartExitCode`.
pub(crate) const START_ERROR_CODE: i32 = 128;

/// An output stream of a container.
pub(super) struct Output {
    pub file: OwnedFd,
    pub token: u64,
    pub lines: Lines,
    pub is_terminal: bool,
}

/// A client that is attached to a container.
#[derive(Default)]
pub(super) struct Attached {
    /// Whether its first output gets the log's records of both streams.
    pub is_log_driver: bool,
    pub outputs: [Option<Sink>; 2],
    pub input: Option<OwnedFd>,
    pub input_token: Option<u64>,
}

/// A container of the pod, from its start to its removal.
pub(super) struct Container {
    pub id: String,
    pub cgroup: String,
    pub state: RunState,
    pub stop: StopSpec,
    pub log: Log,
    pub outputs: [Option<Output>; 2],
    pub input: Option<Sink>,
    pub stdin_once: bool,
    pub input_ended: bool,
    pub attached: Vec<Attached>,
    /// A second handle to the terminal, for resizing.
    pub terminal: Option<OwnedFd>,
    pub devices: Option<Box<Devices>>,
}

/// A running exec.
pub(super) struct Exec {
    pid: i32,
    /// The connection that requested it.
    requester: u64,
    /// Whether it outlives that connection.
    is_detached: bool,
    /// When to kill it, once its connection has closed.
    kill_at: Option<Instant>,
}

impl Exec {
    /// Signals the exec and its process group.
    pub fn signal(&self, signal: i32) -> Result<()> {
        process::kill(-self.pid, signal).and_then(|()| process::kill(self.pid, signal))
    }
}

/// A process that has been forked but has not executed its program yet.
pub(super) struct Launch {
    socket: OwnedFd,
    /// The connection and request ID to respond to.
    requester: (u64, u64),
    kind: LaunchKind,
    terminal: Option<OwnedFd>,
    failed: Option<Failure>,
    /// Whether the `createRuntime` hooks have run.
    is_created: bool,
}

enum LaunchKind {
    Container(String),
    Exec,
}

impl Launch {
    /// Runs the `createRuntime` hooks of a container whose process waits for their result.
    fn run_creation_hooks(&mut self, containers: &BTreeMap<String, Container>) {
        let LaunchKind::Container(id) = &self.kind else { return };
        // Later, another container of the pod may be able to trace the process and send for it.
        if std::mem::replace(&mut self.is_created, true) {
            return;
        }
        let result = containers.get(id).map_or(Ok(()), |it| it.run_hooks(&[Stage::Prestart, Stage::CreateRuntime]));
        // If the process is gone, its exit ends the launch.
        unix::send(&self.socket, &coracle_json::to_vec(&result.err()).unwrap_or_default(), &[]).ok();
    }
}

impl Container {
    fn run_hooks(&self, stages: &[Stage]) -> std::result::Result<(), Failure> {
        self.devices.as_ref().map_or(Ok(()), |devices| devices.run_hooks(stages, self.state.pid))
    }

    /// Writes output to the log and to attached clients.
    pub fn emit(&mut self, stream: usize, bytes: &[u8], now: i64) {
        if let Some(Some(output)) = self.outputs.get_mut(stream) {
            output.lines.push(bytes, now, &mut self.log);
        }
        self.feed_log_driver();
        for attached in self.attached.iter_mut().filter(|attached| !attached.is_log_driver) {
            if let Some(Some(sink)) = attached.outputs.get_mut(stream) {
                sink.push(bytes);
            }
        }
    }

    /// Passes the log's new records on.
    pub fn feed_log_driver(&mut self) {
        let Some(records) = self.log.for_driver.as_mut().map(std::mem::take) else { return };
        let driver = self.attached.iter_mut().find(|attached| attached.is_log_driver);
        if let Some(Attached { outputs: [Some(sink), _], .. }) = driver {
            sink.push(&records);
        }
    }

    pub fn is_full(&self) -> bool {
        self.attached.iter().flat_map(|attached| attached.outputs.iter().flatten()).any(Sink::is_full)
    }

    pub fn flush_attached(&mut self, token: u64) {
        let sinks = self.attached.iter_mut().flat_map(|attached| attached.outputs.iter_mut().flatten());
        for sink in sinks.filter(|sink| sink.token == token) {
            sink.flush();
            // An event with nothing to write means that the peer may have closed its end.
            if sink.is_empty() && !sink.closed {
                sink.closed = is_hung_up(&sink.file);
            }
        }
    }

    /// Removes disconnected clients, and client streams whose source has ended.
    pub fn remove_closed_clients(&mut self, shim: &mut Shim) {
        let ended = [self.outputs[0].is_none(), self.outputs[1].is_none()];
        for attached in &mut self.attached {
            let ended = if attached.is_log_driver { [ended == [true; 2]; 2] } else { ended };
            for (output, ended) in attached.outputs.iter_mut().zip(ended) {
                if output.as_ref().is_some_and(|sink| sink.closed || (ended && sink.is_empty()))
                    && let Some(sink) = output.take()
                {
                    shim.deregister(&sink.file, sink.token);
                }
            }
        }
        let has_exited = self.state.finished_at != 0;
        for attached in &mut self.attached {
            if has_exited && let Some(input) = attached.input.take() {
                shim.deregister(&input, attached.input_token.take().unwrap_or(0));
            }
        }
        self.attached.retain(|attached| attached.input.is_some() || attached.outputs.iter().any(Option::is_some));
    }
}

pub(crate) fn is_hung_up(file: &OwnedFd) -> bool {
    let mut polled = [rustix::event::PollFd::new(file, rustix::event::PollFlags::OUT)];
    let none = rustix::event::Timespec { tv_sec: 0, tv_nsec: 0 };
    rustix::event::poll(&mut polled, Some(&none)).is_ok()
        && polled[0].revents().intersects(rustix::event::PollFlags::ERR | rustix::event::PollFlags::HUP)
}

/// The standard streams for a new process.
pub(crate) struct Streams {
    pub stdin: Option<OwnedFd>,
    pub stdout: Option<OwnedFd>,
    pub stderr: Option<OwnedFd>,
}

impl Shim {
    pub(super) fn read_spec(&self, id: &str) -> Result<ContainerSpec> {
        if id.is_empty() || id.contains(['/', '.']) {
            return Err(Error::new(format!("find container {id:?}"), libc::EINVAL));
        }
        let path = self.spec.containers.join(id).join(SPEC_FILE);
        let text = std::fs::read(&path).context(|| format!("read {}", path.display()))?;
        coracle_json::from_slice(&text).map_err(|_| Error::new(format!("parse {}", path.display()), libc::EBADMSG))
    }

    /// Forks the first process of a container. The response is sent once it has executed its program.
    pub(super) fn start(
        &mut self,
        id: &str,
        client: Streams,
        log_driver: Option<OwnedFd>,
        requester: (u64, u64),
    ) -> std::result::Result<(), Failure> {
        if self.containers.contains_key(id) {
            return Err(Error::new(format!("start container {id} again"), libc::EALREADY).into());
        }
        if self.termination.is_some() {
            return Err(Error::new(format!("start container {id} in a terminating pod"), libc::ECANCELED).into());
        }
        // The kernel may have killed it for lack of memory. The container can run without it.
        self.ensure_sandbox_process().ok();

        let spec = self.read_spec(id)?;
        let devices = Devices::of(&spec, self.connections.get(&requester.0))?;
        devices.as_deref().map_or(Ok(()), Devices::before_start)?;
        let mut container = Container {
            id: id.to_owned(),
            cgroup: spec.cgroup.clone(),
            state: RunState { boot_id: self.boot_id.clone(), ..RunState::default() },
            stop: spec.stop,
            log: Log::open(spec.log_path.clone(), spec.log_format.clone())?,
            outputs: [None, None],
            input: None,
            stdin_once: spec.stdin_once,
            input_ended: false,
            attached: Vec::new(),
            terminal: None,
            devices,
        };
        let streams = self.streams(&spec, &mut container)?;
        container.attached.extend(self.first_client(id, client)?);
        if let Some(driver) = self.first_client(id, Streams { stdin: None, stdout: log_driver, stderr: None })? {
            container.attached.push(Attached { is_log_driver: true, ..driver });
            container.log.for_driver = Some(Vec::new());
        }
        let (socket, child_socket) = unix::pair()?;
        let pid = self.fork_container(&spec, streams, child_socket)?;
        container.state.pid = pid;
        container.state.process_start = process::start_time(pid).unwrap_or(0);
        // Save the PID before the program runs, so that it can be killed if the shim crashes.
        self.save(&container).ok();
        self.containers.insert(id.to_owned(), container);
        let registered = self.await_launch(socket, requester, LaunchKind::Container(id.to_owned()));
        Ok(registered.inspect_err(|_| drop(process::kill(pid, libc::SIGKILL)))?)
    }

    /// Forks the process that sets up a container, and returns its PID.
    fn fork_container(&self, spec: &ContainerSpec, streams: Streams, child_socket: OwnedFd) -> Result<i32> {
        let namespaces: &[Namespace] =
            if spec.pid == PidMode::Own { &[Namespace::Pid, Namespace::Mount] } else { &[Namespace::Mount] };
        let joined = match &spec.pid {
            PidMode::Own | PidMode::Host => None,
            PidMode::Pod => Some(self.pod_pid.ok_or_else(|| Error::new("join the pod's PID namespace", libc::ESRCH))?),
            PidMode::Container(target) => Some(self.running_pid(target)?),
            PidMode::Process(pid) => Some(*pid),
        };
        if let Some(oci) = &spec.oci {
            let Cloned::Parent(pid) = process::clone_process(&[Namespace::Mount])? else {
                init::oci_container(spec, oci, joined, streams, child_socket)
            };
            return Ok(pid);
        }
        let (joined, shared_pids) = match joined {
            // With a user namespace the process can join directly: the pod cannot trace it before it has joined that
            // namespace.
            Some(pid) if self.users.is_none() => {
                let pids = process::namespace_of(pid, Namespace::Pid)?;
                let (proc, mounts) = match &spec.pid {
                    PidMode::Container(_) | PidMode::Process(_) => {
                        ("/proc".into(), Some(process::namespace_of(pid, Namespace::Mount)?))
                    }
                    _ => (proc_of(&self.spec), None),
                };
                (None, Some(init::SharedPidNamespace { pids, proc, mounts }))
            }
            joined => (joined, None),
        };
        let Cloned::Parent(pid) = self.clone_into(joined, namespaces)? else {
            init::container(spec, self.users.as_ref(), shared_pids, streams, child_socket)
        };
        Ok(pid)
    }

    /// Registers the outputs of a client that is attached from the start. Its input waits for [`Self::accept_input`].
    fn first_client(&mut self, id: &str, client: Streams) -> Result<Option<Attached>> {
        let mut attached = Attached { input: client.stdin, ..Attached::default() };
        for (output, file) in attached.outputs.iter_mut().zip([client.stdout, client.stderr]) {
            let Some(file) = file else { continue };
            set_nonblocking(&file)?;
            let token = self.token(Source::Attached(id.to_owned()));
            self.add(&file, token, EventFlags::empty())?;
            *output = Some(Sink::new(file, token));
        }
        Ok((attached.input.is_some() || attached.outputs.iter().any(Option::is_some)).then_some(attached))
    }

    /// Starts to read the input of the first client. A terminal to write it to exists only after the launch.
    fn accept_input(&mut self, id: &str) {
        let Some(mut container) = self.containers.remove(id) else { return };
        for attached in container.attached.iter_mut().filter(|attached| attached.input_token.is_none()) {
            let Some(file) = &attached.input else { continue };
            let token = self.token(Source::AttachedInput(id.to_owned()));
            match set_nonblocking(file).and_then(|()| self.add(file, token, EventFlags::IN)) {
                Ok(()) => attached.input_token = Some(token),
                Err(_) => attached.input = None,
            }
        }
        self.containers.insert(id.to_owned(), container);
    }

    /// Returns the PID of a container whose program is running. Before that, the process may still be in the host's
    /// namespaces.
    fn running_pid(&self, id: &str) -> Result<i32> {
        let runs = |state: &RunState| state.started_at != 0 && state.finished_at == 0 && state.error.is_none();
        let found = self.containers.get(id).filter(|container| runs(&container.state));
        let operation = || Error::new(format!("join container {id}, which is not running"), libc::ESRCH);
        found.map(|container| container.state.pid).ok_or_else(operation)
    }

    fn streams(&mut self, spec: &ContainerSpec, container: &mut Container) -> Result<Streams> {
        let mut streams = Streams { stdin: None, stdout: None, stderr: None };
        if spec.process.tty {
            return Ok(streams);
        }
        for (index, name) in ["stdout", "stderr"].into_iter().enumerate() {
            let (read, write) = pipe(End::Read)?;
            let token = self.token(Source::Output(spec.id.clone(), index));
            self.add(&read, token, EventFlags::IN)?;
            if let Some(output) = container.outputs.get_mut(index) {
                *output = Some(Output { file: read, token, lines: Lines::new(name), is_terminal: false });
            }
            *(if index == 0 { &mut streams.stdout } else { &mut streams.stderr }) = Some(write);
        }
        if spec.stdin {
            let (read, write) = pipe(End::Write)?;
            let token = self.token(Source::Input(spec.id.clone()));
            self.add(&write, token, EventFlags::empty())?;
            container.input = Some(Sink::new(write, token));
            streams.stdin = Some(read);
        }
        Ok(streams)
    }

    /// Forks a process, into the PID namespace of `joined` if given.
    fn clone_into(&self, joined: Option<i32>, namespaces: &[Namespace]) -> Result<Cloned> {
        let Some(pid) = joined else { return process::clone_process(namespaces) };
        process::enter(process::namespace_of(pid, Namespace::Pid)?, Namespace::Pid)?;
        let cloned = process::clone_process(namespaces);
        if !matches!(cloned, Ok(Cloned::Child)) {
            process::enter(&self.own_pid_namespace, Namespace::Pid)?;
        }
        cloned
    }

    fn await_launch(&mut self, socket: OwnedFd, requester: (u64, u64), kind: LaunchKind) -> Result<()> {
        set_nonblocking(&socket)?;
        let token = self.token(Source::Launch);
        self.add(&socket, token, EventFlags::IN)?;
        self.launches
            .insert(token, Launch { socket, requester, kind, terminal: None, failed: None, is_created: false });
        Ok(())
    }

    /// Starts an exec in a running container.
    pub(super) fn exec(
        &mut self,
        id: &str,
        exec: u64,
        process: (Vec<String>, bool, ExecOverrides),
        streams: Streams,
        requester: (u64, u64),
    ) -> Result<()> {
        let target = self.running_pid(id)?;
        let spec = self.read_spec(id)?;
        let (arguments, tty, overrides) = process;
        let mut process = ProcessSpec { arguments, tty, ..spec.process.clone() };
        let is_detached = overrides.detached;
        overrides.apply(&mut process);
        if tty && !process.environment.iter().any(|entry| entry.starts_with("TERM=")) {
            process.environment.push("TERM=xterm".to_owned());
        }
        let (socket, child_socket) = unix::pair()?;
        let namespaces = init::Namespaces::of(target)?;
        let Cloned::Parent(_) = process::clone_process(&[])? else {
            let joined = init::ExecTarget { namespaces, users: self.users.as_ref(), init_pid: target };
            init::command(&spec, &process, joined, streams, child_socket)
        };
        drop((streams, child_socket, namespaces));
        // Block for the PID, which must be known before the exit is reaped. This takes only a few system calls.
        let message = unix::receive(&socket)?.and_then(|message| coracle_json::from_slice(&message.bytes).ok());
        match message {
            Some(InitMessage::Process(pid)) => {
                self.execs.insert(exec, Exec { pid, requester: requester.0, is_detached, kill_at: None });
                let registered = self.await_launch(socket, requester, LaunchKind::Exec);
                registered.inspect_err(|_| drop(process::kill(pid, libc::SIGKILL)))
            }
            Some(InitMessage::Failed(reason)) => {
                self.refuse(requester, reason);
                Ok(())
            }
            _ => Err(Error::new("start a command in the container", libc::ESRCH)),
        }
    }

    /// Sends SIGHUP to the execs of a closed connection and schedules their kill.
    pub(super) fn hang_up(&mut self, connection: u64) {
        for exec in self.execs.values_mut().filter(|exec| exec.requester == connection && !exec.is_detached) {
            exec.signal(libc::SIGHUP).ok();
            exec.kill_at = Some(Instant::now() + HANGUP_WAIT);
        }
    }

    /// Returns the time until the next exec that ignored SIGHUP must be killed.
    pub(super) fn next_kill(&self) -> Option<Duration> {
        let ends = self.execs.values().filter_map(|exec| exec.kill_at);
        ends.min().map(|end| end.saturating_duration_since(Instant::now()))
    }

    pub(super) fn kill_overdue(&mut self) {
        let now = Instant::now();
        for exec in self.execs.values_mut().filter(|exec| exec.kill_at.is_some_and(|end| end <= now)) {
            exec.signal(libc::SIGKILL).ok();
            exec.kill_at = None;
        }
    }

    pub(super) fn command_exited(&mut self, exit: Exit) {
        let Some(exec) = self.execs.iter().find(|(_, exec)| exec.pid == exit.pid).map(|(id, _)| *id) else { return };
        let message = ShimMessage::ExecExited { exec, code: exit.code };
        match self.execs.remove(&exec).filter(|_| self.spec.standalone.is_some()) {
            Some(Exec { requester, .. }) => self.send(requester, &message, &[]),
            None => self.broadcast(&message),
        }
    }

    /// Handles messages from a launching process, whose socket closes on exec. `ended` is a PID that was just reaped
    /// and whose exit is handled next.
    pub(super) fn launched(&mut self, token: u64, ended: Option<i32>) {
        let Some(launch) = self.launches.get_mut(&token) else { return };
        loop {
            match unix::receive(&launch.socket) {
                Ok(Some(message)) => match coracle_json::from_slice(&message.bytes) {
                    Ok(InitMessage::Terminal) => launch.terminal = message.descriptors.into_iter().next(),
                    Ok(InitMessage::Failed(reason)) => launch.failed = Some(reason),
                    Ok(InitMessage::Process(pid)) => {
                        if let LaunchKind::Container(id) = &launch.kind
                            && let Some(container) = self.containers.get_mut(id)
                        {
                            match process::start_time(pid).or((ended == Some(pid)).then_some(0)) {
                                Some(start) => {
                                    container.state.pid = pid;
                                    container.state.process_start = start;
                                }
                                // It was already reaped. The exit of the first process is still to come and will end
                                // the container.
                                None => launch.failed = Some("the process was killed".to_owned().into()),
                            }
                        }
                    }
                    Ok(InitMessage::Created) => launch.run_creation_hooks(&self.containers),
                    Err(_) => {}
                },
                Err(error) if error.errno() == libc::EAGAIN => {
                    // The intermediate process may hold the socket open for longer than the program runs.
                    let has_exited = matches!(&launch.kind, LaunchKind::Container(id)
                        if self.containers.get(id).is_some_and(|container| ended == Some(container.state.pid)));
                    if has_exited {
                        break;
                    }
                    return;
                }
                Ok(None) | Err(_) => break,
            }
        }
        let Some(launch) = self.launches.remove(&token) else { return };
        self.deregister(&launch.socket, token);
        match &launch.kind {
            LaunchKind::Container(id) => self.container_launched(&id.clone(), launch),
            LaunchKind::Exec => match launch.failed {
                Some(failure) => self.refuse(launch.requester, failure),
                None => {
                    self.respond(launch.requester, Response::Done, launch.terminal.as_ref().map(AsFd::as_fd).as_slice())
                }
            },
        }
    }

    fn container_launched(&mut self, id: &str, launch: Launch) {
        let terminal = launch.terminal.and_then(|terminal| self.adopt_terminal(id, terminal).ok());
        self.accept_input(id);
        let Some(container) = self.containers.get_mut(id) else { return };
        container.state.started_at = info::now_nanos();
        container.terminal = terminal;
        // The engine names the container itself.
        let operation = format!("failed to start container {id:?}: unable to start container process");
        let is_in_pod = self.spec.standalone.is_none();
        let failed = launch.failed.or_else(|| {
            let failure = container.run_hooks(&[Stage::Poststart]).err()?;
            // By its cgroup, because the process may have been reaped already.
            self.cgroups.group(&container.cgroup).and_then(|group| group.kill()).ok();
            Some(failure)
        });
        let failure = failed.map(|failure| if is_in_pod { Failure::during(&operation, failure) } else { failure });
        container.state.error = failure.as_ref().map(Failure::to_string);

        let state = container.state.clone();
        self.save_by_id(id);
        match failure {
            Some(failure) => self.refuse(launch.requester, failure),
            None => self.respond(launch.requester, Response::Started(state), &[]),
        }
    }

    /// Registers a terminal as both output and input. It is edge-triggered, because the kernel reports a hangup
    /// continuously while no program has it open.
    fn adopt_terminal(&mut self, id: &str, terminal: OwnedFd) -> Result<OwnedFd> {
        set_nonblocking(&terminal)?;
        let clone = |file: &OwnedFd| file.try_clone().context(|| "copy a descriptor".to_owned());
        let input = clone(&terminal)?;
        let handle = clone(&terminal)?;
        let output_token = self.token(Source::Output(id.to_owned(), 0));
        let input_token = self.token(Source::Input(id.to_owned()));
        self.add(&terminal, output_token, EventFlags::IN | EventFlags::ET)?;
        self.add(&input, input_token, EventFlags::ET)?;
        if let Some(container) = self.containers.get_mut(id) {
            let lines = Lines::new("stdout");
            container.outputs[0] = Some(Output { file: terminal, token: output_token, lines, is_terminal: true });
            container.input = Some(Sink::to_terminal(input, input_token));
        }
        Ok(handle)
    }

    pub(super) fn container_exited(&mut self, id: &str, exit: Exit) {
        // Without its own PID namespace, the container's other processes would survive.
        if let Some(container) = self.containers.get(id)
            && let Ok(group) = self.cgroups.group(&container.cgroup)
        {
            group.kill().ok();
        }
        self.drain(id);
        let oom_killed = self.oom_killed(id);
        let Some(container) = self.containers.get_mut(id) else { return };
        container.state.finished_at = info::now_nanos();
        let cleaned = container.devices.take().map_or(Ok(()), |devices| devices.after_exit());
        container.state.poststop_error = cleaned.err().map(|failure| failure.message);
        container.state.exit_code = if container.state.error.is_some() { START_ERROR_CODE } else { exit.code };
        container.state.signal = if container.state.error.is_some() { 0 } else { exit.signal };
        container.state.oom_killed = oom_killed;
        container.state.shim_terminated = self.termination.is_some();
        container.terminal = None;
        let state = container.state.clone();
        if let Some(input) = container.input.take() {
            self.deregister(&input.file, input.token);
        }
        self.update_output_interest(id);
        self.save_by_id(id);
        // The shim is about to exit then, and the runtime reads the saved state once it knows that the sandbox is lost.
        // An earlier announcement would have the kubelet restart the container in this sandbox.
        if !self.is_pause_process_exiting() {
            self.broadcast(&ShimMessage::Exited { container: id.to_owned(), state });
        }
    }

    /// The kernel kills the other processes of a PID namespace when PID 1 exits, and reports their exits first.
    fn is_pause_process_exiting(&self) -> bool {
        self.spec.shared_pid && Stat::read(&proc_of(&self.spec).join("1")).is_some_and(|stat| stat.is_exiting)
    }

    fn oom_killed(&self, id: &str) -> bool {
        let container = self.containers.get(id);
        let group = container.and_then(|container| self.cgroups.group(&container.cgroup).ok());
        group.is_some_and(|group| group.oom_kills() > 0)
    }

    fn save_by_id(&self, id: &str) {
        if let Some(container) = self.containers.get(id) {
            // A full disk must not stop the pod. The shim still reports the state from memory.
            self.save(container).ok();
        }
    }

    fn save(&self, container: &Container) -> Result<()> {
        if self.spec.standalone.is_some() {
            return Ok(());
        }
        let path = self.spec.containers.join(&container.id).join(STATE_FILE);
        let text = coracle_json::to_vec(&container.state)
            .map_err(|_| Error::new(format!("encode the state of {}", container.id), libc::EINVAL))?;
        host_fs::replace(&path, &text, false)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::spec::ShimSpec;

    /// Returns a shim whose container `c` was forked as PID 7 and reported that it continues as `pid`, and the
    /// container's end of the launch socket.
    fn shim_with_launch(pid: i32) -> (Shim, OwnedFd) {
        let dir = tempfile::tempdir().unwrap();
        let listener = unix::listen(&dir.path().join("socket")).unwrap();
        let spec = ShimSpec { containers: dir.path().into(), ..ShimSpec::default() };
        let mut shim = Shim::new(spec, listener, process::signal_fd().unwrap(), None, None).unwrap();
        let container = Container {
            id: "c".into(),
            cgroup: String::new(),
            state: RunState { pid: 7, ..RunState::default() },
            stop: StopSpec::default(),
            log: Log::default(),
            outputs: [None, None],
            input: None,
            stdin_once: false,
            input_ended: false,
            attached: Vec::new(),
            terminal: None,
            devices: None,
        };
        shim.containers.insert("c".into(), container);
        let (ours, theirs) = unix::pair().unwrap();
        shim.await_launch(ours, (0, 0), LaunchKind::Container("c".into())).unwrap();
        unix::send(&theirs, &coracle_json::to_vec(&InitMessage::Process(pid)).unwrap(), &[]).unwrap();
        (shim, theirs)
    }

    /// Other containers can kill the process as soon as it is in their PID namespace.
    #[test]
    fn process_killed_during_launch_fails_to_start() {
        let (mut shim, theirs) = shim_with_launch(i32::MAX);
        drop(theirs);
        let token = *shim.launches.keys().next().unwrap();
        shim.launched(token, None);
        let state = &shim.containers["c"].state;
        // The container ends when the first process exits.
        assert_eq!((state.pid, state.error.is_some()), (7, true));
    }

    /// The program may exit before the shim has read its PID, and before the intermediate process has closed the
    /// socket.
    #[test]
    fn program_that_exits_immediately_counts_as_started() {
        let (mut shim, _theirs) = shim_with_launch(i32::MAX);
        shim.exited(Exit { pid: i32::MAX, code: 3, signal: 0 });
        let state = &shim.containers["c"].state;
        assert_eq!((state.exit_code, &state.error), (3, &None));
        assert!(0 < state.started_at && state.started_at <= state.finished_at, "{state:?}");
    }
}
