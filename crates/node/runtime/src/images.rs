//! Implements the CRI image service.

use async_trait::async_trait;
use coracle_cri::{AuthConfig, Error, FsUsage, Image, ImageService, Result};
use coracle_image::{Credentials, ImageRecord};

use crate::runtime::{Runtime, blocking};

const LOCAL_IMAGE_HINT: &str = "the image was built on this node, but imagePullPolicy is Always, the default for :latest \
    (set IfNotPresent, or use another tag)";

pub(crate) fn image_error(error: coracle_image::Error) -> Error {
    use coracle_image::Error as From;
    let text = error.to_string();
    match error {
        From::InvalidReference(_) => Error::InvalidArgument(text),
        From::NotFound(_) => Error::NotFound(text),
        From::Denied(_) => Error::PermissionDenied(text),
        From::Registry(_) => Error::Unavailable(text),
        From::TooLarge(_) => Error::ResourceExhausted(text),
        From::Corrupt(_) | From::Config(_) | From::Host(_) => Error::Internal(text),
    }
}

fn image(record: &ImageRecord, pinned: bool) -> Image {
    let user = record.user.split(':').next().unwrap_or_default();
    let uid = user.parse::<i64>().ok();
    Image {
        id: record.id.to_string(),
        repo_tags: record.tags.iter().cloned().collect(),
        repo_digests: record.digests.iter().cloned().collect(),
        size: record.size,
        uid,
        username: if uid.is_none() { user.to_owned() } else { String::new() },
        pinned,
    }
}

#[async_trait]
impl ImageService for Runtime {
    async fn list_images(&self) -> Result<Vec<Image>> {
        let images = self.images.clone();
        blocking(move || {
            let is_kept = images.kept_images();
            Ok(images.list().iter().map(|record| image(record, is_kept(record))).collect())
        })
        .await
    }

    async fn image_status(&self, name: &str) -> Result<Option<Image>> {
        let images = self.images.clone();
        let name = name.to_owned();
        blocking(move || {
            let Some(record) = images.find(&name).filter(|it| !it.foreign || it.is_id(&name)) else { return Ok(None) };
            let error = match images.image_config(&record.id) {
                Err(error @ coracle_image::Error::Corrupt(_)) => error.to_string(),
                Err(coracle_image::Error::Host(error)) if error.is_not_found() => error.to_string(),
                _ if !record.layers.iter().all(|layer| images.has_layer(layer)) => "a layer is gone".to_owned(),
                _ => return Ok(Some(image(&record, images.kept_images()(&record)))),
            };
            // It counts as absent, so that the kubelet pulls it, which repairs it. The damage is the node's, so the
            // warning has no field `image`, which would hide it from `coracle status`.
            coracle_tasks::warn_limited!(error, "the image {name} is damaged and must be pulled or loaded again");
            Ok(None)
        })
        .await
    }

    async fn pull_image(&self, name: &str, auth: Option<&AuthConfig>) -> Result<String> {
        let credentials = auth.map(|auth| Credentials {
            username: auth.username.clone(),
            password: auth.password.clone(),
            identity_token: auth.identity_token.clone(),
            registry_token: auth.registry_token.clone(),
        });
        // An image that is loaded during the pull says nothing about the pod's policy.
        let was_local = self.images.find(name).is_some_and(|record| record.pinned && record.digests.is_empty());
        match self.images.pull(name, &credentials.unwrap_or_default()).await {
            Ok(record) => Ok(record.id.to_string()),
            Err(error) if was_local => Err(image_error(error.during(LOCAL_IMAGE_HINT))),
            Err(error) => Err(image_error(error)),
        }
    }

    async fn remove_image(&self, name: &str) -> Result<()> {
        let runtime = self.to_arc();
        let name = name.to_owned();
        blocking(move || {
            runtime.images.remove(&name).map_err(image_error)?;
            runtime.images.collect(|| runtime.layers_in_use()).map_err(image_error).map(drop)
        })
        .await
    }

    async fn remove_images(&self, ids: &[String]) -> Vec<Result<()>> {
        let runtime = self.to_arc();
        let wanted = ids.iter().cloned().collect();
        let removed = blocking(move || {
            runtime.images.remove_disposable(&wanted).map_err(image_error)?;
            runtime.images.collect(|| runtime.layers_in_use()).map_err(image_error).map(drop)
        });
        let removed = removed.await.map_err(|error| error.to_string());
        ids.iter().map(|_| removed.clone().map_err(Error::Internal)).collect()
    }

    async fn trim_build_cache(&self, bytes: u64) -> Result<u64> {
        let runtime = self.to_arc();
        blocking(move || runtime.images.trim_cache(|_| bytes, || Ok(runtime.layers_in_use())).map_err(image_error))
            .await
    }

    async fn image_fs_info(&self) -> Result<FsUsage> {
        let images = self.images.clone();
        blocking(move || {
            let (used_bytes, inodes_used) = images.usage();
            let mountpoint = images.dir().to_string_lossy().into_owned();
            Ok(FsUsage { mountpoint, used_bytes, inodes_used })
        })
        .await
    }
}
