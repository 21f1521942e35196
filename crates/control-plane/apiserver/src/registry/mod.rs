//! One path for every resource: rows of [`resources`] say what there is, rules say what is particular, this module does it.

pub(crate) mod admit;
pub(crate) mod computed;
pub(crate) mod conversion;
pub(crate) mod create;
pub(crate) mod custom_scale;
mod custom_table;
pub(crate) mod definition;
pub(crate) mod delete;
pub(crate) mod encode;
pub(crate) mod fields;
pub(crate) mod forms;
mod lease;
pub(crate) mod list;
pub(crate) mod list_options;
pub(crate) mod objects;
pub(crate) mod options;
pub(crate) mod patch;
pub(crate) mod read;
pub(crate) mod resources;
pub(crate) mod selection;
pub(crate) mod served;
pub(crate) mod storage;
pub(crate) mod stream;
mod unimplemented;
pub(crate) mod update;
pub(crate) mod versions;
pub(crate) mod watch;

use std::sync::Arc;

use coracle_api_meta::Status;
use coracle_client::Body;
use http::{Method, Request};

use crate::admission::quota::Turns;
use crate::config::Config;
use crate::http::{Ctx, Reply, body};
use crate::{reviews, subresources};
use resources::Resource;

/// What the registry keeps between requests.
pub(crate) struct State {
    pub(crate) services: subresources::allocate::Allocator,
    /// Taken while quotas are checked and what they count is written.
    pub(crate) quotas: Turns,
    /// Taken while custom resource definitions of a group get their names.
    pub(crate) names: Turns,
    pub(crate) large: conversion::Large,
}

impl State {
    pub(crate) fn new(config: &Config) -> Self {
        Self {
            services: subresources::allocate::Allocator::new(config),
            quotas: Turns::default(),
            names: Turns::default(),
            large: conversion::Large::default(),
        }
    }
}

/// Where a request goes: the row and the names of the path.
pub(crate) struct Target {
    pub resource: Arc<Resource>,
    pub namespace: String,
    pub name: String,
}

/// Finds the row of the path and checks that the path fits its scope.
fn target(ctx: &Ctx) -> Result<Target, Status> {
    let info = &ctx.info;
    let resources = ctx.server.resources();
    let resource = resources.find(&info.group, &info.version, &info.resource).ok_or_else(Status::no_such_path)?;
    // Only what is behind a proxy has paths of its own.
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
    // All namespaces together are only read.
    if resource.namespaced && namespace.is_empty() && !matches!(info.verb.as_str(), "list" | "watch") {
        let is_collection = info.name.is_empty() && info.subresource.is_empty() && resource.custom.is_none();
        return Err(if is_collection { Status::no_such_method() } else { Status::no_such_path() });
    }
    let name = if in_path { info.name.clone() } else { String::new() };
    Ok(Target { resource, namespace, name })
}

/// A name may also come from a field selector, for authorization only.
fn path_has_name(ctx: &Ctx) -> bool {
    !matches!(ctx.info.verb.as_str(), "list" | "watch" | "deletecollection" | "create")
        || !ctx.info.subresource.is_empty()
}

/// What every answer about a deprecated kind warns of. Source: `APILifecycleDeprecated` of the kinds.
fn deprecation(resource: &Resource) -> Option<&str> {
    if let Some(custom) = &resource.custom {
        return custom.deprecated.as_deref();
    }
    match (resource.group.as_str(), resource.plural.as_str()) {
        ("", "endpoints") => Some("v1 Endpoints is deprecated in v1.33+; use discovery.k8s.io/v1 EndpointSlice"),
        ("", "componentstatuses") => Some("v1 ComponentStatus is deprecated in v1.19+"),
        _ => None,
    }
}

/// Nothing more is created of a custom resource whose definition is about to go.
fn terminating(resource: &Resource, name: &str) -> Status {
    Status::forbidden(resource.gvr(), name, "create not allowed while custom resource definition is terminating")
}

/// Answers requests about resources.
pub(crate) async fn handle(ctx: &Arc<Ctx>, request: Request<Body>) -> Result<Reply, Status> {
    let target = target(ctx)?;
    let info = &ctx.info;
    // Upstream's router has HEAD for proxies alone, and custom resources are not its concern.
    if ctx.method == Method::HEAD && info.subresource != "proxy" && target.resource.custom.is_none() {
        return Err(Status::no_such_method());
    }
    if !info.subresource.is_empty() {
        // Boxed, so that what is rare takes no room in every request.
        return Box::pin(subresources::handle(ctx, &target, request)).await;
    }
    let verb = info.verb.as_str();
    if let Some(warning) = deprecation(&target.resource) {
        ctx.warn(warning);
        ctx.annotate("k8s.io/deprecated", "true");
        ctx.server.metrics.used_deprecated(info);
    }
    // What has a name is not created by a POST to it, and a collection is not changed as a whole.
    let misplaced = match verb {
        "create" => !info.name.is_empty(),
        "update" | "patch" => info.name.is_empty(),
        // By its old path.
        "watch" => ctx.method != Method::GET,
        _ => false,
    };
    let is_named = !info.name.is_empty() && !matches!(verb, "list" | "watch");
    if misplaced || !target.resource.has_verb(verb) {
        return Err(match target.resource.custom {
            Some(_) => Status::method_not_allowed(target.resource.gvr(), verb),
            // What is only asked has no objects, and so no paths with names.
            None if is_named && !target.resource.has_verb("get") => Status::no_such_path(),
            None => Status::no_such_method(),
        });
    }
    if target.resource.group == computed::GROUP && !target.resource.stored {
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
    // Before anything is written: who cannot read the answer takes it for a failure.
    ctx.accept_of(&target.resource)?;
    // Boxed, so that reads do not carry the room that writes need.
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
