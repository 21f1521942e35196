//! The way from a cloned process to the program of a container.
//!
//! Runs in the child of a shim, which has one thread, so that any code may run here. Every failure is said to the
//! shim through the socket; when the program starts, the socket closes by itself.

mod cgroups;
mod dev;
mod identity;
mod rootfs;

use std::fs::File;
use std::io::{Read as _, Write as _};
use std::os::fd::{AsFd, OwnedFd};
use std::path::{Path, PathBuf};

use coracle_host::caps::{self, Caps};
use coracle_host::mount::{self, Attributes, Propagation};
use coracle_host::process::{self, Cloned, Namespace};
use coracle_host::{fs as host_fs, lsm, pty, unix};

use self::cgroups::CgroupFiles;
pub(crate) use self::rootfs::mount_idmapped_layers;
use crate::shim::Streams;
use crate::spec::{ContainerSpec, Prelude, ProcessSpec};

/// User and group of the image `pause`.
const NOBODY: u32 = 65535;
/// What it takes to become a user, to go to a folder and to own a terminal.
const BEGINNING: [&str; 5] = ["CHOWN", "DAC_OVERRIDE", "SETGID", "SETPCAP", "SETUID"];

/// Why a process did not become the program, as the user reads it.
type Failure = String;

/// Processes that a container will be among.
pub(crate) struct Others {
    /// Their pid namespace.
    pub pids: OwnedFd,
    /// Where they are shown.
    pub proc: PathBuf,
    /// In which mount namespace that is; `None`: the host's.
    pub mounts: Option<OwnedFd>,
}

/// Becomes the first process of a container.
pub(crate) fn container(
    spec: &ContainerSpec,
    users: Option<&OwnedFd>,
    others: Option<Others>,
    streams: Streams,
    socket: OwnedFd,
) -> ! {
    process::reset_signals();
    // The shim does without, and the setting is inherited.
    process::allow_huge_pages();
    let result = start_container(spec, users, others, streams, &socket);
    fail(&socket, result)
}

/// Becomes a command in a running container.
pub(crate) fn command(
    spec: &ContainerSpec,
    process: &ProcessSpec,
    joined: Joined<'_>,
    streams: Streams,
    socket: OwnedFd,
) -> ! {
    process::reset_signals();
    // The shim does without, and the setting is inherited.
    process::allow_huge_pages();
    let result = start_command(spec, process, joined, streams, &socket);
    fail(&socket, result)
}

fn fail(socket: &OwnedFd, result: Result<std::convert::Infallible, Failure>) -> ! {
    let Err(why) = result;
    if let Ok(bytes) = coracle_json::to_vec(&Prelude::Failed(why)) {
        unix::send(socket, &bytes, &[]).ok();
    }
    process::exit_now(1)
}

fn start_container(
    spec: &ContainerSpec,
    users: Option<&OwnedFd>,
    others: Option<Others>,
    streams: Streams,
    socket: &OwnedFd,
) -> Result<std::convert::Infallible, Failure> {
    let during = |error: coracle_host::Error| format!("error during container init: {error}");
    process::new_session().map_err(during)?;
    CgroupFiles::open(spec)?.add(0)?;
    set_process_attributes(&spec.process).map_err(during)?;
    if spec.has_cgroup_namespace() {
        process::unshare(&[Namespace::Cgroup]).map_err(during)?;
    }
    set_streams(&streams, spec, &spec.process)?;
    drop(streams);
    rootfs::enter(spec, users, others.as_ref()).map_err(|why| format!("error during container init: {why}"))?;
    let terminal = if spec.process.tty { Some(open_terminal(spec, &spec.process, socket)?) } else { None };
    if let Some(terminal) = &terminal {
        dev::bind_console(terminal).map_err(during)?;
    }
    if let Some(users) = users {
        identity::enter_users(users).map_err(during)?;
        // So that what is mounted belongs to the pod's own root.
        process::unshare(&[Namespace::Mount]).map_err(during)?;
    }
    identity::make_working_dir(&spec.process).map_err(during)?;
    if spec.readonly_rootfs {
        rootfs::make_readonly().map_err(during)?;
    }
    if let Some(others) = others {
        process::enter(&others.pids, Namespace::Pid).map_err(during)?;
        drop(others);
        // It is in its groups already.
        go_inside(&spec.process, users, terminal.as_ref(), CgroupFiles::default(), socket)?;
    }
    if let Some(terminal) = &terminal {
        take_terminal(terminal)?;
    }
    identity::become_program(&spec.process)
}

/// Namespaces of a running container that a command joins.
pub(crate) struct Namespaces {
    mount: OwnedFd,
    cgroup: OwnedFd,
    pid: OwnedFd,
}

/// What a command joins.
pub(crate) struct Joined<'a> {
    pub namespaces: Namespaces,
    pub users: Option<&'a OwnedFd>,
    /// The container's first process.
    pub init_pid: i32,
}

impl Namespaces {
    pub fn of(pid: i32) -> coracle_host::Result<Self> {
        let of = |kind| process::namespace_of(pid, kind);
        Ok(Self { mount: of(Namespace::Mount)?, cgroup: of(Namespace::Cgroup)?, pid: of(Namespace::Pid)? })
    }
}

fn start_command(
    spec: &ContainerSpec,
    process: &ProcessSpec,
    Joined { namespaces, users, init_pid }: Joined<'_>,
    streams: Streams,
    socket: &OwnedFd,
) -> Result<std::convert::Infallible, Failure> {
    let during = |error: coracle_host::Error| error.to_string();
    let cgroups = CgroupFiles::open_for_exec(spec, init_pid)?;
    set_process_attributes(process).map_err(during)?;
    set_streams(&streams, spec, process)?;
    drop(streams);
    process::enter(&namespaces.cgroup, Namespace::Cgroup).map_err(during)?;
    process::enter(&namespaces.mount, Namespace::Mount).map_err(during)?;
    process::enter(&namespaces.pid, Namespace::Pid).map_err(during)?;
    drop(namespaces);
    go_inside(process, users, None, cgroups, socket)?;
    if process.tty {
        take_terminal(&open_terminal(spec, process, socket)?)?;
    }
    if let Some(users) = users {
        identity::enter_users(users).map_err(during)?;
    }
    identity::become_program(process)
}

/// Goes on as another process, in the pid namespace that was entered last and in `cgroups`. Who may trace processes there sees only
/// that one, which has no files of the host's any more, and few rights.
fn go_inside(
    process: &ProcessSpec,
    users: Option<&OwnedFd>,
    terminal: Option<&OwnedFd>,
    cgroups: CgroupFiles,
    socket: &OwnedFd,
) -> Result<(), Failure> {
    let during = |error: coracle_host::Error| error.to_string();
    let (mut moved, moves) = std::io::pipe().map_err(|error| format!("create a pipe: {error}"))?;
    let mut kept = vec![socket.as_fd(), moved.as_fd(), moves.as_fd()];
    kept.extend([users, terminal].into_iter().flatten().map(AsFd::as_fd));
    kept.extend(cgroups.descriptors());
    process::keep_only(&kept).map_err(during)?;
    if users.is_none() {
        // Nobody in users of the pod's own may trace a process that is not in them yet.
        give_up_rights(process).map_err(during)?;
    }
    if let Cloned::Parent(pid) = process::clone_sibling().map_err(during)? {
        // From outside, as a group that is full takes in whom it would not let fork.
        let said = cgroups.add(pid).and_then(|()| {
            let bytes = coracle_json::to_vec(&Prelude::Process(pid)).map_err(|error| error.to_string())?;
            unix::send(socket, &bytes, &[]).map_err(during)?;
            (&moves).write_all(&[1]).map_err(|error| format!("tell of the cgroup: {error}"))
        });
        if said.is_err() {
            process::kill(pid, libc::SIGKILL).ok();
        }
        said?;
        process::exit_now(0)
    }
    drop((cgroups, moves));
    // The end alone would also come when the first process is killed.
    moved.read_exact(&mut [0]).map_err(|error| format!("wait for the cgroup: {error}"))?;
    drop(moved);
    process::new_session().map_err(during)
}

/// Keeps the rights of the program, and those that it takes to become it.
fn give_up_rights(process: &ProcessSpec) -> coracle_host::Result<()> {
    let filters = process.seccomp.is_some() && !process.no_new_privs;
    let names = BEGINNING.into_iter().chain(filters.then_some("SYS_ADMIN"));
    let kept = names.filter_map(Caps::of_name).fold(process.caps, Caps::with);
    caps::apply(caps::effective()?.and(kept))
}

/// Sets the attributes that need the host's `/proc` or capabilities, and that the program inherits.
fn set_process_attributes(spec: &ProcessSpec) -> coracle_host::Result<()> {
    set_oom_score(spec.oom_score_adj);
    process::reset_resource_limits();
    if let Some(profile) = &spec.apparmor_profile {
        lsm::set_apparmor_profile_on_exec(profile)?;
    }
    process::hide()
}

/// Shows the processes of this one's pid namespace at `place`, also to others, and leaves the mounts that they see.
pub(crate) fn show_processes(place: &Path) -> coracle_host::Result<()> {
    mount::attach_at(rootfs::own_proc()?, place)?;
    process::unshare(&[Namespace::Mount])
}

/// Makes this process as harmless as the image `pause` does, to whom every container of the pod that may trace could become it:
/// an empty folder is all that it sees, and it may do nothing.
pub(crate) fn confine() -> coracle_host::Result<()> {
    // Any folder that is always there.
    let empty = Path::new("/proc");
    mount::set_propagation(Path::new("/"), Propagation::Private, true)?;
    mount::tmpfs(empty, 4096, 0o555)?;
    mount::set_attributes(host_fs::open_dir(empty)?, Attributes { readonly: true, ..Attributes::default() })?;
    process::pivot_root(empty)?;
    caps::limit_bounding(Caps::default())?;
    process::set_identity(NOBODY, NOBODY, &[])?;
    caps::apply(Caps::default())
}

/// The nearest score that the kernel permits: going below one's own needs CAP_SYS_RESOURCE.
fn set_oom_score(wanted: i32) {
    let write = |score: i32| std::fs::write("/proc/self/oom_score_adj", score.to_string()).is_ok();
    if !write(wanted) && wanted < 0 {
        write(0);
    }
}

/// User and group of a process as the host knows them.
fn owner(spec: &ContainerSpec, process: &ProcessSpec) -> (u32, u32) {
    match &spec.users {
        Some(map) => (map.uid(process.uid), map.gid(process.gid)),
        None => (process.uid, process.gid),
    }
}

/// Standard streams other than a terminal. What is not asked for is `/dev/null`.
fn set_streams(streams: &Streams, spec: &ContainerSpec, process: &ProcessSpec) -> Result<(), Failure> {
    let failed = |error: coracle_host::Error| format!("error during container init: {error}");
    let null =
        File::options().read(true).write(true).open("/dev/null").map_err(|error| format!("/dev/null: {error}"))?;
    for (number, stream) in [(0, &streams.stdin), (1, &streams.stdout), (2, &streams.stderr)] {
        match stream {
            Some(stream) => {
                // So that a program without rights can open /dev/stdout again.
                let (uid, gid) = owner(spec, process);
                host_fs::chown(stream, uid, gid).ok();
                process::set_standard_stream(stream, number).map_err(failed)?;
            }
            None => process::set_standard_stream(&null, number).map_err(failed)?,
        }
    }
    Ok(())
}

/// Opens a terminal of the container's own, and gives its other end to the shim.
fn open_terminal(spec: &ContainerSpec, process: &ProcessSpec, socket: &OwnedFd) -> Result<OwnedFd, Failure> {
    let failed = |error: coracle_host::Error| format!("error during container init: {error}");
    let pty::Pty { controller, terminal } = pty::open().map_err(failed)?;
    let (uid, gid) = owner(spec, process);
    host_fs::chown(&terminal, uid, gid).ok();
    let bytes = coracle_json::to_vec(&Prelude::Terminal).map_err(|error| error.to_string())?;
    unix::send(socket, &bytes, &[controller.as_fd()]).map_err(failed)?;
    Ok(terminal)
}

/// Makes a terminal that of the session, and the standard streams.
fn take_terminal(terminal: &OwnedFd) -> Result<(), Failure> {
    let failed = |error: coracle_host::Error| format!("error during container init: {error}");
    pty::make_controlling(terminal).map_err(failed)?;
    (0..3).try_for_each(|number| process::set_standard_stream(terminal, number).map_err(failed))
}
