//! The `patch` verb: JSON patch, merge patch, strategic merge patch and server-side apply.
//! Source: `k8s.io/apiserver/pkg/endpoints/handlers/patch.go`.

use std::sync::Arc;

use bytes::Bytes;
use coracle_api_meta::object::ObjectExt;
use coracle_api_meta::{Status, Value};
use http::StatusCode;

use super::update::{self, Change};
use super::{Ctx, create, transform};
use crate::request::Reply;
use crate::request::negotiate::content_type;
use crate::request::options::{FieldValidation, WriteOptions};
use crate::storage;
use crate::storage::objects::{self, PatchKind};
use crate::storage::resources::{Resource, Target, object_key};
use crate::storage::versions::Conversions;

const ACCEPTED: [&str; 4] = [
    "application/json-patch+json",
    "application/merge-patch+json",
    "application/apply-patch+yaml",
    "application/strategic-merge-patch+json",
];

/// How often an apply starts again because its object was deleted.
const APPLY_ATTEMPTS_MAX: usize = 16;

pub(crate) fn kind_of(resource: &Resource, content_type: &str) -> Result<PatchKind, Status> {
    let unknown = || match resource.custom {
        Some(_) => Status::unsupported_media_type(&ACCEPTED[..3]),
        // Upstream's router rejects this before it reaches the handler.
        None => Status::failure(415, coracle_api_meta::reason::UNSUPPORTED_MEDIA_TYPE, "415: Unsupported Media Type"),
    };
    let kind = match content_type {
        "application/json-patch+json" => PatchKind::Json,
        "application/merge-patch+json" => PatchKind::Merge,
        "application/strategic-merge-patch+json" => PatchKind::Strategic,
        "application/apply-patch+yaml" | "application/apply-patch+json" => PatchKind::Apply,
        _ => return Err(unknown()),
    };
    if kind == PatchKind::Strategic && resource.custom.is_some() {
        return Err(unknown());
    }
    Ok(kind)
}

/// Parses a patch, and returns it with warnings about its fields.
pub(crate) fn parse(kind: PatchKind, body: &[u8]) -> Result<(Value, Vec<String>), Status> {
    let (value, duplicates) = objects::decode_any(body).map_err(|error| {
        let prefix = if kind == PatchKind::Strategic { "" } else { "error decoding patch: " };
        Status::bad_request(format!("{prefix}{error}"))
    })?;
    let value = if kind == PatchKind::Strategic && value.is_null() { coracle_json::json!({}) } else { value };
    Ok((value, duplicates))
}

/// A patch as a [`Change`].
struct PatchChange<'a> {
    ctx: &'a Ctx,
    resource: &'a Resource,
    kind: PatchKind,
    patch: Value,
    duplicates: Vec<String>,
    target: &'a Target,
    subresource: &'a str,
    options: &'a WriteOptions,
    conversions: Arc<Conversions>,
}

impl Change for PatchChange<'_> {
    fn make(&mut self, current: &Value) -> Result<Value, Status> {
        if self.kind == PatchKind::Apply {
            let subresource = self.subresource;
            let conversions = &self.conversions;
            let mut applied =
                objects::apply(self.resource, current, &self.patch, subresource, self.options, conversions)?;
            update::check_name_and_namespace(self.target, &mut applied)?;
            return Ok(applied);
        }
        let (mut patched, problems) = objects::apply_patch(
            self.resource,
            self.kind,
            &self.patch,
            &self.duplicates,
            current,
            self.options.validation,
        )?;
        if self.options.validation == FieldValidation::Warn {
            problems.into_iter().for_each(|problem| self.ctx.warn(problem));
        }
        update::check_name_and_namespace(self.target, &mut patched)?;
        objects::check_kind(&mut patched, self.resource.gvk())?;
        Ok(patched)
    }

    fn with_empty_lists(&self, current: &Value) -> Option<Value> {
        let has_any = self.resource.custom.is_none() && coracle_api_schema::has_empty_list(&self.patch);
        has_any.then(|| objects::patch_undecoded(self.resource, self.kind, &self.patch, current).ok()).flatten()
    }

    fn checks_uid(&self) -> bool {
        false
    }

    fn tracks_fields(&self) -> bool {
        self.kind == PatchKind::Apply
    }

    fn conversions(&mut self) -> Option<Arc<Conversions>> {
        if self.kind != PatchKind::Apply {
            return None;
        }
        self.conversions = Arc::default();
        Some(Arc::clone(&self.conversions))
    }
}

pub(crate) async fn patch(ctx: &Ctx, target: &Target, subresource: &str, body: Bytes) -> Result<Reply, Status> {
    let resource = &target.resource;
    let kind = kind_of(resource, content_type(&ctx.headers))?;
    let options = WriteOptions::read_patch(ctx, kind == PatchKind::Apply)?;
    ctx.audit.request_bytes(&body);
    let (patch, duplicates) = match kind {
        PatchKind::Apply => (objects::decode_applied(ctx, resource, &body, options.validation)?, Vec::new()),
        _ => parse(kind, &body)?,
    };
    let conversions = Arc::default();
    let mut change =
        PatchChange { ctx, resource, kind, patch, duplicates, target, subresource, options: &options, conversions };

    let may_create = kind == PatchKind::Apply && subresource.is_empty();
    let item = object_key(&target.namespace, &target.name);
    for _ in 0..APPLY_ATTEMPTS_MAX {
        if may_create && !storage::exists(&ctx.registry.storage, resource, &item) {
            match Box::pin(apply_new(ctx, target, &change.patch, &options)).await {
                Err(status) if status.is("AlreadyExists") => {}
                other => return other,
            }
        }
        match update::apply(ctx, target, subresource, &options, &mut change).await {
            // The object was deleted meanwhile.
            Err(status) if may_create && status == Status::not_found(resource.gvr(), &target.name) => {}
            other => return transform::object_response(ctx, resource, StatusCode::OK, other?),
        }
    }
    Err(Status::stale(resource.gvr(), &target.name))
}

/// Creates an object by server-side apply.
async fn apply_new(ctx: &Ctx, target: &Target, patch: &Value, options: &WriteOptions) -> Result<Reply, Status> {
    if !patch.uid().is_empty() {
        let message = format!(
            "uid mismatch: the provided object specified uid {}, and no existing object was found",
            patch.uid()
        );
        return Err(Status::conflict(target.resource.gvr(), &target.name, &message));
    }
    ctx.registry.authorizer.authorize_create(&*ctx.registry.store, ctx).await?;
    let mut object = objects::apply(&target.resource, &Value::Null, patch, "", options, &Conversions::default())?;
    object.remove_meta("resourceVersion");
    update::check_name_and_namespace(target, &mut object)?;
    let bytes = create::create_applied(ctx, target, object, options).await?;
    transform::object_response(ctx, &target.resource, StatusCode::CREATED, bytes)
}
