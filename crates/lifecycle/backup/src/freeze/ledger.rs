//! Records which cgroups of a node are frozen, so that they are thawed whatever happens.
//!
//! A cgroup is listed in a file before it is frozen. Three things thaw what the file lists: the end of a freeze; a helper
//! process, when the node's process dies and so closes a pipe; and the node's next start, if both were killed.

use std::collections::BTreeSet;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitCode, Stdio};
use std::sync::{Condvar, Mutex, PoisonError};

use anyhow::{Context as _, Result};
use coracle_host::cgroup::{Cgroup, Cgroups};
use coracle_tasks::locked;

/// The first argument with which the binary runs [`thaw_main`].
pub const THAW_COMMAND: &str = "thaw-after-backup";

/// The helper process: waits until its standard input closes, and thaws what the file `record` lists.
#[must_use]
pub fn thaw_main(record: Option<&String>) -> ExitCode {
    let _ = std::io::copy(&mut std::io::stdin(), &mut std::io::sink());
    let is_thawed = record.is_some_and(|record| thaw_recorded(Path::new(record)).is_ok());
    if is_thawed { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// The paths of cgroups.
pub(super) type Paths = BTreeSet<String>;

/// What all freezes of a node share. They can run at the same time if they have no cgroup in common.
pub(super) struct Ledger {
    /// This binary.
    program: PathBuf,
    file: PathBuf,
    recorded: Mutex<Recorded>,
    reserved: Mutex<Paths>,
    released: Condvar,
}

struct Recorded {
    paths: Paths,
    /// It runs while there are paths.
    helper: Option<Child>,
}

/// Keeps other freezes away from some cgroups.
pub(super) struct Reservation<'a> {
    ledger: &'a Ledger,
    pub paths: Paths,
}

impl Ledger {
    /// Also thaws what an earlier process has left frozen.
    pub fn start(program: PathBuf, run_dir: &Path) -> Self {
        let file = run_dir.join("frozen-pods");
        if let Err(error) = thaw_recorded(&file) {
            tracing::error!("failed to thaw the pods of an interrupted backup: {error:#}");
        }

        let recorded = Mutex::new(Recorded { paths: read(&file), helper: None });
        Self { program, file, recorded, reserved: Mutex::default(), released: Condvar::new() }
    }

    /// Waits until no other freeze has one of these cgroups.
    pub fn reserve(&self, paths: Paths) -> Reservation<'_> {
        let waited = self.released.wait_while(locked(&self.reserved), |reserved| !reserved.is_disjoint(&paths));
        waited.unwrap_or_else(PoisonError::into_inner).extend(paths.iter().cloned());
        Reservation { ledger: self, paths }
    }

    /// Must succeed before these cgroups are frozen.
    pub fn record(&self, paths: &Paths) -> Result<()> {
        let mut recorded = locked(&self.recorded);
        recorded.paths.extend(paths.iter().cloned());
        self.write(&recorded.paths)?;

        if recorded.helper.is_none() {
            let mut command = Command::new(&self.program);
            // In a process group of its own, so that Ctrl-C does not reach it.
            command.arg(THAW_COMMAND).arg(&self.file).process_group(0);
            let helper = command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null()).spawn();
            recorded.helper = Some(helper.context("start the process that thaws the pods")?);
        }
        Ok(())
    }

    /// Thaws those of the cgroups that are recorded. After a failure they stay recorded.
    pub fn thaw(&self, paths: &Paths) -> Result<()> {
        let mut recorded = locked(&self.recorded);
        let own = &recorded.paths & paths;
        if own.is_empty() {
            return Ok(());
        }

        thaw(&own)?;
        recorded.paths.retain(|path| !own.contains(path));
        if !recorded.paths.is_empty() {
            return self.write(&recorded.paths);
        }

        coracle_host::fs::remove_all(&self.file)?;
        if let Some(mut helper) = recorded.helper.take() {
            // This closes its standard input. It must be gone before the file is used again.
            let _ = helper.wait();
        }
        Ok(())
    }

    fn write(&self, paths: &Paths) -> Result<()> {
        let text = Vec::from_iter(paths.iter().map(String::as_str)).join("\n");
        Ok(coracle_host::fs::replace(&self.file, text.as_bytes(), false)?)
    }
}

impl Drop for Reservation<'_> {
    fn drop(&mut self) {
        locked(&self.ledger.reserved).retain(|path| !self.paths.contains(path));
        self.ledger.released.notify_all();
    }
}

fn read(file: &Path) -> Paths {
    std::fs::read_to_string(file).iter().flat_map(|text| text.lines()).map(str::to_owned).collect()
}

/// Thaws the cgroups that `file` lists, if it exists, and removes it.
fn thaw_recorded(file: &Path) -> Result<()> {
    if file.exists() {
        thaw(&read(file))?;
        coracle_host::fs::remove_all(file)?;
    }
    Ok(())
}

fn thaw(paths: &Paths) -> Result<()> {
    let groups = Cgroups::discover()?;
    let mut result = Ok(());
    for group in paths.iter().filter_map(|path| groups.group(path).ok()).filter(Cgroup::is_frozen) {
        result = result.and(group.freeze(false));
    }
    Ok(result?)
}
