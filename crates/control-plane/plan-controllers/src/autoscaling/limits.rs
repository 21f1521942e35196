//! Stabilization and rate limits of an autoscaler. Source: `pkg/controller/podautoscaler/horizontal.go`.

use std::time::Duration;

use coracle_plan_core::time::{from_seconds, since};
use jiff::Timestamp;
use k8s_openapi::api::autoscaling::v2::{HPAScalingRules, HorizontalPodAutoscalerBehavior};

/// How long records are kept: the longest window or period that validation allows.
const HISTORY_AGE_MAX: Duration = Duration::from_secs(3600);
/// Maximum number of records of each kind.
const RECORDS_MAX: usize = 512;
/// Without `behavior`, one step scales up to at most double, or to the minimum below. Source: `scaleUpLimitFactor`,
/// `scaleUpLimitMinimum`.
const SCALE_UP_FACTOR: i32 = 2;
const SCALE_UP_MIN: i32 = 4;

/// An autoscaler's recent recommendations and scale events.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ScaleHistory {
    recommendations: Vec<(Timestamp, i32)>,
    ups: Vec<(Timestamp, i32)>,
    downs: Vec<(Timestamp, i32)>,
}

/// The current replica count and its bounds.
pub(super) struct Range {
    pub current: i32,
    pub min: i32,
    pub max: i32,
}

type ReasonMessage = (&'static str, &'static str);

const WITHIN: ReasonMessage = ("DesiredWithinRange", "the desired count is within the acceptable range");
const TOO_FEW: ReasonMessage = ("TooFewReplicas", "the desired replica count is less than the minimum replica count");
const TOO_MANY: ReasonMessage = ("TooManyReplicas", "the desired replica count is more than the maximum replica count");
const UP_LIMIT: ReasonMessage =
    ("ScaleUpLimit", "the desired replica count is increasing faster than the maximum scale rate");
const DOWN_LIMIT: ReasonMessage =
    ("ScaleDownLimit", "the desired replica count is decreasing faster than the maximum scale rate");
const UP_STABILIZED: ReasonMessage = (
    "ScaleUpStabilized",
    "recent recommendations were lower than current one, applying the lowest recent recommendation",
);
const DOWN_STABILIZED: ReasonMessage = (
    "ScaleDownStabilized",
    "recent recommendations were higher than current one, applying the highest recent recommendation",
);

impl ScaleHistory {
    #[cfg(test)]
    pub(super) fn with_recommendation(mut self, at: Timestamp, replicas: i32) -> Self {
        self.recommendations.push((at, replicas));
        self
    }

    /// Trims the history, and seeds an empty one with the current replica count.
    pub(super) fn begin(&mut self, current: i32, now: Timestamp) {
        for records in [&mut self.recommendations, &mut self.ups, &mut self.downs] {
            let excess = records.len().saturating_sub(RECORDS_MAX);
            records.drain(..excess);
        }
        if self.recommendations.is_empty() {
            self.recommendations.push((now, current));
        }
    }

    pub(super) fn scaled(
        &mut self,
        behavior: Option<&HorizontalPodAutoscalerBehavior>,
        before: i32,
        after: i32,
        now: Timestamp,
    ) {
        if behavior.is_none() {
            return;
        }
        let (records, change) =
            if after > before { (&mut self.ups, after - before) } else { (&mut self.downs, before - after) };
        records.retain(|(at, _)| since(*at, now) <= HISTORY_AGE_MAX);
        records.push((now, change));
    }

    /// Returns the stabilized recommendation, and the reason and message if it differs from `proposed`.
    pub(super) fn stabilize(
        &mut self,
        behavior: Option<&HorizontalPodAutoscalerBehavior>,
        default_down_window: Duration,
        current: i32,
        proposed: i32,
        now: Timestamp,
    ) -> (i32, Option<ReasonMessage>) {
        let window = |rules: Option<&HPAScalingRules>, fallback: Duration| {
            let config = rules.and_then(|rules| rules.stabilization_window_seconds);
            config.map_or(fallback, |seconds| from_seconds(seconds.into()))
        };
        let within = |span: Duration| {
            let recent = self.recommendations.iter().filter(move |(at, _)| since(*at, now) < span);
            recent.map(|(_, replicas)| *replicas)
        };
        let down = window(behavior.and_then(|config| config.scale_down.as_ref()), default_down_window);
        let highest = within(down).max().map_or(proposed, |highest| highest.max(proposed));
        let stabilized = match behavior {
            None => highest,
            Some(behavior) => {
                let up = window(behavior.scale_up.as_ref(), Duration::ZERO);
                let lowest = within(up).min().map_or(proposed, |lowest| lowest.min(proposed));
                current.max(lowest).min(highest)
            }
        };
        // As upstream does, an HPA without a behavior forgets sooner, so a window that is added later starts almost empty.
        let age_max = if behavior.is_some() { HISTORY_AGE_MAX.max(down) } else { down };
        // Only the latest record of each count matters, so a short sync period does not push the others out.
        self.recommendations.retain(|(at, replicas)| *replicas != proposed && since(*at, now) <= age_max);
        self.recommendations.push((now, proposed));
        let reported = if behavior.is_some() && proposed >= current { UP_STABILIZED } else { DOWN_STABILIZED };
        (stabilized, (stabilized != proposed).then_some(reported))
    }

    /// Applies the bounds and scaling policies. Returns the replica count with a reason and message.
    pub(super) fn limit(
        &self,
        behavior: Option<&HorizontalPodAutoscalerBehavior>,
        range: &Range,
        desired: i32,
        now: Timestamp,
    ) -> (i32, &'static str, &'static str) {
        let Range { current, min, max } = *range;
        let (replicas, reported) = match behavior {
            None => without_rules(range, desired),
            Some(behavior) if desired > current => {
                let rate = self.up_limit(behavior.scale_up.as_ref(), current, now).max(current);
                let (upper, reported) = if max > rate { (rate, UP_LIMIT) } else { (max, TOO_MANY) };
                if desired > upper { (upper, reported) } else { (desired, WITHIN) }
            }
            Some(behavior) if desired < current => {
                let rate = self.down_limit(behavior.scale_down.as_ref(), current, now).min(current);
                let (lower, reported) = if min < rate { (rate, DOWN_LIMIT) } else { (min, TOO_FEW) };
                if desired < lower { (lower, reported) } else { (desired, WITHIN) }
            }
            Some(_) => (desired, WITHIN),
        };
        (replicas, reported.0, reported.1)
    }

    /// Returns the replica count at the start of the period.
    fn at_start(&self, current: i32, period_seconds: i32, now: Timestamp) -> i32 {
        let period = from_seconds(period_seconds.into());
        let sum = |records: &[(Timestamp, i32)]| -> i32 {
            records.iter().filter(|(at, _)| since(*at, now) < period).map(|(_, change)| *change).sum()
        };
        current - sum(&self.ups) + sum(&self.downs)
    }

    #[allow(clippy::cast_possible_truncation)]
    fn up_limit(&self, rules: Option<&HPAScalingRules>, current: i32, now: Timestamp) -> i32 {
        let proposals = rules.into_iter().flat_map(|rules| rules.policies.iter().flatten()).map(|policy| {
            let start = self.at_start(current, policy.period_seconds, now);
            match policy.type_.as_str() {
                "Pods" => start.saturating_add(policy.value),
                _ => (f64::from(start) * (1.0 + f64::from(policy.value) / 100.0)).ceil() as i32,
            }
        });
        match rules.and_then(|rules| rules.select_policy.as_deref()) {
            Some("Disabled") => current,
            Some("Min") => proposals.min().unwrap_or(i32::MAX),
            _ => proposals.max().unwrap_or(i32::MAX),
        }
    }

    #[allow(clippy::cast_possible_truncation)]
    fn down_limit(&self, rules: Option<&HPAScalingRules>, current: i32, now: Timestamp) -> i32 {
        let proposals = rules.into_iter().flat_map(|rules| rules.policies.iter().flatten()).map(|policy| {
            let start = self.at_start(current, policy.period_seconds, now);
            match policy.type_.as_str() {
                "Pods" => start.saturating_sub(policy.value),
                _ => (f64::from(start) * (1.0 - f64::from(policy.value) / 100.0)) as i32,
            }
        });
        match rules.and_then(|rules| rules.select_policy.as_deref()) {
            Some("Disabled") => current,
            Some("Min") => proposals.max().unwrap_or(i32::MIN),
            _ => proposals.min().unwrap_or(i32::MIN),
        }
    }
}

fn without_rules(range: &Range, desired: i32) -> (i32, ReasonMessage) {
    let rate = range.current.saturating_mul(SCALE_UP_FACTOR).max(SCALE_UP_MIN);
    let (upper, reported) = if range.max > rate { (rate, UP_LIMIT) } else { (range.max, TOO_MANY) };
    if desired < range.min {
        (range.min, TOO_FEW)
    } else if desired > upper {
        (upper, reported)
    } else {
        (desired, WITHIN)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_window_that_is_added_later_does_not_reach_back_beyond_the_default_window() {
        let at = |seconds| Timestamp::from_second(seconds).unwrap();
        let default = Duration::from_secs(300);
        let mut history = ScaleHistory::default();
        history.stabilize(None, default, 2, 2, at(0));
        history.stabilize(None, default, 2, 8, at(400));

        let rules = HPAScalingRules { stabilization_window_seconds: Some(3000), ..HPAScalingRules::default() };
        let behavior = HorizontalPodAutoscalerBehavior { scale_up: Some(rules), ..Default::default() };
        assert_eq!(history.stabilize(Some(&behavior), default, 4, 8, at(410)), (8, None));
    }
}
