//! Texts that `libyaml` reads and the parser refuses, written so that both read the same.

use granit_parser::{ErrorKind, ScanError};

use super::parser;

/// What may go into mending a text that others sent, in bytes that are looked through. It takes a few tenths of a second.
pub(super) const WORK_MAX: usize = 8 << 20;
/// The same for the files of whoever waits for it.
pub(super) const OWN_WORK_MAX: usize = 128 << 20;
/// To find a scalar or a list costs as much as to look through this many bytes.
const FOUND_WORK: usize = 8;

/// The text with all places mended that can be, if there are any. What it says stays, and so do the numbers of its lines.
/// Each place costs a look at the whole text, and when no work is left, the others stay as they are.
pub(super) fn mended(text: &str, mut work_left: usize) -> Option<String> {
    let mut mended: Option<String> = None;
    while let Some(next) = without_first(mended.as_deref().unwrap_or(text), &mut work_left) {
        mended = Some(next);
    }
    mended
}

/// What the parser has against a text. `None` also when there is too little work left to know.
fn refusal(text: &str, work_left: &mut usize) -> Option<ScanError> {
    *work_left = work_left.checked_sub(text.len())?;
    for found in parser(text) {
        *work_left = work_left.checked_sub(FOUND_WORK)?;
        if let Err(error) = found {
            return Some(error);
        }
    }
    None
}

/// Mends the first place that is refused.
fn without_first(text: &str, work_left: &mut usize) -> Option<String> {
    let refused = refusal(text, work_left)?;
    let at = refused.marker().byte_offset()?;
    // Cut off before the place, the text is refused for what has no end then, and that where it begins.
    let mut around = || refusal(text.get(..at)?.trim_end(), work_left);
    match refused.kind() {
        ErrorKind::CommentNotSeparated => with_spaces(text, at, 1),
        ErrorKind::UnknownQuotedScalarEscape => with_quoted(text, at, *work_left),
        ErrorKind::InvalidQuotedScalarIndent | ErrorKind::TabInIndentation => {
            let start = around()?.marker().byte_offset()?;
            with_quoted(text, start, *work_left)
        }
        // Between brackets a tab is as good as a space.
        ErrorKind::TabInBlockIndentation => {
            let around = around().filter(|error| matches!(error.kind(), ErrorKind::UnclosedFlowCollection { .. }))?;
            let line = text.get(..at)?.rfind('\n')? + 1;
            with_spaces(text, line, around.marker().col() + 1)
        }
        _ => None,
    }
}

fn with_spaces(text: &str, at: usize, count: usize) -> Option<String> {
    let (before, after) = text.split_at_checked(at)?;
    Some([before, " ".repeat(count).as_str(), after].concat())
}

/// Indents the lines of the quoted scalar that begins at `start` as far as its first, which is not part of what it says,
/// and writes `\'` as `'`. `None` when that takes more than `bytes_max`.
fn with_quoted(text: &str, start: usize, bytes_max: usize) -> Option<String> {
    let (before, scalar) = text.split_at_checked(start)?;
    let quote = scalar.chars().next().filter(|first| matches!(first, '"' | '\''))?;
    let column = before.chars().rev().take_while(|character| !matches!(character, '\n' | '\r')).count();
    let (opening, mut left) = scalar.split_at_checked(1)?;
    let mut mended = [before, opening].concat();
    while let Some(at) = left.find([quote, '\\', '\n']) {
        let (same, found) = left.split_at(at);
        mended.push_str(same);
        let length = match found.as_bytes() {
            [b'\\', b'"' | b'\\', ..] | [b'\'', b'\'', ..] => 2,
            [b'\\' | b'\n', ..] => 1,
            _ => {
                left = found;
                break;
            }
        };
        let (token, rest) = found.split_at(length);
        if quote == '\'' || !found.starts_with(r"\'") {
            mended.push_str(token);
        }
        if token == "\n" {
            mended.push_str(&" ".repeat(missing_spaces(rest, column)));
        }
        if mended.len() > bytes_max {
            return None;
        }
        left = rest;
    }
    mended.push_str(left);
    (mended != text).then_some(mended)
}

/// What the first line lacks to begin at `column`. Empty lines need not, and what ends a document must not.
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

    /// Of which texts are made that need mending, and others.
    const PIECES: &[&str] = &[
        "a", "é", ": ", "b: ", "- ", "'", "'", "\"", "\"", "\\", "\\'", "#", "# ", " ", "  ", "\t", "\n", "\n", "\r\n",
        "[", "]", "{", "}", ", ", "---", "...", "|", ">", "&a ", "*a", "!b ", "? ", "%", "\u{2028}", "\u{feff}",
    ];

    proptest! {
        #[test]
        fn what_is_read_stays_as_it_is(pieces in prop::collection::vec(prop::sample::select(PIECES), 0..40)) {
            let text = pieces.concat();
            let mended = mended(&text, 1 << 20);
            let mut work_left = usize::MAX;
            prop_assert!(mended.is_none() || refusal(&text, &mut work_left).is_some(), "{text:?}");
            let said = |text: &str| text.replace([' ', '\\'], "");
            prop_assert_eq!(said(mended.as_deref().unwrap_or(&text)), said(&text));
        }
    }

    #[test]
    fn work_has_an_end() {
        let places = "- 'a'#b\n".repeat(10_000);
        let more = mended(&places, 1 << 20).expect("some places").len() - places.len();
        assert!((1..=(1 << 20) / places.len()).contains(&more), "{more} places");
        let found = format!("[{}'a'#b\n]", "0,".repeat(1000));
        assert!(mended(&found, 1 << 20).is_some());
        assert_eq!(mended(&found, 2 * found.len()), None);
        let indented = format!("a:{}'b\n{}'", " ".repeat(1000), "c\n".repeat(1000));
        assert!(mended(&indented, 4 << 20).is_some());
        assert_eq!(mended(&indented, 100_000), None);
    }
}
