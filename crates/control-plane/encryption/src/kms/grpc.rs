//! Blocking gRPC calls to a plugin's Unix socket.

use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{SocketAddr, UnixStream as StdStream};
use std::time::Duration;

use coracle_grpc::{Connection, Message, Status, describe};
use http::{HeaderValue, Uri};
use tokio::net::UnixStream;
use tokio::runtime::Runtime;

/// Names of the status codes, as Go prints them.
const CODES: [&str; 17] = [
    "OK",
    "Canceled",
    "Unknown",
    "InvalidArgument",
    "DeadlineExceeded",
    "NotFound",
    "AlreadyExists",
    "PermissionDenied",
    "ResourceExhausted",
    "FailedPrecondition",
    "Aborted",
    "OutOfRange",
    "Unimplemented",
    "Internal",
    "Unavailable",
    "DataLoss",
    "Unauthenticated",
];

/// A failed call.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("rpc error: code = {code} desc = {reason}")]
pub(super) struct CallError {
    pub code: &'static str,
    pub reason: String,
}

impl From<Status> for CallError {
    fn from(status: Status) -> Self {
        let is_transport_error = std::error::Error::source(&status).is_some();
        let code = if is_transport_error { Some(&"Unavailable") } else { CODES.get(status.code() as usize) };
        Self { code: code.copied().unwrap_or("Unknown"), reason: describe(&status) }
    }
}

/// The connection to a KMS plugin, used by one thread.
pub(super) struct Plugin {
    /// Starts with `@` for an abstract socket.
    path: String,
    timeout: Duration,
    runtime: Runtime,
    connection: Option<Connection>,
}

impl Plugin {
    pub(super) fn new(path: &str, timeout: Duration) -> std::io::Result<Self> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        Ok(Self { path: path.to_owned(), timeout, runtime, connection: None })
    }

    pub(super) fn call<R: Message + Default + 'static>(
        &mut self,
        method: &'static str,
        request: impl Message + 'static,
    ) -> Result<R, CallError> {
        let path = &self.path;
        let existing = self.connection.take();
        let limit = self.timeout;
        let exchange = async {
            let connection = match existing.filter(|connection| !connection.is_closed()) {
                Some(connection) => connection,
                None => connect(path).await?,
            };
            let response = connection.unary(method, request).await;
            Ok::<_, Status>((connection, response))
        };
        let response = self.runtime.block_on(async { tokio::time::timeout(limit, exchange).await });
        let (connection, response) = response.map_err(|_| Status::deadline_exceeded("context deadline exceeded"))??;
        self.connection = Some(connection);
        Ok(response?)
    }
}

async fn connect(path: &str) -> Result<Connection, Status> {
    let failed = |error: std::io::Error| {
        Status::unavailable(format!(
            "connection error: desc = \"transport: Error while dialing: dial unix {path}: {error}\""
        ))
    };
    let stream = match path.strip_prefix('@') {
        None => UnixStream::connect(path).await.map_err(failed)?,
        Some(name) => {
            let address = SocketAddr::from_abstract_name(name).map_err(failed)?;
            let stream = StdStream::connect_addr(&address).map_err(failed)?;
            stream.set_nonblocking(true).map_err(failed)?;
            UnixStream::from_std(stream).map_err(failed)?
        }
    };
    let connection = Connection::handshake(stream, Uri::from_static("http://localhost")).await?;
    Ok(connection.with_metadata("user-agent", HeaderValue::from_static(concat!("coracle/", env!("CARGO_PKG_VERSION")))))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formats_errors_like_grpc() {
        let error = CallError::from(Status::failed_precondition("no key: 100%"));
        assert_eq!(error.to_string(), "rpc error: code = FailedPrecondition desc = no key: 100%");
    }
}
