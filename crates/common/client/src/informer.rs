//! Informers: object caches kept up to date by list and watch.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::convert::Infallible;
use std::fmt::Display;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

use coracle_api_meta::ObjectKey;
use coracle_api_types::{Object, ObjectList};
use tokio::sync::{Notify, watch};
use tokio_util::sync::CancellationToken;

use crate::backoff::{Backoff, DELAY_FIRST, jitter};
use crate::index::{Buckets, Index};
use crate::peek::{Peek, without_managed_fields};
use crate::{Api, Error, ListParams, Result, WatchEvent};

/// Lists, then watches, until its token is cancelled. Clones share the cache. `managedFields` is stripped from objects.
pub struct Informer<K> {
    shared: Arc<Shared<K>>,
    synced: watch::Receiver<bool>,
    version: watch::Receiver<u64>,
}

impl<K> Clone for Informer<K> {
    fn clone(&self) -> Self {
        Self { shared: self.shared.clone(), synced: self.synced.clone(), version: self.version.clone() }
    }
}

struct Shared<K> {
    state: Mutex<State<K>>,
}

struct State<K> {
    objects: BTreeMap<ObjectKey, Arc<K>>,
    indexes: Vec<Buckets<K>>,
    subscribers: Vec<Weak<Mailbox<K>>>,
}

/// The changes to one object since the subscriber last read, coalesced into one.
#[derive(Debug, Clone)]
pub struct Change<K> {
    pub key: ObjectKey,
    /// The version that the subscriber last saw; `None` if it has not seen the object.
    pub old: Option<Arc<K>>,
    /// `None` if the object was deleted.
    pub new: Option<Arc<K>>,
}

/// A subscription. It holds at most one change per object, so a slow reader costs no more than the cache itself.
pub struct Changes<K> {
    mailbox: Arc<Mailbox<K>>,
}

struct Mailbox<K> {
    pending: Mutex<Pending<K>>,
    wake: Notify,
}

struct Pending<K> {
    order: Vec<ObjectKey>,
    changes: HashMap<ObjectKey, (Option<Arc<K>>, Option<Arc<K>>)>,
}

fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl<K: Object> Informer<K> {
    /// Starts the informer. The selectors in `params` apply to every request.
    #[must_use]
    pub fn start(api: Api<K>, params: ListParams, stop: CancellationToken) -> Self {
        let state = Mutex::new(State { objects: BTreeMap::new(), indexes: Vec::new(), subscribers: Vec::new() });
        let shared = Arc::new(Shared { state });
        let (sender, synced) = watch::channel(false);
        let (current, version) = watch::channel(0);
        let reflector = Reflector { api, params, shared: shared.clone(), synced: sender, version: current };
        tokio::spawn(stop.run_until_cancelled_owned(reflector.run()));
        Self { shared, synced, version }
    }

    /// Waits until the first list is in the cache.
    pub async fn wait_synced(&self) {
        // An error means that the informer was stopped, so there is nothing to wait for.
        let _ = self.synced.clone().wait_for(|synced| *synced).await;
    }

    #[must_use]
    pub fn is_synced(&self) -> bool {
        *self.synced.borrow()
    }

    /// The resource version that the cache has reached, updated after each event. Lets a writer wait until it can read
    /// its own writes. Closed when the informer stops.
    #[must_use]
    pub fn version(&self) -> watch::Receiver<u64> {
        self.version.clone()
    }

    #[must_use]
    pub fn get(&self, namespace: &str, name: &str) -> Option<Arc<K>> {
        self.get_key(&ObjectKey::new(namespace, name))
    }

    #[must_use]
    pub fn get_key(&self, key: &ObjectKey) -> Option<Arc<K>> {
        locked(&self.shared.state).objects.get(key).cloned()
    }

    /// Sorted by namespace and name.
    #[must_use]
    pub fn list(&self) -> Vec<Arc<K>> {
        locked(&self.shared.state).objects.values().cloned().collect()
    }

    /// Sorted by name.
    #[must_use]
    pub fn list_namespace(&self, namespace: &str) -> Vec<Arc<K>> {
        let state = locked(&self.shared.state);
        let objects = state.objects.range(ObjectKey::new(namespace, "")..);
        objects.take_while(|(key, _)| key.namespace == namespace).map(|(_, object)| object.clone()).collect()
    }

    /// Returns the objects that have `value` in the index, sorted by namespace and name.
    #[must_use]
    pub fn list_indexed(&self, index: &Index<K>, value: &str) -> Vec<Arc<K>> {
        locked(&self.shared.state).buckets(index).list(value)
    }

    #[must_use]
    pub fn count_indexed(&self, index: &Index<K>, value: &str) -> usize {
        locked(&self.shared.state).buckets(index).count(value)
    }

    /// Subscribes to changes, starting with every object already in the cache.
    #[must_use]
    pub fn subscribe(&self) -> Changes<K> {
        let mut state = locked(&self.shared.state);
        let order: Vec<ObjectKey> = state.objects.keys().cloned().collect();
        let changes = state.objects.iter().map(|(key, object)| (key.clone(), (None, Some(object.clone())))).collect();
        let mailbox = Arc::new(Mailbox { pending: Mutex::new(Pending { order, changes }), wake: Notify::new() });
        mailbox.wake.notify_one();
        state.subscribers.push(Arc::downgrade(&mailbox));
        Changes { mailbox }
    }
}

impl<K: Object> State<K> {
    fn buckets(&mut self, index: &Index<K>) -> &Buckets<K> {
        let position = self.indexes.iter().position(|buckets| buckets.name == index.name).unwrap_or_else(|| {
            let mut buckets = Buckets::new(index);
            self.objects.values().for_each(|object| buckets.replace(None, Some(object)));
            self.indexes.push(buckets);
            self.indexes.len() - 1
        });
        &self.indexes[position]
    }
}

impl<K> Changes<K> {
    /// Waits for changes and returns all pending ones, oldest first. Cancel safe.
    pub async fn next(&mut self) -> Vec<Change<K>> {
        loop {
            let taken = self.take();
            if !taken.is_empty() {
                return taken;
            }
            self.mailbox.wake.notified().await;
        }
    }

    /// Returns the pending changes without waiting.
    #[must_use]
    pub fn take(&self) -> Vec<Change<K>> {
        let mut pending = locked(&self.mailbox.pending);
        let order = std::mem::take(&mut pending.order);
        let mut changes = std::mem::take(&mut pending.changes);
        drop(pending);
        let take = |key: ObjectKey| changes.remove(&key).map(|(old, new)| Change { key, old, new });
        order.into_iter().filter_map(take).collect()
    }
}

impl<K> Mailbox<K> {
    fn post(&self, key: &ObjectKey, old: Option<Arc<K>>, new: Option<Arc<K>>) {
        let mut pending = locked(&self.pending);
        if let Some((_, latest)) = pending.changes.get_mut(key) {
            *latest = new;
        } else {
            pending.order.push(key.clone());
            pending.changes.insert(key.clone(), (old, new));
        }
        drop(pending);
        self.wake.notify_one();
    }
}

impl<K: Object> Shared<K> {
    fn set(&self, key: ObjectKey, new: Option<Arc<K>>) {
        let mut state = locked(&self.state);
        let old = match &new {
            Some(object) => state.objects.insert(key.clone(), object.clone()),
            None => state.objects.remove(&key),
        };
        if old.is_none() && new.is_none() {
            return;
        }
        state.indexes.iter_mut().for_each(|index| index.replace(old.as_ref(), new.as_ref()));
        state.subscribers.retain(|subscriber| match subscriber.upgrade() {
            Some(mailbox) => {
                mailbox.post(&key, old.clone(), new.clone());
                true
            }
            None => false,
        });
    }

    /// Replaces the cache contents with a list. Keeps the cached version of undecodable objects, identified by UID.
    fn replace(&self, items: Vec<Arc<K>>, undecodable: &HashSet<String>) {
        let fresh: BTreeMap<ObjectKey, Arc<K>> = items.into_iter().map(|object| (key_of(&*object), object)).collect();
        let removed: Vec<ObjectKey> = {
            let state = locked(&self.state);
            let removed = state.objects.iter().filter(|(key, _)| !fresh.contains_key(*key));
            removed.filter(|(_, old)| !undecodable.contains(old.uid())).map(|(key, _)| key.clone()).collect()
        };
        for key in removed {
            self.set(key, None);
        }
        for (key, object) in fresh {
            let cached = locked(&self.state).objects.get(&key).cloned();
            if cached.is_none_or(|cached| cached.resource_version() != object.resource_version()) {
                self.set(key, Some(object));
            }
        }
    }
}

fn key_of<K: Object>(object: &K) -> ObjectKey {
    ObjectKey::new(object.namespace(), object.name())
}

/// Logs and skips an undecodable object so that it does not block the others. Returns its identity, if readable.
fn skip_undecodable<'a>(kind: &str, bytes: &'a [u8], error: &dyn Display) -> Option<Peek<'a>> {
    let peek = Peek::read(bytes);
    let Peek { namespace, name, .. } = peek.unwrap_or_default();
    tracing::warn!(kind, namespace, name, %error, "skipping an object that cannot be decoded");
    peek
}

struct Reflector<K> {
    api: Api<K>,
    params: ListParams,
    shared: Arc<Shared<K>>,
    synced: watch::Sender<bool>,
    /// The resource version that the cache has reached.
    version: watch::Sender<u64>,
}

impl<K: Object> Reflector<K> {
    async fn run(self) {
        let mut backoff = Backoff::default();
        loop {
            let Err(error) = self.list_and_watch(&mut backoff).await;
            tokio::time::sleep(backoff.failed(K::KIND, &error)).await;
        }
    }

    fn advance(&self, version: &str) {
        let version: u64 = version.parse().unwrap_or_default();
        self.version.send_modify(|current| *current = version.max(*current));
    }

    /// Replaces the cache with a list, and returns its resource version. Each page goes into the pool at once, so that
    /// informers that list together hold one copy.
    async fn list(&self) -> Result<String> {
        let (mut items, mut undecodable) = (Vec::new(), HashSet::new());
        let pool = self.api.dynamic().client().pool();
        let take = |page: ObjectList<K>| {
            for mut object in page.items {
                object.metadata_mut().managed_fields = None;
                items.push(pool.share(object));
            }
            let skipped = page.undecoded.iter().filter_map(|item| skip_undecodable(K::KIND, &item.bytes, &item.error));
            undecodable.extend(skipped.map(|peek| peek.uid.to_owned()));
        };
        let version = self.api.list_pages(&self.params, take).await?;
        self.shared.replace(items, &undecodable);
        self.advance(&version);
        self.synced.send_replace(true);
        Ok(version)
    }

    async fn list_and_watch(&self, backoff: &mut Backoff) -> Result<Infallible> {
        let mut version = self.list().await?;
        loop {
            let params = ListParams { resource_version: version.clone(), ..self.params.clone() };
            let mut stream = self.api.dynamic().watch(&params).await?;
            let mut seen = false;
            loop {
                match stream.next().await {
                    Ok(Some(event)) => {
                        version = self.handle(&event)?;
                        seen = true;
                        backoff.succeeded(K::KIND);
                    }
                    Ok(None) => break,
                    Err(error @ Error::Transport(_)) => {
                        tracing::debug!(kind = K::KIND, %error, "watch was interrupted");
                        break;
                    }
                    // A failure before the first event does not reset the backoff.
                    Err(error) => return Err(error),
                }
            }
            backoff.succeeded(K::KIND);
            if !seen {
                tokio::time::sleep(jitter(DELAY_FIRST, 1.0)).await;
            }
        }
    }

    /// Applies an event and returns its resource version.
    fn handle(&self, event: &WatchEvent) -> Result<String> {
        let (WatchEvent::Added(bytes)
        | WatchEvent::Modified(bytes)
        | WatchEvent::Deleted(bytes)
        | WatchEvent::Bookmark(bytes)) = event;
        if let Some(peek) = Peek::read(bytes)
            && self.handle_without_decoding(event, peek)
        {
            self.advance(peek.resource_version);
            return Ok(peek.resource_version.to_owned());
        }
        let object = match K::from_slice(&without_managed_fields(bytes)) {
            Ok(object) => object,
            Err(error) => {
                let Some(peek) = skip_undecodable(K::KIND, bytes, &error) else { return Err(error.into()) };
                self.advance(peek.resource_version);
                return Ok(peek.resource_version.to_owned());
            }
        };
        let version = object.resource_version().to_owned();
        match event {
            WatchEvent::Added(_) | WatchEvent::Modified(_) => {
                let pool = self.api.dynamic().client().pool();
                self.shared.set(key_of(&object), Some(pool.share(object)));
            }
            WatchEvent::Deleted(_) => self.shared.set(key_of(&object), None),
            WatchEvent::Bookmark(_) => {}
        }
        self.advance(&version);
        Ok(version)
    }

    /// Handles an event without decoding it, if the object was deleted or another informer has already decoded it.
    fn handle_without_decoding(&self, event: &WatchEvent, peek: Peek<'_>) -> bool {
        match event {
            WatchEvent::Added(_) | WatchEvent::Modified(_) => {
                let pool = self.api.dynamic().client().pool();
                let Some(object) = pool.find::<K>(peek.uid, peek.resource_version) else { return false };
                self.shared.set(key_of(&*object), Some(object));
                true
            }
            WatchEvent::Deleted(_) if peek.namespace.is_empty() != K::NAMESPACED => {
                self.shared.set(ObjectKey::new(peek.namespace, peek.name), None);
                true
            }
            WatchEvent::Deleted(_) | WatchEvent::Bookmark(_) => false,
        }
    }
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
