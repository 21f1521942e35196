//! Labelled counters and histograms for infrequent events.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use super::STEPS;
use super::histogram::{Histogram, Text};

/// Limit on label sets per metric.
const SERIES_MAX: usize = 1024;

/// Counters keyed by their formatted label string.
#[derive(Default)]
pub(crate) struct Counters(Mutex<BTreeMap<String, u64>>);

impl Counters {
    pub(crate) fn add(&self, labels: String) {
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if all.len() < SERIES_MAX || all.contains_key(&labels) {
            *all.entry(labels).or_default() += 1;
        }
    }

    /// Renders the family, unless it is empty.
    pub(crate) fn render(&self, out: &mut Text, name: &str, help: &str) {
        let all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if all.is_empty() {
            return;
        }
        out.family(name, "counter", help);
        for (labels, count) in &*all {
            out.sample(name, labels, count);
        }
    }
}

/// Duration histograms keyed by their formatted label string.
#[derive(Default)]
pub(crate) struct Timers(Mutex<BTreeMap<String, Histogram>>);

impl Timers {
    pub(crate) fn took(&self, labels: String, time: Duration) {
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if all.len() < SERIES_MAX || all.contains_key(&labels) {
            all.entry(labels).or_insert_with(|| Histogram::new(&STEPS)).took(time);
        }
    }

    pub(super) fn render(&self, out: &mut Text, name: &str, help: &str) {
        let all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if all.is_empty() {
            return;
        }
        out.family(name, "histogram", help);
        for (labels, histogram) in &*all {
            out.histogram(name, labels, histogram);
        }
    }
}
