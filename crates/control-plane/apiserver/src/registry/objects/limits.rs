//! Limits on the depth and size of objects.

use coracle_api_meta::{Status, Value};
use coracle_api_schema::{Limits, VALUES_MAX};

/// Limit on nesting depth. It is lower than that of the parser for stored objects.
pub(crate) const DEPTH_MAX: usize = 100;

pub(super) const LIMITS: Limits =
    Limits { body_bytes_max: crate::http::body::BODY_BYTES_MAX, depth_max: DEPTH_MAX, values_max: VALUES_MAX };

/// Rejects an object that is too deep to be read back. Patches of custom resources have no earlier depth check.
pub(crate) fn check_depth(object: &Value) -> Result<(), Status> {
    if object.is_within_depth(DEPTH_MAX) { Ok(()) } else { Err(too_deep()) }
}

/// Rejects an object, `bytes` long when encoded, that patches have grown beyond the values that a request body may
/// hold. No client could update it.
pub(crate) fn check_values(object: &Value, bytes: usize) -> Result<(), Status> {
    fn count(value: &Value) -> usize {
        1 + match value {
            Value::Array(items) => items.iter().map(count).sum(),
            Value::Object(fields) => fields.values().map(count).sum(),
            _ => 0,
        }
    }
    // Every value takes at least two bytes.
    if bytes / 2 < VALUES_MAX || count(object) <= VALUES_MAX {
        return Ok(());
    }
    Err(Status::bad_request(format!("the object holds more than {VALUES_MAX} values")))
}

pub(crate) fn too_deep() -> Status {
    Status::bad_request(format!("the object is nested deeper than {DEPTH_MAX} levels"))
}

#[cfg(test)]
mod tests {
    use coracle_json::json;

    use super::*;

    #[test]
    fn depth_check_covers_lazily_parsed_values() {
        let deeper = |inner: Value| (0..DEPTH_MAX * 2 / 3).fold(inner, |inner, _| json!({"a": inner}));
        let text = deeper(json!({"b": "long enough to stay unread for a while"})).to_string();
        let stored = Value::parse_lazy(text.as_bytes(), "").expect("JSON");
        assert!(check_depth(&stored).is_ok());
        assert!(check_depth(&deeper(stored)).is_err());
    }
}
