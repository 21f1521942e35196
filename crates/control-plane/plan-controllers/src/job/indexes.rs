//! Sets of completion indexes, written as `1,3-5`.

use std::collections::BTreeMap;

use coracle_api_types::Object;
use coracle_plan_core::pod;
use k8s_openapi::api::core::v1::Pod;

use super::{INDEX, INDEX_FAILURES, INDEX_IGNORED_FAILURES, Reconciler, is_tracked, is_true};

/// Holds the last index of each run by its first, so the size follows that of the text. No two runs touch.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Indexes(BTreeMap<i32, i32>);

impl Indexes {
    /// Parses the indexes below `end`, skipping malformed parts.
    pub fn parse(text: &str, end: i32) -> Self {
        coracle_budget::spend(text.len());
        let mut indexes = Self::default();
        for part in text.split(',').filter(|part| !part.is_empty()) {
            let (first, last) = part.split_once('-').unwrap_or((part, part));
            let (Ok(first), Ok(last)) = (first.parse::<i32>(), last.parse::<i32>()) else { continue };
            indexes.insert_run(first, last, end);
        }
        indexes
    }

    pub fn total(&self) -> i32 {
        self.0.iter().map(|(first, last)| last - first + 1).sum()
    }

    pub fn has(&self, index: i32) -> bool {
        self.end_of_run(index).is_some()
    }

    /// Returns the last index of the run that has `index`.
    pub fn end_of_run(&self, index: i32) -> Option<i32> {
        self.0.range(..=index).next_back().map(|(_, last)| *last).filter(|last| *last >= index)
    }

    /// Counts the indexes that both sets have.
    pub fn count_shared(&self, other: &Self) -> i32 {
        let within = |(&first, &last): (&i32, &i32)| -> i32 {
            let overlapping = other.0.range(..=last).rev().take_while(|(_, end)| **end >= first);
            overlapping.map(|(&start, &end)| end.min(last) - start.max(first) + 1).sum()
        };
        self.0.iter().map(within).sum()
    }

    /// Formats the set, writing runs of three or more as ranges.
    pub fn text(&self) -> String {
        let part = |(first, last): (&i32, &i32)| match last - first {
            0 => first.to_string(),
            1 => format!("{first},{last}"),
            _ => format!("{first}-{last}"),
        };
        self.0.iter().map(part).collect::<Vec<_>>().join(",")
    }

    /// Adds those of the indexes from `first` to `last` that are below `end`.
    fn insert_run(&mut self, first: i32, last: i32, end: i32) {
        let mut first = first.max(0);
        let mut last = last.min(end.saturating_sub(1));
        if first > last {
            return;
        }

        while let Some((&start, &stop)) = self.0.range(..=last + 1).next_back()
            && stop + 1 >= first
        {
            self.0.remove(&start);
            first = first.min(start);
            last = last.max(stop);
        }
        self.0.insert(first, last);
    }
}

pub fn index_of(pod: &Pod) -> Option<i32> {
    pod.annotation(INDEX)?.parse().ok().filter(|&index| index >= 0)
}

/// Returns how many earlier pods of the pod's index have failed.
pub fn failures_of(pod: &Pod) -> i32 {
    count_in(pod, INDEX_FAILURES)
}

/// Returns how many more have failed in a way that the pod failure policy ignores.
pub fn ignored_failures_of(pod: &Pod) -> i32 {
    count_in(pod, INDEX_IGNORED_FAILURES)
}

/// Returns the sum of [`failures_of`] and [`ignored_failures_of`].
pub fn all_failures_of(pod: &Pod) -> u32 {
    failures_of(pod).unsigned_abs() + ignored_failures_of(pod).unsigned_abs()
}

fn count_in(pod: &Pod, annotation: &str) -> i32 {
    pod.annotation(annotation).and_then(|text| text.parse().ok()).unwrap_or(0).max(0)
}

impl<'a> Reconciler<'a> {
    /// Source: `getPodsWithDelayedDeletionPerIndex`.
    pub(super) fn find_pods_to_replace(&self) -> BTreeMap<i32, &'a Pod> {
        let has_outcome = is_true(&self.status, "FailureTarget") || is_true(&self.status, "SuccessCriteriaMet");
        if self.spec.backoff_limit_per_index.is_none() || has_outcome || self.job.is_deleting() {
            return BTreeMap::new();
        }

        let mut failed: Vec<&Pod> = self.pods.iter().map(|&pod| &**pod).collect();
        failed.retain(|pod| is_tracked(pod) && self.is_failed(pod));
        failed.sort_by_key(|pod| (all_failures_of(pod), pod.metadata.creation_timestamp.clone()));
        let mut last: BTreeMap<i32, &Pod> = BTreeMap::new();
        last.extend(failed.into_iter().filter_map(|pod| Some((index_of(pod)?, pod))));

        for index in self.active.iter().filter_map(|pod| index_of(pod)) {
            last.remove(&index);
        }
        last.retain(|&index, _| {
            index < self.completions() && !self.succeeded_indexes.has(index) && !self.failed_indexes.has(index)
        });
        last
    }

    pub(super) fn completions(&self) -> i32 {
        self.spec.completions.unwrap_or_default()
    }

    pub(super) fn count_succeeded_indexes(&self) -> Indexes {
        let mut indexes =
            Indexes::parse(self.status.completed_indexes.as_deref().unwrap_or_default(), self.completions());
        for pod in self.pods.iter().filter(|pod| pod::phase(pod) == "Succeeded" && is_tracked(pod)) {
            if let Some(index) = index_of(pod) {
                indexes.insert_run(index, index, self.completions());
            }
        }
        indexes
    }

    pub(super) fn count_failed_indexes(&self) -> Indexes {
        let Some(limit) = self.spec.backoff_limit_per_index else { return Indexes::default() };
        let mut indexes = Indexes::parse(self.status.failed_indexes.as_deref().unwrap_or_default(), self.completions());
        for pod in self.pods.iter().filter(|pod| self.is_failed(pod) && is_tracked(pod) && !self.is_abandoned(pod)) {
            let exhausted = self.fails_index(pod) || (!self.is_ignored(pod) && failures_of(pod) >= limit);
            if let Some(index) = index_of(pod).filter(|&index| exhausted && !self.succeeded_indexes.has(index)) {
                indexes.insert_run(index, index, self.completions());
            }
        }
        indexes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formats_indexes_like_upstream() {
        for text in ["", "0", "0,2", "1,3-5,7", "0-2", "3,4"] {
            assert_eq!(Indexes::parse(text, 10).text(), text);
        }
        assert_eq!(Indexes::parse("0-20,x", 3).text(), "0-2");
        assert_eq!(Indexes::parse("7,1-2,4-5,3,0-1", 10).text(), "0-5,7");
    }

    #[test]
    fn holds_indexes_of_any_size() {
        let indexes = Indexes::parse("0-1000005,2000000000-2147483647", i32::MAX);
        assert_eq!(indexes.text(), "0-1000005,2000000000-2147483646");
        assert_eq!(indexes.total(), 1_000_006 + 147_483_647);
        assert_eq!([1_000_000, 1_000_006].map(|index| indexes.end_of_run(index)), [Some(1_000_005), None]);
        assert_eq!(Indexes::parse("3,1000004-2000000001", i32::MAX).count_shared(&indexes), 5);
    }
}
