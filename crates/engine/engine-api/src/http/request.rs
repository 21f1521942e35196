//! A request, as a blocking handler reads it.

use std::io::{self, Read};

use bytes::{Buf as _, Bytes};
use coracle_json::Value;
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use hyper::{HeaderMap, Method};
use tokio::runtime::Handle;
use tokio::sync::{mpsc, oneshot};

use super::{Client, Hijacked, Output, Query, Takeover};
use crate::error::{Error, Result};
use crate::version::Version;

const JSON_BYTES_MAX: u64 = 4 << 20;
/// Bounds a build context, an image or an archive. These go to disk, not to memory.
const UPLOAD_BYTES_MAX: u64 = 256 << 30;
/// How much of an unused body is read, so that a client which sends all of it first gets the response.
const DISCARDED_BYTES_MAX: u64 = 64 << 20;

pub(crate) struct Request {
    pub method: Method,
    /// Decoded, with the version.
    pub path: String,
    pub version: Version,
    pub query: Query,
    headers: HeaderMap,
    pub body: Upload,
    pub output: Output,
    pub client: Client,
    takeovers: mpsc::Sender<Takeover>,
}

impl Request {
    pub(super) fn new(
        request: hyper::Request<Incoming>,
        output: Output,
        client: Client,
        takeovers: mpsc::Sender<Takeover>,
    ) -> Self {
        let (parts, body) = request.into_parts();
        Self {
            path: percent_encoding::percent_decode_str(parts.uri.path()).decode_utf8_lossy().into_owned(),
            query: Query::parse(parts.uri.query().unwrap_or_default()),
            method: parts.method,
            version: Version::NEWEST,
            headers: parts.headers,
            body: Upload { body, runtime: Handle::current(), chunk: Bytes::new(), count: 0 },
            output,
            client,
            takeovers,
        }
    }

    pub fn header(&self, name: &str) -> &str {
        self.headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default()
    }

    /// Reads the body as JSON. An empty body is `null`.
    pub fn json(&mut self) -> Result<Value> {
        let mut bytes = Vec::new();
        (&mut self.body).take(JSON_BYTES_MAX + 1).read_to_end(&mut bytes)?;
        if bytes.len() as u64 > JSON_BYTES_MAX {
            return Err(Error::new(413, format!("the request's body is larger than {JSON_BYTES_MAX} bytes")));
        }
        if bytes.trim_ascii().is_empty() {
            return Ok(Value::Null);
        }
        super::json::parse(self.header("content-type"), &bytes)
    }

    /// Returns the content type of a container's output.
    pub fn stream_type(&self, is_multiplexed: bool) -> &'static str {
        if is_multiplexed && self.version >= Version(1, 42) {
            "application/vnd.docker.multiplexed-stream"
        } else {
            "application/vnd.docker.raw-stream"
        }
    }

    /// Takes the connection from HTTP, and answers that a stream in both directions follows.
    pub fn hijack(&mut self, is_multiplexed: bool) -> Result<Hijacked> {
        let mut hijacked = self.take_connection()?;
        let (status, headers) = match self.header("upgrade") {
            "" => ("200 OK", ""),
            _ => ("101 UPGRADED", "Connection: Upgrade\r\nUpgrade: tcp\r\n"),
        };
        let content_type = self.stream_type(is_multiplexed);
        hijacked.send_head(&format!("HTTP/1.1 {status}\r\nContent-Type: {content_type}\r\n{headers}\r\n"))?;
        Ok(hijacked)
    }

    /// Takes the connection from HTTP/1, and answers that HTTP/2 follows.
    pub fn upgrade_to_h2c(&mut self) -> Result<Hijacked> {
        match self.header("upgrade") {
            "h2c" => {}
            "" => return Err(Error::invalid("no upgrade proto in request")),
            other => return Err(Error::invalid(format!("protocol {other} not supported"))),
        }

        let mut hijacked = self.take_connection()?;
        hijacked.send_head("HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: h2c\r\n\r\n")?;
        Ok(hijacked)
    }

    fn take_connection(&mut self) -> Result<Hijacked> {
        self.discard_body();
        let (takeover, taken) = oneshot::channel();
        self.takeovers.blocking_send(takeover).map_err(|_| Error::disconnected())?;
        let (early_input, _release) = taken.blocking_recv().map_err(|_| Error::disconnected())?;
        Ok(Hijacked { client: self.client.clone(), early_input, _release })
    }

    pub(super) fn discard_body(&mut self) {
        // What cannot be read is not wanted.
        io::copy(&mut (&mut self.body).take(DISCARDED_BYTES_MAX), &mut io::sink()).ok();
    }
}

/// The body of a request. Reading fails if the client disconnects before its end.
pub(crate) struct Upload {
    body: Incoming,
    runtime: Handle,
    chunk: Bytes,
    count: u64,
}

impl Read for Upload {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.chunk.is_empty() {
            let Some(frame) = self.runtime.block_on(self.body.frame()) else { return Ok(0) };
            let frame = frame.map_err(|error| Error::invalid(format!("failed to read the request's body: {error}")))?;
            self.chunk = frame.into_data().unwrap_or_default();
            self.count += self.chunk.len() as u64;
        }
        if self.count > UPLOAD_BYTES_MAX {
            return Err(Error::new(413, format!("the request's body is larger than {UPLOAD_BYTES_MAX} bytes")).into());
        }
        let count = buffer.len().min(self.chunk.len());
        self.chunk.copy_to_slice(&mut buffer[..count]);
        Ok(count)
    }
}
