//! Column alignment like Go's `text/tabwriter`, which kubectl uses: a tab ends a cell, and the cells of a column in
//! consecutive lines share a width.

use std::fmt::Write as _;

/// Spaces between columns. Source: `tabbedString` of kubectl.
const PADDING: usize = 2;

/// Replaces tabs with aligning spaces.
pub fn tabbed(text: &str) -> String {
    let lines: Vec<Vec<&str>> = text.lines().map(|line| line.split('\t').collect()).collect();
    let mut out = String::new();
    block(&lines, &mut Vec::new(), &mut out);
    out
}

/// Writes lines whose first `widths.len()` column widths are already known.
fn block(lines: &[Vec<&str>], widths: &mut Vec<usize>, out: &mut String) {
    let column = widths.len();
    let has_cell = |line: &Vec<&str>| column + 1 < line.len();
    let mut at = 0;
    while let Some(line) = lines.get(at) {
        if !has_cell(line) {
            write_line(line, widths, out);
            at += 1;
            continue;
        }
        let count = lines[at..].iter().take_while(|line| has_cell(line)).count();
        let group = &lines[at..at + count];
        let width = group.iter().filter_map(|line| line.get(column)).map(|cell| cell.chars().count()).max();
        widths.push(width.unwrap_or_default() + PADDING);
        block(group, widths, out);
        widths.pop();
        at += count;
    }
}

fn write_line(line: &[&str], widths: &[usize], out: &mut String) {
    for (column, cell) in line.iter().enumerate() {
        let width = widths.get(column).copied().unwrap_or_default();
        let _ = write!(out, "{cell:<width$}");
    }
    out.push('\n');
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn line_without_tab_ends_column() {
        let text = "Name:\ta\nLong Name:\tb\nplain\n  X:\tc\n  Type\tStatus\n  ReadyToStart \tTrue \n";
        assert_eq!(
            tabbed(text),
            "Name:       a\nLong Name:  b\nplain\n  X:             c\n  Type           Status\n  ReadyToStart   True \n"
        );
    }
}
