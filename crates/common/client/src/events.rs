//! Recording of Kubernetes events.

mod correlator;
mod writer;

use std::sync::Arc;

use coracle_api_types::Object;
use coracle_tasks::{Task, warn_limited};
use k8s_openapi::api::core::v1::ObjectReference;
use k8s_openapi::jiff::Timestamp;
use tokio::sync::{mpsc, oneshot};

use crate::Client;
use correlator::{Action, PendingEvent};
use writer::Writer;

/// A `Normal` event is dropped if this many events are queued.
const QUEUE_MAX_FOR_NORMAL: usize = 1000;
/// The rest of the queue is kept for warnings. It takes memory only while they wait.
const QUEUE_MAX: usize = 20_000;
/// Maximum message length. Source: `core/v1` event validation.
const MESSAGE_BYTES_MAX: usize = 1024;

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
        Task::finite("event recorder", Writer::new(client, component, host, items).run()).spawn();
        Self { queue, component: component.into() }
    }

    /// `type_` is `Normal` or `Warning`.
    pub fn event(&self, object: &ObjectReference, type_: &str, reason: &str, message: &str) {
        self.record(object, type_, reason, message, None);
    }

    /// Like [`Self::event`], with the fields that `events.k8s.io` has added: `eventTime`, the `action` that was taken or
    /// has failed, and a `related` object.
    pub fn action(
        &self,
        (action, related): (&'static str, Option<ObjectReference>),
        object: &ObjectReference,
        type_: &str,
        reason: &str,
        message: &str,
    ) {
        self.record(object, type_, reason, message, Some(Action { name: action, related: related.map(Box::new) }));
    }

    fn record(&self, object: &ObjectReference, type_: &str, reason: &str, message: &str, action: Option<Action>) {
        let pending = || PendingEvent {
            action,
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
