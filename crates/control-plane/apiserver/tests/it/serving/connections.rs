//! Tests of connection handling: abusive clients, GOAWAY and server shutdown.

use std::time::Duration;

use coracle_apiserver::ServingOptions;
use http_body_util::BodyExt;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_rustls::client::TlsStream;

use crate::common::Cluster;
use crate::serving::{MAPS, Method, get, over_tls, send, until};

const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
const DATA: u8 = 0;
const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
const SETTINGS: u8 = 4;
const PING: u8 = 6;
const GOAWAY: u8 = 7;
const WINDOW_UPDATE: u8 = 8;
const CONTINUATION: u8 = 9;
/// HPACK header block with GET, https, `/` and an authority.
const HEAD: &[u8] = b"\x82\x87\x84\x41\x09localhost";
/// A timeout that allows for a busy machine.
const TIMEOUT: Duration = Duration::from_secs(20);

async fn with(options: ServingOptions) -> Cluster {
    Cluster::start_with("127.0.0.1:0", |config| config.options = options).await
}

fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let mut frame = u32::try_from(payload.len()).expect("short").to_be_bytes()[1..].to_vec();
    frame.extend([kind, flags]);
    frame.extend(stream.to_be_bytes());
    frame.extend(payload);
    frame
}

/// Reads the next frame and returns its type, stream ID and payload, or `None` at EOF.
async fn read_frame(stream: &mut TlsStream<TcpStream>) -> Option<(u8, u32, Vec<u8>)> {
    let mut head = [0; 9];
    let read = tokio::time::timeout(TIMEOUT, stream.read_exact(&mut head)).await.expect("no timeout");
    read.ok()?;
    let length = u32::from_be_bytes([0, head[0], head[1], head[2]]);
    let mut payload = vec![0; usize::try_from(length).expect("short")];
    stream.read_exact(&mut payload).await.ok()?;
    let id = u32::from_be_bytes([head[5], head[6], head[7], head[8]]);
    if (head[3], head[4]) == (PING, 0) {
        let _ = stream.write_all(&frame(PING, 1, 0, &payload)).await;
    }
    Some((head[3], id, payload))
}

async fn h2(cluster: &Cluster) -> TlsStream<TcpStream> {
    handshake(cluster.dial_with_alpn(&[b"h2"]).await).await
}

async fn handshake(mut stream: TlsStream<TcpStream>) -> TlsStream<TcpStream> {
    stream.write_all(PREFACE).await.expect("written");
    stream.write_all(&frame(SETTINGS, 0, 0, &[])).await.expect("written");
    stream
}

async fn assert_responds(cluster: &Cluster) {
    assert_eq!(get(&over_tls(cluster), "/version").await.0, 200, "the server still responds");
}

#[tokio::test(flavor = "multi_thread")]
async fn rapid_stream_resets_close_the_connection() {
    let cluster = Cluster::start().await;
    let mut stream = h2(&cluster).await;
    let (kind, _, settings) = read_frame(&mut stream).await.expect("settings");
    assert_eq!(kind, SETTINGS);
    let limit = settings.chunks(6).find(|setting| setting[..2] == [0, 3]).expect("a limit of streams");
    assert_eq!(limit[2..], 100_u32.to_be_bytes());
    let mut attack = Vec::new();
    for stream in (1..4000).step_by(2) {
        attack.extend(frame(HEADERS, 0x5, stream, HEAD));
        attack.extend(frame(RST_STREAM, 0, stream, &8_u32.to_be_bytes()));
    }
    // The server may close the connection before the write completes.
    let _ = stream.write_all(&attack).await;
    let mut got_goaway = false;
    while let Some((kind, _, payload)) = read_frame(&mut stream).await {
        const ENHANCE_YOUR_CALM: [u8; 4] = 11_u32.to_be_bytes();
        got_goaway |= kind == GOAWAY && payload[4..8] == ENHANCE_YOUR_CALM;
    }
    assert!(got_goaway, "the connection ended for the right reason");
    assert_responds(&cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn plain_http_gets_an_error_response() {
    let cluster = Cluster::start().await;
    let mut stream = TcpStream::connect(cluster.address).await.expect("connected");
    stream.write_all(b"GET /version HTTP/1.1\r\nHost: x\r\n\r\n").await.expect("written");
    stream.shutdown().await.expect("no more");
    let mut response = String::new();
    stream.read_to_string(&mut response).await.expect("a response");
    assert!(response.starts_with("HTTP/1.0 400 Bad Request\r\n"), "{response}");
    assert!(response.ends_with("Client sent an HTTP request to an HTTPS server.\n"), "{response}");
    assert_responds(&cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn rejects_endless_headers() {
    let cluster = Cluster::start().await;
    let mut stream = h2(&cluster).await;
    let _ = stream.write_all(&frame(HEADERS, 0x1, 1, HEAD)).await;
    // Send 8 KiB header fields repeatedly, without ever setting END_HEADERS.
    let mut field = vec![0x00, 0x01, b'x', 0x7f, 0x81, 0x3f];
    field.extend(vec![b'a'; 127 + 1 + 0x3f * 128]);
    for _ in 0..2000 {
        if stream.write_all(&frame(CONTINUATION, 0, 1, &field)).await.is_err() {
            break;
        }
    }
    while read_frame(&mut stream).await.is_some() {}
    assert_responds(&cluster).await;
}

/// The server must send a response, because clients retry requests that are only reset.
#[tokio::test(flavor = "multi_thread")]
async fn oversized_path_fails_only_its_request() {
    let cluster = Cluster::start().await;
    let mut stream = h2(&cluster).await;
    // `:path` of 70,000 bytes, as a literal.
    let path = [b"\x82\x87\x41\x09localhost\x04\x7f\xf1\xa1\x04/", &[b'a'; 69_999][..]].concat();
    let parts: Vec<&[u8]> = path.chunks(16_000).collect();
    for (at, part) in parts.iter().enumerate() {
        let (kind, ends_stream) = if at == 0 { (HEADERS, 0x1) } else { (CONTINUATION, 0) };
        let ends_head = if at + 1 == parts.len() { 0x4 } else { 0 };
        stream.write_all(&frame(kind, ends_stream | ends_head, 1, part)).await.expect("written");
    }
    stream.write_all(&frame(HEADERS, 0x5, 3, HEAD)).await.expect("written");
    let mut assert_responds = Vec::new();
    while assert_responds.len() < 2 {
        let (kind, id, _) = read_frame(&mut stream).await.expect("the connection stays open");
        if matches!(kind, HEADERS | RST_STREAM) {
            assert_responds.push((id, kind));
        }
    }
    assert_responds.sort_unstable();
    assert_eq!(assert_responds, [(1, HEADERS), (3, HEADERS)]);
}

async fn http1(cluster: &Cluster, head: &[u8]) -> String {
    let mut stream = cluster.dial_with_alpn(&[b"http/1.1"]).await;
    let _ = stream.write_all(head).await;
    let mut response = Vec::new();
    let _ = tokio::time::timeout(TIMEOUT, stream.read_to_end(&mut response)).await.expect("no timeout");
    String::from_utf8_lossy(&response).lines().next().unwrap_or_default().to_owned()
}

#[tokio::test(flavor = "multi_thread")]
async fn http1_header_size_is_bounded() {
    let cluster = Cluster::start().await;
    let end = " HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n";
    let long = format!("GET /api/v1/pods?labelSelector={}{end}\r\n", "a".repeat(70_000));
    assert_eq!(http1(&cluster, long.as_bytes()).await, "HTTP/1.1 414 URI Too Long");
    let large = format!("GET /version{end}x: {}\r\n\r\n", "a".repeat(2 << 20));
    assert_eq!(http1(&cluster, large.as_bytes()).await, "HTTP/1.1 431 Request Header Fields Too Large");
    let groups = format!("GET /version{end}{}\r\n", "x: y\r\n".repeat(5000));
    assert_eq!(http1(&cluster, groups.as_bytes()).await, "HTTP/1.1 200 OK");
    let many = format!("GET /version{end}{}\r\n", "x: y\r\n".repeat(17_000));
    assert_eq!(http1(&cluster, many.as_bytes()).await, "HTTP/1.1 431 Request Header Fields Too Large");
    let usual = format!("GET /version{end}\r\n");
    assert_eq!(http1(&cluster, usual.as_bytes()).await, "HTTP/1.1 200 OK");
    for path in ["/api/v1/namespaces/default/pods/%", "/api/v1/%zz", "/%4"] {
        assert_eq!(
            http1(&cluster, format!("GET {path}{end}\r\n").as_bytes()).await,
            "HTTP/1.1 400 Bad Request",
            "{path}"
        );
    }
    let nowhere = b"GET /version HTTP/1.1\r\nconnection: close\r\n\r\n";
    assert_eq!(http1(&cluster, nowhere).await, "HTTP/1.1 400 Bad Request");
    let expects = format!("GET /version{end}expect: 100-continue\r\n\r\n");
    assert_eq!(http1(&cluster, expects.as_bytes()).await, "HTTP/1.1 200 OK");
    let unknown = format!("GET /version{end}expect: 200-ok\r\n\r\n");
    assert_eq!(http1(&cluster, unknown.as_bytes()).await, "HTTP/1.1 417 Expectation Failed");
}

#[tokio::test(flavor = "multi_thread")]
async fn http2_header_size_is_bounded() {
    let cluster = Cluster::start().await;
    let transport = over_tls(&cluster);
    for (length, expected) in [(60_000, 200), (66_000, 431)] {
        let request = http::Request::get("/version").header("x", "a".repeat(length)).body(bytes::Bytes::new());
        let response =
            coracle_client::Transport::send(&transport, request.expect("request")).await.expect("a response");
        assert_eq!((response.status().as_u16(), response.version()), (expected, http::Version::HTTP_2));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn head_responses_have_no_body() {
    let cluster = Cluster::start().await;
    let transport = over_tls(&cluster);
    let (code, body) = get(&transport, "/version").await;
    // Upstream's router does not support HEAD on resources.
    for (path, expected) in [("/version", 200), ("/livez", 200), ("/api/v1/namespaces", 405)] {
        let response = send(&transport, Method::HEAD, path, "").await;
        assert_eq!((response.status().as_u16(), response.version()), (expected, http::Version::HTTP_2), "{path}");
        if path == "/version" {
            assert_eq!(
                (code, response.headers()["content-length"].to_str().ok()),
                (200, Some(&*body.len().to_string()))
            );
        }
        let rest = response.into_body().collect().await.expect("the stream ends cleanly");
        assert!(rest.to_bytes().is_empty());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn closes_silent_connections() {
    let soon = Duration::from_millis(200);
    let cluster = with(ServingOptions { header_timeout: soon, idle_timeout: soon, ..ServingOptions::default() }).await;
    http1(&cluster, b"").await;
    http1(&cluster, b"GET /version HTTP/1.1\r\nhost: localh").await;
    // The connection is kept alive, but only until the idle timeout.
    assert_eq!(http1(&cluster, b"GET /version HTTP/1.1\r\nhost: localhost\r\n\r\n").await, "HTTP/1.1 200 OK");
    let mut silent = cluster.dial_with_alpn(&[b"h2"]).await;
    let mut rest = Vec::new();
    let ended = tokio::time::timeout(TIMEOUT, silent.read_to_end(&mut rest)).await;
    assert!(ended.is_ok(), "a connection without a preface ends");
    let mut idle = h2(&cluster).await;
    idle.write_all(&frame(HEADERS, 0x5, 1, HEAD)).await.expect("written");
    let mut kinds = Vec::new();
    while let Some((kind, ..)) = read_frame(&mut idle).await {
        kinds.push(kind);
    }
    assert!(kinds.contains(&GOAWAY), "the client receives GOAWAY: {kinds:?}");
    // A connection with a watch does not count as idle.
    let transport = over_tls(&cluster);
    let watch = send(&transport, Method::GET, &format!("{MAPS}?watch=1&timeoutSeconds=1&resourceVersion=0"), "").await;
    assert!(watch.into_body().collect().await.is_ok());
}

#[tokio::test(flavor = "multi_thread")]
async fn clients_reconnect_after_goaway() {
    let cluster = with(ServingOptions { goaway_chance: 1.0, ..ServingOptions::default() }).await;
    let mut stream = h2(&cluster).await;
    stream.write_all(&frame(HEADERS, 0x5, 1, HEAD)).await.expect("written");
    let mut seen = Vec::new();
    while let Some((kind, id, _)) = read_frame(&mut stream).await {
        seen.push((kind, id));
    }
    assert!(seen.contains(&(HEADERS, 1)), "the request got a response: {seen:?}");
    assert!(seen.iter().any(|(kind, _)| *kind == GOAWAY), "{seen:?}");
    let transport = over_tls(&cluster);
    for _ in 0..20 {
        assert_eq!(get(&transport, "/version").await.0, 200, "the next connection works");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn unauthenticated_clients_get_goaway() {
    let cluster = Cluster::start().await;
    let mut stream = handshake(cluster.dial(&[b"h2"], false).await).await;
    stream.write_all(&frame(HEADERS, 0x5, 1, HEAD)).await.expect("written");
    let mut seen = Vec::new();
    while let Some((kind, id, _)) = read_frame(&mut stream).await {
        seen.push((kind, id));
    }
    assert!(seen.contains(&(HEADERS, 1)) && seen.contains(&(GOAWAY, 0)), "{seen:?}");
}

/// Some clients discard a response that is followed by RST_STREAM.
#[tokio::test(flavor = "multi_thread")]
async fn client_still_sending_gets_complete_response() {
    const PING_PAYLOAD: [u8; 8] = [7; 8];
    let cluster = Cluster::start().await;
    let mut stream = handshake(cluster.dial(&[b"h2"], false).await).await;
    // POST with an unknown token.
    let head = b"\x83\x87\x84\x41\x09localhost\x0f\x08\x08Bearer x";
    stream.write_all(&frame(HEADERS, 0x4, 1, head)).await.expect("written");
    stream.write_all(&frame(PING, 0, 0, &PING_PAYLOAD)).await.expect("written");
    let mut seen = Vec::new();
    while let Some((kind, id, payload)) = read_frame(&mut stream).await {
        seen.push((kind, id));
        if kind == PING && payload == PING_PAYLOAD {
            // The server has received the headers by now, so send the body.
            let _ = stream.write_all(&frame(0, 0x1, 1, b"{}")).await;
        }
    }
    assert!(seen.contains(&(HEADERS, 1)) && !seen.contains(&(RST_STREAM, 1)), "{seen:?}");
    let waits = "host: localhost\r\nconnection: close\r\nexpect: 100-continue\r\ncontent-length: 9\r\n\r\n";
    let waits = format!("POST /nowhere HTTP/1.1\r\n{waits}");
    // The server does not send `100 Continue` for a body that it will not read.
    assert_eq!(http1(&cluster, waits.as_bytes()).await, "HTTP/1.1 405 Method Not Allowed");
}

#[tokio::test(flavor = "multi_thread")]
async fn unauthenticated_oversized_request_gets_complete_response() {
    const CHUNK_BYTES: usize = 16 * 1024;
    let cluster = Cluster::start().await;
    let mut stream = handshake(cluster.dial(&[b"h2"], false).await).await;
    stream.write_all(&frame(HEADERS, 0x4, 1, b"\x83\x87\x84\x41\x09localhost")).await.expect("written");
    let mut pieces = 512;
    let mut window = 0;
    let mut seen = Vec::new();
    while let Some((kind, id, payload)) = read_frame(&mut stream).await {
        seen.push((kind, id));
        match (kind, id) {
            // The stream's flow control window applies from here on.
            (SETTINGS, 0) if !payload.is_empty() => {
                stream.write_all(&frame(SETTINGS, 0x1, 0, &[])).await.expect("written");
            }
            // The connection's window has reached its final size.
            (WINDOW_UPDATE, 0) if pieces == 512 => window = 1 << 20,
            (WINDOW_UPDATE, 1) => {
                let more = u32::from_be_bytes(payload[..4].try_into().expect("four bytes"));
                window += usize::try_from(more).expect("short");
            }
            _ => {}
        }
        while pieces > 0 && window >= CHUNK_BYTES {
            (pieces, window) = (pieces - 1, window - CHUNK_BYTES);
            // The server may have closed the connection.
            let _ = stream.write_all(&frame(DATA, u8::from(pieces == 0), 1, &[b' '; CHUNK_BYTES])).await;
        }
    }
    assert!(seen.contains(&(HEADERS, 1)) && !seen.contains(&(RST_STREAM, 1)), "{seen:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn serves_more_requests_than_the_stream_limit() {
    let options = ServingOptions { http2_max_streams_per_connection: 100, ..ServingOptions::default() };
    let cluster = with(options).await;
    let transport = over_tls(&cluster);
    let mut watches = Vec::new();
    for _ in 0..150 {
        watches.push(send(&transport, Method::GET, &format!("{MAPS}?watch=1&resourceVersion=0"), "").await);
    }
    assert_responds(&cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn shutdown_is_announced_and_drains_requests() {
    let delay = Duration::from_millis(1500);
    let cluster = with(ServingOptions { shutdown_delay_duration: delay, ..ServingOptions::default() }).await;
    let transport = over_tls(&cluster);
    let watch = send(&transport, Method::GET, "/api/v1/configmaps?watch=1", "").await;
    let server = cluster.server.clone();
    let ending = tokio::spawn(async move { server.shut_down().await });
    until("shutdown is announced", async || get(&transport, "/readyz").await.0 == 500).await;
    assert_eq!(get(&transport, "/livez").await.0, 200);
    assert_eq!(get(&transport, MAPS).await.0, 200, "requests are served during the shutdown delay");
    let mut silent = TcpStream::connect(cluster.address).await.expect("connected");
    ending.await.expect("ended");
    assert!(watch.into_body().collect().await.is_ok(), "watches end cleanly");
    until("the listener is closed", async || TcpStream::connect(cluster.address).await.is_err()).await;
    let still = tokio::time::timeout(Duration::from_millis(500), silent.read_u8()).await;
    assert!(still.is_err(), "new connections are refused while draining");
}

#[tokio::test]
async fn sends_strict_transport_security_when_configured() {
    let cluster = Cluster::start().await;
    let anonymous = cluster.server.in_process(coracle_api_meta::UserInfo::anonymous());
    let response = send(&anonymous, Method::GET, "/version", "").await;
    assert!(!response.headers().contains_key("strict-transport-security"));
    assert_eq!(response.headers()["cache-control"], "no-cache, private");
    let directives = vec!["max-age=31536000".to_owned(), "includeSubDomains".to_owned()];
    let options = ServingOptions { strict_transport_security_directives: directives, ..ServingOptions::default() };
    let cluster = with(options).await;
    let anonymous = cluster.server.in_process(coracle_api_meta::UserInfo::anonymous());
    let response = send(&anonymous, Method::GET, "/version", "").await;
    assert_eq!(response.headers()["strict-transport-security"], "max-age=31536000; includeSubDomains");
}
