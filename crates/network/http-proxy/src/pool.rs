//! A worker's connections to endpoints.

use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::task::Poll;
use std::time::{Duration, Instant};

use coracle_tasks::{Task, locked};
use foldhash::HashMap;
use http::request::Parts;
use http::{Request, Response};
use hyper::client::conn::{TrySendError, http1, http2};
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::net::{TcpSocket, TcpStream};

use crate::backend_stream::BackendStream;
use crate::backend_tls::Connector;
use crate::body::Body;
use crate::deadline::Progress;
use crate::server::{CANCELLED_STREAMS_MAX, HEAD_BYTES_MAX, HEADERS_MAX, Stream};

/// Below the keep-alive timeouts of common servers, so that few requests meet a connection that is being closed.
const HTTP1_IDLE_TIMEOUT: Duration = Duration::from_millis(1500);
const HTTP2_IDLE_TIMEOUT: Duration = Duration::from_secs(60);
const KEPT_PER_ENDPOINT_MAX: usize = 256;
/// For TLS and the settings of HTTP/2 each, if the timeout for connecting is shorter.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the frames of a cancelled stream are ignored.
const CANCELLED_STREAM_TIME: Duration = Duration::from_secs(10);
const SETTINGS_POLL_DELAY_MAX: Duration = Duration::from_millis(50);

pub(crate) type BoxError = Box<dyn std::error::Error + Send + Sync>;
/// An address, the mark, and the number of the connector if it has TLS.
type Key = (SocketAddr, Option<u32>, Option<u64>);

/// Where and how to connect.
pub(crate) struct Target {
    pub address: SocketAddr,
    pub mark: Option<u32>,
    pub tls: Option<Arc<Connector>>,
    pub timeout: Duration,
}

pub(crate) struct Failure {
    pub error: BoxError,
    /// The body, if nothing of the request was sent.
    pub unsent: Option<Body>,
    /// Whether the endpoint accepted no TCP connection.
    pub is_unreachable: bool,
}

/// Each connection is stored with the time of its last use.
#[derive(Default)]
pub(crate) struct Pool {
    http1: Mutex<HashMap<Key, Vec<(Instant, Sequential)>>>,
    http2: Mutex<HashMap<Key, Vec<(Instant, Multiplexed)>>>,
}

/// An HTTP/1 connection.
struct Sequential {
    sender: http1::SendRequest<Body>,
    /// Shared with its [`BackendStream`].
    expects_head: Arc<AtomicBool>,
}

#[derive(Clone)]
struct Multiplexed {
    sender: http2::SendRequest<Body>,
    /// Shared with its task, because only it knows the limit of streams. `None` once it is closed.
    driver: Arc<Mutex<Option<http2::Connection<TokioIo<Box<dyn Stream>>, Body, TokioExecutor>>>>,
    /// Each stream holds a reference.
    lease: Arc<()>,
}

impl Target {
    fn key(&self) -> Key {
        (self.address, self.mark, self.tls.as_ref().map(|connector| connector.number))
    }
}

impl Failure {
    fn new(error: impl Into<BoxError>) -> Box<Self> {
        Box::new(Self { error: error.into(), unsent: None, is_unreachable: false })
    }

    fn of_send(mut error: TrySendError<Request<Body>>) -> Box<Self> {
        let unsent = error.take_message().map(Request::into_body);
        Box::new(Self { unsent, error: error.into_error().into(), is_unreachable: false })
    }

    fn before(mut self: Box<Self>, body: Body) -> Box<Self> {
        self.unsent = Some(body);
        self
    }
}

impl Pool {
    /// Sends a request in the HTTP version that it names.
    pub async fn send(
        self: &Arc<Self>,
        target: &Target,
        head: &Parts,
        body: Body,
        progress: &Arc<Progress>,
    ) -> Result<Response<Body>, Box<Failure>> {
        // Boxed, like other rare paths, because a request's future is moved several times.
        if head.version == http::Version::HTTP_2 {
            return Box::pin(self.send_http2(target, head, body, progress)).await;
        }
        let mut connection = match self.idle_http1(target.key()) {
            Some(connection) => connection,
            None => match Box::pin(self.connect_http1(target)).await {
                Ok(connection) => connection,
                Err(failure) => return Err(failure.before(body)),
            },
        };

        connection.expects_head.store(true, Ordering::Relaxed);
        let result = connection.sender.try_send_request(Request::from_parts(head.clone(), body)).await;
        // A small response has arrived whole, and no task needs to wait for its end.
        if connection.sender.is_ready() {
            self.keep(target.key(), connection);
        } else {
            Task::request("Ingress backend", self.clone().release(target.key(), connection)).spawn();
        }

        let response = result.map_err(|error| {
            // The endpoint's other connections are likely to be closed too.
            locked(&self.http1).remove(&target.key());
            Failure::of_send(error)
        })?;
        Ok(response.map(|body| Body::of_response(body, http::Version::HTTP_11, None, progress)))
    }

    /// Opens a connection that is not pooled.
    pub async fn connect(&self, target: &Target) -> Result<Box<dyn Stream>, Box<Failure>> {
        let stream = tokio::time::timeout(target.timeout, Self::connect_tcp(target.address, target.mark)).await;
        let stream = stream.map_err(io::Error::from).flatten();
        let stream = stream.map_err(|error| Failure { error: error.into(), unsent: None, is_unreachable: true })?;
        let Some(connector) = &target.tls else { return Ok(Box::new(stream)) };
        let handshake = connector.connect(target.address.ip(), stream);
        let stream = tokio::time::timeout(target.timeout.max(HANDSHAKE_TIMEOUT), handshake).await;
        stream.map_err(io::Error::from).flatten().map_err(Failure::new)
    }

    /// Closes idle connections.
    pub fn sweep(&self) {
        locked(&self.http1).retain(|_, idle| {
            idle.retain(|(used, _)| used.elapsed() < HTTP1_IDLE_TIMEOUT);
            !idle.is_empty()
        });
        locked(&self.http2).retain(|_, open| {
            open.retain(|(used, connection)| used.elapsed() < HTTP2_IDLE_TIMEOUT || connection.streams() > 0);
            !open.is_empty()
        });
    }

    async fn connect_tcp(address: SocketAddr, mark: Option<u32>) -> io::Result<TcpStream> {
        let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
        if let Some(mark) = mark {
            socket2::SockRef::from(&socket).set_mark(mark)?;
        }
        socket.set_nodelay(true)?;
        socket.connect(address).await
    }

    fn idle_http1(&self, key: Key) -> Option<Sequential> {
        let mut pool = locked(&self.http1);
        let idle = pool.get_mut(&key)?;
        let mut newest_first = std::iter::from_fn(|| idle.pop());
        Some(newest_first.find(|(used, it)| used.elapsed() < HTTP1_IDLE_TIMEOUT && it.sender.is_ready())?.1)
    }

    async fn connect_http1(&self, target: &Target) -> Result<Sequential, Box<Failure>> {
        let expects_head = Arc::new(AtomicBool::new(false));
        let stream = TokioIo::new(BackendStream::new(self.connect(target).await?, expects_head.clone()));

        let mut builder = http1::Builder::new();
        builder.writev(false).max_headers(HEADERS_MAX).preserve_header_case(true).title_case_headers(true);
        let (sender, connection) = builder.handshake(stream).await.map_err(Failure::new)?;
        Task::request("Ingress backend", connection.with_upgrades()).spawn();
        Ok(Sequential { sender, expects_head })
    }

    /// Returns a connection to the pool once its response has been read.
    async fn release(self: Arc<Self>, key: Key, mut connection: Sequential) {
        if connection.sender.ready().await.is_ok() {
            self.keep(key, connection);
        }
    }

    fn keep(&self, key: Key, connection: Sequential) {
        let mut pool = locked(&self.http1);
        let idle = pool.entry(key).or_default();
        if idle.len() < KEPT_PER_ENDPOINT_MAX {
            idle.push((Instant::now(), connection));
        }
    }

    async fn send_http2(
        &self,
        target: &Target,
        head: &Parts,
        body: Body,
        progress: &Arc<Progress>,
    ) -> Result<Response<Body>, Box<Failure>> {
        let Multiplexed { mut sender, lease, .. } = match self.open_http2(target.key()) {
            Some(connection) => connection,
            None => match self.connect_http2(target).await {
                Ok(connection) => connection,
                Err(failure) => return Err(failure.before(body)),
            },
        };
        let response = sender.try_send_request(Request::from_parts(head.clone(), body)).await.map_err(|error| {
            if let Some(open) = locked(&self.http2).get_mut(&target.key()) {
                open.retain(|(_, other)| !Arc::ptr_eq(&other.lease, &lease));
            }
            Failure::of_send(error)
        })?;
        Ok(response.map(|body| Body::of_response(body, http::Version::HTTP_2, Some(lease), progress)))
    }

    /// Returns a connection that is below the endpoint's limit of streams.
    fn open_http2(&self, key: Key) -> Option<Multiplexed> {
        let mut pool = locked(&self.http2);
        let open = pool.get_mut(&key)?;
        open.retain(|(_, connection)| !connection.sender.is_closed());
        let (used, connection) = open.iter_mut().find(|(_, it)| it.streams() < it.streams_max())?;
        *used = Instant::now();
        Some(connection.clone())
    }

    async fn connect_http2(&self, target: &Target) -> Result<Multiplexed, Box<Failure>> {
        let stream = TokioIo::new(self.connect(target).await?);
        let mut builder = http2::Builder::new(TokioExecutor::new());
        // A late frame of a cancelled stream that is forgotten counts as an error, and errors close the connection.
        builder.max_concurrent_reset_streams(CANCELLED_STREAMS_MAX).reset_stream_duration(CANCELLED_STREAM_TIME);
        let handshake = builder.initial_max_send_streams(0).max_header_list_size(HEAD_BYTES_MAX).handshake(stream);
        let (sender, driver) = handshake.await.map_err(Failure::new)?;
        let driver = Arc::new(Mutex::new(Some(driver)));
        let connection = Multiplexed { sender, driver: driver.clone(), lease: Arc::new(()) };
        let drive = std::future::poll_fn(move |context| {
            let mut driver = locked(&driver);
            driver.take_if(|driver| Pin::new(driver).poll(context).is_ready());
            if driver.is_some() { Poll::Pending } else { Poll::Ready(()) }
        });
        Task::request("Ingress backend", drive).spawn();
        // The limit of streams comes with the endpoint's settings, for which hyper has no notification.
        let started = Instant::now();
        let timeout = target.timeout.max(HANDSHAKE_TIMEOUT);
        while connection.streams_max() == 0 {
            if connection.sender.is_closed() || started.elapsed() > timeout {
                return Err(Failure::new(io::Error::other("the endpoint accepts no HTTP/2 stream")));
            }
            tokio::time::sleep(started.elapsed().min(SETTINGS_POLL_DELAY_MAX)).await;
        }
        let mut pool = locked(&self.http2);
        let open = pool.entry(target.key()).or_default();
        if open.len() < KEPT_PER_ENDPOINT_MAX {
            open.push((Instant::now(), connection.clone()));
        }
        Ok(connection)
    }
}

impl Multiplexed {
    /// Of a connection in the pool.
    fn streams(&self) -> usize {
        Arc::strong_count(&self.lease) - 1
    }

    fn streams_max(&self) -> usize {
        locked(&self.driver).as_ref().map_or(0, http2::Connection::current_max_send_streams)
    }
}
