//! Waits for changes to files and directories with inotify.

use std::path::Path;

use rustix::fs::inotify;
use tokio::io::unix::AsyncFd;

pub(crate) use rustix::fs::inotify::WatchFlags;

/// Watches paths until it is dropped.
pub(crate) struct Watcher(AsyncFd<std::os::fd::OwnedFd>);

impl Watcher {
    /// Returns `None` if the inotify limits are reached or a path does not exist.
    pub(crate) fn new(paths: &[(&Path, WatchFlags)]) -> Option<Self> {
        let fd = inotify::init(inotify::CreateFlags::CLOEXEC | inotify::CreateFlags::NONBLOCK).ok()?;
        for (path, flags) in paths {
            inotify::add_watch(&fd, *path, *flags).ok()?;
        }
        // The suggested replacement is unsafe. This is sound because the watcher owns the descriptor.
        #[allow(deprecated)]
        AsyncFd::new(fd).ok().map(Self)
    }

    /// Waits for the next change, or returns immediately if there was one since the last call.
    pub(crate) async fn changed(&self) {
        let Ok(mut guard) = self.0.readable().await else { return std::future::pending().await };
        let mut buffer = [0; 4096];
        while rustix::io::read(self.0.get_ref(), &mut buffer).is_ok_and(|count| count > 0) {}
        guard.clear_ready();
    }
}
