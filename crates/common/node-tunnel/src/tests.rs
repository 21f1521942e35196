//! Tests of both ends, over a connection in memory.

use std::convert::Infallible;
use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use http::{Request, Response};
use http_body_util::Empty;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpListener;
use tokio::task::JoinHandle;

use super::*;

/// Returns the API server's and the node's end of an upgraded connection.
async fn transports() -> (Transport, Transport) {
    let (near, far) = tokio::io::duplex(1 << 16);
    let accepted = Arc::new(Mutex::new(None));
    let slot = accepted.clone();
    let service = hyper::service::service_fn(move |request| {
        *slot.lock().expect("lock") = Some(hyper::upgrade::on(request));
        let response = Response::builder().status(101).header("upgrade", PROTOCOL).body(Empty::<Bytes>::new());
        std::future::ready(Ok::<_, Infallible>(response.expect("response")))
    });
    tokio::spawn(
        hyper::server::conn::http1::Builder::new().serve_connection(TokioIo::new(near), service).with_upgrades(),
    );
    let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(far)).await.expect("handshake");
    tokio::spawn(connection.with_upgrades());
    let request = Request::get(PATH).header("upgrade", PROTOCOL).body(Empty::<Bytes>::new()).expect("request");
    let node = hyper::upgrade::on(sender.send_request(request).await.expect("response")).await.expect("upgrade");
    let server = accepted.lock().expect("lock").take().expect("a request");
    (server.await.expect("upgrade"), node)
}

/// Opens a tunnel for the node `a`. Returns the task of the node's end.
async fn open(tunnels: &Arc<Tunnels>, uid: &'static str) -> JoinHandle<io::Result<()>> {
    let (server, node) = transports().await;
    let tunnels = tunnels.clone();
    tokio::spawn(async move { tunnels.hold("a", uid, server).await });
    tokio::spawn(serve(node, Arc::new(|port| SocketAddr::from(([127, 0, 0, 1], port)))))
}

async fn listen() -> io::Result<(TcpListener, u16)> {
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    listener.local_addr().map(|address| (listener, address.port()))
}

#[tokio::test]
async fn a_stalled_connection_holds_up_no_other_and_loses_nothing() -> io::Result<()> {
    let tunnels = Arc::new(Tunnels::default());
    let (listener, port) = listen().await?;
    open(&tunnels, "1").await;
    let mut streams = Vec::new();
    let sent = vec![7; 8 * STREAM_WINDOW_BYTES as usize];
    for _ in 0..2 {
        streams.push(tunnels.connect("a", "1", port).await?);
        let mut socket = listener.accept().await?.0;
        let sent = sent.clone();
        tokio::spawn(async move { socket.write_all(&sent).await });
    }
    for stream in streams.iter_mut().rev() {
        let mut received = Vec::new();
        stream.read_to_end(&mut received).await?;
        assert!(received == sent);
    }
    Ok(())
}

#[tokio::test]
async fn connections_are_limited_and_end_with_their_stream() -> io::Result<()> {
    let tunnels = Arc::new(Tunnels::default());
    let (listener, port) = listen().await?;
    open(&tunnels, "1").await;
    let mut pairs = Vec::new();
    for _ in 0..STREAMS_MAX {
        pairs.push((tunnels.connect("a", "1", port).await?, listener.accept().await?.0));
    }
    assert!(tunnels.connect("a", "1", port).await.is_err_and(|error| error.to_string().contains("already")));
    let (mut stream, mut socket) = pairs.remove(0);
    stream.write_all(b"last").await?;
    let mut received = [0; 4];
    socket.read_exact(&mut received).await?;
    drop(stream);
    assert_eq!((&received, socket.read(&mut [0]).await?), (b"last", 0));
    drop((socket, listener));
    assert!(tunnels.connect("a", "1", port).await.is_err_and(|error| error.to_string().contains("refused (os error")));
    Ok(())
}

#[tokio::test]
async fn a_new_tunnel_replaces_the_old_and_serves_only_its_own_node() -> io::Result<()> {
    let tunnels = Arc::new(Tunnels::default());
    let (_listener, port) = listen().await?;
    let old = open(&tunnels, "1").await;
    tunnels.connect("a", "1", port).await?;
    open(&tunnels, "2").await;
    old.await?.ok();
    tunnels.connect("a", "2", port).await?;
    tokio::time::pause();
    for (node, uid) in [("a", "1"), ("b", "2")] {
        assert!(tunnels.connect(node, uid, port).await.is_err_and(|error| error.kind() == ErrorKind::NotConnected));
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn the_api_server_drops_a_silent_tunnel() {
    let (server, _silent) = transports().await;
    let tunnels = Tunnels::default();
    let ended = tokio::time::timeout(4 * (PING_INTERVAL + PING_TIME_MAX), tunnels.hold("a", "1", server)).await;
    assert!(ended.is_ok());
    assert!(tunnels.connect("a", "1", 1).await.is_err_and(|error| error.kind() == ErrorKind::NotConnected));
}

#[tokio::test(start_paused = true)]
async fn the_node_drops_a_tunnel_that_never_starts() {
    let (_silent, node) = transports().await;
    let served = serve(node, Arc::new(|port| SocketAddr::from(([127, 0, 0, 1], port))));
    assert!(tokio::time::timeout(4 * (PING_INTERVAL + PING_TIME_MAX), served).await.is_ok());
}
