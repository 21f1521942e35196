//! Starts, signals, stops and waits for containers, through their monitors.

use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;
use std::process::{Command, Stdio};

use coracle_host::{Context as _, unix};

use crate::monitor::protocol::{self, Reply, Request, StartRequest};
use crate::store::MONITOR_SOCKET;
use crate::{Container, Engine, Error, Phase, Result, Shim, Streams, monitor};

/// A container that [`Engine::start`] has started.
#[derive(Debug)]
pub struct Started {
    /// The caller's ends of the attached streams.
    pub streams: Streams,
    /// Waits for this run to end.
    pub waiter: Waiter,
}

/// Waits for the next exit of a container. Its descriptor becomes readable then.
#[derive(Debug)]
pub struct Waiter {
    engine: Engine,
    id: String,
    socket: OwnedFd,
}

impl AsFd for Waiter {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }
}

impl Waiter {
    /// Returns the exit code, once everything that the run had added to the host is removed.
    pub fn wait(self) -> Result<i32> {
        match protocol::receive(&self.socket)? {
            Some(Reply::Exited(code)) => Ok(code),
            Some(Reply::Failed(reason)) => Err(Error::Failed(reason)),
            // The monitor had just finished, or was killed.
            _ => Ok(self.engine.lock_container(&self.id)?.1.status.exit_code),
        }
    }
}

impl Engine {
    /// Starts a container with the caller attached to the selected streams. Returns `None` if it is running already.
    pub fn start(
        &self,
        container: &Container,
        attach: [bool; 3],
        terminal_size: Option<(u16, u16)>,
    ) -> Result<Option<Started>> {
        if container.status.phase == Phase::Paused {
            container.require_running()?;
        }

        let started = self.start_monitor(container, attach, terminal_size);
        // A monitor removes the container itself, unless the monitor has failed to start.
        if started.is_err()
            && container.config().auto_remove
            && let Ok(current) = self.load(container.id())
            && current.status.phase == Phase::Created
            && let Err(error) = self.remove(&current, true)
        {
            self.log_error(&format!("container {:.12}: failed to remove it: {error}", container.id()));
        }
        started
    }

    fn start_monitor(
        &self,
        container: &Container,
        attach: [bool; 3],
        terminal_size: Option<(u16, u16)>,
    ) -> Result<Option<Started>> {
        let _transition = self.lock_transition(container.id())?;
        let (socket, monitor_end) = unix::pair()?;
        let (streams, container_ends) = Streams::pipes(attach)?;
        let request = coracle_json::to_vec(&StartRequest { attach, terminal_size })?;
        unix::send(&socket, &request, &container_ends.descriptors())?;
        drop(container_ends);
        self.spawn_monitor(container.id(), monitor_end)?;
        match protocol::receive(&socket)? {
            Some(Reply::Started) => {
                let waiter = Waiter { engine: self.clone(), id: container.id().to_owned(), socket };
                Ok(Some(Started { streams, waiter }))
            }
            Some(Reply::AlreadyRunning) => Ok(None),
            Some(Reply::Refused(refusal)) => Err(refusal.into()),
            Some(Reply::Failed(reason)) => Err(Error::Failed(reason)),
            _ => Err(Error::Failed("the container's monitor exited before the container started".to_owned())),
        }
    }

    fn spawn_monitor(&self, id: &str, socket: OwnedFd) -> Result<()> {
        let mut command = Command::new(program());
        command.arg0("coracle").arg(monitor::COMMAND).arg(&self.data_dir).arg(id).current_dir("/");
        command.env_clear().envs(monitor::ENVIRONMENT).stdin(socket).stdout(Stdio::null()).stderr(Stdio::null());
        // This process forks the monitor and exits. The caller sees a failure as a closed socket.
        command.status().context(|| "start the container's monitor".to_owned())?;
        Ok(())
    }

    /// Sends a request to the monitor. Returns `None` if there is none.
    pub(crate) fn request(&self, container: &Container, request: &Request) -> Result<Option<Waiter>> {
        let socket = match unix::connect(&container.dir.join(MONITOR_SOCKET)) {
            Err(error) if [libc::ENOENT, libc::ECONNREFUSED].contains(&error.errno()) => return Ok(None),
            other => other?,
        };
        rustix::io::ioctl_fionbio(&socket, false).context(|| "make a socket blocking".to_owned())?;
        let is_sent = protocol::send(&socket, request).is_ok();
        Ok(is_sent.then(|| Waiter { engine: self.clone(), id: container.id().to_owned(), socket }))
    }

    /// Subscribes to the next exit of a container. Returns `None` if it is not running.
    pub fn waiter(&self, container: &Container) -> Result<Option<Waiter>> {
        self.request(container, &Request::Wait)
    }

    /// Waits until a container exits, unless it has, and returns its exit code.
    pub fn wait(&self, container: &Container) -> Result<i32> {
        match self.waiter(container)? {
            Some(waiter) => waiter.wait(),
            None => Ok(self.lock_container(container.id())?.1.status.exit_code),
        }
    }

    /// Sends the stop signal, and SIGKILL after the grace period, and waits. The container is not restarted. `signal` and
    /// `seconds` override its configuration.
    pub fn stop(&self, container: &Container, signal: Option<i32>, seconds: Option<i64>) -> Result<()> {
        if self.end(container, signal, seconds)? {
            self.record_for(container, "stop", &[]);
        } else if container.status.interrupted {
            let (_lock, mut current) = self.lock_container(container.id())?;
            if std::mem::take(&mut current.status.interrupted) {
                self.save_status(&current)?;
            }
        }
        Ok(())
    }

    /// Like [`Self::stop`], without its event. Returns whether the container had a monitor.
    pub(crate) fn end(&self, container: &Container, signal: Option<i32>, seconds: Option<i64>) -> Result<bool> {
        match self.request(container, &Request::Stop { signal, seconds })?.map(Waiter::wait) {
            None => Ok(false),
            Some(Ok(_) | Err(Error::NoSuchContainer(_))) => Ok(true),
            Some(Err(error)) => Err(error),
        }
    }

    /// Like [`Self::stop`], then starts the container again.
    pub fn restart(&self, container: &Container, signal: Option<i32>, seconds: Option<i64>) -> Result<()> {
        let waiter = self.request(container, &Request::Restart { signal, seconds })?;
        match waiter.map(protocol::receive).transpose()?.flatten() {
            Some(Reply::Started) => {}
            Some(Reply::Failed(reason)) => return Err(Error::Failed(reason)),
            _ => drop(self.start(&self.load(container.id())?, [false; 3], None)?),
        }
        self.record_for(container, "restart", &[]);
        Ok(())
    }

    /// Signals the first process of a container. After SIGKILL, waits for its exit.
    pub fn kill(&self, container: &Container, signal: i32) -> Result<()> {
        if !container.status.phase.is_active() {
            return container.require_running();
        }
        if signal == libc::SIGKILL {
            return self.end(container, Some(signal), None).map(drop);
        }
        match self.request(container, &Request::Signal(signal))? {
            Some(waiter) => protocol::receive::<Reply>(&waiter).map(drop),
            None => Err(container.conflict("is not running")),
        }
    }

    /// Returns the path of a container's cgroup, which exists only while it runs.
    #[must_use]
    pub fn cgroup_of(&self, container: &Container) -> String {
        self.cgroup_path(container.id())
    }

    /// Freezes or thaws all processes of a container.
    pub fn set_paused(&self, container: &Container, paused: bool) -> Result<()> {
        let _transition = self.lock_transition(container.id())?;
        let container = &self.load(container.id())?;
        match (container.status.phase == Phase::Paused, paused) {
            (true, true) => return Err(container.conflict("is already paused")),
            (false, false) => return Err(container.conflict("is not paused")),
            (false, true) => container.require_running()?,
            (true, false) => {}
        }
        self.cgroups()?.group(&self.cgroup_path(container.id()))?.freeze(paused)?;
        self.record_for(container, if paused { "pause" } else { "unpause" }, &[]);
        Ok(())
    }

    /// Sets the size of the terminal of a container, which may be paused.
    pub fn resize(&self, container: &Container, size: (u16, u16)) -> Result<()> {
        if !container.status.phase.has_processes() {
            return container.require_running();
        }
        let mut shim = Shim::connect(&container.dir).map_err(|_| container.conflict("is not running"))?;
        Ok(shim.resize(size)?)
    }

    /// Connects to the shim of a running container, to attach or exec.
    pub fn shim(&self, container: &Container) -> Result<Shim> {
        container.require_running()?;
        Shim::connect(&container.dir).map_err(|_| container.conflict("is not running"))
    }
}

/// Returns this binary, or the one that an upgrade has put in its place: a monitor cannot mount a deleted file for its shim.
pub(crate) fn program() -> PathBuf {
    let own = PathBuf::from("/proc/self/exe");
    let replaced = own.read_link().ok().and_then(|path| path.to_str()?.strip_suffix(" (deleted)").map(PathBuf::from));
    replaced.filter(|path| path.exists()).unwrap_or(own)
}
