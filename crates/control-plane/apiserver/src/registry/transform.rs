//! Transforms responses to `Table` and `PartialObjectMetadata`.
//! Source: `k8s.io/apiserver/pkg/endpoints/handlers/response.go`.

use bytes::Bytes;
use coracle_api_meta::{FieldError, FieldPath, Status, Value, reason};
use coracle_json::json;
use http::StatusCode;

use super::Ctx;
use crate::request::negotiate::{Accept, Form};
use crate::request::{Reply, reply};
use crate::storage::objects::{self, TableRows};
use crate::storage::parse;
use crate::storage::resources::Resource;

/// The `includeObject` parameter: how much of the object each table row carries.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Include {
    Metadata,
    Object,
    None,
}

impl Include {
    /// Parses the parameter, which applies only to tables. Source: `optionsForTransform`.
    pub(crate) fn read(ctx: &Ctx) -> Result<Self, Status> {
        match ctx.query.get("includeObject") {
            "" | "Metadata" => Ok(Self::Metadata),
            "Object" => Ok(Self::Object),
            "None" => Ok(Self::None),
            other => {
                let message = "must be 'Metadata', 'Object', 'None', or empty";
                let error = FieldError::invalid(&FieldPath::new("includeObject"), other, message);
                Err(Status::bad_request(format!("Unable to convert to Table as requested: {error}")))
            }
        }
    }
}

/// Rejects `PartialObjectMetadata` for a list, and `PartialObjectMetadataList` for a single object.
pub(crate) fn check_partial_metadata(accept: &Accept, resource: &Resource, is_list: bool) -> Result<(), Status> {
    if accept.form != Form::PartialMetadata || accept.of_list == is_list {
        return Ok(());
    }
    let (requested, found, kind, custom) = if is_list {
        ("PartialObjectMetadata", "a list", &resource.list_kind, "UnstructuredList")
    } else {
        ("PartialObjectMetadataList", "not a list", &resource.kind, "Unstructured")
    };
    // Upstream's message names the Go type.
    let ty = match resource.group.split('.').next() {
        _ if resource.custom.is_some() => format!("unstructured.{custom}"),
        Some("" | "events") | None => format!("core.{kind}"),
        Some(package) => format!("{package}.{kind}"),
    };
    let message = format!("you requested {requested}, but the requested object is {found} (*{ty})");
    Err(Status::failure(406, reason::NOT_ACCEPTABLE, message))
}

/// Responds with one object in the negotiated representation.
pub(crate) fn object_response(ctx: &Ctx, resource: &Resource, code: StatusCode, bytes: Bytes) -> Result<Reply, Status> {
    let accept = ctx.accept_of(resource)?;
    check_partial_metadata(&accept, resource, false)?;
    let bytes = match accept.form {
        Form::Whole => bytes,
        Form::PartialMetadata => partial(&parse(&bytes)?, &accept).to_string().into(),
        Form::Table => {
            let object = parse(&bytes)?;
            let meta = list_meta(&object);
            table(resource, &[object], meta, &accept, Include::read(ctx)?, true).to_string().into()
        }
    };
    ctx.audit.response(&bytes);
    reply::encoded(code, &accept, bytes)
}

pub(crate) fn list_meta(object: &Value) -> Value {
    json!({"resourceVersion": object.get("metadata").and_then(|meta| meta.get("resourceVersion")).cloned().unwrap_or_default()})
}

pub(crate) fn api_version(accept: &Accept) -> String {
    format!("meta.k8s.io/{}", accept.version)
}

pub(crate) fn partial(object: &Value, accept: &Accept) -> Value {
    json!({"kind": "PartialObjectMetadata", "apiVersion": api_version(accept), "metadata": object.get("metadata")})
}

/// Builds a `PartialObjectMetadataList`. Its `items` are `null` if there are none.
pub(crate) fn partial_list(items: &[Value], metadata: &Value, accept: &Accept) -> Value {
    let items: Vec<Value> = items.iter().map(|item| partial(item, accept)).collect();
    json!({
        "kind": "PartialObjectMetadataList", "apiVersion": api_version(accept),
        "metadata": metadata, "items": if items.is_empty() { Value::Null } else { items.into() },
    })
}

/// Attaches the object to its table row.
fn with_object(mut row: Value, item: Value, accept: &Accept, include: Include) -> Value {
    let object = match include {
        Include::Metadata => partial(&item, accept),
        Include::Object => item,
        Include::None => Value::Null,
    };
    if let Some(fields) = row.as_object_mut() {
        fields.insert("object".to_owned(), object);
        return row;
    }
    json!({"cells": row, "object": object})
}

/// Returns table rows for a batch of objects in a streamed list.
pub(crate) fn rows(resource: &Resource, items: Vec<Value>, accept: &Accept, include: Include) -> Vec<Value> {
    let printed = objects::table(resource, &items);
    items.into_iter().zip(printed.rows).map(|(item, row)| with_object(row, item, accept, include)).collect()
}

/// Returns the JSON of a table up to its first row.
pub(crate) fn table_start(resource: &Resource, metadata: &Value, accept: &Accept) -> String {
    let empty = table(resource, &[], metadata.clone(), accept, Include::None, true).to_string();
    empty.strip_suffix("]}").unwrap_or(&empty).to_owned()
}

/// Builds a `Table` with the given list metadata. Without `columns` the column definitions are omitted, as in watch
/// events after the first.
pub(crate) fn table(
    resource: &Resource,
    items: &[Value],
    metadata: Value,
    accept: &Accept,
    include: Include,
    columns: bool,
) -> Value {
    assemble(objects::table(resource, items), items, metadata, accept, include, columns)
}

/// Builds a `Table` from printed rows and their objects.
pub(crate) fn assemble(
    printed: TableRows,
    items: &[Value],
    metadata: Value,
    accept: &Accept,
    include: Include,
    columns: bool,
) -> Value {
    let items = items.iter().cloned();
    let rows: Vec<Value> = items.zip(printed.rows).map(|(item, row)| with_object(row, item, accept, include)).collect();
    let definitions = if columns { printed.columns } else { Value::Null };
    json!({
        "kind": "Table", "apiVersion": api_version(accept), "metadata": metadata,
        "columnDefinitions": definitions, "rows": rows,
    })
}
