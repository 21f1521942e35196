//! The life of a stream to a container.
//!
//! It ends when the remote command ends, after all its output, whether or not input is left. The command's exit code becomes
//! ours. A connection that closes before that code has arrived is an error.

use std::io::{ErrorKind, IsTerminal as _, Read as _, Write};

use anyhow::{Context as _, Result, anyhow, bail};
use bytes::Bytes;
use clap::Args;
use coracle_api_meta::{ObjectExt as _, Status, Value};
use coracle_client::{Client, Error};
use coracle_streams::{RemoteClient, RemoteClientOptions};
use http::Request;
use hyper::upgrade::{OnUpgrade, Upgraded};
use hyper_util::rt::TokioIo;
use rustix::termios::{self, OptionalActions, Termios};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWriteExt as _, DuplexStream};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;

use crate::errors::Exit;
use crate::kubectl_error;
use crate::listing::escape;

const CHUNK_BYTES: usize = 32 << 10;
/// Each chunk of input wakes another thread.
const INPUT_CHUNK_BYTES: usize = 256 << 10;

#[derive(Debug, Clone, Copy, Default, Args)]
pub struct StreamFlags {
    /// Passes standard input to the container.
    #[arg(long, short = 'i')]
    pub stdin: bool,
    /// Uses a terminal.
    #[arg(long, short)]
    pub tty: bool,
    /// Prints only the container's output.
    #[arg(long, short)]
    pub quiet: bool,
}

impl StreamFlags {
    /// Drops the terminal unless the input is one.
    pub fn usable(self) -> Self {
        let tty = self.tty && self.stdin && std::io::stdin().is_terminal();
        if self.tty && self.stdin && !tty && !self.quiet {
            eprintln!("Unable to use a TTY - input is not a terminal or the right kind of file");
        }
        Self { tty, ..self }
    }

    /// Starts a command in a container. Without a command, attaches to the container's own.
    pub async fn open(self, client: &Client, pod: &Value, container: &str, command: &[&str]) -> Result<RemoteClient> {
        let Self { stdin, tty, .. } = self;
        let path = crate::pod::path(pod, if command.is_empty() { "attach" } else { "exec" });
        let mut uri =
            format!("{path}?stdout=true&stderr={}&stdin={stdin}&tty={tty}&container={}", !tty, escape(container));
        uri.extend(command.iter().map(|word| format!("&command={}", escape(word))));

        let mut request = Request::get(uri).body(Bytes::new())?;
        *request.headers_mut() = RemoteClient::request_headers();
        Ok(RemoteClient::start(TokioIo::new(upgrade(client, request).await?), RemoteClientOptions { stdin }))
    }

    /// Connects our standard streams until the command ends.
    pub async fn relay(self, remote: RemoteClient) -> Result<()> {
        outcome(self.relay_to_end(remote).await?.status)
    }

    /// Like [`Self::relay`], but leaves the status to the caller.
    pub async fn relay_to_end(
        self,
        RemoteClient { stdin, stdout, stderr, resize, status }: RemoteClient,
    ) -> Result<End> {
        let terminal = self.tty.then(RawTerminal::enter).transpose()?;
        let output = async { tokio::try_join!(copy(stdout, std::io::stdout()), copy(stderr, std::io::stderr())) };
        let copied = tokio::select! {
            copied = output => copied?,
            Err(error) = send_input(stdin) => return Err(error),
            Err(error) = send_sizes(&resize), if self.tty => return Err(error),
            error = interrupted(), if self.tty => return Err(error),
        };
        drop(terminal);
        Ok(End { status: status.await.ok(), had_output: copied != (0, 0) })
    }
}

/// How a stream has ended.
pub struct End {
    /// `None` if the connection was lost.
    pub status: Option<Value>,
    pub had_output: bool,
}

/// Starts a command without a terminal, and returns its streams. They must be read at the same time.
pub async fn start_command(
    client: &Client,
    pod: &Value,
    container: &str,
    command: &[&str],
    stdin: bool,
) -> Result<RemoteClient> {
    StreamFlags { stdin, ..StreamFlags::default() }.open(client, pod, container, command).await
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

/// Converts the final status of a stream, which is `None` if the connection was lost.
pub fn outcome(status: Option<Value>) -> Result<()> {
    let status = status.context("the connection was closed before the command ended")?;
    if status["status"] == "Success" {
        return Ok(());
    }

    let cause = status["details"]["causes"].items().iter().find(|cause| cause["reason"] == "ExitCode");
    let Some(code) = cause.and_then(|cause| cause.str_at(&["message"]).parse::<i32>().ok()) else {
        bail!("{}", status["message"].as_str().unwrap_or("the command failed"));
    };
    eprintln!("command terminated with exit code {code}");
    Err(Exit(u8::try_from(code).unwrap_or(1)).into())
}

/// Returns when a signal asks this process to end, so that it can clean up first.
pub async fn interrupted() -> anyhow::Error {
    let wait = |kind: SignalKind| {
        Box::pin(async move {
            signal(kind)?.recv().await;
            anyhow::Ok(Exit(128 + kind.as_raw_value() as u8))
        })
    };
    let kinds = [SignalKind::interrupt(), SignalKind::terminate(), SignalKind::hangup()];
    futures::future::select_all(kinds.map(wait)).await.0.map_or_else(|error| error, Into::into)
}

async fn copy(mut from: impl AsyncRead + Unpin, mut to: impl Write) -> Result<usize> {
    let mut total = 0;
    let mut buffer = vec![0; CHUNK_BYTES];
    while let count @ 1.. = from.read(&mut buffer).await? {
        to.write_all(&buffer[..count])?;
        to.flush()?;
        total += count;
    }
    Ok(total)
}

/// Passes on standard input and its end, as long as the command takes it.
pub async fn send_input(to: Option<DuplexStream>) -> Result<()> {
    let Some(mut to) = to else { return Ok(()) };
    let (chunks, mut input) = mpsc::channel(1);
    // A read cannot be cancelled, and the runtime would wait for one of its own threads before the process exits.
    coracle_tasks::spawn_thread("standard input", move || read_input(&chunks))?;
    while let Some(chunk) = input.recv().await {
        if to.write_all(&chunk.context("read standard input")?).await.is_err() {
            break;
        }
    }
    Ok(())
}

async fn send_sizes(to: &mpsc::Sender<(u16, u16)>) -> Result<()> {
    let mut resized = signal(SignalKind::window_change())?;
    while to.send(termios::tcgetwinsize(std::io::stdin()).map(|size| (size.ws_col, size.ws_row))?).await.is_ok() {
        resized.recv().await;
    }
    Ok(())
}

fn read_input(chunks: &mpsc::Sender<std::io::Result<Vec<u8>>>) {
    let mut buffer = vec![0; INPUT_CHUNK_BYTES];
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
