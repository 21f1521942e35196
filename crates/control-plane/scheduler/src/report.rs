//! Records on a pod why it is pending, and evicts its preemption victims.

use coracle_api_types::Object;
use coracle_client::{Api, Client, DeleteParams, EventRecorder, Patch, PatchParams, Result, reference_to};
use coracle_json::{Value, json};
use coracle_plan_core::pod::{condition, node_name};
use coracle_plan_core::time::seconds;
use coracle_plan_scheduler::{Failure, Nomination, PodInfo, Write};
use coracle_tasks::warn_limited;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;

use crate::devices;
use crate::metrics::Metrics;

const PATCH_ATTEMPTS_MAX: u32 = 5;

/// Returns whether the writes and evictions that the pod waits for succeeded.
pub(crate) async fn report(client: &Client, recorder: &EventRecorder, metrics: &Metrics, failure: &Failure) -> bool {
    let pod = &**failure.pod.pod();
    recorder.action(("Scheduling", None), &reference_to(pod), "Warning", "FailedScheduling", &failure.message);
    if let Err(error) = set_unscheduled(client, pod, failure.reason, &failure.message, &failure.nomination).await {
        warn_limited!(%error, object = pod.name(), "failed to update the PodScheduled condition");
    }
    let mut is_done = true;
    for write in &failure.writes {
        if let Write::Devices(write) = write
            && let Err(error) = devices::write(client, metrics, pod, write).await
        {
            warn_limited!(%error, object = pod.name(), "failed to update a ResourceClaim");
            is_done = false;
        }
    }
    let Nomination::Preempt(preemption) = &failure.nomination else { return is_done };
    for victim in &preemption.victims {
        if let Err(error) = evict(client, recorder, failure.pod.scheduler_name(), pod, &preemption.node, victim).await {
            warn_limited!(%error, object = victim.name(), "failed to preempt pod");
            is_done = false;
        }
    }
    for victim in &preemption.requeued {
        record_preemption(recorder, pod, victim.pod(), &preemption.node, " (in kube-scheduler memory).");
    }
    for other in &preemption.displaced {
        if let Err(error) = patch_status(client, other.pod(), json!({"nominatedNodeName": null})).await {
            warn_limited!(%error, object = other.name(), "failed to clear the nominated node");
        }
    }
    is_done
}

/// Writes the node to which a pod is about to be bound. The binding does not depend on this.
pub async fn nominate(client: &Client, pod: &Pod, node: &str) {
    if let Err(error) = patch_while_unbound(client, pod, json!({"nominatedNodeName": node})).await {
        warn_limited!(%error, pod = pod.name(), "failed to set the nominated node");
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
    patch_while_unbound(client, pod, status).await
}

/// A later attempt may have bound the pod meanwhile, and `PodScheduled=False` would then stay.
async fn patch_while_unbound(client: &Client, pod: &Pod, status: Value) -> Result<()> {
    let api = Api::<Pod>::namespaced(client, pod.namespace());
    let mut version = pod.resource_version().to_owned();
    let mut attempts = 1;
    loop {
        let patch =
            Patch::Strategic(json!({"metadata": {"uid": pod.uid(), "resourceVersion": &version}, "status": &status}));
        match api.patch_status(pod.name(), &patch, &PatchParams::default()).await {
            Err(error) if error.is_conflict() && attempts < PATCH_ATTEMPTS_MAX => attempts += 1,
            Err(error) if !error.is_not_found() => return Err(error),
            _ => return Ok(()),
        }

        let current = match api.get(pod.name()).await {
            Err(error) if error.is_not_found() => return Ok(()),
            current => current?,
        };
        if current.uid() != pod.uid() || !node_name(&current).is_empty() {
            return Ok(());
        }
        current.resource_version().clone_into(&mut version);
    }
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
    let pod = victim.pod();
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
    // After a deletion that was refused, the victim is marked already.
    let is_marked = condition(pod, "DisruptionTarget")
        .is_some_and(|it| it.status == "True" && it.message.as_ref() == Some(&message));
    if !is_marked {
        patch_status(client, pod, target).await?;
    }
    let api = Api::<Pod>::namespaced(client, pod.namespace());
    match api.delete(pod.name(), &DeleteParams::uid(pod.uid())).await {
        Err(error) if !error.is_not_found() && !error.is_conflict() => return Err(error),
        _ => {}
    }
    record_preemption(recorder, preemptor, pod, node, "");
    Ok(())
}

fn record_preemption(recorder: &EventRecorder, preemptor: &Pod, victim: &Pod, node: &str, suffix: &str) {
    let message = format!("Preempted by pod {} on node {node}{suffix}", preemptor.uid());
    let action = ("Preempting", Some(reference_to(preemptor)));
    recorder.action(action, &reference_to(victim), "Normal", "Preempted", &message);
}

#[cfg(test)]
mod tests;
