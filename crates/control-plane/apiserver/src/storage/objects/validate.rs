//! Validation errors and warnings for creates and updates.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use coracle_api_meta::object::ObjectExt;
use coracle_api_meta::{FieldError, Gvk, Value};
use coracle_api_rules::validate_embedded;
use coracle_api_schema::Capped as _;
use coracle_api_schema::crd::CompiledSchema;

use super::convert::for_validation;
use super::prepare::INTERNAL;
use super::{compiled, rules};
use crate::request::RequestCtx;
use crate::storage::resources::Resource;
use crate::storage::{crd_validation, custom_scale};

/// Returns the kind to name in validation errors. Events are always reported in the core group.
pub(crate) fn error_kind(resource: &Resource) -> Gvk {
    if resource.is("events.k8s.io", "events") { Gvk::new("", "v1", "Event") } else { resource.gvk().clone() }
}

pub(crate) fn validate_create(resource: &Resource, object: &Value) -> Vec<FieldError> {
    let mut errors = rules(resource).validate_create(&for_validation(resource, object));
    if let Some(compiled) = compiled(resource) {
        errors.extend(compiled.validate(object, None));
        errors.extend(validate_scale(resource, object, true));
        validate_custom(compiled, object, None, &mut errors, &mut Vec::new());
    }
    if resource.is("apiextensions.k8s.io", "customresourcedefinitions") {
        errors.extend(crd_validation::schema_errors(resource.kubernetes, object, None));
    }
    errors
}

fn validate_scale(resource: &Resource, object: &Value, spec: bool) -> Vec<FieldError> {
    let scale = resource.custom.as_ref().and_then(|custom| custom.scale.as_ref());
    scale.map(|scale| custom_scale::validate(scale, object, spec)).unwrap_or_default()
}

/// Validates the embedded resources and CEL rules of a custom resource.
fn validate_custom(
    compiled: &CompiledSchema,
    object: &Value,
    old: Option<&Value>,
    errors: &mut Vec<FieldError>,
    warnings: &mut Vec<String>,
) {
    for (path, inner) in compiled.embedded(object) {
        errors.extend_capped(validate_embedded(inner, &path));
    }
    errors.extend(compiled.validate_rules(object, old, errors, warnings));
}

pub(crate) fn validate_update(
    ctx: &RequestCtx,
    resource: &Resource,
    subresource: &str,
    new: &Value,
    old: &Value,
) -> Vec<FieldError> {
    let rules = rules(resource);
    let stored_new = for_validation(resource, new);
    let stored_old = for_validation(resource, old);
    let new = &*stored_new;
    let old = &*stored_old;
    let mut errors = match subresource {
        INTERNAL => return Vec::new(),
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
        errors.extend(crd_validation::schema_errors(resource.kubernetes, new, Some(old)));
        errors.extend(crd_validation::bundle_error(new, old));
    }
    errors
}

/// Warns about new unqualified finalizers, which custom resources allow and built-in kinds reject.
/// Source: `validateKubeFinalizerName` of apiextensions.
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
    bare(new).difference(&old.map(bare).unwrap_or_default()).take(coracle_api_schema::REPORTS_MAX).map(warn).collect()
}

/// Returns the warnings for a create, or for an update through `subresource`.
pub(crate) fn warnings(resource: &Resource, subresource: &str, new: &Value, old: Option<&Value>) -> Vec<String> {
    let rules = rules(resource);
    let mut warnings = match (subresource, old) {
        (_, None) => rules.warnings_on_create(new),
        ("" | "scale", Some(old)) => rules.warnings_on_update(new, old),
        ("status", _) => rules.warnings_on_status_update(new),
        _ => Vec::new(),
    };
    if subresource.is_empty() && resource.is("apiextensions.k8s.io", "customresourcedefinitions") {
        warnings.extend(crd_validation::warnings(new, old));
    }
    if subresource.is_empty() && resource.custom.is_some() {
        warnings.extend(finalizer_warnings(new, old));
    }
    if resource.is("", "secrets") && has_mismatched_key(new) {
        warnings.push("tls: private key does not match public key".to_owned());
    }
    warnings
}

/// Returns whether a TLS Secret's private key does not match its certificate.
fn has_mismatched_key(secret: &Value) -> bool {
    let pem = |name: &str| String::from_utf8(STANDARD.decode(secret.str_at(&["data", name])).ok()?).ok();
    let fits = || coracle_pki::key_matches(&pem("tls.crt")?, &pem("tls.key")?).ok();
    secret.str_at(&["type"]) == "kubernetes.io/tls" && fits() == Some(false)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn warns_once_about_unqualified_finalizers() {
        let with = |names: &[&str]| coracle_json::json!({"metadata": {"finalizers": names}});
        let warned = finalizer_warnings(&with(&["old", "new", "orphan", "a.io/b"]), Some(&with(&["old"])));
        assert!(matches!(&warned[..], [one] if one.starts_with(r#"metadata.finalizers: "new": prefer"#)), "{warned:?}");
    }
}
