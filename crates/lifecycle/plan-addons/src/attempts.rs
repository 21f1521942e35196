//! Decides when each write is sent, so that an object that cannot be written holds up no other.
//!
//! Times are durations since any fixed instant of a monotonic clock.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use coracle_backoff::Backoff;

use crate::{Action, Key, Write};

const BACKOFF: Backoff = Backoff::new(Duration::from_millis(250), Duration::from_secs(10));
/// How long a user has, after deleting an object, to create another of that name.
const REPLACEMENT_TIME: Duration = Duration::from_secs(3);
/// A write that is needed again within this time counts as a repetition.
const QUIET_TIME: Duration = Duration::from_secs(10);
/// After this many repetitions, a mutating webhook or another controller evidently undoes the write.
const REPETITIONS_MAX: u32 = 6;
/// More than a cluster has objects apart from slices, since a webhook that hangs can hold each for its timeout.
const WRITES_IN_FLIGHT_MAX: usize = 64;

/// The recent writes of each object.
#[derive(Debug, Default)]
pub struct Attempts(BTreeMap<Key, Entry>);

/// How a write has ended.
#[derive(Debug)]
pub enum Outcome {
    /// It has succeeded.
    Written,
    /// The object has changed since the plan was made.
    Outdated,
    /// It has failed with this message.
    Failed(String),
}

#[derive(Debug)]
struct Entry {
    action: Action,
    state: State,
    count: u32,
    due: Duration,
    problem: Option<String>,
}

#[derive(Debug, PartialEq, Eq)]
enum State {
    Waiting,
    InFlight,
    Done,
}

impl Attempts {
    /// Takes all writes of a plan, and returns those to send now. Each needs a call of [`Self::finish`].
    pub fn begin(&mut self, mut writes: Vec<Write>, now: Duration) -> Vec<Write> {
        let planned: BTreeSet<&Key> = writes.iter().map(|write| &write.key).collect();
        self.0.retain(|key, entry| match entry.state {
            State::InFlight => true,
            State::Waiting => planned.contains(key),
            State::Done => now < entry.due + QUIET_TIME,
        });

        // Retries must not keep a new write from its turn.
        writes.sort_by_key(|write| self.0.get(&write.key).map_or(0, |entry| entry.count));
        let mut in_flight = self.in_flight();
        writes.retain(|write| {
            let entry = self.0.entry(write.key.clone()).or_insert_with(|| Entry::new(write));
            entry.plan(write, now);

            let is_sent = entry.state == State::Waiting && entry.due <= now && in_flight < WRITES_IN_FLIGHT_MAX;
            if is_sent {
                entry.state = State::InFlight;
                in_flight += 1;
            }
            is_sent
        });
        writes
    }

    /// Records the end of a write.
    pub fn finish(&mut self, key: &Key, outcome: Outcome, now: Duration) {
        let Some(entry) = self.0.get_mut(key) else { return };
        entry.due = now + BACKOFF.delay(entry.count);
        entry.count = entry.count.saturating_add(1);
        entry.state = State::Waiting;

        let verb = match entry.action {
            Action::Create(_) => "create",
            Action::Patch(_) | Action::PatchStatus(_) => "update",
            Action::Delete => "delete",
        };
        entry.problem = match outcome {
            Outcome::Failed(message) => Some(format!("cannot {verb} {key}: {message}")),
            Outcome::Written | Outcome::Outdated => {
                entry.state = State::Done;
                (entry.count >= REPETITIONS_MAX)
                    .then(|| format!("cannot {verb} {key}: a webhook or another controller undoes each write"))
            }
        };
    }

    /// Returns when a new plan is needed, if nothing changes and no write ends before.
    #[must_use]
    pub fn next_due(&self) -> Option<Duration> {
        let waiting = self.0.values().filter(|entry| entry.state == State::Waiting);
        waiting.map(|entry| entry.due).min().filter(|_| self.in_flight() < WRITES_IN_FLIGHT_MAX)
    }

    /// Returns a sentence for each write that is still needed, and whose last attempt has not helped.
    pub fn problems(&self) -> impl Iterator<Item = &String> {
        self.0.values().filter(|entry| entry.state != State::Done).filter_map(|entry| entry.problem.as_ref())
    }

    fn in_flight(&self) -> usize {
        self.0.values().filter(|entry| entry.state == State::InFlight).count()
    }
}

impl Entry {
    fn new(write: &Write) -> Self {
        Self { action: write.action.clone(), state: State::Done, count: 0, due: Duration::ZERO, problem: None }
    }

    fn plan(&mut self, write: &Write, now: Duration) {
        if self.state != State::InFlight && self.action != write.action {
            *self = Self::new(write);
        }
        if self.state == State::Done {
            self.state = State::Waiting;
            self.due = self.due.max(if write.is_delayed { now + REPLACEMENT_TIME } else { now });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::key::SERVICE;

    const START: Duration = Duration::ZERO;

    fn write(name: &str) -> Write {
        Write {
            key: SERVICE.named("", name),
            action: Action::Delete,
            manager: "",
            resource_version: String::new(),
            is_last: false,
            is_delayed: false,
            settles: false,
        }
    }

    #[test]
    fn a_write_that_hangs_or_fails_holds_up_no_other() {
        let mut attempts = Attempts::default();
        attempts.begin(vec![write("hangs"), write("fails")], START);
        attempts.finish(&write("fails").key, Outcome::Failed("denied".to_owned()), START);

        let all = || vec![write("hangs"), write("fails"), write("new")];
        assert_eq!(attempts.begin(all(), START), [write("new")]);
        let due = attempts.next_due().expect("a retry");
        assert_eq!(attempts.begin(all(), due), [write("fails")]);
        assert_eq!(Vec::from_iter(attempts.problems()), ["cannot delete Service fails: denied"]);

        attempts.finish(&write("fails").key, Outcome::Failed("denied".to_owned()), due);
        attempts.begin(Vec::new(), due);
        assert_eq!((attempts.problems().count(), attempts.next_due()), (0, None), "it is no longer needed");
    }

    #[test]
    fn a_write_that_is_undone_slows_down_and_is_reported() {
        let mut attempts = Attempts::default();
        let mut now = START;
        for _ in 0..REPETITIONS_MAX {
            assert_eq!(attempts.problems().count(), 0);
            assert_eq!(attempts.begin(vec![write("a")], now).len(), 1);
            attempts.finish(&write("a").key, Outcome::Written, now);

            assert_eq!(attempts.begin(vec![write("a")], now), []);
            now = attempts.next_due().expect("a repetition");
        }
        assert_eq!(attempts.problems().count(), 1);
    }

    #[test]
    fn a_user_has_time_to_replace_an_object() {
        let mut attempts = Attempts::default();
        let writes = vec![Write { is_delayed: true, ..write("a") }];

        assert_eq!(attempts.begin(writes.clone(), START), []);
        assert_eq!(attempts.begin(writes.clone(), REPLACEMENT_TIME), writes);
    }
}
