//! Listens on Unix sockets, and calls the gRPC servers behind them.

use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};
use std::time::Duration;

use coracle_grpc::{Connection, Status, Streaming};
use prost::Message;
use tokio::net::{UnixListener, UnixStream};

const CONNECT_WAIT_MAX: Duration = Duration::from_secs(10);
/// The longest path that a socket address holds.
const PATH_BYTES_MAX: usize = 107;

/// Connects to the gRPC server at `socket`. Fails with `Unavailable`.
pub async fn connect(socket: &Path) -> Result<Connection, Status> {
    let failed = |reason: String| Status::unavailable(format!("connect to {}: {reason}", socket.display()));
    let connecting = async {
        let (_dir, address) = address(socket).map_err(|error| failed(error.to_string()))?;
        let stream = UnixStream::connect(address).await.map_err(|error| failed(error.to_string()))?;
        Connection::handshake(stream, http::Uri::from_static("http://localhost")).await
    };
    tokio::time::timeout(CONNECT_WAIT_MAX, connecting).await.unwrap_or_else(|_| Err(failed("timed out".to_owned())))
}

/// Calls a unary method on a connection of its own. Fails with `DeadlineExceeded` after `timeout`.
pub async fn call<Q, R>(socket: &Path, method: &'static str, request: Q, timeout: Duration) -> Result<R, Status>
where
    Q: Message + 'static,
    R: Message + Default + 'static,
{
    call_on(connect(socket), method, request, timeout).await
}

/// Like [`call`], on a connection that may be shared. The timeout includes the wait for it.
pub async fn call_on<Q, R>(
    connection: impl Future<Output = Result<Connection, Status>>,
    method: &'static str,
    request: Q,
    timeout: Duration,
) -> Result<R, Status>
where
    Q: Message + 'static,
    R: Message + Default + 'static,
{
    let calling = async { connection.await?.with_deadline(timeout).unary(method, request).await };
    let timed_out = |_| Err(Status::deadline_exceeded("context deadline exceeded"));
    tokio::time::timeout(timeout, calling).await.unwrap_or_else(timed_out)
}

/// Calls a method that streams its responses.
pub async fn call_stream<Q, R>(
    connection: &Connection,
    method: &'static str,
    request: Q,
) -> Result<Streaming<R>, Status>
where
    Q: Message + 'static,
    R: Message + Default + 'static,
{
    connection.streaming(method, Box::pin(futures::stream::iter([request]))).await
}

/// Listens at `socket`. Creates its directory, and replaces a socket that an earlier process left.
pub fn listen(socket: &Path) -> io::Result<UnixListener> {
    if let Some(parent) = socket.parent() {
        std::fs::create_dir_all(parent)?;
    }
    match std::fs::remove_file(socket) {
        Err(error) if error.kind() != ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    let (_dir, address) = address(socket)?;
    UnixListener::bind(address)
}

/// Shortens a long path by going through a descriptor of its directory, which must stay open while it is used.
fn address(socket: &Path) -> io::Result<(Option<File>, PathBuf)> {
    match (socket.parent(), socket.file_name()) {
        (Some(parent), Some(name)) if socket.as_os_str().len() > PATH_BYTES_MAX => {
            let dir = File::open(parent)?;
            let short = Path::new("/proc/self/fd").join(dir.as_raw_fd().to_string()).join(name);
            Ok((Some(dir), short))
        }
        _ => Ok((None, socket.to_owned())),
    }
}
