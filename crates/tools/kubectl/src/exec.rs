//! `exec`, over the WebSocket protocol `v5.channel.k8s.io` (KEP-4006).

use std::io::{ErrorKind, Read as _};
use std::process::ExitCode;

use anyhow::{Context as _, Result, anyhow, bail};
use base64::Engine as _;
use bytes::Bytes;
use clap::Args;
use coracle_api_meta::object::ObjectExt as _;
use coracle_api_meta::{Status, Value};
use coracle_client::{Client, Error};
use coracle_streams::ws::{self, Message, Role};
use coracle_streams::{RemoteClient, RemoteClientOptions};
use coracle_tasks::Task;
use http::{Request, header};
use hyper::upgrade::{OnUpgrade, Upgraded};
use hyper_util::rt::TokioIo;
use rustix::termios::{self, OptionalActions, Termios};
use tokio::io::{ReadHalf, WriteHalf};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;

use super::connection::Connection;
use super::pod;
use crate::kubectl_error;

const STDIN: u8 = 0;
const STDOUT: u8 = 1;
const STDERR: u8 = 2;
const ERROR: u8 = 3;
const RESIZE: u8 = 4;
const CLOSE: u8 = 255;
/// Maximum size of a message to the server.
const CHUNK_BYTES: usize = 32 << 10;

#[derive(Debug, Args)]
pub struct Options {
    /// `POD`, or an object that selects pods, such as `deployment/NAME`.
    pod: String,
    /// Command and its arguments.
    #[arg(last = true)]
    command: Vec<String>,
    /// Container name, if the pod has several.
    #[arg(long, short)]
    container: Option<String>,
    /// Passes standard input to the container.
    #[arg(long, short = 'i')]
    stdin: bool,
    /// Allocates a TTY for the command.
    #[arg(long, short)]
    tty: bool,
}

pub async fn run(connection: &Connection, options: &Options) -> Result<ExitCode> {
    if options.command.is_empty() {
        bail!("error: you must specify at least one command for the container");
    }
    let pod = pod::pick(connection, &options.pod, "attach to").await?.pod;
    let phase = pod.str_at(&["status", "phase"]);
    if matches!(phase, "Succeeded" | "Failed") {
        bail!("error: cannot exec into a container in a completed pod; current phase is {phase}");
    }
    let container = pod::container(options.container.as_deref(), &pod)?;
    // A TTY is useless without standard input.
    let enabled = options.tty && options.stdin;
    let tty = enabled && termios::isatty(std::io::stdin());
    if enabled && !tty {
        eprintln!("Unable to use a TTY - input is not a terminal or the right kind of file");
    }
    stream(connection, &uri(connection, options, tty, (pod.name(), &container)), options.stdin, tty).await
}

/// Connects standard input and output to a pod's only container until it exits.
pub async fn attach(connection: &Connection, name: &str, tty: bool) -> Result<ExitCode> {
    let path = pod::api(connection).path(name, "attach");
    let uri = format!("{path}?stdin=true&stdout=true&{}=true", if tty { "tty" } else { "stderr" });
    stream(connection, &uri, true, tty && termios::isatty(std::io::stdin())).await
}

async fn stream(connection: &Connection, uri: &str, stdin: bool, tty: bool) -> Result<ExitCode> {
    let (read, write) = tokio::io::split(TokioIo::new(open(connection, uri).await?));
    let (read, write) = (Reader::new(read), Writer::new(write, Role::Client));
    let raw = if tty { Some(RawTerminal::enter()?) } else { None };
    let input = Task::finite("exec input", send(write, stdin, tty)).spawn();
    let status = receive(read).await;
    input.abort();
    drop(raw);
    finish(status?)
}

fn uri(connection: &Connection, options: &Options, tty: bool, (pod, container): (&str, &str)) -> String {
    let path = pod::api(connection).path(pod, "exec");
    let mut uri = format!("{path}?stdout=true&container={}", escape(container));
    for (name, enabled) in [("stderr", !tty), ("stdin", options.stdin), ("tty", tty)] {
        if enabled {
            uri.push_str(&format!("&{name}=true"));
        }
    }
    for arg in &options.command {
        uri.push_str(&format!("&command={}", escape(arg)));
    }
    uri
}

/// Starts a command without a terminal, and returns its streams. They must be read at the same time.
pub async fn start_command(
    client: &Client,
    pod: &Value,
    container: &str,
    command: &[&str],
    stdin: bool,
) -> Result<RemoteClient> {
    let path = format!("/api/v1/namespaces/{}/pods/{}/exec", pod.namespace(), pod.name());
    let mut uri = format!("{path}?stdout=true&stderr=true&stdin={stdin}&container={}", escape(container));
    uri.extend(command.iter().map(|word| format!("&command={}", escape(word))));
    let mut request = Request::get(uri).body(Bytes::new())?;
    *request.headers_mut() = RemoteClient::request_headers();
    Ok(RemoteClient::start(TokioIo::new(upgrade(client, request).await?), RemoteClientOptions { stdin }))
}

fn escape(text: &str) -> String {
    text.bytes().map(|byte| format!("%{byte:02X}")).collect()
}

async fn open(connection: &Connection, uri: &str) -> Result<Upgraded> {
    let key = base64::engine::general_purpose::STANDARD.encode(uuid::Uuid::new_v4().as_bytes());
    let request = Request::get(uri)
        .header(header::CONNECTION, "Upgrade")
        .header(header::UPGRADE, "websocket")
        .header(header::SEC_WEBSOCKET_VERSION, "13")
        .header(header::SEC_WEBSOCKET_KEY, key)
        .header(header::SEC_WEBSOCKET_PROTOCOL, "v5.channel.k8s.io, v4.channel.k8s.io")
        .body(Bytes::new())?;
    upgrade(&connection.client, request).await
}

/// Sends an upgrade request and returns the connection.
pub async fn upgrade(client: &Client, request: Request<Bytes>) -> Result<Upgraded> {
    let mut response = client.transport().send_upgrade(request).await?;
    if response.status() != http::StatusCode::SWITCHING_PROTOCOLS {
        let code = response.status().as_u16();
        let body =
            http_body_util::BodyExt::collect(response.into_body()).await.map_err(|error| anyhow!(error))?.to_bytes();
        let status = coracle_json::from_slice::<Status>(&body)
            .unwrap_or_else(|_| Status::failure(code, "", String::from_utf8_lossy(&body).into_owned()));
        return Err(kubectl_error(Error::Api(Box::new(status))));
    }
    let upgrade: OnUpgrade = response.extensions_mut().remove().context("the connection cannot be upgraded")?;
    Ok(upgrade.await?)
}

type Reader = ws::Reader<ReadHalf<TokioIo<Upgraded>>>;
type Writer = ws::Writer<WriteHalf<TokioIo<Upgraded>>>;

async fn receive(mut read: Reader) -> Result<Option<Value>> {
    loop {
        let payload = match read.next().await {
            Ok(Some(Message::Binary(payload) | Message::Text(payload))) => payload,
            Ok(Some(Message::Ping(_) | Message::Pong(_))) => continue,
            Ok(Some(Message::Close) | None) | Err(_) => return Ok(None),
        };
        let Some((channel, data)) = payload.split_first() else { continue };
        match *channel {
            STDOUT => write_all(std::io::stdout(), data)?,
            STDERR => write_all(std::io::stderr(), data)?,
            ERROR => return Ok(Some(coracle_json::from_slice(data).unwrap_or(Value::Null))),
            _ => {}
        }
    }
}

fn write_all(mut to: impl std::io::Write, data: &[u8]) -> Result<()> {
    to.write_all(data)?;
    Ok(to.flush()?)
}

async fn send(mut write: Writer, stdin: bool, tty: bool) -> Result<()> {
    let mut resized = signal(SignalKind::window_change())?;
    if tty {
        send_size(&mut write).await?;
    }
    let (chunks, mut input) = mpsc::channel(1);
    if stdin {
        // A read cannot be cancelled, and the runtime would wait for one of its own threads before the process exits.
        coracle_tasks::spawn_thread("standard input", move || read_input(&chunks))?;
    }

    let mut open = stdin;
    loop {
        tokio::select! {
            chunk = input.recv(), if open => match chunk {
                Some(chunk) => message(&mut write, STDIN, &chunk?).await?,
                None => {
                    open = false;
                    message(&mut write, CLOSE, &[STDIN]).await?;
                }
            },
            _ = resized.recv(), if tty => send_size(&mut write).await?,
            else => std::future::pending().await,
        }
    }
}

/// Passes on standard input until it ends, or until nothing receives it.
fn read_input(chunks: &mpsc::Sender<std::io::Result<Vec<u8>>>) {
    let mut buffer = vec![0; CHUNK_BYTES];
    loop {
        let chunk = match std::io::stdin().read(&mut buffer) {
            Ok(0) => return,
            Err(error) if error.kind() == ErrorKind::Interrupted => continue,
            read => read.map(|count| buffer[..count].to_vec()),
        };
        if chunks.blocking_send(chunk).is_err() {
            return;
        }
    }
}

async fn send_size(write: &mut Writer) -> Result<()> {
    let size = termios::tcgetwinsize(std::io::stdin())?;
    let text = format!(r#"{{"Width":{},"Height":{}}}"#, size.ws_col, size.ws_row);
    message(write, RESIZE, text.as_bytes()).await
}

async fn message(write: &mut Writer, channel: u8, data: &[u8]) -> Result<()> {
    Ok(write.binary(&[&[channel], data]).await?)
}

fn finish(status: Option<Value>) -> Result<ExitCode> {
    let Some(status) = status else { bail!("error: the connection was closed before the command ended") };
    if status.get("status").and_then(Value::as_str) == Some("Success") {
        return Ok(ExitCode::SUCCESS);
    }
    let causes = status.pointer("/details/causes").and_then(Value::as_array);
    let code =
        causes.into_iter().flatten().find(|cause| cause.get("reason").and_then(Value::as_str) == Some("ExitCode"));
    if let Some(code) =
        code.and_then(|cause| cause.get("message")).and_then(Value::as_str).and_then(|text| text.parse::<i32>().ok())
    {
        eprintln!("command terminated with exit code {code}");
        return Ok(ExitCode::from(u8::try_from(code & 0xff).unwrap_or(1)));
    }
    bail!("error: {}", status.get("message").and_then(Value::as_str).unwrap_or("the command failed"))
}

/// Keeps the local terminal in raw mode until dropped.
struct RawTerminal(Termios);

impl RawTerminal {
    fn enter() -> Result<Self> {
        let before = termios::tcgetattr(std::io::stdin())?;
        let mut raw = before.clone();
        raw.make_raw();
        termios::tcsetattr(std::io::stdin(), OptionalActions::Now, &raw)?;
        Ok(Self(before))
    }
}

impl Drop for RawTerminal {
    fn drop(&mut self) {
        // Ignore errors: the terminal may have been closed.
        let _ = termios::tcsetattr(std::io::stdin(), OptionalActions::Now, &self.0);
    }
}
