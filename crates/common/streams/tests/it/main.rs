//! Remote commands and port-forward over real HTTP upgrades inside one process.

#![allow(clippy::disallowed_methods)]

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coracle_streams::remote::{self, RemoteOptions};
use coracle_streams::spdy::{Headers, Role, Session};
use coracle_streams::{PortForwardClient, RemoteClient, RemoteClientOptions, port_forward, ws};
use http::{HeaderMap, HeaderValue, Request, Response};
use http_body_util::Full;
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

type Body = Full<Bytes>;

/// Echoes stdin to stdout, writes `bye` to stderr, and exits with 3.
async fn command(mut streams: remote::RemoteStreams) {
    let mut stdin = streams.stdin.take().expect("stdin");
    let mut stdout = streams.stdout.take().expect("stdout");
    tokio::io::copy(&mut stdin, &mut stdout).await.expect("copy");
    if let Some(mut stderr) = streams.stderr.take() {
        stderr.write_all(b"bye").await.expect("stderr");
        stderr.shutdown().await.expect("stderr");
    }
    stdout.shutdown().await.expect("stdout");
    drop(stdout);
    streams.outcome.exited(3).await;
}

fn serve(mut request: Request<Incoming>) -> Response<Body> {
    if request.uri().path() == "/portForward" {
        let (response, upgrade) = port_forward::accept(&mut request, &[80]).expect("accept");
        let dial: port_forward::Dial = Arc::new(|port| {
            Box::pin(async move {
                if port != 80 {
                    return Err(std::io::Error::other("connection refused"));
                }
                let (local_io, remote_io) = tokio::io::duplex(4096);
                tokio::spawn(async move {
                    let (mut read, mut write) = tokio::io::split(local_io);
                    tokio::io::copy(&mut read, &mut write).await.expect("echo");
                    write.shutdown().await.expect("end");
                });
                Ok(Box::pin(remote_io) as port_forward::Connection)
            })
        });
        tokio::spawn(async move { upgrade.serve(dial).await.expect("serve") });
        return response;
    }
    let options = RemoteOptions { stdin: true, stdout: true, stderr: true, tty: false };
    let (response, upgrade) = remote::accept(&mut request, options).expect("accept");
    tokio::spawn(async move { command(upgrade.streams().await.expect("streams")).await });
    response
}

async fn connect(path: &str, headers: HeaderMap) -> TokioIo<hyper::upgrade::Upgraded> {
    let (local_io, remote_io) = tokio::io::duplex(64 << 10);
    let service = service_fn(|request| async { Ok::<_, std::convert::Infallible>(serve(request)) });
    tokio::spawn(
        hyper::server::conn::http1::Builder::new().serve_connection(TokioIo::new(remote_io), service).with_upgrades(),
    );
    let (mut sender, connection) =
        hyper::client::conn::http1::handshake(TokioIo::new(local_io)).await.expect("handshake");
    tokio::spawn(connection.with_upgrades());
    let mut request = Request::post(path).header("host", "x").body(Body::default()).expect("request");
    request.headers_mut().extend(headers);
    let mut response = sender.send_request(request).await.expect("response");
    assert_eq!(response.status(), 101);
    TokioIo::new(hyper::upgrade::on(&mut response).await.expect("upgrade"))
}

fn spdy_headers(protocol: &'static str) -> HeaderMap {
    let mut headers = HeaderMap::new();
    headers.insert("connection", HeaderValue::from_static("Upgrade"));
    headers.insert("upgrade", HeaderValue::from_static("SPDY/3.1"));
    headers.insert("x-stream-protocol-version", HeaderValue::from_static(protocol));
    headers
}

fn payload() -> Vec<u8> {
    (0..300_000_u32).map(|number| number.to_le_bytes()[1]).collect()
}

#[tokio::test]
async fn runs_a_command_over_websocket() {
    let io = connect("/exec", RemoteClient::request_headers()).await;
    let mut client = RemoteClient::start(io, RemoteClientOptions { stdin: true });
    let mut stdin = client.stdin.take().expect("stdin");
    tokio::spawn(async move { stdin.write_all(&payload()).await.expect("write") });
    let mut out = Vec::new();
    let mut err = Vec::new();
    let (stdout, stderr) = tokio::join!(client.stdout.read_to_end(&mut out), client.stderr.read_to_end(&mut err));
    stdout.expect("stdout");
    stderr.expect("stderr");
    assert_eq!((out, err.as_slice()), (payload(), &b"bye"[..]));
    let status = client.status.await.expect("status");
    assert_eq!(status.pointer("/details/causes/0/message").and_then(|code| code.as_str()), Some("3"));
}

/// Some clients drop output that arrives before they start reading.
#[tokio::test]
async fn output_waits_for_the_first_pong() {
    let (read, write) = tokio::io::split(connect("/exec", RemoteClient::request_headers()).await);
    let mut reader = ws::Reader::new(read, ws::Role::Client);
    let mut writer = ws::Writer::new(write, ws::Role::Client);
    writer.binary(&[&[0], b"echoed"]).await.expect("input");
    assert_eq!(reader.next().await.expect("read"), Some(ws::Message::Ping(Bytes::new())));
    writer.pong(&[]).await.expect("pong");
    assert_eq!(reader.next().await.expect("read"), Some(ws::Message::Binary(Bytes::from_static(&[1]))));
    assert_eq!(reader.next().await.expect("read"), Some(ws::Message::Binary(Bytes::from_static(b"\x01echoed"))));
}

#[tokio::test]
async fn runs_a_command_over_spdy() {
    let io = connect("/exec", spdy_headers("v4.channel.k8s.io")).await;
    let session = Session::start(io, Role::Client).expect("session");
    let open = |kind: &'static str| session.open(Headers::of(&[("streamtype", kind)]));
    let mut error = open("error").await.expect("error");
    let mut stdin = open("stdin").await.expect("stdin");
    let mut stdout = open("stdout").await.expect("stdout");
    let mut stderr = open("stderr").await.expect("stderr");
    stdin.writer.write_all(b"x").await.expect("write");
    assert_eq!(stdout.reader.read_u8().await.expect("echo"), b'x');
    // kubectl closes its input when the other half of the stream ends.
    tokio::select! {
        biased;
        end = stdin.reader.read_u8() => panic!("the server ended the input: {end:?}"),
        () = std::future::ready(()) => {}
    }
    tokio::spawn(async move {
        stdin.writer.write_all(&payload()).await.expect("write");
        stdin.writer.shutdown().await.expect("end");
    });
    let mut out = Vec::new();
    let mut err = Vec::new();
    let mut status = String::new();
    stdout.reader.read_to_end(&mut out).await.expect("stdout");
    stderr.reader.read_to_end(&mut err).await.expect("stderr");
    error.reader.read_to_string(&mut status).await.expect("status");
    assert_eq!((out, err.as_slice()), (payload(), &b"bye"[..]));
    assert!(status.contains("NonZeroExitCode"), "{status}");
}

#[tokio::test]
async fn ports_are_forwarded_through_websocket() {
    let io = connect("/portForward", PortForwardClient::request_headers()).await;
    let client = PortForwardClient::start(io).expect("client");
    let mut forwarded = client.connect(80).await.expect("connect");
    let mut writer = forwarded.data.writer;
    tokio::spawn(async move {
        writer.write_all(&payload()).await.expect("write");
        writer.shutdown().await.expect("end");
    });
    let mut read = Vec::new();
    forwarded.data.reader.read_to_end(&mut read).await.expect("read");
    assert_eq!(read, payload());
    let mut refused = client.connect(81).await.expect("connect");
    let mut error = String::new();
    refused.error.read_to_string(&mut error).await.expect("error");
    assert_eq!(error, "error forwarding port 81 to pod: connection refused");
    forwarded.error.read_to_string(&mut error).await.expect("no error");
}

/// The port stops reading until its output is consumed, and the data exceeds all buffers.
#[tokio::test]
async fn port_forward_is_full_duplex() {
    const SENT_BYTES: usize = 4 << 20;
    let mut headers = PortForwardClient::request_headers();
    headers.insert("sec-websocket-protocol", HeaderValue::from_static("v4.channel.k8s.io"));
    let (read, write) = tokio::io::split(connect("/portForward", headers).await);
    tokio::spawn(async move {
        let mut writer = ws::Writer::new(write, ws::Role::Client);
        writer.binary(&[&[0], &vec![7; SENT_BYTES]]).await.expect("write");
    });
    let mut reader = ws::Reader::new(read, ws::Role::Client);
    // The port number comes first.
    let mut left = SENT_BYTES + 2;
    while left > 0 {
        let message = tokio::time::timeout(Duration::from_secs(30), reader.next()).await.expect("transfer stalled");
        match message.expect("read") {
            Some(ws::Message::Binary(bytes)) if bytes.first() == Some(&0) => left -= bytes.len() - 1,
            Some(ws::Message::Binary(_)) => {}
            other => panic!("{other:?}"),
        }
    }
}

#[tokio::test]
async fn unpaired_streams_do_not_block_others() {
    let (local_io, remote_io) = tokio::io::duplex(4096);
    let dial: port_forward::Dial = Arc::new(|_| Box::pin(async { Err(std::io::Error::other("refused")) }));
    tokio::spawn(port_forward::serve_spdy(remote_io, dial));
    let session = Session::start(local_io, Role::Client).expect("session");
    let open = |headers: &[(&str, &str)]| session.open(Headers::of(headers));
    // A data stream as the very first stream, from an old client, which should have opened an error stream before it.
    let mut unpaired = vec![open(&[("streamtype", "data"), ("port", "80")]).await.expect("open")];
    // Exceed the limit of unpaired streams.
    for number in 0..300 {
        let id = format!("alone-{number}");
        unpaired.push(open(&[("streamtype", "error"), ("port", "80"), ("requestid", &id)]).await.expect("open"));
    }
    let mut error = open(&[("streamtype", "error"), ("port", "80"), ("requestid", "1")]).await.expect("open");
    let _data = open(&[("streamtype", "data"), ("port", "80"), ("requestid", "1")]).await.expect("open");
    let mut text = String::new();
    error.reader.read_to_string(&mut text).await.expect("response");
    assert_eq!(text, "error forwarding port 80 to pod: refused");
}
