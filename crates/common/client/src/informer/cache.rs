//! An informer's objects, their indexes, and the pending changes of its subscribers.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

use coracle_api_meta::ObjectKey;
use coracle_api_types::AnyObject;
use tokio::sync::Notify;

use crate::index::{Buckets, Values};

type Cached = Arc<dyn AnyObject>;
/// The version that a subscriber last saw, and the current one.
type Versions = (Option<Cached>, Option<Cached>);

/// Objects of one kind.
#[derive(Default)]
pub(super) struct Cache {
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    objects: BTreeMap<ObjectKey, Cached>,
    indexes: Vec<Buckets>,
    subscribers: Vec<Weak<Mailbox>>,
}

/// The changes that one subscriber has not read.
#[derive(Default)]
pub(super) struct Mailbox {
    pending: Mutex<Pending>,
    wake: Notify,
}

#[derive(Default)]
struct Pending {
    order: Vec<ObjectKey>,
    changes: HashMap<ObjectKey, Versions>,
}

impl Cache {
    pub(super) fn get(&self, key: &ObjectKey) -> Option<Cached> {
        locked(&self.state).objects.get(key).cloned()
    }

    pub(super) fn list(&self) -> Vec<Cached> {
        locked(&self.state).objects.values().cloned().collect()
    }

    pub(super) fn list_namespace(&self, namespace: &str) -> Vec<Cached> {
        let state = locked(&self.state);
        let objects = state.objects.range(ObjectKey::new(namespace, "")..);
        objects.take_while(|(key, _)| key.namespace == namespace).map(|(_, object)| object.clone()).collect()
    }

    pub(super) fn list_indexed(&self, name: &'static str, values: &dyn Fn() -> Values, value: &str) -> Vec<Cached> {
        locked(&self.state).buckets(name, values).list(value)
    }

    pub(super) fn count_indexed(&self, name: &'static str, values: &dyn Fn() -> Values, value: &str) -> usize {
        locked(&self.state).buckets(name, values).count(value)
    }

    pub(super) fn subscribe(&self) -> Arc<Mailbox> {
        let mut state = locked(&self.state);
        let order = state.objects.keys().cloned().collect();
        let changes = state.objects.iter().map(|(key, object)| (key.clone(), (None, Some(object.clone())))).collect();
        let mailbox = Arc::new(Mailbox { pending: Mutex::new(Pending { order, changes }), wake: Notify::new() });
        state.subscribers.push(Arc::downgrade(&mailbox));
        mailbox
    }

    pub(super) fn insert(&self, object: Cached) {
        self.set(key_of(&*object), Some(object));
    }

    pub(super) fn set(&self, key: ObjectKey, new: Option<Cached>) {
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

    /// Replaces the contents with a list. Keeps the cached version of undecodable objects, identified by UID.
    pub(super) fn replace(&self, items: Vec<Cached>, undecodable: &HashSet<String>) {
        let fresh: BTreeMap<ObjectKey, Cached> = items.into_iter().map(|object| (key_of(&*object), object)).collect();
        let removed: Vec<ObjectKey> = {
            let state = locked(&self.state);
            let removed = state.objects.iter().filter(|(key, _)| !fresh.contains_key(*key));
            removed.filter(|(_, old)| !undecodable.contains(old.uid())).map(|(key, _)| key.clone()).collect()
        };
        for key in removed {
            self.set(key, None);
        }
        for (key, object) in fresh {
            if self.get(&key).is_none_or(|cached| cached.resource_version() != object.resource_version()) {
                self.set(key, Some(object));
            }
        }
    }
}

impl State {
    /// Returns an index, and builds it on first use.
    fn buckets(&mut self, name: &'static str, values: &dyn Fn() -> Values) -> &Buckets {
        let position = self.indexes.iter().position(|buckets| buckets.name == name).unwrap_or_else(|| {
            let mut buckets = Buckets::new(name, values());
            self.objects.values().for_each(|object| buckets.replace(None, Some(object)));
            self.indexes.push(buckets);
            self.indexes.len() - 1
        });
        &self.indexes[position]
    }
}

impl Mailbox {
    /// Waits until a change is pending. Cancel safe.
    pub(super) async fn wait(&self) {
        while locked(&self.pending).order.is_empty() {
            self.wake.notified().await;
        }
    }

    /// Removes the pending changes and returns them, oldest first.
    pub(super) fn take(&self) -> Vec<(ObjectKey, Versions)> {
        let Pending { order, mut changes } = std::mem::take(&mut *locked(&self.pending));
        order.into_iter().filter_map(|key| changes.remove_entry(&key)).collect()
    }

    fn post(&self, key: &ObjectKey, old: Option<Cached>, new: Option<Cached>) {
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

pub(super) fn key_of(object: &dyn AnyObject) -> ObjectKey {
    let (namespace, name) = object.key();
    ObjectKey::new(namespace, name)
}

fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
