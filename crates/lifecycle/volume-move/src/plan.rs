//! Decides the next step of a move.
//!
//! The PV names the one good directory at all times, and its [`Record`] names the only other one that can exist. Both change
//! in one conditional write. So after any kill it is safe to remove the spare directory and to begin again:
//!
//! - The spare is recorded before it is created, under a name that is never used again.
//! - The two change roles only in [`Phase::Stopping`], in which no pod can start, and only by the process that has copied
//!   and verified the last changes in that same phase.

#[cfg(test)]
mod tests;

use serde::{Deserialize, Serialize};

pub(crate) const VERSION: u32 = 1;
/// Each attempt of a move may stop its pods. A clone is tried for as long as its PVC waits.
const ATTEMPTS_MAX: u32 = 5;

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
    /// One is expected to start.
    Starting,
    /// One has started on the target, or there are none.
    Settled,
}

/// How far the other volumes of those pods are.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Peers {
    Ready,
    Busy,
    Staying,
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
    match (record.phase, view.progress) {
        (Phase::Requested | Phase::Failed, _) if record.is_canceled => Action::Forget,
        (Phase::Requested, _) if record.attempts >= ATTEMPTS_MAX && !view.is_clone => Action::Enter(Phase::Failed),
        (Phase::Requested, _) => Action::Begin,
        (Phase::Failed, _) => Action::Nothing,

        (Phase::Undoing, Progress::Removed) => Action::Enter(Phase::Requested),
        (Phase::Switched, Progress::Removed) => Action::Forget,
        (Phase::Undoing | Phase::Switched, _) if view.is_lost && view.is_going => Action::KeepSpare,
        (Phase::Undoing | Phase::Switched, _) if view.is_lost => {
            Action::Wait("the volume's directory is missing, so its other copy is kept")
        }
        // A scheduler with an old view has bound it there, where it cannot start.
        (Phase::Switched, _) if view.pods == Pods::AtSource && !record.is_canceled => Action::Evict,
        (Phase::Switched, _) if view.pods != Pods::Settled && !record.is_canceled => {
            Action::Wait("waiting for a pod to start")
        }
        (Phase::Undoing | Phase::Switched, _) => Action::RemoveSpare,

        _ if record.is_canceled => Action::Undo("it was canceled"),
        (Phase::Copying, Progress::Begun) if view.is_clone => Action::Complete,
        (Phase::Copying, Progress::Verified) if view.is_clone => Action::Switch,
        (Phase::Copying, Progress::Begun) => Action::Copy(Progress::Copied),
        (Phase::Copying, Progress::Copied) => Action::Enter(Phase::Copied),
        (Phase::Copied, Progress::Copied) => match (view.peers, view.pods) {
            (Peers::Staying, _) => Action::Undo("another volume of its pod does not move"),
            (Peers::Busy, _) => Action::Wait("waiting for the other volumes of its pod"),
            (Peers::Ready, Pods::Protected) => Action::Wait("waiting for a PodDisruptionBudget to allow the eviction"),
            (Peers::Ready, _) => Action::Copy(Progress::CaughtUp),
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

    pub fn enter(&mut self, phase: Phase) {
        self.phase = phase;
        match phase {
            Phase::Requested | Phase::Failed => self.spare = None,
            _ => self.message.clear(),
        }
    }
}
