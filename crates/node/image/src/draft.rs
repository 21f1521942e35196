//! Makes a new image from a parent, layers and a configuration.

mod format;
mod inline_cache;

use std::fs::File;
use std::path::{Path, PathBuf};

use coracle_host::Context;
use serde::{Deserialize, Serialize};

pub use self::format::MediaTypes;
pub use self::inline_cache::InlineCache;
use self::inline_cache::Step;
use crate::cache::CacheEntry;
use crate::diff::write_diff;
use crate::manifest::{Descriptor, LAYERS_MAX, OCI_LAYER_GZIP, RootFs};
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
    pub diff_id: Digest,
    pub blob: Digest,
    pub size: u64,
    pub media_type: String,
}

/// An image under construction. Its layers are protected from garbage collection while it exists.
#[derive(Clone)]
pub struct Draft {
    /// [`Self::finish`] fills in `rootfs`, `created` and the times that `history` lacks.
    pub config: ImageConfig,
    /// Steps of other images, which count unless the store's cache has a later execution.
    pub imported_cache: InlineCache,
    /// Whether the image gets a list of its steps, for [`InlineCache`].
    pub exports_cache: bool,
    /// `None` for OCI's, unless the store has the same image with Docker's.
    pub media_types: Option<MediaTypes>,
    store: ImageStore,
    layers: Vec<Layer>,
    /// How many of the layers are the parent's.
    parent_layers: usize,
    claim: Claim,
    /// Those since the parent, including the ones that changed no files.
    steps: Vec<Step>,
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
            return Ok(Draft::new(self, config, Vec::new(), self.try_claim([])?));
        };
        let parent = &self.repaired(parent.clone());
        let claim = self.claim_image(parent)?;
        let mut config = self.image_config(&parent.id)?;
        let manifest = self.manifest(parent)?;
        let blobs = manifest.filesystem_layers(config.rootfs.diff_ids.len())?;
        let layer = |((id, diff_id), blob): ((&Digest, &Digest), &Descriptor)| Layer {
            id: id.clone(),
            diff_id: diff_id.clone(),
            blob: blob.digest.clone(),
            size: blob.size,
            media_type: blob.media_type.clone(),
        };
        let layers: Vec<_> = parent.layers.iter().zip(&config.rootfs.diff_ids).zip(blobs).map(layer).collect();
        // Other tools expect one history entry for each layer.
        let described = config.history.iter().filter(|entry| !entry.empty_layer).count();
        let filler = History { created: config.created.clone(), ..History::default() };
        config.history.extend(std::iter::repeat_n(filler, layers.len().saturating_sub(described)));
        Ok(Draft::new(self, config, layers, claim))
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
        let entry = CacheEntry::step(self.store_layer(writer, archive.path())?, now());
        let key = self.scoped(cache_key.as_ref().unwrap_or(&Digest::of(b"")));
        if cache_key.is_some() {
            self.store.put_cache_entry(&key, &entry)?;
        }
        Ok(self.push(history, key, entry)?)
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
        let key = self.scoped(cache_key);
        let Some(entry) = self.cache_entry(&key)? else { return Ok(false) };
        if let Some(layer) = &entry.layer {
            self.claim.add(&layer.id)?;
            self.claim.add(&layer.blob)?;
            let fits = layer.id == layer.diff_id.chained_to(self.chain_id().as_ref());
            if !fits || !self.store.has_layer(&layer.id) || !self.store.has_blob(&layer.blob) {
                return Ok(false);
            }
        }
        self.push(history.clone(), key, entry).map(|()| true)
    }

    /// Adds the image to the store, pinned. The same steps and configuration give the same image ID. Blocks.
    pub fn finish(mut self, names: &[Reference]) -> Result<ImageRecord> {
        let key = self.scoped(&Digest::of(&to_json(&self.config)?));
        let entry = match self.cache_entry(&key)? {
            Some(entry) => entry,
            None => {
                let entry = CacheEntry::step(None, now());
                self.store.put_cache_entry(&key, &entry)?;
                self.store.expire_cache()?;
                entry
            }
        };
        self.steps.push(Step { key, created: entry.created.clone(), layer: None });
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

    fn new(store: &ImageStore, config: ImageConfig, layers: Vec<Layer>, claim: Claim) -> Self {
        Self {
            config,
            imported_cache: InlineCache::default(),
            exports_cache: false,
            media_types: None,
            store: store.clone(),
            parent_layers: layers.len(),
            layers,
            claim,
            steps: Vec::new(),
        }
    }

    /// Derives a key from the step before, whose time tells two executions with the same inputs apart.
    fn scoped(&self, cache_key: &Digest) -> Digest {
        let before = match self.steps.last() {
            Some(step) => format!("{} {}", step.key, step.created),
            None => self.chain_id().map_or_else(String::new, |id| id.to_string()),
        };
        Digest::of(format!("{KEY_VERSION} {before} {cache_key}").as_bytes())
    }

    fn cache_entry(&self, key: &Digest) -> Result<Option<CacheEntry>> {
        let stored = self.store.cache_entry(key);
        let Some(imported) = self.imported_cache.get(key) else { return Ok(stored) };
        match stored {
            // Otherwise an older image would undo what `--no-cache` has refreshed.
            Some(stored) if stored.is_later_than(&imported) => return Ok(Some(stored)),
            Some(_) => {}
            None => self.store.put_cache_entry(key, &imported)?,
        }
        Ok(Some(imported))
    }

    fn push(&mut self, history: History, key: Digest, entry: CacheEntry) -> Result<()> {
        if entry.layer.is_some() && self.layers.len() >= LAYERS_MAX {
            return Err(Error::TooLarge(format!("image has more than {LAYERS_MAX} layers")));
        }

        let layer = entry.layer.as_ref().map(|_| self.layers.len());
        self.steps.push(Step { key, created: entry.created.clone(), layer });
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
        self.config.inline_cache = self.steps.iter().filter(|_| self.exports_cache).map(Step::encode).collect();

        let config = to_json(&self.config)?;
        let manifest = self.media_types.unwrap_or(MediaTypes::Oci).manifest(&config, &self.layers)?;
        let digest = Digest::of(&manifest);
        self.claim.add(&digest)?;
        let mut image = self.store.register(&manifest, &config, &chain, names, true)?;
        if self.media_types.is_some() {
            self.store.update_record(&image.id, &|record| record.manifest = digest.clone())?;
            image.manifest = digest;
        }
        Ok(image)
    }
}

fn now() -> String {
    jiff::Timestamp::now().to_string()
}
