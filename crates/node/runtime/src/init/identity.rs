//! The last steps of container init: credentials, capabilities, seccomp and exec.

use std::ffi::CString;
use std::os::fd::OwnedFd;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use coracle_host::{caps, fs as host_fs, process, seccomp};

use super::{Failure, init_failed};
use crate::failure::Cause;
use crate::spec::ProcessSpec;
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
    drop_privileges(process)?;
    // Set this late, because a low limit would keep the container from being set up.
    process.ulimits.iter().try_for_each(Ulimit::apply).map_err(init_failed)?;
    let program = find_program(process)?;
    process::close_on_exec_from(3).map_err(init_failed)?;
    let Err(errno) = exec(&program, process);
    let error = coracle_host::Error::new(format!("exec {}", program.display()), errno as i32);
    Err(Failure { cause: Cause::Program(error.errno()), message: error.to_string() })
}

/// Replaces the program of this process.
fn exec(program: &Path, process: &ProcessSpec) -> nix::Result<std::convert::Infallible> {
    let string = |bytes: &[u8]| CString::new(bytes).map_err(|_| nix::Error::EINVAL);
    let arguments = process.arguments.iter().map(|text| string(text.as_bytes())).collect::<nix::Result<Vec<_>>>()?;
    let environment = process.exact_environment().into_iter().map(string).collect::<nix::Result<Vec<_>>>()?;
    nix::unistd::execve(&string(program.as_os_str().as_encoded_bytes())?, &arguments, &environment)
}

/// Takes on the program's user, capabilities, system call filter and working directory.
pub(super) fn drop_privileges(process: &ProcessSpec) -> Result<(), Failure> {
    process::set_umask(0o022);
    process::new_keyring().map_err(init_failed)?;
    let early = process::change_dir_inside(Path::new(&process.working_dir));
    caps::set_keep_caps(true).map_err(init_failed)?;
    caps::limit_bounding(process.caps).map_err(init_failed)?;
    if let (Some(filter), false) = (&process.seccomp, process.no_new_privs) {
        // Needs CAP_SYS_ADMIN, which is dropped below.
        seccomp::install(filter, process.seccomp_logs).map_err(init_failed)?;
    }
    process::set_identity(process.uid, process.gid, &process.groups).map_err(init_failed)?;
    caps::apply(process.caps).map_err(init_failed)?;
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
        if let Some(filter) = &process.seccomp {
            seccomp::install(filter, process.seccomp_logs).map_err(init_failed)?;
        }
    }
    Ok(())
}

/// Looks the program up like a shell. The error messages are runc's, which users and tests rely on.
fn find_program(process: &ProcessSpec) -> Result<PathBuf, Failure> {
    let name = process.arguments.first().map(String::as_str).unwrap_or_default();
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
