//! The condition `RuntimeReady`: no container can start or stop while the runtime's disk takes no write.

use std::fs::File;
use std::io::{self, ErrorKind};
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant, SystemTime};

use coracle_tasks::locked;

const PROBE_INTERVAL: Duration = Duration::from_secs(30);
/// Long, because the pods of a node that is not Ready lose their traffic, which a slow disk must not cause.
const WRITE_TIME_MAX: Duration = Duration::from_secs(60);
/// Source: `errno.h`. `ErrorKind` has no name for it.
const EIO: i32 = 5;

/// Probes the disk in the background, with at most one thread.
#[derive(Default)]
pub(crate) struct Readiness(Arc<Mutex<Probe>>);

#[derive(Default)]
struct Probe {
    started: Option<Instant>,
    is_running: bool,
    error: Option<String>,
}

impl Readiness {
    /// Returns what the latest probe shows, and starts the next one if it is due.
    pub(crate) fn check(&self, dir: &Path) -> Result<(), String> {
        let now = Instant::now();
        let mut probe = locked(&self.0);
        if probe.begin(now) {
            let shared = Arc::clone(&self.0);
            let dir = dir.to_owned();
            drop(coracle_tasks::spawn_blocking(move || {
                let result = touch(&dir);
                locked(&shared).end(result);
            }));
        }
        probe.failure(now).map_or(Ok(()), |failure| Err(format!("{}: {failure}", dir.display())))
    }
}

impl Probe {
    fn begin(&mut self, now: Instant) -> bool {
        let is_due = !self.is_running && self.started.is_none_or(|started| now >= started + PROBE_INTERVAL);
        if is_due {
            self.started = Some(now);
            self.is_running = true;
        }
        is_due
    }

    /// A full disk is left to eviction, and other errors say nothing about the disk.
    fn end(&mut self, result: io::Result<()>) {
        let is_fatal = |it: &io::Error| it.kind() == ErrorKind::ReadOnlyFilesystem || it.raw_os_error() == Some(EIO);
        self.error = result.err().filter(is_fatal).map(|error| error.to_string());
        self.is_running = false;
    }

    fn failure(&self, now: Instant) -> Option<String> {
        if self.is_running && self.started.is_some_and(|started| now >= started + WRITE_TIME_MAX) {
            return Some(format!("a write has not ended within {WRITE_TIME_MAX:?}"));
        }
        self.error.clone()
    }
}

/// Reaches the disk without needing free space.
fn touch(dir: &Path) -> io::Result<()> {
    let dir = File::open(dir)?;
    dir.set_modified(SystemTime::now())?;
    dir.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_that_hangs_or_fails_is_not_ready_but_a_slow_or_full_one_is() {
        let start = Instant::now();
        let late = start + WRITE_TIME_MAX;
        let mut probe = Probe::default();
        assert!(probe.begin(start));
        assert_eq!(probe.failure(start + WRITE_TIME_MAX / 2), None);
        assert!(probe.failure(late).is_some() && !probe.begin(late));

        probe.end(Err(ErrorKind::ReadOnlyFilesystem.into()));
        assert!(probe.begin(late) && probe.failure(late).is_some());
        probe.end(Err(ErrorKind::StorageFull.into()));
        assert_eq!(probe.failure(late), None);
    }
}
