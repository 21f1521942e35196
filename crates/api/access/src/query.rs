//! Query strings.

use std::borrow::Cow;

use coracle_api_meta::Status;

/// Query parameters in their original order.
#[derive(Debug, Clone, Default)]
pub struct Query(Vec<(String, String)>);

/// Go ignores the whole query if it has more parameters than this. Source: `urlmaxqueryparams`.
const PARAMETERS_MAX: usize = 10_000;

impl Query {
    /// Parses a query, skipping the same pairs as Go. Queries are proxied unchanged, so an aggregated server must not
    /// see parameters other than those that were authorized.
    /// Source: `net/url.ParseQuery`.
    pub fn parse(text: &str) -> Self {
        if text.split('&').count() > PARAMETERS_MAX {
            return Self::default();
        }
        let is_valid = |part: &&str| !part.is_empty() && !part.contains(';') && has_valid_escapes(part);
        let pairs = text.split('&').filter(is_valid).map(|part| {
            let (key, value) = part.split_once('=').unwrap_or((part, ""));
            (decode(key, true), decode(value, true))
        });
        Self(pairs.collect())
    }

    /// Returns the first value of a parameter, or an empty string.
    pub fn get(&self, key: &str) -> &str {
        self.0.iter().find(|(name, _)| name == key).map(|(_, value)| value.as_str()).unwrap_or_default()
    }

    /// Returns whether the parameter is present.
    pub fn has(&self, key: &str) -> bool {
        self.0.iter().any(|(name, _)| name == key)
    }

    /// Returns every value of a parameter.
    pub fn all<'a>(&'a self, key: &'a str) -> impl Iterator<Item = &'a str> {
        self.0.iter().filter(move |(name, _)| name == key).map(|(_, value)| value.as_str())
    }

    /// Returns whether the parameter is present and neither `false` nor `0`. Source: `Convert_Slice_string_To_bool`.
    pub fn flag(&self, key: &str) -> bool {
        self.has(key) && self.get(key) != "0" && !self.get(key).eq_ignore_ascii_case("false")
    }

    /// Returns the parameter if it is an integer.
    pub fn number(&self, key: &str) -> Option<i64> {
        self.get(key).parse().ok()
    }

    /// Parses an integer parameter, with the error message of Go's `strconv.ParseInt`.
    pub fn integer(&self, key: &str) -> Result<i64, Status> {
        let text = self.get(key);
        text.parse::<i64>().map_err(|error| {
            use std::num::IntErrorKind::{NegOverflow, PosOverflow};
            let range = matches!(error.kind(), PosOverflow | NegOverflow);
            Status::bad_request(format!(
                "strconv.ParseInt: parsing {text:?}: {}",
                if range { "value out of range" } else { "invalid syntax" }
            ))
        })
    }
}

/// Percent-decodes `text`, keeping invalid escapes. `plus` also decodes `+` as a space.
pub fn decode(text: &str, plus: bool) -> String {
    unescape(text, plus).into_owned()
}

/// Returns whether two hexadecimal digits follow every `%`.
pub fn has_valid_escapes(text: &str) -> bool {
    text.split('%').skip(1).all(|after| escaped(after).is_some())
}

/// Parses the two hexadecimal digits after a `%`.
fn escaped(after: &str) -> Option<u8> {
    let digits = after.get(..2).filter(|digits| digits.bytes().all(|byte| byte.is_ascii_hexdigit()))?;
    u8::from_str_radix(digits, 16).ok()
}

/// Like [`decode`], but copies only if there is something to decode.
pub fn unescape(text: &str, plus: bool) -> Cow<'_, str> {
    let bytes = text.as_bytes();
    if !bytes.iter().any(|byte| *byte == b'%' || (plus && *byte == b'+')) {
        return text.into();
    }
    let mut out = Vec::with_capacity(bytes.len());
    let mut index = 0;
    while let Some(&byte) = bytes.get(index) {
        let escape = text.get(index + 1..).and_then(escaped);
        match (byte, escape) {
            (b'%', Some(value)) => {
                out.push(value);
                index += 3;
                continue;
            }
            (b'+', _) if plus => out.push(b' '),
            _ => out.push(byte),
        }
        index += 1;
    }
    String::from_utf8_lossy(&out).into_owned().into()
}

/// Percent-encodes everything but unreserved characters.
pub fn encode(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    for byte in text.bytes() {
        if byte.is_ascii_alphanumeric() || b"-._~".contains(&byte) {
            out.push(char::from(byte));
        } else {
            out.push_str(&format!("%{byte:02X}"));
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_queries_like_go() {
        let query = Query::parse("a=1&b=x%2Cy+z&flag&c=&a=2&off=false");
        assert_eq!((query.get("a"), query.get("b"), query.get("c")), ("1", "x,y z", ""));
        assert!(query.flag("flag") && !query.flag("off") && !query.flag("none"));
        assert_eq!(query.all("a").collect::<Vec<_>>(), ["1", "2"]);
        let query = Query::parse("a=%zz&b=1;c=2&d=%+1&e%=1&=x&f=%41");
        assert_eq!(query.0, [(String::new(), "x".to_owned()), ("f".to_owned(), "A".to_owned())]);
        assert!(Query::parse(&"a&".repeat(PARAMETERS_MAX)).0.is_empty());
        assert_eq!((&*decode("a%2", true), &*decode("%+1", false)), ("a%2", "%+1"));
        assert_eq!(encode("a b/é"), "a%20b%2F%C3%A9");
    }
}
