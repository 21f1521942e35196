//! The image store: blobs by digest, and one directory per unpacked layer.

use std::collections::BTreeMap;
use std::fs::File;
use std::hash::{BuildHasher, RandomState};
use std::io::Read;
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, Weak};

use coracle_host::{Context, fs as host_fs};

use crate::digest::{Hasher, Hashing};
use crate::index::{add_names, not_found};
use crate::index_file::CachedIndex;
use crate::locks::{Key, Locks};
use crate::manifest::Manifest;
use crate::{
    Claim, Config, Digest, Error, ImageConfig, ImageRecord, LayerExchange, Platform, Reference, Result, go_json,
};

/// Maximum size of a manifest, index or configuration.
pub(crate) const DOCUMENT_BYTES_MAX: u64 = 8 << 20;

/// The images of this machine. Cheap to clone. Several processes may have the same directory open.
#[derive(Clone)]
pub struct ImageStore {
    pub(crate) inner: Arc<Inner>,
}

pub(crate) struct Inner {
    config: Config,
    pub index: Mutex<CachedIndex>,
    /// The bytes and inodes of the layer directories whose size could not be stored, as on a full disk.
    pub unsaved_sizes: Mutex<BTreeMap<String, (u64, u64)>>,
    pub exchange: Mutex<Option<Weak<dyn LayerExchange>>>,
    /// Part of the name of each temporary file. Process IDs are not unique across PID namespaces.
    owner: String,
    /// Shows other processes that the temporary files of `owner` are in use.
    _owner_lock: Locks,
    temporary_count: AtomicU64,
}

/// The layers of an image that is being pulled, loaded or built.
///
/// The directory of a layer depends on the layers below it, through implicit parents, hard links and whiteouts. So it
/// is named by its chain ID.
#[derive(Clone)]
pub(crate) struct LayerChain {
    pub diff_ids: Vec<Digest>,
    /// Names of the directories.
    pub ids: Vec<Digest>,
    pub claim: Claim,
}

/// A path in the store's file system. What is there is removed on drop, or after a crash by the next process.
#[derive(Debug)]
pub struct Temporary(PathBuf);

impl Temporary {
    /// Returns the path, which is valid until this is dropped.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.0
    }

    /// Creates a file at this path, for reading and writing.
    pub fn create_file(&self) -> Result<File> {
        let file = File::options().read(true).write(true).create_new(true).open(&self.0);
        Ok(file.context(|| format!("create {}", self.0.display()))?)
    }

    /// Creates a directory at this path that only its owner can enter.
    pub fn create_dir(&self) -> Result<()> {
        Ok(std::fs::DirBuilder::new().mode(0o700).create(&self.0).context(|| format!("create {}", self.0.display()))?)
    }
}

impl Drop for Temporary {
    fn drop(&mut self) {
        if let Err(error) = host_fs::remove_all(&self.0) {
            tracing::warn!(%error, "failed to remove temporary files");
        }
    }
}

pub(crate) fn to_json(value: &impl serde::Serialize) -> Result<Vec<u8>> {
    coracle_json::to_vec(value).map_err(|error| Error::Corrupt(format!("encode an image document: {error}")))
}

impl ImageStore {
    /// Opens or creates the store, removes temporary files left by a crash, and restores a damaged index.
    pub fn open(config: Config) -> Result<Self> {
        // Layers may have secrets and setuid programs.
        let mut builder = std::fs::DirBuilder::new();
        let created = std::os::unix::fs::DirBuilderExt::mode(builder.recursive(true), 0o700).create(&config.dir);
        created.context(|| format!("create {}", config.dir.display()))?;
        if let Err(error) = coracle_files::make_private(&config.dir) {
            coracle_tasks::warn_limited!(%error, "failed to close the images to other users");
        }

        for name in ["blobs/sha256", "layers", "leases", "tmp"] {
            let path = config.dir.join(name);
            std::fs::create_dir_all(&path).context(|| format!("create {}", path.display()))?;
        }
        let store = Self::open_existing(config)?;
        store.current_index()?;
        store.remove_stale_temporary_files()?;
        store.repair_index();
        Ok(store)
    }

    /// Opens a store that exists, and repairs nothing. The index is read at its first use, so the cost of working with one
    /// lease does not grow with the number of images.
    pub fn open_existing(config: Config) -> Result<Self> {
        crate::owner::prepare_store(&config.dir)?;
        let owner = format!("{:016x}", RandomState::new().hash_one(()));
        let owner_lock = Locks::new(&config.dir)?;
        owner_lock.share(Key::Temporary(&owner))?;
        let inner = Inner {
            index: Mutex::default(),
            config,
            unsaved_sizes: Mutex::default(),
            exchange: Mutex::default(),
            owner,
            _owner_lock: owner_lock,
            temporary_count: AtomicU64::new(0),
        };
        Ok(Self { inner: Arc::new(inner) })
    }

    /// Returns the settings that the store was opened with.
    #[must_use]
    pub fn config(&self) -> &Config {
        &self.inner.config
    }

    /// Returns the store's root directory.
    #[must_use]
    pub fn dir(&self) -> &Path {
        &self.inner.config.dir
    }

    /// The configuration of an image.
    pub fn image_config(&self, id: &Digest) -> Result<ImageConfig> {
        ImageConfig::parse(&self.read_blob(id, DOCUMENT_BYTES_MAX)?)
    }

    /// Returns whether an image is readable and has no [`Platform::mismatch`].
    #[must_use]
    pub fn suits(&self, image: &ImageRecord, platform: &Platform) -> bool {
        self.image_config(&image.id).is_ok_and(|config| platform.mismatch("", &config).is_none())
    }

    /// Returns the directories of `layers`, in the same order.
    #[must_use]
    pub fn layer_dirs(&self, layers: &[Digest]) -> Vec<PathBuf> {
        layers.iter().map(|id| self.layer_dir(id)).collect()
    }

    pub(crate) fn manifest(&self, image: &ImageRecord) -> Result<Manifest> {
        parse_manifest(&self.read_blob(&image.manifest, DOCUMENT_BYTES_MAX)?)
    }

    pub(crate) fn has_blob(&self, digest: &Digest) -> bool {
        self.blob_path(digest).is_file()
    }

    pub(crate) fn layer_dir(&self, id: &Digest) -> PathBuf {
        self.dir().join("layers").join(id.hex())
    }

    /// Returns whether the layer is unpacked.
    pub fn has_layer(&self, id: &Digest) -> bool {
        self.layer_dir(id).is_dir()
    }

    pub(crate) fn blob_path(&self, digest: &Digest) -> PathBuf {
        self.dir().join("blobs/sha256").join(digest.hex())
    }

    pub(crate) fn read_blob(&self, digest: &Digest, bytes_max: u64) -> Result<Vec<u8>> {
        let path = self.blob_path(digest);
        let mut content = Vec::new();
        let file = File::open(&path).context(|| format!("open {}", path.display()))?;
        file.take(bytes_max).read_to_end(&mut content).context(|| format!("read {}", path.display()))?;
        if Digest::of(&content) != *digest {
            return Err(Error::Corrupt(format!("content of {} does not match its digest", path.display())));
        }
        Ok(content)
    }

    /// Returns an unused path. `name` must not end in `.partial`.
    #[must_use]
    pub fn temporary(&self, name: &str) -> Temporary {
        Temporary(self.temporary_path(name))
    }

    pub(crate) fn temporary_path(&self, name: &str) -> PathBuf {
        let number = self.inner.temporary_count.fetch_add(1, Ordering::Relaxed);
        self.dir().join("tmp").join(format!("{name}-{}-{number}", self.inner.owner))
    }

    /// Makes a complete file in the store's file system the blob `digest`, which must be claimed.
    pub(crate) fn adopt_blob(&self, path: &Path, digest: &Digest) -> Result<()> {
        let action = || format!("write {}", self.blob_path(digest).display());
        File::open(path).and_then(|file| file.sync_all()).context(action)?;
        Ok(std::fs::rename(path, self.blob_path(digest)).context(action)?)
    }

    /// Copies a stream into a blob while garbage collection is paused. Returns its digest and size.
    /// Fails if it does not have the `expected` digest.
    pub(crate) fn copy_blob(&self, mut content: impl Read, expected: Option<&Digest>) -> Result<(Digest, u64)> {
        let temporary = self.temporary("blob");
        let hasher = expected.map_or_else(Hasher::default, Digest::hasher);
        let mut writer = Hashing::new(temporary.create_file()?, hasher);
        let mut reader = std::io::BufReader::with_capacity(crate::compression::BUFFER_BYTES, &mut content);
        std::io::copy(&mut reader, &mut writer).context(|| format!("write {}", temporary.path().display()))?;
        let digest = writer.hasher.finish();
        if let Some(expected) = expected.filter(|expected| **expected != digest) {
            return Err(Error::Corrupt(format!("blob {expected} does not match its digest")));
        }
        self.adopt_blob(temporary.path(), &digest)?;
        Ok((digest, writer.bytes))
    }

    /// Stores a document, or repairs it, while the index is locked; returns its digest.
    pub(crate) fn put_blob(&self, content: &[u8]) -> Result<Digest> {
        let digest = Digest::of(content);
        let path = self.blob_path(&digest);
        if !std::fs::read(&path).is_ok_and(|stored| stored == content) {
            host_fs::replace(&path, content, true)?;
        }
        Ok(digest)
    }

    /// Returns the path of an unfinished download.
    pub(crate) fn partial_path(&self, key: &Digest) -> PathBuf {
        self.dir().join("tmp").join(format!("{}.partial", key.hex()))
    }

    /// Returns the layer directories for the image `id`. An image that is already in the store keeps its own.
    pub(crate) fn layer_chain(&self, id: &Digest, diff_ids: Vec<Digest>) -> Result<LayerChain> {
        if let Some(ImageRecord { layers: ids, .. }) = self.find(id.as_str()) {
            let claim = self.try_claim(&ids)?;
            if self.is_unpacked(&ids) && ids.len() == diff_ids.len() {
                return Ok(LayerChain { diff_ids, ids, claim });
            }
        }
        let mut ids: Vec<Digest> = Vec::new();
        for diff_id in &diff_ids {
            ids.push(diff_id.chained_to(ids.last()));
        }
        Ok(LayerChain { claim: self.try_claim(&ids)?, diff_ids, ids })
    }

    fn is_unpacked(&self, layers: &[Digest]) -> bool {
        !layers.is_empty() && layers.iter().all(|id| self.has_layer(id))
    }

    /// Stores the documents of an image whose layers are unpacked. Returns its record, which is not in the index yet.
    pub(crate) fn put_documents(
        &self,
        _index: &Locks,
        manifest: &[u8],
        config: &[u8],
        chain: &LayerChain,
    ) -> Result<ImageRecord> {
        let user = ImageConfig::parse(config)?.config.user;
        let document = parse_manifest(manifest)?;
        let layers_size = document.layers.iter().fold(0_u64, |sum, layer| sum.saturating_add(layer.size));
        let id = self.put_blob(config)?;
        let mut layers = chain.ids.clone();
        if layers.is_empty() {
            // An overlay needs a lower directory.
            layers.push(Digest::of(b""));
            create_layer_dir(&self.layer_dir(&layers[0]))?;
        }
        // The content may come from a process that has renamed it and not synced yet, or was killed in between.
        ["layers", "blobs/sha256"].iter().try_for_each(|name| host_fs::sync_dir(&self.dir().join(name)))?;
        if let Some(missing) = layers.iter().find(|layer| !self.has_layer(layer)) {
            return Err(Error::Corrupt(format!("image {id} lacks layer {missing}")));
        }
        Ok(ImageRecord {
            id,
            manifest: self.put_blob(manifest)?,
            size: layers_size.saturating_add((manifest.len() + config.len()) as u64),
            layers,
            tags: Default::default(),
            digests: Default::default(),
            pinned: false,
            superseded: false,
            copied: false,
            foreign: false,
            user,
        })
    }

    /// Adds an image whose layers are unpacked to the index, under the tags and digests `names`.
    pub(crate) fn register(
        &self,
        manifest: &[u8],
        config: &[u8],
        chain: &LayerChain,
        names: &[Reference],
        pin: bool,
    ) -> Result<ImageRecord> {
        let lock = self.lock_index()?;
        let new = self.put_documents(&lock, manifest, config, chain)?;
        let id = new.id.clone();

        // One configuration may come with several manifests. Prefer one that can be pushed, then one known by digest.
        let has_digest = names.iter().any(|name| name.digest.is_some());
        self.update_locked_index(&lock, |index| {
            let record = index.images.entry(id.clone()).or_insert_with(|| new.clone());
            if self.can_save(&new) && (has_digest || !self.can_save(record)) {
                (record.manifest, record.size) = (new.manifest, new.size);
            }
            record.layers = new.layers;
            record.pinned |= pin;
            record.superseded = false;
            add_names(index, &id, names);
        })?;
        self.find(id.as_str()).ok_or_else(|| not_found(id.as_str()))
    }

    pub(crate) fn is_complete(&self, image: &ImageRecord, needs_archives: bool) -> bool {
        self.is_unpacked(&image.layers)
            && self.image_config(&image.id).is_ok()
            && (!needs_archives || self.can_save(image))
    }

    /// If the store has a complete image under the name or ID `image`, gives it `names` too and returns it.
    pub(crate) fn add_names_if_present(
        &self,
        image: &str,
        names: &[Reference],
        needs_archives: bool,
    ) -> Result<Option<ImageRecord>> {
        let Some(record) = self.find(image).filter(|it| self.is_complete(it, needs_archives)) else { return Ok(None) };
        self.update_index(|index| add_names(index, &record.id, names))?;
        Ok(self.find(record.id.as_str()))
    }
}

pub(crate) fn parse_manifest(bytes: &[u8]) -> Result<Manifest> {
    go_json::decode(bytes).map_err(|error| Error::Corrupt(format!("unreadable image manifest: {error}")))
}

/// Creates the root of a layer with mode 0755, whatever the umask.
pub(crate) fn create_layer_dir(dir: &Path) -> Result<()> {
    let created =
        std::fs::create_dir_all(dir).and_then(|()| std::fs::set_permissions(dir, PermissionsExt::from_mode(0o755)));
    Ok(created.context(|| format!("create {}", dir.display()))?)
}
