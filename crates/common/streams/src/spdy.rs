//! The subset of SPDY/3.1 that Kubernetes uses to multiplex streams over one connection.
//!
//! Flow control windows are not enforced and window updates are ignored: Kubernetes peers never send any, so a sender
//! that waited for them would block forever. Backpressure comes from the connection instead: once the buffer of a slow
//! stream is full, reading from the connection stops.

mod dictionary;
mod frame;
mod headers;
mod session;

pub use frame::{Decoder, FRAME_BYTES_MAX, Frame, Settings, encode};
pub use headers::{HEADER_BYTES_MAX, HeaderReader, HeaderWriter, Headers};
pub use session::{Role, STREAM_CHUNKS_MAX, STREAMS_MAX, Session, Stream, StreamReader, StreamWriter};
