//! Sends the queued events of one recorder to the API server, in order.

use std::time::Duration;

use coracle_api_types::Object as _;
use coracle_backoff::Backoff;
use coracle_tasks::warn_limited;
use k8s_openapi::api::core::v1::{Event, EventSource};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{MicroTime, ObjectMeta, Time};
use k8s_openapi::jiff::Timestamp;
use tokio::sync::mpsc;
use tokio::time::MissedTickBehavior;

use super::correlator::{Correlator, Decision, PendingEvent};
use super::{Item, MESSAGE_BYTES_MAX, truncate};
use crate::{Api, Client, Error, Patch, PatchParams, Result, WriteParams};

/// How often a recorder forgets old events.
const EXPIRY_INTERVAL: Duration = Duration::from_secs(60);
/// Maximum length of the object name within an event name.
const NAME_BYTES_MAX: usize = 253 - 1 - 16;
/// Attempts for an event that gets no response. Source: `maxTriesPerEvent` of `client-go/tools/record`.
const ATTEMPTS_MAX: u32 = 12;
/// Before jitter, which adds up to as much again.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(250), Duration::from_secs(5));

pub(super) struct Writer {
    client: Client,
    component: String,
    host: String,
    correlator: Correlator,
    items: mpsc::Receiver<Item>,
}

impl Writer {
    pub(super) fn new(client: &Client, component: &str, host: &str, items: mpsc::Receiver<Item>) -> Self {
        let component = component.to_owned();
        let host = host.to_owned();
        Self { client: client.clone(), component, host, correlator: Correlator::default(), items }
    }

    pub(super) async fn run(mut self) {
        let mut expiry = tokio::time::interval(EXPIRY_INTERVAL);
        expiry.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                item = self.items.recv() => match item {
                    Some(Item::PendingEvent(pending)) => self.write(&pending).await,
                    Some(Item::Flush(done)) => drop(done.send(())),
                    None => return,
                },
                _ = expiry.tick(), if !self.correlator.is_empty() => self.correlator.expire(Timestamp::now()),
            }
        }
    }

    async fn write(&mut self, pending: &PendingEvent) {
        // Decided once, so that a retry does not raise the count again.
        let decision = self.correlator.decide(pending);
        for attempt in 1.. {
            match self.send(pending, &decision).await {
                Ok(()) => return,
                Err(Error::Transport(_)) if attempt < ATTEMPTS_MAX && !self.items.is_closed() => {
                    tokio::time::sleep(crate::backoff::jitter(BACKOFF.delay(attempt), 1.0)).await;
                }
                Err(error) => return self.report_failure(&error, pending),
            }
        }
    }

    async fn send(&mut self, pending: &PendingEvent, decision: &Decision) -> Result<()> {
        match decision {
            Decision::Create { message } => self.create(pending, message).await,
            Decision::Count { first, count, message } => {
                let patch = Patch::Strategic(coracle_json::json!({
                    "count": *count,
                    "lastTimestamp": Time(pending.at),
                    "message": message.as_str(),
                }));
                match self.api(pending).patch(&name_of(pending, *first), &patch, &PatchParams::default()).await {
                    Err(error) if error.is_not_found() => {
                        self.correlator.forget(pending);
                        self.create(pending, message).await
                    }
                    result => result.map(drop),
                }
            }
            Decision::Drop => {
                tracing::debug!(reason = pending.reason, "event dropped, the object is rate limited");
                Ok(())
            }
        }
    }

    async fn create(&mut self, pending: &PendingEvent, message: &str) -> Result<()> {
        let event = self.event_of(pending, message);
        match self.api(pending).dynamic().create(event.to_vec(), &WriteParams::default()).await {
            // The event exists if only the response to an earlier attempt was lost.
            Err(error) if !error.is_already_exists() => return Err(error),
            _ => self.correlator.stored(pending),
        }
        Ok(())
    }

    fn report_failure(&self, error: &Error, pending: &PendingEvent) {
        // Events about a namespace's last objects are expected to be rejected.
        if error.is_namespace_terminating() || error.is_not_found() {
            tracing::debug!(%error, reason = pending.reason, "failed to write an event");
        } else {
            crate::metrics::count_dropped_event(&self.component, &pending.type_);
            warn_limited!(error = error.with_causes(), reason = pending.reason, "failed to write an event");
        }
    }

    fn api(&self, pending: &PendingEvent) -> Api<Event> {
        Api::namespaced(&self.client, namespace_of(pending))
    }

    fn event_of(&self, pending: &PendingEvent, message: &str) -> Event {
        let host = Some(self.host.clone()).filter(|host| !host.is_empty());
        let mut event = Event {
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
        };

        if let Some(action) = &pending.action {
            event.action = Some(action.name.to_owned());
            event.related = action.related.as_deref().cloned();
            event.event_time = Some(MicroTime(pending.at));
            // An Event with `eventTime` must name its instance.
            if self.host.is_empty() {
                event.reporting_instance = Some(self.component.clone());
            }
        }
        event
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

#[cfg(test)]
mod tests {
    use std::sync::{Arc, Mutex};

    use bytes::Bytes;
    use coracle_tasks::locked;
    use http::{Request, Response};
    use k8s_openapi::api::core::v1::ObjectReference;

    use super::*;
    use crate::{Body, EventRecorder, Transport, TransportError, full_body};

    /// A status code and its reason, or no response.
    type Outcome = Option<(u16, &'static str)>;
    const OK: Outcome = Some((200, ""));

    /// Repeats its last outcome, and records the method and the count of each request.
    struct Server {
        outcomes: Vec<Outcome>,
        requests: Mutex<Vec<String>>,
    }

    #[async_trait::async_trait]
    impl Transport for Server {
        async fn send(&self, request: Request<Bytes>) -> std::result::Result<Response<Body>, TransportError> {
            let mut requests = locked(&self.requests);
            let outcome = self.outcomes[requests.len().min(self.outcomes.len() - 1)];
            let count = Event::from_slice(request.body()).expect("an event").count.expect("a count");
            requests.push(format!("{} {count}", request.method()));
            let (code, reason) = outcome.ok_or_else(|| TransportError::plain("no response"))?;
            let status = coracle_json::json!({"kind": "Status", "status": "Failure", "code": code, "reason": reason});
            let body = if code == 200 { "{}".to_owned() } else { status.to_string() };
            Ok(Response::builder().status(code).body(full_body(body)).expect("a response"))
        }
    }

    fn warn_twice(component: &str, outcomes: Vec<Outcome>) -> (Arc<Server>, EventRecorder) {
        let server = Arc::new(Server { outcomes, requests: Mutex::default() });
        let recorder = EventRecorder::new(&Client::new(server.clone(), "test"), component, "");
        let pod = ObjectReference { name: Some("web".to_owned()), ..ObjectReference::default() };
        recorder.warning(&pod, "FailedMount", "");
        recorder.warning(&pod, "FailedMount", "");
        (server, recorder)
    }

    fn dropped(component: &str) -> u32 {
        let series = format!(r#"coracle_events_dropped_total{{component="{component}",type="Warning"}} "#);
        crate::metrics::encode().lines().find_map(|line| line.strip_prefix(&series)?.parse().ok()).unwrap_or(0)
    }

    #[tokio::test(start_paused = true)]
    async fn an_event_is_written_once_or_counted_as_dropped() {
        for (case, outcomes, requests, drops) in [
            ("short-outage", vec![None, OK, None, OK], vec!["POST 1", "POST 1", "PATCH 2", "PATCH 2"], 0),
            ("lost-response", vec![None, Some((409, "AlreadyExists")), OK], vec!["POST 1", "POST 1", "PATCH 2"], 0),
            ("expired", vec![OK, Some((404, "NotFound")), OK], vec!["POST 1", "PATCH 2", "POST 1"], 0),
            ("long-outage", vec![None], vec!["POST 1"; 24], 2),
            ("rejected", vec![Some((403, "Forbidden"))], vec!["POST 1"; 2], 2),
            ("no-namespace", vec![Some((404, "NotFound"))], vec!["POST 1"; 2], 0),
        ] {
            let (server, recorder) = warn_twice(case, outcomes);
            recorder.flush().await;
            assert_eq!(*locked(&server.requests), requests, "{case}");
            assert_eq!(dropped(case), drops, "{case}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_stopped_component_does_not_retry() {
        let (server, recorder) = warn_twice("stopped", vec![None]);
        drop(recorder);
        tokio::time::sleep(Duration::from_secs(600)).await;
        assert_eq!((locked(&server.requests).len(), dropped("stopped")), (2, 2));
    }
}
