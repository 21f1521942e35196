//! Follows the URLs of exec, attach and port-forward. It speaks SPDY, which every runtime does and which can close stdin.

use std::future::Future as _;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use coracle_cri::{BoxRead, BoxStream, BoxWrite, Error, ExecStreams, Result, TerminalSize};
use coracle_json::Value;
use coracle_streams::remote::RemoteOptions;
use coracle_streams::spdy::{Headers, Role, Session, Stream, StreamReader};
use coracle_tasks::Task;
use http::header::{CONNECTION, HOST, UPGRADE};
use http::{Request, StatusCode, Uri};
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWriteExt as _, ReadBuf};
use tokio::net::TcpStream;
use tokio::sync::{mpsc, oneshot};
use tokio_util::task::AbortOnDropHandle;

const CONNECT_WAIT_MAX: Duration = Duration::from_secs(30);
const STATUS_BYTES_MAX: u64 = 1 << 20;
const RESIZES_MAX: usize = 8;

/// Starts the exec or attach that `url` stands for.
pub(super) async fn command(url: &str, options: RemoteOptions) -> Result<ExecStreams> {
    let session = connect(url, "v4.channel.k8s.io").await?;
    let open = async |name: &str, is_wanted: bool| match is_wanted {
        true => session.open(Headers::of(&[("streamtype", name)])).await.map(Some).map_err(failed),
        false => Ok(None),
    };
    let status = session.open(Headers::of(&[("streamtype", "error")])).await.map_err(failed)?;
    let stdin = open("stdin", options.stdin).await?.map(|stream| Box::pin(stream.writer) as BoxWrite);
    let stdout = open("stdout", options.stdout).await?;
    let stderr = open("stderr", options.stderr).await?;
    let terminal = open("resize", options.tty).await?;
    let (resize, sizes) = mpsc::channel(RESIZES_MAX);
    let (mut sender, exit) = oneshot::channel();
    // The connection lasts as long as any half of a stream.
    let mut writers = Vec::new();
    let [stdout, stderr] = [stdout, stderr].map(|stream| {
        let Stream { reader, writer, .. } = stream?;
        writers.push(writer);
        Some(Box::pin(reader) as BoxRead)
    });
    Task::request("CRI stream", async move {
        let text = tokio::select! {
            text = read_text(status.reader) => text,
            () = sender.closed() => return,
            never = send_sizes(sizes, terminal) => never,
        };
        sender.send(exit_code(&text)).ok();
        drop((session, writers, status.writer));
    })
    .spawn();
    Ok(ExecStreams { stdin, stdout, stderr, resize, exit })
}

/// Opens one connection to a port of the sandbox that `url` stands for.
pub(super) async fn forward(url: &str, port: u16) -> Result<BoxStream> {
    let session = connect(url, "portforward.k8s.io").await?;
    let port = port.to_string();
    let headers = |kind: &str| Headers::of(&[("streamtype", kind), ("port", &port), ("requestid", "0")]);
    let error = session.open(headers("error")).await.map_err(failed)?.reader;
    let Stream { reader, writer, .. } = session.open(headers("data")).await.map_err(failed)?;
    let error = Some(AbortOnDropHandle::new(Task::request("CRI stream", read_text(error)).spawn()));
    Ok(Box::pin(tokio::io::join(Forwarded { data: reader, error, _session: session }, writer)))
}

async fn connect(url: &str, protocol: &'static str) -> Result<Session> {
    let upgrade = async {
        let uri: Uri = url.parse().map_err(failed)?;
        let authority = uri.authority().filter(|_| uri.scheme_str() == Some("http"));
        let authority = authority.ok_or_else(|| failed("its URL does not start with http://"))?;
        let stream = TcpStream::connect(authority.as_str()).await.map_err(failed)?;
        stream.set_nodelay(true).map_err(failed)?;
        let (mut sender, connection) = coracle_http::connect(Box::new(stream)).await.map_err(failed)?;
        let _connection = AbortOnDropHandle::new(Task::request("CRI stream", connection).spawn());
        let request = Request::post(uri.path_and_query().map_or("/", |path| path.as_str()))
            .header(HOST, authority.as_str())
            .header(CONNECTION, "Upgrade")
            .header(UPGRADE, "SPDY/3.1")
            .header("x-stream-protocol-version", protocol);
        let request = request.body(coracle_http::Body::default()).map_err(failed)?;
        let response = sender.send_request(request).await.map_err(failed)?;
        if response.status() != StatusCode::SWITCHING_PROTOCOLS {
            return Err(failed(response.status()));
        }
        Session::start(TokioIo::new(hyper::upgrade::on(response).await.map_err(failed)?), Role::Client).map_err(failed)
    };
    tokio::time::timeout(CONNECT_WAIT_MAX, upgrade).await.map_err(failed)?
}

fn failed(error: impl std::fmt::Display) -> Error {
    Error::Unavailable(format!("connect to the runtime's streaming server: {error}"))
}

async fn read_text(from: StreamReader) -> String {
    let mut text = Vec::new();
    // The text ends where the connection broke.
    from.take(STATUS_BYTES_MAX).read_to_end(&mut text).await.ok();
    String::from_utf8_lossy(&text).into_owned()
}

async fn send_sizes<T>(mut sizes: mpsc::Receiver<TerminalSize>, mut terminal: Option<Stream>) -> T {
    while let (Some(TerminalSize { width, height }), Some(terminal)) = (sizes.recv().await, &mut terminal) {
        terminal.writer.write_all(format!(r#"{{"Width":{width},"Height":{height}}}"#).as_bytes()).await.ok();
    }
    std::future::pending().await
}

/// Interprets the `Status` that ends a session.
fn exit_code(text: &str) -> Result<i32> {
    let status: Value = coracle_json::from_str(text)
        .map_err(|_| Error::Unavailable("the connection to the container runtime ended without a status".to_owned()))?;
    let field = |value: &Value, name: &str| value.get(name).and_then(Value::as_str).unwrap_or_default().to_owned();
    if field(&status, "status") == "Success" {
        return Ok(0);
    }
    let causes = status.get("details").and_then(|details| details.get("causes")?.as_array());
    let cause = causes.into_iter().flatten().find(|cause| field(cause, "reason") == "ExitCode");
    cause.and_then(|cause| field(cause, "message").parse().ok()).ok_or_else(|| {
        // The kubelet adds these prefixes again.
        let prefixes =
            ["Internal error occurred: ", "error executing command in container: ", "error attaching to container: "];
        let message = field(&status, "message");
        Error::Internal(
            prefixes.iter().fold(message.as_str(), |rest, prefix| rest.trim_start_matches(prefix)).to_owned(),
        )
    })
}

/// What a forwarded port sends. It ends with an error if the runtime reports one.
struct Forwarded {
    data: StreamReader,
    error: Option<AbortOnDropHandle<String>>,
    _session: Session,
}

impl AsyncRead for Forwarded {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let filled = buffer.filled().len();
        ready!(Pin::new(&mut self.data).poll_read(cx, buffer))?;
        let has_ended = buffer.filled().len() == filled && buffer.remaining() > 0;
        let Some(error) = self.error.as_mut().filter(|_| has_ended) else { return Poll::Ready(Ok(())) };
        let text = ready!(Pin::new(error).poll(cx)).unwrap_or_default();
        self.error = None;
        Poll::Ready(if text.is_empty() { Ok(()) } else { Err(io::Error::other(text)) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_the_final_status() {
        assert_eq!(exit_code(r#"{"status":"Success"}"#), Ok(0));
        assert_eq!(exit_code(r#"{"details":{"causes":[{"reason":"ExitCode","message":"3"}]}}"#), Ok(3));
        let failure = r#"{"message":"Internal error occurred: error executing command in container: no such file"}"#;
        assert_eq!(exit_code(failure), Err(Error::Internal("no such file".to_owned())));
        assert!(matches!(exit_code(""), Err(Error::Unavailable(_))));
    }
}
