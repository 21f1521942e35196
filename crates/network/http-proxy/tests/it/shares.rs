//! How a full proxy divides its connections and streams among namespaces.

use bytes::Bytes;
use coracle_http_proxy::Config;
use coracle_plan_routes::Route;
use http_body_util::Empty;
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use crate::fixture::*;

const UPGRADE: &str = "Connection: Upgrade\r\nUpgrade: websocket\r\n";

/// Each pool has three places. `a.test` and `b.test` are of one namespace, and `other.test` is of another.
async fn small_proxy() -> Result<Fixture> {
    let mut fixture = Fixture::with(Config { open_files_max: 12, ..config() }).await?;
    for (host, source) in
        [("a.test", "Ingress shop/a"), ("b.test", "HTTPRoute shop/b"), ("other.test", "Ingress other/a")]
    {
        fixture.route(host, Route { source: source.to_owned(), ..to("web") });
    }
    Ok(fixture)
}

async fn open(fixture: &Fixture, host: &str, headers: &str, status: u16) -> Result<TcpStream> {
    let mut stream = TcpStream::connect(fixture.http).await?;
    stream.write_all(format!("GET /status/204 HTTP/1.1\r\nHost: {host}\r\n{headers}\r\n").as_bytes()).await?;
    check(&read_until(&mut stream, "\r\n\r\n").await?, status, &[]);
    Ok(stream)
}

async fn echoes(stream: &mut TcpStream) -> bool {
    stream.write_u8(7).await.is_ok() && stream.read_u8().await.is_ok()
}

#[tokio::test]
async fn idle_and_silent_connections_yield_first() -> Result {
    let fixture = small_proxy().await?;
    let mut idle = open(&fixture, "a.test", "", 204).await?;
    let mut first = open(&fixture, "a.test", UPGRADE, 101).await?;
    let mut second = open(&fixture, "a.test", UPGRADE, 101).await?;
    let mut silent = Vec::new();
    for _ in 0..5 {
        silent.push(TcpStream::connect(fixture.http).await?);
    }

    open(&fixture, "other.test", "", 204).await?;
    for closed in [&mut idle, &mut silent[0]] {
        assert_eq!(exchange_on(closed, request("GET /", "a.test", "\r\n").as_bytes()).await?, "");
    }
    assert!(echoes(&mut first).await && echoes(&mut second).await);
    Ok(())
}

#[tokio::test]
async fn a_namespace_with_all_connections_yields_only_to_another() -> Result {
    let fixture = small_proxy().await?;
    let mut sockets = Vec::new();
    for _ in 0..3 {
        sockets.push(open(&fixture, "a.test", UPGRADE, 101).await?);
    }
    open(&fixture, "b.test", "", 503).await?;
    assert!(echoes(&mut sockets[2]).await);

    open(&fixture, "other.test", "", 204).await?;
    assert_eq!(exchange_on(&mut sockets[2], b"").await?, "");
    assert!(echoes(&mut sockets[0]).await);
    Ok(())
}

#[tokio::test]
async fn a_namespace_with_all_streams_yields_only_to_another() -> Result {
    let fixture = small_proxy().await?;
    let mut responses = Vec::new();
    for (host, statuses) in [("a.test", &[200_u16, 200, 200, 503][..]), ("other.test", &[200])] {
        let stream = TokioIo::new(TcpStream::connect(fixture.http).await?);
        let (mut sender, connection) = hyper::client::conn::http2::handshake(TokioExecutor::new(), stream).await?;
        tokio::spawn(connection);
        for status in statuses {
            let request = http::Request::get(format!("http://{host}/endless")).body(Empty::<Bytes>::new())?;
            let response = sender.send_request(request).await?;
            assert_eq!(response.status(), *status);
            responses.push((response, sender.clone()));
        }
    }
    Ok(())
}
