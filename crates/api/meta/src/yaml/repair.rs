//! Rewrites YAML that `libyaml` accepts but our parser rejects into an equivalent that both accept.
//!
//! libyaml-safer 0.3.0 cannot replace the parser and this pass. It panics on a block scalar without a final newline,
//! and it rejects `\'` in double quotes, which Go accepts.

use granit_parser::{ErrorKind, ScanError};

use super::parser;

/// Work budget for repairing untrusted input, in bytes scanned. It takes a few hundred milliseconds.
pub(super) const WORK_MAX: usize = 8 << 20;
/// Work budget for the user's own files.
pub(super) const LOCAL_WORK_MAX: usize = 128 << 20;
/// The cost of one parser event, in bytes scanned.
const EVENT_WORK: usize = 8;

/// Returns the repaired text, or `None` if nothing was repaired. Content and line numbers are preserved. Each repair
/// rescans the whole text; repairs stop when the budget is used up.
pub(super) fn repaired(text: &str, mut work_left: usize) -> Option<String> {
    let mut repaired: Option<String> = None;
    while let Some(next) = repair_first(repaired.as_deref().unwrap_or(text), &mut work_left) {
        repaired = Some(next);
    }
    repaired
}

/// Returns the first parse error, or `None` if there is none or the budget runs out.
fn first_error(text: &str, work_left: &mut usize) -> Option<ScanError> {
    *work_left = work_left.checked_sub(text.len())?;
    for found in parser(text) {
        *work_left = work_left.checked_sub(EVENT_WORK)?;
        if let Err(error) = found {
            return Some(error);
        }
    }
    None
}

/// Repairs the first parse error.
fn repair_first(text: &str, work_left: &mut usize) -> Option<String> {
    let failure = first_error(text, work_left)?;
    let at = failure.marker().byte_offset()?;
    // Parsing the text up to the error reports the enclosing unclosed construct, at its start.
    let mut enclosing = || first_error(text.get(..at)?.trim_end(), work_left);
    match failure.kind() {
        ErrorKind::CommentNotSeparated => insert_spaces(text, at, 1),
        ErrorKind::UnknownQuotedScalarEscape => repair_quoted(text, at, *work_left),
        ErrorKind::InvalidQuotedScalarIndent | ErrorKind::TabInIndentation => {
            let start = enclosing()?.marker().byte_offset()?;
            repair_quoted(text, start, *work_left)
        }
        // In a flow collection, `libyaml` treats a tab like a space.
        ErrorKind::TabInBlockIndentation => {
            let enclosing =
                enclosing().filter(|error| matches!(error.kind(), ErrorKind::UnclosedFlowCollection { .. }))?;
            let line = text.get(..at)?.rfind('\n')? + 1;
            insert_spaces(text, line, enclosing.marker().col() + 1)
        }
        _ => None,
    }
}

fn insert_spaces(text: &str, at: usize, count: usize) -> Option<String> {
    let (before, after) = text.split_at_checked(at)?;
    Some([before, " ".repeat(count).as_str(), after].concat())
}

/// Indents the continuation lines of the quoted scalar at `start` to its first line, which does not change its value,
/// and replaces `\'` with `'`. Returns `None` if the result exceeds `bytes_max`.
fn repair_quoted(text: &str, start: usize, bytes_max: usize) -> Option<String> {
    let (before, scalar) = text.split_at_checked(start)?;
    let quote = scalar.chars().next().filter(|first| matches!(first, '"' | '\''))?;
    let column = before.chars().rev().take_while(|character| !matches!(character, '\n' | '\r')).count();
    let (opening, mut remaining) = scalar.split_at_checked(1)?;
    let mut repaired = [before, opening].concat();
    while let Some(at) = remaining.find([quote, '\\', '\n']) {
        let (unchanged, found) = remaining.split_at(at);
        repaired.push_str(unchanged);
        let length = match found.as_bytes() {
            [b'\\', b'"' | b'\\', ..] | [b'\'', b'\'', ..] => 2,
            [b'\\' | b'\n', ..] => 1,
            _ => {
                remaining = found;
                break;
            }
        };
        let (token, rest) = found.split_at(length);
        if quote == '\'' || !found.starts_with(r"\'") {
            repaired.push_str(token);
        }
        if token == "\n" {
            repaired.push_str(&" ".repeat(missing_spaces(rest, column)));
        }
        if repaired.len() > bytes_max {
            return None;
        }
        remaining = rest;
    }
    repaired.push_str(remaining);
    (repaired != text).then_some(repaired)
}

/// Returns the spaces needed to indent the first line to `column`. Empty lines need none, and document markers must get
/// none.
fn missing_spaces(text: &str, column: usize) -> usize {
    let ends_document = |mark: &str| {
        let after = text.strip_prefix(mark);
        after.is_some_and(|after| after.is_empty() || after.starts_with([' ', '\t', '\r', '\n']))
    };
    let content = text.trim_start_matches(' ');
    if content.starts_with(['\r', '\n']) || ends_document("---") || ends_document("...") {
        return 0;
    }
    column.saturating_sub(text.len() - content.len())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Fragments for generating input, some of which needs repair.
    const PIECES: &[&str] = &[
        "a", "é", ": ", "b: ", "- ", "'", "'", "\"", "\"", "\\", "\\'", "#", "# ", " ", "  ", "\t", "\n", "\n", "\r\n",
        "[", "]", "{", "}", ", ", "---", "...", "|", ">", "&a ", "*a", "!b ", "? ", "%", "\u{2028}", "\u{feff}",
    ];

    proptest! {
        #[test]
        fn repair_preserves_content(pieces in prop::collection::vec(prop::sample::select(PIECES), 0..40)) {
            let text = pieces.concat();
            let repaired = repaired(&text, 1 << 20);
            let mut work_left = usize::MAX;
            prop_assert!(repaired.is_none() || first_error(&text, &mut work_left).is_some(), "{text:?}");
            let significant = |text: &str| text.replace([' ', '\\'], "");
            prop_assert_eq!(significant(repaired.as_deref().unwrap_or(&text)), significant(&text));
        }
    }

    #[test]
    fn work_is_bounded() {
        let input = "- 'a'#b\n".repeat(10_000);
        let repairs = repaired(&input, 1 << 20).expect("some repairs").len() - input.len();
        assert!((1..=(1 << 20) / input.len()).contains(&repairs), "{repairs} repairs");
        let found = format!("[{}'a'#b\n]", "0,".repeat(1000));
        assert!(repaired(&found, 1 << 20).is_some());
        assert_eq!(repaired(&found, 2 * found.len()), None);
        let indented = format!("a:{}'b\n{}'", " ".repeat(1000), "c\n".repeat(1000));
        assert!(repaired(&indented, 4 << 20).is_some());
        assert_eq!(repaired(&indented, 100_000), None);
    }
}
