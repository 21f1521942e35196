//! Tells a disk that hangs from one that is slow. A write that never ends has no error to report.

use std::sync::Mutex;
use std::time::{Duration, Instant};

use coracle_tasks::locked;

/// A disk that completes each write within this time is only slow.
const WRITE_TIME_MAX: Duration = Duration::from_secs(30);

/// When the writer began its present step. Only the holder of the writer's lock changes it.
#[derive(Default)]
pub(crate) struct Progress(Mutex<Option<Instant>>);

impl Progress {
    /// Runs a step that may wait for the disk.
    pub(crate) fn during<T>(&self, step: impl FnOnce() -> T) -> T {
        *locked(&self.0) = Some(Instant::now());
        let result = step();
        *locked(&self.0) = None;
        result
    }

    /// Returns for how long the present step has run, if that is too long.
    pub(crate) fn stalled_for(&self, now: Instant) -> Option<Duration> {
        locked(&self.0).map(|since| now.duration_since(since)).filter(|time| *time >= WRITE_TIME_MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_step_that_does_not_end_is_stalled() {
        let progress = Progress::default();
        let before = Instant::now();
        progress.during(|| {
            assert_eq!(progress.stalled_for(before + WRITE_TIME_MAX / 2), None);
            assert!(progress.stalled_for(Instant::now() + WRITE_TIME_MAX).is_some());
        });
        assert_eq!(progress.stalled_for(Instant::now() + WRITE_TIME_MAX), None);
    }
}
