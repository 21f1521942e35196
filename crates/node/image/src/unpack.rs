//! Makes an archive a layer of the store: unpacks it under a temporary name, verifies it, syncs it and renames it.

use std::fs::File;
use std::io::Read;
use std::path::Path;
use std::sync::mpsc::{RecvTimeoutError, sync_channel};
use std::time::Duration;

use coracle_host::{Context, fs as host_fs};

use crate::layer::{self, Lower};
use crate::placeholders::expect_layer;
use crate::store::{LayerChain, create_layer_dir};
use crate::{ImageStore, Result};

const WRITEBACK_INTERVAL: Duration = Duration::from_millis(500);

impl ImageStore {
    /// Unpacks `archive` as the layer at `index`, unless that exists. The layers below it must be unpacked.
    pub(crate) fn put_layer(&self, archive: impl Read + Send, chain: &LayerChain, index: usize) -> Result<()> {
        if self.has_layer(&chain.ids[index]) {
            return Ok(());
        }
        self.unpack_layer(archive, chain, index, &|| Ok(()))
    }

    /// Unpacks and verifies `archive` even if the layer exists. `wait_for_lower` returns when the layers below it do.
    pub(crate) fn unpack_layer(
        &self,
        archive: impl Read + Send,
        chain: &LayerChain,
        index: usize,
        wait_for_lower: &dyn Fn() -> Result<()>,
    ) -> Result<()> {
        let temporary = self.temporary("layer");
        let expected = &chain.diff_ids[index];
        let dir = temporary.path();
        let lower = self.layer_dirs(&chain.ids[..index]);
        create_layer_dir(dir)?;
        // Opened before the writes, it reports their errors even if another sync has reported them too.
        let handle = File::open(dir).context(|| format!("open {}", dir.display()))?;
        let lower = Lower { dirs: &lower, wait: wait_for_lower };
        let unpacked = with_writeback(dir, || layer::unpack_beside(archive, dir, lower, expected.hasher()))?;
        expect_layer(&unpacked.diff_id, expected)?;
        if !unpacked.skipped_xattrs.is_empty() {
            tracing::warn!(layer = %expected, names = ?unpacked.skipped_xattrs, "skipped unsupported extended attributes");
        }
        rustix::fs::syncfs(&handle).context(|| format!("sync {}", dir.display()))?;
        wait_for_lower()?;
        let destination = self.layer_dir(&chain.ids[index]);
        let cwd = rustix::fs::CWD;
        let flags = rustix::fs::RenameFlags::NOREPLACE;
        match rustix::fs::renameat_with(cwd, dir, cwd, &destination, flags) {
            // Another thread or process has unpacked the same layer.
            Err(rustix::io::Errno::EXIST) => {}
            result => result.context(|| format!("create {}", destination.display()))?,
        }
        Ok(host_fs::sync_dir(&self.dir().join("layers"))?)
    }
}

/// Keeps the disk busy while `work` writes, so that the sync after it has little left to do.
fn with_writeback<T>(dir: &Path, work: impl FnOnce() -> T) -> T {
    std::thread::scope(|scope| {
        let (_running, ended) = sync_channel::<()>(0);
        let write_back = move || {
            while ended.recv_timeout(WRITEBACK_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                host_fs::sync_file_system(dir).ok();
            }
        };
        // Without this thread the last sync only takes longer.
        std::thread::Builder::new().name("layer sync".to_owned()).spawn_scoped(scope, write_back).ok();
        work()
    })
}
