//! Makes a new image from a parent, layers and a configuration.

use std::fs::File;
use std::path::{Path, PathBuf};

use coracle_host::Context;
use serde::{Deserialize, Serialize};

use crate::cache::CacheEntry;
use crate::diff::write_diff;
use crate::import::manifest_of;
use crate::manifest::{Descriptor, LAYERS_MAX, OCI_LAYER, OCI_LAYER_GZIP, OCI_LAYER_ZSTD, RootFs};
use crate::store::{LayerChain, to_json};
use crate::{
    Claim, Digest, Error, History, ImageConfig, ImageRecord, ImageStore, LayerWriter, Reference, Result, Tree,
};

/// Part of every cache key. Earlier keys ignored the steps that changed no files, so their entries may be stale.
const KEY_VERSION: u32 = 2;

/// A layer of a draft.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Layer {
    /// The name of its directory.
    pub id: Digest,
    diff_id: Digest,
    pub blob: Digest,
    size: u64,
    media_type: String,
}

/// An image under construction. Its layers are protected from garbage collection while it exists.
#[derive(Clone)]
pub struct Draft {
    /// [`Self::finish`] fills in `rootfs`, `created` and the times that `history` lacks.
    pub config: ImageConfig,
    store: ImageStore,
    layers: Vec<Layer>,
    claim: Claim,
    /// Identifies the execution of the last step, which may have changed only a cache mount.
    last_step: Option<Digest>,
}

/// The changes of a container that become an image.
pub struct Commit<'a> {
    /// The image that the container was created from.
    pub parent: &'a ImageRecord,
    /// The upper directory of an overlay without `redirect_dir` and `metacopy`.
    pub upper: &'a Path,
    /// See [`crate::changes`].
    pub exclude: &'a [PathBuf],
    /// The parent's configuration with any changes.
    pub config: ImageConfig,
    /// The entry to append to the parent's history.
    pub history: History,
    /// The names to give the new image.
    pub names: &'a [Reference],
}

impl ImageStore {
    /// Starts an image on top of `parent`, or from scratch.
    pub fn draft(&self, parent: Option<&ImageRecord>) -> Result<Draft> {
        let Some(parent) = parent else {
            let architecture = coracle_host::info::architecture().to_owned();
            let config = ImageConfig { architecture, os: "linux".to_owned(), ..ImageConfig::default() };
            return Ok(Draft {
                config,
                store: self.clone(),
                layers: Vec::new(),
                claim: self.try_claim([])?,
                last_step: None,
            });
        };
        let claim = self.claim_image(parent)?;
        let (mut config, manifest) = (self.image_config(&parent.id)?, self.manifest(parent)?);
        let blobs = manifest.filesystem_layers(config.rootfs.diff_ids.len())?;
        let layer = |((id, diff_id), blob): ((&Digest, &Digest), &Descriptor)| Layer {
            id: id.clone(),
            diff_id: diff_id.clone(),
            blob: blob.digest.clone(),
            size: blob.size,
            media_type: oci_media_type(&blob.media_type).to_owned(),
        };
        let layers: Vec<_> = parent.layers.iter().zip(&config.rootfs.diff_ids).zip(blobs).map(layer).collect();
        // Other tools expect one history entry for each layer.
        let described = config.history.iter().filter(|entry| !entry.empty_layer).count();
        let filler = History { created: config.created.clone(), ..History::default() };
        config.history.extend(std::iter::repeat_n(filler, layers.len().saturating_sub(described)));
        Ok(Draft { config, store: self.clone(), layers, claim, last_step: None })
    }

    /// Makes a pinned image of a container's changes. Blocks.
    pub fn commit(&self, commit: Commit<'_>) -> Result<ImageRecord> {
        let mut draft = self.draft(Some(commit.parent))?;
        draft.config = ImageConfig { history: std::mem::take(&mut draft.config.history), ..commit.config };
        if !commit.history.author.is_empty() {
            draft.config.author.clone_from(&commit.history.author);
        }
        draft.add_diff(commit.history, None, commit.upper, commit.exclude)?;
        draft.register(&now(), commit.names)
    }
}

impl Draft {
    /// Returns the files of the image so far.
    #[must_use]
    pub fn tree(&self) -> Tree {
        Tree(self.store.layer_dirs(&self.layers.iter().map(|layer| layer.id.clone()).collect::<Vec<_>>()))
    }

    /// Returns a digest that identifies the files of the image so far, or `None` if it has no layers.
    #[must_use]
    pub fn chain_id(&self) -> Option<Digest> {
        self.layers.iter().fold(None, |parent, layer| Some(layer.diff_id.chained_to(parent.as_ref())))
    }

    /// Adds the layer that `write` produces, unless it is empty. `write` may return a key to cache it under. Blocks.
    pub fn add_layer<E: From<Error>>(
        &mut self,
        history: History,
        write: impl FnOnce(&mut LayerWriter) -> std::result::Result<Option<Digest>, E>,
    ) -> std::result::Result<(), E> {
        let archive = self.store.temporary("archive");
        let mut writer = LayerWriter::new(archive.create_file()?);
        let cache_key = write(&mut writer)?;
        let entry = CacheEntry { layer: self.store_layer(writer, archive.path())?, created: now() };
        if let Some(key) = &cache_key {
            self.store.put_cache_entry(&self.scoped(key), &entry)?;
        }
        Ok(self.push(history, cache_key.as_ref(), entry)?)
    }

    /// Like [`Self::add_layer`], with the changes in the upper directory of an overlay of this draft.
    pub fn add_diff(
        &mut self,
        history: History,
        cache_key: Option<&Digest>,
        upper: &Path,
        exclude: &[PathBuf],
    ) -> Result<()> {
        let lower = self.tree().0;
        self.add_layer(history, |writer| write_diff(writer, upper, &lower, exclude).map(|()| cache_key.cloned()))
    }

    /// Adds the layer that was made under `cache_key` after the same steps. Returns `false` if there is none.
    pub fn add_cached(&mut self, history: &History, cache_key: &Digest) -> Result<bool> {
        let Some(entry) = self.store.cache_entry(&self.scoped(cache_key)) else { return Ok(false) };
        if let Some(layer) = &entry.layer {
            self.claim.add(&layer.id)?;
            self.claim.add(&layer.blob)?;
            if !self.store.has_layer(&layer.id) || !self.store.has_blob(&layer.blob) {
                return Ok(false);
            }
        }
        self.push(history.clone(), Some(cache_key), entry).map(|()| true)
    }

    /// Adds the image to the store, pinned. The same steps and configuration give the same image ID. Blocks.
    pub fn finish(self, names: &[Reference]) -> Result<ImageRecord> {
        let key = self.scoped(&Digest::of(&to_json(&self.config)?));
        let entry = match self.store.cache_entry(&key) {
            Some(entry) => entry,
            None => {
                let entry = CacheEntry { layer: None, created: now() };
                self.store.put_cache_entry(&key, &entry)?;
                self.store.expire_cache()?;
                entry
            }
        };
        self.register(&entry.created, names)
    }

    /// Like [`Self::finish`], with `time` as that of the image and as the latest in its history.
    pub fn finish_at(mut self, time: jiff::Timestamp, names: &[Reference]) -> Result<ImageRecord> {
        for entry in &mut self.config.history {
            if entry.created.parse::<jiff::Timestamp>().is_ok_and(|created| created > time) {
                entry.created.clear();
            }
        }
        self.register(&time.to_string(), names)
    }

    fn scoped(&self, cache_key: &Digest) -> Digest {
        let key = cache_key.chained_to(self.chain_id().as_ref()).chained_to(self.last_step.as_ref());
        Digest::of(format!("{KEY_VERSION} {key}").as_bytes())
    }

    fn push(&mut self, history: History, cache_key: Option<&Digest>, entry: CacheEntry) -> Result<()> {
        if entry.layer.is_some() && self.layers.len() >= LAYERS_MAX {
            return Err(Error::TooLarge(format!("image has more than {LAYERS_MAX} layers")));
        }

        // The time tells two executions with the same inputs apart.
        self.last_step = Some(self.scoped(&Digest::of(entry.created.as_bytes()).chained_to(cache_key)));
        self.config.history.push(History { created: entry.created, empty_layer: entry.layer.is_none(), ..history });
        self.layers.extend(entry.layer);
        Ok(())
    }

    /// Unpacks the archive as a pull would, so that the image has the same files on every machine.
    fn store_layer(&self, writer: LayerWriter, archive: &Path) -> Result<Option<Layer>> {
        let Some(written) = writer.finish()? else { return Ok(None) };
        let layer = Layer {
            id: written.diff_id.chained_to(self.chain_id().as_ref()),
            diff_id: written.diff_id,
            blob: written.blob,
            size: written.size,
            media_type: OCI_LAYER_GZIP.to_owned(),
        };
        self.claim.add(&layer.id)?;
        self.claim.add(&layer.blob)?;
        let file = File::open(archive).context(|| format!("open {}", archive.display()))?;
        self.store.put_layer(file, &self.chain(Some(&layer)), self.layers.len())?;
        self.store.adopt_blob(archive, &layer.blob)?;
        Ok(Some(layer))
    }

    fn chain(&self, top: Option<&Layer>) -> LayerChain {
        let (ids, diff_ids) = self.layers.iter().chain(top).map(|it| (it.id.clone(), it.diff_id.clone())).unzip();
        LayerChain { diff_ids, ids, claim: self.claim.clone() }
    }

    fn register(mut self, created: &str, names: &[Reference]) -> Result<ImageRecord> {
        let chain = self.chain(None);
        self.config.rootfs = RootFs { kind: "layers".to_owned(), diff_ids: chain.diff_ids.clone() };
        self.config.created = created.to_owned();
        for entry in self.config.history.iter_mut().filter(|entry| entry.created.is_empty()) {
            entry.created = created.to_owned();
        }
        let config = to_json(&self.config)?;
        let blobs = self.layers.iter().map(|layer| Descriptor::new(&layer.media_type, layer.blob.clone(), layer.size));
        self.store.register(&manifest_of(&config, blobs.collect())?, &config, &chain, names, true)
    }
}

/// Returns the OCI equivalent of a layer's media type, because one manifest must not mix them with Docker's.
fn oci_media_type(media_type: &str) -> &'static str {
    match media_type.rsplit(['.', '+']).next() {
        Some("tar") => OCI_LAYER,
        Some("zstd") => OCI_LAYER_ZSTD,
        _ => OCI_LAYER_GZIP,
    }
}

fn now() -> String {
    jiff::Timestamp::now().to_string()
}
