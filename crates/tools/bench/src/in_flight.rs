//! Tracks writes until the server has answered them. A server may commit a request that its client has abandoned, so
//! a cleanup that does not wait for the answer can miss the object.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use bytes::Bytes;
use coracle_client::{Body, Transport, TransportError};
use coracle_tasks::Task;
use futures::FutureExt as _;
use http::{Method, Request, Response};
use scopeguard::ScopeGuard;
use tokio_util::task::TaskTracker;

/// Source: the default `--request-timeout` of `kube-apiserver`.
const ANSWER_WAIT_MAX: Duration = Duration::from_secs(60);

/// A transport whose writes continue when their caller is dropped.
pub struct TrackedWrites {
    inner: Arc<dyn Transport>,
    writes: TaskTracker,
}

impl TrackedWrites {
    /// Wraps `inner`.
    pub fn new(inner: Arc<dyn Transport>) -> Self {
        Self { inner, writes: TaskTracker::new() }
    }

    /// Refuses further writes, and waits for the answers to those in flight.
    pub async fn drain(&self) -> Result<()> {
        self.writes.close();
        let answered = tokio::time::timeout(ANSWER_WAIT_MAX, self.writes.wait()).await;
        answered.context("the server has not answered a write, so its object may be left")
    }
}

#[async_trait::async_trait]
impl Transport for TrackedWrites {
    async fn send(&self, request: Request<Bytes>) -> Result<Response<Body>, TransportError> {
        if request.method() == Method::GET {
            return self.inner.send(request).await;
        }
        let inner = self.inner.clone();
        // Tracked before the check, so that `drain` either sees this write or stops it.
        let write = Box::pin(self.writes.track_future(async move { inner.send(request).await }));
        if self.writes.is_closed() {
            return Err(TransportError::plain("the benchmark has stopped"));
        }
        // Only an abandoned write gets a task, because spawning would add to the measured latency.
        let mut write = scopeguard::guard(write, |write| {
            Task::finite("abandoned write", write.map(drop)).spawn();
        });
        let response = write.as_mut().await;
        drop(ScopeGuard::into_inner(write));
        response
    }

    fn authority(&self) -> &str {
        self.inner.authority()
    }
}
