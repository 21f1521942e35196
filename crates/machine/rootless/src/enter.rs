//! Moves a command into the user's namespaces, and starts their keeper if there is none.

use std::os::fd::OwnedFd;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::OnceLock;

use anyhow::{Context as _, Result, anyhow, bail};
use coracle_host::process::{self, Namespace};
use tokio::io::unix::AsyncFd;

use crate::host_files::HostFiles;
use crate::protocol::{self, NAMESPACES, Request, Response};
use crate::state::StateDir;
use crate::{Lack, Topic, advice, cgroup, forward, ids, keeper};

static SESSION: OnceLock<Session> = OnceLock::new();

/// How much of the namespaces a command needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reach {
    /// The user and mount namespaces. The command keeps the host's network.
    Files,
    /// All but the network namespace, which is made ready for containers. The command still reaches registries as the host does.
    Containers,
    /// All of them.
    All,
}

struct Session {
    connection: OwnedFd,
    reach: Reach,
    lacks: Vec<Lack>,
    unprivileged_start: u16,
    host_files: Option<HostFiles>,
}

/// Makes this process, which must have one thread, root in the user's namespaces. If the host forbids them, the error names
/// the remedy.
pub fn enter(reach: Reach) -> Result<()> {
    let state = StateDir::of_user();
    let lock = state.lock()?;
    let existing = protocol::connect(&state.socket());
    let is_new = existing.is_err();
    let connection = match existing.or_else(|_| start_keeper(&state)) {
        Ok(connection) => connection,
        Err(error) => {
            drop(lock);
            if !state.record().exists() {
                state.remove();
            }
            let cause = advice::refusal().unwrap_or_else(|| format!("failed to set up a user namespace: {error:#}"));
            bail!("{cause}; or use sudo");
        }
    };
    let (response, namespaces) = protocol::call(&connection, &Request::Join { network: reach != Reach::Files })?;
    drop(lock);
    let Response::Joined { cgroup, mut lacks, has_mounted_cgroups } = response else {
        bail!("unexpected response of the namespaces' keeper")
    };
    // The user may have followed the advice since the keeper started.
    if let Some(lack) = lacks.iter_mut().find(|lack| lack.topic == Topic::Ids).filter(|_| !is_new) {
        *lack = ids::find().err().unwrap_or_else(Lack::late_ids);
    }
    lacks.extend(cgroup::lack(cgroup.as_ref()));
    let mut has_joined = false;
    if let Some(cgroup) = &cgroup {
        if is_new {
            cgroup.prepare_logout();
        }
        let stays = reach == Reach::Files || (has_mounted_cgroups && cgroup.is_reachable_from_own_service());
        if !stays {
            cgroup.join()?;
            has_joined = true;
        }
    }
    let host_files = HostFiles::open();
    let unprivileged_start = forward::unprivileged_start();
    let dir_path = std::env::current_dir();
    let dir = std::fs::File::open(".");
    for (kind, namespace) in NAMESPACES.into_iter().zip(namespaces) {
        let is_needed = match kind {
            // A process outside of the cgroup could move no child into it from within its namespace.
            Namespace::Cgroup => has_joined,
            Namespace::Network => reach == Reach::All,
            _ => true,
        };
        if is_needed {
            process::enter(namespace, kind)?;
        }
    }
    // Entering a mount namespace changes to its root. After `su`, the path of the working directory may be closed to the user.
    if dir_path.and_then(std::env::set_current_dir).is_err()
        && let Ok(dir) = dir
    {
        rustix::process::fchdir(dir).context("return to the working directory")?;
    }
    SESSION.get_or_init(|| Session { connection, reach, lacks, unprivileged_start, host_files });
    Ok(())
}

/// Returns whether this user has namespaces, or had some whose keeper was killed.
#[must_use]
pub fn has_namespaces() -> bool {
    StateDir::of_user().socket().exists()
}

/// Returns what the host does not give this user. It is empty unless this process has called [`enter`].
#[must_use]
pub fn lacks() -> &'static [Lack] {
    SESSION.get().map_or(&[], |session| &session.lacks)
}

/// Returns the port of localhost at which a port of the Ingress or of a LoadBalancer is published.
#[must_use]
pub fn localhost_port(port: u16) -> u16 {
    SESSION.get().map_or(port, |session| forward::host_port(port, session.unprivileged_start))
}

/// Ends the keeper now instead of some seconds after this process, if nothing else is left in the namespaces.
pub fn leave() {
    if let Some(session) = SESSION.get() {
        // A keeper that ends does not respond.
        let _ = protocol::call(&session.connection, &Request::Leave);
    }
}

/// Completes if this process has called [`enter`] and the keeper has been killed.
pub async fn keeper_ended() {
    // The descriptor is owned, so the unsafe `register` would guarantee nothing more.
    #[allow(deprecated)]
    let connection = SESSION.get().and_then(|session| AsyncFd::new(session.connection.try_clone().ok()?).ok());
    match connection {
        Some(connection) => drop(connection.readable().await),
        None => std::future::pending().await,
    }
}

/// Returns whether a data directory belongs to this user, or can be created by this user. Ask before [`enter`]: inside, some
/// of the host's directories are replaced by ones that anything can be written to, and that do not last.
#[must_use]
pub fn may_own(data_dir: &Path) -> bool {
    let is_writable = |dir: &Path| rustix::fs::access(dir, rustix::fs::Access::WRITE_OK).is_ok();
    match data_dir.metadata() {
        _ if data_dir.starts_with("/var/log") => false,
        Ok(metadata) => metadata.uid() == rustix::process::geteuid().as_raw() || is_writable(data_dir),
        Err(_) => data_dir.ancestors().find(|dir| dir.exists()).is_some_and(is_writable),
    }
}

pub(crate) fn host_files() -> Option<&'static HostFiles> {
    SESSION.get()?.host_files.as_ref()
}

pub(crate) fn has_kept_host_network() -> bool {
    SESSION.get().is_some_and(|session| session.reach != Reach::All)
}

/// Returns a connection to the new keeper.
fn start_keeper(state: &StateDir) -> Result<OwnedFd> {
    let binary = std::env::current_exe().context("find this binary")?;
    let run = |command: &mut Command, mode: &str| {
        command.args([keeper::COMMAND, mode]).env(keeper::STATE_VARIABLE, &state.0).env_remove("NOTIFY_SOCKET");
        // The keeper closes its standard error once it listens.
        let output = command.stdin(Stdio::null()).stdout(Stdio::null()).output().context("start the keeper")?;
        let message = String::from_utf8_lossy(&output.stderr);
        protocol::connect(&state.socket()).map_err(|_| anyhow!("{}", message.trim()))
    };
    let in_scope = cgroup::scope_command().and_then(|mut command| run(command.arg(&binary), keeper::IN_SCOPE).ok());
    in_scope.map_or_else(|| run(&mut Command::new(&binary), "plain"), Ok)
}
