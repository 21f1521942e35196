//! What filters need to know of an object, read from its bytes once and kept beside them.

use std::any::Any;
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::sync::{Arc, Mutex, OnceLock, PoisonError, Weak};

use bytes::Bytes;
use coracle_api_meta::object::ObjectExt;
use coracle_api_meta::{LabelSelector, Map, Status, Value};
use coracle_store::Entry;

use super::definition::Definition;
use super::objects;
use super::resources::{Custom, Resource};

/// The filterable side of one stored version of an object.
#[derive(Debug, Default)]
pub(crate) struct Facts {
    labels: OnceLock<Labels>,
    /// Values of the kind's selectable fields, in the kind's order.
    fields: OnceLock<Vec<(String, String)>>,
    /// Those of custom resources, in the version that was last asked for.
    custom_fields: Mutex<Option<CustomFields>>,
    /// Of custom resource definitions: what they define.
    described: OnceLock<Arc<Described>>,
    /// Of custom resources: what reading makes of the stored bytes.
    forms: Mutex<Vec<Form>>,
    /// Bytes of the object's message in protobuf lists.
    message_size: OnceLock<u32>,
    /// The object, kept where many requests look at it.
    object: OnceLock<Option<Arc<Value>>>,
    /// What [`Facts::made`] made.
    made: OnceLock<Arc<dyn Any + Send + Sync>>,
}

/// Labels in one piece of memory, as lists look for them in thousands of objects: for each, the lengths of key and value, each a
/// character, and both texts.
#[derive(Debug, Default)]
struct Labels(Box<str>);

impl Labels {
    fn new(labels: &Map) -> Self {
        let mut out = String::new();
        for (key, value) in labels {
            let Some(value) = value.as_str() else { continue };
            let length = |text: &str| u32::try_from(text.len()).ok().and_then(char::from_u32);
            if let (Some(of_key), Some(of_value)) = (length(key), length(value)) {
                out.extend([of_key, of_value]);
                out.extend([key.as_str(), value]);
            }
        }
        Self(out.into())
    }

    fn get(&self, key: &str) -> Option<&str> {
        let mut rest = self.0.chars();
        while let (Some(of_key), Some(of_value)) = (rest.next(), rest.next()) {
            let (own, after) = rest.as_str().split_at(of_key as usize);
            let (value, after) = after.split_at(of_value as usize);
            if own == key {
                return Some(value);
            }
            rest = after.chars();
        }
        None
    }
}

/// Two bits for each label, a Bloom filter: an object that has all of some labels has all their bits.
pub(crate) fn tags<'a>(labels: impl Iterator<Item = (&'a str, &'a str)>) -> u64 {
    let hashes = labels.map(|label| BuildHasherDefault::<DefaultHasher>::new().hash_one(label));
    hashes.fold(0, |tags, hash| tags | 1 << (hash % 64) | 1 << (hash / 64 % 64))
}

/// Forms that are kept: of as many versions.
const FORMS_MAX: usize = 8;
/// What is made of an entry may have so many bytes more than twice its own, to be kept with it.
const MORE_BYTES_MAX: usize = 1024;

#[derive(Debug)]
struct Form {
    definition: Weak<Definition>,
    version: usize,
    bytes: FormBytes,
}

#[derive(Debug)]
pub(crate) enum FormBytes {
    AsStored,
    Own(Bytes),
    /// Kept elsewhere, for a while.
    Lent(Weak<Bytes>),
}

impl FormBytes {
    /// `None`: no longer kept. `Some(None)`: as stored.
    fn get(&self) -> Option<Option<Bytes>> {
        match self {
            Self::AsStored => Some(None),
            Self::Own(bytes) => Some(Some(bytes.clone())),
            Self::Lent(bytes) => bytes.upgrade().map(|bytes| Some((*bytes).clone())),
        }
    }
}

/// Whether so much can be kept with an entry: small objects may become large ones by defaults, and by webhooks.
pub(crate) fn may_keep(entry: &Entry, bytes: usize) -> bool {
    bytes <= 2 * entry.value.len() + MORE_BYTES_MAX
}

/// Names and values of selectable fields.
type Fields = Arc<Vec<(String, String)>>;

#[derive(Debug)]
struct CustomFields {
    definition: Weak<Definition>,
    version: usize,
    fields: Fields,
}

/// What a custom resource definition defines.
#[derive(Debug, Default)]
pub(crate) struct Described {
    pub rows: Vec<Arc<Resource>>,
    pub names: Names,
}

/// The names that a definition holds in its group. Source: `status.acceptedNames`.
#[derive(Debug, Default)]
pub(crate) struct Names {
    pub definition: String,
    pub group: String,
    /// Plural, singular and short names.
    pub resources: Vec<String>,
    /// Kind and kind of lists.
    pub kinds: Vec<String>,
    /// Whether it has all the names that it wants.
    pub accepted: bool,
    /// It is deleted, and its objects are to go before.
    pub terminating: bool,
}

impl Facts {
    /// What the definition in `entry` defines, read once.
    pub(crate) fn described(entry: &Entry) -> Arc<Described> {
        let read = || {
            let definition = Value::read(&entry.value).unwrap_or_default();
            Arc::new(crate::subresources::crd::describe(&definition, entry))
        };
        Arc::clone(Self::of(entry).described.get_or_init(read))
    }

    /// What many requests want to know of objects of one kind, found out once. There is one such thing for each kind.
    pub(crate) fn made<T: Any + Send + Sync>(entry: &Entry, make: impl FnOnce(&Value) -> T) -> Arc<T> {
        let made = Self::of(entry).made.get_or_init(|| Arc::new(make(&Value::read(&entry.value).unwrap_or_default())));
        Arc::clone(made).downcast().expect("a kind has one such thing")
    }

    /// What is kept of the entry in a version: `None` when nothing is, `Some(None)` when it is as stored.
    pub(crate) fn form(&self, definition: &Arc<Definition>, version: usize) -> Option<Option<Bytes>> {
        let forms = self.forms.lock().unwrap_or_else(PoisonError::into_inner);
        let own = |form: &&Form| form.version == version && form.definition.as_ptr() == Arc::as_ptr(definition);
        forms.iter().find(own).and_then(|form| form.bytes.get())
    }

    pub(crate) fn keep_form(&self, definition: &Arc<Definition>, version: usize, bytes: FormBytes) {
        let mut forms = self.forms.lock().unwrap_or_else(PoisonError::into_inner);
        let is_older = |form: &Form| form.version == version && form.definition.as_ptr() == Arc::as_ptr(definition);
        forms.retain(|form| form.definition.strong_count() > 0 && form.bytes.get().is_some() && !is_older(form));
        if forms.len() >= FORMS_MAX {
            forms.remove(0);
        }
        forms.push(Form { definition: Arc::downgrade(definition), version, bytes });
    }

    /// The selectable fields of a custom resource in a version, read once for all who watch. None where it cannot be read.
    pub(crate) fn custom_fields(
        entry: &Entry,
        custom: &Custom,
        read: impl FnOnce() -> Result<Vec<(String, String)>, Status>,
    ) -> Fields {
        let mut last = Self::of(entry).custom_fields.lock().unwrap_or_else(PoisonError::into_inner);
        let is_meant = |own: &&CustomFields| {
            own.version == custom.version && own.definition.as_ptr() == Arc::as_ptr(&custom.definition)
        };
        if let Some(known) = last.as_ref().filter(is_meant) {
            return Arc::clone(&known.fields);
        }
        let Ok(fields) = read().map(Arc::new) else { return Fields::default() };
        if may_keep(entry, fields.iter().map(|(_, value)| value.len()).sum()) {
            let definition = Arc::downgrade(&custom.definition);
            *last = Some(CustomFields { definition, version: custom.version, fields: Arc::clone(&fields) });
        }
        fields
    }

    /// Those of an entry. Each is found out by the first who asks.
    pub(crate) fn of(entry: &Entry) -> &Self {
        let note = entry.note.get_or_init(|| Arc::new(Self::default()));
        note.downcast_ref().expect("entries have no other notes")
    }

    pub(crate) fn message_size(&self, measure: impl FnOnce() -> Result<usize, Status>) -> Result<usize, Status> {
        if let Some(size) = self.message_size.get() {
            return Ok(*size as usize);
        }
        let size = measure()?;
        let _ = self.message_size.set(u32::try_from(size).unwrap_or(u32::MAX));
        Ok(size)
    }

    /// The stored object, decoded once. For the few objects that admission looks at again and again.
    pub(crate) fn object(&self, entry: &Entry) -> Option<Arc<Value>> {
        self.object.get_or_init(|| Value::read(&entry.value).ok().map(Arc::new)).clone()
    }

    pub(crate) fn match_labels(&self, entry: &Entry, selector: &LabelSelector) -> bool {
        let read = || {
            let object = Value::open(&entry.value, "metadata").unwrap_or_default();
            let labels = object.labels();
            let pairs = labels.into_iter().flatten().filter_map(|(key, value)| Some((key.as_str(), value.as_str()?)));
            let _ = entry.tags.set(tags(pairs));
            labels.map(Labels::new).unwrap_or_default()
        };
        let labels = self.labels.get_or_init(read);
        selector.matches_with(|key| labels.get(key))
    }

    /// The value of a field of a built-in kind. Those of custom resources depend on the version that is asked for.
    pub(crate) fn field(&self, resource: &Resource, entry: &Entry, name: &str) -> &str {
        let read = || {
            let object = Value::open(&entry.value, "").unwrap_or_default();
            objects::selectable_values(resource, &object)
        };
        let fields = self.fields.get_or_init(read);
        fields.iter().find(|(own, _)| own == name).map(|(_, value)| value.as_str()).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn things_are_made_once_of_each_entry() {
        let mut entry = Entry::default();
        entry.value = Bytes::from_static(br#"{"rules":[1]}"#);
        let count = |object: &Value| object["rules"].as_array().map_or(0, Vec::len);
        assert_eq!((*Facts::made(&entry, count), *Facts::made(&entry, |_| 7_usize)), (1, 1));
    }

    #[test]
    fn fields_of_custom_resources_are_read_once() {
        let version = |name: &str| coracle_json::json!({"name": name, "served": true, "storage": name == "v1"});
        let definition = coracle_json::json!({"metadata": {"name": "tabs.e.x"}, "spec": {"group": "e.x", "scope": "Namespaced",
            "names": {"plural": "tabs", "kind": "Tab"}, "versions": [version("v1"), version("v2")]}});
        let rows = crate::subresources::crd::rows_of(&definition);
        let [one, other] = [0, 1].map(|at| rows[at].custom.as_ref().expect("custom"));
        let entry = Entry::default();
        let is_read = |custom: &Arc<Custom>| {
            let read = std::cell::Cell::new(false);
            Facts::custom_fields(&entry, custom, || {
                read.set(true);
                Ok(Vec::new())
            });
            read.get()
        };
        assert_eq!([one, one, other, other].map(is_read), [true, false, true, false]);
    }

    #[test]
    fn labels_are_found_among_others() {
        let (long, longer) = ("k".repeat(300), "v".repeat(5000));
        let labels = coracle_json::json!({"app": "web", "": "none", "empty": "", "ä": "ö", &*long: &*longer, "number": 5, "last": "x"});
        let labels = labels.as_object().expect("labels");
        let packed = Labels::new(labels);
        for (key, value) in labels {
            assert_eq!(packed.get(key), value.as_str(), "{key}");
        }
        assert_eq!((packed.get("web"), packed.get("ap"), Labels::default().get("")), (None, None, None));
    }
}
