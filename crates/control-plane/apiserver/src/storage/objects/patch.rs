//! Applies JSON, merge and strategic merge patches.

use coracle_api_merge as merge;
use coracle_api_meta::{FieldError, FieldPath, Gvk, Status, Value};
use coracle_api_schema::{self as schema, Decoded};

use super::limits::{LIMITS, within_budget};
use super::{built_in, compiled, type_of};
use crate::request::options::FieldValidation;
use crate::storage::resources::Resource;

/// The type of a patch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PatchKind {
    Json,
    Merge,
    Strategic,
    Apply,
}

/// Applies a patch. Returns the result and warnings about unknown and duplicate fields.
pub(crate) fn apply_patch(
    resource: &Resource,
    kind: PatchKind,
    patch: &Value,
    duplicates: &[String],
    current: &Value,
    validation: FieldValidation,
) -> Result<(Value, Vec<String>), Status> {
    let reject = |patched: &Value, error: &str| {
        let reported = if kind == PatchKind::Strategic { go_map(patch) } else { go_json(patched) };
        invalid_patch(&reported, error)
    };
    let is_strict = validation == FieldValidation::Strict;
    let merged = || patch_undecoded(resource, kind, patch, current);
    let mut patched = merged()?;
    if let Some(compiled) = compiled(resource) {
        let reported = patched.clone();
        let found = compiled.prune_and_default(&mut patched).map_err(|error| reject(&reported, &error.to_string()))?;
        let problems = [duplicates, &found].concat();
        return match schema::strict_error(&problems) {
            Some(error) if is_strict => Err(reject(&reported, &error)),
            _ => Ok((patched, problems)),
        };
    }
    let Some(ty) = type_of(resource) else { return Ok((patched, Vec::new())) };
    let mut decoded = if schema::normalize_changed(&mut patched, current, LIMITS, built_in(resource), ty) {
        Decoded { value: std::mem::take(&mut patched), strict_errors: Vec::new() }
    } else {
        // Patch again, so that errors describe the object before any normalization.
        patched = merged()?;
        let decoded = schema::decode_value(&patched, LIMITS, built_in(resource), Some(ty));
        decoded.map_err(|error| reject(&patched, &error.to_string()))?
    };
    if kind == PatchKind::Strategic {
        decoded.strict_errors.sort();
    }
    let problems = [duplicates, &decoded.strict_errors].concat();
    match schema::strict_error(&problems) {
        Some(error) if is_strict => Err(reject(if patched.is_null() { &decoded.value } else { &patched }, &error)),
        _ => Ok((decoded.value, problems)),
    }
}

/// Applies a patch, without decoding the result.
pub(crate) fn patch_undecoded(
    resource: &Resource,
    kind: PatchKind,
    patch: &Value,
    current: &Value,
) -> Result<Value, Status> {
    let patched = match (kind, type_of(resource)) {
        (PatchKind::Json, _) => merge::json_patch(current.clone(), patch),
        (PatchKind::Strategic, Some(ty)) => {
            within_budget(|| merge::strategic_merge_patch(built_in(resource), ty, current.clone(), patch))?
        }
        _ => merge::merge_patch(current.clone(), patch),
    };
    patched.map_err(|error| error.status())
}

/// Formats a patched document as Go does, with only the top-level keys sorted.
pub(super) fn go_json(value: &Value) -> String {
    let mut entries: Vec<_> = value.as_object().into_iter().flatten().collect();
    entries.sort_by_key(|(key, _)| key.as_str());
    let entries: coracle_api_meta::Map = entries.into_iter().map(|(key, value)| (key.clone(), value.clone())).collect();
    Value::Object(entries).to_string()
}

/// Formats a value as Go's `%v` does: `map[data:map[b:6]]`.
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

pub(super) fn invalid_patch(reported: &str, message: &str) -> Status {
    let error = FieldError::invalid(&FieldPath::new("patch"), reported, message);
    Status::invalid(&Gvk::default(), "", &[error])
}
