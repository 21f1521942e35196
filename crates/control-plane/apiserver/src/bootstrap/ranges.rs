//! The ranges of cluster addresses: which give addresses to Services, and which stay for those that they gave.
//! Source: `pkg/controller/servicecidrs`, `pkg/registry/core/service/ipallocator/cidrallocator.go`.

use coracle_api_meta::object::ObjectExt;
use coracle_api_meta::{Status, Value};
use coracle_json::json;
use coracle_store::Store;
use ipnet::IpNet;

use super::service::NAME;
use super::{options, target_of};
use crate::http::Ctx;
use crate::registry::{Target, update};
use crate::subresources::allocate::is_usable;

pub(super) const RANGES: &str = "networking.k8s.io/servicecidrs";
const MANAGER: &str = "service-cidr-controller";
const FINALIZER: &str = "networking.k8s.io/service-cidr-finalizer";
const READY: &str = "Kubernetes Service CIDR is ready";
const IN_USE: &str =
    "There are still IPAddresses referencing the ServiceCIDR, please remove them or create a new ServiceCIDR";
/// Smaller networks have no address to give.
const HOST_BITS_MIN: u8 = 2;
/// Of IPv6, larger ones are not used either.
const HOST_BITS_MAX: u8 = 64;

fn all(store: &dyn Store) -> Vec<Value> {
    let entries = store.local_range(RANGES, "");
    entries.iter().filter_map(|entry| coracle_json::from_slice(&entry.value).ok()).collect()
}

fn networks(range: &Value) -> Vec<IpNet> {
    let list = range.at(&["spec", "cidrs"]).and_then(Value::as_array).into_iter().flatten();
    list.filter_map(|one| one.as_str()?.parse().ok()).collect()
}

fn is_leaving(range: &Value) -> bool {
    !range.meta_str("deletionTimestamp").is_empty()
}

fn conditions(range: &Value) -> &[Value] {
    range.at(&["status", "conditions"]).and_then(Value::as_array).map(Vec::as_slice).unwrap_or_default()
}

fn ready(range: &Value) -> Option<&Value> {
    conditions(range).iter().find(|condition| condition.str_at(&["type"]) == "Ready")
}

/// What addresses of new Services are from: `own`, with which the server is started, and what was added.
pub(crate) fn usable(store: &dyn Store, own: &IpNet) -> Vec<IpNet> {
    let (own, all) = (own.trunc(), all(store));
    let own_leaves = all.iter().any(|range| range.name() == NAME && is_leaving(range));
    let is_ready = |range: &&Value| ready(range).is_some_and(|ready| ready.str_at(&["status"]) == "True");
    let added = all.iter().filter(is_ready).filter(|range| !is_leaving(range)).flat_map(networks).filter(|range| {
        let bits = range.max_prefix_len() - range.prefix_len();
        range.addr().is_ipv4() == own.addr().is_ipv4()
            && (HOST_BITS_MIN..=HOST_BITS_MAX).contains(&bits)
            && *range != own
    });
    Some(own).filter(|_| !own_leaves).into_iter().chain(added).collect()
}

/// Says of each range whether it may be used, and lets those go that no Service needs any more.
pub(super) async fn keep(ctx: &Ctx) -> Result<(), Status> {
    for range in all(&*ctx.server.store) {
        let target = target_of(&ctx.server, &range)?;
        match keep_one(ctx, &target, &range).await {
            // It went meanwhile.
            Err(status) if status.code == 404 => {}
            other => other?,
        }
    }
    Ok(())
}

async fn keep_one(ctx: &Ctx, target: &Target, range: &Value) -> Result<(), Status> {
    if !is_leaving(range) {
        hold(ctx, target, range, true).await?;
        return say(ctx, target, range, ("True", "", READY)).await;
    }
    if is_needed(ctx, range) {
        return say(ctx, target, range, ("False", "Terminating", IN_USE)).await;
    }
    hold(ctx, target, range, false).await
}

/// A Service has an address that is in no other range.
fn is_needed(ctx: &Ctx, range: &Value) -> bool {
    let store = &*ctx.server.store;
    let has = |range: &Value, address| networks(range).iter().any(|network| is_usable(network, address));
    let others: Vec<Value> = all(store).into_iter().filter(|other| other.name() != range.name()).collect();
    let addresses = ctx.server.state.services.addresses(store);
    addresses.into_iter().any(|address| has(range, address) && !others.iter().any(|other| has(other, address)))
}

/// Puts the finalizer on, or takes it off.
async fn hold(ctx: &Ctx, target: &Target, range: &Value, holds: bool) -> Result<(), Status> {
    let finalizers = |range: &Value| {
        range.meta().and_then(|meta| meta.get("finalizers")).and_then(Value::as_array).cloned().unwrap_or_default()
    };
    let is_ours = |name: &Value| name.as_str() == Some(FINALIZER);
    if finalizers(range).iter().any(is_ours) == holds {
        return Ok(());
    }
    let mut change = |current: &Value| {
        let mut next = current.clone();
        let mut names: Vec<Value> = finalizers(current).into_iter().filter(|name| !is_ours(name)).collect();
        names.extend(Some(Value::from(FINALIZER)).filter(|_| holds && !is_leaving(current)));
        if names.is_empty() {
            next.remove_meta("finalizers");
        } else {
            next.set_meta("finalizers", names);
        }
        Ok(next)
    };
    update::apply(ctx, target, "", &options(MANAGER), &mut change).await.map(|_| ())
}

/// The condition `Ready`: status, reason and message.
async fn say(ctx: &Ctx, target: &Target, range: &Value, said: (&str, &str, &str)) -> Result<(), Status> {
    let is_said =
        |ready: &Value| (ready.str_at(&["status"]), ready.str_at(&["reason"]), ready.str_at(&["message"])) == said;
    if ready(range).is_some_and(is_said) {
        return Ok(());
    }
    let (status, reason, message) = said;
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
