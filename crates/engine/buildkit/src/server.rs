//! Serves one HTTP/2 connection, and finds the handler of each call.

use std::sync::Arc;

use bytes::Bytes;
use coracle_grpc::server::{self, Answer, Call, Limits, responses};
use coracle_grpc::{Status, Streaming};
use futures::stream::BoxStream;
use futures::{FutureExt as _, StreamExt as _, TryStreamExt as _};
use prost::Message;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_util::io::{ReaderStream, StreamReader};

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
    let handler = move |request: Call| {
        let build_id = request.metadata.get("buildkit-controlapi-buildid").and_then(|id| id.to_str().ok());
        let build_id = build_id.unwrap_or_default().to_owned();
        route(Caller { host: host.clone(), builds: builds.clone(), build_id }, request)
    };

    let limits = Limits { calls_max: CALLS_MAX, ..Limits::default() };
    // Clients end by closing the connection, at any point.
    server::serve(Box::new(io), limits, Arc::new(handler)).await.ok();
}

pub(crate) fn reply<R: Send + 'static>(message: R) -> Reply<R> {
    Ok(futures::stream::iter([Ok(message)]).boxed())
}

/// Runs work that blocks.
pub(crate) async fn on_thread<T: Send + 'static>(
    work: impl FnOnce() -> anyhow::Result<T> + Send + 'static,
) -> Result<T, Status> {
    let result = coracle_tasks::spawn_blocking(work).await.map_err(|error| Status::internal(error.to_string()))?;
    result.map_err(|error| Status::unknown(format!("{error:#}")))
}

fn route(caller: Caller, request: Call) -> Answer {
    let path = request.path.clone();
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
            std::future::ready(Err(status)).boxed()
        }
    }
}

fn call<Q, R, F>(handler: fn(Caller, Q) -> F, caller: Caller, request: Call) -> Answer
where
    Q: Message + Default + 'static,
    R: Message + 'static,
    F: Future<Output = Reply<R>> + Send + 'static,
{
    Box::pin(async move { handler(caller, request.message().await?).await.map(responses) })
}

/// Serves a session whose connection runs within a call. bake opens one for a context that its targets share.
fn tunnel(sessions: Sessions, request: Call) -> Answer {
    let header = |name: &str| {
        String::from_utf8_lossy(request.metadata.get(name).map_or(&[][..], |it| it.as_bytes())).into_owned()
    };
    let id = header("x-docker-expose-session-uuid");
    let shared_key = header("x-docker-expose-session-sharedkey");
    Box::pin(async move { open_session(sessions, id, shared_key, request.messages()).await.map(responses) })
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
