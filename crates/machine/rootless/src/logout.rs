//! Stops the pods and containers of a scope in order, when systemd ends the scope at a logout or a shutdown.
//!
//! systemd sends SIGTERM to every process of a scope, although a container expects its stop signal, and only in its first
//! process. A scope has no `ExecStop`, so a service that systemd stops before the scope has it instead.

use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use coracle_host::process;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::process::Signal;

use crate::cgroup::{LEAF, user_bus_command};

/// The hidden subcommand of `ExecStop`.
pub(crate) const COMMAND: &str = "rootless-stop";
/// Holds the scope's cgroup, which systemd could alter if it were an argument.
const CGROUP_VARIABLE: &str = "CORACLE_SCOPE_CGROUP";
/// Below systemd's default `TimeoutStopSec`.
const WAIT_MAX: Duration = Duration::from_secs(80);

/// Starts the service for the scope `unit`, whose cgroup is `dir`. It ends with the scope.
pub(crate) fn prepare(unit: &str, dir: &Path) -> Result<()> {
    let binary = std::env::current_exe().context("find this binary")?;
    let binary = binary.to_string_lossy().replace('\\', r"\\").replace('"', "\\\"");

    let mut command = user_bus_command("systemd-run").context("the user has no bus")?;
    command.args(["--quiet", "--collect", "--no-block", "--remain-after-exit", "--description=Coracle (orderly stop)"]);
    command.arg(format!("--unit={}-stop", unit.trim_end_matches(".scope")));
    command.args(["BindsTo", "After"].map(|dependency| format!("--property={dependency}={unit}")));
    command.arg(format!("--property=ExecStop=\"{binary}\" {COMMAND}"));
    command.arg(format!("--setenv={CGROUP_VARIABLE}={}", dir.display())).arg("true");
    command.stdin(Stdio::null()).output().context("run systemd-run").map(drop)
}

/// Ends the commands, so that nothing is restarted. Then has the shims and monitors stop their containers, and waits for them.
pub(crate) fn stop() -> Result<()> {
    let dir = PathBuf::from(std::env::var_os(CGROUP_VARIABLE).context("this command is internal")?);
    process::raise_open_files();
    terminate(&dir.join(LEAF));

    let instances = std::fs::read_dir(&dir).into_iter().flatten().flatten();
    let shims = Vec::from_iter(instances.flat_map(|instance| terminate(&instance.path().join("shims"))));
    let deadline = Instant::now() + WAIT_MAX;
    for shim in &shims {
        let timeout = Timespec::try_from(deadline.saturating_duration_since(Instant::now()))?;
        poll(&mut [PollFd::new(shim, PollFlags::IN)], Some(&timeout))?;
    }
    Ok(())
}

/// Sends SIGTERM to the processes of one cgroup, and returns their pidfds.
fn terminate(cgroup: &Path) -> Vec<std::os::fd::OwnedFd> {
    let pids = crate::read(cgroup.join("cgroup.procs"));
    let pidfds = pids.lines().filter_map(|pid| process::pidfd(pid.parse().ok()?).ok());
    pidfds.filter(|pidfd| process::pidfd_kill(pidfd, Signal::TERM.as_raw()).is_ok()).collect()
}
