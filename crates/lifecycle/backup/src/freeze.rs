//! Freezes pods while their volumes are copied, and thaws them whatever happens.
//!
//! The cgroups are first recorded in a file. Three things thaw what it lists: the guard's drop; a helper process, when
//! the node's process dies and so closes a pipe; and the node's next start, if both were killed.

use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitCode, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use coracle_host::cgroup::{Cgroup, Cgroups};
use coracle_kubelet::{ClaimUser, Pods};

/// The first argument with which the binary runs [`thaw_main`].
pub const THAW_COMMAND: &str = "thaw-after-backup";
/// A process cannot be frozen while it waits for a disk.
const FREEZE_TIME_MAX: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// The helper process: waits until its standard input closes, and thaws what the file `record` lists.
#[must_use]
pub fn thaw_main(record: Option<&String>) -> ExitCode {
    let _ = std::io::copy(&mut std::io::stdin(), &mut std::io::sink());
    if record.is_some_and(|record| thaw(Path::new(record)).is_ok()) { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// Thaws the cgroups that `record` lists, if it exists, and removes it.
pub(crate) fn thaw(record: &Path) -> Result<()> {
    let Ok(paths) = std::fs::read_to_string(record) else { return Ok(()) };
    let (groups, mut result) = (Cgroups::discover()?, Ok(()));
    for group in paths.lines().filter_map(|path| groups.group(path).ok()).filter(Cgroup::is_frozen) {
        result = result.and(group.freeze(false));
    }
    result?;
    Ok(coracle_host::fs::remove_all(record)?)
}

/// The pods that use some PVCs, frozen until this is dropped.
pub(crate) struct Frozen<'a> {
    pods: &'a Pods,
    claims: &'a [String],
    record: PathBuf,
    helper: Child,
    /// The pods at the beginning, with whether each had processes.
    users: Vec<(ClaimUser, bool)>,
}

impl<'a> Frozen<'a> {
    /// Returns when no process of the pods runs. `program` is this binary. Only one may exist for a `record`.
    pub fn begin(pods: &'a Pods, claims: &'a [String], program: &Path, record: &Path) -> Result<Self> {
        let (groups, users) = (Cgroups::discover()?, users(pods, claims)?);
        let running: Vec<ClaimUser> = users.iter().filter(|(_, runs)| *runs).map(|(pod, _)| pod.clone()).collect();
        let paths: Vec<&str> = running.iter().map(|pod| pod.cgroup.as_str()).collect();
        thaw(record)?;
        std::fs::write(record, paths.join("\n")).with_context(|| format!("write {}", record.display()))?;
        let mut command = Command::new(program);
        // In a process group of its own, so that Ctrl-C does not reach it.
        command.arg(THAW_COMMAND).arg(record).process_group(0);
        let helper = command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null()).spawn();
        let helper = helper.context("start the process that thaws the pods")?;
        let frozen = Self { pods, claims, record: record.to_owned(), helper, users };
        pods.suspend_probes(&running);
        let deadline = Instant::now() + FREEZE_TIME_MAX;
        for pod in &running {
            let group = groups.group(&pod.cgroup)?;
            // A pod may end meanwhile. On cgroup v1, repeating the write also reaches processes that were busy.
            while group.exists() && !(group.is_frozen() && group.has_stopped()) {
                ensure!(Instant::now() < deadline, "pod {} cannot be frozen within {FREEZE_TIME_MAX:?}", pod.name);
                group.freeze(true).or_else(|error| if group.exists() { Err(error) } else { Ok(()) })?;
                std::thread::sleep(POLL_INTERVAL);
            }
        }
        Ok(frozen)
    }

    /// Thaws the pods. Fails if one that was not frozen may have written meanwhile.
    pub fn end(self) -> Result<()> {
        for (pod, runs) in users(self.pods, self.claims)? {
            let before = self.users.iter().find(|(known, _)| known.uid == pod.uid);
            let is_quiet = before.is_some_and(|(_, was_frozen)| *was_frozen || !runs);
            ensure!(is_quiet, "pod {} started while its volume was copied: run the backup again", pod.name);
        }
        Ok(())
    }
}

impl Drop for Frozen<'_> {
    fn drop(&mut self) {
        if let Err(error) = thaw(&self.record) {
            tracing::error!("failed to thaw pods after a backup: {error:#}");
        }
        self.pods.suspend_probes(&[]);
        // This closes its standard input. It must be gone before the record is used again.
        let _ = self.helper.wait();
    }
}

fn users(pods: &Pods, claims: &[String]) -> Result<Vec<(ClaimUser, bool)>> {
    let groups = Cgroups::discover()?;
    pods.using(claims).into_iter().map(|pod| Ok((pod.clone(), groups.group(&pod.cgroup)?.exists()))).collect()
}
