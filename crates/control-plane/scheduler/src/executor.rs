//! API calls that carry out scheduling decisions, in background tasks.

use std::sync::Arc;
use std::time::Duration;

use coracle_api_types::Object;
use coracle_client::{
    Api, Client, DeleteParams, EventRecorder, Informer, ListParams, Patch, PatchParams, Result, reference_to,
};
use coracle_json::{Value, json};
use coracle_plan_core::pod::condition;
use coracle_plan_core::time::seconds;
use coracle_plan_scheduler::plugins::volume_binding::VolumeAction;
use coracle_plan_scheduler::{Nomination, PodInfo, SchedulingFailure};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim, Pod};
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

const BIND_COMPLETED: &str = "pv.kubernetes.io/bind-completed";
const SELECTED_NODE: &str = "volume.kubernetes.io/selected-node";
/// Source: `VolumeBindingArgs.bindTimeoutSeconds`.
const BIND_WAIT_MAX: Duration = Duration::from_secs(600);

/// The result of a binding, reported back to the scheduler loop.
pub enum Outcome {
    Bound { uid: String },
    BindFailed { uid: String, pod: Arc<Pod>, message: String },
}

/// Spawns the API calls for scheduling decisions.
pub struct Executor {
    client: Client,
    recorder: EventRecorder,
    name: String,
    outcomes: mpsc::Sender<Outcome>,
    tasks: TaskTracker,
    stop: CancellationToken,
}

impl Executor {
    pub fn new(
        client: Client,
        recorder: EventRecorder,
        name: &str,
        outcomes: mpsc::Sender<Outcome>,
        tasks: TaskTracker,
        stop: CancellationToken,
    ) -> Self {
        Self { client, recorder, name: name.to_owned(), outcomes, tasks, stop }
    }

    pub fn bind(&self, pod: Arc<Pod>, node: String, volumes: Vec<VolumeAction>) {
        let client = self.client.clone();
        let recorder = self.recorder.clone();
        let outcomes = self.outcomes.clone();
        let stop = self.stop.clone();
        self.tasks.spawn(async move {
            let uid = pod.uid().to_owned();
            let outcome = match bind(&client, &pod, &node, &volumes, &stop).await {
                Ok(()) => {
                    let message = format!("Successfully assigned {}/{} to {node}", pod.namespace(), pod.name());
                    recorder.normal(&reference_to(&*pod), "Scheduled", &message);
                    Outcome::Bound { uid }
                }
                Err(BindError::PodDeleted) => Outcome::Bound { uid },
                Err(BindError::Stopped) => return,
                Err(BindError::Other(message)) => Outcome::BindFailed { uid, pod, message },
            };
            // The send only fails if the scheduler has stopped.
            let _ = outcomes.send(outcome).await;
        });
    }

    /// Records why the pod is unschedulable and evicts its preemption victims, if any.
    pub fn report_unschedulable(&self, pod: Arc<Pod>, failure: SchedulingFailure) {
        let client = self.client.clone();
        let recorder = self.recorder.clone();
        let name = self.name.clone();
        self.tasks.spawn(async move {
            recorder.warning(&reference_to(&*pod), "FailedScheduling", &failure.message);
            if let Err(error) =
                set_unscheduled(&client, &pod, "Unschedulable", &failure.message, &failure.nomination).await
            {
                tracing::debug!(%error, pod = pod.name(), "failed to update the PodScheduled condition");
            }
            let Nomination::Preempt(preemption) = failure.nomination else { return };
            for victim in &preemption.victims {
                if let Err(error) = evict(&client, &recorder, &name, &pod, &preemption.node, victim).await {
                    tracing::debug!(%error, pod = victim.pod.name(), "failed to preempt pod");
                }
            }
            for other in &preemption.displaced {
                if let Err(error) = patch_status(&client, &other.pod, json!({"nominatedNodeName": null})).await {
                    tracing::debug!(%error, pod = other.pod.name(), "failed to clear the nominated node");
                }
            }
        });
    }

    /// Records that binding the pod failed.
    pub fn report_error(&self, pod: &Arc<Pod>, message: &str) {
        let client = self.client.clone();
        let recorder = self.recorder.clone();
        let (pod, message) = (pod.clone(), message.to_owned());
        self.tasks.spawn(async move {
            recorder.warning(&reference_to(&*pod), "FailedScheduling", &message);
            if let Err(error) = set_unscheduled(&client, &pod, "SchedulerError", &message, &Nomination::Clear).await {
                tracing::debug!(%error, pod = pod.name(), "failed to update the PodScheduled condition");
            }
        });
    }
}

/// Why a pod could not be bound.
enum BindError {
    /// The pod was deleted.
    PodDeleted,
    /// The scheduler stopped while waiting for a volume. The next one retries the pod.
    Stopped,
    Other(String),
}

async fn bind(
    client: &Client,
    pod: &Pod,
    node: &str,
    volumes: &[VolumeAction],
    stop: &CancellationToken,
) -> std::result::Result<(), BindError> {
    for action in volumes {
        let result = bind_volume(client, action, node).await;
        result.map_err(|error| BindError::Other(format!("binding volumes: {error}")))?;
    }
    for VolumeAction::Bind { claim, .. } | VolumeAction::Provision { claim } in volumes {
        let wait = tokio::time::timeout(BIND_WAIT_MAX, wait_bound(client, claim));
        let bound = stop.run_until_cancelled(wait).await.ok_or(BindError::Stopped)?;
        let bound = bound.unwrap_or_else(|_| Err("context deadline exceeded".to_owned()));
        bound.map_err(|reason| BindError::Other(format!("binding volumes: {reason}")))?;
    }
    let binding = json!({
        "apiVersion": "v1",
        "kind": "Binding",
        "metadata": {"name": pod.name(), "namespace": pod.namespace(), "uid": pod.uid()},
        "target": {"kind": "Node", "name": node},
    });
    let api = Api::<Pod>::namespaced(client, pod.namespace());
    let created = api.dynamic().create_subresource(pod.name(), "binding", binding.to_string().into_bytes()).await;
    created.map(drop).map_err(|error| rejected(&error))
}

fn rejected(error: &coracle_client::Error) -> BindError {
    if error.is_not_found() { BindError::PodDeleted } else { BindError::Other(format!("binding rejected: {error}")) }
}

/// Waits until the PVC is bound, so that the kubelet is not given a pod whose volume does not exist.
async fn wait_bound(client: &Client, claim: &PersistentVolumeClaim) -> std::result::Result<(), String> {
    let stop = CancellationToken::new();
    let _stop_guard = stop.clone().drop_guard();
    let api = Api::<PersistentVolumeClaim>::namespaced(client, claim.namespace());
    let params = ListParams::default().fields(&format!("metadata.name={}", claim.name()));
    let informer = Informer::start(api, params, stop);
    let mut changes = informer.subscribe();
    informer.wait_synced().await;
    let mut was_selected = false;
    loop {
        let current = informer.get(claim.namespace(), claim.name()).filter(|current| current.uid() == claim.uid());
        let Some(current) = current else { return Err(format!("persistentvolumeclaim {:?} not found", claim.name())) };
        if current.annotation(BIND_COMPLETED).is_some() {
            return Ok(());
        }
        let is_selected = current.annotation(SELECTED_NODE).is_some();
        if was_selected && !is_selected {
            return Err(format!("provisioning failed for PVC {:?}", claim.name()));
        }
        was_selected |= is_selected;
        let _ = changes.next().await;
    }
}

/// Starts binding or provisioning a volume. The PersistentVolume controller completes it.
async fn bind_volume(client: &Client, action: &VolumeAction, node: &str) -> Result<()> {
    match action {
        VolumeAction::Bind { claim, volume } => {
            let reference = json!({
                "apiVersion": "v1",
                "kind": "PersistentVolumeClaim",
                "namespace": claim.namespace(),
                "name": claim.name(),
                "uid": claim.uid(),
            });
            let annotations = json!({"pv.kubernetes.io/bound-by-controller": "yes"});
            let metadata = json!({"annotations": annotations, "resourceVersion": volume.resource_version()});
            let patch = json!({"metadata": metadata, "spec": {"claimRef": reference}});
            let api = Api::<PersistentVolume>::all(client);
            api.patch(volume.name(), &Patch::Merge(patch), &PatchParams::default()).await.map(drop)
        }
        VolumeAction::Provision { claim } => {
            let patch = json!({"metadata": {"annotations": {SELECTED_NODE: node}}});
            let api = Api::<PersistentVolumeClaim>::namespaced(client, claim.namespace());
            api.patch(claim.name(), &Patch::Merge(patch), &PatchParams::default()).await.map(drop)
        }
    }
}

/// Sets the `PodScheduled=False` condition and the nominated node, unless they are up to date.
async fn set_unscheduled(
    client: &Client,
    pod: &Pod,
    reason: &str,
    message: &str,
    nomination: &Nomination,
) -> Result<()> {
    let before = condition(pod, "PodScheduled");
    let unchanged = before.is_some_and(|before| {
        before.status == "False"
            && before.reason.as_deref() == Some(reason)
            && before.message.as_deref() == Some(message)
    });
    let nominated = pod.status.as_ref().and_then(|status| status.nominated_node_name.as_deref()).unwrap_or_default();
    let new_nomination = match nomination {
        Nomination::Preempt(preemption) => Some(preemption.node.as_str()),
        Nomination::Clear if !nominated.is_empty() => Some(""),
        _ => None,
    };
    if unchanged && new_nomination.is_none() {
        return Ok(());
    }
    let now = seconds(Timestamp::now());
    let since = before.filter(|before| before.status == "False").and_then(|before| before.last_transition_time.clone());
    let mut status = json!({"conditions": [{
        "type": "PodScheduled",
        "status": "False",
        "reason": reason,
        "message": message,
        "observedGeneration": pod.metadata.generation,
        "lastProbeTime": null,
        "lastTransitionTime": since.unwrap_or(now),
    }]});
    if let Some(node) = new_nomination {
        status["nominatedNodeName"] = if node.is_empty() { Value::Null } else { Value::from(node) };
    }
    patch_status(client, pod, status).await
}

async fn patch_status(client: &Client, pod: &Pod, status: Value) -> Result<()> {
    let patch = Patch::Strategic(json!({"metadata": {"uid": pod.uid()}, "status": status}));
    let api = Api::<Pod>::namespaced(client, pod.namespace());
    match api.patch_status(pod.name(), &patch, &PatchParams::default()).await {
        Err(error) if !error.is_not_found() && !error.is_conflict() => Err(error),
        _ => Ok(()),
    }
}

async fn evict(
    client: &Client,
    recorder: &EventRecorder,
    scheduler: &str,
    preemptor: &Pod,
    node: &str,
    victim: &PodInfo,
) -> Result<()> {
    let pod = &victim.pod;
    if pod.is_deleting() {
        return Ok(());
    }
    let message = format!("{scheduler}: preempting to accommodate a higher priority pod");
    let target = json!({"conditions": [{
        "type": "DisruptionTarget",
        "status": "True",
        "reason": "PreemptionByScheduler",
        "message": message,
        "observedGeneration": pod.metadata.generation,
        "lastTransitionTime": seconds(Timestamp::now()),
    }]});
    patch_status(client, pod, target).await?;
    let api = Api::<Pod>::namespaced(client, pod.namespace());
    match api.delete(pod.name(), &DeleteParams::uid(pod.uid())).await {
        Err(error) if !error.is_not_found() && !error.is_conflict() => return Err(error),
        _ => {}
    }
    let message = format!("Preempted by pod {} on node {node}", preemptor.uid());
    recorder.normal(&reference_to(&**pod), "Preempted", &message);
    Ok(())
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use coracle_client::{Body, Transport, TransportError, full_body};
    use http::{Method, Request, Response};

    use super::*;

    /// A transport that accepts patches and never responds to anything else.
    struct NoVolumes;

    #[async_trait::async_trait]
    impl Transport for NoVolumes {
        async fn send(&self, request: Request<Bytes>) -> std::result::Result<Response<Body>, TransportError> {
            if request.method() != Method::PATCH {
                return std::future::pending().await;
            }
            Ok(Response::new(full_body(r#"{"metadata":{"name":"data","namespace":"x"}}"#)))
        }
    }

    #[tokio::test]
    async fn shutdown_does_not_wait_for_volume_binding() {
        let client = Client::new(Arc::new(NoVolumes), "test");
        let mut claim = PersistentVolumeClaim::default();
        claim.metadata.name = Some("data".to_owned());
        claim.metadata.namespace = Some("x".to_owned());
        let volumes = [VolumeAction::Provision { claim: Arc::new(claim) }];
        let stop = CancellationToken::new();
        stop.cancel();
        let bound = bind(&client, &Pod::default(), "node-1", &volumes, &stop).await;
        assert!(matches!(bound, Err(BindError::Stopped)));
    }
}
