//! The Prometheus text format.

use std::fmt::{Display, Write as _};
use std::time::Duration;

/// Counts each observation in the first bucket whose bound it does not exceed.
#[derive(Debug, Clone)]
pub struct Histogram {
    bounds: &'static [f64],
    /// One count per bound, plus an overflow bucket.
    counts: Vec<u64>,
    sum: f64,
    count: u64,
}

impl Histogram {
    /// `bounds` are the buckets' upper bounds, ascending.
    #[must_use]
    pub fn new(bounds: &'static [f64]) -> Self {
        Self { bounds, counts: vec![0; bounds.len() + 1], sum: 0.0, count: 0 }
    }

    /// Merges in `other`, which must have the same bounds.
    pub fn add(&mut self, other: &Self) {
        self.counts.iter_mut().zip(&other.counts).for_each(|(count, added)| *count += added);
        self.sum += other.sum;
        self.count += other.count;
    }

    /// Records a value.
    pub fn observe(&mut self, value: f64) {
        let index = self.bounds.partition_point(|bound| *bound < value);
        if let Some(count) = self.counts.get_mut(index) {
            *count += 1;
        }
        self.sum += value;
        self.count += 1;
    }

    /// Records a duration, in seconds.
    pub fn took(&mut self, time: Duration) {
        self.observe(time.as_secs_f64());
    }

    /// Returns the number of observations.
    #[must_use]
    pub fn count(&self) -> u64 {
        self.count
    }
}

/// Builds the `/metrics` text one metric family at a time.
#[derive(Debug, Default)]
pub struct Text(String);

impl Text {
    /// Begins a family. `kind` is `counter`, `gauge` or `histogram`.
    pub fn family(&mut self, name: &str, kind: &str, help: &str) {
        let _ = writeln!(self.0, "# HELP {name} {help}\n# TYPE {name} {kind}");
    }

    /// Writes a family that has one series, without labels.
    pub fn single(&mut self, name: &str, kind: &str, help: &str, value: impl Display) {
        self.family(name, kind, help);
        self.sample(name, "", value);
    }

    /// Writes one series. `labels` has no braces, and its values are escaped with [`label`]: `verb="GET",code="200"`.
    pub fn sample(&mut self, name: &str, labels: &str, value: impl Display) {
        let _ = match labels {
            "" => writeln!(self.0, "{name} {value}"),
            _ => writeln!(self.0, "{name}{{{labels}}} {value}"),
        };
    }

    /// Writes the buckets, the sum and the count of one series.
    pub fn histogram(&mut self, name: &str, labels: &str, histogram: &Histogram) {
        let comma = if labels.is_empty() { "" } else { "," };
        let mut cumulative = 0;
        for (count, bound) in histogram.counts.iter().zip(histogram.bounds) {
            cumulative += count;
            let _ = writeln!(self.0, "{name}_bucket{{{labels}{comma}le=\"{bound}\"}} {cumulative}");
        }
        let _ = writeln!(self.0, "{name}_bucket{{{labels}{comma}le=\"+Inf\"}} {}", histogram.count);
        self.sample(&format!("{name}_sum"), labels, histogram.sum);
        self.sample(&format!("{name}_count"), labels, histogram.count);
    }

    /// Appends families that are already encoded.
    pub fn append(&mut self, encoded: &str) {
        self.0.push_str(encoded);
    }

    /// Returns what was written.
    #[must_use]
    pub fn finish(self) -> String {
        self.0
    }
}

/// Escapes a label value.
#[must_use]
pub fn label(value: &str) -> String {
    value.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n")
}

#[cfg(test)]
mod tests {
    use super::*;
    use expect_test::expect;

    #[test]
    fn buckets_are_cumulative() {
        let mut histogram = Histogram::new(&[0.1, 1.0]);
        [0.05, 0.1, 0.5, 7.0].into_iter().for_each(|value| histogram.observe(value));
        let mut text = Text::default();
        text.histogram("x", "verb=\"GET\"", &histogram);
        expect![[r#"
            x_bucket{verb="GET",le="0.1"} 2
            x_bucket{verb="GET",le="1"} 3
            x_bucket{verb="GET",le="+Inf"} 4
            x_sum{verb="GET"} 7.65
            x_count{verb="GET"} 4
        "#]]
        .assert_eq(&text.finish());
    }
}
