//! Reads objects from the store and commits them to it. Reads are from memory: `http::freshness` makes them consistent.

pub(crate) mod api_services;
pub(crate) mod conversion;
pub(crate) mod crd;
pub(crate) mod crd_resources;
pub(crate) mod crd_validation;
pub(crate) mod custom_scale;
mod custom_table;
pub(crate) mod encode;
pub(crate) mod endpoints;
pub(crate) mod entry_cache;
pub(crate) mod held_nodes;
pub(crate) mod history;
pub(crate) mod metrics_resources;
pub(crate) mod objects;
pub(crate) mod resources;
pub(crate) mod selection;
pub(crate) mod service_ranges;
mod state;
pub(crate) mod version;
pub(crate) mod versions;

pub(crate) use state::Storage;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use coracle_api_meta::object::ObjectExt;
use coracle_api_meta::{Status, Value};
use coracle_store::{
    Allowance, Condition, Durability, Entry, Expectation, Guard, Key, Outcome, Revision, Store, StoreError,
    Transaction, Write,
};

use crate::io_threads::{self, ExclusiveThread};
use crate::request::RequestCtx;
use entry_cache::EntryCache;
use history::History;
use resources::{CRDS, Resource};

/// Limit on a stored object. Upstream's etcd allows 1.5 MiB, but mostly stores protobuf, which is far more compact.
const OBJECT_BYTES_MAX: usize = 8 * 1024 * 1024;

/// How long a request waits for a future revision. Source: `blockTimeout` of `storage/cacher/watch_cache.go`.
const FUTURE_WAIT_MAX: Duration = Duration::from_secs(3);
const FUTURE_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The outcome of a conditional write.
pub(crate) enum Committed {
    Done(Option<Arc<Entry>>, Revision),
    /// The object's precondition failed. Holds the current entry.
    Refused(Option<Arc<Entry>>),
    /// Another precondition failed, such as on a quota. The same write can be retried.
    DependencyChanged,
}

/// The reason of the cause by which a full etcd differs from other internal errors.
const ETCD_FULL: &str = "EtcdFull";

pub(crate) fn error_status(error: &StoreError) -> Status {
    match error {
        StoreError::Busy => Status::too_many_requests("the store has too many writes waiting", 1),
        StoreError::Closed => Status::unavailable("the server is shutting down"),
        StoreError::Unavailable { .. } => Status::unavailable(error.to_string()),
        StoreError::Unconfirmed { .. } => Status::timeout(error.to_string()),
        StoreError::OverLimit { .. } => Status::failure(507, "InsufficientStorage", error.to_string()),
        StoreError::Compacted { .. } => expired(),
        StoreError::Future { requested, latest } => too_large(requested.0, latest.0),
        StoreError::EtcdFull => {
            let mut status = Status::internal(error);
            for cause in status.details.iter_mut().flat_map(|details| &mut details.causes) {
                ETCD_FULL.clone_into(&mut cause.reason);
            }
            status
        }
        other => Status::internal(other),
    }
}

/// Returns whether a write failed because etcd has reached its quota.
pub(crate) fn is_etcd_full(status: &Status) -> bool {
    status.details.iter().flat_map(|details| &details.causes).any(|cause| cause.reason == ETCD_FULL)
}

pub(crate) fn expired() -> Status {
    Status::expired("The resourceVersion for the provided list is too old.")
}

/// Waits a short time for the store to reach `requested`.
pub(crate) async fn wait_for_revision(storage: &Storage, requested: Revision) -> Result<(), Status> {
    let started = tokio::time::Instant::now();
    loop {
        let latest = storage.store.local_revision();
        if requested <= latest {
            return Ok(());
        }
        if started.elapsed() >= FUTURE_WAIT_MAX {
            return Err(too_large(requested.0, latest.0));
        }
        tokio::time::sleep(FUTURE_POLL_INTERVAL).await;
    }
}

/// Returns the error for a resource version in the future. Source: `storage.NewTooLargeResourceVersionError`.
fn too_large(requested: u64, current: u64) -> Status {
    let mut status = Status::timeout(format!("Timeout: Too large resource version: {requested}, current: {current}"));
    status.details = Some(coracle_api_meta::StatusDetails {
        causes: vec![coracle_api_meta::Cause {
            reason: "ResourceVersionTooLarge".to_owned(),
            message: "Too large resource version".to_owned(),
            field: String::new(),
        }],
        retry_after_seconds: 1,
        ..Default::default()
    });
    status
}

pub(crate) fn key(resource: &Resource, item: &str) -> Key {
    Key::new(Arc::clone(&resource.collection), item)
}

pub(crate) async fn load(storage: &Storage, resource: &Resource, item: &str) -> Result<Option<Arc<Entry>>, Status> {
    let entry = storage.store.local_get(&key(resource, item));
    if let Some(entry) = &entry {
        conversion::refresh(storage, resource, entry).await?;
    }
    Ok(entry)
}

pub(crate) fn exists(storage: &Storage, resource: &Resource, item: &str) -> bool {
    storage.store.local_get(&key(resource, item)).is_some()
}

/// Decodes an entry in the version of `resource`.
pub(crate) fn object(resource: &Resource, entry: &Entry) -> Result<Value, Status> {
    if let Some(custom) = &resource.custom {
        return parse(&conversion::served(custom, entry)?);
    }
    let mut object = parse(&entry.value)?;
    objects::to_served(resource, &mut object);
    Ok(object)
}

pub(crate) fn parse(bytes: &[u8]) -> Result<Value, Status> {
    Value::parse_lazy(bytes, "metadata").map_err(|error| Status::internal(format!("read a stored object: {error}")))
}

/// Returns an entry's bytes in the version of `resource`, without copying if that is the storage version.
pub(crate) fn served_bytes(resource: &Resource, entry: &Entry) -> Result<Bytes, Status> {
    if let Some(custom) = &resource.custom {
        return conversion::served(custom, entry);
    }
    if resource.is_storage_version() {
        return Ok(entry.value.clone());
    }
    convert_to_served(resource, &entry.value)
}

/// Like [`served_bytes`], with the resource version set to the revision of the deletion.
pub(crate) fn served_bytes_at(resource: &Resource, entry: &Entry, revision: Revision) -> Result<Bytes, Status> {
    let Some(custom) = &resource.custom else { return convert_to_served(resource, &entry.value_at(revision)) };
    if custom.crd.serves_as_stored(custom.version, entry) {
        return Ok(entry.value_at(revision));
    }
    let mut object = object(resource, entry)?;
    object.set_meta("resourceVersion", revision.to_string());
    Ok(object.to_string().into())
}

/// Converts the stored bytes of a built-in kind to the version of `resource`.
fn convert_to_served(resource: &Resource, bytes: &Bytes) -> Result<Bytes, Status> {
    if resource.is_storage_version() {
        return Ok(bytes.clone());
    }
    let mut object = parse(bytes)?;
    objects::to_served(resource, &mut object);
    Ok(object.to_string().into())
}

fn ttl(storage: &Storage, resource: &Resource) -> Option<Duration> {
    resource.is_event().then_some(storage.config.event_ttl)
}

/// Returns the write that stores an object of a built-in kind.
pub(crate) fn put(storage: &Storage, resource: &Resource, item: &str, object: &Value) -> Write {
    let content = if resource.is_storage_version() {
        encode::content(object)
    } else {
        let mut stored = object.clone();
        objects::to_stored(resource, &mut stored);
        encode::content(&stored)
    };
    Write::Put { key: key(resource, item), content, ttl: ttl(storage, resource) }
}

/// Returns the `operation` metric label of a write.
fn operation(condition: Condition, writes: &[Write]) -> &'static str {
    match (condition, writes.first()) {
        (Condition::Absent, _) => "create",
        (_, Some(Write::Delete { .. })) => "delete",
        _ => "update",
    }
}

/// Like [`put`], for any resource. A custom resource may need its conversion webhook.
pub(crate) async fn put_any(
    storage: &Storage,
    resource: &Resource,
    item: &str,
    object: &Value,
) -> Result<Write, Status> {
    if resource.custom.is_none() {
        return Ok(put(storage, resource, item, object));
    }
    let stored = conversion::to_stored(storage, resource, object).await?;
    Ok(Write::Put { key: key(resource, item), content: encode::content(&stored), ttl: None })
}

/// Like [`put_any`], with a size limit, since patches could otherwise grow an object without bound. `old` is its
/// stored JSON, whose size is always allowed.
pub(crate) async fn put_limited(
    storage: &Storage,
    resource: &Resource,
    item: &str,
    object: &Value,
    old: &[u8],
) -> Result<Write, Status> {
    let write = put_any(storage, resource, item, object).await?;
    let Write::Put { content, .. } = &write else { return Ok(write) };
    let size = content.bytes.len();
    // Custom resources have no encoding more compact than JSON, so no client could update a larger one.
    let bytes_max = if resource.custom.is_some() { crate::request::body::BODY_BYTES_MAX } else { OBJECT_BYTES_MAX };
    if size > bytes_max.max(old.len()) {
        return Err(Status::failure(500, "", "etcdserver: request is too large"));
    }
    if size > old.len() {
        objects::check_values(object, size)?;
    }
    objects::check_decoded_size(resource, &content.bytes, old)?;
    Ok(write)
}

/// Returns the served bytes of an entry that was just written.
pub(crate) async fn written_bytes(storage: &Storage, resource: &Resource, entry: &Arc<Entry>) -> Result<Bytes, Status> {
    conversion::warm(storage, resource, std::slice::from_ref(entry)).await?;
    served_bytes(resource, entry)
}

/// What a write depends on besides its own object.
#[derive(Default)]
pub(crate) struct Preconditions {
    pub expect: Vec<Expectation>,
    /// Locks and reservations to release once the write has been decided, and no earlier.
    pub held: Option<Guard>,
    /// The write only renews a Lease.
    pub is_renewal: bool,
}

/// Returns a precondition that a custom resource's CRD is unchanged at commit, because objects newer than their CRD are
/// served as stored. If the CRD changed during admission, the object is first pruned and defaulted by the new schema.
fn crd_precondition(
    storage: &Storage,
    resource: &Resource,
    condition: Condition,
    object_write: Option<&mut Write>,
) -> Result<Option<Expectation>, Status> {
    let Some(custom) = &resource.custom else { return Ok(None) };
    let Some(Write::Put { key: object_write, content, .. }) = object_write else { return Ok(None) };
    let key = Key::new(CRDS, custom.crd.name.as_str());
    let entry = storage.store.local_get(&key).ok_or_else(Status::no_such_path)?;
    let changed = entry.modified != custom.crd.changed();
    if changed || condition == Condition::Absent {
        let info = EntryCache::crd_info(&entry);
        // The CRD's objects are being deleted, and this one would be left behind.
        if condition == Condition::Absent && info.names.terminating {
            return Err(crd_terminating(resource, object_write.name.rsplit('/').next().unwrap_or_default()));
        }
        if changed && let Some(present) = info.rows.iter().find_map(|served| served.custom.as_ref()) {
            let object = conversion::as_stored(&present.crd, &content.bytes)?;
            *content = encode::content(&object);
        }
    }
    Ok(Some(Expectation { key, condition: Condition::Modified(entry.modified) }))
}

/// Commits `writes` if `item` meets `condition`. The first write must be the object's.
pub(crate) async fn commit(
    storage: &Storage,
    ctx: &RequestCtx,
    resource: &Resource,
    item: &str,
    condition: Condition,
    mut writes: Vec<Write>,
    preconditions: Preconditions,
) -> Result<Committed, Status> {
    // Retries after a conflict skip batching, so that they do not starve.
    if !ctx.has_written.swap(true, Ordering::Relaxed) {
        io_threads::wait_for_batch().await;
    }
    let mut expect = Vec::with_capacity(preconditions.expect.len() + 2);
    expect.push(Expectation { key: key(resource, item), condition });
    expect.extend(preconditions.expect);
    expect.extend(crd_precondition(storage, resource, condition, writes.first_mut())?);
    let exclusive = ExclusiveThread::try_acquire();
    let durability = durability(resource, preconditions.is_renewal, ctx.peer_address.is_none());
    let may_block = exclusive.is_some();
    let allowance = allowance(ctx, resource, item);
    let transaction = Transaction { expect, writes, durability, allowance, may_block, guard: preconditions.held };
    let operation = operation(condition, &transaction.writes);
    let started = std::time::Instant::now();
    let history =
        History::of(storage, ctx, resource).map(|history| (history, storage.store.local_get(&key(resource, item))));
    let outcome = storage.store.commit(transaction).await;
    drop(exclusive);
    storage.metrics.storage.took(operation, &resource.collection, started.elapsed());
    match outcome.map_err(|error| error_status(&error))? {
        Outcome::Committed { revision, entries } => {
            let entry = entries.into_iter().next().flatten();
            if let Some((history, before)) = history {
                history.record(ctx, key(resource, item), revision, [before, entry.clone()]);
            }
            Ok(Committed::Done(entry, revision))
        }
        Outcome::Refused { index: 0, current } => Ok(Committed::Refused(current)),
        Outcome::Refused { .. } => Ok(Committed::DependencyChanged),
    }
}

/// Decides when a write is acknowledged. Events and renewals of Leases are not synced, so that an idle cluster does not
/// write to disk all the time.
fn durability(resource: &Resource, is_renewal: bool, is_in_process: bool) -> Durability {
    if is_renewal && !is_in_process {
        // This holder outlives a crash of the process, and some electors take over a Lease whose `renewTime` is old.
        Durability::Written
    } else if is_renewal || resource.is_event() {
        Durability::Relaxed
    } else {
        Durability::Synced
    }
}

/// Encodes an object with the given resource version, for a response that has no stored entry, such as a dry run.
pub(crate) fn with_revision(mut object: Value, revision: Option<Revision>) -> Bytes {
    match revision {
        Some(revision) => object.set_meta("resourceVersion", revision.to_string()),
        None => object.remove_meta("resourceVersion"),
    }
    object.to_string().into()
}

/// Parses a resource version. An empty string is `None`.
pub(crate) fn revision(text: &str) -> Result<Option<Revision>, Status> {
    if text.is_empty() {
        return Ok(None);
    }
    text.parse().map(|number| Some(Revision(number))).map_err(|_| {
        let digits = text.bytes().all(|byte| byte.is_ascii_digit());
        let message = if digits { "value out of range" } else { "invalid syntax" };
        Status::bad_request(format!(
            "invalid resource version: resourceVersion: Invalid value: {text:?}: strconv.ParseUint: parsing {text:?}: {message}"
        ))
    })
}

const SYSTEM_NAMESPACES: [&str; 3] = ["kube-system", "kube-node-lease", "kube-public"];

/// Decides how far a write to the object with the key `item` may grow the store.
fn allowance(ctx: &RequestCtx, resource: &Resource, item: &str) -> Allowance {
    // Marking an object as deleted makes it larger, once.
    if ctx.method == http::Method::DELETE || ctx.info.subresource == "eviction" {
        return Allowance::Unlimited;
    }
    let is_system = item.split_once('/').is_none_or(|(namespace, _)| SYSTEM_NAMESPACES.contains(&namespace));
    // Pods and Jobs are removed only after their last status.
    let is_upkeep = matches!(&*ctx.info.subresource, "status" | "scale" | "binding");
    let is_essential = ctx.is_internal || is_system || is_upkeep;
    if is_essential && !resource.is_event() { Allowance::Reserve } else { Allowance::Share }
}

/// Returns the error for creating a custom resource whose CRD is terminating.
pub(crate) fn crd_terminating(resource: &Resource, name: &str) -> Status {
    Status::forbidden(resource.gvr(), name, "create not allowed while custom resource definition is terminating")
}

/// Decodes all objects of a collection, skipping any that fail to parse.
pub(crate) fn all_objects(store: &dyn Store, collection: &str) -> Vec<Value> {
    store.local_range(collection, "").iter().filter_map(|entry| coracle_json::from_slice(&entry.value).ok()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_etcd_is_not_told_by_its_message() {
        assert!(is_etcd_full(&error_status(&StoreError::EtcdFull)));
        assert!(!is_etcd_full(&Status::internal(StoreError::EtcdFull)));
    }
}
