//! Container images: registry client, content store and layer unpacking.
//!
//! [`ImageStore`] keeps manifests and configurations by digest, unpacks each layer into a directory that is shared by
//! all images with the same layers up to it, and finds images by name or ID. The runtime mounts those directories as
//! an overlay. Images come from registries ([`ImageStore::pull`]), from OCI layouts and `docker save` archives
//! ([`ImageStore::load`]) and from memory ([`ImageStore::import_single_layer`]).
//!
//! Everything is written under a temporary name, synced and renamed, and the index is replaced last. A crash therefore
//! leaves only unreferenced files, which [`ImageStore::collect`] removes.
//!
//! This crate contacts a registry only for a pull, and never follows a symlink out of a layer.

mod archive;
mod build;
mod challenge;
mod compression;
mod digest;
mod download;
mod error;
mod go_json;
mod hosts;
mod http;
mod inode;
mod layer;
mod load;
mod manifest;
mod naming;
mod platform;
mod proxy;
mod pull;
mod reference;
mod registry;
mod retry;
mod session;
mod stack;
mod store;
mod tls;
mod token;
mod url;

pub use build::{NewContent, NewFile};
pub use coracle_keyring::Credentials;
pub use digest::Digest;
pub use error::{Error, Result};
pub use manifest::{ImageConfig, ProcessConfig};
pub use proxy::Proxies;
pub use reference::Reference;
pub use store::{Claim, Config, ImageRecord, ImageStore};

/// Runs blocking work outside the async executor.
async fn blocking<T: Send + 'static>(work: impl FnOnce() -> Result<T> + Send + 'static) -> Result<T> {
    let result = tokio::task::spawn_blocking(work).await;
    result.unwrap_or_else(|error| Err(Error::Corrupt(format!("image task failed: {error}"))))
}
