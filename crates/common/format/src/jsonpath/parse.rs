//! Parses JSONPath.

use std::cmp::Ordering::{Equal, Greater, Less};

use coracle_json::Value;

use super::{JsonPathError, Node, Result, Step};

/// Maximum nesting of ranges and brackets.
const DEPTH_MAX: usize = 16;

pub(super) fn template(mut text: &str) -> Result<Vec<Node>> {
    nodes(&mut text, 0)
}

fn invalid(message: impl Into<String>) -> JsonPathError {
    JsonPathError(message.into())
}

/// Consumes nodes up to `{end}`, which may be left out at the end of the text.
fn nodes(rest: &mut &str, depth: usize) -> Result<Vec<Node>> {
    let literal = |text: &str| (!text.is_empty()).then(|| Node::Path(vec![Step::Literal(text.into())]));

    let mut found = Vec::new();
    while let Some((text, action)) = rest.split_once('{') {
        found.extend(literal(text));
        let (action, after) = split_outside(action, &['}']).ok_or_else(|| invalid("unclosed action"))?;
        *rest = &after[1..];

        let action = action.trim();
        match action.strip_prefix("range").filter(|over| over.starts_with([' ', '.', '[', '@', '$'])) {
            Some(over) => found.push(Node::Range(path(over, depth)?, nodes(rest, depth + 1)?)),
            None if action == "end" && depth > 0 => return Ok(found),
            None if action == "end" => return Err(invalid("not in range, nothing to end")),
            None => found.push(Node::Path(operand(action, depth)?)),
        }
    }
    found.extend(literal(std::mem::take(rest)));
    Ok(found)
}

/// Splits before the first of `separators` that is outside of quotes and brackets.
fn split_outside<'a>(text: &'a str, separators: &[char]) -> Option<(&'a str, &'a str)> {
    let mut depth = 0_usize;
    let mut quote = None;
    let mut characters = text.char_indices();
    while let Some((index, character)) = characters.next() {
        match (quote, character) {
            (_, '\\') => _ = characters.next(),
            (Some(open), _) => quote = (character != open).then_some(open),
            _ if depth == 0 && separators.contains(&character) => return Some(text.split_at(index)),
            (_, '"' | '\'') => quote = Some(character),
            (_, '[') => depth += 1,
            (_, ']') => depth = depth.saturating_sub(1),
            _ => {}
        }
    }
    None
}

fn between_quotes(text: &str) -> Option<&str> {
    ['"', '\''].into_iter().find_map(|quote| text.strip_prefix(quote)?.strip_suffix(quote))
}

fn operand(text: &str, depth: usize) -> Result<Vec<Step>> {
    let text = text.trim();
    let literal = match between_quotes(text) {
        Some(inner) => {
            Some(crate::escapes::unescape(inner).ok_or_else(|| invalid(format!("invalid escape in {text}")))?.into())
        }
        None => coracle_json::from_str::<Value>(text).ok().filter(|value| value.is_number() || value.is_boolean()),
    };
    literal.map_or_else(|| path(text, depth), |value| Ok(vec![Step::Literal(value)]))
}

pub(super) fn path(text: &str, depth: usize) -> Result<Vec<Step>> {
    if depth > DEPTH_MAX {
        return Err(invalid(format!("nested more than {DEPTH_MAX} levels deep")));
    }

    let mut steps = Vec::new();
    let mut rest = text.trim().trim_start_matches(['$', '@']);
    while !rest.is_empty() {
        if let Some(after) = rest.strip_prefix("..") {
            steps.push(Step::Descendants);
            rest = after;
        } else if let Some(after) = rest.strip_prefix('[') {
            let (inside, after) = split_outside(after, &[']']).ok_or_else(|| invalid("unterminated array"))?;
            steps.push(brackets(inside, depth + 1)?);
            rest = &after[1..];
        } else {
            let after = rest.strip_prefix('.').unwrap_or(rest);
            let (name, after) = split_outside(after, &['.', '[']).unwrap_or((after, ""));
            match name.trim() {
                "" => {}
                "*" => steps.push(Step::Children),
                name => steps.push(Step::Field(name.replace('\\', ""))),
            }
            rest = after;
        }
    }
    Ok(steps)
}

fn brackets(mut text: &str, depth: usize) -> Result<Step> {
    if let Some(condition) = text.trim().strip_prefix("?(") {
        return filter(condition.strip_suffix(')').ok_or_else(|| invalid("unterminated filter"))?, depth);
    }

    let mut steps = Vec::new();
    while let Some((first, rest)) = split_outside(text, &[',']) {
        steps.push(subscript(first.trim(), depth)?);
        text = &rest[1..];
    }
    steps.push(subscript(text.trim(), depth)?);
    Ok(Step::Union(steps))
}

fn subscript(text: &str, depth: usize) -> Result<Step> {
    if text == "*" {
        return Ok(Step::Children);
    }
    if let Some(key) = between_quotes(text) {
        return Ok(Step::Quoted(key.to_owned(), path(key, depth)?));
    }

    let number = |part: &str| if part.is_empty() { Some(None) } else { part.trim().parse::<i64>().ok().map(Some) };
    match text.split(':').map(number).collect::<Option<Vec<_>>>().as_deref() {
        Some(&[index]) => Ok(Step::Index(index.unwrap_or(0))),
        Some(&[start, end] | &[start, end, None]) => Ok(Step::Slice { start, end, stride: 1 }),
        Some(&[start, end, Some(stride @ 1..)]) => Ok(Step::Slice { start, end, stride: stride as usize }),
        _ => Err(invalid(format!("invalid array index {text}"))),
    }
}

fn filter(text: &str, depth: usize) -> Result<Step> {
    const SIGNS: [char; 4] = ['!', '<', '>', '='];
    let Some((left, rest)) = split_outside(text, &SIGNS) else { return Ok(Step::Filter(operand(text, depth)?, None)) };

    let right = rest.trim_start_matches(SIGNS);
    let accepted: &[_] = match &rest[..rest.len() - right.len()] {
        "==" => &[Equal],
        "!=" => &[Less, Greater],
        "<" => &[Less],
        "<=" => &[Less, Equal],
        ">" => &[Greater],
        ">=" => &[Greater, Equal],
        other => return Err(invalid(format!("unrecognized filter operator {other}"))),
    };
    Ok(Step::Filter(operand(left, depth)?, Some((accepted, operand(right, depth)?))))
}
