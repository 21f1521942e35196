//! The one place where schemas, merging and rules plug into the registry.

use std::borrow::Cow;
use std::collections::HashSet;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use coracle_api_merge as merge;
use coracle_api_meta::object::ObjectExt;
use coracle_api_meta::{FieldError, FieldPath, GroupVersion, Gvk, Status, Value};
use coracle_api_rules::{Strategy, convert, strategy, table as tables, validate_embedded};
use coracle_api_schema::crd::Compiled;
use coracle_api_schema::{self as schema, DecodeError, Decoded, Limits, Schemas, TypeId, VALUES_MAX, builtin, proto};
use coracle_json::json;
use http::StatusCode;

use super::custom_scale;
use super::options::{FieldValidation, WriteOptions};
use super::resources::Resource;
use super::versions::{Conversions, OfDefinition};
use crate::http::negotiate::{Form, JSON, PROTOBUF, YAML};
use crate::http::{Ctx, Reply, reply};
use crate::server::Server;
use crate::subresources::scale::Sent;
use crate::time;

/// Objects and lists inside each other: less than what the reader of stored objects takes.
pub(crate) const DEPTH_MAX: usize = 100;
const LIMITS: Limits =
    Limits { body_bytes_max: crate::http::body::BODY_BYTES_MAX, depth_max: DEPTH_MAX, values_max: VALUES_MAX };

/// Refuses what could be stored but not be read back. Patches of custom resources are not held to a depth before.
pub(crate) fn check_depth(object: &Value) -> Result<(), Status> {
    if object.fits(DEPTH_MAX) { Ok(()) } else { Err(too_deep()) }
}

/// Refuses an object of so many `bytes` that nobody could send back as it is: patch by patch, it gets more values than a body may have.
pub(crate) fn check_values(object: &Value, bytes: usize) -> Result<(), Status> {
    fn count(value: &Value) -> usize {
        1 + match value {
            Value::Array(items) => items.iter().map(count).sum(),
            Value::Object(fields) => fields.values().map(count).sum(),
            _ => 0,
        }
    }
    // Each takes two bytes at least.
    if bytes / 2 < VALUES_MAX || count(object) <= VALUES_MAX {
        return Ok(());
    }
    Err(Status::bad_request(format!("the object holds more than {VALUES_MAX} values")))
}

pub(crate) fn too_deep() -> Status {
    Status::bad_request(format!("the object is nested deeper than {DEPTH_MAX} levels"))
}

fn compiled(resource: &Resource) -> Option<&Compiled> {
    resource.compiled()
}

/// The types of a resource's objects.
pub(crate) fn types(resource: &Resource) -> Option<(&Schemas, TypeId)> {
    match compiled(resource) {
        Some(compiled) => Some((&compiled.schemas, compiled.root)),
        None => Some((builtin(), type_of(resource.gvk())?)),
    }
}

fn rules(resource: &Resource) -> &'static dyn Strategy {
    strategy(resource.gvk())
}

fn stored_rules(resource: &Resource) -> &'static dyn Strategy {
    strategy(&resource.storage)
}

pub(crate) fn storage_version(gvk: &Gvk) -> Gvk {
    convert::storage_version(gvk)
}

/// Of built-in kinds; custom resources are `conversion`'s.
pub(crate) fn to_served(resource: &Resource, object: &mut Value) {
    if !resource.is_storage_form() {
        convert::convert(object, resource.gvk());
    }
}

pub(crate) fn to_stored(resource: &Resource, object: &mut Value) {
    if !resource.is_storage_form() {
        convert::convert(object, &resource.storage);
    }
    if is_first_beta(resource) {
        stored_rules(resource).default(object);
    }
}

/// Claims on devices had other fields once: they are given defaults and judged in the form that they are stored in.
fn is_first_beta(resource: &Resource) -> bool {
    resource.version == "v1beta1" && resource.group == "resource.k8s.io"
}

fn judged<'v>(resource: &Resource, object: &'v Value) -> Cow<'v, Value> {
    if !is_first_beta(resource) {
        return Cow::Borrowed(object);
    }
    let mut object = object.clone();
    to_stored(resource, &mut object);
    Cow::Owned(object)
}

fn unrecognized(kind: &str, why: &dyn std::fmt::Display) -> Status {
    Status::bad_request(format!("the object provided is unrecognized (must be of type {kind}): {why}"))
}

fn decode_failed(wanted: &Gvk, error: &DecodeError) -> Status {
    match error {
        DecodeError::TooLarge { .. } => Status::too_large(error.to_string()),
        DecodeError::Syntax(_) | DecodeError::Yaml(_) => unrecognized(&wanted.kind, error),
        DecodeError::Type(_) => Status::bad_request(cannot_be_handled(wanted, error)),
    }
}

fn cannot_be_handled(wanted: &Gvk, why: &dyn std::fmt::Display) -> String {
    let kind = &wanted.kind;
    format!("{kind} in version {:?} cannot be handled as a {kind}: {why}", wanted.version)
}

fn type_of(wanted: &Gvk) -> Option<TypeId> {
    builtin().kind(wanted)
}

const SHOWN_BYTES_MAX: usize = 30;

/// The start of a body: as it is when it may be JSON, else in hexadecimal.
fn summary(body: &[u8]) -> String {
    let start = body.get(..SHOWN_BYTES_MAX).unwrap_or(body);
    let more = if body.len() > SHOWN_BYTES_MAX { " ..." } else { "" };
    match body.first() {
        None => "<empty>".to_owned(),
        Some(b'{') => format!("{}{more}", String::from_utf8_lossy(start)),
        Some(_) => format!("{}{more}", start.iter().map(|byte| format!("{byte:02x}")).collect::<String>()),
    }
}

fn decode_text(content_type: &str, body: &[u8], wanted: &Gvk) -> Result<Decoded, Status> {
    let (schemas, ty, limits) = (builtin(), type_of(wanted), LIMITS);
    let decoded = match content_type {
        PROTOBUF => {
            let value = proto::decode_as(body, limits, schemas, Some(wanted));
            return value
                .map(|value| Decoded { value, strict: Vec::new() })
                .map_err(|error| unrecognized(&wanted.kind, &error));
        }
        "" | JSON | "*/*" if proto::recognise(body) => return decode_text(PROTOBUF, body, wanted),
        "" | JSON | "*/*" => schema::decode_json(body, limits, schemas, ty),
        YAML | "application/x-yaml" | "text/yaml" => schema::decode_yaml(body, limits, schemas, ty),
        _ => return Err(Status::unsupported_media_type(&[JSON, YAML, PROTOBUF])),
    };
    decoded.map_err(|error| match error {
        _ if wanted.version.is_empty() => Status::bad_request(error.to_string()),
        DecodeError::Syntax(_) | DecodeError::Yaml(_) => {
            unrecognized(&wanted.kind, &format!("{error} ({})", summary(body)))
        }
        other => decode_failed(wanted, &other),
    })
}

/// A body that is no object of the registry, such as `DeleteOptions`.
pub(crate) fn decode_plain(content_type: &str, body: &[u8], kind: &str) -> Result<Value, Status> {
    if content_type == PROTOBUF || proto::recognise(body) {
        let fallback = Gvk::new("meta.k8s.io", "v1", kind);
        return proto::decode_as(body, LIMITS, builtin(), Some(&fallback)).map_err(|error| unrecognized(kind, &error));
    }
    decode_text(content_type, body, &Gvk::new("", "", kind)).map(|decoded| decoded.value)
}

/// The object in a body, checked to be of the wanted kind.
pub(crate) fn decode(
    ctx: &Ctx,
    content_type: &str,
    body: &[u8],
    wanted: &Gvk,
    custom: Option<&Compiled>,
    validation: FieldValidation,
) -> Result<Value, Status> {
    if custom.is_some() && (content_type == PROTOBUF || proto::recognise(body)) {
        return Err(Status::unsupported_media_type(&[JSON, YAML]));
    }
    let mut decoded = decode_text(content_type, body, wanted)?;
    let mut object = decoded.value;
    if custom.is_some() && object.is_object() && object.kind().is_empty() {
        let text = String::from_utf8_lossy(body);
        let why = format!("Object 'Kind' is missing in '{text}' ({})", summary(body));
        return Err(unrecognized(&wanted.kind, &why));
    }
    if custom.is_some() {
        check_custom_kind(&object, wanted)?;
    }
    check_kind(&mut object, wanted)?;
    if let Some(compiled) = custom {
        let more = compiled.admit(&mut object).map_err(|error| decode_failed(wanted, &error))?;
        decoded.strict.extend(more);
    }
    if let Some(error) = schema::strict_error(&decoded.strict) {
        match validation {
            FieldValidation::Strict => return Err(Status::bad_request(cannot_be_handled(wanted, &error))),
            FieldValidation::Warn => decoded.strict.into_iter().for_each(|problem| ctx.warn(problem)),
            FieldValidation::Ignore => {}
        }
    }
    ctx.trail.request(&object);
    Ok(object)
}

/// An applied configuration in YAML: partial, so nothing is defaulted.
pub(crate) fn decode_applied(
    ctx: &Ctx,
    resource: &Resource,
    body: &[u8],
    validation: FieldValidation,
) -> Result<Value, Status> {
    let wanted = resource.gvk();
    let failed = |error: DecodeError| match error {
        DecodeError::Yaml(why) => {
            Status::bad_request(format!("error decoding YAML: error converting YAML to JSON: {why}"))
        }
        other => decode_failed(wanted, &other),
    };
    // Most clients send JSON, which is read faster as what it is. YAML words what is wrong with it.
    let json = body.trim_ascii_start().starts_with(b"{").then(|| schema::decode_json(body, LIMITS, builtin(), None));
    let json = json.and_then(Result::ok).filter(|decoded| decoded.strict.is_empty());
    let decoded = match json {
        Some(decoded) => decoded,
        None => schema::decode_yaml(body, LIMITS, builtin(), None).map_err(failed)?,
    };
    let object = match decoded.value {
        Value::Null => json!({}),
        Value::Object(fields) => Value::Object(fields),
        other => {
            let what = if other.is_array() { "array" } else { "string" };
            return Err(Status::bad_request(format!(
                "error decoding YAML: error unmarshaling JSON: while decoding JSON: json: cannot unmarshal {what} into Go value of type map[string]interface {{}}"
            )));
        }
    };
    // Kind and fields are checked by the apply itself, which names unknown ones by their path.
    for problem in decoded.strict {
        match validation {
            FieldValidation::Strict => {
                let problem = format!("error converting YAML to JSON: {problem}");
                return Err(Status::bad_request(format!("error strict decoding YAML: {problem}")));
            }
            FieldValidation::Warn => {
                ctx.warn(problem.trim_start_matches("yaml: unmarshal errors:").trim_start().to_owned());
            }
            FieldValidation::Ignore => {}
        }
    }
    ctx.trail.request(&object);
    Ok(object)
}

/// JSON of no known shape, with the fields that it has twice or, in a JSON patch, should not have; the error is worded as Go's.
pub(crate) fn decode_any(body: &[u8]) -> Result<(Value, Vec<String>), String> {
    // What a JSON patch puts into an object lies two levels deeper in the patch.
    let is_patch = body.trim_ascii_start().starts_with(b"[");
    let limits = if is_patch { Limits { depth_max: DEPTH_MAX + 2, ..LIMITS } } else { LIMITS };
    let decoded = decode_within(body, limits)?;
    if !is_patch {
        return Ok((decoded.value, decoded.strict));
    }
    let mut problems = merge::json_patch_unknown_fields(&decoded.value);
    problems.extend(decoded.strict.iter().map(|problem| format!("json patch {problem}")));
    Ok((decoded.value, problems))
}

/// JSON of no known shape; the error is worded as Go's.
pub(crate) fn decode_within(body: &[u8], limits: Limits) -> Result<Decoded, String> {
    schema::decode_untyped(body, limits, builtin()).map_err(|error| match error {
        DecodeError::Syntax(error) => error,
        other => other.to_string(),
    })
}

/// Another kind is no other object, where a definition decides what there is: it is an invalid value.
/// Source: `customResourceValidator.ValidateTypeMeta`.
fn check_custom_kind(object: &Value, wanted: &Gvk) -> Result<(), Status> {
    let kind = object.kind();
    if kind == wanted.kind || object.api_version() != wanted.api_version() {
        return Ok(());
    }
    let error = FieldError::invalid(&FieldPath::new("kind"), kind, format!("must be {}", wanted.kind));
    Err(Status::invalid(&Gvk { kind: kind.to_owned(), ..wanted.clone() }, object.name(), &[error]))
}

/// Fills in kind and version where they are missing, and refuses others.
pub(crate) fn check_kind(object: &mut Value, wanted: &Gvk) -> Result<(), Status> {
    let api_version = wanted.api_version();
    if object.kind() == wanted.kind && object.api_version() == api_version {
        return Ok(());
    }
    let found = (object.kind().to_owned(), object.api_version().to_owned());
    let Some(fields) = object.as_object_mut() else { return Err(unrecognized(&wanted.kind, &"it is no object")) };
    let (kind, version) = found;
    if !kind.is_empty() && kind != wanted.kind {
        return Err(Status::bad_request(format!(
            "{kind} in version {:?} cannot be handled as a {}: converting ({}) to ({}): unknown conversion",
            version.rsplit('/').next().unwrap_or_default(),
            wanted.kind,
            kind,
            wanted.kind
        )));
    }
    if !version.is_empty() && version != api_version {
        return Err(Status::bad_request(format!(
            "the API version in the data ({version}) does not match the expected API version ({api_version})"
        )));
    }
    fields.insert("kind".to_owned(), wanted.kind.as_str().into());
    fields.insert("apiVersion".to_owned(), api_version.into());
    Ok(())
}

/// JSON bytes of an answer as protobuf; as JSON where there is no such form.
pub(crate) fn protobuf_reply(code: StatusCode, json: &Bytes) -> Result<Reply, Status> {
    let Ok(value) = Value::read(json) else { return Ok(reply::bytes(code, JSON, json.clone())) };
    match protobuf_of(&value) {
        Some(body) => Ok(reply::bytes(code, PROTOBUF, body)),
        None => Ok(reply::bytes(code, JSON, json.clone())),
    }
}

fn protobuf_of(value: &Value) -> Option<Vec<u8>> {
    let schemas = builtin();
    let Some(items) = value.get("items").and_then(Value::as_array).filter(|_| value.kind().ends_with("List")) else {
        return proto::encode(value, schemas).ok();
    };
    let list = value.gvk()?;
    let item = Gvk::new(list.group.clone(), list.version.clone(), list.kind.strip_suffix("List")?);
    let bodies: Vec<Vec<u8>> =
        items.iter().map(|object| proto::encode_body(object, schemas, &item)).collect::<Result<_, _>>().ok()?;
    let metadata = value.get("metadata").cloned().unwrap_or_default();
    let items = bodies.iter().map(Vec::as_slice);
    proto::encode_list(value.api_version(), value.kind(), &metadata, items, schemas).ok()
}

/// An object of the resource that says nothing, for bookmarks.
pub(crate) fn blank(resource: &Resource) -> Value {
    let ty = type_of(resource.gvk()).filter(|_| resource.custom.is_none());
    ty.map_or_else(|| json!({}), |ty| schema::blank(builtin(), ty))
}

/// The message of one object, as it stands in lists.
pub(crate) fn protobuf_message(resource: &Resource, object: &Value) -> Result<Vec<u8>, Status> {
    proto::encode_body(object, builtin(), resource.gvk()).map_err(Status::internal)
}

/// What comes before and after the items of a list, which take so many bytes.
pub(crate) fn protobuf_list(resource: &Resource, metadata: &Value, items: usize) -> Result<(Vec<u8>, Vec<u8>), Status> {
    let version = resource.gvk().api_version();
    proto::list_frame(&version, &resource.list_kind, metadata, items, builtin()).map_err(Status::internal)
}

pub(crate) fn protobuf_item(out: &mut Vec<u8>, message: &[u8]) {
    proto::put_list_item(out, message);
}

/// Bytes of an item whose message has so many.
pub(crate) fn protobuf_item_size(message: usize) -> usize {
    proto::list_item_size(message)
}

/// Whether answers about the resource have a protobuf form.
pub(crate) fn has_protobuf(resource: &Resource, form: Form) -> bool {
    let gvk = match form {
        Form::Whole if resource.custom.is_some() => return false,
        Form::Whole => resource.gvk(),
        Form::PartialMetadata => &Gvk::new("meta.k8s.io", "v1", "PartialObjectMetadata"),
        Form::Table => return false,
    };
    proto::encode_body(&json!({}), builtin(), gvk).is_ok()
}

/// Writes a watch frame in protobuf; false when the object cannot be.
pub(crate) fn protobuf_frame(out: &mut Vec<u8>, kind: &str, object: &Bytes) -> bool {
    let Ok(value) = Value::read(object) else { return false };
    match proto::encode_watch_event(kind, &value, builtin()) {
        Ok(frame) => {
            out.extend_from_slice(&frame);
            true
        }
        Err(_) => false,
    }
}

pub(crate) fn default(resource: &Resource, object: &mut Value) {
    if !is_first_beta(resource) {
        rules(resource).default(object);
    }
}

pub(crate) fn default_changed(resource: &Resource, new: &mut Value, old: &Value) {
    if !is_first_beta(resource) {
        rules(resource).default_changed(new, old);
    }
}

/// Kinds whose `status` is a field like any other.
fn has_plain_status(resource: &Resource) -> bool {
    resource.custom.as_ref().is_some_and(|custom| !custom.has_status)
}

fn restore_status(object: &mut Value, status: Option<Value>) {
    if let (Some(fields), Some(status)) = (object.as_object_mut(), status) {
        fields.insert("status".to_owned(), status);
    }
}

pub(crate) fn prepare_for_create(resource: &Resource, object: &mut Value) {
    let status = object.get("status").filter(|_| has_plain_status(resource)).cloned();
    rules(resource).prepare_for_create(object);
    restore_status(object, status);
}

/// The status that a client sends with a new object is dropped; what the schema says of it by default is there from the start.
/// Upstream fills it in whenever it reads. What is stored in another version gets the defaults of that one.
pub(crate) fn default_status(resource: &Resource, object: &mut Value) {
    if let Some(compiled) = compiled(resource).filter(|_| !has_plain_status(resource) && resource.is_storage_form()) {
        compiled.default_status(object);
    }
}

/// Stands for a subresource where the server itself changes an object, for a request that admission saw as it was sent.
pub(crate) const OWN: &str = "binding";

pub(crate) fn prepare_for_update(resource: &Resource, subresource: &str, new: &mut Value, old: &Value) {
    let rules = rules(resource);
    match subresource {
        OWN => {}
        "status" => rules.prepare_for_status_update(new, old),
        "" if has_plain_status(resource) => {
            let status = new.get("status").cloned();
            rules.prepare_for_update(new, old);
            if let Some(fields) = new.as_object_mut() {
                fields.shift_remove("status");
            }
            restore_status(new, status);
        }
        "" => rules.prepare_for_update(new, old),
        other => rules.prepare_for_subresource_update(other, new, old),
    }
    if resource.is("resource.k8s.io", "resourceslices") {
        stamp_taints(new);
    }
    if subresource == "status" && resource.is("", "persistentvolumes") {
        stamp_phase(new, old);
    }
}

/// A volume says since when it is in its phase, unless the client has said it. Source: `persistentvolume/strategy.go`.
fn stamp_phase(new: &mut Value, old: &Value) {
    const PHASE: [&str; 2] = ["status", "phase"];
    const SINCE: [&str; 2] = ["status", "lastPhaseTransitionTime"];
    if new.at(&PHASE) != old.at(&PHASE) && (new.at(&SINCE).is_none() || new.at(&SINCE) == old.at(&SINCE)) {
        new["status"]["lastPhaseTransitionTime"] = time::now_text().into();
    }
}

/// Taints of devices say since when they are there. Source: `SetDefaults_DeviceTaint`.
fn stamp_taints(slice: &mut Value) {
    let devices = slice.get_mut("spec").and_then(|spec| spec.get_mut("devices")).and_then(Value::as_array_mut);
    let taints = devices.into_iter().flatten().filter_map(|device| device.get_mut("taints")?.as_array_mut()).flatten();
    for taint in taints.filter(|taint| taint.is_object() && taint.get("timeAdded").is_none_or(Value::is_null)) {
        taint["timeAdded"] = time::now_text().into();
    }
}

/// Counts the changes of what an object asks for, those of admission included.
pub(crate) fn count_generation(resource: &Resource, subresource: &str, new: &mut Value, old: &Value) {
    if matches!(subresource, OWN | "status") {
        return;
    }
    rules(resource).count_generation(new, old);
    let generation = |object: &Value| object.at(&["metadata", "generation"]).and_then(Value::as_i64);
    let is_plain = subresource.is_empty() && has_plain_status(resource);
    if is_plain && new.get("status") != old.get("status") && generation(new) == generation(old) {
        new.set_meta("generation", generation(old).unwrap_or_default() + 1);
    }
}

/// The kind that findings are about: events are those of the core group, whichever way they came.
pub(crate) fn shown_kind(resource: &Resource) -> Gvk {
    if resource.is("events.k8s.io", "events") { Gvk::new("", "v1", "Event") } else { resource.gvk().clone() }
}

pub(crate) fn validate_create(resource: &Resource, object: &Value) -> Vec<FieldError> {
    let mut errors = rules(resource).validate_create(&judged(resource, object));
    if let Some(compiled) = compiled(resource) {
        errors.extend(compiled.validate(object, None));
        errors.extend(validate_scale(resource, object, true));
        validate_custom(compiled, object, None, &mut errors, &mut Vec::new());
    }
    if resource.is("apiextensions.k8s.io", "customresourcedefinitions") {
        errors.extend(crate::subresources::crd::schema_errors(object, None));
    }
    errors
}

fn validate_scale(resource: &Resource, object: &Value, spec: bool) -> Vec<FieldError> {
    let scale = resource.custom.as_ref().and_then(|custom| custom.scale.as_ref());
    scale.map(|scale| custom_scale::validate(scale, object, spec)).unwrap_or_default()
}

/// What holds beyond the schema: for the objects inside a custom one, and its rules.
fn validate_custom(
    compiled: &Compiled,
    object: &Value,
    old: Option<&Value>,
    errors: &mut Vec<FieldError>,
    warnings: &mut Vec<String>,
) {
    for (path, inner) in compiled.embedded(object) {
        errors.extend(validate_embedded(inner, &path));
    }
    errors.extend(compiled.validate_rules(object, old, errors, warnings));
}

pub(crate) fn validate_update(
    ctx: &Ctx,
    resource: &Resource,
    subresource: &str,
    new: &Value,
    old: &Value,
) -> Vec<FieldError> {
    let rules = rules(resource);
    let (own_new, own_old) = (judged(resource, new), judged(resource, old));
    let (new, old) = (&*own_new, &*own_old);
    let mut errors = match subresource {
        OWN => return Vec::new(),
        "" => rules.validate_update(new, old),
        "status" => rules.validate_status_update(new, old),
        other => rules.validate_subresource_update(other, new, old),
    };
    if let Some(compiled) = compiled(resource) {
        let mut warnings = Vec::new();
        if subresource == "status" {
            errors.extend(compiled.validate_status(new, old));
            errors.extend(validate_scale(resource, new, false));
            errors.extend(compiled.validate_rules(new, Some(old), &errors, &mut warnings));
        } else {
            errors.extend(compiled.validate(new, Some(old)));
            errors.extend(validate_scale(resource, new, true));
            validate_custom(compiled, new, Some(old), &mut errors, &mut warnings);
        }
        warnings.into_iter().for_each(|warning| ctx.warn(warning));
    }
    let has_schemas = subresource.is_empty() && resource.is("apiextensions.k8s.io", "customresourcedefinitions");
    if has_schemas && new.get("spec") != old.get("spec") {
        errors.extend(crate::subresources::crd::schema_errors(new, Some(old)));
        errors.extend(crate::subresources::crd::bundle_error(new, old));
    }
    errors
}

/// Owners that are there twice are there once. Source: `dedupOwnerReferencesAndAddWarning`.
pub(crate) fn dedup_owners(ctx: &Ctx, object: &mut Value, admitted: bool) {
    let owners = object.meta_mut().and_then(|meta| meta.get_mut("ownerReferences"));
    let Some(owners) = owners.and_then(Value::as_array_mut) else { return };
    if owners.len() < 2 {
        return;
    }
    let (mut seen, mut twice) = (HashSet::new(), Vec::new());
    owners.retain(|owner| {
        let is_new = seen.insert(owner.clone());
        if !is_new {
            twice.push(owner.get("uid").and_then(Value::as_str).unwrap_or_default().to_owned());
        }
        is_new
    });
    if twice.is_empty() {
        return;
    }
    let when = if admitted { " after mutating admission happens" } else { "" };
    ctx.warn(format!(
        ".metadata.ownerReferences contains duplicate entries{when}; API server dedups owner references in 1.20+, and may \
         reject such requests as early as 1.24; please fix your requests; duplicate UID(s) observed: {}",
        twice.join(", ")
    ));
}

/// Custom resources may have finalizers that built-in ones are refused for. Source: `validateKubeFinalizerName` of apiextensions.
fn finalizer_warnings(new: &Value, old: Option<&Value>) -> Vec<String> {
    fn bare(object: &Value) -> std::collections::BTreeSet<&str> {
        let all = object.at(&["metadata", "finalizers"]).and_then(Value::as_array).into_iter().flatten();
        let is_bare =
            |name: &&str| !name.contains('/') && !["orphan", "foregroundDeletion", "kubernetes"].contains(name);
        all.filter_map(Value::as_str).filter(is_bare).collect()
    }
    let warn = |name: &&str| {
        let path = if name.contains('.') { " including a path (/)" } else { "" };
        format!(
            "metadata.finalizers: {name:?}: prefer a domain-qualified finalizer name{path} to avoid accidental conflicts with \
             other finalizer writers"
        )
    };
    bare(new).difference(&old.map(bare).unwrap_or_default()).map(warn).collect()
}

/// Of a new object, or of a change that came through `subresource`.
pub(crate) fn warnings(resource: &Resource, subresource: &str, new: &Value, old: Option<&Value>) -> Vec<String> {
    let rules = rules(resource);
    let mut warnings = match (subresource, old) {
        (_, None) => rules.warnings_on_create(new),
        ("" | "scale", Some(old)) => rules.warnings_on_update(new, old),
        ("status", _) => rules.warnings_on_status_update(new),
        _ => Vec::new(),
    };
    if subresource.is_empty() && resource.is("apiextensions.k8s.io", "customresourcedefinitions") {
        warnings.extend(crate::subresources::crd::warnings(new, old));
    }
    if subresource.is_empty() && resource.custom.is_some() {
        warnings.extend(finalizer_warnings(new, old));
    }
    if resource.is("", "secrets") && has_other_key(new) {
        warnings.push("tls: private key does not match public key".to_owned());
    }
    warnings
}

/// Whether the key in a secret for TLS is not the one of the certificate beside it.
fn has_other_key(secret: &Value) -> bool {
    let pem = |name: &str| String::from_utf8(STANDARD.decode(secret.str_at(&["data", name])).ok()?).ok();
    let fits = || coracle_pki::key_fits(&pem("tls.crt")?, &pem("tls.key")?).ok();
    secret.str_at(&["type"]) == "kubernetes.io/tls" && fits() == Some(false)
}

pub(crate) fn allows_create_on_update(resource: &Resource) -> bool {
    rules(resource).allow_create_on_update()
}

pub(crate) fn allows_unconditional_update(resource: &Resource) -> bool {
    rules(resource).allow_unconditional_update()
}

pub(crate) fn orphans_dependents(resource: &Resource) -> bool {
    rules(resource).orphans_dependents()
}

/// Seconds until a deletion is final.
pub(crate) fn grace_seconds(resource: &Resource, object: &Value, asked: Option<i64>) -> i64 {
    let rules = rules(resource);
    if rules.graceful_deletion() { rules.grace_seconds(object, asked) } else { 0 }
}

/// The name that a selectable field has in storage, or `None` when it cannot be selected by.
pub(crate) fn selectable_field(resource: &Resource, field: &str) -> Option<String> {
    if let Some(custom) = &resource.custom {
        let own = custom.selectable.iter().any(|own| own == field);
        let known = own || field == "metadata.name" || (resource.namespaced && field == "metadata.namespace");
        return known.then(|| field.to_owned());
    }
    if !rules(resource).selectable_fields().contains(&field) {
        return None;
    }
    let stored = match (resource.plural.as_str(), field) {
        ("events", "reportingController") => "reportingComponent".to_owned(),
        ("events", _) => field.replacen("regarding.", "involvedObject.", 1),
        ("namespaces", "name") => "metadata.name".to_owned(),
        _ => field.to_owned(),
    };
    Some(stored)
}

/// What is said of a field that cannot be selected by. Source: the field label conversions of each kind.
pub(crate) fn not_selectable(resource: &Resource, field: &str) -> String {
    match (resource.group.as_str(), resource.plural.as_str()) {
        ("batch", "jobs") => format!("field label {field:?} not supported for Job"),
        ("resource.k8s.io", "resourceslices") => {
            format!("field label not supported for {}, Kind=ResourceSlice: {field}", resource.gvk().api_version())
        }
        ("certificates.k8s.io" | "events.k8s.io", _)
        | ("", "pods" | "nodes" | "replicationcontrollers" | "events" | "namespaces" | "secrets" | "services") => {
            format!("field label not supported: {field}")
        }
        _ if resource.custom.is_some() => format!("field label not supported: {field}"),
        _ => format!("{field:?} is not a known field selector: only \"metadata.name\", \"metadata.namespace\""),
    }
}

/// Selectable fields other than name and namespace, with their values.
pub(crate) fn selectable_values(resource: &Resource, object: &Value) -> Vec<(String, String)> {
    if let Some(custom) = &resource.custom {
        return custom.selectable.iter().map(|field| (field.clone(), custom_value(object, field))).collect();
    }
    let rules = stored_rules(resource);
    let fields = rules.selectable_fields().iter().filter(|field| !field.starts_with("metadata."));
    fields.map(|field| ((*field).to_owned(), rules.field_value(object, field).into_owned())).collect()
}

fn custom_value(object: &Value, field: &str) -> String {
    let path: Vec<&str> = field.split('.').collect();
    match object.at(&path) {
        Some(Value::String(text)) => text.clone(),
        Some(value @ (Value::Bool(_) | Value::Number(_))) => value.to_string(),
        _ => String::new(),
    }
}

/// Brings an object of a built-in kind to the form in which upstream reads it back from its store. Definitions of custom resources
/// and API services keep their empty lists: these two are stored as JSON.
pub(crate) fn drop_empty_lists(resource: &Resource, object: &mut Value) {
    let is_json = matches!(resource.group.as_str(), "apiextensions.k8s.io" | "apiregistration.k8s.io");
    if let Some(ty) = type_of(resource.gvk()).filter(|_| resource.custom.is_none() && !is_json) {
        schema::drop_empty_lists(object, builtin(), ty);
    }
}

/// Same but for the times in managed fields, which `new` then takes from `old`.
pub(crate) fn same(new: &mut Value, old: &Value) -> bool {
    if new.get("metadata") != old.get("metadata") {
        merge::revert_times_if_unchanged(old, new);
    }
    new == old
}

/// Which patch a body is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PatchKind {
    Json,
    Merge,
    Strategic,
    Apply,
}

/// What a patch makes of an object, and the fields in it that the kind does not have.
pub(crate) fn apply_patch(
    resource: &Resource,
    kind: PatchKind,
    patch: &Value,
    duplicates: &[String],
    current: &Value,
    validation: FieldValidation,
) -> Result<(Value, Vec<String>), Status> {
    let gvk = resource.gvk();
    let refuse = |patched: &Value, error: &str| {
        let shown = if kind == PatchKind::Strategic { go_map(patch) } else { go_json(patched) };
        invalid_patch(&shown, error)
    };
    let is_strict = validation == FieldValidation::Strict;
    let merged = || {
        let patched = match (kind, type_of(gvk)) {
            (PatchKind::Json, _) => merge::json_patch(current.clone(), patch),
            (PatchKind::Strategic, Some(ty)) => merge::strategic_merge_patch(builtin(), ty, current.clone(), patch),
            _ => merge::merge_patch(current.clone(), patch),
        };
        patched.map_err(|error| error.status())
    };
    let mut patched = merged()?;
    if let Some(compiled) = compiled(resource) {
        let shown = patched.clone();
        let found = compiled.admit(&mut patched).map_err(|error| refuse(&shown, &error.to_string()))?;
        let problems = [duplicates, &found].concat();
        return match schema::strict_error(&problems) {
            Some(error) if is_strict => Err(refuse(&shown, &error)),
            _ => Ok((patched, problems)),
        };
    }
    let Some(ty) = type_of(gvk).filter(|_| resource.custom.is_none()) else { return Ok((patched, Vec::new())) };
    let mut decoded = if schema::settle_changed(&mut patched, current, LIMITS, builtin(), ty) {
        Decoded { value: std::mem::take(&mut patched), strict: Vec::new() }
    } else {
        // What is wrong is said of the object as the patch left it.
        patched = merged()?;
        let decoded = schema::decode_value(&patched, LIMITS, builtin(), Some(ty));
        decoded.map_err(|error| refuse(&patched, &error.to_string()))?
    };
    if kind == PatchKind::Strategic {
        decoded.strict.sort();
    }
    let problems = [duplicates, &decoded.strict].concat();
    match schema::strict_error(&problems) {
        Some(error) if is_strict => Err(refuse(if patched.is_null() { &decoded.value } else { &patched }, &error)),
        _ => Ok((decoded.value, problems)),
    }
}

/// As Go writes a patched document: keys at the top sorted, the rest as it was.
fn go_json(value: &Value) -> String {
    let mut entries: Vec<_> = value.as_object().into_iter().flatten().collect();
    entries.sort_by_key(|(key, _)| key.as_str());
    let entries: coracle_api_meta::Map = entries.into_iter().map(|(key, value)| (key.clone(), value.clone())).collect();
    Value::Object(entries).to_string()
}

/// As Go's `%v` shows maps: `map[data:map[b:6]]`.
fn go_map(value: &Value) -> String {
    match value {
        Value::Object(fields) => {
            let mut entries: Vec<_> = fields.iter().collect();
            entries.sort_by_key(|(key, _)| key.as_str());
            let entries: Vec<String> =
                entries.into_iter().map(|(key, value)| format!("{key}:{}", go_map(value))).collect();
            format!("map[{}]", entries.join(" "))
        }
        Value::Array(items) => format!("[{}]", items.iter().map(go_map).collect::<Vec<_>>().join(" ")),
        Value::String(text) => text.clone(),
        Value::Null => "<nil>".to_owned(),
        other => other.to_string(),
    }
}

fn invalid_patch(shown: &str, why: &str) -> Status {
    let error = FieldError::invalid(&FieldPath::new("patch"), shown, why);
    Status::invalid(&Gvk::default(), "", &[error])
}

/// The fields that a write may own.
fn field_filter(resource: &Resource, subresource: &str) -> merge::FieldFilter {
    let only = rules(resource).only_fields(subresource);
    if !only.is_empty() {
        let element = |part: &str| (part != "*").then(|| merge::PathElement::field(part));
        return merge::FieldFilter::Only(only.iter().map(|path| path.split('.').map(element).collect()).collect());
    }
    let reset: &[&str] = if has_plain_status(resource) { &[] } else { rules(resource).reset_fields(subresource) };
    if reset.is_empty() {
        return merge::FieldFilter::All;
    }
    let paths: Vec<Vec<&str>> = reset.iter().map(|path| path.split('.').collect()).collect();
    let paths: Vec<&[&str]> = paths.iter().map(Vec::as_slice).collect();
    merge::FieldFilter::Except(merge::FieldSet::of_fields(&paths))
}

/// Calls `with` with the keeper of managed fields for one request.
fn with_manager<T>(
    resource: &Resource,
    subresource: &str,
    conversions: &Conversions,
    with: impl FnOnce(&merge::FieldManager<'_>) -> T,
) -> T {
    let gvk = resource.gvk();
    let (schemas, ty) = match compiled(resource) {
        Some(compiled) => (compiled.schemas.as_ref(), Some(compiled.root)),
        None => (builtin(), type_of(gvk)),
    };
    let filter = field_filter(resource, subresource);
    let of_definition = resource.custom.as_deref().map(|custom| OfDefinition { custom, conversions });
    let built_in = BuiltIn(resource);
    let versions: &dyn merge::Versions = match &of_definition {
        Some(of_definition) => of_definition,
        None => &built_in,
    };
    let time = time::now_text();
    with(&merge::FieldManager { schemas, ty, gvk, subresource, filter: &filter, versions, time: &time })
}

/// Objects of a built-in kind at its other versions, which may have other fields.
struct BuiltIn<'r>(&'r Resource);

impl merge::Versions for BuiltIn<'_> {
    fn convert(&self, object: &Value, api_version: &str) -> Option<merge::Converted<'_>> {
        let GroupVersion { group, version } = GroupVersion::parse(api_version)?;
        let gvk = Gvk { group, version, kind: self.0.kind.clone() };
        // Betas of old have the fields that there are now.
        let own = || type_of(self.0.gvk()).filter(|_| gvk.group == self.0.group);
        let ty = type_of(&gvk).or_else(own)?;
        let mut object = object.clone();
        convert::convert(&mut object, &gvk);
        Some(merge::Converted { object, schemas: builtin(), ty: Some(ty) })
    }
}

/// Server-side apply: the live object (null when there is none) with the applied configuration merged in. It counts once
/// `conversions` have nothing more to ask for.
pub(crate) fn apply(
    resource: &Resource,
    live: &Value,
    applied: &Value,
    subresource: &str,
    options: &WriteOptions,
    conversions: &Conversions,
) -> Result<Value, Status> {
    let live = (!live.is_null()).then_some(live);
    let apply = |manager: &merge::FieldManager<'_>| manager.apply(live, applied, &options.field_manager, options.force);
    let merged = || with_manager(resource, subresource, conversions, apply).map_err(|error| error.status());
    let mut object = merged()?;
    if let Some(compiled) = compiled(resource) {
        compiled.default(&mut object);
        object.meta_mut().into_iter().for_each(|metadata| metadata.retain(|_, value| !value.is_null()));
    }
    let Some(ty) = type_of(resource.gvk()).filter(|_| resource.custom.is_none()) else { return Ok(object) };
    // Nulls and empty fields become what the typed object has.
    if let Some(live) = live {
        // The entries were just written as they are to be.
        let entries = object.meta_mut().and_then(|meta| meta.shift_remove("managedFields"));
        if schema::settle_changed(&mut object, live, LIMITS, builtin(), ty) {
            entries.into_iter().for_each(|entries| object.set_meta("managedFields", entries));
            return Ok(object);
        }
        object = merged()?;
    }
    schema::normalise(&object, builtin(), ty).map_err(|error| Status::failure(500, "", error.to_string()))
}

/// Notes in `managedFields` who owns what after a write.
pub(crate) async fn track(
    server: &Server,
    resource: &Resource,
    old: Option<&Value>,
    new: &mut Value,
    subresource: &str,
    options: &WriteOptions,
) {
    let subresource = if subresource == OWN { "" } else { subresource };
    let conversions = Conversions::default();
    let track = |new: &mut Value| {
        with_manager(resource, subresource, &conversions, |manager| manager.update(old, new, &options.field_manager));
    };
    if resource.custom.as_ref().is_none_or(|custom| custom.definition.webhook.is_none()) {
        return track(new);
    }
    loop {
        let mut tracked = new.clone();
        track(&mut tracked);
        match conversions.ask(server, resource).await {
            Ok(true) => {}
            Ok(false) => {
                *new = tracked;
                return;
            }
            // The write does not fail by that. Source: `FieldManager.UpdateNoErrors`.
            Err(_) => return new.remove_meta("managedFields"),
        }
    }
}

/// What a write to `scale` makes of a Scale, with the owners of its fields.
pub(crate) fn change_scale(current: &Value, sent: &Sent, options: &WriteOptions) -> Result<Value, Status> {
    let gvk = Gvk::new("autoscaling", "v1", "Scale");
    let (schemas, ty) = (builtin(), type_of(&gvk));
    let versions = merge::OneShape { schemas, ty };
    let time = time::now_text();
    let filter = &merge::FieldFilter::All;
    let manager =
        merge::FieldManager { schemas, ty, gvk: &gvk, subresource: "scale", filter, versions: &versions, time: &time };
    let patched = match sent {
        Sent::Whole(scale) => Ok(scale.clone()),
        Sent::Patch(PatchKind::Apply, patch) => {
            let applied = manager.apply(Some(current), patch, &options.field_manager, options.force);
            return applied.map_err(|error| error.status());
        }
        Sent::Patch(PatchKind::Json, patch) => merge::json_patch(current.clone(), patch),
        Sent::Patch(_, patch) => merge::merge_patch(current.clone(), patch),
    };
    let patched = patched.map_err(|error| error.status())?;
    let decoded = schema::decode_value(&patched, LIMITS, schemas, ty);
    let mut scale = decoded.map_err(|error| invalid_patch(&go_json(&patched), &error.to_string()))?.value;
    manager.update(Some(current), &mut scale, &options.field_manager);
    Ok(scale)
}

/// Columns and rows of a table.
pub(crate) struct TableRows {
    pub columns: Value,
    pub rows: Vec<Value>,
}

pub(crate) fn table(resource: &Resource, objects: &[Value]) -> TableRows {
    if resource.custom.is_some() {
        return super::custom_table::table(resource, objects);
    }
    table_of(resource.gvk(), objects)
}

/// The table of a built-in kind.
pub(crate) fn table_of(gvk: &Gvk, objects: &[Value]) -> TableRows {
    let columns: Vec<Value> = tables::columns(gvk)
        .iter()
        .map(|column| {
            json!({"name": column.name, "type": column.kind, "format": column.format,
                "description": column.description, "priority": column.priority})
        })
        .collect();
    let now = time::now();
    let rows = objects.iter().map(|object| {
        let cells = Value::Array(tables::row(gvk, object, now));
        match tables::completion(gvk, object) {
            Some(condition) => json!({"cells": cells, "conditions": [condition]}),
            None => cells,
        }
    });
    TableRows { columns: columns.into(), rows: rows.collect() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finalizers_without_a_domain_are_warned_of_once() {
        let with = |names: &[&str]| coracle_json::json!({"metadata": {"finalizers": names}});
        let warned = finalizer_warnings(&with(&["old", "new", "orphan", "a.io/b"]), Some(&with(&["old"])));
        assert!(matches!(&warned[..], [one] if one.starts_with(r#"metadata.finalizers: "new": prefer"#)), "{warned:?}");
    }

    #[test]
    fn json_patches_are_told_of_unknown_fields_and_of_those_they_have_twice() {
        let body = br#" [{"op":"test","path":"/a","foo":1},{"op":"remove","path":"/a","path":"/b"}]"#;
        let (patch, problems) = decode_any(body).expect("a patch");
        assert_eq!(patch[1]["path"], "/b");
        assert_eq!(problems, [r#"json patch unknown field "[0].foo""#, r#"json patch duplicate field "[1].path""#]);
        let (_, problems) = decode_any(br#"{"a":1,"a":2}"#).expect("another patch");
        assert_eq!(problems, [r#"duplicate field "a""#]);
    }

    #[test]
    fn what_a_patch_moves_down_counts_with_all_its_levels() {
        let deeper = |inner: Value| (0..DEPTH_MAX * 2 / 3).fold(inner, |inner, _| json!({"a": inner}));
        let text = deeper(json!({"b": "long enough to stay unread for a while"})).to_string();
        let stored = Value::open(text.as_bytes(), "").expect("JSON");
        assert!(check_depth(&stored).is_ok());
        assert!(check_depth(&deeper(stored)).is_err());
    }
}
