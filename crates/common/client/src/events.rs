//! Recording of Kubernetes events.

mod correlator;

use std::sync::Arc;
use std::time::Duration;

use coracle_api_types::Object;
use coracle_tasks::{Task, warn_limited};
use k8s_openapi::api::core::v1::{Event, EventSource, ObjectReference};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time};
use k8s_openapi::jiff::Timestamp;
use tokio::sync::{mpsc, oneshot};
use tokio::time::MissedTickBehavior;

use crate::{Api, Client, Patch, PatchParams, WriteParams};
use correlator::{Correlator, Decision, PendingEvent};

/// A `Normal` event is dropped if this many events are queued.
const QUEUE_MAX_FOR_NORMAL: usize = 1000;
/// The rest of the queue is kept for warnings. It takes memory only while they wait.
const QUEUE_MAX: usize = 20_000;
/// How often a recorder forgets old events.
const EXPIRY_INTERVAL: Duration = Duration::from_secs(60);
/// Maximum message length. Source: `core/v1` event validation.
const MESSAGE_BYTES_MAX: usize = 1024;
/// Maximum length of the object name within an event name.
const NAME_BYTES_MAX: usize = 253 - 1 - 16;

/// Writes events in the background without blocking the caller. Duplicates increment a count and floods are dropped.
/// Clones share the queue.
#[derive(Clone)]
pub struct EventRecorder {
    queue: mpsc::Sender<Item>,
    component: Arc<str>,
}

enum Item {
    PendingEvent(Box<PendingEvent>),
    Flush(oneshot::Sender<()>),
}

impl EventRecorder {
    /// `component` (such as `kubelet`) and `host` (the node name, or empty) form the event source. Must be called
    /// within a Tokio runtime; the background task ends when the last clone is dropped.
    #[must_use]
    pub fn new(client: &Client, component: &str, host: &str) -> Self {
        let (queue, items) = mpsc::channel(QUEUE_MAX);
        let writer = Writer {
            client: client.clone(),
            component: component.to_owned(),
            host: host.to_owned(),
            correlator: Correlator::default(),
        };
        Task::finite("event recorder", writer.run(items)).spawn();
        Self { queue, component: component.into() }
    }

    /// `type_` is `Normal` or `Warning`.
    pub fn event(&self, object: &ObjectReference, type_: &str, reason: &str, message: &str) {
        let pending = || PendingEvent {
            object: object.clone(),
            type_: type_.to_owned(),
            reason: reason.to_owned(),
            message: truncate(message, MESSAGE_BYTES_MAX).to_owned(),
            at: Timestamp::now(),
        };
        let has_room = type_ == "Warning" || QUEUE_MAX - self.queue.capacity() < QUEUE_MAX_FOR_NORMAL;
        if !has_room || self.queue.try_send(Item::PendingEvent(Box::new(pending()))).is_err() {
            crate::metrics::count_dropped_event(&self.component, type_);
            warn_limited!(reason, "event dropped, the queue is full");
        }
    }

    /// Records an Event of type `Normal` in the background.
    pub fn normal(&self, object: &ObjectReference, reason: &str, message: &str) {
        self.event(object, "Normal", reason, message);
    }

    /// Records an Event of type `Warning` in the background.
    pub fn warning(&self, object: &ObjectReference, reason: &str, message: &str) {
        self.event(object, "Warning", reason, message);
    }

    /// Waits until all events recorded so far have been written or dropped.
    pub async fn flush(&self) {
        let (done, waiter) = oneshot::channel();
        if self.queue.send(Item::Flush(done)).await.is_ok() {
            let _ = waiter.await;
        }
    }
}

/// A reference to an object, for [`EventRecorder::event`].
pub fn reference_to<K: Object>(object: &K) -> ObjectReference {
    let text = |value: &str| Some(value.to_owned()).filter(|value| !value.is_empty());
    ObjectReference {
        api_version: text(K::API_VERSION),
        kind: text(K::KIND),
        namespace: text(object.namespace()),
        name: text(object.name()),
        uid: text(object.uid()),
        resource_version: text(object.resource_version()),
        field_path: None,
    }
}

fn log_failure(error: &crate::Error, pending: &PendingEvent) {
    // Events about a namespace's last objects are expected to be rejected.
    if error.is_namespace_terminating() || error.is_not_found() {
        tracing::debug!(%error, reason = pending.reason, "failed to write an event");
    } else {
        warn_limited!(error = error.with_causes(), reason = pending.reason, "failed to write an event");
    }
}

struct Writer {
    client: Client,
    component: String,
    host: String,
    correlator: Correlator,
}

impl Writer {
    async fn run(mut self, mut items: mpsc::Receiver<Item>) {
        let mut expiry = tokio::time::interval(EXPIRY_INTERVAL);
        expiry.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                item = items.recv() => match item {
                    Some(Item::PendingEvent(pending)) => self.write(&pending).await,
                    Some(Item::Flush(done)) => drop(done.send(())),
                    None => return,
                },
                _ = expiry.tick(), if !self.correlator.is_empty() => self.correlator.expire(Timestamp::now()),
            }
        }
    }

    async fn write(&mut self, pending: &PendingEvent) {
        match self.correlator.decide(pending) {
            Decision::Create { message } => self.create(pending, &message).await,
            Decision::Count { first, count, message } => {
                let patch = Patch::Strategic(coracle_json::json!({
                    "count": count,
                    "lastTimestamp": Time(pending.at),
                    "message": message,
                }));
                let result = self.api(pending).patch(&name_of(pending, first), &patch, &PatchParams::default()).await;
                match result {
                    Ok(_) => {}
                    Err(error) if error.is_not_found() => {
                        self.correlator.forget(pending);
                        self.create(pending, &message).await;
                    }
                    Err(error) => log_failure(&error, pending),
                }
            }
            Decision::Drop => tracing::debug!(reason = pending.reason, "event dropped, the object is rate limited"),
        }
    }

    async fn create(&mut self, pending: &PendingEvent, message: &str) {
        let event = self.event_of(pending, message);
        match self.api(pending).dynamic().create(event.to_vec(), &WriteParams::default()).await {
            Ok(_) => self.correlator.stored(pending),
            Err(error) => log_failure(&error, pending),
        }
    }

    fn api(&self, pending: &PendingEvent) -> Api<Event> {
        Api::namespaced(&self.client, namespace_of(pending))
    }

    fn event_of(&self, pending: &PendingEvent, message: &str) -> Event {
        let host = Some(self.host.clone()).filter(|host| !host.is_empty());
        Event {
            metadata: ObjectMeta {
                name: Some(name_of(pending, pending.at)),
                namespace: Some(namespace_of(pending).to_owned()),
                ..ObjectMeta::default()
            },
            involved_object: pending.object.clone(),
            type_: Some(pending.type_.clone()),
            reason: Some(pending.reason.clone()),
            message: Some(truncate(message, MESSAGE_BYTES_MAX).to_owned()),
            count: Some(1),
            first_timestamp: Some(Time(pending.at)),
            last_timestamp: Some(Time(pending.at)),
            reporting_component: Some(self.component.clone()),
            reporting_instance: Some(self.host.clone()),
            source: Some(EventSource { component: Some(self.component.clone()), host }),
            ..Event::default()
        }
    }
}

/// Returns the name of an event about the same object that was created at `first`.
fn name_of(pending: &PendingEvent, first: Timestamp) -> String {
    let object_name = pending.object.name.as_deref().unwrap_or_default();
    format!("{}.{:x}", truncate(object_name, NAME_BYTES_MAX), first.as_nanosecond())
}

fn namespace_of(pending: &PendingEvent) -> &str {
    pending.object.namespace.as_deref().filter(|namespace| !namespace.is_empty()).unwrap_or("default")
}

/// Truncates to at most `bytes_max` bytes at a character boundary.
fn truncate(text: &str, bytes_max: usize) -> &str {
    let mut end = text.len().min(bytes_max);
    while !text.is_char_boundary(end) {
        end -= 1;
    }
    &text[..end]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_burst_leaves_room_for_warnings_and_drops_are_counted() {
        let (queue, items) = mpsc::channel(QUEUE_MAX);
        let recorder = EventRecorder { queue, component: "burst".into() };
        let pod = ObjectReference::default();
        for _ in 0..5000 {
            recorder.normal(&pod, "Scheduled", "");
            recorder.warning(&pod, "FailedMount", "");
        }
        assert_eq!(items.len(), 5500);

        let metrics = crate::metrics::encode();
        let dropped = Vec::from_iter(metrics.lines().filter(|line| line.contains("burst")));
        assert_eq!(dropped, [r#"coracle_events_dropped_total{component="burst",type="Normal"} 4500"#]);
    }
}
