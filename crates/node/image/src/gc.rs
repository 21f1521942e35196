//! Garbage collection, and what protects content from it: claims, which end with their process, and leases, which last.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::DirEntry;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use coracle_host::{Context, fs as host_fs};

use crate::index::not_found;
use crate::locks::{Key, Locks};
use crate::store::to_json;
use crate::{Digest, Error, ImageRecord, ImageStore, Result};

/// How long a partial download is kept for resuming.
const PARTIAL_AGE_MAX: Duration = Duration::from_secs(24 * 60 * 60);

/// Protects blobs and layers from garbage collection by any process while held, even if their images are removed.
#[derive(Debug, Clone)]
pub struct Claim(Option<Arc<Locks>>);

impl Claim {
    /// Adds a blob or a layer, which need not exist yet.
    pub(crate) fn add(&self, digest: &Digest) -> Result<()> {
        Ok(self.0.as_ref().map_or(Ok(()), |locks| locks.share(Key::Content(digest.hex())))?)
    }
}

impl ImageStore {
    /// Protects these layers from [`Self::collect`] until the returned claim is dropped.
    #[must_use]
    pub fn claim(&self, layers: &[Digest]) -> Claim {
        self.try_claim(layers).unwrap_or_else(|error| {
            tracing::warn!(%error, "failed to protect layers from garbage collection");
            Claim(None)
        })
    }

    pub(crate) fn try_claim<'a>(&self, digests: impl IntoIterator<Item = &'a Digest>) -> Result<Claim> {
        let claim = Claim(Some(Arc::new(Locks::new(self.dir())?)));
        digests.into_iter().try_for_each(|digest| claim.add(digest))?;
        Ok(claim)
    }

    /// Claims all content of an image.
    pub(crate) fn claim_image(&self, image: &ImageRecord) -> Result<Claim> {
        let claim = self.try_claim(image.layers.iter().chain([&image.id, &image.manifest]))?;
        self.manifest(image)?.layers.iter().try_for_each(|layer| claim.add(&layer.digest))?;
        Ok(claim)
    }

    /// Returns the documents of an image and the archives of its layers.
    pub(crate) fn blobs_of(&self, image: &ImageRecord) -> Vec<Digest> {
        let archives = self.manifest(image).into_iter().flat_map(|it| it.layers).map(|layer| layer.digest);
        archives.chain([image.id.clone(), image.manifest.clone()]).collect()
    }

    /// Disables [`Self::collect`] until the returned guard is dropped.
    pub(crate) fn pause_collection(&self) -> Result<Locks> {
        let locks = Locks::new(self.dir())?;
        locks.share(Key::Collection)?;
        Ok(locks)
    }

    /// Keeps the content of an image until [`Self::remove_lease`], across restarts, and pins the image. Fails if the
    /// image has been removed.
    pub fn add_lease(&self, owner: &str, image: &ImageRecord) -> Result<()> {
        let path = self.lease_path(owner)?;
        let lock = self.lock_index()?;
        let record = self.find(image.id.as_str()).ok_or_else(|| not_found(image.id.as_str()))?;
        if !record.pinned {
            self.update_locked_index(&lock, |index| {
                index.images.entry(record.id.clone()).and_modify(|record| record.pinned = true);
            })?;
        }
        Ok(host_fs::replace(&path, &to_json(&record)?, true)?)
    }

    /// Ends a lease. Succeeds if there is none.
    pub fn remove_lease(&self, owner: &str) -> Result<()> {
        Ok(host_fs::remove_all(&self.lease_path(owner)?)?)
    }

    /// Returns the image of a lease, even if it has been removed from the index.
    pub fn leased_image(&self, owner: &str) -> Result<ImageRecord> {
        read_lease(&self.lease_path(owner)?)?.ok_or_else(|| Error::NotFound(format!("{owner} has no image lease")))
    }

    /// Returns all leases by owner.
    pub fn leases(&self) -> Result<BTreeMap<String, ImageRecord>> {
        let mut leases = BTreeMap::new();
        for entry in list(&self.dir().join("leases"))? {
            if let Some(record) = read_lease(&entry.path())? {
                leases.insert(entry.file_name().to_string_lossy().into_owned(), record);
            }
        }
        Ok(leases)
    }

    fn lease_path(&self, owner: &str) -> Result<PathBuf> {
        let is_valid = |byte: u8| byte.is_ascii_alphanumeric() || b"_.-".contains(&byte);
        if !owner.starts_with(|first: char| first.is_ascii_alphanumeric()) || !owner.bytes().all(is_valid) {
            return Err(Error::InvalidReference(format!("invalid lease owner {owner:?}")));
        }
        Ok(self.dir().join("leases").join(owner))
    }

    /// Removes the blobs and layers that no image, lease or build cache entry references, except those that are claimed
    /// or `in_use`. Does nothing while images are being loaded. Returns the bytes freed.
    pub fn collect(&self, in_use: impl FnOnce() -> BTreeSet<Digest>) -> Result<u64> {
        self.try_collect(|| Ok(in_use()))
    }

    /// Like [`Self::collect`], but removes nothing if `in_use` fails.
    pub fn try_collect(&self, in_use: impl FnOnce() -> Result<BTreeSet<Digest>>) -> Result<u64> {
        let mut garbage = Vec::new();
        let result = self.move_garbage_aside(in_use, &mut garbage);
        if !garbage.is_empty() {
            // Otherwise a power failure could bring a layer back under its name, with some of its files deleted.
            host_fs::sync_dir(&self.dir().join("layers"))?;
        }
        let mut freed = 0;
        for path in garbage {
            freed += host_fs::disk_usage(&path).0 + path.metadata().map_or(0, |metadata| metadata.len());
            host_fs::remove_all(&path)?;
        }
        self.remove_stale_temporary_files()?;
        self.repair_index();
        result.map(|()| freed)
    }

    /// Renames garbage, so that a partly deleted layer is never taken for a complete one and deletion blocks nothing.
    fn move_garbage_aside(
        &self,
        in_use: impl FnOnce() -> Result<BTreeSet<Digest>>,
        garbage: &mut Vec<PathBuf>,
    ) -> Result<()> {
        let locks = self.lock_index()?;
        if !locks.try_lock(Key::Collection)? {
            return Ok(());
        }
        let mut blobs = BTreeSet::new();
        let mut layers = BTreeSet::new();
        for record in self.current_index()?.images.values().chain(self.leases()?.values()) {
            blobs.extend(self.blobs_of(record));
            layers.extend(record.layers.iter().cloned());
        }
        let mut unclaimed = Vec::new();
        for (dir, referenced) in [("blobs/sha256", &blobs), ("layers", &layers)] {
            let referenced: BTreeSet<_> = referenced.iter().map(Digest::hex).collect();
            for entry in list(&self.dir().join(dir))? {
                let name = entry.file_name().to_string_lossy().into_owned();
                if !referenced.contains(name.as_str()) && locks.try_lock(Key::Content(&name))? {
                    unclaimed.push((name, entry.path()));
                }
            }
        }
        // After the claims, because a container or a cache entry is recorded before its claim ends.
        let mut keep = in_use()?;
        keep.extend(self.cached_content()?);
        let keep: BTreeSet<_> = keep.iter().map(Digest::hex).collect();
        for (_, path) in unclaimed.iter().filter(|(name, _)| !keep.contains(name.as_str())) {
            let aside = self.temporary_path("garbage");
            std::fs::rename(path, &aside).context(|| format!("remove {}", path.display()))?;
            garbage.push(aside);
        }
        if !garbage.is_empty() {
            // Otherwise a power failure could bring content back without its origins.
            ["layers", "blobs/sha256"].iter().try_for_each(|name| host_fs::sync_dir(&self.dir().join(name)))?;
        }
        self.remove_unused_metadata(&locks)
    }

    /// Removes what interrupted pulls have kept for resuming, except for pulls that are running. Returns the bytes freed.
    pub fn remove_partial_downloads(&self) -> Result<u64> {
        let locks = Locks::new(self.dir())?;
        let mut freed = 0;
        for entry in list(&self.dir().join("tmp"))? {
            let name = entry.file_name().to_string_lossy().into_owned();
            if let Some(key) = name.strip_suffix(".partial")
                && locks.try_lock(Key::Content(key))?
            {
                freed += entry.metadata().map_or(0, |metadata| metadata.len());
                host_fs::remove_all(&entry.path())?;
            }
        }
        Ok(freed)
    }

    /// Removes the temporary files of processes that have ended, except resumable downloads.
    pub(crate) fn remove_stale_temporary_files(&self) -> Result<()> {
        let locks = Locks::new(self.dir())?;
        for entry in list(&self.dir().join("tmp"))? {
            let name = entry.file_name().to_string_lossy().into_owned();
            let is_stale = if name.ends_with(".partial") {
                is_older_than(&entry, PARTIAL_AGE_MAX)
            } else {
                locks.try_lock(Key::Temporary(name.rsplit('-').nth(1).unwrap_or_default()))?
            };
            if is_stale && let Err(error) = host_fs::remove_all(&entry.path()) {
                tracing::warn!(%error, "failed to remove stale files");
            }
        }
        Ok(())
    }
}

/// Lists a directory. One that does not exist is empty.
pub(crate) fn list(dir: &Path) -> Result<Vec<DirEntry>> {
    match std::fs::read_dir(dir).and_then(Iterator::collect) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(Vec::new()),
        result => Ok(result.context(|| format!("list {}", dir.display()))?),
    }
}

pub(crate) fn is_older_than(entry: &DirEntry, age: Duration) -> bool {
    let modified = entry.metadata().and_then(|metadata| metadata.modified());
    modified.is_ok_and(|time| time.elapsed().is_ok_and(|elapsed| elapsed > age))
}

/// Returns `None` if the file is missing, or incomplete after a power failure.
fn read_lease(path: &Path) -> Result<Option<ImageRecord>> {
    match std::fs::read(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        result => Ok(coracle_json::from_slice(&result.context(|| format!("read {}", path.display()))?).ok()),
    }
}
