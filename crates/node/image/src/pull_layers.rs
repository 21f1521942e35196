//! Downloads and unpacks the layers of one pull, several at a time.
//!
//! A layer is unpacked while it arrives, with one thread to decompress, one to hash and one to write. It waits for the
//! lower ones only at an entry that depends on them, such as a whiteout, and before it is renamed into place. That follows
//! the checks of both digests and a sync.

use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use coracle_host::{Context, fs as host_fs};
use futures::{FutureExt, StreamExt};
use tokio::sync::{Semaphore, watch};

use crate::arrival::Arrival;
use crate::blobs::Supplier;
use crate::download::{Download, FirstError};
use crate::layer::Need;
use crate::locks::{Key, Locks};
use crate::manifest::Descriptor;
use crate::origins::Origins;
use crate::ranges::CONNECTIONS_MAX;
use crate::registry::Repository;
use crate::sharing::SharedLayer;
use crate::store::LayerChain;
use crate::{Digest, Error, ImageStore, LayerState, PullOptions, Result, SharedPull, Transfer, blocking};

/// The layers that are read from other nodes at a time. Those limit neither the speed of a connection nor its requests.
const NODE_READS_MAX: usize = 3;
const UNPACKS_MAX: usize = 4;
/// How far downloads may be ahead of the lowest layer that is unfinished. Each such layer has two open files.
const OPEN_LAYERS_MAX: usize = 64;
const LOCK_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// What is to be pulled, and from where.
pub(crate) struct LayerPull<'a> {
    pub store: &'a ImageStore,
    pub supplier: Supplier<'a>,
    pub shared: Option<Arc<dyn SharedPull>>,
    /// Whether blobs that the store has are downloaded too.
    pub downloads_all: bool,
    pub options: &'a PullOptions,
    pub chain: &'a LayerChain,
}

/// The state that the layers of a running pull share.
struct Running<'a> {
    pull: LayerPull<'a>,
    connections: Semaphore,
    shared_reads: Semaphore,
    /// How many layers, from the lowest, are unpacked or have failed.
    finished: watch::Sender<usize>,
    first_error: Arc<FirstError>,
}

/// Where the unpacker reads a layer.
enum Archive {
    Verified(PathBuf),
    Arriving(Arc<Arrival>),
}

impl LayerPull<'_> {
    pub async fn run(self, layers: &[&Descriptor]) -> Result<()> {
        let connections = Semaphore::new(match self.supplier {
            Supplier::Registry(_) => CONNECTIONS_MAX,
            Supplier::Peer(_) => NODE_READS_MAX,
        });
        let shared_reads = Semaphore::new(NODE_READS_MAX);
        let finished = watch::Sender::new(0);
        let running = Running { pull: self, connections, shared_reads, finished, first_error: Arc::default() };
        let mut tasks = Vec::new();
        for (index, layer) in layers.iter().enumerate() {
            tasks.push(running.run(index, layer).boxed());
        }
        // All run to their end, even after a failure, so that each removes its temporary files.
        futures::stream::iter(tasks).buffer_unordered(OPEN_LAYERS_MAX).for_each(|()| async {}).await;
        running.first_error.check()
    }
}

impl Running<'_> {
    async fn run(&self, index: usize, layer: &Descriptor) {
        if let Err(error) = self.fetch_if_missing(index, layer).await {
            self.first_error.record(error);
        }
        self.wait_until_finished(index).await;
        self.finished.send_replace(index + 1);
    }

    async fn fetch_if_missing(&self, index: usize, layer: &Descriptor) -> Result<()> {
        let LayerPull { store, options, downloads_all, chain, .. } = self.pull;
        let id = &chain.ids[index];
        let _lock = self.lock(index).await?;
        // Before its origins are read, which a pull that is adding it writes first.
        let is_blob_present = store.has_blob(&layer.digest);
        let read = |content| self.checked().map(|from| Origins::read(store, content, from, &layer.digest)).transpose();
        let mut of_layer = read(id)?;
        let mut of_blob = read(&layer.digest)?;
        let has_layer = store.has_layer(id) && allow_reuse(of_layer.as_ref()).await;
        let needs_blob = !has_layer || options.keep || downloads_all;
        let has_blob = needs_blob && !downloads_all && is_blob_present && allow_reuse(of_blob.as_ref()).await;
        if has_blob || !needs_blob {
            self.report(index, LayerState::Skipped);
        }
        if has_layer && (has_blob || !needs_blob) {
            if has_blob {
                self.check_archive(index, layer).await?;
            }
            options.progress.report(&layer.digest, Transfer::Exists);
            // A layer may hold copies of files from those below it.
            self.wait_until_finished(index).await;
            self.first_error.check()?;
            return of_layer.iter().try_for_each(Origins::confirm);
        }
        self.first_error.check()?;
        of_layer.iter_mut().filter(|_| !store.has_layer(id)).try_for_each(Origins::before_creation)?;
        of_blob.iter_mut().filter(|_| !is_blob_present).try_for_each(Origins::before_creation)?;
        if has_blob {
            options.progress.report(&layer.digest, Transfer::Extracting);
            let path = store.blob_path(&layer.digest);
            // Without a damaged blob, the next attempt downloads it again.
            let remove_damaged = |error: &Error| {
                if matches!(error, Error::Corrupt(_)) && self.first_error.check().is_ok() {
                    std::fs::remove_file(&path).ok();
                }
            };
            self.unpack(index, layer, Archive::Verified(path.clone())).await.inspect_err(remove_damaged)?;
        } else {
            self.fetch(index, layer, has_layer).await?;
            if has_layer {
                self.check_archive(index, layer).await?;
            }
        }
        options.progress.report(&layer.digest, Transfer::Done);
        of_layer.iter().chain(&of_blob).try_for_each(Origins::confirm)
    }

    /// Verifies the stored archive of a layer that needs no unpacking, which would verify it.
    async fn check_archive(&self, index: usize, layer: &Descriptor) -> Result<()> {
        let store = self.pull.store.clone();
        let chain = self.pull.chain.clone();
        let blob = layer.digest.clone();
        let checked = blocking(move || store.check_archive(&blob, &chain.ids[index], &chain.diff_ids[index])).await;
        checked.map_err(|error| error.during(&format!("failed to verify layer {}", layer.digest)))
    }

    /// Returns the repository of a pull whose manifest a tenant may have written. Administrators keep what they pull.
    fn checked(&self) -> Option<&Repository<'_>> {
        match self.pull.supplier {
            Supplier::Registry(repository) if !self.pull.options.keep => Some(repository),
            _ => None,
        }
    }

    /// Waits while another pull fetches the same layer. That waits only for lower layers, so this cannot deadlock.
    async fn lock(&self, index: usize) -> Result<Locks> {
        let locks = Locks::new(self.pull.store.dir())?;
        let key = Key::Download(self.pull.chain.ids[index].hex());
        if !locks.try_lock(key)? {
            // That pull may be waiting for a node which waits for this one.
            self.report(index, LayerState::Skipped);
            while !locks.try_lock(key)? {
                tokio::time::sleep(LOCK_POLL_INTERVAL).await;
            }
        }
        Ok(locks)
    }

    fn report(&self, index: usize, state: LayerState) {
        if let Some(shared) = &self.pull.shared {
            shared.report(index, state);
        }
    }

    async fn wait_until_finished(&self, count: usize) {
        // Fails only without a sender, which `self` holds.
        self.finished.subscribe().wait_for(|finished| *finished >= count).await.ok();
    }

    /// Downloads a layer, and unpacks it unless `has_layer`.
    async fn fetch(&self, index: usize, layer: &Descriptor, has_layer: bool) -> Result<()> {
        let LayerPull { store, supplier, options, chain, .. } = self.pull;
        let mut key = layer.digest.chained_to(index.checked_sub(1).map(|parent| &chain.ids[parent]));
        if let Some(repository) = self.checked().filter(|it| !it.is_anonymous) {
            // A pull from another repository must not continue a private download.
            key = Digest::of(format!("{key} {}", repository.reference.name()).as_bytes());
        }
        // Keeps the file from a prune.
        chain.claim.add(&key)?;
        let path = store.partial_path(&key);
        let shared = self.pull.shared.clone().map(|pull| SharedLayer { pull, index });
        let download = Download {
            supplier,
            shared,
            layer,
            connections: &self.connections,
            shared_reads: &self.shared_reads,
            first_error: &self.first_error,
            progress: &options.progress,
        };
        let mut result = self.download_and_unpack(index, &download, &path, has_layer).await?;
        match result {
            // Another layer was interrupted. The next attempt of the pull will use this download.
            Err(Error::Registry(_)) => return result,
            Err(_) => {}
            Ok(()) => {
                let store = store.clone();
                let path = path.clone();
                let digest = layer.digest.clone();
                result = blocking(move || store.adopt_blob(&path, &digest)).await;
            }
        }
        host_fs::remove_all(&path)?;
        result.map(|()| self.report(index, LayerState::Stored))
    }

    /// Does both at once. Fails if the download does, and otherwise returns the result of unpacking.
    async fn download_and_unpack(
        &self,
        index: usize,
        download: &Download<'_>,
        path: &Path,
        has_layer: bool,
    ) -> Result<Result<()>> {
        let layer = download.layer;
        let (announcer, arrival) = Arrival::new(layer.size);
        let arrival = Arc::new(arrival);
        let downloading = async {
            let _permit = self.connections.acquire().await;
            // At once, because this layer's unpacker may be waiting for the download of a lower one.
            download.run(path, announcer).await.inspect_err(|error| self.first_error.record(error.clone()))?;
            if !has_layer {
                download.progress.report(&layer.digest, Transfer::Extracting);
            }
            Result::Ok(())
        };
        if has_layer {
            return downloading.await.map(Ok);
        }

        let unpacking = async {
            if !arrival.has_begun().await {
                return None;
            }
            Some(self.unpack(index, layer, Archive::Arriving(arrival.clone())).await)
        };
        let (downloaded, unpacked) = tokio::join!(downloading, unpacking);
        downloaded?;
        Ok(match unpacked {
            Some(result) if arrival.is_verified() => result,
            // The download has started again, as after wrong bytes from another node, or the manifest holds the layer.
            _ => self.unpack(index, layer, Archive::Verified(path.to_owned())).await,
        })
    }

    /// Begins before the lower layers are unpacked, and waits for them only at an entry that depends on them.
    async fn unpack(&self, index: usize, layer: &Descriptor, archive: Archive) -> Result<()> {
        self.wait_until_finished((index + 1).saturating_sub(UNPACKS_MAX)).await;
        self.first_error.check()?;
        let store = self.pull.store.clone();
        let chain = self.pull.chain.clone();
        let finished = self.finished.subscribe();
        let first_error = self.first_error.clone();
        let wait_for_lower = move || {
            let is_running = futures::executor::block_on(finished.clone().wait_for(|count| *count >= index)).is_ok();
            // A lower layer that exists may still be one that this pull may not use.
            if is_running { first_error.check() } else { Err(Error::Registry("the pull was cancelled".into())) }
        };
        let result = blocking(move || {
            let wait = |need| match (need, &archive) {
                (Need::LowerLayers, _) => wait_for_lower(),
                (Need::Room, Archive::Arriving(arrival)) => arrival.wait_for_room(),
                (Need::VerifiedArchive, Archive::Arriving(arrival)) => arrival.wait_until_verified(),
                (_, Archive::Verified(_)) => Ok(()),
            };
            let reader: Box<dyn Read + Send> = match &archive {
                Archive::Verified(path) => Box::new(File::open(path).context(|| format!("open {}", path.display()))?),
                Archive::Arriving(arrival) => Box::new(arrival.reader()),
            };
            store.unpack_layer(reader, &chain, index, &wait)
        });
        result.await.map_err(|error| error.during(&format!("failed to extract layer {}", layer.digest)))
    }
}

async fn allow_reuse(origins: Option<&Origins<'_>>) -> bool {
    match origins {
        Some(origins) => origins.allow_reuse().await,
        None => true,
    }
}
