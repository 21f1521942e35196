//! One connection through Konnectivity's gRPC protocol.

use std::io;
use std::time::Duration;

use coracle_client::ByteStream;
use coracle_grpc::konnectivity::{self as api, CloseRequest, Data, DialRequest, Packet};
use coracle_grpc::{Connection, Status, Streaming, describe};
use coracle_tasks::Task;
use http::Uri;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream};
use tokio::net::UnixStream;
use tokio::sync::mpsc;

const PACKET_BYTES_MAX: usize = 32 << 10;
/// How long the proxy may take to confirm the end of a connection.
const CLOSE_TIME_MAX: Duration = Duration::from_secs(10);

pub(super) async fn open(socket: UnixStream, target: &str) -> io::Result<Box<dyn ByteStream>> {
    let failed = |status: Status| io::Error::other(describe(&status));
    let connection = Connection::handshake(socket, Uri::from_static("http://localhost")).await.map_err(failed)?;

    // Queued first, because the proxy sends its headers only with its first response.
    let (requests, mut queued) = mpsc::channel(1);
    let dial =
        DialRequest { protocol: "tcp".to_owned(), address: target.to_owned(), random: rand::random_range(1..i64::MAX) };
    let dial = Packet { kind: api::DIAL_REQUEST, dial_request: Some(dial), ..Packet::default() };
    requests.try_send(dial).map_err(io::Error::other)?;

    let queued = Box::pin(futures::stream::poll_fn(move |context| queued.poll_recv(context)));
    let mut responses = connection.streaming::<Packet, Packet>(api::PROXY, queued).await.map_err(failed)?;
    let dialed = responses.message().await.map_err(failed)?.and_then(|packet| packet.dial_response);
    let dialed = dialed.ok_or_else(|| io::Error::other("the dial was closed"))?;
    if !dialed.error.is_empty() {
        return Err(io::Error::other(dialed.error));
    }

    let (near, far) = tokio::io::duplex(PACKET_BYTES_MAX);
    Task::request("egress connection", async move {
        relay(far, dialed.connect_id, requests, responses).await;
        drop(connection);
    })
    .spawn();
    Ok(Box::new(near))
}

async fn relay(
    stream: DuplexStream,
    connect_id: i64,
    requests: mpsc::Sender<Packet>,
    mut responses: Streaming<Packet>,
) {
    let (mut reader, mut writer) = tokio::io::split(stream);
    let send = async {
        let mut buffer = vec![0; PACKET_BYTES_MAX];
        while let Ok(length @ 1..) = reader.read(&mut buffer).await {
            let data = Some(Data { connect_id, data: buffer[..length].to_vec() });
            requests.send(Packet { kind: api::DATA, data, ..Packet::default() }).await.ok()?;
        }

        let close_request = Some(CloseRequest { connect_id });
        requests.send(Packet { kind: api::CLOSE_REQUEST, close_request, ..Packet::default() }).await.ok()?;
        tokio::time::sleep(CLOSE_TIME_MAX).await;
        Some(())
    };
    let receive = async {
        loop {
            let packet = responses.message().await.ok()??;
            if packet.kind == api::CLOSE_RESPONSE {
                return Some(());
            }
            writer.write_all(&packet.data.unwrap_or_default().data).await.ok()?;
        }
    };
    tokio::select! { _ = send => {}, _ = receive => {} }
}
