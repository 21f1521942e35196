//! Informers: object caches kept up to date by list and watch.
//!
//! This file is the typed surface. The [`cache`] and the [`reflector`] behind it hold objects of any kind, so that they
//! are compiled once instead of for each kind in each crate.

mod backlog;
mod cache;
mod reflector;
mod summaries;
#[cfg(test)]
mod tests;

use std::any::Any;
use std::collections::BTreeSet;
use std::marker::PhantomData;
use std::sync::Arc;

use coracle_api_meta::ObjectKey;
use coracle_api_types::Object;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

pub use self::backlog::render_informers;
use self::cache::{Cache, Filler, Mailbox, Versions};
use self::reflector::{Kind, Progress};
pub use self::summaries::{Summaries, SummaryChange};
use crate::cached::Cached;
use crate::index::{Index, Values};
use crate::{Api, ListParams};

/// Lists, then watches, until its token is cancelled. Clones share the cache. `managedFields` is stripped from objects.
///
/// Of many pods, those that have not been read for some seconds are kept as JSON and decoded on the next read. So use
/// an [`Index`] instead of listing all pods, and a [`Handle`] instead of holding one for long.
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
    typed: fn(&Arc<Cached>) -> Arc<K>,
}

/// One version of an object, which is not kept decoded for the holder's sake.
pub struct Handle<K> {
    object: Arc<Cached>,
    kind: PhantomData<fn() -> K>,
}

impl<K: Object> Handle<K> {
    /// Returns the object, even if the cache has another version by now.
    #[must_use]
    pub fn get(&self) -> Arc<K> {
        typed(&self.object)
    }
}

impl<K: Object> Informer<K> {
    /// Starts the informer. The selectors in `params` apply to every request.
    #[must_use]
    pub fn start(api: Api<K>, params: ListParams, stop: CancellationToken) -> Self {
        let cache = Arc::<Cache>::default();
        let sink = Box::new(Filler { cache: cache.clone(), listed: BTreeSet::new() });
        let progress = reflector::start(Kind::of::<K>(), api.dynamic().clone(), params, sink, &stop);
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
        self.cache.get(key).as_ref().map(typed)
    }

    /// Returns a handle of `object`, unless the cache has another version by now.
    #[must_use]
    pub fn handle(&self, object: &K) -> Option<Handle<K>> {
        let cached = self.cache.get(&ObjectKey::new(object.namespace(), object.name()))?;
        (*cached.resource_version == *object.resource_version()).then(|| Handle { object: cached, kind: PhantomData })
    }

    /// Returns all objects, sorted by namespace and name.
    #[must_use]
    pub fn list(&self) -> Vec<Arc<K>> {
        all_typed(self.cache.list())
    }

    /// Counts all objects.
    #[must_use]
    pub fn count(&self) -> usize {
        self.cache.count()
    }

    /// Includes this informer in [`render_informers`], under the name of its component, until it is dropped.
    pub fn export_metrics(&self, name: &'static str) {
        backlog::register([K::GROUP, name, K::PLURAL, K::VERSION], &self.cache);
    }

    /// Returns the objects of a namespace, sorted by name.
    #[must_use]
    pub fn list_namespace(&self, namespace: &str) -> Vec<Arc<K>> {
        all_typed(self.cache.list_namespace(namespace))
    }

    /// Builds an index now instead of on the first lookup, which would have to read every object.
    pub fn add_index(&self, index: &Index<K>) {
        self.cache.count_indexed(index.name, &|| values_of(index), "");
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
        for Versions { any, old, new } in taken {
            let old = old.as_ref().map(self.typed);
            let new = new.as_ref().map(self.typed);
            changes.push(Change { key: any.key.clone(), old, new });
        }
        changes
    }
}

fn typed<K: Object>(object: &Arc<Cached>) -> Arc<K> {
    let object: Arc<dyn Any + Send + Sync> = object.object();
    object.downcast().unwrap_or_else(|_| unreachable!("a cache holds one kind"))
}

fn all_typed<K: Object>(objects: Vec<Arc<Cached>>) -> Vec<Arc<K>> {
    let mut list = Vec::with_capacity(objects.len());
    for object in objects {
        list.push(typed(&object));
    }
    list
}

fn values_of<K: Object>(index: &Index<K>) -> Values {
    let values = index.values;
    Box::new(move |object| (object as &dyn Any).downcast_ref().map(values).unwrap_or_default())
}
