//! Elements of field paths.

use std::cmp::Ordering;
use std::fmt;

use coracle_api_meta::{Value, go_quote};

use crate::{golang, values};

/// Selects a child of an object or list.
#[derive(Debug)]
pub enum PathElement {
    /// A field of an object.
    Field(String),
    /// The item of an associative list with these key field values, sorted by name.
    Key(Vec<(String, Value)>),
    /// The item of a set.
    Value(Value),
    /// The item of an atomic list.
    Index(i64),
}

impl PathElement {
    /// The element that selects a field of an object or a key of a map.
    #[must_use]
    pub fn field(name: &str) -> Self {
        Self::Field(name.to_owned())
    }

    pub(crate) fn cmp_field(&self, name: &str) -> Ordering {
        match self {
            Self::Field(field) => field.as_str().cmp(name),
            _ => Ordering::Greater,
        }
    }

    fn steps(&self) -> usize {
        match self {
            Self::Field(name) => values::text_steps(name),
            Self::Key(fields) => {
                fields.iter().map(|(name, value)| values::text_steps(name) + values::steps(value)).sum()
            }
            Self::Value(value) => values::steps(value),
            Self::Index(_) => 1,
        }
    }

    fn rank(&self) -> u8 {
        match self {
            Self::Field(_) => 0,
            Self::Key(_) => 1,
            Self::Value(_) => 2,
            Self::Index(_) => 3,
        }
    }
}

/// Copies are charged: an object can have thousands of managers, and a set may be copied for each.
impl Clone for PathElement {
    fn clone(&self) -> Self {
        coracle_budget::spend(self.steps());
        match self {
            Self::Field(name) => Self::Field(name.clone()),
            Self::Key(fields) => Self::Key(fields.clone()),
            Self::Value(value) => Self::Value(value.clone()),
            Self::Index(index) => Self::Index(*index),
        }
    }
}

impl Ord for PathElement {
    fn cmp(&self, other: &Self) -> Ordering {
        match (self, other) {
            (Self::Field(left), Self::Field(right)) => left.cmp(right),
            (Self::Key(left), Self::Key(right)) => {
                for ((left_name, left), (right_name, right)) in left.iter().zip(right) {
                    let order = left_name.cmp(right_name).then_with(|| values::compare(left, right));
                    if order.is_ne() {
                        return order;
                    }
                }
                left.len().cmp(&right.len())
            }
            (Self::Value(left), Self::Value(right)) => values::compare(left, right),
            (Self::Index(left), Self::Index(right)) => left.cmp(right),
            (left, right) => left.rank().cmp(&right.rank()),
        }
    }
}

impl PartialOrd for PathElement {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for PathElement {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for PathElement {}

/// `.spec`, `[name="a",protocol="TCP"]`, `[="a"]`, `[0]`.
impl fmt::Display for PathElement {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Field(name) => write!(f, ".{name}"),
            Self::Key(fields) => {
                let fields: Vec<String> =
                    fields.iter().map(|(name, value)| format!("{name}={}", value_text(value))).collect();
                write!(f, "[{}]", fields.join(","))
            }
            Self::Value(value) => write!(f, "[={}]", value_text(value)),
            Self::Index(index) => write!(f, "[{index}]"),
        }
    }
}

fn value_text(value: &Value) -> String {
    match value {
        Value::Null => "null".to_owned(),
        Value::String(string) => go_quote(string),
        Value::Array(list) => format!("[{}]", list.iter().map(value_text).collect::<Vec<_>>().join(",")),
        Value::Object(map) => map.iter().map(|(key, value)| format!("{key}={}", value_text(value))).collect(),
        other => golang::plain(other),
    }
}
