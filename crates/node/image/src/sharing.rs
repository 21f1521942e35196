//! The interface through which a pull from a registry exchanges layers with other nodes that pull the same image.
//!
//! The manifest and the configuration always come from the registry, which so authorizes the pull.

use std::fs::File;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::{Arc, Weak};

use coracle_tasks::locked;

use crate::digest::Hasher;
use crate::manifest::Descriptor;
use crate::{Chunks, Digest, ImageStore};

/// Connects the pulls of a store to other nodes.
pub trait LayerExchange: Send + Sync {
    /// Called when the registry has authorized a pull. The pull has ended when the result is dropped.
    fn begin(self: Arc<Self>, image: SharedImage) -> Arc<dyn SharedPull>;
}

/// An image that is being pulled.
#[derive(Debug, Clone)]
pub struct SharedImage {
    /// A secret that only readers of this image in this repository can compute. It does not follow from any digest.
    pub key: Digest,
    /// The registry and the repository.
    pub repository: String,
    /// Where the store keeps the archive of each layer, the lowest first.
    pub layers: Vec<PathBuf>,
}

/// One pull's view of the other nodes. Layers are identified by their index.
pub trait SharedPull: Send + Sync {
    /// Returns as much of a range of a layer as other nodes send in time, which may be nothing. It is not verified.
    fn read(self: Arc<Self>, layer: usize, range: Range<u64>) -> Chunks;

    /// Says that what was read does not match its digest. Nothing more may be read.
    fn reject(&self);

    /// Says what this node has of a layer.
    fn report(&self, layer: usize, state: LayerState);
}

/// What a pull has of the archive of a layer.
#[derive(Debug, Clone)]
pub enum LayerState {
    /// It is being downloaded, or unpacked after that.
    Arriving {
        /// Holds the beginning of the archive. Its position belongs to the pull.
        file: Arc<File>,
        /// The bytes in the file.
        length: u64,
        /// The bytes of the whole archive.
        size: u64,
    },
    /// It was downloaded, and is in its place in the store.
    Stored,
    /// It is not being downloaded for this pull. The store may have it, but from another repository.
    Skipped,
}

/// One layer of a [`SharedPull`].
#[derive(Clone)]
pub(crate) struct SharedLayer {
    pub pull: Arc<dyn SharedPull>,
    pub index: usize,
}

impl SharedLayer {
    pub fn report(&self, state: LayerState) {
        self.pull.report(self.index, state);
    }
}

impl ImageStore {
    /// Lets the pulls of this process use `exchange` for as long as it exists.
    pub fn share_pulls(&self, exchange: Weak<dyn LayerExchange>) {
        *locked(&self.inner.exchange) = Some(exchange);
    }

    /// `documents` are the manifest and the configuration.
    pub(crate) fn begin_shared_pull(
        &self,
        repository: String,
        documents: [&[u8]; 2],
        layers: &[&Descriptor],
    ) -> Option<Arc<dyn SharedPull>> {
        let exchange = locked(&self.inner.exchange).as_ref()?.upgrade()?;
        let layers = layers.iter().map(|layer| self.blob_path(&layer.digest)).collect();
        Some(exchange.begin(SharedImage { key: key_of(&repository, documents), repository, layers }))
    }
}

/// The digests of both documents are public, so the key hashes their content, after a prefix.
fn key_of(repository: &str, [manifest, config]: [&[u8]; 2]) -> Digest {
    let mut hasher = Hasher::default();
    for part in [b"coracle peer pulls 1".as_slice(), repository.as_bytes(), manifest, config] {
        hasher.update(&(part.len() as u64).to_be_bytes());
        hasher.update(part);
    }
    hasher.finish()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copy_of_a_manifest_in_another_repository_has_another_key() {
        let key = |repository, manifest: &str, config: &str| key_of(repository, [manifest, config].map(str::as_bytes));
        let own = key("r/a", "manifest", "config");
        // Nodes of different releases must agree.
        assert_eq!(own.hex(), "74eb081c1699fb6c1a71a456144067e16c8a6e99606961f3d9dc0414edad6d6a");
        for other in [key("r/b", "manifest", "config"), key("r/a", "other", "config"), key("r/a", "manifest", "")] {
            assert_ne!(own, other);
        }
    }
}
