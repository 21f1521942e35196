//! The build cache: the layer that each build step produced, and the directories of `RUN --mount=type=cache`.

use std::collections::BTreeMap;
use std::fs::File;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use coracle_files::{Durability, Replace};
use coracle_host::{Context, fs as host_fs};
use serde::{Deserialize, Serialize};

use crate::draft::Layer;
use crate::gc::{is_older_than, list};
use crate::locks::{Key, Locks};
use crate::store::to_json;
use crate::{Digest, ImageStore, Result};

/// Steps that no build has used for this long are forgotten.
const UNUSED_MAX: Duration = Duration::from_secs(14 * 24 * 60 * 60);
const STEPS_DIR: &str = "cache/steps";
const MOUNTS_DIR: &str = "cache/mounts";
/// Marks the copies of clients' contexts among the cache mounts. They only save a transfer, so they expire sooner.
const CONTEXT_PREFIX: &str = "context-";
const CONTEXT_UNUSED_MAX: Duration = Duration::from_secs(2 * 24 * 60 * 60);
const CONTEXTS_MAX: usize = 256;

/// The result of a build step.
#[derive(Serialize, Deserialize)]
pub(crate) struct CacheEntry {
    /// `None` if the step changed no files.
    pub layer: Option<Layer>,
    pub created: String,
}

/// A directory that outlives builds. It is not pruned while this value exists.
pub struct CacheMount {
    path: PathBuf,
    _lock: Locks,
}

impl CacheMount {
    /// Returns the path of the directory. Its first user creates it.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }
}

impl ImageStore {
    /// Waits until the cache directory `id` can be used: together with other builds, or `exclusively`.
    pub fn cache_mount(&self, id: &str, exclusively: bool) -> Result<CacheMount> {
        let (name, lock) = (Digest::of(id.as_bytes()), Locks::new(self.dir())?);
        let key = Key::CacheMount(name.hex());
        if exclusively { lock.lock(key) } else { lock.share(key) }?;
        Ok(CacheMount { path: self.cache_dir(MOUNTS_DIR)?.join(name.hex()), _lock: lock })
    }

    /// Returns the directory that keeps the context `id` between builds, or `None` if another build has it.
    pub fn context_cache(&self, id: &str) -> Result<Option<CacheMount>> {
        let name = format!("{CONTEXT_PREFIX}{}", Digest::of(id.as_bytes()).hex());
        let lock = Locks::new(self.dir())?;
        if !lock.try_lock(Key::CacheMount(&name))? {
            return Ok(None);
        }

        self.expire_contexts()?;
        Ok(Some(CacheMount { path: self.cache_dir(MOUNTS_DIR)?.join(name), _lock: lock }))
    }

    fn expire_contexts(&self) -> Result<()> {
        let mut contexts = list(&self.dir().join(MOUNTS_DIR))?;
        contexts.retain(|entry| entry.file_name().to_string_lossy().starts_with(CONTEXT_PREFIX));
        contexts.sort_by_cached_key(|entry| entry.metadata().and_then(|it| it.modified()).ok());

        let locks = Locks::new(self.dir())?;
        for (newer, entry) in contexts.iter().rev().enumerate() {
            let is_due = newer >= CONTEXTS_MAX || is_older_than(entry, CONTEXT_UNUSED_MAX);
            if is_due && locks.try_lock(Key::CacheMount(&entry.file_name().to_string_lossy()))? {
                host_fs::remove_all(&entry.path())?;
            }
        }
        Ok(())
    }

    /// Forgets all build steps, whose layers [`Self::collect`] can then remove, and removes the cache directories that
    /// are not in use. Returns the bytes of those.
    pub fn prune_build_cache(&self) -> Result<u64> {
        for entry in list(&self.dir().join(STEPS_DIR))? {
            host_fs::remove_all(&entry.path())?;
        }
        let (locks, mut freed) = (Locks::new(self.dir())?, 0);
        for entry in list(&self.dir().join(MOUNTS_DIR))? {
            if locks.try_lock(Key::CacheMount(&entry.file_name().to_string_lossy()))? {
                freed += host_fs::disk_usage(&entry.path()).0;
                host_fs::remove_all(&entry.path())?;
            }
        }
        Ok(freed)
    }

    /// Returns the bytes of each cache mount by its directory, and of each cached layer that no image has by its ID.
    pub fn build_cache_usage(&self) -> Result<BTreeMap<String, u64>> {
        let (images, mounts) = (self.list(), list(&self.dir().join(MOUNTS_DIR))?);
        let mut layers: Vec<Digest> = self.cached_layers()?.into_iter().map(|layer| layer.id).collect();
        layers.retain(|id| !images.iter().any(|image| image.layers.contains(id)));
        let layers = layers.iter().map(|id| id.hex().to_owned()).zip(self.layer_dirs(&layers));
        let mounts = mounts.iter().map(|entry| (entry.file_name().to_string_lossy().into_owned(), entry.path()));
        Ok(layers.chain(mounts).map(|(name, dir)| (name, host_fs::disk_usage(&dir).0)).collect())
    }

    /// Returns an entry and marks it as used. One that is unreadable is a cache miss.
    pub(crate) fn cache_entry(&self, key: &Digest) -> Option<CacheEntry> {
        let path = self.dir().join(STEPS_DIR).join(key.hex());
        File::open(&path).and_then(|file| file.set_modified(SystemTime::now())).ok()?;
        read_entry(&path)
    }

    pub(crate) fn put_cache_entry(&self, key: &Digest, entry: &CacheEntry) -> Result<()> {
        let (temporary, path) = (self.temporary("step"), self.cache_dir(STEPS_DIR)?.join(key.hex()));
        let written = Replace::new(&path, Durability::Cached).via(temporary.path()).write(&to_json(entry)?);
        Ok(written.context(|| format!("write {}", path.display()))?)
    }

    pub(crate) fn expire_cache(&self) -> Result<()> {
        for entry in list(&self.dir().join(STEPS_DIR))?.iter().filter(|entry| is_older_than(entry, UNUSED_MAX)) {
            host_fs::remove_all(&entry.path())?;
        }
        Ok(())
    }

    pub(crate) fn cached_layers(&self) -> Result<Vec<Layer>> {
        self.expire_cache()?;
        Ok(list(&self.dir().join(STEPS_DIR))?.iter().filter_map(|entry| read_entry(&entry.path())?.layer).collect())
    }

    fn cache_dir(&self, name: &str) -> Result<PathBuf> {
        let path = self.dir().join(name);
        let created = std::fs::DirBuilder::new().recursive(true).mode(0o700).create(&path);
        created.context(|| format!("create {}", path.display()))?;
        Ok(path)
    }
}

fn read_entry(path: &Path) -> Option<CacheEntry> {
    coracle_json::from_slice(&std::fs::read(path).ok()?).ok()
}
