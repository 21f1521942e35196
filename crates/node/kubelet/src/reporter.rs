//! Sends a pod's status to the API server, and deletes the pod once it has terminated.

use std::sync::Arc;
use std::time::Duration;

use coracle_api_types::Object;
use coracle_backoff::Backoff;
use coracle_client::{Api, Client, DeleteParams, EventRecorder, Patch, PatchParams};
use coracle_json::{Map, Value};
use coracle_tasks::{Warning, warn_failing};
use k8s_openapi::api::core::v1::{ObjectReference, Pod, PodStatus};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

const RETRY: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(10));
/// The codes with which validation and admission refuse the content of a write.
const REFUSALS: [u16; 4] = [400, 403, 413, 422];

/// The state to write to the API server.
#[derive(Debug, Clone, Default)]
struct Desired {
    status: Option<Arc<PodStatus>>,
    /// The resource version and status of the pod, as last seen by the informer.
    seen: Option<(u64, Arc<Value>)>,
    /// All of the pod's resources are freed, so the object can be deleted.
    delete: bool,
    /// The pod has left its source, and its name may be that of another pod now.
    is_gone: bool,
    /// The host is shutting down, so the pod counts as not ready.
    is_withdrawn: bool,
}

impl Desired {
    /// Returns whether to give up at this retry delay. A deletion is never abandoned, or the pod would stay forever.
    fn can_give_up(&self, retry: Duration) -> bool {
        !self.delete && retry == RETRY.max
    }
}

/// Passes statuses to a per-pod task. Only the latest one is sent.
pub(crate) struct Reporter {
    desired: watch::Sender<Desired>,
    task: tokio::task::JoinHandle<()>,
}

impl Reporter {
    pub(crate) fn start(client: &Client, events: &EventRecorder, pod: &Pod) -> Self {
        let (desired, receiver) = watch::channel(Desired::default());
        let sender = Sender {
            api: Api::namespaced(client, pod.namespace()),
            namespace: pod.namespace().to_owned(),
            name: pod.name().to_owned(),
            uid: Some(pod.uid().to_owned()),
            events: events.clone(),
            reference: coracle_plan_pods::pod_reference(pod, None),
            version: 0,
            server_status: coracle_json::to_value(pod.status.clone().unwrap_or_default()).unwrap_or_default(),
        };
        Self { desired, task: coracle_tasks::Task::finite("pod status", sender.run(receiver)).spawn() }
    }

    /// Creates a reporter for a static pod. Its mirror pod has a different UID and may be recreated.
    pub(crate) fn for_mirror(client: &Client, events: &EventRecorder, pod: &Pod) -> Self {
        let (desired, receiver) = watch::channel(Desired::default());
        let sender = Sender {
            api: Api::namespaced(client, pod.namespace()),
            namespace: pod.namespace().to_owned(),
            name: pod.name().to_owned(),
            uid: None,
            events: events.clone(),
            reference: coracle_plan_pods::pod_reference(pod, None),
            version: 0,
            server_status: Value::Null,
        };
        Self { desired, task: coracle_tasks::Task::finite("pod status", sender.run(receiver)).spawn() }
    }

    pub(crate) fn report(&self, status: &PodStatus) {
        self.desired.send_modify(|desired| desired.status = Some(Arc::new(status.clone())));
    }

    /// Records the pod as the API server has it, so that changes by others to the kubelet's fields are reverted.
    pub(crate) fn seen(&self, pod: &Pod) {
        let Ok(version) = pod.resource_version().parse::<u64>() else { return };
        let status = coracle_json::to_value(pod.status.clone().unwrap_or_default()).unwrap_or_default();
        self.desired.send_modify(|desired| desired.seen = Some((version, Arc::new(status))));
    }

    /// Reports the pod as not ready from now on.
    pub(crate) fn withdraw(&self) {
        self.desired.send_modify(|desired| desired.is_withdrawn = true);
    }

    /// Stops reporting.
    pub(crate) fn forget(&self) {
        self.desired.send_modify(|desired| desired.is_gone = true);
    }

    /// Deletes the pod once its final status is written.
    pub(crate) fn delete(&self) {
        self.desired.send_modify(|desired| desired.delete = true);
    }

    /// Waits until the status is written and any requested deletion is done, or until the kubelet stops.
    pub(crate) async fn finish(self, stop: &CancellationToken) {
        let Self { desired, mut task } = self;
        drop(desired);
        if stop.run_until_cancelled(&mut task).await.is_none() {
            task.abort();
        }
    }
}

struct Sender {
    api: Api<Pod>,
    namespace: String,
    name: String,
    uid: Option<String>,
    events: EventRecorder,
    reference: ObjectReference,
    /// The status in the API server, as of resource version `version`.
    server_status: Value,
    version: u64,
}

impl Sender {
    async fn run(mut self, mut desired: watch::Receiver<Desired>) {
        let mut retry = RETRY.first;
        let warning = Warning::after(crate::node::QUIET_TIME);
        loop {
            let snapshot = desired.borrow_and_update().clone();
            if snapshot.is_gone {
                return;
            }
            match self.sync(&snapshot).await {
                Ok(()) if snapshot.delete => return,
                Ok(()) => {
                    retry = RETRY.first;
                    warning.succeeded();
                    if desired.changed().await.is_err() {
                        return;
                    }
                }
                Err(error) if error.is_not_found() || error.is_conflict() => {
                    // The pod is gone or has been replaced by one of the same name, so there is nothing to report.
                    tracing::debug!(pod = self.name, %error, "failed to update pod status");
                    if snapshot.delete || desired.changed().await.is_err() {
                        return;
                    }
                }
                Err(error) => {
                    let namespace = &self.namespace;
                    let pod = &self.name;
                    warn_failing!(warning, namespace, pod, %error, "failed to update pod status; retrying");
                    tokio::time::sleep(retry).await;
                    retry = RETRY.after(retry);
                    // A deletion may have been requested during the pause.
                    if desired.has_changed().is_err() && desired.borrow().can_give_up(retry) {
                        return;
                    }
                }
            }
        }
    }

    async fn sync(&mut self, desired: &Desired) -> coracle_client::Result<()> {
        if let Some((version, seen)) = &desired.seen
            && *version > self.version
        {
            self.version = *version;
            self.server_status = seen.as_ref().clone();
        }
        if let Some(status) = &desired.status {
            let mut new = coracle_json::to_value(status.as_ref()).unwrap_or_default();
            if desired.is_withdrawn {
                crate::withdrawal::set_unready(&mut new);
            }
            if let Some(patch) = status_patch(&self.server_status, &new) {
                let mut body = coracle_json::json!({"status": patch});
                if let Some(uid) = &self.uid {
                    body["metadata"] = coracle_json::json!({"uid": uid});
                }
                match self.api.patch_status(&self.name, &Patch::Strategic(body), &PatchParams::default()).await {
                    Ok(written) => {
                        self.version = written.resource_version().parse().unwrap_or(self.version);
                        self.server_status = new;
                        // The node controller may have changed a condition since the pod was last seen.
                        if let Some(conditions) = written.status.and_then(|status| status.conditions) {
                            self.server_status["conditions"] = coracle_json::to_value(conditions).unwrap_or_default();
                        }
                    }
                    Err(coracle_client::Error::Api(error)) if REFUSALS.contains(&error.code) => {
                        let message = format!("The API server refuses the pod's status: {}", error.message);
                        self.events.warning(&self.reference, "FailedStatusUpdate", &message);
                        if !desired.delete {
                            return Err(coracle_client::Error::Api(error));
                        }

                        // A refused status must not keep the pod in Terminating.
                        let namespace = &self.namespace;
                        let pod = &self.name;
                        tracing::warn!(namespace, pod, error = error.message, "failed to write the final pod status");
                    }
                    Err(error) => return Err(error),
                }
            }
        }
        if desired.delete {
            let uid = self.uid.as_deref().unwrap_or_default();
            self.api.delete(&self.name, &DeleteParams::uid(uid).grace(0)).await?;
        }
        Ok(())
    }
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

/// Returns the changed items of a list and directives to delete removed ones. Conditions of other owners are left
/// alone.
fn merged_list(old: Option<&Value>, new: &Value, key: &str) -> Value {
    let is_kubelet_owned = |item: &&Value| match item.get("type").and_then(Value::as_str) {
        Some(kind) => coracle_plan_pods::is_kubelet_condition(kind),
        None => true,
    };
    let items = |list: Option<&Value>| -> Vec<Value> {
        list.and_then(Value::as_array).into_iter().flatten().filter(is_kubelet_owned).cloned().collect()
    };
    let old = &items(old);
    let new = &items(Some(new));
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
            let code: u16 = if request.method() == "PATCH" { 403 } else { 404 };
            let status = json!({"kind": "Status", "status": "Failure", "code": code, "message": "not that address"});
            Ok(Response::builder().status(code).body(full_body(status.to_string())).expect("a response"))
        }
    }

    fn start(transport: impl Transport + 'static, pod: &Pod) -> Reporter {
        let client = Client::new(Arc::new(transport), "test");
        Reporter::start(&client, &EventRecorder::new(&client, "kubelet", "node"), pod)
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
        let reporter = start(MarkedMeanwhile(sender), &typed("1", "True"));
        let status = typed("1", "True").status.expect("a status");
        reporter.report(&PodStatus { message: Some("new".to_owned()), ..status });
        assert_eq!(patches.recv().await.expect("a patch")["status"], json!({"message": "new"}));

        reporter.seen(&typed("3", "False"));
        reporter.finish(&CancellationToken::new()).await;
        let repair = patches.try_recv().expect("a second patch");
        assert_eq!(repair["status"], json!({"conditions": [{"type": "Ready", "status": "True"}]}));
    }

    #[test]
    fn retries_deletion_indefinitely() {
        let waits = |delete, retry| !Desired { delete, ..Desired::default() }.can_give_up(retry);
        assert!(waits(true, RETRY.max) && waits(false, RETRY.first) && !waits(false, RETRY.max));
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
    async fn a_pod_that_is_gone_is_not_patched() {
        let (sender, mut patches) = tokio::sync::mpsc::unbounded_channel();
        let pod = coracle_json::from_value::<Pod>(pod("1", "True")).expect("a pod");
        let reporter = start(MarkedMeanwhile(sender), &pod);
        reporter.forget();
        reporter.report(&PodStatus::default());
        reporter.finish(&CancellationToken::new()).await;
        assert!(patches.try_recv().is_err());
    }

    #[tokio::test]
    async fn a_refused_status_becomes_an_event_and_does_not_hold_up_the_deletion() {
        let (sender, mut requests) = tokio::sync::mpsc::unbounded_channel();
        let reporter = start(Refusing(sender), &coracle_json::from_value(pod("1", "True")).expect("a pod"));
        let mut wait_for = async |text: &str| {
            let found = async { while !requests.recv().await.expect("a request").contains(text) {} };
            tokio::time::timeout(Duration::from_secs(60), found).await.expect(text);
        };

        reporter.report(&PodStatus::default());
        wait_for("refuses the pod's status: not that address").await;
        reporter.delete();
        wait_for("DELETE").await;
    }
}
