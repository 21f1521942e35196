//! Subresources, and the side effects of writing Services and CRDs.

pub(crate) mod allocate;
mod allocation_index;
mod binding;
mod connect;
pub(crate) mod crd;
mod eviction;
mod kubelet;
mod proxy;
mod rewrite;
pub(crate) mod scale;
mod token;
pub(crate) mod tunnel;

use coracle_api_meta::{Status, Value};
use coracle_client::Body;
use coracle_json::json;
use http::Request;

use super::{Ctx, patch, read, update};
use crate::request::{Reply, body};
use crate::storage::resources::Target;

/// Subresources whose body is the parent object.
const OF_OBJECT: [&str; 5] = ["status", "ephemeralcontainers", "resize", "approval", "finalize"];

pub(crate) async fn handle(ctx: &Ctx, target: &Target, request: Request<Body>) -> Result<Reply, Status> {
    let resource = &target.resource;
    let name = ctx.info.subresource.as_str();
    let verb = ctx.info.verb.as_str();
    let subresource = resource.subresource(name).ok_or_else(Status::no_such_path)?;
    // OPTIONS has no verb and is passed to the proxy's backend.
    let options = name == "proxy" && ctx.method == http::Method::OPTIONS && verb.is_empty();
    if !options && !subresource.verbs.iter().any(|item| item == verb) {
        return Err(match resource.custom {
            Some(_) => Status::method_not_allowed(resource.gvr(), verb),
            None => Status::no_such_method(),
        });
    }
    match name {
        _ if OF_OBJECT.contains(&name) => of_object(ctx, target, name, request).await,
        "scale" => scale::handle(ctx, target, request).await,
        "binding" => binding::pod(ctx, target, body::read_whole(request.into_body()).await?).await,
        "eviction" => eviction::handle(ctx, target, body::read_whole(request.into_body()).await?).await,
        "token" => token::handle(ctx, target, body::read_whole(request.into_body()).await?).await,
        "log" | "exec" | "attach" | "portforward" => kubelet::handle(ctx, target, request).await,
        "proxy" => proxy::handle(ctx, target, request).await,
        _ => Err(Status::no_such_path()),
    }
}

async fn of_object(ctx: &Ctx, target: &Target, name: &str, request: Request<Body>) -> Result<Reply, Status> {
    if ctx.info.verb == "get" {
        return read::get(ctx, target).await;
    }
    // Negotiate before writing, as for the main resource.
    ctx.accept_of(&target.resource)?;
    let body = body::read_whole(request.into_body()).await?;
    if ctx.info.verb == "patch" {
        return patch::patch(ctx, target, name, body).await;
    }
    update::update(ctx, target, name, body).await
}

pub(crate) use binding::collection as bind;

/// Adds or replaces a condition by type. `lastTransitionTime` becomes `now` if the status changes.
fn set_condition(object: &mut Value, mut condition: Value, now: &str) {
    if !object["status"].is_object() {
        object["status"] = json!({});
    }
    if !object["status"]["conditions"].is_array() {
        object["status"]["conditions"] = json!([]);
    }
    let Some(list) = object["status"]["conditions"].as_array_mut() else { return };
    let old = list.iter_mut().find(|item| item["type"] == condition["type"]);
    condition["lastTransitionTime"] = match &old {
        Some(old) if old["status"] == condition["status"] => old["lastTransitionTime"].clone(),
        _ => now.into(),
    };
    match old {
        Some(old) => *old = condition,
        None => list.push(condition),
    }
}
