//! Releases memory that was only needed during start-up or a burst of work.

use std::time::Duration;

use coracle_host::memory::{cpu_ticks, drop_executable_pages, release_free_pages};

/// How often to check whether the process is idle.
const CHECK_INTERVAL: Duration = Duration::from_secs(20);
/// The process is idle if it uses at most this much CPU time per interval, in hundredths of a second.
const IDLE_TICKS_MAX: u64 = 20;

/// Releases memory each time the process becomes idle. Runs until it is dropped.
pub(crate) async fn release_when_idle() {
    let mut ticks = cpu_ticks();
    let mut was_busy = true;
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        let now = cpu_ticks();
        let idle = now.saturating_sub(ticks) <= IDLE_TICKS_MAX;
        ticks = now;
        if idle && was_busy {
            let release = || {
                release_free_pages();
                drop_executable_pages()
            };
            match tokio::task::spawn_blocking(release).await {
                Ok(Ok(bytes)) => tracing::debug!(bytes, "released memory after a burst"),
                Ok(Err(error)) => tracing::debug!(%error, "failed to release memory"),
                Err(error) => tracing::debug!(%error, "failed to release memory"),
            }
        }
        was_busy = !idle;
    }
}
