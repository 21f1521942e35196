//! Kubernetes' JSONPath, for kubectl's output and the printer columns of CRDs. Source: `client-go/util/jsonpath`.

mod parse;

use std::cmp::Ordering;

use coracle_json::Value;

/// Maximum number of values that one evaluation visits.
const VISITS_MAX: usize = 50_000_000;
/// The same for a cell of a table, which a server computes from a tenant's path.
const CELL_VISITS_MAX: usize = 100_000;

/// A malformed template, or one that does not suit its data.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct JsonPathError(String);

type Result<T> = std::result::Result<T, JsonPathError>;

/// A parsed template, such as `{range .items[*]}{.metadata.name}{"\n"}{end}`.
#[derive(Debug, Clone, PartialEq)]
pub struct JsonPath(Vec<Node>);

#[derive(Debug, Clone, PartialEq)]
enum Node {
    Path(Vec<Step>),
    Range(Vec<Step>, Vec<Node>),
}

#[derive(Debug, Clone, PartialEq)]
enum Step {
    Literal(Value),
    Field(String),
    /// `['a.b']`: that key, or else the path `.a.b`.
    Quoted(String, Vec<Step>),
    Children,
    Descendants,
    Index(i64),
    Slice {
        start: Option<i64>,
        end: Option<i64>,
        stride: usize,
    },
    Union(Vec<Step>),
    /// Keeps the items whose left side exists, and has one of these relations to the right side.
    Filter(Vec<Step>, Option<(&'static [Ordering], Vec<Step>)>),
}

impl JsonPath {
    /// Parses a template. Text without braces is one path.
    pub fn parse(text: &str) -> Result<Self> {
        if text.contains('{') { parse::template(text).map(Self) } else { Self::parse_path(text) }
    }

    /// Parses one path, whose braces and first dot are optional.
    pub fn parse_path(text: &str) -> Result<Self> {
        let path = text.strip_prefix('{').and_then(|rest| rest.strip_suffix('}')).unwrap_or(text);
        Ok(Self(vec![Node::Path(parse::path(path, 0)?)]))
    }

    /// Returns the matches of each part of the template. A missing key is an error unless `allow_missing` is set.
    pub fn find<'a>(&'a self, root: &'a Value, allow_missing: bool) -> Result<Vec<Vec<&'a Value>>> {
        let mut found = Vec::new();
        Search { allow_missing, visits_left: VISITS_MAX }.nodes(&self.0, root, &mut found)?;
        Ok(found)
    }

    /// Returns the first match, unless the search fails or is costly.
    #[must_use]
    pub fn first<'a>(&'a self, root: &'a Value) -> Option<&'a Value> {
        let mut found = Vec::new();
        Search { allow_missing: true, visits_left: CELL_VISITS_MAX }.nodes(&self.0, root, &mut found).ok()?;
        found.first()?.first().copied()
    }
}

struct Search {
    allow_missing: bool,
    visits_left: usize,
}

impl Search {
    fn visit(&mut self, count: usize) -> Result<()> {
        let left = self.visits_left.checked_sub(count);
        self.visits_left = left.ok_or_else(|| JsonPathError("the path matches too many values".to_owned()))?;
        Ok(())
    }

    fn nodes<'a>(&mut self, nodes: &'a [Node], current: &'a Value, found: &mut Vec<Vec<&'a Value>>) -> Result<()> {
        for node in nodes {
            match node {
                Node::Path(path) => found.push(self.path(path, current)?),
                Node::Range(path, body) => {
                    for item in self.path(path, current)? {
                        self.nodes(body, item, found)?;
                    }
                }
            }
        }
        Ok(())
    }

    fn path<'a>(&mut self, path: &'a [Step], from: &'a Value) -> Result<Vec<&'a Value>> {
        path.iter().try_fold(vec![from], |values, step| self.step(step, &values))
    }

    fn step<'a>(&mut self, step: &'a Step, values: &[&'a Value]) -> Result<Vec<&'a Value>> {
        self.visit(1)?;
        if let Step::Union(steps) = step {
            return Ok(steps.iter().map(|step| self.step(step, values)).collect::<Result<Vec<_>>>()?.concat());
        }

        let mut found = Vec::new();
        for value in values {
            let before = found.len();
            self.select(step, value, &mut found)?;
            self.visit(1 + found.len() - before)?;
        }
        match step {
            Step::Field(name) if found.is_empty() && !values.is_empty() && !self.allow_missing => {
                Err(JsonPathError(format!("{name} is not found")))
            }
            _ => Ok(found),
        }
    }

    fn select<'a>(&mut self, step: &'a Step, value: &'a Value, found: &mut Vec<&'a Value>) -> Result<()> {
        match (step, value) {
            (Step::Literal(literal), _) => found.push(literal),
            (Step::Quoted(name, path), _) if value.get(name).is_none() => found.extend(self.path(path, value)?),
            (Step::Field(name) | Step::Quoted(name, _), _) => found.extend(value.get(name)),
            (Step::Children, _) => found.extend(children(value)),
            (Step::Descendants, _) => {
                let below = children(value);
                self.visit(below.len())?;
                found.extend((!below.is_empty()).then_some(value));
                below.into_iter().try_for_each(|child| self.select(step, child, found))?;
            }
            (Step::Index(index), Value::Array(items)) => found.extend(items.get(position(*index, items.len(), 0)?)),
            (Step::Slice { start, end, stride }, Value::Array(items)) if !items.is_empty() => {
                let start = start.map_or(Ok(0), |start| position(start, items.len(), 1))?;
                let end = end.map_or(Ok(items.len()), |end| position(end, items.len(), 1))?;
                let reversed = || JsonPathError(format!("starting index {start} is greater than ending index {end}"));
                found.extend(items.get(start..end).ok_or_else(reversed)?.iter().step_by(*stride));
            }
            (Step::Filter(left, comparison), _) => {
                for item in children(value) {
                    found.extend(self.passes(item, left, comparison.as_ref())?.then_some(item));
                }
            }
            (_, Value::Null | Value::Array(_)) => {}
            _ => return Err(JsonPathError("the value is not array or slice".to_owned())),
        }
        Ok(())
    }

    fn passes(&mut self, item: &Value, left: &[Step], comparison: Option<&(&[Ordering], Vec<Step>)>) -> Result<bool> {
        self.visit(1)?;
        let left = self.path(left, item);
        let Some((accepted, right)) = comparison else { return Ok(left.is_ok_and(|found| !found.is_empty())) };

        let order = match (left?.as_slice(), self.path(right, item)?.as_slice()) {
            ([], _) | (_, []) => return Ok(false),
            ([Value::String(left)], [Value::String(right)]) => Some(left.cmp(right)),
            ([Value::Bool(left)], [Value::Bool(right)]) => Some(left.cmp(right)),
            ([left], [right]) => left.as_f64().zip(right.as_f64()).and_then(|(left, right)| left.partial_cmp(&right)),
            _ => return Err(JsonPathError("can only compare one element at a time".to_owned())),
        };
        Ok(accepted.contains(&order.ok_or_else(|| JsonPathError("incompatible types for comparison".to_owned()))?))
    }
}

/// Resolves an index that may count from the end. It may be `beyond` places after the last item.
fn position(index: i64, length: usize, beyond: usize) -> Result<usize> {
    let index = if index < 0 { index.saturating_add_unsigned(length as u64) } else { index };
    let position = usize::try_from(index).ok().filter(|position| *position < length + beyond);
    position.ok_or_else(|| JsonPathError(format!("array index out of bounds: index {index}, length {length}")))
}

fn children(value: &Value) -> Vec<&Value> {
    match value {
        Value::Array(items) => items.iter().collect(),
        Value::Object(fields) => fields.values().collect(),
        _ => Vec::new(),
    }
}

#[cfg(test)]
mod tests {
    use coracle_json::json;

    use super::*;

    fn find(template: &str, allow_missing: bool) -> Result<String> {
        let object = json!({"a.b": 1, "list": [{"n": 1, "m": {"v": "x"}, "ok": true}, {"n": 2, "m": {"v": "y"}}]});
        let found = JsonPath::parse(template)?.find(&object, allow_missing)?.concat().into_iter().cloned().collect();
        Ok(crate::go_text(&Value::Array(found)))
    }

    #[test]
    fn finds_values() {
        for (template, expected) in [
            ("{.list[*].n}", "[1 2]"),
            ("list[].n", "[1]"),
            ("{$.list[-1].n}", "[2]"),
            ("{.list[-1:].n}{.list[:1].n}{.list[::2].n}", "[2 1 1]"),
            ("{.list[1,0].n}", "[2 1]"),
            ("{.list[*]['n', 'm.v']}", "[1 2 x y]"),
            (r#"a{range .list.*}{@.n}{"}\t"}{end}"#, "[a 1 }\t 2 }\t]"),
            (r#"{.list[?(@.m.v == "y")].n}{.list[?(.m.v!='<]')].n}"#, "[2 1 2]"),
            ("{.list[?(@.n>=2)].n}{.list[?(@.ok)].n}{.list[?(@.ok==true)].n}", "[2 1 1]"),
            (r"{.a\.b}{['a.b']}{['a\.b']}", "[1 1 1]"),
            ("{..v}{.list..m.v}", "[x y x y]"),
            ("{.none.at[0].all}", "[]"),
        ] {
            assert_eq!(find(template, true).as_deref(), Ok(expected), "{template}");
        }
    }

    #[test]
    fn reports_errors() {
        let nested = format!("{}{}", "[?(@".repeat(999), ")]".repeat(999));
        for bad in ["{", "{end}", "{.a[}", "{.a[x]}", "{\"x}", "{.list[2]}", "{.list[::0]}", "{.none}", &nested] {
            assert!(find(bad, false).is_err(), "{bad}");
        }
    }

    #[test]
    fn a_cell_has_a_limit() {
        let deep = (0..40).fold(json!(1), |inner, _| json!([inner]));
        assert_eq!(JsonPath::parse_path(&"[0,0]".repeat(40)).expect("a path").first(&deep), None);
    }
}
