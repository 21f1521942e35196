//! Gives a local node the images that commands have put on the first node, when a pod needs them.
//!
//! Those images are pinned. What the first node's kubelet has pulled is not, and stays there: it may have taken a pod's
//! credentials.

use std::collections::BTreeMap;
use std::sync::Arc;

use anyhow::{Context as _, Result};
use async_trait::async_trait;
use coracle_bootstrap::DataDir;
use coracle_cri::{AuthConfig, FsUsage, Image, ImageService};
use coracle_image::{Digest, ImageRecord, ImageStore, Reference};
use coracle_runtime::Runtime;
use tokio::sync::Mutex;

/// Maximum number of names whose last copy is remembered.
const NAMES_MAX: usize = 4096;

/// Returns the image service for the kubelet of any node.
pub fn image_service(data_dir: &DataDir, runtime: &Arc<Runtime>) -> Result<Arc<dyn ImageService>> {
    let Some(cluster) = coracle_instance::names::cluster_of(data_dir) else { return Ok(runtime.clone()) };
    let config = coracle_image::Config { dir: cluster.node().join("images"), ..Default::default() };
    let source = ImageStore::open(config).context("open the images of the first node")?;
    Ok(Arc::new(SharedImages { runtime: runtime.clone(), source, copied: Mutex::default() }))
}

struct SharedImages {
    runtime: Arc<Runtime>,
    source: ImageStore,
    /// The image that was last copied for each name. It does not replace one that this node has pulled since.
    copied: Mutex<BTreeMap<String, Digest>>,
}

impl SharedImages {
    async fn update(&self, name: &str) -> Result<()> {
        let Some(image) = self.source.find(name).filter(|image| image.pinned) else { return Ok(()) };
        let mut copied = self.copied.lock().await;
        let present = self.runtime.images().find(name);
        if !present.is_some_and(|present| present.id == image.id || copied.get(name) == Some(&image.id)) {
            let (from, to, image) = (self.source.clone(), self.runtime.images().clone(), image.clone());
            let tags = tags_for(&image, name);
            tokio::task::spawn_blocking(move || copy(&from, &to, image, tags)).await??;
        }
        if copied.len() >= NAMES_MAX {
            copied.clear();
        }
        copied.insert(name.to_owned(), image.id);
        Ok(())
    }
}

/// Returns the tags under which a copy is found by `name`. It gets its digests from their repositories.
fn tags_for(image: &ImageRecord, name: &str) -> Vec<Reference> {
    match Reference::parse(name) {
        _ if image.is_id(name) => Vec::new(),
        Ok(reference) if reference.digest.is_none() => vec![reference],
        _ => image.tags.iter().filter_map(|tag| Reference::parse(tag).ok()).collect(),
    }
}

fn copy(from: &ImageStore, to: &ImageStore, image: ImageRecord, tags: Vec<Reference>) -> Result<()> {
    let archive = to.temporary("shared");
    from.save(&[(image, tags)], archive.create_file()?)?;
    to.load_stream(std::fs::File::open(archive.path())?, None)?;
    Ok(())
}

#[async_trait]
impl ImageService for SharedImages {
    async fn list_images(&self) -> coracle_cri::Result<Vec<Image>> {
        self.runtime.list_images().await
    }

    async fn image_status(&self, image: &str) -> coracle_cri::Result<Option<Image>> {
        if let Err(error) = self.update(image).await {
            tracing::warn!("failed to copy image {image} from the first node: {error:#}");
        }
        self.runtime.image_status(image).await
    }

    async fn pull_image(&self, image: &str, auth: Option<&AuthConfig>) -> coracle_cri::Result<String> {
        self.runtime.pull_image(image, auth).await
    }

    async fn remove_image(&self, image: &str) -> coracle_cri::Result<()> {
        self.runtime.remove_image(image).await
    }

    async fn image_fs_info(&self) -> coracle_cri::Result<FsUsage> {
        self.runtime.image_fs_info().await
    }
}
