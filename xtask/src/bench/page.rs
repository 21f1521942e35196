//! The generated blocks of the benchmarks' page. The text around them is written by hand.

use std::ops::Range;

use anyhow::{Context as _, Result};

use super::figures::Summary;

const END: &str = "<!-- end -->";

fn block(page: &str, name: &str) -> Option<Range<usize>> {
    let marker = format!("<!-- cargo xtask bench {name} -->\n");
    let start = page.find(&marker)? + marker.len();
    Some(start..start + page[start..].find(END)?)
}

/// Returns the page with new content in the block `name`.
pub fn replace(page: &str, name: &str, content: &str) -> Result<String> {
    let range = block(page, name).with_context(|| format!("the page has no block for {name}"))?;
    Ok([&page[..range.start], content, &page[range.end..]].concat())
}

/// Returns the measured ratio of a figure's row, also if the two ranges overlap.
pub fn ratio(page: &str, name: &str, figure: &str) -> Option<Summary> {
    let cells = page[block(page, name)?].lines().find_map(|row| row.strip_prefix(&format!("| {figure} |")))?;
    let mut cells = cells.split('|');
    let (ours, unit) = Summary::parse(cells.next()?)?;
    let (theirs, _) = Summary::parse(cells.next()?.rsplit_once(": ")?.1)?;
    let cell = cells.next()?;
    let by_rounds = cell.rsplit(':').next().and_then(Summary::parse);
    let ratio = by_rounds.map_or_else(|| ours.times_better_than(theirs, unit), |(ratio, _)| ratio);

    // The table's own ratio is of medians that were not rounded yet.
    let median = cell.trim().replace(',', "").parse().unwrap_or(ratio.median);
    (ratio.low > 0.0 && ratio.high.is_finite()).then_some(Summary { median, ..ratio })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replaces_one_block_and_reads_its_ratios() {
        let page = |a: &str| {
            format!(
                "Text\n<!-- cargo xtask bench a -->\n{a}<!-- end -->\n<!-- cargo xtask bench ab -->\nkept\n<!-- end -->\n"
            )
        };
        let row = "| CPU | 1 ms (0.5 to 2) | peer: 2,000 ms | 2,000 | | 3 |\n";
        assert_eq!(replace(&page("old\n"), "a", row).expect("a block"), page(row));
        assert_eq!(ratio(&page(row), "a", "CPU"), Some(Summary { low: 1000.0, median: 2000.0, high: 4000.0 }));
        let by_rounds = page("| CPU | 1 ms (1 to 9) | peer: 1 ms | not resolved: 1 times (0.5 to 2) | | 15 |\n");
        assert_eq!(ratio(&by_rounds, "a", "CPU"), Some(Summary { low: 0.5, median: 1.0, high: 2.0 }));
        let overlapping = page("| Rate | 3 requests/s (2 to 4) | peer: 4 requests/s (2 to 8) | not resolved | 3 |\n");
        assert_eq!(ratio(&overlapping, "a", "Rate"), Some(Summary { low: 0.25, median: 0.75, high: 2.0 }));
        assert_eq!(ratio(&page(row), "ab", "CPU"), None);
        assert!(replace(&page(""), "b", row).is_err());
    }
}
