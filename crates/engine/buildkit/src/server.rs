//! Serves one HTTP/2 connection, and finds the handler of each call.

use std::convert::Infallible;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use futures::{FutureExt as _, StreamExt as _, TryStreamExt as _};
use hyper::body::Incoming;
use hyper_util::rt::{TokioExecutor, TokioIo};
use prost::Message;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_util::io::{ReaderStream, StreamReader};
use tonic::body::Body;
use tonic::{Status, Streaming};
use tonic_prost::ProstCodec;

use crate::control::{self, Builds};
use crate::{Host, Sessions, worker};

/// Each build has three calls open, and a client that cannot open them all would wait forever.
const CALLS_MAX: u32 = 4 * control::BUILDS_MAX as u32;

/// The messages of a response. A unary method has one.
pub(crate) type Reply<R> = Result<BoxStream<'static, Result<R, Status>>, Status>;

/// What a handler knows besides its message.
#[derive(Clone)]
pub(crate) struct Caller {
    pub host: Host,
    pub builds: Arc<Builds>,
    /// The build that a call of LLBBridge belongs to.
    pub build_id: String,
}

/// Answers calls until the client disconnects, which cancels its builds.
pub async fn serve(host: Host, io: impl AsyncRead + AsyncWrite + Send + Unpin + 'static) {
    let builds = Arc::new(Builds::default());
    let service = hyper::service::service_fn(move |request: http::Request<Incoming>| {
        let build_id = request.headers().get("buildkit-controlapi-buildid").and_then(|id| id.to_str().ok());
        let build_id = build_id.unwrap_or_default().to_owned();
        route(Caller { host: host.clone(), builds: builds.clone(), build_id }, request).map(Ok::<_, Infallible>)
    });

    let mut builder = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
    // Clients end by closing the connection, at any point.
    builder.max_concurrent_streams(CALLS_MAX).serve_connection(TokioIo::new(io), service).await.ok();
}

pub(crate) fn reply<R: Send + 'static>(message: R) -> Reply<R> {
    Ok(futures::stream::iter([Ok(message)]).boxed())
}

/// Runs work that blocks.
pub(crate) async fn on_thread<T: Send + 'static>(
    work: impl FnOnce() -> anyhow::Result<T> + Send + 'static,
) -> Result<T, Status> {
    let result = tokio::task::spawn_blocking(work).await.map_err(|error| Status::internal(error.to_string()))?;
    result.map_err(|error| Status::unknown(format!("{error:#}")))
}

fn route(caller: Caller, request: http::Request<Incoming>) -> BoxFuture<'static, http::Response<Body>> {
    let path = request.uri().path().to_owned();
    match path.trim_start_matches("/moby.buildkit.v1.") {
        "Control/Info" => call(worker::info, caller, request),
        "Control/ListWorkers" => call(worker::list, caller, request),
        "Control/DiskUsage" => call(worker::disk_usage, caller, request),
        "Control/Prune" => call(worker::prune, caller, request),
        "Control/Solve" => call(control::solve, caller, request),
        "Control/Session" => tunnel(caller.host.sessions, request),
        "Control/Status" => call(control::status, caller, request),
        "frontend.LLBBridge/Ping" => call(worker::capabilities, caller, request),
        "frontend.LLBBridge/Solve" => call(control::solve_for_client, caller, request),
        "frontend.LLBBridge/Evaluate" => call(control::evaluate, caller, request),
        "frontend.LLBBridge/Return" => call(control::take_result, caller, request),
        method => {
            let status = Status::unimplemented(format!("BuildKit's {method} is not supported by Coracle"));
            std::future::ready(status.into_http()).boxed()
        }
    }
}

fn call<Q, R, F>(
    handler: fn(Caller, Q) -> F,
    caller: Caller,
    request: http::Request<Incoming>,
) -> BoxFuture<'static, http::Response<Body>>
where
    Q: Message + Default + 'static,
    R: Message + 'static,
    F: Future<Output = Reply<R>> + Send + 'static,
{
    let method = Method(Box::new(move |message| handler(caller.clone(), message).boxed()));
    Box::pin(
        async move { tonic::server::Grpc::new(ProstCodec::<R, Q>::default()).server_streaming(method, request).await },
    )
}

/// Serves a session whose connection runs within a call. bake opens one for a context that its targets share.
fn tunnel(sessions: Sessions, request: http::Request<Incoming>) -> BoxFuture<'static, http::Response<Body>> {
    let header = |name: &str| {
        String::from_utf8_lossy(request.headers().get(name).map_or(&[][..], |it| it.as_bytes())).into_owned()
    };
    let id = header("x-docker-expose-session-uuid");
    let shared_key = header("x-docker-expose-session-sharedkey");
    let method: Method<Streaming<Bytes>, Bytes> =
        Method(Box::new(move |input| open_session(sessions.clone(), id.clone(), shared_key.clone(), input).boxed()));
    Box::pin(
        async move { tonic::server::Grpc::new(ProstCodec::<Bytes, Bytes>::default()).streaming(method, request).await },
    )
}

async fn open_session(sessions: Sessions, id: String, shared_key: String, input: Streaming<Bytes>) -> Reply<Bytes> {
    let (writer, output) = tokio::io::duplex(crate::filesync::CHUNK_BYTES);
    let io = tokio::io::join(StreamReader::new(input.map_err(std::io::Error::other)), writer);
    let registration = sessions.open(&id, &shared_key, io).await.map_err(|error| Status::unknown(error.to_string()))?;

    let output = ReaderStream::new(output).map_err(move |error| {
        // The session lasts as long as the response.
        let _open = &registration;
        Status::from(error)
    });
    Ok(output.boxed())
}

/// A handler in the form that tonic calls.
struct Method<Q, R>(Box<dyn Fn(Q) -> BoxFuture<'static, Reply<R>> + Send>);

impl<Q, R: 'static> tower_service::Service<tonic::Request<Q>> for Method<Q, R> {
    type Response = tonic::Response<BoxStream<'static, Result<R, Status>>>;
    type Error = Status;
    type Future = BoxFuture<'static, Result<Self::Response, Status>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Status>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: tonic::Request<Q>) -> Self::Future {
        (self.0)(request.into_inner()).map(|reply| reply.map(tonic::Response::new)).boxed()
    }
}
