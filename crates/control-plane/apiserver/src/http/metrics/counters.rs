//! Counts by labels, for what happens seldom.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use super::STEPS;
use super::histogram::{Histogram, Text};

/// Label sets that are counted apart.
const SERIES_MAX: usize = 1024;

/// Counts by labels, written as they stand in the text.
#[derive(Default)]
pub(crate) struct Counters(Mutex<BTreeMap<String, u64>>);

impl Counters {
    pub(crate) fn add(&self, labels: String) {
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if all.len() < SERIES_MAX || all.contains_key(&labels) {
            *all.entry(labels).or_default() += 1;
        }
    }

    /// Nothing when nothing was counted.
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

/// Durations by labels, written as they stand in the text.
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
