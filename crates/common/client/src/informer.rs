//! Informers: object caches kept up to date by list and watch.
//!
//! This file is the typed surface. The [`cache`] and the [`reflector`] behind it hold objects of any kind, so that they
//! are compiled once instead of for each kind in each crate.

mod cache;
mod reflector;

use std::any::{Any, TypeId};
use std::marker::PhantomData;
use std::sync::Arc;

use coracle_api_meta::ObjectKey;
use coracle_api_types::{AnyObject, Object};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use self::cache::{Cache, Mailbox};
use self::reflector::{Kind, Progress};
use crate::index::{Index, Values};
use crate::{Api, ListParams};

/// Lists, then watches, until its token is cancelled. Clones share the cache. `managedFields` is stripped from objects.
pub struct Informer<K> {
    cache: Arc<Cache>,
    progress: Progress,
    kind: PhantomData<fn() -> K>,
}

impl<K> Clone for Informer<K> {
    fn clone(&self) -> Self {
        Self { cache: self.cache.clone(), progress: self.progress.clone(), kind: PhantomData }
    }
}

/// The changes to one object since the subscriber last read, coalesced into one.
#[derive(Debug, Clone)]
pub struct Change<K> {
    /// The object's namespace and name.
    pub key: ObjectKey,
    /// The version that the subscriber last saw; `None` if it has not seen the object.
    pub old: Option<Arc<K>>,
    /// `None` if the object was deleted.
    pub new: Option<Arc<K>>,
}

/// A subscription. It holds at most one change per object, so a slow reader costs no more than the cache itself.
pub struct Changes<K> {
    mailbox: Arc<Mailbox>,
    typed: fn(Arc<dyn AnyObject>) -> Arc<K>,
}

impl<K: Object> Informer<K> {
    /// Starts the informer. The selectors in `params` apply to every request.
    #[must_use]
    pub fn start(api: Api<K>, params: ListParams, stop: CancellationToken) -> Self {
        let kind =
            Kind { name: K::KIND, id: TypeId::of::<K>(), namespaced: K::NAMESPACED, decode: K::decode_for_cache };
        let cache = Arc::<Cache>::default();
        let progress = reflector::start(kind, api.dynamic().clone(), params, cache.clone(), &stop);
        Self { cache, progress, kind: PhantomData }
    }

    /// Waits until the first list is in the cache, or the informer has stopped.
    pub async fn wait_synced(&self) {
        self.progress.wait_synced().await;
    }

    /// Returns whether the first list is in the cache.
    #[must_use]
    pub fn is_synced(&self) -> bool {
        *self.progress.synced.borrow()
    }

    /// The resource version that the cache has reached, updated after each event. Lets a writer wait until it can read
    /// its own writes. Closed when the informer stops.
    #[must_use]
    pub fn version(&self) -> watch::Receiver<u64> {
        self.progress.version.clone()
    }

    /// Returns a cached object. The namespace of a cluster-scoped one is empty.
    #[must_use]
    pub fn get(&self, namespace: &str, name: &str) -> Option<Arc<K>> {
        self.get_key(&ObjectKey::new(namespace, name))
    }

    /// Returns the cached object with this key.
    #[must_use]
    pub fn get_key(&self, key: &ObjectKey) -> Option<Arc<K>> {
        self.cache.get(key).map(typed)
    }

    /// Returns all objects, sorted by namespace and name.
    #[must_use]
    pub fn list(&self) -> Vec<Arc<K>> {
        all_typed(self.cache.list())
    }

    /// Returns the objects of a namespace, sorted by name.
    #[must_use]
    pub fn list_namespace(&self, namespace: &str) -> Vec<Arc<K>> {
        all_typed(self.cache.list_namespace(namespace))
    }

    /// Returns the objects that have `value` in the index, sorted by namespace and name.
    #[must_use]
    pub fn list_indexed(&self, index: &Index<K>, value: &str) -> Vec<Arc<K>> {
        all_typed(self.cache.list_indexed(index.name, &|| values_of(index), value))
    }

    /// Counts the objects that have `value` in the index.
    #[must_use]
    pub fn count_indexed(&self, index: &Index<K>, value: &str) -> usize {
        self.cache.count_indexed(index.name, &|| values_of(index), value)
    }

    /// Subscribes to changes, starting with every object already in the cache.
    #[must_use]
    pub fn subscribe(&self) -> Changes<K> {
        Changes { mailbox: self.cache.subscribe(), typed }
    }
}

impl<K> Changes<K> {
    /// Waits for changes and returns all pending ones, oldest first. Cancel safe.
    pub async fn next(&mut self) -> Vec<Change<K>> {
        self.mailbox.wait().await;
        self.take()
    }

    /// Returns the pending changes without waiting.
    #[must_use]
    pub fn take(&self) -> Vec<Change<K>> {
        let taken = self.mailbox.take();
        let mut changes = Vec::with_capacity(taken.len());
        for (key, (old, new)) in taken {
            changes.push(Change { key, old: old.map(self.typed), new: new.map(self.typed) });
        }
        changes
    }
}

fn typed<K: Object>(object: Arc<dyn AnyObject>) -> Arc<K> {
    let object: Arc<dyn Any + Send + Sync> = object;
    object.downcast().unwrap_or_else(|_| unreachable!("a cache holds one kind"))
}

fn all_typed<K: Object>(objects: Vec<Arc<dyn AnyObject>>) -> Vec<Arc<K>> {
    let mut list = Vec::with_capacity(objects.len());
    for object in objects {
        list.push(typed(object));
    }
    list
}

fn values_of<K: Object>(index: &Index<K>) -> Values {
    let values = index.values;
    Box::new(move |object| (object as &dyn Any).downcast_ref().map(values).unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use bytes::Bytes;
    use http::{Request, Response};
    use k8s_openapi::api::core::v1::Pod;

    use super::*;
    use crate::{Body, Client, Transport, TransportError, full_body};

    struct Unresponsive;

    #[async_trait::async_trait]
    impl Transport for Unresponsive {
        async fn send(&self, _: Request<Bytes>) -> std::result::Result<Response<Body>, TransportError> {
            std::future::pending().await
        }
    }

    #[tokio::test]
    async fn stopping_ends_waits() {
        let stop = CancellationToken::new();
        let client = Client::new(Arc::new(Unresponsive), "test");
        let informer = Informer::<Pod>::start(Api::all(&client), ListParams::default(), stop.clone());
        let mut version = informer.version();
        stop.cancel();
        informer.wait_synced().await;
        version.wait_for(|current| *current >= 1).await.expect_err("the informer has stopped");
    }

    /// Serves two pods: one is undecodable from the start, the other after an update.
    struct Undecodable;

    #[async_trait::async_trait]
    impl Transport for Undecodable {
        async fn send(&self, request: Request<Bytes>) -> std::result::Result<Response<Body>, TransportError> {
            let pod = |name: &str, version: u8, spec: &str| {
                format!(
                    r#"{{"metadata":{{"name":"{name}","namespace":"x","uid":"{name}","resourceVersion":"{version}"}},"spec":{spec}}}"#
                )
            };
            let query = request.uri().query().unwrap_or_default();
            let body = if query.contains("resourceVersion=7") {
                format!("{{\"type\":\"MODIFIED\",\"object\":{}}}\n", pod("good", 8, "7"))
            } else if query.contains("watch=true") {
                return std::future::pending().await;
            } else {
                let (odd, good) = (pod("odd", 5, "7"), pod("good", 6, r#"{"containers":[]}"#));
                format!(r#"{{"metadata":{{"resourceVersion":"7"}},"items":[{odd},{good}]}}"#)
            };
            Ok(Response::new(full_body(body)))
        }
    }

    #[tokio::test]
    async fn skips_undecodable_objects() {
        let stop = CancellationToken::new();
        let _guard = stop.clone().drop_guard();
        let client = Client::new(Arc::new(Undecodable), "test");
        let informer = Informer::<Pod>::start(Api::all(&client), ListParams::default(), stop);
        let mut version = informer.version();
        let current = tokio::time::timeout(Duration::from_secs(30), version.wait_for(|current| *current >= 8)).await;
        current.expect("the version advances").expect("the informer runs");
        let cached: Vec<_> = informer.list().iter().map(|pod| pod.resource_version().to_owned()).collect();
        assert_eq!(cached, ["6"]);
    }
}
