//! Finds the no-break spaces that come with text from a web page or a word processor, and that look like indentation.

const NO_BREAK_SPACE: char = '\u{a0}';

/// Describes the first no-break space that stands where YAML needs a space, as the likely cause of an error.
#[must_use]
pub fn misplaced_no_break_space(text: &str) -> Option<String> {
    let is_misplaced = |line: &str| {
        line.match_indices(NO_BREAK_SPACE).any(|(at, _)| {
            let before = line[..at].trim_end_matches(' ');
            !before.contains('#') && (before.ends_with(':') || before.trim_start_matches([' ', '-']).is_empty())
        })
    };
    // Only a line's start is read, so that a long line cannot take quadratic time.
    let number = text.lines().position(|line| is_misplaced(&line[..line.floor_char_boundary(256)]))? + 1;
    Some(format!("line {number} has a no-break space (U+00A0): replace it with an ordinary space"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_only_those_in_place_of_a_space() {
        for (text, expected) in
            [("a:\n_ b: c", true), ("a:\nb:_c", true), ("a:\n-_b", true), ("a:\nb: c_d", false), ("a:\n# b:_c", false)]
        {
            let found = misplaced_no_break_space(&text.replace('_', "\u{a0}"));
            assert_eq!(found.is_some_and(|it| it.starts_with("line 2 ")), expected, "{text}");
        }
    }

    #[test]
    fn a_syntax_error_names_it() {
        let error = crate::yaml::all("a:\n  b: c\n  d:\u{a0}e\n  f: g").expect_err("a key without a value");
        assert!(error.to_string().contains("line 3 has a no-break space"), "{error}");
    }
}
