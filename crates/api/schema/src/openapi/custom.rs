//! OpenAPI definitions for custom resources.

use coracle_api_meta::{GroupVersion, Map, Value};
use coracle_json::json;

use super::{Dialect, Served};

const OBJECT_META: &str = "io.k8s.apimachinery.pkg.apis.meta.v1.ObjectMeta";
const LIST_META: &str = "io.k8s.apimachinery.pkg.apis.meta.v1.ListMeta";
const API_VERSION: &str =
    "APIVersion defines the group and the version of the schema that this object follows, such as apps/v1.";
const KIND: &str = "Kind names the type of this object.";
const METADATA: &str = "Standard object's metadata: its name, labels and annotations, and what the server notes of it.";
const LIST_METADATA: &str = "Standard list metadata: the version of the list and how to go on with it.";
/// Keywords that Swagger 2.0 does not support.
const V3_ONLY: [&str; 9] = [
    "oneOf",
    "anyOf",
    "allOf",
    "not",
    "nullable",
    "default",
    "x-kubernetes-validations",
    "x-kubernetes-int-or-string",
    "example",
];

/// Returns the definition name: the reversed group, version and kind, as in `com.example.stable.v1.CronTab`.
pub(super) fn name(gv: &GroupVersion, kind: &str) -> String {
    let mut labels: Vec<&str> = gv.group.split('.').collect();
    labels.reverse();
    format!("{}.{}.{kind}", labels.join("."), gv.version)
}

/// Adds the definitions of a kind and its list.
pub(super) fn add(dialect: Dialect, gv: &GroupVersion, resource: &Served, schema: &Value, out: &mut Map) {
    let preserves_unknown =
        dialect == Dialect::V2 && schema.get("x-kubernetes-preserve-unknown-fields") == Some(&Value::Bool(true));
    let selectable = schema.get(SELECTABLE);
    let mut schema = match dialect {
        // Clients treat listed properties as exhaustive, so an object that preserves unknown fields lists none.
        _ if preserves_unknown || !schema.is_object() => json!({ "type": "object", GVK: gvk_of(gv, &resource.kind) }),
        Dialect::V2 => with_type_meta(dialect, to_swagger(schema), OBJECT_META, gv, &resource.kind),
        Dialect::V3 => with_type_meta(dialect, schema.clone(), OBJECT_META, gv, &resource.kind),
    };
    let component = name(gv, &resource.kind);
    let list = json!({
        "description": format!("{} is a list of {}", resource.list_kind, resource.kind),
        "type": "object",
        "required": ["items"],
        "properties": { "items": {
            "description": format!("List of {}.", resource.plural),
            "type": "array",
            "items": dialect.reference(&component),
        } },
    });
    let mut list = with_type_meta(dialect, list, LIST_META, gv, &resource.list_kind);
    if let Some(fields) = selectable {
        schema[SELECTABLE] = fields.clone();
        list[SELECTABLE] = fields.clone();
    }
    out.insert(component, schema);
    out.insert(name(gv, &resource.list_kind), list);
}

const SELECTABLE: &str = "x-kubernetes-selectable-fields";
const GVK: &str = "x-kubernetes-group-version-kind";

fn gvk_of(gv: &GroupVersion, kind: &str) -> Value {
    json!([{ "group": gv.group, "version": gv.version, "kind": kind }])
}

fn with_type_meta(dialect: Dialect, mut schema: Value, meta: &str, gv: &GroupVersion, kind: &str) -> Value {
    let reference = dialect.reference(meta);
    let mut metadata = if dialect == Dialect::V3 { json!({ "allOf": [reference] }) } else { reference };
    metadata["description"] = if meta == LIST_META { LIST_METADATA } else { METADATA }.into();
    schema["properties"]["apiVersion"] = json!({ "description": API_VERSION, "type": "string" });
    schema["properties"]["kind"] = json!({ "description": KIND, "type": "string" });
    schema["properties"]["metadata"] = metadata;
    schema[GVK] = gvk_of(gv, kind);
    schema
}

/// Removes what Swagger 2.0 cannot express. The affected parts accept any value.
fn to_swagger(schema: &Value) -> Value {
    match schema {
        Value::Object(object) => {
            let is_untyped = object.get("nullable") == Some(&Value::Bool(true))
                || object.get("x-kubernetes-preserve-unknown-fields") == Some(&Value::Bool(true))
                || object.get("x-kubernetes-int-or-string") == Some(&Value::Bool(true));
            let dropped = |key: &str| {
                V3_ONLY.contains(&key)
                    || (is_untyped && matches!(key, "type" | "items" | "properties" | "additionalProperties"))
            };
            let kept = object.iter().filter(|(key, _)| !dropped(key));
            let is_properties = |key: &str| matches!(key, "properties");
            kept.map(|(key, value)| {
                (key.clone(), if is_properties(key) { properties(value) } else { to_swagger(value) })
            })
            .collect()
        }
        Value::Array(items) => Value::Array(items.iter().map(to_swagger).collect()),
        other => other.clone(),
    }
}

/// Converts a `properties` map, whose keys are names rather than keywords.
fn properties(value: &Value) -> Value {
    match value {
        Value::Object(object) => object.iter().map(|(name, schema)| (name.clone(), to_swagger(schema))).collect(),
        other => other.clone(),
    }
}
