//! Turns the samples that a script prints (see `scripts/bench/figures.sh`) into a table.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use anyhow::{Context as _, Result, bail, ensure};

use super::catalog::Target;
use super::peer::{self, Clock};

/// Fewer samples have no median worth the name.
const SAMPLES_MIN: usize = 3;
/// From so many samples on, a range is the median's confidence interval. That of all samples would only grow with their number.
const SAMPLES_FOR_INTERVAL: usize = 15;
/// Marks a ratio whose range includes 1.
const NOT_RESOLVED: &str = "not resolved";
/// The unit of a ratio that is printed with its range.
const TIMES: &str = "times";
/// A release may be worse than the previous one by this factor.
const LOSS_MAX: f64 = 1.1;

#[derive(Debug, Default)]
struct Figure<'a> {
    name: &'a str,
    unit: &'a str,
    ours: Vec<f64>,
    peer: &'a str,
    theirs: Vec<f64>,
    their_clocks: Vec<Clock>,
    /// The peer's median on an almost empty input.
    almost_empty: Option<f64>,
}

/// Returns a Markdown table with a row for each figure, in the order of their first samples.
pub fn table(samples: &str, almost_empty: Option<&str>, targets: &BTreeMap<String, Target>) -> Result<String> {
    let mut figures = parse(samples)?;
    if let Some(almost_empty) = almost_empty {
        add_almost_empty(&mut figures, &parse(almost_empty)?)?;
    }

    ensure!(!figures.is_empty(), "the script printed no figure");
    if let Some(name) = targets.keys().find(|name| figures.iter().all(|figure| figure.name != *name)) {
        bail!("the script printed no figure \"{name}\", which has a target");
    }
    let mut table =
        "| What | Coracle | Peer | Ratio | Target | Samples | Check of the peer |\n| --- | --- | --- | --- | --- | --- | --- |\n".to_owned();
    for figure in &figures {
        let row = figure.row(targets.get(figure.name).unwrap_or(&Target::default()));
        writeln!(table, "| {} |", row.with_context(|| format!("figure \"{}\"", figure.name))?.join(" | "))?;
    }
    Ok(table.replace("|  |", "| |").replace("|  |", "| |"))
}

/// Returns a table of Coracle's own figures in two releases. It marks each median that is worse by more than a tenth.
pub fn comparison(samples: &str, previous_samples: &str) -> Result<String> {
    let previous = parse(previous_samples)?;
    let mut table = "| What | This release | Previous release | Ratio |\n| --- | --- | --- | --- |\n".to_owned();
    for Figure { name, unit, ours, .. } in parse(samples)? {
        let same = previous.iter().find(|figure| figure.name == name);
        let before = Summary::of_enough(&same.with_context(|| format!("the previous release lacks \"{name}\""))?.ours)?;
        let now = Summary::of_enough(&ours)?;
        let ratio = now.times_better_than(before, unit).median;
        let verdict = if ratio * LOSS_MAX < 1.0 { ", **a loss**" } else { "" };
        writeln!(table, "| {name} | {} | {} | {ratio:.2}{verdict} |", now.text(unit), before.text(unit))?;
    }
    Ok(table)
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

/// Pairs the figures of two runs by their order, because a name may contain the size of the input.
fn add_almost_empty(figures: &mut [Figure<'_>], small: &[Figure<'_>]) -> Result<()> {
    let mut small = small.iter().filter(|figure| !figure.theirs.is_empty());
    for figure in figures.iter_mut().filter(|figure| !figure.theirs.is_empty()) {
        let same = small.next().filter(|it| it.unit == figure.unit && it.peer == figure.peer);
        let same = same.with_context(|| format!("the run on an almost empty input lacks \"{}\"", figure.name))?;
        figure.almost_empty = Some(Summary::of(&same.theirs).median);
    }
    Ok(())
}

fn parse(samples: &str) -> Result<Vec<Figure<'_>>> {
    let mut figures: Vec<Figure> = Vec::new();
    for line in samples.lines().filter(|line| line.contains('\t')) {
        let finite = |text: &str| {
            text.parse().ok().filter(|it: &f64| it.is_finite()).with_context(|| format!("no number: {line}"))
        };
        let (name, value, unit, peer, clock) = match line.split('\t').collect::<Vec<_>>()[..] {
            [name, value, unit] => (name, value, unit, None, None),
            [name, _, unit, _] if peer::needs_clock(name, unit) => bail!("a peer's CPU time is missing: {line}"),
            [name, value, unit, peer] => (name, value, unit, Some(peer), None),
            [name, value, unit, peer, wall, cpu] => {
                (name, value, unit, Some(peer), Some(Clock { wall: finite(wall)?, cpu: finite(cpu)? }))
            }
            _ => bail!("not a figure: {line}"),
        };
        let value = finite(value)?;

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
                figure.their_clocks.extend(clock);
            }
        }
    }
    Ok(figures)
}

impl Figure<'_> {
    fn row(&self, target: &Target) -> Result<[String; 7]> {
        let ours = Summary::of_enough(&self.ours)?;
        let theirs = (!self.theirs.is_empty()).then(|| Summary::of_enough(&self.theirs)).transpose()?;
        let paired = self.ratio_by_rounds();
        let ratio = paired.or(theirs.map(|theirs| ours.times_better_than(theirs, self.unit)));
        let is_resolved = ratio.is_none_or(|ratio| ratio.low > 1.0 || ratio.high < 1.0);

        let aim = match (target.ratio, target.max) {
            (Some(aim), _) => match ratio.context("a target ratio needs a peer")? {
                Summary { low, high, .. } if !is_resolved && low < aim && aim <= high => {
                    format!("{}, **{NOT_RESOLVED}**", number(aim))
                }
                ratio => mark(number(aim), ratio.median >= aim),
            },
            (None, Some(max)) => mark(format!("{} {}", number(max), self.unit), ours.median <= max),
            (None, None) => String::new(),
        };

        let mut checks = Vec::from_iter(peer::describe(&self.their_clocks, target.waits_for.as_deref()));
        checks.extend(self.almost_empty.map(|value| format!("almost empty: {} {}", number(value), self.unit)));
        Ok([
            self.name.to_owned(),
            ours.text(self.unit),
            theirs.map(|theirs| format!("{}: {}", self.peer, theirs.text(self.unit))).unwrap_or_default(),
            match (paired, is_resolved) {
                (Some(paired), true) => paired.text(TIMES),
                (Some(paired), false) => format!("{NOT_RESOLVED}: {}", paired.text(TIMES)),
                (None, true) => ratio.map(|it| it.median).filter(|it| it.is_finite()).map(number).unwrap_or_default(),
                (None, false) => NOT_RESOLVED.to_owned(),
            },
            aim,
            self.ours.len().to_string(),
            checks.join("; "),
        ])
    }

    /// Summarizes the ratio of each round, if there are enough rounds. A machine whose speed drifts slows both sides of a round alike.
    fn ratio_by_rounds(&self) -> Option<Summary> {
        let ratio = |(ours, theirs): (&f64, &f64)| if is_rate(self.unit) { ours / theirs } else { theirs / ours };
        let ratios = Vec::from_iter(self.ours.iter().zip(&self.theirs).map(ratio));
        (self.ours.len() == self.theirs.len() && ratios.len() >= SAMPLES_FOR_INTERVAL).then(|| Summary::of(&ratios))
    }
}

/// More is better for a rate, and less for any other unit.
fn is_rate(unit: &str) -> bool {
    unit.ends_with("/s")
}

fn mark(target: String, is_met: bool) -> String {
    if is_met { target } else { target + ", **missed**" }
}

/// A median and its range.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Summary {
    pub low: f64,
    pub median: f64,
    pub high: f64,
}

impl Summary {
    /// Reads what [`Self::text`] wrote, and returns the unit too.
    pub fn parse(text: &str) -> Option<(Self, &str)> {
        let value = |text: &str| text.replace(',', "").parse::<f64>().ok();
        let (median, rest) = text.trim().split_once(' ')?;
        let (unit, range) = rest.split_once(" (").unwrap_or((rest, ""));
        let (low, high) = range.trim_end_matches(')').split_once(" to ").unwrap_or((median, median));
        Some((Self { low: value(low)?, median: value(median)?, high: value(high)? }, unit))
    }

    /// Returns the ratio of the medians, with the lowest and the highest ratio that the ranges allow.
    fn divided_by(self, other: Self) -> Self {
        Self { low: self.low / other.high, median: self.median / other.median, high: self.high / other.low }
    }

    /// Divides in the direction in which more than 1 means that this one is better.
    pub fn times_better_than(self, other: Self, unit: &str) -> Self {
        if is_rate(unit) { self.divided_by(other) } else { other.divided_by(self) }
    }

    /// There must be a sample.
    fn of(samples: &[f64]) -> Self {
        let mut sorted = samples.to_vec();
        sorted.sort_by(f64::total_cmp);
        let last = sorted.len() - 1;
        let median = f64::midpoint(sorted[last / 2], sorted[last.div_ceil(2)]);
        // The true median's rank has a standard deviation of half the root of the count. The range reaches two of those to each side.
        let is_outside = |rank: &usize| 2 * rank < last && (last - 2 * rank).pow(2) >= 4 * sorted.len();
        let has_interval = sorted.len() >= SAMPLES_FOR_INTERVAL;
        let cut = if has_interval { (0..last).take_while(is_outside).last().unwrap_or(0) } else { 0 };
        Self { low: sorted[cut], median, high: sorted[last - cut] }
    }

    fn of_enough(samples: &[f64]) -> Result<Self> {
        ensure!(samples.len() >= SAMPLES_MIN, "it has {} samples, and needs {SAMPLES_MIN}", samples.len());
        Ok(Self::of(samples))
    }

    /// Formats it, with the range if there is one.
    pub fn text(self, unit: &str) -> String {
        let (low, high) = (number(self.low), number(self.high));
        let range = if low == high { String::new() } else { format!(" ({low} to {high})") };
        format!("{} {unit}{range}", number(self.median))
    }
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

    #[test]
    fn many_samples_have_the_confidence_interval_of_their_median() {
        // The ranks are those of the tables of the sign test.
        for (count, low, high) in [(14, 1.0, 14.0), (15, 4.0, 12.0), (21, 6.0, 16.0), (50, 18.0, 33.0)] {
            let summary = Summary::of(&Vec::from_iter((1..=count).map(f64::from)));
            assert_eq!((summary.low, summary.high), (low, high), "{count}");
        }
    }

    #[test]
    fn a_loss_of_more_than_a_tenth_against_the_previous_release_is_marked() {
        let samples =
            |cpu: u32, rate: u32| format!("CPU\t{cpu}\tms\nCPU\t1\tms\tpeer\nRate\t{rate}\tpods/s\n").repeat(3);
        let ratios = |cpu, rate| {
            let table = comparison(&samples(cpu, rate), &samples(100, 100)).expect("a table");
            Vec::from_iter(table.lines().skip(2).filter_map(|row| Some(row.split('|').nth(4)?.trim().to_owned())))
        };
        assert_eq!(ratios(109, 200), ["0.92", "2.00"]);
        assert_eq!(ratios(125, 80), ["0.80, **a loss**", "0.80, **a loss**"]);
        assert!(comparison(&samples(1, 1), "").is_err());
    }

    fn targets(text: &str) -> BTreeMap<String, Target> {
        toml::from_str(text).expect("targets")
    }

    #[test]
    fn a_row_has_medians_ranges_and_the_ratio_in_coracles_favor() {
        let samples =
            "progress\nCPU\t3\tms\nCPU\t9\tms\tpeer\nCPU\t1\tms\nCPU\t8\tms\tpeer\nCPU\t2\tms\nCPU\t30\tms\tpeer\n"
                .to_owned()
                + &"Rate\t1500\trequests/s\nRate\t2000\trequests/s\tnginx\t10\t20\n".repeat(3)
                + "Size\t50\tMB\nSize\t40\tMB\nSize\t44\tMB\nSize\t48\tMB\n";
        let table = table(&samples, None, &targets("CPU.ratio = 4\nRate.ratio = 0.9\nSize.max = 45")).expect("a table");
        assert_eq!(
            table.lines().skip(2).collect::<Vec<_>>(),
            [
                "| CPU | 2 ms (1 to 3) | peer: 9 ms (8 to 30) | 4.5 | 4 | 3 | |",
                "| Rate | 1,500 requests/s | nginx: 2,000 requests/s | 0.75 | 0.9, **missed** | 3 | 20 ms of CPU in 10 ms |",
                "| Size | 46 MB (40 to 50) | | | 45 MB, **missed** | 4 | |",
            ]
        );
        assert!(without_targets(&table).ends_with("\n| Size | 46 MB (40 to 50) | | | 4 | |\n"));
    }

    #[test]
    fn overlapping_ranges_resolve_only_a_target_outside_of_them() {
        let samples = "CPU\t1\tms\nCPU\t9\tms\tpeer\n".repeat(2) + "CPU\t5\tms\nCPU\t4\tms\tpeer\n";
        for (aim, verdict) in [(0.5, ""), (0.9, ", **not resolved**"), (10.0, ", **missed**")] {
            let table = table(&samples, None, &targets(&format!("CPU.ratio = {aim}"))).expect("a table");
            assert!(
                table.ends_with(&format!("| peer: 9 ms (4 to 9) | not resolved | {aim}{verdict} | 3 | |\n")),
                "{table}"
            );
        }
    }

    #[test]
    fn many_rounds_resolve_a_ratio_on_a_machine_that_drifts() {
        let ratio = |offset: u32| {
            let round = |n: u32| format!("CPU\t{}\tms\nCPU\t{}\tms\tpeer\n", 100 * n, (offset + n) * n);
            let table = table(&String::from_iter((1..=15).map(round)), None, &targets("")).expect("a table");
            table.lines().last().and_then(|row| row.split(" | ").nth(3)).expect("a ratio").to_owned()
        };
        assert_eq!(ratio(80), "0.88 times (0.84 to 0.92)");
        assert_eq!(ratio(90), "not resolved: 0.98 times (0.94 to 1.02)");
    }

    #[test]
    fn a_row_has_the_peers_figure_for_an_almost_empty_input() {
        let samples = "Size\t1\tMB\n100 pods\t1\ts\n100 pods\t9\ts\tpeer\t9\t8\n".repeat(3);
        let with = |almost_empty| table(&samples, Some(almost_empty), &targets(""));
        let table = with("1 pods\t7\ts\tpeer\t7\t1\n").expect("a table");
        assert!(table.ends_with("| 8 ms of CPU in 9 ms; almost empty: 7 s |\n"), "{table}");
        assert!(with("").expect_err("no figure").to_string().ends_with("lacks \"100 pods\""));
    }

    #[test]
    fn refuses_what_would_make_a_wrong_row() {
        let three = "a\t1\ts\n".repeat(3);
        for (samples, aims, expected) in [
            ("a\t1\ts\n".to_owned(), "", "it has 1 samples"),
            (three.clone() + "a\t1\ts\tpeer\t1\t1\n", "", "it has 1 samples"),
            (three.clone() + "a\t1\ts\tpeer\n", "", "CPU time is missing"),
            (three.clone() + "a\t1\tms\n", "", "in s and in ms"),
            (three.clone() + "a\tnan\ts\n", "", "no number"),
            (three.clone() + "a\t1\ts\tx\t1\t1\na\t1\ts\ty\t1\t1\n", "", "the peers x and y"),
            (three.clone(), "b.max = 1", "no figure \"b\""),
            (three, "a.ratio = 1", "needs a peer"),
            (String::new(), "", "no figure"),
        ] {
            let error = format!("{:#}", table(&samples, None, &targets(aims)).expect_err(expected));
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
