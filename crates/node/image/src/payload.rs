//! Request bodies that can be sent more than once.

use std::io;
use std::path::PathBuf;

use bytes::Bytes;
use coracle_host::Context;
use futures::TryStreamExt;
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt, Full, StreamBody};
use hyper::body::Frame;
use tokio::io::AsyncReadExt;

use crate::compression::BUFFER_BYTES;
use crate::{Digest, Progress, Result, Transfer};

#[derive(Clone)]
pub(crate) enum Payload {
    Bytes(Bytes),
    Blob { path: PathBuf, digest: Digest, size: u64, progress: Progress },
}

impl Default for Payload {
    fn default() -> Self {
        Self::Bytes(Bytes::new())
    }
}

impl Payload {
    pub async fn open(self) -> Result<UnsyncBoxBody<Bytes, io::Error>> {
        let (path, digest, total, progress) = match self {
            Self::Bytes(bytes) => return Ok(Full::new(bytes).map_err(|never| match never {}).boxed_unsync()),
            Self::Blob { path, digest, size, progress } => (path, digest, size, progress),
        };
        let file = tokio::fs::File::open(&path).await.context(|| format!("open {}", path.display()))?;
        let chunks = futures::stream::try_unfold(file, |mut file| async move {
            let mut chunk = Vec::with_capacity(BUFFER_BYTES);
            let count = file.read_buf(&mut chunk).await?;
            io::Result::Ok((count > 0).then(|| (Bytes::from(chunk), file)))
        });
        let mut done = 0;
        let frames = chunks.map_ok(move |chunk| {
            done += chunk.len() as u64;
            progress.report(&digest, Transfer::Bytes { done, total });
            Frame::data(chunk)
        });
        Ok(StreamBody::new(frames).boxed_unsync())
    }
}
