//! The build cache: the layer that each build step produced, and the directories of `RUN --mount=type=cache`.

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{DirEntry, File};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use coracle_files::disk::Usage;
use coracle_files::{Durability, Replace};
use coracle_host::{Context, fs as host_fs};
use serde::{Deserialize, Serialize};

use crate::bases::Base;
use crate::draft::Layer;
use crate::gc::{is_older_than, list};
use crate::locks::{Key, Locks};
use crate::store::to_json;
use crate::{Digest, ImageRecord, ImageStore, Result, TreeCopy};

/// Steps that no build has used for this long are forgotten.
const UNUSED_MAX: Duration = Duration::from_secs(14 * 24 * 60 * 60);
const STEPS_DIR: &str = "cache/steps";
const MOUNTS_DIR: &str = "cache/mounts";
/// Marks the copies of contexts among the cache mounts. They only save a transfer, so they expire sooner.
const CONTEXT_PREFIX: &str = "context-";
const CONTEXT_UNUSED_MAX: Duration = Duration::from_secs(2 * 24 * 60 * 60);
const CONTEXTS_MAX: usize = 256;
/// The disk must have this many free bytes for each byte in the copies of local contexts.
const FREE_BYTES_PER_CONTEXT_BYTE: u64 = 4;

/// The result of a build step.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct CacheEntry {
    /// `None` if the step changed no files.
    pub layer: Option<Layer>,
    pub created: String,
    /// What a `FROM` instruction has pulled.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub base: Option<Base>,
}

impl CacheEntry {
    pub fn step(layer: Option<Layer>, created: String) -> Self {
        Self { layer, created, base: None }
    }

    /// Whether it was executed after `other`.
    pub fn is_later_than(&self, other: &Self) -> bool {
        let time = |entry: &Self| entry.created.parse::<jiff::Timestamp>().ok();
        time(self) > time(other)
    }

    /// Returns the IDs of the layers that it keeps, the lowest first.
    fn into_layers(self) -> Vec<Digest> {
        self.base.into_iter().flat_map(|base| base.image.layers).chain(self.layer.map(|layer| layer.id)).collect()
    }
}

/// What a part of the build cache holds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CacheKind {
    /// The steps that produce one layer, a step that changes no files, or a base image.
    Step,
    /// The directory of a cache mount.
    Mount,
    /// The copy of a context.
    Context,
}

/// A part of the build cache that can be removed alone.
#[derive(Debug)]
pub struct CacheRecord {
    /// The ID of its layer, or else the name of its file.
    pub id: String,
    /// What it holds.
    pub kind: CacheKind,
    /// The size of its files. `None` for a step that has no layer, or one that an image has too.
    pub bytes: Option<u64>,
    /// When a build last used it.
    pub used_at: SystemTime,
    /// An image has this step too, so the step takes almost no space, and a rebuild needs it for the same image ID.
    pub(crate) is_in_image: bool,
    paths: Vec<PathBuf>,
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
        let name = Digest::of(id.as_bytes());
        let lock = Locks::new(self.dir())?;
        let key = Key::CacheMount(name.hex());
        if exclusively { lock.lock(key) } else { lock.share(key) }?;

        let path = self.cache_dir(MOUNTS_DIR)?.join(name.hex());
        // Marks it as used, if it exists already.
        File::open(&path).and_then(|dir| dir.set_modified(SystemTime::now())).ok();
        Ok(CacheMount { path, _lock: lock })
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

    /// Returns the directories that hold the temporary and the cached copies of contexts, without symlinks.
    pub fn context_dirs(&self) -> Result<[PathBuf; 2]> {
        let dir = self.dir().canonicalize().context(|| format!("open {}", self.dir().display()))?;
        Ok([dir.join("tmp"), dir.join(MOUNTS_DIR)])
    }

    fn expire_contexts(&self) -> Result<()> {
        let mut contexts = list(&self.dir().join(MOUNTS_DIR))?;
        contexts.retain(|entry| entry.file_name().to_string_lossy().starts_with(CONTEXT_PREFIX));
        if contexts.is_empty() {
            return Ok(());
        }
        contexts.sort_by_cached_key(|entry| entry.metadata().and_then(|it| it.modified()).ok());

        let usage = Usage::of(self.dir()).context(|| format!("measure {}", self.dir().display()))?;
        let mut room_bytes = usage.available / FREE_BYTES_PER_CONTEXT_BYTE;
        let locks = Locks::new(self.dir())?;
        for (newer, entry) in contexts.iter().rev().enumerate() {
            let bytes = TreeCopy::size(&entry.path()).unwrap_or(0);
            let is_due = bytes > room_bytes || newer >= CONTEXTS_MAX || is_older_than(entry, CONTEXT_UNUSED_MAX);
            if is_due && locks.try_lock(Key::CacheMount(&entry.file_name().to_string_lossy()))? {
                host_fs::remove_all(&entry.path())?;
            } else {
                room_bytes = room_bytes.saturating_sub(bytes);
            }
        }
        Ok(())
    }

    /// Returns the parts of the build cache, the least recently used first.
    pub fn cache_records(&self) -> Result<Vec<CacheRecord>> {
        let mut records = self.step_records()?;
        for entry in list(&self.dir().join(MOUNTS_DIR))? {
            let id = entry.file_name().to_string_lossy().into_owned();
            let kind = if id.starts_with(CONTEXT_PREFIX) { CacheKind::Context } else { CacheKind::Mount };
            let bytes = Some(host_fs::disk_usage(&entry.path()).0);
            records.push(CacheRecord {
                id,
                kind,
                bytes,
                used_at: last_use(&entry),
                is_in_image: false,
                paths: vec![entry.path()],
            });
        }

        records.sort_by_key(|record| record.used_at);
        Ok(records)
    }

    fn step_records(&self) -> Result<Vec<CacheRecord>> {
        self.expire_cache()?;
        let shared: BTreeSet<Digest> = self.list().iter().flat_map(|image| image.layers.iter().cloned()).collect();
        let step_times = LazyCell::new(|| self.step_times());
        let size = |id: Digest| self.layer_size(&id);

        let mut records = BTreeMap::new();
        for entry in list(&self.dir().join(STEPS_DIR))? {
            let step = read_entry(&entry.path());
            let created = step.as_ref().map(|step| step.created.clone());
            let layers = step.map_or_else(Vec::new, CacheEntry::into_layers);
            let name = entry.file_name().to_string_lossy().into_owned();
            let id = layers.last().map_or(name, |id| id.hex().to_owned());
            let record = records.entry(id.clone()).or_insert_with(|| CacheRecord {
                id,
                kind: CacheKind::Step,
                is_in_image: match layers.is_empty() {
                    true => created.is_some_and(|time| step_times.contains(&time)),
                    false => layers.iter().all(|id| shared.contains(id)),
                },
                bytes: layers.into_iter().filter(|id| !shared.contains(id)).map(size).reduce(u64::saturating_add),
                used_at: SystemTime::UNIX_EPOCH,
                paths: Vec::new(),
            });
            record.used_at = record.used_at.max(last_use(&entry));
            record.paths.push(entry.path());
        }
        Ok(records.into_values().collect())
    }

    /// Returns when the images and their steps were made. Nothing else in an image identifies a step without a layer.
    fn step_times(&self) -> BTreeSet<String> {
        let images = self.list();
        let configs = images.iter().filter_map(|image| self.image_config(&image.id).ok());
        configs.flat_map(|config| config.history.into_iter().map(|step| step.created).chain([config.created])).collect()
    }

    /// Removes a part of the build cache, or returns `false` if a build is using it. [`Self::collect`] frees a step's layer.
    pub fn remove_cache_record(&self, record: &CacheRecord) -> Result<bool> {
        let locks = Locks::new(self.dir())?;
        if record.kind != CacheKind::Step && !locks.try_lock(Key::CacheMount(&record.id))? {
            return Ok(false);
        }

        for path in &record.paths {
            // Moved first, so that no kill leaves half of it. A full disk may not allow that.
            let aside = self.temporary_path("garbage");
            host_fs::remove_all(if std::fs::rename(path, &aside).is_ok() { &aside } else { path })?;
        }
        Ok(true)
    }

    /// Returns the bytes of each cache mount by its directory, and of each cached layer that no image has by its ID.
    pub fn build_cache_usage(&self) -> Result<BTreeMap<String, u64>> {
        Ok(self.cache_records()?.into_iter().filter_map(|record| Some((record.id, record.bytes?))).collect())
    }

    /// Returns an entry and marks it as used. One that is unreadable is a cache miss.
    pub(crate) fn cache_entry(&self, key: &Digest) -> Option<CacheEntry> {
        let path = self.dir().join(STEPS_DIR).join(key.hex());
        File::open(&path).and_then(|file| file.set_modified(SystemTime::now())).ok()?;
        read_entry(&path)
    }

    pub(crate) fn put_cache_entry(&self, key: &Digest, entry: &CacheEntry) -> Result<()> {
        let temporary = self.temporary("step");
        let path = self.cache_dir(STEPS_DIR)?.join(key.hex());
        let written = Replace::new(&path, Durability::Cached).via(temporary.path()).write(&to_json(entry)?);
        Ok(written.context(|| format!("write {}", path.display()))?)
    }

    pub(crate) fn expire_cache(&self) -> Result<()> {
        for entry in list(&self.dir().join(STEPS_DIR))?.iter().filter(|entry| is_older_than(entry, UNUSED_MAX)) {
            host_fs::remove_all(&entry.path())?;
        }
        Ok(())
    }

    /// Returns the layers and blobs that the cache keeps.
    pub(crate) fn cached_content(&self) -> Result<Vec<Digest>> {
        self.expire_cache()?;
        self.expire_contexts()?;
        let mut content = Vec::new();
        for entry in list(&self.dir().join(STEPS_DIR))?.iter().filter_map(|entry| read_entry(&entry.path())) {
            content.extend(entry.layer.as_ref().map(|layer| layer.blob.clone()));
            content.extend(entry.base.iter().flat_map(|base| self.blobs_of(&base.image)));
            content.extend(entry.into_layers());
        }
        Ok(content)
    }

    /// Returns the images that builds have pulled. As for a build, an unreadable cache is an empty one.
    pub(crate) fn cached_bases(&self) -> Vec<ImageRecord> {
        let entries = list(&self.dir().join(STEPS_DIR)).into_iter().flatten();
        entries.filter_map(|entry| Some(read_entry(&entry.path())?.base?.image)).collect()
    }

    fn cache_dir(&self, name: &str) -> Result<PathBuf> {
        let path = self.dir().join(name);
        let created = std::fs::DirBuilder::new().recursive(true).mode(0o700).create(&path);
        created.context(|| format!("create {}", path.display()))?;
        Ok(path)
    }
}

fn last_use(entry: &DirEntry) -> SystemTime {
    entry.metadata().and_then(|metadata| metadata.modified()).unwrap_or(SystemTime::UNIX_EPOCH)
}

fn read_entry(path: &Path) -> Option<CacheEntry> {
    coracle_json::from_slice(&std::fs::read(path).ok()?).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn executions_are_ordered_by_time_and_not_by_text() {
        let at = |seconds: &str| CacheEntry::step(None, format!("2026-01-02T03:04:{seconds}Z"));
        for (own, other, is_later) in
            [("05.5", "05", true), ("05", "05.5", false), ("05", "05", false), ("x", "05", false)]
        {
            assert_eq!(at(own).is_later_than(&at(other)), is_later, "{own} {other}");
        }
    }
}
