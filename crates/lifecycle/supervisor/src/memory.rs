//! Releases memory that was only needed during start-up or a burst of work.

use std::collections::HashSet;
use std::time::Duration;

use coracle_host::{huge_pages, memory};
use coracle_tasks::{Task, broadcast, spawn_blocking};

/// How often to check whether the process is idle.
const CHECK_INTERVAL: Duration = Duration::from_secs(20);
/// The process is idle if it uses at most this much CPU time per interval, in hundredths of a second.
const IDLE_TICKS_MAX: u64 = 20;
/// Periodic work such as a backup is too short to count as busy, and its pages would add up.
const IDLE_CHECKS_PER_RELEASE: u64 = 6;
/// A cluster with pods and operators is seldom idle, but it has time to trim at a tenth of a core.
const CALM_TICKS_MAX: u64 = 200;
const CALM_CHECKS_PER_TRIM: u64 = 9;
/// Long enough for a thread to wake, or to go back to sleep.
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

/// Decides when to release sparse pages too, which a process that has not grown need not pay for.
#[derive(Default)]
struct Growth {
    least_bytes: Option<u64>,
    calm_checks: u64,
}

impl Growth {
    /// Records the CPU time of an interval and the anonymous memory after it, and returns whether to trim now.
    fn record(&mut self, ticks: u64, bytes: u64) -> bool {
        let least = self.least_bytes.map_or(bytes, |least| least.min(bytes));
        self.least_bytes = Some(least);
        if ticks > CALM_TICKS_MAX {
            return false;
        }
        self.calm_checks += 1;
        self.calm_checks.is_multiple_of(CALM_CHECKS_PER_TRIM) && bytes > least + least / 4
    }
}

/// Releases memory when the process becomes idle, and from time to time while it stays so. Runs until it is dropped.
pub(crate) async fn release_when_idle() {
    let mut ticks = memory::cpu_ticks();
    let mut idleness = Idleness::default();
    let mut growth = Growth::default();
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        memory::end_release();
        let used = memory::cpu_ticks().saturating_sub(ticks);
        let is_idle = idleness.record(used);
        let has_grown = memory::anonymous_bytes().is_some_and(|bytes| growth.record(used, bytes));

        // Trimming would split huge pages.
        if has_grown && !huge_pages::are_worthwhile() {
            release_on_all_threads(memory::release_sparse_pages).await;
        } else if is_idle {
            release_on_all_threads(memory::release_free_pages).await;
        }
        if is_idle && let Ok(Err(error)) = spawn_blocking(memory::drop_executable_pages).await {
            tracing::debug!(%error, "failed to release memory");
        }
        ticks = memory::cpu_ticks();
    }
}

/// Only a page's own thread can release it, and most threads would sleep until the next burst.
async fn release_on_all_threads(begin: fn()) {
    begin();
    broadcast::send(memory::join_release);

    // Workers join on their way back to sleep. Each task blocks one for a moment, so that the next task needs another.
    for _ in 0..tokio::runtime::Handle::current().metrics().num_workers() {
        Task::finite("memory release", async { std::thread::sleep(WAKE_TIME) }).spawn();
    }

    // Idle blocking threads take turns. The size of their pool ends the loop.
    let mut joined = HashSet::new();
    let join = || {
        memory::join_release();
        std::thread::current().id()
    };
    while spawn_blocking(join).await.is_ok_and(|thread| joined.insert(thread)) {
        tokio::time::sleep(WAKE_TIME).await;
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

    #[test]
    fn trims_only_a_calm_process_that_has_grown() {
        let mut growth = Growth::default();
        let mut trims =
            |ticks, bytes| (0..2 * CALM_CHECKS_PER_TRIM).map(|_| u8::from(growth.record(ticks, bytes))).sum::<u8>();
        assert_eq!([trims(0, 100), trims(900, 300), trims(100, 300), trims(0, 120)], [0, 0, 2, 0]);
    }
}
