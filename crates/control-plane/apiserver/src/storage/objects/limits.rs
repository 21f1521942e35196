//! Limits on the depth and size of objects, and on the work of checking them.

use coracle_api_footprint::{FIELD_BYTES_MAX, oversized_field};
use coracle_api_meta::object::ObjectExt as _;
use coracle_api_meta::{FieldError, FieldPath, Status, Value};
use coracle_api_schema::{Limits, REPORTS_MAX, VALUES_MAX};
use coracle_budget::{Cost, Fault};

use crate::request::body::DEPTH_MAX;
use crate::storage::resources::Resource;

pub(super) const LIMITS: Limits =
    Limits { body_bytes_max: crate::request::body::BODY_BYTES_MAX, depth_max: DEPTH_MAX, values_max: VALUES_MAX };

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

/// Rejects an object that would take too much memory in the components, unless its `old` version took as much.
pub(crate) fn check_decoded_size(resource: &Resource, json: &[u8], old: &[u8]) -> Result<(), Status> {
    let Some((field, bytes)) = oversized_field(&resource.collection, json, old) else { return Ok(()) };
    let message = format!(
        "{field} would take {} MiB of memory, and the limit on the decoded size is {} MiB: shorten its lists and maps",
        bytes.div_ceil(1 << 20),
        FIELD_BYTES_MAX >> 20
    );
    Err(Status::failure(413, "RequestEntityTooLarge", message))
}

/// Rejects a pod or a pod template with more unnamed containers than a response can list. Such a container takes three
/// bytes of a request, and hundreds once it is defaulted and admitted, so this cannot wait for validation.
pub(crate) fn check_containers(resource: &Resource, object: &Value) -> Result<(), Status> {
    let spec: &[&str] = match resource.gvk().kind.as_str() {
        _ if resource.custom.is_some() => return Ok(()),
        "Pod" => &["spec"],
        "PodTemplate" => &["template", "spec"],
        "CronJob" => &["spec", "jobTemplate", "spec", "template", "spec"],
        "Deployment" | "ReplicaSet" | "ReplicationController" | "StatefulSet" | "DaemonSet" | "Job" => {
            &["spec", "template", "spec"]
        }
        _ => return Ok(()),
    };
    for field in ["containers", "initContainers", "ephemeralContainers"] {
        let containers = object.at(spec).and_then(|spec| spec.get(field)?.as_array());
        let Some(containers) = containers.filter(|containers| containers.len() > REPORTS_MAX) else { continue };
        let path = FieldPath::new(&spec.join(".")).child(field);
        let unnamed = containers.iter().enumerate().filter(|(_, container)| container.str_at(&["name"]).is_empty());
        let errors = unnamed.map(|(index, _)| FieldError::required(&path.index(index).child("name"), ""));
        let errors: Vec<_> = errors.take(REPORTS_MAX).collect();
        if errors.len() == REPORTS_MAX {
            return Err(Status::invalid(resource.gvk(), object.name(), &errors));
        }
    }
    Ok(())
}

/// Runs a step of a write that changes nothing but the object. Rejects the object if the step is over budget.
pub(crate) fn within_budget<T>(step: impl FnOnce() -> T) -> Result<T, Status> {
    coracle_budget::run(Cost::OBJECT_MAX, step).map_err(|fault| match fault {
        // The handler chain logs and audits it.
        Fault::Panic(message) => std::panic::resume_unwind(Box::new(message)),
        fault => Status::failure(413, "RequestEntityTooLarge", format!("the object is too complex to check: {fault}")),
    })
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
