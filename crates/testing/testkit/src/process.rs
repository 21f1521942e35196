//! A background process on a [`crate::Machine`].

use std::path::PathBuf;
use std::process::{Child, Command, ExitStatus};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use nix::unistd::Pid;

use crate::try_wait_for;

const LOG_TAIL_LINES: usize = 30;
const TIMEOUT: Duration = Duration::from_secs(120);

/// A process and its log. Dropping it kills the process, but not its children.
pub struct Process {
    /// `nsenter`, which forks the process into the PID namespace and exits with its status.
    parent: Child,
    log: PathBuf,
}

impl Process {
    pub(crate) fn spawn(command: &mut Command, log: PathBuf) -> Result<Self> {
        let file = std::fs::File::create(&log).with_context(|| format!("create {}", log.display()))?;
        let parent = command.stdout(file.try_clone()?).stderr(file).spawn().context("run nsenter")?;
        Ok(Self { parent, log })
    }

    /// Returns standard output and standard error so far.
    #[must_use]
    pub fn log(&self) -> String {
        String::from_utf8_lossy(&std::fs::read(&self.log).unwrap_or_default()).into_owned()
    }

    /// Returns the last lines of the log, for failure messages.
    #[must_use]
    pub fn log_tail(&self) -> String {
        let log = self.log();
        let lines: Vec<&str> = log.lines().collect();
        lines[lines.len().saturating_sub(LOG_TAIL_LINES)..].join("\n")
    }

    /// Waits until the log contains `text`, and returns the log. Fails early if the process exits.
    pub fn wait_for_log(&mut self, text: &str, limit: Duration) -> Result<String> {
        let ended = try_wait_for(&format!("{text:?}"), limit, || !self.is_running() || self.log().contains(text));
        ended.with_context(|| self.log_tail())?;
        let log = self.log();
        ensure!(log.contains(text), "the process exited without printing {text:?}:\n{}", self.log_tail());
        Ok(log)
    }

    /// Returns whether the process has not exited, without waiting.
    pub fn is_running(&mut self) -> bool {
        matches!(self.parent.try_wait(), Ok(None))
    }

    /// Returns the PID as the test sees it, or `None` after the process has exited.
    pub fn pid(&mut self) -> Option<u32> {
        // `nsenter` may not have forked yet.
        let probe = || if self.is_running() { child_of(self.parent.id()).map(Some) } else { Some(None) };
        try_wait_for("nsenter to fork", TIMEOUT, probe).ok()?
    }

    /// Sends a signal, named as for `kill`: `TERM`, `KILL`, `STOP`, `CONT`.
    pub fn signal(&mut self, signal: &str) -> Result<()> {
        let pid = self.pid().with_context(|| format!("the process has exited:\n{}", self.log_tail()))?;
        send_signal(pid, signal)?;
        if matches!(signal, "CONT" | "KILL") {
            // `nsenter` stops together with its child.
            send_signal(self.parent.id(), "CONT")?;
        }
        Ok(())
    }

    /// Waits for the process to exit.
    pub fn wait(&mut self, limit: Duration) -> Result<ExitStatus> {
        let status = try_wait_for("the process to exit", limit, || self.parent.try_wait().transpose());
        Ok(status.with_context(|| self.log_tail())??)
    }

    /// Sends a signal and waits for the process to exit.
    pub fn stop(&mut self, signal: &str) -> Result<ExitStatus> {
        self.signal(signal)?;
        self.wait(TIMEOUT)
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        if self.is_running() {
            let _ = self.stop("KILL");
        }
    }
}

/// Sends a signal, named as for `kill`, to a process.
pub fn send_signal(pid: u32, signal: &str) -> Result<()> {
    let number: nix::sys::signal::Signal = format!("SIG{signal}").parse()?;
    nix::sys::signal::kill(Pid::from_raw(pid.try_into()?), number).with_context(|| format!("send {signal} to {pid}"))
}

/// Returns the oldest child of a process.
pub(crate) fn child_of(parent: u32) -> Option<u32> {
    let output = Command::new("pgrep").args(["--oldest", "--parent", &parent.to_string()]).output().ok()?;
    String::from_utf8_lossy(&output.stdout).trim().parse().ok()
}
