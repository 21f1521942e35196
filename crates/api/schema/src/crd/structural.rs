//! Checks that a schema is structural: every validated value has a declared type.

use coracle_api_meta::{FieldError, FieldPath};

use super::node::{Additional, Checks, Node};
use crate::Capped as _;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Level {
    Root,
    Item,
    Field,
}

/// Returns the violations in a schema, sorted.
pub(super) fn check(node: &Node, path: &FieldPath) -> Vec<FieldError> {
    let mut errors = Vec::new();
    check_invariants(node, Level::Root, path, &mut errors);
    if let Some(checks) = &node.checks {
        check_completeness(checks, Some(node), path, path, &mut errors);
    }
    errors.sort_by_key(ToString::to_string);
    errors
}

fn check_invariants(node: &Node, level: Level, path: &FieldPath, errors: &mut Vec<FieldError>) {
    if node.ty == "array" && node.items.is_none() {
        errors.push_capped(FieldError::required(&path.child("items"), "must be specified"));
    }
    if let Some(items) = &node.items {
        check_invariants(items, Level::Item, &path.child("items"), errors);
    }
    for (name, property) in &node.properties {
        check_invariants(property, Level::Field, &path.child("properties").key(name), errors);
    }
    let additional = path.child("additionalProperties");
    if node.additional.is_some() && level == Level::Root {
        errors.push_capped(FieldError::forbidden(&additional, "must not be used at the root"));
    }
    if let Some(Additional::Schema(schema)) = &node.additional {
        check_invariants(schema, Level::Field, &additional, errors);
    }
    check_extensions(node, path, errors);
    if let Some(checks) = &node.checks {
        let skip_any_of = checks.any_of_int_or_string;
        let skip_all_of_any_of = checks.all_of.first().and_then(|first| first.checks.as_ref());
        let skip_all_of_any_of = skip_all_of_any_of.is_some_and(|checks| checks.any_of_int_or_string);
        check_value_validations(checks, skip_any_of, skip_all_of_any_of, path, errors);
    }
    check_types(node, level, path, errors);
    check_metadata(node, level, path, errors);
}

fn check_extensions(node: &Node, path: &FieldPath, errors: &mut Vec<FieldError>) {
    const DETAIL: &str = "must be false if x-kubernetes-int-or-string is true";
    for (set, name) in [
        (node.preserve_unknown, "x-kubernetes-preserve-unknown-fields"),
        (node.embedded, "x-kubernetes-embedded-resource"),
    ] {
        if node.int_or_string && set {
            errors.push_capped(FieldError::invalid(&path.child(name), true, DETAIL));
        }
    }
}

fn check_types(node: &Node, level: Level, path: &FieldPath, errors: &mut Vec<FieldError>) {
    const EMBEDDED: &str = "must be object if x-kubernetes-embedded-resource is true";
    let ty = path.child("type");
    if node.embedded && node.ty != "object" {
        errors.push_capped(if node.ty.is_empty() {
            FieldError::required(&ty, EMBEDDED)
        } else {
            FieldError::invalid(&ty, node.ty.clone(), EMBEDDED)
        });
    } else if node.ty.is_empty() && !node.int_or_string && !node.preserve_unknown {
        let detail = match level {
            Level::Root => "must not be empty at the root",
            Level::Item => "must not be empty for specified array items",
            Level::Field => "must not be empty for specified object fields",
        };
        errors.push_capped(FieldError::required(&ty, detail));
    }
    if node.embedded && node.additional.is_some() {
        let detail = "must not be used if x-kubernetes-embedded-resource is set";
        errors.push_capped(FieldError::forbidden(&path.child("additionalProperties"), detail));
    }
    if level == Level::Root && !node.ty.is_empty() && node.ty != "object" {
        errors.push_capped(FieldError::invalid(&ty, node.ty.clone(), "must be object at the root"));
    }
    if node.embedded && !node.preserve_unknown && node.properties.is_empty() {
        let detail =
            "must not be empty if x-kubernetes-embedded-resource is true without x-kubernetes-preserve-unknown-fields";
        errors.push_capped(FieldError::required(&path.child("properties"), detail));
    }
}

/// The root's metadata schema may restrict only `name` and `generateName`.
fn check_metadata(node: &Node, level: Level, path: &FieldPath, errors: &mut Vec<FieldError>) {
    let is_object = level == Level::Root || node.embedded;
    let properties = path.child("properties");
    for name in ["kind", "apiVersion"] {
        if let Some(property) = node.properties.get(name).filter(|property| is_object && property.ty != "string") {
            let path = properties.key(name).child("type");
            errors.push_capped(FieldError::invalid(&path, property.ty.clone(), "must be string"));
        }
    }
    let Some(metadata) = node.properties.get("metadata") else { return };
    let path = properties.key("metadata");
    if is_object && metadata.ty != "object" {
        errors.push_capped(FieldError::invalid(&path.child("type"), metadata.ty.clone(), "must be object"));
    }
    let only_names = metadata.properties.keys().all(|name| name == "name" || name == "generateName");
    let plain = metadata.checks.is_none()
        && metadata.items.is_none()
        && metadata.additional.is_none()
        && metadata.rules.is_empty()
        && metadata.map_type.is_empty()
        && !(metadata.nullable || metadata.described || metadata.preserve_unknown || metadata.embedded);
    if level == Level::Root && !(only_names && plain) {
        let detail = "must not specify anything other than name and generateName, but metadata is implicitly specified";
        errors.push_capped(FieldError::forbidden(&path, detail));
    }
}

fn check_value_validations(
    checks: &Checks,
    skip_any_of: bool,
    skip_all_of_any_of: bool,
    path: &FieldPath,
    errors: &mut Vec<FieldError>,
) {
    if !skip_any_of {
        for (index, node) in checks.any_of.iter().enumerate() {
            check_nested(node, false, &path.child("anyOf").index(index), errors);
        }
    }
    for (index, node) in checks.all_of.iter().enumerate() {
        check_nested(node, skip_all_of_any_of && index == 0, &path.child("allOf").index(index), errors);
    }
    for (index, node) in checks.one_of.iter().enumerate() {
        check_nested(node, false, &path.child("oneOf").index(index), errors);
    }
    if let Some(node) = &checks.not {
        check_nested(node, false, &path.child("not"), errors);
    }
    if let Some(Err(error)) = &checks.regex {
        let detail = format!("must be a valid regular expression, but isn't: {error}");
        errors.push_capped(FieldError::invalid(&path.child("pattern"), checks.pattern.clone(), detail));
    }
}

/// Schemas under `allOf`, `anyOf`, `oneOf` and `not` may validate values but not declare structure.
fn check_nested(node: &Node, skip_any_of: bool, path: &FieldPath, errors: &mut Vec<FieldError>) {
    if let Some(checks) = &node.checks {
        check_value_validations(checks, skip_any_of, false, path, errors);
    }
    if let Some(items) = &node.items {
        check_nested(items, false, &path.child("items"), errors);
    }
    for (name, property) in &node.properties {
        check_nested(property, false, &path.child("properties").key(name), errors);
    }
    for (declared, name, detail) in [
        (!node.ty.is_empty(), "type", "must be empty to be structural"),
        (node.additional.is_some(), "additionalProperties", "must be undefined to be structural"),
        (node.default.is_some(), "default", "must be undefined to be structural"),
        (node.described, "description", "must be empty to be structural"),
        (node.nullable, "nullable", "must be false to be structural"),
        (node.preserve_unknown, "x-kubernetes-preserve-unknown-fields", "must be false to be structural"),
        (node.embedded, "x-kubernetes-embedded-resource", "must be false to be structural"),
        (node.int_or_string, "x-kubernetes-int-or-string", "must be false to be structural"),
        (!node.list_map_keys.is_empty(), "x-kubernetes-list-map-keys", "must be empty to be structural"),
        (!node.list_type.is_empty(), "x-kubernetes-list-type", "must be undefined to be structural"),
        (!node.map_type.is_empty(), "x-kubernetes-map-type", "must be undefined to be structural"),
        (!node.rules.is_empty(), "x-kubernetes-validations", "must be empty to be structural"),
    ] {
        if declared {
            errors.push_capped(FieldError::forbidden(&path.child(name), detail));
        }
    }
    if node.properties.contains_key("metadata") {
        let path = path.child("properties").key("metadata");
        errors.push_capped(FieldError::forbidden(&path, "must not be specified in a nested context"));
    }
}

/// Checks that everything validated at `validation_path` is declared at `path`.
fn check_completeness(
    checks: &Checks,
    node: Option<&Node>,
    path: &FieldPath,
    validation_path: &FieldPath,
    errors: &mut Vec<FieldError>,
) {
    let lists = [("allOf", &checks.all_of), ("anyOf", &checks.any_of), ("oneOf", &checks.one_of)];
    if let Some(not) = &checks.not {
        check_nested_completeness(not, node, path, &validation_path.child("not"), errors);
    }
    for (name, nodes) in lists {
        for (index, inner) in nodes.iter().enumerate() {
            check_nested_completeness(inner, node, path, &validation_path.child(name).index(index), errors);
        }
    }
}

fn check_nested_completeness(
    inner: &Node,
    node: Option<&Node>,
    path: &FieldPath,
    validation_path: &FieldPath,
    errors: &mut Vec<FieldError>,
) {
    let Some(node) = node else {
        errors.push_capped(FieldError::required(path, format!("because it is defined in {validation_path}")));
        return;
    };
    if let Some(checks) = &inner.checks {
        check_completeness(checks, Some(node), path, validation_path, errors);
    }
    if let Some(items) = &inner.items {
        check_nested_completeness(
            items,
            node.items.as_deref(),
            &path.child("items"),
            &validation_path.child("items"),
            errors,
        );
    }
    for (name, property) in &inner.properties {
        let path = path.child("properties").key(name);
        let validation_path = validation_path.child("properties").key(name);
        check_nested_completeness(property, node.properties.get(name), &path, &validation_path, errors);
    }
}
