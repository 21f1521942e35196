//! The `eviction` subresource: deletes a pod subject to its PodDisruptionBudget (PDB).
//! Source: `pkg/registry/core/pod/storage/eviction.go`.

use std::sync::Arc;

use bytes::Bytes;
use coracle_api_meta::object::ObjectExt;
use coracle_api_meta::{Cause, Gvk, Gvr, LabelSelector, Status, StatusDetails, Value};
use coracle_json::json;
use http::StatusCode;

use super::set_condition;
use crate::admission::{Attempt, Operation};
use crate::registry::delete_options::DeleteOptions;
use crate::registry::{Ctx, admit, create, delete, update};
use crate::request::negotiate::content_type;
use crate::request::options::{FieldValidation, WriteOptions};
use crate::request::{Reply, reply};
use crate::storage::resources::{Target, object_key};
use crate::storage::{self, objects};
use crate::time;

/// Limit on a PDB's `disruptedPods`.
const DISRUPTED_PODS_MAX: usize = 2000;

/// Limit on retries when the pod changes concurrently. Source: `EvictionsRetry`.
const ATTEMPTS_MAX: usize = 20;

pub(super) async fn handle(ctx: &Ctx, target: &Target, body: Bytes) -> Result<Reply, Status> {
    let gvk = Gvk::new("policy", "v1", "Eviction");
    let body = upgrade_to_v1(body);
    let mut eviction = objects::decode(
        ctx,
        ctx.registry.storage.version(),
        content_type(&ctx.headers),
        &body,
        &gvk,
        None,
        FieldValidation::Warn,
    )?;
    create::check_namespace(target, &mut eviction)?;
    if eviction.name() != target.name {
        return Err(Status::bad_request("name in URL does not match name in Eviction object"));
    }
    let dry_run = ctx.dry_run()?;
    check_dry_run(ctx, &eviction)?;
    let options_of = |eviction: &Value| {
        let sent = eviction.get("deleteOptions").map(DeleteOptions::from_value).transpose()?.unwrap_or_default();
        Ok::<_, Status>(DeleteOptions { dry_run: sent.dry_run || dry_run, is_admitted: true, ..sent })
    };
    let attempt = Attempt {
        ctx,
        chain: &ctx.registry.admission,
        target,
        operation: Operation::Create,
        subresource: "eviction",
        name: &target.name,
        generate_name: "",
        old: None,
        dry_run: options_of(&eviction)?.dry_run,
    };
    admit::mutate(ctx, &attempt, &mut eviction).await?;
    // Webhooks may have changed the delete options.
    let options = options_of(&eviction)?;
    admit::validate(&attempt, &eviction).await?;
    evict(ctx, target, &options).await?;
    let status = json!({"kind": "Status", "apiVersion": "v1", "metadata": {}, "status": "Success", "code": 201});
    Ok(reply::bytes(StatusCode::CREATED, "application/json", status.to_string()))
}

/// Rejects conflicting `dryRun` values in the query and the body. Source: `propagateDryRun`.
fn check_dry_run(ctx: &Ctx, eviction: &Value) -> Result<(), Status> {
    let in_query: Vec<&str> = ctx.query.all("dryRun").collect();
    let in_body = eviction.at(&["deleteOptions", "dryRun"]).and_then(Value::as_array).into_iter().flatten();
    let in_body: Vec<&str> = in_body.filter_map(Value::as_str).collect();
    if in_query.is_empty() || in_body.is_empty() || in_query == in_body {
        return Ok(());
    }
    let in_query = in_query.join(" ");
    let in_body = in_body.join(" ");
    let message = format!("Non-matching dry-run options in request and content: [{in_query}] and [{in_body}]");
    Err(Status::failure(500, "", message))
}

/// Rewrites `policy/v1beta1`, which old clients send and which has the same fields, to `policy/v1`.
fn upgrade_to_v1(body: Bytes) -> Bytes {
    match coracle_json::from_slice::<Value>(&body) {
        Ok(mut sent) if sent.api_version() == "policy/v1beta1" => {
            sent["apiVersion"] = "policy/v1".into();
            sent.to_string().into()
        }
        _ => body,
    }
}

async fn evict(ctx: &Ctx, target: &Target, options: &DeleteOptions) -> Result<(), Status> {
    for _ in 0..ATTEMPTS_MAX {
        let entry =
            storage::load(&ctx.registry.storage, &target.resource, &object_key(&target.namespace, &target.name))
                .await?;
        let entry = entry.ok_or_else(|| Status::not_found(target.resource.gvr(), &target.name))?;
        let pod = storage::object(&target.resource, &entry)?;
        if !can_ignore_pdb(&pod) {
            return evict_with_pdb(ctx, target, &pod, options).await;
        }
        // A pending pod may start running at any moment, and its PDB would then apply.
        let is_pending = pod.str_at(&["status", "phase"]) == "Pending" && pod.meta_str("deletionTimestamp").is_empty();
        match remove(ctx, target, &pod, options, is_pending).await {
            Err(status) if status.is("Conflict") && options.resource_version.is_none() => {}
            done => return done,
        }
    }
    Err(Status::stale(target.resource.gvr(), &target.name))
}

async fn evict_with_pdb(ctx: &Ctx, target: &Target, pod: &Value, options: &DeleteOptions) -> Result<(), Status> {
    let bypassed_pdb = check_pdb(ctx, target, pod, options).await?;
    match (remove(ctx, target, pod, options, bypassed_pdb.is_some()).await, bypassed_pdb) {
        (Err(status), Some(pdb)) if status.is("Conflict") && options.resource_version.is_none() => {
            Err(pdb_not_synced(&pdb))
        }
        (done, _) => done,
    }
}

/// Sets the `DisruptionTarget` condition and deletes the pod. With `if_unchanged`, fails if the pod has changed.
async fn remove(
    ctx: &Ctx,
    target: &Target,
    pod: &Value,
    options: &DeleteOptions,
    if_unchanged: bool,
) -> Result<(), Status> {
    let mut options = options.clone();
    if if_unchanged && options.resource_version.is_none() {
        options.resource_version = Some(pod.resource_version().to_owned());
    }
    if !options.dry_run {
        let marked = set_disruption_target(ctx, target, pod, &options).await?;
        options.resource_version = options.resource_version.map(|_| marked);
    }
    delete::delete_object(ctx, target, &options).await.map(drop)
}

/// Sets the `DisruptionTarget` condition and returns the new resource version.
async fn set_disruption_target(
    ctx: &Ctx,
    target: &Target,
    pod: &Value,
    options: &DeleteOptions,
) -> Result<String, Status> {
    let mut change = |current: &Value| {
        if current.uid() != pod.uid() {
            return Err(Status::not_found(target.resource.gvr(), &target.name));
        }
        delete::check_preconditions(target, options, current)?;
        let mut next = current.clone();
        let condition = json!({"type": "DisruptionTarget", "status": "True", "lastProbeTime": null,
            "reason": "EvictionByEvictionAPI", "message": "Eviction API: evicting"});
        set_condition(&mut next, condition, &time::now_text());
        Ok(next)
    };
    let bytes = update::apply(ctx, target, objects::INTERNAL, &write_options(false), &mut change).await?;
    Ok(storage::parse(&bytes)?.resource_version().to_owned())
}

fn write_options(dry_run: bool) -> WriteOptions {
    WriteOptions {
        dry_run,
        validation: FieldValidation::Ignore,
        field_manager: "coracle".to_owned(),
        force: false,
        recreate: false,
    }
}

/// Returns whether the pod is finished, pending or terminating, so that evicting it disrupts nothing.
fn can_ignore_pdb(pod: &Value) -> bool {
    matches!(pod.str_at(&["status", "phase"]), "Succeeded" | "Failed" | "Pending")
        || !pod.meta_str("deletionTimestamp").is_empty()
}

fn is_ready(pod: &Value) -> bool {
    let conditions = pod.at(&["status", "conditions"]).and_then(Value::as_array);
    conditions
        .into_iter()
        .flatten()
        .any(|condition| condition.str_at(&["type"]) == "Ready" && condition.str_at(&["status"]) == "True")
}

/// Consumes a disruption from the pod's PDB. If the pod may bypass its PDB because it is unhealthy, returns that PDB's
/// name instead.
async fn check_pdb(ctx: &Ctx, target: &Target, pod: &Value, options: &DeleteOptions) -> Result<Option<String>, Status> {
    let resource = ctx
        .registry
        .storage
        .resources()
        .find("policy", "v1", "poddisruptionbudgets")
        .ok_or_else(Status::no_such_path)?;
    let prefix = format!("{}/", target.namespace);
    let pdbs = ctx.registry.store.local_range(&resource.collection, &prefix);
    let pdbs = pdbs.iter().filter_map(|entry| storage::object(&resource, entry).ok());
    let covers = |pdb: &Value| {
        let selector = pdb.at(&["spec", "selector"]).cloned().unwrap_or_default();
        LabelSelector::from_value(&selector).is_ok_and(|selector| selector.matches(pod.labels()))
    };
    let matching: Vec<Value> = pdbs.filter(covers).collect();
    let pdb = match matching.as_slice() {
        [] => return Ok(None),
        [one] => one,
        _ => {
            let text =
                "This pod has more than one PodDisruptionBudget, which the eviction subresource does not support.";
            return Err(Status::failure(500, "", text));
        }
    };
    let healthy_enough = {
        let number = |field: &str| pdb.at(&["status", field]).and_then(Value::as_i64).unwrap_or(0);
        let always = pdb.str_at(&["spec", "unhealthyPodEvictionPolicy"]) == "AlwaysAllow";
        let enough = number("currentHealthy") >= number("desiredHealthy") && number("desiredHealthy") > 0;
        !is_ready(pod) && (always || enough)
    };
    if healthy_enough {
        return Ok(Some(pdb.name().to_owned()));
    }
    let pdb_target = Target { resource, namespace: target.namespace.clone(), name: pdb.name().to_owned() };
    let mut change = |current: &Value| decrement_pdb(current, &target.name);
    // Write as the server: permission to evict does not imply permission to update PDBs.
    let internal = Ctx::internal(Arc::clone(&ctx.registry));
    update::apply(&internal, &pdb_target, "status", &write_options(options.dry_run), &mut change).await.map(|_| None)
}

/// Clients tell a PDB's refusal from others by this cause.
fn pdb_cause(message: String) -> Cause {
    Cause { reason: "DisruptionBudget".to_owned(), message, field: String::new() }
}

fn pdb_violation(cause: String) -> Status {
    let message = "Cannot evict pod as it would violate the pod's disruption budget.";
    let mut status = Status::too_many_requests(message, 0);
    status.details = Some(StatusDetails { causes: vec![pdb_cause(cause)], ..StatusDetails::default() });
    status
}

fn pdb_not_synced(pdb: &str) -> Status {
    let mut status = pdb_violation(format!("The disruption budget {pdb} is still being processed by the server."));
    if let Some(details) = &mut status.details {
        details.retry_after_seconds = 10;
    }
    status
}

/// Returns the PDB with one disruption consumed and the pod added to `disruptedPods`.
fn decrement_pdb(pdb: &Value, pod: &str) -> Result<Value, Status> {
    let number = |path: &[&str]| pdb.at(path).and_then(Value::as_i64).unwrap_or(0);
    let name = pdb.name();
    if number(&["status", "observedGeneration"]) < number(&["metadata", "generation"]) {
        return Err(pdb_not_synced(name));
    }
    let allowed = number(&["status", "disruptionsAllowed"]);
    let disrupted = pdb.at(&["status", "disruptedPods"]).and_then(Value::as_object).map_or(0, |pods| pods.len());
    if disrupted > DISRUPTED_PODS_MAX {
        let message = "DisruptedPods map too big - too many evictions not confirmed by PDB controller";
        let mut status = Status::forbidden(&Gvr::new("policy", "v1", "poddisruptionbudgets"), name, message);
        let cause =
            format!("The disruption budget {name} has too many evictions that its controller has not confirmed");
        status.details.get_or_insert_default().causes.push(pdb_cause(cause));
        return Err(status);
    }
    if allowed <= 0 {
        return Err(pdb_violation(violation_cause(pdb)));
    }
    let mut next = pdb.clone();
    next["status"]["disruptionsAllowed"] = (allowed - 1).into();
    next["status"]["disruptedPods"][pod] = time::now_text().into();
    if allowed == 1 {
        let observed = number(&["status", "observedGeneration"]);
        let none_left = json!({"type": "DisruptionAllowed", "status": "False", "reason": "InsufficientPods",
            "message": "", "observedGeneration": observed});
        set_condition(&mut next, none_left, &time::now_text());
    }
    Ok(next)
}

/// Explains why a PDB allows no disruption.
fn violation_cause(pdb: &Value) -> String {
    let name = pdb.name();
    let number = |field: &str| pdb.at(&["status", field]).and_then(Value::as_i64).unwrap_or(0);
    let desired = number("desiredHealthy");
    let current = number("currentHealthy");
    let conditions = pdb.at(&["status", "conditions"]).and_then(Value::as_array);
    let condition = conditions.into_iter().flatten().find(|item| item.str_at(&["type"]) == "DisruptionAllowed");
    let failure = condition.filter(|item| item.str_at(&["status"]) == "False" && !item.str_at(&["message"]).is_empty());
    let failure = failure.map(|item| (item.str_at(&["reason"]), item.str_at(&["message"])));
    match failure {
        Some(("SyncFailed", message)) => format!(
            "The disruption budget {name} does not allow evicting pods currently because it failed sync: {message}"
        ),
        _ if current <= desired => {
            format!("The disruption budget {name} needs {desired} healthy pods and has {current} currently")
        }
        Some((reason, message)) => {
            format!("The disruption budget {name} does not allow evicting pods currently ({reason}): {message}")
        }
        None => format!("The disruption budget {name} does not allow evicting pods currently"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_refusal_of_a_pdb_has_its_cause() {
        let mut overfull = json!({"status": {"disruptionsAllowed": 1}});
        for number in 0..=DISRUPTED_PODS_MAX {
            overfull["status"]["disruptedPods"][number.to_string().as_str()] = "2026-01-01T00:00:00Z".into();
        }

        for pdb in [overfull, json!({"metadata": {"generation": 2}}), json!({})] {
            let details = decrement_pdb(&pdb, "web").expect_err("a refusal").details.expect("details");
            assert_eq!(details.causes[0].reason, "DisruptionBudget");
        }
    }
}
