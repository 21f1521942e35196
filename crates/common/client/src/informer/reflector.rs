//! The list and watch loop that fills an informer's cache.

use std::any::TypeId;
use std::collections::HashMap;
use std::convert::Infallible;
use std::fmt::Display;
use std::sync::Arc;

use bytes::Bytes;
use coracle_api_meta::ObjectKey;
use coracle_api_types::{EncodedList, Object};
use coracle_tasks::Task;
use k8s_openapi::api::core::v1::Pod;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::api::CHUNK_OBJECTS;
use crate::backoff::{BACKOFF, WatchFailures, jitter};
use crate::cached::{Cached, Decode};
use crate::peek::{Peek, without_managed_fields};
use crate::{DynamicApi, Error, ListParams, Result, WatchEvent};

/// What the loop needs to know of the objects' type.
pub(super) struct Kind {
    name: &'static str,
    id: TypeId,
    namespaced: bool,
    decode: Decode,
}

impl Kind {
    pub(super) fn of<K: Object>() -> Self {
        Self { name: K::KIND, id: TypeId::of::<K>(), namespaced: K::NAMESPACED, decode: K::decode_for_cache }
    }
}

/// The UIDs of the objects of a list that could not be decoded. Their earlier versions are kept.
pub(super) type Undecodable = HashMap<ObjectKey, String>;

/// Receives what the loop reads.
pub(super) trait Sink: Send + Sync {
    /// Returns whether the objects outlive the call that gets them, so that sharing them saves memory.
    fn keeps_objects(&self) -> bool;
    /// A list begins. The previous one may have failed halfway.
    fn begin_list(&mut self);
    fn add_listed(&mut self, object: Arc<Cached>);
    /// The list is complete, so what was not in it is gone.
    fn end_list(&mut self, undecodable: &Undecodable);
    /// An object has changed, or is gone.
    fn set(&mut self, key: &ObjectKey, object: Option<&Arc<Cached>>);
}

/// How far the loop has come. Both channels close when it stops.
#[derive(Clone)]
pub(super) struct Progress {
    pub synced: watch::Receiver<bool>,
    pub version: watch::Receiver<u64>,
}

impl Progress {
    pub(super) async fn wait_synced(&self) {
        // An error means that the informer was stopped, so there is nothing to wait for.
        let _ = self.synced.clone().wait_for(|synced| *synced).await;
    }
}

/// Keeps `sink` current until `stop` is cancelled.
pub(super) fn start(
    kind: Kind,
    api: DynamicApi,
    params: ListParams,
    sink: Box<dyn Sink>,
    stop: &CancellationToken,
) -> Progress {
    let synced = watch::Sender::new(false);
    let version = watch::Sender::new(0);
    let progress = Progress { synced: synced.subscribe(), version: version.subscribe() };
    let reflector = Reflector { kind, api, params, sink, synced, version };
    Task::until(format!("{} informer", reflector.kind.name), stop, reflector.run()).spawn();
    progress
}

struct Reflector {
    kind: Kind,
    api: DynamicApi,
    params: ListParams,
    sink: Box<dyn Sink>,
    synced: watch::Sender<bool>,
    /// The resource version that the cache has reached.
    version: watch::Sender<u64>,
}

impl Reflector {
    async fn run(mut self) {
        let mut failures = WatchFailures::default();
        loop {
            let Err(error) = self.list_and_watch(&mut failures).await;
            tokio::time::sleep(failures.failed(self.kind.name, &error)).await;
        }
    }

    fn advance(&self, version: &str) {
        let version: u64 = version.parse().unwrap_or_default();
        self.version.send_modify(|current| *current = version.max(*current));
    }

    /// Replaces the cache with a list, and returns the resource version of its first page. Each object goes into the
    /// pool at once, so that informers that list together hold one copy.
    async fn list(&mut self) -> Result<String> {
        let mut undecodable = Undecodable::new();
        let mut version = None;
        self.sink.begin_list();
        let mut params = ListParams { limit: CHUNK_OBJECTS, ..self.params.clone() };
        loop {
            let page = self.api.list_page(&params).await?;
            let page = EncodedList::from_slice(&page)?;
            for bytes in page.items {
                match self.read(bytes) {
                    Ok(object) => self.sink.add_listed(object),
                    Err(error) => {
                        let identity =
                            |peek: Peek<'_>| (ObjectKey::new(peek.namespace, peek.name), peek.uid.to_owned());
                        undecodable.extend(self.skip(bytes, &error).map(identity));
                    }
                }
            }
            version.get_or_insert(page.resource_version);
            if page.continue_token.is_empty() {
                break;
            }
            params.continue_token = page.continue_token;
            params.resource_version.clear();
            params.resource_version_match.clear();
        }
        let version = version.unwrap_or_default();
        self.sink.end_list(&undecodable);
        self.advance(&version);
        self.synced.send_replace(true);
        Ok(version)
    }

    async fn list_and_watch(&mut self, failures: &mut WatchFailures) -> Result<Infallible> {
        // Requests are boxed, because their futures are large and a process may have thousands of informers.
        let mut version = Box::pin(self.list()).await?;
        loop {
            let params = ListParams { resource_version: version.clone(), ..self.params.clone() };
            let mut stream = Box::pin(self.api.watch(&params)).await?;
            let mut seen = false;
            loop {
                match stream.next().await {
                    Ok(Some(event)) => {
                        version = self.handle(&event)?;
                        self.advance(&version);
                        seen = true;
                        failures.succeeded(self.kind.name);
                    }
                    Ok(None) => break,
                    Err(error @ Error::Transport(_)) => {
                        tracing::debug!(kind = self.kind.name, %error, "watch was interrupted");
                        break;
                    }
                    // A failure before the first event does not reset the backoff.
                    Err(error) => return Err(error),
                }
            }
            failures.succeeded(self.kind.name);
            if !seen {
                tokio::time::sleep(jitter(BACKOFF.first, 1.0)).await;
            }
        }
    }

    /// Applies an event and returns its resource version.
    fn handle(&mut self, event: &WatchEvent) -> Result<String> {
        let (WatchEvent::Added(bytes)
        | WatchEvent::Modified(bytes)
        | WatchEvent::Deleted(bytes)
        | WatchEvent::Bookmark(bytes)) = event;
        if let WatchEvent::Deleted(_) = event
            && let Some(peek) = Peek::read(bytes).filter(|peek| peek.namespace.is_empty() != self.kind.namespaced)
        {
            self.sink.set(&ObjectKey::new(peek.namespace, peek.name), None);
            return Ok(peek.resource_version.to_owned());
        }
        let read = match event {
            WatchEvent::Added(_) | WatchEvent::Modified(_) => self.read(bytes),
            WatchEvent::Deleted(_) | WatchEvent::Bookmark(_) => (self.kind.decode)(bytes).map(Cached::decoded),
        };
        let object = match read {
            Ok(object) => object,
            Err(error) => {
                let Some(peek) = self.skip(bytes, &error) else { return Err(error.into()) };
                return Ok(peek.resource_version.to_owned());
            }
        };
        match event {
            WatchEvent::Added(_) | WatchEvent::Modified(_) => self.sink.set(&object.key, Some(&object)),
            WatchEvent::Deleted(_) => self.sink.set(&object.key, None),
            WatchEvent::Bookmark(_) => {}
        }
        Ok(object.resource_version.to_string())
    }

    /// Returns an object, and decodes it only if no other informer has it.
    fn read(&self, bytes: &[u8]) -> coracle_json::Result<Arc<Cached>> {
        let client = self.api.client();
        let Kind { id, decode, .. } = &self.kind;
        let pool = client.pool();
        if let Some(shared) = Peek::read(bytes).and_then(|peek| pool.find(*id, peek.uid, peek.resource_version)) {
            return Ok(shared);
        }
        let stripped = without_managed_fields(bytes);
        let object = decode(&stripped)?;
        if !self.sink.keeps_objects() {
            return Ok(Cached::decoded(object));
        }
        // Other kinds are fewer, and are often read all at once.
        if *id != TypeId::of::<Pod>() {
            return Ok(pool.share(*id, Cached::decoded(object)));
        }
        let (namespace, name) = object.key();
        let stored = client.transport().stored(self.api.gvr(), namespace, name, bytes);
        let json = stored.unwrap_or_else(|| Bytes::copy_from_slice(&stripped));
        Ok(pool.share(*id, Cached::encoded(object, json, *decode, &pool.copies)))
    }

    /// Logs an undecodable object, which must not block the others. Returns its identity, if readable.
    fn skip<'a>(&self, bytes: &'a [u8], error: &dyn Display) -> Option<Peek<'a>> {
        let peek = Peek::read(bytes);
        let Peek { namespace, name, .. } = peek.unwrap_or_default();
        tracing::warn!(kind = self.kind.name, namespace, object = name, %error, "skipping an object that cannot be decoded");
        peek
    }
}
