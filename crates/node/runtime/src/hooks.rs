//! Runs the hooks of CDI devices. Source: OCI runtime specification, "POSIX-platform Hooks".
//!
//! The container's first process runs `createContainer` and `startContainer` itself. The shim runs the other stages, in the
//! namespaces of the process that has asked for the start. If an OCI runtime runs the container, that program runs them all.

use std::convert::Infallible;
use std::fs::File;
use std::io::{Read as _, Seek as _, Write as _};
use std::os::fd::OwnedFd;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use coracle_cdi::Stage;
use coracle_cri::ContainerConfig;
use coracle_host::process::{self, Cloned};
use coracle_host::{Context as _, fs as host_fs};
use coracle_json::json;
use rustix::fs::{MemfdFlags, memfd_create};

use crate::failure::Failure;
use crate::oci;
use crate::prepare::Prepared;
use crate::spec::{ContainerSpec, HookSpec};

/// The limit for a hook that sets none.
const RUN_SECONDS_DEFAULT: u64 = 60;
const OUTPUT_BYTES_MAX: u64 = 1024;

/// Writes the `config.json` that describes a container to its hooks, if it has any that Coracle runs.
pub(crate) fn write_bundle(config: &ContainerConfig, prepared: &Prepared) -> coracle_cri::Result<()> {
    let spec = &prepared.spec;
    if !spec.has_hooks() || spec.oci.is_some() {
        return Ok(());
    }
    let oci = oci::spec(PathBuf::new(), config, prepared)?;
    let document = oci::container_config(spec, &oci, &spec.rootfs, None);
    let dir = bundle(spec);
    let written = std::fs::create_dir_all(&dir).context(|| format!("create {}", dir.display()));
    let written =
        written.and_then(|()| host_fs::replace(&dir.join("config.json"), document.to_string().as_bytes(), false));
    written.map_err(crate::runtime::internal)
}

/// Runs the hooks of a stage, which are programs of the host. `pid` is the container's process as the host sees it.
pub(crate) fn run(spec: &ContainerSpec, stage: Stage, pid: i32) -> Result<(), Failure> {
    let exec = |hook: &HookSpec| {
        let mut command = Command::new(&hook.path);
        if let Some((name, arguments)) = hook.arguments.split_first() {
            command.arg0(name).args(arguments);
        }
        if !hook.environment.is_empty() {
            command.env_clear().envs(hook.environment.iter().filter_map(|entry| entry.split_once('=')));
        }
        Err(command.exec().into())
    };
    run_with(spec, stage, pid, exec)
}

/// Runs the hooks of a stage in children of this process, which `exec` turns into the hook. A failure ends the stage, except
/// after the container has ended, when each hook must get its chance to clean up.
pub(crate) fn run_with(
    spec: &ContainerSpec,
    stage: Stage,
    pid: i32,
    exec: impl Fn(&HookSpec) -> Result<Infallible, Failure>,
) -> Result<(), Failure> {
    let mut result = Ok(());
    for hook in spec.hooks_at(stage) {
        let limit = Duration::from_secs(hook.timeout_seconds.unwrap_or(RUN_SECONDS_DEFAULT));
        let outcome = run_program(&state(spec, stage, pid), limit, || exec(hook));
        let operation = format!("error running {} hook {}", stage.name(), hook.path.display());
        result = result.and(outcome.map_err(|error| Failure::during(&operation, error.message)));
        if result.is_err() && stage != Stage::Poststop {
            break;
        }
    }
    result
}

/// Forks a child that reads `input` and calls `exec`, and waits for it. A failure has the start of its output.
pub(crate) fn run_program(
    input: &str,
    limit: Duration,
    exec: impl FnOnce() -> Result<Infallible, Failure>,
) -> Result<(), Failure> {
    // Files in memory need no path, and a program that does not read or writes much cannot block on them.
    let create = |name| memfd_create(name, MemfdFlags::CLOEXEC).map(File::from).map_err(std::io::Error::from);
    let mut stdin = create("input")?;
    let mut output = create("output")?;
    stdin.write_all(input.as_bytes())?;
    stdin.rewind()?;

    let Cloned::Parent(pid) = process::clone_process(&[])? else {
        let streams = [(&stdin, 0), (&output, 1), (&output, 2)];
        let redirected = streams.into_iter().try_for_each(|(file, number)| process::set_standard_stream(file, number));
        let Err(failure) = redirected.map_err(Failure::from).and_then(|()| exec());
        output.write_all(failure.message.as_bytes()).ok();
        process::exit_now(127)
    };
    let has_exited = process::pidfd(pid).is_ok_and(|pidfd: OwnedFd| oci::is_readable_within(&pidfd, limit));
    if !has_exited {
        process::kill(pid, libc::SIGKILL).ok();
        return Err(format!("timed out after {limit:?}").into());
    }
    let code = process::wait_for(pid)?.code;
    if code == 0 {
        return Ok(());
    }

    let mut start = Vec::new();
    output.rewind()?;
    output.take(OUTPUT_BYTES_MAX).read_to_end(&mut start)?;
    Err(format!("exit status {code}: {}", String::from_utf8_lossy(&start).trim()).into())
}

fn bundle(spec: &ContainerSpec) -> PathBuf {
    spec.rootfs.parent().unwrap_or(Path::new("/")).join("hooks")
}

/// Returns what a hook reads from its standard input. Source: OCI runtime specification, "State".
fn state(spec: &ContainerSpec, stage: Stage, pid: i32) -> String {
    let status = match stage {
        Stage::Prestart | Stage::CreateRuntime | Stage::CreateContainer => "creating",
        Stage::StartContainer => "created",
        Stage::Poststart => "running",
        Stage::Poststop => "stopped",
    };
    let mut state = json!({"ociVersion": oci::VERSION, "id": spec.id, "status": status, "bundle": bundle(spec)});
    if stage != Stage::Poststop {
        state["pid"] = pid.into();
    }
    if !spec.annotations.is_empty() {
        state["annotations"] = json!(spec.annotations);
    }
    state.to_string()
}
