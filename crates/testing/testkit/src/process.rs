//! A background process on a [`crate::Machine`].

use std::path::PathBuf;
use std::process::{Child, Command, ExitStatus};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};

use crate::POLL_INTERVAL;

const LOG_TAIL_LINES: usize = 30;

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
        let deadline = Instant::now() + limit;
        loop {
            let running = self.is_running();
            let log = self.log();
            if log.contains(text) {
                return Ok(log);
            }
            ensure!(running, "the process exited without printing {text:?}:\n{}", self.log_tail());
            ensure!(Instant::now() < deadline, "no {text:?} after {limit:?}:\n{}", self.log_tail());
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    pub fn is_running(&mut self) -> bool {
        matches!(self.parent.try_wait(), Ok(None))
    }

    /// Returns the PID as the test sees it, or `None` after the process has exited.
    pub fn pid(&mut self) -> Option<u32> {
        // `nsenter` may not have forked yet.
        while self.is_running() {
            if let Some(pid) = child_of(self.parent.id()) {
                return Some(pid);
            }
            std::thread::sleep(POLL_INTERVAL);
        }
        None
    }

    /// Sends a signal, named as for `kill`: `TERM`, `KILL`, `STOP`, `CONT`.
    pub fn signal(&mut self, signal: &str) -> Result<()> {
        let pid = self.pid().with_context(|| format!("the process has exited:\n{}", self.log_tail()))?;
        let sent = Command::new("kill").args(["-s", signal, &pid.to_string()]).status()?;
        ensure!(sent.success(), "kill -s {signal} {pid} failed");
        if matches!(signal, "CONT" | "KILL") {
            // `nsenter` stops together with its child.
            Command::new("kill").args(["-s", "CONT", &self.parent.id().to_string()]).status()?;
        }
        Ok(())
    }

    /// Waits for the process to exit.
    pub fn wait(&mut self, limit: Duration) -> Result<ExitStatus> {
        let deadline = Instant::now() + limit;
        loop {
            if let Some(status) = self.parent.try_wait()? {
                return Ok(status);
            }
            ensure!(Instant::now() < deadline, "still running after {limit:?}:\n{}", self.log_tail());
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    /// Sends a signal and waits for the process to exit.
    pub fn stop(&mut self, signal: &str) -> Result<ExitStatus> {
        self.signal(signal)?;
        self.wait(Duration::from_secs(120))
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        if self.is_running() {
            let _ = self.stop("KILL");
        }
    }
}

/// Returns the oldest child of a process.
pub(crate) fn child_of(parent: u32) -> Option<u32> {
    let output = Command::new("pgrep").args(["--oldest", "--parent", &parent.to_string()]).output().ok()?;
    String::from_utf8_lossy(&output.stdout).trim().parse().ok()
}
