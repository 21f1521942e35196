//! The part of a container's log that is examined and shown.

use super::fields::mentions_any;

/// How many lines of a log's end are read, which covers the usage text of most programs.
pub const LINES_READ: usize = 120;
const LINES_KEPT: usize = 10;
const CHARS_KEPT: usize = 8192;
/// Allows the lines that are read to be as long as those that are kept, because the API cuts off the last ones.
pub const BYTES_READ: usize = CHARS_KEPT * LINES_READ / LINES_KEPT;
/// How parsers of command lines reject a flag.
const BAD_FLAG: &str = "flag provided but not defined|unknown flag|unknown shorthand flag|unknown option|\
    unrecognized option|invalid option|illegal option";

/// Returns the last lines. If they end a usage text, the error that precedes it comes first.
pub fn last_words(log: &str) -> String {
    let lines: Vec<&str> = log.split_inclusive('\n').collect();
    let (earlier, last) = lines.split_at(lines.len().saturating_sub(LINES_KEPT));

    let is_usage = |line: &&str| line.trim_start().to_lowercase().starts_with("usage");
    let error = earlier.iter().rposition(|line| mentions_any(line, BAD_FLAG));
    let error = error.filter(|at| lines[*at..].iter().any(is_usage));
    let lead = error.map_or_else(String::new, |at| format!("{}...\n", earlier[at]));

    lead.chars().chain(last.concat().chars()).take(CHARS_KEPT).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keeps_the_error_above_a_long_usage_text() {
        let error = "flag provided but not defined: -port 80\n";
        let flags = |count| "  -v\tverbose\r\n".repeat(count);

        for (log, expected) in [
            (format!("{error}Usage of app:\n{}", flags(40)), format!("{error}...\n{}", flags(10))),
            (format!("{error}Usage of app:\n{}", flags(8)), format!("{error}Usage of app:\n{}", flags(8))),
            (format!("{error}{}", flags(40)), flags(10)),
            ("é".repeat(CHARS_KEPT + 1), "é".repeat(CHARS_KEPT)),
            (String::new(), String::new()),
        ] {
            assert_eq!(last_words(&log), expected);
        }
    }
}
