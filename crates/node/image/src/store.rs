//! The image store: an index of images, blobs by digest, and one directory per unpacked layer.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::fs::File;
use std::io::Read;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

use coracle_host::{Context, fs as host_fs};
use coracle_keyring::ConfigFiles;
use serde::{Deserialize, Serialize};

use crate::manifest::Manifest;
use crate::{Digest, Error, ImageConfig, Proxies, Reference, Result, go_json, layer};

/// Version of the on-disk layout; newer versions are rejected.
const LAYOUT_VERSION: u32 = 1;
/// Maximum size of a manifest, index or configuration.
pub(crate) const DOCUMENT_BYTES_MAX: u64 = 8 << 20;

/// How long a partial download is kept for resuming.
const PARTIAL_AGE_MAX: std::time::Duration = std::time::Duration::from_secs(24 * 60 * 60);

/// The store's location and registry settings.
#[derive(Debug, Clone, Default)]
pub struct Config {
    pub dir: PathBuf,
    /// Registries (`host:port`) that are accessed without TLS. Those on this machine need no entry.
    pub insecure_registries: Vec<String>,
    /// Mirror URLs to try before each registry, such as `https://mirror.example` for `docker.io`.
    pub mirrors: BTreeMap<String, Vec<String>>,
    /// HTTP proxy settings.
    pub proxies: Proxies,
    /// A PEM file of root certificates that are trusted in addition to the system's.
    pub ca_file: Option<PathBuf>,
    /// Directories in the layout of containerd's `certs.d`, in order of precedence. They are read at each pull.
    pub hosts_dirs: Vec<PathBuf>,
    /// Where the credentials of mirrors are looked up. Those of the registry itself are an argument of each pull.
    pub node_credentials: ConfigFiles,
}

/// An image in the store.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImageRecord {
    /// Digest of the configuration.
    pub id: Digest,
    pub manifest: Digest,
    /// Total transfer size of the manifest, configuration and layers, in bytes.
    pub size: u64,
    /// Names of the layer directories, the lowest first: chain IDs, or diff IDs in records of release 0.1.
    pub layers: Vec<Digest>,
    /// Full names with a tag.
    pub tags: BTreeSet<String>,
    /// `repository@sha256:...`.
    pub digests: BTreeSet<String>,
    #[serde(default)]
    pub pinned: bool,
    /// The configured user, as a UID or a name.
    #[serde(default)]
    pub user: String,
}

impl ImageRecord {
    /// Whether `image` is this image's id, with or without `sha256:`, and not one of its names.
    #[must_use]
    pub fn is_id(&self, image: &str) -> bool {
        self.id.hex() == image.trim_start_matches("sha256:")
    }
}

#[derive(Debug, Clone, Serialize, Deserialize)]
struct Index {
    version: u32,
    images: BTreeMap<Digest, ImageRecord>,
}

/// The images of this machine. Cheap to clone.
#[derive(Clone)]
pub struct ImageStore {
    inner: Arc<Inner>,
}

struct Inner {
    config: Config,
    index: Mutex<Index>,
    /// Held while garbage collection scans for unreferenced content, but not while it deletes.
    arriving: Mutex<Arrivals>,
    /// Held while registering an image, whose blobs are unreferenced until the index lists them.
    entering: Mutex<()>,
    /// Per-layer locks, so that only one pull fetches a layer at a time.
    turns: Mutex<BTreeMap<Digest, Weak<tokio::sync::Mutex<()>>>>,
    /// Cached bytes and inodes of each layer directory.
    measured: Mutex<BTreeMap<OsString, (u64, u64)>>,
    /// Serializes unpacking, so that the same layer is never unpacked twice concurrently.
    unpacking: Mutex<()>,
    temporary: AtomicU64,
}

/// Protects layers from garbage collection while held, even if their images are removed.
pub type Claim = Arc<Vec<Digest>>;

/// The layers of an image that is being pulled or loaded.
///
/// The directory of a layer depends on the layers below it, through implicit parents, hard links and whiteouts. So it
/// is named by its chain ID.
#[derive(Clone)]
pub(crate) struct LayerChain {
    pub diff_ids: Vec<Digest>,
    /// Names of the directories. They are protected from garbage collection while the chain exists.
    pub ids: Claim,
}

/// Incoming content that the index does not reference yet.
#[derive(Default)]
struct Arrivals {
    /// Number of imports in progress whose layers are not known in advance.
    unnamed: usize,
    /// The layers of each live claim.
    layers: Vec<Weak<Vec<Digest>>>,
}

/// A guard that pauses garbage collection during an import.
pub(crate) struct Arriving(ImageStore);

impl Drop for Arriving {
    fn drop(&mut self) {
        lock(&self.0.inner.arriving).unnamed -= 1;
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl ImageStore {
    /// Opens or creates the store and removes temporary files left by a crash.
    pub fn open(config: Config) -> Result<Self> {
        for folder in ["blobs/sha256", "layers", "tmp"] {
            let path = config.dir.join(folder);
            std::fs::create_dir_all(&path).context(|| format!("create {}", path.display()))?;
        }
        let index = read_index(&config.dir)?;
        let inner = Inner {
            config,
            index: Mutex::new(index),
            arriving: Mutex::default(),
            entering: Mutex::default(),
            turns: Mutex::default(),
            measured: Mutex::default(),
            unpacking: Mutex::default(),
            temporary: AtomicU64::new(0),
        };
        let store = Self { inner: Arc::new(inner) };
        store.clear_temporary()?;
        Ok(store)
    }

    #[must_use]
    pub fn config(&self) -> &Config {
        &self.inner.config
    }

    #[must_use]
    pub fn dir(&self) -> &Path {
        &self.inner.config.dir
    }

    /// Returns all images, sorted by ID.
    #[must_use]
    pub fn list(&self) -> Vec<ImageRecord> {
        self.index().images.values().cloned().collect()
    }

    /// Finds an image by name or ID (with or without the `sha256:` prefix).
    #[must_use]
    pub fn find(&self, image: &str) -> Option<ImageRecord> {
        let index = self.index();
        let id = if image.contains(':') { Digest::parse(image) } else { Digest::parse(&format!("sha256:{image}")) };
        if let Some(record) = id.ok().and_then(|id| index.images.get(&id)) {
            return Some(record.clone());
        }
        let reference = Reference::parse(image).ok()?;
        let name = reference.to_string();
        let by_digest = reference.digest.as_ref().map(|digest| format!("{}@{digest}", reference.name()));
        let fits = |record: &&ImageRecord| match &by_digest {
            Some(digest) => record.digests.contains(digest),
            None => record.tags.contains(&name),
        };
        index.images.values().find(fits).cloned()
    }

    /// Tags an image, moving the tag from any image that had it.
    pub fn tag(&self, image: &str, name: &str) -> Result<()> {
        let record = self.find(image).ok_or_else(|| not_found(image))?;
        let name = Reference::parse(name)?.to_string();
        self.change(|index| add_tag(index, &record.id, &name))
    }

    /// Removes a name, or all names if given an ID; an image without names is removed. [`Self::collect`] deletes the
    /// content. Succeeds if the image does not exist.
    pub fn remove(&self, image: &str) -> Result<()> {
        let Some(record) = self.find(image) else { return Ok(()) };
        let by_id = record.is_id(image);
        let name = Reference::parse(image).ok();
        self.change(|index| {
            let Some(found) = index.images.get_mut(&record.id) else { return };
            if let (false, Some(name)) = (by_id, name) {
                found.tags.remove(&name.to_string());
                if let Some(digest) = &name.digest {
                    found.digests.remove(&format!("{}@{digest}", name.name()));
                }
                // Keep a repository digest only while a tag of that repository remains.
                let prefixes =
                    found.tags.iter().filter_map(|tag| tag.rsplit_once(':')).map(|(name, _)| name.to_owned());
                let prefixes = prefixes.collect::<BTreeSet<_>>();
                let named = |digest: &String| digest.split_once('@').is_some_and(|(name, _)| prefixes.contains(name));
                if found.tags.is_empty() && name.digest.is_none() {
                    found.digests.clear();
                } else if name.digest.is_none() {
                    found.digests.retain(named);
                }
            }
            if by_id || (found.tags.is_empty() && found.digests.is_empty()) {
                index.images.remove(&record.id);
            }
        })
    }

    /// Keeps an image from being removed by garbage collection.
    pub fn pin(&self, image: &str) -> Result<()> {
        let record = self.find(image).ok_or_else(|| not_found(image))?;
        self.change(|index| {
            if let Some(found) = index.images.get_mut(&record.id) {
                found.pinned = true;
            }
        })
    }

    /// The configuration of an image.
    pub fn image_config(&self, id: &Digest) -> Result<ImageConfig> {
        ImageConfig::parse(&self.read_blob(id, DOCUMENT_BYTES_MAX)?)
    }

    /// Returns the directories of `layers`, in the same order.
    #[must_use]
    pub fn layer_dirs(&self, layers: &[Digest]) -> Vec<PathBuf> {
        layers.iter().map(|diff_id| self.layer_dir(diff_id)).collect()
    }

    /// Removes unreferenced blobs and layers, except those that are being pulled, claimed or `in_use`. Does nothing
    /// while images are being loaded. Returns the bytes freed.
    pub fn collect(&self, in_use: impl FnOnce() -> BTreeSet<Digest>) -> Result<u64> {
        let mut rubbish = Vec::new();
        let result = self.set_aside(in_use, &mut rubbish);
        let mut freed = 0;
        for path in rubbish {
            freed += host_fs::disk_usage(&path).0 + path.metadata().map_or(0, |metadata| metadata.len());
            host_fs::remove_all(&path)?;
        }
        result.map(|()| freed)
    }

    /// Moves garbage aside, so that a partly deleted layer is never taken for a complete one and deletion blocks
    /// nothing.
    fn set_aside(&self, in_use: impl FnOnce() -> BTreeSet<Digest>, rubbish: &mut Vec<PathBuf>) -> Result<()> {
        let _nobody_enters = lock(&self.inner.entering);
        let arriving = lock(&self.inner.arriving);
        if arriving.unnamed > 0 {
            return Ok(());
        }
        // Read the claims first: a pull that finishes later is then in the index, and a later container is in use.
        let claimed = arriving.layers.iter().filter_map(Weak::upgrade);
        let mut keep_layers = claimed.flat_map(|layers| layers.to_vec()).collect::<BTreeSet<_>>();
        keep_layers.extend(in_use());
        let mut keep_blobs = BTreeSet::new();
        for record in self.list() {
            keep_blobs.extend([record.id.clone(), record.manifest.clone()]);
            keep_layers.extend(record.layers.iter().cloned());
        }
        for (folder, keep) in [("blobs/sha256", &keep_blobs), ("layers", &keep_layers)] {
            let folder = self.dir().join(folder);
            let keep: BTreeSet<_> = keep.iter().map(Digest::hex).collect();
            for entry in std::fs::read_dir(&folder).context(|| format!("list {}", folder.display()))?.flatten() {
                if entry.file_name().to_str().is_some_and(|name| keep.contains(name)) {
                    continue;
                }
                let place = self.temporary_path("rubbish");
                std::fs::rename(entry.path(), &place).context(|| format!("remove {}", entry.path().display()))?;
                rubbish.push(place);
            }
        }
        Ok(())
    }

    /// Returns the bytes and inodes of all content. Layers are immutable, so each is measured once.
    #[must_use]
    pub fn usage(&self) -> (u64, u64) {
        let (mut bytes, mut inodes) = host_fs::disk_usage(&self.dir().join("blobs"));
        let mut measured = lock(&self.inner.measured);
        let mut still_there = BTreeMap::new();
        for entry in std::fs::read_dir(self.dir().join("layers")).into_iter().flatten().flatten() {
            let name = entry.file_name();
            let usage = measured.get(&name).copied().unwrap_or_else(|| host_fs::disk_usage(&entry.path()));
            bytes += usage.0;
            inodes += usage.1;
            still_there.insert(name, usage);
        }
        *measured = still_there;
        (bytes, inodes)
    }

    /// Disables [`Self::collect`] until the returned guard is dropped.
    pub(crate) fn pause_collection(&self) -> Arriving {
        lock(&self.inner.arriving).unnamed += 1;
        Arriving(self.clone())
    }

    /// Protects these layers from [`Self::collect`] until the returned claim is dropped.
    #[must_use]
    pub fn claim(&self, layers: &[Digest]) -> Claim {
        let claim = Arc::new(layers.to_vec());
        let mut arriving = lock(&self.inner.arriving);
        arriving.layers.retain(|layers| layers.strong_count() > 0);
        arriving.layers.push(Arc::downgrade(&claim));
        claim
    }

    /// Returns the lock to hold while fetching this layer.
    pub(crate) fn layer_lock(&self, digest: &Digest) -> Arc<tokio::sync::Mutex<()>> {
        let mut turns = lock(&self.inner.turns);
        turns.retain(|_, turn| turn.strong_count() > 0);
        if let Some(turn) = turns.get(digest).and_then(Weak::upgrade) {
            return turn;
        }
        let turn = Arc::default();
        turns.insert(digest.clone(), Arc::downgrade(&turn));
        turn
    }

    fn index(&self) -> MutexGuard<'_, Index> {
        lock(&self.inner.index)
    }

    /// Updates the index, on disk first.
    fn change(&self, change: impl FnOnce(&mut Index)) -> Result<()> {
        let mut index = self.index();
        let mut next = index.clone();
        change(&mut next);
        let text =
            coracle_json::to_vec(&next).map_err(|error| Error::Corrupt(format!("write the image index: {error}")))?;
        host_fs::replace(&self.dir().join("index.json"), &text, true)?;
        *index = next;
        Ok(())
    }

    fn layer_dir(&self, diff_id: &Digest) -> PathBuf {
        self.dir().join("layers").join(diff_id.hex())
    }

    pub(crate) fn has_layer(&self, diff_id: &Digest) -> bool {
        self.layer_dir(diff_id).is_dir()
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

    pub(crate) fn temporary_path(&self, name: &str) -> PathBuf {
        let number = self.inner.temporary.fetch_add(1, Ordering::Relaxed);
        self.dir().join("tmp").join(format!("{name}-{}-{number}", std::process::id()))
    }

    /// Removes temporary files of an earlier process, except resumable downloads.
    fn clear_temporary(&self) -> Result<()> {
        let folder = self.dir().join("tmp");
        for entry in std::fs::read_dir(&folder).context(|| format!("list {}", folder.display()))?.flatten() {
            let age =
                entry.metadata().and_then(|metadata| metadata.modified()).ok().and_then(|time| time.elapsed().ok());
            let is_fresh = age.is_some_and(|age| age < PARTIAL_AGE_MAX);
            if !is_fresh || entry.path().extension().is_none_or(|extension| extension != "partial") {
                host_fs::remove_all(&entry.path())?;
            }
        }
        Ok(())
    }

    /// Stores content; returns its digest.
    pub(crate) fn put_blob(&self, content: &[u8]) -> Result<Digest> {
        let digest = Digest::of(content);
        let path = self.blob_path(&digest);
        if !path.exists() {
            host_fs::replace(&path, content, true)?;
        }
        Ok(digest)
    }

    /// Returns the path of an unfinished download.
    pub(crate) fn partial_path(&self, key: &Digest) -> PathBuf {
        self.dir().join("tmp").join(format!("{}.partial", key.hex()))
    }

    /// Returns the layer directories for the image `id`. An image that is already in the store keeps its own.
    pub(crate) fn layer_chain(&self, id: &Digest, diff_ids: Vec<Digest>) -> LayerChain {
        let existing = self.find(id.as_str()).map(|record| self.claim(&record.layers));
        if let Some(ids) = existing.filter(|ids| self.is_unpacked(ids) && ids.len() == diff_ids.len()) {
            return LayerChain { diff_ids, ids };
        }
        let mut ids: Vec<Digest> = Vec::new();
        for diff_id in &diff_ids {
            ids.push(diff_id.chained_to(ids.last()));
        }
        if ids.is_empty() {
            // An overlay needs a lower directory.
            ids.push(Digest::of(b""));
        }
        LayerChain { diff_ids, ids: self.claim(&ids) }
    }

    fn is_unpacked(&self, layers: &[Digest]) -> bool {
        !layers.is_empty() && layers.iter().all(|id| self.has_layer(id))
    }

    /// Unpacks `archive` as the layer at `index`, unless that exists. The layers below it must be unpacked.
    pub(crate) fn put_layer(&self, archive: impl Read + Send, chain: &LayerChain, index: usize) -> Result<()> {
        if self.has_layer(&chain.ids[index]) {
            return Ok(());
        }
        let dir = self.temporary_path("layer");
        create_layer_dir(&dir)?;
        let result = self.unpack_layer(archive, chain, index, &dir);
        host_fs::remove_all(&dir)?;
        result
    }

    fn unpack_layer(&self, archive: impl Read + Send, chain: &LayerChain, index: usize, dir: &Path) -> Result<()> {
        let expected = &chain.diff_ids[index];
        let unpacked = layer::unpack(archive, dir, &self.layer_dirs(&chain.ids[..index]), expected.hasher())?;
        if unpacked.diff_id != *expected {
            return Err(Error::Corrupt(format!("layer is {}, not {expected} as its image says", unpacked.diff_id)));
        }
        if !unpacked.skipped_xattrs.is_empty() {
            tracing::warn!(layer = %expected, names = ?unpacked.skipped_xattrs, "skipped unsupported extended attributes");
        }
        host_fs::sync_file_system(dir)?;
        let _guard = lock(&self.inner.unpacking);
        let destination = self.layer_dir(&chain.ids[index]);
        if !destination.exists() {
            std::fs::rename(dir, &destination).context(|| format!("create {}", destination.display()))?;
            host_fs::sync_dir(&self.dir().join("layers"))?;
        }
        Ok(())
    }

    /// Adds an image whose layers are unpacked to the index, under the tags and digests `names`.
    pub(crate) fn register(
        &self,
        manifest: &[u8],
        config: &[u8],
        chain: &LayerChain,
        names: &[Reference],
    ) -> Result<ImageRecord> {
        let user = ImageConfig::parse(config)?.config.user;
        let document: Manifest =
            go_json::decode(manifest).map_err(|error| Error::Corrupt(format!("unreadable image manifest: {error}")))?;
        let layers_size = document.layers.iter().fold(0_u64, |sum, layer| sum.saturating_add(layer.size));
        let _guard = lock(&self.inner.entering);
        let id = self.put_blob(config)?;
        if chain.diff_ids.is_empty() {
            create_layer_dir(&self.layer_dir(&chain.ids[0]))?;
            host_fs::sync_dir(&self.dir().join("layers"))?;
        }
        if let Some(missing) = chain.ids.iter().find(|layer| !self.has_layer(layer)) {
            return Err(Error::Corrupt(format!("image {id} lacks layer {missing}")));
        }
        let record = ImageRecord {
            id: id.clone(),
            manifest: self.put_blob(manifest)?,
            size: layers_size.saturating_add((manifest.len() + config.len()) as u64),
            layers: Vec::new(),
            tags: BTreeSet::new(),
            digests: BTreeSet::new(),
            pinned: false,
            user,
        };
        self.change(|index| {
            index.images.entry(id.clone()).or_insert(record).layers = chain.ids.to_vec();
            add_names(index, &id, names);
        })?;
        self.find(id.as_str()).ok_or_else(|| not_found(id.as_str()))
    }

    /// If the store has a complete image under the first of `names`, gives it the others too and returns it.
    pub(crate) fn add_names_if_present(&self, names: &[Reference]) -> Result<Option<ImageRecord>> {
        let found = names.first().and_then(|name| self.find(&name.to_string()));
        let is_complete =
            |record: &ImageRecord| self.is_unpacked(&record.layers) && self.image_config(&record.id).is_ok();
        let Some(record) = found.filter(is_complete) else { return Ok(None) };
        if names.iter().any(|name| name.digest.is_none() && !record.tags.contains(&name.to_string())) {
            self.change(|index| add_names(index, &record.id, names))?;
        }
        Ok(self.find(record.id.as_str()))
    }
}

/// Creates the root of a layer with mode 0755, whatever the umask.
fn create_layer_dir(dir: &Path) -> Result<()> {
    let created =
        std::fs::create_dir_all(dir).and_then(|()| std::fs::set_permissions(dir, PermissionsExt::from_mode(0o755)));
    Ok(created.context(|| format!("create {}", dir.display()))?)
}

fn add_names(index: &mut Index, id: &Digest, names: &[Reference]) {
    for name in names {
        if let (Some(digest), Some(record)) = (&name.digest, index.images.get_mut(id)) {
            record.digests.insert(format!("{}@{digest}", name.name()));
        }
        if let Some(tag) = &name.tag {
            add_tag(index, id, &format!("{}:{tag}", name.name()));
        }
    }
}

fn add_tag(index: &mut Index, id: &Digest, name: &str) {
    for record in index.images.values_mut() {
        record.tags.remove(name);
    }
    if let Some(record) = index.images.get_mut(id) {
        record.tags.insert(name.to_owned());
    }
}

fn not_found(image: &str) -> Error {
    Error::NotFound(format!("image {image:?}: not found"))
}

fn read_index(dir: &Path) -> Result<Index> {
    let path = dir.join("index.json");
    let text = match std::fs::read(&path) {
        Ok(text) => text,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
            return Ok(Index { version: LAYOUT_VERSION, images: BTreeMap::new() });
        }
        Err(error) => return Err(error).context(|| format!("read {}", path.display()))?,
    };
    #[derive(Deserialize)]
    struct Version {
        version: u32,
    }
    let corrupt = |error: coracle_json::Error| Error::Corrupt(format!("read {}: {error}", path.display()));
    let Version { version } = coracle_json::from_slice(&text).map_err(corrupt)?;
    if version > LAYOUT_VERSION {
        let path = path.display();
        return Err(Error::Corrupt(format!("{path} is of version {version}, this program reads {LAYOUT_VERSION}")));
    }
    coracle_json::from_slice(&text).map_err(corrupt)
}
