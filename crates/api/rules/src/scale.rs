//! The `autoscaling/v1` Scale subresource of built-in kinds.

use coracle_api_meta::{FieldError, LabelSelector, Map, ObjectExt, Value};
use coracle_json::json;

use crate::cursor::{Cursor, Errors};
use crate::edit::{ensure_object, set_field};
use crate::meta;

/// Returns the Scale of an object.
#[must_use]
pub fn get(object: &Value) -> Value {
    let mut metadata = Map::new();
    for field in ["name", "namespace", "uid", "resourceVersion", "creationTimestamp"] {
        if let Some(value) = object.meta().and_then(|meta| meta.get(field)) {
            metadata.insert(field.to_owned(), value.clone());
        }
    }
    let mut spec = Map::new();
    let replicas = object.at(&["spec", "replicas"]).and_then(Value::as_i64).unwrap_or_default();
    if replicas != 0 {
        spec.insert("replicas".to_owned(), replicas.into());
    }
    let mut status =
        json!({"replicas": object.at(&["status", "replicas"]).and_then(Value::as_i64).unwrap_or_default()});
    let selector = selector(object);
    if !selector.is_empty() {
        set_field(&mut status, "selector", selector);
    }
    json!({"kind": "Scale", "apiVersion": "autoscaling/v1", "metadata": metadata, "spec": spec, "status": status})
}

fn selector(object: &Value) -> String {
    let Some(selector) = object.at(&["spec", "selector"]) else { return String::new() };
    if object.kind() == "ReplicationController" {
        let pairs = selector.as_object().into_iter().flatten();
        let pairs = pairs.filter_map(|(key, value)| Some((key.as_str(), value.as_str()?)));
        return LabelSelector::from_pairs(pairs).to_string();
    }
    LabelSelector::from_value(selector).map(|selector| selector.to_string()).unwrap_or_default()
}

/// Copies the replica count of a Scale into the object. The registry handles metadata, including the resource version.
pub fn put_into(object: &mut Value, scale: &Value) {
    let replicas = scale.at(&["spec", "replicas"]).and_then(Value::as_i64).unwrap_or_default();
    if let Some(spec) = ensure_object(object, "spec") {
        set_field(spec, "replicas", replicas);
    }
}

/// Validates a Scale sent by a client.
#[must_use]
pub fn validate(scale: &Value) -> Vec<FieldError> {
    let mut errors = Errors::new();
    let root = Cursor::root(scale);
    // Custom resources may be cluster-scoped. The caller has already checked the namespace against the request path.
    let namespaced = !root.get_path("metadata.namespace").is_empty();
    meta::check(&root.get("metadata"), namespaced, meta::NameRule::Subdomain, &mut errors);
    let replicas = root.get_path("spec.replicas");
    if replicas.int() < 0 {
        replicas.invalid(&mut errors, "must be greater than or equal to 0");
    }
    errors.into_vec()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_writes_and_validates_scale() {
        let mut set = json!({"kind": "Deployment", "metadata": {"name": "a", "namespace": "b", "uid": "1", "resourceVersion": "7",
            "labels": {"x": "y"}}, "spec": {"replicas": 2, "selector": {"matchLabels": {"b": "2", "a": "1"}}},
            "status": {"replicas": 1}});
        expect_test::expect![[r#"{"kind":"Scale","apiVersion":"autoscaling/v1","metadata":{"name":"a","namespace":"b","uid":"1","resourceVersion":"7"},"spec":{"replicas":2},"status":{"replicas":1,"selector":"a=1,b=2"}}"#]]
            .assert_eq(&get(&set).to_string());
        put_into(&mut set, &json!({"spec": {"replicas": 5}}));
        assert_eq!(set["spec"]["replicas"], 5);
        let invalid = json!({"metadata": {"name": "a", "namespace": "b"}, "spec": {"replicas": -1}});
        assert_eq!(
            validate(&invalid)[0].to_string(),
            "spec.replicas: Invalid value: -1: must be greater than or equal to 0"
        );
    }
}
