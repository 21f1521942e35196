//! Bodies of lists, made piece by piece while they are sent: however many lists run, each holds one piece.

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

use super::fields::Facts;
use super::resources::Resource;
use super::{forms, objects, storage};
use crate::http::metrics::Held;
use crate::http::negotiate::{Accept, JSON, PROTOBUF, YAML};
use crate::http::{Ctx, Reply, reply};

const CHUNK_BYTES: usize = 64 * 1024;
/// A piece begins so far behind the start of its memory, for the reason that [`coalesce`](crate::coalesce) gives.
const LEAD_BYTES: usize = 2048;
/// Lists from this size on are compressed. Source: upstream's `defaultGzipThresholdBytes`.
const GZIP_BYTES_MIN: usize = 128 * 1024;
/// Objects that are decoded at once, for forms other than the stored one.
const DECODED_MAX: usize = 32;

/// What an item looks like in the list.
#[derive(Debug, Clone)]
pub(super) enum Item {
    /// The stored bytes, or those of another version.
    Whole,
    /// A row of a table.
    Row(Accept, forms::Include),
    /// Its metadata.
    Partial(Accept),
    /// Messages of `ObjectList`.
    Protobuf,
}

/// How the text is laid out.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Layout {
    /// As few bytes as can be.
    Plain,
    /// For people, as Go indents.
    Pretty,
    Yaml,
}

struct Pieces {
    layout: Layout,
    resource: Arc<Resource>,
    entries: std::vec::IntoIter<Arc<Entry>>,
    item: Item,
    /// How stored objects begin whose kind the list says for all of them.
    head: Option<String>,
    start: Option<Vec<u8>>,
    end: Vec<u8>,
    gzip: Option<GzEncoder<Vec<u8>>>,
    first: bool,
    held: Arc<Held>,
}

/// A list as JSON or YAML: `start` up to the bracket of its items, the entries, the end.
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
        _ if entries.is_empty() => (laid_out(&format!("{start}]}}"), layout)?, String::new()),
        Layout::Pretty => {
            let whole = laid_out(&format!("{start}]}}"), layout)?;
            (format!("{}[", whole.strip_suffix("[]\n}\n").unwrap_or(&whole)), "\n  ]\n}\n".to_owned())
        }
        Layout::Yaml => {
            let whole = laid_out(&format!("{start}]}}"), layout)?;
            // Keys are sorted, so that some may come after the items.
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
    let pieces = Pieces { layout, ..Pieces::new(ctx, resource, start.into_bytes(), end.into_bytes(), item, entries) };
    Ok(body(ctx, pieces, content_type))
}

/// JSON, laid out.
fn laid_out(json: &str, layout: Layout) -> Result<String, Status> {
    let value: Value = coracle_json::from_str(json).map_err(Status::internal)?;
    if layout == Layout::Yaml {
        return reply::yaml(&value);
    }
    Ok(coracle_json::to_string_pretty(&value).map_err(Status::internal)? + "\n")
}

/// A list as protobuf. Its length stands in front of it, so that every item is measured first; each is only once, and
/// others get their turn meanwhile.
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
    Ok(body(ctx, Pieces::new(ctx, resource, start, end, Item::Protobuf, entries), PROTOBUF))
}

/// How the bytes of built-in objects begin. Items of lists go without it; custom ones keep their kind, as upstream's do.
fn head(resource: &Resource) -> Option<String> {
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
    if resource.is_storage_form() { Facts::of(entry).message_size(measure) } else { measure() }
}

fn body(ctx: &Ctx, mut pieces: Pieces, content_type: &'static str) -> Reply {
    let size: usize = pieces.entries.as_slice().iter().map(|entry| entry.value.len() + 1).sum();
    if size < CHUNK_BYTES {
        let mut whole = Vec::with_capacity(size + 1024);
        while let Some(piece) = pieces.next() {
            match piece {
                Ok(piece) if pieces.is_over() && whole.is_empty() => {
                    return reply::bytes(http::StatusCode::OK, content_type, piece);
                }
                Ok(piece) => whole.extend_from_slice(&piece),
                Err(error) => return reply::status(&Status::internal(error)),
            }
        }
        return reply::bytes(http::StatusCode::OK, content_type, whole);
    }
    let packed = size >= GZIP_BYTES_MIN && reply::accepts_gzip(&ctx.headers);
    pieces.gzip = packed.then(|| GzEncoder::new(Vec::with_capacity(CHUNK_BYTES), Compression::fast()));
    let stream = futures::stream::iter(std::iter::from_fn(move || pieces.next())).map(|piece| piece.map(Frame::data));
    let mut reply = Reply::new(StreamBody::new(stream).boxed_unsync());
    reply.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(content_type));
    if packed {
        reply.headers_mut().insert(header::CONTENT_ENCODING, HeaderValue::from_static("gzip"));
        reply.headers_mut().insert(header::VARY, HeaderValue::from_static("Accept-Encoding"));
    }
    reply
}

impl Pieces {
    fn new(
        ctx: &Ctx,
        resource: Arc<Resource>,
        start: Vec<u8>,
        end: Vec<u8>,
        item: Item,
        entries: Vec<Arc<Entry>>,
    ) -> Self {
        let held = Arc::clone(&ctx.server.metrics.lists);
        Self {
            layout: Layout::Plain,
            head: head(&resource),
            resource,
            entries: entries.into_iter(),
            item,
            start: Some(start),
            end,
            gzip: None,
            first: true,
            held,
        }
    }

    fn is_over(&self) -> bool {
        self.start.is_none() && self.end.is_empty() && self.entries.len() == 0
    }

    fn next(&mut self) -> Option<Result<Bytes, BoxError>> {
        if self.is_over() {
            return None;
        }
        let mut out = Vec::with_capacity(LEAD_BYTES + CHUNK_BYTES + CHUNK_BYTES / 4);
        out.resize(LEAD_BYTES, 0);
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
        Some(self.pack(out, last))
    }

    /// The next item, or the next few where several are made together.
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
                let partial = forms::partial(&storage::object(&resource, &entry)?, accept);
                self.add(out, &partial)?;
            }
            Item::Row(accept, include) => {
                let entries = self.entries.by_ref().take(DECODED_MAX);
                let items: Vec<Value> =
                    entries.map(|entry| storage::object(&resource, &entry)).collect::<Result<_, _>>()?;
                let rows = forms::rows(&resource, items, accept, *include);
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

    fn pack(&mut self, out: Vec<u8>, last: bool) -> Result<Bytes, BoxError> {
        let Some(gzip) = &mut self.gzip else { return Ok(self.held.count(out).slice(LEAD_BYTES..)) };
        gzip.write_all(&out[LEAD_BYTES..])?;
        if last {
            gzip.try_finish()?;
        } else {
            gzip.flush()?;
        }
        Ok(self.held.count(std::mem::take(gzip.get_mut())))
    }
}
