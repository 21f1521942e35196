//! Decodes request bodies from JSON, YAML and protobuf.

use coracle_api_merge as merge;
use coracle_api_meta::object::ObjectExt;
use coracle_api_meta::{FieldError, FieldPath, Gvk, KubeVersion, Status, Value};
use coracle_api_schema::crd::CompiledSchema;
use coracle_api_schema::{self as schema, DecodeError, Decoded, Limits, builtin, proto};
use coracle_json::json;
use data_encoding::HEXLOWER;

use super::limits::LIMITS;
use crate::request::RequestCtx;
use crate::request::body::{DEPTH_MAX, decode_within};
use crate::request::negotiate::{JSON, PROTOBUF, YAML};
use crate::request::options::FieldValidation;
use crate::storage::resources::Resource;

fn unrecognized(kind: &str, message: &dyn std::fmt::Display) -> Status {
    Status::bad_request(format!("the object provided is unrecognized (must be of type {kind}): {message}"))
}

fn decode_failed(expected: &Gvk, error: &DecodeError) -> Status {
    match error {
        DecodeError::TooLarge { .. } => Status::too_large(error.to_string()),
        DecodeError::Syntax(_) | DecodeError::Yaml(_) => unrecognized(&expected.kind, error),
        DecodeError::Type(_) => Status::bad_request(cannot_be_handled(expected, error)),
    }
}

fn cannot_be_handled(expected: &Gvk, message: &dyn std::fmt::Display) -> String {
    let kind = &expected.kind;
    format!("{kind} in version {:?} cannot be handled as a {kind}: {message}", expected.version)
}

const SUMMARY_BYTES_MAX: usize = 30;

/// Returns the start of a body for error messages: as text if it looks like JSON, otherwise in hexadecimal.
fn summary(body: &[u8]) -> String {
    let start = body.get(..SUMMARY_BYTES_MAX).unwrap_or(body);
    let more = if body.len() > SUMMARY_BYTES_MAX { " ..." } else { "" };
    match body.first() {
        None => "<empty>".to_owned(),
        Some(b'{') => format!("{}{more}", String::from_utf8_lossy(start)),
        Some(_) => format!("{}{more}", HEXLOWER.encode(start)),
    }
}

fn decode_text(schemas: &schema::Schemas, content_type: &str, body: &[u8], expected: &Gvk) -> Result<Decoded, Status> {
    let ty = schemas.kind(expected);
    let limits = LIMITS;
    let decoded = match content_type {
        PROTOBUF => {
            let value = proto::decode_as(body, limits, schemas, Some(expected));
            return value
                .map(|value| Decoded { value, strict_errors: Vec::new() })
                .map_err(|error| unrecognized(&expected.kind, &error));
        }
        "" | JSON | "*/*" if proto::is_protobuf(body) => return decode_text(schemas, PROTOBUF, body, expected),
        "" | JSON | "*/*" => schema::decode_json(body, limits, schemas, ty),
        YAML | "application/x-yaml" | "text/yaml" => schema::decode_yaml(body, limits, schemas, ty),
        _ => return Err(Status::unsupported_media_type(&[JSON, YAML, PROTOBUF])),
    };
    decoded.map_err(|error| match error {
        _ if expected.version.is_empty() => Status::bad_request(error.to_string()),
        DecodeError::Syntax(_) | DecodeError::Yaml(_) => {
            unrecognized(&expected.kind, &format!("{error} ({})", summary(body)))
        }
        other => decode_failed(expected, &other),
    })
}

/// Decodes a body that is not a stored object, such as `DeleteOptions`.
pub(crate) fn decode_plain(content_type: &str, body: &[u8], kind: &str) -> Result<Value, Status> {
    if content_type == PROTOBUF || proto::is_protobuf(body) {
        let fallback = Gvk::new("meta.k8s.io", "v1", kind);
        return proto::decode_as(body, LIMITS, builtin(), Some(&fallback)).map_err(|error| unrecognized(kind, &error));
    }
    decode_text(builtin(), content_type, body, &Gvk::new("", "", kind)).map(|decoded| decoded.value)
}

/// Decodes a request body and checks that it is of the expected kind.
pub(crate) fn decode(
    ctx: &RequestCtx,
    version: KubeVersion,
    content_type: &str,
    body: &[u8],
    expected: &Gvk,
    custom: Option<&CompiledSchema>,
    validation: FieldValidation,
) -> Result<Value, Status> {
    if custom.is_some() && (content_type == PROTOBUF || proto::is_protobuf(body)) {
        return Err(Status::unsupported_media_type(&[JSON, YAML]));
    }
    let mut decoded = decode_text(schema::builtin_of(version), content_type, body, expected)?;
    let mut object = decoded.value;
    if custom.is_some() && object.is_object() && object.kind().is_empty() {
        let text = String::from_utf8_lossy(body);
        let message = format!("Object 'Kind' is missing in '{text}' ({})", summary(body));
        return Err(unrecognized(&expected.kind, &message));
    }
    if custom.is_some() {
        check_custom_kind(&object, expected)?;
    }
    check_kind(&mut object, expected)?;
    if let Some(compiled) = custom {
        let more = compiled.prune_and_default(&mut object).map_err(|error| decode_failed(expected, &error))?;
        decoded.strict_errors.extend(more);
    }
    if let Some(error) = schema::strict_error(&decoded.strict_errors) {
        match validation {
            FieldValidation::Strict => return Err(Status::bad_request(cannot_be_handled(expected, &error))),
            FieldValidation::Warn => decoded.strict_errors.iter().for_each(|problem| warn(ctx, problem)),
            FieldValidation::Ignore => {}
        }
    }
    ctx.audit.request(&object);
    Ok(object)
}

/// Warns of an error of strict decoding. That of YAML has a heading, and then a line for each duplicate key.
fn warn(ctx: &RequestCtx, problem: &str) {
    let lines = problem.split_once('\n').map_or(problem, |(_, rest)| rest).lines();
    lines.for_each(|line| ctx.warn(line.trim_start()));
}

/// Decodes a server-side apply configuration. It is partial, so no defaults are applied.
pub(crate) fn decode_applied(
    ctx: &RequestCtx,
    resource: &Resource,
    body: &[u8],
    validation: FieldValidation,
) -> Result<Value, Status> {
    let expected = resource.gvk();
    let failed = |error: DecodeError| match error {
        DecodeError::Yaml(cause) => {
            Status::bad_request(format!("error decoding YAML: error converting YAML to JSON: {cause}"))
        }
        other => decode_failed(expected, &other),
    };
    // Most clients send JSON, which parses faster as such. On any problem, fall back to YAML for its error messages.
    let json = body.trim_ascii_start().starts_with(b"{").then(|| schema::decode_json(body, LIMITS, builtin(), None));
    let json = json.and_then(Result::ok).filter(|decoded| decoded.strict_errors.is_empty());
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
    // The apply itself checks the kind and the fields, and reports unknown fields by path.
    for problem in decoded.strict_errors {
        match validation {
            FieldValidation::Strict => {
                let problem = format!("error converting YAML to JSON: {problem}");
                return Err(Status::bad_request(format!("error strict decoding YAML: {problem}")));
            }
            FieldValidation::Warn => warn(ctx, &problem),
            FieldValidation::Ignore => {}
        }
    }
    ctx.audit.request(&object);
    Ok(object)
}

/// Decodes untyped JSON. Also returns warnings about duplicate fields and, in a JSON patch, unknown ones. Errors use
/// Go's wording.
pub(crate) fn decode_any(body: &[u8]) -> Result<(Value, Vec<String>), String> {
    // Values in a JSON patch are nested two levels deeper than in the object.
    let is_patch = body.trim_ascii_start().starts_with(b"[");
    let limits = if is_patch { Limits { depth_max: DEPTH_MAX + 2, ..LIMITS } } else { LIMITS };
    let decoded = decode_within(body, limits)?;
    if !is_patch {
        return Ok((decoded.value, decoded.strict_errors));
    }
    let mut problems = merge::json_patch_unknown_fields(&decoded.value);
    problems.extend(decoded.strict_errors.iter().map(|problem| format!("json patch {problem}")));
    Ok((decoded.value, problems))
}

/// Rejects the wrong `kind` in a custom resource, where it is an invalid value rather than a bad request.
/// Source: `customResourceValidator.ValidateTypeMeta`.
fn check_custom_kind(object: &Value, expected: &Gvk) -> Result<(), Status> {
    let kind = object.kind();
    if kind == expected.kind || object.api_version() != expected.api_version() {
        return Ok(());
    }
    let error = FieldError::invalid(&FieldPath::new("kind"), kind, format!("must be {}", expected.kind));
    Err(Status::invalid(&Gvk { kind: kind.to_owned(), ..expected.clone() }, object.name(), &[error]))
}

/// Fills in a missing `kind` and `apiVersion`, and rejects mismatching ones.
pub(crate) fn check_kind(object: &mut Value, expected: &Gvk) -> Result<(), Status> {
    let api_version = expected.api_version();
    if object.kind() == expected.kind && object.api_version() == api_version {
        return Ok(());
    }
    let found = (object.kind().to_owned(), object.api_version().to_owned());
    let Some(fields) = object.as_object_mut() else { return Err(unrecognized(&expected.kind, &"it is no object")) };
    let (kind, version) = found;
    if !kind.is_empty() && kind != expected.kind {
        return Err(Status::bad_request(format!(
            "{kind} in version {:?} cannot be handled as a {}: converting ({}) to ({}): unknown conversion",
            version.rsplit('/').next().unwrap_or_default(),
            expected.kind,
            kind,
            expected.kind
        )));
    }
    // Clients that join group and version send `/v1` for the core group.
    if !version.is_empty() && version != api_version && version != format!("{}/{}", expected.group, expected.version) {
        return Err(Status::bad_request(format!(
            "the API version in the data ({version}) does not match the expected API version ({api_version})"
        )));
    }
    fields.insert("kind".to_owned(), expected.kind.as_str().into());
    fields.insert("apiVersion".to_owned(), api_version.into());
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reports_unknown_and_duplicate_json_patch_fields() {
        let body = br#" [{"op":"test","path":"/a","foo":1},{"op":"remove","path":"/a","path":"/b"}]"#;
        let (patch, problems) = decode_any(body).expect("a patch");
        assert_eq!(patch[1]["path"], "/b");
        assert_eq!(problems, [r#"json patch unknown field "[0].foo""#, r#"json patch duplicate field "[1].path""#]);
        let (_, problems) = decode_any(br#"{"a":1,"a":2}"#).expect("another patch");
        assert_eq!(problems, [r#"duplicate field "a""#]);
    }
}
