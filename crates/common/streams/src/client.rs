//! Clients for exec, attach and port-forward over already upgraded connections.

use bytes::Bytes;
use coracle_json::Value;
use coracle_tasks::Task;
use http::header::{CONNECTION, SEC_WEBSOCKET_KEY, SEC_WEBSOCKET_PROTOCOL, SEC_WEBSOCKET_VERSION, UPGRADE};
use http::{HeaderMap, HeaderValue};
use tokio::io::AsyncReadExt;
use tokio::sync::{mpsc, oneshot};

use crate::remote::{BoxRead, ChunkReader, size_text};
use crate::spdy::{Headers, Role as SpdyRole, Session, Stream};
use crate::ws::{Message, Reader, Role, Writer};
use crate::{Io, Result, tunnel};

const CHUNKS_MAX: usize = 16;
const PIPE_BYTES: usize = 64 << 10;
const CHUNK_BYTES: usize = 32 << 10;
const PROTOCOL: &str = "v5.channel.k8s.io";
const PORT_FORWARD: &str = "SPDY/3.1+portforward.k8s.io";

/// The streams to request.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct RemoteClientOptions {
    /// Whether the client sends input.
    pub stdin: bool,
}

/// A running remote command. Dropping all its fields closes the connection.
pub struct RemoteClient {
    /// The command's stdin; dropping it sends EOF.
    pub stdin: Option<tokio::io::DuplexStream>,
    /// The command's output.
    pub stdout: BoxRead,
    /// The command's error output, which stays empty with a terminal.
    pub stderr: BoxRead,
    /// Width and height of the terminal.
    pub resize: mpsc::Sender<(u16, u16)>,
    /// The command's final `Status`; closed without a value if the connection fails.
    pub status: oneshot::Receiver<Value>,
}

fn upgrade_headers(protocol: &'static str) -> HeaderMap {
    let mut headers = HeaderMap::new();
    headers.insert(CONNECTION, HeaderValue::from_static("Upgrade"));
    headers.insert(UPGRADE, HeaderValue::from_static("websocket"));
    headers.insert(SEC_WEBSOCKET_VERSION, HeaderValue::from_static("13"));
    // The key only guards against cached responses and need not be secret.
    headers.insert(SEC_WEBSOCKET_KEY, HeaderValue::from_static("Y29yYWNsZS1jbGllbnQtMQ=="));
    headers.insert(SEC_WEBSOCKET_PROTOCOL, HeaderValue::from_static(protocol));
    headers
}

impl RemoteClient {
    /// Returns the headers of the upgrade request.
    #[must_use]
    pub fn request_headers() -> HeaderMap {
        upgrade_headers(PROTOCOL)
    }

    /// Starts on a connection upgraded to `v5.channel.k8s.io`.
    #[must_use]
    pub fn start(io: impl Io, options: RemoteClientOptions) -> Self {
        let (read, write) = tokio::io::split(io);
        let (out_sender, stdout) = mpsc::channel(CHUNKS_MAX);
        let (err_sender, stderr) = mpsc::channel(CHUNKS_MAX);
        let (status_sender, status) = oneshot::channel();
        let (queue, messages) = mpsc::channel(CHUNKS_MAX);
        let (resize, sizes) = mpsc::channel(CHUNKS_MAX);
        let reader = Reader::new(read, Role::Client);
        Task::request("stream", receive(reader, queue.downgrade(), out_sender, err_sender, status_sender)).spawn();
        Task::request("stream", send(Writer::new(write, Role::Client), messages)).spawn();
        Task::request("stream", send_sizes(sizes, queue.clone())).spawn();
        let stdin = options.stdin.then(|| {
            let (local, remote) = tokio::io::duplex(PIPE_BYTES);
            Task::request("stream", send_input(remote, queue)).spawn();
            local
        });
        Self {
            stdin,
            stdout: Box::pin(ChunkReader::new(stdout)),
            stderr: Box::pin(ChunkReader::new(stderr)),
            resize,
            status,
        }
    }
}

async fn receive(
    mut reader: Reader,
    queue: mpsc::WeakSender<Message>,
    stdout: mpsc::Sender<Bytes>,
    stderr: mpsc::Sender<Bytes>,
    status: oneshot::Sender<Value>,
) {
    let mut status = Some(status);
    loop {
        let abandoned = async {
            tokio::join!(stdout.closed(), stderr.closed());
            if let Some(status) = &mut status {
                status.closed().await;
            }
        };
        let message = tokio::select! {
            message = reader.next() => message,
            () = abandoned => break,
        };
        let Ok(Some(message)) = message else { break };
        let mut bytes = match message {
            Message::Binary(bytes) => bytes,
            Message::Ping(bytes) => {
                // If the queue is full, drop the pong; another ping will follow.
                let _ = queue.upgrade().map(|queue| queue.try_send(Message::Pong(bytes)));
                continue;
            }
            Message::Close => break,
            Message::Text(_) | Message::Pong(_) => continue,
        };
        if bytes.len() < 2 {
            continue;
        }
        let payload = bytes.split_off(1);
        match bytes.first() {
            Some(1) => drop(stdout.send(payload).await),
            Some(2) => drop(stderr.send(payload).await),
            Some(3) => {
                if let (Some(status), Ok(value)) = (status.take(), coracle_json::from_slice(&payload)) {
                    let _ = status.send(value);
                }
            }
            _ => {}
        }
    }
}

async fn send(mut writer: Writer, mut messages: mpsc::Receiver<Message>) {
    while let Some(message) = messages.recv().await {
        let written = match message {
            Message::Pong(bytes) => writer.pong(&bytes).await,
            Message::Binary(bytes) => writer.binary(&[&bytes]).await,
            Message::Text(_) | Message::Ping(_) | Message::Close => Ok(()),
        };
        if written.is_err() {
            return;
        }
    }
}

async fn send_sizes(mut sizes: mpsc::Receiver<(u16, u16)>, queue: mpsc::Sender<Message>) {
    while let Some(size) = sizes.recv().await {
        let mut message = vec![4];
        message.extend_from_slice(size_text(size).as_bytes());
        if queue.send(Message::Binary(message.into())).await.is_err() {
            return;
        }
    }
}

async fn send_input(mut input: tokio::io::DuplexStream, queue: mpsc::Sender<Message>) {
    let mut buffer = vec![0; CHUNK_BYTES];
    while let Ok(count) = input.read(&mut buffer).await {
        let Some(bytes) = buffer.get(..count).filter(|bytes| !bytes.is_empty()) else { break };
        let mut message = vec![0];
        message.extend_from_slice(bytes);
        if queue.send(Message::Binary(message.into())).await.is_err() {
            return;
        }
    }
    // v5: close channel 0.
    let _ = queue.send(Message::Binary(Bytes::from_static(&[255, 0]))).await;
}

/// Forwards ports over one connection.
pub struct PortForwardClient {
    session: Session,
    requests: std::sync::atomic::AtomicU64,
}

/// One forwarded connection.
pub struct Forwarded {
    /// Carries the bytes to and from the pod's port.
    pub data: Stream,
    /// Yields the error message, if any, when the connection ends.
    pub error: BoxRead,
}

impl PortForwardClient {
    /// Returns the headers that ask a server to upgrade to port-forward.
    #[must_use]
    pub fn request_headers() -> HeaderMap {
        upgrade_headers(PORT_FORWARD)
    }

    /// Starts on a connection upgraded to SPDY tunneled over WebSocket.
    pub fn start(io: impl Io) -> Result<Self> {
        let session = Session::start(tunnel::over_websocket(io, Role::Client), SpdyRole::Client)?;
        Ok(Self { session, requests: std::sync::atomic::AtomicU64::new(0) })
    }

    /// Opens a connection to a port of the pod.
    pub async fn connect(&self, port: u16) -> Result<Forwarded> {
        let id = self.requests.fetch_add(1, std::sync::atomic::Ordering::Relaxed).to_string();
        let port = port.to_string();
        let headers = |kind: &str| Headers::of(&[("streamtype", kind), ("port", &port), ("requestid", &id)]);
        let error = self.session.open(headers("error")).await?;
        let data = self.session.open(headers("data")).await?;
        // We never write to the error stream.
        drop(error.writer);
        Ok(Forwarded { data, error: Box::pin(error.reader) })
    }
}
