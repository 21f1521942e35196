//! Releases memory that was only needed during start-up or a burst of work.

use std::time::Duration;

use coracle_host::memory::{cpu_ticks, drop_executable_pages, join_release, release_free_pages};

/// How often to check whether the process is idle.
const CHECK_INTERVAL: Duration = Duration::from_secs(20);
/// The process is idle if it uses at most this much CPU time per interval, in hundredths of a second.
const IDLE_TICKS_MAX: u64 = 20;
/// Periodic work such as a backup is too short to count as busy, and its pages would add up.
const IDLE_CHECKS_PER_RELEASE: u64 = 6;
/// Long enough for each worker thread to wake the next.
const WAKE_TIME: Duration = Duration::from_millis(2);

/// Counts the checks for which the process has been idle.
#[derive(Default)]
struct Idleness(u64);

impl Idleness {
    /// Records the CPU time of an interval, and returns whether to release memory now.
    fn record(&mut self, ticks: u64) -> bool {
        self.0 = if ticks <= IDLE_TICKS_MAX { self.0 + 1 } else { 0 };
        self.0 % IDLE_CHECKS_PER_RELEASE == 1
    }
}

/// Releases memory when the process becomes idle, and from time to time while it stays so. Runs until it is dropped.
pub(crate) async fn release_when_idle() {
    let mut ticks = cpu_ticks();
    let mut idleness = Idleness::default();
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        let now = cpu_ticks();
        if idleness.record(now.saturating_sub(std::mem::replace(&mut ticks, now))) {
            let release = || {
                release_free_pages();
                coracle_tasks::broadcast::send(join_release);
                wake_workers();
                drop_executable_pages()
            };
            match coracle_tasks::spawn_blocking(release).await {
                Ok(Ok(bytes)) => tracing::debug!(bytes, "released memory"),
                Ok(Err(error)) => tracing::debug!(%error, "failed to release memory"),
                Err(error) => tracing::debug!(%error, "failed to release memory"),
            }
        }
    }
}

/// Makes the runtime's threads join a release, which they do on their way back to sleep. Most would sleep until the next
/// burst. Each task blocks its thread for a moment, so that the next one needs another thread.
fn wake_workers() {
    for _ in 0..tokio::runtime::Handle::current().metrics().num_workers() {
        coracle_tasks::Task::finite("memory release", async { std::thread::sleep(WAKE_TIME) }).spawn();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn releases_after_a_burst_and_repeatedly_while_idle() {
        let mut idleness = Idleness::default();
        let intervals = [900, 21, 20, 0, 0, 0, 0, 0, 0, 0, 500, 1];
        let releases: Vec<usize> = (0..intervals.len()).filter(|index| idleness.record(intervals[*index])).collect();
        assert_eq!(releases, [2, 8, 11]);
    }
}
