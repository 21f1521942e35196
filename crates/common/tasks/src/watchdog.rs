//! Finds loops that are alive but make no progress. Health endpoints ask; nothing wakes up for it.

use std::borrow::Cow;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use tokio::time::Instant;

use crate::{inject, locked};

static WATCHED: Mutex<Vec<Weak<State>>> = Mutex::new(Vec::new());

/// Watches one loop until it is dropped. A loop that waits for events holds [`Self::busy`] while it handles one; a loop
/// with a timer calls [`Self::beat`] in each round.
pub struct Watchdog(Arc<State>);

struct State {
    name: Cow<'static, str>,
    limit: Duration,
    /// `None` while the loop waits for work.
    since: Mutex<Option<Instant>>,
}

/// Marks a loop as working until it is dropped.
#[must_use]
pub struct Busy<'a>(&'a Watchdog);

impl Watchdog {
    /// Watches the loop `name`, which is stuck if one round takes longer than `limit`.
    pub fn new(name: impl Into<Cow<'static, str>>, limit: Duration) -> Self {
        let state = Arc::new(State { name: name.into(), limit, since: Mutex::new(None) });
        let mut watched = locked(&WATCHED);
        if watched.len() == watched.capacity() {
            watched.retain(|state| state.strong_count() > 0);
        }
        watched.push(Arc::downgrade(&state));
        Self(state)
    }

    /// Starts a round. The next call is due within the limit.
    pub fn beat(&self) {
        self.set_busy_since(Some(Instant::now()));
    }

    /// Starts a round, which must end within the limit.
    pub fn busy(&self) -> Busy<'_> {
        self.beat();
        Busy(self)
    }

    /// For loops with concurrent work: sets when the oldest unfinished work began, if there is any.
    pub fn set_busy_since(&self, since: Option<Instant>) {
        *locked(&self.0.since) = since;
    }
}

impl Drop for Busy<'_> {
    fn drop(&mut self) {
        self.0.set_busy_since(None);
    }
}

/// Describes the stuck loops of this process in one line, or returns `None` if all make progress.
#[must_use]
pub fn stuck_loops() -> Option<String> {
    let describe = |state: Arc<State>| {
        let busy = locked(&state.since).map_or(Duration::ZERO, |since| since.elapsed());
        (busy > state.limit || inject::is_requested("stall", &state.name))
            .then(|| format!("\"{}\" has made no progress for {}s", state.name, busy.as_secs()))
    };
    let stuck: Vec<String> = locked(&WATCHED).iter().filter_map(Weak::upgrade).filter_map(describe).collect();
    (!stuck.is_empty()).then(|| stuck.join(", "))
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_loop_is_stuck_only_while_a_round_is_overdue() {
        let watchdog = Watchdog::new("pods", Duration::from_secs(60));
        let long = Duration::from_secs(61);
        advance(long).await;
        assert_eq!(stuck_loops(), None, "waiting for work");
        let busy = watchdog.busy();
        advance(long).await;
        assert_eq!(stuck_loops().as_deref(), Some("\"pods\" has made no progress for 61s"));
        drop(busy);
        assert_eq!(stuck_loops(), None);
        watchdog.beat();
        advance(long).await;
        assert!(stuck_loops().is_some());
        drop(watchdog);
        assert_eq!(stuck_loops(), None);
    }
}
