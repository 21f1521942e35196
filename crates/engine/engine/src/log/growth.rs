//! Wakes the followers of a log when it grows.
//!
//! All followers of a process share one inotify instance and its thread, because a user gets only 128 instances by default.

use std::io;
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::Path;
use std::sync::{Arc, Mutex};

use coracle_tasks::{locked, spawn_request_thread};
use rustix::event::{EventfdFlags, eventfd};
use rustix::fs::inotify::{self, CreateFlags, ReadFlags, WatchFlags};

/// Set while the thread runs.
static SHARED: Mutex<Option<Shared>> = Mutex::new(None);

struct Shared {
    inotify: Arc<OwnedFd>,
    /// The watch and the eventfd of each follower. Followers of one log have the same watch.
    followers: Vec<(i32, Arc<OwnedFd>)>,
}

/// Becomes readable when a file of a directory is written to.
#[derive(Debug)]
pub(crate) struct Growth {
    watch: i32,
    wake: Arc<OwnedFd>,
}

impl Growth {
    /// Watches a directory. Fails if the user has no inotify instance or watch left.
    pub fn watch(path: &Path) -> io::Result<Self> {
        let wake = Arc::new(eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?);
        let mut shared = locked(&SHARED);
        let inotify = match &*shared {
            Some(shared) => shared.inotify.clone(),
            None => Arc::new(inotify::init(CreateFlags::CLOEXEC)?),
        };
        let watch = inotify::add_watch(&inotify, path, WatchFlags::MODIFY)?;

        if shared.is_none() {
            let inotify = inotify.clone();
            spawn_request_thread("log-growth", move || dispatch(&inotify))?;
        }
        shared.get_or_insert(Shared { inotify, followers: Vec::new() }).followers.push((watch, wake.clone()));
        Ok(Self { watch, wake })
    }

    /// Forgets the writes so far, if there were any.
    pub fn reset(&self) {
        rustix::io::read(&self.wake, &mut [0; 8]).ok();
    }
}

impl AsFd for Growth {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.wake.as_fd()
    }
}

impl Drop for Growth {
    fn drop(&mut self) {
        let mut shared = locked(&SHARED);
        let Some(shared) = &mut *shared else { return };
        shared.followers.retain(|(_, wake)| !Arc::ptr_eq(wake, &self.wake));
        if shared.followers.iter().all(|(watch, _)| *watch != self.watch) {
            // This causes an event, at which the thread can end. The watch of a deleted directory is gone already.
            inotify::remove_watch(&shared.inotify, self.watch).ok();
        }
    }
}

/// Runs until no follower is left.
fn dispatch(inotify: &OwnedFd) {
    let mut buffer = [MaybeUninit::uninit(); 1024];
    let mut events = inotify::Reader::new(inotify, &mut buffer);
    loop {
        // After an overflow or an interruption, any log may have grown.
        let event = events.next().ok().filter(|event| !event.events().contains(ReadFlags::QUEUE_OVERFLOW));
        let grown = event.map(|event| event.wd());

        let mut shared = locked(&SHARED);
        shared.take_if(|shared| shared.followers.is_empty());
        let Some(shared) = &*shared else { return };
        for (_, wake) in shared.followers.iter().filter(|(watch, _)| grown.is_none_or(|grown| grown == *watch)) {
            // The counter cannot overflow.
            rustix::io::write(wake, &1_u64.to_ne_bytes()).ok();
        }
    }
}
