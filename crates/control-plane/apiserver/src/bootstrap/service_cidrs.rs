//! The ServiceCIDR controller: decides which ranges allocate cluster IPs, and keeps a range while Services use it.
//! Source: `pkg/controller/servicecidrs`, `pkg/registry/core/service/ipallocator/cidrallocator.go`.

use coracle_api_meta::object::ObjectExt;
use coracle_api_meta::{Status, Value};
use coracle_json::json;

use super::service::NAME;
use crate::registry::internal::{options, target_of};
use crate::registry::subresources::allocate::is_usable;
use crate::registry::{Ctx, Registry, update};
use crate::storage::resources::Target;
use crate::storage::service_ranges::{all, conditions, is_terminating, networks, ready};

const MANAGER: &str = "service-cidr-controller";
const FINALIZER: &str = "networking.k8s.io/service-cidr-finalizer";
const READY: &str = "Kubernetes Service CIDR is ready";
const IN_USE: &str =
    "There are still IPAddresses referencing the ServiceCIDR, please remove them or create a new ServiceCIDR";

/// Returns the ranges of the default ServiceCIDR.
pub(super) fn configured(registry: &Registry) -> Vec<String> {
    registry.services.ranges().map(|range| range.to_string()).collect()
}

/// Sets each range's `Ready` condition, and releases terminating ranges that no Service needs.
pub(super) async fn reconcile(ctx: &Ctx) -> Result<(), Status> {
    for range in all(&*ctx.registry.store) {
        let target = target_of(&ctx.registry, &range)?;
        match reconcile_one(ctx, &target, &range).await {
            // Deleted concurrently.
            Err(status) if status.code == 404 => {}
            other => other?,
        }
    }
    Ok(())
}

async fn reconcile_one(ctx: &Ctx, target: &Target, range: &Value) -> Result<(), Status> {
    if !is_terminating(range) {
        add_secondary_range(ctx, target, range).await?;
        set_finalizer(ctx, target, range, true).await?;
        return set_ready(ctx, target, range, ("True", "", READY)).await;
    }
    if is_in_use(ctx, range) {
        return set_ready(ctx, target, range, ("False", "Terminating", IN_USE)).await;
    }
    set_finalizer(ctx, target, range, false).await
}

/// Extends the default ServiceCIDR of a cluster that has become dual-stack. Source: `defaultservicecidr`.
async fn add_secondary_range(ctx: &Ctx, target: &Target, range: &Value) -> Result<(), Status> {
    let config = &ctx.registry.config;
    let is_primary_only = range.name() == NAME && networks(range) == [config.service_cidr.trunc()];
    if config.secondary_service_cidr.is_none() || !is_primary_only {
        return Ok(());
    }
    let mut change = |current: &Value| {
        let mut next = current.clone();
        next["spec"]["cidrs"] = json!(configured(&ctx.registry));
        Ok(next)
    };
    update::apply(ctx, target, "", &options(MANAGER), &mut change).await.map(|_| ())
}

/// Returns whether a Service has an address that only this range contains.
fn is_in_use(ctx: &Ctx, range: &Value) -> bool {
    let store = &*ctx.registry.store;
    let has = |range: &Value, address| networks(range).iter().any(|network| is_usable(network, address));
    let others: Vec<Value> = all(store).into_iter().filter(|other| other.name() != range.name()).collect();
    let addresses = ctx.registry.services.addresses(store);
    addresses.into_iter().any(|address| has(range, address) && !others.iter().any(|other| has(other, address)))
}

/// Adds or removes the finalizer.
async fn set_finalizer(ctx: &Ctx, target: &Target, range: &Value, present: bool) -> Result<(), Status> {
    let finalizers = |range: &Value| {
        range.meta().and_then(|meta| meta.get("finalizers")).and_then(Value::as_array).cloned().unwrap_or_default()
    };
    let is_ours = |name: &Value| name.as_str() == Some(FINALIZER);
    if finalizers(range).iter().any(is_ours) == present {
        return Ok(());
    }
    let mut change = |current: &Value| {
        let mut next = current.clone();
        let mut names: Vec<Value> = finalizers(current).into_iter().filter(|name| !is_ours(name)).collect();
        names.extend(Some(Value::from(FINALIZER)).filter(|_| present && !is_terminating(current)));
        if names.is_empty() {
            next.remove_meta("finalizers");
        } else {
            next.set_meta("finalizers", names);
        }
        Ok(next)
    };
    update::apply(ctx, target, "", &options(MANAGER), &mut change).await.map(|_| ())
}

/// Sets the `Ready` condition to the given status, reason and message.
async fn set_ready(ctx: &Ctx, target: &Target, range: &Value, desired: (&str, &str, &str)) -> Result<(), Status> {
    let is_current =
        |ready: &Value| (ready.str_at(&["status"]), ready.str_at(&["reason"]), ready.str_at(&["message"])) == desired;
    if ready(range).is_some_and(is_current) {
        return Ok(());
    }
    let (status, reason, message) = desired;
    let mut change = |current: &Value| {
        let mut next = current.clone();
        let others = conditions(current).iter().filter(|condition| condition.str_at(&["type"]) != "Ready");
        let mut all: Vec<Value> = others.cloned().collect();
        all.push(json!({"type": "Ready", "status": status, "reason": reason, "message": message,
            "lastTransitionTime": crate::time::now_text()}));
        next["status"] = json!({"conditions": all});
        Ok(next)
    };
    update::apply(ctx, target, "status", &options(MANAGER), &mut change).await.map(|_| ())
}
