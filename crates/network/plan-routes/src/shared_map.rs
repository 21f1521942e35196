//! A map whose versions share what did not change.

use std::collections::BTreeMap;
use std::collections::hash_map::Entry;
use std::hash::BuildHasher as _;
use std::sync::Arc;

use foldhash::HashMap;
use foldhash::quality::FixedState;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

const SHARDS: usize = 256;

/// A map from strings, in shards that are copied on write. Changing a clone copies one shard, and comparing the two
/// reads only that one.
#[derive(Clone)]
pub struct SharedMap<V> {
    /// Empty until the first insertion.
    shards: Vec<Option<Arc<HashMap<String, V>>>>,
}

impl<V> SharedMap<V> {
    /// Returns the value of a key.
    pub fn get(&self, key: &str) -> Option<&V> {
        self.shard(position(key))?.get(key)
    }

    /// Returns whether the key has a value.
    pub fn contains_key(&self, key: &str) -> bool {
        self.get(key).is_some()
    }

    /// Returns all entries, in no particular order.
    pub fn iter(&self) -> impl Iterator<Item = (&String, &V)> {
        self.shards.iter().flatten().flat_map(|shard| shard.iter())
    }

    /// Returns all values, in no particular order.
    pub fn values(&self) -> impl Iterator<Item = &V> {
        self.iter().map(|(_, value)| value)
    }

    fn shard(&self, position: usize) -> Option<&Arc<HashMap<String, V>>> {
        self.shards.get(position)?.as_ref()
    }
}

impl<V: Clone> SharedMap<V> {
    /// Returns the entry of a key, to change it.
    pub fn entry(&mut self, key: String) -> Entry<'_, String, V> {
        self.shard_mut(&key).entry(key)
    }

    /// Sets the value of a key, and returns the previous one.
    pub fn insert(&mut self, key: String, value: V) -> Option<V> {
        self.shard_mut(&key).insert(key, value)
    }

    /// Removes a key, and returns its value.
    pub fn remove(&mut self, key: &str) -> Option<V> {
        self.get(key)?;
        self.shard_mut(key).remove(key)
    }

    /// Sets the value of each key, or removes it for `None`.
    pub fn apply(&mut self, changes: impl IntoIterator<Item = (String, Option<V>)>) {
        for (key, value) in changes {
            match value {
                Some(value) => self.insert(key, value),
                None => self.remove(&key),
            };
        }
    }

    fn shard_mut(&mut self, key: &str) -> &mut HashMap<String, V> {
        self.shards.resize(SHARDS, None);
        Arc::make_mut(self.shards[position(key)].get_or_insert_default())
    }
}

impl<T: PartialEq> SharedMap<Arc<T>> {
    /// Returns the changes that turn this map into `new`.
    pub fn diff(&self, new: &Self) -> BTreeMap<String, Option<Arc<T>>> {
        let mut changes = BTreeMap::new();
        for position in 0..SHARDS {
            let shards = [self, new].map(|map| map.shard(position));
            if shards[0].map(Arc::as_ptr) == shards[1].map(Arc::as_ptr) {
                continue;
            }

            let [before, after] = shards.map(|shard| shard.into_iter().flat_map(|shard| shard.iter()));
            changes.extend(before.filter(|(key, _)| !new.contains_key(key)).map(|(key, _)| (key.clone(), None)));
            for (key, value) in after {
                if self.get(key).is_none_or(|old| !Arc::ptr_eq(old, value) && old != value) {
                    changes.insert(key.clone(), Some(value.clone()));
                }
            }
        }
        changes
    }
}

impl<V> Default for SharedMap<V> {
    fn default() -> Self {
        Self { shards: Vec::new() }
    }
}

impl<T: PartialEq> PartialEq for SharedMap<Arc<T>> {
    fn eq(&self, other: &Self) -> bool {
        self.diff(other).is_empty()
    }
}

impl<V> std::ops::Index<&str> for SharedMap<V> {
    type Output = V;

    fn index(&self, key: &str) -> &V {
        self.get(key).expect("the key is in the map")
    }
}

impl<V: std::fmt::Debug> std::fmt::Debug for SharedMap<V> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_map().entries(BTreeMap::from_iter(self.iter())).finish()
    }
}

impl<V: Serialize> Serialize for SharedMap<V> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(self.iter())
    }
}

impl<'de, V: Clone + Deserialize<'de>> Deserialize<'de> for SharedMap<V> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let mut map = Self::default();
        map.apply(BTreeMap::<String, Option<V>>::deserialize(deserializer)?);
        Ok(map)
    }
}

/// Keys that were chosen to collide only make one shard large: within it, the hash has a random seed.
fn position(key: &str) -> usize {
    FixedState::default().hash_one(key) as usize % SHARDS
}
