//! Reads an object, and continues where it was when a connection breaks.

use std::io::{self, Read};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Result, ensure};
use http::{HeaderValue, StatusCode, header};
use rusty_s3::Method;

use super::Bucket;
use super::request::{BACKOFF, Request};
use crate::stream::BodyReader;

/// How many connections in a row may bring no new byte.
const ATTEMPTS_MAX: u32 = 4;

pub(in crate::location) struct Download {
    bucket: Arc<Bucket>,
    key: String,
    etag: Option<HeaderValue>,
    body: BodyReader,
    offset: u64,
    /// Set when a read fails, or the end of the object cannot be told from that of a connection. Then what was read proves
    /// nothing about what is stored.
    pub(super) is_doubtful: Arc<AtomicBool>,
}

impl Download {
    pub fn begin(bucket: &Arc<Bucket>, key: &str) -> Result<Self> {
        let (head, body) = bucket.send(&Request::new(Method::Get, key, &[]))?.into_parts();
        let etag = head.headers.get(header::ETAG).cloned();
        let is_doubtful = Arc::new(AtomicBool::new(!head.headers.contains_key(header::CONTENT_LENGTH)));
        Ok(Self { bucket: bucket.clone(), key: key.to_owned(), etag, body, offset: 0, is_doubtful })
    }

    fn read_or_resume(&mut self, buffer: &mut [u8]) -> Result<usize> {
        let mut delays = BACKOFF.delays();
        loop {
            match self.body.read(buffer) {
                Err(_) if delays.failures() + 1 < ATTEMPTS_MAX => std::thread::sleep(delays.failed()),
                result => return Ok(result?),
            }
            self.body = self.resume()?;
        }
    }

    fn resume(&self) -> Result<BodyReader> {
        let request = Request { offset: self.offset, ..Request::new(Method::Get, &self.key, &[]) };
        let (head, mut body) = self.bucket.send(&request)?.into_parts();
        ensure!(head.headers.get(header::ETAG) == self.etag.as_ref(), "it was replaced while it was read");
        self.is_doubtful.fetch_or(!head.headers.contains_key(header::CONTENT_LENGTH), Ordering::Relaxed);

        if head.status == StatusCode::PARTIAL_CONTENT {
            let range = head.headers.get(header::CONTENT_RANGE).and_then(|range| range.to_str().ok());
            let is_right = range.is_some_and(|range| range.starts_with(&format!("bytes {}-", self.offset)));
            ensure!(is_right, "S3 sent another range than was requested");
        } else {
            // A server may ignore the range.
            io::copy(&mut (&mut body).take(self.offset), &mut io::sink())?;
        }
        Ok(body)
    }
}

impl Read for Download {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.read_or_resume(buffer).map_err(|error| {
            self.is_doubtful.store(true, Ordering::Relaxed);
            io::Error::other(format!("{error:#}"))
        })?;
        self.offset += count as u64;
        Ok(count)
    }
}
