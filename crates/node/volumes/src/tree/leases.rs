//! Opens files on which a container may hold a lease (`F_SETLEASE`).
//!
//! An ordinary `open` waits until the holder gives the lease up, or for 45 seconds, and does so again for each file.

use std::fs::File;
use std::io::{self, ErrorKind};
use std::time::Duration;

use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;

use super::{Progress, path_of};

/// How long all files of a volume may wait together. It is a little more than the kernel's default `lease-break-time`.
pub(super) const WAIT_MAX: Duration = Duration::from_secs(50);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Opens a regular file for reading. If it has a lease, returns `None`, and the kernel begins to break the lease.
pub(super) fn try_open(file: &File) -> io::Result<Option<File>> {
    match rustix::fs::open(path_of(file), OFlags::RDONLY | OFlags::NONBLOCK | OFlags::CLOEXEC, Mode::empty()) {
        Err(Errno::WOULDBLOCK) => Ok(None),
        opened => Ok(Some(opened?.into())),
    }
}

/// Like [`try_open`], but waits for the end of the lease, and takes that time from `wait_left`.
pub(super) fn open(file: &File, wait_left: &mut Duration, progress: Progress<'_>) -> io::Result<File> {
    loop {
        if let Some(opened) = try_open(file)? {
            return Ok(opened);
        }

        let held = || io::Error::new(ErrorKind::TimedOut, "a process does not give up its lease on a file");
        *wait_left = wait_left.checked_sub(POLL_INTERVAL).ok_or_else(held)?;
        progress()?;
        std::thread::sleep(POLL_INTERVAL);
    }
}
