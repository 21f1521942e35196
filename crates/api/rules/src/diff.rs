//! Human-readable diff of two objects: a unified diff of their indented JSON, like upstream's `diff.Diff`.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::ops::Range;

use coracle_api_meta::{Value, go_json};

const CONTEXT_LINES: usize = 3;
/// For longer inputs, everything between the common prefix and suffix is shown as replaced.
const COMPARED_LINES_MAX: usize = 2000;
/// Total number of lines scanned in search of matching blocks. Whatever remains is shown as replaced.
const SCANNED_LINES_MAX: usize = 100_000;
/// From this input length on, very frequent lines cannot start a match.
const POPULAR_LINES_MIN: usize = 200;

/// Returns the diff from `old` to `new`, which is empty if they are equal.
#[must_use]
pub fn diff(old: &Value, new: &Value) -> String {
    let old = pretty(old);
    let new = pretty(new);
    let old: Vec<&str> = old.lines().collect();
    let new: Vec<&str> = new.lines().collect();
    hunks(&edits(&old, &new))
}

fn pretty(value: &Value) -> String {
    use coracle_json::ser::{PrettyFormatter, Serializer};
    let mut bytes = Vec::new();
    let mut serializer = Serializer::with_formatter(&mut bytes, PrettyFormatter::with_indent(b" "));
    if serde::Serialize::serialize(value, &mut serializer).is_err() {
        return String::new();
    }
    go_json(&String::from_utf8_lossy(&bytes))
}

#[derive(Clone, Copy, PartialEq)]
enum Edit {
    Keep,
    Remove,
    Add,
}

type Line<'a> = (Edit, &'a str);

/// A run of equal lines: its start in the old text, its start in the new text, and its length.
type Block = (usize, usize, usize);

fn edits<'a>(old: &[&'a str], new: &[&'a str]) -> Vec<Line<'a>> {
    let mut blocks = if old.len().max(new.len()) > COMPARED_LINES_MAX {
        common_prefix_and_suffix(old, new)
    } else {
        matching_blocks(old, new)
    };
    blocks.push((old.len(), new.len(), 0));
    let mut lines = Vec::new();
    let mut row = 0;
    let mut column = 0;
    for (old_start, new_start, length) in blocks {
        lines.extend(old[row..old_start].iter().map(|line| (Edit::Remove, *line)));
        lines.extend(new[column..new_start].iter().map(|line| (Edit::Add, *line)));
        lines.extend(old[old_start..old_start + length].iter().map(|line| (Edit::Keep, *line)));
        (row, column) = (old_start + length, new_start + length);
    }
    lines
}

fn common_prefix_and_suffix(old: &[&str], new: &[&str]) -> Vec<Block> {
    let head = old.iter().zip(new).take_while(|(a, b)| a == b).count();
    let tail = old[head..].iter().rev().zip(new[head..].iter().rev()).take_while(|(a, b)| a == b).count();
    vec![(0, 0, head), (old.len() - tail, new.len() - tail, tail)]
}

/// Finds the longest matching block, then repeats on both sides of it. Source: Python's `difflib`, which upstream uses.
fn matching_blocks(old: &[&str], new: &[&str]) -> Vec<Block> {
    let mut positions: BTreeMap<&str, Vec<usize>> = BTreeMap::new();
    for (column, line) in new.iter().enumerate() {
        positions.entry(line).or_default().push(column);
    }
    if new.len() >= POPULAR_LINES_MIN {
        positions.retain(|_, columns| columns.len() <= new.len() / 100 + 1);
    }
    let mut blocks = Vec::new();
    let mut ranges = vec![(0..old.len(), 0..new.len())];
    let mut budget = SCANNED_LINES_MAX;
    while let Some((rows, columns)) = ranges.pop() {
        let Some(rest) = budget.checked_sub(rows.len()) else { break };
        budget = rest;
        let (row, column, length) = longest_match(old, new, &positions, &rows, &columns);
        if length > 0 {
            blocks.push((row, column, length));
            ranges.push((rows.start..row, columns.start..column));
            ranges.push((row + length..rows.end, column + length..columns.end));
        }
    }
    blocks.sort();
    blocks
}

fn longest_match(
    old: &[&str],
    new: &[&str],
    positions: &BTreeMap<&str, Vec<usize>>,
    rows: &Range<usize>,
    columns: &Range<usize>,
) -> Block {
    let mut row = rows.start;
    let mut column = columns.start;
    let mut length = 0;
    // Length of the match that ends at each column of the previous row.
    let mut runs: BTreeMap<usize, usize> = BTreeMap::new();
    for old_index in rows.clone() {
        let mut next = BTreeMap::new();
        for new_index in
            positions.get(old[old_index]).into_iter().flatten().copied().filter(|new_index| columns.contains(new_index))
        {
            let run = new_index.checked_sub(1).and_then(|previous| runs.get(&previous)).unwrap_or(&0) + 1;
            next.insert(new_index, run);
            if run > length {
                (row, column, length) = (old_index + 1 - run, new_index + 1 - run, run);
            }
        }
        runs = next;
    }
    while row > rows.start && column > columns.start && old[row - 1] == new[column - 1] {
        (row, column, length) = (row - 1, column - 1, length + 1);
    }
    while row + length < rows.end && column + length < columns.end && old[row + length] == new[column + length] {
        length += 1;
    }
    (row, column, length)
}

fn hunks(lines: &[Line<'_>]) -> String {
    let mut text = String::new();
    let mut start = 0;
    while let Some(first) = lines.iter().skip(start).position(|(edit, _)| *edit != Edit::Keep) {
        let first = start + first;
        let from = first.saturating_sub(CONTEXT_LINES).max(start);
        let mut last = first;
        for (index, (edit, _)) in lines.iter().enumerate().skip(first) {
            if *edit != Edit::Keep {
                last = index;
            } else if index - last > 2 * CONTEXT_LINES {
                break;
            }
        }
        let to = (last + CONTEXT_LINES + 1).min(lines.len());
        hunk(lines, from, to, &mut text);
        start = to;
    }
    text
}

fn hunk(lines: &[Line<'_>], from: usize, to: usize, text: &mut String) {
    let count = |range: &[Line<'_>], skipped: Edit| range.iter().filter(|(edit, _)| *edit != skipped).count();
    let before = lines.get(..from).unwrap_or_default();
    let body = lines.get(from..to).unwrap_or_default();
    let range = |skipped: Edit| {
        let first = count(before, skipped) + 1;
        let length = count(body, skipped);
        match length {
            1 => first.to_string(),
            0 => format!("{},0", first - 1),
            _ => format!("{first},{length}"),
        }
    };
    let _ = writeln!(text, "@@ -{} +{} @@", range(Edit::Add), range(Edit::Remove));
    for (edit, line) in body {
        let sign = match edit {
            Edit::Keep => ' ',
            Edit::Remove => '-',
            Edit::Add => '+',
        };
        let _ = writeln!(text, "{sign}{line}");
    }
}

#[cfg(test)]
mod tests {
    use super::diff;
    use coracle_json::json;

    #[test]
    fn shows_changed_lines() {
        let old = json!({"a": 1, "b": {"x": "1", "y": "2"}, "c": 3, "d": 4, "e": 5, "f": 6});
        let new = json!({"a": 1, "b": {"x": "1", "y": "9"}, "c": 3, "d": 4, "e": 5, "f": 6});
        expect_test::expect![[r#"
            @@ -2,7 +2,7 @@
              "a": 1,
              "b": {
               "x": "1",
            -  "y": "2"
            +  "y": "9"
              },
              "c": 3,
              "d": 4,
        "#]]
        .assert_eq(&diff(&old, &new));
        assert_eq!(diff(&old, &old), "");
    }

    #[test]
    fn stops_matching_when_the_scan_budget_is_spent() {
        let list = |other: &str| -> Vec<String> {
            (0..990).flat_map(|number| [format!("{number}"), format!("{other}{number}")]).collect()
        };
        let changes = diff(&json!(list("a")), &json!(list("b")));
        assert!(changes.contains("\n  \"9\",\n") && changes.contains("\n- \"900\",\n"), "{changes}");
    }
}
