//! Transports that carry requests to the API server.

use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use coracle_api_meta::Gvr;
use http::{Request, Response};
use http_body_util::{BodyExt, Full, combinators::UnsyncBoxBody};
use tokio_util::sync::CancellationToken;

/// The cause of a transport failure, of any type.
pub type BoxError = Box<dyn std::error::Error + Send + Sync>;
/// A response body, buffered or streamed.
pub type Body = UnsyncBoxBody<Bytes, BoxError>;

/// Creates a body from bytes in memory.
pub fn full_body(bytes: impl Into<Bytes>) -> Body {
    Full::new(bytes.into()).map_err(|never| match never {}).boxed_unsync()
}

/// The request could not be sent or the response was not received.
#[derive(Debug, thiserror::Error)]
#[error("{context}")]
pub struct TransportError {
    /// What was being attempted.
    pub context: String,
    /// The underlying error, if there is one.
    #[source]
    pub source: Option<BoxError>,
}

impl TransportError {
    /// Wraps `source` with what was being attempted.
    pub fn new(context: impl Into<String>, source: impl Into<BoxError>) -> Self {
        Self { context: context.into(), source: Some(source.into()) }
    }

    /// Creates an error that has no underlying cause.
    pub fn plain(context: impl Into<String>) -> Self {
        Self { context: context.into(), source: None }
    }

    /// Returns whether no trusted CA issued the server's certificate.
    #[must_use]
    pub fn is_unknown_authority(&self) -> bool {
        // Another CA of the same name shows as a bad signature.
        use rustls::CertificateError::{BadSignature, UnknownIssuer};
        matches!(self.tls_error(), Some(rustls::Error::InvalidCertificate(UnknownIssuer | BadSignature)))
    }

    fn tls_error(&self) -> Option<&rustls::Error> {
        self.source.as_ref()?.downcast_ref::<std::io::Error>()?.get_ref()?.downcast_ref()
    }

    /// Returns a copy for another request that failed with this one. Only a TLS error keeps its type.
    pub(crate) fn duplicate(&self) -> Self {
        let source: Option<BoxError> = match self.tls_error() {
            Some(error) => Some(std::io::Error::other(error.clone()).into()),
            None => self.source.as_ref().map(|source| source.to_string().into()),
        };
        Self { context: self.context.clone(), source }
    }
}

/// Carries one request to the API server. The URI of a request is path and query only.
#[async_trait]
pub trait Transport: Send + Sync + 'static {
    /// Returns once the response's head has arrived. An HTTP error status is a response, not an error.
    async fn send(&self, request: Request<Bytes>) -> Result<Response<Body>, TransportError>;

    /// The server's host label in metrics.
    fn authority(&self) -> &str {
        "in-process"
    }

    /// Reports that the server does not respond. Further requests use a new connection, to the next server if there are
    /// several.
    fn fail_over(&self) {}

    /// Returns the server's own buffer of an object that it has sent as `json`, if the server is in this process and still
    /// has that version. A cache keeps it instead of a copy. It may have `kind` and `apiVersion` where `json` lacks them.
    fn stored(&self, _gvr: &Gvr, _namespace: &str, _name: &str, _json: &[u8]) -> Option<Bytes> {
        None
    }

    /// Sends a protocol upgrade request. A 101 response carries `hyper::upgrade::OnUpgrade` in its extensions.
    async fn send_upgrade(&self, request: Request<Bytes>) -> Result<Response<Body>, TransportError> {
        self.send(request).await
    }
}

/// Fails all requests once its token is cancelled.
pub(crate) struct Fenced {
    pub inner: Arc<dyn Transport>,
    pub token: CancellationToken,
}

#[async_trait]
impl Transport for Fenced {
    async fn send(&self, request: Request<Bytes>) -> Result<Response<Body>, TransportError> {
        if self.token.is_cancelled() {
            return Err(TransportError::plain("the component has stopped"));
        }
        self.inner.send(request).await
    }

    fn authority(&self) -> &str {
        self.inner.authority()
    }

    fn fail_over(&self) {
        self.inner.fail_over();
    }

    fn stored(&self, gvr: &Gvr, namespace: &str, name: &str, json: &[u8]) -> Option<Bytes> {
        self.inner.stored(gvr, namespace, name, json)
    }
}
