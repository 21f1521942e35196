//! Both ends of an HTTP/1.1 connection on a stream that the caller opened.
//!
//! hyper is generic over the stream, the body and the handler. All three are boxed here, so that its state machines are
//! compiled once. The API server and the Ingress have their own, which save those allocations.

use std::convert::Infallible;

use bytes::Bytes;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use http_body_util::BodyExt as _;
use http_body_util::combinators::UnsyncBoxBody;
use hyper::body::Incoming;
use hyper::client::conn::http1::{SendRequest, handshake};
use hyper::server::conn::http1::Builder;
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite};

/// Why a body ended early.
pub type BoxError = Box<dyn std::error::Error + Send + Sync>;
/// The body of a message to send.
pub type Body = UnsyncBoxBody<Bytes, BoxError>;
/// Drives a connection until it closes or is upgraded. Dropping it closes the connection.
pub type Connection = BoxFuture<'static, hyper::Result<()>>;
/// Sends the requests of one connection.
pub type Sender = SendRequest<Body>;

/// A byte stream, with or without TLS.
pub trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

/// Boxes a body, which keeps its length.
pub fn body(body: impl hyper::body::Body<Data = Bytes, Error: Into<BoxError>> + Send + 'static) -> Body {
    body.map_err(Into::into).boxed_unsync()
}

/// Starts a client. Its requests make progress only while the connection is polled.
pub fn connect(stream: Box<dyn Stream>) -> BoxFuture<'static, hyper::Result<(Sender, Connection)>> {
    handshake(TokioIo::new(stream))
        .map(|started| started.map(|(sender, connection)| (sender, connection.with_upgrades().boxed())))
        .boxed()
}

/// Answers each request on the stream with `handler`.
pub fn serve<F, B>(
    options: &Builder,
    stream: impl Stream + 'static,
    handler: impl Fn(Request<Incoming>) -> F + Send + 'static,
) -> Connection
where
    F: Future<Output = Response<B>> + Send + 'static,
    B: hyper::body::Body<Data = Bytes, Error: Into<BoxError>> + Send + 'static,
{
    let handler = move |request| handler(request).map(|response| Ok(response.map(body))).boxed();
    serve_boxed(options, Box::new(stream), Box::new(handler))
}

type Handler = dyn Fn(Request<Incoming>) -> BoxFuture<'static, Result<Response<Body>, Infallible>> + Send;

fn serve_boxed(options: &Builder, stream: Box<dyn Stream>, handler: Box<Handler>) -> Connection {
    options.serve_connection(TokioIo::new(stream), hyper::service::service_fn(handler)).with_upgrades().boxed()
}
