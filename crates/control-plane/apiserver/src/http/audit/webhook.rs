//! The audit webhook backend, in batch or blocking mode.
//! Source: `k8s.io/apiserver/plugin/pkg/audit/{webhook,buffered}`.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use coracle_api_meta::Value;
use coracle_json::json;
use coracle_tasks::Task;
use tokio::sync::mpsc::{Receiver, Sender, channel};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::config::{AuditMode, AuditWebhook};
use crate::outgoing::webhook_client::WebhookClient;

/// Counters for `/metrics`.
#[derive(Default)]
pub(super) struct Counts {
    pub events: AtomicU64,
    pub errors: AtomicU64,
}

pub(super) struct Webhook {
    pub mode: AuditMode,
    queue: Option<Sender<Value>>,
    closing: CancellationToken,
    sender: TaskTracker,
    client: Arc<WebhookClient>,
    initial_backoff: Duration,
    pub counts: Arc<Counts>,
}

impl Webhook {
    pub(super) fn start(config: &AuditWebhook) -> Result<Self, String> {
        let client = Arc::new(WebhookClient::new(&config.server, "kube-apiserver-audit", "the audit webhook")?);
        let counts = Arc::<Counts>::default();
        let closing = CancellationToken::new();
        let sender = TaskTracker::new();
        let queue = (config.mode == AuditMode::Batch).then(|| {
            let (queue, events) = channel(config.buffer_events_max.max(1));
            let client = Arc::clone(&client);
            let counts = Arc::clone(&counts);
            Task::finite(
                "audit webhook",
                Batches { config: config.clone(), client, counts, closing: closing.clone() }.run(events),
            )
            .spawn_tracked(&sender);
            queue
        });
        Ok(Self { mode: config.mode, queue, closing, sender, client, initial_backoff: config.initial_backoff, counts })
    }

    /// Flushes the queued events and stops the sender.
    pub(super) async fn close(&self) {
        self.closing.cancel();
        self.sender.close();
        self.sender.wait().await;
    }

    /// Queues an event for the next batch, or drops it if the queue is full.
    pub(super) fn enqueue(&self, event: Value) {
        if self.queue.as_ref().is_some_and(|queue| queue.try_send(event).is_err()) {
            self.counts.errors.fetch_add(1, Ordering::Relaxed);
            tracing::warn!("dropped an audit webhook event: audit buffer queue blocked");
        }
    }

    /// Sends one event and waits for the result.
    pub(super) async fn send_now(&self, event: Value) -> Result<(), String> {
        send(&self.client, vec![event], self.initial_backoff, &self.counts).await
    }
}

async fn send(client: &WebhookClient, events: Vec<Value>, backoff: Duration, counts: &Counts) -> Result<(), String> {
    let count = events.len() as u64;
    let items: Vec<Value> = events.into_iter().map(without_type_meta).collect();
    let list = json!({"kind": "EventList", "apiVersion": "audit.k8s.io/v1", "metadata": {}, "items": items});
    let sent = client.send_with_retries(&Bytes::from(list.to_string()), backoff).await;
    sent.inspect_err(|error| {
        counts.errors.fetch_add(count, Ordering::Relaxed);
        tracing::error!(%error, events = count, "Error in audit plugin 'webhook' affecting audit events");
    })
}

/// Removes `kind` and `apiVersion`, which list items omit.
fn without_type_meta(mut event: Value) -> Value {
    if let Some(event) = event.as_object_mut() {
        event.shift_remove("kind");
        event.shift_remove("apiVersion");
    }
    event
}

struct Batches {
    config: AuditWebhook,
    client: Arc<WebhookClient>,
    counts: Arc<Counts>,
    closing: CancellationToken,
}

impl Batches {
    async fn run(self, mut events: Receiver<Value>) {
        let mut throttle = self.config.throttle.map(|(rate, burst)| Throttle::new(rate, burst));
        while let Some(batch) = self.collect(&mut events).await {
            if let Some(throttle) = &mut throttle {
                self.closing.run_until_cancelled(throttle.wait()).await;
            }
            // `send` logs its failures.
            let _ = send(&self.client, batch, self.config.initial_backoff, &self.counts).await;
        }
    }

    /// Returns the next batch, or `None` when no more events will come.
    async fn collect(&self, events: &mut Receiver<Value>) -> Option<Vec<Value>> {
        let mut batch = vec![self.next(events).await?];
        let due = Instant::now() + self.config.batch_wait_max;
        while batch.len() < self.config.batch_events_max {
            match tokio::time::timeout_at(due, self.next(events)).await {
                Ok(Some(event)) => batch.push(event),
                Ok(None) | Err(_) => break,
            }
        }
        Some(batch)
    }

    /// Returns the next event. During shutdown, does not wait for one.
    async fn next(&self, events: &mut Receiver<Value>) -> Option<Value> {
        self.closing.run_until_cancelled(events.recv()).await.unwrap_or_else(|| events.try_recv().ok())
    }
}

/// A token bucket.
struct Throttle {
    rate: f64,
    burst: f64,
    tokens: f64,
    at: Instant,
}

impl Throttle {
    fn new(rate: f64, burst: u32) -> Self {
        Self {
            rate: rate.max(f64::MIN_POSITIVE),
            burst: f64::from(burst),
            tokens: f64::from(burst),
            at: Instant::now(),
        }
    }

    async fn wait(&mut self) {
        let now = Instant::now();
        self.tokens = (self.tokens + now.duration_since(self.at).as_secs_f64() * self.rate).min(self.burst);
        self.at = now;
        if self.tokens < 1.0 {
            let pause = (1.0 - self.tokens) / self.rate;
            tokio::time::sleep(Duration::try_from_secs_f64(pause).unwrap_or(Duration::from_secs(1))).await;
            self.tokens += pause * self.rate;
            self.at = Instant::now();
        }
        self.tokens -= 1.0;
    }
}
