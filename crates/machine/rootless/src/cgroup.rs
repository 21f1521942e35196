//! Finds a cgroup that is delegated to the user, and moves commands into it.
//!
//! Under systemd a login's own cgroup belongs to root, so the keeper runs in a scope of the user's service manager. Elsewhere
//! it takes a child of the highest cgroup that the user owns. Either way, all processes start in the child `init`, because a
//! cgroup with processes cannot pass controllers on.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context as _, Result, ensure};
use serde::{Deserialize, Serialize};

use crate::advice::CgroupHost;
use crate::state::{StateDir, runtime_dir};
use crate::{Lack, read};

pub(crate) const MOUNT_POINT: &str = "/sys/fs/cgroup";
pub(crate) const LEAF: &str = "init";

/// The root of the cgroup namespace.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Delegated {
    /// As the host sees it.
    dir: PathBuf,
    /// The scope, if systemd made it.
    unit: Option<String>,
}

impl Delegated {
    /// Moves this process to the root of a new cgroup tree, or takes the scope that it was started in.
    pub fn claim(state: &StateDir, is_in_scope: bool) -> Option<Self> {
        let own = own_dir()?;
        let highest = own.ancestors().take_while(|dir| is_ours(dir)).last().filter(|_| host() != CgroupHost::Legacy)?;
        if is_in_scope {
            return Some(Self { unit: Some(own.file_name()?.to_str()?.to_owned()), dir: own });
        }
        let hash = coracle_api_meta::fnv::hash32(&[state.0.as_os_str().as_encoded_bytes()]);
        let dir = highest.join(format!("coracle-{hash:08x}"));
        remove_tree(&dir);
        std::fs::create_dir_all(&dir).and_then(|()| move_to(&dir, "0")).ok()?;
        pass_controllers_on(highest);
        Some(Self { dir, unit: None })
    }

    /// Returns the cgroup's path in the host's hierarchy, without a leading slash.
    pub fn path(&self) -> &Path {
        self.dir.strip_prefix(MOUNT_POINT).unwrap_or(&self.dir)
    }

    /// Has systemd stop the containers in order when it ends the scope. After a failure, all their processes get SIGTERM.
    pub fn prepare_logout(&self) {
        if let Some(unit) = &self.unit {
            let _ = crate::logout::prepare(unit, &self.dir);
        }
    }

    /// Returns whether this process is the main one of a service, and can move its children from there into the cgroup. It
    /// should then stay, because systemd assigns processes and log lines to a unit by their cgroup.
    pub fn is_reachable_from_own_service(&self) -> bool {
        let is_main = std::env::var("SYSTEMD_EXEC_PID").is_ok_and(|pid| pid == std::process::id().to_string());
        let can_move = |own: PathBuf| own.ancestors().find(|dir| self.dir.starts_with(dir)).is_some_and(is_ours);
        is_main && own_dir().is_some_and(can_move)
    }

    /// Moves this process into the cgroup. Call it outside the namespaces.
    pub fn join(&self) -> Result<()> {
        let Err(error) = move_to(&self.dir.join(LEAF), "0") else { return Ok(()) };
        // A move needs the right to write to the common ancestor, which from a login's scope only systemd has.
        let (Some(unit), Some(mut command)) = (&self.unit, user_bus_command("busctl")) else {
            return Err(error).with_context(|| format!("join the cgroup {}", self.dir.display()));
        };
        command.args([
            "call",
            "org.freedesktop.systemd1",
            "/org/freedesktop/systemd1",
            "org.freedesktop.systemd1.Manager",
        ]);
        command.args([
            "AttachProcessesToUnit",
            "ssau",
            unit,
            &format!("/{LEAF}"),
            "1",
            &std::process::id().to_string(),
        ]);
        let output = command.stdin(Stdio::null()).output().context("run busctl")?;
        ensure!(output.status.success(), "join {unit}: {}", String::from_utf8_lossy(&output.stderr).trim());
        Ok(())
    }
}

/// Returns what keeps limits from being enforced. Call it outside the namespaces.
pub(crate) fn lack(cgroup: Option<&Delegated>) -> Option<Lack> {
    let delegated = cgroup.map(|cgroup| read(cgroup.dir.join("cgroup.controllers")));
    Lack::memory_controller(&read(Path::new(MOUNT_POINT).join("cgroup.controllers")))
        .or_else(|| Lack::cgroups(host(), delegated.as_deref()))
}

/// Returns the command that runs its further arguments in a delegated scope, if the user has a service manager.
pub(crate) fn scope_command() -> Option<Command> {
    let mut command = user_bus_command("systemd-run").filter(|_| host() == CgroupHost::Systemd)?;
    command.args(["--scope", "--quiet", "--collect", "--property=Delegate=yes", "--description=Coracle"]);
    command.arg(format!("--unit=coracle-{}", std::process::id())).arg("--");
    Some(command)
}

pub(crate) fn move_to(dir: &Path, pid: &str) -> std::io::Result<()> {
    std::fs::write(dir.join("cgroup.procs"), pid)
}

fn own_dir() -> Option<PathBuf> {
    Some(Path::new(MOUNT_POINT).join(read("/proc/self/cgroup").lines().find_map(|line| line.strip_prefix("0::/"))?))
}

fn is_ours(dir: &Path) -> bool {
    rustix::fs::access(dir.join("cgroup.procs"), rustix::fs::Access::WRITE_OK).is_ok()
}

fn host() -> CgroupHost {
    match (Path::new(MOUNT_POINT).join("cgroup.controllers").exists(), Path::new("/run/systemd/system").is_dir()) {
        (false, _) => CgroupHost::Legacy,
        (true, true) => CgroupHost::Systemd,
        (true, false) => CgroupHost::Plain,
    }
}

pub(crate) fn user_bus_command(program: &str) -> Option<Command> {
    let dir = runtime_dir().filter(|dir| dir.join("bus").exists())?;
    let mut command = Command::new(program);
    // After `su`, the variables may name another user's bus.
    command.env("XDG_RUNTIME_DIR", dir).env_remove("DBUS_SESSION_BUS_ADDRESS").arg("--user");
    Some(command)
}

/// Enables the controllers for the children of `dir`. Its processes, such as the user's shell, must move to a child for that.
/// A failure shows as a missing controller.
fn pass_controllers_on(dir: &Path) {
    let processes = read(dir.join("cgroup.procs"));
    let others = dir.join("others");
    if !processes.is_empty() && std::fs::create_dir_all(&others).is_ok() {
        processes.lines().for_each(|pid| drop(move_to(&others, pid)));
    }
    for controller in read(dir.join("cgroup.controllers")).split_whitespace() {
        let _ = std::fs::write(dir.join("cgroup.subtree_control"), format!("+{controller}"));
    }
}

/// Removes the empty cgroups of earlier namespaces.
fn remove_tree(dir: &Path) {
    let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
    entries
        .filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()))
        .for_each(|entry| remove_tree(&entry.path()));
    let _ = std::fs::remove_dir(dir);
}
