//! Calls to systemd: `systemctl`, the journal and readiness notification.

use std::path::Path;
use std::process::Command;
use std::sync::Once;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use coracle_supervisor::notify_service_manager;

use super::UNIT;

const JOURNAL_LINES_MAX: usize = 30;

/// Source: sd_booted(3).
fn is_booted() -> bool {
    Path::new("/run/systemd/system").is_dir()
}

/// Returns whether `init` and `join` install the service instead of running in the foreground.
pub fn should_install() -> bool {
    is_booted() && !is_supervised()
}

/// Fails unless this process can manage system services.
pub fn check_available() -> Result<()> {
    ensure!(
        is_booted(),
        "this host does not run systemd: have its service manager run `coracle up`, `init` or `join`, and stop only the main process"
    );
    ensure!(coracle_instance::is_root(), "managing the service needs root: run this with sudo");
    Ok(())
}

/// Runs `systemctl`, which waits for the job to finish.
pub fn systemctl(arguments: &[&str]) -> Result<()> {
    let output = Command::new("systemctl").args(arguments).output().context("run systemctl")?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "systemctl {}: {}", arguments.join(" "), stderr.trim());
    Ok(())
}

/// Returns the journal's current position.
pub fn journal_cursor() -> Option<String> {
    let output = journalctl(&["--lines=1", "--show-cursor"])?;
    output.lines().next_back()?.strip_prefix("-- cursor: ").map(str::to_owned)
}

/// Returns the service's last messages after `cursor`; empty if there is no journal.
pub fn journal_since(cursor: Option<&str>) -> String {
    journalctl(&["--sync"]);
    let start = cursor.map_or_else(|| format!("--lines={JOURNAL_LINES_MAX}"), |at| format!("--after-cursor={at}"));
    // Not `--unit`: journald cannot attribute the last lines of a process that has already exited.
    let unit = format!("UNIT={UNIT}");
    let text = journalctl(&[&start, "SYSLOG_IDENTIFIER=coracle", "+", &unit]).unwrap_or_default();
    let lines: Vec<&str> = text.lines().collect();
    lines[lines.len().saturating_sub(JOURNAL_LINES_MAX)..].join("\n")
}

fn journalctl(arguments: &[&str]) -> Option<String> {
    let output = Command::new("journalctl").args(["--no-pager", "--output=cat"]).args(arguments).output().ok()?;
    Some(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Returns whether a service manager waits for this process's readiness.
pub fn is_supervised() -> bool {
    coracle_supervisor::is_service()
}

/// Reports readiness to the service manager, if there is one, and from then on feeds its watchdog. Source: sd_notify(3).
pub fn notify_ready() {
    static WATCHDOG: Once = Once::new();

    notify_service_manager("READY=1");
    let Some(interval) = watchdog_interval(|name| std::env::var(name).ok(), std::process::id()) else { return };
    WATCHDOG.call_once(|| {
        if let Err(error) = coracle_tasks::spawn_thread("systemd watchdog", move || feed_watchdog(interval)) {
            tracing::warn!(%error, "failed to start notifying systemd's watchdog");
        }
    });
}

/// Returns half of `WatchdogSec`, if the unit has that and it is meant for this process. Source: sd_watchdog_enabled(3).
fn watchdog_interval(variable: impl Fn(&str) -> Option<String>, pid: u32) -> Option<Duration> {
    let timeout = variable("WATCHDOG_USEC")?.parse().ok().filter(|micros| *micros > 0)?;
    variable("WATCHDOG_PID")
        .is_none_or(|watched| watched == pid.to_string())
        .then(|| Duration::from_micros(timeout) / 2)
}

/// Lets systemd restart the process once one of its loops is stuck.
fn feed_watchdog(interval: Duration) {
    loop {
        match coracle_tasks::stuck_loops() {
            Some(stuck) => coracle_tasks::warn_limited!("not notifying systemd's watchdog: {stuck}"),
            None => notify_service_manager("WATCHDOG=1"),
        }
        std::thread::sleep(interval);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_watched_process_feeds_the_watchdog() {
        let variable = |name: &str| Some(if name == "WATCHDOG_USEC" { "30000000" } else { "7" }.to_owned());
        assert_eq!([7, 8].map(|pid| watchdog_interval(variable, pid)), [Some(Duration::from_secs(15)), None]);
        assert_eq!(watchdog_interval(|_| None, 7), None);
    }
}
