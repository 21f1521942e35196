//! The parameters of a request, read by Docker's rules.

use std::collections::BTreeMap;
use std::str::FromStr;

use coracle_json::Value;
use jiff::Timestamp;

use crate::error::{Error, Result};

#[derive(Debug, Default)]
pub(crate) struct Query(Vec<(String, String)>);

impl Query {
    pub fn parse(text: &str) -> Self {
        Self(form_urlencoded::parse(text.as_bytes()).into_owned().collect())
    }

    /// Returns the values of a parameter that are not empty.
    pub fn all(&self, name: &str) -> Vec<String> {
        self.0.iter().filter(|(key, value)| key == name && !value.is_empty()).map(|(_, value)| value.clone()).collect()
    }

    /// A missing parameter is empty.
    pub fn text(&self, name: &str) -> &str {
        self.0.iter().find(|(key, _)| key == name).map_or("", |(_, value)| value)
    }

    pub fn optional(&self, name: &str) -> Option<&str> {
        Some(self.text(name)).filter(|text| !text.is_empty())
    }

    /// Source: Docker's `httputils.BoolValue`.
    pub fn flag(&self, name: &str) -> bool {
        !["", "0", "no", "false", "none"].contains(&self.text(name).trim().to_ascii_lowercase().as_str())
    }

    pub fn flag_or_true(&self, name: &str) -> bool {
        self.optional(name).is_none() || self.flag(name)
    }

    pub fn number<T: FromStr>(&self, name: &str) -> Result<Option<T>> {
        self.optional(name).map(|text| text.parse().map_err(|_| self.invalid(name, "a number"))).transpose()
    }

    /// Reads seconds since the epoch, with an optional fraction. Zero is no time.
    pub fn time(&self, name: &str) -> Result<Option<Timestamp>> {
        let parse = |text: &str| {
            let (seconds, fraction) = text.split_once('.').unwrap_or((text, ""));
            let nanos = format!("{fraction:0<9.9}").parse().ok().filter(|nanos| *nanos >= 0)?;
            Timestamp::new(seconds.parse().ok()?, nanos).ok()
        };
        let time = self.optional(name).map(|text| parse(text).ok_or_else(|| self.invalid(name, "a Unix time")));
        Ok(time.transpose()?.filter(|time| *time != Timestamp::UNIX_EPOCH))
    }

    /// A missing parameter is `null`.
    pub fn json(&self, name: &str) -> Result<Value> {
        coracle_json::from_str(self.optional(name).unwrap_or("null")).map_err(|_| self.invalid(name, "JSON"))
    }

    /// Reads a JSON object of strings, without the fields that are `null`.
    pub fn map(&self, name: &str) -> Result<BTreeMap<String, String>> {
        let map: BTreeMap<String, Option<String>> = super::decode(&self.json(name)?)?;
        Ok(map.into_iter().filter_map(|(key, value)| Some((key, value?))).collect())
    }

    /// Reads `filters`, in which each key has a list or a set of values.
    pub fn filters(&self) -> Result<Vec<(String, String)>> {
        let invalid = || self.invalid("filters", "a JSON object of lists");
        let parsed = self.json("filters")?;
        let mut filters = Vec::new();
        if parsed.is_null() {
            return Ok(filters);
        }
        for (key, values) in parsed.as_object().ok_or_else(invalid)? {
            let values: Vec<String> = match values {
                Value::Object(set) => set.iter().map(|(value, _)| value.clone()).collect(),
                Value::Array(_) => super::decode(values).map_err(|_| invalid())?,
                _ => return Err(invalid()),
            };
            filters.extend(values.into_iter().map(|value| (key.clone(), value)));
        }
        Ok(filters)
    }

    /// Reads the width and height of a terminal.
    pub fn terminal_size(&self) -> Result<(u16, u16)> {
        let size = self.number("w")?.zip(self.number("h")?);
        size.ok_or_else(|| Error::invalid("the parameters w and h are required"))
    }

    fn invalid(&self, name: &str, expected: &str) -> Error {
        Error::invalid(format!("invalid {name} {:.200?}: expected {expected}", self.text(name)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_flags_and_times_as_docker_does() {
        let query = Query::parse("a=True&b=False&c=0&d=yes&since=12.5&zero=0&bad=1.-5&late=99999999999999999");
        assert_eq!(["a", "b", "c", "d", "missing"].map(|name| query.flag(name)), [true, false, false, true, false]);
        assert!(query.flag_or_true("missing") && !query.flag_or_true("b"));
        assert_eq!(query.time("since"), Ok(Timestamp::new(12, 500_000_000).ok()));
        assert_eq!((query.time("zero"), query.time("missing")), (Ok(None), Ok(None)));
        assert!(query.time("bad").is_err() && query.time("late").is_err() && query.number::<u8>("d").is_err());
    }

    #[test]
    fn reads_both_forms_of_filters() {
        let filters = |json: &str| Query(vec![("filters".to_owned(), json.to_owned())]).filters();
        let expected = Ok(vec![("label".to_owned(), "a=b".to_owned())]);
        assert_eq!(filters(r#"{"label": ["a=b"]}"#), expected);
        assert_eq!(filters(r#"{"label": {"a=b": true}}"#), expected);
        assert_eq!(filters(""), Ok(Vec::new()));
        for json in ["[]", "{", r#"{"label": 1}"#, r#"{"label": [1]}"#] {
            assert!(filters(json).is_err_and(|error| error.status == 400), "{json}");
        }
    }
}
