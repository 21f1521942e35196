//! Shells in containers. Each lasts as long as the response that carries its screen.
//!
//! The first line of that response has the terminal's `id`, with which the page sends input. Then come frames, and
//! last `ended` with a message. Two plain requests keep the session secret in a header, which a WebSocket cannot.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use coracle_api_meta::{Gvr, ObjectExt as _};
use coracle_client::{Body, Client, DynamicApi};
use coracle_json::json;
use coracle_kubectl::upgrade;
use coracle_streams::{RemoteClient, RemoteClientOptions};
use hyper_util::rt::TokioIo;
use serde::Deserialize;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWriteExt as _, DuplexStream};
use tokio::sync::{Notify, mpsc};

use crate::lines::Lines;
use crate::screen::{Screen, Size};

const TERMINALS_MAX: usize = 16;
const QUEUED_INPUTS_MAX: usize = 8;
const CHUNK_BYTES: usize = 16 << 10;
const FRAME_INTERVAL: Duration = Duration::from_millis(30);
const SHELL: [&str; 3] = ["sh", "-c", "export TERM=xterm-256color; command -v bash >/dev/null && exec bash; exec sh"];

#[derive(Deserialize)]
pub(crate) struct Target {
    namespace: String,
    pod: String,
    container: String,
    size: Size,
}

#[derive(Deserialize)]
pub(crate) struct Input {
    id: String,
    #[serde(default)]
    text: String,
    size: Option<Size>,
    /// Rows to scroll back.
    #[serde(default)]
    scroll: isize,
}

#[derive(Default)]
pub(crate) struct Terminals(Mutex<HashMap<String, mpsc::Sender<Input>>>);

impl Terminals {
    fn open_ones(&self) -> MutexGuard<'_, HashMap<String, mpsc::Sender<Input>>> {
        let mut terminals = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        terminals.retain(|_, inputs| !inputs.is_closed());
        terminals
    }

    /// Starts a shell with the caller's rights, and returns the body that carries its screen.
    pub async fn open(&self, client: &Client, target: Target) -> Result<Body> {
        let id = uuid::Uuid::new_v4().to_string();
        let (sender, inputs) = mpsc::channel(QUEUED_INPUTS_MAX);
        sender.send(Input { id: id.clone(), text: String::new(), size: Some(target.size), scroll: 0 }).await?;
        {
            let mut terminals = self.open_ones();
            ensure!(terminals.len() < TERMINALS_MAX, "{TERMINALS_MAX} terminals are open already: close one");
            terminals.insert(id.clone(), sender);
        }
        let mut request = http::Request::get(uri(client, &target)).body(bytes::Bytes::new())?;
        *request.headers_mut() = RemoteClient::request_headers();
        let connection = TokioIo::new(upgrade(client, request).await?);
        let RemoteClient { stdin, stdout, resize, status, .. } =
            RemoteClient::start(connection, RemoteClientOptions { stdin: true });
        let stdin = stdin.context("the shell has no input")?;
        let (lines, body) = Lines::open();
        let shell = Arc::new(Shell {
            screen: Mutex::new(Screen::new(target.size)),
            changed: Notify::new(),
            lines: lines.clone(),
        });
        lines.spawn("dashboard terminal", async move {
            shell.lines.send(json!({"id": id})).await;
            tokio::select! {
                () = shell.read(stdout) => {}
                () = shell.paint() => {}
                () = shell.write(stdin, resize, inputs) => {}
            }
            shell.send_frame().await;
            let ended = match status.await {
                Ok(status) => format!("The shell has ended. {}", status.str_at(&["message"])),
                Err(_) => "The connection was closed.".to_owned(),
            };
            shell.lines.send(json!({"ended": ended.trim_end()})).await;
        });
        Ok(body)
    }

    pub async fn pass(&self, input: Input) -> Result<()> {
        let inputs = self.open_ones().get(&input.id).cloned().context("the terminal is closed")?;
        inputs.send(input).await.ok().context("the terminal is closed")
    }
}

fn uri(client: &Client, target: &Target) -> String {
    let mut query = form_urlencoded::Serializer::new(String::new());
    query.extend_pairs(["stdin", "stdout", "tty"].map(|name| (name, "true")));
    query.append_pair("container", &target.container).extend_pairs(SHELL.map(|word| ("command", word)));
    let pods = DynamicApi::namespaced(client, &Gvr::new("", "v1", "pods"), &target.namespace);
    format!("{}?{}", pods.path(&target.pod, "exec"), query.finish())
}

struct Shell {
    screen: Mutex<Screen>,
    changed: Notify,
    lines: Lines,
}

impl Shell {
    fn change(&self, change: impl FnOnce(&mut Screen)) {
        change(&mut self.screen.lock().unwrap_or_else(PoisonError::into_inner));
        self.changed.notify_one();
    }

    async fn send_frame(&self) {
        let frame = self.screen.lock().unwrap_or_else(PoisonError::into_inner).frame();
        self.lines.send(frame).await;
    }

    /// Sends the screen when it has changed. A flood of output costs the page no more than a frame at each interval.
    async fn paint(&self) {
        loop {
            self.changed.notified().await;
            self.send_frame().await;
            tokio::time::sleep(FRAME_INTERVAL).await;
        }
    }

    async fn read(&self, mut stdout: impl AsyncRead + Unpin) {
        let mut output = Vec::with_capacity(CHUNK_BYTES);
        while let Ok(1..) = stdout.read_buf(&mut output).await {
            self.change(|screen| screen.write(&output));
            output.clear();
            // Output that is always ready must not keep Ctrl-C from being sent.
            tokio::task::yield_now().await;
        }
    }

    async fn write(
        &self,
        mut stdin: DuplexStream,
        resize: mpsc::Sender<(u16, u16)>,
        mut inputs: mpsc::Receiver<Input>,
    ) {
        // A failed write is not reported: the status has the reason.
        while let Some(Input { text, size, scroll, .. }) = inputs.recv().await {
            self.change(|screen| screen.scroll(if text.is_empty() { scroll } else { isize::MIN }));
            if let Some(size) = size {
                self.change(|screen| screen.resize(size));
                let (rows, columns) = size.limited();
                let _ = resize.send((columns.get(), rows.get())).await;
            }
            let _ = stdin.write_all(text.as_bytes()).await;
        }
    }
}
