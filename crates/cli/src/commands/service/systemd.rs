//! Calls to systemd: `systemctl`, the journal and readiness notification.

use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};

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
        "this host does not run systemd: have its service manager run `coracle up`, and stop only the main process"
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
    std::env::var_os("NOTIFY_SOCKET").is_some()
}

/// Reports readiness to the service manager, if there is one. Source: sd_notify(3).
pub fn notify_ready() {
    coracle_supervisor::notify_service_manager("READY=1");
}
