//! The `scale` subresource, which exposes a workload's replicas as an `autoscaling/v1` Scale.

use bytes::Bytes;
use coracle_api_merge::{ScaleMapping, scale_to_parent, scale_to_subresource};
use coracle_api_meta::object::ObjectExt;
use coracle_api_meta::{Gvk, LabelSelector, Status, Value};
use coracle_api_rules::scale;
use coracle_client::Body;
use coracle_json::json;
use http::{Request, StatusCode};

use crate::registry::update::{self, Change};
use crate::registry::{Ctx, patch, transform};
use crate::request::negotiate::{Form, content_type};
use crate::request::options::{FieldValidation, WriteOptions};
use crate::request::{Reply, body, reply};
use crate::storage::objects::{self, PatchKind, ScaleWrite};
use crate::storage::resources::{Resource, Target, object_key};
use crate::storage::{self, custom_scale};

/// Sentinel for an absent replica count while a Scale is patched.
const UNSET: i64 = i32::MIN as i64;

/// Returns the `specReplicasPath` of a custom resource.
fn spec_path(resource: &Resource) -> Option<&str> {
    Some(resource.custom.as_ref()?.scale.as_ref()?.str_at(&["specReplicasPath"]))
}

/// Returns the value at a path such as `.spec.replicas`.
fn find<'v>(object: &'v Value, path: &str) -> Option<&'v Value> {
    let path: Vec<&str> = path.split('.').filter(|part| !part.is_empty()).collect();
    if path.is_empty() { None } else { object.at(&path) }
}

/// Returns the `specReplicasPath` if a custom resource has no value there. Fails if the value is not an integer.
/// Source: `scaleFromCustomResource`.
fn missing_replicas_path<'r>(resource: &'r Resource, object: &Value) -> Result<Option<&'r str>, Status> {
    let Some(path) = spec_path(resource) else { return Ok(None) };
    match find(object, path) {
        None => Ok(Some(path)),
        Some(count) if count.as_i64().is_some() => Ok(None),
        Some(other) => Err(Status::internal(custom_scale::accessor_error(path, other, "int64"))),
    }
}

/// Returns the Scale of an object.
pub(crate) fn scale_of(resource: &Resource, object: &Value) -> Value {
    let Some(paths) = resource.custom.as_ref().and_then(|custom| custom.scale.as_ref()) else {
        return scale::get(object);
    };
    let at = |field: &str| find(object, paths.str_at(&[field])).cloned();
    let selector = match at("labelSelectorPath") {
        Some(Value::String(text)) => text,
        Some(value @ Value::Object(_)) => LabelSelector::from_value(&value).map(|s| s.to_string()).unwrap_or_default(),
        _ => String::new(),
    };
    let mut status = json!({"replicas": at("statusReplicasPath").unwrap_or_else(|| 0.into())});
    if !selector.is_empty() {
        status["selector"] = selector.into();
    }
    let fields = ["name", "namespace", "uid", "resourceVersion", "creationTimestamp"].into_iter();
    let metadata: coracle_api_meta::Map =
        fields.filter_map(|field| Some((field.to_owned(), object.at(&["metadata", field])?.clone()))).collect();
    json!({"kind": "Scale", "apiVersion": "autoscaling/v1", "metadata": metadata,
        "spec": {"replicas": at("specReplicasPath").unwrap_or_else(|| 0.into())}, "status": status})
}

/// Copies the replicas of a Scale into an object.
pub(crate) fn put_into(resource: &Resource, object: &mut Value, sent: &Value) {
    let Some(paths) = resource.custom.as_ref().and_then(|custom| custom.scale.as_ref()) else {
        scale::put_into(object, sent);
        return;
    };
    let replicas = sent.at(&["spec", "replicas"]).cloned().unwrap_or_else(|| 0.into());
    let mut field = object;
    for part in paths.str_at(&["specReplicasPath"]).split('.').filter(|part| !part.is_empty()) {
        if !field.is_object() {
            *field = json!({});
        }
        field = &mut field[part];
    }
    *field = replicas;
}

pub(super) async fn handle(ctx: &Ctx, target: &Target, request: Request<Body>) -> Result<Reply, Status> {
    let resource = &target.resource;
    let item = object_key(&target.namespace, &target.name);
    if ctx.info.verb == "get" {
        let entry = storage::load(&ctx.registry.storage, resource, &item).await?;
        let entry = entry.ok_or_else(|| Status::not_found(resource.gvr(), &target.name))?;
        let object = storage::object(resource, &entry)?;
        if let Some(path) = missing_replicas_path(resource, &object)? {
            return Err(Status::internal(format!("the spec replicas field {path:?} does not exist")));
        }
        return respond(ctx, resource, &object);
    }
    // Negotiate before writing, as for the main resource.
    ctx.accept()?;
    let body = body::read_whole(request.into_body()).await?;
    let applies = ctx.info.verb == "patch" && content_type(&ctx.headers).starts_with("application/apply-patch");
    let options =
        if ctx.info.verb == "patch" { WriteOptions::read_patch(ctx, applies)? } else { WriteOptions::read(ctx)? };
    let sent = ScaleWrite::read(ctx, resource, &body, options.validation)?;
    let mut change = ScaleChange { ctx, target, sent, options: &options };
    let bytes = update::apply(ctx, target, "scale", &options, &mut change).await?;
    respond(ctx, resource, &storage::parse(&bytes)?)
}

fn scale_kind() -> Gvk {
    Gvk::new("autoscaling", "v1", "Scale")
}

/// A write to `scale` as a [`Change`] of the parent object. Ownership of the replicas field is mapped to the Scale and
/// back.
/// Source: `apimachinery/pkg/util/managedfields/scalehandler.go`.
struct ScaleChange<'a> {
    ctx: &'a Ctx,
    target: &'a Target,
    sent: ScaleWrite,
    options: &'a WriteOptions,
}

impl Change for ScaleChange<'_> {
    fn make(&mut self, current: &Value) -> Result<Value, Status> {
        let resource = &self.target.resource;
        let owners = current.at(&["metadata", "managedFields"]);
        let paths = replica_paths(self.ctx, resource, owners);
        let parts: Vec<(&str, Vec<&str>)> = paths
            .iter()
            .map(|(version, path)| (version.as_str(), path.split('.').filter(|p| !p.is_empty()).collect()))
            .collect();
        // Check the depth before building the nested value.
        if parts.iter().any(|(_, path)| path.len() > body::DEPTH_MAX) {
            return Err(objects::too_deep());
        }
        let mappings: Vec<ScaleMapping<'_>> =
            parts.iter().map(|(api_version, path)| ScaleMapping { api_version, path }).collect();
        let missing = missing_replicas_path(resource, current)?;
        let mut before = scale_of(resource, current);
        if missing.is_some() {
            before["spec"]["replicas"] = UNSET.into();
        }
        if let Some(owned) = scale_to_subresource(owners, &mappings).map_err(Status::internal)? {
            before.set_meta("managedFields", owned);
        }
        let mut scaled = objects::within_budget(|| objects::change_scale(&before, &self.sent, self.options))??;
        update::check_name_and_namespace(self.target, &mut scaled)?;
        if let Some(path) = missing.filter(|_| scaled["spec"]["replicas"] == UNSET) {
            return Err(Status::bad_request(format!("the spec replicas field {path:?} cannot be empty")));
        }
        // A custom resource's replicas are validated under their own path, with the rest of the object.
        let errors = if self.target.resource.custom.is_some() { Vec::new() } else { scale::validate(&scaled) };
        if !errors.is_empty() {
            return Err(Status::invalid(&scale_kind(), &self.target.name, &errors));
        }
        let mut next = current.clone();
        match scaled.resource_version() {
            "" | "0" => next.remove_meta("resourceVersion"),
            version => next.set_meta("resourceVersion", version),
        }
        put_into(resource, &mut next, &scaled);
        let owned = scaled.at(&["metadata", "managedFields"]);
        match scale_to_parent(owners, owned, &resource.gvk().api_version(), &mappings).map_err(Status::internal)? {
            Some(owned) => next.set_meta("managedFields", owned),
            None => next.remove_meta("managedFields"),
        }
        Ok(next)
    }

    fn tracks_fields(&self) -> bool {
        true
    }
}

/// Returns the dotted replicas path for each version that appears in `managedFields`.
fn replica_paths(ctx: &Ctx, resource: &Resource, owners: Option<&Value>) -> Vec<(String, String)> {
    let path_of = |served: &Resource| match &served.custom {
        Some(custom) => custom.scale.as_ref().map(|scale| scale.str_at(&["specReplicasPath"]).to_owned()),
        None => Some("spec.replicas".to_owned()),
    };
    let resources = ctx.registry.storage.resources();
    let entries = owners.and_then(Value::as_array).into_iter().flatten();
    let mut versions: Vec<String> = entries.map(|entry| entry.str_at(&["apiVersion"]).to_owned()).collect();
    versions.push(resource.gvk().api_version());
    versions.sort();
    versions.dedup();
    let paths = versions.into_iter().filter_map(|api_version| {
        let version = api_version.rsplit('/').next().unwrap_or_default();
        let served = resources.find(&resource.group, version, &resource.plural)?;
        Some((api_version.clone(), path_of(&served).unwrap_or_default()))
    });
    paths.collect()
}

fn respond(ctx: &Ctx, resource: &Resource, object: &Value) -> Result<Reply, Status> {
    let accept = ctx.accept()?;
    let scale = scale_of(resource, object);
    let body = if accept.form == Form::Table {
        let metadata = transform::list_meta(&scale);
        let scales = [scale];
        let printed = objects::table_of(&scale_kind(), Default::default(), &scales);
        transform::assemble(printed, &scales, metadata, &accept, transform::Include::read(ctx)?, true)
    } else {
        scale
    };
    let bytes = Bytes::from(body.to_string());
    ctx.audit.response(&bytes);
    reply::encoded(StatusCode::OK, &accept, bytes)
}

impl ScaleWrite {
    fn read(ctx: &Ctx, resource: &Resource, body: &[u8], validation: FieldValidation) -> Result<Self, Status> {
        let content_type = content_type(&ctx.headers);
        if ctx.info.verb != "patch" {
            return objects::decode(
                ctx,
                ctx.registry.storage.version(),
                content_type,
                body,
                &scale_kind(),
                None,
                validation,
            )
            .map(Self::Whole);
        }
        let kind = patch::kind_of(resource, content_type)?;
        ctx.audit.request_bytes(body);
        if kind == PatchKind::Apply {
            return objects::decode_applied(ctx, resource, body, validation).map(|patch| Self::Patch(kind, patch));
        }
        patch::parse(kind, body).map(|(patch, _)| Self::Patch(kind, patch))
    }
}
