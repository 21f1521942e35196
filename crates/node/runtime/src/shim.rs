//! The shim: one small process per pod, the parent of its containers.
//!
//! It keeps the pod's namespaces alive by running in them, writes container logs, holds terminals, and keeps exit
//! statuses until the runtime has collected them. It is single-threaded and has no async runtime, so it can fork at any
//! time and uses little memory. It leaves the session and cgroup of its parent, and survives when the runtime is
//! killed.
//!
//! # Protocol
//!
//! The shim listens on a `SOCK_SEQPACKET` socket in the sandbox's run directory. Each packet is one JSON message of
//! [`crate::spec`], and may carry descriptors, such as the streams of an exec. The runtime ([`crate::client`]) sends
//! numbered requests. The shim answers each under its number, possibly after later ones, and announces a container's
//! exit to all connections.
//!
//! - The shim's memory is the truth about its containers. Announcements may be missed, so after each connect the
//!   runtime asks for all states with `List`. An exited container stays listed until `Forget`.
//! - The shim never waits for the runtime. It closes a connection that does not take a message.
//! - Before it announces an exit, the shim kills the rest of the container's cgroup, drains its output into the log,
//!   and writes the state to the container's directory. That file matters only once the shim is gone, so it is not
//!   synced and a failure to write it is ignored.
//! - A shim may be older than the runtime, after an upgrade. Messages may only gain fields that have defaults, and a new
//!   call goes only to a shim whose sandbox record says that it knows the call.
//!
//! # Life of a sandbox
//!
//! 1. The runtime writes the sandbox's record in the phase `Creating`, before any mount, namespace or cgroup.
//! 2. It has a shim started, usually by the [`fork_server`]. The shim enters the pod's namespaces, listens, and reports
//!    that it is ready. The pod's network is set up meanwhile, or afterwards if the pod has a user namespace.
//! 3. It records the phase `Ready`. Containers start, and exit, as children of the shim.
//! 4. To stop the sandbox it kills all processes, waits until they are gone, and sends `Shutdown`. The shim answers once
//!    they are reaped, and exits.
//!    The runtime releases the network and the mounts, and only then records `NotReady`.
//!
//! # Crashes
//!
//! A runtime that starts finds out from the records and the sockets what its predecessor left ([`crate::adopt`]).
//!
//! | What ends | What follows |
//! | --- | --- |
//! | The runtime, in `Creating` | The next one removes the sandbox. It first renames the run directory, so that a shim which is still starting either finds its socket's path gone and exits, or can be reached at the new path |
//! | The runtime, in `Ready` | Containers run on and their logs are written. The next one reconnects and lists |
//! | The runtime, in step 4 | The record still says `Ready`. If the shim is gone, the next one repeats the teardown |
//! | The connection | The runtime reconnects and lists |
//! | The shim | The runtime stops the sandbox, and the kubelet makes a new one. A container without a recorded exit is killed through its cgroup and gets the exit code 255 |
//! | The host, in order | The shim gets SIGTERM, and gives each container its stop signal and grace period ([`termination`]) |
//! | The host, abruptly | No shim answers at the next start, as if each had died |
//!
//! A container whose record is damaged or missing is killed and removed at that start ([`crate::unrecorded`]).
//!
//! The shim of a container outside of pods differs: it belongs to one owner process, shuts down when that exits, and
//! writes no state.

mod children;
mod devices;
mod discard;
mod events;
pub(crate) mod fork_server;
mod io;
mod log;
mod requests;
mod sandbox_process;
mod termination;

use std::io::{Read, Write};
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::{AsFd, OwnedFd};
use std::path::{Path, PathBuf};

use coracle_host::process::{Cloned, Namespace};
use coracle_host::userns::IdMap;
use coracle_host::{Context, process};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;
use rustix::net::{AddressFamily, SocketFlags, SocketType};

use crate::failure::{self, Cause};
use crate::records::PROC_DIR;
use crate::spec::{SHIM_FILE, ShimSpec};

pub(crate) use children::{START_ERROR_CODE, Streams, is_hung_up};
use events::Shim;

/// The name of a shim in the process list.
pub(crate) const PROCESS_NAME: &str = "coracle-shim";
/// How long a port-forward connect may block the shim's event loop.
const CONNECT_WAIT: Timespec = Timespec { tv_sec: 0, tv_nsec: 50_000_000 };

type Failure = Box<dyn std::error::Error>;

/// Starts the shim for the sandbox directory in `arguments`. The calling process exits with 0 once the shim is ready,
/// or with 1, the reason on stderr and its [`Cause`] as JSON on stdout.
pub(crate) fn main(arguments: &[String]) -> i32 {
    let [dir] = arguments else {
        coracle_tasks::complain!("usage: shim DIR");
        return 2;
    };
    let started = process::close_inherited().map_err(Failure::from);
    match started.and_then(|()| start(Path::new(dir), None)) {
        Ok(()) => 0,
        Err(error) => {
            coracle_tasks::complain!("{error}");
            coracle_tasks::say!("{}", coracle_json::to_string(&cause_of(&*error)).unwrap_or_default());
            1
        }
    }
}

/// Forks the shim into the background and waits until it is ready. The shim releases the descriptor `parent_only`.
fn start(dir: &Path, parent_only: Option<&OwnedFd>) -> Result<(), Failure> {
    let file = dir.join(SHIM_FILE);
    let text = std::fs::read(&file).context(|| format!("read {}", file.display()))?;
    let spec: ShimSpec = coracle_json::from_slice(&text)?;
    drop(text);
    let (mut ready, status_pipe) = std::io::pipe()?;
    match process::clone_process(&[])? {
        Cloned::Parent(_) => {
            drop(status_pipe);
            let mut text = String::new();
            ready.read_to_string(&mut text)?;
            if text == "ready" {
                return Ok(());
            }
            let reported: failure::Failure = coracle_json::from_str(&text).unwrap_or_else(|_| text.clone().into());
            Err(failure::Failure::during("start the shim", reported).into())
        }
        Cloned::Child => {
            drop(ready);
            if let Some(file) = parent_only {
                process::redirect_to_null(file)?;
            }
            let code = match background(spec, status_pipe.into()) {
                Ok(()) => 0,
                Err(error) => i32::from(!error.to_string().is_empty()),
            };
            process::exit_now(code)
        }
    }
}

fn cause_of(error: &(dyn std::error::Error + 'static)) -> Cause {
    match error.downcast_ref::<coracle_host::Error>() {
        Some(error) => Cause::Setup(error.errno()),
        None => error.downcast_ref::<failure::Failure>().map_or(Cause::Other, |failure| failure.cause),
    }
}

fn background(spec: ShimSpec, status_pipe: OwnedFd) -> Result<(), Failure> {
    let mut status_pipe = std::fs::File::from(status_pipe);
    match prepare(spec) {
        Ok(shim) => {
            status_pipe.write_all(b"ready")?;
            drop(status_pipe);
            Ok(shim.run()?)
        }
        Err(error) => {
            let reported = failure::Failure { cause: cause_of(&*error), message: error.to_string() };
            status_pipe.write_all(&coracle_json::to_vec(&reported)?)?;
            Err(error)
        }
    }
}

fn prepare(spec: ShimSpec) -> Result<Shim, Failure> {
    coracle_host::rootless::detect();
    process::new_session()?;
    process::ignore_termination_signals();
    // From here on, SIGTERM waits for the event loop.
    let signals = process::signal_fd()?;
    process::become_subreaper()?;
    process::set_name(PROCESS_NAME);
    process::change_dir(Path::new("/"))?;
    process::set_umask(0o022);
    let null = crate::null::open_protected()?;
    for stream in 0..3 {
        process::set_standard_stream(&null, stream)?;
    }
    for file in &spec.cgroup_procs {
        std::fs::write(file, "0").context(|| format!("join {}", file.display()))?;
    }
    if let Some(group) = &spec.tracked_group {
        coracle_host::cgroup::Cgroups::discover()?.group(group)?.add(0)?;
    }
    coracle_host::rootless::enter_cgroup_namespace()?;
    // Without CAP_SYS_RESOURCE the score cannot be lowered, and the shim is as likely to be killed as the runtime.
    for score in ["-998", "0"] {
        if std::fs::write("/proc/self/oom_score_adj", score).is_ok() {
            break;
        }
    }
    let users = enter_pod(&spec)?;
    let pod_pid = if spec.shared_pid { Some(start_pause_process(&spec)?) } else { None };
    let listener = coracle_host::unix::listen(&spec.socket)?;
    // The runtime may have been killed, and its successor may have renamed the socket's directory before this shim was
    // listening. No client would ever connect then.
    if !spec.socket.exists() {
        return Err("the sandbox was abandoned".into());
    }

    let mut shim = Shim::new(spec, listener, signals, pod_pid, users)?;
    let failure = std::io::read_to_string(shim.ensure_sandbox_process()?)?;
    if failure.is_empty() { Ok(shim) } else { Err(failure.into()) }
}

/// Enters the pod's namespaces, creating the IPC and UTS namespaces. Returns the pod's user namespace, if it has one.
fn enter_pod(spec: &ShimSpec) -> Result<Option<OwnedFd>, Failure> {
    let mut own = Vec::new();
    if spec.own_ipc {
        own.push(Namespace::Ipc);
    }
    let own_uts = spec.standalone.map_or(spec.netns.is_some(), |standalone| !standalone.host_uts);
    let own_network = spec.standalone.is_some_and(|standalone| standalone.own_network);
    if let Some(pid) = spec.standalone.and_then(|standalone| standalone.ipc_of) {
        process::enter(process::namespace_of(pid, Namespace::Ipc)?, Namespace::Ipc)?;
    }
    own.extend(own_uts.then_some(Namespace::Uts));
    own.extend(own_network.then_some(Namespace::Network));
    let users = match (&spec.users, &spec.netns) {
        (Some(map), netns) => Some(enter_user_namespace(map, netns.as_deref(), &own)?),
        (None, netns) => {
            if let Some(path) = netns {
                coracle_host::netns::enter(coracle_host::netns::open(path)?)?;
            }
            if !own.is_empty() {
                process::unshare(&own)?;
            }
            None
        }
    };
    if own_network {
        coracle_host::netns::set_loopback_up()?;
    }
    if own_uts && !spec.hostname.is_empty() {
        process::set_hostname(&spec.hostname)?;
    }
    for (name, value) in &spec.sysctls {
        let path = sysctl_path(name);
        coracle_host::procfs::write(&path, value).context(|| format!("set sysctl {name} to {value:?}"))?;
    }
    Ok(users)
}

/// Creates the pod's user namespace and enters the namespaces that it owns, but not the user namespace itself. The
/// network namespace is created here because the multi-threaded runtime cannot do so.
fn enter_user_namespace(map: &IdMap, netns: Option<&Path>, own: &[Namespace]) -> Result<OwnedFd, Failure> {
    let mut kinds = own.to_vec();
    kinds.extend(netns.map(|_| Namespace::Network));
    let owned = coracle_host::userns::create(map, &kinds)?;
    for (kind, namespace) in &owned.others {
        if let (Namespace::Network, Some(path)) = (kind, netns) {
            coracle_host::userns::bind_at(namespace, path)?;
        }
        process::enter(namespace, *kind)?;
    }
    Ok(owned.user)
}

/// Returns the path of a sysctl. Dots separate components, and slashes stand for dots within one.
fn sysctl_path(name: &str) -> PathBuf {
    let swapped = name.chars().map(|character| match character {
        '.' => '/',
        '/' => '.',
        other => other,
    });
    let relative = swapped.collect::<String>().replace("..", "");
    Path::new("/proc/sys").join(relative.trim_start_matches('/'))
}

/// Returns the mount point of the procfs of the pod's shared PID namespace.
fn proc_of(spec: &ShimSpec) -> PathBuf {
    spec.socket.with_file_name(PROC_DIR)
}

/// Starts the pause process of the pod's shared PID namespace, mounts its procfs, and returns its PID.
fn start_pause_process(spec: &ShimSpec) -> Result<i32, Failure> {
    let proc = &proc_of(spec);
    std::fs::create_dir(proc).context(|| format!("create {}", proc.display()))?;
    let (mut ready, status_pipe) = std::io::pipe()?;
    match process::clone_process(&[Namespace::Pid])? {
        Cloned::Parent(pid) => {
            drop(status_pipe);
            let mut reason = String::new();
            ready.read_to_string(&mut reason)?;
            if reason.is_empty() { Ok(pid) } else { Err(format!("start the pause process: {reason}").into()) }
        }
        Cloned::Child => {
            process::reset_signals();
            process::set_name("pause");
            let confine = || crate::init::mount_shared_proc(proc).and_then(|()| crate::init::confine());
            if let Err(error) = crate::init::with_label_after(spec.selinux_label.as_deref(), confine) {
                std::fs::File::from(OwnedFd::from(status_pipe)).write_all(error.to_string().as_bytes()).ok();
                process::exit_now(1)
            }
            process::pause_and_reap()
        }
    }
}

/// Connects to `port` on localhost in the shim's network namespace. A slow connect is returned while still in progress,
/// and any failure surfaces on first use.
fn connect(port: u16) -> Result<OwnedFd, String> {
    let addresses = [SocketAddr::from((Ipv4Addr::LOCALHOST, port)), SocketAddr::from((Ipv6Addr::LOCALHOST, port))];
    let mut last = String::new();
    for address in addresses {
        match dial(address) {
            Ok(stream) => return Ok(stream),
            Err(error) if last.is_empty() => {
                let reason = coracle_host::describe(error.raw_os_error());
                last = format!("dial tcp4 {address}: connect: {reason}");
            }
            Err(_) => {}
        }
    }
    Err(last)
}

fn dial(address: SocketAddr) -> rustix::io::Result<OwnedFd> {
    let family = if address.is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 };
    let flags = SocketFlags::NONBLOCK | SocketFlags::CLOEXEC;
    let socket = rustix::net::socket_with(family, SocketType::STREAM, flags, None)?;
    match rustix::net::connect(&socket, &address) {
        Err(Errno::INPROGRESS) => {}
        other => return other.map(|()| socket),
    }
    let mut polled = [PollFd::new(&socket, PollFlags::OUT)];
    match poll(&mut polled, Some(&CONNECT_WAIT)) {
        Ok(_) | Err(Errno::INTR) => {}
        Err(error) => return Err(error),
    }
    rustix::net::sockopt::socket_error(&socket)??;
    Ok(socket)
}

/// Creates a pipe whose `own_end` is non-blocking.
fn pipe(own_end: End) -> coracle_host::Result<(OwnedFd, OwnedFd)> {
    let operation = || "create a pipe".to_owned();
    let (read, write) = rustix::pipe::pipe_with(rustix::pipe::PipeFlags::CLOEXEC).context(operation)?;
    let own = if own_end == End::Read { &read } else { &write };
    set_nonblocking(own)?;
    Ok((read, write))
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum End {
    Read,
    Write,
}

fn set_nonblocking(file: impl AsFd) -> coracle_host::Result<()> {
    let flags = rustix::fs::fcntl_getfl(&file).context(|| "read the flags of a descriptor".to_owned())?;
    rustix::fs::fcntl_setfl(&file, flags | rustix::fs::OFlags::NONBLOCK)
        .context(|| "make a descriptor non-blocking".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connect_does_not_block_on_an_unresponsive_port() {
        let any = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
        let socket = rustix::net::socket_with(AddressFamily::INET, SocketType::STREAM, SocketFlags::CLOEXEC, None);
        let socket = socket.unwrap();
        rustix::net::bind(&socket, &any).unwrap();
        rustix::net::listen(&socket, 0).unwrap();
        let port = std::net::TcpListener::from(socket.try_clone().unwrap()).local_addr().unwrap().port();
        let start_time = std::time::Instant::now();
        // The first connection fills the accept queue, and the kernel drops the others' SYNs.
        let made = [(); 4].map(|()| connect(port).unwrap());
        assert!(start_time.elapsed() < std::time::Duration::from_secs(2));
        // Closing is not enough: a child that another test has just forked holds a copy.
        rustix::net::shutdown(&socket, rustix::net::Shutdown::Read).unwrap();
        drop((made, socket));
        assert_eq!(connect(port).unwrap_err(), format!("dial tcp4 127.0.0.1:{port}: connect: connection refused"));
    }
}
