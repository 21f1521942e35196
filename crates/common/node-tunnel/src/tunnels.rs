//! The API server's end: the open tunnels by node, and connections through them.

use std::collections::HashMap;
use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::{Request, StatusCode};
use http_body_util::Empty;
use hyper::client::conn::http2::{Builder, SendRequest};
use hyper::upgrade::Upgraded;
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::time::timeout;

use crate::{
    CONNECTION_WINDOW_BYTES, Counted, ERROR_HEADER, HEADER_BYTES_MAX, PING_INTERVAL, PING_TIME_MAX,
    STREAM_WINDOW_BYTES, STREAMS_MAX, Scope, Transport,
};

/// How long a request waits for a node that is reconnecting, and then for its response.
const WAIT_MAX: Duration = Duration::from_secs(5);

/// The tunnels that nodes have opened, at most one for each name.
#[derive(Default)]
pub struct Tunnels(watch::Sender<HashMap<String, Tunnel>>);

#[derive(Clone)]
struct Tunnel {
    uid: String,
    sender: SendRequest<Empty<Bytes>>,
    streams: Arc<Semaphore>,
    scope: Scope,
}

impl Tunnels {
    /// Makes `transport` the node's tunnel, and closes its previous one. Returns when the tunnel has ended or was replaced.
    pub async fn hold(&self, node: &str, uid: &str, transport: Transport) -> io::Result<()> {
        let scope = Scope::default();
        let _held = Held { tunnels: self, scope: scope.clone() };
        let (sender, connection) = Builder::new(scope.clone())
            .timer(TokioTimer::new())
            .keep_alive_interval(PING_INTERVAL)
            .keep_alive_timeout(PING_TIME_MAX)
            .keep_alive_while_idle(true)
            .initial_stream_window_size(STREAM_WINDOW_BYTES)
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
            .max_header_list_size(HEADER_BYTES_MAX)
            .handshake(transport)
            .await
            .map_err(io::Error::other)?;
        let streams = Arc::new(Semaphore::new(STREAMS_MAX as usize));
        let tunnel = Tunnel { uid: uid.to_owned(), sender, streams, scope: scope.clone() };
        self.0.send_modify(|tunnels| {
            if let Some(previous) = tunnels.insert(node.to_owned(), tunnel) {
                previous.scope.0.cancel();
            }
        });
        scope.0.run_until_cancelled(connection).await.unwrap_or(Ok(())).map_err(io::Error::other)
    }

    /// Connects to a TCP port of the node that has this name and UID.
    pub async fn connect(&self, node: &str, uid: &str, port: u16) -> io::Result<Stream> {
        let Ok(Some(Tunnel { mut sender, streams, .. })) = timeout(WAIT_MAX, self.wait_for(node, uid)).await else {
            let message = format!("node {node} is behind NAT and has no tunnel to this API server: see the node's log");
            return Err(io::Error::new(ErrorKind::NotConnected, message));
        };
        let Ok(permit) = streams.try_acquire_owned() else {
            return Err(io::Error::other(format!("the tunnel of node {node} has {STREAMS_MAX} connections already")));
        };
        let request = Request::connect(format!("node:{port}")).body(Empty::new()).map_err(io::Error::other)?;
        let response = timeout(WAIT_MAX, sender.send_request(request)).await?.map_err(io::Error::other)?;
        if response.status() != StatusCode::OK {
            let reason = response.headers().get(ERROR_HEADER).and_then(|reason| reason.to_str().ok());
            return Err(io::Error::other(reason.unwrap_or("the node has refused the connection")));
        }
        let upgraded = hyper::upgrade::on(response).await.map_err(io::Error::other)?;
        Ok(Stream { io: TokioIo::new(upgraded), _permit: permit })
    }

    async fn wait_for(&self, node: &str, uid: &str) -> Option<Tunnel> {
        let mut changes = self.0.subscribe();
        let tunnels = changes.wait_for(|tunnels| tunnels.get(node).is_some_and(|tunnel| tunnel.uid == uid)).await;
        tunnels.ok()?.get(node).cloned()
    }
}

/// Closes and forgets a tunnel, also if its future is dropped.
struct Held<'a> {
    tunnels: &'a Tunnels,
    scope: Scope,
}

impl Drop for Held<'_> {
    fn drop(&mut self) {
        self.scope.0.cancel();
        self.tunnels.0.send_modify(|tunnels| tunnels.retain(|_, tunnel| !tunnel.scope.0.is_cancelled()));
    }
}

/// A TCP connection to a node, through its tunnel. Dropping it discards what has not been sent yet.
pub type Stream = Counted<TokioIo<Upgraded>, OwnedSemaphorePermit>;
