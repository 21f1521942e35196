//! One HTTP/2 connection to a gRPC server.

use std::error::Error;
use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use coracle_tasks::Task;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use futures::{Stream, StreamExt as _};
use http::uri::{PathAndQuery, Uri};
use http::{HeaderMap, HeaderName, HeaderValue};
use hyper::client::conn::http2::{Builder, SendRequest};
use hyper_util::rt::{TokioExecutor, TokioIo};
use prost::Message;
use tonic::body::Body;
use tonic::client::Grpc;
use tonic::{Request, Status};

use crate::codec::{RawCodec, decode};
use crate::{MESSAGE_BYTES_MAX, Streaming};

/// A connection that never reconnects: once it breaks, every call fails. Clones share it, and it closes with the last.
#[derive(Clone)]
pub struct Connection {
    transport: Transport,
    origin: Uri,
    response_bytes_max: usize,
}

impl Connection {
    /// Starts HTTP/2 on `io`. `origin` holds the scheme and authority of the requests. The connection runs on the
    /// current runtime.
    pub fn handshake(io: impl coracle_http::Stream + 'static, origin: Uri) -> BoxFuture<'static, Result<Self, Status>> {
        Self::start(Box::new(io), origin)
    }

    fn start(io: Box<dyn coracle_http::Stream>, origin: Uri) -> BoxFuture<'static, Result<Self, Status>> {
        Box::pin(async move {
            let handshake = Builder::new(TokioExecutor::new()).handshake(TokioIo::new(io)).await;
            let (sender, connection) = handshake.map_err(|error| Status::from_error(error.into()))?;
            Task::request("gRPC connection", connection).spawn();
            let transport = Transport { sender, metadata: HeaderMap::new() };
            Ok(Self { transport, origin, response_bytes_max: MESSAGE_BYTES_MAX })
        })
    }

    /// Adds metadata to every call.
    #[must_use]
    pub fn with_metadata(mut self, name: &'static str, value: HeaderValue) -> Self {
        self.transport.metadata.insert(HeaderName::from_static(name), value);
        self
    }

    /// Like [`Self::with_metadata`], but keeps the earlier values of that name.
    #[must_use]
    pub fn with_more_metadata(mut self, name: HeaderName, value: HeaderValue) -> Self {
        self.transport.metadata.append(name, value);
        self
    }

    /// Tells the server to give up on every call after `timeout`. The caller enforces its own limit.
    #[must_use]
    pub fn with_deadline(self, timeout: std::time::Duration) -> Self {
        let mut request = Request::new(());
        request.set_timeout(timeout.min(std::time::Duration::from_secs(u32::MAX.into())));
        match request.into_parts().0.into_headers().remove("grpc-timeout") {
            Some(value) => self.with_metadata("grpc-timeout", value),
            None => self,
        }
    }

    /// Sets the size limit of a response message.
    #[must_use]
    pub fn with_response_bytes_max(self, response_bytes_max: usize) -> Self {
        Self { response_bytes_max, ..self }
    }

    /// Returns whether the connection is known to be broken.
    #[must_use]
    pub fn is_closed(&self) -> bool {
        self.transport.sender.is_closed()
    }

    /// Calls a unary method. `path` is `/package.Service/Method`.
    pub async fn unary<Q, R>(&self, path: &'static str, request: Q) -> Result<R, Status>
    where
        Q: Message + 'static,
        R: Message + Default + 'static,
    {
        decode(self.unary_encoded(path, request.encode_to_vec()).await?)
    }

    /// Calls a method that streams in both directions. The call lasts until `requests` has ended and the responses are
    /// dropped.
    pub async fn streaming<Q, R>(
        &self,
        path: &'static str,
        requests: Pin<Box<dyn Stream<Item = Q> + Send>>,
    ) -> Result<Streaming<R>, Status>
    where
        Q: Message + 'static,
        R: Message + Default + 'static,
    {
        let requests = requests.map(|request| request.encode_to_vec()).boxed();
        self.streaming_encoded(path, requests).await.map(Streaming::new)
    }

    fn unary_encoded(&self, path: &'static str, request: Vec<u8>) -> BoxFuture<'_, Result<Bytes, Status>> {
        let path = PathAndQuery::from_static(path);
        Box::pin(async move { Ok(self.client().unary(Request::new(request), path, RawCodec).await?.into_inner()) })
    }

    fn streaming_encoded(
        &self,
        path: &'static str,
        requests: BoxStream<'static, Vec<u8>>,
    ) -> BoxFuture<'_, Result<tonic::Streaming<Bytes>, Status>> {
        let path = PathAndQuery::from_static(path);
        Box::pin(async move { Ok(self.client().streaming(Request::new(requests), path, RawCodec).await?.into_inner()) })
    }

    fn client(&self) -> Grpc<Transport> {
        Grpc::with_origin(self.transport.clone(), self.origin.clone())
            .max_decoding_message_size(self.response_bytes_max)
    }
}

/// Returns the server's message or, if the connection failed, the root cause.
#[must_use]
pub fn describe(status: &Status) -> String {
    let cause = std::iter::successors(status.source(), |&error| error.source()).last();
    cause.map_or_else(|| status.message().to_owned(), ToString::to_string)
}

#[derive(Clone)]
struct Transport {
    sender: SendRequest<Body>,
    metadata: HeaderMap,
}

impl tower_service::Service<http::Request<Body>> for Transport {
    type Response = http::Response<hyper::body::Incoming>;
    type Error = hyper::Error;
    type Future = Pin<Box<dyn Future<Output = hyper::Result<Self::Response>> + Send>>;

    /// hyper queues requests, and fails them if the connection is closed.
    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<hyper::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, mut request: http::Request<Body>) -> Self::Future {
        request.headers_mut().extend(self.metadata.clone());
        Box::pin(self.sender.send_request(request))
    }
}
