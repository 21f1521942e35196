//! The wall clock and a steady one.
//!
//! Tokio's timers use the monotonic clock, which ignores corrections of the wall clock and stands still during a
//! suspend. That is right for timeouts, and wrong for a deadline such as a certificate's expiry.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use jiff::{SignedDuration, Timestamp};
use tokio::time::{Instant, sleep};

/// How often a waiter looks at the wall clock, and so how late it can be after a jump.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// The system's clocks, or simulated ones in a test. Clones agree.
#[derive(Debug, Clone)]
pub struct Clock {
    origin: (Timestamp, Instant),
    /// How far a simulated wall clock is ahead of the steady one.
    simulated: Option<Arc<Mutex<SignedDuration>>>,
}

impl Default for Clock {
    fn default() -> Self {
        Self::system()
    }
}

impl Clock {
    /// The system's clocks.
    #[must_use]
    pub fn system() -> Self {
        Self { origin: (Timestamp::now(), Instant::now()), simulated: None }
    }

    /// For tests: starts at `start`, follows tokio's time, which a test can pause, and jumps with [`Self::jump`].
    #[must_use]
    pub fn simulated(start: Timestamp) -> Self {
        Self { origin: (start, Instant::now()), simulated: Some(Arc::default()) }
    }

    /// Moves a simulated wall clock, as a correction or a suspend does. Panics on the system's clock.
    pub fn jump(&self, by: SignedDuration) {
        *self.simulated.as_ref().expect("a simulated clock").lock().unwrap_or_else(PoisonError::into_inner) += by;
    }

    /// Returns the wall-clock time: for deadlines, and for times that are stored or shown.
    #[must_use]
    pub fn now(&self) -> Timestamp {
        match &self.simulated {
            Some(ahead) => self.steady() + *ahead.lock().unwrap_or_else(PoisonError::into_inner),
            None => Timestamp::now(),
        }
    }

    /// Returns a time that never jumps, for the timers and ages of planners. Compare it only with other steady times
    /// of this clock.
    #[must_use]
    pub fn steady(&self) -> Timestamp {
        self.origin.0.checked_add(self.origin.1.elapsed()).unwrap_or(Timestamp::MAX)
    }

    /// Waits until the wall clock shows `deadline`, however it jumps meanwhile.
    pub async fn sleep_until(&self, deadline: Timestamp) {
        while let Ok(left) = Duration::try_from(deadline.duration_since(self.now()))
            && !left.is_zero()
        {
            sleep(left.min(CHECK_INTERVAL)).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn deadlines_follow_jumps_and_steady_time_does_not() {
        for (jump_hours, slept_seconds) in [(0, 3600), (5, 10), (-1, 7200)] {
            let clock = Clock::simulated(Timestamp::UNIX_EPOCH);
            let jump = async {
                sleep(Duration::from_secs(1)).await;
                clock.jump(SignedDuration::from_hours(jump_hours));
            };
            tokio::join!(clock.sleep_until(Timestamp::UNIX_EPOCH + SignedDuration::from_hours(1)), jump);
            assert_eq!(clock.steady().as_second(), slept_seconds, "a jump of {jump_hours} h");
        }
    }
}
