//! Turns the events of a build into BuildKit's status messages.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use anyhow::Result;
use coracle_builder::{Event, Sink};
use coracle_image::{Digest, Transfer as LayerState};
use coracle_tasks::locked;
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use crate::messages::control::{StatusResponse, Timestamp, Vertex, VertexLog, VertexStatus, VertexWarning};

/// Beyond this, a command's output waits for the client.
const QUEUED_UPDATES_MAX: usize = 64;
const TRANSFER_INTERVAL: Duration = Duration::from_millis(100);
/// Clients show a step with this error as canceled, not as failed.
const CANCELED: &str = "context canceled";

/// The progress of one build. Clones share it.
#[derive(Clone)]
pub(crate) struct Progress(Arc<Shared>);

struct Shared {
    updates: Mutex<Option<mpsc::Sender<StatusResponse>>>,
    ended: CancellationToken,
    runtime: Handle,
    /// The instructions that have not finished, by step.
    instructions: Mutex<BTreeMap<usize, Vertex>>,
    /// The pulls that have not finished, by image.
    pulls: Mutex<BTreeMap<String, Vertex>>,
}

/// A step that is not an instruction.
pub(crate) struct Step<'a> {
    progress: &'a Progress,
    digest: &'a str,
}

/// A line below a step, with a count of bytes. It is complete when it is dropped.
pub(crate) struct Transfer<'a> {
    progress: &'a Progress,
    status: VertexStatus,
    reported_at: Instant,
}

impl Progress {
    pub fn new() -> (Self, mpsc::Receiver<StatusResponse>) {
        let (sender, receiver) = mpsc::channel(QUEUED_UPDATES_MAX);
        let shared = Shared {
            updates: Mutex::new(Some(sender)),
            ended: CancellationToken::new(),
            runtime: Handle::current(),
            instructions: Mutex::default(),
            pulls: Mutex::default(),
        };
        (Self(Arc::new(shared)), receiver)
    }

    /// Ends the stream, after what is queued.
    pub fn end(&self) {
        *locked(&self.0.updates) = None;
        self.0.ended.cancel();
    }

    /// Shows `work` as a step.
    pub fn step<T>(&self, name: &str, work: impl FnOnce(&Step<'_>) -> Result<T>) -> Result<T> {
        let vertex = self.start(name);
        let result = work(&Step { progress: self, digest: &vertex.digest });
        self.complete(Some(vertex), result.as_ref().err().map(|error| format!("{error:#}")));
        result
    }

    pub fn warn(&self, text: &str) {
        // Clients drop a warning that belongs to no step.
        let vertex = self.start("[internal] warning");
        let warning = VertexWarning { vertex: vertex.digest.clone(), level: 1, text: text.to_owned() };
        self.send(StatusResponse { warnings: vec![warning], ..StatusResponse::default() });
        self.complete(Some(vertex), None);
    }

    fn start(&self, name: &str) -> Vertex {
        let digest = Digest::of(uuid::Uuid::new_v4().as_bytes()).to_string();
        let vertex = Vertex { digest, name: name.to_owned(), started: Some(now()), ..Vertex::default() };
        self.send(StatusResponse { vertexes: vec![vertex.clone()], ..StatusResponse::default() });
        vertex
    }

    fn complete(&self, vertex: Option<Vertex>, error: Option<String>) {
        let vertex = vertex.map(|it| Vertex { completed: Some(now()), error: error.unwrap_or_default(), ..it });
        self.send(StatusResponse { vertexes: Vec::from_iter(vertex), ..StatusResponse::default() });
    }

    fn send(&self, update: StatusResponse) {
        let Some(updates) = locked(&self.0.updates).clone() else { return };
        // A build does not need a reader of its progress.
        drop(self.0.runtime.block_on(self.0.ended.run_until_cancelled(updates.send(update))));
    }
}

impl Sink for Progress {
    fn event(&self, event: Event<'_>) {
        let Shared { instructions, pulls, .. } = &*self.0;
        match event {
            Event::Started { step, stage, number, total, text } => {
                let place = format!("{stage} {number}/{total}");
                let vertex = self.start(&format!("[{}] {}", place.trim(), text.lines().next().unwrap_or_default()));
                locked(instructions).insert(step, vertex);
            }
            Event::Cached { step } => _ = locked(instructions).entry(step).and_modify(|it| it.is_cached = true),
            Event::Output { step, is_stderr, bytes } => {
                let vertex = locked(instructions).get(&step).map(|it| it.digest.clone()).unwrap_or_default();
                let log =
                    VertexLog { vertex, time: Some(now()), stream: 1 + i64::from(is_stderr), bytes: bytes.to_vec() };
                self.send(StatusResponse { logs: vec![log], ..StatusResponse::default() });
            }
            Event::Exited { .. } => {}
            Event::Finished { step, error } => {
                let vertex = locked(instructions).remove(&step);
                let error = error.map(|error| match error {
                    coracle_dockerfile::Error::Canceled => CANCELED.to_owned(),
                    error => error.to_string(),
                });
                self.complete(vertex, error);
            }
            Event::Warning(text) => self.warn(text),
            Event::Pulling(name) => {
                let vertex = self.start(&format!("[internal] pull {name}"));
                locked(pulls).insert(name.to_string(), vertex);
            }
            Event::Pulled(name, _) | Event::PullFailed(name) => {
                let vertex = locked(pulls).remove(&name.to_string());
                self.complete(vertex, None);
            }
        }
    }

    fn pull_progress(&self, name: &str) -> coracle_image::Progress {
        let name = coracle_image::Reference::parse(name).ok();
        let vertex = name.and_then(|name| locked(&self.0.pulls).get(&name.to_string()).cloned());
        vertex.map(|vertex| Step { progress: self, digest: &vertex.digest }.layers()).unwrap_or_default()
    }
}

impl<'a> Step<'a> {
    pub fn transfer(&self, name: &str) -> Transfer<'a> {
        Transfer { progress: self.progress, status: self.status(name), reported_at: Instant::now() }
    }

    /// Adds a line that is complete at once.
    pub fn note(&self, text: &str) {
        drop(self.transfer(text));
    }

    /// Returns the receiver for the layers of a pull or a push. It never blocks, and skips what a slow client has no room for.
    pub fn layers(&self) -> coracle_image::Progress {
        let progress = self.progress.clone();
        let first = self.status("");
        coracle_image::Progress::new(move |layer, state| {
            let status = VertexStatus { id: layer.to_string(), time: Some(now()), ..first.clone() };
            let status = match state {
                LayerState::Bytes { done, total } => {
                    VertexStatus { current: done.cast_signed(), total: total.cast_signed(), ..status }
                }
                LayerState::Exists | LayerState::Done => VertexStatus { completed: Some(now()), ..status },
                LayerState::Extracting => return,
            };
            if let Some(updates) = locked(&progress.0.updates).as_ref() {
                updates.try_send(StatusResponse { statuses: vec![status], ..StatusResponse::default() }).ok();
            }
        })
    }

    fn status(&self, name: &str) -> VertexStatus {
        VertexStatus {
            id: name.to_owned(),
            vertex: self.digest.to_owned(),
            started: Some(now()),
            ..VertexStatus::default()
        }
    }
}

impl Transfer<'_> {
    pub fn add(&mut self, bytes: usize) {
        self.status.current += bytes as i64;
        if self.reported_at.elapsed() >= TRANSFER_INTERVAL {
            self.report();
        }
    }

    fn report(&mut self) {
        self.reported_at = Instant::now();
        self.status.time = Some(now());
        self.progress.send(StatusResponse { statuses: vec![self.status.clone()], ..StatusResponse::default() });
    }
}

impl Drop for Transfer<'_> {
    fn drop(&mut self) {
        self.status.completed = Some(now());
        self.report();
    }
}

fn now() -> Timestamp {
    let nanos = coracle_host::info::now_nanos();
    Timestamp { seconds: nanos / 1_000_000_000, nanos: (nanos % 1_000_000_000) as i32 }
}
