//! Serves the calls of one HTTP/2 connection. On the wire, a unary request or response is a stream of one message.

use std::convert::Infallible;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use futures::{FutureExt as _, Stream, StreamExt as _, TryFutureExt as _, TryStreamExt as _};
use http::HeaderMap;
use hyper::body::Incoming;
use hyper_util::rt::{TokioExecutor, TokioIo};
use prost::Message;
use tonic::Status;

use crate::codec::{RawCodec, decode};
use crate::{MESSAGE_BYTES_MAX, Streaming};

/// The encoded messages of a response.
pub type Responses = BoxStream<'static, Result<Vec<u8>, Status>>;
/// The work on one call.
pub type Answer = BoxFuture<'static, Result<Responses, Status>>;
/// Answers the calls of all methods.
pub type Handler = dyn Fn(Call) -> Answer + Send + Sync;

/// The limits of one connection.
#[derive(Clone, Copy)]
pub struct Limits {
    /// Further calls wait in the client.
    pub calls_max: u32,
    /// The size of one message of a request.
    pub request_bytes_max: usize,
}

impl Default for Limits {
    fn default() -> Self {
        Self { calls_max: 200, request_bytes_max: MESSAGE_BYTES_MAX }
    }
}

/// A call whose messages have not been read yet.
pub struct Call {
    /// `/package.Service/Method`.
    pub path: String,
    /// The request's headers.
    pub metadata: HeaderMap,
    requests: tonic::Streaming<Bytes>,
}

impl Call {
    /// Reads a request of one message. Fails if there is none, or it cannot be decoded.
    pub async fn message<Q: Message + Default>(self) -> Result<Q, Status> {
        decode(self.encoded_message().await?)
    }

    /// Like [`Self::message`], without decoding it.
    pub fn encoded_message(mut self) -> BoxFuture<'static, Result<Bytes, Status>> {
        Box::pin(async move {
            let message = self.requests.message().await?;
            self.requests.trailers().await?;
            message.ok_or_else(|| Status::internal("the request has no message"))
        })
    }

    /// Returns the messages of a streamed request.
    #[must_use]
    pub fn messages<Q: Message + Default>(self) -> Streaming<Q> {
        Streaming::new(self.requests)
    }
}

/// Encodes the messages of a response.
pub fn responses<R: Message>(messages: impl Stream<Item = Result<R, Status>> + Send + 'static) -> Responses {
    messages.map_ok(|message| message.encode_to_vec()).boxed()
}

/// Answers calls, each in its own task, until the client disconnects.
pub fn serve(stream: Box<dyn coracle_http::Stream>, limits: Limits, handler: Arc<Handler>) -> coracle_http::Connection {
    let service = hyper::service::service_fn(move |request: http::Request<Incoming>| {
        let method = Method { handler: handler.clone(), path: request.uri().path().to_owned() };
        let mut grpc = tonic::server::Grpc::new(RawCodec).max_decoding_message_size(limits.request_bytes_max);
        async move { Ok::<_, Infallible>(grpc.streaming(method, request).await) }
    });

    let mut builder = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
    builder.max_concurrent_streams(limits.calls_max).serve_connection(TokioIo::new(stream), service).boxed()
}

/// A handler in the form that tonic calls.
struct Method {
    handler: Arc<Handler>,
    path: String,
}

impl tower_service::Service<tonic::Request<tonic::Streaming<Bytes>>> for Method {
    type Response = tonic::Response<Responses>;
    type Error = Status;
    type Future = BoxFuture<'static, Result<Self::Response, Status>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Status>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: tonic::Request<tonic::Streaming<Bytes>>) -> Self::Future {
        let (metadata, _, requests) = request.into_parts();
        let call = Call { path: self.path.clone(), metadata: metadata.into_headers(), requests };
        (self.handler)(call).map_ok(tonic::Response::new).boxed()
    }
}
