//! Responses that go on for as long as the page reads them, with one JSON value on each line.

use std::future::Future;

use bytes::Bytes;
use coracle_client::{Body, BoxError};
use coracle_json::Value;
use coracle_tasks::Task;
use http_body_util::{BodyExt as _, StreamBody};
use hyper::body::Frame;
use tokio::sync::mpsc;

const QUEUED_LINES_MAX: usize = 16;

/// The writing end of a response. The response ends when the last clone is dropped.
#[derive(Clone)]
pub(crate) struct Lines(mpsc::Sender<Bytes>);

impl Lines {
    pub fn open() -> (Self, Body) {
        let (sender, mut receiver) = mpsc::channel::<Bytes>(QUEUED_LINES_MAX);
        let lines = futures::stream::poll_fn(move |ctx| receiver.poll_recv(ctx));
        let frames = futures::StreamExt::map(lines, |line| Ok::<_, BoxError>(Frame::data(line)));
        (Self(sender), StreamBody::new(frames).boxed_unsync())
    }

    /// Runs `work` until it ends or the page stops reading.
    pub fn spawn(&self, name: &'static str, work: impl Future<Output = ()> + Send + 'static) {
        let sender = self.0.clone();
        Task::request(name, async move {
            tokio::select! {
                () = sender.closed() => {}
                () = work => {}
            }
        })
        .spawn();
    }

    /// Waits while the page is behind.
    pub async fn send(&self, line: Value) {
        // If the page has gone, the task is about to be cancelled.
        let _ = self.0.send(Bytes::from(format!("{line}\n"))).await;
    }
}
