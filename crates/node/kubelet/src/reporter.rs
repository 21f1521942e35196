//! Sends a pod's status to the API server, and deletes the pod once it has terminated.

use std::sync::Arc;
use std::time::Duration;

use coracle_api_types::Object;
use coracle_backoff::Backoff;
use coracle_client::{Api, Client, DeleteParams, EventRecorder, Patch, PatchParams};
use coracle_json::{Map, Value};
use coracle_plan_pods::merged_status;
use coracle_tasks::{Warning, warn_failing};
use k8s_openapi::api::core::v1::{ObjectReference, Pod, PodStatus};
use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;

const RETRY: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(10));
/// The codes with which validation and admission refuse the content of a write.
const REFUSALS: [u16; 4] = [400, 403, 413, 422];
/// After this many conflicts in a row a write has no precondition, so that a busy writer cannot hold up the status.
const CONFLICTS_MAX: u32 = 3;

/// The state to write to the API server.
#[derive(Debug, Clone)]
struct Desired {
    status: Option<Arc<PodStatus>>,
    /// The pod as last seen by the informer.
    seen: Arc<Pod>,
    /// All of the pod's resources are freed, so the object can be deleted.
    delete: bool,
    /// The host is shutting down, so the pod counts as not ready.
    is_withdrawn: bool,
}

/// Passes statuses to a per-pod task. Only the latest one is sent, and none after this is dropped.
pub(crate) struct Reporter {
    desired: watch::Sender<Desired>,
    task: AbortOnDropHandle<()>,
}

impl Reporter {
    pub(crate) fn start(client: &Client, events: &EventRecorder, pod: &Arc<Pod>) -> Self {
        Self::new(client, events, pod, Some(pod.uid().to_owned()))
    }

    /// Creates a reporter for a static pod. Its mirror pod has a different UID and may be recreated.
    pub(crate) fn for_mirror(client: &Client, events: &EventRecorder, pod: &Arc<Pod>) -> Self {
        Self::new(client, events, pod, None)
    }

    fn new(client: &Client, events: &EventRecorder, pod: &Arc<Pod>, uid: Option<String>) -> Self {
        let first = Desired { status: None, seen: pod.clone(), delete: false, is_withdrawn: false };
        let (desired, receiver) = watch::channel(first);
        let mut sender = Sender {
            api: Api::namespaced(client, pod.namespace()),
            events: events.clone(),
            reference: coracle_plan_pods::pod_reference(pod, None),
            stored: PodStatus::default(),
            version: 0,
            is_deleting: false,
            uid,
        };
        if sender.uid.is_some() {
            sender.adopt(pod);
        }
        let task = coracle_tasks::Task::finite("pod status", sender.run(receiver)).spawn();
        Self { desired, task: AbortOnDropHandle::new(task) }
    }

    pub(crate) fn report(&self, status: &PodStatus) {
        self.desired.send_if_modified(|desired| {
            let is_new = desired.status.as_deref() != Some(status);
            if is_new {
                desired.status = Some(Arc::new(status.clone()));
            }
            is_new
        });
    }

    /// Records the pod as the API server has it, so that changes by others to the kubelet's fields are reverted.
    pub(crate) fn seen(&self, pod: &Arc<Pod>) {
        self.desired.send_modify(|desired| desired.seen = pod.clone());
    }

    /// Reports the pod as not ready from now on.
    pub(crate) fn withdraw(&self) {
        self.desired.send_modify(|desired| desired.is_withdrawn = true);
    }

    /// Writes the final status and deletes the pod. Returns when both are done, or the pod is gone.
    pub(crate) async fn delete(self) {
        self.desired.send_modify(|desired| desired.delete = true);
        // The task fails only by a panic, which ends the process.
        let _ = self.task.await;
    }
}

struct Sender {
    api: Api<Pod>,
    /// `None` for a mirror pod.
    uid: Option<String>,
    events: EventRecorder,
    reference: ObjectReference,
    /// The status in the API server, as of resource version `version`.
    stored: PodStatus,
    version: u64,
    is_deleting: bool,
}

impl Sender {
    async fn run(mut self, mut desired: watch::Receiver<Desired>) {
        let mut delays = RETRY.delays();
        let warning = Warning::after(crate::node::QUIET_TIME);
        loop {
            let snapshot = desired.borrow_and_update().clone();
            let namespace = snapshot.seen.namespace();
            let pod = snapshot.seen.name();
            match self.sync(&snapshot).await {
                Ok(()) => {
                    delays.reset();
                    warning.succeeded();
                }
                // The pod is gone or has been replaced by one of the same name, so there is nothing to report.
                Err(error) if error.is_not_found() || error.is_conflict() => {
                    tracing::debug!(pod, %error, "failed to update pod status");
                }
                Err(error) => {
                    warn_failing!(warning, namespace, object = pod, %error, "failed to update pod status; retrying");
                    tokio::time::sleep(delays.failed()).await;
                    continue;
                }
            }
            if snapshot.delete || desired.changed().await.is_err() {
                return;
            }
        }
    }

    async fn sync(&mut self, desired: &Desired) -> coracle_client::Result<()> {
        if version_of(&desired.seen) > self.version {
            self.adopt(&desired.seen);
        }

        let written = self.write_latest(desired).await;
        let refusal = match &written {
            Err(coracle_client::Error::Api(error)) if REFUSALS.contains(&error.code) => Some(&error.message),
            _ => None,
        };
        if let Some(refusal) = refusal {
            let message = format!("The API server refuses the pod's status: {refusal}");
            self.events.warning(&self.reference, "FailedStatusUpdate", &message);
        }

        // A refused status must not keep the pod in Terminating. If a finalizer keeps it, the status is tried again.
        if desired.delete && (written.is_ok() || refusal.is_some()) {
            let uid = self.uid.as_deref().unwrap_or_default();
            self.api.delete(desired.seen.name(), &DeleteParams::uid(uid).grace(0)).await?;
        }
        written
    }

    /// Writes the status. If another writer was faster, what may be written is decided again.
    async fn write_latest(&mut self, desired: &Desired) -> coracle_client::Result<()> {
        for _ in 0..CONFLICTS_MAX {
            let conflict = match self.write(desired, true).await {
                Err(error) if error.is_conflict() => error,
                result => return result,
            };

            let current = self.api.get(desired.seen.name()).await?;
            if self.uid.as_ref().is_some_and(|uid| uid != current.uid()) {
                return Err(conflict);
            }
            self.adopt(&current);
        }
        self.write(desired, false).await
    }

    async fn write(&mut self, desired: &Desired, is_conditional: bool) -> coracle_client::Result<()> {
        let Some(computed) = &desired.status else { return Ok(()) };
        let Some(mut new) = merged_status(&desired.seen, &self.stored, self.is_deleting, computed) else {
            return Ok(());
        };
        if desired.is_withdrawn {
            crate::withdrawal::set_unready(&mut new);
        }
        if new == self.stored {
            return Ok(());
        }

        let value = |status: &PodStatus| coracle_json::to_value(status).unwrap_or_default();
        let Some(patch) = status_patch(&value(&self.stored), &value(&new)) else { return Ok(()) };
        let mut body = coracle_json::json!({"status": patch});
        if let Some(uid) = &self.uid {
            body["metadata"] = coracle_json::json!({"uid": uid});
            if is_conditional {
                body["metadata"]["resourceVersion"] = self.version.to_string().into();
            }
        }
        let params = PatchParams::default();
        let written = self.api.patch_status(desired.seen.name(), &Patch::Strategic(body), &params).await?;

        self.version = version_of(&written);
        self.is_deleting = written.is_deleting();
        // What the server has dropped is not sent again. Without a precondition, another writer may have changed a condition.
        let conditions = written.status.and_then(|status| status.conditions);
        self.stored = PodStatus { conditions, ..new };
        Ok(())
    }

    fn adopt(&mut self, pod: &Pod) {
        self.version = version_of(pod);
        self.is_deleting = pod.is_deleting();
        self.stored = pod.status.clone().unwrap_or_default();
    }
}

fn version_of(pod: &Pod) -> u64 {
    pod.resource_version().parse().unwrap_or(0)
}

/// Returns the strategic merge patch between two statuses, or `None` if they are equal.
fn status_patch(old: &Value, new: &Value) -> Option<Value> {
    let (Some(old), Some(new)) = (old.as_object(), new.as_object()) else { return Some(new.clone()) };
    let mut patch = Map::new();
    for (field, value) in new {
        if old.get(field) == Some(value) {
            continue;
        }
        let change = match field.as_str() {
            // These lists merge by `ip`: a new address would be added to the old one, and in no defined order.
            "podIPs" | "hostIPs" => replacing_list(value),
            "conditions" => {
                let list = merged_list(old.get(field), value, "type");
                if list.as_array().is_some_and(Vec::is_empty) {
                    continue;
                }
                list
            }
            "resources" | "allocatedResources" => map_patch(old.get(field), value),
            _ => value.clone(),
        };
        patch.insert(field.clone(), change);
    }
    for field in old.keys().filter(|field| !new.contains_key(*field)) {
        patch.insert(field.clone(), Value::Null);
    }
    (!patch.is_empty()).then_some(Value::Object(patch))
}

/// Returns a strategic merge patch that replaces a list instead of merging into it.
pub(crate) fn replacing_list(list: &Value) -> Value {
    let items = list.as_array().into_iter().flatten().cloned();
    Value::Array(std::iter::once(coracle_json::json!({"$patch": "replace"})).chain(items).collect())
}

/// Returns the changed items of a list and directives to delete removed ones.
fn merged_list(old: Option<&Value>, new: &Value, key: &str) -> Value {
    let old = old.and_then(Value::as_array).map(Vec::as_slice).unwrap_or_default();
    let new = new.as_array().map(Vec::as_slice).unwrap_or_default();
    let find = |list: &[Value], item: &Value| list.iter().find(|other| other.get(key) == item.get(key)).cloned();
    let mut changes: Vec<Value> = Vec::new();
    for item in new {
        match find(old, item) {
            Some(before) if before == *item => {}
            Some(before) => changes.push(with_nulls(&before, item)),
            None => changes.push(item.clone()),
        }
    }
    for item in old.iter().filter(|item| find(new, item).is_none()) {
        changes.push(coracle_json::json!({"$patch": "delete", key: item.get(key)}));
    }
    Value::Array(changes)
}

fn with_nulls(old: &Value, new: &Value) -> Value {
    let mut merged = new.clone();
    let (Some(old), Some(fields)) = (old.as_object(), merged.as_object_mut()) else { return merged };
    for field in old.keys() {
        fields.entry(field.clone()).or_insert(Value::Null);
    }
    merged
}

fn map_patch(old: Option<&Value>, new: &Value) -> Value {
    let Some(old) = old.filter(|old| old.is_object()) else { return new.clone() };
    let mut merged = with_nulls(old, new);
    if let (Some(old), Some(fields)) = (old.as_object(), merged.as_object_mut()) {
        for (name, value) in fields.iter_mut() {
            if let (Some(before), true) = (old.get(name), value.is_object()) {
                *value = map_patch(Some(before), value);
            }
        }
    }
    merged
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;
    use coracle_client::{Body, Transport, TransportError, full_body};
    use coracle_json::json;
    use http::{Request, Response};

    /// Passes on each patch, and responds with a pod that was marked as not ready just before.
    struct MarkedMeanwhile(tokio::sync::mpsc::UnboundedSender<Value>);

    /// Passes on each request, and refuses patches.
    struct Refusing(tokio::sync::mpsc::UnboundedSender<String>);

    #[async_trait::async_trait]
    impl Transport for Refusing {
        async fn send(&self, request: Request<Bytes>) -> Result<Response<Body>, TransportError> {
            self.0.send(format!("{} {}", request.method(), String::from_utf8_lossy(request.body()))).ok();
            let (code, reason) = if request.method() == "PATCH" { (403_u16, "Forbidden") } else { (404, "NotFound") };
            let message = "not that address";
            let status =
                json!({"kind": "Status", "status": "Failure", "code": code, "reason": reason, "message": message});
            Ok(Response::builder().status(code).body(full_body(status.to_string())).expect("a response"))
        }
    }

    fn start(transport: impl Transport + 'static, pod: Pod) -> Reporter {
        let client = Client::new(Arc::new(transport), "test");
        Reporter::start(&client, &EventRecorder::new(&client, "kubelet", "node"), &Arc::new(pod))
    }

    fn pod(version: &str, ready: &str) -> Value {
        let status = json!({"phase": "Running", "conditions": [{"type": "Ready", "status": ready}]});
        json!({"metadata": {"name": "pod", "namespace": "default", "resourceVersion": version}, "status": status})
    }

    #[async_trait::async_trait]
    impl Transport for MarkedMeanwhile {
        async fn send(&self, request: Request<Bytes>) -> Result<Response<Body>, TransportError> {
            self.0.send(coracle_json::from_slice(request.body()).expect("JSON")).expect("a receiver");
            Ok(Response::new(full_body(pod("3", "False").to_string())))
        }
    }

    #[tokio::test]
    async fn reverts_a_condition_that_changed_during_a_patch() {
        let (sender, mut patches) = tokio::sync::mpsc::unbounded_channel();
        let typed = |version, ready| coracle_json::from_value::<Pod>(pod(version, ready)).expect("a pod");
        let reporter = start(MarkedMeanwhile(sender), typed("1", "True"));
        let status = typed("1", "True").status.expect("a status");
        reporter.report(&PodStatus { message: Some("new".to_owned()), ..status });
        assert_eq!(patches.recv().await.expect("a patch")["status"], json!({"message": "new"}));

        reporter.seen(&Arc::new(typed("3", "False")));
        let repair = patches.recv().await.expect("a second patch");
        assert_eq!(repair["status"], json!({"conditions": [{"type": "Ready", "status": "True"}]}));
    }

    #[test]
    fn patches_contain_only_changes() {
        let old = json!({"phase": "Pending", "reason": "x", "conditions": [
            {"type": "Ready", "status": "False", "reason": "r"}, {"type": "Other", "status": "True"}]});
        let new = json!({"phase": "Running", "conditions": [
            {"type": "Ready", "status": "True"}, {"type": "Other", "status": "True"}]});
        assert_eq!(
            status_patch(&old, &new),
            Some(json!({"phase": "Running",
                "conditions": [{"type": "Ready", "status": "True", "reason": null}], "reason": null}))
        );
        assert_eq!(status_patch(&new, &new), None);
    }

    #[test]
    fn address_lists_are_replaced() {
        for field in ["podIPs", "hostIPs"] {
            let status = |ip: &str| json!({field: [{"ip": ip}]});
            let patch = status_patch(&status("1"), &status("2"));
            assert_eq!(patch, Some(json!({field: [{"$patch": "replace"}, {"ip": "2"}]})));
        }
    }

    #[tokio::test]
    async fn a_refused_status_becomes_an_event_and_does_not_hold_up_the_deletion() {
        let (sender, mut requests) = tokio::sync::mpsc::unbounded_channel();
        let reporter = start(Refusing(sender), coracle_json::from_value(pod("1", "True")).expect("a pod"));
        let mut wait_for = async |text: &str| {
            let found = async { while !requests.recv().await.expect("a request").contains(text) {} };
            tokio::time::timeout(Duration::from_secs(60), found).await.expect(text);
        };

        reporter.report(&PodStatus::default());
        wait_for("refuses the pod's status: not that address").await;
        reporter.delete().await;
        wait_for("DELETE").await;
    }
}
