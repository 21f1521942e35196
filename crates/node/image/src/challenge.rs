//! Parses `WWW-Authenticate` headers. Source: RFC 9110 section 11.6.1.

use http::HeaderMap;
use http::header::WWW_AUTHENTICATE;

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Challenge {
    /// In lower case.
    pub scheme: String,
    parameters: Vec<(String, String)>,
}

impl Challenge {
    /// Returns the challenges of a response, in order.
    pub fn all(headers: &HeaderMap) -> Vec<Self> {
        let values = headers.get_all(WWW_AUTHENTICATE).iter();
        values.flat_map(|value| parse(&String::from_utf8_lossy(value.as_bytes()))).collect()
    }

    pub fn parameter(&self, name: &str) -> Option<&str> {
        let found = self.parameters.iter().find(|(key, _)| key.eq_ignore_ascii_case(name));
        found.map(|(_, value)| value.as_str())
    }
}

/// Parses one header value, which may hold several challenges: a token without `=` starts the next.
fn parse(mut rest: &str) -> Vec<Challenge> {
    let mut challenges: Vec<Challenge> = Vec::new();
    loop {
        rest = rest.trim_start_matches([' ', '\t', ',']);
        if rest.is_empty() {
            return challenges;
        }
        let (token, after) = rest.split_at(rest.find([' ', '\t', ',', '=']).unwrap_or(rest.len()));
        let Some(after) = after.trim_start().strip_prefix('=') else {
            challenges.push(Challenge { scheme: token.to_ascii_lowercase(), parameters: Vec::new() });
            rest = after;
            continue;
        };
        let value;
        (value, rest) = split_value(after.trim_start());
        if let Some(challenge) = challenges.last_mut() {
            challenge.parameters.push((token.to_owned(), value));
        }
    }
}

/// Splits a token or a quoted string off the start of `text`.
fn split_value(text: &str) -> (String, &str) {
    let Some(quoted) = text.strip_prefix('"') else {
        let (value, rest) = text.split_once(',').unwrap_or((text, ""));
        return (value.trim().to_owned(), rest);
    };
    let mut value = String::new();
    let mut characters = quoted.chars();
    while let Some(character) = characters.next() {
        match character {
            '"' => break,
            '\\' => value.extend(characters.next()),
            other => value.push(other),
        }
    }
    (value, characters.as_str())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_parameters_and_several_challenges() {
        let text = r#"Bearer realm="https://auth.test/token",service="registry.test",scope="repository:a/b:pull,push""#;
        let challenge = &parse(text)[0];
        assert_eq!(challenge.scheme, "bearer");
        let values = ["realm", "service", "scope", "error"].map(|name| challenge.parameter(name));
        let expected = [Some("https://auth.test/token"), Some("registry.test"), Some("repository:a/b:pull,push"), None];
        assert_eq!(values, expected);
        let challenges = parse(r#"Negotiate, Basic realm=x, BEARER Realm = "a \"b\", c""#);
        let realms: Vec<_> = challenges.iter().map(|it| (it.scheme.as_str(), it.parameter("realm"))).collect();
        assert_eq!(realms, [("negotiate", None), ("basic", Some("x")), ("bearer", Some(r#"a "b", c"#))]);
    }
}
