//! Percent-encodes the characters of a request's target that Go's server accepts and hyper rejects, as in
//! `curl -g '/images/json?filters={"dangling":["true"]}'`.

use std::io;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use coracle_tasks::locked;
use tokio::io::{AsyncRead, ReadBuf};

/// The part of a request that the next byte of a connection belongs to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Part {
    Method,
    Target,
    Rest,
}

/// Reads a connection. It does not know where a body ends, so the handler of each request resets `part`.
pub(super) struct Escaping<R> {
    pub inner: R,
    pub part: Arc<Mutex<Part>>,
    /// What did not fit into the caller's buffer.
    pub unread: Bytes,
}

impl<R: AsyncRead + Unpin> AsyncRead for Escaping<R> {
    fn poll_read(self: Pin<&mut Self>, ctx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let Self { inner, part, unread } = self.get_mut();
        if unread.is_empty() {
            let start = buffer.filled().len();
            ready!(Pin::new(inner).poll_read(ctx, buffer))?;
            let mut part = locked(part);
            if *part != Part::Rest {
                *unread = escape(&mut part, &buffer.filled()[start..]).into();
                buffer.set_filled(start);
            }
        }

        let count = unread.len().min(buffer.remaining());
        buffer.put_slice(&unread.split_to(count));
        Poll::Ready(Ok(()))
    }
}

fn escape(part: &mut Part, bytes: &[u8]) -> Vec<u8> {
    let mut escaped = Vec::with_capacity(bytes.len());
    for &byte in bytes {
        *part = match (*part, byte) {
            (Part::Method, b'A'..=b'Z') => Part::Method,
            (Part::Method, b' ') | (Part::Target, b'!'..) => Part::Target,
            _ => Part::Rest,
        };
        if *part == Part::Target && matches!(byte, b'"' | b'#' | b'<' | b'>' | b'`' | 0x80..) {
            escaped.extend(percent_encoding::percent_encode_byte(byte).bytes());
        } else {
            escaped.push(byte);
        }
    }
    escaped
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changes_only_the_target_however_it_arrives() {
        let request = b"POST /a?b={\"<\"} HTTP/1.1\r\nC: \"\r\n\r\nGET /\"";
        for size in 1..=request.len() {
            let mut part = Part::Method;
            let escaped: Vec<u8> = request.chunks(size).flat_map(|chunk| escape(&mut part, chunk)).collect();
            assert_eq!(escaped, b"POST /a?b={%22%3C%22} HTTP/1.1\r\nC: \"\r\n\r\nGET /\"");
        }
    }
}
