//! Processes: forking, namespaces, credentials, signals and waiting.

use std::ffi::CString;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::path::Path;

pub use coracle_files::proc::Stat;
use rustix::process::{Pid, PidfdFlags, Signal, WaitOptions, WaitStatus};
use rustix::thread::{LinkNameSpaceType, UnshareFlags, move_into_link_name_space};

use crate::{Context, Error, Result};

/// The limit of open files that runtimes commonly give containers. Source: containerd's service unit.
const OPEN_FILES_DEFAULT: u64 = 1 << 20;

/// Kinds of namespaces.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Namespace {
    /// The view of the cgroup hierarchy.
    Cgroup,
    /// System V IPC and POSIX message queues.
    Ipc,
    /// The mount table.
    Mount,
    /// Interfaces, routes, firewall rules and ports.
    Network,
    /// Process IDs. Entering it affects only later children.
    Pid,
    /// User and group IDs, and capabilities.
    User,
    /// The host and domain name.
    Uts,
}

impl Namespace {
    /// Returns the name under `/proc/<pid>/ns`.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Cgroup => "cgroup",
            Self::Ipc => "ipc",
            Self::Mount => "mnt",
            Self::Network => "net",
            Self::Pid => "pid",
            Self::User => "user",
            Self::Uts => "uts",
        }
    }

    fn flag(self) -> UnshareFlags {
        match self {
            Self::Cgroup => UnshareFlags::NEWCGROUP,
            Self::Ipc => UnshareFlags::NEWIPC,
            Self::Mount => UnshareFlags::NEWNS,
            Self::Network => UnshareFlags::NEWNET,
            Self::Pid => UnshareFlags::NEWPID,
            Self::User => UnshareFlags::NEWUSER,
            Self::Uts => UnshareFlags::NEWUTS,
        }
    }

    fn link(self) -> LinkNameSpaceType {
        match self {
            Self::Cgroup => LinkNameSpaceType::ControlGroup,
            Self::Ipc => LinkNameSpaceType::InterProcessCommunication,
            Self::Mount => LinkNameSpaceType::Mount,
            Self::Network => LinkNameSpaceType::Network,
            Self::Pid => LinkNameSpaceType::ProcessID,
            Self::User => LinkNameSpaceType::User,
            Self::Uts => LinkNameSpaceType::HostNameAndNISDomainName,
        }
    }
}

/// The result of [`clone_process`], in the parent or in the child.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Cloned {
    /// Holds the PID of the child.
    Parent(i32),
    /// This is the new process.
    Child,
}

/// Forks the calling process, with the child in new namespaces. Fails in a multi-threaded process.
pub fn clone_process(namespaces: &[Namespace]) -> Result<Cloned> {
    require_single_thread()?;
    let flags = namespaces.iter().fold(0, |flags, kind| flags | kind.flag().bits());
    // SAFETY: no other thread exists (checked above).
    unsafe { fork(libc::c_ulong::from(flags)) }
}

/// Forks the calling process with `CLONE_PARENT`, into the PID namespace that was entered last. Fails in a
/// multi-threaded process.
pub fn clone_sibling() -> Result<Cloned> {
    require_single_thread()?;
    // SAFETY: no other thread exists (checked above).
    unsafe { fork(libc::CLONE_PARENT as libc::c_ulong) }
}

/// # Safety
///
/// The calling process must have one thread, so that the child inherits no held lock and may run any code. `flags` must
/// not contain `CLONE_VM`.
unsafe fn fork(flags: libc::c_ulong) -> Result<Cloned> {
    // SAFETY: by the contract above, this is fork(2) with new namespaces.
    let result = unsafe { libc::syscall(libc::SYS_clone, flags | libc::SIGCHLD as libc::c_ulong, 0, 0, 0, 0) };
    match result {
        -1 => Err(std::io::Error::last_os_error()).context(|| "clone a process".to_owned()),
        0 => Ok(Cloned::Child),
        pid => Ok(Cloned::Parent(i32::try_from(pid).unwrap_or(i32::MAX))),
    }
}

/// Moves this process into new namespaces. A new PID namespace applies only to its children. Fails in a multi-threaded
/// process.
pub fn unshare(namespaces: &[Namespace]) -> Result<()> {
    require_single_thread()?;
    let flags = namespaces.iter().fold(UnshareFlags::empty(), |flags, kind| flags | kind.flag());
    crate::netns::unshare(flags).context(|| format!("unshare {namespaces:?}"))
}

/// Moves the calling thread into a namespace. A PID namespace applies only to its children.
pub fn enter(namespace: impl AsFd, kind: Namespace) -> Result<()> {
    move_into_link_name_space(namespace.as_fd(), Some(kind.link()))
        .context(|| format!("join the {} namespace", kind.name()))
}

/// Opens a namespace of a process.
pub fn namespace_of(pid: i32, kind: Namespace) -> Result<OwnedFd> {
    let path = format!("/proc/{pid}/ns/{}", kind.name());
    Ok(std::fs::File::open(&path).context(|| format!("open {path}"))?.into())
}

/// Runs `work` at the root of another mount namespace, then returns to the current one. Fails in a multi-threaded
/// process.
pub fn run_in_mount_namespace<T>(mounts: impl AsFd, work: impl FnOnce() -> Result<T>) -> Result<T> {
    let operation = || "return to the mount namespace".to_owned();
    let own = std::fs::File::open("/proc/self/ns/mnt").context(operation)?;
    let root = crate::fs::open_dir(Path::new("/"))?;
    enter(mounts, Namespace::Mount)?;
    let result = work();
    enter(&own, Namespace::Mount)?;
    // The root of this process may differ from the root of the namespace.
    rustix::process::fchdir(&root).context(operation)?;
    rustix::process::chroot(".").context(operation)?;
    result
}

/// Uses a system call, because `/proc` may belong to a container.
fn require_single_thread() -> Result<()> {
    // SAFETY: this changes nothing, and fails if the process has other threads.
    if unsafe { libc::unshare(libc::CLONE_THREAD) } == 0 {
        return Ok(());
    }
    Err(Error::new("clone a process with several threads", libc::EINVAL))
}

/// Makes this process the parent of its orphaned descendants.
pub fn become_subreaper() -> Result<()> {
    let own = Some(rustix::process::getpid());
    rustix::process::set_child_subreaper(own).context(|| "become a subreaper".to_owned())
}

/// Exits without running destructors or exit handlers inherited from the parent.
pub fn exit_now(code: i32) -> ! {
    // SAFETY: _exit(2) has no preconditions.
    unsafe { libc::_exit(code) }
}

/// Waits for any blocked signal, real-time signals included, and returns its number.
pub fn wait_for_signal() -> Result<i32> {
    let mut all = std::mem::MaybeUninit::uninit();
    let mut number = 0;
    // SAFETY: sigfillset(3) initializes the set before sigwait(3) reads it, and `number` outlives the call.
    let errno = unsafe {
        libc::sigfillset(all.as_mut_ptr());
        libc::sigwait(all.as_ptr(), &raw mut number)
    };
    if errno == 0 { Ok(number) } else { Err(Error::new("wait for a signal", errno)) }
}

/// Restores the default action of every signal and unblocks it, as a new program expects.
pub fn reset_signals() {
    // SAFETY: SIG_DFL is a valid disposition for every signal; for numbers that do not take it the call fails and
    // changes nothing. The set is initialised by sigemptyset before use.
    unsafe {
        for signal in 1..=64 {
            libc::signal(signal, libc::SIG_DFL);
        }
        let mut none = std::mem::zeroed::<libc::sigset_t>();
        libc::sigemptyset(&raw mut none);
        libc::sigprocmask(libc::SIG_SETMASK, &raw const none, std::ptr::null_mut());
    }
}

/// Restores the default action of SIGCHLD. A process inherits it as ignored from a parent that ignores it, and then every
/// wait for a child fails.
pub fn restore_sigchld() {
    // SAFETY: SIG_DFL installs no handler, so no code runs in signal context.
    unsafe { libc::signal(libc::SIGCHLD, libc::SIG_DFL) };
}

/// Sets `oom_score_adj` for this process and its children, from -1000 (never killed) to 1000.
pub fn set_oom_score(score: i32) -> Result<()> {
    std::fs::write("/proc/self/oom_score_adj", score.to_string()).context(|| format!("set the OOM score to {score}"))
}

/// Ignores SIGPIPE, SIGHUP, SIGINT and SIGTERM, for a process that must outlive its parent and its clients.
pub fn ignore_termination_signals() {
    for signal in [libc::SIGPIPE, libc::SIGHUP, libc::SIGINT, libc::SIGTERM] {
        // SAFETY: SIG_IGN is a valid disposition for these signals.
        unsafe { libc::signal(signal, libc::SIG_IGN) };
    }
}

/// Makes the kernel reap exited children automatically. [`reset_signals`] reverts this.
pub fn auto_reap_children() {
    // SAFETY: SIG_IGN is a valid disposition for SIGCHLD.
    unsafe { libc::signal(libc::SIGCHLD, libc::SIG_IGN) };
}

/// Points a descriptor at `/dev/null`, to release a file inherited by fork without invalidating its owner.
pub fn redirect_to_null(file: impl AsFd) -> Result<()> {
    let operation = || "redirect a descriptor to /dev/null".to_owned();
    let null = std::fs::File::open("/dev/null").context(operation)?;
    let raw = std::os::fd::AsRawFd::as_raw_fd(&file.as_fd());
    // SAFETY: both descriptors are open for the call; the number stays valid and owned, it only refers to another file.
    let result = unsafe { libc::dup3(std::os::fd::AsRawFd::as_raw_fd(&null), raw, libc::O_CLOEXEC) };
    if result < 0 { Err(std::io::Error::last_os_error()).context(operation) } else { Ok(()) }
}

/// Closes every descriptor except the standard streams and `kept`. The caller must never use or drop the others again.
pub fn close_all_except(kept: &[BorrowedFd<'_>]) -> Result<()> {
    let mut numbers: Vec<u32> = kept.iter().filter_map(|file| u32::try_from(file.as_raw_fd()).ok()).collect();
    numbers.sort();
    let mut first = 3;
    for number in numbers.into_iter().chain([u32::MAX]) {
        if first < number {
            // SAFETY: by the contract above, the closed descriptors are never used again.
            let result = unsafe { libc::syscall(libc::SYS_close_range, first, number - 1, 0) };
            if result != 0 {
                return Err(std::io::Error::last_os_error()).context(|| "close descriptors".to_owned());
            }
        }
        first = first.max(number.saturating_add(1));
    }
    Ok(())
}

/// Sets close-on-exec on every descriptor from `first` on.
pub fn close_on_exec_from(first: u32) -> Result<()> {
    // SAFETY: setting the flag frees no descriptor; the arguments are plain numbers.
    let result = unsafe { libc::syscall(libc::SYS_close_range, first, u32::MAX, libc::CLOSE_RANGE_CLOEXEC) };
    if result == 0 { Ok(()) } else { Err(std::io::Error::last_os_error()).context(|| "set close-on-exec".to_owned()) }
}

/// Makes `file` the standard stream `number` (0, 1 or 2).
pub fn set_standard_stream(file: impl AsFd, number: i32) -> Result<()> {
    let file = file.as_fd();
    let result = match number {
        0 => nix::unistd::dup2_stdin(file),
        1 => nix::unistd::dup2_stdout(file),
        2 => nix::unistd::dup2_stderr(file),
        _ => Err(nix::errno::Errno::EBADF),
    };
    result.context(|| format!("set standard stream {number}"))
}

/// Sends a signal to a process, or to a process group if `pid` is negative. Succeeds if it has exited.
pub fn kill(pid: i32, signal: i32) -> Result<()> {
    if pid == 0 || pid == -1 {
        return Err(Error::new("send a signal to all processes", libc::EINVAL));
    }
    // SAFETY: kill(2) takes plain numbers.
    if unsafe { libc::kill(pid, signal) } == 0 {
        return Ok(());
    }
    let error = std::io::Error::last_os_error();
    match error.raw_os_error() {
        Some(libc::ESRCH) => Ok(()),
        _ => Err(error).context(|| format!("send signal {signal} to process {pid}")),
    }
}

/// Opens a pidfd, which becomes readable when the process exits.
pub fn pidfd(pid: i32) -> Result<OwnedFd> {
    let pid = Pid::from_raw(pid).ok_or_else(|| Error::new("open process 0", libc::EINVAL))?;
    rustix::process::pidfd_open(pid, PidfdFlags::empty()).context(|| format!("open process {}", pid.as_raw_nonzero()))
}

/// Sends a signal through a pidfd. Succeeds if the process has exited.
pub fn pidfd_kill(pidfd: impl AsFd, signal: i32) -> Result<()> {
    let named = Signal::from_named_raw(signal).ok_or_else(|| Error::new(format!("signal {signal}"), libc::EINVAL))?;
    match rustix::process::pidfd_send_signal(pidfd, named) {
        Err(rustix::io::Errno::SRCH) => Ok(()),
        other => other.context(|| format!("send signal {signal}")),
    }
}

/// The exit status of a child.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Exit {
    /// The child that exited.
    pub pid: i32,
    /// 128 + signal for a killed process.
    pub code: i32,
    /// The signal that killed it, or 0.
    pub signal: i32,
}

/// Reaps one exited child without blocking. Returns `None` if there is none.
pub fn reap() -> Option<Exit> {
    let (pid, status) = rustix::process::wait(WaitOptions::NOHANG).ok()??;
    Some(exit_of(pid, status))
}

/// Waits for a child to exit.
pub fn wait_for(pid: i32) -> Result<Exit> {
    let raw = Pid::from_raw(pid).ok_or_else(|| Error::new("wait for process 0", libc::EINVAL))?;
    loop {
        match rustix::process::waitpid(Some(raw), WaitOptions::empty()) {
            Ok(Some((pid, status))) => return Ok(exit_of(pid, status)),
            Ok(None) | Err(rustix::io::Errno::INTR) => {}
            Err(error) => return Err(error).context(|| format!("wait for process {pid}")),
        }
    }
}

fn exit_of(pid: Pid, status: WaitStatus) -> Exit {
    let signal = status.terminating_signal().unwrap_or(0);
    let code = status.exit_status().unwrap_or(128 + signal);
    Exit { pid: pid.as_raw_nonzero().get(), code, signal }
}

/// Returns the start time of a process in clock ticks since boot. Together with the PID it identifies the process.
#[must_use]
pub fn start_time(pid: i32) -> Option<u64> {
    Some(Stat::of(pid)?.start_ticks)
}

/// Sets the supplementary groups, the group and the user of the calling thread, in this order. For capabilities see
/// [`crate::caps`]. The supplementary groups stay in a user namespace that forbids changing them.
pub fn set_identity(uid: u32, gid: u32, groups: &[u32]) -> Result<()> {
    check_ids(uid, gid)?;
    crate::rootless::require_ids(&[uid], &[&[gid], groups].concat())?;
    let groups = groups.iter().map(|group| rustix::process::Gid::from_raw(*group)).collect::<Vec<_>>();
    if crate::rootless::current().is_none_or(crate::rootless::Rootless::can_set_groups) {
        rustix::thread::set_thread_groups(&groups).context(|| "set the groups".to_owned())?;
    }
    set_user(uid, gid)
}

/// Sets the group and the user of the calling thread, and keeps its supplementary groups.
pub fn set_user(uid: u32, gid: u32) -> Result<()> {
    use rustix::process::{Gid, Uid};
    check_ids(uid, gid)?;
    let gid = Gid::from_raw(gid);
    rustix::thread::set_thread_res_gid(gid, gid, gid).context(|| format!("set the group {gid}"))?;
    let uid = Uid::from_raw(uid);
    rustix::thread::set_thread_res_uid(uid, uid, uid).context(|| format!("set the user {uid}"))
}

/// The kernel treats -1 as "leave unchanged".
fn check_ids(uid: u32, gid: u32) -> Result<()> {
    if uid == u32::MAX || gid == u32::MAX {
        return Err(Error::new(format!("set UID {uid} and GID {gid}"), libc::EINVAL));
    }
    Ok(())
}

/// Raises the limit of open files for this process and its children to the common value for containers, or else to the
/// hard limit. Returns the new limit.
pub fn raise_open_files() -> u64 {
    use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
    let limit_now = getrlimit(Resource::Nofile);
    // Raising the hard limit needs CAP_SYS_RESOURCE.
    let candidates = [Some(OPEN_FILES_DEFAULT), limit_now.maximum];
    let set = |limit: &u64| {
        let both = Rlimit { current: Some(*limit), maximum: Some(*limit) };
        setrlimit(Resource::Nofile, both).is_ok()
    };
    candidates.into_iter().flatten().find(set).or(limit_now.current).unwrap_or(OPEN_FILES_DEFAULT)
}

/// Replaces the resource limits inherited from a shell with those of a systemd service like containerd's, as far as the hard
/// limits and capabilities allow. The limit of open files is left to [`raise_open_files`].
///
/// Source: containerd's service unit (`LimitNPROC`, `LimitCORE`) and the defaults of systemd.exec(5).
pub fn reset_resource_limits() {
    use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
    const STACK_BYTES: u64 = 8 << 20;
    let unlimited = [
        Resource::Nproc,
        Resource::Core,
        Resource::Cpu,
        Resource::Fsize,
        Resource::Data,
        Resource::As,
        Resource::Locks,
    ];
    let defaults = unlimited.map(|resource| (resource, None)).into_iter();
    for (resource, soft) in defaults.chain([(Resource::Stack, Some(STACK_BYTES))]) {
        // Raising a hard limit needs CAP_SYS_RESOURCE.
        if setrlimit(resource, Rlimit { current: soft, maximum: None }).is_err() {
            let maximum = getrlimit(resource).maximum;
            setrlimit(resource, Rlimit { current: soft.into_iter().chain(maximum).min(), maximum }).ok();
        }
    }
}

/// Sets the umask.
pub fn set_umask(mask: u32) {
    rustix::process::umask(rustix::fs::Mode::from_raw_mode(mask));
}

/// Sets the host name of the UTS namespace.
pub fn set_hostname(name: &str) -> Result<()> {
    nix::unistd::sethostname(name).context(|| format!("set the host name {name}"))
}

/// Changes the working directory.
pub fn change_dir(path: &Path) -> Result<()> {
    rustix::process::chdir(path).context(|| format!("chdir to {}", path.display()))
}

/// Changes the working directory, and fails if it is outside this process's root. Magic links in `/proc` can lead
/// there.
pub fn change_dir_inside(path: &Path) -> Result<()> {
    change_dir(path)?;
    // For a directory outside the root, the path starts with `(unreachable)`.
    let cwd = rustix::process::getcwd(Vec::new()).context(|| format!("chdir to {}", path.display()))?;
    if cwd.to_bytes().starts_with(b"/") {
        return Ok(());
    }
    Err(Error::new(format!("chdir to {}, which leads out of the container", path.display()), libc::EACCES))
}

/// Makes this process non-dumpable until it calls exec, so that containers can neither trace it nor open its
/// descriptors.
pub fn set_non_dumpable() -> Result<()> {
    use rustix::process::{DumpableBehavior, set_dumpable_behavior};
    set_dumpable_behavior(DumpableBehavior::NotDumpable).context(|| "make the process non-dumpable".to_owned())
}

/// Replaces the session keyring with a new, empty one.
pub fn new_keyring() -> Result<()> {
    /// Source: linux/keyctl.h.
    const KEYCTL_JOIN_SESSION_KEYRING: libc::c_long = 1;
    // SAFETY: a null name requests an anonymous keyring; the kernel reads no memory.
    let result = unsafe { libc::syscall(libc::SYS_keyctl, KEYCTL_JOIN_SESSION_KEYRING, std::ptr::null::<u8>()) };
    let error = std::io::Error::last_os_error();
    match error.raw_os_error() {
        _ if result >= 0 => Ok(()),
        // Keyrings are unsupported, or denied to this process and all its children.
        Some(libc::ENOSYS | libc::EPERM) => Ok(()),
        _ => Err(error).context(|| "create a session keyring".to_owned()),
    }
}

/// Sets the process name shown by `ps`, truncated to 15 bytes.
pub fn set_name(name: &str) {
    if let Ok(name) = CString::new(name) {
        rustix::thread::set_name(&name).ok();
    }
}

/// Acts as the init process of a shared PID namespace: closes all descriptors, lets the kernel reap children, and
/// sleeps until the parent exits.
pub fn pause_and_reap() -> ! {
    // Set last, because changing credentials clears it. It cannot fail for SIGKILL.
    rustix::process::set_parent_process_death_signal(Some(Signal::KILL)).ok();
    let heap = crate::memory::heap();

    // SAFETY: this function does not return, so no descriptor and no allocation is used again. The forked process has no
    // other thread, and the heap is not its stack. SIG_IGN is a valid disposition for SIGCHLD, and ppoll(2) without
    // descriptors or a timeout touches no memory.
    unsafe {
        libc::syscall(libc::SYS_close_range, 0, u32::MAX, 0);
        libc::signal(libc::SIGCHLD, libc::SIG_IGN);
        // Otherwise this process keeps the old content of each page that its parent changes.
        if let Some(heap) = heap {
            libc::syscall(libc::SYS_madvise, heap.start, heap.len(), libc::MADV_DONTNEED);
        }
        loop {
            libc::syscall(libc::SYS_ppoll, 0_usize, 0_usize, 0_usize, 0_usize, 0_usize);
        }
    }
}

/// Closes all inherited descriptors except the standard streams. Must be called before the process opens any.
pub fn close_inherited() -> Result<()> {
    require_single_thread()?;
    // SAFETY: by the contract above, no descriptor from 3 on has an owner in this single-threaded process yet.
    let result = unsafe { libc::syscall(libc::SYS_close_range, 3, u32::MAX, 0) };
    if result == 0 { Ok(()) } else { Err(std::io::Error::last_os_error()).context(|| "close descriptors".to_owned()) }
}

/// Returns a descriptor that delivers SIGCHLD and SIGTERM, and blocks both for the calling thread.
pub fn signal_fd() -> Result<nix::sys::signalfd::SignalFd> {
    use nix::sys::signal::{SigSet, Signal};
    let operation = || "create a signalfd".to_owned();
    let mut set = SigSet::empty();
    set.add(Signal::SIGCHLD);
    set.add(Signal::SIGTERM);
    set.thread_block().context(operation)?;
    let flags = nix::sys::signalfd::SfdFlags::SFD_CLOEXEC | nix::sys::signalfd::SfdFlags::SFD_NONBLOCK;
    nix::sys::signalfd::SignalFd::with_flags(&set, flags).context(operation)
}

/// Starts a new session and process group.
pub fn new_session() -> Result<()> {
    rustix::process::setsid().map(drop).context(|| "start a session".to_owned())
}

/// Makes `new_root` the root of the mount namespace and unmounts the old root.
pub fn pivot_root(new_root: &Path) -> Result<()> {
    rustix::process::chdir(new_root).context(|| format!("enter {}", new_root.display()))?;
    rustix::process::pivot_root(".", ".").context(|| "pivot_root".to_owned())?;
    rustix::mount::unmount(".", rustix::mount::UnmountFlags::DETACH).context(|| "unmount the old root".to_owned())?;
    rustix::process::chdir("/").context(|| "enter /".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn processes_with_threads_are_not_cloned() {
        // The test harness runs tests on threads.
        assert_eq!(clone_process(&[]).unwrap_err().errno(), libc::EINVAL);
    }

    #[test]
    fn new_keyring_replaces_the_session_keyring() {
        let keyring_id = || {
            // SAFETY: KEYCTL_GET_KEYRING_ID takes only integers; -3 is the session keyring.
            unsafe { libc::syscall(libc::SYS_keyctl, 0, -3, 0) }
        };
        let old = keyring_id();
        new_keyring().unwrap();
        assert!(old < 0 || keyring_id() != old);
    }

    #[test]
    fn own_start_time_is_known() {
        let pid = i32::try_from(std::process::id()).unwrap();
        assert!(start_time(pid).is_some());
        assert_eq!(start_time(i32::MAX), None);
        assert!(kill(i32::MAX, 0).is_ok());
        assert!(kill(-1, 0).is_err());
        assert_eq!(set_identity(u32::MAX, 0, &[]).unwrap_err().errno(), libc::EINVAL);
    }
}
