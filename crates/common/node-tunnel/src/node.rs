//! The node's end: connects each stream of a tunnel to a port of the node.

use std::convert::Infallible;
use std::io;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::{HeaderValue, Method, Request, Response, StatusCode};
use http_body_util::Empty;
use hyper::body::Incoming;
use hyper::rt::Executor as _;
use hyper::server::conn::http2::Builder;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, copy, sink, split};
use tokio::net::TcpStream;

use crate::{
    CONNECTION_WINDOW_BYTES, ERROR_HEADER, HEADER_BYTES_MAX, PING_INTERVAL, PING_TIME_MAX, STREAM_WINDOW_BYTES,
    STREAMS_MAX, Scope, Transport,
};

/// How long the node's program may go on after the API server has closed its direction.
const HALF_CLOSE_TIME_MAX: Duration = Duration::from_secs(10);
/// Source: RFC 9113, section 3.4.
const PREFACE_BYTES: usize = 24;

/// Returns the node's own socket for a port. The API server cannot choose the address.
pub type Targets = Arc<dyn Fn(u16) -> SocketAddr + Send + Sync>;

/// Serves a tunnel until it ends. Dropping the future closes it with all its connections.
pub async fn serve(transport: Transport, targets: Targets) -> io::Result<()> {
    let scope = Scope::default();
    let _closes = scope.0.clone().drop_guard();
    let mut builder = Builder::new(scope.clone());
    builder
        .timer(TokioTimer::new())
        .keep_alive_interval(PING_INTERVAL)
        .keep_alive_timeout(PING_TIME_MAX)
        .max_concurrent_streams(STREAMS_MAX)
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .max_header_list_size(HEADER_BYTES_MAX);
    // Pings start only after the preface, which must therefore arrive in time.
    let (mut from_server, to_server) = split(TokioIo::new(transport));
    let mut preface = [0; PREFACE_BYTES];
    tokio::time::timeout(PING_TIME_MAX, from_server.read_exact(&mut preface)).await??;
    let transport = TokioIo::new(tokio::io::join(io::Cursor::new(preface).chain(from_server), to_server));
    let service = hyper::service::service_fn(move |request| respond(request, targets.clone(), scope.clone()));
    builder.serve_connection(transport, service).await.map_err(io::Error::other)
}

async fn respond(
    request: Request<Incoming>,
    targets: Targets,
    scope: Scope,
) -> Result<Response<Empty<Bytes>>, Infallible> {
    let mut response = Response::new(Empty::new());
    let Some(port) = request.uri().port_u16().filter(|_| request.method() == Method::CONNECT) else {
        *response.status_mut() = StatusCode::BAD_REQUEST;
        return Ok(response);
    };
    let target = targets(port);
    match TcpStream::connect(target).await.and_then(|socket| socket.set_nodelay(true).map(|()| socket)) {
        Ok(socket) => scope.execute(splice(hyper::upgrade::on(request), socket)),
        Err(error) => {
            *response.status_mut() = StatusCode::BAD_GATEWAY;
            if let Ok(reason) = HeaderValue::from_str(&error.to_string()) {
                response.headers_mut().insert(ERROR_HEADER, reason);
            }
        }
    }
    Ok(response)
}

/// Either side may disconnect at any time, so errors only end a direction.
async fn splice(stream: OnUpgrade, mut socket: TcpStream) {
    let Ok(stream) = stream.await else { return };
    let (mut from_server, mut to_server) = split(TokioIo::new(stream));
    let (mut from_node, mut to_node) = socket.split();
    let mut inbound = pin!(async {
        if copy(&mut from_server, &mut to_node).await.is_err() {
            // The API server may still be reading the response.
            let _ = copy(&mut from_server, &mut sink()).await;
        }
        let _ = to_node.shutdown().await;
    });
    let mut outbound = pin!(async {
        let _ = copy(&mut from_node, &mut to_server).await;
        let _ = to_server.shutdown().await;
    });
    tokio::select! {
        () = &mut inbound => tokio::time::timeout(HALF_CLOSE_TIME_MAX, outbound).await.unwrap_or_default(),
        () = &mut outbound => inbound.await,
    }
}
