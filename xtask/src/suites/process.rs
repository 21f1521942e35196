//! Child processes that end with their owner, and waits that a signal can interrupt.

use std::fs::File;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use rustix::process::{Pid, Signal, kill_process_group};
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The time between SIGTERM and SIGKILL. Ginkgo alone waits 30 s for an interrupted test before it cleans up.
const GRACE_PERIOD: Duration = Duration::from_secs(60);

/// Whether a signal has asked this process to end.
pub struct Interrupt(Arc<AtomicBool>);

/// A child in a process group of its own, which Ctrl-C does not reach. Dropping it stops the group.
pub struct Process(Child);

impl Interrupt {
    /// Keeps SIGHUP, SIGINT and SIGTERM from ending this process, so that it can clean up.
    pub fn catch() -> Result<Self> {
        let flag = Arc::default();
        for signal in [SIGHUP, SIGINT, SIGTERM] {
            signal_hook::flag::register(signal, Arc::clone(&flag))?;
        }
        Ok(Self(flag))
    }

    /// Calls `check` until it returns a value. Fails after a signal.
    pub fn poll<T>(&self, mut check: impl FnMut() -> Result<Option<T>>) -> Result<T> {
        loop {
            ensure!(!self.0.load(Ordering::SeqCst), "interrupted by a signal");
            if let Some(value) = check()? {
                return Ok(value);
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }
}

impl Process {
    /// Starts a command whose output goes to the file `log`.
    pub fn start(command: &mut Command, log: &Path) -> Result<Self> {
        let log = File::create(log).with_context(|| format!("create {}", log.display()))?;
        command.process_group(0).stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
        Ok(Self(command.spawn().with_context(|| format!("run {}", command.get_program().display()))?))
    }

    /// Returns the exit status, if the child has ended.
    pub fn status(&mut self) -> Result<Option<ExitStatus>> {
        Ok(self.0.try_wait()?)
    }

    fn is_running(&mut self) -> bool {
        matches!(self.status(), Ok(None))
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        for signal in [Signal::TERM, Signal::KILL] {
            // Once the child has been reaped, its ID may belong to another process.
            if !self.is_running() || kill_process_group(Pid::from_child(&self.0), signal).is_err() {
                return;
            }

            let start = Instant::now();
            while self.is_running() && start.elapsed() < GRACE_PERIOD {
                std::thread::sleep(POLL_INTERVAL);
            }
        }
    }
}
