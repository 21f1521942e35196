//! An informer's objects, their indexes, and the pending changes of its subscribers.

use std::collections::{BTreeSet, HashMap};
use std::sync::{Arc, Mutex, Weak};

use coracle_api_meta::ObjectKey;
use coracle_tasks::locked;
use tokio::sync::Notify;

use super::reflector::{Sink, Undecodable};
use crate::cached::{ByKey, Cached};
use crate::index::{Buckets, Values};

/// The version that a subscriber last saw, and the current one.
pub(super) struct Versions {
    /// Any version, for its key.
    pub any: Arc<Cached>,
    pub old: Option<Arc<Cached>>,
    pub new: Option<Arc<Cached>>,
}

/// Objects of one kind.
#[derive(Default)]
pub(super) struct Cache {
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    objects: BTreeSet<ByKey>,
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
    /// Oldest first.
    changes: Vec<Versions>,
    /// Positions in `changes`, by the address of their `new` version. The next change of that object has it as `old`.
    present: HashMap<usize, usize>,
    /// The positions of the deletions.
    deleted: HashMap<ObjectKey, usize>,
}

impl Cache {
    pub(super) fn get(&self, key: &ObjectKey) -> Option<Arc<Cached>> {
        locked(&self.state).objects.get(key).map(|object| object.0.clone())
    }

    pub(super) fn list(&self) -> Vec<Arc<Cached>> {
        locked(&self.state).objects.iter().map(|object| object.0.clone()).collect()
    }

    pub(super) fn list_namespace(&self, namespace: &str) -> Vec<Arc<Cached>> {
        let state = locked(&self.state);
        let objects = state.objects.range::<ObjectKey, _>(ObjectKey::new(namespace, "")..).map(|object| &object.0);
        objects.take_while(|object| object.key.namespace == namespace).cloned().collect()
    }

    pub(super) fn list_indexed(
        &self,
        name: &'static str,
        values: &dyn Fn() -> Values,
        value: &str,
    ) -> Vec<Arc<Cached>> {
        locked(&self.state).buckets(name, values).list(value)
    }

    pub(super) fn count_indexed(&self, name: &'static str, values: &dyn Fn() -> Values, value: &str) -> usize {
        locked(&self.state).buckets(name, values).count(value)
    }

    pub(super) fn count(&self) -> usize {
        locked(&self.state).objects.len()
    }

    /// Counts the changes that the slowest subscriber has not read.
    pub(super) fn backlog(&self) -> usize {
        let state = locked(&self.state);
        let mailboxes = state.subscribers.iter().filter_map(Weak::upgrade);
        mailboxes.map(|mailbox| locked(&mailbox.pending).changes.len()).max().unwrap_or(0)
    }

    pub(super) fn subscribe(&self) -> Arc<Mailbox> {
        let mut state = locked(&self.state);
        let mut pending = Pending::default();
        state.objects.iter().for_each(|ByKey(object)| pending.add(object, None, Some(object)));
        let mailbox = Arc::new(Mailbox { pending: Mutex::new(pending), wake: Notify::new() });
        state.subscribers.push(Arc::downgrade(&mailbox));
        mailbox
    }

    fn set(&self, key: &ObjectKey, new: Option<&Arc<Cached>>) {
        let mut state = locked(&self.state);
        let old = match new {
            Some(object) => state.objects.replace(ByKey(object.clone())),
            None => state.objects.take(key),
        };
        let old = old.as_ref().map(|object| &object.0);
        let Some(any) = new.or(old) else { return };
        state.indexes.iter_mut().for_each(|index| index.replace(old, new));
        state.subscribers.retain(|subscriber| {
            let Some(mailbox) = subscriber.upgrade() else { return false };
            locked(&mailbox.pending).add(any, old, new);
            mailbox.wake.notify_one();
            true
        });
    }
}

/// Fills a cache. A list reaches it only when it is complete.
pub(super) struct Filler {
    pub cache: Arc<Cache>,
    pub listed: BTreeSet<ByKey>,
}

impl Sink for Filler {
    fn keeps_objects(&self) -> bool {
        true
    }

    fn begin_list(&mut self) {
        self.listed.clear();
    }

    fn add_listed(&mut self, object: Arc<Cached>) {
        self.listed.replace(ByKey(object));
    }

    #[expect(clippy::mutable_key_type, reason = "the order depends only on the namespace and the name")]
    fn end_list(&mut self, undecodable: &Undecodable) {
        let cache = &self.cache;
        let listed = std::mem::take(&mut self.listed);
        for old in cache.list() {
            if !listed.contains(&old.key) && undecodable.get(&old.key).is_none_or(|uid| **uid != *old.uid) {
                cache.set(&old.key, None);
            }
        }
        for ByKey(object) in listed {
            if cache.get(&object.key).is_none_or(|cached| cached.resource_version != object.resource_version) {
                cache.set(&object.key, Some(&object));
            }
        }
    }

    fn set(&mut self, key: &ObjectKey, object: Option<&Arc<Cached>>) {
        self.cache.set(key, object);
    }
}

impl State {
    /// Returns an index, and builds it on first use.
    fn buckets(&mut self, name: &'static str, values: &dyn Fn() -> Values) -> &Buckets {
        let position = self.indexes.iter().position(|buckets| buckets.name == name).unwrap_or_else(|| {
            let mut buckets = Buckets::new(name, values());
            self.objects.iter().for_each(|object| buckets.replace(None, Some(&object.0)));
            self.indexes.push(buckets);
            self.indexes.len() - 1
        });
        &self.indexes[position]
    }
}

impl Mailbox {
    /// Waits until a change is pending. Cancel safe.
    pub(super) async fn wait(&self) {
        while locked(&self.pending).changes.is_empty() {
            self.wake.notified().await;
        }
    }

    /// Removes the pending changes and returns them, oldest first.
    pub(super) fn take(&self) -> Vec<Versions> {
        let pending = std::mem::take(&mut *locked(&self.pending));
        pending.changes
    }
}

impl Pending {
    /// Adds a change, or merges it into the pending one of its object.
    fn add(&mut self, any: &Arc<Cached>, old: Option<&Arc<Cached>>, new: Option<&Arc<Cached>>) {
        let address = |object: &Arc<Cached>| Arc::as_ptr(object).addr();
        let known = match old {
            Some(old) => self.present.remove(&address(old)),
            None if self.deleted.is_empty() => None,
            None => self.deleted.remove(&any.key),
        };
        let position = known.unwrap_or_else(|| {
            self.changes.push(Versions { any: any.clone(), old: old.cloned(), new: None });
            self.changes.len() - 1
        });
        let change = &mut self.changes[position];
        (change.any, change.new) = (any.clone(), new.cloned());
        match new {
            Some(new) => self.present.insert(address(new), position),
            None => self.deleted.insert(any.key.clone(), position),
        };
    }
}
