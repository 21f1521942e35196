//! Runs further processes in containers. A client creates an exec, starts it, and asks for its exit code.

use std::collections::BTreeMap;
use std::os::fd::{AsFd as _, BorrowedFd, OwnedFd};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use bollard_stubs::models::{ExecConfig, ExecInspectResponse, ExecStartConfig, ProcessConfig};
use coracle_engine::{Container, DetachKeys, Shim, Streams};
use coracle_json::json;
use coracle_tasks::{locked, spawn_request_thread};

use crate::Service;
use crate::containers::settings::size_of_terminal;
use crate::error::{Error, Result, reject_settings};
use crate::http::{Hijacked, Request, Response, decode};
use crate::relay::{End, Relay, discard_output, write_output};

/// Beyond this, the oldest that does not run is forgotten.
const EXECS_MAX: usize = 2048;
/// How long an exec that does not run is remembered, as in Docker.
const KEPT_TIME: Duration = Duration::from_secs(300);
/// Bounds an exec's command, environment and other settings. A shim takes no more.
const CONFIG_BYTES_MAX: usize = coracle_host::unix::MESSAGE_BYTES_MAX;
/// The exit code of a process that could not be started.
const START_ERROR_CODE: u8 = 126;
/// The exit code of a process whose container has ended.
const KILLED_CODE: i32 = 137;

enum Phase {
    Created,
    /// With its terminal, if it has one.
    Running(Option<OwnedFd>),
    Exited(i32),
}

struct State {
    phase: Phase,
    changed_at: Instant,
    terminal_size: Option<(u16, u16)>,
}

struct Exec {
    id: String,
    container_id: String,
    /// Identifies the run of the container in which it was created.
    run_started_at: i64,
    config: ExecConfig,
    keys: DetachKeys,
    state: Mutex<State>,
}

#[derive(Default)]
pub(crate) struct Execs(Mutex<BTreeMap<String, Arc<Exec>>>);

impl Execs {
    pub fn is_any_running(&self) -> bool {
        locked(&self.0).values().any(|exec| exec.idle_since().is_none())
    }

    /// Returns the IDs of the execs of a container's current run that have not exited.
    pub fn unfinished(&self, container: &Container) -> Vec<String> {
        let status = &container.status;
        let is_of_run = |exec: &&Arc<Exec>| {
            exec.container_id == container.id()
                && status.phase.has_processes()
                && exec.run_started_at == status.started_at
        };
        let mut execs: Vec<_> = locked(&self.0).values().filter(is_of_run).cloned().collect();
        execs.retain(|exec| !matches!(locked(&exec.state).phase, Phase::Exited(_)));
        execs.iter().map(|exec| exec.id.clone()).collect()
    }

    fn add(&self, exec: Exec) -> Result<()> {
        let mut execs = locked(&self.0);
        execs.retain(|_, exec| exec.idle_since().is_none_or(|since| since.elapsed() < KEPT_TIME));
        if execs.len() >= EXECS_MAX {
            let oldest = execs.values().filter_map(|exec| Some((exec.idle_since()?, exec.id.clone()))).min();
            let (_, oldest) = oldest.ok_or_else(|| Error::new(503, format!("{EXECS_MAX} execs are running")))?;
            execs.remove(&oldest);
        }
        execs.insert(exec.id.clone(), Arc::new(exec));
        Ok(())
    }

    fn get(&self, id: &str) -> Result<Arc<Exec>> {
        locked(&self.0).get(id).cloned().ok_or_else(|| Error::not_found(format!("No such exec instance: {id}")))
    }
}

pub(crate) fn create(service: &Service, request: &mut Request, name: &str) -> Result<Response> {
    let body = request.json()?;
    let container = service.container(name)?;
    let config: ExecConfig = decode(&body)?;
    if config.cmd.as_ref().is_none_or(Vec::is_empty) {
        return Err(Error::invalid("No exec command specified"));
    }
    if body.to_string().len() > CONFIG_BYTES_MAX {
        return Err(Error::invalid("argument list too long"));
    }
    let gains_privileges = config.privileged == Some(true) && !container.config().security.privileged;
    reject_settings(&[("a privileged exec in a container that is not privileged", gains_privileges)])?;
    container.require_running()?;
    let keys = config.detach_keys.as_deref().filter(|keys| !keys.is_empty()).unwrap_or(DetachKeys::DEFAULT);
    let keys = DetachKeys::parse(keys)?;
    let terminal_size = size_of_terminal(config.console_size.as_deref());
    let state = Mutex::new(State { phase: Phase::Created, changed_at: Instant::now(), terminal_size });
    let id = coracle_engine::new_id().map_err(coracle_engine::Error::from)?;
    let run_started_at = container.status.started_at;
    let exec = Exec { id: id.clone(), container_id: container.id().to_owned(), run_started_at, config, keys, state };
    exec.record(service, &container, "exec_create");
    service.execs.add(exec)?;
    Ok(Response::json(201, &json!({"Id": id})))
}

pub(crate) fn start(service: &Service, request: &mut Request, id: &str) -> Result<Response> {
    let options: ExecStartConfig = decode(&request.json()?)?;
    let exec = service.execs.get(id)?;
    let container = service.container(&exec.container_id)?;
    let mut shim = service.engine.shim(&container)?;
    let is_attached = options.detach != Some(true);
    let is_multiplexed = options.tty != Some(true);
    let launched =
        exec.launch(&container, &mut shim, is_attached, size_of_terminal(options.console_size.as_deref()))?;
    let mut streams = match launched {
        // Clients show this message and the exit code.
        Err(error) if is_attached => {
            let message = format!("exec failed: unable to start container process: {error}\r\n");
            write_output(&mut request.hijack(is_multiplexed)?, is_multiplexed, false, message.as_bytes())?;
            return Ok(Response::default());
        }
        launched => launched?,
    };
    exec.record(service, &container, "exec_start");
    let hangup = shim.as_fd().try_clone_to_owned();
    let exited = exec.clone().await_exit(service, container, shim).inspect_err(|_| exec.end(KILLED_CODE))?;
    if !is_attached {
        return Ok(Response::empty(200));
    }
    let relayed = request.hijack(is_multiplexed);
    let end = relayed.and_then(|connection| exec.relay(connection, &mut streams, is_multiplexed, exited.as_fd()));
    if exec.has_terminal() && !matches!(end, Ok(End::Finished | End::Detached)) {
        // Nobody can attach to it again. The shim hangs up a process whose connection ends.
        rustix::net::shutdown(hangup?, rustix::net::Shutdown::Both)?;
    } else if end != Ok(End::Finished) {
        spawn_request_thread("docker-api-exec", move || discard_output(&mut streams, exited.as_fd()))?;
    }
    Ok(Response::default())
}

pub(crate) fn resize(service: &Service, request: &mut Request, id: &str) -> Result<Response> {
    let exec = service.execs.get(id)?;
    let (width, height) = request.query.terminal_size()?;
    let mut state = locked(&exec.state);
    state.terminal_size = Some((width, height));
    if let Phase::Running(Some(terminal)) = &state.phase {
        coracle_host::pty::resize(terminal, width, height)?;
    }
    Ok(Response::empty(200))
}

pub(crate) fn inspect(service: &Service, _: &mut Request, id: &str) -> Result<Response> {
    let exec = service.execs.get(id)?;
    let config = &exec.config;
    let command = exec.config.cmd.as_deref().unwrap_or_default();
    let (is_running, exit_code) = match locked(&exec.state).phase {
        Phase::Created => (false, None),
        Phase::Running(_) => (true, None),
        Phase::Exited(code) => (false, Some(code)),
    };
    let [open_stdin, open_stdout, open_stderr] = exec.selected().map(Some);
    let mut details = coracle_json::to_value(ExecInspectResponse {
        id: Some(exec.id.clone()),
        container_id: Some(exec.container_id.clone()),
        running: Some(is_running),
        process_config: Some(ProcessConfig {
            privileged: Some(config.privileged == Some(true)),
            user: config.user.clone(),
            tty: Some(exec.has_terminal()),
            entrypoint: command.first().cloned(),
            arguments: command.get(1..).map(<[String]>::to_vec),
        }),
        open_stdin,
        open_stdout,
        open_stderr,
        can_remove: Some(false),
        detach_keys: Some(config.detach_keys.clone().unwrap_or_default()),
        pid: Some(0),
        exit_code: None,
    })?;
    // Clients expect this field even while it is null.
    details["ExitCode"] = json!(exit_code);
    Ok(Response::json(200, &details))
}

impl Exec {
    fn has_terminal(&self) -> bool {
        self.config.tty == Some(true)
    }

    fn selected(&self) -> [bool; 3] {
        [self.config.attach_stdin, self.config.attach_stdout, self.config.attach_stderr].map(|flag| flag == Some(true))
    }

    /// Returns `None` while it runs.
    fn idle_since(&self) -> Option<Instant> {
        // The lock is held only while the process starts or the state changes.
        let state = self.state.try_lock().ok()?;
        (!matches!(state.phase, Phase::Running(_))).then_some(state.changed_at)
    }

    fn end(&self, code: i32) {
        let mut state = locked(&self.state);
        (state.phase, state.changed_at) = (Phase::Exited(code), Instant::now());
    }

    fn record(&self, service: &Service, container: &Container, action: &str) {
        let action = format!("{action}: {}", self.config.cmd.as_deref().unwrap_or_default().join(" "));
        service.engine.record_for(container, &action, &[("execID", &self.id)]);
    }

    /// Starts the process, and returns the client's ends of its streams. The inner error ends the exec.
    fn launch(
        &self,
        container: &Container,
        shim: &mut Shim,
        is_attached: bool,
        terminal_size: Option<(u16, u16)>,
    ) -> Result<coracle_engine::Result<Streams>> {
        let mut state = locked(&self.state);
        if !matches!(state.phase, Phase::Created) {
            return Err(Error::conflict(format!("exec command {} has already been started", self.id)));
        }
        let config = self.config.clone();
        let tty = self.has_terminal() && is_attached;
        let process = coracle_engine::Exec {
            arguments: config.cmd.unwrap_or_default(),
            environment: config.env.into_iter().flatten().filter(|entry| entry.contains('=')).collect(),
            working_dir: config.working_dir.filter(|dir| !dir.is_empty()),
            user: config.user.filter(|user| !user.is_empty()),
            tty,
            terminal_size: terminal_size.or(state.terminal_size),
            detached: !is_attached,
        };
        let pipes = Streams::pipes(self.selected().map(|is_selected| is_selected && is_attached && !tty));
        let (mut streams, container_ends) = pipes.map_err(coracle_engine::Error::from)?;
        match shim.exec(container.status.pid, process, &container_ends).map_err(coracle_engine::Error::from) {
            Ok(terminal) => {
                if let Some(terminal) = &terminal {
                    streams.stdin = self.selected()[0].then(|| terminal.try_clone()).transpose()?;
                    streams.stdout = Some(terminal.try_clone()?);
                }
                state.phase = Phase::Running(terminal);
                Ok(Ok(streams))
            }
            Err(error) => {
                state.phase = Phase::Exited(error.program_exit_code().unwrap_or(START_ERROR_CODE).into());
                Ok(Err(error))
            }
        }
    }

    /// Returns a descriptor that becomes readable once the exit code is known.
    fn await_exit(self: Arc<Self>, service: &Service, container: Container, mut shim: Shim) -> Result<OwnedFd> {
        let (exited, running) = std::io::pipe()?;
        let engine = service.engine.clone();
        spawn_request_thread("docker-api-exec", move || {
            let code = shim.wait_for_exec().unwrap_or(KILLED_CODE);
            self.end(code);
            drop(running);
            engine.record_for(&container, "exec_die", &[("execID", &self.id), ("exitCode", &code.to_string())]);
        })?;
        Ok(exited.into())
    }

    /// Closes the connection at the end.
    fn relay(
        &self,
        mut connection: Hijacked,
        streams: &mut Streams,
        is_multiplexed: bool,
        exited: BorrowedFd<'_>,
    ) -> Result<End> {
        let keys = if self.has_terminal() { self.keys.clone() } else { DetachKeys::default() };
        Relay { connection: &mut connection, streams, is_multiplexed, keys, exited: Some(exited) }.run()
    }
}
