//! Tables of custom resources, from the CRD's `additionalPrinterColumns`.
//! Source: `pkg/registry/customresource/tableconvertor`.

use coracle_api_meta::object::ObjectExt;
use coracle_api_meta::{Value, go_json};
use coracle_api_rules::table::duration;
use coracle_format::JsonPath;
use coracle_json::json;

use super::objects::TableRows;
use super::resources::Resource;
use crate::request::reply;
use crate::time;

pub(crate) fn table(resource: &Resource, objects: &[Value]) -> TableRows {
    let declared = resource.custom.as_ref().map(|custom| custom.columns.clone()).unwrap_or_default();
    let mut columns = vec![json!({"name": "Name", "type": "string", "format": "name", "priority": 0,
        "description": "Name must be unique within a namespace."})];
    for column in &declared {
        let text = match column.str_at(&["description"]) {
            "" => format!("Custom resource definition column (in JSONPath format): {}", column.str_at(&["jsonPath"])),
            text => text.to_owned(),
        };
        columns.push(json!({
            "name": column.str_at(&["name"]), "type": column.str_at(&["type"]), "format": column.str_at(&["format"]),
            "description": text,
            "priority": column.get("priority").cloned().unwrap_or_else(|| 0.into()),
        }));
    }
    let age = [json!({"name": "Age", "type": "date", "jsonPath": ".metadata.creationTimestamp"})];
    let effective: &[Value] = if declared.is_empty() { &age } else { &declared };
    if declared.is_empty() {
        columns.push(
            json!({"name": "Age", "type": "date", "format": "", "priority": 0, "description": "When it was made."}),
        );
    }
    let rows = objects.iter().map(|object| {
        let mut cells = vec![Value::from(object.name())];
        cells.extend(effective.iter().map(|column| cell(object, column)));
        Value::Array(cells)
    });
    TableRows { columns: columns.into(), rows: rows.collect() }
}

fn cell(object: &Value, column: &Value) -> Value {
    let Ok(path) = JsonPath::parse_path(column.str_at(&["jsonPath"])) else { return Value::Null };
    let Some(value) = path.first(object) else { return Value::Null };
    match column.str_at(&["type"]) {
        "date" => value.as_str().map(age).into(),
        "integer" if value.is_f64() => value.as_f64().map(|fraction| fraction as i64).into(),
        "integer" | "number" if value.is_number() => value.clone(),
        "boolean" if value.is_boolean() => value.clone(),
        "integer" | "number" | "boolean" => Value::Null,
        _ if value.is_string() => value.clone(),
        _ if value.is_null() => "<no value>".into(),
        _ => match value.as_f64().filter(|_| value.is_f64()) {
            Some(fraction) => fraction.to_string().into(),
            None => go_json(&reply::sorted(value.clone()).to_string()).into(),
        },
    }
}

fn age(stamp: &str) -> String {
    match duration::since(stamp, time::now()) {
        formatted if formatted == "<unknown>" && !stamp.is_empty() => "<invalid>".to_owned(),
        formatted => formatted,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mismatched_values_print_as_upstream() {
        let object = json!({"none": null, "when": "soon", "never": "", "flag": true});
        let cell_at = |path: &str, ty: &str| cell(&object, &json!({"jsonPath": path, "type": ty}));
        assert_eq!([cell_at(".none", "string"), cell_at(".none", "integer")], [json!("<no value>"), json!(null)]);
        assert_eq!([cell_at(".when", "date"), cell_at(".never", "date")], [json!("<invalid>"), json!("<unknown>")]);
        assert_eq!([cell_at(".flag", "string"), cell_at(".flag", "date")], [json!("true"), json!(null)]);
    }

    #[test]
    fn cells_are_formatted_like_go() {
        let object = json!({"map": {"b": "<", "a": [1]}, "most": 1.9, "whole": 2.0});
        let cell_at = |path: &str, ty: &str| cell(&object, &json!({"jsonPath": path, "type": ty}));
        assert_eq!(cell_at(".map", "string"), json!(r#"{"a":[1],"b":"\u003c"}"#));
        assert_eq!([cell_at(".most", "integer"), cell_at(".most", "number")], [json!(1), json!(1.9)]);
        assert_eq!([cell_at(".most", "string"), cell_at(".whole", "string")], [json!("1.9"), json!("2")]);
    }
}
