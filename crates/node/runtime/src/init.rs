//! Container init: sets up a forked process and executes the container's program.
//!
//! This runs in a child of the single-threaded shim, so any code is safe here. Failures are reported to the shim
//! through a socket, which closes on a successful exec.

mod cgroups;
mod dev;
mod identity;
mod libraries;
mod mount_point;
mod oci;
mod reaper;
mod rootfs;

use std::fs::File;
use std::io::{Read as _, Write as _};
use std::os::fd::{AsFd, OwnedFd};
use std::path::{Path, PathBuf};

use coracle_cdi::Stage;
use coracle_host::caps::{self, Caps};
use coracle_host::mount::{self, Attributes, Propagation};
use coracle_host::process::{self, Cloned, Namespace};
use coracle_host::{Context as _, fs as host_fs, huge_pages, lsm, procfs, pty, rootless, unix};
use coracle_selinux::process::Pending;

use self::cgroups::CgroupFiles;
pub(crate) use self::identity::enter_user_namespace;
pub(crate) use self::rootfs::{enter_files, mount_idmapped_layers};
use crate::failure::Failure;
use crate::hooks;
use crate::shim::Streams;
use crate::spec::{ContainerSpec, InitMessage, OciSpec, ProcessSpec};
use crate::ulimits::Ulimit;

/// UID and GID of the `pause` image.
const NOBODY: u32 = 65535;
/// The capabilities needed to switch user, enter the working directory and take a terminal.
const INIT_CAPABILITIES: [&str; 5] = ["CHOWN", "DAC_OVERRIDE", "SETGID", "SETPCAP", "SETUID"];

/// An existing PID namespace that a container joins.
pub(crate) struct SharedPidNamespace {
    /// The namespace.
    pub pids: OwnedFd,
    /// Where its procfs is mounted.
    pub proc: PathBuf,
    /// The mount namespace of `proc`; `None` for the host's.
    pub mounts: Option<OwnedFd>,
}

/// Turns this process into the first process of a container.
pub(crate) fn container(
    spec: &ContainerSpec,
    users: Option<&OwnedFd>,
    shared_pids: Option<SharedPidNamespace>,
    streams: Streams,
    socket: OwnedFd,
) -> ! {
    process::reset_signals();
    // The shim forbids them, and the setting is inherited.
    huge_pages::allow();
    let result = start_container(spec, users, shared_pids, streams, &socket);
    fail(&socket, result)
}

/// Has an OCI runtime start the first process of a container, in the PID namespace of `joined_pid` if given.
pub(crate) fn oci_container(
    spec: &ContainerSpec,
    oci: &OciSpec,
    joined_pid: Option<i32>,
    streams: Streams,
    socket: OwnedFd,
) -> ! {
    process::reset_signals();
    huge_pages::allow();
    let result = oci::start_container(spec, oci, joined_pid, streams, &socket);
    fail(&socket, result)
}

/// Turns this process into an exec in a running container.
pub(crate) fn command(
    spec: &ContainerSpec,
    process: &ProcessSpec,
    joined: ExecTarget<'_>,
    streams: Streams,
    socket: OwnedFd,
) -> ! {
    process::reset_signals();
    // The shim forbids them, and the setting is inherited.
    huge_pages::allow();
    let result = match &spec.oci {
        Some(oci) => oci::start_command(spec, oci, process, streams, &socket),
        None => start_command(spec, process, joined, streams, &socket),
    };
    fail(&socket, result)
}

fn fail(socket: &OwnedFd, result: Result<std::convert::Infallible, Failure>) -> ! {
    let Err(reason) = result;
    if let Ok(bytes) = coracle_json::to_vec(&InitMessage::Failed(reason)) {
        // The container's seccomp filter may be in place, under which runc also reports with write(2).
        rustix::io::retry_on_intr(|| rustix::io::write(socket, &bytes)).ok();
    }
    process::exit_now(1)
}

fn init_failed(error: impl Into<Failure>) -> Failure {
    Failure::during("error during container init", error)
}

fn start_container(
    spec: &ContainerSpec,
    users: Option<&OwnedFd>,
    shared_pids: Option<SharedPidNamespace>,
    streams: Streams,
    socket: &OwnedFd,
) -> Result<std::convert::Infallible, Failure> {
    process::new_session().map_err(init_failed)?;
    CgroupFiles::open(spec)?.add(0)?;
    crate::cdi::rdt::join(spec).map_err(init_failed)?;
    enter_cgroup_namespace(spec).map_err(init_failed)?;
    let label = prepare_label(&spec.process).map_err(init_failed)?;
    set_process_attributes(&spec.process).map_err(init_failed)?;
    set_streams(&streams, spec, &spec.process)?;
    drop(streams);
    rootfs::build(spec, users, shared_pids.as_ref()).map_err(init_failed)?;
    let host_pid = run_creation_hooks(spec, socket).map_err(init_failed)?;
    // The profile and the label are set only now, because those hooks are programs of the host.
    set_apparmor_profile(&spec.process).map_err(init_failed)?;
    rootfs::enter(spec).map_err(init_failed)?;
    crate::null::reopen_in_container().map_err(init_failed)?;
    label.map_or(Ok(()), Pending::apply).map_err(init_failed)?;
    let terminal = if spec.process.tty { Some(open_terminal(spec, &spec.process, socket)?) } else { None };
    if let Some(terminal) = &terminal {
        dev::bind_console(terminal).map_err(init_failed)?;
    }
    if let Some(users) = users {
        identity::enter_user_namespace(users).map_err(init_failed)?;
        // A new mount namespace is owned by the pod's user namespace.
        process::unshare(&[Namespace::Mount]).map_err(init_failed)?;
    }
    identity::create_working_dir(&spec.process).map_err(init_failed)?;
    if spec.readonly_rootfs {
        rootfs::make_readonly().map_err(init_failed)?;
    }
    if let Some(shared_pids) = shared_pids {
        process::enter(&shared_pids.pids, Namespace::Pid).map_err(init_failed)?;
        drop(shared_pids);
        // The process is already in its cgroups.
        fork_into_pid_namespace(&spec.process, users, terminal.as_ref(), CgroupFiles::default(), socket)?;
    }
    if let Some(terminal) = &terminal {
        take_terminal(terminal)?;
    }
    hooks::run_with(spec, Stage::StartContainer, host_pid, |hook| identity::exec_hook(hook, &spec.process))
        .map_err(init_failed)?;
    if spec.init {
        let in_use = Vec::from_iter([Some(socket), terminal.as_ref()].into_iter().flatten().map(AsFd::as_fd));
        reaper::fork(&spec.process, &in_use)?;
    }
    identity::exec_program(&spec.process)
}

/// Has the shim run the `createRuntime` hooks, and then runs the `createContainer` hooks. Returns the PID that they were told.
fn run_creation_hooks(spec: &ContainerSpec, socket: &OwnedFd) -> Result<i32, Failure> {
    if !spec.has_hooks() {
        return Ok(0);
    }
    if !spec.other_hooks.is_empty() {
        unix::send(socket, &coracle_json::to_vec(&InitMessage::Created).map_err(|error| error.to_string())?, &[])?;
        let response = unix::receive(socket)?.ok_or_else(|| "the shim has exited".to_owned())?;
        let failure: Option<Failure> = coracle_json::from_slice(&response.bytes).map_err(|error| error.to_string())?;
        failure.map_or(Ok(()), Err)?;
    }

    // This is still the host's procfs, so it has the PID as the host sees it.
    let pid = std::fs::read_link("/proc/self")?.to_string_lossy().parse().unwrap_or(0);
    hooks::run(spec, Stage::CreateContainer, pid).map(|()| pid)
}

fn enter_cgroup_namespace(spec: &ContainerSpec) -> coracle_host::Result<()> {
    match &spec.cgroup_namespace {
        Some(path) => {
            let namespace = File::open(path).context(|| format!("open {}", path.display()))?;
            process::enter(namespace, Namespace::Cgroup)
        }
        None if spec.has_cgroup_namespace() => process::unshare(&[Namespace::Cgroup]),
        None => Ok(()),
    }
}

/// The namespaces of a running container that an exec joins. One that is the shim's own is `None`: the root of a user
/// namespace may not join those of the host, even from inside them.
pub(crate) struct Namespaces {
    mount: OwnedFd,
    cgroup: Option<OwnedFd>,
    pid: Option<OwnedFd>,
}

/// The container that an exec runs in.
pub(crate) struct ExecTarget<'a> {
    pub namespaces: Namespaces,
    pub users: Option<&'a OwnedFd>,
    /// The container's first process.
    pub init_pid: i32,
}

impl Namespaces {
    pub fn of(pid: i32) -> coracle_host::Result<Self> {
        let of = |kind| process::namespace_of(pid, kind);
        let unless_own = |kind: Namespace| {
            let theirs = of(kind)?;
            let own = rustix::fs::stat(format!("/proc/self/ns/{}", kind.name())).ok();
            let is_own =
                rustix::fs::fstat(&theirs).ok().zip(own).is_some_and(|(theirs, own)| theirs.st_ino == own.st_ino);
            coracle_host::Result::Ok((!is_own).then_some(theirs))
        };
        let cgroup = unless_own(Namespace::Cgroup)?;
        let pids = unless_own(Namespace::Pid)?;
        Ok(Self { mount: of(Namespace::Mount)?, cgroup, pid: pids })
    }
}

fn start_command(
    spec: &ContainerSpec,
    process: &ProcessSpec,
    ExecTarget { namespaces, users, init_pid }: ExecTarget<'_>,
    streams: Streams,
    socket: &OwnedFd,
) -> Result<std::convert::Infallible, Failure> {
    let init_failed = |error: coracle_host::Error| Failure::from(error);
    let cgroups = CgroupFiles::open_for_exec(spec, init_pid)?;
    prepare_label(process)?.map_or(Ok(()), Pending::apply)?;
    crate::cdi::rdt::join(spec).map_err(init_failed)?;
    set_apparmor_profile(process).map_err(init_failed)?;
    set_process_attributes(process).map_err(init_failed)?;
    set_streams(&streams, spec, process)?;
    drop(streams);
    let enter = |namespace: Option<&OwnedFd>, kind| namespace.map_or(Ok(()), |file| process::enter(file, kind));
    enter(namespaces.cgroup.as_ref(), Namespace::Cgroup).map_err(init_failed)?;
    enter(Some(&namespaces.mount), Namespace::Mount).map_err(init_failed)?;
    enter(namespaces.pid.as_ref(), Namespace::Pid).map_err(init_failed)?;
    drop(namespaces);
    fork_into_pid_namespace(process, users, None, cgroups, socket)?;
    // Only now, when the rules of the container's cgroup decide which devices can be opened.
    crate::null::reopen_in_container().map_err(init_failed)?;
    if process.tty {
        take_terminal(&open_terminal(spec, process, socket)?)?;
    }
    if let Some(users) = users {
        identity::enter_user_namespace(users).map_err(init_failed)?;
    }
    identity::exec_program(process)
}

/// Forks into the PID namespace that was entered last, moves the child into `cgroups`, and returns in the child only.
/// Containers that may trace processes there see only the child, which has no host descriptors and few capabilities.
fn fork_into_pid_namespace(
    process: &ProcessSpec,
    users: Option<&OwnedFd>,
    terminal: Option<&OwnedFd>,
    cgroups: CgroupFiles,
    socket: &OwnedFd,
) -> Result<(), Failure> {
    let init_failed = |error: coracle_host::Error| Failure::from(error);
    let (mut moved_reader, moved_writer) = std::io::pipe().map_err(|error| format!("create a pipe: {error}"))?;
    let mut kept = vec![socket.as_fd(), moved_reader.as_fd(), moved_writer.as_fd()];
    kept.extend([users, terminal].into_iter().flatten().map(AsFd::as_fd));
    kept.extend(cgroups.descriptors());
    process::close_all_except(&kept).map_err(init_failed)?;
    if users.is_none() {
        // With a user namespace this is unnecessary: its processes cannot trace one that has not joined it yet.
        drop_capabilities_early(process).map_err(init_failed)?;
    }
    if let Cloned::Parent(pid) = process::clone_sibling().map_err(init_failed)? {
        // Moved after the fork, because a cgroup at its PID limit rejects forks but accepts migrations.
        let result = cgroups.add(pid).and_then(|()| {
            let bytes = coracle_json::to_vec(&InitMessage::Process(pid)).map_err(|error| error.to_string())?;
            unix::send(socket, &bytes, &[]).map_err(init_failed)?;
            (&moved_writer).write_all(&[1]).map_err(|error| Failure::during("signal the child process", error))
        });
        if result.is_err() {
            process::kill(pid, libc::SIGKILL).ok();
        }
        result?;
        process::exit_now(0)
    }
    drop((cgroups, moved_writer));
    // Wait for a byte, because end of file would also occur if the parent were killed.
    moved_reader.read_exact(&mut [0]).map_err(|error| format!("wait for the cgroup: {error}"))?;
    drop(moved_reader);
    process::new_session().map_err(init_failed)
}

/// Drops all capabilities except the program's and those needed to start it.
fn drop_capabilities_early(process: &ProcessSpec) -> coracle_host::Result<()> {
    let needed = INIT_CAPABILITIES.into_iter().filter_map(Caps::from_name);
    let kept = needed.fold(identity::caps_until_filter(process), Caps::with);
    caps::apply(caps::effective()?.and(kept))
}

/// Sets the attributes that need the host's `/proc` or capabilities, and that the program inherits.
fn set_process_attributes(spec: &ProcessSpec) -> coracle_host::Result<()> {
    set_oom_score(spec.oom_score_adj);
    process::reset_resource_limits();
    spec.ulimits.iter().try_for_each(Ulimit::allow)?;
    process::set_non_dumpable()
}

/// Sets the profile that the next program gets. It needs the host's `/proc`.
fn set_apparmor_profile(spec: &ProcessSpec) -> coracle_host::Result<()> {
    spec.apparmor_profile.as_deref().map_or(Ok(()), lsm::set_apparmor_profile_on_exec)
}

/// Sets the SELinux label of the program's keyring, and prepares that of the program.
fn prepare_label(spec: &ProcessSpec) -> coracle_host::Result<Option<Pending<'_>>> {
    let Some(label) = &spec.selinux_label else { return Ok(None) };
    Pending::of_keys(label)?.apply()?;
    Pending::on_exec(label).map(Some)
}

/// Runs `confine`, and then gives this process, which executes no program, the SELinux label of its containers. That lets
/// them see and signal it. A policy may forbid the change, and the process then stays out of their reach.
pub(crate) fn with_label_after<E>(label: Option<&str>, confine: impl FnOnce() -> Result<(), E>) -> Result<(), E> {
    let label = label.and_then(|label| Pending::current(label).ok());
    confine()?;
    if let Some(label) = label {
        label.apply().ok();
    }
    Ok(())
}

/// Mounts the procfs of this PID namespace at `mount_point` in the current mount namespace, then leaves that namespace.
pub(crate) fn mount_shared_proc(mount_point: &Path) -> coracle_host::Result<()> {
    mount::attach_at(rootfs::own_proc()?, mount_point)?;
    process::unshare(&[Namespace::Mount])
}

/// Confines the pause process like the `pause` image, because containers with `SYS_PTRACE` could take it over: its root
/// is an empty directory, and it has no capabilities.
pub(crate) fn confine() -> coracle_host::Result<()> {
    // Any directory that always exists will do.
    let empty = Path::new("/proc");
    mount::set_propagation(Path::new("/"), Propagation::Private, true)?;
    mount::tmpfs(empty, 4096, 0o555)?;
    mount::set_attributes(host_fs::open_dir(empty)?, Attributes { readonly: true, ..Attributes::default() })?;
    process::pivot_root(empty)?;
    caps::limit_bounding(Caps::default())?;
    if rootless::require_ids(&[NOBODY], &[NOBODY]).is_ok() {
        process::set_identity(NOBODY, NOBODY, &[])?;
    } else {
        // It stays the user of the containers, which could trace it and so escape their seccomp filters.
        process::set_non_dumpable()?;
    }
    caps::apply(Caps::default())
}

/// Sets the nearest permitted score. Lowering it needs CAP_SYS_RESOURCE.
fn set_oom_score(target: i32) {
    let write = |score: i32| procfs::write(Path::new("/proc/self/oom_score_adj"), &score.to_string()).is_ok();
    if !write(target) && target < 0 {
        write(0);
    }
}

/// Returns the host UID and GID of a process.
fn owner(spec: &ContainerSpec, process: &ProcessSpec) -> (u32, u32) {
    match &spec.users {
        Some(map) => (map.uid(process.uid), map.gid(process.gid)),
        None => (process.uid, process.gid),
    }
}

/// Sets the standard streams of a process without a terminal. Unused streams stay the shim's: see [`crate::null`].
fn set_streams(streams: &Streams, spec: &ContainerSpec, process: &ProcessSpec) -> Result<(), Failure> {
    for (number, stream) in [(0, &streams.stdin), (1, &streams.stdout), (2, &streams.stderr)] {
        let Some(stream) = stream else { continue };
        // Lets an unprivileged program reopen /dev/stdout.
        let (uid, gid) = owner(spec, process);
        host_fs::chown(stream, uid, gid).ok();
        process::set_standard_stream(stream, number).map_err(init_failed)?;
    }
    Ok(())
}

/// Opens a pseudo-terminal in the container and sends its controlling end to the shim.
fn open_terminal(spec: &ContainerSpec, process: &ProcessSpec, socket: &OwnedFd) -> Result<OwnedFd, Failure> {
    let pty::Pty { controller, terminal } = pty::open().map_err(init_failed)?;
    // The group stays `tty`.
    rustix::fs::fchown(&terminal, Some(rustix::fs::Uid::from_raw(owner(spec, process).0)), None).ok();
    if let Some((width, height)) = process.terminal_size {
        pty::resize(&controller, width, height).map_err(init_failed)?;
    }
    let bytes = coracle_json::to_vec(&InitMessage::Terminal).map_err(|error| error.to_string())?;
    unix::send(socket, &bytes, &[controller.as_fd()]).map_err(init_failed)?;
    Ok(terminal)
}

/// Makes `terminal` the controlling terminal and the standard streams.
fn take_terminal(terminal: &OwnedFd) -> Result<(), Failure> {
    pty::make_controlling(terminal).map_err(init_failed)?;
    (0..3).try_for_each(|number| process::set_standard_stream(terminal, number).map_err(init_failed))
}
