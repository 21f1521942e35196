//! The fields that field selectors can use.

use coracle_api_meta::Value;
use coracle_api_meta::object::ObjectExt;

use super::{rules, stored_rules};
use crate::storage::resources::{Custom, Resource};

/// Returns the storage name of a field in a selector, or `None` if it is not selectable.
pub(crate) fn selectable_field(resource: &Resource, field: &str) -> Option<String> {
    if let Some(custom) = &resource.custom {
        let is_declared = custom.selectable.iter().any(|selectable| selectable == field);
        let is_selectable =
            is_declared || field == "metadata.name" || (resource.namespaced && field == "metadata.namespace");
        return is_selectable.then(|| field.to_owned());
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

/// Returns the error message for an unsupported field selector.
/// Source: the field label conversions of each kind.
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

/// Returns the selectable fields of a built-in kind that have a value, other than name and namespace.
pub(crate) fn builtin_values(resource: &Resource, object: &Value) -> Box<[(&'static str, Box<str>)]> {
    let rules = stored_rules(resource);
    let fields = rules.selectable_fields().iter().filter(|field| !field.starts_with("metadata."));
    let values = fields.map(|field| (*field, Box::<str>::from(rules.field_value(object, field))));
    values.filter(|(_, value)| !value.is_empty()).collect()
}

/// Returns the selectable fields of a custom resource other than name and namespace, with their values.
pub(crate) fn custom_values(custom: &Custom, object: &Value) -> Vec<(String, String)> {
    custom.selectable.iter().map(|field| (field.clone(), custom_value(object, field))).collect()
}

fn custom_value(object: &Value, field: &str) -> String {
    let path: Vec<&str> = field.split('.').collect();
    match object.at(&path) {
        Some(Value::String(text)) => text.clone(),
        Some(value @ (Value::Bool(_) | Value::Number(_))) => value.to_string(),
        _ => String::new(),
    }
}
