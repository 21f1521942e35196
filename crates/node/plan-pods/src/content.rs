//! Limits the content that a node keeps in memory for the pods of a namespace: files of volumes, variables and command lines.
//!
//! A short spec can repeat a large value, and no pod's cgroup is charged for the copies.

use std::collections::BTreeMap;

/// An ordinary volume or container takes less, and admission has counted that.
const PART_BYTES_FREE: usize = 64 << 10;
/// A namespace may take this fraction of the node's memory.
const MEMORY_DIVISOR: u64 = 8;
/// A file on a tmpfs takes whole pages.
const PAGE_BYTES: usize = 4 << 10;
/// The inode and the directory entry of a file, a directory or a link.
const INODE_BYTES: usize = 1 << 10;

/// The part of a pod that has content.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Part {
    /// The files of the volume with this name.
    Volume(String),
    /// The variables and the command line of the container with this name.
    Container(String),
}

/// A namespace has reached its limit, which is this many bytes.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("the volumes and variables of a namespace's pods may take {} MiB of memory on this node", .0 >> 20)]
pub struct NamespaceFull(usize);

/// The size of each large part on a node.
#[derive(Debug)]
pub struct Contents {
    bytes_max: usize,
    /// By namespace, and then by the pod's UID and the part.
    held: BTreeMap<String, BTreeMap<(String, Part), usize>>,
}

impl Contents {
    /// Starts without pods, on a node with this much memory.
    #[must_use]
    pub fn new(memory_bytes: u64) -> Self {
        Self { bytes_max: usize::try_from(memory_bytes / MEMORY_DIVISOR).unwrap_or(usize::MAX), held: BTreeMap::new() }
    }

    /// Returns the size that is recorded for a part.
    #[must_use]
    pub fn get(&self, namespace: &str, uid: &str, part: &Part) -> usize {
        self.held.get(namespace).and_then(|parts| parts.get(&(uid.to_owned(), part.clone()))).copied().unwrap_or(0)
    }

    /// Records the size of a part. Fails, and changes nothing, if it grows beyond the limit of the namespace.
    pub fn set(&mut self, namespace: &str, uid: &str, part: &Part, bytes: usize) -> Result<(), NamespaceFull> {
        if bytes <= PART_BYTES_FREE {
            self.release(namespace, uid, &|other| other == part);
            return Ok(());
        }
        let used: usize = self.held.get(namespace).into_iter().flat_map(BTreeMap::values).sum();
        if used - self.get(namespace, uid, part) + bytes > self.bytes_max {
            return Err(NamespaceFull(self.bytes_max));
        }

        self.held.entry(namespace.to_owned()).or_default().insert((uid.to_owned(), part.clone()), bytes);
        Ok(())
    }

    /// Forgets the parts of a pod that are gone.
    pub fn release(&mut self, namespace: &str, uid: &str, is_gone: &dyn Fn(&Part) -> bool) {
        let Some(parts) = self.held.get_mut(namespace) else { return };
        parts.retain(|(owner, part), _| owner != uid || !is_gone(part));
        if parts.is_empty() {
            self.held.remove(namespace);
        }
    }
}

/// Returns what a file of a volume takes on a tmpfs, with its link and its directories.
#[must_use]
pub fn file_bytes(path: &str, length: usize) -> usize {
    length.next_multiple_of(PAGE_BYTES) + INODE_BYTES * (1 + path.split('/').count())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_namespace_keeps_what_it_has_and_gets_small_parts() {
        let part = &Part::Volume("v".to_owned());
        let mut contents = Contents::new(8 << 20);
        for (namespace, uid, kib, fits) in [
            ("shop", "a", 1024, true),
            ("shop", "b", 65, false),
            ("shop", "b", 64, true),
            ("shop", "a", 1024, true),
            ("bank", "c", 1024, true),
        ] {
            assert_eq!(contents.set(namespace, uid, part, kib << 10).is_ok(), fits, "{uid} {kib}");
        }

        contents.release("shop", "a", &|_| true);
        assert_eq!(contents.set("shop", "b", part, 1 << 20), Ok(()));
    }
}
