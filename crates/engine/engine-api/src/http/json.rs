//! Parses the body of a request, and reports its faults in Docker's words.

use coracle_json::Value;

use crate::error::{Error, Result};

/// Unlike Docker, the service also takes what `curl --data` and `curl --upload-file` send.
const CONTENT_TYPES: [&str; 3] = [super::JSON, "application/x-www-form-urlencoded", ""];

pub(super) fn parse(content_type: &str, bytes: &[u8]) -> Result<Value> {
    let media_type = content_type.split(';').next().unwrap_or_default().trim();
    if !CONTENT_TYPES.iter().any(|known| known.eq_ignore_ascii_case(media_type)) {
        return Err(Error::invalid(format!(
            "unsupported Content-Type header ({content_type}): must be 'application/json'"
        )));
    }

    coracle_json::from_slice(bytes).map_err(|error| {
        Error::invalid(format!("invalid JSON: {}", explain(bytes, &error).unwrap_or_else(|| error.to_string())))
    })
}

/// Names the character at which the parser has stopped, and what would have been valid there.
fn explain(bytes: &[u8], error: &coracle_json::Error) -> Option<String> {
    let lines = bytes.split_inclusive(|byte| *byte == b'\n').take(error.line().checked_sub(1)?);
    let offset = lines.map(<[u8]>::len).sum::<usize>() + error.column().checked_sub(1)?;
    let (before, rest) = bytes.split_at_checked(offset).filter(|_| error.is_syntax())?;
    if coracle_json::from_slice::<Value>(before).is_ok() {
        return Some("unexpected content after JSON".to_owned());
    }

    let can_follow = |text: &str| {
        coracle_json::from_slice::<Value>(&[before, text.as_bytes()].concat()).is_err_and(|error| error.is_eof())
    };
    let (_, expected) =
        [("\"key\":", "object key string"), ("\n[]", "value")].into_iter().find(|(text, _)| can_follow(text))?;
    Some(format!("invalid character '{}' looking for beginning of {expected}", rest.first()?.escape_ascii()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn says_what_is_wrong() {
        for (content_type, body, expected) in [
            ("text/plain", "{}", "unsupported Content-Type"),
            ("application/json; charset=utf-8", "{\"a\": 1,\n b}", "'b' looking for beginning of object key string"),
            ("", "{\"a\": ?}", "'?' looking for beginning of value"),
            ("", "{} {}", "unexpected content after JSON"),
            ("", "{\"a\": ", "EOF"),
        ] {
            let error = parse(content_type, body.as_bytes()).expect_err(body);
            assert!(error.message.contains(expected), "{error}");
        }
    }
}
