//! Eviction: deletion of a pod that disruption budgets may refuse. Source: `pkg/registry/core/pod/storage/eviction.go`.

use std::sync::Arc;

use bytes::Bytes;
use coracle_api_meta::object::ObjectExt;
use coracle_api_meta::{Cause, Gvk, LabelSelector, Status, StatusDetails, Value};
use coracle_json::json;
use http::StatusCode;

use super::set_condition;
use crate::http::negotiate::content_type;
use crate::http::{Ctx, Reply, reply};
use crate::registry::admit::{Attempt, Operation};
use crate::registry::options::{DeleteOptions, FieldValidation, WriteOptions};
use crate::registry::resources::item_name;
use crate::registry::{Target, admit, create, delete, objects, storage, update};
use crate::time;

/// Pods on their way out that a budget remembers.
const DISRUPTED_PODS_MAX: usize = 2000;

/// Pods that changed meanwhile are looked at again this often. Source: `EvictionsRetry`.
const ATTEMPTS_MAX: usize = 20;

pub(super) async fn handle(ctx: &Ctx, target: &Target, body: Bytes) -> Result<Reply, Status> {
    let gvk = Gvk::new("policy", "v1", "Eviction");
    let body = in_stable_version(body);
    let mut eviction = objects::decode(ctx, content_type(&ctx.headers), &body, &gvk, None, FieldValidation::Warn)?;
    create::check_namespace(target, &mut eviction)?;
    if eviction.name() != target.name {
        return Err(Status::bad_request("name in URL does not match name in Eviction object"));
    }
    let dry_run = ctx.dry_run()?;
    check_dry_run(ctx, &eviction)?;
    let options_of = |eviction: &Value| {
        let said = eviction.get("deleteOptions").map(DeleteOptions::from_value).transpose()?.unwrap_or_default();
        Ok::<_, Status>(DeleteOptions { dry_run: said.dry_run || dry_run, is_admitted: true, ..said })
    };
    let attempt = Attempt {
        ctx,
        target,
        operation: Operation::Create,
        subresource: "eviction",
        name: &target.name,
        generate_name: "",
        old: None,
        dry_run: options_of(&eviction)?.dry_run,
    };
    admit::mutate(&attempt, &mut eviction).await?;
    // Hooks have a say in how the pod is deleted.
    let options = options_of(&eviction)?;
    admit::validate(&attempt, &eviction).await?;
    evict(ctx, target, &options).await?;
    let status = json!({"kind": "Status", "apiVersion": "v1", "metadata": {}, "status": "Success", "code": 201});
    Ok(reply::bytes(StatusCode::CREATED, "application/json", status.to_string()))
}

/// What query and body say of dry runs must not differ. Source: `propagateDryRun`.
fn check_dry_run(ctx: &Ctx, eviction: &Value) -> Result<(), Status> {
    let asked: Vec<&str> = ctx.query.all("dryRun").collect();
    let said = eviction.at(&["deleteOptions", "dryRun"]).and_then(Value::as_array).into_iter().flatten();
    let said: Vec<&str> = said.filter_map(Value::as_str).collect();
    if asked.is_empty() || said.is_empty() || asked == said {
        return Ok(());
    }
    let (asked, said) = (asked.join(" "), said.join(" "));
    let why = format!("Non-matching dry-run options in request and content: [{asked}] and [{said}]");
    Err(Status::failure(500, "", why))
}

/// Old clients still say the first beta, which has the same fields.
fn in_stable_version(body: Bytes) -> Bytes {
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
        let entry = storage::load(&ctx.server, &target.resource, &item_name(&target.namespace, &target.name)).await?;
        let entry = entry.ok_or_else(|| Status::not_found(target.resource.gvr(), &target.name))?;
        let pod = storage::object(&target.resource, &entry)?;
        if !ignores_budgets(&pod) {
            return evict_guarded(ctx, target, &pod, options).await;
        }
        // One that waits may serve in the next moment, and then its budget has a say.
        let is_waiting = pod.str_at(&["status", "phase"]) == "Pending" && pod.meta_str("deletionTimestamp").is_empty();
        match remove(ctx, target, &pod, options, is_waiting).await {
            Err(status) if status.is("Conflict") && options.resource_version.is_none() => {}
            done => return done,
        }
    }
    Err(Status::stale(target.resource.gvr(), &target.name))
}

async fn evict_guarded(ctx: &Ctx, target: &Target, pod: &Value, options: &DeleteOptions) -> Result<(), Status> {
    let unhealthy_of = ask_budget(ctx, target, pod, options).await?;
    match (remove(ctx, target, pod, options, unhealthy_of.is_some()).await, unhealthy_of) {
        (Err(status), Some(budget)) if status.is("Conflict") && options.resource_version.is_none() => {
            Err(still_processed(&budget))
        }
        (done, _) => done,
    }
}

/// Says in the pod's conditions why it ends, and deletes it; `as_it_is`: unless it changed.
async fn remove(
    ctx: &Ctx,
    target: &Target,
    pod: &Value,
    options: &DeleteOptions,
    as_it_is: bool,
) -> Result<(), Status> {
    let mut options = options.clone();
    if as_it_is && options.resource_version.is_none() {
        options.resource_version = Some(pod.resource_version().to_owned());
    }
    if !options.dry_run {
        let marked = mark(ctx, target, pod, &options).await?;
        options.resource_version = options.resource_version.map(|_| marked);
    }
    delete::delete_object(ctx, target, &options).await.map(drop)
}

/// Gives back the version that the mark makes.
async fn mark(ctx: &Ctx, target: &Target, pod: &Value, options: &DeleteOptions) -> Result<String, Status> {
    let mut change = |current: &Value| {
        if current.uid() != pod.uid() {
            return Err(Status::not_found(target.resource.gvr(), &target.name));
        }
        delete::check_preconditions(target, options, current)?;
        let mut next = current.clone();
        let why = json!({"type": "DisruptionTarget", "status": "True", "lastProbeTime": null,
            "reason": "EvictionByEvictionAPI", "message": "Eviction API: evicting"});
        set_condition(&mut next, why, &time::now_text());
        Ok(next)
    };
    let bytes = update::apply(ctx, target, objects::OWN, &write_options(false), &mut change).await?;
    Ok(storage::parse(&bytes)?.resource_version().to_owned())
}

fn write_options(dry_run: bool) -> WriteOptions {
    WriteOptions { dry_run, validation: FieldValidation::Ignore, field_manager: "coracle".to_owned(), force: false }
}

/// Pods that serve nobody.
fn ignores_budgets(pod: &Value) -> bool {
    matches!(pod.str_at(&["status", "phase"]), "Succeeded" | "Failed" | "Pending")
        || !pod.meta_str("deletionTimestamp").is_empty()
}

fn is_ready(pod: &Value) -> bool {
    let conditions = pod.at(&["status", "conditions"]).and_then(Value::as_array);
    conditions.into_iter().flatten().any(|own| own.str_at(&["type"]) == "Ready" && own.str_at(&["status"]) == "True")
}

/// Takes a disruption from the pod's budget. Gives back the name of a budget that lets the pod go for not being healthy.
async fn ask_budget(
    ctx: &Ctx,
    target: &Target,
    pod: &Value,
    options: &DeleteOptions,
) -> Result<Option<String>, Status> {
    let resource =
        ctx.server.resources().find("policy", "v1", "poddisruptionbudgets").ok_or_else(Status::no_such_path)?;
    let prefix = format!("{}/", target.namespace);
    let budgets = ctx.server.store.local_range(&resource.collection, &prefix);
    let budgets = budgets.iter().filter_map(|entry| storage::object(&resource, entry).ok());
    let covers = |budget: &Value| {
        let selector = budget.at(&["spec", "selector"]).cloned().unwrap_or_default();
        LabelSelector::from_value(&selector).is_ok_and(|selector| selector.matches(pod.labels()))
    };
    let matching: Vec<Value> = budgets.filter(covers).collect();
    let budget = match matching.as_slice() {
        [] => return Ok(None),
        [one] => one,
        _ => {
            let text =
                "This pod has more than one PodDisruptionBudget, which the eviction subresource does not support.";
            return Err(Status::failure(500, "", text));
        }
    };
    let healthy_enough = {
        let number = |field: &str| budget.at(&["status", field]).and_then(Value::as_i64).unwrap_or(0);
        let always = budget.str_at(&["spec", "unhealthyPodEvictionPolicy"]) == "AlwaysAllow";
        let enough = number("currentHealthy") >= number("desiredHealthy") && number("desiredHealthy") > 0;
        !is_ready(pod) && (always || enough)
    };
    if healthy_enough {
        return Ok(Some(budget.name().to_owned()));
    }
    let place = Target { resource, namespace: target.namespace.clone(), name: budget.name().to_owned() };
    let mut change = |current: &Value| take_one(current, &target.name);
    // Who may evict need not be one who may write budgets.
    let own = Ctx::internal(Arc::clone(&ctx.server));
    update::apply(&own, &place, "status", &write_options(options.dry_run), &mut change).await.map(|_| None)
}

fn refuse(cause: String) -> Status {
    let message = "Cannot evict pod as it would violate the pod's disruption budget.";
    let mut status = Status::too_many_requests(message, 0);
    let cause = Cause { reason: "DisruptionBudget".to_owned(), message: cause, field: String::new() };
    status.details = Some(StatusDetails { causes: vec![cause], ..StatusDetails::default() });
    status
}

fn still_processed(budget: &str) -> Status {
    let mut status = refuse(format!("The disruption budget {budget} is still being processed by the server."));
    if let Some(details) = &mut status.details {
        details.retry_after_seconds = 10;
    }
    status
}

/// The budget with one disruption less and the pod noted.
fn take_one(budget: &Value, pod: &str) -> Result<Value, Status> {
    let number = |path: &[&str]| budget.at(path).and_then(Value::as_i64).unwrap_or(0);
    let name = budget.name();
    if number(&["status", "observedGeneration"]) < number(&["metadata", "generation"]) {
        return Err(still_processed(name));
    }
    let allowed = number(&["status", "disruptionsAllowed"]);
    let disrupted = budget.at(&["status", "disruptedPods"]).and_then(Value::as_object).map_or(0, |pods| pods.len());
    if disrupted > DISRUPTED_PODS_MAX {
        return Err(Status::forbidden(
            &coracle_api_meta::Gvr::new("policy", "v1", "poddisruptionbudgets"),
            name,
            "DisruptedPods map too big - too many evictions not confirmed by PDB controller",
        ));
    }
    if allowed <= 0 {
        return Err(refuse(why_not(budget)));
    }
    let mut next = budget.clone();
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

/// Why a budget lets no pod go.
fn why_not(budget: &Value) -> String {
    let name = budget.name();
    let number = |field: &str| budget.at(&["status", field]).and_then(Value::as_i64).unwrap_or(0);
    let (desired, current) = (number("desiredHealthy"), number("currentHealthy"));
    let conditions = budget.at(&["status", "conditions"]).and_then(Value::as_array);
    let condition = conditions.into_iter().flatten().find(|own| own.str_at(&["type"]) == "DisruptionAllowed");
    let said = condition.filter(|own| own.str_at(&["status"]) == "False" && !own.str_at(&["message"]).is_empty());
    let said = said.map(|own| (own.str_at(&["reason"]), own.str_at(&["message"])));
    match said {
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
