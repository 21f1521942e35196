//! Pushes an image, and checks credentials. Source: OCI distribution specification 1.1, "Push".

mod compress;

use std::time::{Duration, SystemTime};

use coracle_http_client::url;
use futures::{FutureExt, StreamExt, TryStreamExt};
use http::header::{CONTENT_TYPE, HeaderValue, LOCATION};
use http::{HeaderMap, Method, StatusCode};

use crate::hosts::{self, Endpoint};
use crate::index::add_names;
use crate::manifest::Descriptor;
use crate::payload::Payload;
use crate::retry::{self, Backoff};
use crate::session::{Access, Session, header_value};
use crate::store::parse_manifest;
use crate::{Config, Credentials, Digest, Error, ImageStore, Progress, Reference, Result, Transfer, blocking};

const CONCURRENT_UPLOADS_MAX: usize = 3;

/// The manifest that a push has stored.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Pushed {
    /// The digest by which the image can be pulled from the registry.
    pub digest: Digest,
    /// The size of the manifest itself in bytes, without the layers.
    pub size: u64,
}

/// The end of one upload.
enum Attempt {
    Done,
    /// A new upload may succeed, after the delay that the registry asked for.
    Failed(Error, Option<Duration>),
}

impl ImageStore {
    /// Pushes the image that has the tag `name`. The manifest goes last, so a failed push leaves the tag as it was.
    #[coracle_tasks::boxed]
    pub async fn push(&self, name: &str, credentials: &Credentials, progress: &Progress) -> Result<Pushed> {
        let reference = Reference::parse_tag(name)?;
        let action = format!("failed to push image \"{reference}\"");
        self.push_reference(&reference, credentials, progress).await.map_err(|error| error.during(&action))
    }

    async fn push_reference(
        &self,
        reference: &Reference,
        credentials: &Credentials,
        progress: &Progress,
    ) -> Result<Pushed> {
        let image = self.find(&reference.to_string());
        let image = image.ok_or_else(|| Error::NotFound("no local image has this tag".into()))?;
        let store = self.clone();
        let prepare = move || {
            let image = store.without_placeholders(&image)?;
            let claim = store.claim_image(&image)?;
            Ok((store.compressed_manifest(&image, &claim)?, image, claim))
        };
        let (bytes, image, _claim) = blocking(prepare).await?;
        let manifest = parse_manifest(&bytes)?;
        let server = self.config().push_endpoint(reference).await?;
        let mut session = Session::new(server, self.config(), reference, credentials, true);
        session.access = Access::Push;

        // The first request determines the scheme and the token for the others.
        self.push_blob(&session, &Descriptor::new("", image.id.clone(), 0), &Progress::default()).await?;
        let mut uploads = Vec::new();
        for (index, layer) in manifest.layers.iter().enumerate() {
            let is_repeated = manifest.layers[..index].iter().any(|lower| lower.digest == layer.digest);
            // A foreign layer is not stored in registries.
            if !is_repeated && layer.urls.is_empty() {
                uploads.push(self.push_blob(&session, layer, progress).boxed());
            }
        }
        futures::stream::iter(uploads).buffer_unordered(CONCURRENT_UPLOADS_MAX).try_collect::<()>().await?;

        let pushed = Pushed { digest: Digest::of(&bytes), size: bytes.len() as u64 };
        let path = format!("manifests/{}", reference.target());
        let headers = HeaderMap::from_iter([(CONTENT_TYPE, header_value(manifest.content_type())?)]);
        let body = Payload::Bytes(bytes.into());
        let response = session.request_with_body(&Method::PUT, session.uri(&path)?, &headers, &body).await?;
        if !response.status().is_success() {
            return Err(session.status_error(&Method::PUT, &path, response).await);
        }
        let store = self.clone();
        let name = Reference { tag: None, digest: Some(pushed.digest.clone()), ..reference.clone() };
        blocking(move || store.update_index(|index| add_names(index, &image.id, &[name]))).await?;
        Ok(pushed)
    }

    async fn push_blob(&self, session: &Session<'_>, blob: &Descriptor, progress: &Progress) -> Result<()> {
        let mut backoff = Backoff::default();
        while let Attempt::Failed(error, retry_after) = self.upload(session, blob, progress).await? {
            tracing::debug!(blob = %blob.digest, %error, "an upload failed");
            if !backoff.wait(retry_after).await {
                return Err(error);
            }
        }
        Ok(())
    }

    /// Sends a blob in a new upload, unless the registry has it.
    async fn upload(&self, session: &Session<'_>, blob: &Descriptor, progress: &Progress) -> Result<Attempt> {
        let digest = &blob.digest;
        let no_headers = HeaderMap::new();
        if session.request(&Method::HEAD, &format!("blobs/{digest}"), &no_headers).await?.status().is_success() {
            progress.report(digest, Transfer::Exists);
            return Ok(Attempt::Done);
        }
        let size = self.archive_size(digest)?;
        let uploads = "blobs/uploads/";
        let response = session.request(&Method::POST, uploads, &no_headers).await?;
        if !response.status().is_success() {
            return Err(session.status_error(&Method::POST, uploads, response).await);
        }
        let location = response.headers().get(LOCATION).and_then(|value| value.to_str().ok());
        let location =
            location.ok_or_else(|| Error::Registry("the registry named no location for the upload".into()))?;
        let location = url::join(&session.uri(uploads)?, location)?;
        let separator = if location.query().is_some() { '&' } else { '?' };
        let uri = url::parse(&format!("{location}{separator}digest={}%3A{}", digest.algorithm(), digest.hex()))?;
        let headers = HeaderMap::from_iter([(CONTENT_TYPE, HeaderValue::from_static("application/octet-stream"))]);
        let body =
            Payload::Blob { path: self.blob_path(digest), digest: digest.clone(), size, progress: progress.clone() };
        let response = match session.request_with_body(&Method::PUT, uri, &headers, &body).await {
            Err(error @ Error::Registry(_)) => return Ok(Attempt::Failed(error, None)),
            result => result?,
        };
        let retry_after = retry::retry_after(response.headers(), SystemTime::now());
        match response.status() {
            status if status.is_success() => {
                progress.report(digest, Transfer::Done);
                Ok(Attempt::Done)
            }
            StatusCode::NOT_FOUND | StatusCode::RANGE_NOT_SATISFIABLE => {
                Ok(Attempt::Failed(Error::Registry(format!("the registry lost the upload of {digest}")), None))
            }
            status if retry::is_transient(status, true) => {
                Ok(Attempt::Failed(session.status_error(&Method::PUT, uploads, response).await, retry_after))
            }
            _ => Err(session.status_error(&Method::PUT, uploads, response).await),
        }
    }

    /// Returns the size of a layer's archive, or explains why there is none.
    pub(crate) fn archive_size(&self, digest: &Digest) -> Result<u64> {
        self.blob_path(digest).metadata().map(|metadata| metadata.len()).map_err(|_| {
            Error::NotFound(format!(
                "layer {digest} is stored only unpacked, as earlier releases kept layers: \
                 get the image, or its base image, again with `coracle pull` or `coracle load`"
            ))
        })
    }
}

impl Config {
    /// Checks that `registry` accepts the credentials.
    #[coracle_tasks::boxed]
    pub async fn login(&self, registry: &str, credentials: &Credentials) -> Result<()> {
        let reference = Reference::parse(&format!("{registry}/login"));
        let reference = reference.ok().filter(|reference| reference.registry == registry).ok_or_else(|| {
            Error::InvalidReference(format!("{registry:?} is not a registry, such as registry.example:5000"))
        })?;
        let mut session = Session::new(self.server(&reference).await?, self, &reference, credentials, true);
        session.access = Access::Login;
        let Endpoint { scheme, authority, path, .. } = &session.endpoint;
        let uri = url::parse(&format!("{scheme}://{authority}{path}/"))?;
        let status = session.request_uri(&Method::GET, uri, &HeaderMap::new()).await?.status();
        let message = format!("login attempt to {registry} failed with status: {status}");
        match status {
            status if status.is_success() => Ok(()),
            StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => Err(Error::Denied(message)),
            _ => Err(Error::Registry(message)),
        }
    }

    /// Returns the endpoint of the registry itself, without its mirrors.
    async fn server(&self, reference: &Reference) -> Result<Endpoint> {
        let server = self.endpoints(reference).await?.pop();
        server.ok_or_else(|| Error::Config(format!("no server is configured for {}", reference.registry)))
    }

    /// Returns the registry itself if it may push, or else the first `[host]` of its `hosts.toml` that may.
    async fn push_endpoint(&self, reference: &Reference) -> Result<Endpoint> {
        let mut hosts = self.endpoints(reference).await?;
        let server = hosts.pop();
        server.into_iter().chain(hosts).find(|endpoint| !endpoint.refuses_pushes).ok_or_else(|| {
            Error::Config(format!("the capabilities in the hosts.toml of {} lack \"push\"", reference.registry))
        })
    }

    async fn endpoints(&self, reference: &Reference) -> Result<Vec<Endpoint>> {
        let config = self.clone();
        let registry = reference.registry.clone();
        blocking(move || hosts::endpoints(&config, &registry)).await
    }
}
