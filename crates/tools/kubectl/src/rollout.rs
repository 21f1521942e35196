//! `rollout`: status, history, undo, restart, pause and resume.

use std::collections::BTreeMap;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use clap::{Args, Subcommand};
use coracle_api_meta::{Gvr, ObjectExt as _, Value};
use coracle_client::{DynamicApi, ListParams, Patch};
use coracle_json::json;
use coracle_order::CollectOrdered as _;

use super::connection::Connection;
use super::discovery::Discovery;
use super::output::columns_of;
use super::to_yaml;
use super::wait::{POLL_INTERVAL, duration};
use super::write::{Target, TargetFlags, WriteFlags, items};
use crate::kubectl_error;

const MANAGER: &str = "kubectl-rollout";
const CHANGE_CAUSE: &str = "kubernetes.io/change-cause";

#[derive(Debug, Args)]
pub struct Objects {
    /// Deployments, DaemonSets or StatefulSets, such as `deployment/web`.
    what: Vec<String>,
    #[command(flatten)]
    targets: TargetFlags,
}

#[derive(Debug, Subcommand)]
pub enum Command {
    /// Waits until a rollout has finished.
    Status {
        #[command(flatten)]
        objects: Objects,
        /// With `false`, prints the status once.
        #[arg(long, short, default_value_t = true, action = clap::ArgAction::Set, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
        watch: bool,
        /// How long to wait; 0 for no limit.
        #[arg(long, default_value = "0s", value_parser = duration)]
        timeout: Duration,
    },
    /// Lists the revisions.
    History {
        #[command(flatten)]
        objects: Objects,
        /// Shows the pod template of this revision, as YAML.
        #[arg(long)]
        revision: Option<i64>,
    },
    /// Returns to an earlier revision.
    Undo {
        #[command(flatten)]
        objects: Objects,
        /// The revision; 0 for the previous one.
        #[arg(long, default_value_t = 0)]
        to_revision: i64,
        #[command(flatten)]
        write: WriteFlags,
    },
    /// Replaces all pods.
    Restart(Objects),
    /// Stops acting on changes of a Deployment.
    Pause(Objects),
    /// Continues a paused Deployment.
    Resume(Objects),
}

pub async fn run(connection: &Connection, command: &Command) -> Result<ExitCode> {
    let (Command::Status { objects, .. }
    | Command::History { objects, .. }
    | Command::Undo { objects, .. }
    | Command::Restart(objects)
    | Command::Pause(objects)
    | Command::Resume(objects)) = command;
    let discovery = Discovery::load(&connection.client).await?;
    for mut target in objects.targets.load(connection, &discovery, &objects.what).await? {
        if target.resource.gvr.group != "apps"
            || !["Deployment", "DaemonSet", "StatefulSet"].contains(&&*target.resource.kind)
        {
            bail!("error: {} has no rollouts", target.qualified_name());
        }
        match command {
            Command::Status { watch, timeout, .. } => follow(&mut target, *watch, *timeout).await?,
            Command::History { revision, .. } => history(&target, &revisions(connection, &target).await?, *revision)?,
            Command::Undo { to_revision, write, .. } => {
                let revisions = revisions(connection, &target).await?;
                undo(&mut target, &revisions, *to_revision, write).await?;
            }
            Command::Restart(_) => restart(&mut target).await?,
            Command::Pause(_) => set_paused(&mut target, true).await?,
            Command::Resume(_) => set_paused(&mut target, false).await?,
        }
    }
    Ok(ExitCode::SUCCESS)
}

fn described(target: &Target<'_>) -> String {
    format!("{}.apps {:?}", target.resource.gvr.resource, target.object.name())
}

async fn restart(target: &mut Target<'_>) -> Result<()> {
    if target.object["spec"]["paused"] == true {
        bail!("error: {} can't restart paused deployment (run rollout resume first)", described(target));
    }
    let now = jiff::Timestamp::now().strftime("%Y-%m-%dT%H:%M:%SZ").to_string();
    let patch =
        json!({"spec": {"template": {"metadata": {"annotations": {"kubectl.kubernetes.io/restartedAt": now}}}}});
    target.save(Patch::Merge(patch), &WriteFlags::default(), MANAGER, "restarted").await
}

async fn set_paused(target: &mut Target<'_>, paused: bool) -> Result<()> {
    if target.resource.kind != "Deployment" {
        bail!("error: {} {} is not supported", described(target), if paused { "pausing" } else { "resuming" });
    }
    if (target.object["spec"]["paused"] == true) == paused {
        bail!("error: {} is {} paused", described(target), if paused { "already" } else { "not" });
    }
    let patch = Patch::Merge(json!({"spec": {"paused": paused.then_some(true)}}));
    target.save(patch, &WriteFlags::default(), MANAGER, if paused { "paused" } else { "resumed" }).await
}

/// A pod template that the workload has had.
struct Revision {
    template: Value,
    cause: Option<String>,
}

async fn revisions(connection: &Connection, target: &Target<'_>) -> Result<BTreeMap<i64, Revision>> {
    let is_deployment = target.resource.kind == "Deployment";
    let gvr = Gvr::new("apps", "v1", if is_deployment { "replicasets" } else { "controllerrevisions" });
    let selector = ListParams::default().labels(&super::pod::selector(&target.object).unwrap_or_default());
    let api = DynamicApi::namespaced(&connection.client, &gvr, target.object.namespace());
    let is_owned = |object: &Value| {
        items(&object["metadata"]["ownerReferences"]).iter().any(|owner| owner["uid"] == target.object.uid())
    };
    let revision = |object: Value| {
        let annotations = &object["metadata"]["annotations"];
        let (number, mut template) = match is_deployment {
            true => (
                annotations["deployment.kubernetes.io/revision"].as_str()?.parse().ok()?,
                object["spec"]["template"].clone(),
            ),
            false => (object["revision"].as_i64()?, object["data"]["spec"]["template"].clone()),
        };
        template.as_object_mut()?.remove("$patch");
        template
            .pointer_mut("/metadata/labels")
            .and_then(Value::as_object_mut)
            .map(|labels| labels.remove("pod-template-hash"));
        Some((number, Revision { template, cause: annotations[CHANGE_CAUSE].as_str().map(Into::into) }))
    };
    Ok(api
        .list(&selector)
        .await
        .map_err(kubectl_error)?
        .into_iter()
        .filter(is_owned)
        .filter_map(revision)
        .collect_ordered())
}

fn history(target: &Target<'_>, revisions: &BTreeMap<i64, Revision>, number: Option<i64>) -> Result<()> {
    if let Some(number) = number.filter(|number| *number != 0) {
        let revision = revisions.get(&number).context("error: unable to find the specified revision")?;
        println!("{} with revision #{number}\n{}", target.qualified_name(), to_yaml(&revision.template));
        return Ok(());
    }
    let mut rows = vec![vec!["REVISION".to_owned(), "CHANGE-CAUSE".to_owned()]];
    let cause = |revision: &Revision| super::output::escape_control(revision.cause.as_deref().unwrap_or("<none>"));
    rows.extend(revisions.iter().map(|(number, revision)| vec![number.to_string(), cause(revision)]));
    println!("{} \n{}", target.qualified_name(), columns_of(&rows, 0, 2));
    Ok(())
}

async fn undo(
    target: &mut Target<'_>,
    revisions: &BTreeMap<i64, Revision>,
    wanted: i64,
    write: &WriteFlags,
) -> Result<()> {
    let (kind, name) = (target.resource.singular.clone(), target.object.name());
    let (number, revision) = match wanted {
        0 => revisions
            .iter()
            .nth_back(1)
            .with_context(|| format!("error: no rollout history found for {kind} {name:?}"))?,
        _ => revisions
            .get_key_value(&wanted)
            .with_context(|| format!("error: unable to find specified revision {wanted} in history"))?,
    };
    if target.object["spec"]["paused"] == true {
        bail!(
            "error: you cannot rollback a paused deployment; resume it first with 'kubectl rollout resume' and try again"
        );
    }
    if target.object["spec"]["template"] == revision.template {
        let outcome = format!("skipped rollback (current template already matches revision {number})");
        return write.report(target.resource, &target.object, &outcome);
    }
    let mut annotations = target.object.annotations().cloned().unwrap_or_default();
    annotations.remove(CHANGE_CAUSE);
    annotations.extend(revision.cause.clone().map(|cause| (CHANGE_CAUSE.to_owned(), Value::from(cause))));
    target.object["spec"]["template"] = revision.template.clone();
    let patch = json!([
        {"op": "replace", "path": "/spec/template", "value": &revision.template},
        {"op": "add", "path": "/metadata/annotations", "value": Value::Object(annotations)},
    ]);
    target.save(Patch::Json(patch), write, "kubectl", "rolled back").await
}

async fn follow(target: &mut Target<'_>, watch: bool, timeout: Duration) -> Result<()> {
    let (begin, mut last) = (tokio::time::Instant::now(), String::new());
    loop {
        let (line, done) = progress(&target.resource.kind, &target.object)?;
        if line != last {
            println!("{line}");
        }
        if done || !watch {
            return Ok(());
        }
        if !timeout.is_zero() && begin.elapsed() > timeout {
            bail!("error: timed out waiting for the condition");
        }
        last = line;
        tokio::time::sleep(POLL_INTERVAL).await;
        target.object = coracle_json::from_slice(&target.api.get(target.object.name()).await.map_err(kubectl_error)?)?;
    }
}

/// Returns a line about the rollout, and whether it is done. Source: `polymorphichelpers/rollout_status.go`.
fn progress(kind: &str, object: &Value) -> Result<(String, bool)> {
    let (name, spec, status) = (object.name(), &object["spec"], &object["status"]);
    let count = |field: &str| status[field].as_i64().unwrap_or_default();
    let replicas = spec["replicas"].as_i64().unwrap_or_default();
    let noun = match kind {
        "Deployment" => "deployment",
        "DaemonSet" => "daemon set",
        _ => "statefulset",
    };
    let waiting = |text: String| Ok((format!("Waiting for {noun} {name:?} rollout to finish: {text}..."), false));
    if kind != "Deployment" && spec["updateStrategy"]["type"] != "RollingUpdate" {
        bail!("error: rollout status is only available for RollingUpdate strategy type");
    }
    if count("observedGeneration") < object["metadata"]["generation"].as_i64().unwrap_or_default() {
        return Ok((format!("Waiting for {noun} spec update to be observed..."), false));
    }
    if items(&status["conditions"]).iter().any(|condition| condition["reason"] == "ProgressDeadlineExceeded") {
        bail!("error: deployment {name:?} exceeded its progress deadline");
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
    let (updated, revision) = (count("updatedReplicas"), status.str_at(&["updateRevision"]));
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
