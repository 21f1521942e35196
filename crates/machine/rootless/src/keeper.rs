//! The start of the keeper: it creates the namespaces, or takes over those of a keeper that was killed.
//!
//! It is in all of them but the network namespace, so it can open sockets on both sides.

mod mounts;
mod pasta;
mod processes;
mod server;
mod uplink;

use std::os::unix::fs::{OpenOptionsExt as _, symlink};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context as _, Result};
use coracle_host::process::{self, Cloned, Namespace};
use coracle_host::{netns, unix};
use serde::{Deserialize, Serialize};

use self::processes::UserNamespace;
use crate::cgroup::Delegated;
use crate::state::{NETNS, RUN_DIR, STATE_LINK, StateDir};
use crate::{Lack, ids, logout, read};

/// The hidden subcommand of the keeper.
pub(crate) const COMMAND: &str = "rootless-keeper";
/// Its argument if systemd has started it in a scope.
pub(crate) const IN_SCOPE: &str = "scope";
/// Holds the state directory, which `systemd-run` could alter if it were an argument.
pub(crate) const STATE_VARIABLE: &str = "CORACLE_STATE_DIR";
/// A symlink to the token of the [`Record`].
const TOKEN_LINK: &str = "/run/coracle-rootless/token";

/// Describes the namespaces.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Record {
    /// A secret that tells their processes from all others. Namespace IDs alone are reused.
    token: PathBuf,
    /// The ID of the mount namespace.
    mounts: PathBuf,
    user: Option<UserNamespace>,
    cgroup: Option<Delegated>,
    single_id: Option<Lack>,
}

/// Runs the internal subcommand that `arguments` (starting with the program name) select. Returns `None` for any other command
/// line. Must be called before any thread is started.
#[must_use]
pub fn run_internal_command(arguments: &[String]) -> Option<ExitCode> {
    let result = match arguments {
        [_, command, mode] if command == COMMAND => run(mode == IN_SCOPE),
        [_, command, program] if command == pasta::COMMAND => pasta::run(program),
        [_, command] if command == logout::COMMAND => logout::stop(),
        _ => return None,
    };
    Some(
        result
            .inspect_err(|error| coracle_tasks::complain!("{error:#}"))
            .map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS),
    )
}

fn run(is_in_scope: bool) -> Result<()> {
    let state = StateDir(std::env::var_os(STATE_VARIABLE).context("this command is internal")?.into());
    process::close_inherited()?;
    process::new_session()?;
    process::change_dir(Path::new("/"))?;
    process::set_umask(0o022);
    process::raise_open_files();
    // Both ways fork, so that the keeper is no child of the command.
    let record = match adopt(&state)? {
        Some(record) => (process::clone_process(&[])? == Cloned::Child).then_some(record),
        None => create(&state, is_in_scope)?,
    };
    let Some(record) = record else { return Ok(()) };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let listener = unix::listen(&state.socket())?;
    process::set_standard_stream(std::fs::File::options().write(true).open("/dev/null")?, 2)?;
    runtime.block_on(server::serve(listener, state, record))
}

/// Returns `None` in the parent, which stays outside to write the ID maps.
fn create(state: &StateDir, is_in_scope: bool) -> Result<Option<Record>> {
    let cgroup = Delegated::claim(state, is_in_scope);
    let (parent, child) = unix::pair()?;
    // The limit of an outer namespace cannot be read from here, and the kernel reports it as ENOSPC.
    let denied = "this host or sandbox allows no new user namespace: run outside the sandbox, or use `up --no-node`";
    if let Cloned::Parent(pid) = process::clone_process(&[Namespace::User]).context(denied)? {
        unix::send(&parent, &coracle_json::to_vec(&ids::map(pid)?)?, &[])?;
        return Ok(None);
    }
    drop(parent);
    // Without a message the parent has failed, and said why.
    let Some(message) = unix::receive(&child)? else { return Ok(None) };
    // Before the first thread: one that was just joined may still count, which makes this fail.
    process::unshare(if cgroup.is_some() { &[Namespace::Mount, Namespace::Cgroup] } else { &[Namespace::Mount] })?;
    mounts::make_private_dirs(state)?;
    std::fs::create_dir_all(RUN_DIR).with_context(|| format!("create {RUN_DIR}"))?;
    netns::create_at(Path::new(NETNS))?;
    netns::run_in(Path::new(NETNS), netns::set_loopback_up)??;
    mounts::mount_sys(cgroup.as_ref())?;
    mounts::share_all()?;
    let random = || read("/proc/sys/kernel/random/uuid");
    let record = Record {
        token: random().into(),
        user: UserNamespace::mark(coracle_api_meta::fnv::hash32(&[random().as_bytes()])),
        mounts: std::fs::read_link("/proc/self/ns/mnt")?,
        cgroup,
        single_id: coracle_json::from_slice(&message.bytes)?,
    };
    symlink(&state.0, STATE_LINK)?;
    symlink(&record.token, TOKEN_LINK)?;
    let file = std::fs::File::options().write(true).create(true).truncate(true).mode(0o600).open(state.record());
    let bytes = coracle_json::to_vec(&record)?;
    // Only a takeover needs the record, and `reset` must work on a full disk.
    let _ = file.and_then(|mut file| std::io::Write::write_all(&mut file, &bytes));
    Ok(Some(record))
}

/// Joins the namespaces of a killed keeper, if a process has kept them alive.
fn adopt(state: &StateDir) -> Result<Option<Record>> {
    let record = std::fs::read(state.record()).ok().and_then(|bytes| coracle_json::from_slice::<Record>(&bytes).ok());
    let Some(record) = record else { return Ok(None) };
    let has_token =
        |pid: &i32| std::fs::read_link(format!("/proc/{pid}/root{TOKEN_LINK}")).is_ok_and(|it| it == record.token);
    for pid in &processes::all().filter(has_token).collect::<Vec<_>>() {
        let namespaces =
            [Namespace::User, Namespace::Mount, Namespace::Cgroup].map(|kind| process::namespace_of(*pid, kind));
        let [Ok(user), Ok(mounts), Ok(cgroups)] = namespaces else { continue };
        // A command that needs only the files is not in the cgroup namespace.
        let is_complete = record.cgroup.is_none()
            || processes::namespace(*pid, Namespace::Cgroup) != std::fs::read_link("/proc/self/ns/cgroup").ok();
        if !is_complete || processes::namespace(*pid, Namespace::Mount).as_ref() != Some(&record.mounts) {
            continue;
        }
        record.cgroup.as_ref().map(Delegated::join).transpose()?;
        process::enter(user, Namespace::User)?;
        process::enter(mounts, Namespace::Mount)?;
        if record.cgroup.is_some() {
            process::enter(cgroups, Namespace::Cgroup)?;
        }
        return Ok(Some(record));
    }
    // At most containers are left, which nothing could reach any more. Pods start again in the new namespaces.
    record.user.iter().for_each(UserNamespace::kill_all);
    Ok(None)
}
