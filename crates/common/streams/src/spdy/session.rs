//! A SPDY connection and its streams.

use std::collections::HashMap;
use std::pin::Pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use coracle_tasks::Task;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadBuf};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio_util::sync::PollSender;

use super::frame::{Decoder, Frame, encode};
use super::headers::{HeaderWriter, Headers};
use crate::{Error, Io, READER_WAIT_MAX, Result};

/// Maximum concurrent streams per connection.
pub const STREAMS_MAX: usize = 1000;
/// Maximum chunks buffered per stream.
pub const STREAM_CHUNKS_MAX: usize = 64;
/// Maximum bytes buffered across all streams of a connection.
const BUFFERED_BYTES_MAX: usize = 8 << 20;
/// Maximum chunk size. A buffered chunk does not keep its source frame in memory.
const CHUNK_BYTES_MAX: u32 = 32 << 10;
/// Maximum frames queued for writing.
const WRITE_QUEUE_MAX: usize = 64;
/// Maximum payload of an outgoing data frame.
const DATA_BYTES_MAX: usize = 32 << 10;
const READ_BYTES: usize = 32 << 10;
/// RST_STREAM status codes.
const REFUSED: u32 = 3;
const CANCEL: u32 = 5;

/// The local role; clients use odd stream IDs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    /// The side that requested the upgrade.
    Client,
    /// The side that accepted the upgrade.
    Server,
}

/// A handle; the connection ends when it and all streams are dropped, or when the peer ends it.
pub struct Session {
    frames: mpsc::Sender<Frame>,
    shared: Arc<Shared>,
    incoming: mpsc::Receiver<Stream>,
}

struct Shared {
    state: Mutex<State>,
}

struct State {
    inbound: HashMap<u32, mpsc::Sender<Chunk>>,
    next_id: u32,
}

/// A buffered chunk and the permit for its share of the buffer limit.
struct Chunk {
    bytes: Bytes,
    _budget: OwnedSemaphorePermit,
}

impl Shared {
    fn locked(&self) -> std::sync::MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// One stream: its headers and two halves.
pub struct Stream {
    /// Odd if the client opened the stream, and even if the server did.
    pub id: u32,
    /// The headers that the stream was opened with.
    pub headers: Headers,
    /// What the peer sends.
    pub reader: StreamReader,
    /// Sends to the peer.
    pub writer: StreamWriter,
}

impl Session {
    /// Takes over an upgraded connection, and spawns the tasks that read and write its frames.
    pub fn start(io: impl Io, role: Role) -> Result<Self> {
        Self::start_boxed(Box::new(io), role)
    }

    fn start_boxed(io: crate::BoxIo, role: Role) -> Result<Self> {
        let (frames, queue) = mpsc::channel(WRITE_QUEUE_MAX);
        let (opened, incoming) = mpsc::channel(STREAMS_MAX);
        let first = if role == Role::Client { 1 } else { 2 };
        let shared = Arc::new(Shared { state: Mutex::new(State { inbound: HashMap::new(), next_id: first }) });
        let (read, write) = tokio::io::split(io);
        let headers = HeaderWriter::new()?;
        Task::request("SPDY writer", async move {
            if let Err(error) = write_all(write, queue, headers).await {
                tracing::debug!(%error, "failed to write to a SPDY connection");
            }
        })
        .spawn();
        let receiver = Receiver {
            shared: shared.clone(),
            frames: frames.downgrade(),
            opened,
            role,
            budget: Arc::new(Semaphore::new(BUFFERED_BYTES_MAX)),
            read_timeout: READER_WAIT_MAX,
        };
        Task::request("SPDY reader", async move {
            if let Err(error) = receiver.run(read).await {
                tracing::debug!(%error, "failed to read from a SPDY connection");
            }
        })
        .spawn();
        Ok(Self { frames, shared, incoming })
    }

    /// Returns the next stream that the peer opens, already acknowledged, or `None` when the connection closes.
    pub async fn accept(&mut self) -> Option<Stream> {
        self.incoming.recv().await
    }

    /// Opens a stream.
    pub async fn open(&self, headers: Headers) -> Result<Stream> {
        let (id, reader) = {
            let mut state = self.shared.locked();
            if state.inbound.len() >= STREAMS_MAX {
                return Err(Error::protocol("too many streams"));
            }
            let id = state.next_id;
            state.next_id += 2;
            let (sender, receiver) = mpsc::channel(STREAM_CHUNKS_MAX);
            state.inbound.insert(id, sender);
            (id, StreamReader { chunks: receiver, rest: None })
        };
        let syn = Frame::SynStream { id, fin: false, headers: headers.clone() };
        self.frames.send(syn).await.map_err(|_| Error::protocol("the connection has ended"))?;
        Ok(Stream { id, headers, reader, writer: StreamWriter::new(id, &self.frames) })
    }

    /// Sends GOAWAY.
    pub async fn close(self) {
        let _ = self.frames.send(Frame::GoAway { last: 0, status: 0 }).await;
    }
}

async fn write_all(
    mut write: impl AsyncWrite + Unpin,
    mut queue: mpsc::Receiver<Frame>,
    mut headers: HeaderWriter,
) -> Result<()> {
    let mut buffer = BytesMut::new();
    while let Some(frame) = queue.recv().await {
        buffer.clear();
        encode(&frame, &mut headers, &mut buffer)?;
        // Batch other queued frames into the same write.
        while buffer.len() < DATA_BYTES_MAX {
            match queue.try_recv() {
                Ok(frame) => encode(&frame, &mut headers, &mut buffer)?,
                Err(_) => break,
            }
        }
        write.write_all(&buffer).await?;
        write.flush().await?;
    }
    write.shutdown().await?;
    Ok(())
}

struct Receiver {
    shared: Arc<Shared>,
    frames: mpsc::WeakSender<Frame>,
    opened: mpsc::Sender<Stream>,
    role: Role,
    /// Limits the buffered bytes.
    budget: Arc<Semaphore>,
    /// How long one frame may wait for its reader.
    read_timeout: Duration,
}

impl Receiver {
    async fn run(self, mut read: impl AsyncRead + Unpin) -> Result<()> {
        let mut decoder = Decoder::default();
        let result = loop {
            match decoder.next() {
                Ok(Some(frame)) => match self.handle(frame).await {
                    Ok(true) => continue,
                    Ok(false) => break Ok(()),
                    Err(error) => break Err(error),
                },
                Ok(None) => {}
                Err(error) => break Err(error),
            }
            decoder.buffer.reserve(READ_BYTES);
            match read.read_buf(&mut decoder.buffer).await {
                Ok(0) => break Ok(()),
                Ok(_) => {}
                Err(error) => break Err(error.into()),
            }
        };
        // Signal EOF to every reader.
        self.shared.locked().inbound.clear();
        result
    }

    /// Returns whether to keep reading.
    async fn handle(&self, frame: Frame) -> Result<bool> {
        match frame {
            Frame::SynStream { id, fin, headers } => self.open(id, fin, headers).await?,
            Frame::Data { id, fin, bytes } => {
                let sender = self.shared.locked().inbound.get(&id).cloned();
                if let Some(sender) = sender {
                    let delivered = tokio::time::timeout(self.read_timeout, self.deliver(&sender, &bytes)).await;
                    if delivered.map_err(|_| Error::protocol("timed out waiting for a stream's reader"))?.is_none() {
                        // The reader was dropped; further data for this stream is discarded.
                        self.shared.locked().inbound.remove(&id);
                    }
                }
                self.end(id, fin);
            }
            Frame::SynReply { id, fin, .. } | Frame::Headers { id, fin, .. } => self.end(id, fin),
            Frame::RstStream { id, .. } => self.end(id, true),
            Frame::Ping { id } => {
                let is_local = (id % 2 == 1) == (self.role == Role::Client);
                if !is_local {
                    self.send(Frame::Ping { id }).await;
                }
            }
            Frame::GoAway { .. } => return Ok(false),
            Frame::Settings(_) | Frame::WindowUpdate { .. } => {}
        }
        Ok(true)
    }

    /// Passes data to a stream's reader. Returns `None` if the reader was dropped.
    async fn deliver(&self, sender: &mpsc::Sender<Chunk>, bytes: &[u8]) -> Option<()> {
        for chunk in bytes.chunks(CHUNK_BYTES_MAX as usize) {
            let slot = sender.reserve().await.ok()?;
            let length = u32::try_from(chunk.len()).unwrap_or(CHUNK_BYTES_MAX);
            let budget = Arc::clone(&self.budget).acquire_many_owned(length).await.ok()?;
            slot.send(Chunk { bytes: Bytes::copy_from_slice(chunk), _budget: budget });
        }
        Some(())
    }

    fn end(&self, id: u32, fin: bool) {
        if fin {
            self.shared.locked().inbound.remove(&id);
        }
    }

    async fn send(&self, frame: Frame) {
        if let Some(frames) = self.frames.upgrade() {
            let _ = frames.send(frame).await;
        }
    }

    async fn open(&self, id: u32, fin: bool, headers: Headers) -> Result<()> {
        let is_remote = (id % 2 == 1) == (self.role == Role::Server);
        if !is_remote || id == 0 {
            return Err(Error::protocol("invalid stream ID for the peer's role"));
        }
        let (sender, receiver) = mpsc::channel(STREAM_CHUNKS_MAX);
        let full = {
            let mut state = self.shared.locked();
            let full = state.inbound.len() >= STREAMS_MAX || state.inbound.contains_key(&id);
            if !full && !fin {
                state.inbound.insert(id, sender);
            }
            full
        };
        let Some(frames) = self.frames.upgrade() else { return Ok(()) };
        if full {
            self.send(Frame::RstStream { id, status: REFUSED }).await;
            return Ok(());
        }
        self.send(Frame::SynReply { id, fin: false, headers: Headers::default() }).await;
        let stream = Stream {
            id,
            headers,
            reader: StreamReader { chunks: receiver, rest: None },
            writer: StreamWriter::new(id, &frames),
        };
        if self.opened.try_send(stream).is_err() {
            self.shared.locked().inbound.remove(&id);
            self.send(Frame::RstStream { id, status: CANCEL }).await;
        }
        Ok(())
    }
}

/// Reads a stream until its sender has finished.
pub struct StreamReader {
    chunks: mpsc::Receiver<Chunk>,
    /// Unread remainder of the last chunk.
    rest: Option<Chunk>,
}

impl AsyncRead for StreamReader {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<std::io::Result<()>> {
        let mut chunk = match self.rest.take() {
            Some(chunk) => chunk,
            None => match self.chunks.poll_recv(cx) {
                Poll::Pending => return Poll::Pending,
                Poll::Ready(None) => return Poll::Ready(Ok(())),
                Poll::Ready(Some(chunk)) => chunk,
            },
        };
        let length = chunk.bytes.len().min(buf.remaining());
        buf.put_slice(&chunk.bytes.split_to(length));
        self.rest = Some(chunk).filter(|chunk| !chunk.bytes.is_empty());
        Poll::Ready(Ok(()))
    }
}

/// The write half of a stream. Shutting it down or dropping it sends FIN.
pub struct StreamWriter {
    id: u32,
    frames: PollSender<Frame>,
    finished: bool,
    /// Sends the FIN frame on drop.
    fin_sender: mpsc::WeakSender<Frame>,
}

impl StreamWriter {
    fn new(id: u32, frames: &mpsc::Sender<Frame>) -> Self {
        Self { id, frames: PollSender::new(frames.clone()), finished: false, fin_sender: frames.downgrade() }
    }
}

fn broken_pipe() -> std::io::Error {
    std::io::Error::from(std::io::ErrorKind::BrokenPipe)
}

impl AsyncWrite for StreamWriter {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<std::io::Result<usize>> {
        if self.finished {
            return Poll::Ready(Err(broken_pipe()));
        }
        match self.frames.poll_reserve(cx) {
            Poll::Pending => return Poll::Pending,
            Poll::Ready(Err(_)) => return Poll::Ready(Err(broken_pipe())),
            Poll::Ready(Ok(())) => {}
        }
        let length = buf.len().min(DATA_BYTES_MAX);
        let bytes = Bytes::copy_from_slice(buf.get(..length).unwrap_or_default());
        let id = self.id;
        match self.frames.send_item(Frame::Data { id, fin: false, bytes }) {
            Ok(()) => Poll::Ready(Ok(length)),
            Err(_) => Poll::Ready(Err(broken_pipe())),
        }
    }

    fn poll_flush(self: Pin<&mut Self>, _cx: &mut Context<'_>) -> Poll<std::io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<std::io::Result<()>> {
        if self.finished {
            return Poll::Ready(Ok(()));
        }
        match self.frames.poll_reserve(cx) {
            Poll::Pending => return Poll::Pending,
            Poll::Ready(Err(_)) => return Poll::Ready(Ok(())),
            Poll::Ready(Ok(())) => {}
        }
        self.finished = true;
        let id = self.id;
        let _ = self.frames.send_item(Frame::Data { id, fin: true, bytes: Bytes::new() });
        Poll::Ready(Ok(()))
    }
}

impl Drop for StreamWriter {
    fn drop(&mut self) {
        let Some(frames) = self.fin_sender.upgrade().filter(|_| !self.finished) else { return };
        let last = Frame::Data { id: self.id, fin: true, bytes: Bytes::new() };
        if let Err(mpsc::error::TrySendError::Full(last)) = frames.try_send(last)
            && let Ok(runtime) = tokio::runtime::Handle::try_current()
        {
            Task::request("SPDY stream", async move { drop(frames.send(last).await) }).spawn_on(&runtime);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn limits_buffered_unread_data() {
        let (frames, _queue) = mpsc::channel(WRITE_QUEUE_MAX);
        let (opened, _incoming) = mpsc::channel(STREAMS_MAX);
        let shared = Arc::new(Shared { state: Mutex::new(State { inbound: HashMap::new(), next_id: 2 }) });
        let budget = Arc::new(Semaphore::new(BUFFERED_BYTES_MAX));
        let frames = frames.downgrade();
        let read_timeout = Duration::from_millis(500);
        let receiver = Receiver { shared, frames, opened, role: Role::Server, budget, read_timeout };
        let mut buffered = 0;
        for id in (1..99).step_by(2) {
            receiver.handle(Frame::SynStream { id, fin: false, headers: Headers::default() }).await.expect("open");
            let data = Frame::Data { id, fin: false, bytes: vec![7; 1 << 20].into() };
            if receiver.handle(data).await.is_err() {
                break;
            }
            buffered += 1;
        }
        assert_eq!(buffered, BUFFERED_BYTES_MAX >> 20);
    }

    #[tokio::test]
    async fn streams_are_bidirectional_and_close() {
        let (a, b) = tokio::io::duplex(1024);
        let client = Session::start(a, Role::Client).expect("client");
        let mut server = Session::start(b, Role::Server).expect("server");
        let echo = tokio::spawn(async move {
            while let Some(mut stream) = server.accept().await {
                tokio::spawn(async move {
                    tokio::io::copy(&mut stream.reader, &mut stream.writer).await.expect("copy");
                });
            }
        });
        let payload: Vec<u8> = (0..200_000_u32).map(|number| number.to_le_bytes()[0]).collect();
        let mut streams = Vec::new();
        for number in 0..3 {
            let number = number.to_string();
            streams.push(client.open(Headers::of(&[("port", &number)])).await.expect("open"));
        }
        for stream in streams {
            let Stream { mut reader, mut writer, .. } = stream;
            let sent = payload.clone();
            let sender = tokio::spawn(async move {
                writer.write_all(&sent).await.expect("write");
                writer.shutdown().await.expect("shutdown");
            });
            let mut read = Vec::new();
            reader.read_to_end(&mut read).await.expect("read");
            sender.await.expect("sender");
            assert_eq!(read, payload);
        }
        client.close().await;
        echo.await.expect("server ends");
    }
}
