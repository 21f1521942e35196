//! `/exec`, `/attach` and `/portForward`: connects the client's streams to the runtime's.

use std::sync::Arc;

use coracle_client::{Body, full_body};
use coracle_cri::{
    AttachRequest, BoxRead, BoxWrite, ContainerState, ContainerStatus, ExecRequest, ExecStreams, TerminalSize,
};
use coracle_streams::remote::{self, RemoteOptions, RemoteStreams};
use coracle_streams::{Error, port_forward};
use http::{Request, Response, StatusCode};
use hyper::body::Incoming;
use k8s_openapi::api::core::v1::Container;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::{query_all, query_flag, text};
use crate::context::Ctx;
use crate::kill::container_of;

const CHUNK_BYTES: usize = 32 << 10;
/// How long to wait for remaining output after a command exits.
const OUTPUT_WAIT_MAX: std::time::Duration = std::time::Duration::from_secs(10);
/// How much output is discarded after the client disconnects. The command may still be processing its input.
const DISCARDED_BYTES_MAX: usize = 1 << 20;

/// Attaching to a container that started longer ago than this is expected to show only new output.
const RECENT_START_MAX: std::time::Duration = std::time::Duration::from_secs(5);

/// The empty body of a `101 Switching Protocols` response.
#[derive(Default)]
pub(super) struct EmptyBody;

fn upgrade_response(response: Response<EmptyBody>) -> Response<Body> {
    response.map(|EmptyBody| full_body(bytes::Bytes::new()))
}

fn upgrade_error(error: &Error) -> Response<Body> {
    let status = if matches!(error, Error::BadRequest(_)) { StatusCode::BAD_REQUEST } else { StatusCode::FORBIDDEN };
    text(status, error.to_string())
}

/// The kind of remote command.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Verb {
    Exec,
    Attach,
}

impl Verb {
    /// Formats the error for the client. Source: `ServeExec`, `ServeAttach`.
    fn failure(self, cause: impl std::fmt::Display) -> String {
        match self {
            Self::Exec => format!("error executing command in container: {cause}"),
            Self::Attach => format!("error attaching to container: {cause}"),
        }
    }
}

pub(super) async fn remote_command(
    ctx: &Ctx,
    verb: Verb,
    [namespace, pod, container]: [&str; 3],
    uid: &str,
    mut request: Request<Incoming>,
) -> Response<Body> {
    let query = request.uri().query().unwrap_or_default().to_owned();
    let options = RemoteOptions {
        stdin: query_flag(&query, "input") || query_flag(&query, "stdin"),
        stdout: query_flag(&query, "output") || query_flag(&query, "stdout"),
        stderr: query_flag(&query, "error") || query_flag(&query, "stderr"),
        tty: query_flag(&query, "tty"),
    };
    let Some((running, spec)) = running_container(ctx, namespace, pod, uid, container) else {
        return text(StatusCode::NOT_FOUND, format!("container not found ({container:?})\n"));
    };
    let detach_on_stdin_eof = detach_on_stdin_eof(&spec, options);
    let command = query_all(&query, "command");
    if verb == Verb::Exec && command.is_empty() {
        return text(StatusCode::BAD_REQUEST, "you must specify a command");
    }
    let (response, upgrade) = match remote::accept::<EmptyBody>(&mut request, options) {
        Ok(accepted) => accepted,
        Err(error) => return upgrade_error(&error),
    };

    // Before the response: a client that reads the log after it must find there all that the stream lacks.
    let id = running.id.clone();
    let attachment = match verb {
        Verb::Exec => None,
        Verb::Attach => {
            let AttachOptions { stdin, stdout, stderr } = options.into();
            Some(ctx.runtime.attach(&id, &AttachRequest { tty: options.tty, stdin, stdout, stderr }).await)
        }
    };

    let ctx = ctx.clone();
    coracle_tasks::Task::request("remote command", async move {
        let streams = match upgrade.streams().await {
            Ok(streams) => streams,
            Err(error) => {
                tracing::debug!(%error, "failed to open remote command streams");
                return;
            }
        };
        let session = match attachment {
            Some(attachment) => attachment,
            None => ctx.runtime.exec(&id, &exec_request(command, options)).await,
        };
        match session {
            Ok(command) => {
                let attached = (verb == Verb::Attach).then(|| Attached::to(&running, detach_on_stdin_eof));
                join(streams, command, attached, options.tty).await
            }
            Err(error) => {
                let outcome = streams.outcome;
                drop((streams.stdout, streams.stderr));
                outcome.failed(&verb.failure(error)).await;
            }
        }
    })
    .spawn();
    upgrade_response(response)
}

struct AttachOptions {
    stdin: bool,
    stdout: bool,
    stderr: bool,
}

impl From<RemoteOptions> for AttachOptions {
    fn from(options: RemoteOptions) -> Self {
        Self { stdin: options.stdin, stdout: options.stdout, stderr: options.stderr && !options.tty }
    }
}

fn exec_request(command: Vec<String>, options: RemoteOptions) -> ExecRequest {
    ExecRequest {
        command,
        tty: options.tty,
        stdin: options.stdin,
        stdout: options.stdout,
        stderr: options.stderr && !options.tty,
    }
}

fn running_container(
    ctx: &Ctx,
    namespace: &str,
    pod: &str,
    uid: &str,
    container: &str,
) -> Option<(ContainerStatus, Container)> {
    let snapshot = ctx.workers.find(namespace, pod, uid)?;
    let latest = snapshot.runtime.latest(container).filter(|latest| latest.state == ContainerState::Running)?;
    Some((latest.clone(), container_of(snapshot.pod.as_ref()?, container)))
}

/// Returns whether an attach session ends when its stdin closes, while the container keeps running. Source: containerd
/// `ContainerIO.Attach`.
fn detach_on_stdin_eof(container: &Container, options: RemoteOptions) -> bool {
    let ends_input = container.stdin_once == Some(true) && !options.tty;
    options.stdin && container.stdin == Some(true) && !ends_input
}

/// The target of an attach session.
struct Attached {
    log_path: String,
    /// The container started so recently that it may have written its output before the client could attach.
    started_recently: bool,
    detach_on_stdin_eof: bool,
}

impl Attached {
    fn to(container: &ContainerStatus, detach_on_stdin_eof: bool) -> Self {
        let age = jiff::Timestamp::now().as_nanosecond() - i128::from(container.started_at);
        let started_recently = u128::try_from(age).is_ok_and(|age| age < RECENT_START_MAX.as_nanos());
        Self { log_path: container.log_path.clone(), started_recently, detach_on_stdin_eof }
    }

    /// Returns whether the container wrote output and exited before any of it was relayed. Clients fall back to the log
    /// when they get that error.
    async fn missed_all_output(&self, output_bytes: u64) -> bool {
        let wrote = || async { tokio::fs::metadata(&self.log_path).await.is_ok_and(|log| log.len() > 0) };
        output_bytes == 0 && self.started_recently && wrote().await
    }
}

/// Relays the streams until the command has exited and its output is delivered, or the client disconnects.
async fn join(client: RemoteStreams, command: ExecStreams, attached: Option<Attached>, tty: bool) {
    let RemoteStreams { stdin, stdout, stderr, resize, gone, outcome } = client;
    let ExecStreams { stdin: command_stdin, stdout: command_stdout, stderr: command_stderr, resize: sizes, mut exit } =
        command;
    let has_piped_stdin = stdin.is_some() && !tty;
    let mut input = coracle_tasks::Task::request("remote command input", copy_stdin(stdin, command_stdin)).spawn();
    let resizing = coracle_tasks::Task::request("terminal resizes", forward_resizes(resize, sizes)).spawn();
    let mut output = coracle_tasks::Task::request("remote command output", async move {
        let (out, err) = tokio::join!(drain(command_stdout, stdout), drain(command_stderr, stderr));
        out + err
    })
    .spawn();
    let detach_on_stdin_eof = attached.as_ref().is_some_and(|attached| attached.detach_on_stdin_eof);
    let code = tokio::select! {
        code = &mut exit => code,
        _ = &mut input, if detach_on_stdin_eof => {
            resizing.abort();
            output.abort();
            let _ = output.await;
            return outcome.exited(0).await;
        }
        () = gone.cancelled() => {
            // Before protocol v5, clients close stdin by closing the connection. Deliver all input and let the command
            // finish. The connection stays open until the input is delivered, because clients rely on that.
            if has_piped_stdin {
                let has_ended = tokio::select! {
                    _ = &mut input => false,
                    _ = &mut exit => true,
                };
                drop(outcome);
                if !has_ended && attached.is_none() {
                    let _ = exit.await;
                }
            }
            // Dropping the command's streams terminates it.
            output.abort();
            input.abort();
            resizing.abort();
            return;
        }
    };
    let output_bytes = match tokio::time::timeout(OUTPUT_WAIT_MAX, &mut output).await {
        Ok(copied) => copied.unwrap_or_default(),
        Err(_) => {
            output.abort();
            u64::MAX
        }
    };
    input.abort();
    resizing.abort();
    let verb = if attached.is_some() { Verb::Attach } else { Verb::Exec };
    match (code, attached) {
        (Ok(Ok(_)), Some(attached)) if attached.missed_all_output(output_bytes).await => {
            outcome.failed(&verb.failure("it ended before its output could be attached")).await;
        }
        // The exit code is reported in the pod's status.
        (Ok(Ok(_)), Some(_)) => outcome.exited(0).await,
        (Ok(Ok(code)), None) => outcome.exited(code).await,
        (Ok(Err(error)), _) => outcome.failed(&verb.failure(error)).await,
        (Err(_), _) => outcome.failed(&verb.failure("the runtime has stopped")).await,
    }
}

async fn copy_stdin(from: Option<coracle_streams::remote::BoxRead>, to: Option<BoxWrite>) {
    let (Some(mut from), Some(mut to)) = (from, to) else { return };
    let _ = tokio::io::copy(&mut from, &mut to).await;
    let _ = to.shutdown().await;
}

/// Copies output and returns the number of bytes read. Closes the stream once too much has been discarded.
async fn drain(from: Option<BoxRead>, to: Option<coracle_streams::remote::BoxWrite>) -> u64 {
    let Some(mut from) = from else { return 0 };
    let mut to = to;
    let mut total = 0;
    let mut discarded = 0;
    let mut buffer = vec![0; CHUNK_BYTES];
    while let Ok(count) = from.read(&mut buffer).await {
        let Some(bytes) = buffer.get(..count).filter(|bytes| !bytes.is_empty()) else { break };
        total += bytes.len() as u64;
        // Keep reading output that has no destination, so that the command does not block.
        if let Some(sink) = &mut to
            && sink.write_all(bytes).await.is_err()
        {
            to = None;
        }
        if to.is_none() {
            discarded += bytes.len();
            if discarded > DISCARDED_BYTES_MAX {
                break;
            }
        }
    }
    if let Some(mut sink) = to {
        let _ = sink.shutdown().await;
    }
    total
}

async fn forward_resizes(
    mut from: tokio::sync::mpsc::Receiver<(u16, u16)>,
    to: tokio::sync::mpsc::Sender<TerminalSize>,
) {
    while let Some((width, height)) = from.recv().await {
        if to.send(TerminalSize { width, height }).await.is_err() {
            return;
        }
    }
}

pub(super) fn forward_ports(
    ctx: &Ctx,
    [namespace, pod]: [&str; 2],
    uid: &str,
    mut request: Request<Incoming>,
) -> Response<Body> {
    let query = request.uri().query().unwrap_or_default().to_owned();
    let named = query_all(&query, "port").into_iter().chain(query_all(&query, "ports"));
    let ports: Vec<u16> =
        named.flat_map(|list| list.split(',').filter_map(|port| port.parse().ok()).collect::<Vec<_>>()).collect();
    let snapshot = ctx.workers.find(namespace, pod, uid);
    let sandbox =
        snapshot.as_ref().and_then(|snapshot| snapshot.runtime.ready_sandbox()).map(|sandbox| sandbox.id.clone());
    let Some(sandbox) = sandbox else {
        return text(StatusCode::NOT_FOUND, format!("pod {pod:?} is not running\n"));
    };
    let (response, upgrade) = match port_forward::accept::<EmptyBody>(&mut request, &ports) {
        Ok(accepted) => accepted,
        Err(error) => return upgrade_error(&error),
    };
    let runtime = ctx.runtime.clone();
    let dial: port_forward::Dial = Arc::new(move |port| {
        let runtime = runtime.clone();
        let sandbox = sandbox.clone();
        Box::pin(async move {
            match runtime.port_forward(&sandbox, port).await {
                Ok(stream) => Ok(Box::pin(stream) as port_forward::Connection),
                Err(error) => Err(std::io::Error::other(error)),
            }
        })
    });
    coracle_tasks::Task::request("port forward", async move {
        if let Err(error) = upgrade.serve(dial).await {
            tracing::debug!(%error, "port forwarding failed");
        }
    })
    .spawn();
    upgrade_response(response)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn stops_draining_output_after_the_client_disconnects() {
        let written = 4 * DISCARDED_BYTES_MAX as u64;
        let (sink, _) = tokio::io::duplex(1);
        let read = drain(Some(Box::pin(tokio::io::repeat(b'y').take(written))), Some(Box::pin(sink))).await;
        assert!(read > DISCARDED_BYTES_MAX as u64 && read < written, "{read}");
    }

    #[test]
    fn failure_messages_name_the_operation() {
        assert_eq!(Verb::Exec.failure("gone"), "error executing command in container: gone");
        assert_eq!(Verb::Attach.failure("gone"), "error attaching to container: gone");
    }

    #[test]
    fn attach_detaches_on_stdin_eof_unless_stdin_once() {
        let detaches = |stdin, stdin_once, tty| {
            let container = Container { stdin: Some(stdin), stdin_once: Some(stdin_once), ..Container::default() };
            detach_on_stdin_eof(&container, RemoteOptions { stdin: true, tty, ..RemoteOptions::default() })
        };
        assert_eq!([detaches(true, false, false), detaches(true, true, true)], [true, true]);
        assert_eq!([detaches(true, true, false), detaches(false, false, false)], [false, false]);
    }
}
