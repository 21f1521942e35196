//! Watch streams.

use std::io::BufRead as _;

use bytes::{Bytes, BytesMut};
use coracle_api_meta::Status;
use coracle_json::value::RawValue;
use http_body_util::BodyExt;
use serde::Deserialize;

use crate::{Body, Error, Result, TransportError};

/// Maximum size of one watch event.
pub const EVENT_BYTES_MAX: usize = 64 << 20;

/// One change; the object is undecoded JSON.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum WatchEvent {
    /// The object was created, began to match the selectors, or is part of the initial state.
    Added(Bytes),
    /// The new state of the object.
    Modified(Bytes),
    /// The last state of an object that was deleted or no longer matches the selectors.
    Deleted(Bytes),
    /// No changes up to the resource version of this otherwise empty object.
    Bookmark(Bytes),
}

/// Events until the server ends the watch.
pub struct WatchStream {
    body: Body,
    /// Unread remainder of the last body chunk.
    chunk: Bytes,
    /// Start of an incomplete line.
    partial: BytesMut,
}

#[derive(Deserialize)]
struct Envelope<'a> {
    #[serde(rename = "type")]
    kind: &'a str,
    #[serde(borrow)]
    object: &'a RawValue,
}

impl WatchStream {
    pub(crate) fn new(body: Body) -> Self {
        Self { body, chunk: Bytes::new(), partial: BytesMut::new() }
    }

    /// The next event; `None` at the end. A server's `ERROR` event becomes [`Error::Api`].
    pub async fn next(&mut self) -> Result<Option<WatchEvent>> {
        loop {
            if let Some(line) = self.take_line() {
                if line.iter().all(u8::is_ascii_whitespace) {
                    continue;
                }
                return decode(&line).map(Some);
            }
            if self.partial.len() > EVENT_BYTES_MAX {
                return Err(
                    TransportError::plain(format!("a watch event has more than {EVENT_BYTES_MAX} bytes")).into()
                );
            }
            match self.body.frame().await {
                None if !self.partial.is_empty() => self.chunk = Bytes::from_static(b"\n"),
                None => return Ok(None),
                Some(Ok(frame)) => self.chunk = frame.into_data().unwrap_or_default(),
                Some(Err(error)) => return Err(TransportError::new("read the watch", error).into()),
            }
        }
    }

    /// Returns the next complete line, without copying if it lies within one chunk.
    fn take_line(&mut self) -> Option<Bytes> {
        let mut rest: &[u8] = &self.chunk;
        // Reading from memory does not fail.
        let length = rest.skip_until(b'\n').unwrap_or_default();
        let is_complete = self.chunk.get(..length).is_some_and(|line| line.ends_with(b"\n"));
        let line = self.chunk.split_to(length);
        if is_complete && self.partial.is_empty() {
            return Some(line);
        }
        self.partial.extend_from_slice(&line);
        is_complete.then(|| self.partial.split().freeze())
    }
}

/// Splits a line into event type and object if it has the layout that API servers write.
fn split(line: &Bytes) -> Option<(&str, Bytes)> {
    let rest = line.strip_prefix(b"{\"type\":\"")?;
    let end = rest.iter().take(16).position(|byte| *byte == b'"')?;
    let (kind, rest) = rest.split_at_checked(end)?;
    let object = rest.strip_prefix(b"\",\"object\":")?.strip_suffix(b"}\n")?;
    let is_complete = object.starts_with(b"{") && object.ends_with(b"}");
    is_complete.then_some((std::str::from_utf8(kind).ok()?, line.slice_ref(object)))
}

fn decode(line: &Bytes) -> Result<WatchEvent> {
    let (kind, object) = match split(line) {
        Some(split) => split,
        None => {
            let envelope: Envelope<'_> = coracle_json::from_slice(line)?;
            (envelope.kind, line.slice_ref(envelope.object.get().as_bytes()))
        }
    };
    match kind {
        "ADDED" => Ok(WatchEvent::Added(object)),
        "MODIFIED" => Ok(WatchEvent::Modified(object)),
        "DELETED" => Ok(WatchEvent::Deleted(object)),
        "BOOKMARK" => Ok(WatchEvent::Bookmark(object)),
        "ERROR" => Err(Error::Api(Box::new(coracle_json::from_slice::<Status>(&object)?))),
        other => Err(TransportError::plain(format!("watch event of unknown type {other:?}")).into()),
    }
}
