//! Families with labels, and the metrics that belong to the process rather than to one component.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::Duration;

use coracle_tasks::locked;

use crate::text::{Histogram, Text};

/// Further label sets of a family are not recorded.
const SERIES_MAX: usize = 1024;

static GLOBAL: Mutex<Vec<fn(&mut Text)>> = Mutex::new(Vec::new());

/// Counters by label set. A label set is written as in [`Text::sample`].
#[derive(Debug, Default)]
pub struct Counters(Mutex<BTreeMap<String, u64>>);

impl Counters {
    /// Returns a family without series, which allocates nothing.
    #[must_use]
    pub const fn new() -> Self {
        Self(Mutex::new(BTreeMap::new()))
    }

    /// Adds one to a series.
    pub fn add(&self, labels: String) {
        let mut all = locked(&self.0);
        if all.len() < SERIES_MAX || all.contains_key(&labels) {
            *all.entry(labels).or_default() += 1;
        }
    }

    /// Drops the series whose label set `keep` rejects.
    pub fn retain(&self, keep: &dyn Fn(&str) -> bool) {
        locked(&self.0).retain(|labels, _| keep(labels));
    }

    /// Makes a series appear with the value 0, so that its first increase can be seen.
    pub fn declare(&self, labels: String) {
        locked(&self.0).entry(labels).or_default();
    }

    /// Writes the family, unless it has no series.
    pub fn render(&self, out: &mut Text, name: &str, help: &str) {
        let all = locked(&self.0);
        if !all.is_empty() {
            out.family(name, "counter", help);
            all.iter().for_each(|(labels, count)| out.sample(name, labels, count));
        }
    }
}

/// Histograms by label set. A label set is written as in [`Text::sample`].
#[derive(Debug)]
pub struct Histograms {
    bounds: &'static [f64],
    series: Mutex<BTreeMap<String, Histogram>>,
}

impl Histograms {
    /// Returns a family without series, which allocates nothing. `bounds` are the buckets' upper bounds, ascending.
    #[must_use]
    pub const fn new(bounds: &'static [f64]) -> Self {
        Self { bounds, series: Mutex::new(BTreeMap::new()) }
    }

    /// Creates a series with a count of zero. A rate misses what a series has counted before its first scrape.
    pub fn declare(&self, labels: &str) {
        self.update(labels, |_| {});
    }

    /// Drops the series whose label set `keep` rejects.
    pub fn retain(&self, keep: &dyn Fn(&str) -> bool) {
        locked(&self.series).retain(|labels, _| keep(labels));
    }

    /// Records a value in a series.
    pub fn observe(&self, labels: &str, value: f64) {
        self.update(labels, |histogram| histogram.observe(value));
    }

    /// Records a duration in a series, in seconds.
    pub fn took(&self, labels: impl AsRef<str>, time: Duration) {
        self.observe(labels.as_ref(), time.as_secs_f64());
    }

    /// Writes the family, unless it has no series.
    pub fn render(&self, out: &mut Text, name: &str, help: &str) {
        let all = locked(&self.series);
        if !all.is_empty() {
            out.family(name, "histogram", help);
            all.iter().for_each(|(labels, histogram)| out.histogram(name, labels, histogram));
        }
    }

    /// Writes the number of observations of each series as a family of counters.
    pub fn render_counts(&self, out: &mut Text, name: &str, help: &str) {
        out.family(name, "counter", help);
        locked(&self.series).iter().for_each(|(labels, histogram)| out.sample(name, labels, histogram.count()));
    }

    fn update(&self, labels: &str, change: impl FnOnce(&mut Histogram)) {
        let mut all = locked(&self.series);
        if let Some(histogram) = all.get_mut(labels) {
            change(histogram);
        } else if all.len() < SERIES_MAX {
            change(all.entry(labels.to_owned()).or_insert_with(|| Histogram::new(self.bounds)));
        }
    }
}

/// Returns `N` bucket bounds, each `factor` times the one before.
#[must_use]
pub const fn exponential_buckets<const N: usize>(first: f64, factor: f64) -> [f64; N] {
    let mut bounds = [first; N];
    let mut index = 1;
    while index < N {
        bounds[index] = bounds[index - 1] * factor;
        index += 1;
    }
    bounds
}

/// Adds the families that `write` writes to those of [`encode_global`]. Call it once per function.
pub fn register_global(write: fn(&mut Text)) {
    locked(&GLOBAL).push(write);
}

/// Encodes the metrics of [`crate::process`] and those of [`register_global`].
#[must_use]
pub fn encode_global() -> String {
    let mut out = Text::default();
    crate::process::write(&mut out);
    crate::process::write_tasks(&mut out);
    let writers = locked(&GLOBAL).clone();
    writers.iter().for_each(|write| write(&mut out));
    out.finish()
}

/// Encodes `/metrics/slis` of a component that has one health check. Source: `k8s.io/component-base/metrics/prometheus/slis`.
#[must_use]
pub fn encode_slis(check: &str, is_healthy: bool) -> String {
    let mut out = Text::default();
    out.family("kubernetes_healthcheck", "gauge", "Result of a health check: 1 if it passes.");
    out.sample("kubernetes_healthcheck", &format!("name=\"{check}\",type=\"healthz\""), u8::from(is_healthy));
    crate::process::write_start_time(&mut out);
    out.finish()
}

#[cfg(test)]
mod tests {
    use expect_test::expect;

    use super::*;

    #[test]
    fn writes_declared_series_and_no_empty_family() {
        const BOUNDS: [f64; 2] = exponential_buckets(0.5, 4.0);
        let times = Histograms::new(&BOUNDS);
        let mut out = Text::default();
        times.render(&mut out, "x", "Unused.");
        Counters::new().render(&mut out, "y", "Unused.");
        times.declare("a=\"1\"");
        times.took("a=\"2\"", Duration::from_secs(1));
        times.render_counts(&mut out, "x_total", "Calls.");
        expect![[r#"
            # HELP x_total Calls.
            # TYPE x_total counter
            x_total{a="1"} 0
            x_total{a="2"} 1
        "#]]
        .assert_eq(&out.finish());
        assert_eq!(format!("{BOUNDS:?}"), "[0.5, 2.0]");
    }

    #[test]
    fn a_full_family_still_counts_its_series() {
        let counters = Counters::new();
        let mut out = Text::default();
        (0..=SERIES_MAX).chain([0]).for_each(|index| counters.add(format!("n=\"{index}\"")));
        counters.render(&mut out, "x", "Help.");
        let text = out.finish();
        assert_eq!(text.lines().count(), SERIES_MAX + 2);
        assert!(text.contains("x{n=\"0\"} 2\n"), "{text}");
    }
}
