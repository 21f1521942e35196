//! Connections to endpoints.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use coracle_tasks::{Task, locked};
use http::{Request, Response};
use hyper::body::Incoming;
use hyper::client::conn::{http1, http2};
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::net::TcpStream;

use crate::body::LimitedBody;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// Below the keep-alive timeouts of common servers, so that few requests meet a connection that is being closed.
const HTTP1_IDLE_TIMEOUT: Duration = Duration::from_millis(1500);
const HTTP2_IDLE_TIMEOUT: Duration = Duration::from_secs(60);
const IDLE_PER_ENDPOINT_MAX: usize = 256;

pub(crate) type BoxError = Box<dyn std::error::Error + Send + Sync>;

pub(crate) struct Failure {
    pub error: BoxError,
    /// The request, if none of it was sent.
    pub unsent: Option<Request<LimitedBody>>,
    /// Whether no connection could be made.
    pub is_unreachable: bool,
}

/// Each connection is stored with the time of its last use.
#[derive(Default)]
pub(crate) struct Pool {
    http1: Mutex<HashMap<SocketAddr, Vec<(Instant, http1::SendRequest<LimitedBody>)>>>,
    http2: Mutex<HashMap<SocketAddr, (Instant, http2::SendRequest<LimitedBody>)>>,
}

impl Pool {
    /// Sends a request in the HTTP version that it names.
    pub async fn send(
        self: &Arc<Self>,
        endpoint: SocketAddr,
        request: Request<LimitedBody>,
    ) -> Result<Response<Incoming>, Box<Failure>> {
        let result = if request.version() == http::Version::HTTP_2 {
            match Box::pin(self.http2(endpoint)).await {
                Ok(mut sender) => sender.try_send_request(request).await,
                Err(error) => return Err(Box::new(Failure { error, unsent: Some(request), is_unreachable: true })),
            }
        } else {
            match self.http1(endpoint).await {
                Ok(mut sender) => {
                    let result = sender.try_send_request(request).await;
                    Task::request("Ingress backend", self.clone().release(endpoint, sender)).spawn();
                    result
                }
                Err(error) => return Err(Box::new(Failure { error, unsent: Some(request), is_unreachable: true })),
            }
        };
        result.map_err(|mut error| {
            // The endpoint's other connections are likely to be closed too.
            locked(&self.http1).remove(&endpoint);
            locked(&self.http2).remove(&endpoint);
            Box::new(Failure { unsent: error.take_message(), error: error.into_error().into(), is_unreachable: false })
        })
    }

    /// Closes idle connections.
    pub fn sweep(&self) {
        locked(&self.http1).retain(|_, idle| {
            idle.retain(|(used, _)| used.elapsed() < HTTP1_IDLE_TIMEOUT);
            !idle.is_empty()
        });
        locked(&self.http2).retain(|_, (used, _)| used.elapsed() < HTTP2_IDLE_TIMEOUT);
    }

    async fn http1(&self, endpoint: SocketAddr) -> Result<http1::SendRequest<LimitedBody>, BoxError> {
        let idle = locked(&self.http1).get_mut(&endpoint).and_then(|idle| {
            std::iter::from_fn(|| idle.pop())
                .find(|(used, sender)| used.elapsed() < HTTP1_IDLE_TIMEOUT && sender.is_ready())
        });
        if let Some((_, sender)) = idle {
            return Ok(sender);
        }
        // Boxed, like other rare paths, because a request's future is moved several times.
        Box::pin(async {
            let stream = connect(endpoint).await?;
            let (sender, connection) = http1::Builder::new().writev(false).handshake(stream).await?;
            Task::request("Ingress backend", connection.with_upgrades()).spawn();
            Ok(sender)
        })
        .await
    }

    /// Returns a connection to the pool once its response has been read.
    async fn release(self: Arc<Self>, endpoint: SocketAddr, mut sender: http1::SendRequest<LimitedBody>) {
        if sender.ready().await.is_ok() {
            let mut pool = locked(&self.http1);
            let idle = pool.entry(endpoint).or_default();
            if idle.len() < IDLE_PER_ENDPOINT_MAX {
                idle.push((Instant::now(), sender));
            }
        }
    }

    async fn http2(&self, endpoint: SocketAddr) -> Result<http2::SendRequest<LimitedBody>, BoxError> {
        if let Some((used, sender)) = locked(&self.http2).get_mut(&endpoint).filter(|(_, sender)| !sender.is_closed()) {
            *used = Instant::now();
            return Ok(sender.clone());
        }
        let (sender, connection) = http2::handshake(TokioExecutor::new(), connect(endpoint).await?).await?;
        Task::request("Ingress backend", connection).spawn();
        locked(&self.http2).insert(endpoint, (Instant::now(), sender.clone()));
        Ok(sender)
    }
}

async fn connect(endpoint: SocketAddr) -> Result<TokioIo<TcpStream>, BoxError> {
    let stream = tokio::time::timeout(CONNECT_TIMEOUT, TcpStream::connect(endpoint)).await??;
    stream.set_nodelay(true)?;
    Ok(TokioIo::new(stream))
}
