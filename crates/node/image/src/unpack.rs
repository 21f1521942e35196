//! Makes an archive a layer of the store: unpacks it under a temporary name, verifies it, syncs it and renames it.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::{RecvTimeoutError, sync_channel};
use std::time::Duration;

use coracle_host::{Context, fs as host_fs};

use crate::layer::{self, Lower, Need, Wait};
use crate::placeholders::expect_layer;
use crate::store::{LayerChain, create_layer_dir};
use crate::{ImageStore, Result};

const WRITEBACK_INTERVAL: Duration = Duration::from_millis(200);
/// A sync affects the whole file system, so a slow download must not cause one at each interval.
const WRITEBACK_ARCHIVE_BYTES_MIN: usize = 4 << 20;

impl ImageStore {
    /// Unpacks `archive` as the layer at `index`, unless that exists. The layers below it must be unpacked.
    pub(crate) fn put_layer(&self, archive: impl Read + Send, chain: &LayerChain, index: usize) -> Result<()> {
        if self.has_layer(&chain.ids[index]) {
            return Ok(());
        }
        self.unpack_layer(archive, chain, index, &|_| Ok(()))
    }

    /// Unpacks and verifies `archive` even if the layer exists.
    pub(crate) fn unpack_layer(
        &self,
        archive: impl Read + Send,
        chain: &LayerChain,
        index: usize,
        wait: Wait<'_>,
    ) -> Result<()> {
        let temporary = self.temporary("layer");
        let expected = &chain.diff_ids[index];
        let dir = temporary.path();
        let lower = self.layer_dirs(&chain.ids[..index]);
        create_layer_dir(dir)?;
        // Opened before the writes, it reports their errors even if another sync has reported them too.
        let handle = File::open(dir).context(|| format!("open {}", dir.display()))?;
        let lower = Lower { dirs: &lower, wait };
        let unpacked =
            with_writeback(dir, archive, |archive| layer::unpack_beside(archive, dir, lower, expected.hasher()))?;
        wait(Need::VerifiedArchive)?;
        expect_layer(&unpacked.diff_id, expected)?;
        if !unpacked.skipped_xattrs.is_empty() {
            tracing::warn!(layer = %expected, names = ?unpacked.skipped_xattrs, "skipped unsupported extended attributes");
        }
        rustix::fs::syncfs(&handle).context(|| format!("sync {}", dir.display()))?;
        wait(Need::LowerLayers)?;
        let destination = self.layer_dir(&chain.ids[index]);
        let cwd = rustix::fs::CWD;
        let flags = rustix::fs::RenameFlags::NOREPLACE;
        match rustix::fs::renameat_with(cwd, dir, cwd, &destination, flags) {
            // Another thread or process has unpacked the same layer.
            Err(rustix::io::Errno::EXIST) => {}
            result => result.context(|| format!("create {}", destination.display()))?,
        }
        host_fs::sync_dir(&self.dir().join("layers"))?;

        // The inodes are still cached, and the sync has allocated their blocks.
        self.measure_layer(chain.ids[index].hex());
        Ok(())
    }
}

/// Keeps the disk busy while `work` unpacks `archive`, so that the sync after it has little left to do.
fn with_writeback<R, T>(dir: &Path, archive: R, work: impl FnOnce(Counting<'_, R>) -> T) -> T {
    let unsynced = &AtomicUsize::new(0);
    std::thread::scope(|scope| {
        let (_running, ended) = sync_channel::<()>(0);
        let write_back = move || {
            while ended.recv_timeout(WRITEBACK_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                if unsynced.load(Ordering::Relaxed) >= WRITEBACK_ARCHIVE_BYTES_MIN {
                    unsynced.store(0, Ordering::Relaxed);
                    host_fs::sync_file_system(dir).ok();
                }
            }
        };
        // Without this thread the last sync only takes longer.
        std::thread::Builder::new().name("layer sync".to_owned()).spawn_scoped(scope, write_back).ok();
        work(Counting { archive, bytes: unsynced })
    })
}

/// Adds up the bytes that are read, for another thread.
struct Counting<'a, R> {
    archive: R,
    bytes: &'a AtomicUsize,
}

impl<R: Read> Read for Counting<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.archive.read(buffer).inspect(|count| _ = self.bytes.fetch_add(*count, Ordering::Relaxed))
    }
}
