//! Validates a CRD's schemas and the CA of its conversion webhook.

use std::collections::BTreeSet;

use base64::Engine;
use coracle_api_meta::object::ObjectExt;
use coracle_api_meta::{FieldError, FieldPath, KubeVersion, Value};
use coracle_api_schema::{Capped as _, crd as schema};

use super::crd::versions;
use super::crd_resources::has_condition;
use crate::outgoing;

/// Validates the schemas of a CRD.
pub(crate) fn schema_errors(kubernetes: KubeVersion, crd: &Value, old: Option<&Value>) -> Vec<FieldError> {
    let before = old.map(versions).unwrap_or_default();
    let versions = versions(crd);
    let root = FieldPath::new("spec").child("versions");
    // Upstream reports a schema that all versions share under `spec.validation`.
    let schema_of = |version: &Value| version.get("schema").cloned();
    let shared = versions.iter().all(|version| schema_of(version) == versions.first().and_then(schema_of));
    let mut errors = Vec::new();
    let shared_state = schema::CompileContext::new(kubernetes);
    for (index, version) in versions.iter().enumerate().take(if shared { 1 } else { versions.len() }) {
        let holder =
            if shared { FieldPath::new("spec").child("validation") } else { root.index(index).child("schema") };
        let path = holder.child("openAPIV3Schema");
        let Some(schema) = version.at(&["schema", "openAPIV3Schema"]) else { continue };
        let is_same = |old: &Value| ["name", "schema"].iter().all(|field| old.get(field) == version.get(field));
        let compiled = schema::compile_with(&shared_state, schema, &path, before.iter().any(is_same));
        errors.extend_capped(compiled.err().unwrap_or_default());
    }
    errors
}

/// Returns the error in the conversion webhook's `caBundle`, if any.
pub(crate) fn ca_bundle_error(crd: &Value) -> Option<String> {
    let bundle = crd.str_at(&["spec", "conversion", "webhook", "clientConfig", "caBundle"]);
    outgoing::ca_bundle_error(&base64::engine::general_purpose::STANDARD.decode(bundle).unwrap_or_default())
}

/// Rejects an update that makes the valid `caBundle` of an established CRD invalid.
/// Source: `allowInvalidCABundle`.
pub(crate) fn bundle_error(crd: &Value, old: &Value) -> Option<FieldError> {
    if !has_condition(old, "Established") || ca_bundle_error(old).is_some() {
        return None;
    }
    let path = FieldPath::new("spec").child("conversion").child("webhookClientConfig").child("caBundle");
    ca_bundle_error(crd).map(|message| FieldError::invalid_without_value(&path, message))
}

/// Returns warnings about unrecognized formats that `old` did not have.
pub(crate) fn warnings(crd: &Value, old: Option<&Value>) -> Vec<String> {
    let formats = |crd: &Value| -> BTreeSet<String> {
        let schemas = versions(crd).iter().filter_map(|version| version.at(&["schema", "openAPIV3Schema"]));
        schemas.flat_map(schema::unknown_formats).collect()
    };
    let existing = old.map(formats).unwrap_or_default();
    formats(crd).difference(&existing).map(|format| format!("unrecognized format {format:?}")).collect()
}

#[cfg(test)]
mod tests {
    use coracle_json::json;

    use super::*;

    fn with_schema(schema: &Value) -> Value {
        json!({"spec": {"versions": [{"name": "v1", "schema": {"openAPIV3Schema": schema}}]}})
    }

    #[test]
    fn unchanged_schemas_keep_expensive_rules() {
        let rules = json!([{"rule": "self.all(x, self.all(y, x == y))"}]);
        let list = |max: i64| json!({"type": "array", "maxItems": max, "items": {"type": "integer"}, "x-kubernetes-validations": rules});
        let crd = |max: i64| with_schema(&json!({"type": "object", "properties": {"spec": list(max)}}));
        let count = |old: Option<&Value>| schema_errors(KubeVersion::DEFAULT, &crd(3500), old).len();
        assert_eq!([count(None), count(Some(&crd(3501))), count(Some(&crd(3500)))], [1, 1, 0]);
    }

    #[test]
    fn warns_once_about_unknown_formats() {
        let text = |format: &str| json!({"type": "string", "format": format});
        let existing =
            with_schema(&json!({"type": "object", "properties": {"a": text("int32"), "b": text("date-time")}}));
        let more =
            with_schema(&json!({"type": "object", "properties": {"a": text("int32"), "b": {"items": text("x")}}}));
        assert_eq!(warnings(&existing, None), [r#"unrecognized format "int32""#]);
        assert_eq!(warnings(&more, Some(&existing)), [r#"unrecognized format "x""#]);
    }
}
