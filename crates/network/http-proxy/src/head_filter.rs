//! Repairs the header lines that nginx accepts and hyper rejects. Source: nginx's `ngx_http_parse_header_line`.
//!
//! hyper's own lenient mode would also skip `Content-Length : 5`, and so disagree with the sender about the end of the
//! message. Here such a line stays as it is, and hyper rejects the message.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use tokio::io::{AsyncRead as _, ReadBuf};

use crate::server::{HEAD_BYTES_MAX, Stream};

/// The letters of the names that decide where a message ends, or where it goes.
const NEVER_REPAIRED: [&[u8]; 5] = [b"contentlength", b"transferencoding", b"connection", b"upgrade", b"host"];

/// Filters the heads of one HTTP/1 connection, and leaves the bodies alone.
#[derive(Default)]
pub(crate) struct HeadFilter {
    next: Next,
    /// How much of the present head has arrived.
    head_bytes: usize,
    /// A line whose end has not arrived.
    partial: Vec<u8>,
    /// Filtered bytes that the reader has not taken.
    unread: Bytes,
}

/// What the next byte belongs to.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Next {
    RequestLine,
    StatusLine,
    Header,
    /// A header of a response such as 103, which another head follows.
    InterimHeader,
    #[default]
    Body,
}

impl HeadFilter {
    /// Reads from `stream`. When bytes arrive, `start` says whether they begin a message.
    pub fn poll_read(
        &mut self,
        stream: &mut Box<dyn Stream>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
        mut start: impl FnMut() -> Option<Next>,
    ) -> Poll<io::Result<()>> {
        let filled = buffer.filled().len();
        while self.unread.is_empty() {
            ready!(Pin::new(&mut *stream).poll_read(context, buffer))?;
            if buffer.filled().len() == filled {
                return Poll::Ready(Ok(()));
            }

            if let Some(next) = start() {
                self.next = next;
                self.head_bytes = 0;
            }
            let Some(replacement) = self.filter(&buffer.filled()[filled..]) else { return Poll::Ready(Ok(())) };
            self.unread = replacement.into();
            buffer.set_filled(filled);
        }

        buffer.put_slice(&self.unread.split_to(buffer.remaining().min(self.unread.len())));
        Poll::Ready(Ok(()))
    }

    /// Returns the replacement of the bytes, if they need one.
    fn filter(&mut self, bytes: &[u8]) -> Option<Vec<u8>> {
        let mut replacement = (!self.partial.is_empty()).then(Vec::new);
        let mut done = 0;
        while done < bytes.len() && self.continues_with(bytes[done]) {
            let rest = &bytes[done..];
            let piece = memchr::memchr(b'\n', rest).map_or(rest, |end| &rest[..=end]);
            self.head_bytes += piece.len();

            match (self.take_piece(piece), &mut replacement) {
                (Some(changed), None) => replacement = Some([&bytes[..done], &changed].concat()),
                (changed, Some(all)) => all.extend(changed.as_deref().unwrap_or(piece)),
                (None, None) => {}
            }
            done += piece.len();
        }

        let mut replacement = replacement?;
        if self.next == Next::Body {
            replacement.extend(std::mem::take(&mut self.partial));
            replacement.extend(&bytes[done..]);
        }
        Some(replacement)
    }

    /// Returns whether the byte is part of a head. An oversized head, or another protocol, is left for hyper to judge.
    fn continues_with(&mut self, byte: u8) -> bool {
        if self.head_bytes > HEAD_BYTES_MAX as usize || (self.head_bytes == 0 && !byte.is_ascii_uppercase()) {
            self.next = Next::Body;
        }
        self.next != Next::Body
    }

    /// Takes a line, or a part of one. Returns its replacement, if it needs one.
    fn take_piece(&mut self, piece: &[u8]) -> Option<Vec<u8>> {
        let is_complete = piece.ends_with(b"\n");
        if is_complete && self.partial.is_empty() {
            return self.take_line(piece);
        }

        self.partial.extend(piece);
        if !is_complete {
            return Some(Vec::new());
        }
        let line = std::mem::take(&mut self.partial);
        self.take_line(&line).or(Some(line))
    }

    fn take_line(&mut self, line: &[u8]) -> Option<Vec<u8>> {
        let text = line.strip_suffix(b"\r\n").or_else(|| line.strip_suffix(b"\n"))?;
        self.next = match self.next {
            Next::StatusLine if is_interim(text) => Next::InterimHeader,
            Next::RequestLine | Next::StatusLine => Next::Header,
            _ if !text.is_empty() => return repair(text),
            Next::InterimHeader => Next::StatusLine,
            Next::Header | Next::Body => Next::Body,
        };
        None
    }
}

fn is_interim(status_line: &[u8]) -> bool {
    status_line.get("HTTP/1.1 ".len()..).is_some_and(|status| status.starts_with(b"1") && !status.starts_with(b"101"))
}

/// Drops a header whose name is no token, and replaces the control characters of a value with spaces.
fn repair(line: &[u8]) -> Option<Vec<u8>> {
    let has_valid_name = line.iter().find(|byte| !is_token(**byte)) == Some(&b':');
    // Unlike `any`, this is vectorized.
    let has_controls = line.iter().fold(false, |found, byte| found | is_control(*byte));
    if has_valid_name && !has_controls {
        return None;
    }

    let name = line.split(|byte| *byte == b':').next()?;
    let letters = Vec::from_iter(name.iter().filter(|byte| byte.is_ascii_alphabetic()).map(u8::to_ascii_lowercase));
    let is_ambiguous = name.iter().any(|byte| *byte == b' ' || byte.is_ascii_control())
        || line.iter().any(|byte| matches!(byte, b'\r' | 0))
        || NEVER_REPAIRED.contains(&&letters[..]);
    if is_ambiguous {
        return None;
    }

    let repaired = line.iter().map(|&byte| if is_control(byte) { b' ' } else { byte }).chain(*b"\r\n");
    Some(if has_valid_name { repaired.collect() } else { Vec::new() })
}

/// Source: RFC 9110, section 5.6.2.
fn is_token(byte: u8) -> bool {
    matches!(byte, b'^'..=b'z' | b'A'..=b'Z' | b'0'..=b'9' | b'#'..=b'\'' | b'-' | b'!' | b'*' | b'+' | b'.' | b'|' | b'~')
}

fn is_control(byte: u8) -> bool {
    byte.is_ascii_control() && byte != b'\t'
}

#[cfg(test)]
mod tests {
    use super::*;

    fn filtered(input: &str, piece_bytes: usize) -> String {
        let mut filter = HeadFilter { next: Next::StatusLine, ..HeadFilter::default() };
        let pieces = input.as_bytes().chunks(piece_bytes);
        String::from_utf8(pieces.flat_map(|piece| filter.filter(piece).unwrap_or(piece.to_vec())).collect()).unwrap()
    }

    #[track_caller]
    fn check(input: &str, expected: &str) {
        for piece_bytes in 1..=input.len() {
            assert_eq!(filtered(input, piece_bytes), expected, "{piece_bytes}");
        }
    }

    #[test]
    fn repairs_heads_and_no_bodies_wherever_they_are_split() {
        check(
            "HTTP/1.1 103 \r\né: 1\r\n\r\nHTTP/1.1 200 OK\r\na[0]: 1\r\nB: \x01\t2\nword\r\nC: 3\n\na[0]: \x01\r\n",
            "HTTP/1.1 103 \r\n\r\nHTTP/1.1 200 OK\r\nB:  \t2\r\nC: 3\n\na[0]: \x01\r\n",
        );
        for unchanged in ["HTTP/1.1 101 \r\n\r\nA\r\na[0]: 1\r\n", "\r\nA\r\na[0]: 1\r\n", "\x16\x03"] {
            check(unchanged, unchanged);
        }
    }

    #[test]
    fn leaves_ambiguous_lines_for_hyper_to_reject() {
        for line in [
            "Content-Length : 1",
            "Content-Length\u{a0}: 1",
            "Content-Length",
            "Transfer-Encoding: \x0bchunked",
            " folded",
            "a[0]: 1\rContent-Length: 1",
            "A: \0",
        ] {
            let head = format!("HTTP/1.1 200 OK\r\n{line}\r\n\r\n");
            check(&head, &head);
        }
    }

    #[test]
    fn holds_and_drops_no_more_than_a_head() {
        let endless = "A".repeat(2 * HEAD_BYTES_MAX as usize);
        assert_eq!(filtered(&endless, 1000), endless);
        assert!(filtered(&"A[]\n".repeat(HEAD_BYTES_MAX as usize), 1000).len() > endless.len());
    }
}
