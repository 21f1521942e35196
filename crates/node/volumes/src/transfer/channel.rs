//! The client's end of a session: a stream in both directions that repeats the requests that fail.

use std::io::{self, Cursor, ErrorKind, Read, Write};
use std::sync::Arc;
use std::sync::mpsc::{RecvTimeoutError, SyncSender, sync_channel};
use std::time::{Duration, Instant};

use coracle_backoff::Backoff;

use super::Transport;
use super::message::{self, Action, CHUNK_BYTES, HEADER_BYTES_MAX, Job, MESSAGE_BYTES_MAX, Request, Response};
use crate::wire::{self, invalid};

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
}

impl Peer {
    fn call_once(&self, action: &Action, chunk: &[u8]) -> io::Result<(Response, Vec<u8>)> {
        let request = message::encode(&Request { session: self.session.clone(), action: action.clone() }, chunk)?;
        let response = self.transport.call(&request, MESSAGE_BYTES_MAX as u64)?;
        // That is how release 0.3.0 responds to a request that it does not know.
        if response.starts_with(&wire::FAILURE.to_le_bytes()) {
            return Err(io::Error::new(ErrorKind::Unsupported, "it runs an older Coracle: upgrade it"));
        }

        let mut content = message::verified(&response).ok_or_else(|| invalid("a response has a wrong checksum"))?;
        match message::get_json(&mut content, HEADER_BYTES_MAX)? {
            Response::Damaged => Err(invalid("a request had a wrong checksum")),
            response => Ok((response, content.to_vec())),
        }
    }

    /// Fails with `NotConnected` if no attempt gets a response.
    fn call(&self, action: &Action, chunk: &[u8]) -> io::Result<(Response, Vec<u8>)> {
        let time_max = if matches!(action, Action::Open(_)) { OPEN_TIME_MAX } else { OUTAGE_TIME_MAX };
        let mut delays = BACKOFF.delays();
        let mut failing_since = None;
        loop {
            match self.call_once(action, chunk) {
                Err(error) if error.kind() != ErrorKind::Unsupported => {
                    if failing_since.get_or_insert_with(Instant::now).elapsed() > time_max {
                        return Err(io::Error::new(ErrorKind::NotConnected, error));
                    }
                    std::thread::sleep(delays.failed());
                }
                result => return result,
            }
        }
    }

    /// Returns the chunk of the response, once the job is ready.
    fn complete(&self, action: &Action, chunk: &[u8]) -> io::Result<Vec<u8>> {
        let mut last_progress = (0, Instant::now());
        loop {
            let (response, content) = self.call(action, chunk)?;
            let Response::Busy(progress) = response.into_result()? else { return Ok(content) };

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
    output: Vec<u8>,
    next_write: u64,
    /// Why the session has ended. Later calls fail at once.
    failure: Option<(ErrorKind, String)>,
    /// Dropping it ends the thread that keeps the session alive while the client does other work.
    _alive: SyncSender<()>,
}

impl Channel {
    pub fn open(transport: Arc<dyn Transport>, job: Job) -> io::Result<Self> {
        let peer = Peer { transport, session: uuid::Uuid::new_v4().to_string() };
        peer.complete(&Action::Open(job), &[])?;

        let (alive, dropped) = sync_channel(0);
        let kept = peer.clone();
        coracle_tasks::spawn_request_thread("keep-alive", move || {
            while dropped.recv_timeout(KEEP_ALIVE_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                // The transfer's own requests report failures.
                let _ = kept.call_once(&Action::KeepAlive, &[]);
            }
        })?;

        let input = Cursor::default();
        Ok(Self { peer, input, next_read: 0, output: Vec::new(), next_write: 0, failure: None, _alive: alive })
    }

    fn request(&mut self, action: &Action, chunk: &[u8]) -> io::Result<Vec<u8>> {
        if let Some((kind, message)) = &self.failure {
            return Err(io::Error::new(*kind, message.clone()));
        }
        self.peer.complete(action, chunk).inspect_err(|error| self.failure = Some((error.kind(), error.to_string())))
    }
}

impl Read for Channel {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.input.position() == self.input.get_ref().len() as u64 {
            let chunk = self.request(&Action::Read(self.next_read), &[])?;
            self.next_read += u64::from(!chunk.is_empty());
            self.input = Cursor::new(chunk);
        }
        self.input.read(buffer)
    }
}

impl Write for Channel {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.output.len() == CHUNK_BYTES {
            self.flush()?;
        }
        self.output.write(&bytes[..bytes.len().min(CHUNK_BYTES - self.output.len())])
    }

    fn flush(&mut self) -> io::Result<()> {
        let chunk = std::mem::take(&mut self.output);
        self.request(&Action::Write(self.next_write), &chunk)?;
        self.next_write += 1;
        Ok(())
    }
}

impl Drop for Channel {
    fn drop(&mut self) {
        if !matches!(self.failure, Some((ErrorKind::NotConnected, _))) {
            // Otherwise the node closes the session when it has been idle.
            let _ = self.peer.call_once(&Action::Close, &[]);
        }
    }
}
