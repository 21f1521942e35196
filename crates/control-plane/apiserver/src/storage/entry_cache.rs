//! Data derived from a store entry, computed on first use and cached on the entry.

use std::any::Any;
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::sync::{Arc, Mutex, OnceLock, PoisonError, Weak};

use bytes::Bytes;
use coracle_api_meta::object::ObjectExt;
use coracle_api_meta::{LabelSelector, Map, Status, Value};
use coracle_store::Entry;

use super::crd::Crd;
use super::objects;
use super::resources::{Custom, Resource};

/// The cached data of one revision of an object.
#[derive(Debug, Default)]
pub(crate) struct EntryCache {
    labels: OnceLock<Labels>,
    /// Values of the kind's selectable fields, without the empty ones.
    fields: OnceLock<Box<[(&'static str, Box<str>)]>>,
    /// The selectable fields of a custom resource, in the most recently requested version.
    custom_fields: Mutex<Option<CustomFields>>,
    /// For a CRD, the resources and names that it defines.
    crd_info: OnceLock<Arc<CrdInfo>>,
    /// For a custom resource, its bytes in each requested version.
    conversions: Mutex<Vec<Conversion>>,
    /// The encoded size of the object in a protobuf list.
    message_size: OnceLock<u32>,
    /// The decoded object, for those that many requests consult.
    object: OnceLock<Option<Arc<Value>>>,
    /// The value of [`EntryCache::derived`].
    derived: OnceLock<Arc<dyn Any + Send + Sync>>,
}

/// Labels packed into one allocation, because lists scan those of thousands of objects. Each label is the length of its
/// key and of its value, as one `char` each, followed by both strings.
#[derive(Debug, Default)]
struct Labels(Box<str>);

impl Labels {
    fn new(labels: &Map) -> Self {
        let mut out = String::new();
        for (key, value) in labels {
            let Some(value) = value.as_str() else { continue };
            let length = |text: &str| u32::try_from(text.len()).ok().and_then(char::from_u32);
            if let (Some(key_len), Some(value_len)) = (length(key), length(value)) {
                out.extend([key_len, value_len]);
                out.extend([key.as_str(), value]);
            }
        }
        Self(out.into())
    }

    fn get(&self, key: &str) -> Option<&str> {
        let mut rest = self.0.chars();
        while let (Some(key_len), Some(value_len)) = (rest.next(), rest.next()) {
            let (candidate, after) = rest.as_str().split_at(key_len as usize);
            let (value, after) = after.split_at(value_len as usize);
            if candidate == key {
                return Some(value);
            }
            rest = after.chars();
        }
        None
    }
}

/// Returns a Bloom filter with two bits per label. An object that has a set of labels has all their bits.
pub(crate) fn tags<'a>(labels: impl Iterator<Item = (&'a str, &'a str)>) -> u64 {
    let hashes = labels.map(|label| BuildHasherDefault::<DefaultHasher>::new().hash_one(label));
    hashes.fold(0, |tags, hash| tags | 1 << (hash % 64) | 1 << (hash / 64 % 64))
}

/// Limit on the versions cached per entry.
const CONVERSIONS_MAX: usize = 8;
/// Cached data may be this much larger than twice the entry.
const SLACK_BYTES: usize = 1024;

#[derive(Debug)]
struct Conversion {
    crd: Weak<Crd>,
    version: usize,
    bytes: ConvertedBytes,
}

#[derive(Debug)]
pub(crate) enum ConvertedBytes {
    AsStored,
    Owned(Bytes),
    /// Held by the `OversizedCache`, which may evict it.
    Oversized(Weak<Bytes>),
}

impl ConvertedBytes {
    /// Returns `None` if it was evicted, and `Some(None)` if it equals the stored bytes.
    fn get(&self) -> Option<Option<Bytes>> {
        match self {
            Self::AsStored => Some(None),
            Self::Owned(bytes) => Some(Some(bytes.clone())),
            Self::Oversized(bytes) => bytes.upgrade().map(|bytes| Some((*bytes).clone())),
        }
    }
}

/// Returns whether `bytes` is small enough to cache on an entry. Defaults and webhooks can inflate a small object.
pub(crate) fn is_cacheable(entry: &Entry, bytes: usize) -> bool {
    bytes <= 2 * entry.value.len() + SLACK_BYTES
}

/// Names and values of selectable fields.
type Fields = Arc<Vec<(String, String)>>;

#[derive(Debug)]
struct CustomFields {
    crd: Weak<Crd>,
    version: usize,
    fields: Fields,
}

/// The resources and names that a CRD defines.
#[derive(Debug, Default)]
pub(crate) struct CrdInfo {
    pub rows: Vec<Arc<Resource>>,
    pub names: Names,
}

/// The names that a CRD holds in its group. Source: `status.acceptedNames`.
#[derive(Debug, Default)]
pub(crate) struct Names {
    pub crd: String,
    pub group: String,
    /// Plural, singular and short names.
    pub resources: Vec<String>,
    /// Kind and list kind.
    pub kinds: Vec<String>,
    /// Whether all requested names were accepted.
    pub accepted: bool,
    /// Whether the CRD is being deleted and is waiting for its objects to be deleted.
    pub terminating: bool,
}

impl EntryCache {
    /// Returns what the CRD in `entry` defines.
    pub(crate) fn crd_info(entry: &Entry) -> Arc<CrdInfo> {
        let read = || {
            let crd = Value::read(&entry.value).unwrap_or_default();
            Arc::new(super::crd_resources::describe(&crd, entry))
        };
        Arc::clone(Self::of(entry).crd_info.get_or_init(read))
    }

    /// Returns a value computed once from the entry. All callers must use the same `T` for a kind, or this panics.
    pub(crate) fn derived<T: Any + Send + Sync>(entry: &Entry, make: impl FnOnce(&Value) -> T) -> Arc<T> {
        let derived =
            Self::of(entry).derived.get_or_init(|| Arc::new(make(&Value::read(&entry.value).unwrap_or_default())));
        Arc::clone(derived).downcast().expect("each kind caches a single derived type")
    }

    /// Returns the cached conversion to `version`: `None` if there is none, `Some(None)` if it equals the stored bytes.
    pub(crate) fn conversion(&self, crd: &Arc<Crd>, version: usize) -> Option<Option<Bytes>> {
        let conversions = self.conversions.lock().unwrap_or_else(PoisonError::into_inner);
        let matches =
            |conversion: &&Conversion| conversion.version == version && conversion.crd.as_ptr() == Arc::as_ptr(crd);
        conversions.iter().find(matches).and_then(|conversion| conversion.bytes.get())
    }

    pub(crate) fn cache_conversion(&self, crd: &Arc<Crd>, version: usize, bytes: ConvertedBytes) {
        let mut conversions = self.conversions.lock().unwrap_or_else(PoisonError::into_inner);
        let is_older =
            |conversion: &Conversion| conversion.version == version && conversion.crd.as_ptr() == Arc::as_ptr(crd);
        conversions.retain(|conversion| {
            conversion.crd.strong_count() > 0 && conversion.bytes.get().is_some() && !is_older(conversion)
        });
        if conversions.len() >= CONVERSIONS_MAX {
            conversions.remove(0);
        }
        conversions.push(Conversion { crd: Arc::downgrade(crd), version, bytes });
    }

    /// Returns the selectable fields of a custom resource in a version, computed once for all watchers. They are empty
    /// if `read` fails.
    pub(crate) fn custom_fields(
        entry: &Entry,
        custom: &Custom,
        read: impl FnOnce() -> Result<Vec<(String, String)>, Status>,
    ) -> Fields {
        let mut last = Self::of(entry).custom_fields.lock().unwrap_or_else(PoisonError::into_inner);
        let is_current = |entry_fields: &&CustomFields| {
            entry_fields.version == custom.version && entry_fields.crd.as_ptr() == Arc::as_ptr(&custom.crd)
        };
        if let Some(cached) = last.as_ref().filter(is_current) {
            return Arc::clone(&cached.fields);
        }
        let Ok(fields) = read().map(Arc::new) else { return Fields::default() };
        if is_cacheable(entry, fields.iter().map(|(_, value)| value.len()).sum()) {
            let crd = Arc::downgrade(&custom.crd);
            *last = Some(CustomFields { crd, version: custom.version, fields: Arc::clone(&fields) });
        }
        fields
    }

    /// Returns the cache of an entry.
    pub(crate) fn of(entry: &Entry) -> &Self {
        let note = entry.note.get_or_init(|| Arc::new(Self::default()));
        note.downcast_ref().expect("an entry's note is always an EntryCache")
    }

    pub(crate) fn message_size(&self, measure: impl FnOnce() -> Result<usize, Status>) -> Result<usize, Status> {
        if let Some(size) = self.message_size.get() {
            return Ok(*size as usize);
        }
        let size = measure()?;
        let _ = self.message_size.set(u32::try_from(size).unwrap_or(u32::MAX));
        Ok(size)
    }

    /// Returns the stored object, decoded once. Meant for the few objects that admission reads repeatedly.
    pub(crate) fn object(&self, entry: &Entry) -> Option<Arc<Value>> {
        self.object.get_or_init(|| Value::read(&entry.value).ok().map(Arc::new)).clone()
    }

    pub(crate) fn match_labels(&self, entry: &Entry, selector: &LabelSelector) -> bool {
        let read = || {
            let object = Value::parse_lazy(&entry.value, "metadata").unwrap_or_default();
            let labels = object.labels();
            let pairs = labels.into_iter().flatten().filter_map(|(key, value)| Some((key.as_str(), value.as_str()?)));
            let _ = entry.tags.set(tags(pairs));
            labels.map(Labels::new).unwrap_or_default()
        };
        let labels = self.labels.get_or_init(read);
        selector.matches_with(|key| labels.get(key))
    }

    /// Returns a selectable field of a built-in kind. Those of custom resources depend on the requested version.
    pub(crate) fn field(&self, resource: &Resource, entry: &Entry, name: &str) -> &str {
        let read = || {
            let object = Value::parse_lazy(&entry.value, "").unwrap_or_default();
            objects::builtin_values(resource, &object)
        };
        let fields = self.fields.get_or_init(read);
        fields.iter().find(|(field, _)| *field == name).map(|(_, value)| &**value).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn derives_once_per_entry() {
        let mut entry = Entry::default();
        entry.value = Bytes::from_static(br#"{"rules":[1]}"#);
        let count = |object: &Value| object["rules"].as_array().map_or(0, Vec::len);
        assert_eq!((*EntryCache::derived(&entry, count), *EntryCache::derived(&entry, |_| 7_usize)), (1, 1));
    }

    #[test]
    fn reads_custom_resource_fields_once_per_version() {
        let version = |name: &str| coracle_json::json!({"name": name, "served": true, "storage": name == "v1"});
        let crd = coracle_json::json!({"metadata": {"name": "tabs.e.x"}, "spec": {"group": "e.x", "scope": "Namespaced",
            "names": {"plural": "tabs", "kind": "Tab"}, "versions": [version("v1"), version("v2")]}});
        let resources = crate::storage::crd_resources::resources_of(&crd);
        let [one, other] = [0, 1].map(|at| resources[at].custom.as_ref().expect("custom"));
        let entry = Entry::default();
        let is_read = |custom: &Arc<Custom>| {
            let read = std::cell::Cell::new(false);
            EntryCache::custom_fields(&entry, custom, || {
                read.set(true);
                Ok(Vec::new())
            });
            read.get()
        };
        assert_eq!([one, one, other, other].map(is_read), [true, false, true, false]);
    }

    #[test]
    fn looks_up_packed_labels() {
        let long = "k".repeat(300);
        let longer = "v".repeat(5000);
        let labels = coracle_json::json!({"app": "web", "": "none", "empty": "", "ä": "ö", &*long: &*longer, "number": 5, "last": "x"});
        let labels = labels.as_object().expect("labels");
        let packed = Labels::new(labels);
        for (key, value) in labels {
            assert_eq!(packed.get(key), value.as_str(), "{key}");
        }
        assert_eq!((packed.get("web"), packed.get("ap"), Labels::default().get("")), (None, None, None));
    }
}
