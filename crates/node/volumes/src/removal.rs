//! The one way in which a volume is removed: wait for its readers, rename it to a hidden name, and delete that.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::time::Duration;

use coracle_backoff::Backoff;
use coracle_host::fs::remove_all;
use coracle_tasks::{locked, warn_limited};

use crate::{dirs, readers};

/// A directory with this prefix and a UUID only waits to be deleted.
const PREFIX: &str = ".removed-";
const BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(60));

/// A thread for each directory that has hidden entries, so that a disk that hangs holds up no other.
static DELETERS: Mutex<BTreeMap<PathBuf, Deleter>> = Mutex::new(BTreeMap::new());

struct Deleter {
    wake: SyncSender<()>,
    is_failing: bool,
}

/// Removes a directory, if it exists, and deletes its contents in the background. A symlink in its place is not followed.
/// Fails with `WouldBlock` while it is being read, and with `ResourceBusy` while anything is mounted in it.
pub fn remove_volume_dir(path: &Path) -> io::Result<()> {
    readers::wait_for_readers(path, Duration::ZERO)?;
    hide(path, path).map(Hidden::delete_in_background)
}

/// The files of a volume that no longer exists. If this is dropped, they stay until the next removal or the node's next start.
#[derive(Debug)]
pub struct Hidden(Option<PathBuf>);

impl Hidden {
    /// Deletes the files before it returns, as a process must that is about to end. The caller should hold no lock.
    pub fn delete(self) -> io::Result<()> {
        let Some(path) = self.0 else { return Ok(()) };
        remove_all(&path).map_err(io::Error::other)?;

        // What a killed command has left is not this volume's failure.
        let _ = path.parent().map(delete_hidden);
        Ok(())
    }

    pub(crate) fn delete_in_background(self) {
        if let Some(parent) = self.0.as_deref().and_then(Path::parent) {
            start_deleter(parent);
        }
    }
}

/// Takes `dir` out of sight, durably. A reader of `files`, which is `dir` or inside it, then fails.
pub(crate) fn hide(dir: &Path, files: &Path) -> io::Result<Hidden> {
    match dir.symlink_metadata() {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Hidden(None)),
        Err(error) => return Err(error),
        Ok(found) if found.is_dir() => dirs::check_no_mounts(dir)?,
        Ok(_) => return Err(io::Error::new(ErrorKind::NotADirectory, format!("{} is not a directory", dir.display()))),
    }
    // A limit that stays behind only keeps its project ID from being used again.
    let _ = crate::quota::set(dir, 0);

    let hidden = dir.with_file_name(format!("{PREFIX}{}", uuid::Uuid::new_v4()));
    match std::fs::rename(dir, &hidden) {
        // A full disk may have no room for the new name, and overlayfs renames no directory of a lower layer.
        Err(error)
            if matches!(
                error.kind(),
                ErrorKind::StorageFull | ErrorKind::QuotaExceeded | ErrorKind::CrossesDevices
            ) =>
        {
            let _excluded = readers::exclude_readers(files)?;
            remove_all(files).and_then(|()| remove_all(dir)).map_err(io::Error::other)?;
        }
        renamed => renamed?,
    }

    // Otherwise a power failure could bring the name back with half of the files.
    File::open(dir.with_file_name("."))?.sync_all()?;
    Ok(Hidden(Some(hidden)))
}

/// Deletes in the background what an earlier process has hidden in `parent`.
pub(crate) fn resume(parent: &Path) {
    if entries_with(parent, PREFIX).is_ok_and(|hidden| !hidden.is_empty()) {
        start_deleter(parent);
    }
}

/// Returns whether space is about to become free in `parent`.
pub(crate) fn is_deleting_in(parent: &Path) -> bool {
    locked(&DELETERS).get(parent).is_some_and(|deleter| !deleter.is_failing)
}

/// Returns the entries of `parent` whose name is `prefix` and a UUID.
pub(crate) fn entries_with(parent: &Path, prefix: &str) -> io::Result<Vec<PathBuf>> {
    let is_match = |name: &String| name.strip_prefix(prefix).is_some_and(|id| uuid::Uuid::try_parse(id).is_ok());
    Ok(crate::local::names_in(parent)?.into_iter().filter(is_match).map(|name| parent.join(name)).collect())
}

fn start_deleter(parent: &Path) {
    let mut deleters = locked(&DELETERS);
    if let Some(deleter) = deleters.get(parent) {
        // If the channel is full, it has been woken already.
        let _ = deleter.wake.try_send(());
        return;
    }

    let (wake, woken) = sync_channel(1);
    let dir = parent.to_owned();
    match coracle_tasks::spawn_request_thread("volume removal", move || delete_until_done(&dir, &woken)) {
        Ok(_) => _ = deleters.insert(parent.to_owned(), Deleter { wake, is_failing: false }),
        Err(error) => warn_limited!(%error, "failed to start deleting the files of a removed volume"),
    }
}

fn delete_until_done(parent: &Path, woken: &Receiver<()>) {
    let mut delays = BACKOFF.delays();
    loop {
        let result = delete_hidden(parent);

        let mut deleters = locked(&DELETERS);
        if result.is_ok() && woken.try_recv().is_err() {
            deleters.remove(parent);
            return;
        }
        deleters.entry(parent.to_owned()).and_modify(|deleter| deleter.is_failing = result.is_err());
        drop(deleters);

        if let Err(error) = result {
            warn_limited!(%error, "failed to delete the files of a removed volume");
            let _ = woken.recv_timeout(delays.failed());
        }
    }
}

/// One that cannot be deleted does not keep the others.
fn delete_hidden(parent: &Path) -> io::Result<()> {
    let mut result = Ok(());
    for path in entries_with(parent, PREFIX)? {
        result = result.and(remove_all(&path));
    }
    result.map_err(io::Error::other)
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::tree::Source;

    pub fn wait_for_entries(dir: &Path, count: usize) -> io::Result<()> {
        let began = std::time::Instant::now();
        while dir.read_dir()?.count() != count {
            assert!(began.elapsed().as_secs() < 60, "{:?}", crate::local::names_in(dir));
            std::thread::sleep(Duration::from_millis(5));
        }
        Ok(())
    }

    #[test]
    fn a_removal_waits_only_for_the_readers_of_its_volume() -> io::Result<()> {
        let parent = tempfile::tempdir()?;
        let [read, other] = ["read", "other"].map(|name| parent.path().join(name));
        [&read, &other].iter().try_for_each(|dir| std::fs::create_dir_all(dir.join("rows")))?;
        let lock_of_pod = File::open(&read)?;
        lock_of_pod.lock()?;
        let mut source = Source::open(&read, parent.path())?;

        assert_eq!(remove_volume_dir(&read).expect_err("it is read").kind(), ErrorKind::WouldBlock);
        remove_volume_dir(&other)?;
        source.last_pass(&mut io::sink(), &|| Ok(()))?;
        drop(source);

        remove_volume_dir(&read)?;
        assert!(!read.exists());
        wait_for_entries(parent.path(), 0)
    }

    #[test]
    fn a_reader_that_was_not_waited_for_fails_and_a_start_deletes_the_rest() -> io::Result<()> {
        let root = tempfile::tempdir()?;
        let dir = root.path().join("disks/ssd/data");
        std::fs::create_dir_all(dir.join("rows"))?;
        std::fs::create_dir(dir.with_file_name(".removed-by-hand"))?;
        let mut source = Source::open(&dir, root.path())?;

        let excluded = readers::exclude_readers(&dir)?;
        source.last_pass(&mut io::sink(), &|| Ok(())).expect_err("it is deleted in place");
        drop(excluded);
        hide(&dir, &dir)?;
        source.last_pass(&mut io::sink(), &|| Ok(())).expect_err("it is hidden");

        crate::Volumes::in_data_dir(root.path()).resume_removals();
        wait_for_entries(&root.path().join("disks/ssd"), 1)
    }
}
