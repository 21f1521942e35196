//! Remote commands over WebSocket: the first byte of a message is its channel.

use std::time::Duration;

use base64::Engine as _;
use bytes::{Buf, Bytes};
use coracle_tasks::Task;
use tokio::io::AsyncReadExt;
use tokio::sync::{mpsc, oneshot};
use tokio_util::sync::CancellationToken;

use super::{ChunkReader, Finish, Outcome, Protocol, RESIZES_MAX, RemoteOptions, RemoteStreams, Version, parse_size};
use crate::ws::{Message, Reader, Role, Writer};
use crate::{Io, READER_WAIT_MAX};

const STDIN: u8 = 0;
const STDOUT: u8 = 1;
const STDERR: u8 = 2;
const ERROR: u8 = 3;
const RESIZE: u8 = 4;
/// v5: closes the channel given in the next byte.
const CLOSE: u8 = 255;
const PIPE_BYTES: usize = 64 << 10;
const CHUNKS_MAX: usize = 16;
const CHUNK_BYTES: usize = 32 << 10;
/// Some clients never reply to a ping.
const PONG_WAIT_MAX: Duration = Duration::from_millis(300);
/// Time allowed for a client to create its streams after it starts reading; overlaps with command startup.
const STREAM_SETUP_DELAY: Duration = Duration::from_millis(20);

enum Output {
    Data(u8, Bytes),
    Pong(Bytes),
}

pub(super) fn serve(io: impl Io, protocol: Protocol, options: RemoteOptions) -> RemoteStreams {
    let (read, write) = tokio::io::split(io);
    let (stdin_sender, stdin) = mpsc::channel(CHUNKS_MAX);
    let (resize_sender, resize) = mpsc::channel(RESIZES_MAX);
    let (output, queue) = mpsc::channel(CHUNKS_MAX);
    let (sink, finish) = mpsc::channel(1);
    let (done_sender, done) = oneshot::channel();
    let (reads, client_reads) = oneshot::channel();
    let gone = CancellationToken::new();
    let inbound = Inbound {
        protocol,
        stdin: options.stdin.then_some(stdin_sender),
        resize: resize_sender,
        output: output.downgrade(),
        reads: Some(reads),
    };
    let disconnected = gone.clone();
    Task::request("stream", async move {
        inbound.run(Reader::new(read, Role::Server)).await;
        disconnected.cancel();
    })
    .spawn();
    let first = if options.stdout {
        STDOUT
    } else if options.stderr {
        STDERR
    } else {
        ERROR
    };
    let writer = Outbound { writer: Writer::new(write, Role::Server), protocol, gone: gone.clone() };
    Task::request("stream", writer.run(first, client_reads, queue, finish, done_sender)).spawn();
    let pipe = |enabled: bool, channel: u8| enabled.then(|| output_pipe(channel, output.clone()));
    RemoteStreams {
        stdin: options.stdin.then(|| Box::pin(ChunkReader::new(stdin)) as super::BoxRead),
        stdout: pipe(options.stdout, STDOUT),
        stderr: pipe(options.stderr && !options.tty, STDERR),
        resize,
        gone,
        outcome: Outcome { version: protocol.version, sink, done },
    }
}

/// A writer whose bytes become messages of one channel.
fn output_pipe(channel: u8, output: mpsc::Sender<Output>) -> super::BoxWrite {
    let (local, remote) = tokio::io::duplex(PIPE_BYTES);
    Task::request("stream", async move {
        let mut local = local;
        let mut buffer = vec![0; CHUNK_BYTES];
        while let Ok(count) = local.read(&mut buffer).await {
            let Some(bytes) = buffer.get(..count).filter(|bytes| !bytes.is_empty()) else { return };
            if output.send(Output::Data(channel, Bytes::copy_from_slice(bytes))).await.is_err() {
                return;
            }
        }
    })
    .spawn();
    Box::pin(remote)
}

struct Inbound {
    protocol: Protocol,
    stdin: Option<mpsc::Sender<Bytes>>,
    resize: mpsc::Sender<(u16, u16)>,
    output: mpsc::WeakSender<Output>,
    /// Signaled by the first pong.
    reads: Option<oneshot::Sender<()>>,
}

impl Inbound {
    async fn run(mut self, mut reader: Reader) {
        loop {
            match reader.next().await {
                Ok(Some(Message::Binary(bytes) | Message::Text(bytes))) => {
                    if tokio::time::timeout(READER_WAIT_MAX, self.dispatch(bytes)).await.is_err() {
                        return;
                    }
                }
                Ok(Some(Message::Ping(bytes))) => {
                    if let Some(output) = self.output.upgrade() {
                        let _ = output.send(Output::Pong(bytes)).await;
                    }
                }
                Ok(Some(Message::Pong(_))) => drop(self.reads.take()),
                Ok(Some(Message::Close) | None) => return,
                Err(error) => {
                    tracing::debug!(%error, "failed to read from a remote command WebSocket");
                    return;
                }
            }
        }
    }

    async fn dispatch(&mut self, mut bytes: Bytes) {
        let Some(&first) = bytes.first() else { return };
        bytes.advance(1);
        let channel = if self.protocol.base64 { first.wrapping_sub(b'0') } else { first };
        let bytes = if self.protocol.base64 {
            let decoded = base64::engine::general_purpose::STANDARD.decode(&bytes);
            decoded.map(Bytes::from).unwrap_or_default()
        } else {
            bytes
        };
        match channel {
            // Split into chunks to bound the memory buffered for a command that does not read.
            STDIN => {
                for chunk in bytes.chunks(CHUNK_BYTES) {
                    let Some(stdin) = &self.stdin else { return };
                    if stdin.send(Bytes::copy_from_slice(chunk)).await.is_err() {
                        self.stdin = None;
                    }
                }
            }
            RESIZE => {
                if let Some(size) = parse_size(&bytes) {
                    let _ = self.resize.try_send(size);
                }
            }
            CLOSE if self.protocol.version == Version::V5 && bytes.first() == Some(&STDIN) => self.stdin = None,
            _ => {}
        }
    }
}

struct Outbound {
    writer: Writer,
    protocol: Protocol,
    gone: CancellationToken,
}

impl Outbound {
    async fn run(
        mut self,
        first: u8,
        client_reads: oneshot::Receiver<()>,
        mut queue: mpsc::Receiver<Output>,
        mut finish: mpsc::Receiver<Finish>,
        done: oneshot::Sender<()>,
    ) {
        // kubectl before 1.35 starts reading while it creates its streams and drops data for those not created yet. A
        // pong shows that it has started reading.
        if self.writer.ping().await.is_ok() {
            let _ = tokio::time::timeout(PONG_WAIT_MAX, client_reads).await;
            tokio::time::sleep(STREAM_SETUP_DELAY).await;
        }
        // An empty message signals that the streams are ready.
        let mut is_open = self.send(first, &[]).await.is_ok();
        while is_open {
            tokio::select! {
                Some(output) = queue.recv() => is_open = self.output(output).await.is_ok(),
                finish = finish.recv() => {
                    // Before v5, a client ends its input by closing the connection, which is no failure.
                    if finish.is_none() && self.gone.is_cancelled() {
                        break;
                    }
                    let Finish(status) = finish.unwrap_or_else(|| Finish::abandoned(self.protocol.version));
                    // The writers have been dropped; flush what remains in their pipes.
                    let rest = async {
                        while let Some(output) = queue.recv().await {
                            if self.output(output).await.is_err() {
                                break;
                            }
                        }
                    };
                    let is_flushed = tokio::time::timeout(READER_WAIT_MAX, rest).await.is_ok();
                    if is_flushed && !status.is_empty() {
                        let _ = self.send(ERROR, &status).await;
                    }
                    break;
                }
            }
        }
        let _ = self.writer.close().await;
        let _ = done.send(());
    }

    async fn output(&mut self, output: Output) -> crate::Result<()> {
        match output {
            Output::Data(channel, bytes) => self.send(channel, &bytes).await,
            Output::Pong(bytes) => self.writer.pong(&bytes).await,
        }
    }

    async fn send(&mut self, channel: u8, bytes: &[u8]) -> crate::Result<()> {
        if !self.protocol.base64 {
            return self.writer.binary(&[&[channel], bytes]).await;
        }
        let text = base64::engine::general_purpose::STANDARD.encode(bytes);
        self.writer.text(&[&[b'0' + channel], text.as_bytes()]).await
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncWriteExt;

    use super::*;
    use crate::{RemoteClient, RemoteClientOptions};

    #[tokio::test(start_paused = true)]
    async fn a_slow_client_gets_the_output_and_the_status_of_an_early_end() {
        let (client, server) = tokio::io::duplex(1024);
        let options = RemoteOptions { stdout: true, ..RemoteOptions::default() };
        let mut streams = serve(server, Protocol::of("v5.channel.k8s.io"), options);
        streams.stdout.take().expect("stdout").write_all(&vec![7; 200_000]).await.expect("written");
        drop(streams);

        tokio::time::sleep(Duration::from_secs(600)).await;
        let mut client = RemoteClient::start(client, RemoteClientOptions::default());
        assert_eq!(client.stdout.read_to_end(&mut Vec::new()).await.expect("read"), 200_000);
        assert_eq!(client.status.await.expect("a status")["reason"], "InternalError");
    }
}
