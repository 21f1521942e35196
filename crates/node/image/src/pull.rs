//! Pulls an image: resolves the reference, downloads the missing layers concurrently and unpacks them in order.

use std::fs::File;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use coracle_host::{Context, fs as host_fs};
use futures::{FutureExt, StreamExt};
use tokio::sync::watch;

use crate::blobs::Supplier;
use crate::download::{Download, FirstError};
use crate::locks::{Key, Locks};
use crate::manifest::{Descriptor, Document, INDEX_DEPTH_MAX, Manifest};
use crate::progress::{Progress, Transfer};
use crate::registry::{Repository, Resolved};
use crate::sharing::{LayerState, SharedLayer, SharedPull};
use crate::store::{DOCUMENT_BYTES_MAX, LayerChain};
use crate::{
    Credentials, Digest, Error, ImageConfig, ImageRecord, ImageStore, Platform, Reference, Result, blocking, hosts,
};

const CONCURRENT_DOWNLOADS_MAX: usize = 3;
const LOCK_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// How an image is pulled.
#[derive(Clone, Default)]
pub struct PullOptions {
    /// Pins the image, and downloads even the archives of layers that are unpacked, so that it can be pushed.
    pub keep: bool,
    /// Receives the state of each layer.
    pub progress: Progress,
}

/// The result of a pull.
#[derive(Debug, Clone)]
pub struct Pulled {
    /// The image as it is now in the store.
    pub image: ImageRecord,
    /// The digest of the manifest or index that the name resolved to.
    pub digest: Digest,
    /// Whether the store had the image already.
    pub up_to_date: bool,
}

/// The documents of an image whose layers are to be pulled.
pub(crate) struct Content {
    pub manifest: Manifest,
    pub manifest_bytes: Vec<u8>,
    pub config: Vec<u8>,
    /// Whether blobs that the store has are downloaded too.
    pub downloads_all: bool,
}

/// The state that the layers of one pull share.
struct LayerPull<'a> {
    store: &'a ImageStore,
    supplier: Supplier<'a>,
    shared: Option<Arc<dyn SharedPull>>,
    downloads_all: bool,
    options: &'a PullOptions,
    chain: LayerChain,
    /// How many layers, from the lowest, are unpacked or have failed.
    finished: watch::Sender<usize>,
    first_error: FirstError,
}

impl ImageStore {
    /// Pulls and unpacks an image, or the parts of it that are missing. `credentials` are for the registry in `name`.
    pub async fn pull(&self, name: &str, credentials: &Credentials) -> Result<ImageRecord> {
        Ok(self.pull_with(name, credentials, &PullOptions::default()).await?.image)
    }

    /// Like [`Self::pull`], with options.
    pub async fn pull_with(&self, name: &str, credentials: &Credentials, options: &PullOptions) -> Result<Pulled> {
        self.pull_for(&Platform::native(), name, credentials, options).await
    }

    /// Like [`Self::pull_with`], for any platform. An image for another machine gets no name, so that no pod finds it.
    pub async fn pull_for(
        &self,
        platform: &Platform,
        name: &str,
        credentials: &Credentials,
        options: &PullOptions,
    ) -> Result<Pulled> {
        let reference = Reference::parse(name)?;
        let action = format!("failed to pull and unpack image \"{reference}\"");
        self.pull_reference(platform, &reference, credentials, options).await.map_err(|error| error.during(&action))
    }

    async fn pull_reference(
        &self,
        platform: &Platform,
        reference: &Reference,
        credentials: &Credentials,
        options: &PullOptions,
    ) -> Result<Pulled> {
        let (store, registry) = (self.clone(), reference.registry.clone());
        let endpoints = blocking(move || hosts::endpoints(store.config(), &registry)).await?;
        let repository = Repository::new(endpoints, self.config(), reference, credentials);
        let unresolved = |error: Error| error.during(&format!("failed to resolve reference \"{reference}\""));
        let resolved = repository.resolve().await.map_err(unresolved)?;
        let (store, names, keep) = (self.clone(), names_of(reference, &resolved.digest), options.keep);
        if platform.is_native()
            && let Some(mut image) =
                blocking(move || store.add_names_if_present(&names[0].to_string(), &names, keep)).await?
        {
            if keep {
                let (store, id) = (self.clone(), image.id.clone());
                blocking(move || store.pin(id.as_str())).await?;
                image.pinned = true;
            }
            return Ok(Pulled { image, digest: resolved.digest, up_to_date: true });
        }
        let (digest, root) = root_document(&repository, reference, resolved).await.map_err(unresolved)?;
        let (manifest_bytes, manifest) = platform_manifest(&repository, root, platform).await?;
        let local = manifest.config.inline_content();
        let config = match local.or_else(|| self.read_blob(&manifest.config.digest, DOCUMENT_BYTES_MAX).ok()) {
            Some(config) => config,
            None => repository.small_blob(&manifest.config.digest).await?,
        };
        let names = if platform.is_native() { names_of(reference, &digest) } else { Vec::new() };
        let content = Content { manifest, manifest_bytes, config, downloads_all: false };
        let image = self.pull_content(Supplier::Registry(&repository), content, names, options).await?;
        Ok(Pulled { image, digest, up_to_date: false })
    }

    /// Downloads and unpacks the layers of an image, and adds it to the index.
    pub(crate) async fn pull_content(
        &self,
        supplier: Supplier<'_>,
        content: Content,
        names: Vec<Reference>,
        options: &PullOptions,
    ) -> Result<ImageRecord> {
        let Content { manifest, manifest_bytes, config, downloads_all } = content;
        let diff_ids = ImageConfig::parse(&config)?.rootfs.diff_ids;
        let layers = manifest.filesystem_layers(diff_ids.len())?;
        let chain = self.layer_chain(&Digest::of(&config), diff_ids)?;
        for layer in &layers {
            chain.claim.add(&layer.digest)?;
        }
        let shared = match supplier {
            Supplier::Registry(Repository { reference, .. }) => {
                self.begin_shared_pull(reference.name(), [&manifest_bytes, &config], &layers)
            }
            Supplier::Peer(_) => None,
        };
        let finished = watch::Sender::new(0);
        let pull = LayerPull {
            store: self,
            supplier,
            shared,
            downloads_all,
            options,
            chain,
            finished,
            first_error: FirstError::default(),
        };
        let mut tasks = Vec::new();
        for (index, layer) in layers.into_iter().enumerate() {
            tasks.push(pull.run(index, layer).boxed());
        }
        // All run to their end, even after a failure, so that each removes its temporary files.
        futures::stream::iter(tasks).buffer_unordered(CONCURRENT_DOWNLOADS_MAX).for_each(|()| async {}).await;
        pull.first_error.check()?;
        let (store, chain, keep) = (self.clone(), pull.chain, options.keep);
        blocking(move || store.register(&manifest_bytes, &config, &chain, &names, keep)).await
    }
}

impl LayerPull<'_> {
    async fn run(&self, index: usize, layer: &Descriptor) {
        if let Err(error) = self.fetch_if_missing(index, layer).await {
            self.first_error.record(error);
        }
        self.wait_for_lower_layers(index).await;
        self.finished.send_replace(index + 1);
    }

    async fn fetch_if_missing(&self, index: usize, layer: &Descriptor) -> Result<()> {
        // Another pull may be fetching the same layer. It waits only for lower layers, so this cannot deadlock.
        let locks = Locks::new(self.store.dir())?;
        while !locks.try_lock(Key::Download(self.chain.ids[index].hex()))? {
            // That pull may wait for a node whose own pull of that image waits for this one.
            self.report(index, LayerState::Skipped);
            tokio::time::sleep(LOCK_POLL_INTERVAL).await;
        }
        let has_blob = !self.downloads_all && self.store.has_blob(&layer.digest);
        let needs_blob = self.options.keep || self.downloads_all;
        let exists = self.store.has_layer(&self.chain.ids[index]) && (has_blob || !needs_blob);
        if exists || has_blob {
            self.report(index, LayerState::Skipped);
        }
        if exists {
            self.options.progress.report(&layer.digest, Transfer::Exists);
            return Ok(());
        }
        self.first_error.check()?;
        if has_blob {
            self.wait_for_lower_layers(index).await;
            self.first_error.check()?;
            let path = self.store.blob_path(&layer.digest);
            // Without a damaged blob, the next attempt downloads it again.
            let remove_damaged = |error: &Error| {
                if matches!(error, Error::Corrupt(_)) {
                    std::fs::remove_file(&path).ok();
                }
            };
            self.unpack(index, layer, path.clone()).await.inspect_err(remove_damaged)?;
        } else {
            self.fetch(index, layer).await?;
        }
        self.options.progress.report(&layer.digest, Transfer::Done);
        Ok(())
    }

    fn report(&self, index: usize, state: LayerState) {
        if let Some(shared) = &self.shared {
            shared.report(index, state);
        }
    }

    async fn wait_for_lower_layers(&self, index: usize) {
        // Fails only without a sender, which `self` holds.
        self.finished.subscribe().wait_for(|finished| *finished >= index).await.ok();
    }

    async fn fetch(&self, index: usize, layer: &Descriptor) -> Result<()> {
        let parent = index.checked_sub(1).map(|parent| &self.chain.ids[parent]);
        let path = self.store.partial_path(&layer.digest.chained_to(parent));
        let shared = self.shared.clone().map(|pull| SharedLayer { pull, index });
        let (first_error, progress) = (&self.first_error, &self.options.progress);
        Download { supplier: self.supplier, shared, layer, first_error, progress }.run(&path).await?;
        self.wait_for_lower_layers(index).await;
        let mut result = match self.first_error.check() {
            // The next attempt of the pull will use this download.
            Err(error @ Error::Registry(_)) => return Err(error),
            Err(error) => Err(error),
            Ok(()) => self.unpack(index, layer, path.clone()).await,
        };
        if result.is_ok() {
            let (store, path, digest) = (self.store.clone(), path.clone(), layer.digest.clone());
            result = blocking(move || store.adopt_blob(&path, &digest)).await;
        }
        if result.is_ok() {
            self.report(index, LayerState::Stored);
        }
        host_fs::remove_all(&path)?;
        result
    }

    async fn unpack(&self, index: usize, layer: &Descriptor, path: PathBuf) -> Result<()> {
        self.options.progress.report(&layer.digest, Transfer::Extracting);
        let (store, chain) = (self.store.clone(), self.chain.clone());
        let open = move || File::open(&path).context(|| format!("open {}", path.display()));
        let result = blocking(move || store.put_layer(open()?, &chain, index)).await;
        result.map_err(|error| error.during(&format!("failed to extract layer {}", layer.digest)))
    }
}

/// Returns the names that a pull gives its image, the digest first.
fn names_of(reference: &Reference, digest: &Digest) -> Vec<Reference> {
    let by_digest = Reference { tag: None, digest: Some(digest.clone()), ..reference.clone() };
    // A tag beside a digest was not resolved, so it may stand for another image.
    [by_digest].into_iter().chain(reference.digest.is_none().then(|| reference.clone())).collect()
}

/// Returns the digest and the content of the manifest or index that the reference names.
async fn root_document(
    repository: &Repository<'_>,
    reference: &Reference,
    resolved: Resolved,
) -> Result<(Digest, Vec<u8>)> {
    if let Some(content) = resolved.content {
        return Ok((resolved.digest, content));
    }
    match repository.manifest(&resolved.digest).await {
        // Some servers report a digest that they do not serve.
        Err(Error::NotFound(_) | Error::Corrupt(_)) if reference.digest.is_none() => {
            let content = repository.manifest_by_tag().await?;
            Ok((Digest::of(&content), content))
        }
        result => Ok((resolved.digest, result?)),
    }
}

/// Follows indexes to the manifest for a platform. Returns its bytes and its parsed form.
async fn platform_manifest(
    repository: &Repository<'_>,
    mut bytes: Vec<u8>,
    platform: &Platform,
) -> Result<(Vec<u8>, Manifest)> {
    for _ in 0..INDEX_DEPTH_MAX {
        let index = match Document::parse(&bytes)? {
            Document::Manifest(manifest) => return Ok((bytes, *manifest)),
            Document::Index(index) => index,
        };
        let entry = index.select_for(platform)?;
        bytes = match entry.inline_content() {
            Some(content) => content,
            None => repository.manifest(&entry.digest).await?,
        };
    }
    Err(Error::Corrupt("image indexes are nested too deeply".into()))
}
