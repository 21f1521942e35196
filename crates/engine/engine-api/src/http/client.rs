//! A handler's view of its connection: whether the client is still there, and the raw stream of an attach or exec.

use std::io::{self, Write};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::{Errno, retry_on_intr};
use rustix::net::{SendFlags, Shutdown};

use crate::error::{Error, Result};

/// How long a stream is held back for a client that has not read the response's headers.
const HEAD_READ_TIME_MAX: Duration = Duration::from_secs(2);
const HEAD_READ_INTERVAL: Duration = Duration::from_millis(1);

/// A copy of the connection's non-blocking socket.
#[derive(Debug, Clone)]
pub(crate) struct Client(Arc<OwnedFd>);

pub(super) struct Closer(Client);

impl Drop for Closer {
    fn drop(&mut self) {
        self.0.close();
    }
}

impl AsFd for Client {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

impl Client {
    pub fn new(socket: OwnedFd) -> Self {
        Self(Arc::new(socket))
    }

    pub(super) fn close_on_drop(&self) -> Closer {
        Closer(self.clone())
    }

    pub fn close(&self) {
        rustix::net::shutdown(self, Shutdown::Both).ok();
    }

    /// Waits until `source` is readable, and returns `false` if `timeout` passes first. Fails if the client disconnects.
    pub fn wait(&self, source: Option<BorrowedFd<'_>>, timeout: Option<Duration>) -> Result<bool> {
        // A hangup is always reported, and a client that has only closed its half causes none.
        let mut polled = vec![PollFd::new(self, PollFlags::empty())];
        polled.extend(source.map(|source| PollFd::from_borrowed_fd(source, PollFlags::IN)));
        let timeout = timeout.and_then(|timeout| Timespec::try_from(timeout).ok());
        let count = retry_on_intr(|| poll(&mut polled, timeout.as_ref()))?;
        if polled[0].revents().is_empty() { Ok(count > 0) } else { Err(Error::disconnected()) }
    }

    /// Runs `work`, and calls `cancel` from another thread if the client disconnects meanwhile.
    pub fn cancel_if_gone<T>(&self, cancel: impl FnOnce() + Send, work: impl FnOnce() -> Result<T>) -> Result<T> {
        let (finished, working) = io::pipe()?;
        std::thread::scope(|scope| {
            let _working = working;
            scope.spawn(|| self.wait(Some(finished.as_fd()), None).map_err(|_| cancel()));
            work()
        })
    }
}

/// A connection that no longer speaks HTTP. Dropping it closes the connection.
pub(crate) struct Hijacked {
    pub client: Client,
    /// Input that came with the request.
    pub early_input: Bytes,
    pub(super) _release: tokio::sync::oneshot::Sender<()>,
}

impl Hijacked {
    /// Sends the response's headers, and waits until they are read. Some clients, docker-py among them, read headers through
    /// a buffer and the stream from the socket, and would lose output that arrives together with the headers.
    pub(super) fn send_head(&mut self, head: &str) -> Result<()> {
        self.write_all(head.as_bytes())?;
        let sent_at = Instant::now();
        while !coracle_host::unix::is_read_by_peer(&self.client)? && sent_at.elapsed() < HEAD_READ_TIME_MAX {
            self.client.wait(None, Some(HEAD_READ_INTERVAL))?;
        }
        Ok(())
    }

    #[cfg(test)]
    pub fn for_test(socket: std::os::unix::net::UnixStream) -> Self {
        socket.set_nonblocking(true).expect("a non-blocking socket");
        let client = Client::new(socket.into());
        let early_input = Bytes::new();
        Self { client, early_input, _release: tokio::sync::oneshot::channel().0 }
    }
}

impl Write for Hijacked {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        loop {
            match rustix::net::send(&self.client, bytes, SendFlags::NOSIGNAL) {
                Err(Errno::AGAIN) => retry_on_intr(|| poll(&mut [PollFd::new(&self.client, PollFlags::OUT)], None))?,
                other => return Ok(other?),
            };
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
