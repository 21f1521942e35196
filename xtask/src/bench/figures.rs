//! Turns the samples that a script prints (see `scripts/bench/figures.sh`) into a table.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use anyhow::{Context as _, Result, bail, ensure};

use super::catalog::Target;

/// Fewer samples have no median worth the name.
const SAMPLES_MIN: usize = 3;

#[derive(Debug, Default)]
struct Figure<'a> {
    name: &'a str,
    unit: &'a str,
    ours: Vec<f64>,
    peer: &'a str,
    theirs: Vec<f64>,
}

/// Returns a Markdown table with a row for each figure, in the order of their first samples.
pub fn table(samples: &str, targets: &BTreeMap<String, Target>) -> Result<String> {
    let figures = parse(samples)?;
    ensure!(!figures.is_empty(), "the script printed no figure");
    if let Some(name) = targets.keys().find(|name| figures.iter().all(|figure| figure.name != *name)) {
        bail!("the script printed no figure \"{name}\", which has a target");
    }
    let mut table =
        "| What | Coracle | Peer | Ratio | Target | Samples |\n| --- | --- | --- | --- | --- | --- |\n".to_owned();
    for figure in &figures {
        let row = figure.row(targets.get(figure.name).unwrap_or(&Target::default()));
        writeln!(table, "| {} |", row.with_context(|| format!("figure \"{}\"", figure.name))?.join(" | "))?;
    }
    Ok(table.replace("|  |", "| |").replace("|  |", "| |"))
}

/// Returns a table for the manual, which gives the figures and not our targets.
pub fn without_targets(table: &str) -> String {
    const TARGET_CELL: usize = 5;
    let row = |line: &str| {
        let cells = line.split('|').enumerate().filter(|(index, _)| *index != TARGET_CELL);
        cells.map(|(_, cell)| cell).collect::<Vec<_>>().join("|") + "\n"
    };
    table.lines().map(row).collect()
}

fn parse(samples: &str) -> Result<Vec<Figure<'_>>> {
    let mut figures: Vec<Figure> = Vec::new();
    for line in samples.lines().filter(|line| line.contains('\t')) {
        let (name, value, unit, peer) = match line.split('\t').collect::<Vec<_>>()[..] {
            [name, value, unit] => (name, value, unit, None),
            [name, value, unit, peer] => (name, value, unit, Some(peer)),
            _ => bail!("not a figure: {line}"),
        };
        let value =
            value.parse().ok().filter(|it: &f64| it.is_finite()).with_context(|| format!("no number: {line}"))?;
        let index = figures.iter().position(|figure| figure.name == name).unwrap_or_else(|| {
            figures.push(Figure { name, unit, peer: peer.unwrap_or_default(), ..Figure::default() });
            figures.len() - 1
        });
        let figure = &mut figures[index];
        ensure!(figure.unit == unit, "\"{name}\" is in {} and in {unit}", figure.unit);
        match peer {
            None => figure.ours.push(value),
            Some(peer) => {
                ensure!(["", peer].contains(&figure.peer), "\"{name}\" has the peers {} and {peer}", figure.peer);
                figure.peer = peer;
                figure.theirs.push(value);
            }
        }
    }
    Ok(figures)
}

impl Figure<'_> {
    fn row(&self, target: &Target) -> Result<[String; 6]> {
        let (median, ours) = summary(&self.ours, self.unit)?;
        let theirs = (!self.theirs.is_empty()).then(|| summary(&self.theirs, self.unit)).transpose()?;
        let more_is_better = self.unit.ends_with("/s");
        let ratio = theirs.as_ref().map(|(peer, _)| if more_is_better { median / peer } else { peer / median });
        let target = match (target.ratio, target.max) {
            (Some(aim), _) => mark(number(aim), ratio.context("a target ratio needs a peer")? >= aim),
            (None, Some(max)) => mark(format!("{} {}", number(max), self.unit), median <= max),
            (None, None) => String::new(),
        };
        let peer = theirs.map(|(_, text)| format!("{}: {text}", self.peer)).unwrap_or_default();
        Ok([
            self.name.to_owned(),
            ours,
            peer,
            ratio.map(number).unwrap_or_default(),
            target,
            self.ours.len().to_string(),
        ])
    }
}

fn mark(target: String, is_met: bool) -> String {
    if is_met { target } else { target + ", **missed**" }
}

/// Returns the median, and a text with it and the range.
fn summary(samples: &[f64], unit: &str) -> Result<(f64, String)> {
    let count = samples.len();
    ensure!(count >= SAMPLES_MIN, "it has {count} samples, and needs {SAMPLES_MIN}");
    let mut sorted = samples.to_vec();
    sorted.sort_by(f64::total_cmp);
    let median = f64::midpoint(sorted[(count - 1) / 2], sorted[count / 2]);
    let (low, high) = (number(sorted[0]), number(sorted[count - 1]));
    let range = if low == high { String::new() } else { format!(" ({low} to {high})") };
    Ok((median, format!("{} {unit}{range}", number(median))))
}

/// Formats a number with three significant digits, or all of its whole part.
pub fn number(value: f64) -> String {
    let decimals = (0..6).find(|decimals| value.abs() * 10_f64.powi(*decimals) >= 100.0).unwrap_or(6);
    let text = format!("{value:.*}", usize::try_from(decimals).unwrap_or_default());
    if decimals > 0 {
        return text.trim_end_matches('0').trim_end_matches('.').to_owned();
    }
    let digits = text.trim_start_matches('-');
    let groups: Vec<_> = digits.as_bytes().rchunks(3).rev().map(String::from_utf8_lossy).collect();
    text.replace(digits, &groups.join(","))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn targets(text: &str) -> BTreeMap<String, Target> {
        toml::from_str(text).expect("targets")
    }

    #[test]
    fn a_row_has_medians_ranges_and_the_ratio_in_coracles_favor() {
        let samples =
            "progress\nCPU\t3\tms\nCPU\t9\tms\tpeer\nCPU\t1\tms\nCPU\t8\tms\tpeer\nCPU\t2\tms\nCPU\t30\tms\tpeer\n"
                .to_owned()
                + &"Rate\t1500\trequests/s\nRate\t2000\trequests/s\tnginx\n".repeat(3)
                + "Size\t50\tMB\nSize\t40\tMB\nSize\t44\tMB\nSize\t48\tMB\n";
        let table = table(&samples, &targets("CPU.ratio = 4\nRate.ratio = 0.9\nSize.max = 45")).expect("a table");
        assert_eq!(
            table.lines().skip(2).collect::<Vec<_>>(),
            [
                "| CPU | 2 ms (1 to 3) | peer: 9 ms (8 to 30) | 4.5 | 4 | 3 |",
                "| Rate | 1,500 requests/s | nginx: 2,000 requests/s | 0.75 | 0.9, **missed** | 3 |",
                "| Size | 46 MB (40 to 50) | | | 45 MB, **missed** | 4 |",
            ]
        );
        assert!(without_targets(&table).ends_with("| 0.75 | 3 |\n| Size | 46 MB (40 to 50) | | | 4 |\n"));
    }

    #[test]
    fn refuses_what_would_make_a_wrong_row() {
        let three = "a\t1\ts\n".repeat(3);
        for (samples, aims, expected) in [
            ("a\t1\ts\n".to_owned(), "", "it has 1 samples"),
            (three.clone() + "a\t1\ts\tpeer\n", "", "it has 1 samples"),
            (three.clone() + "a\t1\tms\n", "", "in s and in ms"),
            (three.clone() + "a\tnan\ts\n", "", "no number"),
            (three.clone() + "a\t1\ts\tx\na\t1\ts\ty\n", "", "the peers x and y"),
            (three.clone(), "b.max = 1", "no figure \"b\""),
            (three, "a.ratio = 1", "needs a peer"),
            (String::new(), "", "no figure"),
        ] {
            let error = format!("{:#}", table(&samples, &targets(aims)).expect_err(expected));
            assert!(error.contains(expected), "{error}");
        }
    }

    #[test]
    fn numbers_keep_three_digits() {
        assert_eq!(
            [0.0, 0.004_567, 1.0, 12.345, 100.0, 1_234_567.8].map(number),
            ["0", "0.00457", "1", "12.3", "100", "1,234,568"]
        );
    }
}
