//! The server for exec and attach.

mod output;
mod relay;
mod spdy_side;
mod websocket_side;

use std::pin::Pin;

use bytes::Bytes;
use coracle_json::{Value, json};
use http::{Request, Response};
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::mpsc;

use crate::upgrade::{choose, is_upgrade, switching_protocols};
use crate::{Error, Result, UpgradeKind};
pub use output::copy_output;
pub(crate) use relay::relay;

/// Maximum number of queued terminal resizes.
pub(crate) const RESIZES_MAX: usize = 16;
/// How long a SPDY client may take to open its streams. Source: kubelet `DefaultStreamCreationTimeout`.
pub(crate) const STREAMS_WAIT_MAX: std::time::Duration = std::time::Duration::from_secs(30);

/// The streams that a client requests.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct RemoteOptions {
    /// Whether the client sends input.
    pub stdin: bool,
    /// Whether the client receives stdout.
    pub stdout: bool,
    /// Whether the client receives stderr.
    pub stderr: bool,
    /// Whether the command has a terminal, which merges stderr into stdout.
    pub tty: bool,
}

/// A version of the remote command protocol.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Version {
    /// No status: errors are plain text.
    V1,
    /// Adds terminal resizing over SPDY.
    V3,
    V4,
    /// Adds closing of individual streams.
    V5,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Protocol {
    pub(crate) version: Version,
    pub(crate) base64: bool,
}

const WEBSOCKET: [&str; 5] =
    ["v5.channel.k8s.io", "v4.channel.k8s.io", "v4.base64.channel.k8s.io", "channel.k8s.io", "base64.channel.k8s.io"];
const SPDY: [&str; 5] =
    ["v5.channel.k8s.io", "v4.channel.k8s.io", "v3.channel.k8s.io", "v2.channel.k8s.io", "channel.k8s.io"];

impl Protocol {
    fn of(name: &str) -> Self {
        let version = match name {
            _ if name.starts_with("v5.") => Version::V5,
            _ if name.starts_with("v4.") => Version::V4,
            _ if name.starts_with("v3.") => Version::V3,
            _ => Version::V1,
        };
        Self { version, base64: name.contains("base64.") }
    }
}

/// The reading end of a stream, of any type.
pub type BoxRead = Pin<Box<dyn AsyncRead + Send>>;
/// The writing end of a stream, of any type.
pub type BoxWrite = Pin<Box<dyn AsyncWrite + Send>>;

/// The streams of one client.
pub struct RemoteStreams {
    /// Client input; reaches EOF when the client closes the stream.
    pub stdin: Option<BoxRead>,
    /// Output for the client, if it requested stdout.
    pub stdout: Option<BoxWrite>,
    /// Error output for the client, if it requested stderr.
    pub stderr: Option<BoxWrite>,
    /// Width and height of the client's terminal.
    pub resize: mpsc::Receiver<(u16, u16)>,
    /// Cancelled when the client disconnects.
    pub gone: tokio_util::sync::CancellationToken,
    /// Sends the final status.
    pub outcome: Outcome,
}

/// Reports the command's result, after all output. Dropping it reports a failure.
pub struct Outcome {
    pub(crate) version: Version,
    pub(crate) sink: mpsc::Sender<Finish>,
    pub(crate) done: tokio::sync::oneshot::Receiver<()>,
}

/// The final message of a session.
pub(crate) struct Finish(pub(crate) Vec<u8>);

impl Finish {
    fn new(version: Version, status: &Value) -> Self {
        Self(match version {
            Version::V4 | Version::V5 => status.to_string().into_bytes(),
            _ if status.get("status").and_then(Value::as_str) == Some("Success") => Vec::new(),
            _ => status.get("message").and_then(Value::as_str).unwrap_or_default().as_bytes().to_vec(),
        })
    }

    /// Ends a session whose [`Outcome`] was dropped. client-go takes the lack of a status for success.
    fn abandoned(version: Version) -> Self {
        Self::new(version, &failure("the stream ended before the command did"))
    }
}

impl Outcome {
    /// Reports the command's exit code.
    pub async fn exited(self, code: i32) {
        let status = if code == 0 { success() } else { exit_status(code) };
        self.send(&status).await;
    }

    /// Reports that the command could not be run.
    pub async fn failed(self, message: &str) {
        self.send(&failure(message)).await;
    }

    async fn send(self, status: &Value) {
        if self.sink.send(Finish::new(self.version, status)).await.is_ok() {
            // Keep the connection open until the status is sent.
            let _ = self.done.await;
        }
    }
}

fn success() -> Value {
    json!({"metadata": {}, "status": "Success"})
}

/// Source: `newInternalError` of `k8s.io/cri-streaming/pkg/streaming/remotecommand`.
fn failure(message: &str) -> Value {
    json!({
        "metadata": {}, "status": "Failure", "message": format!("Internal error occurred: {message}"),
        "reason": "InternalError", "code": 500,
    })
}

fn exit_status(code: i32) -> Value {
    json!({
        "metadata": {}, "status": "Failure", "reason": "NonZeroExitCode",
        "message": format!("command terminated with non-zero exit code: exit status {code}"),
        "details": {"causes": [{"reason": "ExitCode", "message": code.to_string()}]},
    })
}

/// An accepted exec or attach upgrade request.
pub struct RemoteUpgrade {
    kind: UpgradeKind,
    protocol: Protocol,
    options: RemoteOptions,
    upgrade: hyper::upgrade::OnUpgrade,
}

/// Accepts an upgrade request. The response must be sent before the streams can be opened.
pub fn accept<B: Default>(
    request: &mut Request<Incoming>,
    options: RemoteOptions,
) -> Result<(Response<B>, RemoteUpgrade)> {
    let kind = is_upgrade(request.headers()).ok_or_else(|| Error::BadRequest("Upgrade request required".to_owned()))?;
    if !(options.stdin || options.stdout || options.stderr) {
        return Err(Error::BadRequest("you must specify at least 1 of stdin, stdout, stderr".to_owned()));
    }
    let supported = if kind == UpgradeKind::WebSocket { &WEBSOCKET } else { &SPDY };
    let protocol = choose(request.headers(), kind, supported)?;
    let response = switching_protocols(request.headers(), kind, protocol)?;
    let upgrade = hyper::upgrade::on(request);
    Ok((response, RemoteUpgrade { kind, protocol: Protocol::of(protocol), options, upgrade }))
}

impl RemoteUpgrade {
    /// Waits for the upgrade and for the client's streams.
    #[coracle_tasks::boxed]
    pub async fn streams(self) -> Result<RemoteStreams> {
        let io = TokioIo::new(self.upgrade.await?);
        match self.kind {
            UpgradeKind::WebSocket => Ok(websocket_side::serve(io, self.protocol, self.options)),
            UpgradeKind::Spdy => spdy_side::serve(io, self.protocol, self.options).await,
        }
    }
}

pub(crate) fn size_text((width, height): (u16, u16)) -> String {
    format!("{{\"Width\":{width},\"Height\":{height}}}")
}

/// Reads `{"Width":80,"Height":24}`.
pub(crate) fn parse_size(text: &[u8]) -> Option<(u16, u16)> {
    let value: Value = coracle_json::from_slice(text).ok()?;
    let number = |name: &str| value.get(name).and_then(Value::as_u64).and_then(|number| u16::try_from(number).ok());
    Some((number("Width")?, number("Height")?))
}

/// Reads from a channel of byte chunks.
pub(crate) struct ChunkReader {
    pub(crate) chunks: mpsc::Receiver<Bytes>,
    pub(crate) rest: Bytes,
}

impl ChunkReader {
    pub(crate) fn new(chunks: mpsc::Receiver<Bytes>) -> Self {
        Self { chunks, rest: Bytes::new() }
    }
}

impl AsyncRead for ChunkReader {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut std::task::Context<'_>,
        buf: &mut tokio::io::ReadBuf<'_>,
    ) -> std::task::Poll<std::io::Result<()>> {
        use std::task::Poll;
        while self.rest.is_empty() {
            match self.chunks.poll_recv(cx) {
                Poll::Pending => return Poll::Pending,
                Poll::Ready(None) => return Poll::Ready(Ok(())),
                Poll::Ready(Some(chunk)) => self.rest = chunk,
            }
        }
        let length = self.rest.len().min(buf.remaining());
        buf.put_slice(&self.rest.split_to(length));
        Poll::Ready(Ok(()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn reports_failures_in_upstream_format() {
        let final_message = async |version: Version| {
            let (sink, mut finished) = mpsc::channel(1);
            let (sent, done) = tokio::sync::oneshot::channel();
            drop(sent);
            Outcome { version, sink, done }.failed("it broke").await;
            finished.recv().await.expect("final status").0
        };
        assert_eq!(final_message(Version::V1).await, b"Internal error occurred: it broke");
        let status: Value = coracle_json::from_slice(&final_message(Version::V5).await).expect("JSON");
        let expected = json!({
            "metadata": {}, "status": "Failure", "message": "Internal error occurred: it broke",
            "reason": "InternalError", "code": 500,
        });
        assert_eq!(status, expected);
    }
}
