//! The functions of templates: Go's built-in ones, Docker's and kubectl's.

use std::cmp::Ordering;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use coracle_json::Value;

use crate::{Error, Result};

pub(super) const NAMES: [&str; 25] = [
    "and",
    "or",
    "not",
    "eq",
    "ne",
    "lt",
    "le",
    "gt",
    "ge",
    "len",
    "index",
    "slice",
    "print",
    "println",
    "printf",
    "json",
    "join",
    "split",
    "lower",
    "upper",
    "title",
    "pad",
    "truncate",
    "exists",
    "base64decode",
];
/// Maximum width of padding.
const WIDTH_MAX: usize = 4096;

/// Returns whether the function passes a column title through unchanged.
pub(super) fn keeps_titles(name: &str) -> bool {
    ["json", "join", "split", "lower", "upper", "title", "truncate", "slice", "index", "len"].contains(&name)
}

pub(super) fn call(name: &str, arguments: &[Value]) -> Result<Value> {
    let result = logic(name, arguments).or_else(|| collection(name, arguments)).or_else(|| text(name, arguments));
    result.ok_or_else(|| Error::Execution(format!("error calling {name}: invalid arguments {}", join(arguments, " "))))
}

fn logic(name: &str, arguments: &[Value]) -> Option<Value> {
    Some(Value::Bool(match (name, arguments) {
        // The renderer stops at the argument that decides the result, so only the last one can remain.
        ("and" | "or", [.., last]) => return Some(last.clone()),
        ("not", [value]) => !is_true(value),
        ("eq", [first, others @ ..]) if !others.is_empty() => others.contains(first),
        ("exists", _) => collection("index", arguments).is_some_and(|found| !found.is_null()),
        ("ne", [a, b]) => a != b,
        ("lt", [a, b]) => compare(a, b)?.is_lt(),
        ("le", [a, b]) => compare(a, b)?.is_le(),
        ("gt", [a, b]) => compare(a, b)?.is_gt(),
        ("ge", [a, b]) => compare(a, b)?.is_ge(),
        _ => return None,
    }))
}

fn compare(a: &Value, b: &Value) -> Option<Ordering> {
    match (a, b) {
        (Value::String(a), Value::String(b)) => Some(a.cmp(b)),
        _ => a.as_f64()?.partial_cmp(&b.as_f64()?),
    }
}

fn collection(name: &str, arguments: &[Value]) -> Option<Value> {
    match (name, arguments) {
        ("len", [value]) => Some(Value::from(length(value)? as u64)),
        ("index", [value, keys @ ..]) => keys.iter().try_fold(value.clone(), |value, key| match (value, key) {
            (Value::Array(items), _) => items.get(number(key)?).cloned(),
            (Value::Object(map), Value::String(key)) => Some(map.get(key).cloned().unwrap_or_default()),
            (Value::Null, Value::String(_)) => Some(Value::Null),
            _ => None,
        }),
        ("slice", [value, bounds @ ..]) if bounds.len() <= 2 => {
            let range = bounds.first().map_or(Some(0), number)?..bounds.get(1).map_or(length(value), number)?;
            match value {
                Value::String(text) => Some(Value::String(text.get(range)?.to_owned())),
                Value::Array(items) => Some(Value::Array(items.get(range)?.to_vec())),
                _ => None,
            }
        }
        ("split", [Value::String(text), Value::String(separator)]) => {
            Some(Value::Array(text.split(separator.as_str()).map(|part| Value::String(part.to_owned())).collect()))
        }
        _ => None,
    }
}

fn text(name: &str, arguments: &[Value]) -> Option<Value> {
    Some(Value::String(match (name, arguments) {
        ("print", _) => {
            let needs_space = |index: usize| index > 0 && !arguments[index - 1..=index].iter().any(Value::is_string);
            let spaced = |(index, value)| format!("{}{}", if needs_space(index) { " " } else { "" }, print(value));
            arguments.iter().enumerate().map(spaced).collect()
        }
        ("println", _) => join(arguments, " ") + "\n",
        ("printf", [Value::String(format), values @ ..]) => printf(format, values)?,
        ("json", [value]) => coracle_json::to_string(value).ok()?,
        ("join", [Value::Array(items), Value::String(separator)]) => join(items, separator),
        ("join", [Value::Null, _]) => String::new(),
        ("base64decode", [Value::String(text)]) => {
            String::from_utf8_lossy(&BASE64_STANDARD.decode(text).ok()?).into_owned()
        }
        ("lower", [Value::String(text)]) => text.to_lowercase(),
        ("upper", [Value::String(text)]) => text.to_uppercase(),
        ("title", [Value::String(text)]) => text.split_inclusive(' ').map(capitalize).collect(),
        ("pad", [Value::String(text), before, after]) => {
            let spaces = |count| number(count).filter(|count| *count <= WIDTH_MAX).map(|count| " ".repeat(count));
            format!("{}{text}{}", spaces(before)?, spaces(after)?)
        }
        ("truncate", [Value::String(text), length]) => text.chars().take(number(length)?).collect(),
        _ => return None,
    }))
}

fn capitalize(word: &str) -> String {
    let mut characters = word.chars();
    characters.next().into_iter().flat_map(char::to_uppercase).chain(characters).collect()
}

fn printf(format: &str, values: &[Value]) -> Option<String> {
    let mut output = String::new();
    let mut rest = format;
    let mut values = values.iter();
    while let Some((literal, directive)) = rest.split_once('%') {
        output.push_str(literal);
        let (options, tail) = directive.split_at(directive.find(|c: char| !c.is_ascii_digit() && !"-.".contains(c))?);
        let verb = tail.chars().next()?;
        rest = &tail[verb.len_utf8()..];
        if verb == '%' {
            output.push('%');
            continue;
        }
        let bounded = |digits: &str| digits.parse::<usize>().ok().map(|number| number.min(WIDTH_MAX));
        let (width, precision) = options.trim_start_matches('-').split_once('.').unwrap_or((options, ""));
        let text = format_verb(verb, bounded(precision), values.next()?);
        let width = bounded(width.trim_start_matches('-')).unwrap_or(0);
        output += &match options.chars().next() {
            Some('-') => format!("{text:<width$}"),
            Some('0') => format!("{text:0>width$}"),
            _ => format!("{text:>width$}"),
        };
    }
    Some(output + rest)
}

fn format_verb(verb: char, precision: Option<usize>, value: &Value) -> String {
    match (verb, value.as_i64(), value.as_f64()) {
        ('s' | 'v' | 't', ..) => print(value).chars().take(precision.unwrap_or(usize::MAX)).collect(),
        ('q', ..) => format!("{:?}", print(value)),
        ('d', Some(integer), _) => integer.to_string(),
        ('x', Some(integer), _) => format!("{integer:x}"),
        ('o', Some(integer), _) => format!("{integer:o}"),
        ('f', _, Some(float)) => format!("{float:.*}", precision.unwrap_or(6)),
        _ => format!("%!{verb}({})", print(value)),
    }
}

fn number(value: &Value) -> Option<usize> {
    usize::try_from(value.as_u64()?).ok()
}

fn length(value: &Value) -> Option<usize> {
    match value {
        Value::Null => Some(0),
        Value::String(text) => Some(text.len()),
        Value::Array(items) => Some(items.len()),
        Value::Object(map) => Some(map.len()),
        Value::Bool(_) | Value::Number(_) => None,
    }
}

pub(super) fn is_true(value: &Value) -> bool {
    match value {
        Value::Bool(value) => *value,
        Value::Number(number) => number.as_f64() != Some(0.0),
        other => length(other) != Some(0),
    }
}

fn join(values: &[Value], separator: &str) -> String {
    values.iter().map(print).collect::<Vec<_>>().join(separator)
}

/// Formats a value like Go's `%v`.
pub(super) fn print(value: &Value) -> String {
    match value {
        Value::Null => "<nil>".to_owned(),
        Value::Bool(value) => value.to_string(),
        Value::Number(number) => number.to_string(),
        Value::String(text) => text.clone(),
        Value::Array(items) => format!("[{}]", join(items, " ")),
        Value::Object(map) => {
            let mut entries: Vec<_> = map.iter().collect();
            entries.sort_by_key(|(key, _)| *key);
            let entries: Vec<_> = entries.into_iter().map(|(key, value)| format!("{key}:{}", print(value))).collect();
            format!("map[{}]", entries.join(" "))
        }
    }
}
