//! `/logs/`: the files in the node's `/var/log`. Source: kubelet `ServeLogs`, which is Go's `http.FileServer`.
//!
//! Unlike upstream, a symlink is followed only if its target is inside the directory. Otherwise a pod with a writable
//! `hostPath` of `/var/log` could have the kubelet serve any file of the node.

use std::fs::File;
use std::io::{Seek, SeekFrom};
use std::ops::Range;
use std::os::fd::AsRawFd;
use std::path::Path;

use coracle_client::{Body, BoxError};
use coracle_host::fs::{open_dir, open_without_links};
use futures::TryStreamExt;
use http::{HeaderMap, HeaderValue, Response, StatusCode, Uri, header};
use http_body_util::{BodyExt, StreamBody};
use hyper::body::Frame;
use tokio::io::AsyncReadExt;
use tokio_util::io::ReaderStream;

use super::{decoded, query_first, text};

const LOG_DIR: &str = "/var/log";
/// The most entries of a directory listing, which is built in memory.
const ENTRIES_MAX: usize = 100_000;
const READ_BUFFER_BYTES: usize = 64 << 10;

pub(super) async fn serve(uri: &Uri, headers: &HeaderMap) -> Response<Body> {
    if query_first(uri.query().unwrap_or_default(), "query").is_some() {
        return text(StatusCode::BAD_REQUEST, "log queries are not supported: request a file by its path\n");
    }
    let path = uri.path().to_owned();
    let range = headers.get(header::RANGE).and_then(|value| value.to_str().ok()).map(str::to_owned);
    let response = coracle_tasks::spawn_blocking(move || respond(Path::new(LOG_DIR), &path, range.as_deref())).await;
    response.unwrap_or_else(|error| text(StatusCode::INTERNAL_SERVER_ERROR, error.to_string()))
}

/// `url_path` is the request's whole path, still percent-encoded.
fn respond(root: &Path, url_path: &str, range: Option<&str>) -> Response<Body> {
    let relative = url_path.trim_start_matches('/').strip_prefix("logs").unwrap_or_default();
    // `+` stands for a space only in a query.
    let relative = decoded(&relative.replace('+', "%2B"));
    // One status for every failure, so that it reveals nothing about files outside the directory.
    let Some(file) = open(root, relative.trim_start_matches('/')) else {
        return text(StatusCode::NOT_FOUND, "404 page not found\n");
    };
    let response = file.metadata().and_then(|metadata| match metadata.is_dir() {
        true if url_path.ends_with('/') => list(&file),
        true => Ok(redirect_to_directory(url_path)),
        false => send(file, metadata.len(), range),
    });
    response.unwrap_or_else(|error| text(StatusCode::INTERNAL_SERVER_ERROR, format!("{error}\n")))
}

/// Opens a regular file or directory that is inside `root` once all symlinks are resolved.
fn open(root: &Path, relative: &str) -> Option<File> {
    let root = root.canonicalize().ok()?;
    if relative.split('/').any(|part| part == "..") {
        return None;
    }
    let resolved = root.join(relative).canonicalize().ok()?;
    // This fails if a component has been replaced with a symlink since it was resolved.
    let handle = File::from(open_without_links(open_dir(&root).ok()?, resolved.strip_prefix(&root).ok()?).ok()?);
    // Opening a FIFO would block, and opening a device may have side effects.
    handle.metadata().ok().filter(|metadata| metadata.is_file() || metadata.is_dir())?;
    File::open(proc_path(&handle)).ok()
}

fn proc_path(file: &File) -> String {
    format!("/proc/self/fd/{}", file.as_raw_fd())
}

fn redirect_to_directory(url_path: &str) -> Response<Body> {
    let mut response = text(StatusCode::MOVED_PERMANENTLY, "");
    // Relative, so that it also works through the API server's proxy.
    let name = url_path.rsplit('/').next().unwrap_or_default();
    set_header(&mut response, header::LOCATION, &format!("./{name}/"));
    response
}

fn list(dir: &File) -> std::io::Result<Response<Body>> {
    let mut names = Vec::new();
    for entry in std::fs::read_dir(proc_path(dir))? {
        if names.len() == ENTRIES_MAX {
            return Err(std::io::Error::other(format!("the directory has more than {ENTRIES_MAX} entries")));
        }
        let entry = entry?;
        let slash = if entry.file_type().is_ok_and(|kind| kind.is_dir()) { "/" } else { "" };
        names.push(format!("{}{slash}", entry.file_name().to_string_lossy()));
    }
    names.sort();
    let links: String =
        names.iter().map(|name| format!("<a href=\"{}\">{}</a>\n", escape_url(name), escape_html(name))).collect();
    let page =
        format!("<!doctype html>\n<meta name=\"viewport\" content=\"width=device-width\">\n<pre>\n{links}</pre>\n");
    let mut response = text(StatusCode::OK, page);
    set_header(&mut response, header::CONTENT_TYPE, "text/html; charset=utf-8");
    Ok(response)
}

fn escape_url(name: &str) -> String {
    let escape = |byte: u8| match byte {
        b'-' | b'.' | b'_' | b'~' | b'/' | b'0'..=b'9' | b'a'..=b'z' | b'A'..=b'Z' => char::from(byte).to_string(),
        _ => format!("%{byte:02X}"),
    };
    name.bytes().map(escape).collect()
}

fn escape_html(name: &str) -> String {
    name.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;")
}

fn send(mut file: File, size: u64, range: Option<&str>) -> std::io::Result<Response<Body>> {
    let requested = range.and_then(|range| parse_range(range, size));
    if requested.as_ref().is_some_and(Range::is_empty) {
        let mut response = text(StatusCode::RANGE_NOT_SATISFIABLE, "invalid range: failed to overlap\n");
        set_header(&mut response, header::CONTENT_RANGE, &format!("bytes */{size}"));
        return Ok(response);
    }
    let Range { start, end } = requested.clone().unwrap_or(0..size);
    file.seek(SeekFrom::Start(start))?;
    let chunks = ReaderStream::with_capacity(tokio::fs::File::from_std(file).take(end - start), READ_BUFFER_BYTES);
    let mut response =
        Response::new(StreamBody::new(chunks.map_ok(Frame::data).map_err(BoxError::from)).boxed_unsync());
    set_header(&mut response, header::CONTENT_TYPE, "text/plain; charset=utf-8");
    set_header(&mut response, header::X_CONTENT_TYPE_OPTIONS, "nosniff");
    set_header(&mut response, header::ACCEPT_RANGES, "bytes");
    set_header(&mut response, header::CONTENT_LENGTH, &(end - start).to_string());
    if requested.is_some() {
        *response.status_mut() = StatusCode::PARTIAL_CONTENT;
        set_header(&mut response, header::CONTENT_RANGE, &format!("bytes {start}-{}/{size}", end - 1));
    }
    Ok(response)
}

/// Parses a `Range` header with one byte range; the result is empty if it lies outside the file. For anything else it
/// returns `None` and the whole file is sent. Source: RFC 9110, section 14.2.
fn parse_range(header: &str, size: u64) -> Option<Range<u64>> {
    match header.strip_prefix("bytes=")?.trim().split_once('-')? {
        ("", suffix) => Some(size.saturating_sub(suffix.parse().ok()?)..size),
        (first, "") => Some(first.parse().ok()?..size),
        (first, last) => Some(first.parse().ok()?..last.parse::<u64>().ok()?.saturating_add(1).min(size)),
    }
}

fn set_header(response: &mut Response<Body>, name: header::HeaderName, value: &str) {
    if let Ok(value) = HeaderValue::from_str(value) {
        response.headers_mut().insert(name, value);
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    async fn get(root: &Path, path: &str, range: Option<&str>) -> (u16, String) {
        let response = respond(root, path, range);
        let status = response.status().as_u16();
        let body = response.into_body().collect().await.expect("read the body").to_bytes();
        (status, String::from_utf8_lossy(&body).into_owned())
    }

    #[tokio::test]
    async fn serves_files_ranges_and_listings() {
        let dir = tempfile::tempdir().expect("create a directory");
        let root = dir.path();
        std::fs::create_dir(root.join("pods")).expect("create a directory");
        std::fs::write(root.join("pods/a+<b>.log"), "0123456789").expect("write a file");
        symlink(root.join("pods/a+<b>.log"), root.join("link")).expect("create a symlink");
        assert_eq!(get(root, "/logs/pods/a+%3Cb%3E.log", None).await, (200, "0123456789".to_owned()));
        for (range, status, body) in [("bytes=2-3", 206, "23"), ("bytes=-2", 206, "89"), ("bytes=8-99", 206, "89")] {
            assert_eq!(get(root, "/logs/link", Some(range)).await, (status, body.to_owned()));
        }
        assert_eq!(get(root, "/logs/link", Some("bytes=10-")).await.0, 416);
        assert_eq!(get(root, "/logs/pods", None).await.0, 301);
        assert!(get(root, "/logs/", None).await.1.contains("<a href=\"link\">link</a>\n<a href=\"pods/\">pods/</a>"));
        assert!(get(root, "/logs/pods/", None).await.1.contains("<a href=\"a%2B%3Cb%3E.log\">a+&lt;b&gt;.log</a>"));
    }

    #[tokio::test]
    async fn serves_nothing_outside_the_directory() {
        let dir = tempfile::tempdir().expect("create a directory");
        let root = dir.path().join("log");
        let outside = dir.path().join("outside");
        std::fs::create_dir(&root).expect("create a directory");
        std::fs::write(&outside, "private").expect("write a file");
        symlink(&outside, root.join("absolute")).expect("create a symlink");
        symlink("..", root.join("up")).expect("create a symlink");
        let fifo = rustix::fs::FileType::Fifo;
        rustix::fs::mknodat(rustix::fs::CWD, root.join("fifo"), fifo, rustix::fs::Mode::RUSR, 0).expect("mkfifo");
        let absolute = outside.to_string_lossy().replace('/', "%2F");
        for path in ["../outside", "%2e%2e%2foutside", "absolute", "up/", "up/outside", "fifo", "a%00", &absolute] {
            assert_eq!(get(&root, &format!("/logs/{path}"), None).await.0, 404, "{path}");
        }
    }
}
