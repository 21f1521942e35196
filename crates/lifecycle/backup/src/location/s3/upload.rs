//! Streams a backup to S3, in parts if it is large. The object appears only when the upload is complete.

use std::io::{self, Write};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use anyhow::{Context as _, Result, ensure};
use rusty_s3::Method;

use super::request::{Refusal, Request};
use super::{Bucket, Download};
use crate::location::{Draft, Verify};

const PART_BYTES_MIN: u64 = 8 << 20;
/// A part is held in memory. This allows for S3's largest object, of 5 TiB.
const PART_BYTES_MAX: u64 = 525 << 20;
const PARTS_MAX: u64 = 10_000;
/// A backup may be this many times its estimate, because the blocks that change are in it more than once.
const GROWTH_MAX: u64 = 3;

pub(in crate::location) struct Upload {
    bucket: Arc<Bucket>,
    key: String,
    /// Of the multipart upload, from its first part until it is complete.
    id: Option<String>,
    etags: Vec<String>,
    part: Vec<u8>,
    /// The size of every part but the last. Some stores accept only equal ones.
    pub(super) part_bytes: usize,
    bytes: u64,
}

impl Upload {
    pub fn new(bucket: Arc<Bucket>, key: String) -> Self {
        Self { bucket, key, id: None, etags: Vec::new(), part: Vec::new(), part_bytes: part_bytes(0), bytes: 0 }
    }

    fn send_part(&mut self) -> Result<()> {
        ensure!((self.etags.len() as u64) < PARTS_MAX, "it has more than the {PARTS_MAX} parts that S3 allows");
        if self.id.is_none() {
            let created = self.bucket.call(&Request::new(Method::Post, &self.key, &[("uploads", "")]))?;
            self.id = Some(created.field("UploadId").context("S3 began no upload")?.to_owned());
        }

        let number = (self.etags.len() + 1).to_string();
        let query = [("partNumber", number.as_str()), ("uploadId", self.id.as_deref().unwrap_or_default())];
        let body = std::mem::take(&mut self.part).into();
        let response = self.bucket.send(&Request { body, ..Request::new(Method::Put, &self.key, &query) })?;

        let etag = response.headers().get(http::header::ETAG).context("S3 sent no ETag for a part")?;
        self.etags.push(etag.to_str()?.to_owned());
        Ok(())
    }

    fn complete(&mut self) -> Result<()> {
        let Some(id) = self.id.clone() else {
            let body = std::mem::take(&mut self.part).into();
            return self.bucket.send(&Request { body, ..Request::new(Method::Put, &self.key, &[]) }).map(drop);
        };
        self.send_part()?;

        let etags = self.etags.iter().map(String::as_str);
        let body = self.bucket.api.complete_multipart_upload(None, &self.key, &id, etags).body().into();
        let query = [("uploadId", id.as_str())];
        if let Err(error) = self.bucket.call(&Request { body, ..Request::new(Method::Post, &self.key, &query) }) {
            // An attempt whose response was lost may have completed it.
            let is_gone = error.downcast_ref::<Refusal>().is_some_and(|refusal| refusal.code == "NoSuchUpload");
            if !is_gone || self.bucket.size_of(&self.key)? != Some(self.bytes) {
                return Err(error);
            }
        }
        self.id = None;
        Ok(())
    }

    /// Returns what is wrong with the content, if anything. Fails if that could not be read.
    fn find_damage(&self, verify: Verify<'_>) -> Result<Option<anyhow::Error>> {
        let download = Download::begin(&self.bucket, &self.key)?;
        let is_doubtful = download.is_doubtful.clone();
        match verify(Box::new(download), self.bytes) {
            Err(error) if is_doubtful.load(Ordering::Relaxed) => Err(error),
            result => Ok(result.err()),
        }
    }
}

fn part_bytes(estimate: u64) -> usize {
    (estimate / PARTS_MAX * GROWTH_MAX).next_multiple_of(1 << 20).clamp(PART_BYTES_MIN, PART_BYTES_MAX) as usize
}

impl Write for Upload {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.part.len() == self.part_bytes && !bytes.is_empty() {
            self.send_part().map_err(|error| io::Error::other(format!("{error:#}")))?;
            self.part.reserve_exact(self.part_bytes);
        }

        let count = bytes.len().min(self.part_bytes - self.part.len());
        self.part.extend_from_slice(&bytes[..count]);
        self.bytes += count as u64;
        Ok(count)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Draft for Upload {
    fn prepare_for(&mut self, bytes: u64) {
        self.part_bytes = part_bytes(bytes);
    }

    fn finish(mut self: Box<Self>, verify: Verify<'_>) -> Result<u64> {
        self.complete()?;

        // One download may have been damaged on its way.
        let damage = match self.find_damage(verify) {
            Ok(Some(_)) => self.find_damage(verify),
            other => other,
        };
        let Some(damage) = damage.context(crate::location::Unverified)? else { return Ok(self.bytes) };

        self.bucket.delete(&self.key).with_context(|| format!("delete the upload, which is corrupt ({damage:#})"))?;
        Err(damage.context("verify what was written"))
    }
}

impl Drop for Upload {
    fn drop(&mut self) {
        let Some(id) = &self.id else { return };
        // The failure that led here is reported. Parts that stay are no object, and the bucket's lifecycle removes them.
        let _ = self.bucket.send_once(&Request::new(Method::Delete, &self.key, &[("uploadId", id)]));
    }
}
