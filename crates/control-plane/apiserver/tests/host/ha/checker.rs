//! Checks a recorded history of reads, writes and watches.
//!
//! Each key is a counter that writers increment by compare-and-swap, so every version is read before it is replaced, and
//! the history reveals all versions with their revisions. Revisions must then be a linearization: an order of the
//! operations that agrees with their results and with real time. That takes no search.

use std::collections::{BTreeMap, HashMap};
use std::time::Instant;

/// One version of a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Version {
    pub revision: u64,
    pub key: usize,
    pub count: u64,
    /// The unique ID of the write. 0 for the initial version.
    pub write: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    Committed(u64),
    Conflict,
    /// The server said that nothing was written.
    Rejected,
    Unknown,
}

#[derive(Debug, Clone)]
pub enum Action {
    Get(Version),
    List { revision: u64, versions: Vec<Version> },
    Write { id: u64, key: usize, count: u64, outcome: Outcome },
}

#[derive(Debug, Clone)]
pub struct Operation {
    pub start: Instant,
    pub end: Instant,
    pub action: Action,
}

/// The events that one watcher received after a list, across reconnects.
#[derive(Debug, Clone, Default)]
pub struct WatchLog {
    pub after: u64,
    pub events: Vec<Version>,
}

#[derive(Debug, Default)]
pub struct History {
    pub operations: Vec<Operation>,
    pub watches: Vec<WatchLog>,
    /// For each list of Services, their cluster IPs and node ports.
    pub allocations: Vec<Vec<String>>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Anomaly {
    NotLinearizable,
    LostWrite,
    LostEvent,
    RepeatedOrReorderedEvent,
    DuplicateAllocation,
}

/// The first example of each anomaly.
pub type Findings = BTreeMap<Anomaly, String>;

impl Operation {
    fn versions(&self) -> Vec<Version> {
        match self.action {
            Action::Get(version) => vec![version],
            Action::List { ref versions, .. } => versions.clone(),
            Action::Write { id, key, count, outcome: Outcome::Committed(revision) } => {
                vec![Version { revision, key, count, write: id }]
            }
            Action::Write { .. } => Vec::new(),
        }
    }

    /// Returns a revision that the store had reached when the operation ended.
    fn revision(&self) -> u64 {
        match self.action {
            Action::Get(Version { revision, .. })
            | Action::List { revision, .. }
            | Action::Write { outcome: Outcome::Committed(revision), .. } => revision,
            Action::Write { .. } => 0,
        }
    }
}

pub fn check(history: &History) -> Findings {
    let observed = history.operations.iter().flat_map(Operation::versions);
    let mut versions: Vec<Version> =
        observed.chain(history.watches.iter().flat_map(|log| log.events.clone())).collect();
    versions.sort_unstable();
    versions.dedup();
    let mut checker = Checker { versions, by_key: HashMap::new(), writes: HashMap::new(), findings: Findings::new() };
    for operation in &history.operations {
        if let Action::Write { id, outcome, .. } = operation.action {
            checker.writes.insert(id, (operation.start, outcome));
        }
    }
    checker.check_versions();
    checker.check_operations(&history.operations);
    history.watches.iter().for_each(|log| checker.check_watch(log));
    for values in &history.allocations {
        if (1..values.len()).any(|at| values[..at].contains(&values[at])) {
            checker.report(Anomaly::DuplicateAllocation, format!("{values:?}"));
        }
    }
    checker.findings
}

struct Checker {
    /// In revision order.
    versions: Vec<Version>,
    by_key: HashMap<usize, Vec<Version>>,
    /// The start and outcome of each write.
    writes: HashMap<u64, (Instant, Outcome)>,
    findings: Findings,
}

impl Checker {
    fn report(&mut self, anomaly: Anomaly, example: String) {
        self.findings.entry(anomaly).or_insert(example);
    }

    /// Each version must follow from the one before, by a write that did not report failure.
    fn check_versions(&mut self) {
        for version in self.versions.clone() {
            let earlier = self.by_key.entry(version.key).or_default();
            let previous = earlier.last().copied();
            earlier.push(version);
            if version.count != previous.map_or(0, |previous| previous.count + 1) {
                self.report(Anomaly::LostWrite, format!("{version:?} follows {previous:?}"));
            }
            let outcome = self.writes.get(&version.write).map(|(_, outcome)| *outcome);
            if version.write != 0 && !matches!(outcome, Some(Outcome::Committed(_) | Outcome::Unknown)) {
                self.report(Anomaly::NotLinearizable, format!("{version:?} exists, but its write was {outcome:?}"));
            }
        }
    }

    fn version_at(&self, key: usize, revision: u64) -> Option<Version> {
        let versions = self.by_key.get(&key)?;
        versions[..versions.partition_point(|version| version.revision <= revision)].last().copied()
    }

    fn was_sent_by(&self, version: &Version, time: Instant) -> bool {
        self.writes.get(&version.write).is_none_or(|(start, _)| *start <= time)
    }

    fn check_operations(&mut self, operations: &[Operation]) {
        let mut reached: Vec<(Instant, u64)> = operations.iter().map(|done| (done.end, done.revision())).collect();
        reached.sort_unstable();
        for at in 1..reached.len() {
            reached[at].1 = reached[at].1.max(reached[at - 1].1);
        }
        for operation in operations {
            let earlier = &reached[..reached.partition_point(|(end, _)| *end < operation.start)];
            let floor = earlier.last().map_or(0, |(_, revision)| *revision);
            if !self.is_linearizable(operation, floor) {
                let example = format!("{:?}, which began after revision {floor} was observed", operation.action);
                self.report(Anomaly::NotLinearizable, example);
            }
        }
    }

    /// `floor` is the highest revision of the operations that ended before this one began.
    fn is_linearizable(&self, operation: &Operation, floor: u64) -> bool {
        let is_ordered = match &operation.action {
            Action::Get(version) => self.version_at(version.key, floor) <= Some(*version),
            Action::List { revision, versions } => {
                let is_current = |version: &Version| self.version_at(version.key, *revision) == Some(*version);
                *revision >= floor && versions.len() == self.by_key.len() && versions.iter().all(is_current)
            }
            Action::Write { outcome: Outcome::Committed(revision), .. } => *revision > floor,
            Action::Write { key, count, outcome: Outcome::Conflict, .. } => {
                let winner = self.by_key.get(key).and_then(|versions| versions.get(*count as usize));
                winner.is_some_and(|winner| self.was_sent_by(winner, operation.end))
            }
            Action::Write { .. } => true,
        };
        is_ordered && operation.versions().iter().all(|version| self.was_sent_by(version, operation.end))
    }

    fn check_watch(&mut self, log: &WatchLog) {
        let mut position = log.after;
        for event in &log.events {
            let next =
                self.versions.get(self.versions.partition_point(|version| version.revision <= position)).copied();
            if event.revision <= position {
                self.report(Anomaly::RepeatedOrReorderedEvent, format!("{event:?} after revision {position}"));
            } else if next != Some(*event) {
                self.report(Anomaly::LostEvent, format!("{next:?} is missing before {event:?}"));
            }
            position = position.max(event.revision);
        }
    }
}
