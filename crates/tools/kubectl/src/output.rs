//! Output formats.

use std::fmt::Write as _;

use anyhow::{Result, bail};
use coracle_api_meta::{Value, object::ObjectExt as _};
use coracle_order::Order as _;

use super::jsonpath::Template;
use super::to_yaml;

/// The value of `-o`.
#[derive(Debug)]
pub enum Format {
    Table,
    Wide,
    Name,
    Json,
    Yaml,
    JsonPath(Template),
    CustomColumns(Vec<(String, Template)>),
}

impl Format {
    pub fn parse(text: Option<&str>) -> Result<Self> {
        let Some(text) = text else { return Ok(Self::Table) };
        let (kind, rest) = text.split_once('=').unwrap_or((text, ""));
        match kind {
            "" => Ok(Self::Table),
            "wide" => Ok(Self::Wide),
            "name" => Ok(Self::Name),
            "json" => Ok(Self::Json),
            "yaml" => Ok(Self::Yaml),
            "jsonpath" => Ok(Self::JsonPath(Template::parse(rest)?)),
            "custom-columns" => columns(rest),
            _ => bail!(
                "error: unable to match a printer suitable for the output format {kind:?}, allowed formats are: custom-columns,json,jsonpath,name,wide,yaml"
            ),
        }
    }

    /// Returns whether the format is a table, which the server renders.
    pub fn is_table(&self) -> bool {
        matches!(self, Self::Table | Self::Wide)
    }
}

fn columns(text: &str) -> Result<Format> {
    let mut columns = Vec::new();
    for column in text.split(',') {
        match column.split_once(':') {
            Some((heading, path)) if !heading.is_empty() && !path.is_empty() => {
                let path = path.trim_matches(['{', '}']);
                let path = if path.starts_with('.') { path.to_owned() } else { format!(".{path}") };
                columns.push((heading.to_owned(), Template::parse(&format!("{{{path}}}"))?));
            }
            _ => bail!("error: expected <header>:<json-path-expr> in custom-columns, found {column:?}"),
        }
    }
    Ok(Format::CustomColumns(columns))
}

/// Aligns rows like kubectl's tables: minimum column width 6, padding 3.
pub fn padded(rows: &[Vec<String>]) -> String {
    columns_of(rows, 6, 3)
}

/// Aligns rows in columns at least `width_min` wide, separated by `padding` spaces.
pub fn columns_of(rows: &[Vec<String>], width_min: usize, padding: usize) -> String {
    let count = rows.iter().map(Vec::len).max().unwrap_or_default();
    let width = |column: usize| rows.iter().filter_map(|row| row.get(column)).map(|cell| cell.chars().count()).max();
    let widths: Vec<usize> = (0..count).map(|column| width(column).unwrap_or_default()).collect();
    let mut text = String::new();
    for row in rows {
        for (column, cell) in row.iter().enumerate() {
            if column + 1 == row.len() {
                text.push_str(cell);
            } else {
                let column_width = (widths.get(column).copied().unwrap_or_default() + padding).max(width_min);
                let _ = write!(text, "{cell:<column_width$}");
            }
        }
        text.push('\n');
    }
    text
}

/// Escapes terminal control characters in untrusted text. Source: `terminalEscaper`.
pub fn escape_control(text: &str) -> String {
    text.replace('\u{1b}', "^[").replace('\r', "\\r")
}

/// Returns a copy of an object or list without `managedFields`.
pub fn without_managed_fields(object: &Value) -> Value {
    let mut visible = object.clone();
    if let Some(meta) = visible.get_mut("metadata").and_then(Value::as_object_mut) {
        meta.shift_remove("managedFields");
    }
    for item in visible.get_mut("items").and_then(Value::as_array_mut).into_iter().flatten() {
        if let Some(meta) = item.get_mut("metadata").and_then(Value::as_object_mut) {
            meta.shift_remove("managedFields");
        }
    }
    visible
}

/// Renders an object or a `List` in any non-table format.
pub fn print(format: &Format, object: &Value, name: impl Fn(&Value) -> String) -> Result<String> {
    match format {
        Format::Json => json(&sorted(object)),
        Format::Yaml => Ok(to_yaml(object)),
        Format::Name => Ok(items(object).iter().map(|item| format!("{}\n", name(item))).collect()),
        Format::JsonPath(template) => Ok(template.evaluate(&sorted(object))),
        Format::CustomColumns(columns) => {
            let mut rows = vec![columns.iter().map(|(heading, _)| heading.clone()).collect()];
            for item in items(object) {
                let cell = |(_, template): &(String, Template)| match template.texts(item) {
                    texts if texts.is_empty() => "<none>".to_owned(),
                    texts => escape_control(&texts.join(",")),
                };
                rows.push(columns.iter().map(cell).collect());
            }
            Ok(padded(&rows))
        }
        Format::Table | Format::Wide => bail!("tables are rendered by the server"),
    }
}

/// Renders JSON indented by four spaces, like kubectl.
fn json(object: &Value) -> Result<String> {
    let mut out = Vec::new();
    let formatter = coracle_json::ser::PrettyFormatter::with_indent(b"    ");
    let mut serializer = coracle_json::Serializer::with_formatter(&mut out, formatter);
    serde::Serialize::serialize(object, &mut serializer)?;
    out.push(b'\n');
    Ok(String::from_utf8(out)?)
}

fn items(object: &Value) -> Vec<&Value> {
    match object.get("items").and_then(Value::as_array) {
        Some(items) if object.kind().ends_with("List") => items.iter().collect(),
        _ => vec![object],
    }
}

/// Returns a copy with sorted keys, as kubectl prints them.
pub fn sorted(value: &Value) -> Value {
    match value {
        Value::Object(fields) => {
            let mut pairs: Vec<_> = fields.iter().collect();
            pairs.order_by(|a, b| a.0.cmp(b.0));
            Value::Object(pairs.into_iter().map(|(key, value)| (key.clone(), sorted(value))).collect())
        }
        Value::Array(items) => Value::Array(items.iter().map(sorted).collect()),
        other => other.clone(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn aligns_columns() {
        let row = |cells: &[&str]| cells.iter().map(|&cell| cell.to_owned()).collect::<Vec<_>>();
        let text = padded(&[row(&["NAME", "READY", "AGE"]), row(&["a-long-name", "1/1", "3s"])]);
        expect_test::expect![[r"
            NAME          READY   AGE
            a-long-name   1/1     3s
        "]]
        .assert_eq(&text);
    }

    #[test]
    fn prints_custom_columns() {
        let format = Format::parse(Some("custom-columns=NAME:.metadata.name,NONE:spec.x")).expect("format");
        let object = coracle_json::json!({"kind": "Pod", "metadata": {"name": "a"}});
        assert_eq!(print(&format, &object, |_| String::new()).expect("text"), "NAME   NONE\na      <none>\n");
        let format = Format::parse(Some("custom-columns=X:.x[*]")).expect("format");
        let object = coracle_json::json!({"kind": "Pod", "x": ["two words", "\u{1b}[2J\r"]});
        assert_eq!(print(&format, &object, |_| String::new()).expect("text"), "X\ntwo words,^[[2J\\r\n");
        assert!(Format::parse(Some("custom-columns=x")).is_err());
        assert!(Format::parse(Some("nope")).is_err());
    }
}
