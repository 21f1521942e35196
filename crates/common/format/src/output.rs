//! The output of commands that list or inspect objects.

use coracle_json::{Map, Value};
use serde::Serialize as _;

use crate::{Error, Result, Template};

/// Source: the `tabwriter` settings of Docker's `formatter` package.
const COLUMN_WIDTH_MIN: usize = 10;
const COLUMN_PADDING: usize = 3;

/// Renders one line per row. `format` is `json`, a template, or `table` followed by a template whose columns are separated
/// by tabs. `headers` maps field names to column titles.
pub fn list(format: &str, headers: &[(&str, &str)], rows: &[Value]) -> Result<String> {
    let format = if format == "json" { "{{json .}}" } else { format };
    let table = format.strip_prefix("table");
    let source = table.unwrap_or(format).trim_matches(' ').replace(r"\t", "\t");
    let template = Template::parse(&unescape_newlines(&source))?;
    let mut text = String::new();
    if table.is_some() {
        let mut titles: Map = Map::with_capacity(headers.len());
        for (field, title) in headers {
            titles.insert((*field).to_owned(), Value::String((*title).to_owned()));
        }
        text = template.render_header(&Value::Object(titles))? + "\n";
    }
    for row in rows {
        text += &template.render(row)?;
        text.push('\n');
    }
    Ok(if table.is_some() { align(&text, COLUMN_WIDTH_MIN) } else { text })
}

/// Replaces `\n` outside of actions, whose string literals have their own escapes.
fn unescape_newlines(source: &str) -> String {
    let unescape = |part: &str| match part.split_once("{{") {
        Some((text, action)) => text.replace(r"\n", "\n") + "{{" + action,
        None => part.replace(r"\n", "\n"),
    };
    source.split_inclusive("}}").map(unescape).collect()
}

/// Renders an indented JSON array, or with a template one line per object.
pub fn inspect(format: Option<&str>, objects: &[Value]) -> Result<String> {
    let failed = |error: coracle_json::Error| Error::Execution(error.to_string());
    match format {
        None | Some("") => {
            let mut bytes = Vec::new();
            let formatter = coracle_json::ser::PrettyFormatter::with_indent(b"    ");
            objects.serialize(&mut coracle_json::Serializer::with_formatter(&mut bytes, formatter)).map_err(failed)?;
            Ok(format!("{}\n", String::from_utf8_lossy(&bytes)))
        }
        Some("json") => Ok(coracle_json::to_string(objects).map_err(failed)? + "\n"),
        Some(format) => {
            let template = Template::parse(format)?;
            objects.iter().map(|object| Ok(template.render(object)? + "\n")).collect()
        }
    }
}

/// Aligns the tab-separated columns of `text` with spaces. Each column but the last is at least `width_min` wide.
#[must_use]
pub fn align(text: &str, width_min: usize) -> String {
    let mut widths = Vec::new();
    for (cells, _) in text.lines().filter_map(|line| line.rsplit_once('\t')) {
        for (index, cell) in cells.split('\t').enumerate() {
            if index == widths.len() {
                widths.push(width_min);
            }
            widths[index] = widths[index].max(cell.chars().count() + COLUMN_PADDING);
        }
    }
    let mut aligned = String::new();
    for line in text.lines() {
        let mut cells = line.split('\t');
        let last = cells.next_back().unwrap_or_default();
        aligned.extend(cells.zip(&widths).map(|(cell, width)| format!("{cell:width$}")));
        aligned.push_str(last);
        aligned.push('\n');
    }
    aligned
}

#[cfg(test)]
mod tests {
    use coracle_json::json;

    use super::*;

    #[test]
    fn renders_tables_and_lines() {
        let rows = [json!({"ID": "0123456789ab", "Names": "web", "Labels": "tier=front"})];
        let render = |format| list(format, &[("ID", "CONTAINER ID"), ("Names", "NAMES")], &rows).expect("render");
        assert_eq!(render(r"table {{truncate .ID 4}}\t{{.Names}}"), "CONTAINER ID   NAMES\n0123           web\n");
        assert_eq!(render(r#"table {{.Label "tier"}}"#), "TIER\nfront\n");
        assert_eq!(render(r#"{{.Names}}\n{{printf "%s\n" .Names}}"#), "web\nweb\n\n");
        assert_eq!(render("json"), "{\"ID\":\"0123456789ab\",\"Names\":\"web\",\"Labels\":\"tier=front\"}\n");
    }

    #[test]
    fn inspect_indents_by_four_spaces() {
        assert_eq!(inspect(None, &[json!({"A": 1})]).expect("render"), "[\n    {\n        \"A\": 1\n    }\n]\n");
        assert_eq!(inspect(None, &[]).expect("render"), "[]\n");
    }
}
