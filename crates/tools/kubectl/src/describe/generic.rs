//! The fallback describer: prints every field, with names formatted like kubectl.

use coracle_api_meta::{Value, object::ObjectExt as _};

use super::text::Text;

/// Metadata fields that the field listing omits.
const HIDDEN: [&str; 5] = ["managedFields", "name", "namespace", "labels", "annotations"];

/// Source: `commonAcronyms` of kubectl.
const ACRONYMS: [&str; 4] = ["Api", "Url", "Uid", "Guid"];

pub fn describe(text: &mut Text, object: &Value) {
    text.field(0, "Name", object.name());
    text.field(0, "Namespace", object.namespace());
    text.labels("Labels", object.labels());
    text.annotations("Annotations", object.annotations());
    let mut visible = object.clone();
    if let Some(meta) = visible.get_mut("metadata").and_then(Value::as_object_mut) {
        HIDDEN.iter().for_each(|hidden| drop(meta.shift_remove(*hidden)));
    }
    fields(text, 0, &visible);
}

fn fields(text: &mut Text, level: usize, value: &Value) {
    let mut pairs: Vec<_> = value.as_object().into_iter().flatten().collect();
    pairs.sort_by(|a, b| a.0.cmp(b.0));
    pairs.iter().for_each(|(key, value)| field(text, level, &title(key), value));
}

/// Converts `imagePullPolicy` to `Image Pull Policy` and `apiVersion` to `API Version`. Keys with characters other than
/// letters and hyphens are unchanged.
fn title(key: &str) -> String {
    if key.contains(|c: char| !c.is_alphabetic() && c != '-') {
        return key.to_owned();
    }
    let mut words: Vec<String> = Vec::new();
    let mut previous = ' ';
    for (index, c) in key.char_indices() {
        // The last capital of a run starts a new word, unless only a plural `s` follows: `nonResourceURLs`.
        let rest = key.get(index + c.len_utf8()..).unwrap_or_default();
        let ends_acronym = previous.is_uppercase() && rest.starts_with(char::is_lowercase) && rest != "s";
        if index == 0 || (c.is_uppercase() && (!previous.is_uppercase() || ends_acronym)) {
            words.push(c.to_uppercase().collect());
        } else if let Some(word) = words.last_mut() {
            word.push(c);
        }
        previous = c;
    }
    let words =
        words.into_iter().map(|word| if ACRONYMS.contains(&word.as_str()) { word.to_uppercase() } else { word });
    words.collect::<Vec<_>>().join(" ")
}

fn field(text: &mut Text, level: usize, title: &str, value: &Value) {
    match value {
        Value::Object(_) => {
            text.raw(level, &format!("{title}:"));
            fields(text, level + 1, value);
        }
        Value::Array(items) => {
            text.raw(level, &format!("{title}:"));
            for item in items {
                match item {
                    Value::Object(_) => fields(text, level + 1, item),
                    other => text.raw(level + 1, &plain(other)),
                }
            }
        }
        other => text.field(level, title, plain(other)),
    }
}

fn plain(value: &Value) -> String {
    match value {
        Value::String(text) => text.clone(),
        Value::Null => "<nil>".to_owned(),
        other => other.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formats_field_titles() {
        let keys =
            ["imagePullPolicy", "apiVersion", "uid", "nonResourceURLs", "podIPs", "clusterIP", "hostIPC", "a.b/cD"];
        let expected = [
            "Image Pull Policy",
            "API Version",
            "UID",
            "Non Resource URLs",
            "Pod IPs",
            "Cluster IP",
            "Host IPC",
            "a.b/cD",
        ];
        assert_eq!(keys.map(title), expected);
    }
}
