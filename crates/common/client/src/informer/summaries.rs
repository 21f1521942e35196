//! A cache that keeps a small value for each object, and not the object.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use coracle_api_meta::ObjectKey;
use coracle_api_types::Object;
use coracle_tasks::locked;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use super::reflector::{self, Kind, Progress, Sink, Undecodable};
use super::typed;
use crate::cached::Cached;
use crate::{Api, ListParams};

/// An object's summary as the reader last saw it, and the current one. `None` if it has none.
pub type SummaryChange<T> = (Option<Arc<T>>, Option<Arc<T>>);

/// Lists and watches like an [`Informer`](crate::Informer), for one reader that needs little of very many objects.
pub struct Summaries<T> {
    shared: Arc<Shared<T>>,
    progress: Progress,
}

struct Shared<T> {
    state: Mutex<State<T>>,
    wake: Notify,
}

/// By `namespace/name`.
struct State<T> {
    /// With the number of the latest list at the time that the object was seen.
    current: BTreeMap<Box<str>, (u64, Arc<T>)>,
    /// What the reader last saw of the objects that have changed since. `None` until it has read for the first time.
    seen: Option<BTreeMap<Box<str>, Option<Arc<T>>>>,
}

impl<T: PartialEq + Send + Sync + 'static> Summaries<T> {
    /// Starts to keep what `summarize` returns for each object, until `stop` is cancelled.
    #[must_use]
    pub fn start<K: Object>(
        api: &Api<K>,
        params: ListParams,
        stop: &CancellationToken,
        mut summarize: impl FnMut(&K) -> Option<T> + Send + Sync + 'static,
    ) -> Self {
        let state = Mutex::new(State { current: BTreeMap::new(), seen: None });
        let shared = Arc::new(Shared { state, wake: Notify::new() });
        let summarize = Box::new(move |object: &Arc<Cached>| summarize(&typed::<K>(object)));
        let sink = Box::new(Summarizer { shared: shared.clone(), summarize, list: 0 });
        Self { shared, progress: reflector::start(Kind::of::<K>(), api.dynamic().clone(), params, sink, stop) }
    }

    /// Waits until the first list is summarized, or the watch has stopped.
    pub async fn wait_synced(&self) {
        self.progress.wait_synced().await;
    }

    /// Returns the changes since the last call, at most one for each object. The first call returns all summaries.
    #[must_use]
    pub fn take(&self) -> Vec<SummaryChange<T>> {
        let State { current, seen } = &mut *locked(&self.shared.state);
        let Some(seen) = seen.replace(BTreeMap::new()) else {
            return current.values().map(|(_, new)| (None, Some(new.clone()))).collect();
        };
        seen.into_iter().map(|(key, old)| (old, current.get(&key).map(|(_, new)| new.clone()))).collect()
    }

    /// Waits for changes and returns them. An update that leaves the summary equal is none. Cancel safe.
    pub async fn next(&self) -> Vec<SummaryChange<T>> {
        loop {
            let changes = self.take();
            if !changes.is_empty() {
                return changes;
            }
            self.shared.wake.notified().await;
        }
    }
}

struct Summarizer<T> {
    shared: Arc<Shared<T>>,
    summarize: Box<dyn FnMut(&Arc<Cached>) -> Option<T> + Send + Sync>,
    /// The number of lists that have begun.
    list: u64,
}

impl<T: PartialEq> Summarizer<T> {
    fn put(&self, key: Box<str>, new: Option<T>) {
        let State { current, seen } = &mut *locked(&self.shared.state);
        match (current.get_mut(&key), &new) {
            (Some((list, old)), Some(new)) if **old == *new => {
                *list = self.list;
                return;
            }
            (None, None) => return,
            _ => {}
        }
        let old = match new {
            Some(new) => current.insert(key.clone(), (self.list, Arc::new(new))),
            None => current.remove(&key),
        };
        if let Some(seen) = seen {
            seen.entry(key).or_insert(old.map(|(_, old)| old));
        }
        self.shared.wake.notify_one();
    }
}

impl<T: PartialEq + Send + Sync> Sink for Summarizer<T> {
    fn keeps_objects(&self) -> bool {
        false
    }

    fn begin_list(&mut self) {
        self.list += 1;
    }

    fn add_listed(&mut self, object: Arc<Cached>) {
        self.set(&object.key, Some(&object));
    }

    fn end_list(&mut self, undecodable: &Undecodable) {
        let unlisted: Vec<Box<str>> = {
            let state = locked(&self.shared.state);
            state.current.iter().filter(|(_, (list, _))| *list != self.list).map(|(key, _)| key.clone()).collect()
        };
        for key in unlisted.into_iter().filter(|key| !undecodable.contains_key(&ObjectKey::parse(key))) {
            self.put(key, None);
        }
    }

    fn set(&mut self, key: &ObjectKey, object: Option<&Arc<Cached>>) {
        let new = coracle_budget::contain(|| object.and_then(&mut self.summarize)).unwrap_or_else(|fault| {
            tracing::error!(object = %key, %fault, "an object is set aside; others are not affected");
            None
        });
        self.put([&*key.namespace, &*key.name].join("/").into(), new);
    }
}
