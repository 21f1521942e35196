//! Removes a node's copy of an image once its tag has moved and no container uses it. The original stays where it was built.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use coracle_cri::{ImageService as _, RuntimeService as _};
use coracle_image::ImageRecord;
use coracle_runtime::Runtime;
use coracle_tasks::{blocking, warn_limited};

const INTERVAL: Duration = Duration::from_secs(10);

/// Never returns.
pub(super) async fn remove_periodically(runtime: Arc<Runtime>) {
    loop {
        tokio::time::sleep(INTERVAL).await;
        if let Err(error) = remove(&runtime).await {
            warn_limited!(%error, "failed to remove the old copies of images");
        }
    }
}

async fn remove(runtime: &Runtime) -> coracle_cri::Result<()> {
    let mut old = blocking(|| {
        let is_kept = runtime.images().kept_images();
        let images = runtime.images().list().into_iter().filter(|image| is_old_copy(image) && !is_kept(image));
        BTreeSet::from_iter(images.map(|image| image.id.to_string()))
    });
    if old.is_empty() {
        return Ok(());
    }

    for container in runtime.list_containers().await? {
        old.remove(&container.image_id);
        for image in container.mounts.iter().filter_map(|mount| mount.image.as_ref()) {
            old.remove(image);
        }
    }
    if old.is_empty() {
        return Ok(());
    }
    runtime.remove_images(&Vec::from_iter(old)).await.into_iter().collect()
}

fn is_old_copy(image: &ImageRecord) -> bool {
    image.copied && image.superseded && image.tags.is_empty() && image.digests.is_empty()
}
