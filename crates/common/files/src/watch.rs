//! Waits for changes to files and directories with inotify.

use std::io;
use std::os::fd::OwnedFd;
use std::path::Path;

pub use rustix::fs::inotify::WatchFlags;
use rustix::fs::inotify::{self, CreateFlags};
use tokio::io::unix::AsyncFd;

/// Watches paths until it is dropped. It tells that something has changed, not what.
#[derive(Debug)]
pub struct Watcher(AsyncFd<OwnedFd>);

impl Watcher {
    /// Fails if the inotify limits are reached or a path does not exist.
    pub fn new(paths: &[(&Path, WatchFlags)]) -> io::Result<Self> {
        let fd = inotify::init(CreateFlags::CLOEXEC | CreateFlags::NONBLOCK)?;
        // The suggested replacement is unsafe. This is sound because the watcher owns the descriptor.
        #[allow(deprecated)]
        let watcher = Self(AsyncFd::new(fd)?);
        paths.iter().try_for_each(|(path, flags)| watcher.add(path, *flags))?;
        Ok(watcher)
    }

    /// Watches a further path, or replaces the flags of a watched one.
    pub fn add(&self, path: &Path, flags: WatchFlags) -> io::Result<()> {
        Ok(inotify::add_watch(self.0.get_ref(), path, flags).map(drop)?)
    }

    /// Waits for the next change, or returns immediately if there was one since the last call.
    pub async fn changed(&self) {
        // Fails only while the runtime shuts down.
        let Ok(mut guard) = self.0.readable().await else { return std::future::pending().await };
        let mut buffer = [0; 4096];
        while rustix::io::read(self.0.get_ref(), &mut buffer).is_ok_and(|count| count > 0) {}
        guard.clear_ready();
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[tokio::test]
    async fn reports_earlier_changes_once() -> io::Result<()> {
        let dir = tempfile::tempdir()?;
        assert!(Watcher::new(&[(&dir.path().join("missing"), WatchFlags::CREATE)]).is_err());
        let watcher = Watcher::new(&[(dir.path(), WatchFlags::CREATE)])?;
        ["a", "b"].iter().try_for_each(|name| std::fs::write(dir.path().join(name), ""))?;
        tokio::time::timeout(Duration::from_secs(60), watcher.changed()).await?;
        assert!(tokio::time::timeout(Duration::ZERO, watcher.changed()).await.is_err());
        Ok(())
    }
}
