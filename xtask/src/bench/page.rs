//! The generated blocks of the benchmarks' page. The text around them is written by hand.

use std::ops::Range;

use anyhow::{Context as _, Result};

use super::figures::NO_DIFFERENCE;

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

/// Returns the ratio in a figure's row.
pub fn ratio(page: &str, name: &str, figure: &str) -> Option<f64> {
    let cells = page[block(page, name)?].lines().find_map(|row| row.strip_prefix(&format!("| {figure} |")))?;
    match cells.split('|').nth(2)?.trim() {
        NO_DIFFERENCE => Some(1.0),
        ratio => ratio.replace(',', "").parse().ok(),
    }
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
        let row = "| CPU | 1 ms | peer: 2 s | 2,000 | | 3 |\n";
        assert_eq!(replace(&page("old\n"), "a", row).expect("a block"), page(row));
        assert_eq!(ratio(&page(row), "a", "CPU"), Some(2000.0));
        assert_eq!(ratio(&page(&row.replace("2,000", NO_DIFFERENCE)), "a", "CPU"), Some(1.0));
        assert_eq!(ratio(&page(row), "ab", "CPU"), None);
        assert!(replace(&page(""), "b", row).is_err());
    }
}
