//! Rewrites `Location` headers and HTML links in proxied responses, so that they lead back through the proxy.
//! Source: `k8s.io/apimachinery/pkg/util/proxy/transport.go`.

use std::io::{Read as _, Write as _};

use bytes::{Bytes, BytesMut};
use coracle_api_meta::Status;
use coracle_client::{Body, full_body};
use futures::StreamExt;
use http::{HeaderMap, HeaderValue, header};
use http_body::Frame;
use http_body_util::{BodyExt, BodyStream, StreamBody};
use tokio::sync::{Semaphore, SemaphorePermit};

use crate::request::Reply;

/// Larger pages pass through unchanged.
const PAGE_BYTES_MAX: usize = 16 * 1024 * 1024;
/// Limit on a page after rewriting, since the proxy prefix is longer than most links. Larger pages pass through
/// unchanged.
const REWRITTEN_BYTES_MAX: usize = 2 * PAGE_BYTES_MAX;
/// Memory budget for all buffered pages. When it is exhausted, pages pass through unchanged.
const PAGES_BYTES_MAX: usize = 256 * 1024 * 1024;
static MEMORY_BUDGET: Semaphore = Semaphore::const_new(PAGES_BYTES_MAX);

/// Attributes that hold URLs, by element.
const LINKS: [(&str, &[&str]); 28] = [
    ("a", &["href"]),
    ("applet", &["codebase"]),
    ("area", &["href"]),
    ("audio", &["src"]),
    ("base", &["href"]),
    ("blockquote", &["cite"]),
    ("body", &["background"]),
    ("button", &["formaction"]),
    ("command", &["icon"]),
    ("del", &["cite"]),
    ("embed", &["src"]),
    ("form", &["action"]),
    ("frame", &["longdesc", "src"]),
    ("head", &["profile"]),
    ("html", &["manifest"]),
    ("iframe", &["longdesc", "src"]),
    ("img", &["longdesc", "src", "usemap"]),
    ("input", &["src", "usemap", "formaction"]),
    ("ins", &["cite"]),
    ("link", &["href"]),
    ("object", &["classid", "codebase", "data", "usemap"]),
    ("q", &["cite"]),
    ("script", &["src"]),
    ("source", &["src"]),
    ("video", &["poster", "src"]),
    // Their content is text, not markup.
    ("style", &[]),
    ("textarea", &[]),
    ("title", &[]),
];
/// Elements whose content is not markup.
const RAW: [&str; 4] = ["script", "style", "textarea", "title"];

/// A buffered page and its share of the memory budget.
struct Page {
    bytes: Bytes,
    _permit: Option<SemaphorePermit<'static>>,
}

impl AsRef<[u8]> for Page {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

/// Rewrites the URLs in one response.
pub(super) struct UrlRewriter {
    /// The path on this server that maps to the backend's root.
    prefix: String,
    /// The path that the backend sees.
    rest: String,
    backend: String,
    host: String,
}

impl UrlRewriter {
    /// `path` is the request's full path, and `rest` is the part that is sent to the backend.
    pub(super) fn new(path: &str, rest: &str, backend: &str, host: &str) -> Self {
        let prefix = path.strip_suffix(rest).unwrap_or(path).to_owned();
        Self { prefix, rest: rest.to_owned(), backend: backend.to_owned(), host: host.to_owned() }
    }

    /// Sets `X-Forwarded-Uri` to the original path.
    pub(super) fn announce(&self, headers: &mut HeaderMap) {
        let path = join(&self.prefix, &self.rest);
        if let Ok(value) = HeaderValue::from_str(&path) {
            headers.insert("x-forwarded-uri", value);
        }
    }

    /// Rewrites a backend URL to go through the proxy. Other URLs are unchanged.
    fn url(&self, url: &str) -> String {
        let (authority, rest) = split(url);
        let is_external = !authority.is_empty() && authority != self.backend && authority != self.host;
        if is_external || !rest.starts_with('/') {
            return url.to_owned();
        }
        let end = rest.find(['?', '#']).unwrap_or(rest.len());
        let (path, tail) = rest.split_at(end);
        // Links that name this server keep their scheme and host.
        let start = if !authority.is_empty() && authority == self.host {
            url.get(..url.len() - rest.len()).unwrap_or_default()
        } else {
            ""
        };
        if path.starts_with(&self.prefix) {
            return format!("{start}{rest}");
        }
        format!("{start}{}{tail}", join(&self.prefix, path))
    }
}

/// Splits a URL into its authority and the rest.
fn split(url: &str) -> (&str, &str) {
    let scheme = url
        .find("://")
        .filter(|at| url[..*at].bytes().all(|byte| byte.is_ascii_alphanumeric() || b"+-.".contains(&byte)));
    let after = match scheme {
        Some(at) => &url[at + 3..],
        None => match url.strip_prefix("//") {
            Some(after) => after,
            None => return ("", url),
        },
    };
    let end = after.find(['/', '?', '#']).unwrap_or(after.len());
    after.split_at(end)
}

/// Source: Go's `path.Join`, except that a trailing slash is kept.
fn join(prefix: &str, path: &str) -> String {
    let whole = format!("{prefix}/{path}");
    let mut parts: Vec<&str> = Vec::new();
    for part in whole.split('/') {
        match part {
            "" | "." => {}
            ".." => drop(parts.pop()),
            other => parts.push(other),
        }
    }
    let slash = if path.ends_with('/') && !parts.is_empty() { "/" } else { "" };
    format!("/{}{slash}", parts.join("/"))
}

/// Rewrites the `Location` header or the HTML body of a backend's response.
pub(super) async fn rewrite_response(rewriter: &UrlRewriter, mut response: Reply) -> Result<Reply, Status> {
    if let Some(location) = response.headers().get(header::LOCATION) {
        let location = location
            .to_str()
            .map_err(|error| Status::internal(format!("error trying to parse Location header: {error}")))?;
        if let Ok(value) = HeaderValue::from_str(&rewriter.url(location)) {
            response.headers_mut().insert(header::LOCATION, value);
        }
        return Ok(response);
    }
    let Some(encoding) = encoding_of_page(response.headers()) else { return Ok(response) };
    let (mut parts, body) = response.into_parts();
    let (body, rest, permit) = read_page(body).await?;
    if let Some(rest) = rest {
        let first = futures::stream::iter([Ok(Frame::data(body))]);
        return Ok(Reply::from_parts(parts, StreamBody::new(first.chain(BodyStream::new(rest))).boxed_unsync()));
    }
    let body = match page(rewriter, &encoding, &body) {
        Ok(rewritten) => Bytes::from(rewritten),
        Err(error) => {
            tracing::debug!(%error, "failed to rewrite a proxied page");
            body
        }
    };
    parts.headers.insert(header::CONTENT_LENGTH, HeaderValue::from(body.len()));
    Ok(Reply::from_parts(parts, full_body(Bytes::from_owner(Page { bytes: body, _permit: permit }))))
}

/// Buffers a page and returns it with its memory permit. If it does not fit, returns what was read and the remaining
/// body.
async fn read_page(mut body: Body) -> Result<(Bytes, Option<Body>, Option<SemaphorePermit<'static>>), Status> {
    let mut whole = BytesMut::new();
    let mut permit: Option<SemaphorePermit<'static>> = None;
    while let Some(frame) = body.frame().await {
        let frame = frame.map_err(|error| Status::internal(format!("read a page: {error}")))?;
        let Ok(data) = frame.into_data() else { continue };
        whole.extend_from_slice(&data);
        let more = u32::try_from(data.len()).ok().and_then(|bytes| MEMORY_BUDGET.try_acquire_many(bytes).ok());
        let Some(more) = more.filter(|_| whole.len() <= PAGE_BYTES_MAX) else {
            return Ok((whole.freeze(), Some(body), None));
        };
        match &mut permit {
            Some(permit) => permit.merge(more),
            None => permit = Some(more),
        }
    }
    Ok((whole.freeze(), None, permit))
}

/// Returns the content encoding if the response is an HTML page that can be rewritten.
fn encoding_of_page(headers: &HeaderMap) -> Option<String> {
    let text = |name: header::HeaderName| headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default();
    let kind = text(header::CONTENT_TYPE).split(';').next().unwrap_or_default().trim();
    let large = text(header::CONTENT_LENGTH).parse::<usize>().is_ok_and(|size| size > PAGE_BYTES_MAX);
    let encoding = text(header::CONTENT_ENCODING);
    (kind == "text/html" && !large && matches!(encoding, "" | "gzip" | "deflate")).then(|| encoding.to_owned())
}

fn page(rewriter: &UrlRewriter, encoding: &str, body: &[u8]) -> std::io::Result<Vec<u8>> {
    let mut plain = Vec::new();
    let max = PAGE_BYTES_MAX as u64 + 1;
    match encoding {
        "gzip" => flate2::read::GzDecoder::new(body).take(max).read_to_end(&mut plain)?,
        "deflate" => flate2::read::DeflateDecoder::new(body).take(max).read_to_end(&mut plain)?,
        _ => return html(rewriter, body),
    };
    if plain.len() > PAGE_BYTES_MAX {
        return Err(too_large());
    }
    let rewritten = html(rewriter, &plain)?;
    let level = flate2::Compression::default();
    match encoding {
        "gzip" => {
            let mut encoder = flate2::write::GzEncoder::new(Vec::new(), level);
            encoder.write_all(&rewritten)?;
            encoder.finish()
        }
        _ => {
            let mut encoder = flate2::write::DeflateEncoder::new(Vec::new(), level);
            encoder.write_all(&rewritten)?;
            encoder.finish()
        }
    }
}

fn too_large() -> std::io::Error {
    std::io::Error::other("the page is too large")
}

/// Rewrites the links in a page, leaving all other bytes unchanged.
fn html(rewriter: &UrlRewriter, page: &[u8]) -> std::io::Result<Vec<u8>> {
    let mut out = Vec::with_capacity(page.len() + page.len() / 16);
    let mut rest = page;
    while let Some(at) = rest.iter().position(|byte| *byte == b'<') {
        out.extend_from_slice(&rest[..at]);
        rest = &rest[at..];
        let end = if rest.starts_with(b"<!--") { find(rest, b"-->").map(|at| at + 3) } else { tag_end(rest) };
        let Some(end) = end else { break };
        let tag = &rest[..end];
        rest = &rest[end..];
        let name = tag_name(tag);
        out.extend_from_slice(&with_links(rewriter, &name, tag));
        if out.len() > REWRITTEN_BYTES_MAX {
            return Err(too_large());
        }
        if RAW.contains(&name.as_str()) {
            let close = format!("</{name}");
            let end = find_ignoring_case(rest, close.as_bytes()).unwrap_or(rest.len());
            out.extend_from_slice(&rest[..end]);
            rest = &rest[end..];
        }
    }
    out.extend_from_slice(rest);
    Ok(out)
}

fn find(text: &[u8], requested: &[u8]) -> Option<usize> {
    text.windows(requested.len()).position(|window| window == requested)
}

fn find_ignoring_case(text: &[u8], requested: &[u8]) -> Option<usize> {
    text.windows(requested.len()).position(|window| window.eq_ignore_ascii_case(requested))
}

/// Returns the offset just past a tag, skipping any `>` in quotes.
fn tag_end(text: &[u8]) -> Option<usize> {
    let mut quote = None;
    for (index, byte) in text.iter().enumerate() {
        match (quote, byte) {
            (None, b'"' | b'\'') => quote = Some(*byte),
            (Some(open), byte) if open == *byte => quote = None,
            (None, b'>') => return Some(index + 1),
            _ => {}
        }
    }
    None
}

/// Returns the element name of a start tag, or else an empty string.
fn tag_name(tag: &[u8]) -> String {
    let name = tag.iter().skip(1).take_while(|byte| byte.is_ascii_alphanumeric());
    name.map(|byte| char::from(byte.to_ascii_lowercase())).collect()
}

fn with_links(rewriter: &UrlRewriter, name: &str, tag: &[u8]) -> Vec<u8> {
    let known = LINKS.iter().find(|(element, _)| *element == name).map(|(_, attributes)| *attributes);
    let (Some(attributes), Ok(text)) = (known.filter(|known| !known.is_empty()), std::str::from_utf8(tag)) else {
        return tag.to_vec();
    };
    let mut out = String::with_capacity(text.len() + 64);
    let mut rest = text;
    while let Some(at) = rest.find('=').filter(|_| out.len() <= REWRITTEN_BYTES_MAX) {
        let (before, after) = rest.split_at(at + 1);
        out.push_str(before);
        let attribute = before[..at].trim_end().rsplit(|c: char| c.is_whitespace() || c == '"' || c == '\'').next();
        let attribute = attribute.unwrap_or_default().to_ascii_lowercase();
        let space = after.len() - after.trim_start().len();
        out.push_str(&after[..space]);
        let after = &after[space..];
        let (quote, value, left) = value(after);
        if attributes.contains(&attribute.as_str()) {
            out.push('"');
            out.push_str(&rewriter.url(&value.replace("&amp;", "&")).replace('&', "&amp;").replace('"', "&#34;"));
            out.push('"');
        } else {
            out.push_str(quote);
            out.push_str(value);
            out.push_str(quote);
        }
        rest = left;
    }
    out.push_str(rest);
    out.into_bytes()
}

/// Splits an attribute value into its quote character, its content and the remaining text.
fn value(text: &str) -> (&str, &str, &str) {
    for quote in ["\"", "'"] {
        if let Some(inner) = text.strip_prefix(quote) {
            let (value, left) = inner.split_once(quote).unwrap_or((inner, ""));
            return (quote, value, left);
        }
    }
    let end = text.find(|c: char| c.is_whitespace() || c == '>').unwrap_or(text.len());
    ("", &text[..end], &text[end..])
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rewriter() -> UrlRewriter {
        UrlRewriter::new("/api/v1/namespaces/n/pods/p/proxy/a/b", "/a/b", "10.0.0.1:80", "localhost:8001")
    }

    #[test]
    fn rewrites_backend_urls_to_the_proxy_path() {
        let prefix = "/api/v1/namespaces/n/pods/p/proxy";
        for (url, expected) in [
            ("/x/y", format!("{prefix}/x/y")),
            ("/x/", format!("{prefix}/x/")),
            ("/x?a=/b#c", format!("{prefix}/x?a=/b#c")),
            ("/../x", "/api/v1/namespaces/n/pods/p/x".to_owned()),
            ("x/y", "x/y".to_owned()),
            ("http://10.0.0.1:80/x", format!("{prefix}/x")),
            ("http://localhost:8001/x", format!("http://localhost:8001{prefix}/x")),
            ("http://elsewhere/x", "http://elsewhere/x".to_owned()),
            (&format!("{prefix}/x"), format!("{prefix}/x")),
            ("#top", "#top".to_owned()),
            ("mailto:a@b", "mailto:a@b".to_owned()),
        ] {
            assert_eq!(rewriter().url(url), expected, "{url}");
        }
        let mut headers = HeaderMap::new();
        rewriter().announce(&mut headers);
        assert_eq!(headers["x-forwarded-uri"], "/api/v1/namespaces/n/pods/p/proxy/a/b");
    }

    #[tokio::test]
    async fn passes_large_pages_through() {
        let large = vec![b'a'; PAGE_BYTES_MAX + 1];
        let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
        encoder.write_all(&large).expect("compressed");
        for (encoding, page) in [("gzip", encoder.finish().expect("compressed")), ("", large)] {
            let chunks: Vec<_> = page.chunks(1 << 20).map(Bytes::copy_from_slice).collect();
            let frames = futures::stream::iter(chunks).map(|chunk| Ok(Frame::data(chunk)));
            let mut backend = Reply::new(StreamBody::new(frames).boxed_unsync());
            backend.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("text/html"));
            backend.headers_mut().insert(header::CONTENT_ENCODING, HeaderValue::from_static(encoding));
            let response = rewrite_response(&rewriter(), backend).await.expect("a response");
            let passed = response.into_body().collect().await.expect("a page").to_bytes();
            assert!(passed == page, "{encoding}");
        }
    }

    #[test]
    fn bounds_the_size_of_rewritten_pages() {
        let far = UrlRewriter::new(&format!("/{}/a", "p".repeat(10_000)), "/a", "10.0.0.1:80", "localhost:8001");
        let many = REWRITTEN_BYTES_MAX / 10_000 + 1;
        for page in ["<a href=/>".repeat(many), format!("<img{}>", " src=/".repeat(many))] {
            assert!(html(&far, page.as_bytes()).is_err());
        }
    }

    #[tokio::test]
    async fn passes_pages_through_when_the_budget_is_exhausted() {
        let _all = MEMORY_BUDGET.acquire_many(u32::try_from(PAGES_BYTES_MAX).expect("a size")).await.expect("permits");
        let page = "<a href=/x>";
        let mut backend = Reply::new(full_body(Bytes::from(page)));
        backend.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("text/html"));
        let response = rewrite_response(&rewriter(), backend).await.expect("a response");
        assert_eq!(response.into_body().collect().await.expect("a page").to_bytes(), page);
    }

    #[test]
    fn rewrites_only_links() {
        let prefix = "/api/v1/namespaces/n/pods/p/proxy";
        let check = |page: &str, expected: &str| {
            let found = html(&rewriter(), page.as_bytes()).expect("a page");
            assert_eq!(String::from_utf8_lossy(&found), expected.replace("PREFIX", prefix));
        };
        check(
            r#"<A class='x' HREF="/foo?a=1&amp;b=2">1 < 2</A>"#,
            r#"<A class='x' HREF="PREFIX/foo?a=1&amp;b=2">1 < 2</A>"#,
        );
        check("<img src=/a.png alt='>'><p data-src=\"/no\">", "<img src=\"PREFIX/a.png\" alt='>'><p data-src=\"/no\">");
        check("<!-- <a href=\"/x\"> --><base href='/'>", "<!-- <a href=\"/x\"> --><base href=\"PREFIX/\">");
        let script = "<script src=\"/s.js\">if (a < b) { '<a href=\"/x\">' }</script>";
        check(script, "<script src=\"PREFIX/s.js\">if (a < b) { '<a href=\"/x\">' }</script>");
        check("<a href=\"/x", "<a href=\"/x");
        check("<a href=\"http://google.com\">", "<a href=\"http://google.com\">");
    }
}
