//! The last steps of container init: credentials, capabilities, seccomp and exec.

use std::ffi::CString;
use std::os::fd::OwnedFd;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use coracle_host::caps::{self, Caps};
use coracle_host::{fs as host_fs, process, seccomp};

use super::{Failure, init_failed};
use crate::failure::Cause;
use crate::spec::{HookSpec, ProcessSpec};
use crate::ulimits::Ulimit;

/// The search path if the environment has no `PATH`. Source: containerd `defaultUnixEnv`.
pub(crate) const DEFAULT_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// Joins the pod's user namespace as its root user.
pub(crate) fn enter_user_namespace(users: &OwnedFd) -> coracle_host::Result<()> {
    process::enter(users, process::Namespace::User)?;
    process::set_identity(0, 0, &[])
}

/// Creates the working directory if it is missing, as runc does.
pub(super) fn create_working_dir(process: &ProcessSpec) -> coracle_host::Result<()> {
    let root = host_fs::open_dir(Path::new("/"))?;
    host_fs::mkdir_all_in_root(&root, Path::new(&process.working_dir), 0o755).map(drop)
}

/// Drops privileges and executes the program.
pub(super) fn exec_program(process: &ProcessSpec) -> Result<std::convert::Infallible, Failure> {
    exec_named(process.arguments.first().map(String::as_str).unwrap_or_default(), process)
}

/// Executes a `startContainer` hook. It is a file of the image, so it gets no more privileges than the container's program.
pub(super) fn exec_hook(hook: &HookSpec, process: &ProcessSpec) -> Result<std::convert::Infallible, Failure> {
    let path = hook.path.to_string_lossy().into_owned();
    let mut process = process.clone();
    process.arguments = if hook.arguments.is_empty() { vec![path.clone()] } else { hook.arguments.clone() };
    if !hook.environment.is_empty() {
        process.environment.clone_from(&hook.environment);
    }
    exec_named(&path, &process)
}

fn exec_named(name: &str, process: &ProcessSpec) -> Result<std::convert::Infallible, Failure> {
    take_identity(process)?;
    // Set this late, because a low limit would keep the container from being set up.
    process.ulimits.iter().try_for_each(Ulimit::apply).map_err(init_failed)?;
    let program = find_program(name, process)?;
    process::close_on_exec_from(3).map_err(init_failed)?;

    let exec_failed = |errno: nix::Error| {
        let error = coracle_host::Error::new(format!("exec {}", program.display()), errno as i32);
        Failure { cause: Cause::Program(error.errno()), message: error.to_string() }
    };
    let string = |bytes: &[u8]| CString::new(bytes).map_err(|_| exec_failed(nix::Error::EINVAL));
    let path = string(program.as_os_str().as_encoded_bytes())?;
    let arguments = process.arguments.iter().map(|text| string(text.as_bytes())).collect::<Result<Vec<_>, _>>()?;
    let environment = process.exact_environment().into_iter().map(string).collect::<Result<Vec<_>, _>>()?;

    install_filter(process)?;
    nix::unistd::execve(&path, &arguments, &environment).map_err(exec_failed)
}

/// Returns the program's capabilities, and the one that [`install_filter`] needs without `no_new_privs`.
pub(super) fn caps_until_filter(process: &ProcessSpec) -> Caps {
    match Caps::from_name("SYS_ADMIN") {
        Some(admin) if process.seccomp.is_some() && !process.no_new_privs => process.caps.with(admin),
        _ => process.caps,
    }
}

/// Takes on the program's user and working directory, with [`caps_until_filter`]. [`install_filter`] must follow.
pub(super) fn take_identity(process: &ProcessSpec) -> Result<(), Failure> {
    process::set_umask(0o022);
    process::new_keyring().map_err(init_failed)?;
    let early = process::change_dir_inside(Path::new(&process.working_dir));
    caps::set_keep_caps(true).map_err(init_failed)?;
    caps::limit_bounding(process.caps).map_err(init_failed)?;
    if process.keeps_groups {
        process::set_user(process.uid, process.gid).map_err(init_failed)?;
    } else {
        process::set_identity(process.uid, process.gid, &process.groups).map_err(init_failed)?;
    }
    caps::apply(caps_until_filter(process)).map_err(init_failed)?;
    if early.is_err() {
        // Some directories are accessible to their owner but not to root, for example on NFS.
        let dir = &process.working_dir;
        process::change_dir_inside(Path::new(dir)).map_err(|error| {
            let reason = coracle_host::describe(error.errno());
            format!("error during container init: chdir to cwd ({dir:?}) set in config.json failed: {reason}")
        })?;
    }
    if process.no_new_privs {
        seccomp::set_no_new_privs().map_err(init_failed)?;
    }
    Ok(())
}

/// Installs the seccomp filter, and drops the capability that was kept for that.
///
/// Profiles are written for runc. So this is the last step, and what follows makes only system calls that runc makes
/// under the filter too.
pub(super) fn install_filter(process: &ProcessSpec) -> Result<(), Failure> {
    let Some(filter) = &process.seccomp else { return Ok(()) };
    seccomp::install(filter, process.seccomp_logs).map_err(init_failed)?;
    if !process.no_new_privs {
        caps::apply(process.caps).map_err(init_failed)?;
    }
    Ok(())
}

/// Looks the program up like a shell. The error messages are runc's, which users and tests rely on.
fn find_program(name: &str, process: &ProcessSpec) -> Result<PathBuf, Failure> {
    let failed =
        |errno, reason: &str| Failure { cause: Cause::Program(errno), message: format!("exec: {name:?}: {reason}") };
    if name.contains('/') {
        return match check_program(Path::new(name)) {
            Ok(()) => Ok(PathBuf::from(name)),
            Err(libc::ENOENT) => Err(failed(libc::ENOENT, &format!("stat {name}: no such file or directory"))),
            Err(errno) => Err(failed(errno, &coracle_host::describe(errno))),
        };
    }
    let variable = process.environment.iter().find_map(|entry| entry.strip_prefix("PATH="));
    let mut refused = None;
    for dir in variable.unwrap_or(DEFAULT_PATH).split(':').filter(|_| !name.is_empty()) {
        let path = Path::new(if dir.is_empty() { "." } else { dir }).join(name);
        match check_program(&path) {
            Ok(()) => return Ok(path),
            Err(libc::EACCES) => refused = Some(libc::EACCES),
            Err(_) => {}
        }
    }
    match refused {
        Some(errno) => Err(failed(errno, &coracle_host::describe(errno))),
        None => Err(failed(libc::ENOENT, "executable file not found in $PATH")),
    }
}

fn check_program(path: &Path) -> Result<(), i32> {
    let metadata = std::fs::metadata(path).map_err(|error| error.raw_os_error().unwrap_or(libc::ENOENT))?;
    if metadata.is_dir() {
        return Err(libc::EISDIR);
    }
    if metadata.permissions().mode() & 0o111 == 0 { Err(libc::EACCES) } else { Ok(()) }
}
