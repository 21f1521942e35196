//! Reads a response body from code that blocks, copies what is read, and shows the progress of long transfers.

use std::io::{self, Read, Write};
use std::time::Duration;

use bytes::Bytes;
use coracle_client::Body;
use http_body_util::BodyExt as _;
use indicatif::{ProgressBar, ProgressFinish, ProgressStyle};
use tokio::runtime::Handle;

pub(crate) struct BodyReader {
    body: Body,
    chunk: Bytes,
    runtime: Handle,
    stall_time_max: Duration,
}

impl BodyReader {
    pub fn new(body: Body, stall_time_max: Duration) -> Self {
        Self { body, chunk: Bytes::new(), runtime: Handle::current(), stall_time_max }
    }
}

impl Read for BodyReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.chunk.is_empty() {
            let body = &mut self.body;
            let limit = self.stall_time_max;
            match self.runtime.block_on(async move { tokio::time::timeout(limit, body.frame()).await }) {
                Ok(Some(Ok(frame))) => self.chunk = frame.into_data().unwrap_or_default(),
                Ok(Some(Err(error))) => return Err(io::Error::other(format!("the connection broke: {error}"))),
                Ok(None) => return Ok(0),
                Err(_) => return Err(io::Error::other(format!("nothing has arrived for {} s", limit.as_secs()))),
            }
        }
        let part = self.chunk.split_to(buffer.len().min(self.chunk.len()));
        buffer[..part.len()].copy_from_slice(&part);
        Ok(part.len())
    }
}

/// Copies what is read.
pub(crate) struct Tee<R, W> {
    input: R,
    out: W,
    /// How much was copied.
    pub bytes: u64,
}

impl<R, W> Tee<R, W> {
    pub fn new(input: R, out: W) -> Self {
        Self { input, out, bytes: 0 }
    }
}

impl<R: Read, W: Write> Read for Tee<R, W> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.input.read(buffer)?;
        self.bytes += count as u64;
        self.out.write_all(&buffer[..count]).map(|()| count)
    }
}

/// Returns a bar for `bytes` on standard error, if that is a terminal. It disappears when it is dropped.
pub(crate) fn progress(message: &'static str, bytes: u64) -> ProgressBar {
    let template = "{bar:30} {decimal_bytes:>10} of {decimal_total_bytes}, {eta} left  {wide_msg}";
    let style = ProgressStyle::with_template(template).expect("the template is valid");
    ProgressBar::new(bytes).with_style(style).with_message(message).with_finish(ProgressFinish::AndClear)
}
