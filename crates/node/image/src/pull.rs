//! Pulls an image: resolves the reference, gets its documents, and adds it to the index when its layers are unpacked.

use crate::blobs::Supplier;
use crate::manifest::{Document, INDEX_DEPTH_MAX, Manifest};
use crate::progress::Progress;
use crate::pull_layers::LayerPull;
use crate::registry::{Repository, Resolved};
use crate::store::LayerChain;
use crate::{
    Credentials, Digest, Error, ImageConfig, ImageRecord, ImageStore, Platform, Reference, Result, blocking, hosts,
    silent_mirrors,
};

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

impl ImageStore {
    /// Pulls and unpacks an image, or the parts of it that are missing. `credentials` are for the registry in `name`.
    pub async fn pull(&self, name: &str, credentials: &Credentials) -> Result<ImageRecord> {
        Ok(self.pull_with(name, credentials, &PullOptions::default()).await?.image)
    }

    /// Like [`Self::pull`], with options.
    pub async fn pull_with(&self, name: &str, credentials: &Credentials, options: &PullOptions) -> Result<Pulled> {
        self.pull_for(None, name, credentials, options).await
    }

    /// Like [`Self::pull_with`], for any platform. An image for another machine is [`ImageRecord::foreign`].
    ///
    /// Without a platform, an index gives this machine's image, and a single manifest may be for any machine.
    #[coracle_tasks::boxed]
    pub async fn pull_for(
        &self,
        platform: Option<&Platform>,
        name: &str,
        credentials: &Credentials,
        options: &PullOptions,
    ) -> Result<Pulled> {
        let reference = Reference::parse(name)?;
        let action = format!("failed to pull and unpack image \"{reference}\"");
        self.pull_reference(platform, &reference, credentials, options).await.map_err(|error| error.during(&action))
    }

    /// Returns the digest and the content of a registry's manifest or index, and for a manifest its configuration.
    pub async fn describe_remote(
        &self,
        reference: &Reference,
        credentials: &Credentials,
    ) -> Result<(Digest, Vec<u8>, Option<ImageConfig>)> {
        let repository = self.repository(reference, credentials).await?;
        let (digest, root) = root_document(&repository, reference, repository.resolve().await?).await?;
        let Document::Manifest(manifest) = Document::parse(&root)? else { return Ok((digest, root, None)) };
        let config = ImageConfig::parse(&repository.small_blob(&manifest.config.digest).await?)?;
        Ok((digest, root, Some(config)))
    }

    pub(crate) async fn repository<'a>(
        &'a self,
        reference: &'a Reference,
        credentials: &'a Credentials,
    ) -> Result<Repository<'a>> {
        let store = self.clone();
        let registry = reference.registry.clone();
        let endpoints = blocking(move || {
            let mut endpoints = hosts::endpoints(store.config(), &registry)?;
            silent_mirrors::recall(store.config(), &mut endpoints);
            Ok(endpoints)
        });
        let endpoints = endpoints.await?;
        Ok(Repository::new(endpoints, self.config(), reference, credentials))
    }

    async fn pull_reference(
        &self,
        requested: Option<&Platform>,
        reference: &Reference,
        credentials: &Credentials,
        options: &PullOptions,
    ) -> Result<Pulled> {
        let repository = self.repository(reference, credentials).await?;
        let unresolved = |error: Error| error.during(&format!("failed to resolve reference \"{reference}\""));
        let resolved = repository.resolve().await.map_err(unresolved)?;
        let platform = &requested.cloned().unwrap_or_else(Platform::native);
        let required = requested.cloned();
        let store = self.clone();
        let names = names_of(reference, &resolved.digest);
        let keep = options.keep;
        let reuse = move || match store.find(&names[0].to_string()).filter(|image| !image.foreign) {
            Some(image) if required.is_some_and(|platform| !store.suits(&image, &platform)) => Ok(None),
            Some(image) => store.add_names_if_present(image.id.as_str(), &names, keep),
            None => Ok(None),
        };
        if platform.is_native()
            && let Some(mut image) = blocking(reuse).await?
        {
            if keep {
                let store = self.clone();
                let id = image.id.clone();
                blocking(move || store.pin(id.as_str())).await?;
                image.pinned = true;
            }
            return Ok(Pulled { image, digest: resolved.digest, up_to_date: true });
        }
        let (digest, root) = root_document(&repository, reference, resolved).await.map_err(unresolved)?;
        let content = Content::download(&repository, root, platform).await?;
        let foreign = !platform.is_native();
        if let Some(reason) = platform.mismatch(&reference.familiar(), &ImageConfig::parse(&content.config)?)
            && requested.is_some()
        {
            return Err(Error::NotFound(format!("no match for platform in manifest: {platform}: {reason}")));
        }

        // Pods may know this machine's image by the digest of the index.
        let named =
            if foreign && reference.digest.is_none() { Digest::of(&content.manifest_bytes) } else { digest.clone() };
        let image =
            self.pull_content(Supplier::Registry(&repository), content, names_of(reference, &named), options).await?;
        if image.foreign != foreign {
            let store = self.clone();
            let id = image.id.clone();
            blocking(move || store.update_record(&id, &|record| record.foreign = foreign)).await?;
        }
        Ok(Pulled { up_to_date: foreign && image.foreign, image: ImageRecord { foreign, ..image }, digest })
    }

    /// Downloads and unpacks the layers of an image, and adds it to the index.
    pub(crate) async fn pull_content(
        &self,
        supplier: Supplier<'_>,
        content: Content,
        names: Vec<Reference>,
        options: &PullOptions,
    ) -> Result<ImageRecord> {
        let chain = self.pull_layers(supplier, &content, options).await?;
        let store = self.clone();
        let keep = options.keep;
        blocking(move || store.register(&content.manifest_bytes, &content.config, &chain, &names, keep)).await
    }

    pub(crate) async fn pull_layers(
        &self,
        supplier: Supplier<'_>,
        content: &Content,
        options: &PullOptions,
    ) -> Result<LayerChain> {
        let Content { manifest, manifest_bytes, config, downloads_all } = content;
        let diff_ids = ImageConfig::parse(config)?.rootfs.diff_ids;
        let layers = manifest.filesystem_layers(diff_ids.len())?;
        let chain = self.layer_chain(&Digest::of(config), diff_ids)?;
        for layer in &layers {
            chain.claim.add(&layer.digest)?;
        }
        let shared = match supplier {
            Supplier::Registry(Repository { reference, .. }) => {
                self.begin_shared_pull(reference.name(), [manifest_bytes, config], &layers)
            }
            Supplier::Peer(_) => None,
        };
        LayerPull { store: self, supplier, shared, downloads_all: *downloads_all, options, chain: &chain }
            .run(&layers)
            .await?;
        Ok(chain)
    }
}

impl Content {
    /// Gets the documents for a platform, starting from the manifest or index `root`.
    pub async fn download(repository: &Repository<'_>, root: Vec<u8>, platform: &Platform) -> Result<Self> {
        let (manifest_bytes, manifest) = platform_manifest(repository, root, platform).await?;
        // Even if the store has it: it may be that of a private image.
        let config = match manifest.config.inline_content() {
            Some(config) => config,
            None => repository.small_blob(&manifest.config.digest).await?,
        };
        Ok(Self { manifest, manifest_bytes, config, downloads_all: false })
    }
}

/// Returns the names that a pull gives its image, the digest first.
fn names_of(reference: &Reference, digest: &Digest) -> Vec<Reference> {
    let by_digest = Reference { tag: None, digest: Some(digest.clone()), ..reference.clone() };
    // A tag beside a digest was not resolved, so it may stand for another image.
    [by_digest].into_iter().chain(reference.digest.is_none().then(|| reference.clone())).collect()
}

/// Returns the digest and the content of the manifest or index that the reference names.
pub(crate) async fn root_document(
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
