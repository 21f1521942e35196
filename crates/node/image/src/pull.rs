//! Pulls an image: resolves the reference, downloads the missing layers concurrently and unpacks them in order.

use std::fs::File;

use coracle_host::{Context, fs as host_fs};
use futures::{FutureExt, StreamExt};
use tokio::sync::watch;

use crate::download::{FirstError, download};
use crate::manifest::{Descriptor, Document, INDEX_DEPTH_MAX, Manifest};
use crate::registry::{Repository, Resolved};
use crate::store::{DOCUMENT_BYTES_MAX, LayerChain};
use crate::{Credentials, Digest, Error, ImageConfig, ImageRecord, ImageStore, Reference, Result, blocking, hosts};

const CONCURRENT_DOWNLOADS_MAX: usize = 3;

/// The state that the layers of one pull share.
struct LayerPull<'a> {
    store: &'a ImageStore,
    repository: &'a Repository<'a>,
    chain: LayerChain,
    /// How many layers, from the lowest, are unpacked or have failed.
    finished: watch::Sender<usize>,
    first_error: FirstError,
}

impl ImageStore {
    /// Pulls and unpacks an image, or the parts of it that are missing. `credentials` are for the registry in `name`.
    pub async fn pull(&self, name: &str, credentials: &Credentials) -> Result<ImageRecord> {
        let reference = Reference::parse(name)?;
        let action = format!("failed to pull and unpack image \"{reference}\"");
        self.pull_reference(&reference, credentials).await.map_err(|error| error.during(&action))
    }

    async fn pull_reference(&self, reference: &Reference, credentials: &Credentials) -> Result<ImageRecord> {
        let (store, registry) = (self.clone(), reference.registry.clone());
        let endpoints = blocking(move || hosts::endpoints(store.config(), &registry)).await?;
        let repository = Repository::new(endpoints, self.config(), reference, credentials);
        let unresolved = |error: Error| error.during(&format!("failed to resolve reference \"{reference}\""));
        let resolved = repository.resolve().await.map_err(unresolved)?;
        let (store, names) = (self.clone(), names_of(reference, &resolved.digest));
        if let Some(record) = blocking(move || store.add_names_if_present(&names)).await? {
            return Ok(record);
        }
        let (digest, root) = root_document(&repository, reference, resolved).await.map_err(unresolved)?;
        let (manifest_bytes, manifest) = platform_manifest(&repository, root).await?;
        let local = manifest.config.inline_content();
        let config = match local.or_else(|| self.read_blob(&manifest.config.digest, DOCUMENT_BYTES_MAX).ok()) {
            Some(config) => config,
            None => repository.small_blob(&manifest.config.digest).await?,
        };
        let diff_ids = ImageConfig::parse(&config)?.rootfs.diff_ids;
        let layers = manifest.filesystem_layers(diff_ids.len())?;
        let chain = self.layer_chain(&Digest::of(&config), diff_ids);
        let finished = watch::Sender::new(0);
        let pull =
            LayerPull { store: self, repository: &repository, chain, finished, first_error: FirstError::default() };
        let mut tasks = Vec::new();
        for (index, layer) in layers.into_iter().enumerate() {
            tasks.push(pull.run(index, layer).boxed());
        }
        // All run to their end, even after a failure, so that each removes its temporary files.
        futures::stream::iter(tasks).buffer_unordered(CONCURRENT_DOWNLOADS_MAX).for_each(|()| async {}).await;
        pull.first_error.check()?;
        let (store, names, chain) = (self.clone(), names_of(reference, &digest), pull.chain);
        blocking(move || store.register(&manifest_bytes, &config, &chain, &names)).await
    }
}

impl LayerPull<'_> {
    async fn run(&self, index: usize, layer: &Descriptor) {
        // Another pull may be fetching the same layer. Its holder waits only for lower layers, so this cannot deadlock.
        let lock = self.store.layer_lock(&self.chain.ids[index]);
        let guard = lock.lock().await;
        if !self.store.has_layer(&self.chain.ids[index])
            && let Err(error) = self.fetch(index, layer).await
        {
            self.first_error.record(error);
        }
        drop(guard);
        self.wait_for_lower_layers(index).await;
        self.finished.send_replace(index + 1);
    }

    async fn wait_for_lower_layers(&self, index: usize) {
        // Fails only without a sender, which `self` holds.
        self.finished.subscribe().wait_for(|finished| *finished >= index).await.ok();
    }

    async fn fetch(&self, index: usize, layer: &Descriptor) -> Result<()> {
        self.first_error.check()?;
        let parent = index.checked_sub(1).map(|parent| &self.chain.ids[parent]);
        let path = self.store.partial_path(&layer.digest.chained_to(parent));
        download(self.repository, layer, &path, &self.first_error).await?;
        self.wait_for_lower_layers(index).await;
        let result = match self.first_error.check() {
            // The next attempt of the pull will use this download.
            Err(error @ Error::Registry(_)) => return Err(error),
            Err(error) => Err(error),
            Ok(()) => {
                let (store, chain, path) = (self.store.clone(), self.chain.clone(), path.clone());
                blocking(move || {
                    store.put_layer(File::open(&path).context(|| format!("open {}", path.display()))?, &chain, index)
                })
                .await
            }
        };
        host_fs::remove_all(&path)?;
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

/// Follows indexes to the manifest for this machine. Returns its bytes and its parsed form.
async fn platform_manifest(repository: &Repository<'_>, mut bytes: Vec<u8>) -> Result<(Vec<u8>, Manifest)> {
    for _ in 0..INDEX_DEPTH_MAX {
        let index = match Document::parse(&bytes)? {
            Document::Manifest(manifest) => return Ok((bytes, *manifest)),
            Document::Index(index) => index,
        };
        let entry = index.select(|_| true)?;
        bytes = match entry.inline_content() {
            Some(content) => content,
            None => repository.manifest(&entry.digest).await?,
        };
    }
    Err(Error::Corrupt("image indexes are nested too deeply".into()))
}
