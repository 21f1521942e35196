//! The process that runs a binary on trial, and then becomes either that binary or the old one again.
//!
//! It keeps the node's PID throughout, so it needs no help from a service manager, and none from the new binary.

use std::fs::File;
use std::io::Write as _;
use std::os::unix::fs::MetadataExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Command, ExitCode, Stdio};
use std::sync::OnceLock;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail};
use coracle_files::{Durability, Replace};
use coracle_host::fs::remove_all;
use coracle_host::process;
use rustix::process::Signal;
use tokio::io::AsyncReadExt as _;
use tokio::process::{Child, ChildStderr};
use tokio::signal::unix::{self, SignalKind, signal};
use tokio::sync::watch;
use tokio::time::timeout;

use crate::binary::{self, RUNNING};
use crate::protocol::Attempt;
use crate::record::Dir;

/// The hidden subcommands of the guard and of its child. Both take the directory, and then the node's arguments.
const GUARD_COMMAND: &str = "upgrade-guard";
const CHILD_COMMAND: &str = "upgrade-trial";
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const STOP_TIME_MAX: Duration = Duration::from_secs(30);
/// After this time, a node that has not stopped for its trial ends as in a crash.
const NODE_STOP_TIME_MAX: Duration = Duration::from_secs(90);
const LOCK_TIME_MAX: Duration = Duration::from_secs(120);
/// A process that the child has left may keep its log open.
const LOG_TIME_MAX: Duration = Duration::from_secs(2);
const LOG_TAIL_BYTES: usize = 2048;

/// Returns the arguments that start this node again.
pub type Arguments = Box<dyn Fn() -> Vec<String> + Send + Sync>;

static ARGUMENTS: OnceLock<Arguments> = OnceLock::new();
static REQUESTED: OnceLock<Dir> = OnceLock::new();

/// Call it once, before the node starts.
pub fn set_arguments(arguments: Arguments) {
    ARGUMENTS.get_or_init(|| arguments);
}

/// Becomes the guard if the node has stopped for a trial, and returns otherwise.
pub fn enter_if_requested() -> Result<()> {
    let Some(dir) = REQUESTED.get() else { return Ok(()) };
    Err(this_binary()?.arg(GUARD_COMMAND).arg(&dir.0).args(arguments()?).exec()).context("start the upgrade's guard")
}

/// Returns the ID of this process's parent, if that is a guard.
#[must_use]
pub fn parent_if_guard() -> Option<u32> {
    let parent = std::os::unix::process::parent_id();
    let line = std::fs::read(format!("/proc/{parent}/cmdline")).ok()?;
    (line.split(|byte| *byte == 0).nth(1)? == GUARD_COMMAND.as_bytes()).then_some(parent)
}

/// Returns `None` unless the command line is that of a guard or of its child.
#[must_use]
pub fn main(arguments: &[String]) -> Option<ExitCode> {
    let [_, command, dir, arguments @ ..] = arguments else { return None };
    let result = match command.as_str() {
        GUARD_COMMAND => guard(&Dir(dir.into()), arguments),
        CHILD_COMMAND => become_candidate(&Dir(dir.into()), arguments),
        _ => return None,
    };
    Some(result.inspect_err(log).map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS))
}

pub(crate) fn arguments() -> Result<Vec<String>> {
    Ok(ARGUMENTS.get().context("this process cannot start itself again")?())
}

/// Stops the node in the usual way, after which it calls [`enter_if_requested`].
pub(crate) fn request(dir: &Dir) -> Result<()> {
    coracle_tasks::spawn_request_thread("upgrade deadline", || {
        std::thread::sleep(NODE_STOP_TIME_MAX);
        log(&anyhow!("the node has not stopped within {} s: beginning the trial", NODE_STOP_TIME_MAX.as_secs()));
        enter_if_requested().unwrap_or_else(|error| log(&error));
    })?;
    REQUESTED.get_or_init(|| dir.clone());
    Ok(rustix::process::kill_process(rustix::process::getpid(), Signal::TERM)?)
}

/// Returns `Ok` only if the node was told to stop.
fn guard(dir: &Dir, arguments: &[String]) -> Result<()> {
    let installed = binary::installed_path()?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let mut signals = runtime.block_on(async { StopSignals::new() })?;
    let result = runtime.block_on(trial(dir, &installed, arguments, &mut signals));
    runtime.block_on(wait_for_locks(dir, &mut signals));

    // The helper processes of the old node were children of this PID, and have been replaced.
    while process::reap().is_some() {}
    remove_all(&dir.candidate()).unwrap_or_else(|error| log(&error.into()));

    let error = match result {
        Ok(()) if signals.is_received => return Ok(()),
        Ok(()) => anyhow!("{} does not run: {}", installed.display(), Command::new(&installed).args(arguments).exec()),
        Err(error) => error,
    };
    dir.update(|record| record.failure = Some(format!("{error:#}"))).unwrap_or_else(|error| log(&error));
    log(&error.context("going back to the former binary"));
    if signals.is_received {
        Ok(())
    } else {
        Err(this_binary()?.args(arguments).exec()).context("start the node again")
    }
}

struct StopSignals {
    terminate: unix::Signal,
    interrupt: unix::Signal,
    is_received: bool,
}

impl StopSignals {
    fn new() -> Result<Self> {
        let terminate = signal(SignalKind::terminate())?;
        Ok(Self { terminate, interrupt: signal(SignalKind::interrupt())?, is_received: false })
    }

    /// Returns at once if one was received earlier.
    async fn received(&mut self) {
        if !self.is_received {
            tokio::select! { _ = self.terminate.recv() => {}, _ = self.interrupt.recv() => {} }
            self.is_received = true;
        }
    }
}

/// A lock can outlive its node: in a process that the node has forked and that has not reached its `exec`, or while a
/// killed node waits for a disk. A start would fail on it, and nothing would repeat that start.
async fn wait_for_locks(dir: &Dir, signals: &mut StopSignals) {
    let released = async {
        // This lets the runtime see a signal that came while it was blocked.
        tokio::time::sleep(Duration::from_millis(1)).await;
        if dir.is_node_locked() {
            log(&anyhow!("waiting for the lock of the data directory"));
        }
        while dir.is_node_locked() {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    tokio::select! {
        biased;
        () = signals.received() => {}
        _ = timeout(LOCK_TIME_MAX, released) => {}
    }
}

/// Succeeds if the candidate is installed. Its process has ended in any case.
async fn trial(dir: &Dir, installed: &Path, arguments: &[String], signals: &mut StopSignals) -> Result<()> {
    wait_for_locks(dir, signals).await;
    let attempt = dir.load()?.attempt.context("no trial is recorded")?;

    let mut command = tokio::process::Command::new(RUNNING);
    command.arg(CHILD_COMMAND).arg(&dir.0).args(arguments).stderr(Stdio::piped()).kill_on_drop(true);
    let mut child = command.spawn().context("start the new binary")?;
    let (sender, tail) = watch::channel(Vec::new());
    let stderr = child.stderr.take().context("no standard error")?;
    let relay = coracle_tasks::Task::finite("trial log", relay_log(stderr, sender)).spawn();

    let verdict = tokio::select! {
        biased;
        () = signals.received() => Err(anyhow!("Coracle was stopped during the trial")),
        status = child.wait() => {
            let _ = timeout(LOG_TIME_MAX, relay).await;
            let tail = String::from_utf8_lossy(&tail.borrow()).into_owned();
            let line = tail.trim_end().lines().next_back().unwrap_or("it printed no error");
            bail!("the new binary ended ({}): {line}", status?)
        }
        confirmed = timeout(Duration::from_secs(attempt.seconds_max), confirmation(dir)) => {
            confirmed.ok().with_context(|| format!("the new binary was not confirmed within {} s", attempt.seconds_max))
        }
    };

    // The child serves while the files are copied.
    let result = verdict
        .and_then(|()| install(dir, installed, &attempt).with_context(|| format!("install {}", installed.display())));
    stop(&mut child).await;
    result
}

async fn confirmation(dir: &Dir) {
    while !dir.load().is_ok_and(|record| record.is_confirmed) {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

async fn stop(child: &mut Child) {
    if let Some(pid) = child.id() {
        let _ = process::kill(pid.cast_signed(), Signal::TERM.as_raw());
    }
    if timeout(STOP_TIME_MAX, child.wait()).await.is_err() {
        let _ = timeout(STOP_TIME_MAX, child.kill()).await;
    }
}

/// Replaces the installed file, once the way back is on disk.
fn install(dir: &Dir, installed: &Path, attempt: &Attempt) -> Result<()> {
    let old = Path::new(RUNNING).metadata()?;
    let replace = Replace::new(installed, Durability::Synced).via(installed.with_file_name(".coracle-upgrade.new"));
    // A copy gets the SELinux label of its directory, which a link would not.
    replace.mode(0o700).write_with(|mut file| {
        std::io::copy(&mut File::open(dir.candidate())?, &mut file)?;
        std::os::unix::fs::fchown(file, Some(old.uid()), Some(old.gid()))?;
        file.set_permissions(old.permissions())?;
        if attempt.is_rollback { Ok(()) } else { keep_previous(dir, attempt) }
    })?;

    // The binary is installed, whatever fails from here on.
    let noted = dir.update(|record| {
        record.remember(installed, &attempt.binary);
        record.previous.take_if(|_| attempt.is_rollback);
    });
    noted.unwrap_or_else(|error| log(&error));
    if attempt.is_rollback {
        remove_all(&dir.previous()).unwrap_or_else(|error| log(&error.into()));
    }
    Ok(())
}

fn keep_previous(dir: &Dir, attempt: &Attempt) -> Result<()> {
    let previous = dir.load()?.running()?;
    let copy = |mut file: &File| std::io::copy(&mut File::open(RUNNING)?, &mut file).map(drop);
    Replace::new(&dir.previous(), Durability::Whole).mode(0o755).write_with(copy)?;

    dir.update(|record| {
        record.generation = attempt.generation;
        record.installed.clone_from(&attempt.binary.sha256);
        record.previous = Some(previous);
    })
}

fn become_candidate(dir: &Dir, arguments: &[String]) -> Result<()> {
    // Otherwise it would keep the data directory's lock from the restart of a guard that was killed.
    rustix::process::set_parent_process_death_signal(Some(Signal::KILL))?;
    Err(Command::new(dir.candidate()).args(arguments).exec()).context("run the new binary")
}

/// Prefers the installed path, which gives the process its name.
fn this_binary() -> Result<Command> {
    let installed = binary::installed_path()?;
    let mut command =
        Command::new(if binary::is_running(&installed) { installed.as_path() } else { Path::new(RUNNING) });
    command.arg0(&installed);
    Ok(command)
}

async fn relay_log(mut stderr: ChildStderr, tail: watch::Sender<Vec<u8>>) {
    let mut buffer = [0; LOG_TAIL_BYTES];
    while let Ok(length @ 1..) = stderr.read(&mut buffer).await {
        let _ = std::io::stderr().write_all(&buffer[..length]);
        tail.send_modify(|tail| {
            tail.extend_from_slice(&buffer[..length]);
            tail.drain(..tail.len().saturating_sub(LOG_TAIL_BYTES));
        });
    }
}

/// A log on a full disk must not keep the node from starting again.
fn log(error: &anyhow::Error) {
    let _ = writeln!(std::io::stderr(), "coracle: {error:#}");
}
