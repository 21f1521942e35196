//! Container images: registry client, content store and layer unpacking.
//!
//! [`ImageStore`] keeps manifests and configurations by digest, unpacks each layer into a directory that is shared by
//! all images with the same layers up to it, and finds images by name or ID. The runtime mounts those directories as
//! an overlay. Images come from registries ([`ImageStore::pull`]), from OCI layouts and `docker save` archives
//! ([`ImageStore::load`]) and from memory ([`ImageStore::import_single_layer`]), or are built layer by layer
//! ([`Draft`]). The archive of each layer is kept too, so that [`ImageStore::push`] and [`ImageStore::save`] preserve
//! digests. Several processes may use one store at a time.
//!
//! Everything is written under a temporary name, synced and renamed, and the index is replaced last. A crash therefore
//! leaves only unreferenced files, which [`ImageStore::collect`] removes.
//!
//! This crate contacts a registry only for a pull, a push or a login, and never follows a symlink out of a layer.

mod add;
mod archive;
mod arrival;
mod bases;
mod blobs;
mod cache;
mod challenge;
mod compression;
mod config;
mod copies;
mod diff;
mod digest;
mod download;
mod draft;
mod error;
mod export;
mod gc;
mod go_json;
mod hosts;
mod http;
mod import;
mod index;
mod index_file;
mod inode;
mod layer;
mod load;
mod locks;
mod manifest;
pub mod mirrors;
mod naming;
mod origins;
mod owner;
mod payload;
mod pipeline;
mod placeholders;
mod platform;
mod progress;
mod pull;
mod pull_layers;
mod push;
mod ranges;
mod reclaim;
mod reference;
mod registry;
mod retry;
mod save;
mod session;
mod sharing;
mod silent_mirrors;
mod sizes;
mod stack;
mod store;
mod token;
mod tree;
mod tree_copy;
mod unpack;
mod verify;
mod writer;

pub use add::extract_archive;
pub use archive::{Entry, Kind, Metadata};
pub use blobs::{BlobSource, Chunks, Wanted};
pub use cache::{CacheKind, CacheMount, CacheRecord};
pub use config::{Config, DEFAULT_HOSTS_DIRS};
pub use coracle_http_client::Proxies;
pub use coracle_keyring::Credentials;
pub use diff::{Change, ChangeKind, changes};
pub use digest::Digest;
pub use draft::{Commit, Draft, InlineCache, MediaTypes};
pub use error::{Error, Result};
pub use gc::Claim;
pub use hosts::refused_hosts_files;
pub use import::{NewContent, NewFile};
pub use index::ImageRecord;
pub use manifest::{Healthcheck, History, ImageConfig, ProcessConfig};
pub use platform::Platform;
pub use progress::{Progress, Transfer};
pub use pull::{PullOptions, Pulled};
pub use push::Pushed;
pub use reference::Reference;
pub use sharing::{LayerExchange, LayerState, SharedImage, SharedPull};
pub use store::{ImageStore, Temporary};
pub use tree::{Tree, TreeNode};
pub use tree_copy::TreeCopy;
pub use verify::{BadImage, find_bad_images};
pub use writer::LayerWriter;

/// What the fuzzer and the tests that need root use beside the public items.
#[doc(hidden)]
pub mod internals {
    pub use crate::digest::Hasher;
    pub use crate::layer::{Unpacked, unpack};
    use crate::manifest::{Document, ImageConfig};

    /// Returns whether `text` is a valid `hosts.toml`. No file that it names is read.
    pub fn is_valid_hosts_file(text: &str) -> bool {
        crate::hosts::parse_hosts_file(text, std::path::Path::new("/")).is_ok()
    }

    /// Returns whether `bytes` are an index for this machine, a manifest or the configuration of an image.
    pub fn is_valid_document(bytes: &[u8]) -> bool {
        match Document::parse(bytes) {
            Ok(Document::Index(index)) => index.select(|_| true).is_ok(),
            Ok(Document::Manifest(manifest)) => manifest.filesystem_layers(manifest.layers.len()).is_ok(),
            Err(_) => ImageConfig::parse(bytes).is_ok(),
        }
    }
}

/// Runs blocking work outside the async executor.
async fn blocking<T: Send + 'static>(work: impl FnOnce() -> Result<T> + Send + 'static) -> Result<T> {
    let result = coracle_tasks::spawn_blocking(work).await;
    result.unwrap_or_else(|error| Err(Error::Corrupt(format!("image task failed: {error}"))))
}
