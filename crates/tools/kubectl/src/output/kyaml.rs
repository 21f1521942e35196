//! KYAML: YAML in flow style, with all strings quoted. Source: KEP-5295.

use coracle_api_meta::{Value, go_quote};

/// YAML 1.1 reads these as booleans or null.
const AMBIGUOUS: [&str; 9] = ["y", "n", "yes", "no", "on", "off", "true", "false", "null"];

pub fn document(value: &Value) -> String {
    format!("---\n{}\n", render(value, ""))
}

fn render(value: &Value, indent: &str) -> String {
    let inner = format!("{indent}  ");
    match value {
        Value::String(text) if text.contains('\n') => {
            let line = |line: &str| {
                let quoted = go_quote(line);
                let margin = if line.starts_with(' ') { '\\' } else { ' ' };
                format!("{inner}{margin}{}\\\n", &quoted[1..quoted.len() - 1])
            };
            format!("\"\\\n{}{inner}\"", text.split_inclusive('\n').map(line).collect::<String>())
        }
        Value::String(text) => go_quote(text),
        Value::Array(items) if items.iter().all(|item| item.is_object() || item.is_array()) => {
            format!("[{}]", items.iter().map(|item| render(item, indent)).collect::<Vec<_>>().join(", "))
        }
        Value::Array(items) => {
            let lines: String = items.iter().map(|item| format!("{inner}{},\n", render(item, &inner))).collect();
            format!("[\n{lines}{indent}]")
        }
        Value::Object(fields) if !fields.is_empty() => {
            let line = |(name, value): (&String, _)| format!("{inner}{}: {},\n", key(name), render(value, &inner));
            format!("{{\n{}{indent}}}", fields.iter().map(line).collect::<String>())
        }
        other => other.to_string(),
    }
}

fn key(name: &str) -> String {
    let is_word = |c: char| c.is_alphanumeric() || c == '_';
    let is_plain = name.starts_with(|c: char| c.is_alphabetic() || c == '_')
        && name.ends_with(is_word)
        && name.chars().all(|c| is_word(c) || "-./".contains(c))
        && !AMBIGUOUS.contains(&name.to_lowercase().as_str());
    if is_plain { name.to_owned() } else { go_quote(name) }
}
