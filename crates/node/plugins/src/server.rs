//! Serves gRPC methods on a Unix socket.

use std::collections::HashMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use coracle_tasks::{Task, warn_limited};
use futures::future::BoxFuture;
use futures::{FutureExt, Stream, TryFutureExt};
use hyper::body::Incoming;
use hyper::server::conn::http2::Builder;
use hyper_util::rt::{TokioExecutor, TokioIo};
use prost::Message;
use tokio::io::BufReader;
use tokio::net::{UnixListener, UnixStream};
use tokio::task::JoinSet;
use tonic::body::Body;
use tonic::server::Grpc;
use tonic::{Request, Response, Status};
use tonic_prost::ProstCodec;

use crate::authority;

/// Further clients wait in the listen queue.
const CONNECTIONS_MAX: usize = 256;
const PIPE_BYTES: usize = 32 << 10;
/// The pause after a failed `accept`, which usually means that descriptors ran out.
const ACCEPT_RETRY: Duration = Duration::from_millis(100);

type Method = Arc<dyn Fn(http::Request<Incoming>) -> BoxFuture<'static, http::Response<Body>> + Send + Sync>;

/// A set of gRPC methods by path. Other paths are answered with `Unimplemented`.
#[derive(Clone, Default)]
pub struct Service {
    methods: HashMap<&'static str, Method>,
}

impl Service {
    /// Adds a unary method. `path` is `/package.Service/Method`.
    #[must_use]
    pub fn unary<Q, R, F>(mut self, path: &'static str, handler: impl Fn(Q) -> F + Send + Sync + 'static) -> Self
    where
        Q: Message + Default + 'static,
        R: Message + 'static,
        F: Future<Output = Result<R, Status>> + Send + 'static,
    {
        let call = Call::new(move |request| handler(request).boxed());
        let method = move |request| {
            let call = call.clone();
            async move { Grpc::new(ProstCodec::<R, Q>::default()).unary(call, request).await }.boxed()
        };
        self.methods.insert(path, Arc::new(method));
        self
    }

    /// Adds a method that streams its responses.
    #[must_use]
    pub fn stream<Q, R, S>(mut self, path: &'static str, handler: impl Fn(Q) -> S + Send + Sync + 'static) -> Self
    where
        Q: Message + Default + 'static,
        R: Message + 'static,
        S: Stream<Item = Result<R, Status>> + Send + 'static,
    {
        let call = Call::new(move |request| futures::future::ok(handler(request)).boxed());
        let method = move |request| {
            let call = call.clone();
            async move { Grpc::new(ProstCodec::<R, Q>::default()).server_streaming(call, request).await }.boxed()
        };
        self.methods.insert(path, Arc::new(method));
        self
    }

    /// Serves clients until the future is dropped, which closes their connections.
    pub async fn serve(self, listener: UnixListener) {
        let (service, mut connections) = (Arc::new(self), JoinSet::new());
        loop {
            tokio::select! {
                Some(_) = connections.join_next() => {}
                accepted = listener.accept(), if connections.len() < CONNECTIONS_MAX => match accepted {
                    Ok((stream, _)) => drop(Task::request("plugin connection", service.clone().serve_connection(stream)).spawn_in(&mut connections)),
                    Err(error) => {
                        warn_limited!(%error, "failed to accept a gRPC connection");
                        tokio::time::sleep(ACCEPT_RETRY).await;
                    }
                },
            }
        }
    }

    async fn serve_connection(self: Arc<Self>, stream: UnixStream) {
        let (from_client, to_client) = stream.into_split();
        let (reader, writer) = tokio::io::simplex(PIPE_BYTES);
        let route = hyper::service::service_fn(move |request: http::Request<Incoming>| {
            let response = match self.methods.get(request.uri().path()) {
                Some(method) => method(request),
                None => {
                    let status = Status::unimplemented(format!("unknown method {}", request.uri().path()));
                    std::future::ready(status.into_http()).boxed()
                }
            };
            response.map(Ok::<_, Infallible>)
        });
        let io = TokioIo::new(tokio::io::join(reader, to_client));
        tokio::select! {
            _ = authority::copy(BufReader::new(from_client), writer) => {}
            _ = Builder::new(TokioExecutor::new()).serve_connection(io, route) => {}
        }
    }
}

/// A handler in the shape that tonic calls.
struct Call<Q, R>(Arc<dyn Fn(Q) -> BoxFuture<'static, Result<R, Status>> + Send + Sync>);

impl<Q, R> Call<Q, R> {
    fn new(handler: impl Fn(Q) -> BoxFuture<'static, Result<R, Status>> + Send + Sync + 'static) -> Self {
        Self(Arc::new(handler))
    }
}

impl<Q, R> Clone for Call<Q, R> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl<Q, R: 'static> tower_service::Service<Request<Q>> for Call<Q, R> {
    type Response = Response<R>;
    type Error = Status;
    type Future = BoxFuture<'static, Result<Response<R>, Status>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Status>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Q>) -> Self::Future {
        (self.0)(request.into_inner()).map_ok(Response::new).boxed()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Code, call, call_stream, connect, listen};

    #[tokio::test]
    async fn serves_unary_and_streaming_methods_at_a_long_path() {
        let dir = tempfile::tempdir().expect("create a directory");
        let socket = dir.path().join("d".repeat(120)).join("a.sock");
        let service = Service::default()
            .unary("/t.T/Echo", |text: String| async { Ok(text) })
            .unary("/t.T/Hang", |(): ()| std::future::pending::<Result<(), Status>>())
            .stream("/t.T/Count", |count: u32| futures::stream::iter((0..count).map(Ok)));
        let server = tokio::spawn(service.serve(listen(&socket).expect("listen")));
        let (wait, text) = (Duration::from_secs(60), "a".repeat(100_000));
        assert_eq!(call::<_, String>(&socket, "/t.T/Echo", text.clone(), wait).await.expect("call"), text);
        let code = |result: Result<(), Status>| result.expect_err("an error").code();
        assert_eq!(code(call(&socket, "/t.T/Other", (), wait).await), Code::Unimplemented);
        assert_eq!(code(call(&socket, "/t.T/Hang", (), Duration::from_millis(20)).await), Code::DeadlineExceeded);
        let connection = connect(&socket).await.expect("connect");
        let mut stream = call_stream::<u32, u32>(&connection, "/t.T/Count", 2).await.expect("call");
        for expected in [Some(0), Some(1), None] {
            assert_eq!(stream.message().await.expect("read"), expected);
        }
        server.abort();
        let _ = server.await;
        assert_eq!(code(call(&socket, "/t.T/Other", (), wait).await), Code::Unavailable);
    }
}
