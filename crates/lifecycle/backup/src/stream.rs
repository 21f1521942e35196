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

    /// Like `take` with `read_to_end`, but copies each byte once, and neither clears nor grows a buffer.
    pub fn read_up_to(mut self, bytes_max: usize) -> io::Result<Vec<u8>> {
        let mut bytes = Vec::with_capacity(bytes_max);
        while bytes.len() < bytes_max {
            let part = self.next_part(bytes_max - bytes.len())?;
            if part.is_empty() {
                break;
            }
            bytes.extend_from_slice(&part);
        }
        Ok(bytes)
    }

    /// Returns no bytes at the end.
    fn next_part(&mut self, bytes_max: usize) -> io::Result<Bytes> {
        while self.chunk.is_empty() {
            let body = &mut self.body;
            let limit = self.stall_time_max;
            match self.runtime.block_on(async move { tokio::time::timeout(limit, body.frame()).await }) {
                Ok(Some(Ok(frame))) => self.chunk = frame.into_data().unwrap_or_default(),
                Ok(Some(Err(error))) => return Err(io::Error::other(format!("the connection broke: {error}"))),
                Ok(None) => break,
                Err(_) => return Err(io::Error::other(format!("nothing has arrived for {} s", limit.as_secs()))),
            }
        }
        Ok(self.chunk.split_to(bytes_max.min(self.chunk.len())))
    }
}

impl Read for BodyReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let part = self.next_part(buffer.len())?;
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
