//! Validation of `metadata`. Source: `k8s.io/apimachinery/pkg/api/validation/objectmeta.go`.

use std::collections::BTreeSet;

use coracle_api_meta::{FieldError, FieldPath, Gate, KubeVersion, ObjectExt, Value, names};

use crate::cursor::{Cursor, Errors, truncate};
use crate::formats::mask_trailing_dash;

/// The format of a kind's object names.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NameRule {
    /// RFC 1123 subdomain, such as `a.b-c`: most kinds.
    Subdomain,
    /// RFC 1123 label: Namespaces and Services.
    Label,
    /// RFC 1035 label.
    Label1035,
    /// Like `Subdomain`, for kinds with declarative validation: `generateName` may be any path segment prefix.
    LongName,
    /// Any valid URL path segment: RBAC kinds.
    PathSegment,
    /// Any string. The kind validates its names itself, if at all.
    Any,
}

impl NameRule {
    /// Returns the rule for the names of Services, which once had to start with a letter.
    pub(crate) fn of_services(version: KubeVersion) -> Self {
        if version.has(Gate::RelaxedServiceNameValidation) { Self::Label } else { Self::Label1035 }
    }

    /// Returns the problems with a name. `prefix` is true if it is a `generateName`.
    #[must_use]
    pub fn check(self, name: &str, prefix: bool) -> Vec<String> {
        let masked = if prefix { mask_trailing_dash(name) } else { name.to_owned() };
        match self {
            Self::Subdomain => names::is_dns1123_subdomain(&masked),
            Self::Label => names::is_dns1123_label(&masked),
            Self::Label1035 => names::is_dns1035_label(&masked),
            Self::PathSegment | Self::Any if prefix => names::is_path_segment_prefix(name),
            Self::PathSegment => names::is_path_segment(name),
            Self::LongName if prefix => names::is_path_segment_prefix(name),
            Self::LongName => names::is_long_name(name),
            Self::Any => Vec::new(),
        }
    }
}

/// Limit on the total size of an object's annotations.
pub const ANNOTATIONS_BYTES_MAX: usize = 256 * 1024;
pub const FIELD_MANAGER_BYTES_MAX: usize = 128;
const SUBRESOURCE_BYTES_MAX: usize = 256;

/// Validates the `metadata` of a new object, after its name has been generated.
#[must_use]
pub fn validate_object_meta(meta: &Value, namespaced: bool, rule: NameRule, path: &FieldPath) -> Vec<FieldError> {
    let mut errors = Errors::new();
    let meta = Cursor::at_path(meta, path.clone());
    check(&meta, namespaced, rule, &mut errors);
    errors.into_vec()
}

pub(crate) fn check(meta: &Cursor<'_>, namespaced: bool, rule: NameRule, errors: &mut Errors) {
    let generate = meta.get("generateName");
    if !generate.is_empty() {
        generate.invalid_all(errors, rule.check(generate.str(), true));
    }
    let name = meta.get("name");
    if name.is_empty() {
        name.required(errors, "name or generateName is required");
    } else {
        name.invalid_all(errors, rule.check(name.str(), false));
    }
    let namespace = meta.get("namespace");
    if !namespaced {
        if !namespace.is_empty() {
            namespace.forbidden(errors, "not allowed on this type");
        }
    } else if namespace.is_empty() {
        namespace.required(errors, "");
    } else {
        namespace.invalid_all(errors, names::is_dns1123_label(namespace.str()));
    }
    meta.get("generation").non_negative(errors);
    labels(&meta.get("labels"), errors);
    annotations(&meta.get("annotations"), errors);
    owner_references(&meta.get("ownerReferences"), errors);
    finalizers(&meta.get("finalizers"), errors);
    managed_fields(&meta.get("managedFields"), errors);
}

/// Validates an object embedded in a custom resource (`x-kubernetes-embedded-resource`) at `path`.
/// Source: `k8s.io/apiextensions-apiserver/pkg/apiserver/schema/objectmeta`.
#[must_use]
pub fn validate_embedded(object: &Value, path: &FieldPath) -> Vec<FieldError> {
    let mut errors = Errors::new();
    let object = Cursor::at_path(object, path.clone());
    let version = object.get("apiVersion");
    let kind = object.get("kind");
    for field in [&version, &kind] {
        if !field.exists() {
            field.required(&mut errors, "");
        } else if field.is_empty() {
            field.invalid(&mut errors, "must not be empty");
        }
    }
    if version.str().matches('/').count() > 1 {
        version.invalid(&mut errors, format!("unexpected GroupVersion string: {}", version.str()));
    }
    let problems = names::is_dns1035_label(&kind.str().to_lowercase());
    if !kind.is_empty() && !problems.is_empty() {
        kind.invalid(&mut errors, format!("may have mixed case, but should otherwise match: {}", problems.join(",")));
    }
    let mut with_name = object.value().clone();
    if with_name.name().is_empty() {
        with_name.set_meta("name", "unnamed");
    }
    let namespaced = !with_name.namespace().is_empty();
    check(&object.with_value(&with_name).get("metadata"), namespaced, NameRule::PathSegment, &mut errors);
    errors.into_vec()
}

/// Validates an update of `metadata`. The registry checks the resource version.
#[must_use]
pub fn validate_object_meta_update(new: &Value, old: &Value, path: &FieldPath) -> Vec<FieldError> {
    let mut errors = Errors::new();
    check_update(&Cursor::at_path(new, path.clone()), &Cursor::at_path(old, path.clone()), &mut errors);
    errors.into_vec()
}

pub(crate) fn check_update(new: &Cursor<'_>, old: &Cursor<'_>, errors: &mut Errors) {
    if old.has("deletionTimestamp") {
        no_new_finalizers(&new.get("finalizers"), &old.get("finalizers"), errors);
    }
    if new.int_field("generation") < old.int_field("generation") {
        let generation = new.get("generation");
        generation.invalid_as(errors, generation.int(), "must not be decremented");
    }
    for field in ["name", "namespace", "uid", "creationTimestamp", "deletionTimestamp", "deletionGracePeriodSeconds"] {
        new.get(field).immutable(errors, &old.get(field));
    }
    labels(&new.get("labels"), errors);
    annotations(&new.get("annotations"), errors);
    owner_references(&new.get("ownerReferences"), errors);
    managed_fields(&new.get("managedFields"), errors);
}

/// Validates a map of labels.
pub fn labels(labels: &Cursor<'_>, errors: &mut Errors) {
    for (key, value) in labels.entries() {
        label_name(labels, key, errors);
        for message in names::is_label_value(value.str()) {
            labels.invalid_as(errors, value.str(), message);
        }
    }
}

pub(crate) fn label_name(at: &Cursor<'_>, key: &str, errors: &mut Errors) {
    for message in names::is_qualified_name(key) {
        at.invalid_as(errors, key, message);
    }
}

pub(crate) fn annotations(annotations: &Cursor<'_>, errors: &mut Errors) {
    let mut bytes = 0;
    for (key, value) in annotations.entries() {
        for message in names::is_qualified_name(&key.to_lowercase()) {
            annotations.invalid_as(errors, key, message);
        }
        bytes += key.len() + value.str().len();
    }
    if bytes > ANNOTATIONS_BYTES_MAX {
        annotations.too_long(errors, ANNOTATIONS_BYTES_MAX);
    }
}

fn owner_references(references: &Cursor<'_>, errors: &mut Errors) {
    let mut controller: Option<String> = None;
    for reference in references.items() {
        // Upstream reports the path of the list, not of the element.
        let part = |field: &'static str| references.with_value(reference.value()).get(field);
        let api_version = reference.str_field("apiVersion");
        let (group, version) = api_version.split_once('/').unwrap_or(("", api_version));
        if version.is_empty() || version.contains('/') {
            part("apiVersion").invalid(errors, "version must not be empty");
        }
        for field in ["kind", "name", "uid"] {
            if reference.str_field(field).is_empty() {
                part(field).invalid(errors, "must not be empty");
            }
        }
        if reference.str_field("kind") == "Event" && group.is_empty() && version == "v1" {
            references.invalid_as(
                errors,
                reference.value().clone(),
                "/v1, Kind=Event is disallowed from being an owner",
            );
        }
        if !reference.bool_field("controller") {
            continue;
        }
        let part = |field: &str| truncate(reference.str_field(field), names::DNS1123_SUBDOMAIN_BYTES_MAX);
        let current = format!("{}/{}", part("kind"), part("name"));
        match &controller {
            None => controller = Some(current),
            Some(first) => references.invalid(errors, format!(
                "Only one reference can have Controller set to true. Found \"true\" in references for {first} and {current}"
            )),
        }
    }
}

fn finalizers(finalizers: &Cursor<'_>, errors: &mut Errors) {
    let names = finalizers.strings();
    for name in &names {
        for message in names::is_qualified_name(name) {
            finalizers.invalid_as(errors, *name, message);
        }
    }
    if names.contains(&"orphan") && names.contains(&"foregroundDeletion") {
        finalizers.invalid(errors, "finalizer orphan and foregroundDeletion cannot be both set");
    }
}

fn no_new_finalizers(new: &Cursor<'_>, old: &Cursor<'_>, errors: &mut Errors) {
    let existing: BTreeSet<&str> = old.strings().into_iter().collect();
    let added: BTreeSet<&str> = new.strings().into_iter().filter(|name| !existing.contains(name)).collect();
    if !added.is_empty() {
        let names: Vec<String> = added.iter().map(|name| format!("{name:?}")).collect();
        new.forbidden(
            errors,
            format!(
                "no new finalizers can be added if the object is being deleted, found new finalizers []string{{{}}}",
                names.join(", ")
            ),
        );
    }
}

fn managed_fields(entries: &Cursor<'_>, errors: &mut Errors) {
    for entry in entries.items() {
        if !matches!(entry.str_field("operation"), "Apply" | "Update") {
            entry.get("operation").invalid(errors, "must be `Apply` or `Update`");
        }
        if !matches!(entry.str_field("fieldsType"), "" | "FieldsV1") {
            entry.get("fieldsType").invalid(errors, "must be `FieldsV1`");
        }
        field_manager(&entry.get("manager"), errors);
        if entry.str_field("subresource").len() > SUBRESOURCE_BYTES_MAX {
            entry.get("subresource").too_long(errors, SUBRESOURCE_BYTES_MAX);
        }
    }
}

/// Validates the name of a field manager, in request options or managed fields.
pub fn field_manager(manager: &Cursor<'_>, errors: &mut Errors) {
    let name = manager.str();
    if name.len() > FIELD_MANAGER_BYTES_MAX {
        return manager.too_long(errors, FIELD_MANAGER_BYTES_MAX);
    }
    for (position, character) in name.char_indices().filter(|(_, character)| character.is_control()) {
        manager.invalid(errors, format!("invalid character U+{:04X} (at position {position})", character as u32));
    }
}

/// Validates a `metav1.LabelSelector`.
pub fn label_selector(selector: &Cursor<'_>, errors: &mut Errors) {
    labels(&selector.get("matchLabels"), errors);
    for term in selector.get("matchExpressions").items() {
        operator_values(&term, errors);
        if !matches!(term.str_field("operator"), "In" | "NotIn" | "Exists" | "DoesNotExist") {
            term.get("operator").invalid(errors, "not a valid selector operator");
        }
        label_term(&term, errors);
    }
}

/// Checks that a selector requirement has values exactly when its operator takes them.
pub(crate) fn operator_values(term: &Cursor<'_>, errors: &mut Errors) {
    let values = term.get("values");
    match term.str_field("operator") {
        "In" | "NotIn" if values.is_empty() => {
            values.required(errors, "must be specified when `operator` is 'In' or 'NotIn'");
        }
        "Exists" | "DoesNotExist" if !values.is_empty() => {
            values.forbidden(errors, "may not be specified when `operator` is 'Exists' or 'DoesNotExist'");
        }
        _ => {}
    }
}

/// Validates the key and values of a label selector requirement.
pub(crate) fn label_term(term: &Cursor<'_>, errors: &mut Errors) {
    label_name(&term.get("key"), term.str_field("key"), errors);
    for value in term.get("values").items() {
        value.invalid_all(errors, names::is_label_value(value.str()));
    }
}

/// Validates a list of `metav1.Condition`.
pub fn conditions(conditions: &Cursor<'_>, errors: &mut Errors) {
    let mut seen = BTreeSet::new();
    for condition in conditions.items() {
        if !seen.insert(condition.str_field("type")) {
            condition.get("type").duplicate(errors);
        }
        label_name(&condition.get("type"), condition.str_field("type"), errors);
        condition.get("status").one_of(errors, &["False", "True", "Unknown"]);
        if condition.int_field("observedGeneration") < 0 {
            condition.get("observedGeneration").invalid(errors, "must be greater than or equal to zero");
        }
        if condition.str_field("lastTransitionTime").is_empty() {
            condition.get("lastTransitionTime").required(errors, "");
        }
        let reason = condition.get("reason");
        if reason.is_empty() {
            reason.required(errors, "");
        } else {
            reason.invalid_all(errors, crate::formats::condition_reason(reason.str()));
            if reason.len() > 1024 {
                reason.too_long(errors, 1024);
            }
        }
        if condition.str_field("message").len() > 32 * 1024 {
            condition.get("message").too_long(errors, 32 * 1024);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use coracle_json::json;

    fn messages(errors: &[FieldError]) -> Vec<String> {
        errors.iter().map(ToString::to_string).collect()
    }

    #[test]
    fn rejects_invalid_metadata() {
        let meta = json!({"name": "A", "namespace": "b.c", "generation": -1, "labels": {"a/b/c": "-"},
            "finalizers": ["orphan", "foregroundDeletion"],
            "ownerReferences": [{"apiVersion": "v1", "kind": "Pod", "name": "x", "uid": "1", "controller": true},
                {"apiVersion": "v1", "kind": "Pod", "name": "y", "uid": "", "controller": true}]});
        let errors = validate_object_meta(&meta, true, NameRule::Label, &FieldPath::new("metadata"));
        let found = messages(&errors);
        assert!(found[0].starts_with(r#"metadata.name: Invalid value: "A": a lowercase RFC 1123 label"#), "{found:?}");
        assert_eq!(found[1], r#"metadata.namespace: Invalid value: "b.c": must not contain dots"#);
        assert_eq!(found[2], "metadata.generation: Invalid value: -1: must be greater than or equal to 0");
        assert_eq!(found[5], r#"metadata.ownerReferences.uid: Invalid value: "": must not be empty"#);
        assert!(found[6].contains(r#"Found "true" in references for Pod/x and Pod/y"#));
        assert!(found[7].ends_with("finalizer orphan and foregroundDeletion cannot be both set"));
    }

    #[test]
    fn rejects_invalid_metadata_updates() {
        let old = json!({"name": "a", "uid": "1", "generation": 2, "deletionTimestamp": "t", "finalizers": ["x.io/a"]});
        let new = json!({"name": "b", "uid": "1", "generation": 1, "deletionTimestamp": "t", "finalizers": ["x.io/b"]});
        assert_eq!(
            messages(&validate_object_meta_update(&new, &old, &FieldPath::new("metadata"))),
            [
                r#"metadata.finalizers: Forbidden: no new finalizers can be added if the object is being deleted, found new finalizers []string{"x.io/b"}"#,
                "metadata.generation: Invalid value: 1: must not be decremented",
                r#"metadata.name: Invalid value: "b": field is immutable"#,
            ]
        );
    }
}
