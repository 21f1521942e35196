//! Tables of custom resources, from the CRD's `additionalPrinterColumns`.
//! Source: `pkg/registry/customresource/tableconvertor`.

use std::cmp::Ordering;

use coracle_api_meta::object::ObjectExt;
use coracle_api_meta::{Value, go_json};
use coracle_api_rules::table::duration;
use coracle_json::json;

use super::objects::TableRows;
use super::resources::Resource;
use crate::http::reply;
use crate::time;

/// Limit on the values that one path step yields. A cell shows only the first.
const VALUES_MAX: usize = 10_000;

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
    let found = find(object, column.str_at(&["jsonPath"]));
    let Some(value) = found.first().copied() else { return Value::Null };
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

/// Evaluates a subset of JSONPath: `.a.b[0]`, `.a[-1:]`, `.a[?(@.type=="X")].b`, `.a["b"]`, `.a[0,2]`, `.a\.b`, `.a.*`
/// and `..a`.
/// Source: `k8s.io/client-go/util/jsonpath`.
fn find<'a>(object: &'a Value, path: &str) -> Vec<&'a Value> {
    let mut found = vec![object];
    let mut rest = path.trim_start_matches('$');
    while !rest.is_empty() {
        if let Some(after) = rest.strip_prefix('[') {
            let Some(end) = closing(after) else { return Vec::new() };
            let inside = &after[..end];
            rest = &after[end + 1..];
            found = found.into_iter().flat_map(|value| select(value, inside)).take(VALUES_MAX).collect();
            continue;
        }
        if let Some(after) = rest.strip_prefix("..") {
            let mut all = Vec::new();
            found.into_iter().for_each(|value| descend(value, &mut all));
            (found, rest) = (all, after);
            continue;
        }
        let after = rest.strip_prefix('.').unwrap_or(rest);
        let mut name = String::new();
        let mut chars = after.char_indices();
        let mut end = after.len();
        while let Some((index, c)) = chars.next() {
            match c {
                '\\' => name.extend(chars.next().map(|(_, next)| next)),
                '.' | '[' => {
                    end = index;
                    break;
                }
                _ => name.push(c),
            }
        }
        rest = &after[end..];
        if &after[..end] == "*" {
            found = found.into_iter().flat_map(children).take(VALUES_MAX).collect();
        } else if !name.is_empty() {
            found = found.into_iter().filter_map(|value| value.get(&name)).collect();
        } else if rest == after {
            return Vec::new();
        }
    }
    found
}

fn closing(text: &str) -> Option<usize> {
    let mut quoted = None;
    for (index, c) in text.char_indices() {
        match (quoted, c) {
            (None, '"' | '\'') => quoted = Some(c),
            (Some(open), c) if c == open => quoted = None,
            (None, ']') => return Some(index),
            _ => {}
        }
    }
    None
}

fn children(value: &Value) -> Vec<&Value> {
    match value {
        Value::Array(items) => items.iter().collect(),
        Value::Object(fields) => fields.iter().map(|(_, value)| value).collect(),
        _ => Vec::new(),
    }
}

/// Collects a value and its descendants, skipping those without children.
fn descend<'a>(value: &'a Value, found: &mut Vec<&'a Value>) {
    let below = children(value);
    if !below.is_empty() && found.len() < VALUES_MAX {
        found.push(value);
        below.into_iter().for_each(|value| descend(value, found));
    }
}

fn unquote(text: &str) -> &str {
    text.trim().trim_matches(['"', '\''])
}

/// Evaluates a filter on an item: a comparison such as `.type=="X"`, or an existence test such as `.type`.
fn matches_filter(item: &Value, filter: &str) -> bool {
    const OPERATORS: [char; 4] = ['!', '<', '>', '='];
    let (path, rest) = filter.split_at(filter.find(OPERATORS).unwrap_or(filter.len()));
    let Some(found) = find(item, path.trim()).first().copied() else { return false };
    let requested = rest.trim_start_matches(OPERATORS);
    let operator = &rest[..rest.len() - requested.len()];
    let requested = unquote(requested);
    let order = match found {
        Value::String(text) => Some(text.as_str().cmp(requested)),
        Value::Number(_) => {
            found.as_f64().zip(requested.parse::<f64>().ok()).and_then(|(left, other)| left.partial_cmp(&other))
        }
        other => {
            let text = other.to_string();
            (text == requested).then_some(Ordering::Equal)
        }
    };
    match operator {
        "" => true,
        "==" => order == Some(Ordering::Equal),
        "!=" => order != Some(Ordering::Equal),
        "<" => order == Some(Ordering::Less),
        "<=" => order.is_some_and(Ordering::is_le),
        ">" => order == Some(Ordering::Greater),
        ">=" => order.is_some_and(Ordering::is_ge),
        _ => false,
    }
}

fn select<'a>(value: &'a Value, inside: &str) -> Vec<&'a Value> {
    if inside == "*" {
        return value.as_array().into_iter().flatten().collect();
    }
    if let Some(filter) = inside.strip_prefix("?(@").and_then(|text| text.strip_suffix(')')) {
        return value.as_array().into_iter().flatten().filter(|item| matches_filter(item, filter)).collect();
    }
    if inside.contains(',') {
        return inside.split(',').flat_map(|part| select(value, part.trim())).collect();
    }
    if let Ok(index) = inside.parse::<i64>() {
        let list = value.as_array();
        let at = if index < 0 { list.map_or(0, Vec::len).wrapping_add_signed(index as isize) } else { index as usize };
        return list.and_then(|list| list.get(at)).into_iter().collect();
    }
    if let Some((start, end)) = inside.split_once(':').filter(|_| !inside.starts_with(['"', '\''])) {
        let items = value.as_array().map(Vec::as_slice).unwrap_or_default();
        let bound = |text: &str, otherwise: usize| match text.trim().parse::<i64>() {
            Ok(at) if at < 0 => items.len().saturating_sub(usize::try_from(at.unsigned_abs()).unwrap_or(usize::MAX)),
            Ok(at) => usize::try_from(at).map_or(items.len(), |at| at.min(items.len())),
            Err(_) => otherwise,
        };
        return items.get(bound(start, 0)..bound(end, items.len())).into_iter().flatten().collect();
    }
    value.get(unquote(inside)).into_iter().collect()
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

    #[test]
    fn evaluates_json_paths() {
        let object = json!({"spec": {"a.b": 1, "list": [{"type": "X", "v": "x"}, {"type": "Y", "v": "y"}]}});
        let check = |path: &str, expected: Value| assert_eq!(json!(find(&object, path)), expected, "{path}");
        check(".spec.list[0].v", json!(["x"]));
        check(".spec.list[?(@.type==\"Y\")].v", json!(["y"]));
        check(".spec.list[*].v", json!(["x", "y"]));
        check(".spec.list.*.v", json!(["x", "y"]));
        check(".spec.list[0].*", json!(["X", "x"]));
        check(".spec.list[?(@.type != \"Y\")].v", json!(["x"]));
        check(".spec.list[?(@.v > 'x')].v", json!(["y"]));
        check(".spec.list[?(@.none)].v", json!([]));
        check(".spec.list[-1:].v", json!(["y"]));
        check(".spec.list[:1].v", json!(["x"]));
        check(".spec.list[5:].v", json!([]));
        check(".spec.list[1,0].v", json!(["y", "x"]));
        check(".spec.list[0]['v','type']", json!(["x", "X"]));
        check("..v", json!(["x", "y"]));
        check(".spec..type", json!(["X", "Y"]));
        check(".spec.a\\.b", json!([1]));
        check(".spec['a.b']", json!([1]));
        check(".none.at.all", json!([]));
        check("[", json!([]));
    }
}
