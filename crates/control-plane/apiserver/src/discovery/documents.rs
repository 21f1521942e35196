//! OpenAPI documents, rendered when they are asked for and kept until the resources change.

use std::collections::HashMap;
use std::io::{Read as _, Write as _};
use std::sync::{Arc, Mutex, OnceLock, PoisonError, Weak};

use bytes::Bytes;
use coracle_api_meta::{GroupVersion, Gvk, Status, Value};
use coracle_api_schema::builtin;
use coracle_api_schema::openapi::{self, Served, ServedSubresource, gnostic};
use coracle_client::BoxError;
use http::{HeaderValue, StatusCode, header};
use http_body::Frame;
use http_body_util::{BodyExt, StreamBody};
use jiff::SignedDuration;
use sha2::{Digest, Sha256};

use crate::aggregation;
use crate::http::negotiate::{JSON, accept_text, media_types};
use crate::http::{Ctx, Reply, reply};
use crate::registry::resources::{Resource, Resources};

/// The name that clients ask for, and that of the answer: media types hold no `@` (RFC 6838 section 4.2), and clients check.
type ProtobufNames = [&'static str; 2];
const V2_PROTOBUF: ProtobufNames = [
    "application/com.github.proto-openapi.spec.v2@v1.0+protobuf",
    "application/com.github.proto-openapi.spec.v2.v1.0+protobuf",
];
const V3_PROTOBUF: ProtobufNames = [
    "application/com.github.proto-openapi.spec.v3@v1.0+protobuf",
    "application/com.github.proto-openapi.spec.v3.v1.0+protobuf",
];
const IMMUTABLE: &str = "public, immutable";

/// Documents by their hash and content type, compressed. The swagger document is kept with the resources it was made from.
#[derive(Default)]
pub(crate) struct Documents {
    pub(super) lists: super::groups::Lists,
    v3: Mutex<HashMap<(String, &'static str), Bytes>>,
    /// Made from these resources, and from what aggregated servers said at this generation.
    v2: Mutex<Option<(Weak<Resources>, u64, Arc<Swagger>)>>,
    /// Whose turn it is to make one: that takes long, and the other threads have other work.
    turn: tokio::sync::Mutex<()>,
}

impl Documents {
    /// What is known, or else made by one for all who ask.
    async fn made<T>(&self, known: impl Fn() -> Option<T>, make: impl FnOnce() -> T) -> T {
        if let Some(known) = known() {
            return known;
        }
        let _turn = self.turn.lock().await;
        known().unwrap_or_else(make)
    }
}

struct Swagger {
    json: Bytes,
    /// Made when it is asked for first.
    protobuf: OnceLock<Bytes>,
    tag: String,
}

impl Swagger {
    fn protobuf(&self) -> Bytes {
        self.protobuf.get_or_init(|| pack(&gnostic::v2::encode(&unpack(&self.json)))).clone()
    }
}

const PIECE_BYTES: usize = 64 * 1024;
/// Rendered documents of group versions that are kept.
const V3_MAX: usize = 256;

/// A row as documents show it; without `schemas` it is enough for their hash.
fn served(row: &Resource, schemas: bool) -> Served {
    let subresources = row.subresources.iter().map(|sub| {
        let (group, version) = match sub.kind_group_version.rsplit_once('/') {
            Some(pair) => pair,
            None if sub.kind_group_version.is_empty() => (row.group.as_str(), row.version.as_str()),
            None => ("", sub.kind_group_version.as_str()),
        };
        ServedSubresource { name: sub.name.clone(), gvk: Gvk::new(group, version, &sub.kind), verbs: sub.verbs.clone() }
    });
    Served {
        plural: row.plural.clone(),
        kind: row.kind.clone(),
        list_kind: row.list_kind.clone(),
        namespaced: row.namespaced,
        verbs: row.verbs.clone(),
        subresources: subresources.collect(),
        custom: row.custom.as_ref().map(
            |custom| {
                if schemas { custom.definition.schema(custom.version) } else { Value::Null }
            },
        ),
        fingerprint: row.custom.as_ref().map(|custom| custom.definition.changed().to_string()).unwrap_or_default(),
    }
}

fn rows_of(resources: &Resources, group: &str, version: &str) -> Vec<Arc<Resource>> {
    resources.all().iter().filter(|row| row.group == group && row.version == version).cloned().collect()
}

/// Enough for the hash of a document.
fn outline(rows: &[Arc<Resource>]) -> Vec<Served> {
    rows.iter().map(|row| served(row, false)).collect()
}

/// `parts` are what follows `/openapi`.
pub(super) async fn openapi(ctx: &Ctx, parts: &[&str]) -> Result<Reply, Status> {
    let resources = ctx.server.resources();
    match parts {
        ["v2"] => Ok(v2(ctx, &resources).await),
        ["v3"] => {
            let versions = rows_by_version(&resources);
            let hashes = versions.iter().map(|(gv, rows)| (gv, openapi::hash(gv, &outline(rows))));
            let mut index = openapi::v3_index(hashes);
            add_remote(ctx, &mut index);
            Ok(reply::json(&index))
        }
        ["v3", "api", version] => v3(ctx, &resources, &GroupVersion::new("", *version)).await,
        ["v3", "apis", group, version] if !group.is_empty() => {
            v3(ctx, &resources, &GroupVersion::new(*group, *version)).await
        }
        _ => Err(Status::no_such_path()),
    }
}

/// Points at the documents of aggregated servers, which are passed on when they are asked for.
fn add_remote(ctx: &Ctx, index: &mut Value) {
    let Some(paths) = index.get_mut("paths").and_then(Value::as_object_mut) else { return };
    for service in ctx.server.aggregation.services(&*ctx.server.store).all() {
        let known = ctx.server.aggregation.remote.of(&service.name).filter(|_| service.destination.is_some());
        if let Some(known) = known.filter(|known| !known.v3_url.is_empty()) {
            let path = service.path().trim_start_matches('/').to_owned();
            paths.insert(path, coracle_json::json!({"serverRelativeURL": known.v3_url}));
        }
    }
}

async fn v3(ctx: &Ctx, resources: &Resources, gv: &GroupVersion) -> Result<Reply, Status> {
    let rows = rows_of(resources, &gv.group, &gv.version);
    if rows.is_empty() {
        return Err(Status::no_such_path());
    }
    let hash = openapi::hash(gv, &outline(&rows));
    let asked = ctx.query.get("hash");
    if !asked.is_empty() && asked != hash {
        let mut reply = reply::text(StatusCode::MOVED_PERMANENTLY, Bytes::new());
        let place = format!("/openapi/v3/{}?hash={hash}", openapi::path_of(gv));
        let place = HeaderValue::from_str(&place).map_err(Status::internal)?;
        reply.headers_mut().insert(header::LOCATION, place);
        return Ok(reply);
    }
    let Some(content_type) = content_type(ctx, V3_PROTOBUF) else { return Ok(not_acceptable()) };
    if is_known(ctx, &hash) {
        return Ok(unchanged(&hash));
    }
    let kept = || ctx.server.documents.v3.lock().unwrap_or_else(PoisonError::into_inner);
    let key = (hash.clone(), content_type);
    let make = || {
        let (mut body, _) = written(openapi::Document::V3, &[(gv.clone(), rows)]);
        if content_type != JSON {
            body = pack(&gnostic::v3::encode(&unpack(&body)));
        }
        let mut kept = kept();
        if kept.len() >= V3_MAX {
            kept.clear();
        }
        kept.insert(key.clone(), body.clone());
        body
    };
    let body = ctx.server.documents.made(|| kept().get(&key).cloned(), make).await;
    let mut reply = packed(ctx, content_type, body);
    tag(&mut reply, &hash);
    if asked == hash {
        let end = crate::time::now() + SignedDuration::from_hours(365 * 24);
        let end = HeaderValue::from_str(&end.strftime("%a, %d %b %Y %H:%M:%S GMT").to_string());
        reply.headers_mut().insert(header::EXPIRES, end.map_err(Status::internal)?);
        reply.headers_mut().insert(header::CACHE_CONTROL, HeaderValue::from_static(IMMUTABLE));
    }
    Ok(reply)
}

/// The form that the client likes best; `None` when there is none that it takes.
fn content_type(ctx: &Ctx, protobuf: ProtobufNames) -> Option<&'static str> {
    let accepted = accept_text(&ctx.headers);
    if accepted.is_empty() {
        return Some(JSON);
    }
    media_types(accepted).iter().find_map(|media| match media.name {
        JSON | "*/*" | "application/*" => Some(JSON),
        name => protobuf.contains(&name).then_some(protobuf[1]),
    })
}

fn not_acceptable() -> Reply {
    reply::text(StatusCode::NOT_ACCEPTABLE, Bytes::new())
}

async fn v2(ctx: &Ctx, resources: &Arc<Resources>) -> Reply {
    let Some(content_type) = content_type(ctx, V2_PROTOBUF) else { return not_acceptable() };
    let swagger = swagger(ctx, resources).await;
    if is_known(ctx, &swagger.tag) {
        return unchanged(&swagger.tag);
    }
    let body = if content_type == JSON {
        swagger.json.clone()
    } else {
        ctx.server.documents.made(|| swagger.protobuf.get().cloned(), || swagger.protobuf()).await
    };
    let mut reply = packed(ctx, content_type, body);
    tag(&mut reply, &swagger.tag);
    reply
}

async fn swagger(ctx: &Ctx, resources: &Arc<Resources>) -> Arc<Swagger> {
    let generation = ctx.server.aggregation.remote.generation();
    let documents = &ctx.server.documents;
    let kept = || documents.v2.lock().unwrap_or_else(PoisonError::into_inner);
    let known = || {
        let kept = kept();
        let (of, at, swagger) = kept.as_ref()?;
        (of.ptr_eq(&Arc::downgrade(resources)) && *at == generation).then(|| Arc::clone(swagger))
    };
    let make = || {
        let swagger = Arc::new(new_swagger(ctx, resources));
        *kept() = Some((Arc::downgrade(resources), generation, Arc::clone(&swagger)));
        swagger
    };
    documents.made(known, make).await
}

fn new_swagger(ctx: &Ctx, resources: &Resources) -> Swagger {
    let aggregation = &ctx.server.aggregation;
    let parts: Vec<Arc<Value>> = aggregation
        .services(&*ctx.server.store)
        .all()
        .iter()
        .filter_map(|service| aggregation.remote.of(&service.name)?.swagger.clone())
        .collect();
    let (json, tag) = written(openapi::Document::V2("v1.36.2"), &rows_by_version(resources));
    if parts.is_empty() { Swagger { json, protobuf: OnceLock::new(), tag } } else { merged(&json, &parts) }
}

fn merged(own: &Bytes, parts: &[Arc<Value>]) -> Swagger {
    let mut document = unpack(own);
    parts.iter().for_each(|part| aggregation::merge_swagger(&mut document, part));
    let json = document.to_string();
    Swagger {
        json: pack(json.as_bytes()),
        protobuf: OnceLock::new(),
        tag: tag_of(Sha256::digest(json.as_bytes()).as_slice()),
    }
}

pub(super) fn tag_of(digest: &[u8]) -> String {
    digest.iter().take(16).map(|byte| format!("{byte:02X}")).collect()
}

fn rows_by_version(resources: &Resources) -> Vec<(GroupVersion, Vec<Arc<Resource>>)> {
    let mut all = Vec::new();
    for (group, versions) in resources.groups() {
        for version in versions {
            let rows = rows_of(resources, &group, &version);
            all.push((GroupVersion::new(group.clone(), version), rows));
        }
    }
    all
}

/// A document, compressed while it is written, and its tag.
fn written(document: openapi::Document<'_>, versions: &[(GroupVersion, Vec<Arc<Resource>>)]) -> (Bytes, String) {
    let mut sink = Sink { packed: encoder(0), digest: Sha256::new() };
    let is_custom = |row: &Arc<Resource>| row.custom.is_some();
    let make = |row: &Arc<Resource>, schemas: bool| served(row, schemas);
    let written = openapi::write(document, builtin(), versions, &is_custom, &make, &mut sink);
    let packed = written.and_then(|()| sink.packed.finish()).expect("writing to memory does not fail");
    (packed.into(), tag_of(sink.digest.finalize().as_slice()))
}

type Encoder = flate2::write::GzEncoder<Vec<u8>>;

fn encoder(capacity: usize) -> Encoder {
    Encoder::new(Vec::with_capacity(capacity), flate2::Compression::fast())
}

/// Compresses and digests what is written.
struct Sink {
    packed: Encoder,
    digest: Sha256,
}

impl std::io::Write for Sink {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        self.digest.update(bytes);
        self.packed.write_all(bytes)?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

fn pack(plain: &[u8]) -> Bytes {
    let mut encoder = encoder(plain.len() / 8);
    encoder.write_all(plain).and_then(|()| encoder.finish()).expect("writing to memory does not fail").into()
}

fn unpack(packed: &Bytes) -> Value {
    coracle_json::from_reader(flate2::read::GzDecoder::new(&packed[..])).unwrap_or_default()
}

/// A compressed document as the client can read it.
fn packed(ctx: &Ctx, content_type: &'static str, body: Bytes) -> Reply {
    if reply::accepts_gzip(&ctx.headers) {
        let mut reply = reply::bytes(StatusCode::OK, content_type, body);
        reply.headers_mut().insert(header::CONTENT_ENCODING, HeaderValue::from_static("gzip"));
        return reply;
    }
    let mut reply = Reply::new(StreamBody::new(futures::stream::iter(plain(body))).boxed_unsync());
    reply.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(content_type));
    reply
}

/// A compressed document piece by piece: whole, it may be large.
fn plain(packed: Bytes) -> impl Iterator<Item = Result<Frame<Bytes>, BoxError>> {
    let mut decoder = flate2::read::GzDecoder::new(std::io::Cursor::new(packed));
    std::iter::from_fn(move || {
        let mut piece = vec![0; PIECE_BYTES];
        match decoder.read(&mut piece) {
            Ok(0) => None,
            Ok(count) => {
                piece.truncate(count);
                Some(Ok(Frame::data(piece.into())))
            }
            Err(error) => Some(Err(error.into())),
        }
    })
}

pub(super) fn is_known(ctx: &Ctx, tag: &str) -> bool {
    let sent = ctx.headers.get(header::IF_NONE_MATCH).and_then(|value| value.to_str().ok()).unwrap_or_default();
    sent.split(',').any(|own| own.trim().trim_matches('"') == tag)
}

pub(super) fn tag(reply: &mut Reply, tag: &str) {
    if let Ok(value) = HeaderValue::from_str(&format!("\"{tag}\"")) {
        reply.headers_mut().insert(header::ETAG, value);
    }
    reply.headers_mut().insert(header::VARY, HeaderValue::from_static("Accept-Encoding, Accept"));
}

/// What the client has is still so. Headers would take the place of those that it keeps: the type is not told again.
pub(super) fn unchanged(hash: &str) -> Reply {
    let mut reply = reply::bytes(StatusCode::NOT_MODIFIED, JSON, Bytes::new());
    reply.headers_mut().remove(header::CONTENT_TYPE);
    tag(&mut reply, hash);
    reply
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn one_makes_a_document_while_others_have_other_work() {
        let (documents, made) = (Documents::default(), OnceLock::new());
        let other = documents.turn.lock().await;
        let waiting = documents.made(|| made.get().copied(), || panic!("made twice"));
        let work = async {
            tokio::task::yield_now().await;
            made.set(1).expect("made once");
            drop(other);
        };
        assert_eq!(tokio::join!(waiting, work).0, 1);
    }
}
