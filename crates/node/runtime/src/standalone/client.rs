//! A blocking connection to the shim of a standalone container.

use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::Path;

use coracle_cri::{ContainerSecurityContext, Error, Result};
use coracle_host::{fs as host_fs, unix};

use crate::client::into_result;
use crate::failure::{Cause, Failure};
use crate::records::SOCKET_FILE;
use crate::runtime::internal;
use crate::spec::{Call, ExecOverrides, Request, Response, RunState, ShimMessage};
use crate::users::Tables;

/// One end of each standard stream that is in use.
#[derive(Debug, Default)]
pub struct Streams {
    /// Carries input to the process.
    pub stdin: Option<OwnedFd>,
    /// Carries the process's output.
    pub stdout: Option<OwnedFd>,
    /// Carries the process's error output.
    pub stderr: Option<OwnedFd>,
}

impl Streams {
    /// Creates a pipe for each selected stream. Returns the client's ends and the container's.
    pub fn pipes(selected: [bool; 3]) -> Result<(Self, Self)> {
        let pipe = |is_selected: bool| {
            let ends = is_selected.then(std::io::pipe).transpose().map_err(internal)?;
            Ok::<_, Error>(ends.map(|(reader, writer)| (OwnedFd::from(reader), OwnedFd::from(writer))).unzip())
        };
        let input = pipe(selected[0])?;
        let output = pipe(selected[1])?;
        let error = pipe(selected[2])?;
        let client = Self { stdin: input.1, stdout: output.0, stderr: error.0 };
        Ok((client, Self { stdin: input.0, stdout: output.1, stderr: error.1 }))
    }

    /// The inverse of [`Self::selected`] and [`Self::descriptors`].
    #[must_use]
    pub fn from_descriptors(selected: [bool; 3], descriptors: Vec<OwnedFd>) -> Self {
        let mut descriptors = descriptors.into_iter();
        let [stdin, stdout, stderr] = selected.map(|is_selected| if is_selected { descriptors.next() } else { None });
        Self { stdin, stdout, stderr }
    }

    /// Returns which of stdin, stdout and stderr are present.
    #[must_use]
    pub fn selected(&self) -> [bool; 3] {
        [&self.stdin, &self.stdout, &self.stderr].map(Option::is_some)
    }

    /// Returns the streams that are present.
    #[must_use]
    pub fn descriptors(&self) -> Vec<BorrowedFd<'_>> {
        [&self.stdin, &self.stdout, &self.stderr].into_iter().flatten().map(AsFd::as_fd).collect()
    }
}

/// A further process to run in a container.
#[derive(Debug, Clone, Default)]
pub struct Exec {
    /// The program and its arguments. No shell is involved.
    pub arguments: Vec<String>,
    /// `NAME=value` entries that replace or extend the container's.
    pub environment: Vec<String>,
    /// `None` for the container's working directory.
    pub working_dir: Option<String>,
    /// `user[:group]`; `None` for the container's user.
    pub user: Option<String>,
    /// Gives the process a terminal.
    pub tty: bool,
    /// The initial width and height of that terminal.
    pub terminal_size: Option<(u16, u16)>,
    /// Keeps the process running when the connection closes.
    pub detached: bool,
}

/// How a container exited.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Exit {
    /// 128 + signal for a killed process.
    pub code: i32,
    /// Whether the kernel killed a process of it for lack of memory.
    pub oom_killed: bool,
    /// Whether the shim stopped it on SIGTERM, as when the host shuts down.
    pub shim_terminated: bool,
}

/// A connection to a shim. Its descriptor becomes readable when the container exits.
#[derive(Debug)]
pub struct Shim {
    socket: OwnedFd,
    container: String,
    exit: Option<Exit>,
    exec_code: Option<i32>,
}

struct Reply {
    response: Response,
    cause: Option<Cause>,
    descriptors: Vec<OwnedFd>,
}

impl AsFd for Shim {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }
}

impl Shim {
    /// Connects to the shim of the container in `dir`.
    pub fn connect(dir: &Path) -> Result<Self> {
        let socket = unix::connect(&dir.join(SOCKET_FILE)).map_err(|error| Error::Unavailable(error.to_string()))?;
        rustix::io::ioctl_fionbio(&socket, false).map_err(internal)?;
        Ok(Self { socket, container: super::id_of(dir), exit: None, exec_code: None })
    }

    /// Returns the shim's PID.
    pub fn pid(&self) -> Result<i32> {
        Ok(rustix::net::sockopt::socket_peercred(&self.socket).map_err(internal)?.pid.as_raw_pid())
    }

    /// Starts the container with a client attached to `streams`, and returns the PID of its first process.
    ///
    /// The pipe `log_driver` gets each record of the log in the CRI's format. While it is full, the container's output blocks.
    pub fn start(&mut self, streams: &Streams, log_driver: Option<OwnedFd>) -> std::result::Result<i32, Failure> {
        let call = Call::Start { container: self.container.clone(), attach: streams.selected() };
        let mut descriptors = streams.descriptors();
        descriptors.extend(log_driver.as_ref().map(AsFd::as_fd));
        match self.launch(call, &descriptors)?.response {
            Response::Started(state) => Ok(state.pid),
            _ => Err(internal("unexpected response from the shim").into()),
        }
    }

    /// Attaches to the selected streams of the container, and returns the client's ends.
    pub fn attach(&mut self, selected: [bool; 3]) -> Result<Streams> {
        let [stdin, stdout, stderr] = selected;
        let descriptors = self.call(Call::Attach { container: self.container.clone(), stdin, stdout, stderr }, &[])?;
        Ok(Streams::from_descriptors(selected, descriptors))
    }

    /// Sets the size of the container's terminal.
    pub fn resize(&mut self, (width, height): (u16, u16)) -> Result<()> {
        self.call(Call::Resize { container: self.container.clone(), width, height }, &[]).map(drop)
    }

    /// Signals the first process. SIGKILL goes to all processes.
    pub fn kill(&mut self, signal: i32) -> Result<()> {
        self.call(Call::Kill { container: self.container.clone(), signal, all: true }, &[]).map(drop)
    }

    /// Starts this connection's only exec, in the container whose first process is `init_pid`. Returns the controlling end
    /// of its terminal if it has one; otherwise it uses `streams`.
    pub fn exec(
        &mut self,
        init_pid: i32,
        exec: Exec,
        streams: &Streams,
    ) -> std::result::Result<Option<OwnedFd>, Failure> {
        let Exec { arguments, mut environment, working_dir, user, tty, terminal_size, detached } = exec;
        let user = user.map(|name| {
            let root = host_fs::open_dir(Path::new(&format!("/proc/{init_pid}/root"))).map_err(internal)?;
            let tables = Tables::read_in(&root).map_err(internal)?;
            let user = tables.resolve(&ContainerSecurityContext::default(), &name).map_err(Error::InvalidArgument)?;
            environment.insert(0, format!("HOME={}", user.home));
            Ok::<_, Error>((user.uid, user.gid, user.groups))
        });
        let overrides = ExecOverrides { user: user.transpose()?, environment, working_dir, terminal_size, detached };
        let [stdin, stdout, stderr] = streams.selected();
        // The time tells apart a detached exec of an earlier process with the same PID.
        let exec = u64::from(std::process::id()) << 40 ^ coracle_host::info::now_nanos().cast_unsigned();
        let container = self.container.clone();
        let call = Call::Exec { container, exec, arguments, tty, stdin, stdout, stderr, overrides };
        let mut reply = self.launch(call, &streams.descriptors())?;
        into_result(reply.response)?;
        Ok(reply.descriptors.pop())
    }

    /// Waits for the exit code of [`Self::exec`].
    pub fn wait_for_exec(&mut self) -> Result<i32> {
        loop {
            match self.exec_code {
                Some(code) => return Ok(code),
                None => self.receive()?,
            };
        }
    }

    /// Returns the exit code of [`Self::exec`], if an earlier call has received it.
    #[must_use]
    pub fn exec_code(&self) -> Option<i32> {
        self.exec_code
    }

    /// Returns the container's exit, if an earlier call has received it.
    #[must_use]
    pub fn exit(&self) -> Option<Exit> {
        self.exit
    }

    /// Waits for the next notification. Fails if the shim is gone.
    pub fn receive_notification(&mut self) -> Result<()> {
        self.receive().map(drop)
    }

    /// Kills the container. The shim exits once its clients have read all output.
    pub fn shut_down(mut self) -> Result<()> {
        self.call(Call::Shutdown, &[]).map(drop)
    }

    /// Makes a call that starts a process.
    fn launch(&mut self, call: Call, descriptors: &[BorrowedFd<'_>]) -> std::result::Result<Reply, Failure> {
        match self.request(call, descriptors)? {
            Reply { response: Response::Failed(message), cause, .. } => {
                Err(Failure { cause: cause.unwrap_or(crate::failure::Cause::Other), message })
            }
            reply => Ok(reply),
        }
    }

    fn call(&mut self, call: Call, descriptors: &[BorrowedFd<'_>]) -> Result<Vec<OwnedFd>> {
        let Reply { response, descriptors, .. } = self.request(call, descriptors)?;
        into_result(response).map(|()| descriptors)
    }

    fn request(&mut self, call: Call, descriptors: &[BorrowedFd<'_>]) -> Result<Reply> {
        let bytes = coracle_json::to_vec(&Request { id: 0, call }).map_err(internal)?;
        if bytes.len() > unix::MESSAGE_BYTES_MAX {
            return Err(Error::InvalidArgument("argument list too long".into()));
        }
        unix::send(&self.socket, &bytes, descriptors).map_err(|_| lost())?;
        loop {
            if let Some(response) = self.receive()? {
                return Ok(response);
            }
        }
    }

    /// Receives one message. Returns it if it is a response, and records it otherwise.
    fn receive(&mut self) -> Result<Option<Reply>> {
        let message = unix::receive(&self.socket).map_err(internal)?.ok_or_else(lost)?;
        match coracle_json::from_slice(&message.bytes).map_err(internal)? {
            ShimMessage::Response { response, cause, .. } => {
                return Ok(Some(Reply { response, cause, descriptors: message.descriptors }));
            }
            ShimMessage::Exited {
                state: RunState { exit_code, oom_killed, shim_terminated, poststop_error, .. },
                ..
            } => {
                if let Some(error) = poststop_error {
                    tracing::warn!(error, "failed to clean up after the container's devices");
                }
                self.exit = Some(Exit { code: exit_code, oom_killed, shim_terminated });
            }
            ShimMessage::ExecExited { code, .. } => self.exec_code = Some(code),
        }
        Ok(None)
    }
}

fn lost() -> Error {
    Error::Unavailable("the container's shim has exited".into())
}
