//! Streams list responses in chunks, so that each running list holds only one chunk in memory.

use std::io::Write as _;
use std::sync::Arc;

use bytes::Bytes;
use coracle_api_meta::{Status, Value};
use coracle_client::BoxError;
use coracle_store::Entry;
use flate2::Compression;
use flate2::write::GzEncoder;
use futures::StreamExt as _;
use http::{HeaderValue, header};
use http_body::Frame;
use http_body_util::{BodyExt, StreamBody};

use super::{Ctx, transform};
use crate::metrics::ListBytes;
use crate::request::negotiate::{Accept, JSON, PROTOBUF, YAML};
use crate::request::{Reply, reply};
use crate::storage::entry_cache::EntryCache;
use crate::storage::resources::Resource;
use crate::storage::{self, objects};

const CHUNK_BYTES: usize = 64 * 1024;
/// Offset of the data in a chunk's buffer, for the reason given in [`coalesce`](crate::coalesce).
const PADDING_BYTES: usize = 2048;
/// Lists of at least this size are compressed. Source: upstream's `defaultGzipThresholdBytes`.
const GZIP_BYTES_MIN: usize = 128 * 1024;
/// Objects decoded per batch, for representations other than the stored one.
const DECODED_MAX: usize = 32;

/// The representation of each list item.
#[derive(Debug, Clone)]
pub(super) enum Item {
    /// The full object.
    Whole,
    /// A table row.
    Row(Accept, transform::Include),
    /// A `PartialObjectMetadata`.
    Partial(Accept),
    /// An item of a protobuf list.
    Protobuf,
}

/// The text format of a list.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Layout {
    /// Compact JSON.
    Plain,
    /// JSON, indented as Go does.
    Pretty,
    Yaml,
}

struct Chunks {
    layout: Layout,
    resource: Arc<Resource>,
    entries: std::vec::IntoIter<Arc<Entry>>,
    item: Item,
    /// The `kind` and `apiVersion` prefix to strip from items.
    head: Option<String>,
    start: Option<Vec<u8>>,
    end: Vec<u8>,
    gzip: Option<GzEncoder<Vec<u8>>>,
    first: bool,
    list_bytes: Arc<ListBytes>,
}

/// Streams a list as JSON or YAML. `start` is its JSON up to the opening bracket of the items.
pub(super) fn text(
    ctx: &Ctx,
    resource: Arc<Resource>,
    start: String,
    item: Item,
    entries: Vec<Arc<Entry>>,
    layout: Layout,
) -> Result<Reply, Status> {
    let (start, end) = match layout {
        Layout::Plain => (start, "]}".to_owned()),
        _ if entries.is_empty() => (format_json(&format!("{start}]}}"), layout)?, String::new()),
        Layout::Pretty => {
            let whole = format_json(&format!("{start}]}}"), layout)?;
            (format!("{}[", whole.strip_suffix("[]\n}\n").unwrap_or(&whole)), "\n  ]\n}\n".to_owned())
        }
        Layout::Yaml => {
            let whole = format_json(&format!("{start}]}}"), layout)?;
            // Keys are sorted, so some may follow the items.
            let around = |list: &'static str| {
                let (before, after) = whole.split_once(&format!("{list}: []\n"))?;
                Some((before, list, after))
            };
            let (before, list, after) =
                around("items").or_else(|| around("rows")).unwrap_or((whole.as_str(), "items", ""));
            (format!("{before}{list}:\n"), after.to_owned())
        }
    };
    let content_type = if layout == Layout::Yaml { YAML } else { JSON };
    let chunks = Chunks { layout, ..Chunks::new(ctx, resource, start.into_bytes(), end.into_bytes(), item, entries) };
    Ok(body(ctx, chunks, content_type))
}

/// Reformats JSON as indented JSON or YAML.
fn format_json(json: &str, layout: Layout) -> Result<String, Status> {
    let value: Value = coracle_json::from_str(json).map_err(Status::internal)?;
    if layout == Layout::Yaml {
        return reply::yaml(&value);
    }
    Ok(coracle_json::to_string_pretty(&value).map_err(Status::internal)? + "\n")
}

/// Streams a list as protobuf. The encoding is length-prefixed, so all items are measured first. Sizes are cached, and
/// the loop yields between batches.
pub(super) async fn protobuf(
    ctx: &Ctx,
    resource: Arc<Resource>,
    metadata: &Value,
    entries: Vec<Arc<Entry>>,
) -> Result<Reply, Status> {
    let mut items = 0;
    for (index, entry) in entries.iter().enumerate() {
        items += objects::protobuf_item_size(message_size(&resource, entry)?);
        if index % DECODED_MAX == DECODED_MAX - 1 {
            tokio::task::yield_now().await;
        }
    }
    let (start, end) = objects::protobuf_list(&resource, metadata, items)?;
    Ok(body(ctx, Chunks::new(ctx, resource, start, end, Item::Protobuf, entries), PROTOBUF))
}

/// Returns the `kind` and `apiVersion` prefix of built-in objects, which list items omit. As upstream, custom resources
/// keep theirs.
fn type_meta_prefix(resource: &Resource) -> Option<String> {
    let gvk = resource.gvk();
    resource.custom.is_none().then(|| format!("{{\"kind\":{:?},\"apiVersion\":{:?},", gvk.kind, gvk.api_version()))
}

fn put_item(out: &mut Vec<u8>, object: &[u8], head: Option<&str>) {
    match head.and_then(|head| object.strip_prefix(head.as_bytes())) {
        Some(rest) => {
            out.push(b'{');
            out.extend_from_slice(rest);
        }
        None => out.extend_from_slice(object),
    }
}

fn message_size(resource: &Resource, entry: &Entry) -> Result<usize, Status> {
    let measure = || Ok(objects::protobuf_message(resource, &storage::object(resource, entry)?)?.len());
    if resource.is_storage_version() { EntryCache::of(entry).message_size(measure) } else { measure() }
}

fn body(ctx: &Ctx, mut chunks: Chunks, content_type: &'static str) -> Reply {
    let size: usize = chunks.entries.as_slice().iter().map(|entry| entry.value.len() + 1).sum();
    if size < CHUNK_BYTES {
        let mut whole = Vec::with_capacity(size + 1024);
        while let Some(chunk) = chunks.next() {
            match chunk {
                Ok(chunk) if chunks.is_done() && whole.is_empty() => {
                    return reply::bytes(http::StatusCode::OK, content_type, chunk);
                }
                Ok(chunk) => whole.extend_from_slice(&chunk),
                Err(error) => return reply::status(&Status::internal(error)),
            }
        }
        return reply::bytes(http::StatusCode::OK, content_type, whole);
    }
    let compressed = size >= GZIP_BYTES_MIN && reply::accepts_gzip(&ctx.headers);
    chunks.gzip = compressed.then(|| GzEncoder::new(Vec::with_capacity(CHUNK_BYTES), Compression::fast()));
    let stream = futures::stream::iter(std::iter::from_fn(move || chunks.next())).map(|chunk| chunk.map(Frame::data));
    let mut reply = Reply::new(StreamBody::new(stream).boxed_unsync());
    reply.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(content_type));
    if compressed {
        reply.headers_mut().insert(header::CONTENT_ENCODING, HeaderValue::from_static("gzip"));
        reply.headers_mut().insert(header::VARY, HeaderValue::from_static("Accept-Encoding"));
    }
    reply
}

impl Chunks {
    fn new(
        ctx: &Ctx,
        resource: Arc<Resource>,
        start: Vec<u8>,
        end: Vec<u8>,
        item: Item,
        entries: Vec<Arc<Entry>>,
    ) -> Self {
        let list_bytes = Arc::clone(&ctx.registry.metrics.lists);
        Self {
            layout: Layout::Plain,
            head: type_meta_prefix(&resource),
            resource,
            entries: entries.into_iter(),
            item,
            start: Some(start),
            end,
            gzip: None,
            first: true,
            list_bytes,
        }
    }

    fn is_done(&self) -> bool {
        self.start.is_none() && self.end.is_empty() && self.entries.len() == 0
    }

    fn next(&mut self) -> Option<Result<Bytes, BoxError>> {
        if self.is_done() {
            return None;
        }
        let mut out = Vec::with_capacity(PADDING_BYTES + CHUNK_BYTES + CHUNK_BYTES / 4);
        out.resize(PADDING_BYTES, 0);
        out.extend(self.start.take().unwrap_or_default());
        while out.len() < CHUNK_BYTES && self.entries.len() > 0 {
            if let Err(status) = self.put(&mut out) {
                return Some(Err(status.into()));
            }
        }
        let last = self.entries.len() == 0;
        if last {
            out.append(&mut self.end);
        }
        Some(self.finish_chunk(out, last))
    }

    /// Appends the next item, or the next batch of table rows.
    fn put(&mut self, out: &mut Vec<u8>) -> Result<(), Status> {
        let resource = Arc::clone(&self.resource);
        match &self.item {
            Item::Whole => {
                let Some(entry) = self.entries.next() else { return Ok(()) };
                let bytes = storage::served_bytes(&resource, &entry)?;
                if self.layout == Layout::Plain {
                    self.separate(out);
                    put_item(out, &bytes, self.head.as_deref());
                } else {
                    let mut item = Vec::with_capacity(bytes.len());
                    put_item(&mut item, &bytes, self.head.as_deref());
                    self.add(out, &storage::parse(&item)?)?;
                }
            }
            Item::Protobuf => {
                let Some(entry) = self.entries.next() else { return Ok(()) };
                let message = objects::protobuf_message(&resource, &storage::object(&resource, &entry)?)?;
                objects::protobuf_item(out, &message);
            }
            Item::Partial(accept) => {
                let Some(entry) = self.entries.next() else { return Ok(()) };
                let partial = transform::partial(&storage::object(&resource, &entry)?, accept);
                self.add(out, &partial)?;
            }
            Item::Row(accept, include) => {
                let entries = self.entries.by_ref().take(DECODED_MAX);
                let items: Vec<Value> =
                    entries.map(|entry| storage::object(&resource, &entry)).collect::<Result<_, _>>()?;
                let rows = transform::rows(&resource, items, accept, *include);
                for row in rows {
                    self.add(out, &row)?;
                }
            }
        }
        Ok(())
    }

    fn add(&mut self, out: &mut Vec<u8>, value: &Value) -> Result<(), Status> {
        match self.layout {
            Layout::Plain => {
                self.separate(out);
                coracle_json::to_writer(out, value).map_err(Status::internal)
            }
            Layout::Pretty => {
                self.separate(out);
                let text = coracle_json::to_string_pretty(value).map_err(Status::internal)?;
                out.extend_from_slice(b"\n    ");
                out.extend_from_slice(text.replace('\n', "\n    ").as_bytes());
                Ok(())
            }
            Layout::Yaml => {
                let text = reply::yaml(&[value])?;
                for line in text.trim_end_matches('\n').split('\n') {
                    out.extend_from_slice(line.as_bytes());
                    out.push(b'\n');
                }
                Ok(())
            }
        }
    }

    fn separate(&mut self, out: &mut Vec<u8>) {
        if !std::mem::replace(&mut self.first, false) {
            out.push(b',');
        }
    }

    fn finish_chunk(&mut self, out: Vec<u8>, last: bool) -> Result<Bytes, BoxError> {
        let Some(gzip) = &mut self.gzip else { return Ok(self.list_bytes.count(out).slice(PADDING_BYTES..)) };
        gzip.write_all(&out[PADDING_BYTES..])?;
        if last {
            gzip.try_finish()?;
        } else {
            gzip.flush()?;
        }
        Ok(self.list_bytes.count(std::mem::take(gzip.get_mut())))
    }
}
