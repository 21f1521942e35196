//! Streams a backup to S3, in parts if it is large. The object appears only when the upload is complete.

use std::io::{self, Write};
use std::sync::Arc;

use anyhow::{Context as _, Result};
use bytes::Bytes;
use http::Method;
use rusty_s3::S3Action as _;

use super::s3::{self, Bucket, VALIDITY};
use super::{Draft, Verify};

/// The size of the first parts. It doubles every [`PARTS_PER_SIZE`], so that S3's 10,000 parts hold over a terabyte.
const PART_BYTES_MIN: usize = 8 << 20;
const PARTS_PER_SIZE: usize = 1500;
const PARTS_MAX: usize = 10_000;

pub(super) struct Upload {
    bucket: Arc<Bucket>,
    key: String,
    /// Of the multipart upload, from its first part until it is complete.
    id: Option<String>,
    etags: Vec<String>,
    part: Vec<u8>,
    bytes: u64,
}

impl Upload {
    pub fn new(bucket: Arc<Bucket>, key: String) -> Self {
        Self { bucket, key, id: None, etags: Vec::new(), part: Vec::new(), bytes: 0 }
    }

    fn send_part(&mut self) -> Result<()> {
        anyhow::ensure!(self.etags.len() < PARTS_MAX, "it has more than the {PARTS_MAX} parts that S3 allows");
        let (bucket, credentials) = (&self.bucket, self.bucket.credentials()?);
        if self.id.is_none() {
            let url = bucket.api.create_multipart_upload(Some(&credentials), &self.key).sign(VALIDITY);
            // Stores differ in the rest of this document.
            let created = bucket.call(&Method::POST, url.as_str(), &Bytes::new())?;
            self.id = Some(s3::field(&created, "UploadId").context("S3 began no upload")?.to_owned());
        }
        let (id, number) = (self.id.as_deref().unwrap_or_default(), self.etags.len() as u16 + 1);
        let url = bucket.api.upload_part(Some(&credentials), &self.key, number, id).sign(VALIDITY);
        let response = bucket.send(&Method::PUT, url.as_str(), &std::mem::take(&mut self.part).into())?;
        let etag = response.headers().get(http::header::ETAG).context("S3 sent no ETag for a part")?;
        self.etags.push(etag.to_str()?.to_owned());
        Ok(())
    }

    fn complete(&mut self) -> Result<()> {
        let Some(id) = self.id.clone() else {
            let url = self.bucket.api.put_object(Some(&self.bucket.credentials()?), &self.key).sign(VALIDITY);
            return self.bucket.send(&Method::PUT, url.as_str(), &std::mem::take(&mut self.part).into()).map(drop);
        };
        self.send_part()?;
        let (credentials, etags) = (self.bucket.credentials()?, self.etags.iter().map(String::as_str));
        let action = self.bucket.api.complete_multipart_upload(Some(&credentials), &self.key, &id, etags);
        let url = action.sign(VALIDITY);
        s3::check(&self.bucket.call(&Method::POST, url.as_str(), &action.body().into())?)?;
        self.id = None;
        Ok(())
    }
}

impl Write for Upload {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.part.len() >= PART_BYTES_MIN << (self.etags.len() / PARTS_PER_SIZE) {
            self.send_part().map_err(|error| io::Error::other(format!("{error:#}")))?;
        }
        self.part.extend_from_slice(bytes);
        self.bytes += bytes.len() as u64;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Draft for Upload {
    fn finish(mut self: Box<Self>, verify: Verify<'_>) -> Result<u64> {
        self.complete()?;
        let verified = self.bucket.get(&self.key).and_then(|input| verify(input, self.bytes));
        if verified.is_err() {
            self.bucket.delete(&self.key).context("delete the upload, which could not be verified")?;
        }
        verified.context("verify what was written").map(|()| self.bytes)
    }
}

impl Drop for Upload {
    fn drop(&mut self) {
        let (Some(id), Ok(credentials)) = (&self.id, self.bucket.credentials()) else { return };
        let url = self.bucket.api.abort_multipart_upload(Some(&credentials), &self.key, id).sign(VALIDITY);
        // The failure that led here is reported. Parts that stay are no object, and the bucket's lifecycle removes them.
        let _ = self.bucket.send(&Method::DELETE, url.as_str(), &Bytes::new());
    }
}
