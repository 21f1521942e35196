//! Sends malicious frames to the streaming endpoints of a running server: watch, exec, attach and port-forward.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use coracle_apiserver::{ByteStream, NodeConnector, NodeTarget};
use coracle_client::{Body, full_body};
use coracle_json::{Value, json};
use coracle_streams::remote::{self, RemoteOptions};
use coracle_streams::{RemoteClient, RemoteClientOptions, port_forward};
use http::{Request, Response};
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_rustls::client::TlsStream;

use crate::common::{Cluster, default_account};

const TIMEOUT: Duration = Duration::from_secs(20);

/// A fake kubelet whose containers and ports echo their input.
struct Echo;

async fn echo(io: tokio::io::DuplexStream) {
    let (mut read, mut write) = tokio::io::split(io);
    let _ = tokio::io::copy(&mut read, &mut write).await;
    let _ = write.shutdown().await;
}

fn handle(mut request: Request<Incoming>) -> Response<Body> {
    let rejected = |error: coracle_streams::Error| {
        let mut response = Response::new(full_body(error.to_string()));
        *response.status_mut() = http::StatusCode::BAD_REQUEST;
        response
    };
    if request.uri().path().starts_with("/portForward") {
        let dial: port_forward::Dial = Arc::new(|_| {
            let (ours, theirs) = tokio::io::duplex(4096);
            tokio::spawn(echo(ours));
            Box::pin(async move { Ok(Box::pin(theirs) as port_forward::Connection) })
        });
        return match port_forward::accept::<()>(&mut request, &[80]) {
            Ok((response, upgrade)) => {
                tokio::spawn(async move { drop(upgrade.serve(dial).await) });
                response.map(|()| full_body(""))
            }
            Err(error) => rejected(error),
        };
    }
    let options = RemoteOptions { stdin: true, stdout: true, stderr: false, tty: false };
    match remote::accept::<()>(&mut request, options) {
        Ok((response, upgrade)) => {
            tokio::spawn(async move {
                let Ok(mut streams) = upgrade.streams().await else { return };
                let stdin = streams.stdin.take();
                let stdout = streams.stdout.take();
                if let (Some(mut stdin), Some(mut stdout)) = (stdin, stdout) {
                    let _ = tokio::io::copy(&mut stdin, &mut stdout).await;
                    let _ = stdout.shutdown().await;
                }
                streams.outcome.exited(0).await;
            });
            response.map(|()| full_body(""))
        }
        Err(error) => rejected(error),
    }
}

#[async_trait]
impl NodeConnector for Echo {
    async fn connect(&self, _: &NodeTarget) -> std::io::Result<Box<dyn ByteStream>> {
        let (near, far) = tokio::io::duplex(64 * 1024);
        let service =
            hyper::service::service_fn(|request| async { Ok::<_, std::convert::Infallible>(handle(request)) });
        let connection = hyper::server::conn::http1::Builder::new().serve_connection(TokioIo::new(far), service);
        tokio::spawn(connection.with_upgrades());
        Ok(Box::new(near))
    }
}

async fn start() -> Cluster {
    let cluster = Cluster::start_with("127.0.0.1:0", |config| config.nodes = Arc::new(Echo)).await;
    let admin = cluster.admin();
    let post = async |path: &str, body: Value| {
        admin.call(http::Method::POST, path, "application/json", body.to_string().into_bytes()).await.expect("created")
    };
    post("/api/v1/nodes", json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": "n"}})).await;
    default_account(&admin, "default").await;
    let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "p"},
        "spec": {"nodeName": "n", "containers": [{"name": "a", "image": "i"}]}});
    post("/api/v1/namespaces/default/pods", pod).await;
    cluster
}

const WATCH: &str = "/api/v1/namespaces?watch=true";
const EXEC: &str = "/api/v1/namespaces/default/pods/p/exec?command=cat&stdin=true&stdout=true";
const ATTACH: &str = "/api/v1/namespaces/default/pods/p/attach?stdin=true&stdout=true";
const FORWARD: &str = "/api/v1/namespaces/default/pods/p/portforward?ports=80";

/// Opens a connection and upgrades it.
async fn upgraded(cluster: &Cluster, path: &str, headers: &str) -> TlsStream<TcpStream> {
    let mut stream = cluster.dial_as_admin().await;
    let head = format!("GET {path} HTTP/1.1\r\nHost: x\r\nConnection: Upgrade\r\n{headers}\r\n");
    stream.write_all(head.as_bytes()).await.expect("send");
    let mut response = Vec::new();
    while !response.ends_with(b"\r\n\r\n") {
        response.push(stream.read_u8().await.expect("a response"));
    }
    let response = String::from_utf8_lossy(&response).into_owned();
    assert!(response.starts_with("HTTP/1.1 101"), "{path}: {response}");
    stream
}

fn websocket(protocol: &str) -> String {
    let protocol = if protocol.is_empty() { String::new() } else { format!("Sec-WebSocket-Protocol: {protocol}\r\n") };
    format!(
        "Upgrade: websocket\r\nSec-WebSocket-Version: 13\r\nSec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n{protocol}"
    )
}

/// Sends `bytes`, shuts down the write side and waits for the server to close the connection.
async fn send_until_closed(mut stream: TlsStream<TcpStream>, bytes: &[u8], what: &str) {
    // The server may close the connection before the write completes.
    let _ = stream.write_all(bytes).await;
    let _ = stream.shutdown().await;
    let mut rest = Vec::new();
    let ended = tokio::time::timeout(TIMEOUT, stream.read_to_end(&mut rest)).await;
    assert!(ended.is_ok(), "{what}: the connection stayed open");
    assert!(rest.len() < 1 << 20, "{what}: {} bytes came back", rest.len());
}

/// Asserts that the server still serves other clients.
async fn assert_serving(cluster: &Cluster) {
    let stream = upgraded(cluster, EXEC, &websocket("v5.channel.k8s.io")).await;
    let mut remote = RemoteClient::start(stream, RemoteClientOptions { stdin: true });
    let mut stdin = remote.stdin.take().expect("stdin");
    stdin.write_all(b"still here").await.expect("written");
    drop(stdin);
    let mut text = String::new();
    let read = tokio::time::timeout(TIMEOUT, remote.stdout.read_to_string(&mut text)).await;
    read.expect("no timeout").expect("read");
    assert_eq!(text, "still here");
}

/// Encodes a WebSocket client frame: header, mask, payload.
fn masked(first: u8, payload: &[u8]) -> Vec<u8> {
    let mut frame = vec![first, 0x80 | u8::try_from(payload.len()).expect("short"), 1, 2, 3, 4];
    frame.extend(payload.iter().zip([1, 2, 3, 4].into_iter().cycle()).map(|(byte, key)| byte ^ key));
    frame
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_websocket_frames_close_only_their_connection() {
    let cluster = start().await;
    let cases: Vec<(&str, Vec<u8>)> = vec![
        ("not masked", vec![0x82, 3, 0, b'h', b'i']),
        ("maximum length", [&[0x82, 0xff][..], &[0xff; 8], &[0; 64]].concat()),
        ("longer than allowed", [&[0x82, 0xff][..], &(1_u64 << 30).to_be_bytes(), &[0; 64]].concat()),
        ("cut off", vec![0x82, 0xfe, 0xff]),
        ("reserved bits", masked(0xf2, &[0, b'x'])),
        ("an unknown kind", masked(0x85, &[0])),
        ("continuation without a first frame", masked(0x80, &[0, b'x'])),
        ("a long ping", [&[0x89, 0xfe, 0x01, 0x00, 1, 2, 3, 4][..], &[0; 256]].concat()),
        ("no channel", masked(0x82, &[])),
        ("an unknown channel", masked(0x82, &[99, b'x'])),
        ("the error channel", masked(0x82, &[3, b'x'])),
        ("an invalid resize", masked(0x82, &[4, b'{', b'"'])),
        ("endless fragments", [masked(0x02, &[0]), masked(0x00, &[0; 100]).repeat(2000)].concat()),
        (
            "noise",
            (0..4000_u32).map(|at| u8::try_from(at.wrapping_mul(2_654_435_761) >> 24).expect("a byte")).collect(),
        ),
    ];
    for (path, protocol) in
        [(WATCH, ""), (EXEC, "v5.channel.k8s.io"), (ATTACH, "v4.channel.k8s.io"), (FORWARD, "v4.channel.k8s.io")]
    {
        for (what, bytes) in &cases {
            let stream = upgraded(&cluster, path, &websocket(protocol)).await;
            send_until_closed(stream, bytes, &format!("{what} on {path}")).await;
        }
    }
    assert_serving(&cluster).await;
}

/// Encodes a SPDY/3.1 control frame.
fn control(kind: u16, flags: u8, payload: &[u8]) -> Vec<u8> {
    let mut frame = vec![0x80, 3];
    frame.extend(kind.to_be_bytes());
    frame.push(flags);
    frame.extend(&u32::try_from(payload.len()).expect("short").to_be_bytes()[1..]);
    frame.extend(payload);
    frame
}

/// Encodes a frame that opens a stream with the given header block.
fn open(id: u32, headers: &[u8]) -> Vec<u8> {
    control(1, 0, &[&id.to_be_bytes()[..], &[0; 6], headers].concat())
}

/// Returns a zlib bomb: zeros compressed about 1000:1.
fn bomb() -> Vec<u8> {
    use std::io::Write as _;
    let mut packer = flate2::write::ZlibEncoder::new(Vec::new(), flate2::Compression::best());
    packer.write_all(&vec![0; 32 << 20]).expect("packed");
    packer.finish().expect("packed")
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_spdy_frames_close_only_their_connection() {
    let cluster = start().await;
    let cases: Vec<(&str, Vec<u8>)> = vec![
        ("another version", vec![0x80, 2, 0, 1, 0, 0, 0, 0]),
        ("a frame cut off", vec![0x80, 3, 0, 1, 0, 0xff, 0xff, 0xff, 0]),
        ("too short for a stream ID", control(1, 0, &[0, 0])),
        ("uncompressed headers", open(1, b"plain")),
        ("a header compression bomb", open(1, &bomb())),
        ("an even stream ID", open(2, &[])),
        ("data for an unknown stream", [&[0, 0, 0, 99, 0, 0, 0, 4][..], b"data"].concat()),
        ("truncated data", vec![0, 0, 0, 1, 0, 0xff, 0xff, 0xff]),
        ("a window overflow", control(9, 0, &[0, 0, 0, 1, 0x7f, 0xff, 0xff, 0xff]).repeat(1000)),
        ("too many settings", control(4, 0, &[0xff; 64])),
        ("a ping flood", control(6, 0, &[0, 0, 0, 1]).repeat(5000)),
        ("an unknown kind", control(77, 0xff, &[1, 2, 3])),
        ("a stream flood", (0..3000_u32).flat_map(|at| open(2 * at + 1, &[])).collect()),
    ];
    let headers = |protocol: &str| format!("Upgrade: SPDY/3.1\r\nX-Stream-Protocol-Version: {protocol}\r\n");
    for (path, protocol) in
        [(EXEC, "v4.channel.k8s.io"), (ATTACH, "v4.channel.k8s.io"), (FORWARD, "portforward.k8s.io")]
    {
        for (what, bytes) in &cases {
            let stream = upgraded(&cluster, path, &headers(protocol)).await;
            send_until_closed(stream, bytes, &format!("{what} on {path}")).await;
        }
    }
    assert_serving(&cluster).await;
}
