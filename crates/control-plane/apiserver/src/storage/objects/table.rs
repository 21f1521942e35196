//! Prints objects as table rows.

use coracle_api_meta::{Gvk, KubeVersion, Value};
use coracle_api_rules::table as tables;
use coracle_json::json;

use crate::storage::resources::Resource;
use crate::time;

/// Columns and rows of a table.
pub(crate) struct TableRows {
    pub columns: Value,
    pub rows: Vec<Value>,
}

pub(crate) fn table(resource: &Resource, objects: &[Value]) -> TableRows {
    if resource.custom.is_some() {
        return crate::storage::custom_table::table(resource, objects);
    }
    table_of(resource.gvk(), resource.kubernetes, objects)
}

/// Prints the table of a built-in kind.
pub(crate) fn table_of(gvk: &Gvk, version: KubeVersion, objects: &[Value]) -> TableRows {
    let columns: Vec<Value> = tables::columns_in(gvk, version)
        .iter()
        .map(|column| {
            json!({"name": column.name, "type": column.kind, "format": column.format,
                "description": column.description, "priority": column.priority})
        })
        .collect();
    let rows = objects.iter().zip(tables::rows_in(gvk, version, objects, time::now())).map(|(object, cells)| {
        let cells = Value::Array(cells);
        match tables::completion(gvk, object) {
            Some(condition) => json!({"cells": cells, "conditions": [condition]}),
            None => cells,
        }
    });
    TableRows { columns: columns.into(), rows: rows.collect() }
}
