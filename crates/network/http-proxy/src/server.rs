//! Accepts clients' connections, and serves them until they end or drain.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use coracle_tasks::{Task, warn_limited};
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Notify;
use tokio_util::sync::{CancellationToken, DropGuard};
use tokio_util::task::TaskTracker;
use tokio_util::task::task_tracker::TaskTrackerToken;

use crate::client_stream::{ClientStream, Turns};
use crate::deadline::{Deadline, Progress};
use crate::peer::Peer;
use crate::pool::Pool;
use crate::shares::Place;
use crate::state::Shared;
use crate::tls::{self, Accepted, Session};
use crate::when_woken::when_woken;
use crate::worker::Worker;
use crate::{handler, proxy_protocol, relay};

pub(crate) const HEAD_BYTES_MAX: u32 = 64 << 10;
pub(crate) const HEADERS_MAX: usize = 1000;
const STREAMS_MAX: u32 = 128;
/// The streams of a connection that may be cancelled in one burst. A further one can close the connection.
pub(crate) const CANCELLED_STREAMS_MAX: usize = 1024;
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);
/// How long a draining connection waits for a request, whose response tells the client that it closes. A close without
/// that notice can cross a request.
const DRAIN_IDLE_TIME: Duration = Duration::from_secs(5);

/// A connection with or without TLS.
pub(crate) trait Stream: AsyncRead + AsyncWrite + Unpin + Send {}

impl<T: AsyncRead + AsyncWrite + Unpin + Send> Stream for T {}

#[derive(Clone)]
pub(crate) struct Server {
    pub shared: Arc<Shared>,
    pub workers: Arc<[Worker]>,
    pub connections: TaskTracker,
}

/// What a connection has from the moment when it is accepted.
pub(crate) struct Context {
    pub shared: Arc<Shared>,
    pub pool: Arc<Pool>,
    pub deadline: Arc<Deadline>,
    pub place: Place,
    _tracked: TaskTrackerToken,
}

/// What the requests of a connection share.
pub(crate) struct Connection {
    pub context: Context,
    pub peer: Peer,
    pub session: Option<Session>,
    pub turns: Turns,
    is_draining: AtomicBool,
    last_request: Notify,
}

impl Server {
    /// Serves the listener until the result is dropped. Its connections then drain.
    pub fn start(&self, listener: &std::net::TcpListener) -> io::Result<DropGuard> {
        listener.set_nonblocking(true)?;
        let listener = TcpListener::from_std(listener.try_clone()?)?;
        let stop = CancellationToken::new();
        Task::until("Ingress listener", &stop, self.clone().run(listener, stop.clone())).spawn();
        Ok(stop.drop_guard())
    }

    /// Hands the connections to the workers in turn.
    async fn run(self, listener: TcpListener, stop: CancellationToken) {
        let tracked = self.connections.token();
        for worker in self.workers.iter().cycle() {
            match listener.accept().await.and_then(|(stream, remote)| Ok((stream.into_std()?, remote))) {
                Ok((stream, remote)) => {
                    let Some(place) = self.shared.pools.admit_connection(remote.ip()) else { continue };
                    let deadline = Arc::new(Deadline::after(self.shared.config.head_timeout));
                    let shared = self.shared.clone();
                    let pool = worker.pool.clone();
                    let context = Context { shared, pool, deadline, place, _tracked: tracked.clone() };
                    // Polling a token takes its lock, so each connection gets its own.
                    let serving = serve_in_time(stream, remote, context, stop.child_token());
                    Task::request("Ingress connection", serving).spawn_on(&worker.runtime);
                }
                Err(error) => {
                    warn_limited!(%error, "failed to accept a connection");
                    tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                }
            }
        }
    }
}

impl Connection {
    /// Returns whether the connection drains. It then takes no request after those in flight.
    pub fn finish_if_draining(&self) -> bool {
        let is_draining = self.is_draining.load(Ordering::Relaxed);
        if is_draining {
            self.last_request.notify_one();
        }
        is_draining
    }
}

async fn serve_in_time(stream: std::net::TcpStream, remote: SocketAddr, context: Context, stop: CancellationToken) {
    let deadline = context.deadline.clone();
    let revoked = context.place.revoked.clone();
    tokio::select! {
        biased;
        () = when_woken(revoked.cancelled()) => {}
        result = serve(stream, remote, context, stop) => {
            if let Err(error) = result {
                tracing::debug!(%error, client = %remote, "client connection failed");
            }
        }
        () = when_woken(deadline.expired()) => {}
    }
}

async fn serve(
    stream: std::net::TcpStream,
    mut remote: SocketAddr,
    context: Context,
    stop: CancellationToken,
) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let mut local = stream.local_addr()?;
    let mut stream = TcpStream::from_std(stream)?;
    let config = &context.shared.config;
    if let Some((port, listener)) = config.published.iter().find(|(_, it)| it.address == local) {
        local.set_port(*port);
        remote = Box::pin(proxy_protocol::read_from_relay(&mut stream, listener.key)).await?;
    }

    let (is_proxied, is_tls) = {
        let state = context.shared.state();
        let is_proxied = state.settings.proxy_protocol.iter().any(|range| range.contains(remote.ip()));
        (is_proxied, state.listeners.get(&local.port()).ok_or(io::ErrorKind::ConnectionAborted)?.tls)
    };
    if is_proxied {
        remote = Box::pin(proxy_protocol::read(&mut stream)).await?.unwrap_or(remote);
    }
    let peer = Peer::new(remote, local, is_tls).map_err(io::Error::other)?;
    let (stream, session): (Box<dyn Stream>, _) = match is_tls {
        false => (Box::new(stream), None),
        true => match Box::pin(tls::accept(stream, &context.shared, peer.local)).await? {
            Accepted::Http(stream, session) => (stream, Some(session)),
            Accepted::Relay { stream, read, route } => {
                return Box::pin(relay::to_backend(stream, &read, &route, &peer, &context)).await;
            }
        },
    };
    let (turns, is_draining, last_request) = Default::default();
    let connection = Arc::new(Connection { context, peer, session, turns, is_draining, last_request });
    let result = serve_http(stream, connection.clone(), stop).await;
    connection.turns.discard_rest().await;
    result
}

async fn serve_http(stream: Box<dyn Stream>, connection: Arc<Connection>, stop: CancellationToken) -> io::Result<()> {
    let stream = TokioIo::new(ClientStream::new(stream, connection.clone()));
    let own = connection.clone();
    let service = hyper::service::service_fn(move |request| {
        // Not in the future, because hyper reads on before it polls that.
        let progress = Progress::of_request(&own, &request);
        let (head, body) = request.into_parts();
        handler::handle(head, body, own.clone(), progress)
    });
    let mut builder = auto::Builder::new(TokioExecutor::new()).preserve_header_case(true).title_case_headers(true);
    builder.http1().max_buf_size(HEAD_BYTES_MAX as usize).max_headers(HEADERS_MAX).writev(false);
    builder.http2().max_header_list_size(HEAD_BYTES_MAX).max_concurrent_streams(STREAMS_MAX);
    builder.http2().max_pending_accept_reset_streams(CANCELLED_STREAMS_MAX);

    let mut serving = std::pin::pin!(builder.serve_connection_with_upgrades(stream, service));
    let drained = async {
        stop.cancelled().await;
        connection.is_draining.store(true, Ordering::Relaxed);
        let _ = tokio::time::timeout(DRAIN_IDLE_TIME, connection.last_request.notified()).await;
    };
    let result = tokio::select! {
        biased;
        () = when_woken(drained) => {
            serving.as_mut().graceful_shutdown();
            serving.await
        }
        result = serving.as_mut() => result,
    };
    result.map_err(io::Error::other)
}
