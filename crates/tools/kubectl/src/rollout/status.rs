//! `rollout status`.

use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use coracle_api_meta::{ObjectExt as _, Value};

use super::revisions::REVISION;
use crate::fields::unless_zero;
use crate::listing::wait_for;
use crate::target::Target;

/// Prints each new state. With a `revision`, it fails once another one is rolled out.
pub async fn follow(target: &Target, watch: bool, timeout: Duration, revision: u32) -> Result<()> {
    let mut last = String::new();
    let mut check = |object: Option<&Value>| {
        let object = object.context("object has been deleted")?;
        if let Some(running) = object["metadata"]["annotations"][REVISION].as_str().filter(|_| revision > 0) {
            ensure!(
                running == revision.to_string(),
                "desired revision ({revision}) is different from the running revision ({running})"
            );
        }
        let (line, is_done) = progress(&target.resource.kind, object)?;
        if line != last {
            println!("{line}");
        }
        last = line;
        Ok(is_done || !watch)
    };
    ensure!(
        wait_for(&target.api, target.name(), unless_zero(timeout), &mut check).await?,
        "timed out waiting for the condition"
    );
    Ok(())
}

/// Returns a line about the rollout, and whether it is done. Source: `polymorphichelpers/rollout_status.go`.
fn progress(kind: &str, object: &Value) -> Result<(String, bool)> {
    let name = object.name();
    let spec = &object["spec"];
    let status = &object["status"];
    let count = |field: &str| status[field].as_i64().unwrap_or_default();
    let replicas = spec["replicas"].as_i64().unwrap_or_default();
    let noun = match kind {
        "Deployment" => "deployment",
        "DaemonSet" => "daemon set",
        _ => "statefulset",
    };
    let waiting = |text: String| Ok((format!("Waiting for {noun} {name:?} rollout to finish: {text}..."), false));
    if kind != "Deployment" && spec["updateStrategy"]["type"] != "RollingUpdate" {
        bail!("rollout status is only available for RollingUpdate strategy type");
    }
    if count("observedGeneration") < object["metadata"]["generation"].as_i64().unwrap_or_default() {
        return Ok((format!("Waiting for {noun} spec update to be observed..."), false));
    }
    if status["conditions"].items().iter().any(|condition| condition["reason"] == "ProgressDeadlineExceeded") {
        bail!("deployment {name:?} exceeded its progress deadline");
    }
    let (desired, updated, available) = match kind {
        "DaemonSet" => (count("desiredNumberScheduled"), count("updatedNumberScheduled"), count("numberAvailable")),
        "Deployment" => (replicas, count("updatedReplicas"), count("availableReplicas")),
        _ => return Ok(stateful_progress(replicas, spec, status)),
    };
    let things = if kind == "DaemonSet" { "pods" } else { "replicas" };
    if updated < desired {
        waiting(format!("{updated} out of {desired} new {things} have been updated"))
    } else if count("replicas") > updated {
        waiting(format!("{} old replicas are pending termination", count("replicas") - updated))
    } else if available < updated {
        waiting(format!("{available} of {updated} updated {things} are available"))
    } else {
        Ok((format!("{noun} {name:?} successfully rolled out"), true))
    }
}

fn stateful_progress(replicas: i64, spec: &Value, status: &Value) -> (String, bool) {
    let count = |field: &str| status[field].as_i64().unwrap_or_default();
    let updated = count("updatedReplicas");
    let revision = status.str_at(&["updateRevision"]);
    if count("readyReplicas") < replicas {
        return (format!("Waiting for {} pods to be ready...", replicas - count("readyReplicas")), false);
    }
    match spec["updateStrategy"]["rollingUpdate"]["partition"].as_i64().map(|partition| replicas - partition) {
        Some(wanted) if updated < wanted => (
            format!(
                "Waiting for partitioned roll out to finish: {updated} out of {wanted} new pods have been updated..."
            ),
            false,
        ),
        Some(_) => (format!("partitioned roll out complete: {updated} new pods have been updated..."), true),
        None if status["currentRevision"] != revision => (
            format!("waiting for statefulset rolling update to complete {updated} pods at revision {revision}..."),
            false,
        ),
        None => (
            format!("statefulset rolling update complete {} pods at revision {revision}...", count("currentReplicas")),
            true,
        ),
    }
}
