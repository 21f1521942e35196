//! OpenAPI documents, rendered on demand and cached until the served resources change.

use std::io::{Read as _, Write as _};
use std::sync::{Arc, Mutex, OnceLock, PoisonError, Weak};
use std::time::Duration;

use aws_lc_rs::digest::{self, SHA256};
use bytes::Bytes;
use coracle_api_meta::{GroupVersion, Gvk, Status, Value};
use coracle_api_schema::builtin_of;
use coracle_api_schema::openapi::{self, Served, ServedSubresource, gnostic};
use coracle_client::BoxError;
use data_encoding::HEXUPPER;
use http::{HeaderValue, StatusCode, header};
use http_body::Frame;
use http_body_util::{BodyExt, StreamBody};
use jiff::SignedDuration;

use crate::aggregation;
use crate::cache::Cache;
use crate::http::Ctx;
use crate::identity::sha256;
use crate::request::negotiate::{JSON, accept_text, media_types};
use crate::request::{Reply, reply};
use crate::storage::resources::{Resource, Resources};

/// The media type that clients request and the one in the response. They differ because `@` is invalid in media types
/// (RFC 6838 section 4.2), and clients validate the response.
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

/// Compressed documents. v3 documents are keyed by hash and content type.
pub(crate) struct Documents {
    pub(super) lists: super::groups::ListCache,
    v3: Cache<(String, &'static str), Bytes>,
    /// The v2 document, with the resources and the aggregated documents' generation that it was built from.
    v2: Mutex<Option<(Weak<Resources>, u64, Arc<Swagger>)>>,
    /// Serializes rendering, which is slow and must not occupy every worker thread.
    render_lock: tokio::sync::Mutex<()>,
}

impl Default for Documents {
    fn default() -> Self {
        Self {
            lists: Default::default(),
            v3: Cache::new(V3_MAX),
            v2: Mutex::default(),
            render_lock: Default::default(),
        }
    }
}

impl Documents {
    /// Frees the documents that describe an earlier set of resources.
    pub(crate) fn drop_outdated(&self) {
        self.lists.drop_outdated();
        coracle_tasks::locked(&self.v2).take_if(|(resources, ..)| resources.strong_count() == 0);
    }

    /// Returns the cached value, or renders it once for all concurrent callers.
    async fn get_or_render<T>(&self, cached: impl Fn() -> Option<T>, render_document: impl FnOnce() -> T) -> T {
        if let Some(cached) = cached() {
            return cached;
        }
        let _guard = self.render_lock.lock().await;
        cached().unwrap_or_else(render_document)
    }
}

struct Swagger {
    json: Bytes,
    /// Rendered on first use.
    protobuf: OnceLock<Bytes>,
    tag: String,
}

impl Swagger {
    fn protobuf(&self) -> Bytes {
        self.protobuf.get_or_init(|| compress(&gnostic::v2::encode(&decompress(&self.json)))).clone()
    }
}

const CHUNK_BYTES: usize = 64 * 1024;
/// Limit on cached v3 documents.
const V3_MAX: usize = 256;
/// Clients cache a v3 document by its hash, so few ask for it twice.
const V3_TTL: Duration = Duration::from_secs(10 * 60);

/// Describes a resource for OpenAPI. `schemas` may be false when only the hash is needed.
fn served(resource: &Resource, schemas: bool) -> Served {
    let subresources = resource.subresources.iter().map(|sub| {
        let (group, version) = match sub.kind_group_version.rsplit_once('/') {
            Some(pair) => pair,
            None if sub.kind_group_version.is_empty() => (resource.group.as_str(), resource.version.as_str()),
            None => ("", sub.kind_group_version.as_str()),
        };
        ServedSubresource { name: sub.name.clone(), gvk: Gvk::new(group, version, &sub.kind), verbs: sub.verbs.clone() }
    });
    Served {
        plural: resource.plural.clone(),
        kind: resource.kind.clone(),
        list_kind: resource.list_kind.clone(),
        namespaced: resource.namespaced,
        verbs: resource.verbs.clone(),
        subresources: subresources.collect(),
        custom: resource.custom.as_ref().map(|custom| {
            let mut schema = if schemas { custom.crd.schema(custom.version) } else { Value::Null };
            if schema.is_object() && !custom.selectable.is_empty() {
                let fields = custom.selectable.iter().map(|path| coracle_json::json!({"fieldPath": path}));
                schema["x-kubernetes-selectable-fields"] = fields.collect();
            }
            schema
        }),
        fingerprint: resource.custom.as_ref().map(|custom| custom.crd.changed().to_string()).unwrap_or_default(),
    }
}

fn resources_of(resources: &Resources, group: &str, version: &str) -> Vec<Arc<Resource>> {
    resources.all().iter().filter(|resource| resource.group == group && resource.version == version).cloned().collect()
}

/// Describes resources in just enough detail to compute a document's hash.
fn outline(resources: &[Arc<Resource>]) -> Vec<Served> {
    resources.iter().map(|resource| served(resource, false)).collect()
}

/// Serves an OpenAPI document. `parts` are the path segments after `/openapi`.
pub(super) async fn openapi(ctx: &Ctx, parts: &[&str]) -> Result<Reply, Status> {
    let resources = ctx.server.storage.resources();
    match parts {
        ["v2"] => Ok(v2(ctx, &resources).await),
        ["v3"] => {
            let versions = resources_by_version(&resources);
            let hashes =
                versions.iter().map(|(gv, served)| (gv, openapi::hash(resources.version, gv, &outline(served))));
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

/// Adds links to the documents of aggregated servers. Requests for those are proxied.
fn add_remote(ctx: &Ctx, index: &mut Value) {
    let Some(paths) = index.get_mut("paths").and_then(Value::as_object_mut) else { return };
    for service in ctx.server.storage.api_services().all() {
        let cached = ctx.server.remote_documents.of(&service.name).filter(|_| service.destination.is_some());
        if let Some(cached) = cached.filter(|cached| !cached.v3_url.is_empty()) {
            let path = service.path().trim_start_matches('/').to_owned();
            paths.insert(path, coracle_json::json!({"serverRelativeURL": cached.v3_url}));
        }
    }
}

async fn v3(ctx: &Ctx, resources: &Resources, gv: &GroupVersion) -> Result<Reply, Status> {
    let served = resources_of(resources, &gv.group, &gv.version);
    if served.is_empty() {
        return Err(Status::no_such_path());
    }
    let hash = openapi::hash(resources.version, gv, &outline(&served));
    let requested_hash = ctx.query.get("hash");
    if !requested_hash.is_empty() && requested_hash != hash {
        let mut reply = reply::text(StatusCode::MOVED_PERMANENTLY, Bytes::new());
        let location = format!("/openapi/v3/{}?hash={hash}", openapi::path_of(gv));
        let location = HeaderValue::from_str(&location).map_err(Status::internal)?;
        reply.headers_mut().insert(header::LOCATION, location);
        return Ok(reply);
    }
    let Some(content_type) = content_type(ctx, V3_PROTOBUF) else { return Ok(not_acceptable()) };
    if matches_etag(ctx, &hash) {
        return Ok(not_modified(&hash));
    }
    let cache = &ctx.server.documents.v3;
    let key = (hash.clone(), content_type);
    let render_document = || {
        let (mut body, _) = render(openapi::Document::V3, resources.version, &[(gv.clone(), served)]);
        if content_type != JSON {
            body = compress(&gnostic::v3::encode(&decompress(&body)));
        }
        cache.put(key.clone(), body.clone(), V3_TTL);
        body
    };
    let body = ctx.server.documents.get_or_render(|| cache.get(&key), render_document).await;
    let mut reply = compressed_response(ctx, content_type, body);
    set_etag(&mut reply, &hash);
    if requested_hash == hash {
        let end = crate::time::now() + SignedDuration::from_hours(365 * 24);
        let end = HeaderValue::from_str(&end.strftime("%a, %d %b %Y %H:%M:%S GMT").to_string());
        reply.headers_mut().insert(header::EXPIRES, end.map_err(Status::internal)?);
        reply.headers_mut().insert(header::CACHE_CONTROL, HeaderValue::from_static(IMMUTABLE));
    }
    Ok(reply)
}

/// Negotiates the content type. Returns `None` if none is acceptable.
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
    if matches_etag(ctx, &swagger.tag) {
        return not_modified(&swagger.tag);
    }
    let body = if content_type == JSON {
        swagger.json.clone()
    } else {
        ctx.server.documents.get_or_render(|| swagger.protobuf.get().cloned(), || swagger.protobuf()).await
    };
    let mut reply = compressed_response(ctx, content_type, body);
    set_etag(&mut reply, &swagger.tag);
    reply
}

async fn swagger(ctx: &Ctx, resources: &Arc<Resources>) -> Arc<Swagger> {
    let generation = ctx.server.remote_documents.generation();
    let documents = &ctx.server.documents;
    let cache = || documents.v2.lock().unwrap_or_else(PoisonError::into_inner);
    let cached = || {
        let cache = cache();
        let (of, at, swagger) = cache.as_ref()?;
        (of.ptr_eq(&Arc::downgrade(resources)) && *at == generation).then(|| Arc::clone(swagger))
    };
    let render_document = || {
        let swagger = Arc::new(new_swagger(ctx, resources));
        *cache() = Some((Arc::downgrade(resources), generation, Arc::clone(&swagger)));
        swagger
    };
    documents.get_or_render(cached, render_document).await
}

fn new_swagger(ctx: &Ctx, resources: &Resources) -> Swagger {
    let parts: Vec<Arc<Value>> = ctx
        .server
        .storage
        .api_services()
        .all()
        .iter()
        .filter_map(|service| ctx.server.remote_documents.of(&service.name)?.swagger.clone())
        .collect();
    let (json, tag) =
        render(openapi::Document::V2(resources.version.release()), resources.version, &resources_by_version(resources));
    if parts.is_empty() { Swagger { json, protobuf: OnceLock::new(), tag } } else { merged(&json, &parts) }
}

fn merged(local: &Bytes, parts: &[Arc<Value>]) -> Swagger {
    let mut document = decompress(local);
    parts.iter().for_each(|part| aggregation::merge_swagger(&mut document, part));
    let json = document.to_string();
    Swagger { json: compress(json.as_bytes()), protobuf: OnceLock::new(), tag: etag_of(&sha256(json.as_bytes())) }
}

pub(super) fn etag_of(digest: &[u8]) -> String {
    HEXUPPER.encode(&digest[..16])
}

fn resources_by_version(resources: &Resources) -> Vec<(GroupVersion, Vec<Arc<Resource>>)> {
    let mut all = Vec::new();
    for (group, versions) in resources.groups() {
        for version in versions {
            let served = resources_of(resources, &group, &version);
            all.push((GroupVersion::new(group.clone(), version), served));
        }
    }
    all
}

/// Renders a document straight into gzip, and returns it with its ETag.
fn render(
    document: openapi::Document<'_>,
    kubernetes: coracle_api_meta::KubeVersion,
    versions: &[(GroupVersion, Vec<Arc<Resource>>)],
) -> (Bytes, String) {
    let mut sink = Sink { packed: encoder(0), digest: digest::Context::new(&SHA256) };
    let is_custom = |resource: &Arc<Resource>| resource.custom.is_some();
    let to_served = |resource: &Arc<Resource>, schemas: bool| served(resource, schemas);
    let result = openapi::write(document, builtin_of(kubernetes), versions, &is_custom, &to_served, &mut sink);
    let compressed = result.and_then(|()| sink.packed.finish()).expect("writing to memory does not fail");
    (compressed.into(), etag_of(sink.digest.finish().as_ref()))
}

type Encoder = flate2::write::GzEncoder<Vec<u8>>;

fn encoder(capacity: usize) -> Encoder {
    Encoder::new(Vec::with_capacity(capacity), flate2::Compression::fast())
}

/// Compresses and hashes what is written to it.
struct Sink {
    packed: Encoder,
    digest: digest::Context,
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

fn compress(plain: &[u8]) -> Bytes {
    let mut encoder = encoder(plain.len() / 8);
    encoder.write_all(plain).and_then(|()| encoder.finish()).expect("writing to memory does not fail").into()
}

fn decompress(compressed: &Bytes) -> Value {
    let plain = std::io::read_to_string(flate2::read::GzDecoder::new(&compressed[..]));
    plain.ok().and_then(|plain| coracle_json::from_str(&plain).ok()).unwrap_or_default()
}

/// Responds with a compressed document, decompressing it if the client does not accept gzip.
fn compressed_response(ctx: &Ctx, content_type: &'static str, body: Bytes) -> Reply {
    if reply::accepts_gzip(&ctx.headers) {
        let mut reply = reply::bytes(StatusCode::OK, content_type, body);
        reply.headers_mut().insert(header::CONTENT_ENCODING, HeaderValue::from_static("gzip"));
        return reply;
    }
    let mut reply = Reply::new(StreamBody::new(futures::stream::iter(decompressed_chunks(body))).boxed_unsync());
    reply.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(content_type));
    reply
}

/// Decompresses a document in chunks, because it may be large.
fn decompressed_chunks(compressed: Bytes) -> impl Iterator<Item = Result<Frame<Bytes>, BoxError>> {
    let mut decoder = flate2::read::GzDecoder::new(std::io::Cursor::new(compressed));
    std::iter::from_fn(move || {
        let mut chunk = vec![0; CHUNK_BYTES];
        match decoder.read(&mut chunk) {
            Ok(0) => None,
            Ok(count) => {
                chunk.truncate(count);
                Some(Ok(Frame::data(chunk.into())))
            }
            Err(error) => Some(Err(error.into())),
        }
    })
}

pub(super) fn matches_etag(ctx: &Ctx, tag: &str) -> bool {
    let sent = ctx.headers.get(header::IF_NONE_MATCH).and_then(|value| value.to_str().ok()).unwrap_or_default();
    sent.split(',').any(|candidate| candidate.trim().trim_matches('"') == tag)
}

pub(super) fn set_etag(reply: &mut Reply, tag: &str) {
    if let Ok(value) = HeaderValue::from_str(&format!("\"{tag}\"")) {
        reply.headers_mut().insert(header::ETAG, value);
    }
    reply.headers_mut().insert(header::VARY, HeaderValue::from_static("Accept-Encoding, Accept"));
}

/// Returns a 304. It has no `Content-Type`, which would overwrite the one that the client has cached.
pub(super) fn not_modified(hash: &str) -> Reply {
    let mut reply = reply::bytes(StatusCode::NOT_MODIFIED, JSON, Bytes::new());
    reply.headers_mut().remove(header::CONTENT_TYPE);
    set_etag(&mut reply, hash);
    reply
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn concurrent_requests_wait_for_one_rendering() {
        let documents = Documents::default();
        let rendered = OnceLock::new();
        let other = documents.render_lock.lock().await;
        let waiting = documents.get_or_render(|| rendered.get().copied(), || panic!("rendered twice"));
        let work = async {
            tokio::task::yield_now().await;
            rendered.set(1).expect("rendered once");
            drop(other);
        };
        assert_eq!(tokio::join!(waiting, work).0, 1);
    }
}
