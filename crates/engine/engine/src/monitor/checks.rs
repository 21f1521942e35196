//! Runs the health checks of one run, each on a thread, so that the monitor never waits for one.

use std::fs::File;
use std::io::{PipeReader, Read as _};
use std::os::fd::{AsFd as _, BorrowedFd};
use std::path::Path;
use std::thread::JoinHandle;
use std::time::Instant;

use coracle_api_meta::duration;
use coracle_host::{Context as _, info};
use coracle_tasks::spawn_thread;
use rustix::event::{PollFd, PollFlags, Timespec, poll};

use crate::health::Check;
use crate::{Container, Error, Exec, Health, HealthResult, Result, Shim, Streams};

/// Source: Docker's `maxOutputLen`.
const OUTPUT_BYTES_MAX: usize = 4096;

pub(super) struct Checks {
    check: Check,
    run_began: Instant,
    /// When the next check begins, or the running one began.
    at: Instant,
    /// Its pipe is closed when it has ended.
    running: Option<(PipeReader, JoinHandle<HealthResult>)>,
}

impl Checks {
    /// Returns `None` if the container has no health check.
    pub fn new(container: &Container) -> Option<Self> {
        let check = Check::of(container.config())?;
        let run_began = Instant::now();
        let at = run_began + check.delay(&Health::default(), run_began.elapsed());
        Some(Self { check, run_began, at, running: None })
    }

    /// Returns when to call [`Self::begin`].
    pub fn due(&self) -> Option<Instant> {
        self.running.is_none().then_some(self.at)
    }

    /// Becomes readable when [`Self::finish`] should be called.
    pub fn descriptor(&self) -> Option<BorrowedFd<'_>> {
        self.running.as_ref().map(|(ended, _)| ended.as_fd())
    }

    /// Leaves out the check that is due or has ended.
    pub fn skip(&mut self, health: &Health) {
        self.running = None;
        self.at = Instant::now() + self.check.delay(health, self.run_began.elapsed());
    }

    pub fn begin(&mut self, container: &Container) -> Result<()> {
        let (ended, ends) = std::io::pipe().context(|| "create a pipe".to_owned())?;
        let dir = container.dir.clone();
        let pid = container.status.pid;
        let check = self.check.clone();
        let thread = spawn_thread("health check", move || {
            let start = info::now_nanos();
            let _ends = ends;
            let (exit_code, output) = run(&dir, pid, check).unwrap_or_else(|error| (-1, error.to_string()));
            HealthResult { start, end: info::now_nanos(), exit_code, output }
        });
        self.running = Some((ended, thread.context(|| "start a health check".to_owned())?));
        self.at = Instant::now();
        Ok(())
    }

    pub fn finish(&mut self, health: &mut Health) {
        if let Some(Ok(result)) = self.running.take().map(|(_, thread)| thread.join()) {
            self.check.apply(health, result, self.at.saturating_duration_since(self.run_began));
        }
        self.skip(health);
    }
}

/// Returns the exit code and output. The shim kills a check that is still running when this returns.
fn run(dir: &Path, pid: i32, check: Check) -> Result<(i32, String)> {
    let mut shim = Shim::connect(dir)?;
    let (own, mut ends) = Streams::pipes([false, true, false])?;
    ends.stderr = ends.stdout.as_ref().and_then(|pipe| pipe.try_clone().ok());
    shim.exec(pid, Exec { arguments: check.arguments, ..Exec::default() }, &ends)?;
    drop(ends);

    // The time that a loaded host takes to start it is not the check's.
    let deadline = Instant::now() + check.timeout;
    let mut pipe = own.stdout.map(File::from);
    let mut output = Vec::new();
    let mut buffer = [0; OUTPUT_BYTES_MAX];
    loop {
        let code = shim.exec_code();
        let left = deadline.saturating_duration_since(Instant::now());
        if code.is_none() && left.is_zero() {
            let timeout = duration::format(check.timeout);
            let output =
                if output.is_empty() { String::new() } else { format!(": {}", String::from_utf8_lossy(&output)) };
            return Err(Error::Failed(format!("Health check exceeded timeout ({timeout}){output}")));
        }
        let sources = [shim.as_fd()].into_iter().chain(pipe.as_ref().map(File::as_fd));
        let mut polled: Vec<_> = sources.map(|source| PollFd::from_borrowed_fd(source, PollFlags::IN)).collect();
        let timeout = if code.is_some() { Some(Timespec::default()) } else { Timespec::try_from(left).ok() };
        rustix::io::retry_on_intr(|| poll(&mut polled, timeout.as_ref()))
            .context(|| "wait for the check".to_owned())?;
        let ready: Vec<bool> = polled.iter().map(|source| !source.revents().is_empty()).collect();
        if let (Some(file), Some(true)) = (&mut pipe, ready.get(1)) {
            match file.read(&mut buffer) {
                Ok(count @ 1..) => output.extend(buffer[..count].iter().take(OUTPUT_BYTES_MAX - output.len())),
                _ => pipe = None,
            }
        }
        // One read after the exit gets all the output that is kept.
        if let Some(code) = code {
            return Ok((code, String::from_utf8_lossy(&output).into_owned()));
        }
        if ready.first() == Some(&true) {
            shim.receive_notification()?;
        }
    }
}
