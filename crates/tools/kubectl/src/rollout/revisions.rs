//! `rollout history` and `rollout undo`.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result, ensure};
use coracle_api_meta::{Gvr, ObjectExt as _, Value};
use coracle_client::{DynamicApi, Patch};
use coracle_json::json;

use crate::apply::last_applied::{self, ANNOTATION};
use crate::describe::pod_template;
use crate::fields::remove;
use crate::listing::Listing;
use crate::output::{Printer, columns_of, escape_control};
use crate::target::Target;
use crate::write::{CHANGE_CAUSE, Writer};

/// The annotation that numbers the ReplicaSets of a Deployment.
pub const REVISION: &str = "deployment.kubernetes.io/revision";

/// Returns the workload's ReplicaSets or ControllerRevisions by their numbers.
async fn revisions(target: &Target) -> Result<BTreeMap<i64, Value>> {
    let plural = if target.resource.kind == "Deployment" { "replicasets" } else { "controllerrevisions" };
    let api = DynamicApi::namespaced(target.api.client(), &Gvr::new("apps", "v1", plural), target.object.namespace());
    let objects = Listing::new(&crate::selector(&target.object).unwrap_or_default(), "").objects(&api).await?;

    let is_owned = |object: &Value| {
        object["metadata"]["ownerReferences"].items().iter().any(|owner| owner["uid"] == target.object.uid())
    };
    let number = |object: &Value| object["revision"].as_i64().or_else(|| object.annotation(REVISION)?.parse().ok());
    Ok(objects.into_iter().filter(is_owned).filter_map(|object| Some((number(&object)?, object))).collect())
}

fn template(revision: &Value) -> Value {
    let mut template = revision.get("data").unwrap_or(revision)["spec"]["template"].clone();
    remove(&mut template, "$patch");
    template
}

pub async fn history(target: &Target, wanted: i64, printer: &Printer) -> Result<()> {
    let revisions = revisions(target).await?;
    let chosen = revisions.get(&wanted).filter(|_| wanted != 0);
    ensure!(wanted == 0 || chosen.is_some(), "unable to find the specified revision");
    if printer.has_output_flag() {
        for revision in revisions.values().filter(|revision| chosen.is_none_or(|chosen| chosen == *revision)) {
            let mut workload = target.object.clone();
            workload["spec"]["template"] = template(revision);
            printer.print(if revision.kind() == "ReplicaSet" { revision } else { &workload })?;
        }
        return Ok(());
    }

    if let Some(revision) = chosen {
        let mut template = template(revision);
        if let Some(cause) = revision.annotation(CHANGE_CAUSE).filter(|_| revision.kind() == "ReplicaSet") {
            template["metadata"]["annotations"][CHANGE_CAUSE] = cause.into();
        }
        return printer.report(&target.object, &format!("with revision #{wanted}\n{}", pod_template(&template)));
    }
    let mut rows = vec![vec!["REVISION".to_owned(), "CHANGE-CAUSE".to_owned()]];
    let cause = |revision: &Value| escape_control(revision.annotation(CHANGE_CAUSE).unwrap_or("<none>"));
    rows.extend(revisions.iter().map(|(number, revision)| vec![number.to_string(), cause(revision)]));
    let table = if revisions.is_empty() { "No rollout history found.".to_owned() } else { columns_of(&rows, 0, 2) };
    printer.report(&target.object, &format!("\n{table}"))
}

pub async fn undo(target: &mut Target, wanted: i64, writer: &Writer) -> Result<()> {
    if last_applied::text(&target.object).is_some() {
        eprintln!(
            "Warning: resource {} was previously managed with 'kubectl apply'. Rolling back will not update the {ANNOTATION} annotation, which may cause unexpected behavior on future 'kubectl apply' operations. Consider using 'kubectl apply' with your previous configuration file instead.",
            target.plural_name()
        );
    }
    let is_deployment = target.resource.kind == "Deployment";
    let revisions = revisions(target).await?;
    let (number, revision) = match (wanted, revisions.iter().nth_back(1)) {
        (0, previous) if is_deployment => {
            previous.with_context(|| format!("no rollout history found for deployment {:?}", target.name()))?
        }
        (0, previous) => previous.context("no last revision to roll back to")?,
        _ => revisions
            .get_key_value(&wanted)
            .with_context(|| format!("unable to find specified revision {wanted} in history"))?,
    };

    let mut template = template(revision);
    if writer.is_offline {
        let lead = if is_deployment { "" } else { "will roll back to " };
        return writer.report(&target.object, &format!("{lead}{}", pod_template(&template)));
    }
    ensure!(
        target.object["spec"]["paused"] != true,
        "you cannot rollback a paused deployment; resume it first with 'kubectl rollout resume' and try again"
    );
    template.pointer_mut("/metadata/labels").into_iter().for_each(|labels| remove(labels, "pod-template-hash"));
    if target.object["spec"]["template"] == template {
        return writer
            .report(&target.object, &format!("skipped rollback (current template already matches revision {number})"));
    }

    let mut patch = vec![json!({"op": "replace", "path": "/spec/template", "value": template})];
    if is_deployment {
        // The annotations go back too, but for those of the controller and of `apply`.
        let stays = |key: &str| key == ANNOTATION || key.starts_with("deployment.kubernetes.io/");
        let mut annotations = target.object.annotations().cloned().unwrap_or_default();
        annotations.retain(|key, _| stays(key));
        annotations.extend(revision.annotations().cloned().into_iter().flatten().filter(|(key, _)| !stays(key)));
        patch.push(json!({"op": "add", "path": "/metadata/annotations", "value": annotations}));
    }
    writer.patch(&mut target.clone(), &Patch::Json(patch.into())).await?;
    writer.report(&target.object, "rolled back")
}
