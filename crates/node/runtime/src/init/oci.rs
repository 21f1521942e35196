//! Has an OCI runtime start a container or an exec. This process exits afterwards, and the shim inherits the new one.

use std::convert::Infallible;
use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;

use coracle_host::process;
use coracle_host::{fs as host_fs, unix};
use coracle_json::Value;

use super::{Failure, rootfs, set_oom_score, set_streams};
use crate::oci::{Cli, Placement, Scratch, container_config, process_config};
use crate::shim::Streams;
use crate::spec::{ContainerSpec, InitMessage, OciSpec, ProcessSpec};

/// Starts the first process. `joined_pid` is a process in the PID namespace that the container shares.
pub(super) fn start_container(
    spec: &ContainerSpec,
    oci: &OciSpec,
    joined_pid: Option<i32>,
    streams: Streams,
    socket: &OwnedFd,
) -> Result<Infallible, Failure> {
    let shim_pid = std::os::unix::process::parent_id().cast_signed();
    let cli = prepare(spec, oci, &spec.process, streams)?;
    let volumes = rootfs::mount_for_oci_runtime(spec)?;
    let rootfs = spec.rootfs.canonicalize().map_err(|error| format!("resolve the root: {error}"))?;
    let placement = Placement { volumes: &volumes, shim_pid, joined_pid };
    write(&cli.bundle.join("config.json"), &container_config(spec, oci, &rootfs, Some(placement)))?;
    // In two steps, so that the shim knows the PID before the program can exit.
    let (pid, terminal) = cli.spawn(&["create"], spec.process.tty)?;
    let started = report(socket, pid, terminal).and_then(|()| Ok(cli.run(&["start"])?));
    if let Err(reason) = started {
        // The reason must arrive before the exit.
        send(socket, &InitMessage::Failed(reason), None).ok();
        process::kill(pid, libc::SIGKILL).ok();
    }
    process::exit_now(0)
}

pub(super) fn start_command(
    spec: &ContainerSpec,
    oci: &OciSpec,
    process: &ProcessSpec,
    streams: Streams,
    socket: &OwnedFd,
) -> Result<Infallible, Failure> {
    let cli = prepare(spec, oci, process, streams)?;
    let file = Scratch::new(cli.bundle, "json");
    write(&file.0, &process_config(process))?;
    let (pid, terminal) = cli.spawn(&["exec", "--detach", "--process", &file.0.to_string_lossy()], process.tty)?;
    drop(file);
    report(socket, pid, terminal)?;
    process::exit_now(0)
}

/// Sets what the new process inherits.
fn prepare<'a>(
    spec: &'a ContainerSpec,
    oci: &'a OciSpec,
    process: &ProcessSpec,
    streams: Streams,
) -> Result<Cli<'a>, Failure> {
    let bundle = spec.rootfs.parent().ok_or_else(|| "the container has no directory".to_owned())?;
    crate::cdi::rdt::join(spec)?;
    set_oom_score(process.oom_score_adj);
    process::reset_resource_limits();
    set_streams(&streams, spec, process)?;
    process::close_on_exec_from(3).and_then(|()| process::change_dir(bundle)).map_err(|error| error.to_string())?;
    Ok(Cli { program: &oci.program, id: &spec.id, bundle })
}

fn write(path: &Path, config: &Value) -> Result<(), Failure> {
    host_fs::replace(path, config.to_string().as_bytes(), false).map_err(Failure::from)
}

fn report(socket: &OwnedFd, pid: i32, terminal: Option<OwnedFd>) -> Result<(), Failure> {
    send(socket, &InitMessage::Process(pid), None)?;
    terminal.map_or(Ok(()), |terminal| send(socket, &InitMessage::Terminal, Some(&terminal)))
}

fn send(socket: &OwnedFd, message: &InitMessage, file: Option<&OwnedFd>) -> Result<(), Failure> {
    let bytes = coracle_json::to_vec(message).map_err(|error| error.to_string())?;
    unix::send(socket, &bytes, file.map(AsFd::as_fd).as_slice()).map_err(Failure::from)
}
