//! The connection of a kubelet that starts its static pods before it has credentials, or without an API server.

use std::sync::{Arc, OnceLock};

use async_trait::async_trait;
use coracle_client::{Body, Client, Transport, TransportError, full_body};
use http::{Method, Request, Response};
use hyper::body::Bytes;
use tokio_util::sync::CancellationToken;

/// Holds all requests back until [`Self::connect`] is called.
#[derive(Default)]
pub(super) struct LateTransport {
    inner: OnceLock<Arc<dyn Transport>>,
    connected: CancellationToken,
}

impl LateTransport {
    pub(super) fn connect(&self, client: &Client) {
        self.inner.get_or_init(|| client.transport().clone());
        self.connected.cancel();
    }
}

#[async_trait]
impl Transport for LateTransport {
    async fn send(&self, request: Request<Bytes>) -> Result<Response<Body>, TransportError> {
        self.connected.cancelled().await;
        self.inner.get().ok_or_else(|| TransportError::plain("the kubelet has no credentials"))?.send(request).await
    }

    fn authority(&self) -> &str {
        self.inner.get().map_or("", |inner| inner.authority())
    }

    fn fail_over(&self) {
        if let Some(inner) = self.inner.get() {
            inner.fail_over();
        }
    }
}

/// Stands for the API server that a standalone kubelet lacks.
pub(super) struct NoApiServer;

#[async_trait]
impl Transport for NoApiServer {
    async fn send(&self, request: Request<Bytes>) -> Result<Response<Body>, TransportError> {
        // Informers wait quietly, and Events are dropped instead of being retried.
        if request.method() == Method::GET {
            return std::future::pending().await;
        }
        if request.uri().path().split('/').any(|part| part == "events") {
            return Ok(Response::new(full_body("{}")));
        }
        Err(TransportError::plain("the kubelet has no API server"))
    }
}
