//! Validates the replica fields of custom resources that have a `scale` subresource.
//! Source: `k8s.io/apiextensions-apiserver/pkg/registry/customresource/validator.go`.

use coracle_api_meta::{FieldError, FieldPath, Value};

/// Validates the fields that `scale` points to. The spec's replicas are checked only if `spec` is set.
pub(super) fn validate(scale: &Value, object: &Value, spec: bool) -> Vec<FieldError> {
    let fields: &[&str] = if spec { &["specReplicasPath", "statusReplicasPath"] } else { &["statusReplicasPath"] };
    let mut errors: Vec<FieldError> = fields.iter().filter_map(|field| replicas(path(scale, field), object)).collect();
    let selector = path(scale, "labelSelectorPath");
    let found = find(selector, object).filter(|value| !value.is_string());
    errors.extend(found.map(|value| mismatch(selector, value, "string", "")));
    errors
}

fn path<'s>(scale: &'s Value, field: &str) -> &'s str {
    scale.get(field).and_then(Value::as_str).unwrap_or_default()
}

fn find<'v>(path: &str, object: &'v Value) -> Option<&'v Value> {
    path.trim_start_matches('.').split('.').try_fold(object, |value, field| value.get(field))
}

fn replicas(path: &str, object: &Value) -> Option<FieldError> {
    let value = find(path, object)?;
    let Some(count) = value.as_i64() else { return Some(mismatch(path, value, "int64", 0)) };
    let detail = match count {
        ..0 => "should be a non-negative integer".to_owned(),
        _ if count > i64::from(i32::MAX) => format!("should be less than or equal to {}", i32::MAX),
        _ => return None,
    };
    Some(FieldError::invalid(&FieldPath::new(path), count, detail))
}

/// Returns a type mismatch error, which reports `zero` as the value.
fn mismatch(path: &str, value: &Value, expected: &str, zero: impl Into<Value>) -> FieldError {
    FieldError::invalid(&FieldPath::new(path), zero, accessor_error(path, value, expected))
}

/// Formats a type mismatch as Go's unstructured accessors do.
pub(crate) fn accessor_error(path: &str, value: &Value, expected: &str) -> String {
    let (formatted, found) = match value {
        Value::Null => ("<nil>".to_owned(), "<nil>"),
        Value::Bool(set) => (set.to_string(), "bool"),
        Value::Number(number) => (number.to_string(), if number.is_f64() { "float64" } else { "int64" }),
        Value::String(text) => (text.clone(), "string"),
        Value::Array(_) => (value.to_string(), "[]interface {}"),
        Value::Object(_) => (value.to_string(), "map[string]interface {}"),
    };
    format!(".{} accessor error: {formatted} is of the type {found}, expected {expected}", path.trim_start_matches('.'))
}

#[cfg(test)]
mod tests {
    use super::*;
    use coracle_json::json;

    #[test]
    fn replica_counts_must_fit_int32() {
        let scale = json!({"specReplicasPath": ".spec.replicas", "statusReplicasPath": ".status.replicas",
            "labelSelectorPath": ".status.selector"});
        let errors = |object: Value, spec: bool| -> Vec<String> {
            validate(&scale, &object, spec).iter().map(ToString::to_string).collect()
        };
        assert_eq!(errors(json!({"spec": {"replicas": 3}, "status": {}}), true), [""; 0]);
        let bad = json!({"spec": {"replicas": -1}, "status": {"replicas": 1_u64 << 40, "selector": 5}});
        let expected = [
            ".spec.replicas: Invalid value: -1: should be a non-negative integer",
            ".status.replicas: Invalid value: 1099511627776: should be less than or equal to 2147483647",
            r#".status.selector: Invalid value: "": .status.selector accessor error: 5 is of the type int64, expected string"#,
        ];
        assert_eq!(errors(bad.clone(), true), expected);
        assert_eq!(errors(bad, false), expected[1..]);
        let expected =
            ".spec.replicas: Invalid value: 0: .spec.replicas accessor error: x is of the type string, expected int64";
        assert_eq!(errors(json!({"spec": {"replicas": "x"}}), true), [expected]);
    }
}
