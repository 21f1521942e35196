//! The problems that the parts of this process have published.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use coracle_tasks::locked;
use tokio::time::Instant;

use crate::{Code, Part, Problem};

/// By source. A source without problems has no entry.
static PUBLISHED: Mutex<BTreeMap<u64, Vec<Entry>>> = Mutex::new(BTreeMap::new());
static NEXT_SOURCE: AtomicU64 = AtomicU64::new(0);

/// Publishes the problems of one loop, pod or file, until it is dropped.
#[derive(Debug)]
pub struct Source {
    id: u64,
    lifetime: Option<Duration>,
}

struct Entry {
    problem: Problem,
    /// Since when the source has had a problem with this code. The cause may differ with each attempt.
    since: Instant,
    expires: Option<Instant>,
}

impl Default for Source {
    fn default() -> Self {
        Self { id: NEXT_SOURCE.fetch_add(1, Ordering::Relaxed), lifetime: None }
    }
}

impl Source {
    /// For attempts that may stop without a success: a problem ends unless it is set again within `lifetime`.
    #[must_use]
    pub fn expiring(lifetime: Duration) -> Self {
        Self { lifetime: Some(lifetime), ..Self::default() }
    }

    /// Replaces the problems of this source.
    pub fn set(&self, problems: impl IntoIterator<Item = Problem>) {
        self.replace(problems.into_iter().collect());
    }

    /// Withdraws the problems of this source.
    pub fn clear(&self) {
        locked(&PUBLISHED).remove(&self.id);
    }

    fn replace(&self, problems: Vec<Problem>) {
        let now = Instant::now();
        let mut published = locked(&PUBLISHED);
        let earlier = published.remove(&self.id).unwrap_or_default();
        let entry = |problem: Problem| {
            let same = earlier.iter().find(|entry| entry.problem.code == problem.code && entry.holds_at(now));
            let expires = self.lifetime.map(|lifetime| now + lifetime);
            Entry { since: same.map_or(now, |entry| entry.since), expires, problem }
        };

        if !problems.is_empty() {
            published.insert(self.id, problems.into_iter().map(entry).collect());
        }
    }
}

impl Drop for Source {
    fn drop(&mut self) {
        self.clear();
    }
}

impl Entry {
    fn holds_at(&self, now: Instant) -> bool {
        self.expires.is_none_or(|expires| now < expires)
    }
}

/// Returns the present problems of one half of this process.
#[must_use]
pub fn current(part: Part) -> Vec<Problem> {
    list(part, Code::delay)
}

/// Like [`current`], with the problems that have only just begun. For a reader that waits for them to end.
#[must_use]
pub fn undelayed(part: Part) -> Vec<Problem> {
    list(part, |_| Duration::ZERO)
}

fn list(part: Part, delay: fn(Code) -> Duration) -> Vec<Problem> {
    // A loop that is stuck cannot publish that.
    let mut problems = Vec::from_iter(coracle_tasks::stuck_loops().map(|stuck| Code::LoopStuck.because(stuck)));
    problems.extend(crate::repeated::problems().into_iter().take(Code::WorkFailing.listed_max()));

    let now = Instant::now();
    let published = locked(&PUBLISHED);
    for code in Code::of(part) {
        let shows = |entry: &&Entry| entry.problem.is(code) && entry.holds_at(now) && now >= entry.since + delay(code);
        let mut entries = Vec::from_iter(published.values().flatten().filter(shows));
        entries.sort_by_key(|entry| entry.problem.severity);
        problems.extend(entries.iter().take(code.listed_max()).map(|entry| entry.problem.clone()));
    }
    problems
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_problem_shows_from_its_delay_until_it_is_cleared_or_expires() {
        let code = Code::SandboxesFailing;
        let causes = |part| String::from_iter(current(part).into_iter().map(|problem| problem.cause));
        let source = Source::expiring(code.delay() * 2);
        source.set([code.because("first")]);
        assert_eq!(causes(Part::Node), "");
        assert_eq!(undelayed(Part::Node), [code.because("first")]);

        advance(code.delay()).await;
        source.set([code.because("second")]);
        assert_eq!([causes(Part::Node), causes(Part::ControlPlane)], ["second", ""]);

        advance(code.delay() * 2).await;
        assert_eq!(causes(Part::Node), "");
        source.set([code.because("third"), Code::DiskFailing.because("full")]);
        assert_eq!(causes(Part::Node), "full", "the delay begins again");

        drop(source);
        assert!(locked(&PUBLISHED).is_empty());
    }
}
