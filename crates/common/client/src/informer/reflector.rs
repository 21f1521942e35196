//! The list and watch loop that fills an informer's cache.

use std::any::TypeId;
use std::collections::HashSet;
use std::convert::Infallible;
use std::fmt::Display;
use std::sync::Arc;

use coracle_api_meta::ObjectKey;
use coracle_api_types::{AnyObject, EncodedList};
use coracle_tasks::Task;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::cache::{Cache, key_of};
use crate::api::CHUNK_OBJECTS;
use crate::backoff::{BACKOFF, WatchFailures, jitter};
use crate::peek::{Peek, without_managed_fields};
use crate::{DynamicApi, Error, ListParams, Result, WatchEvent};

/// What the loop needs to know of the objects' type.
pub(super) struct Kind {
    pub name: &'static str,
    pub id: TypeId,
    pub namespaced: bool,
    pub decode: fn(&[u8]) -> coracle_json::Result<Arc<dyn AnyObject>>,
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

/// Keeps `cache` current until `stop` is cancelled.
pub(super) fn start(
    kind: Kind,
    api: DynamicApi,
    params: ListParams,
    cache: Arc<Cache>,
    stop: &CancellationToken,
) -> Progress {
    let (synced, version) = (watch::Sender::new(false), watch::Sender::new(0));
    let progress = Progress { synced: synced.subscribe(), version: version.subscribe() };
    let reflector = Reflector { kind, api, params, cache, synced, version };
    Task::until(format!("{} informer", reflector.kind.name), stop, reflector.run()).spawn();
    progress
}

struct Reflector {
    kind: Kind,
    api: DynamicApi,
    params: ListParams,
    cache: Arc<Cache>,
    synced: watch::Sender<bool>,
    /// The resource version that the cache has reached.
    version: watch::Sender<u64>,
}

impl Reflector {
    async fn run(self) {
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
    async fn list(&self) -> Result<String> {
        let (mut items, mut undecodable, mut version) = (Vec::new(), HashSet::new(), None);
        let mut params = ListParams { limit: CHUNK_OBJECTS, ..self.params.clone() };
        loop {
            let page = self.api.list_page(&params).await?;
            let page = EncodedList::from_slice(&page)?;
            for bytes in page.items {
                match (self.kind.decode)(bytes) {
                    Ok(object) => items.push(self.api.client().pool().share(self.kind.id, object)),
                    Err(error) => undecodable.extend(self.skip(bytes, &error).map(|peek| peek.uid.to_owned())),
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
        self.cache.replace(items, &undecodable);
        self.advance(&version);
        self.synced.send_replace(true);
        Ok(version)
    }

    async fn list_and_watch(&self, failures: &mut WatchFailures) -> Result<Infallible> {
        let mut version = self.list().await?;
        loop {
            let params = ListParams { resource_version: version.clone(), ..self.params.clone() };
            let mut stream = self.api.watch(&params).await?;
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
    fn handle(&self, event: &WatchEvent) -> Result<String> {
        let (WatchEvent::Added(bytes)
        | WatchEvent::Modified(bytes)
        | WatchEvent::Deleted(bytes)
        | WatchEvent::Bookmark(bytes)) = event;
        if let Some(peek) = Peek::read(bytes)
            && self.handle_without_decoding(event, peek)
        {
            return Ok(peek.resource_version.to_owned());
        }
        let object = match (self.kind.decode)(&without_managed_fields(bytes)) {
            Ok(object) => object,
            Err(error) => {
                let Some(peek) = self.skip(bytes, &error) else { return Err(error.into()) };
                return Ok(peek.resource_version.to_owned());
            }
        };
        let version = object.resource_version().to_owned();
        match event {
            WatchEvent::Added(_) | WatchEvent::Modified(_) => {
                self.cache.insert(self.api.client().pool().share(self.kind.id, object));
            }
            WatchEvent::Deleted(_) => self.cache.set(key_of(&*object), None),
            WatchEvent::Bookmark(_) => {}
        }
        Ok(version)
    }

    /// Handles an event without decoding it, if the object was deleted or another informer has already decoded it.
    fn handle_without_decoding(&self, event: &WatchEvent, peek: Peek<'_>) -> bool {
        match event {
            WatchEvent::Added(_) | WatchEvent::Modified(_) => {
                let shared = self.api.client().pool().find(self.kind.id, peek.uid, peek.resource_version);
                shared.map(|object| self.cache.insert(object)).is_some()
            }
            WatchEvent::Deleted(_) if peek.namespace.is_empty() != self.kind.namespaced => {
                self.cache.set(ObjectKey::new(peek.namespace, peek.name), None);
                true
            }
            WatchEvent::Deleted(_) | WatchEvent::Bookmark(_) => false,
        }
    }

    /// Logs an undecodable object, which must not block the others. Returns its identity, if readable.
    fn skip<'a>(&self, bytes: &'a [u8], error: &dyn Display) -> Option<Peek<'a>> {
        let peek = Peek::read(bytes);
        let Peek { namespace, name, .. } = peek.unwrap_or_default();
        tracing::warn!(kind = self.kind.name, namespace, name, %error, "skipping an object that cannot be decoded");
        peek
    }
}
