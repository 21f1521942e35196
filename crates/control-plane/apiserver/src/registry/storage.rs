//! Objects in and out of the store.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use coracle_api_meta::object::ObjectExt;
use coracle_api_meta::{Status, Value};
use coracle_store::{
    Condition, Durability, Entry, Expectation, Held, Key, Outcome, Revision, StoreError, Transaction, Write,
};

use super::conversion;
use super::encode;
use super::fields::Facts;
use super::objects;
use super::resources::{CRDS, Resource};
use crate::http::Ctx;
use crate::lanes::{self, Alone};
use crate::server::Server;

/// Upstream's etcd takes 1.5 MiB, most of it in protobuf, which says the same in a fraction of the bytes.
const OBJECT_BYTES_MAX: usize = 8 * 1024 * 1024;

/// Requests wait so long for a revision that is yet to come. Source: `blockTimeout` of `storage/cacher/watch_cache.go`.
const FUTURE_WAIT_MAX: Duration = Duration::from_secs(3);
const FUTURE_LOOK_INTERVAL: Duration = Duration::from_millis(20);

/// What became of a conditional write.
pub(crate) enum Committed {
    Done(Option<Arc<Entry>>, Revision),
    /// Somebody was faster.
    Refused(Option<Arc<Entry>>),
    /// Something that goes with the object changed; the same write may be tried again.
    Elsewhere,
}

pub(crate) fn failed(error: &StoreError) -> Status {
    match error {
        StoreError::Busy => Status::too_many_requests("the store has too many writes waiting", 1),
        StoreError::Closed => Status::unavailable("the server is shutting down"),
        StoreError::Compacted { .. } => expired(),
        StoreError::Future { requested, latest } => too_large(requested.0, latest.0),
        other => Status::internal(other),
    }
}

pub(crate) fn expired() -> Status {
    Status::expired("The resourceVersion for the provided list is too old.")
}

/// Waits until the store is at `wanted`, for a while.
pub(crate) async fn reached(server: &Server, wanted: Revision) -> Result<(), Status> {
    let begun = tokio::time::Instant::now();
    loop {
        let latest = server.store.local_revision();
        if wanted <= latest {
            return Ok(());
        }
        if begun.elapsed() >= FUTURE_WAIT_MAX {
            return Err(too_large(wanted.0, latest.0));
        }
        tokio::time::sleep(FUTURE_LOOK_INTERVAL).await;
    }
}

/// A client asks for what did not happen yet. Source: `storage.NewTooLargeResourceVersionError`.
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

pub(crate) async fn load(server: &Server, resource: &Resource, item: &str) -> Result<Option<Arc<Entry>>, Status> {
    let entry = server.store.get(&key(resource, item)).await.map_err(|error| failed(&error))?;
    if let Some(entry) = &entry {
        conversion::renew(server, resource, entry).await?;
    }
    Ok(entry)
}

pub(crate) async fn exists(server: &Server, resource: &Resource, item: &str) -> Result<bool, Status> {
    server.store.get(&key(resource, item)).await.map(|entry| entry.is_some()).map_err(|error| failed(&error))
}

/// The object of an entry in the form that `resource` serves.
pub(crate) fn object(resource: &Resource, entry: &Entry) -> Result<Value, Status> {
    if let Some(custom) = &resource.custom {
        return parse(&conversion::served(custom, entry)?);
    }
    let mut object = parse(&entry.value)?;
    objects::to_served(resource, &mut object);
    Ok(object)
}

pub(crate) fn parse(bytes: &[u8]) -> Result<Value, Status> {
    Value::open(bytes, "metadata").map_err(|error| Status::internal(format!("read a stored object: {error}")))
}

/// The bytes of an entry in the form that `resource` serves: shared where that is the stored form.
pub(crate) fn served_bytes(resource: &Resource, entry: &Entry) -> Result<Bytes, Status> {
    if let Some(custom) = &resource.custom {
        return conversion::served(custom, entry);
    }
    if resource.is_storage_form() {
        return Ok(entry.value.clone());
    }
    served_form(resource, &entry.value)
}

/// As [`served_bytes`], showing the revision at which the entry was deleted.
pub(crate) fn served_bytes_at(resource: &Resource, entry: &Entry, revision: Revision) -> Result<Bytes, Status> {
    let Some(custom) = &resource.custom else { return served_form(resource, &entry.value_at(revision)) };
    if custom.definition.serves_as_stored(custom.version, entry) {
        return Ok(entry.value_at(revision));
    }
    let mut object = object(resource, entry)?;
    object.set_meta("resourceVersion", revision.to_string());
    Ok(object.to_string().into())
}

/// Stored bytes of a built-in kind, rewritten in the form that `resource` serves.
fn served_form(resource: &Resource, bytes: &Bytes) -> Result<Bytes, Status> {
    if resource.is_storage_form() {
        return Ok(bytes.clone());
    }
    let mut object = parse(bytes)?;
    objects::to_served(resource, &mut object);
    Ok(object.to_string().into())
}

fn ttl(server: &Server, resource: &Resource) -> Option<Duration> {
    resource.is_event().then_some(server.config.event_ttl)
}

/// The write that stores an object of a built-in kind.
pub(crate) fn put(server: &Server, resource: &Resource, item: &str, object: &Value) -> Write {
    let content = if resource.is_storage_form() {
        encode::content(object)
    } else {
        let mut stored = object.clone();
        objects::to_stored(resource, &mut stored);
        encode::content(&stored)
    };
    Write::Put { key: key(resource, item), content, ttl: ttl(server, resource) }
}

/// What metrics call a write.
fn operation(condition: Condition, writes: &[Write]) -> &'static str {
    match (condition, writes.first()) {
        (Condition::Absent, _) => "create",
        (_, Some(Write::Delete { .. })) => "delete",
        _ => "update",
    }
}

/// As [`put`], for any resource: webhooks may have to convert a custom one.
pub(crate) async fn put_any(server: &Server, resource: &Resource, item: &str, object: &Value) -> Result<Write, Status> {
    if resource.custom.is_none() {
        return Ok(put(server, resource, item, object));
    }
    let stored = conversion::to_stored(server, resource, object).await?;
    Ok(Write::Put { key: key(resource, item), content: encode::content(&stored), ttl: None })
}

/// As [`put_any`], for what a client makes of an object that had `before` bytes: patch by patch, it could grow without end.
pub(crate) async fn put_sent(
    server: &Server,
    resource: &Resource,
    item: &str,
    object: &Value,
    before: usize,
) -> Result<Write, Status> {
    let write = put_any(server, resource, item, object).await?;
    let size = if let Write::Put { content, .. } = &write { content.bytes.len() } else { 0 };
    // Custom resources have no shorter form than JSON: nobody could send a larger one back.
    let bytes_max = if resource.custom.is_some() { crate::http::body::BODY_BYTES_MAX } else { OBJECT_BYTES_MAX };
    if size > bytes_max.max(before) {
        return Err(Status::failure(500, "", "etcdserver: request is too large"));
    }
    if size > before {
        objects::check_values(object, size)?;
    }
    Ok(write)
}

/// The answer that shows an entry that was just written.
pub(crate) async fn answer(server: &Server, resource: &Resource, entry: &Arc<Entry>) -> Result<Bytes, Status> {
    conversion::warm(server, resource, std::slice::from_ref(entry)).await?;
    served_bytes(resource, entry)
}

/// What a write needs beside the object that it is of.
#[derive(Default)]
pub(crate) struct Needs {
    pub expect: Vec<Expectation>,
    /// What others may have as soon as the write is decided, and no sooner.
    pub held: Option<Held>,
    /// The write only renews a Lease.
    pub is_renewal: bool,
}

/// The definition of a custom resource, which stays as it is until the object is written: what is written later than it is served
/// as it is stored. Admission and hooks may have taken so long that it changed: then the object is put as it would be read.
fn definition_stays(
    server: &Server,
    resource: &Resource,
    condition: Condition,
    own: Option<&mut Write>,
) -> Result<Option<Expectation>, Status> {
    let Some(custom) = &resource.custom else { return Ok(None) };
    let Some(Write::Put { key: own, content, .. }) = own else { return Ok(None) };
    let key = Key::new(CRDS, custom.definition.name.as_str());
    let entry = server.store.local_get(&key).ok_or_else(Status::no_such_path)?;
    let changed = entry.modified != custom.definition.changed();
    if changed || condition == Condition::Absent {
        let described = Facts::described(&entry);
        // Its objects are being deleted, and nobody would delete this one.
        if condition == Condition::Absent && described.names.terminating {
            return Err(super::terminating(resource, own.name.rsplit('/').next().unwrap_or_default()));
        }
        if changed && let Some(present) = described.rows.iter().find_map(|row| row.custom.as_ref()) {
            let object = conversion::as_stored(&present.definition, &content.bytes)?;
            *content = encode::content(&object);
        }
    }
    Ok(Some(Expectation { key, condition: Condition::Modified(entry.modified) }))
}

/// Commits writes when `item` is as expected. The first write is the object's.
pub(crate) async fn commit(
    ctx: &Ctx,
    resource: &Resource,
    item: &str,
    condition: Condition,
    mut writes: Vec<Write>,
    needs: Needs,
) -> Result<Committed, Status> {
    let server = &*ctx.server;
    // Who lost a race goes ahead of those who come new, or he would lose it again and again.
    if !ctx.has_written.swap(true, Ordering::Relaxed) {
        lanes::gather().await;
    }
    let mut expect = Vec::with_capacity(needs.expect.len() + 2);
    expect.push(Expectation { key: key(resource, item), condition });
    expect.extend(needs.expect);
    expect.extend(definition_stays(server, resource, condition, writes.first_mut())?);
    let alone = Alone::find();
    let durability = if needs.is_renewal || resource.is_event() { Durability::Relaxed } else { Durability::Synced };
    let may_block = alone.is_some();
    let transaction = Transaction { expect, writes, durability, may_block, held: needs.held };
    let operation = operation(condition, &transaction.writes);
    let started = std::time::Instant::now();
    let outcome = server.store.commit(transaction).await;
    drop(alone);
    server.metrics.storage.took(operation, &resource.collection, started.elapsed());
    match outcome.map_err(|error| failed(&error))? {
        Outcome::Committed { revision, entries } => Ok(Committed::Done(entries.into_iter().next().flatten(), revision)),
        Outcome::Refused { index: 0, current } => Ok(Committed::Refused(current)),
        Outcome::Refused { .. } => Ok(Committed::Elsewhere),
    }
}

/// As `entry` shows it after a write that was only tried.
pub(crate) fn dry(mut object: Value, revision: Option<Revision>) -> Bytes {
    match revision {
        Some(revision) => object.set_meta("resourceVersion", revision.to_string()),
        None => object.remove_meta("resourceVersion"),
    }
    object.to_string().into()
}

/// Reads a resource version; empty is `None`.
pub(crate) fn revision(text: &str) -> Result<Option<Revision>, Status> {
    if text.is_empty() {
        return Ok(None);
    }
    text.parse().map(|number| Some(Revision(number))).map_err(|_| {
        let digits = text.bytes().all(|byte| byte.is_ascii_digit());
        let why = if digits { "value out of range" } else { "invalid syntax" };
        Status::bad_request(format!(
            "invalid resource version: resourceVersion: Invalid value: {text:?}: strconv.ParseUint: parsing {text:?}: {why}"
        ))
    })
}
