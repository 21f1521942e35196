//! Label and field selectors, as written in query strings and in `LabelSelector` fields.
//! Source: `k8s.io/apimachinery/pkg/{labels,fields}`.

use std::collections::BTreeSet;
use std::fmt;

use crate::{Map, Value, go_quote, names};

/// Maximum number of terms in a selector.
pub const SELECTOR_TERMS_MAX: usize = 1000;

/// An invalid selector.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct ParseError(pub String);

/// One term of a label selector.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Requirement {
    /// `key=value`.
    Equals(String, String),
    /// Also matches if the label is absent.
    NotEquals(String, String),
    /// `key in (a,b)`.
    In(String, BTreeSet<String>),
    /// Also matches if the label is absent.
    NotIn(String, BTreeSet<String>),
    /// `key`: the label is present, with any value.
    Exists(String),
    /// `!key`: the label is absent.
    NotExists(String),
    /// `key>n`: the label is present and is a greater integer.
    GreaterThan(String, i64),
    /// `key<n`: the label is present and is a smaller integer.
    LessThan(String, i64),
}

/// A conjunction of requirements. An empty selector matches everything.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LabelSelector {
    /// All must hold.
    pub requirements: Vec<Requirement>,
    /// Matches nothing, like a nil `LabelSelector` field.
    nothing: bool,
}

impl LabelSelector {
    /// The selector without requirements, like an empty `LabelSelector` field.
    #[must_use]
    pub fn everything() -> Self {
        Self::default()
    }

    /// The selector that no labels match, like a nil `LabelSelector` field.
    #[must_use]
    pub fn nothing() -> Self {
        Self { requirements: Vec::new(), nothing: true }
    }

    /// Parses the query string syntax: `a=b,c!=d,e in (f,g),h notin (i),j,!k`.
    pub fn parse(text: &str) -> Result<Self, ParseError> {
        let requirements = Parser::new(text).selector()?;
        Ok(Self { requirements, nothing: false })
    }

    /// Builds a selector from a map of equalities, such as `Service.spec.selector`.
    pub fn from_pairs<'a>(pairs: impl IntoIterator<Item = (&'a str, &'a str)>) -> Self {
        let requirements =
            pairs.into_iter().map(|(key, value)| Requirement::Equals(key.to_owned(), value.to_owned())).collect();
        Self { requirements, nothing: false }
    }

    /// Converts a `metav1.LabelSelector`: null matches nothing, `{}` matches everything.
    pub fn from_value(selector: &Value) -> Result<Self, ParseError> {
        let Some(selector) = selector.as_object() else { return Ok(Self::nothing()) };
        let mut requirements = Vec::new();
        for (key, value) in selector.get("matchLabels").and_then(Value::as_object).into_iter().flatten() {
            requirements.push(Requirement::Equals(key.clone(), value.as_str().unwrap_or_default().to_owned()));
        }
        for expression in selector.get("matchExpressions").and_then(Value::as_array).into_iter().flatten() {
            requirements.push(expression_requirement(expression)?);
        }
        Ok(Self { requirements, nothing: false })
    }

    /// Returns whether there is nothing to check, so that every object matches.
    #[must_use]
    pub fn is_everything(&self) -> bool {
        !self.nothing && self.requirements.is_empty()
    }

    /// Matches against the labels that `get` looks up.
    pub fn matches_with<'a>(&self, get: impl Fn(&str) -> Option<&'a str>) -> bool {
        !self.nothing && self.requirements.iter().all(|requirement| requirement.holds(&get))
    }

    /// Tests an object's `metadata.labels`. `None` counts as no labels.
    #[must_use]
    pub fn matches(&self, labels: Option<&Map>) -> bool {
        self.matches_with(|key| labels?.get(key)?.as_str())
    }
}

fn expression_requirement(expression: &Value) -> Result<Requirement, ParseError> {
    let text = |field: &str| expression.get(field).and_then(Value::as_str).unwrap_or_default().to_owned();
    let values = || -> BTreeSet<String> {
        let list = expression.get("values").and_then(Value::as_array);
        list.into_iter().flatten().filter_map(Value::as_str).map(str::to_owned).collect()
    };
    let key = text("key");
    match text("operator").as_str() {
        "In" => Ok(Requirement::In(key, values())),
        "NotIn" => Ok(Requirement::NotIn(key, values())),
        "Exists" => Ok(Requirement::Exists(key)),
        "DoesNotExist" => Ok(Requirement::NotExists(key)),
        other => Err(ParseError(format!("{} is not a valid label selector operator", go_quote(other)))),
    }
}

impl Requirement {
    /// Returns the label that the requirement is about.
    #[must_use]
    pub fn key(&self) -> &str {
        match self {
            Self::Equals(key, _)
            | Self::NotEquals(key, _)
            | Self::In(key, _)
            | Self::NotIn(key, _)
            | Self::Exists(key)
            | Self::NotExists(key)
            | Self::GreaterThan(key, _)
            | Self::LessThan(key, _) => key,
        }
    }

    fn holds<'a>(&self, get: &impl Fn(&str) -> Option<&'a str>) -> bool {
        let value = get(self.key());
        let number = || value.and_then(|value| value.parse::<i64>().ok());
        match self {
            Self::Equals(_, expected) => value == Some(expected),
            Self::NotEquals(_, excluded) => value != Some(excluded),
            Self::In(_, set) => value.is_some_and(|value| set.contains(value)),
            Self::NotIn(_, set) => value.is_none_or(|value| !set.contains(value)),
            Self::Exists(_) => value.is_some(),
            Self::NotExists(_) => value.is_none(),
            Self::GreaterThan(_, limit) => number().is_some_and(|value| value > *limit),
            Self::LessThan(_, limit) => number().is_some_and(|value| value < *limit),
        }
    }
}

impl fmt::Display for Requirement {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let join = |set: &BTreeSet<String>| set.iter().cloned().collect::<Vec<_>>().join(",");
        match self {
            Self::Equals(key, value) => write!(f, "{key}={value}"),
            Self::NotEquals(key, value) => write!(f, "{key}!={value}"),
            Self::In(key, set) => write!(f, "{key} in ({})", join(set)),
            Self::NotIn(key, set) => write!(f, "{key} notin ({})", join(set)),
            Self::Exists(key) => f.write_str(key),
            Self::NotExists(key) => write!(f, "!{key}"),
            Self::GreaterThan(key, limit) => write!(f, "{key}>{limit}"),
            Self::LessThan(key, limit) => write!(f, "{key}<{limit}"),
        }
    }
}

/// Sorts by key, as upstream does.
impl fmt::Display for LabelSelector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut sorted: Vec<&Requirement> = self.requirements.iter().collect();
        sorted.sort_by(|a, b| a.key().cmp(b.key()));
        let texts: Vec<String> = sorted.iter().map(ToString::to_string).collect();
        f.write_str(&texts.join(","))
    }
}

/// A token of a label selector.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Token<'a> {
    /// Includes `in` and `notin`, which are operators only by position.
    Word(&'a str),
    Symbol(&'a str),
    End,
}

impl<'a> Token<'a> {
    fn text(self) -> &'a str {
        match self {
            Self::Word(text) | Self::Symbol(text) => text,
            Self::End => "",
        }
    }
}

struct Parser<'a> {
    rest: &'a str,
}

const SYMBOLS: &str = "=!(),<>";
/// Longest first.
const OPERATORS: [&str; 9] = ["==", "!=", "=", "!", "(", ")", ",", "<", ">"];

fn unexpected_token(token: Token<'_>, expected: &str) -> ParseError {
    ParseError(format!("found '{}', expected: {expected}", token.text()))
}

/// Error messages match upstream's label selector parser.
impl<'a> Parser<'a> {
    fn new(rest: &'a str) -> Self {
        Self { rest }
    }

    fn peek(&self) -> Token<'a> {
        Self { rest: self.rest }.take()
    }

    fn take(&mut self) -> Token<'a> {
        self.rest = self.rest.trim_start_matches([' ', '\t', '\r', '\n']);
        if self.rest.is_empty() {
            return Token::End;
        }
        if let Some(operator) = OPERATORS.into_iter().find(|operator| self.rest.starts_with(operator)) {
            let (symbol, rest) = self.rest.split_at(operator.len());
            self.rest = rest;
            return Token::Symbol(symbol);
        }
        let ends = |c: char| SYMBOLS.contains(c) || matches!(c, ' ' | '\t' | '\r' | '\n');
        let (word, rest) = self.rest.split_at(self.rest.find(ends).unwrap_or(self.rest.len()));
        self.rest = rest;
        Token::Word(word)
    }

    fn selector(&mut self) -> Result<Vec<Requirement>, ParseError> {
        let mut requirements = Vec::new();
        loop {
            match self.peek() {
                Token::End => return Ok(requirements),
                Token::Word(_) | Token::Symbol("!") => {}
                other => return Err(unexpected_token(other, "!, identifier, or 'end of string'")),
            }
            if requirements.len() == SELECTOR_TERMS_MAX {
                return Err(ParseError(format!("a selector has at most {SELECTOR_TERMS_MAX} terms")));
            }
            let requirement = self.requirement();
            requirements.push(
                requirement.map_err(|ParseError(error)| ParseError(format!("unable to parse requirement: {error}")))?,
            );
            match self.take() {
                Token::End => return Ok(requirements),
                Token::Symbol(",") => {}
                other => return Err(unexpected_token(other, "',' or 'end of string'")),
            }
            if !matches!(self.peek(), Token::Word(_) | Token::Symbol("!")) {
                return Err(unexpected_token(self.peek(), "identifier after ','"));
            }
        }
    }

    fn requirement(&mut self) -> Result<Requirement, ParseError> {
        let mut token = self.take();
        let is_negated = token == Token::Symbol("!");
        if is_negated {
            token = self.take();
        }
        let Token::Word(key) = token else { return Err(unexpected_token(token, "identifier")) };
        if let Some(error) = names::is_qualified_name(key).first() {
            return Err(ParseError(format!("<nil>: Invalid value: {}: {error}", go_quote(key))));
        }
        if is_negated {
            return Ok(Requirement::NotExists(key.to_owned()));
        }
        if matches!(self.peek(), Token::End | Token::Symbol(",")) {
            return Ok(Requirement::Exists(key.to_owned()));
        }
        let operator = self.take();
        let values = match operator {
            Token::Word("in" | "notin") => self.set()?,
            Token::Symbol("=" | "==" | "!=" | ">" | "<") => BTreeSet::from([self.exact_value()?]),
            other => return Err(unexpected_token(other, "in, notin, =, ==, !=, gt, lt")),
        };
        new_requirement(key, operator.text(), values)
    }

    /// Parses `(a,b)`. A comma with no word before or after it denotes the empty value.
    fn set(&mut self) -> Result<BTreeSet<String>, ParseError> {
        let open = self.take();
        if open != Token::Symbol("(") {
            return Err(ParseError(format!("found '{}' expected: '('", open.text())));
        }
        let mut values = BTreeSet::new();
        match self.peek() {
            Token::Word(_) | Token::Symbol(",") => {}
            Token::Symbol(")") => {
                self.take();
                return Ok(BTreeSet::from([String::new()]));
            }
            other => return Err(unexpected_token(other, "',', ')' or identifier")),
        }
        loop {
            match self.take() {
                Token::Word(value) => {
                    values.insert(value.to_owned());
                    match self.peek() {
                        Token::Symbol(",") => {}
                        Token::Symbol(")") => break,
                        other => return Err(unexpected_token(other, "',' or ')'")),
                    }
                }
                Token::Symbol(",") => {
                    let next = self.peek();
                    if values.is_empty() || matches!(next, Token::Symbol(")" | ",")) {
                        values.insert(String::new());
                    }
                    if next == Token::Symbol(")") {
                        break;
                    }
                }
                other => return Err(unexpected_token(other, "',', or identifier")),
            }
        }
        self.take();
        Ok(values)
    }

    fn exact_value(&mut self) -> Result<String, ParseError> {
        if matches!(self.peek(), Token::End | Token::Symbol(",")) {
            return Ok(String::new());
        }
        match self.take() {
            Token::Word(value) => Ok(value.to_owned()),
            other => Err(unexpected_token(other, "identifier")),
        }
    }
}

/// Validates the values and builds the requirement. Source: `labels.NewRequirement`.
fn new_requirement(key: &str, operator: &str, values: BTreeSet<String>) -> Result<Requirement, ParseError> {
    let mut errors = Vec::new();
    let mut limit = 0;
    for (index, value) in values.iter().enumerate() {
        if matches!(operator, ">" | "<") {
            match value.parse() {
                Ok(number) => limit = number,
                Err(_) => errors.push(format!(
                    "values[{index}]: Invalid value: {}: for 'Gt', 'Lt' operators, the value must be an integer",
                    go_quote(value)
                )),
            }
        }
        let messages = names::is_label_value(value);
        if !messages.is_empty() {
            let value = go_quote(value);
            let messages = messages.join("; ");
            errors.push(format!("values[{index}][{key}]: Invalid value: {value}: {messages}"));
        }
    }
    match errors.as_slice() {
        [] => {}
        [one] => return Err(ParseError(one.clone())),
        many => return Err(ParseError(format!("[{}]", many.join(", ")))),
    }
    let key = key.to_owned();
    let one = || values.first().cloned().unwrap_or_default();
    Ok(match operator {
        "in" => Requirement::In(key, values),
        "notin" => Requirement::NotIn(key, values),
        "!=" => Requirement::NotEquals(key, one()),
        ">" => Requirement::GreaterThan(key, limit),
        "<" => Requirement::LessThan(key, limit),
        _ => Requirement::Equals(key, one()),
    })
}

/// Conjunction of `field=value` and `field!=value`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct FieldSelector {
    /// All must hold.
    pub terms: Vec<FieldTerm>,
}

/// One comparison of a [`FieldSelector`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FieldTerm {
    /// A dotted path, such as `spec.nodeName`.
    pub field: String,
    /// The text to compare the field with.
    pub value: String,
    /// False for `!=`.
    pub equal: bool,
}

impl FieldSelector {
    /// Parses `a=b,c!=d`. Values may contain the escapes `\,`, `\=` and `\\`.
    pub fn parse(text: &str) -> Result<Self, ParseError> {
        let mut terms = Vec::new();
        for part in split_unescaped(text) {
            if part.is_empty() {
                continue;
            }
            if terms.len() == SELECTOR_TERMS_MAX {
                return Err(ParseError(format!("a selector has at most {SELECTOR_TERMS_MAX} terms")));
            }
            let (field, value, equal) = split_term(part)
                .ok_or_else(|| ParseError(format!("invalid selector: '{text}'; can't understand '{part}'")))?;
            if field.is_empty() && value.is_empty() {
                continue;
            }
            terms.push(FieldTerm { field: field.trim().to_owned(), value: unescape(value)?, equal });
        }
        Ok(Self { terms })
    }

    /// Returns whether there are no terms, so that every object matches.
    #[must_use]
    pub fn is_everything(&self) -> bool {
        self.terms.is_empty()
    }

    /// Matches against the fields that `get` looks up; it returns `""` for an absent field.
    pub fn matches_with<'a>(&self, get: impl Fn(&str) -> std::borrow::Cow<'a, str>) -> bool {
        self.terms.iter().all(|term| (get(&term.field) == term.value.as_str()) == term.equal)
    }

    /// Returns the value that the selector requires `field` to equal, if any.
    #[must_use]
    pub fn required(&self, field: &str) -> Option<&str> {
        self.terms.iter().find(|term| term.equal && term.field == field).map(|term| term.value.as_str())
    }
}

fn split_unescaped(text: &str) -> Vec<&str> {
    let mut parts = Vec::new();
    let mut start = 0;
    let mut escaped = false;
    for (index, c) in text.char_indices() {
        match c {
            '\\' if !escaped => escaped = true,
            ',' if !escaped => {
                parts.push(&text[start..index]);
                start = index + 1;
            }
            _ => escaped = false,
        }
    }
    parts.push(&text[start..]);
    parts
}

fn split_term(part: &str) -> Option<(&str, &str, bool)> {
    let at = part.find('=')?;
    let (left, right) = (&part[..at], &part[at + 1..]);
    if let Some(field) = left.strip_suffix('!') {
        return Some((field, right, false));
    }
    Some((left, right.strip_prefix('=').unwrap_or(right), true))
}

fn unescape(value: &str) -> Result<String, ParseError> {
    let mut out = String::with_capacity(value.len());
    let mut chars = value.chars();
    while let Some(c) = chars.next() {
        if c == '=' {
            let code = u32::from(c);
            return Err(ParseError(format!("invalid field selector: unescaped character in value: {code}")));
        }
        if c != '\\' {
            out.push(c);
            continue;
        }
        match chars.next() {
            Some(next @ ('\\' | ',' | '=')) => out.push(next),
            other => {
                let sequence: String = std::iter::once('\\').chain(other).collect();
                return Err(ParseError(format!("invalid field selector: invalid escape sequence: {sequence}")));
            }
        }
    }
    Ok(out)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn matches(selector: &str, labels: &Value) -> bool {
        LabelSelector::parse(selector).expect("selector").matches(labels.as_object())
    }

    #[test]
    fn label_selectors_match() {
        let labels = coracle_json::json!({"app": "web", "tier": "front", "n": "5"});
        for matching in [
            "",
            "app=web",
            "app==web",
            "app!=x",
            "missing!=x",
            "app in (a, web)",
            "x notin (y)",
            "app",
            "!x",
            "n>4",
            "n<6,app=web",
        ] {
            assert!(matches(matching, &labels), "{matching}");
        }
        for other in ["app=x", "app!=web", "app in (a)", "app notin (web)", "!app", "x", "n>5", "app=web,x"] {
            assert!(!matches(other, &labels), "{other}");
        }
    }

    #[test]
    fn rejects_invalid_selectors() {
        for bad in ["=", "a=b,", "a in", "a in (b", "a b", "-a", "a=b c", "a,,b", "a=-", "(", "a>x"] {
            assert!(LabelSelector::parse(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn displays_sorted_by_key() {
        assert_eq!(LabelSelector::parse("b in (z,y),a=1").expect("selector").to_string(), "a=1,b in (y,z)");
        let ParseError(error) = LabelSelector::parse("\u{1b}=a").expect_err("invalid key");
        assert!(error.contains(r#"Invalid value: "\x1b": "#), "{error}");
    }

    #[test]
    fn field_selectors() {
        let selector = FieldSelector::parse(r"metadata.name=a\,b,status.phase!=Running").expect("selector");
        let get = |field: &str| match field {
            "metadata.name" => "a,b".into(),
            _ => "Pending".into(),
        };
        assert!(selector.matches_with(get));
        assert_eq!(selector.required("metadata.name"), Some("a,b"));
        assert!(FieldSelector::parse("x").is_err());
        assert!(FieldSelector::parse(r"a=\x").is_err());
        assert!(FieldSelector::parse("a=b=c").is_err());
    }
}
