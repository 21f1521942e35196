//! `coracle host-shutdown`: terminates all pods while the host's network and file systems are still there.
//!
//! Shims and containers belong to no systemd unit, so systemd would signal them only in its final sweep, all processes at
//! once and after unmounting. The service unit runs this command as `ExecStopPost`, which is also run on a plain stop.

use std::os::fd::OwnedFd;
use std::process::Command;
use std::time::{Duration, Instant};

use coracle_host::cgroup::Cgroups;
use coracle_host::{Result, process};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;

use crate::shim::PROCESS_NAME;

/// How long pods may delay the shutdown. The unit's `TimeoutStopSec` must be longer.
const SHUTDOWN_WAIT_MAX: Duration = Duration::from_secs(120);

/// Does nothing unless the host is shutting down. Returns the exit code.
pub(crate) fn main() -> i32 {
    if !is_host_shutting_down() {
        return 0;
    }
    let remaining = Cgroups::discover().and_then(|cgroups| {
        let shim_cgroups =
            cgroups.top_level_names().into_iter().map(|root| format!("/{root}/shims")).collect::<Vec<_>>();
        terminate_shims(&shim_cgroups, SHUTDOWN_WAIT_MAX)
    });
    match remaining {
        Ok(0) => return 0,
        Ok(count) => coracle_tasks::complain!("{count} pods did not terminate within {SHUTDOWN_WAIT_MAX:?}"),
        Err(error) => coracle_tasks::complain!("failed to terminate pods: {error}"),
    }
    1
}

/// Asks systemd whether the host is shutting down. Without systemd, it is not.
#[must_use]
pub fn is_host_shutting_down() -> bool {
    let state = Command::new("systemctl").arg("is-system-running").output();
    state.is_ok_and(|output| output.stdout.trim_ascii() == b"stopping")
}

/// Sends SIGTERM to the shims in `shim_cgroups`, which makes them terminate their pods gracefully, and waits for them to exit.
/// Returns how many are left after `timeout`.
pub fn terminate_shims(shim_cgroups: &[String], timeout: Duration) -> Result<usize> {
    let cgroups = Cgroups::discover()?;
    process::raise_open_files();
    let mut shims = Vec::new();
    for path in shim_cgroups {
        for pid in cgroups.group(path)?.pids() {
            // Opened before the check, so that a reused PID is never signalled.
            if let Some(pidfd) = process::pidfd(pid).ok().filter(|_| is_shim(pid)) {
                process::pidfd_kill(&pidfd, libc::SIGTERM)?;
                shims.push(pidfd);
            }
        }
    }
    let deadline = Instant::now() + timeout;
    Ok(shims.iter().filter(|pidfd| !exits_before(pidfd, deadline)).count())
}

fn is_shim(pid: i32) -> bool {
    std::fs::read_to_string(format!("/proc/{pid}/comm")).is_ok_and(|name| name.trim_end() == PROCESS_NAME)
}

fn exits_before(pidfd: &OwnedFd, deadline: Instant) -> bool {
    loop {
        let Ok(timeout) = Timespec::try_from(deadline.saturating_duration_since(Instant::now())) else { return false };
        match poll(&mut [PollFd::new(pidfd, PollFlags::IN)], Some(&timeout)) {
            Err(Errno::INTR) => {}
            result => return result.is_ok_and(|ready| ready > 0),
        }
    }
}
