//! Turns the warnings that keep coming into problems, so that no loop has to publish its failures itself.
//!
//! A loop does not say that it works again. So a problem ends when the next failure is overdue.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::Duration;

use coracle_tasks::locked;
use tokio::time::Instant;

use crate::{Code, Problem};

/// Failures within this time count as one round, because one attempt may fail for many items.
const ROUND_TIME: Duration = Duration::from_secs(10);
const ROUNDS_MIN: u32 = 3;
/// A failure after a longer pause begins a new count, unless the earlier pauses were as long.
const FIRST_PAUSE_MAX: Duration = Duration::from_secs(90);
/// A problem shows for at most this long after the latest failure.
const PAUSE_MAX: Duration = Duration::from_secs(11 * 60);
const MESSAGES_MAX: usize = 64;
const KEY_CHARS_MAX: usize = 120;

static WARNINGS: Mutex<Warnings> = Mutex::new(Warnings(BTreeMap::new()));

/// Records a warning of this process that is not about one object. `fields` are its `NAME=VALUE` pairs, each after a space.
pub fn record_warning(message: &str, fields: &str) {
    locked(&WARNINGS).record(message, fields, Instant::now());
}

pub(crate) fn problems() -> Vec<Problem> {
    locked(&WARNINGS).problems(Instant::now())
}

/// By message, without the digits that differ between attempts.
struct Warnings(BTreeMap<String, Failures>);

struct Failures {
    /// The latest message, with its fields.
    text: String,
    last: Instant,
    round_began: Instant,
    rounds: u32,
    longest_pause: Duration,
}

impl Warnings {
    fn record(&mut self, message: &str, fields: &str, now: Instant) {
        let text = format!("{message}{fields}");
        self.0.retain(|_, failures| now - failures.last <= failures.next_within().max(FIRST_PAUSE_MAX));
        let key = String::from_iter(message.chars().filter(|it| !it.is_ascii_digit()).take(KEY_CHARS_MAX));
        if let Some(failures) = self.0.get_mut(&key) {
            failures.add(text, now);
        } else if self.0.len() < MESSAGES_MAX {
            self.0
                .insert(key, Failures { text, last: now, round_began: now, rounds: 1, longest_pause: Duration::ZERO });
        }
    }

    fn problems(&self, now: Instant) -> Vec<Problem> {
        let lasting = self.0.iter().filter(|(_, it)| it.rounds >= ROUNDS_MIN && now - it.last <= it.next_within());
        lasting.map(|(key, it)| Code::WorkFailing.because(format!("the log repeats: {}", it.text)).about(key)).collect()
    }
}

impl Failures {
    fn add(&mut self, text: String, now: Instant) {
        self.longest_pause = self.longest_pause.max(now - self.last);
        self.text = text;
        self.last = now;
        if now - self.round_began >= ROUND_TIME {
            self.round_began = now;
            self.rounds = self.rounds.saturating_add(1);
        }
    }

    /// A backoff doubles the pause.
    fn next_within(&self) -> Duration {
        (self.longest_pause * 2 + ROUND_TIME).min(PAUSE_MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the first and the last second at which warnings at these seconds show.
    fn shown(fields: &str, seconds: &[u64]) -> Option<(u64, u64)> {
        let start = Instant::now();
        let mut warnings = Warnings(BTreeMap::new());
        let shown = Vec::from_iter((0..2000).filter(|second| {
            let now = start + Duration::from_secs(*second);
            if seconds.contains(second) {
                warnings.record(&format!("attempt {second} failed"), fields, now);
            }
            !warnings.problems(now).is_empty()
        }));
        let (first, last) = (*shown.first()?, *shown.last()?);
        assert_eq!(shown, Vec::from_iter(first..=last), "it shows without a gap");
        Some((first, last))
    }

    #[test]
    fn a_warning_is_a_problem_while_it_keeps_coming() {
        let each_second = Vec::from_iter(0..=100);
        assert_eq!(shown(" error=full", &each_second), Some((20, 112)));
        assert_eq!(shown("", &[0, 30, 60, 90]), Some((60, 160)));
        assert_eq!(shown("", &[0, 10, 30, 70, 150, 310, 610]), Some((30, 1220)), "a backoff");

        assert_eq!(shown("", &[0, 1, 2, 3, 60, 61]), None, "two bursts");
        assert_eq!(shown("", &[0, 100, 200, 300]), None);
        assert_eq!(shown(" provider=ecr image=web", &each_second), Some((20, 112)), "no field is special");
    }

    #[test]
    fn the_messages_are_limited() {
        let mut warnings = Warnings(BTreeMap::new());
        (0..2 * MESSAGES_MAX).for_each(|length| warnings.record(&"a".repeat(length), "", Instant::now()));
        assert_eq!(warnings.0.len(), MESSAGES_MAX);
    }
}
