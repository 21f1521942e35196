//! A connection's place in the pool. It counts for its client's address until a request names its user.

use std::io;
use std::net::IpAddr;
use std::pin::Pin;
use std::sync::{Arc, Mutex, OnceLock};
use std::task::{Context, Poll};

use coracle_api_meta::UserInfo;
use coracle_fair_share::{Activity, Busy, Lease};
use coracle_tasks::locked;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};

use super::{Pools, tenant};

pub(crate) struct Connection {
    pub activity: Arc<Activity>,
    /// Cancelled when the connection must yield.
    pub revoked: CancellationToken,
    lease: Mutex<Lease>,
    upgraded: OnceLock<Busy>,
}

/// A socket that fails instead of waiting once its connection must yield. It keeps the connection's place, because it
/// outlives the connection's task after an upgrade.
pub(crate) struct Revocable {
    stream: TcpStream,
    /// Different tasks may read and write.
    reader: Pin<Box<WaitForCancellationFutureOwned>>,
    writer: Pin<Box<WaitForCancellationFutureOwned>>,
    _connection: Arc<Connection>,
}

impl Connection {
    /// Returns `None` if the pool is full and no other connection has to yield.
    pub(crate) fn admit(pools: &Pools, client: IpAddr) -> Option<Arc<Self>> {
        let revoked = CancellationToken::new();
        let token = revoked.clone();
        let activity = Activity::new(move || token.cancel());
        let lease = pools.connections.take(&client.to_string(), activity.clone())?;
        Some(Arc::new(Self { activity, revoked, lease: Mutex::new(lease), upgraded: OnceLock::new() }))
    }

    pub(crate) fn set_user(&self, user: &UserInfo) {
        if user.in_group("system:authenticated") {
            locked(&self.lease).transfer(tenant(user));
        }
    }

    /// An upgraded connection is never idle.
    pub(crate) fn set_upgraded(&self) {
        let _ = self.upgraded.set(self.activity.busy());
    }
}

impl Revocable {
    pub(crate) fn new(stream: TcpStream, connection: &Arc<Connection>) -> Self {
        let revoked = || Box::pin(connection.revoked.clone().cancelled_owned());
        Self { stream, reader: revoked(), writer: revoked(), _connection: connection.clone() }
    }
}

impl AsyncRead for Revocable {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let read = Pin::new(&mut self.stream).poll_read(cx, buffer);
        unless_revoked(read, self.reader.as_mut(), cx)
    }
}

impl AsyncWrite for Revocable {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write(cx, bytes);
        unless_revoked(written, self.writer.as_mut(), cx)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write_vectored(cx, parts);
        unless_revoked(written, self.writer.as_mut(), cx)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

fn unless_revoked<T>(
    result: Poll<io::Result<T>>,
    revoked: Pin<&mut WaitForCancellationFutureOwned>,
    cx: &mut Context<'_>,
) -> Poll<io::Result<T>> {
    if result.is_ready() { result } else { revoked.poll(cx).map(|()| Err(io::ErrorKind::ConnectionAborted.into())) }
}
