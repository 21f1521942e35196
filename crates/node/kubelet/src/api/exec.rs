//! `/exec`, `/attach` and `/portForward`: connects the client's streams to the runtime's.

use std::sync::Arc;

use coracle_client::{Body, full_body};
use coracle_cri::{AttachRequest, BoxWrite, ContainerState, ContainerStatus, ExecRequest, ExecStreams, TerminalSize};
use coracle_streams::remote::{self, RemoteOptions, RemoteStreams, copy_output};
use coracle_streams::{Error, port_forward};
use coracle_tasks::Task;
use http::{Request, Response, StatusCode};
use hyper::body::Incoming;
use k8s_openapi::api::core::v1::Container;
use tokio::io::AsyncWriteExt;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use super::{query_all, query_flag, text};
use crate::container::container_of;
use crate::context::Ctx;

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
    let detach_on_stdin_eof = verb == Verb::Attach && detach_on_stdin_eof(&spec, options);
    let command = query_all(&query, "command");
    if verb == Verb::Exec && command.is_empty() {
        return text(StatusCode::BAD_REQUEST, "you must specify a command");
    }
    let (response, upgrade) = match remote::accept::<EmptyBody>(&mut request, options) {
        Ok(accepted) => accepted,
        Err(error) => return upgrade_error(&error),
    };

    // Before the response: a client that reads the log after it must find there all that the stream lacks.
    let id = running.id;
    let attachment = match verb {
        Verb::Exec => None,
        Verb::Attach => {
            let RemoteOptions { stdin, stdout, stderr, tty } = options;
            Some(ctx.runtime.attach(&id, &AttachRequest { tty, stdin, stdout, stderr: stderr && !tty }).await)
        }
    };

    let ctx = ctx.clone();
    Task::request("remote command", async move {
        let streams = match upgrade.streams().await {
            Ok(streams) => streams,
            Err(error) => {
                tracing::debug!(%error, "failed to open remote command streams");
                return;
            }
        };
        let session = match attachment {
            Some(attachment) => attachment,
            None => ctx.runtime.exec(&id, &exec_request(command, &streams, options.tty)).await,
        };
        match session {
            Ok(command) => {
                // If the kubelet stops first, the dropped streams report a failure.
                ctx.stop.run_until_cancelled(join(streams, command, verb, options.tty, detach_on_stdin_eof)).await;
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

/// The streams that the client has opened count, and they may differ from the URL's.
fn exec_request(command: Vec<String>, client: &RemoteStreams, tty: bool) -> ExecRequest {
    ExecRequest {
        command,
        tty,
        stdin: client.stdin.is_some(),
        stdout: client.stdout.is_some(),
        stderr: client.stderr.is_some() && !tty,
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

/// Relays the streams until the command has exited and its output is delivered, or the client disconnects.
async fn join(client: RemoteStreams, command: ExecStreams, verb: Verb, tty: bool, detach_on_stdin_eof: bool) {
    let RemoteStreams { stdin, stdout, stderr, resize, gone, outcome } = client;
    let ExecStreams { stdin: command_stdin, stdout: command_stdout, stderr: command_stderr, resize: sizes, mut exit } =
        command;
    let has_piped_stdin = stdin.is_some() && !tty;

    let exited = CancellationToken::new();
    let outputs = futures::future::join(
        copy_output(command_stdout, stdout, exited.clone()),
        copy_output(command_stderr, stderr, exited.clone()),
    );
    let output = AbortOnDropHandle::new(Task::request("remote command output", outputs).spawn());
    let mut input =
        AbortOnDropHandle::new(Task::request("remote command input", copy_stdin(stdin, command_stdin)).spawn());
    let _resizing = AbortOnDropHandle::new(Task::request("terminal resizes", forward_resizes(resize, sizes)).spawn());

    let code = tokio::select! {
        code = &mut exit => code,
        _ = &mut input, if detach_on_stdin_eof => {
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
                if !has_ended && verb == Verb::Exec {
                    let _ = exit.await;
                }
            }
            // Dropping the command's streams terminates it.
            return;
        }
    };

    exited.cancel();
    drop(input);
    if gone.run_until_cancelled(output).await.is_none() {
        return;
    }

    match code {
        // The exit code is reported in the pod's status.
        Ok(Ok(_)) if verb == Verb::Attach => outcome.exited(0).await,
        Ok(Ok(code)) => outcome.exited(code).await,
        Ok(Err(error)) => outcome.failed(&verb.failure(error)).await,
        Err(_) => outcome.failed(&verb.failure("the runtime has stopped")).await,
    }
}

async fn copy_stdin(from: Option<coracle_streams::remote::BoxRead>, to: Option<BoxWrite>) {
    let (Some(mut from), Some(mut to)) = (from, to) else { return };
    let _ = tokio::io::copy(&mut from, &mut to).await;
    let _ = to.shutdown().await;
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
    Task::request("port forward", async move {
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
