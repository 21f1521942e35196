//! What a cluster needs of the first process of a container: it sets up what an init system would, runs the command as its
//! child, passes signals on, and reaps the shims and helpers that are orphaned on purpose.

use std::path::Path;
use std::process::{Command, ExitCode};

use anyhow::{Context as _, Result};
use coracle_host::mount::{self, Flags, Propagation};
use coracle_host::process::{self, Namespace};
use tokio::signal::unix::{SignalKind, signal};

const COMMANDS: [&str; 4] = ["up", "init", "join", "cluster"];

/// Returns `None` unless this is the first process, and is to run a cluster.
pub fn main(arguments: &[String]) -> Option<ExitCode> {
    if std::process::id() != 1 || !COMMANDS.contains(&arguments.get(1)?.as_str()) {
        return None;
    }
    let code = prepare().context("prepare the container").and_then(|()| {
        tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(supervise(&arguments[1..]))
    });
    Some(code.inspect_err(|error| complain!("coracle: {error:#}")).unwrap_or(ExitCode::FAILURE))
}

fn prepare() -> Result<()> {
    // `unshare --pid` alone leaves a process with the host's mounts, and so with the host's `/proc`.
    let has_own_mounts = std::fs::read_link("/proc/self").is_ok_and(|pid| pid == Path::new("1"));
    let cgroups = Path::new("/sys/fs/cgroup");
    // An unprivileged container may not mount. It runs no pods, and the preflight checks say so.
    if !has_own_mounts || mount::set_propagation(cgroups, Propagation::Private, false).is_err() {
        return Ok(());
    }

    // What is in `/run` must not survive a restart of the container.
    let run = Path::new("/run");
    if run.read_dir().is_ok_and(|mut entries| entries.next().is_none()) && !mount::is_mountpoint(run)? {
        mount::tmpfs(run, 0, 0o755)?;
    }

    // With the host's cgroups, pods would escape the container's limits and meet those of other clusters.
    let is_v2 = cgroups.join("cgroup.controllers").exists();
    if is_v2 && !std::fs::read_to_string("/proc/self/cgroup")?.lines().any(|line| line == "0::/") {
        process::unshare(&[Namespace::Cgroup])?;
        // A file system cannot be mounted directly over itself.
        mount::tmpfs(cgroups, 0, 0o755)?;
        mount::mount("cgroup2", cgroups, "cgroup2", Flags::NOSUID | Flags::NODEV | Flags::NOEXEC, "")?;
    }
    Ok(())
}

async fn supervise(arguments: &[String]) -> Result<ExitCode> {
    let mut exits = signal(SignalKind::child())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let child = Command::new(std::env::current_exe()?).args(arguments).spawn()?.id().cast_signed();
    loop {
        tokio::select! {
            _ = exits.recv() => {}
            _ = interrupt.recv() => process::kill(child, SignalKind::interrupt().as_raw_value())?,
            _ = terminate.recv() => process::kill(child, SignalKind::terminate().as_raw_value())?,
        }
        if let Some(exit) = std::iter::from_fn(process::reap).find(|exit| exit.pid == child) {
            return Ok(u8::try_from(exit.code).map_or(ExitCode::FAILURE, ExitCode::from));
        }
    }
}
