//! The client's end of a session: a stream in both directions that repeats the requests that fail.
//!
//! While full chunks flow, one request in each direction runs in the background, so the client's own work overlaps with it.

use std::io::{self, Cursor, ErrorKind, Read, Write};
use std::sync::Arc;
use std::sync::mpsc::{RecvTimeoutError, SyncSender, sync_channel};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use coracle_backoff::Backoff;

use super::Transport;
use super::message::{self, Action, CHUNK_BYTES, HEADER_BYTES_MAX, Job, Request, Response};
use crate::wire::invalid;

const BACKOFF: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(5));
/// How long requests may fail in a row. A node that has not responded yet is given up sooner.
const OUTAGE_TIME_MAX: Duration = Duration::from_secs(90);
const OPEN_TIME_MAX: Duration = Duration::from_secs(5);
/// How long a job may make no progress. Syncing a disk can take minutes.
const STALL_TIME_MAX: Duration = Duration::from_secs(600);
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(20);

#[derive(Clone)]
struct Peer {
    transport: Arc<dyn Transport>,
    session: String,
    deadline: Option<Instant>,
}

struct Reply {
    response: Response,
    /// The message without its trailer, positioned at the chunk.
    chunk: Cursor<Vec<u8>>,
}

/// The first attempt of a request. If it fails or gets no thread, the request is repeated like any other.
struct Background(Option<JoinHandle<io::Result<Reply>>>);

impl Background {
    fn start(peer: &Peer, action: Action, chunk: Arc<Vec<u8>>) -> Self {
        let peer = peer.clone();
        Self(coracle_tasks::spawn_request_thread("volume chunk", move || peer.call_once(&action, &chunk)).ok())
    }

    fn finish(self) -> Option<Reply> {
        self.0?.join().ok()?.ok().filter(|reply| matches!(reply.response, Response::Done))
    }
}

impl Peer {
    fn check_deadline(&self) -> io::Result<()> {
        if self.deadline.is_some_and(|deadline| Instant::now() >= deadline) {
            return Err(io::Error::new(ErrorKind::TimedOut, "the time for the transfer is over"));
        }
        Ok(())
    }

    fn call_once(&self, action: &Action, chunk: &Arc<Vec<u8>>) -> io::Result<Reply> {
        let request = Request { session: self.session.clone(), action: action.clone() };
        let request = message::encode(&request, chunk.clone())?;
        let received = self.transport.call(&request)?;

        let mut chunk = message::verified(received).ok_or_else(|| invalid("a response is damaged"))?;
        let response = message::get_json(&mut chunk, HEADER_BYTES_MAX)?;
        if matches!(response, Response::Damaged) {
            return Err(invalid("a request was damaged"));
        }
        Ok(Reply { response, chunk })
    }

    /// Fails with `NotConnected` if no attempt gets a response.
    fn call(&self, action: &Action, chunk: &Arc<Vec<u8>>) -> io::Result<Reply> {
        let time_max = if matches!(action, Action::Open(_)) { OPEN_TIME_MAX } else { OUTAGE_TIME_MAX };
        let mut delays = BACKOFF.delays();
        let mut failing_since = None;
        loop {
            match self.call_once(action, chunk) {
                Err(error) => {
                    if failing_since.get_or_insert_with(Instant::now).elapsed() > time_max {
                        return Err(io::Error::new(ErrorKind::NotConnected, error));
                    }
                    std::thread::sleep(delays.failed());
                }
                result => return result,
            }
        }
    }

    /// Returns the reply once the job is ready.
    fn complete(&self, action: &Action, chunk: &Arc<Vec<u8>>) -> io::Result<Reply> {
        let mut last_progress = (0, Instant::now());
        loop {
            self.check_deadline()?;
            let reply = self.call(action, chunk)?;
            let Response::Busy(progress) = reply.response.clone().into_result()? else { return Ok(reply) };

            if progress != last_progress.0 {
                last_progress = (progress, Instant::now());
            } else if last_progress.1.elapsed() > STALL_TIME_MAX {
                let message = format!("the node has made no progress for {} s", STALL_TIME_MAX.as_secs());
                return Err(io::Error::new(ErrorKind::TimedOut, message));
            }
        }
    }
}

pub(super) struct Channel {
    peer: Peer,
    input: Cursor<Vec<u8>>,
    next_read: u64,
    reading: Option<Background>,
    output: Vec<u8>,
    next_write: u64,
    /// The chunk `next_write`, until the node has confirmed it.
    writing: Option<(Background, Arc<Vec<u8>>)>,
    /// Why the session has ended. Later calls fail at once.
    failure: Option<(ErrorKind, String)>,
    /// Dropping it ends the thread that keeps the session alive while the client does other work.
    _alive: SyncSender<()>,
}

impl Channel {
    pub fn open(transport: Arc<dyn Transport>, job: Job) -> io::Result<Self> {
        let peer = Peer { transport, session: uuid::Uuid::new_v4().to_string(), deadline: None };
        peer.complete(&Action::Open(job), &Arc::default())?;

        let (alive, dropped) = sync_channel(0);
        let kept = peer.clone();
        coracle_tasks::spawn_request_thread("keep-alive", move || {
            while dropped.recv_timeout(KEEP_ALIVE_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                // The transfer's own requests report failures.
                let _ = kept.call_once(&Action::KeepAlive, &Arc::default());
            }
        })?;

        let input = Cursor::default();
        Ok(Self {
            peer,
            input,
            next_read: 0,
            reading: None,
            output: Vec::new(),
            next_write: 0,
            writing: None,
            failure: None,
            _alive: alive,
        })
    }

    pub fn set_deadline(&mut self, deadline: Option<Instant>) {
        self.peer.deadline = deadline;
    }

    fn finish_writing(&mut self) -> io::Result<()> {
        let Some((attempt, chunk)) = self.writing.take() else { return self.check() };
        if attempt.finish().is_none() {
            self.request(&Action::Write(self.next_write), &chunk)?;
        }
        self.next_write += 1;
        Ok(())
    }

    fn check(&self) -> io::Result<()> {
        self.failure.as_ref().map_or(Ok(()), |(kind, message)| Err(io::Error::new(*kind, message.clone())))
    }

    fn request(&mut self, action: &Action, chunk: &Arc<Vec<u8>>) -> io::Result<Reply> {
        self.check()?;
        self.peer.complete(action, chunk).inspect_err(|error| self.failure = Some((error.kind(), error.to_string())))
    }
}

impl Read for Channel {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.input.position() == self.input.get_ref().len() as u64 {
            self.peer.check_deadline()?;
            let ahead = self.reading.take().and_then(Background::finish);
            self.input = ahead.map_or_else(|| self.request(&Action::Read(self.next_read), &Arc::default()), Ok)?.chunk;

            let bytes = self.input.get_ref().len() - self.input.position() as usize;
            self.next_read += u64::from(bytes > 0);
            if bytes == CHUNK_BYTES {
                self.reading = Some(Background::start(&self.peer, Action::Read(self.next_read), Arc::default()));
            }
        }
        self.input.read(buffer)
    }
}

impl Write for Channel {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.output.len() == CHUNK_BYTES {
            self.finish_writing()?;
            let chunk = Arc::new(std::mem::replace(&mut self.output, Vec::with_capacity(CHUNK_BYTES)));
            self.writing = Some((Background::start(&self.peer, Action::Write(self.next_write), chunk.clone()), chunk));
        }
        self.output.write(&bytes[..bytes.len().min(CHUNK_BYTES - self.output.len())])
    }

    fn flush(&mut self) -> io::Result<()> {
        self.finish_writing()?;
        let chunk = Arc::new(std::mem::take(&mut self.output));
        self.request(&Action::Write(self.next_write), &chunk)?;
        self.next_write += 1;
        Ok(())
    }
}

impl Drop for Channel {
    fn drop(&mut self) {
        if !matches!(self.failure, Some((ErrorKind::NotConnected, _))) {
            // Otherwise the node closes the session when it has been idle.
            let _ = self.peer.call_once(&Action::Close, &Arc::default());
        }
    }
}
