//! Warnings about failures that repeat.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::time::Instant;

const INTERVAL: Duration = Duration::from_secs(30);

/// Decides which failures of one operation are logged as warnings: one every 30 s. Use it with [`warn_failing!`].
///
/// [`warn_failing!`]: crate::warn_failing
#[derive(Debug, Default)]
pub struct Warning {
    quiet: Duration,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    failing_since: Option<Instant>,
    warned: Option<Instant>,
    /// Whether there was a warning since the last success.
    is_reported: bool,
}

impl Warning {
    /// Warns of the first failure.
    #[must_use]
    pub const fn new() -> Self {
        Self::after(Duration::ZERO)
    }

    /// Warns only once the failures have lasted for `quiet`, so that a conflict or a restart of a peer is no news.
    #[must_use]
    pub const fn after(quiet: Duration) -> Self {
        Self { quiet, state: Mutex::new(State { failing_since: None, warned: None, is_reported: false }) }
    }

    /// Records a failure, and returns whether to warn of it.
    pub fn failed(&self) -> bool {
        let now = Instant::now();
        let mut state = self.state();
        let is_due = now - *state.failing_since.get_or_insert(now) >= self.quiet
            && state.warned.is_none_or(|warned| now - warned >= INTERVAL);
        if is_due {
            (state.warned, state.is_reported) = (Some(now), true);
        }
        is_due
    }

    /// Records a success, and returns whether it ends failures that were warned of.
    pub fn succeeded(&self) -> bool {
        let mut state = self.state();
        state.failing_since = None;
        std::mem::take(&mut state.is_reported)
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Records a failure in a [`Warning`], and logs the other arguments as a warning if one is due, else at the debug level.
///
/// `coracle status` reports the warnings that keep coming. The field `repeated` makes a debug event count as one.
#[macro_export]
macro_rules! warn_failing {
    ($warning:expr, $($event:tt)+) => {
        if $warning.failed() {
            $crate::tracing::warn!($($event)+)
        } else {
            $crate::tracing::debug!(repeated = true, $($event)+)
        }
    };
}

/// Like `tracing::warn!`, but this call site warns once in 30 s, and logs at the debug level in between.
#[macro_export]
macro_rules! warn_limited {
    ($($event:tt)+) => {{
        static WARNING: $crate::Warning = $crate::Warning::new();
        $crate::warn_failing!(WARNING, $($event)+)
    }};
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Fails once a second, and returns the seconds at which a warning was due.
    async fn warned(warning: &Warning, seconds: u32) -> Vec<u32> {
        let mut due = Vec::new();
        for second in 0..seconds {
            due.extend(warning.failed().then_some(second));
            tokio::time::advance(Duration::from_secs(1)).await;
        }
        due
    }

    #[tokio::test(start_paused = true)]
    async fn lasting_failures_are_reported_at_intervals() {
        let warning = Warning::after(Duration::from_secs(2));
        assert!(warned(&warning, 2).await.is_empty());
        assert!(!warning.succeeded());
        assert_eq!(warned(&warning, 70).await, [2, 32, 62]);
        assert_eq!([warning.succeeded(), warning.succeeded()], [true, false]);
        assert_eq!(warned(&warning, 30).await, [22], "a success does not lift the rate limit");
    }
}
