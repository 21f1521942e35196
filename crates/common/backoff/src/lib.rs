//! Exponential backoff, for planners and IO code alike: it reads no clock and does not sleep.
//!
//! A [`Backoff`] is the policy, usually a constant. A retry loop takes its delays from [`Backoff::delays`]; code that
//! stores a count of failures or the previous delay calls [`Backoff::delay`] or [`Backoff::after`].

use std::time::Duration;

/// A delay that starts at `first` and doubles with each failure up to `max`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Backoff {
    /// The delay after the first failure.
    pub first: Duration,
    /// The longest delay.
    pub max: Duration,
}

impl Backoff {
    /// Creates the policy.
    #[must_use]
    pub const fn new(first: Duration, max: Duration) -> Self {
        Self { first, max }
    }

    /// Returns the delay after `failures` failures in a row. Zero counts as one.
    #[must_use]
    pub fn delay(self, failures: u32) -> Duration {
        // Any delay but zero has saturated after 128 doublings.
        (1..failures.min(128)).fold(self.first, |delay, _| delay.saturating_mul(2)).min(self.max)
    }

    /// Returns the delay that follows `previous`, which is zero before the first failure.
    #[must_use]
    pub fn after(self, previous: Duration) -> Duration {
        previous.saturating_mul(2).max(self.first).min(self.max)
    }

    /// Returns the state of one retry loop that has not failed yet.
    #[must_use]
    pub const fn delays(self) -> Delays {
        Delays { backoff: self, failures: 0 }
    }
}

/// The failures in a row of one retry loop.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Delays {
    backoff: Backoff,
    failures: u32,
}

impl Delays {
    /// Records a failure and returns the delay before the next attempt.
    pub fn failed(&mut self) -> Duration {
        self.failures = self.failures.saturating_add(1);
        self.backoff.delay(self.failures)
    }

    /// Records a success: the next delay is the first again.
    pub fn reset(&mut self) {
        self.failures = 0;
    }

    /// Returns the number of failures since the last success.
    #[must_use]
    pub fn failures(&self) -> u32 {
        self.failures
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BACKOFF: Backoff = Backoff::new(Duration::from_secs(10), Duration::from_secs(300));

    #[test]
    fn all_three_forms_double_up_to_the_maximum() {
        let mut delays = BACKOFF.delays();
        let mut previous = Duration::ZERO;
        for (failures, seconds) in (1..).zip([10, 20, 40, 80, 160, 300, 300]) {
            previous = BACKOFF.after(previous);
            assert_eq!([delays.failed(), BACKOFF.delay(failures), previous], [Duration::from_secs(seconds); 3]);
        }
        delays.reset();
        assert_eq!((delays.failed(), delays.failures()), (BACKOFF.first, 1));
    }

    #[test]
    fn extreme_values_do_not_overflow() {
        assert_eq!([BACKOFF.delay(0), BACKOFF.delay(u32::MAX)], [BACKOFF.first, BACKOFF.max]);
        assert_eq!(BACKOFF.after(Duration::MAX), BACKOFF.max);
        assert_eq!(Backoff::new(Duration::from_nanos(1), Duration::MAX).delay(u32::MAX), Duration::MAX);
        assert_eq!(Backoff::new(BACKOFF.max, BACKOFF.first).after(Duration::ZERO), BACKOFF.first);
    }
}
