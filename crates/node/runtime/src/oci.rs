//! Runs containers with an OCI runtime such as runc or crun, for the RuntimeClass handlers that name one.
//!
//! The shim stays the parent of the container and keeps its output, its cgroup and the pod's namespaces. The OCI runtime
//! only sets up and starts processes. Source: OCI runtime specification, and runc's command line.

mod config;

use std::io::ErrorKind;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use coracle_cri::{ContainerConfig, SecurityProfile};
use coracle_host::{mount, process, unix};
use coracle_json::Value;
use rustix::event::{PollFd, PollFlags, Timespec, poll};

pub(crate) use self::config::{Placement, container_config, process_config};
use crate::prepare::Prepared;
use crate::records::load;
use crate::seccomp;
use crate::spec::{ContainerSpec, OciSpec, SPEC_FILE};

/// The OCI runtime's state, in a container's directory. That directory is also the bundle.
const STATE_DIR: &str = "oci";
const COMMAND_WAIT_MAX: Duration = Duration::from_secs(60);
/// The version of the specification that `config.json` and the state of a container follow.
pub(crate) const VERSION: &str = "1.0.2";

/// The user-facing reason why a command failed.
type Failure = String;

/// Completes the spec of a container that `program` is to run.
pub(crate) fn spec(program: PathBuf, config: &ContainerConfig, prepared: &Prepared) -> coracle_cri::Result<OciSpec> {
    let context = &config.linux.security_context;
    let profile = if context.privileged { &SecurityProfile::Unconfined } else { &context.seccomp };
    let seccomp =
        seccomp::oci::profile(profile, prepared.spec.process.caps).map_err(coracle_cri::Error::InvalidArgument)?;
    Ok(OciSpec { program, seccomp, device_rules: prepared.device_rules.clone() })
}

/// An OCI runtime's command line for one container.
pub(crate) struct Cli<'a> {
    pub program: &'a Path,
    pub id: &'a str,
    pub bundle: &'a Path,
}

impl Cli<'_> {
    /// Runs `create` or `exec`, whose process inherits the standard streams. Returns its PID and, with `tty`, the
    /// controlling end of its terminal. The working directory must be the bundle.
    pub fn spawn(&self, arguments: &[&str], tty: bool) -> Result<(i32, Option<OwnedFd>), Failure> {
        let pid_file = Scratch::new(self.bundle, "pid");
        let mut command = self.command();
        command.args(arguments).arg("--pid-file").arg(&pid_file.0);
        // The bundle's own path is too long for a socket address.
        let socket = Scratch::new(Path::new(&format!("/proc/{}/cwd", std::process::id())), "sock");
        let listener = tty.then(|| UnixListener::bind(&socket.0)).transpose();
        let listener = listener.map_err(|error| format!("create the console socket: {error}"))?;
        if tty {
            command.arg("--console-socket").arg(&socket.0);
        }
        self.finish(command)?;
        let pid = std::fs::read_to_string(&pid_file.0).ok().and_then(|text| text.trim().parse().ok());
        let pid = pid.filter(|pid| *pid > 1).ok_or_else(|| format!("{} wrote no PID", self.program.display()))?;
        let terminal = listener.map(|listener| {
            receive_terminal(&listener).ok_or_else(|| {
                process::kill(pid, libc::SIGKILL).ok();
                format!("{} sent no terminal", self.program.display())
            })
        });
        Ok((pid, terminal.transpose()?))
    }

    pub fn run(&self, arguments: &[&str]) -> Result<(), Failure> {
        let mut command = self.command();
        command.args(arguments).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        self.finish(command)
    }

    fn command(&self) -> Command {
        let mut command = Command::new(self.program);
        command.arg("--root").arg(self.bundle.join(STATE_DIR));
        command.args(["--log-format", "json", "--log"]).arg(Scratch::path(self.bundle, "log"));
        command.env_clear().env("PATH", "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin");
        command
    }

    fn finish(&self, mut command: Command) -> Result<(), Failure> {
        let log = Scratch::new(self.bundle, "log");
        let program = self.program.display();
        let mut child = command.arg(self.id).spawn().map_err(|error| format!("run {program}: {error}"))?;
        let exited =
            process::pidfd(child.id().cast_signed()).is_ok_and(|pidfd| is_readable_within(&pidfd, COMMAND_WAIT_MAX));
        if !exited {
            child.kill().ok();
        }
        let status = child.wait().map_err(|error| format!("wait for {program}: {error}"))?;
        match last_message(&std::fs::read_to_string(&log.0).unwrap_or_default()) {
            _ if status.success() => Ok(()),
            _ if !exited => Err(format!("{program} did not finish within {} s", COMMAND_WAIT_MAX.as_secs())),
            Some(message) => Err(format!("{program}: {message}")),
            None => Err(format!("{program} failed with {status}")),
        }
    }
}

/// Lets the OCI runtime, if the container in `dir` has one, release what it holds for the exited container. Blocks.
pub(crate) fn delete(dir: &Path) {
    let spec = dir.join(STATE_DIR).exists().then(|| load::<ContainerSpec>(&dir.join(SPEC_FILE))).flatten();
    let Some(ContainerSpec { id, oci: Some(oci), .. }) = spec else { return };
    if let Err(error) = (Cli { program: &oci.program, id: &id, bundle: dir }).run(&["delete", "--force"]) {
        // It has no state if the container failed to start.
        tracing::debug!(container = id, error, "failed to delete the container in its OCI runtime");
    }
}

/// Removes a pod's cgroup, and its parents while they are empty, from the v1 hierarchies that only OCI runtimes use.
pub(crate) fn remove_cgroup(path: &str) {
    let path = Path::new(path.trim_start_matches('/'));
    let is_unused = |options: &str| {
        options.split(',').any(|name| ["name=systemd", "perf_event", "net_cls", "rdma", "misc"].contains(&name))
    };
    for mount in
        mount::mounts().into_iter().flatten().filter(|mount| mount.fs_type == "cgroup" && is_unused(&mount.fs_options))
    {
        for dir in path.ancestors().filter(|dir| !dir.as_os_str().is_empty()) {
            std::fs::remove_dir(mount.target.join(dir)).ok();
        }
    }
}

/// A file of this process, which is removed on drop.
pub(crate) struct Scratch(pub PathBuf);

impl Scratch {
    pub fn new(dir: &Path, extension: &str) -> Self {
        let path = Self::path(dir, extension);
        // A killed process with the same PID may have left it.
        std::fs::remove_file(&path).ok();
        Self(path)
    }

    fn path(dir: &Path, extension: &str) -> PathBuf {
        dir.join(format!("oci-{}.{extension}", std::process::id()))
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        std::fs::remove_file(&self.0).ok();
    }
}

pub(crate) fn is_readable_within(file: &impl std::os::fd::AsFd, limit: Duration) -> bool {
    let limit = Timespec::try_from(limit).ok();
    loop {
        match poll(&mut [PollFd::new(file, PollFlags::IN)], limit.as_ref()) {
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            result => return result.is_ok_and(|ready| ready > 0),
        }
    }
}

fn receive_terminal(listener: &UnixListener) -> Option<OwnedFd> {
    listener.set_nonblocking(true).ok()?;
    let (stream, _) = listener.accept().ok()?;
    is_readable_within(&stream, COMMAND_WAIT_MAX)
        .then(|| unix::receive(&stream).ok()??.descriptors.into_iter().next())?
}

/// Returns the last message of a log that has one JSON object per line.
fn last_message(log: &str) -> Option<String> {
    log.lines()
        .rev()
        .find_map(|line| Some(coracle_json::from_str::<Value>(line).ok()?.get("msg")?.as_str()?.to_owned()))
}
