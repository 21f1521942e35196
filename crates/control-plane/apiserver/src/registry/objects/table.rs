//! Prints objects as table rows.

use coracle_api_meta::{Gvk, Value};
use coracle_api_rules::table as tables;
use coracle_json::json;

use crate::registry::resources::Resource;
use crate::time;

/// Columns and rows of a table.
pub(crate) struct TableRows {
    pub columns: Value,
    pub rows: Vec<Value>,
}

pub(crate) fn table(resource: &Resource, objects: &[Value]) -> TableRows {
    if resource.custom.is_some() {
        return crate::registry::custom_table::table(resource, objects);
    }
    table_of(resource.gvk(), objects)
}

/// Prints the table of a built-in kind.
pub(crate) fn table_of(gvk: &Gvk, objects: &[Value]) -> TableRows {
    let columns: Vec<Value> = tables::columns(gvk)
        .iter()
        .map(|column| {
            json!({"name": column.name, "type": column.kind, "format": column.format,
                "description": column.description, "priority": column.priority})
        })
        .collect();
    let now = time::now();
    let rows = objects.iter().map(|object| {
        let cells = Value::Array(tables::row(gvk, object, now));
        match tables::completion(gvk, object) {
            Some(condition) => json!({"cells": cells, "conditions": [condition]}),
            None => cells,
        }
    });
    TableRows { columns: columns.into(), rows: rows.collect() }
}
