//! The value of a setting. Two spellings of one value, such as `1h` and `60m`, are equal.

use std::fmt;
use std::time::Duration;

use clap::Arg;

use crate::config::{keys, schema};

/// The lists whose order matters.
const ORDERED: [&str; 5] =
    ["authorization-mode", "controllers", "ip-families", "runtime-config", "service-account-issuer"];

/// A value in the type that its flag declares.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Value {
    /// There is none, or Coracle chooses one that depends on the host.
    Unset,
    /// Also that of a flag without a value.
    Bool(bool),
    /// A count, a size or a port.
    Integer(i64),
    /// In Go's notation.
    Duration(Duration),
    /// Sorted, unless the order matters.
    List(Vec<String>),
    /// A name, an address or a path.
    Text(String),
}

impl Value {
    /// Reads texts that the flag's parser has accepted.
    pub fn parse(argument: &Arg, texts: &[String]) -> Self {
        let Some(last) = texts.last() else { return Self::Unset };
        if keys::is_list(argument) {
            return Self::List(items(keys::key_of(argument), texts));
        }
        let typed = match (schema::scalar_type(argument), keys::value_name(argument)) {
            ("boolean", _) => last.parse().ok().map(Self::Bool),
            ("integer", _) => last.parse().ok().map(Self::Integer),
            (_, "DURATION") => coracle_api_meta::duration::parse_setting(last).map(Self::Duration),
            _ => None,
        };
        typed.unwrap_or_else(|| Self::Text(last.clone()))
    }

    /// Returns the flag's default, unless its help can only describe it in words.
    pub fn default_of(argument: &Arg) -> Self {
        let literal = keys::default_text(argument).filter(|text| !text.contains(' '));
        Self::parse(argument, literal.as_slice())
    }

    /// Returns whether this is `true`.
    pub fn is_on(&self) -> bool {
        *self == Self::Bool(true)
    }

    /// Returns the integer, if it fits `T`.
    pub fn integer<T: TryFrom<i64>>(&self) -> Option<T> {
        match self {
            Self::Integer(number) => T::try_from(*number).ok(),
            _ => None,
        }
    }

    /// Returns the items of a list, and none for another value.
    pub fn items(&self) -> &[String] {
        match self {
            Self::List(items) => items,
            _ => &[],
        }
    }

    /// Returns the text, unless the value is unset.
    pub fn text(&self) -> Option<String> {
        (*self != Self::Unset).then(|| self.to_string())
    }
}

/// Equal values have the same text. Control planes of different releases compare it, so it must not change.
impl fmt::Display for Value {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unset => Ok(()),
            Self::Bool(value) => write!(f, "{value}"),
            Self::Integer(value) => write!(f, "{value}"),
            Self::Duration(value) => write!(f, "{}s", value.as_secs_f64()),
            Self::List(items) => f.write_str(&items.join(",")),
            Self::Text(text) => f.write_str(text),
        }
    }
}

/// Splits texts at commas, and sorts the items unless their order matters.
pub(super) fn items(key: &str, texts: &[String]) -> Vec<String> {
    let mut items: Vec<String> = texts.iter().flat_map(|text| text.split(',')).map(str::to_owned).collect();
    if !ORDERED.contains(&key) {
        items.sort();
    }
    items
}
