//! Decides the next step of a move.
//!
//! The PV names the one good directory at all times, and its [`Record`] names all others that can exist. Both change
//! in one conditional write. So after any kill it is safe to remove the spare directory and to begin again:
//!
//! - The spare is recorded before it is created, under a name that is never used again.
//! - The two change roles only in [`Phase::Stopping`], in which no pod can start, and only by the process that has copied
//!   and verified the last changes in that same phase.
//!
//! Each wait has a deadline while pods are down. Before the switch the move is then undone. After it the move turns back: it
//! becomes one in the other direction, whose copy may be there already.

#[cfg(test)]
mod tests;

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::owners::Evicted;

pub(crate) const VERSION: u32 = 1;
/// Each attempt of a move may stop its pods. A clone is tried for as long as its PVC waits.
const ATTEMPTS_MAX: u32 = 5;
/// The default deadlines of a step that is stuck, and of one that is at work.
const STUCK_TIME_MAX: Duration = Duration::from_secs(120);
const BUSY_TIME_MAX: Duration = Duration::from_secs(600);

/// What a user allows a move.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Options {
    /// The pods may have writable `hostPath` volumes.
    pub leaves_host_paths: bool,
    /// The target may lack an image that no registry is known to have.
    pub leaves_images: bool,
    /// The target may refuse extended attributes, and round times to seconds.
    pub leaves_attributes: bool,
    /// The deadline of each step while pods are down, in place of the defaults.
    pub step_seconds_max: Option<u64>,
}

/// How many of a volume's pods have got how far.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub(crate) struct Health {
    pub running: usize,
    pub ready: usize,
}

/// What the PV's annotation holds.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct Record {
    pub version: u32,
    pub to: String,
    /// The PVs that share a pod with this one.
    pub with: Vec<String>,
    pub phase: Phase,
    /// The copy until the switch, and the original after it.
    pub spare: Option<Place>,
    pub attempts: u32,
    pub had_pods: bool,
    pub is_canceled: bool,
    /// What has failed, or what the move waits for.
    pub message: String,
    #[serde(skip_serializing_if = "is_default")]
    pub options: Options,
    /// The best that was seen before the pods stopped.
    #[serde(skip_serializing_if = "is_default")]
    pub health: Health,
    /// The pods were stopped, and may need help to start on the source again.
    #[serde(skip_serializing_if = "is_default")]
    pub has_stopped_pods: bool,
    /// Why the move was given up or has turned back.
    #[serde(skip_serializing_if = "is_default")]
    pub failure: Option<String>,
    /// `to` is the node that the volume came from.
    #[serde(skip_serializing_if = "is_default")]
    pub is_returning: bool,
    /// What the volume had there. It stays until the volume is back, because the target's disk may be what has failed.
    #[serde(skip_serializing_if = "is_default")]
    pub original: Option<Place>,
    /// The pods whose successors the move waits for.
    #[serde(skip_serializing_if = "is_default")]
    pub evicted: Vec<Evicted>,
    /// The volume stays where it is. Only the other copy is left to remove, which nothing waits for.
    #[serde(skip_serializing_if = "is_default")]
    pub is_done: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub(crate) struct Place {
    pub node: String,
    pub dir: String,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(crate) enum Phase {
    #[default]
    Requested,
    Copying,
    /// Waits for the other volumes of its pods, and for their PDBs.
    Copied,
    /// The PV matches no node.
    Stopping,
    Switched,
    Undoing,
    Failed,
}

/// What this process has done to the spare. A kill resets it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub(crate) enum Progress {
    #[default]
    Unknown,
    Begun,
    Copied,
    CaughtUp,
    Verified,
    Removed,
}

/// The pods that use the volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Pods {
    /// One is bound to the node that the volume leaves.
    AtSource,
    /// The same, and a PDB forbids its eviction.
    Protected,
    /// The same, and its successor could not run on the target.
    Unfit,
    /// One is expected to start.
    Starting,
    /// They run on the target as they did before, or there are none.
    Settled,
}

/// How far the other volumes of those pods are.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Peers {
    Arrived,
    Ready,
    Busy,
    Staying,
    Failed,
}

pub(crate) struct View<'a> {
    pub record: &'a Record,
    pub progress: Progress,
    pub is_clone: bool,
    pub pods: Pods,
    pub peers: Peers,
    /// The directory that the PV names is missing, as after a restore of objects from the middle of a move.
    pub is_lost: bool,
    /// The PV is being deleted, and waits only for the move.
    pub is_going: bool,
    /// What the phase waits for has missed its deadline.
    pub is_overdue: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Action {
    /// See [`Record::begin`].
    Begin,
    /// Copy what has changed, while the pods run.
    Copy(Progress),
    Evict,
    /// Copy the rest, make the copy durable, and verify it.
    Complete,
    /// See [`Record::switch`].
    Switch,
    Enter(Phase),
    Undo(&'static str),
    /// See [`Record::give_up`].
    GiveUp,
    /// See [`Record::turn_back`].
    TurnBack,
    /// Set [`Record::is_done`].
    Finish,
    RemoveSpare,
    /// Remove the record.
    Forget,
    /// Remove the record, and leave the spare on its disk.
    KeepSpare,
    Wait(&'static str),
    Nothing,
}

pub(crate) fn plan(view: &View<'_>) -> Action {
    let record = view.record;
    let is_starting = view.pods != Pods::Settled && !record.is_canceled;
    let is_late = view.is_overdue && is_starting && record.health.running > 0;
    // Even after a cancellation, the volumes of a pod must not end up on two nodes.
    let has_failed = is_late || view.peers >= Peers::Staying;
    match (record.phase, view.progress) {
        (Phase::Requested | Phase::Failed, _) if record.is_canceled => Action::Forget,
        (Phase::Requested, _) if record.attempts >= ATTEMPTS_MAX && !view.is_clone => Action::Enter(Phase::Failed),
        (Phase::Requested, _) => Action::Begin,
        (Phase::Failed, _) => Action::Nothing,

        (Phase::Undoing, Progress::Removed) => Action::Enter(Phase::Requested),
        (Phase::Switched, Progress::Removed) if record.is_returning => Action::Enter(Phase::Failed),
        (Phase::Switched, Progress::Removed) => Action::Forget,
        (Phase::Undoing | Phase::Switched, _) if view.is_lost && view.is_going => Action::KeepSpare,
        (Phase::Undoing | Phase::Switched, _) if view.is_lost => {
            Action::Wait("the volume's directory is missing, so its other copy is kept")
        }
        (Phase::Switched, _) if record.is_done => Action::RemoveSpare,
        (Phase::Switched, _) if has_failed && !record.is_returning => Action::TurnBack,
        // A scheduler with an old view has bound it there, where it cannot start.
        (Phase::Switched, _) if is_starting && view.pods == Pods::AtSource => Action::Evict,
        (Phase::Switched, _) if is_starting && !view.is_overdue => Action::Wait("waiting for a pod to start"),
        (Phase::Switched, _) if view.peers != Peers::Arrived => {
            Action::Wait("waiting for the other volumes of its pod")
        }
        (Phase::Switched, _) => Action::Finish,
        (Phase::Undoing, _) => Action::RemoveSpare,

        _ if record.is_canceled => Action::Undo("it was canceled"),
        (Phase::Copied | Phase::Stopping, _) if view.peers == Peers::Failed => Action::GiveUp,
        (Phase::Copied, Progress::Copied) | (Phase::Stopping, Progress::CaughtUp) if view.is_overdue => Action::GiveUp,
        (Phase::Copying, Progress::Begun) if view.is_clone => Action::Complete,
        (Phase::Copying, Progress::Verified) if view.is_clone => Action::Switch,
        (Phase::Copying, Progress::Begun) => Action::Copy(Progress::Copied),
        (Phase::Copying, Progress::Copied) => Action::Enter(Phase::Copied),
        (Phase::Copied, Progress::Copied) => match (view.peers, view.pods) {
            (Peers::Staying | Peers::Failed, _) => Action::Undo("another volume of its pod does not move"),
            (Peers::Busy, _) => Action::Wait("waiting for the other volumes of its pod"),
            (_, Pods::Protected) => Action::Wait("waiting for a PodDisruptionBudget to allow the eviction"),
            (_, Pods::Unfit) => Action::Wait("waiting before its pods are stopped"),
            _ => Action::Copy(Progress::CaughtUp),
        },
        (Phase::Copied, Progress::CaughtUp) => Action::Enter(Phase::Stopping),
        (Phase::Stopping, Progress::CaughtUp) if matches!(view.pods, Pods::AtSource | Pods::Protected) => Action::Evict,
        (Phase::Stopping, Progress::CaughtUp) => Action::Complete,
        (Phase::Stopping, Progress::Verified) => Action::Switch,
        _ => Action::Undo("the transfer was interrupted"),
    }
}

impl Record {
    pub fn new(to: &str, with: Vec<String>) -> Self {
        Self { version: VERSION, to: to.to_owned(), with, ..Self::default() }
    }

    /// Begins an attempt, which will copy to the new directory `dir`.
    pub fn begin(&mut self, dir: String) {
        self.spare = Some(Place { node: self.to.clone(), dir });
        self.attempts = self.attempts.saturating_add(1);
        self.enter(Phase::Copying);
    }

    /// Makes `original` the spare, and returns the copy, which the same write must put into the PV.
    pub fn switch(&mut self, original: Place) -> Option<Place> {
        self.enter(Phase::Switched);
        self.spare.replace(original)
    }

    /// Undoes the attempt, and allows no further one.
    pub fn give_up(&mut self, reason: &str) {
        self.enter(Phase::Undoing);
        self.attempts = ATTEMPTS_MAX;
        self.failure =
            Some(self.failure.as_ref().map_or(reason.to_owned(), |first| format!("{first}, and then {reason}")));
    }

    /// Reverses a move that has switched. If the original may still be current, it serves as the copy that has caught up.
    pub fn turn_back(&mut self, reason: &str, may_be_current: bool) {
        self.spare.iter().for_each(|original| self.to.clone_from(&original.node));
        self.enter(if may_be_current { Phase::Stopping } else { Phase::Undoing });
        self.attempts = 0;
        self.failure = Some(reason.to_owned());
        self.is_returning = true;
        self.is_canceled = false;
        self.original = self.spare.clone();
    }

    /// Returns the directories that [`Action::RemoveSpare`] removes. `volume` is the one that the PV names.
    pub fn removable(&self, volume: &Place) -> Vec<&Place> {
        let spare = self.spare.iter().filter(|_| self.spare != self.original);
        let original = self.original.iter().filter(|_| self.phase == Phase::Switched);
        spare.chain(original).filter(|place| place.dir != volume.dir).collect()
    }

    pub fn enter(&mut self, phase: Phase) {
        self.phase = phase;
        self.has_stopped_pods |= phase == Phase::Stopping;
        match phase {
            Phase::Requested | Phase::Failed => self.spare = None,
            _ => self.message.clear(),
        }
        if let Some(failure) = self.failure.as_ref().filter(|_| phase == Phase::Failed) {
            self.message.clone_from(failure);
        }
    }

    /// Returns how long a step may take while pods are down.
    pub fn step_time_max(&self, is_stuck: bool) -> Duration {
        let default = if is_stuck { STUCK_TIME_MAX } else { BUSY_TIME_MAX };
        let chosen = self.options.step_seconds_max.map_or(default, Duration::from_secs);
        // A short deadline is meant to bring the pods back, and must not cut their way back off.
        if self.is_returning { chosen.max(default) } else { chosen }
    }
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}
