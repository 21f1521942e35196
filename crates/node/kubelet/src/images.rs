//! Pulls container images that are not present, with limited concurrency.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use coracle_cri::{Image, ImageService};
use coracle_plan_pods::gc::ImageAges;
use coracle_tasks::Task;
use futures::FutureExt;
use futures::future::{BoxFuture, Shared};
use tokio::sync::Semaphore;

use crate::pull_records::{Access, Credential, PullRecords};

const DEFAULT_REGISTRY: &str = "docker.io";

/// Concurrent requests for the same image and credentials share one pull.
pub(crate) struct ImagePuller {
    service: Arc<dyn ImageService>,
    permits: Arc<Semaphore>,
    running: Arc<Mutex<HashMap<PullKey, Pull>>>,
    fs_path: tokio::sync::OnceCell<String>,
    records: Arc<PullRecords>,
    ages: Mutex<ImageAges>,
}

/// An image, and the hash of the credentials.
type PullKey = (String, Option<String>);
type Pull = Shared<BoxFuture<'static, Result<Pulled, coracle_cri::Error>>>;

/// A finished pull.
#[derive(Debug, Clone)]
pub(crate) struct Pulled {
    pub(crate) id: String,
    /// Excludes the wait for a pull slot.
    pub(crate) took: Duration,
}

impl ImagePuller {
    pub(crate) fn new(
        service: Arc<dyn ImageService>,
        parallel_max: usize,
        records: PullRecords,
        ages: ImageAges,
    ) -> Self {
        let permits = Arc::new(Semaphore::new(parallel_max.max(1)));
        let fs_path = tokio::sync::OnceCell::new();
        let records = Arc::new(records);
        Self { service, permits, running: Arc::default(), fs_path, records, ages: Mutex::new(ages) }
    }

    /// Returns the record of when images were used.
    pub(crate) fn ages(&self) -> MutexGuard<'_, ImageAges> {
        self.ages.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn service(&self) -> &Arc<dyn ImageService> {
        &self.service
    }

    /// Returns the mount point of the image file system.
    pub(crate) async fn fs_path(&self) -> Option<String> {
        let path = self
            .fs_path
            .get_or_try_init(|| async { Ok::<_, coracle_cri::Error>(self.service.image_fs_info().await?.mountpoint) });
        path.await.ok().cloned()
    }

    pub(crate) async fn status(&self, image: &str) -> coracle_cri::Result<Option<Image>> {
        self.service.image_status(image).await
    }

    /// Returns which pods may use an image that is present on the node.
    pub(crate) fn access(&self, image: &str, id: &str) -> Access {
        self.records.access(id, image)
    }

    /// Returns whether a pod has pulled an image, or may have.
    pub(crate) fn was_pulled(&self, image: &str, id: &str) -> bool {
        self.records.has(id) || self.records.access(id, image) != Access::Public
    }

    /// Drops the pull records of images that the node no longer has.
    pub(crate) async fn prune_records(&self) -> coracle_cri::Result<()> {
        let records = self.records.clone();
        let pulls_ended = self.records.pulls_ended();
        let present = self.service.list_images().await?;
        crate::context::blocking(move || records.prune(&present, pulls_ended)).await;
        Ok(())
    }

    /// Tries each credential in turn, or pulls anonymously if there are none. Cancel safe: the pull continues for other
    /// callers.
    pub(crate) async fn pull(&self, image: &str, credentials: &[Credential]) -> coracle_cri::Result<Pulled> {
        let mut last = None;
        for credential in credentials {
            match self.pull_with(image, Some(credential.clone())).await {
                Ok(pulled) => return Ok(pulled),
                Err(error) => last = Some(error),
            }
        }
        match last {
            Some(error) => Err(error),
            None => self.pull_with(image, None).await,
        }
    }

    async fn pull_with(&self, image: &str, credential: Option<Credential>) -> coracle_cri::Result<Pulled> {
        let key = (image.to_owned(), credential.as_ref().map(|credential| credential.hash()));
        let pull = {
            let mut running = self.running.lock().unwrap_or_else(PoisonError::into_inner);
            running.entry(key.clone()).or_insert_with(|| self.begin(key, credential)).clone()
        };
        pull.await
    }

    fn begin(&self, key: PullKey, credential: Option<Credential>) -> Pull {
        let service = self.service.clone();
        let permits = self.permits.clone();
        let running = self.running.clone();
        let records = self.records.clone();
        let task = Task::finite("image pull", async move {
            let permit = permits.acquire_owned().await;
            // Without the list, the pull only restricts more.
            let present = service.list_images().await.unwrap_or_default();
            let registry = registry_in_use(&key.0, &present);
            let preloaded = records.preloaded(present);
            let pending_records = records.clone();
            let image = key.0.clone();
            let _ = coracle_tasks::spawn_blocking(move || pending_records.begin(&image)).await;
            let started = Instant::now();
            let result = service.pull_image(&key.0, credential.as_ref().map(|credential| &credential.auth)).await;
            let took = started.elapsed();
            drop(permit);
            if let (Err(error @ coracle_cri::Error::Unavailable(_)), Some(registry)) = (&result, registry) {
                // Without the field `image`, `coracle status` does not take this for the mistake of one pod.
                coracle_tasks::warn_limited!(%error, "failed to pull from the registry {registry}");
            }

            let image = key.0.clone();
            let id = result.as_ref().ok().filter(|id| !preloaded.contains(id)).cloned();
            let source = credential.and_then(|credential| credential.source);
            let _ = coracle_tasks::spawn_blocking(move || records.end(&image, id.as_deref(), source)).await;
            running.lock().unwrap_or_else(PoisonError::into_inner).remove(&key);
            result.map(|id| Pulled { id, took })
        });
        let joined = task.spawn().map(|joined| match joined {
            Ok(result) => result,
            Err(error) => Err(coracle_cri::Error::Internal(format!("the pull was interrupted: {error}"))),
        });
        joined.boxed().shared()
    }
}

/// Returns the registry of an image if it is the default one or has served this node. Any other may be a typing error.
fn registry_in_use(image: &str, present: &[Image]) -> Option<String> {
    let registry = split_registry(image).0.unwrap_or(DEFAULT_REGISTRY);
    let mut pulled = present.iter().flat_map(|image| &image.repo_digests);
    let is_in_use = registry == DEFAULT_REGISTRY || pulled.any(|name| split_registry(name).0 == Some(registry));
    is_in_use.then(|| registry.to_owned())
}

fn split_registry(name: &str) -> (Option<&str>, &str) {
    match name.split_once('/') {
        Some((host, path)) if host.contains(['.', ':']) || host == "localhost" => (Some(host), path),
        _ => (None, name),
    }
}

/// Returns the reference with the default tag applied, or why it is invalid. Source: distribution reference grammar.
pub(crate) fn with_default_tag(image: &str) -> Result<String, String> {
    let invalid = || format!("couldn't parse image name {image:?}: invalid reference format");
    let (rest, digest) = match image.split_once('@') {
        Some((rest, digest)) => (rest, Some(digest)),
        None => (image, None),
    };
    let slash = rest.rfind('/').map_or(0, |at| at + 1);
    let (name, tag) = match rest[slash..].find(':') {
        Some(at) => (&rest[..slash + at], Some(&rest[slash + at + 1..])),
        None => (rest, None),
    };
    let (host, path) = split_registry(name);
    let is_valid_component = |part: &str| {
        let inside = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || "._-".contains(c);
        let edge = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit();
        !part.is_empty() && part.chars().all(inside) && part.starts_with(edge) && part.ends_with(edge)
    };
    let is_valid_tag = |tag: &str| {
        let inside = |c: char| c.is_ascii_alphanumeric() || "._-".contains(c);
        (1..=128).contains(&tag.len()) && tag.chars().all(inside) && !tag.starts_with(['.', '-'])
    };
    let is_valid_host = |host: &str| host.chars().all(|c| c.is_ascii_alphanumeric() || ".-:[]".contains(c));
    let is_valid_digest = |digest: &str| {
        digest.split_once(':').is_some_and(|(algorithm, hex)| {
            !algorithm.is_empty() && hex.len() >= 32 && hex.chars().all(|c| c.is_ascii_hexdigit())
        })
    };
    let is_valid = path.split('/').all(is_valid_component)
        && host.is_none_or(is_valid_host)
        && tag.is_none_or(is_valid_tag)
        && digest.is_none_or(is_valid_digest)
        && image.len() <= 4096;
    match is_valid {
        false => Err(invalid()),
        true if tag.is_none() && digest.is_none() => Ok(format!("{image}:latest")),
        true => Ok(image.to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_registry_that_is_in_use_concerns_the_node() {
        let present = [Image { repo_digests: vec!["shop.test:5000/db@sha256:0".to_owned()], ..Image::default() }];
        for (image, expected) in [
            ("team/web:1", Some("docker.io")),
            ("shop.test:5000/web:1", Some("shop.test:5000")),
            ("shpo.test/web:1", None),
        ] {
            assert_eq!(registry_in_use(image, &present).as_deref(), expected, "{image}");
        }
    }

    #[test]
    fn adds_the_default_tag() {
        for (image, expected) in [
            ("nginx", Some("nginx:latest")),
            ("nginx:1.2", Some("nginx:1.2")),
            ("r.example:5000/a/b", Some("r.example:5000/a/b:latest")),
            ("a@sha256:0123456789abcdef0123456789abcdef", Some("a@sha256:0123456789abcdef0123456789abcdef")),
            ("Nginx", None),
            ("a b", None),
            ("a:", None),
            ("", None),
        ] {
            assert_eq!(with_default_tag(image).ok().as_deref(), expected, "{image}");
        }
    }
}
