//! Plan execution.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coracle_api_meta::{GroupVersion, Gvr, Value, reason};
use coracle_api_types::catalogue::find_kind;
use coracle_client::{
    Client, DeleteParams, DynamicApi, Error, EventRecorder, Patch, PatchParams, Preconditions, WriteParams,
};
use coracle_plan_core::{Action, EventPlan, ObjectRef, Plan, PlannedPatch, Progress, Report, Target};
use futures::future::join_all;
use k8s_openapi::api::core::v1::ObjectReference;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use serde::Deserialize;

use crate::Caches;

/// Why a reconcile failed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Failure {
    /// `create`, `update`, `patch`, `delete`, `post` or `read`.
    pub verb: &'static str,
    /// Plural of the resource.
    pub resource: String,
    /// The server's error message.
    pub message: String,
    /// Status reason, empty when the server was not reached.
    pub reason: String,
    /// The requeue that the failed plan asked for. The retry comes no later.
    pub requeue_after: Option<Duration>,
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}: {}", self.verb, self.resource, self.message)
    }
}

impl std::error::Error for Failure {}

impl Failure {
    /// Describes a failed call, keeping the reason of the server's `Status` if there is one.
    #[must_use]
    pub fn new(verb: &'static str, resource: &str, error: &Error) -> Self {
        let reason = error.status().map(|status| status.reason.clone()).unwrap_or_default();
        Self { verb, resource: resource.to_owned(), message: error.with_causes(), reason, requeue_after: None }
    }

    /// Creates a failure from a read error.
    #[must_use]
    pub fn read(resource: &str, error: &Error) -> Self {
        Self::new("read", resource, error)
    }
}

/// Executes plans on behalf of one component. Cheap to clone.
#[derive(Clone)]
pub struct PlanExecutor {
    client: Client,
    recorder: EventRecorder,
    caches: Arc<Caches>,
}

#[derive(Deserialize, Default)]
#[serde(default)]
struct Written {
    metadata: WrittenMeta,
}

#[derive(Deserialize, Default)]
#[serde(default, rename_all = "camelCase")]
struct WrittenMeta {
    name: String,
    resource_version: String,
}

fn written(bytes: &Bytes) -> WrittenMeta {
    coracle_json::from_slice::<Written>(bytes).unwrap_or_default().metadata
}

fn text<'a>(object: &'a Value, pointer: &str) -> &'a str {
    object.pointer(pointer).and_then(Value::as_str).unwrap_or_default()
}

impl PlanExecutor {
    /// `component` is the source of recorded events. Must be called within a Tokio runtime.
    #[must_use]
    pub fn new(client: &Client, component: &str, caches: Arc<Caches>) -> Self {
        Self { client: client.clone(), recorder: EventRecorder::new(client, component, ""), caches }
    }

    /// Returns the client that sends the requests.
    #[must_use]
    pub fn client(&self) -> &Client {
        &self.client
    }

    /// Executes all actions that do not depend on a failed one, then waits for the caches to reflect the writes.
    ///
    /// Returns the first failure. A conflict gives way to any other, which says more.
    #[coracle_tasks::boxed]
    pub async fn execute(&self, plan: &Plan) -> Result<(), Failure> {
        let mut latest: Vec<(Gvr, u64)> = Vec::new();
        let mut failures = Vec::new();
        let mut progress = Progress::default();
        loop {
            let batch = progress.next_batch(plan);
            if batch.is_empty() {
                break;
            }
            let outcomes = join_all(batch.iter().map(|&position| self.execute_action(&plan.actions()[position]))).await;
            for (position, outcome) in batch.into_iter().zip(outcomes) {
                match outcome {
                    Ok(Some((gvr, version))) => record_version(&mut latest, gvr, version),
                    Ok(None) => {}
                    Err(failure) => {
                        progress.fail(position);
                        failures.push(failure);
                    }
                }
            }
        }

        for (gvr, version) in latest {
            self.caches.wait_version(&gvr, version).await;
        }
        match failures.into_iter().min_by_key(|failure| failure.reason == reason::CONFLICT) {
            Some(failure) => Err(Failure { requeue_after: plan.requeue_after, ..failure }),
            None => Ok(()),
        }
    }

    /// Executes one action and returns the resource version written.
    async fn execute_action(&self, action: &Action) -> Result<Option<(Gvr, u64)>, Failure> {
        match action {
            Action::Create { gvr, object, report, exists_is_fine } => {
                self.create(gvr, object, report.as_ref(), *exists_is_fine).await
            }
            Action::Update { gvr, subresource, object } => {
                let api = DynamicApi::namespaced(&self.client, gvr, text(object, "/metadata/namespace"));
                let name = text(object, "/metadata/name");
                let body = object.to_string().into_bytes();
                match api.update(name, subresource, body, &WriteParams::default()).await {
                    // A deleted object needs no update.
                    Err(error) if error.is_not_found() => Ok(None),
                    response => finish("update", gvr, response),
                }
            }
            Action::Patch { target, subresource, patch, owner } => {
                if let Some(owner) = owner {
                    self.check_owner(owner, &target.key.namespace).await?;
                }
                let patch = match patch {
                    PlannedPatch::Json(value) => Patch::Json(value.clone()),
                    PlannedPatch::Merge(value) => Patch::Merge(value.clone()),
                    PlannedPatch::Strategic(value) => Patch::Strategic(value.clone()),
                };
                let response =
                    self.api(target).patch(&target.key.name, subresource, &patch, &PatchParams::default()).await;
                match response {
                    Err(error) if error.is_not_found() => Ok(None),
                    response => finish("patch", &target.gvr, response),
                }
            }
            Action::Delete { target, uid, version, grace_seconds, propagation, report } => {
                let preconditions = Preconditions {
                    uid: Some(uid.clone()).filter(|uid| !uid.is_empty()),
                    resource_version: version.clone(),
                };
                let params = DeleteParams {
                    grace_period_seconds: *grace_seconds,
                    propagation_policy: propagation.map(|policy| policy.as_str().to_owned()),
                    preconditions: Some(preconditions),
                    ..DeleteParams::default()
                };
                self.delete(target, uid, &params, report.as_ref()).await
            }
            Action::Post { target, subresource, object } => {
                let body = object.to_string().into_bytes();
                let response = self.api(target).create_subresource(&target.key.name, subresource, body).await;
                finish("post", &target.gvr, response)
            }
            Action::Event(event) => {
                self.record(event);
                Ok(None)
            }
        }
    }

    /// Fails if the owner is deleted or terminating.
    async fn check_owner(&self, owner: &OwnerReference, namespace: &str) -> Result<(), Failure> {
        let group_version = GroupVersion::parse(&owner.api_version).unwrap_or_default();
        let Some(kind) = find_kind(&group_version.group, &group_version.version, &owner.kind) else { return Ok(()) };
        let gvr = kind.gvr();
        let found = match DynamicApi::namespaced(&self.client, &gvr, namespace).get(&owner.name).await {
            Ok(bytes) => coracle_json::from_slice(&bytes).unwrap_or(Value::Null),
            Err(error) if error.is_not_found() => Value::Null,
            Err(error) => return Err(Failure::read(&gvr.resource, &error)),
        };
        if text(&found, "/metadata/uid") == owner.uid && found.pointer("/metadata/deletionTimestamp").is_none() {
            return Ok(());
        }
        let message = format!("{} {} is deleted or terminating and cannot adopt", owner.kind, owner.name);
        Err(Failure { verb: "adopt for", resource: gvr.resource, message, reason: String::new(), requeue_after: None })
    }

    fn api(&self, target: &Target) -> DynamicApi {
        DynamicApi::namespaced(&self.client, &target.gvr, &target.key.namespace)
    }

    async fn create(
        &self,
        gvr: &Gvr,
        object: &Value,
        report: Option<&Report>,
        exists_is_fine: bool,
    ) -> Result<Option<(Gvr, u64)>, Failure> {
        let api = DynamicApi::namespaced(&self.client, gvr, text(object, "/metadata/namespace"));
        match api.create(object.to_string().into_bytes(), &WriteParams::default()).await {
            Ok(bytes) => {
                if let Some(report) = report {
                    self.record(&report.succeeded(&written(&bytes).name));
                }
                finish("create", gvr, Ok(bytes))
            }
            Err(error) if error.is_already_exists() && exists_is_fine => Ok(None),
            // The namespace is terminating, so the owner will be deleted too.
            Err(error) if error.is_namespace_terminating() => Ok(None),
            Err(error) => {
                let failure = Failure::new("create", &gvr.resource, &error);
                if let Some(report) = report {
                    let events = report.failed(text(object, "/metadata/name"), &failure.message);
                    events.for_each(|event| self.record(&event));
                }
                Err(failure)
            }
        }
    }

    async fn delete(
        &self,
        target: &Target,
        uid: &str,
        params: &DeleteParams,
        report: Option<&Report>,
    ) -> Result<Option<(Gvr, u64)>, Failure> {
        let is_versioned =
            params.preconditions.as_ref().is_some_and(|preconditions| preconditions.resource_version.is_some());
        match self.api(target).delete(&target.key.name, params).await {
            Ok(bytes) => {
                if let Some(report) = report {
                    self.record(&report.succeeded(&target.key.name));
                }
                self.caches.wait_deleted(&target.gvr, &target.key, uid).await;
                finish("delete", &target.gvr, Ok(bytes))
            }
            // Already deleted, or replaced by an object of the same name, which fails the UID precondition with a
            // conflict.
            Err(error) if error.is_not_found() || (error.is_conflict() && !uid.is_empty() && !is_versioned) => Ok(None),
            Err(error) => {
                let failure = Failure::new("delete", &target.gvr.resource, &error);
                if let Some(report) = report {
                    report.failed(&target.key.name, &failure.message).for_each(|event| self.record(&event));
                }
                Err(failure)
            }
        }
    }

    /// Writes an event in the background.
    pub fn record(&self, event: &EventPlan) {
        self.recorder.event(&reference(&event.about), event.kind.as_str(), &event.reason, &event.message);
    }
}

fn reference(about: &ObjectRef) -> ObjectReference {
    let text = |value: &str| Some(value.to_owned()).filter(|value| !value.is_empty());
    ObjectReference {
        api_version: text(&about.api_version),
        kind: text(&about.kind),
        namespace: text(&about.namespace),
        name: text(&about.name),
        uid: text(&about.uid),
        resource_version: text(&about.resource_version),
        field_path: None,
    }
}

fn finish(
    verb: &'static str,
    gvr: &Gvr,
    response: coracle_client::Result<Bytes>,
) -> Result<Option<(Gvr, u64)>, Failure> {
    let bytes = response.map_err(|error| Failure::new(verb, &gvr.resource, &error))?;
    let version = written(&bytes).resource_version.parse().ok();
    Ok(version.map(|version| (gvr.clone(), version)))
}

fn record_version(latest: &mut Vec<(Gvr, u64)>, gvr: Gvr, version: u64) {
    match latest.iter_mut().find(|(recorded, _)| *recorded == gvr) {
        Some((_, highest)) => *highest = version.max(*highest),
        None => latest.push((gvr, version)),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;

    use bytes::Bytes;
    use coracle_client::{Body, Transport, TransportError, full_body};
    use coracle_json::json;
    use coracle_plan_core::owner;
    use http::{Method, Request, Response};
    use k8s_openapi::api::apps::v1::{Deployment, ReplicaSet};

    use super::*;

    /// A mock server that has one Deployment and records request methods.
    struct Server(Value, Arc<Mutex<Vec<Method>>>);

    #[async_trait::async_trait]
    impl Transport for Server {
        async fn send(&self, request: Request<Bytes>) -> Result<Response<Body>, TransportError> {
            self.1.lock().expect("lock").push(request.method().clone());
            Ok(Response::new(full_body(Bytes::from(self.0.to_string()))))
        }
    }

    #[tokio::test]
    async fn deleted_owner_does_not_adopt() {
        let metadata = |more: Value| {
            let mut metadata = json!({"name": "web", "namespace": "ns", "uid": "1"});
            metadata.as_object_mut().expect("object").extend(more.as_object().expect("object").clone());
            json!({"metadata": metadata})
        };
        let cached: Deployment = coracle_json::from_value(metadata(json!({}))).expect("deployment");
        let orphan: ReplicaSet = coracle_json::from_value(metadata(json!({"uid": "2"}))).expect("replica set");
        let plan = Plan::from(vec![owner::adopt(&orphan, &owner::controller_ref(&cached))]);
        for (now, expected) in [
            (metadata(json!({})), vec![Method::GET, Method::PATCH]),
            (metadata(json!({"uid": "another"})), vec![Method::GET]),
            (metadata(json!({"deletionTimestamp": "2026-01-01T00:00:00Z"})), vec![Method::GET]),
        ] {
            let seen = Arc::default();
            let client = Client::new(Arc::new(Server(now, Arc::clone(&seen))), "test");
            let result = PlanExecutor::new(&client, "test", Arc::default()).execute(&plan).await;
            assert_eq!((result.is_ok(), &*seen.lock().expect("lock")), (expected.len() == 2, &expected));
        }
    }
}
