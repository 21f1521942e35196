//! Response constructors, encoding and compression.

use std::io::Write as _;

use bytes::Bytes;
use coracle_api_meta::object::ObjectExt;
use coracle_api_meta::{Gvk, Status, Value};
use coracle_api_schema::{builtin_for_encoding, proto};
use coracle_client::{Body, full_body};
use http::{HeaderMap, HeaderValue, Response, StatusCode, header};

use super::negotiate::{Accept, Encoding, JSON, PROTOBUF, YAML};

pub(crate) type Reply = Response<Body>;

/// Responses of at least this size are compressed if the client accepts gzip.
/// Source: upstream's `defaultGzipThresholdBytes`.
const GZIP_BYTES_MIN: usize = 128 * 1024;
const HEADERS_CAPACITY: usize = 8;

pub(crate) fn bytes(code: StatusCode, content_type: &'static str, bytes: impl Into<Bytes>) -> Reply {
    let mut reply = Response::new(full_body(bytes));
    *reply.status_mut() = code;
    reply.headers_mut().reserve(HEADERS_CAPACITY);
    reply.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(content_type));
    reply
}

pub(crate) fn text(code: StatusCode, text: impl Into<Bytes>) -> Reply {
    bytes(code, "text/plain; charset=utf-8", text)
}

pub(crate) fn json(value: &Value) -> Reply {
    bytes(StatusCode::OK, JSON, value.to_string())
}

/// Like [`json`], for a client that may want the document indented.
pub(crate) fn json_for(is_pretty: bool, value: &Value) -> Result<Reply, Status> {
    if !is_pretty {
        return Ok(json(value));
    }
    Ok(bytes(StatusCode::OK, JSON, indent(value.to_string().as_bytes())?))
}

pub(crate) fn status(status: &Status) -> Reply {
    let code = StatusCode::from_u16(status.code).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
    let mut reply = bytes(code, JSON, status.to_vec());
    let retry = status.details.as_ref().map_or(0, |details| details.retry_after_seconds);
    if retry > 0 {
        reply.headers_mut().insert(header::RETRY_AFTER, HeaderValue::from(retry));
    }
    reply
}

/// Returns an error response in the negotiated encoding, falling back to JSON.
pub(crate) fn failure(headers: &HeaderMap, is_pretty: bool, status: &Status) -> Reply {
    let plain = self::status(status);
    let Ok(accept) = Accept::read(headers, is_pretty, true) else { return plain };
    if accept.encoding == Encoding::Json && !is_pretty {
        return plain;
    }

    match encoded(plain.status(), &accept, status.to_vec().into()) {
        Ok(mut reply) => {
            let retry = plain.headers().get(header::RETRY_AFTER).cloned();
            retry.into_iter().for_each(|after| drop(reply.headers_mut().insert(header::RETRY_AFTER, after)));
            reply
        }
        Err(_) => plain,
    }
}

/// Returns the 404 that Go's router sends for an unknown path.
pub(crate) fn page_not_found() -> Reply {
    let mut reply = text(StatusCode::NOT_FOUND, "404 page not found\n");
    reply.headers_mut().insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    reply
}

/// Returns a response with `json_bytes` in the negotiated encoding.
pub(crate) fn encoded(code: StatusCode, accept: &Accept, json_bytes: Bytes) -> Result<Reply, Status> {
    match accept.encoding {
        Encoding::Json if accept.pretty => Ok(bytes(code, JSON, indent(&json_bytes)?)),
        Encoding::Json => Ok(bytes(code, JSON, json_bytes)),
        Encoding::Yaml => {
            let value = Value::read(&json_bytes).map_err(Status::internal)?;
            Ok(bytes(code, YAML, yaml(&value)?))
        }
        Encoding::Protobuf => protobuf_reply(code, &json_bytes),
    }
}

/// Reformats JSON as Go indents it.
pub(crate) fn indent(json_bytes: &[u8]) -> Result<Bytes, Status> {
    let value = Value::read(json_bytes).map_err(Status::internal)?;
    let mut text = coracle_json::to_vec_pretty(&value).map_err(Status::internal)?;
    text.push(b'\n');
    Ok(text.into())
}

/// Serializes to YAML with sorted keys, as upstream does.
pub(crate) fn yaml<T: serde::Serialize>(value: &T) -> Result<String, Status> {
    let value = &sorted(coracle_json::to_value(value).map_err(Status::internal)?);
    Ok(coracle_api_meta::yaml::to_yaml_unfolded(value))
}

/// Sorts the keys of all objects recursively, as Go does for maps.
pub(crate) fn sorted(value: Value) -> Value {
    match value {
        Value::Array(items) => items.into_iter().map(sorted).collect(),
        Value::Object(fields) => {
            let mut fields: Vec<(String, Value)> = fields.into_iter().collect();
            fields.sort_by(|(one, _), (other, _)| one.cmp(other));
            Value::Object(fields.into_iter().map(|(key, value)| (key, sorted(value))).collect())
        }
        other => other,
    }
}

/// Returns whether the client accepts gzip. As upstream, only a bare `gzip` token counts.
/// Source: `negotiateContentEncoding`.
pub(crate) fn accepts_gzip(headers: &HeaderMap) -> bool {
    let accepts = headers.get(header::ACCEPT_ENCODING).and_then(|value| value.to_str().ok()).unwrap_or_default();
    accepts.split(',').any(|coding| coding.trim() == "gzip")
}

/// Returns a 200, compressed if the body is large and the client accepts gzip.
pub(crate) fn compress(headers: &HeaderMap, content_type: &'static str, body: Vec<u8>) -> Reply {
    if body.len() < GZIP_BYTES_MIN || !accepts_gzip(headers) {
        return bytes(StatusCode::OK, content_type, body);
    }
    let mut encoder = flate2::write::GzEncoder::new(Vec::with_capacity(body.len() / 6), flate2::Compression::fast());
    match encoder.write_all(&body).and_then(|()| encoder.finish()) {
        Ok(compressed) => {
            let mut reply = bytes(StatusCode::OK, content_type, compressed);
            reply.headers_mut().insert(header::CONTENT_ENCODING, HeaderValue::from_static("gzip"));
            reply.headers_mut().insert(header::VARY, HeaderValue::from_static("Accept-Encoding"));
            reply
        }
        Err(_) => bytes(StatusCode::OK, content_type, body),
    }
}

/// Total warning length above which each warning is truncated. Source: `endpoints/filters/warning.go`.
const WARNING_CHARS_MAX: usize = 4 * 1024;
const TRUNCATED_WARNING_CHARS_MAX: usize = 256;

/// Adds `Warning` headers (RFC 7234, code 299).
pub(crate) fn add_warnings(reply: &mut Reply, warnings: Vec<String>) {
    let truncate = warnings.iter().map(|text| text.chars().count()).sum::<usize>() > WARNING_CHARS_MAX;
    let (each, count) = if truncate {
        (TRUNCATED_WARNING_CHARS_MAX, WARNING_CHARS_MAX / TRUNCATED_WARNING_CHARS_MAX)
    } else {
        (WARNING_CHARS_MAX, warnings.len())
    };
    for text in warnings.into_iter().take(count) {
        let text: String = text.chars().take(each).collect();
        let quoted = text.replace('\\', "\\\\").replace('"', "\\\"").replace(['\n', '\r'], " ");
        if let Ok(value) = HeaderValue::from_bytes(format!("299 - \"{quoted}\"").as_bytes()) {
            reply.headers_mut().append(header::WARNING, value);
        }
    }
}

/// Marks a response that another server is still streaming, even if its length is known.
#[derive(Clone, Copy)]
pub(crate) struct Proxied;

/// Returns whether the whole response body is already in memory.
pub(crate) fn is_buffered(response: &Reply) -> bool {
    http_body::Body::size_hint(response.body()).exact().is_some() && response.extensions().get::<Proxied>().is_none()
}

/// Responds with JSON re-encoded as protobuf, or unchanged if its kind has no protobuf encoding.
fn protobuf_reply(code: StatusCode, json: &Bytes) -> Result<Reply, Status> {
    let Ok(value) = Value::read(json) else { return Ok(bytes(code, JSON, json.clone())) };
    match protobuf_of(&value) {
        Some(body) => Ok(bytes(code, PROTOBUF, body)),
        None => Ok(bytes(code, JSON, json.clone())),
    }
}

fn protobuf_of(value: &Value) -> Option<Vec<u8>> {
    let schemas = builtin_for_encoding();
    let Some(items) = value.get("items").and_then(Value::as_array).filter(|_| value.kind().ends_with("List")) else {
        return proto::encode(value, schemas).ok();
    };
    let list = value.gvk()?;
    let item = Gvk::new(list.group.clone(), list.version.clone(), list.kind.strip_suffix("List")?);
    let bodies: Vec<Vec<u8>> =
        items.iter().map(|object| proto::encode_body(object, schemas, &item)).collect::<Result<_, _>>().ok()?;
    let metadata = value.get("metadata").cloned().unwrap_or_default();
    let items = bodies.iter().map(Vec::as_slice);
    proto::encode_list(value.api_version(), value.kind(), &metadata, items, schemas).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn truncates_long_warnings() {
        let header_lengths = |warnings: Vec<String>| {
            let mut reply = bytes(StatusCode::OK, "text/plain", Vec::new());
            add_warnings(&mut reply, warnings);
            reply.headers().get_all(header::WARNING).iter().map(HeaderValue::len).collect::<Vec<_>>()
        };
        let around = "299 - \"\"".len();
        assert_eq!(header_lengths(vec!["ä".into(), "b".repeat(4000)]), [2 + around, 4000 + around]);
        assert_eq!(header_lengths(vec!["ä".repeat(5000), "b".into()]), [512 + around, 1 + around]);
    }

    #[test]
    fn accepts_only_the_plain_gzip_token() {
        for (accept_encoding, expected) in
            [("gzip", true), ("br, gzip", true), ("gzip;q=0", false), ("xgzip", false), ("", false)]
        {
            let headers = HeaderMap::from_iter([(header::ACCEPT_ENCODING, HeaderValue::from_static(accept_encoding))]);
            assert_eq!(accepts_gzip(&headers), expected, "{accept_encoding}");
        }
    }
}
