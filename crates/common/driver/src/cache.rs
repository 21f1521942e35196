//! Waits for informer caches to reflect a controller's own writes.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use coracle_api_meta::{Gvr, ObjectKey};
use coracle_api_types::Object;
use coracle_client::Informer;
use tokio::sync::watch;

/// How long to wait for a plan's writes to reach the cache; planning from a stale cache would create duplicate pods.
/// Source: `ExpectationsTimeout`.
const WAIT_MAX: Duration = Duration::from_secs(5 * 60);

/// The informer cache of one resource.
pub trait Cache: Send + Sync + 'static {
    /// Returns a receiver of the resource version that the cache has reached.
    fn version(&self) -> watch::Receiver<u64>;
    /// Whether the object exists and is not being deleted.
    fn is_alive(&self, key: &ObjectKey, uid: &str) -> bool;
}

impl<K: Object> Cache for Informer<K> {
    fn version(&self) -> watch::Receiver<u64> {
        Self::version(self)
    }

    fn is_alive(&self, key: &ObjectKey, uid: &str) -> bool {
        self.get_key(key).is_some_and(|object| object.uid() == uid && !object.is_deleting())
    }
}

/// The caches of a process, by resource.
#[derive(Clone, Default)]
pub struct Caches {
    by_gvr: HashMap<Gvr, Arc<dyn Cache>>,
}

impl Caches {
    /// Registers an informer. It must watch all objects of the resource, or it would miss some writes.
    pub fn add<K: Object>(&mut self, informer: &Informer<K>) {
        self.by_gvr.insert(Gvr::new(K::GROUP, K::VERSION, K::PLURAL), Arc::new(informer.clone()));
    }

    /// Waits, with a timeout, until the resource's cache has reached `version`.
    pub async fn wait_version(&self, gvr: &Gvr, version: u64) {
        let Some(cache) = self.by_gvr.get(gvr) else { return };
        let mut reached = cache.version();
        let waited = tokio::time::timeout(WAIT_MAX, reached.wait_for(|reached| *reached >= version)).await;
        if waited.is_err() {
            tracing::debug!(resource = gvr.group_resource(), version, "timed out waiting for the cache");
        }
    }

    /// Waits, with a timeout, until the cache shows the object as deleted or terminating.
    pub async fn wait_deleted(&self, gvr: &Gvr, key: &ObjectKey, uid: &str) {
        let Some(cache) = self.by_gvr.get(gvr) else { return };
        let mut reached = cache.version();
        let gone = reached.wait_for(|_| !cache.is_alive(key, uid));
        if tokio::time::timeout(WAIT_MAX, gone).await.is_err() {
            tracing::debug!(resource = gvr.group_resource(), %key, "timed out waiting for a deletion to reach the cache");
        }
    }
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::Pod;

    use super::*;

    struct Lagging(watch::Receiver<u64>);

    impl Cache for Lagging {
        fn version(&self) -> watch::Receiver<u64> {
            self.0.clone()
        }

        fn is_alive(&self, _: &ObjectKey, _: &str) -> bool {
            true
        }
    }

    #[tokio::test(start_paused = true)]
    async fn waits_for_a_lagging_cache() {
        let (reached, version) = watch::channel(1);
        let gvr = Gvr::new(Pod::GROUP, Pod::VERSION, Pod::PLURAL);
        let caches = Caches { by_gvr: HashMap::from([(gvr.clone(), Arc::new(Lagging(version)) as Arc<dyn Cache>)]) };
        let later = async {
            tokio::time::sleep(Duration::from_secs(60)).await;
            reached.send_replace(7);
        };
        let start = tokio::time::Instant::now();
        tokio::join!(caches.wait_version(&gvr, 7), later);
        caches.wait_version(&gvr, 7).await;
        assert_eq!(start.elapsed().as_secs(), 60);
        drop(reached);
        caches.wait_version(&gvr, 8).await;
        assert_eq!(start.elapsed().as_secs(), 60);
    }
}
