//! Decides whether and when a container is restarted. Source: Docker's `restartmanager`.

use std::time::Duration;

use coracle_backoff::Backoff;

use crate::RestartPolicy;

const BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(60));
/// A run this long resets the delay.
const STABLE_RUN: Duration = Duration::from_secs(10);

/// The delay before the previous restart.
#[derive(Debug, Default)]
pub(super) struct RestartDelay(Duration);

impl RestartDelay {
    /// Returns the delay before the next start, or `None` if the container stays stopped.
    pub fn next(
        &mut self,
        policy: RestartPolicy,
        exit_code: i32,
        restarts: u32,
        ran_for: Duration,
    ) -> Option<Duration> {
        self.0 = if ran_for >= STABLE_RUN { BACKOFF.first } else { BACKOFF.after(self.0) };
        let restarts_again = match policy {
            RestartPolicy::No => false,
            RestartPolicy::Always | RestartPolicy::UnlessStopped => true,
            RestartPolicy::OnFailure(limit) => exit_code != 0 && (limit == 0 || restarts < limit),
        };
        restarts_again.then_some(self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_delay_doubles_until_a_run_is_stable() {
        let mut backoff = RestartDelay::default();
        let mut next = |ran_for| backoff.next(RestartPolicy::Always, 0, 0, ran_for).expect("a restart");
        assert_eq!([0; 3].map(|_| next(Duration::ZERO).as_millis()), [100, 200, 400]);
        assert_eq!((0..20).map(|_| next(Duration::ZERO)).max(), Some(BACKOFF.max));
        assert_eq!(next(STABLE_RUN), BACKOFF.first);
    }

    #[test]
    fn on_failure_stops_at_success_and_at_its_limit() {
        let restarts =
            |code, count| RestartDelay::default().next(RestartPolicy::OnFailure(2), code, count, Duration::ZERO);
        assert_eq!([restarts(1, 1), restarts(1, 2), restarts(0, 0)], [Some(BACKOFF.first), None, None]);
    }
}
