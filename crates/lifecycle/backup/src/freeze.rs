//! Freezes pods and containers for the last pass over their volumes, and thaws them at the latest at a deadline.

mod ledger;

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::{RecvTimeoutError, sync_channel};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use coracle_host::cgroup::Cgroups;
use coracle_kubelet::Pods;
use coracle_volumes::{Freezer, Group, VolumeId};

use self::ledger::{Ledger, Paths};
pub use self::ledger::{THAW_COMMAND, thaw_main};

/// A process cannot be frozen while it waits for a disk.
const FREEZE_TIME_MAX: Duration = Duration::from_secs(30);
/// A pod that is frozen for longer leaves its Services. Until then a delay harms its clients less than a Service without
/// endpoints would.
const READY_TIME_MAX: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(5);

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
    /// The data directories that may have containers.
    engines: BTreeSet<PathBuf>,
    containers: Option<ListContainers>,
    ledger: Ledger,
}

impl Machine {
    /// Also thaws what an earlier process has left frozen.
    pub fn start(
        engines: BTreeSet<PathBuf>,
        containers: Option<ListContainers>,
        program: PathBuf,
        run_dir: &Path,
    ) -> Self {
        Self { engines, containers, ledger: Ledger::start(program, run_dir) }
    }

    pub fn containers(&self) -> Result<Vec<Container>> {
        let Some(list) = self.containers else { return Ok(Vec::new()) };
        let lists = self.engines.iter().filter(|dir| dir.exists()).map(|dir| list(dir));
        Ok(lists.collect::<Result<Vec<_>>>()?.concat())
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
        let reservation = self.machine.ledger.reserve(cgroups_of(&self.list(group)?));
        // An earlier freeze may have failed to thaw them.
        self.machine.ledger.thaw(&reservation.paths)?;

        // A user that has appeared since the reservation counts as one that started during the work.
        let mut before = self.list(group)?;
        before.retain(|user| reservation.paths.contains(&user.cgroup));
        // A container that its user has paused must stay so.
        let running: Vec<&User> = before.iter().filter(|user| user.state == State::Running).collect();
        let guard = (!running.is_empty()).then(|| Thaw::arm(self, &running)).transpose()?;

        std::thread::scope(|scope| {
            let (_working, ended) = sync_channel::<()>(0);
            let running = &running;
            scope.spawn(move || {
                // In a pause all replicas are frozen, so their Service would be left without endpoints.
                if !group.is_in_pause && ended.recv_timeout(READY_TIME_MAX) == Err(RecvTimeoutError::Timeout) {
                    running.iter().for_each(|user| self.pods.report_frozen(&user.id));
                }
            });

            // Without a running user, nothing waits for the work.
            let time_max = group.frozen_time_max.filter(|_| guard.is_some()).unwrap_or(Duration::MAX);
            let began = Instant::now();
            freeze(running, if group.is_in_pause { time_max.min(FREEZE_TIME_MAX) } else { FREEZE_TIME_MAX })?;

            let time_left = time_max.saturating_sub(began.elapsed());
            let after = hold_within(guard, time_left, || work().map_err(Into::into).and_then(|()| self.list(group)));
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
fn freeze(users: &[&User], time_max: Duration) -> Result<()> {
    let groups = Cgroups::discover()?;
    let deadline = Instant::now() + time_max;
    for user in users {
        let group = groups.group(&user.cgroup)?;
        // It may end meanwhile. On cgroup v1, repeating the write also reaches processes that were busy.
        while group.exists() && !(group.is_frozen() && group.has_stopped()) {
            ensure!(Instant::now() < deadline, "{} cannot be frozen within {time_max:?}", user.label);
            group.freeze(true).or_else(|error| if group.exists() { Err(error) } else { Ok(()) })?;
            std::thread::sleep(POLL_INTERVAL);
        }
    }
    Ok(())
}

fn cgroups_of<'a>(users: impl IntoIterator<Item = &'a User>) -> Paths {
    users.into_iter().map(|user| user.cgroup.clone()).collect()
}

/// Thaws some users when it is dropped, or when this process dies.
struct Thaw<'a> {
    node: &'a Users,
    users: &'a [&'a User],
}

impl<'a> Thaw<'a> {
    fn arm(node: &'a Users, users: &'a [&'a User]) -> Result<Self> {
        let guard = Self { node, users };
        node.machine.ledger.record(&cgroups_of(users.iter().copied()))?;
        users.iter().for_each(|user| node.pods.set_frozen(&user.id));
        Ok(guard)
    }
}

impl Drop for Thaw<'_> {
    fn drop(&mut self) {
        if let Err(error) = self.node.machine.ledger.thaw(&cgroups_of(self.users.iter().copied())) {
            tracing::error!("failed to thaw pods after a backup: {error:#}");
        }
        self.users.iter().for_each(|user| self.node.pods.set_thawed(&user.id));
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
