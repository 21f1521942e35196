//! The generic registry, which implements the REST verbs for every resource.
//!
//! `storage::resources` describes what is served, and `storage::objects` applies each kind's schema and strategy.
//!
//! The server decodes a request body against the schema of its kind, which finds unknown and duplicate fields, and
//! applies patches to the tree. Then come defaulting, mutating admission, resetting the fields that the request may not
//! change, validation and validating admission. An update is not rejected for an error that the stored object has too,
//! so that an object can still be changed and deleted after the rules became stricter. The object is encoded once;
//! gets, lists and watches share that buffer.
//!
//! A client may disconnect while its write waits for the disk. What the request reserved, such as a ClusterIP, a node
//! port or a CRD's names, travels with the transaction (`Transaction::guard`) and stays reserved until the store has
//! decided. A create is conditional on the version of its namespace that admission saw, and a custom resource on the
//! version of its CRD. So nothing is stored in a terminating namespace or in an outdated form.
//!
//! An established CRD becomes a row of the registry. Objects stay in the version in which they were written. A read
//! prunes and defaults them by that version's schema and converts them, in batches if a webhook is involved. The result
//! is cached with the entry for lists and watches; a single get calls the webhook again. Schemas stay unparsed until
//! they are needed.

mod admit;
pub(crate) mod components;
mod computed;
pub(crate) mod create;
pub(crate) mod delete;
pub(crate) mod delete_options;
mod deprecation;
mod guards;
pub(crate) mod internal;
mod lease;
mod list;
mod list_options;
mod node_hold;
pub(crate) mod node_tunnels;
pub(crate) mod patch;
mod read;
mod recreate;
mod retries;
mod reviews;
mod state;
mod stream;
pub(crate) mod subresources;
mod transform;
mod unimplemented;
pub(crate) mod update;
mod watch;
mod watches;

pub(crate) use state::{Ctx, Registry};

use coracle_api_meta::Status;
use coracle_client::Body;
use http::{Method, Request};

use crate::request::{Reply, body};
use crate::storage::metrics_resources;
use crate::storage::resources::Target;

/// Resolves the request's resource and checks that the path fits its scope.
fn target(ctx: &Ctx) -> Result<Target, Status> {
    let info = &ctx.info;
    let resources = ctx.registry.storage.resources();
    let resource = resources.find(&info.group, &info.version, &info.resource).ok_or_else(Status::no_such_path)?;
    // Only `proxy` accepts further path segments.
    let too_long = !info.rest.is_empty() && info.subresource != "proxy";
    if too_long || info.name.is_empty() && !info.subresource.is_empty() {
        return Err(Status::no_such_path());
    }
    let mut namespace = info.namespace.clone();
    if info.resource == "namespaces" && info.group.is_empty() {
        namespace.clear();
    }
    if !resource.namespaced && !namespace.is_empty() {
        return Err(Status::no_such_path());
    }
    let in_path = path_has_name(ctx);
    // Only list and watch work across namespaces.
    if resource.namespaced && namespace.is_empty() && !matches!(info.verb.as_str(), "list" | "watch") {
        let is_collection = info.name.is_empty() && info.subresource.is_empty() && resource.custom.is_none();
        return Err(if is_collection { Status::no_such_method() } else { Status::no_such_path() });
    }
    let name = if in_path { info.name.clone() } else { String::new() };
    Ok(Target { resource, namespace, name })
}

/// Returns whether the name came from the path. One from a field selector is only for authorization.
fn path_has_name(ctx: &Ctx) -> bool {
    !matches!(ctx.info.verb.as_str(), "list" | "watch" | "deletecollection" | "create")
        || !ctx.info.subresource.is_empty()
}

/// Handles a resource request.
pub(crate) async fn handle(ctx: &Ctx, request: Request<Body>) -> Result<Reply, Status> {
    let target = target(ctx)?;
    let info = &ctx.info;
    // Upstream's router accepts HEAD only for `proxy`. Custom resources bypass that router.
    if ctx.method == Method::HEAD && info.subresource != "proxy" && target.resource.custom.is_none() {
        return Err(Status::no_such_method());
    }
    if !info.subresource.is_empty() {
        // Boxed, so that rare paths do not enlarge every request's future.
        return Box::pin(subresources::handle(ctx, &target, request)).await;
    }
    let verb = info.verb.as_str();
    deprecation::report(ctx, &target.resource);
    // Create applies to a collection, while update and patch need a name.
    let misplaced = match verb {
        "create" => !info.name.is_empty(),
        "update" | "patch" => info.name.is_empty(),
        // Reachable through the legacy `/watch/` prefix.
        "watch" => ctx.method != Method::GET,
        _ => false,
    };
    let is_named = !info.name.is_empty() && !matches!(verb, "list" | "watch");
    if misplaced || !target.resource.has_verb(verb) {
        return Err(match target.resource.custom {
            Some(_) => Status::method_not_allowed(target.resource.gvr(), verb),
            // Create-only resources, such as reviews, have no named paths.
            None if is_named && !target.resource.has_verb("get") => Status::no_such_path(),
            None => Status::no_such_method(),
        });
    }
    if target.resource.group == metrics_resources::GROUP && !target.resource.stored {
        return Box::pin(computed::handle(ctx, &target)).await;
    }
    if !target.resource.stored {
        return Box::pin(reviews::handle(ctx, &target, request)).await;
    }
    match verb {
        "get" => return read::get(ctx, &target).await,
        "list" => return Box::pin(list::list(ctx, &target)).await,
        "watch" => return Box::pin(watch::watch(ctx, &target)).await,
        _ => {}
    }
    // Negotiate before writing: a client would take a 406 to mean that the write failed.
    ctx.accept_of(&target.resource)?;
    // Boxed below, so that reads do not carry the larger futures of writes.
    let body = body::read_whole(request.into_body()).await?;
    match verb {
        "create" => Box::pin(create::create(ctx, &target, body)).await,
        "update" => Box::pin(update::update(ctx, &target, "", body)).await,
        "patch" => Box::pin(patch::patch(ctx, &target, "", body)).await,
        "delete" => Box::pin(delete::delete(ctx, &target, body)).await,
        "deletecollection" => Box::pin(delete::collection(ctx, &target, body)).await,
        _ => Err(Status::method_not_allowed(target.resource.gvr(), verb)),
    }
}
