//! Converts custom resources between the storage version and the requested version.
//!
//! Reads also prune and default by the stored version's schema, because the CRD may have changed since the object was
//! written. The result is cached on the store entry. Conversion webhooks are called in advance and in batches
//! ([`warm`]), so that reading an entry's bytes is synchronous.
//!
//! Source: `k8s.io/apiextensions-apiserver/pkg/apiserver/conversion`, `customresource_handler.go`.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::{Duration, Instant};

use bytes::Bytes;
use coracle_api_meta::object::ObjectExt;
use coracle_api_meta::{FieldError, FieldPath, Map, Status, Value, names};
use coracle_json::json;
use coracle_store::Entry;

use super::Storage;
use super::crd::{Crd, Webhook};
use super::entry_cache::{ConvertedBytes, EntryCache, is_cacheable};
use super::resources::{Custom, Resource};
use crate::{storage, time};

const CALL_TIME_MAX: Duration = Duration::from_secs(30);
/// Limit on the objects in one ConversionReview.
const REVIEW_OBJECTS_MAX: usize = 500;
/// Limit on their stored size, unless there is only one. The response has its own limit and may be larger.
const REVIEW_BYTES_MAX: usize = 4 << 20;
/// Capacity of the [`OversizedCache`].
const OVERSIZED_BYTES_MAX: usize = 256 << 20;
/// Bytes inserted between sweeps for unreferenced objects.
const SWEEP_INTERVAL_BYTES: usize = OVERSIZED_BYTES_MAX / 8;

/// Holds the most recent converted objects that are too much larger than their stored form to cache on their entries.
#[derive(Default)]
pub(crate) struct OversizedCache(Mutex<Entries>);

#[derive(Default)]
struct Entries {
    all: VecDeque<Arc<Bytes>>,
    bytes: usize,
    unswept_bytes: usize,
}

impl Entries {
    fn sweep(&mut self) {
        self.all.retain(|object| Arc::weak_count(object) > 0);
        self.bytes = self.all.iter().map(|object| object.len()).sum();
        self.unswept_bytes = 0;
    }
}

impl OversizedCache {
    /// Evicts the unreferenced objects.
    pub(super) fn sweep(&self) {
        coracle_tasks::locked(&self.0).sweep();
    }

    /// Inserts an object, evicting unreferenced objects first and then the oldest.
    fn insert(&self, object: Bytes) -> Weak<Bytes> {
        let object = Arc::new(object);
        let weak = Arc::downgrade(&object);
        let mut entries = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        entries.bytes += object.len();
        entries.unswept_bytes += object.len();
        entries.all.push_back(object);
        // Repeated reads of one object reconvert it each time, which must not evict objects that lists are still
        // sending.
        if entries.bytes > OVERSIZED_BYTES_MAX && entries.unswept_bytes > SWEEP_INTERVAL_BYTES {
            entries.sweep();
        }
        while entries.bytes > OVERSIZED_BYTES_MAX {
            let Some(first) = entries.all.pop_front() else { break };
            entries.bytes -= first.len();
        }
        weak
    }
}

/// Returns an entry's bytes in the version of `custom`.
pub(crate) fn served(custom: &Custom, entry: &Entry) -> Result<Bytes, Status> {
    let crd = &custom.crd;
    if crd.serves_as_stored(custom.version, entry) {
        return Ok(entry.value.clone());
    }
    let cache = EntryCache::of(entry);
    if let Some(cached) = cache.conversion(crd, custom.version) {
        return Ok(cached.unwrap_or_else(|| entry.value.clone()));
    }
    let from = crd.version_of(&entry.value);
    let before = storage::parse(&entry.value)?;
    let mut object = prune_and_default(crd, from, before.clone());
    if from != Some(custom.version) {
        if crd.webhook.is_some() {
            return Err(conversion_error(crd, from, "the webhook was not asked"));
        }
        set_api_version(crd, custom.version, &mut object);
        if let Some(compiled) = crd.compiled(custom.version) {
            compiled.prune(&mut object);
        }
    }
    let bytes = (object != before).then(|| Bytes::from(object.to_string()));
    match &bytes {
        None => cache.cache_conversion(crd, custom.version, ConvertedBytes::AsStored),
        Some(converted_bytes) if is_cacheable(entry, converted_bytes.len()) => {
            cache.cache_conversion(crd, custom.version, ConvertedBytes::Owned(converted_bytes.clone()));
        }
        Some(_) => {}
    }
    Ok(bytes.unwrap_or_else(|| entry.value.clone()))
}

/// Returns whether an entry needs no rewrite: it is in the storage version, and pruning and defaulting do not change
/// it.
pub(crate) fn is_stored_current(resource: &Resource, entry: &Entry) -> bool {
    let Some(custom) = &resource.custom else { return true };
    let crd = &custom.crd;
    if crd.version_of(&entry.value) != Some(crd.storage) {
        return false;
    }
    crd.serves_as_stored(crd.storage, entry)
        || custom.version != crd.storage
        || served(custom, entry).is_ok_and(|bytes| bytes == entry.value)
}

/// Decodes, prunes and defaults stored bytes, without converting them.
pub(crate) fn as_stored(crd: &Crd, bytes: &[u8]) -> Result<Value, Status> {
    Ok(prune_and_default(crd, crd.version_of(bytes), storage::parse(bytes)?))
}

/// Prunes and defaults an object by the schema of the version that it was stored in.
fn prune_and_default(crd: &Crd, from: Option<usize>, mut object: Value) -> Value {
    if let Some(compiled) = from.and_then(|from| crd.compiled(from)) {
        compiled.prune(&mut object);
        compiled.default(&mut object);
    }
    object
}

/// Converts without a webhook, by setting `apiVersion`. Fields unknown to the target version are kept, because
/// admission and field management may convert the object back.
pub(crate) fn set_api_version(crd: &Crd, to: usize, object: &mut Value) {
    if let Some(version) = crd.versions.get(to) {
        object["apiVersion"] = version.api_version.as_str().into();
    }
}

/// Converts entries to the version of `resource` and caches the results, if the CRD has a conversion webhook.
pub(crate) async fn warm(storage: &Storage, resource: &Resource, entries: &[Arc<Entry>]) -> Result<(), Status> {
    convert(storage, resource, entries, true).await
}

/// Like [`warm`], but ignores cached results, so that a write sees what the current webhook returns. Lists and watches
/// keep using the cache, like upstream's watch cache.
pub(crate) async fn refresh(storage: &Storage, resource: &Resource, entry: &Arc<Entry>) -> Result<(), Status> {
    convert(storage, resource, std::slice::from_ref(entry), false).await
}

async fn convert(
    storage: &Storage,
    resource: &Resource,
    entries: &[Arc<Entry>],
    use_cache: bool,
) -> Result<(), Status> {
    let Some(custom) = &resource.custom else { return Ok(()) };
    let crd = &custom.crd;
    if crd.webhook.is_none() {
        return Ok(());
    }
    let mut waiting = Vec::new();
    for entry in entries {
        let from = crd.version_of(&entry.value);
        if from == Some(custom.version) || use_cache && EntryCache::of(entry).conversion(crd, custom.version).is_some()
        {
            continue;
        }
        waiting.push((entry, as_stored(crd, &entry.value)?));
    }
    while !waiting.is_empty() {
        let count = count_for_review(waiting.iter().map(|(entry, _)| entry.value.len()));
        let batch: Vec<(&Arc<Entry>, Value)> = waiting.drain(..count).collect();
        let (entries, objects): (Vec<_>, Vec<_>) = batch.into_iter().unzip();
        let converted = Box::pin(call_webhook(storage, crd, custom.version, objects)).await?;
        for (entry, object) in entries.into_iter().zip(converted) {
            let bytes = Bytes::from(object.to_string());
            let is_small = is_cacheable(entry, bytes.len());
            let bytes = if is_small {
                ConvertedBytes::Owned(bytes)
            } else {
                ConvertedBytes::Oversized(storage.large.insert(bytes))
            };
            EntryCache::of(entry).cache_conversion(crd, custom.version, bytes);
        }
    }
    Ok(())
}

/// Returns how many of the leading objects, given their sizes, fit in one review.
fn count_for_review(sizes: impl Iterator<Item = usize>) -> usize {
    let mut bytes = 0;
    let fits = |size: &usize| {
        bytes += size;
        bytes <= REVIEW_BYTES_MAX
    };
    sizes.take(REVIEW_OBJECTS_MAX).take_while(fits).count().max(1)
}

/// Converts an object to the storage version and applies that version's defaults.
pub(crate) async fn to_stored(storage: &Storage, resource: &Resource, object: &Value) -> Result<Value, Status> {
    let Some(custom) = &resource.custom else { return Ok(object.clone()) };
    let crd = &custom.crd;
    let mut stored = to_version(storage, custom, crd.storage, object.clone()).await?;
    if let Some(compiled) = crd.compiled(crd.storage).filter(|_| custom.version != crd.storage) {
        compiled.prune(&mut stored);
        compiled.default(&mut stored);
    }
    Ok(stored)
}

/// Converts an object between two versions of the same CRD.
pub(crate) async fn between(storage: &Storage, from: &Resource, to: &Resource, object: Value) -> Result<Value, Status> {
    match (&from.custom, &to.custom) {
        (Some(custom), Some(other)) => to_version(storage, custom, other.version, object).await,
        _ => Ok(object),
    }
}

async fn to_version(storage: &Storage, custom: &Custom, to: usize, mut object: Value) -> Result<Value, Status> {
    let crd = &custom.crd;
    if to == custom.version {
        return Ok(object);
    }
    if crd.webhook.is_none() {
        set_api_version(crd, to, &mut object);
        return Ok(object);
    }
    let converted = Box::pin(call_webhook(storage, crd, to, vec![object])).await?;
    converted.into_iter().next().ok_or_else(|| Status::internal("a conversion gave nothing"))
}

fn conversion_error(crd: &Crd, from: Option<usize>, message: &str) -> Status {
    let version = from.and_then(|from| crd.versions.get(from));
    let api_version = version.map_or("", |version| version.api_version.as_str());
    Status::failure(500, "", format!("conversion webhook for {api_version}, Kind={} failed: {message}", crd.kind))
}

/// Converts objects with the CRD's webhook and validates the result.
pub(super) async fn call_webhook(
    storage: &Storage,
    crd: &Crd,
    to: usize,
    objects: Vec<Value>,
) -> Result<Vec<Value>, Status> {
    let from = objects
        .first()
        .and_then(|first| crd.versions.iter().position(|version| version.api_version == first.api_version()));
    let fail = |message: &str| conversion_error(crd, from, message);
    let webhook = match &crd.webhook {
        Some(Ok(webhook)) => webhook,
        Some(Err(message)) => return Err(fail(message)),
        None => return Err(fail("there is none")),
    };
    let requested = crd.versions.get(to).map(|version| version.api_version.as_str()).unwrap_or_default();
    let Some(version) = webhook.review_version else {
        return Err(Status::failure(500, "", "no supported conversion review versions"));
    };
    let started = Instant::now();
    let exchanged = exchange(storage, webhook, version, requested, &objects).await;
    let (result, failure) =
        if exchanged.is_ok() { ("success", "") } else { ("failure", "conversion_webhook_call_failure") };
    let labels = format!("failure_type=\"{failure}\",result=\"{result}\"");
    storage.metrics.conversion_durations.took(labels.clone(), started.elapsed());
    storage.metrics.conversions.add(labels);
    let converted = exchanged.map_err(|message| fail(&message))?;
    let start = format!(
        "conversion webhook for {}, Kind={}",
        objects.first().map_or("", |first| first.api_version()),
        crd.kind
    );
    let bad = |message: String| Status::failure(500, "", format!("{start} {message}"));
    if converted.len() != objects.len() {
        return Err(bad(format!("returned {} objects, expected {}", converted.len(), objects.len())));
    }
    let many = objects.len() > 1;
    let mut checked = Vec::with_capacity(converted.len());
    for (index, (original, converted)) in objects.iter().zip(converted).enumerate() {
        let mut object = restore_metadata(original, converted, requested)
            .map_err(|rejection| bad(rejection.message(index, many)))?;
        if let Some(compiled) = crd.compiled(to) {
            compiled.prune(&mut object);
        }
        checked.push(object);
    }
    Ok(checked)
}

/// Sends one ConversionReview and returns the converted objects.
async fn exchange(
    storage: &Storage,
    webhook: &Webhook,
    version: &str,
    requested: &str,
    objects: &[Value],
) -> Result<Vec<Value>, String> {
    let uid = time::uid();
    let api_version = format!("apiextensions.k8s.io/{version}");
    let review = json!({"kind": "ConversionReview", "apiVersion": api_version,
        "request": {"uid": uid, "desiredAPIVersion": requested, "objects": objects}});
    let result = storage.outgoing.call_hook(&webhook.hook, &review, CALL_TIME_MAX, false).await;
    let mut result = webhook.calls.observe(result)?;
    let response_version = result.api_version().to_owned();
    let response_kind = result.kind().to_owned();
    if version == "v1" && (response_version != api_version || response_kind != "ConversionReview") {
        return Err(format!(
            "expected webhook response of {api_version}, Kind=ConversionReview, got {response_version}, Kind={response_kind}"
        ));
    }
    let response = result.get_mut("response").filter(|response| response.is_object());
    let response = response.ok_or("no response provided")?;
    let response_uid = response.str_at(&["uid"]);
    if version == "v1" && response_uid != uid {
        return Err(format!("expected response.uid={uid:?}, got {response_uid:?}"));
    }
    let status = response.str_at(&["result", "status"]);
    if status != "Success" {
        let message = response.str_at(&["result", "message"]);
        return Err(match message {
            "" => format!("response.result.status was '{status}', not 'Success'"),
            message => message.to_owned(),
        });
    }
    Ok(response["convertedObjects"].as_array_mut().map(std::mem::take).unwrap_or_default())
}

/// An invalid object in a webhook's response.
enum InvalidObject {
    /// Its `apiVersion` or `kind` is wrong.
    Type(String),
    /// Its name, namespace or UID has changed.
    Identity(String),
    Metadata(String),
}

impl InvalidObject {
    fn message(self, index: usize, many: bool) -> String {
        match (self, many) {
            (Self::Type(error) | Self::Identity(error), true) => {
                format!("returned invalid converted object at index {index}: {error}")
            }
            (Self::Type(error), false) => {
                format!("returned invalid object at index 0: {error}")
            }
            (Self::Identity(error), false) => format!("returned invalid object: {error}"),
            (Self::Metadata(error), true) => format!("returned invalid metadata in object at index {index}: {error}"),
            (Self::Metadata(error), false) => format!("returned invalid metadata: {error}"),
        }
    }
}

/// Validates a converted object and restores the original's metadata. A conversion may change only labels and
/// annotations.
fn restore_metadata(original: &Value, mut converted: Value, requested: &str) -> Result<Value, InvalidObject> {
    if converted.api_version() != requested {
        let message = format!("invalid groupVersion (expected {requested}, received {})", converted.api_version());
        return Err(InvalidObject::Type(message));
    }
    if converted.kind() != original.kind() {
        let message = format!("invalid kind (expected {}, received {})", original.kind(), converted.kind());
        return Err(InvalidObject::Type(message));
    }
    let same = [
        ("name", original.name(), converted.name()),
        ("namespace", original.namespace(), converted.namespace()),
        ("UID", original.uid(), converted.uid()),
    ];
    for (what, requested, found) in same {
        if requested != found {
            return Err(InvalidObject::Identity(format!("must have the same {what}: {requested} != {found}")));
        }
    }
    let metadata = match converted.get("metadata") {
        None => return Err(InvalidObject::Metadata("missing metadata in converted object".to_owned())),
        Some(Value::Object(metadata)) => metadata.clone(),
        Some(_) => return Err(InvalidObject::Metadata("invalid metadata in converted object".to_owned())),
    };
    let mut entries = original.meta().cloned().unwrap_or_default();
    for field in ["labels", "annotations"] {
        copy_metadata_map(&metadata, &mut entries, field).map_err(InvalidObject::Metadata)?;
    }
    // Use the field order of stored objects: `kind`, `apiVersion` and `metadata` first.
    let mut object = Map::new();
    object.insert("kind".to_owned(), converted["kind"].take());
    object.insert("apiVersion".to_owned(), converted["apiVersion"].take());
    object.insert("metadata".to_owned(), Value::Object(entries));
    if let Value::Object(fields) = converted {
        for (field, value) in fields {
            object.entry(field).or_insert(value);
        }
    }
    Ok(Value::Object(object))
}

/// Validates and copies the labels or annotations of a converted object.
fn copy_metadata_map(from: &Map, to: &mut Map, field: &str) -> Result<(), String> {
    let new = match from.get(field) {
        None | Some(Value::Null) => {
            to.shift_remove(field);
            return Ok(());
        }
        Some(Value::Object(new)) => new,
        Some(_) => return Err(format!("invalid metadata.{field} in converted object")),
    };
    if let Some((key, _)) = new.iter().find(|(_, value)| !value.is_string()) {
        return Err(format!("metadata.{field}[{key}] must be a string in converted object"));
    }
    let path = FieldPath::new("metadata").child(field);
    for (key, value) in new.iter().filter(|_| to.get(field).and_then(Value::as_object) != Some(new)) {
        let mut errors = names::is_qualified_name(&key.to_lowercase());
        let mut bad_value = key.as_str();
        if field == "labels" && errors.is_empty() {
            bad_value = value.as_str().unwrap_or_default();
            errors = names::is_label_value(bad_value);
        }
        if let Some(message) = errors.into_iter().next() {
            return Err(FieldError::invalid(&path, bad_value, message).to_string());
        }
    }
    to.insert(field.to_owned(), Value::Object(new.clone()));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn oversized_cache_evicts_unreferenced_then_oldest() {
        let large = OversizedCache::default();
        let half = || Bytes::from(vec![0; OVERSIZED_BYTES_MAX / 2]);
        let [first, second, third] = [half(), half(), half()].map(|object| large.insert(object));
        assert!(first.upgrade().is_none() && second.upgrade().is_some() && third.upgrade().is_some());
        let large = OversizedCache::default();
        let referenced = large.insert(half());
        drop(large.insert(half()));
        let last = large.insert(half());
        assert!(referenced.upgrade().is_some() && last.upgrade().is_some(), "unreferenced objects are evicted first");
    }

    #[test]
    fn reviews_are_bounded_by_objects_and_bytes() {
        let count = |size: usize| count_for_review(std::iter::repeat_n(size, 10_000));
        let sizes = [1, REVIEW_BYTES_MAX / 3, REVIEW_BYTES_MAX, REVIEW_BYTES_MAX + 1];
        assert_eq!(sizes.map(count), [REVIEW_OBJECTS_MAX, 3, 1, 1]);
    }

    #[test]
    fn conversion_may_change_only_labels_and_annotations() {
        let original = json!({"kind": "Tab", "apiVersion": "e.x/v1", "metadata": {"name": "a", "uid": "u", "labels": {"a": "1"},
            "finalizers": ["f"]}, "spec": {"x": 1}});
        let with = |change: Value| {
            let mut converted = original.clone();
            converted["apiVersion"] = "e.x/v2".into();
            for (field, value) in change.as_object().into_iter().flatten() {
                converted[field] = value.clone();
            }
            restore_metadata(&original, converted, "e.x/v2").map_err(|rejection| rejection.message(3, true))
        };
        let valid = with(
            json!({"metadata": {"name": "a", "uid": "u", "labels": {"b": "2"}, "finalizers": []}, "spec": {"y": 1}}),
        );
        let expected = json!({"kind": "Tab", "apiVersion": "e.x/v2", "metadata": {"name": "a", "uid": "u", "labels": {"b": "2"},
            "finalizers": ["f"]}, "spec": {"y": 1}});
        assert_eq!(valid, Ok(expected));
        let error = |change: Value| with(change).expect_err("rejected");
        let start = "returned invalid converted object at index 3";
        assert_eq!(
            error(json!({"apiVersion": "e.x/v3"})),
            format!("{start}: invalid groupVersion (expected e.x/v2, received e.x/v3)")
        );
        assert_eq!(error(json!({"kind": "Tub"})), format!("{start}: invalid kind (expected Tab, received Tub)"));
        assert_eq!(
            error(json!({"metadata": {"name": "b", "uid": "u"}})),
            format!("{start}: must have the same name: a != b")
        );
        assert_eq!(
            error(json!({"metadata": {"name": "a", "uid": "u", "labels": {"x": "not good"}}}))
                .split(": a valid")
                .next(),
            Some("returned invalid metadata in object at index 3: metadata.labels: Invalid value: \"not good\"")
        );
    }
}
