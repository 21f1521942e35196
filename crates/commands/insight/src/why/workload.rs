//! Explains workloads: either their pods cannot be created, or one of the pods is the cause.

use anyhow::Result;
use coracle_api_meta::{ObjectExt as _, Value};
use coracle_client::ListParams;

use super::pod::is_well;
use super::{Finding, Reader, arguments, condition, message};
use coracle_kubectl::items;
use coracle_kubectl::selector;

fn count(object: &Value, field: &str) -> i64 {
    object["status"][field].as_i64().unwrap_or_default()
}

/// Returns the objects that `owner` controls, oldest first.
async fn owned(reader: &Reader<'_>, resource: &str, owner: &Value) -> Result<Vec<Value>> {
    let selected = ListParams::default().labels(&selector(owner).unwrap_or_default());
    let mut objects = reader.list(resource, owner.namespace(), selected).await?;
    objects.retain(|object| items(&object["metadata"]["ownerReferences"]).iter().any(|it| it["uid"] == owner.uid()));
    objects.sort_by_key(|object| object.meta_str("creationTimestamp").to_owned());
    Ok(objects)
}

fn unobserved(object: &Value) -> Option<Finding> {
    (count(object, "observedGeneration") < object["metadata"]["generation"].as_i64().unwrap_or_default()).then(|| {
        Finding::problem("has a change that its controller has not seen yet")
            .remedy("wait a moment; if it stays, check that the controllers run")
    })
}

pub(super) async fn deployment(reader: &Reader<'_>, deployment: &Value) -> Result<Finding> {
    let wanted = deployment["spec"]["replicas"].as_i64().unwrap_or(1);
    let [all, updated, available] =
        ["replicas", "updatedReplicas", "availableReplicas"].map(|field| count(deployment, field));
    if let Some(finding) = unobserved(deployment) {
        return Ok(finding);
    }
    if [all, updated, available] == [wanted; 3] {
        return Ok(Finding::healthy(format!("is rolled out: {available} of {wanted} pods are available")));
    }
    if deployment["spec"]["paused"] == true && updated < wanted {
        return Ok(Finding::problem("is paused").remedy(format!("kubectl rollout resume {}", arguments(deployment))));
    }
    let revision =
        |set: &Value| set["metadata"]["annotations"]["deployment.kubernetes.io/revision"].as_str()?.parse::<i64>().ok();
    let newest = owned(reader, "replicasets.apps", deployment).await?.into_iter().max_by_key(revision);
    let stalled = condition(deployment, "Progressing", "False").map(message);
    Ok(Finding::problem(format!(
        "is not rolled out (pods: {wanted} wanted, {updated} new, {} old; {available} of these available)",
        all - updated
    ))
    .details(stalled)
    .because(newest))
}

pub(super) async fn set(reader: &Reader<'_>, set: &Value) -> Result<Finding> {
    let (wanted, ready) = match set.kind() {
        "DaemonSet" => (count(set, "desiredNumberScheduled"), count(set, "numberReady")),
        _ => (set["spec"]["replicas"].as_i64().unwrap_or(1), count(set, "readyReplicas")),
    };
    let finding = from_pods(reader, set, format!("has {ready} of {wanted} pods ready"), wanted).await?;
    Ok(match finding {
        Some(finding) => finding,
        None if wanted == 0 && set.kind() == "DaemonSet" => Finding::problem("has no node to run on")
            .remedy("change its nodeSelector or affinity, or tolerate the nodes' taints"),
        None => unobserved(set).unwrap_or_else(|| Finding::healthy(format!("has {ready} of {wanted} pods ready"))),
    })
}

/// Returns `None` if the workload has `wanted` pods and all are well.
async fn from_pods(reader: &Reader<'_>, owner: &Value, summary: String, wanted: i64) -> Result<Option<Finding>> {
    let mut pods = owned(reader, "pods", owner).await?;
    let is_short = i64::try_from(pods.len()).is_ok_and(|count| count < wanted);
    let is_deleting = |pod: &Value| pod["metadata"].get("deletionTimestamp").is_some();
    pods.retain(|pod| !is_well(pod) || is_deleting(pod));
    if let Some(pod) = pods.into_iter().max_by_key(|pod| !is_deleting(pod)) {
        return Ok(Some(Finding::problem(summary).because(Some(pod))));
    }
    if !is_short {
        return Ok(None);
    }
    let recorded = condition(owner, "ReplicaFailure", "True").map(message);
    let failures = reader.warnings(owner).await.into_iter().filter(|event| event.starts_with("FailedCreate"));
    let Some(failure) = recorded.into_iter().chain(failures).next() else {
        return Ok(Some(Finding::problem(format!("{summary}, and is still creating pods"))));
    };
    let remedy = match &failure {
        text if text.contains("exceeded quota") => "raise that ResourceQuota, or lower the replicas or their requests",
        text if text.contains("must specify") => "give each container the requests and limits that the quota counts",
        text if text.contains("serviceaccount") => "create that ServiceAccount, or correct `serviceAccountName`",
        text if text.contains("PodSecurity") => {
            "change the securityContext as listed, or the namespace's pod-security labels"
        }
        _ => "change the pod template, or the policy that rejects it",
    };
    Ok(Some(Finding::problem("cannot create pods").details([failure]).remedy(remedy)))
}

pub(super) async fn job(reader: &Reader<'_>, job: &Value) -> Result<Finding> {
    if condition(job, "Complete", "True").is_some() {
        return Ok(Finding::healthy("has completed"));
    }
    if job["spec"]["suspend"] == true {
        return Ok(Finding::problem("is suspended").remedy("set `spec.suspend` to false"));
    }
    if let Some(failed) = condition(job, "Failed", "True") {
        let last = owned(reader, "pods", job).await?.into_iter().rfind(|pod| !is_well(pod));
        return Ok(Finding::problem(format!("has failed: {}", message(failed))).because(last));
    }
    let finding = from_pods(reader, job, "has not completed".to_owned(), 1).await?;
    Ok(finding.unwrap_or_else(|| Finding::healthy("is running")))
}

pub(super) async fn cron_job(reader: &Reader<'_>, cron_job: &Value) -> Result<Finding> {
    if cron_job["spec"]["suspend"] == true {
        return Ok(Finding::problem("is suspended").remedy("set `spec.suspend` to false"));
    }
    let warnings = reader.warnings(cron_job).await;
    Ok(match owned(reader, "jobs.batch", cron_job).await?.pop() {
        Some(last) if !job(reader, &last).await?.is_healthy => {
            Finding::problem("has trouble with its last Job").because(Some(last))
        }
        _ if !warnings.is_empty() => Finding::problem("has warnings").details(warnings),
        _ => Finding::healthy(format!("runs on the schedule {}", cron_job["spec"]["schedule"])),
    })
}
