//! Finds the documents of a YAML file without parsing them.

use std::borrow::Cow;

/// Returns each document that has more than comments. Line breaks stand for the text before it, so that a parser reports
/// the lines of the file.
pub fn documents(text: &str) -> impl Iterator<Item = String> {
    let mut lines = text.split_inclusive(['\n', '\r']).peekable();
    let mut end = 0;
    std::iter::from_fn(move || {
        let mut start = end;
        let mut has_content = false;
        while let Some(line) = lines.next_if(|line| !has_content || after_marker(line).is_none()) {
            let rest = after_marker(line);
            if rest.is_some() {
                start = if line.starts_with('.') { end + line.len() } else { end };
            }
            let content = rest.unwrap_or(line).trim_matches([' ', '\t', '\r', '\n', '\u{feff}']);
            let is_directive = line.starts_with('%');
            has_content |= !(content.is_empty() || content.starts_with('#') || is_directive);
            end += line.len();
        }
        has_content.then(|| text[..start].matches(['\n', '\r']).chain([&text[start..end]]).collect())
    })
}

/// Returns the only document that is not empty. Any other text is returned as it is, for its parser to reject.
#[must_use]
pub fn without_empty_documents(text: &str) -> Cow<'_, str> {
    let mut documents = documents(text);
    match (documents.next(), documents.next()) {
        (Some(only), None) => Cow::Owned(only),
        _ => Cow::Borrowed(text),
    }
}

/// Returns what follows `---` or `...`. At the start of a line, these end a document even inside a scalar.
fn after_marker(line: &str) -> Option<&str> {
    let rest = line.strip_prefix("---").or_else(|| line.strip_prefix("..."))?;
    (rest.is_empty() || rest.starts_with([' ', '\t', '\r', '\n'])).then_some(rest)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn skips_empty_documents_and_keeps_lines() {
        for (text, expected) in [
            ("", &[][..]),
            ("---\n# note\n---\n...\n", &[]),
            ("a: 1\n---", &["a: 1\n"]),
            ("# note\r\n---\r\n---\r\na: 1\r\n--- # end\r\n", &["\r\n\r\n---\r\na: 1\r\n"]),
            ("%YAML 1.1\n--- {a: 1}\n...\nb: 2", &["\n--- {a: 1}\n", "\n\n\nb: 2"]),
            ("a: |\n  ---\n---b: 1\n", &["a: |\n  ---\n---b: 1\n"]),
        ] {
            assert_eq!(documents(text).collect::<Vec<_>>(), expected, "{text:?}");
        }
        assert_eq!(without_empty_documents("a: 1\n---\nb: 2\n"), "a: 1\n---\nb: 2\n");
    }

    #[test]
    fn verbatim_scalars_are_text() {
        let document = crate::yaml::first_verbatim("# note\na: no\n\n'b': [1.10, 010]\nc: ~\n").expect("YAML");
        assert_eq!(document.value.to_string(), r#"{"a":"no","b":["1.10","010"],"c":null}"#);
        assert_eq!(document.key_lines, [("a".to_owned(), 2), ("b".to_owned(), 4), ("c".to_owned(), 5)]);
    }
}
