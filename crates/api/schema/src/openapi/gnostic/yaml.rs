//! The YAML of extensions and defaults. The outer levels are in block style, as upstream's are; the rest stays JSON.

use coracle_json::Value;

/// Words that YAML 1.1 does not read as strings.
const RESERVED: [&str; 9] = ["y", "n", "yes", "no", "on", "off", "true", "false", "null"];

pub(super) fn document(value: &Value) -> String {
    let text = match value.as_array().filter(|items| !items.is_empty()) {
        Some(items) => items.iter().map(|item| format!("- {}", mapping(item, "\n  "))).collect::<Vec<_>>().join("\n"),
        None => mapping(value, "\n"),
    };
    text + "\n"
}

fn mapping(value: &Value, separator: &str) -> String {
    let fields = value.as_object().filter(|fields| !fields.is_empty() && fields.iter().all(|(key, _)| is_plain(key)));
    let Some(fields) = fields else { return inline(value) };
    fields.iter().map(|(key, value)| format!("{key}: {}", inline(value))).collect::<Vec<_>>().join(separator)
}

fn inline(value: &Value) -> String {
    value.as_str().filter(|text| is_plain(text)).map_or_else(|| value.to_string(), str::to_owned)
}

fn is_plain(text: &str) -> bool {
    text.starts_with(|first: char| first.is_ascii_alphabetic())
        && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"./_-".contains(&byte))
        && !RESERVED.iter().any(|word| word.eq_ignore_ascii_case(text))
}

#[cfg(test)]
mod tests {
    use coracle_json::json;

    use super::*;

    #[test]
    fn blocks_read_back_as_the_same_value() {
        assert_eq!(document(&json!([{"group": "", "kind": "Pod"}, "a.b"])), "- group: \"\"\n  kind: Pod\n- a.b\n");
        for value in [json!({"a": ["No", {}], "b": "1", "c": "Off", "d": "x: y\n"}), json!({"on": null})] {
            assert_eq!(coracle_api_meta::yaml::all(&document(&value)).expect("YAML"), [value]);
        }
    }
}
