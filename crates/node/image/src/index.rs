//! The index of a store: which images it has, and their names. Every process reads it again when it has changed.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use coracle_tasks::locked;
use serde::{Deserialize, Serialize};

use crate::locks::{Key, Locks};
use crate::{Digest, Error, ImageStore, Reference, Result};

/// Version of the on-disk layout; newer versions are rejected.
pub(crate) const LAYOUT_VERSION: u32 = 1;

/// An image in the store.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImageRecord {
    /// Digest of the configuration.
    pub id: Digest,
    /// The digest of the manifest, for this platform and not of an index.
    pub manifest: Digest,
    /// Total transfer size of the manifest, configuration and layers, in bytes.
    pub size: u64,
    /// Names of the layer directories, the lowest first: chain IDs, or diff IDs in records of release 0.1.
    pub layers: Vec<Digest>,
    /// Full names with a tag.
    pub tags: BTreeSet<String>,
    /// `repository@sha256:...`.
    pub digests: BTreeSet<String>,
    /// Exempt from the kubelet's garbage collection, until it is superseded and has neither a name nor a lease.
    #[serde(default)]
    pub pinned: bool,
    /// A name of it was moved to another image or removed, and it was not built, committed or loaded again since.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub superseded: bool,
    /// Copied from another store for a pod. A command that uses the image pins it, which does not make it this node's own.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub copied: bool,
    /// Pulled for another platform on request. For pods, its names still mean the registry's image for this machine.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub foreign: bool,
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

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Index {
    pub version: u32,
    pub images: BTreeMap<Digest, ImageRecord>,
}

impl Default for Index {
    fn default() -> Self {
        Self { version: LAYOUT_VERSION, images: BTreeMap::new() }
    }
}

impl ImageStore {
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
        let has_name = |record: &&ImageRecord| match &by_digest {
            Some(digest) => record.digests.contains(digest),
            None => record.tags.contains(&name),
        };
        index.images.values().find(has_name).cloned()
    }

    /// Tags an image, moving the tag from any image that had it.
    pub fn tag(&self, image: &str, name: &str) -> Result<()> {
        let record = self.find(image).ok_or_else(|| not_found(image))?;
        let name = Reference::parse_tag(name)?.to_string();
        self.update_index(|index| add_tag(index, &record.id, &name))
    }

    /// Removes a name, or all names if given an ID; an image without names is removed. [`Self::collect`] deletes the
    /// content. Succeeds if the image does not exist.
    pub fn remove(&self, image: &str) -> Result<()> {
        let Some(record) = self.find(image) else { return Ok(()) };
        let by_id = record.is_id(image);
        let name = Reference::parse(image).ok();
        self.update_index(|index| {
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
                let is_tagged =
                    |digest: &String| digest.split_once('@').is_some_and(|(name, _)| prefixes.contains(name));
                if found.tags.is_empty() && name.digest.is_none() {
                    found.digests.clear();
                } else if name.digest.is_none() {
                    found.digests.retain(is_tagged);
                }
            }
            if by_id || (found.tags.is_empty() && found.digests.is_empty()) {
                index.images.remove(&record.id);
            }
        })
    }

    /// Removes images with all their names, in one write of the index.
    pub fn remove_all(&self, images: &[ImageRecord]) -> Result<()> {
        self.update_index(|index| {
            for image in images {
                index.images.remove(&image.id);
            }
        })
    }

    /// Removes all names of an image, and keeps the image.
    pub fn untag(&self, id: &Digest) -> Result<()> {
        self.update_index(|index| {
            if let Some(found) = index.images.get_mut(id) {
                found.tags.clear();
                found.digests.clear();
                found.superseded = true;
            }
        })
    }

    /// Keeps an image from being removed by the kubelet's garbage collection.
    pub fn pin(&self, image: &str) -> Result<()> {
        let record = self.find(image).ok_or_else(|| not_found(image))?;
        if record.pinned {
            return Ok(());
        }
        self.update_index(|index| {
            if let Some(found) = index.images.get_mut(&record.id) {
                found.pinned = true;
            }
        })
    }

    /// Sets [`ImageRecord::copied`].
    pub fn mark_copied(&self, id: &Digest) -> Result<()> {
        self.update_record(id, &|record| record.copied = true)
    }

    pub(crate) fn update_record(&self, id: &Digest, change: &dyn Fn(&mut ImageRecord)) -> Result<()> {
        self.update_index(|index| {
            if let Some(found) = index.images.get_mut(id) {
                change(found);
            }
        })
    }

    /// Finds an image as Docker's commands do: by name, ID or unambiguous ID prefix.
    pub fn resolve(&self, image: &str) -> Result<ImageRecord> {
        if let Some(record) = self.find(image) {
            return Ok(record);
        }
        let index = self.index();
        let prefix = image.trim_start_matches("sha256:");
        let mut matches = index.images.values().filter(|it| !prefix.is_empty() && it.id.hex().starts_with(prefix));
        match (matches.next(), matches.next()) {
            (Some(record), None) => Ok(record.clone()),
            (Some(_), Some(_)) => Err(Error::InvalidReference(format!("several image IDs begin with {image}"))),
            (None, _) => {
                // Clients answer a missing image with a pull, which an invalid name cannot have.
                Reference::parse(image)?;
                Err(Error::NotFound(format!("No such image: {image}")))
            }
        }
    }

    /// Returns the current index, or the last readable one.
    fn index(&self) -> Arc<Index> {
        self.current_index().unwrap_or_else(|error| {
            tracing::warn!(%error, "failed to read the image index");
            locked(&self.inner.index).index.clone()
        })
    }

    pub(crate) fn current_index(&self) -> Result<Arc<Index>> {
        let mut cached = locked(&self.inner.index);
        cached.refresh(self.dir())?;
        Ok(cached.index.clone())
    }

    /// Keeps other threads and processes from changing the index and the leases, and from collecting garbage.
    pub(crate) fn lock_index(&self) -> Result<Locks> {
        let locks = Locks::new(self.dir())?;
        locks.lock(Key::Index)?;
        Ok(locks)
    }

    pub(crate) fn update_index(&self, change: impl FnOnce(&mut Index)) -> Result<()> {
        self.update_locked_index(&self.lock_index()?, change)
    }

    pub(crate) fn update_locked_index(&self, _lock: &Locks, change: impl FnOnce(&mut Index)) -> Result<()> {
        let current = self.current_index()?;
        let mut next = Index::clone(&current);
        change(&mut next);
        if next != *current {
            self.write_index(&next)?;
        }
        Ok(())
    }
}

pub(crate) fn add_names(index: &mut Index, id: &Digest, names: &[Reference]) {
    for name in names {
        if let Some(digest) = name.digest.as_ref().filter(|_| index.images.contains_key(id)) {
            // The digest of an index means the platform that was pulled last.
            let name = format!("{}@{digest}", name.name());
            for record in index.images.values_mut() {
                if record.id == *id {
                    record.digests.insert(name.clone());
                } else {
                    record.superseded |= record.digests.remove(&name);
                }
            }
        }
        if let Some(tag) = &name.tag {
            add_tag(index, id, &format!("{}:{tag}", name.name()));
        }
    }
}

fn add_tag(index: &mut Index, id: &Digest, name: &str) {
    if !index.images.contains_key(id) {
        return;
    }
    for record in index.images.values_mut() {
        record.superseded |= record.tags.remove(name) && record.id != *id;
    }
    if let Some(record) = index.images.get_mut(id) {
        record.tags.insert(name.to_owned());
    }
}

pub(crate) fn not_found(image: &str) -> Error {
    Error::NotFound(format!("image {image:?}: not found"))
}
