//! Follows the eviction signals over time: grace periods, minimum reclaim and the transition period of conditions.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use super::{Amount, EvictionPolicy, Signal};

/// The measured value of a signal, in bytes, inodes or PIDs.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Observation {
    /// What is left.
    pub available: u64,
    /// What percentages refer to.
    pub capacity: u64,
}

/// The measured values of all signals. The thresholds of a missing signal are not met.
pub type Observations = BTreeMap<Signal, Observation>;

/// A threshold for which resources must be reclaimed now.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Shortage {
    /// The signal that is too low.
    pub signal: Signal,
    /// The threshold in the signal's unit, without the minimum reclaim.
    pub threshold: u64,
    /// The signal's value.
    pub available: u64,
    /// For a soft threshold, [`EvictionPolicy::pod_grace_seconds_max`].
    pub pod_grace_seconds_max: Option<i64>,
}

/// Turns observations into shortages and node conditions. Source: kubelet `managerImpl.synchronize`.
#[derive(Debug, Clone)]
pub struct Monitor {
    thresholds: Vec<Threshold>,
    pod_grace_seconds_max: i64,
    transition: Duration,
    /// When a threshold of each condition was last met.
    conditions: BTreeMap<&'static str, Instant>,
}

#[derive(Debug, Clone)]
struct Threshold {
    signal: Signal,
    amount: Amount,
    /// Zero for a hard threshold.
    grace: Duration,
    minimum_reclaim: Amount,
    met_since: Option<Instant>,
    /// It has been met for its grace period, so the minimum reclaim applies.
    is_due: bool,
}

impl Monitor {
    /// With `enforce_allocatable`, the hard memory threshold also applies to the cgroup of all pods.
    #[must_use]
    pub fn new(policy: &EvictionPolicy, enforce_allocatable: bool) -> Self {
        let threshold = |signal: Signal, amount: Amount, grace: Duration| {
            let minimum_reclaim = policy.minimum_reclaim.get(&signal).copied().unwrap_or(Amount::Units(0));
            Threshold { signal, amount, grace, minimum_reclaim, met_since: None, is_due: false }
        };
        let hard = policy.hard.iter().map(|(signal, amount)| threshold(*signal, *amount, Duration::ZERO));
        let memory = hard.clone().find(|hard| enforce_allocatable && hard.signal == Signal::MemoryAvailable);
        let allocatable = memory.map(|memory| Threshold { signal: Signal::AllocatableMemoryAvailable, ..memory });
        let soft = policy.soft.iter().map(|(signal, amount)| {
            threshold(*signal, *amount, policy.soft_grace.get(signal).copied().unwrap_or_default())
        });
        let mut thresholds: Vec<_> = hard.chain(allocatable).chain(soft).filter(|each| !each.amount.is_off()).collect();
        thresholds.sort_by_key(|threshold| (!threshold.grace.is_zero(), threshold.signal));
        Self {
            thresholds,
            pod_grace_seconds_max: policy.pod_grace_seconds_max,
            transition: policy.pressure_transition,
            conditions: BTreeMap::new(),
        }
    }

    /// Takes new observations and returns the shortages, most urgent first.
    pub fn update(&mut self, observations: &Observations, now: Instant) -> Vec<Shortage> {
        self.conditions.retain(|_, met| now.saturating_duration_since(*met) < self.transition);
        let mut shortages = Vec::new();
        for each in &mut self.thresholds {
            let met = observations.get(&each.signal).filter(|observed| {
                let extra = if each.is_due { each.minimum_reclaim.of(observed.capacity) } else { 0 };
                observed.available < each.amount.of(observed.capacity).saturating_add(extra)
            });
            let Some(&Observation { available, capacity }) = met else {
                (each.met_since, each.is_due) = (None, false);
                continue;
            };
            self.conditions.insert(each.signal.condition(), now);
            each.is_due = now.saturating_duration_since(*each.met_since.get_or_insert(now)) >= each.grace;
            if each.is_due {
                let pod_grace_seconds_max = (!each.grace.is_zero()).then_some(self.pod_grace_seconds_max);
                let signal = each.signal;
                let threshold = each.amount.of(capacity);
                shortages.push(Shortage { signal, threshold, available, pod_grace_seconds_max });
            }
        }
        shortages
    }

    /// Returns the node conditions that are true: those with a threshold that was met at the last update, or within the
    /// transition period before it.
    #[must_use]
    pub fn conditions(&self) -> Vec<&'static str> {
        self.conditions.keys().copied().collect()
    }
}

#[cfg(test)]
mod tests {
    use expect_test::{Expect, expect};

    use super::*;

    fn policy(hard: &str) -> EvictionPolicy {
        EvictionPolicy { hard: EvictionPolicy::parse_thresholds(hard).expect("valid"), ..EvictionPolicy::default() }
    }

    /// Feeds the monitor with what is available, of 1000, at each second.
    fn check(mut monitor: Monitor, signal: Signal, steps: &[(u64, u64)], expected: Expect) {
        let start = Instant::now();
        let lines = steps.iter().map(|&(second, available)| {
            let observations = [(signal, Observation { available, capacity: 1000 })].into();
            let shortages = monitor.update(&observations, start + Duration::from_secs(second));
            let kinds = shortages.iter().map(|each| if each.pod_grace_seconds_max.is_some() { "soft" } else { "hard" });
            format!("{second}s {available}: {:?} {:?}\n", kinds.collect::<Vec<_>>(), monitor.conditions())
        });
        expected.assert_eq(&lines.collect::<String>());
    }

    #[test]
    fn a_condition_outlasts_its_shortage_by_the_transition_period() {
        let monitor = Monitor::new(&policy("imagefs.available<10%"), true);
        let expected = expect![[r#"
            0s 100: [] []
            10s 99: ["hard"] ["DiskPressure"]
            309s 100: [] ["DiskPressure"]
            310s 100: [] []
        "#]];
        check(monitor, Signal::ImageFsAvailable, &[(0, 100), (10, 99), (309, 100), (310, 100)], expected);
    }

    #[test]
    fn a_soft_threshold_must_be_met_for_its_whole_grace_period() {
        let policy = EvictionPolicy {
            soft: [(Signal::PidAvailable, Amount::Units(500))].into(),
            soft_grace: [(Signal::PidAvailable, Duration::from_secs(60))].into(),
            pressure_transition: Duration::ZERO,
            ..policy("pid.available<100")
        };
        let expected = expect![[r#"
            0s 400: [] ["PIDPressure"]
            50s 600: [] []
            60s 400: [] ["PIDPressure"]
            120s 400: ["soft"] ["PIDPressure"]
            130s 50: ["hard", "soft"] ["PIDPressure"]
        "#]];
        let steps = [(0, 400), (50, 600), (60, 400), (120, 400), (130, 50)];
        check(Monitor::new(&policy, true), Signal::PidAvailable, &steps, expected);
    }

    #[test]
    fn reclaiming_continues_up_to_the_minimum_reclaim() {
        let minimum_reclaim = EvictionPolicy::parse_reclaims("memory.available=20%").expect("valid");
        let policy =
            EvictionPolicy { minimum_reclaim, pressure_transition: Duration::ZERO, ..policy("memory.available<100") };
        let expected = expect![[r#"
            0s 200: [] []
            1s 99: ["hard"] ["MemoryPressure"]
            2s 299: ["hard"] ["MemoryPressure"]
            3s 300: [] []
            4s 200: [] []
        "#]];
        let signal = Signal::AllocatableMemoryAvailable;
        check(Monitor::new(&policy, true), signal, &[(0, 200), (1, 99), (2, 299), (3, 300), (4, 200)], expected);
        check(Monitor::new(&policy, false), signal, &[(0, 1)], expect!["0s 1: [] []\n"]);
    }
}
