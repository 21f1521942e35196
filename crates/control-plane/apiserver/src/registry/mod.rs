//! The generic registry, which implements the REST verbs for every resource.
//!
//! [`resources`] describes what is served, and [`objects`] applies each kind's schema and strategy.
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

pub(crate) mod admit;
pub(crate) mod computed;
pub(crate) mod conversion;
pub(crate) mod crd;
pub(crate) mod create;
pub(crate) mod custom_scale;
mod custom_table;
pub(crate) mod delete;
mod deprecation;
pub(crate) mod encode;
pub(crate) mod entry_cache;
pub(crate) mod guards;
mod lease;
pub(crate) mod list;
pub(crate) mod list_options;
pub(crate) mod node_hold;
pub(crate) mod objects;
pub(crate) mod options;
pub(crate) mod patch;
pub(crate) mod read;
pub(crate) mod resources;
pub(crate) mod retries;
pub(crate) mod runtime_config;
pub(crate) mod selection;
pub(crate) mod storage;
pub(crate) mod stream;
pub(crate) mod transform;
mod unimplemented;
pub(crate) mod update;
pub(crate) mod versions;
pub(crate) mod watch;

use std::sync::Arc;

use coracle_api_meta::Status;
use coracle_client::Body;
use http::{Method, Request};

use crate::admission::quota::KeyedLocks;
use crate::config::Config;
use crate::http::{Ctx, Reply, body};
use crate::{reviews, subresources};
use resources::Resource;

/// Registry state shared between requests.
pub(crate) struct State {
    pub(crate) services: subresources::allocate::Allocator,
    /// Per-namespace locks, held from the quota check until the write is committed.
    pub(crate) quotas: KeyedLocks,
    /// Per-group locks, held while a CRD claims its names.
    pub(crate) names: KeyedLocks,
    pub(crate) large: conversion::OversizedCache,
}

impl State {
    pub(crate) fn new(config: &Config) -> Self {
        Self {
            services: subresources::allocate::Allocator::new(config),
            quotas: KeyedLocks::default(),
            names: KeyedLocks::default(),
            large: conversion::OversizedCache::default(),
        }
    }
}

/// The resource, namespace and name that a request addresses.
pub(crate) struct Target {
    pub resource: Arc<Resource>,
    pub namespace: String,
    pub name: String,
}

/// Resolves the request's resource and checks that the path fits its scope.
fn target(ctx: &Ctx) -> Result<Target, Status> {
    let info = &ctx.info;
    let resources = ctx.server.resources();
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

/// Returns the error for creating a custom resource whose CRD is terminating.
fn crd_terminating(resource: &Resource, name: &str) -> Status {
    Status::forbidden(resource.gvr(), name, "create not allowed while custom resource definition is terminating")
}

/// Handles a resource request.
pub(crate) async fn handle(ctx: &Arc<Ctx>, request: Request<Body>) -> Result<Reply, Status> {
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
