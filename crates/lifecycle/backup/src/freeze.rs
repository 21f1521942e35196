//! Freezes pods and containers for the last pass over their volumes, and thaws them whatever happens.
//!
//! The cgroups are first recorded in a file. Three things thaw what it lists: the guard's drop, at the latest at a deadline;
//! a helper process, when the node's process dies and so closes a pipe; and the node's next start, if both were killed.

use std::io;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitCode, Stdio};
use std::sync::mpsc::{RecvTimeoutError, sync_channel};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use coracle_host::cgroup::{Cgroup, Cgroups};
use coracle_kubelet::Pods;
use coracle_volumes::{Freezer, Group, VolumeId};

/// The first argument with which the binary runs [`thaw_main`].
pub const THAW_COMMAND: &str = "thaw-after-backup";
/// A process cannot be frozen while it waits for a disk.
const FREEZE_TIME_MAX: Duration = Duration::from_secs(30);
/// A pod that is frozen for longer leaves its Services. Until then a delay harms its clients less than a Service without
/// endpoints would.
const READY_TIME_MAX: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// The helper process: waits until its standard input closes, and thaws what the file `record` lists.
#[must_use]
pub fn thaw_main(record: Option<&String>) -> ExitCode {
    let _ = std::io::copy(&mut std::io::stdin(), &mut std::io::sink());
    if record.is_some_and(|record| thaw(Path::new(record)).is_ok()) { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// Thaws the cgroups that `record` lists, if it exists, and removes it.
fn thaw(record: &Path) -> Result<()> {
    let Ok(paths) = std::fs::read_to_string(record) else { return Ok(()) };
    let groups = Cgroups::discover()?;
    let mut result = Ok(());
    for group in paths.lines().filter_map(|path| groups.group(path).ok()).filter(Cgroup::is_frozen) {
        result = result.and(group.freeze(false));
    }
    result?;
    Ok(coracle_host::fs::remove_all(record)?)
}

/// Returns the containers outside of pods in a data directory. The binary supplies it, because a cluster knows no engine.
pub type ListContainers = fn(&Path) -> Result<Vec<Container>>;

/// A container outside of pods, running or not.
#[derive(Debug, Clone)]
pub struct Container {
    /// Its name.
    pub name: String,
    /// When it was last started, in nanoseconds since the epoch.
    pub started_at: i64,
    /// The path of its cgroup, which exists only while it runs.
    pub cgroup: String,
    /// The names of the volumes that it mounts.
    pub volumes: Vec<String>,
}

/// What all freezes of a node share.
pub(crate) struct Machine {
    data_dir: PathBuf,
    containers: Option<ListContainers>,
    /// This binary.
    program: PathBuf,
    /// The file that lists the frozen cgroups. Its lock admits one freeze at a time.
    record: Mutex<PathBuf>,
}

impl Machine {
    /// Also thaws what an earlier process has left frozen.
    pub fn start(data_dir: &Path, containers: Option<ListContainers>, program: PathBuf, run_dir: &Path) -> Self {
        let record = run_dir.join("frozen-pods");
        if let Err(error) = thaw(&record) {
            tracing::error!("failed to thaw the pods of an interrupted backup: {error:#}");
        }
        Self { data_dir: data_dir.to_owned(), containers, program, record: Mutex::new(record) }
    }

    pub fn containers(&self) -> Result<Vec<Container>> {
        self.containers.map_or(Ok(Vec::new()), |list| list(&self.data_dir))
    }
}

/// The pods and containers of a node.
pub(crate) struct Users {
    pub machine: Arc<Machine>,
    pub pods: Pods,
}

#[derive(Debug, Clone)]
struct User {
    label: String,
    /// A pod's UID, or what identifies one run of a container.
    id: String,
    cgroup: String,
    state: State,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    Stopped,
    Running,
    Frozen,
}

impl Freezer for Users {
    fn is_unused(&self, group: &Group) -> io::Result<bool> {
        Ok(self.list(group).map_err(io::Error::other)?.iter().all(|user| user.state == State::Stopped))
    }

    fn while_frozen(&self, group: &Group, work: &mut dyn FnMut() -> io::Result<()>) -> io::Result<Option<String>> {
        self.freeze_for(group, work).map_err(|error| io::Error::other(format!("{error:#}")))
    }
}

impl Users {
    fn freeze_for(&self, group: &Group, work: &mut dyn FnMut() -> io::Result<()>) -> Result<Option<String>> {
        let record = coracle_tasks::locked(&self.machine.record);
        thaw(&record)?;
        let before = self.list(group)?;
        // A container that its user has paused must stay so.
        let running: Vec<&User> = before.iter().filter(|user| user.state == State::Running).collect();
        let guard = (!running.is_empty()).then(|| Thaw::arm(self, &record, &running)).transpose()?;

        std::thread::scope(|scope| {
            let (_working, ended) = sync_channel::<()>(0);
            scope.spawn(move || {
                if ended.recv_timeout(READY_TIME_MAX) == Err(RecvTimeoutError::Timeout) {
                    self.pods.report_frozen();
                }
            });
            freeze(&running)?;

            // Without a running user, nothing waits for the work.
            let time_max = group.frozen_time_max.filter(|_| guard.is_some()).unwrap_or(Duration::MAX);
            let after = hold_within(guard, time_max, || work().map_err(Into::into).and_then(|()| self.list(group)));
            let after = after.with_context(|| {
                let users = Vec::from_iter(running.iter().map(|user| user.label.as_str())).join(", ");
                let advice = "stop it first, or give a backup a longer --freeze-timeout";
                format!("{users} was thawed after {time_max:?}, before the last changes were read: {advice}")
            })??;
            Ok(find_writer(&before, &after).map(|user| user.label.clone()))
        })
    }

    fn list(&self, group: &Group) -> Result<Vec<User>> {
        let cgroups = Cgroups::discover()?;
        let user = |label: String, id: String, cgroup: String, has_finished: bool| {
            let state = match cgroups.group(&cgroup)? {
                found if found.is_frozen() => State::Frozen,
                found if has_finished && found.pids().is_empty() => State::Stopped,
                found if found.exists() => State::Running,
                _ => State::Stopped,
            };
            Ok(User { label, id, cgroup, state })
        };

        let has_containers = group.volumes.iter().any(|id| matches!(id, VolumeId::Container(_)));
        let mut containers = if has_containers { self.machine.containers()? } else { Vec::new() };
        containers
            .retain(|it| it.volumes.iter().any(|name| group.volumes.contains(&VolumeId::Container(name.clone()))));
        let containers = containers.into_iter().map(|it| {
            user(format!("container {}", it.name), format!("{} {}", it.cgroup, it.started_at), it.cgroup, false)
        });

        let pods = self.pods.using(&group.claims).into_iter();
        pods.map(|pod| user(format!("pod {}", pod.name), pod.uid, pod.cgroup, pod.has_finished))
            .chain(containers)
            .collect()
    }
}

/// Drops `guard` when `work` returns, or after `time_max` even if that hangs on a disk. Returns `None` in that case.
fn hold_within<T>(guard: impl Send, time_max: Duration, work: impl FnOnce() -> T) -> Option<T> {
    let began = Instant::now();
    std::thread::scope(|scope| {
        let (_working, ended) = sync_channel::<()>(0);
        scope.spawn(move || {
            let _ = ended.recv_timeout(time_max);
            drop(guard);
        });
        Some(work()).filter(|_| began.elapsed() < time_max)
    })
}

/// Returns a user that may have run between the two lists: one that is new, has started, or was thawed to be stopped.
fn find_writer<'a>(before: &'a [User], after: &'a [User]) -> Option<&'a User> {
    let state_in = |list: &[User], user: &User| list.iter().find(|it| it.id == user.id).map(|it| it.state);
    before.iter().chain(after).find(|user| match state_in(before, user) {
        None => true,
        Some(State::Stopped) => state_in(after, user).is_some_and(|state| state != State::Stopped),
        Some(_) => state_in(after, user) != Some(State::Frozen),
    })
}

/// Returns when no process of the users runs.
fn freeze(users: &[&User]) -> Result<()> {
    let groups = Cgroups::discover()?;
    let deadline = Instant::now() + FREEZE_TIME_MAX;
    for user in users {
        let group = groups.group(&user.cgroup)?;
        // It may end meanwhile. On cgroup v1, repeating the write also reaches processes that were busy.
        while group.exists() && !(group.is_frozen() && group.has_stopped()) {
            ensure!(Instant::now() < deadline, "{} cannot be frozen within {FREEZE_TIME_MAX:?}", user.label);
            group.freeze(true).or_else(|error| if group.exists() { Err(error) } else { Ok(()) })?;
            std::thread::sleep(POLL_INTERVAL);
        }
    }
    Ok(())
}

/// Thaws some users when it is dropped, or when this process dies.
struct Thaw<'a> {
    pods: &'a Pods,
    record: &'a Path,
    helper: Child,
}

impl<'a> Thaw<'a> {
    fn arm(users: &'a Users, record: &'a Path, running: &[&User]) -> Result<Self> {
        let paths: Vec<&str> = running.iter().map(|user| user.cgroup.as_str()).collect();
        std::fs::write(record, paths.join("\n")).with_context(|| format!("write {}", record.display()))?;

        let mut command = Command::new(&users.machine.program);
        // In a process group of its own, so that Ctrl-C does not reach it.
        command.arg(THAW_COMMAND).arg(record).process_group(0);
        let helper = command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null()).spawn();
        let helper = helper.context("start the process that thaws the pods")?;

        users.pods.set_frozen(running.iter().map(|user| user.id.clone()).collect());
        Ok(Self { pods: &users.pods, record, helper })
    }
}

impl Drop for Thaw<'_> {
    fn drop(&mut self) {
        if let Err(error) = thaw(self.record) {
            tracing::error!("failed to thaw pods after a backup: {error:#}");
        }
        self.pods.set_frozen(Vec::new());
        // This closes its standard input. It must be gone before the record is used again.
        let _ = self.helper.wait();
    }
}

#[cfg(test)]
mod tests {
    use super::State::{Frozen, Running, Stopped};
    use super::*;

    #[test]
    fn work_that_hangs_holds_its_guard_only_until_the_deadline() {
        let (guard, dropped) = sync_channel::<()>(0);
        assert_eq!(hold_within(guard, Duration::from_millis(1), || dropped.recv()), None);

        let (guard, dropped) = sync_channel::<()>(0);
        let is_held = || dropped.recv_timeout(POLL_INTERVAL) == Err(RecvTimeoutError::Timeout);
        assert_eq!(hold_within(guard, Duration::MAX, is_held), Some(true));
        assert!(dropped.recv().is_err());
    }

    #[test]
    fn only_a_user_that_stayed_frozen_or_stopped_has_not_written() {
        let user = |state| User { label: String::new(), id: String::new(), cgroup: String::new(), state };
        for (before, after, may_have_written) in [
            (Some(Running), Some(Frozen), false),
            (Some(Frozen), Some(Frozen), false),
            (Some(Stopped), Some(Stopped), false),
            (Some(Stopped), None, false),
            (Some(Stopped), Some(Running), true),
            (Some(Frozen), Some(Running), true),
            (Some(Running), None, true),
            (None, Some(Stopped), true),
        ] {
            let is_found = find_writer(before.map(user).as_slice(), after.map(user).as_slice()).is_some();
            assert_eq!(is_found, may_have_written, "{before:?} {after:?}");
        }
    }
}
