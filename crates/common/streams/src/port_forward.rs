//! The port-forward server.

use std::collections::HashMap;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use bytes::Bytes;
use coracle_tasks::Task;
use http::{Request, Response};
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, DuplexStream};
use tokio::sync::{Semaphore, SemaphorePermit, mpsc};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::spdy::{Role, STREAMS_MAX, Session, Stream};
use crate::tunnel::PONGS_MAX;
use crate::upgrade::{choose, is_upgrade, switching_protocols};
use crate::ws::{Message, Reader, Writer};
use crate::{Error, Io, READER_WAIT_MAX, Result, UpgradeKind, tunnel, ws};

pub(crate) const SPDY: [&str; 1] = ["portforward.k8s.io"];
pub(crate) const TUNNEL: &str = "SPDY/3.1+portforward.k8s.io";
const WEBSOCKET: [&str; 5] =
    [TUNNEL, "v4.channel.k8s.io", "v4.base64.channel.k8s.io", "portforward.k8s.io", "base64.channel.k8s.io"];
/// Maximum streams waiting for the other half of their pair. The oldest is dropped when full.
const UNPAIRED_MAX: usize = 256;
/// Maximum concurrent pod connections per client; they can outlive the client's streams.
const CONNECTIONS_MAX: usize = STREAMS_MAX / 2;
/// Maximum pod connections across all clients, to leave file descriptors for the rest of the process.
const ALL_CONNECTIONS_MAX: usize = 100_000;
static CONNECTION_PERMITS: Semaphore = Semaphore::const_new(ALL_CONNECTIONS_MAX);
/// Maximum ports in one plain WebSocket request.
const PORTS_MAX: usize = 32;
const CHUNK_BYTES: usize = 32 << 10;

/// A connection to a pod port, pinned as the runtime returns it.
pub type Connection = Pin<Box<dyn Duplex>>;

/// A bidirectional byte stream that need not be `Unpin`.
pub trait Duplex: AsyncRead + AsyncWrite + Send {}
impl<T: AsyncRead + AsyncWrite + Send> Duplex for T {}

/// A connection attempt to a pod's port. The error is the message for the client.
pub type Dialing = Pin<Box<dyn Future<Output = std::io::Result<Connection>> + Send>>;
/// Opens a connection to a port; the error is shown to the client.
pub type Dial = Arc<dyn Fn(u16) -> Dialing + Send + Sync>;

/// An accepted port-forward upgrade request.
pub struct PortForwardUpgrade {
    kind: UpgradeKind,
    protocol: &'static str,
    ports: Vec<u16>,
    upgrade: hyper::upgrade::OnUpgrade,
}

/// Accepts an upgrade request. `ports` come from the query; SPDY clients send them later, per stream.
pub fn accept<B: Default>(request: &mut Request<Incoming>, ports: &[u16]) -> Result<(Response<B>, PortForwardUpgrade)> {
    let kind = is_upgrade(request.headers()).ok_or_else(|| Error::BadRequest("Upgrade request required".to_owned()))?;
    let protocol = match kind {
        UpgradeKind::Spdy => choose(request.headers(), kind, &SPDY)?,
        UpgradeKind::WebSocket => choose(request.headers(), kind, &WEBSOCKET)?,
    };
    let plain = kind == UpgradeKind::WebSocket && protocol != TUNNEL;
    if plain && (ports.is_empty() || ports.len() > PORTS_MAX) {
        return Err(Error::BadRequest("query parameter \"port\" is required".to_owned()));
    }
    let response = switching_protocols(request.headers(), kind, protocol)?;
    let upgrade = hyper::upgrade::on(request);
    Ok((response, PortForwardUpgrade { kind, protocol, ports: ports.to_vec(), upgrade }))
}

impl PortForwardUpgrade {
    /// Forwards until the client disconnects.
    #[coracle_tasks::boxed]
    pub async fn serve(self, dial: Dial) -> Result<()> {
        let io = TokioIo::new(self.upgrade.await?);
        match (self.kind, self.protocol) {
            (UpgradeKind::Spdy, _) => serve_spdy(io, dial).await,
            (UpgradeKind::WebSocket, TUNNEL) => serve_spdy(tunnel::over_websocket(io, ws::Role::Server), dial).await,
            (UpgradeKind::WebSocket, name) => serve_websocket(io, name.contains("base64"), &self.ports, &dial).await,
        }
    }
}

/// Each forwarded connection is a pair of streams with one request id: `error` and `data`.
pub async fn serve_spdy(io: impl Io, dial: Dial) -> Result<()> {
    let mut session = Session::start(io, Role::Server)?;
    let mut waiting: HashMap<String, Stream> = HashMap::new();
    let permits = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    let stop = CancellationToken::new();
    let _guard = stop.clone().drop_guard();
    while let Some(stream) = session.accept().await {
        let id = match stream.headers.get("requestid") {
            // Old clients send no request ID; they open streams in pairs, the error stream first.
            "" if stream.headers.get("streamtype") == "error" => stream.id.to_string(),
            "" => stream.id.wrapping_sub(2).to_string(),
            id => id.to_owned(),
        };
        let Some(other) = waiting.remove(&id) else {
            if waiting.len() >= UNPAIRED_MAX {
                let oldest = waiting.iter().min_by_key(|(_, stream)| stream.id).map(|(id, _)| id.clone());
                waiting.remove(&oldest.unwrap_or_default());
            }
            waiting.insert(id, stream);
            continue;
        };
        // At the limit, close both streams silently: kubectl closes all its connections on the first error that it
        // reads.
        // Source: client-go `handleConnection`.
        let Ok(permit) = Arc::clone(&permits).try_acquire_owned() else { continue };
        let (error, data) = if other.headers.get("streamtype") == "error" { (other, stream) } else { (stream, other) };
        let work = forward(error, data, dial.clone());
        Task::request(
            "port forward",
            stop.clone().run_until_cancelled_owned(async move {
                work.await;
                drop(permit);
            }),
        )
        .spawn();
    }
    Ok(())
}

/// Connects to the port and takes a permit from the process-wide limit.
async fn connect(dial: &Dial, port: u16) -> std::result::Result<(Connection, SemaphorePermit<'static>), String> {
    let permit = CONNECTION_PERMITS.try_acquire().map_err(|_| "too many connections are forwarded".to_owned())?;
    Ok((dial(port).await.map_err(|error| error.to_string())?, permit))
}

async fn forward(mut error: Stream, data: Stream, dial: Dial) {
    let port = data.headers.get("port").parse::<u16>().unwrap_or(0);
    let failure = match connect(&dial, port).await {
        Ok((connection, _permit)) => copy(connection, data).await.err().map(|error| error.to_string()),
        Err(failure) => Some(failure),
    };
    if let Some(failure) = failure {
        let text = format!("error forwarding port {port} to pod: {failure}");
        let _ = error.writer.write_all(text.as_bytes()).await;
    }
    let _ = error.writer.shutdown().await;
}

async fn copy(connection: Connection, data: Stream) -> std::io::Result<()> {
    let (mut from_pod, mut to_pod) = tokio::io::split(connection);
    let Stream { mut reader, mut writer, .. } = data;
    let to_pod_copy = async {
        let result = tokio::io::copy(&mut reader, &mut to_pod).await;
        let _ = to_pod.shutdown().await;
        result
    };
    let to_client_copy = async {
        let result = tokio::io::copy(&mut from_pod, &mut writer).await;
        let _ = writer.shutdown().await;
        result
    };
    // Stop when the pod closes the connection, since further client data has no reader.
    tokio::pin!(to_pod_copy);
    tokio::pin!(to_client_copy);
    tokio::select! {
        result = &mut to_client_copy => result.map(drop),
        result = &mut to_pod_copy => {
            result?;
            to_client_copy.await.map(drop)
        }
    }
}

/// The plain protocol: port `i` uses channel `2i` for data and `2i+1` for errors; each starts with the port number.
async fn serve_websocket(io: impl Io, base64: bool, ports: &[u16], dial: &Dial) -> Result<()> {
    let (read, write) = tokio::io::split(io);
    let (out, queue) = mpsc::channel(UNPAIRED_MAX);
    let (pongs, pings) = mpsc::channel(PONGS_MAX);
    let mut forwards = JoinSet::new();
    let mut inputs = Vec::new();
    for (index, port) in ports.iter().enumerate() {
        let channel = u8::try_from(index * 2).map_err(|_| Error::protocol("too many ports"))?;
        for channel in [channel, channel + 1] {
            let _ = out.try_send((channel, port.to_le_bytes().to_vec()));
        }
        let (local, remote) = tokio::io::duplex(CHUNK_BYTES * 2);
        inputs.push(remote);
        Task::request("port forward", forward_channel(channel, *port, local, dial.clone(), out.clone()))
            .spawn_in(&mut forwards);
    }
    drop(out);
    // Run both directions concurrently: a pod may stop reading until its output is consumed.
    let result = tokio::select! {
        result = send_channels(Writer::new(write, ws::Role::Server), base64, queue, pings) => result,
        result = receive_channels(Reader::new(read, ws::Role::Server), base64, inputs, pongs) => result,
    };
    // Deliver what the client sent before it disconnected.
    let rest = async { while forwards.join_next().await.is_some() {} };
    let _ = tokio::time::timeout(READER_WAIT_MAX, rest).await;
    result
}

async fn send_channels(
    mut writer: Writer,
    base64: bool,
    mut queue: mpsc::Receiver<(u8, Vec<u8>)>,
    mut pings: mpsc::Receiver<Bytes>,
) -> Result<()> {
    loop {
        tokio::select! {
            Some(bytes) = pings.recv() => writer.pong(&bytes).await?,
            item = queue.recv() => match item {
                Some((channel, bytes)) if base64 => {
                    writer.text(&[&[b'0' + channel], BASE64.encode(bytes).as_bytes()]).await?;
                }
                Some((channel, bytes)) => writer.binary(&[&[channel], &bytes]).await?,
                None => return writer.close().await,
            },
        }
    }
}

async fn receive_channels(
    mut reader: Reader,
    base64: bool,
    mut inputs: Vec<DuplexStream>,
    pongs: mpsc::Sender<Bytes>,
) -> Result<()> {
    while let Some(message) = reader.next().await? {
        match message {
            Message::Binary(bytes) | Message::Text(bytes) => {
                let Some((&first, rest)) = bytes.split_first() else { continue };
                let channel = if base64 { first.wrapping_sub(b'0') } else { first };
                let rest = if base64 { BASE64.decode(rest).unwrap_or_default() } else { rest.to_vec() };
                if channel % 2 == 0
                    && let Some(input) = inputs.get_mut(usize::from(channel / 2))
                {
                    let written = tokio::time::timeout(READER_WAIT_MAX, input.write_all(&rest)).await;
                    let _ = written
                        .map_err(|_| Error::protocol("timed out waiting for a forwarded port to accept data"))?;
                }
            }
            Message::Ping(bytes) => drop(pongs.try_send(bytes)),
            Message::Pong(_) => {}
            Message::Close => break,
        }
    }
    Ok(())
}

async fn forward_channel(channel: u8, port: u16, client: DuplexStream, dial: Dial, out: mpsc::Sender<(u8, Vec<u8>)>) {
    let (connection, _permit) = match connect(&dial, port).await {
        Ok(connected) => connected,
        Err(failure) => {
            let text = format!("error forwarding port {port} to pod: {failure}");
            let _ = out.send((channel + 1, text.into_bytes())).await;
            return;
        }
    };
    let (mut from_pod, mut to_pod) = tokio::io::split(connection);
    let (mut from_client, _keep) = tokio::io::split(client);
    let to_pod_copy = async {
        let _ = tokio::io::copy(&mut from_client, &mut to_pod).await;
        // The pod has stopped reading but may still write. Discard the input so that it does not block other ports.
        let _ = tokio::io::copy(&mut from_client, &mut tokio::io::sink()).await;
    };
    let to_client_copy = async {
        let mut buffer = vec![0; CHUNK_BYTES];
        while let Ok(count) = from_pod.read(&mut buffer).await {
            let Some(bytes) = buffer.get(..count).filter(|bytes| !bytes.is_empty()) else { return };
            // The client may have disconnected; its earlier input must still be delivered.
            let _ = out.send((channel, bytes.to_vec())).await;
        }
    };
    tokio::select! {
        () = to_pod_copy => {}
        () = to_client_copy => {}
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use bytes::BytesMut;

    use super::*;
    use crate::spdy::{Decoder, Frame, HeaderWriter, Headers, encode};

    #[tokio::test]
    async fn forwards_data_sent_before_close() {
        let (client, server) = tokio::io::duplex(1 << 20);
        let (mut pod, connection) = tokio::io::duplex(16);
        let connection = std::sync::Mutex::new(Some(connection));
        let dial: Dial = Arc::new(move |_| {
            let connection = connection.lock().expect("a lock").take().expect("one connection");
            Box::pin(async move { Ok(Box::pin(connection) as Connection) })
        });
        tokio::spawn(async move { serve_websocket(server, false, &[80], &dial).await });
        let mut client = Writer::new(client, ws::Role::Client);
        client.binary(&[&[0], &[7; 1000]]).await.expect("sent");
        client.close().await.expect("sent");
        let mut received = Vec::new();
        pod.read_to_end(&mut received).await.expect("read");
        assert_eq!(received, [7; 1000]);
    }

    #[tokio::test]
    async fn limits_connections_after_their_streams_close() {
        let (mut local, remote) = tokio::io::duplex(1 << 20);
        let dial: Dial = Arc::new(|_| Box::pin(std::future::pending::<std::io::Result<Connection>>()));
        tokio::spawn(serve_spdy(remote, dial));
        let mut writer = HeaderWriter::new().expect("writer");
        let mut frames = BytesMut::new();
        let last = u32::try_from(4 * CONNECTIONS_MAX + 3).expect("a number");
        for id in (1..=last).step_by(2) {
            let kind = if id % 4 == 1 { "error" } else { "data" };
            let headers = Headers::of(&[("streamtype", kind), ("port", "80")]);
            encode(&Frame::SynStream { id, fin: true, headers }, &mut writer, &mut frames).expect("a frame");
        }
        local.write_all(&frames).await.expect("sent");
        let rejected = async {
            let mut decoder = Decoder::default();
            let mut buffer = vec![0; 1 << 16];
            loop {
                let count = local.read(&mut buffer).await.expect("read");
                assert!(count > 0, "the server closed the connection");
                decoder.feed(&buffer[..count]);
                while let Some(frame) = decoder.next().expect("a frame") {
                    if let Frame::Data { id, fin: true, .. } = frame {
                        return id;
                    }
                }
            }
        };
        let rejected = tokio::time::timeout(Duration::from_secs(30), rejected).await.expect("a rejected stream");
        assert!(rejected > last - 4, "{rejected} of {last}");
        let counted = async {
            while CONNECTION_PERMITS.available_permits() > ALL_CONNECTIONS_MAX - CONNECTIONS_MAX {
                tokio::task::yield_now().await;
            }
        };
        tokio::time::timeout(Duration::from_secs(30), counted)
            .await
            .expect("connections count against the global limit");
    }
}
