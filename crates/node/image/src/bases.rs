//! The images that builds pull. They are part of the build cache and not of the index, so they change no user's tag.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::blobs::Supplier;
use crate::cache::CacheEntry;
use crate::pull::{Content, root_document};
use crate::{
    Credentials, Digest, Error, ImageRecord, ImageStore, Platform, Progress, PullOptions, Pulled, Reference, Result,
    blocking,
};

/// How long a build waits for a registry if it could go on with the last digest.
const RESOLVE_TIME_MAX: Duration = Duration::from_secs(15);

/// What a name meant when a build last resolved it.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Base {
    /// Of the manifest or index.
    digest: Digest,
    pub image: ImageRecord,
}

impl ImageStore {
    /// Returns the last result of [`Self::pull_base`], if the cache still has all of it. Blocks.
    #[must_use]
    pub fn last_base(&self, reference: &Reference, platform: &Platform) -> Option<Pulled> {
        let Base { digest, image } = self.cache_entry(&key_of(reference, platform))?.base?;
        self.is_complete(&image, true).then_some(Pulled { image, digest, up_to_date: true })
    }

    /// Resolves a name in its registry, and pulls that image into the build cache unless it is `last`.
    #[coracle_tasks::boxed]
    pub async fn pull_base(
        &self,
        reference: &Reference,
        platform: &Platform,
        last: Option<&Pulled>,
        credentials: &Credentials,
        progress: &Progress,
    ) -> Result<Pulled> {
        let repository = self.repository(reference, credentials).await?;
        let patience = if last.is_some() { RESOLVE_TIME_MAX } else { Duration::MAX };
        let resolved = tokio::time::timeout(patience, repository.resolve()).await;
        let resolved = resolved.map_err(|_| Error::Registry(format!("{} does not respond", reference.registry)))??;
        if let Some(last) = last.filter(|last| last.digest == resolved.digest) {
            return Ok(last.clone());
        }

        let (digest, root) = root_document(&repository, reference, resolved).await?;
        let content = Content::download(&repository, root, platform).await?;
        let options = PullOptions { keep: true, progress: progress.clone() };
        let chain = self.pull_layers(Supplier::Registry(&repository), &content, &options).await?;

        let store = self.clone();
        let key = key_of(reference, platform);
        let record = move || {
            let lock = store.lock_index()?;
            let image = store.put_documents(&lock, &content.manifest_bytes, &content.config, &chain)?;
            let base = Some(Base { digest: digest.clone(), image: image.clone() });
            store.put_cache_entry(&key, &CacheEntry { layer: None, created: String::new(), base })?;
            Ok(Pulled { image, digest, up_to_date: false })
        };
        blocking(record).await
    }
}

fn key_of(reference: &Reference, platform: &Platform) -> Digest {
    Digest::of(format!("base 1 {reference} {platform}").as_bytes())
}

#[cfg(test)]
mod tests {
    use coracle_json::json;

    use super::*;

    #[test]
    fn an_entry_of_version_1_keeps_its_content_and_is_unused_without_it() {
        let dir = tempfile::tempdir().unwrap();
        let store = ImageStore::open(crate::Config { dir: dir.path().into(), ..Default::default() }).unwrap();
        let [id, manifest, layer] = [b"a", b"b", b"c"].map(|content| Digest::of(content));
        let image = json!({"id": id, "manifest": manifest, "size": 1, "layers": [layer], "tags": [], "digests": []});
        let entry = json!({"layer": null, "created": "", "base": {"digest": manifest, "image": image}});
        let name = Reference::parse("base").unwrap();
        store.put_cache_entry(&key_of(&name, &Platform::native()), &coracle_json::from_value(entry).unwrap()).unwrap();

        assert_eq!(store.cached_content().unwrap(), [id, manifest, layer]);
        assert!(store.last_base(&name, &Platform::native()).is_none());
    }
}
