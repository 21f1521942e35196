//! Blobs by digest, from and for other stores. Names play no part here: what a source sends is verified, so any may be
//! asked.

use std::fs::File;
use std::ops::Range;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use coracle_http_client::STALL_TIMEOUT;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use futures::{StreamExt, TryStreamExt};
use http::header::{ACCEPT_RANGES, CONTENT_RANGE};
use http::{Response, StatusCode, Uri};
use hyper::body::Incoming;
use tokio::sync::Semaphore;

use crate::http::next_chunk;
use crate::manifest::{Descriptor, Document};
use crate::pull::Content;
use crate::ranges::{Body, Further};
use crate::registry::{Failures, Repository};
use crate::session::Session;
use crate::store::DOCUMENT_BYTES_MAX;
use crate::{Digest, Error, ImageConfig, ImageRecord, ImageStore, PullOptions, Reference, Result, blocking};

/// The bytes of a blob, as they arrive.
pub type Chunks = BoxStream<'static, Result<Bytes>>;

/// Something that has blobs, such as another node.
pub trait BlobSource: Send + Sync {
    /// Starts to read a blob at `offset`. After an [`Error::Registry`] among the chunks, the rest is asked for again.
    fn open<'a>(&'a self, digest: &'a Digest, offset: u64) -> BoxFuture<'a, Result<Chunks>>;
}

/// An image to copy from a [`BlobSource`].
#[derive(Clone, Copy)]
pub struct Wanted<'a> {
    /// The digest of its manifest, which determines all its content.
    pub manifest: &'a Digest,
    /// The names to give it.
    pub names: &'a [Reference],
    /// Downloads even the blobs that the store has. Otherwise the author of the manifest could make content that it has
    /// never seen part of the image.
    pub downloads_all: bool,
}

/// Where the layers of a pull come from.
#[derive(Clone, Copy)]
pub(crate) enum Supplier<'a> {
    Registry(&'a Repository<'a>),
    Peer(&'a dyn BlobSource),
}

/// The response to a request for a layer.
pub(crate) struct Sending<'a> {
    /// The offset at which the chunks begin. They may end early.
    pub start: u64,
    pub chunks: Body<'a>,
    /// The endpoint that has responded, unless it is another node.
    pub session: Option<&'a Session<'a>>,
    pub further: Option<Further<'a>>,
}

/// The requests of one download over further connections.
pub(crate) struct RangeRequests<'a> {
    dir: &'a Path,
    connections: &'a Semaphore,
    were_sent: AtomicBool,
    is_stopped: AtomicBool,
}

impl<'a> Sending<'a> {
    pub fn from_node(start: u64, chunks: Chunks) -> Self {
        Self { start, chunks, session: None, further: None }
    }
}

impl<'a> Supplier<'a> {
    /// Starts to download a layer at `offset`, from an endpoint that is not in `excluded`.
    pub async fn layer(
        self,
        layer: &Descriptor,
        offset: u64,
        excluded: &Failures,
        ranges: &'a RangeRequests<'a>,
    ) -> Result<Sending<'a>> {
        let (session, response) = match self {
            Self::Peer(source) => {
                return Ok(Sending::from_node(offset, unless_stalled(source.open(&layer.digest, offset).await?)));
            }
            Self::Registry(repository) => repository.layer(layer, offset, excluded).await?,
        };
        let is_partial = response.status() == StatusCode::PARTIAL_CONTENT;
        let start = start_of(&response).unwrap_or(if is_partial { offset } else { 0 });

        // Most registries serve ranges without announcing them. Source: RFC 9110 section 14.3.
        let has_no_ranges = response.headers().get(ACCEPT_RANGES).is_some_and(|unit| unit == "none");
        // Parts come from the same URL, which spares the registry a redirect for each.
        let further = match response.extensions().get::<Uri>().cloned() {
            Some(uri) if !has_no_ranges => Some(Further {
                open: Box::new(move |range| ranges.open(session, uri.clone(), range)),
                connections: ranges.connections,
                dir: ranges.dir,
            }),
            _ => None,
        };
        Ok(Sending { start, chunks: chunks_of(response), session: Some(session), further })
    }
}

impl<'a> RangeRequests<'a> {
    pub fn new(dir: &'a Path, connections: &'a Semaphore) -> Self {
        Self { dir, connections, were_sent: false.into(), is_stopped: false.into() }
    }

    pub fn were_sent(&self) -> bool {
        self.were_sent.load(Ordering::Relaxed)
    }

    /// Leaves the rest of the download to one connection.
    pub fn stop(&self) {
        self.is_stopped.store(true, Ordering::Relaxed);
    }

    /// A request that does not get its range is not repeated, and is the last.
    fn open(&'a self, session: &'a Session<'a>, uri: Uri, range: Range<u64>) -> Option<Body<'a>> {
        if self.is_stopped.load(Ordering::Relaxed) || session.is_rate_limited() {
            return None;
        }

        let request = async move {
            self.were_sent.store(true, Ordering::Relaxed);
            let start = range.start;
            let response = session.request_range(uri, range).await?;
            let status = response.status();
            if status != StatusCode::PARTIAL_CONTENT || start_of(&response) != Some(start) {
                return Err(Error::Registry(format!("the registry did not send the requested range: {status}")));
            }
            Ok(chunks_of(response))
        };
        Some(futures::stream::once(request).inspect_err(|_| self.stop()).try_flatten().boxed())
    }
}

impl ImageStore {
    /// Copies and unpacks an image, or the parts of it that are missing. Every blob is checked against its digest.
    pub async fn copy_from(
        &self,
        source: &dyn BlobSource,
        wanted: Wanted<'_>,
        options: &PullOptions,
    ) -> Result<ImageRecord> {
        let manifest_bytes = document(source, wanted.manifest).await?;
        let Document::Manifest(manifest) = Document::parse(&manifest_bytes)? else {
            return Err(Error::Corrupt(format!("{} is an index, not the manifest of an image", wanted.manifest)));
        };
        let config = document(source, &manifest.config.digest).await?;
        let content = Content { manifest: *manifest, manifest_bytes, config, downloads_all: wanted.downloads_all };
        self.pull_content(Supplier::Peer(source), content, wanted.names.to_vec(), options).await
    }

    /// Opens the manifest, the configuration or the archive of a layer of an image. Fails for any other blob. Blocks.
    pub fn open_blob_of(&self, image: &ImageRecord, digest: &Digest) -> Result<File> {
        if ![&image.id, &image.manifest].contains(&digest) {
            let manifest = self.manifest(image)?;
            let ImageConfig { rootfs, .. } = self.image_config(&image.id)?;
            if !manifest.filesystem_layers(rootfs.diff_ids.len())?.iter().any(|layer| layer.digest == *digest) {
                return Err(Error::NotFound(format!("blob {digest} is not part of image {}", image.id)));
            }
            self.archive_size(digest)?;
        }
        self.open_blob(digest)
    }

    /// Gives names to the image `id` and returns it, if the store has it complete.
    pub async fn name_if_present(&self, id: &Digest, names: &[Reference]) -> Result<Option<ImageRecord>> {
        let store = self.clone();
        let id = id.clone();
        let names = names.to_vec();
        blocking(move || store.add_names_if_present(id.as_str(), &names, false)).await
    }
}

/// Downloads and verifies a manifest or a configuration.
async fn document(source: &dyn BlobSource, digest: &Digest) -> Result<Vec<u8>> {
    let mut chunks = unless_stalled(source.open(digest, 0).await?);
    let mut content = Vec::new();
    while let Some(chunk) = chunks.try_next().await? {
        content.extend_from_slice(&chunk);
        if content.len() as u64 > DOCUMENT_BYTES_MAX {
            return Err(Error::TooLarge(format!("blob {digest} has more than {DOCUMENT_BYTES_MAX} bytes")));
        }
    }
    if !digest.matches(&content) {
        return Err(Error::Corrupt(format!("blob does not match its digest {digest}")));
    }
    Ok(content)
}

fn unless_stalled(chunks: Chunks) -> Chunks {
    let next = |mut chunks: Chunks| async move {
        let chunk = tokio::time::timeout(STALL_TIMEOUT, chunks.try_next()).await;
        let chunk = chunk.map_err(|_| Error::Registry("the other side stopped sending".into()))??;
        Ok(chunk.map(|chunk| (chunk, chunks)))
    };
    futures::stream::try_unfold(chunks, next).boxed()
}

/// Returns the first position in a response's `Content-Range`.
fn start_of(response: &Response<Incoming>) -> Option<u64> {
    let range = response.headers().get(CONTENT_RANGE)?.to_str().ok()?;
    range.strip_prefix("bytes ")?.split_once('-')?.0.parse().ok()
}

fn chunks_of(response: Response<Incoming>) -> Chunks {
    let next = |mut body| async move { Ok(next_chunk(&mut body).await?.map(|chunk| (chunk, body))) };
    futures::stream::try_unfold(response.into_body(), next).boxed()
}
