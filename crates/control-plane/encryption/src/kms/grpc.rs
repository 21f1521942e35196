//! A minimal client for sequential unary gRPC calls over a Unix socket. Source: `grpc/doc/PROTOCOL-HTTP2.md`.

use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{SocketAddr, UnixStream as StdStream};
use std::time::Duration;

use bytes::Bytes;
use http::{HeaderMap, Request};
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::client::conn::http2::SendRequest;
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::net::UnixStream;
use tokio::runtime::Runtime;

const SERVICE: &str = "/v2.KeyManagementService/";
const RESPONSE_BYTES_MAX: usize = 4 << 20;
/// Size of the message prefix: the compression flag and the length.
const HEAD_BYTES: usize = 5;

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

impl CallError {
    fn unavailable(reason: impl ToString) -> Self {
        Self { code: "Unavailable", reason: reason.to_string() }
    }

    pub(super) fn malformed() -> Self {
        Self { code: "Internal", reason: "malformed response message".to_owned() }
    }
}

/// The connection to a KMS plugin, used by one thread.
pub(super) struct Plugin {
    /// Starts with `@` for an abstract socket.
    path: String,
    timeout: Duration,
    runtime: Runtime,
    sender: Option<SendRequest<Full<Bytes>>>,
}

impl Plugin {
    pub(super) fn new(path: &str, timeout: Duration) -> std::io::Result<Self> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        Ok(Self { path: path.to_owned(), timeout, runtime, sender: None })
    }

    pub(super) fn call(&mut self, method: &str, message: &[u8]) -> Result<Bytes, CallError> {
        let (path, existing, limit) = (&self.path, self.sender.take(), self.timeout);
        let exchange = async {
            let mut sender = match existing.filter(|sender| !sender.is_closed()) {
                Some(sender) => sender,
                None => connect(path).await?,
            };
            let response = exchange(&mut sender, method, message).await;
            Ok((sender, response))
        };
        let response = self.runtime.block_on(async { tokio::time::timeout(limit, exchange).await });
        let timed_out = |_| CallError { code: "DeadlineExceeded", reason: "context deadline exceeded".to_owned() };
        let (sender, response) = response.map_err(timed_out)??;
        self.sender = Some(sender);
        response
    }
}

async fn connect(path: &str) -> Result<SendRequest<Full<Bytes>>, CallError> {
    let failed = |error: std::io::Error| {
        CallError::unavailable(format!(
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
    let handshake = hyper::client::conn::http2::handshake(TokioExecutor::new(), TokioIo::new(stream)).await;
    let (sender, connection) = handshake.map_err(CallError::unavailable)?;
    tokio::spawn(connection);
    Ok(sender)
}

async fn exchange(sender: &mut SendRequest<Full<Bytes>>, method: &str, message: &[u8]) -> Result<Bytes, CallError> {
    let len = u32::try_from(message.len()).map_err(CallError::unavailable)?;
    let body = [&[0][..], &len.to_be_bytes(), message].concat();
    let request = Request::post(format!("http://localhost{SERVICE}{method}"))
        .header("content-type", "application/grpc")
        .header("te", "trailers")
        .header("user-agent", concat!("coracle/", env!("CARGO_PKG_VERSION")))
        .body(Full::new(Bytes::from(body)))
        .map_err(CallError::unavailable)?;
    sender.ready().await.map_err(CallError::unavailable)?;
    let response = sender.send_request(request).await.map_err(CallError::unavailable)?;
    let (head, body) = response.into_parts();
    if !head.status.is_success() {
        return Err(CallError::unavailable(format!("unexpected HTTP status code {}", head.status.as_u16())));
    }
    let body = Limited::new(body, RESPONSE_BYTES_MAX).collect().await;
    let body = body.map_err(CallError::unavailable)?;
    let trailers = body.trailers().cloned().unwrap_or_default();
    check_status(if trailers.contains_key("grpc-status") { &trailers } else { &head.headers })?;
    let body = body.to_bytes();
    let len = body.get(1..HEAD_BYTES).and_then(|len| len.try_into().ok()).map(u32::from_be_bytes);
    let end = len.and_then(|len| usize::try_from(len).ok()).and_then(|len| len.checked_add(HEAD_BYTES));
    match (body.first(), end) {
        (Some(0), Some(end)) if end == body.len() => Ok(body.slice(HEAD_BYTES..)),
        _ => Err(CallError::malformed()),
    }
}

fn check_status(headers: &HeaderMap) -> Result<(), CallError> {
    let text = |name: &str| headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default();
    let code: usize = text("grpc-status").parse().unwrap_or(2);
    if code == 0 {
        return Ok(());
    }
    Err(CallError { code: CODES.get(code).copied().unwrap_or("Unknown"), reason: unescape(text("grpc-message")) })
}

/// Decodes percent-encoding.
fn unescape(text: &str) -> String {
    let mut out = Vec::with_capacity(text.len());
    let mut rest = text.as_bytes();
    while let Some((byte, after)) = rest.split_first() {
        let escaped = after.get(..2).and_then(|hex| std::str::from_utf8(hex).ok());
        let escaped = escaped.and_then(|hex| u8::from_str_radix(hex, 16).ok()).filter(|_| *byte == b'%');
        out.push(escaped.unwrap_or(*byte));
        rest = if escaped.is_some() { after.get(2..).unwrap_or_default() } else { after };
    }
    String::from_utf8_lossy(&out).into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formats_errors_like_grpc() {
        let mut headers = HeaderMap::new();
        headers.insert("grpc-status", "9".parse().expect("value"));
        headers.insert("grpc-message", "no%20key%3A 100%".parse().expect("value"));
        let error = check_status(&headers).expect_err("a failure");
        assert_eq!(error.to_string(), "rpc error: code = FailedPrecondition desc = no key: 100%");
    }
}
