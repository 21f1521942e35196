//! HorizontalPodAutoscalers. Source: `pkg/controller/podautoscaler`.
//!
//! [`plan`] takes the target's scale and its pods' usage. The state kept between reconciles ([`ScaleHistory`]) is
//! passed in and returned by value. `Object`, `Pods` and `External` metrics come from the custom and external metrics
//! APIs ([`Sample`]).

mod limits;
mod replicas;
mod samples;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use coracle_api_meta::{Gate, KubeVersion, LabelSelector};

use coracle_json::json;
use coracle_plan_core::time::seconds;
use coracle_plan_core::{Action, EventKind, Plan, Target};
use jiff::Timestamp;
use k8s_openapi::api::autoscaling::v2::{
    HorizontalPodAutoscaler, HorizontalPodAutoscalerCondition, HorizontalPodAutoscalerStatus, MetricSpec, MetricStatus,
};
use k8s_openapi::api::core::v1::Pod;

pub use limits::ScaleHistory;
use replicas::Computed;

/// The condition that tells a target which the autoscaler has scaled to zero from one that a user has stopped.
const SCALED_TO_ZERO: &str = "ScaledToZero";

/// What applies to all autoscalers.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Settings {
    /// The time between two decisions.
    pub sync_period: Duration,
    /// How far the usage ratio may be from 1 without scaling, unless `behavior` says.
    pub tolerance: f64,
    /// The stabilization window for scaling down, unless `behavior` has one.
    pub downscale_stabilization: Duration,
    /// CPU samples of a pod that is younger than this count only while it is ready.
    pub cpu_initialization_period: Duration,
    /// A pod that became unready this soon after its start has never been ready.
    pub initial_readiness_delay: Duration,
}

/// Source: `kube-controller-manager --help`.
impl Default for Settings {
    fn default() -> Self {
        Self {
            sync_period: Duration::from_secs(15),
            tolerance: 0.1,
            downscale_stabilization: Duration::from_secs(300),
            cpu_initialization_period: Duration::from_secs(300),
            initial_readiness_delay: Duration::from_secs(30),
        }
    }
}

/// The scale subresource of the target.
#[derive(Debug, Clone)]
pub struct Scale {
    /// The object whose scale this is.
    pub target: Target,
    /// `spec.replicas`.
    pub desired: i32,
    /// `status.replicas`.
    pub actual: i32,
    /// The label selector of the target's pods.
    pub selector: String,
}

/// The resource usage of a pod.
#[derive(Debug, Clone, PartialEq)]
pub struct PodUsage {
    /// The name of the pod.
    pub name: String,
    /// The end of the measurement.
    pub timestamp: Timestamp,
    /// The length of the measurement.
    pub window: Duration,
    /// Usage in milli-units, by container and resource.
    pub containers: BTreeMap<String, BTreeMap<String, i64>>,
}

/// A value from the custom or external metrics API.
#[derive(Debug, Clone, PartialEq)]
pub enum Sample {
    /// Per-pod values, under an empty container and resource name.
    Pods(Vec<PodUsage>),
    /// The value of an object, or the sum of an external metric, in milli-units.
    Value(i64),
}

/// The state relevant to one autoscaler.
pub struct View<'a> {
    /// The autoscaler to plan for.
    pub scaler: &'a HorizontalPodAutoscaler,
    /// The target's scale, or the error from reading it.
    pub scale: Result<Scale, String>,
    /// The pods that the scale selects.
    pub pods: &'a [Arc<Pod>],
    /// Their resource usage, or the error from fetching it.
    pub usage: Result<Vec<PodUsage>, String>,
    /// The results for non-resource metrics, by index in the spec.
    pub samples: BTreeMap<usize, Result<Sample, String>>,
    /// `namespace/name` of all autoscalers for these pods, including this one.
    pub overlapping: Vec<String>,
    /// What stabilization windows and rate limits look back on.
    pub history: ScaleHistory,
    /// The time for `history`, on a clock that does not jump.
    pub steady: Timestamp,
    /// The periods and the tolerance.
    pub settings: Settings,
    /// Decides which fields and conditions the status has.
    pub version: KubeVersion,
}

/// Returns the plan and the updated history.
#[must_use]
pub fn plan(view: &View<'_>, now: Timestamp) -> (Plan, ScaleHistory) {
    let mut reconciler = Reconciler::new(view, now);
    reconciler.run();
    reconciler.plan.requeue(view.settings.sync_period);
    (reconciler.plan, reconciler.history)
}

/// Plans the status after the write of the scale that [`plan`] asked for has failed with `error`.
#[must_use]
pub fn plan_refusal(view: &View<'_>, error: &str, now: Timestamp) -> (Plan, ScaleHistory) {
    let mut reconciler = Reconciler { refusal: Some(error), ..Reconciler::new(view, now) };
    reconciler.run();
    let writes = reconciler.plan.actions().iter().filter(|action| !matches!(action, Action::Event(_)));
    (Plan::independent(writes.cloned()), reconciler.history)
}

struct Reconciler<'a> {
    view: &'a View<'a>,
    /// Why the scale cannot be written.
    refusal: Option<&'a str>,
    now: Timestamp,
    plan: Plan,
    history: ScaleHistory,
    status: HorizontalPodAutoscalerStatus,
    conditions: Vec<HorizontalPodAutoscalerCondition>,
    /// The types of the conditions that this reconcile has set.
    judged: Vec<&'static str>,
}

impl<'a> Reconciler<'a> {
    fn new(view: &'a View<'a>, now: Timestamp) -> Self {
        let mut status = view.scaler.status.clone().unwrap_or_default();
        let conditions = status.conditions.take().unwrap_or_default();
        Self {
            view,
            refusal: None,
            now,
            plan: Plan::nothing(),
            history: view.history.clone(),
            status,
            conditions,
            judged: Vec::new(),
        }
    }

    fn run(&mut self) {
        let scale = match &self.view.scale {
            Ok(scale) => scale,
            Err(error) => {
                self.warn("FailedGetScale", error);
                let message = format!("the HPA controller was unable to get the target's current scale: {error}");
                self.set("AbleToScale", "False", "FailedGetScale", &message);
                return self.finish();
            }
        };
        let message = "the HPA controller was able to get the target's current scale";
        self.set("AbleToScale", "True", "SucceededGetScale", message);
        let spec = &self.view.scaler.spec;
        let min = spec.min_replicas.unwrap_or(1);
        self.history.begin(scale.desired, self.view.steady);
        let is_idle = scale.desired == 0 && self.is_scaled_to_zero();
        if scale.desired > 0 && self.is_scaled_to_zero() {
            self.set_scaled_to_zero(false);
        }
        let (desired, reason, metrics) = if scale.desired == 0 && !is_idle {
            let message = "scaling is disabled since the replica count of the target is zero";
            self.set("ScalingActive", "False", "ScalingDisabled", message);
            (0, String::new(), None)
        } else if scale.desired > spec.max_replicas {
            (spec.max_replicas, "Current number of replicas above Spec.MaxReplicas".to_owned(), None)
        } else if scale.desired < min {
            (min, "Current number of replicas below Spec.MinReplicas".to_owned(), None)
        } else {
            // Only metrics that exist without pods may take the last one away.
            let min = if self.has_podless_metric() { min } else { min.max(1) };
            match self.by_metrics(scale) {
                Ok((desired, reason, statuses)) => {
                    (self.normalized(scale.desired, desired, min), reason, Some(statuses))
                }
                Err(statuses) => {
                    self.status.current_replicas = Some(scale.desired);
                    self.status.current_metrics = non_empty(statuses);
                    return self.finish();
                }
            }
        };
        if let Some(error) = self.refusal {
            let message = format!("the HPA controller was unable to update the target scale: {error}");
            self.set("AbleToScale", "False", "FailedUpdateScale", &message);
        } else {
            if desired != scale.desired {
                self.rescale(scale, desired, &reason);
            }
            self.status.desired_replicas = desired;
        }
        self.status.current_replicas = Some(scale.desired);
        self.status.current_metrics = non_empty(metrics.unwrap_or_default());
        self.finish();
    }

    fn is_scaled_to_zero(&self) -> bool {
        self.conditions.iter().any(|condition| condition.type_ == SCALED_TO_ZERO && condition.status == "True")
    }

    fn has_podless_metric(&self) -> bool {
        self.view.scaler.spec.metrics.iter().flatten().any(|spec| spec.object.is_some() || spec.external.is_some())
    }

    fn set_scaled_to_zero(&mut self, is_zero: bool) {
        if is_zero {
            self.set(SCALED_TO_ZERO, "True", "ScaledToZero", "the HPA controller scaled the workload to zero");
        } else if self.view.version.has(Gate::HPAScaleToZero) || self.is_scaled_to_zero() {
            let message = "the HPA controller did not scale the workload to zero";
            self.set(SCALED_TO_ZERO, "False", "NotScaledToZero", message);
        }
    }

    fn rescale(&mut self, scale: &Scale, desired: i32, reason: &str) {
        let Target { gvr, key } = scale.target.clone();
        self.plan.because(format!("scale to {desired}"), reason);
        // No resourceVersion: the replica count applies regardless of concurrent writes.
        let object = json!({"kind": "Scale", "apiVersion": "autoscaling/v1",
            "metadata": {"name": key.name, "namespace": key.namespace}, "spec": {"replicas": desired}});
        self.plan.push(Action::Update { gvr, subresource: "scale", object });
        let message = format!("New size: {desired}; reason: {reason}");
        self.plan.push(Action::event(self.view.scaler, EventKind::Normal, "SuccessfulRescale", message));
        let message = format!("the HPA controller was able to update the target scale to {desired}");
        self.set("AbleToScale", "True", "SucceededRescale", &message);
        self.set_scaled_to_zero(desired == 0);
        self.status.last_scale_time = Some(seconds(self.now));
        self.history.scaled(self.view.scaler.spec.behavior.as_ref(), scale.desired, desired, self.view.steady);
    }

    /// Returns the highest proposed replica count, the reason and the metric statuses; on failure, only the statuses.
    fn by_metrics(&mut self, scale: &Scale) -> Result<(i32, String, Vec<MetricStatus>), Vec<MetricStatus>> {
        if let Err((reason, message)) = self.check_selector(scale) {
            if scale.selector.is_empty() {
                self.set("ScalingActive", "False", reason, "the HPA target's scale is missing a selector");
                self.warn("SelectorRequired", &message);
            } else {
                self.set("ScalingActive", "False", reason, &message);
                self.warn(reason, &message);
            }
            self.warn("FailedComputeMetricsReplicas", &message);
            return Err(Vec::new());
        }
        let specs = self.view.scaler.spec.metrics.as_deref().unwrap_or_default();
        let mut statuses = Vec::new();
        let mut best: Option<Computed> = None;
        let mut failures: Vec<(&'static str, String, String)> = Vec::new();
        for (position, spec) in specs.iter().enumerate() {
            match replicas::compute(self.view, spec, self.view.samples.get(&position), scale.desired) {
                Ok(computed) => {
                    statuses.push(computed.status.clone());
                    if best.as_ref().is_none_or(|best| computed.replicas > best.replicas) {
                        best = Some(computed);
                    }
                }
                Err(cause) => {
                    let (reason, prefix) = failed_reason(spec);
                    self.warn(reason, &cause);
                    statuses.push(MetricStatus::default());
                    failures.push((reason, format!("{prefix}: {cause}"), cause));
                }
            }
        }
        let is_unsafe_scale_down = |best: &Computed| !failures.is_empty() && best.replicas < scale.desired;
        match best.filter(|best| !is_unsafe_scale_down(best)) {
            Some(best) => {
                let message = format!(
                    "the HPA was able to successfully calculate a replica count from {metric}",
                    metric = best.metric
                );
                self.set("ScalingActive", "True", "ValidMetricFound", &message);
                let cause = if best.replicas > scale.desired {
                    format!("{} above target", best.metric)
                } else {
                    "All metrics below target".to_owned()
                };
                Ok((best.replicas, cause, statuses))
            }
            None => {
                if let Some((reason, first, cause)) = failures.first() {
                    let message = format!("the HPA was unable to compute the replica count: {cause}");
                    self.set("ScalingActive", "False", reason, &message);
                    let counts = format!("{} invalid out of {}", failures.len(), specs.len());
                    let message = format!("invalid metrics ({counts}), first error is: {first}");
                    self.warn("FailedComputeMetricsReplicas", &message);
                }
                Err(statuses)
            }
        }
    }

    /// Fails with a reason and a message.
    fn check_selector(&self, scale: &Scale) -> Result<(), (&'static str, String)> {
        if scale.selector.is_empty() {
            return Err(("InvalidSelector", "selector is required".to_owned()));
        }
        if let Err(error) = LabelSelector::parse(&scale.selector) {
            let message = format!("couldn't convert selector into a corresponding internal selector object: {error}");
            return Err(("InvalidSelector", message));
        }
        if self.view.overlapping.len() > 1 {
            let overlapping = self.view.overlapping.join(" ");
            let message =
                format!("pods by selector {} are controlled by multiple HPAs: [{overlapping}]", scale.selector);
            return Err(("AmbiguousSelector", message));
        }
        Ok(())
    }

    /// Applies stabilization, bounds and scaling policies to `proposed`.
    fn normalized(&mut self, current: i32, proposed: i32, min: i32) -> i32 {
        let spec = &self.view.scaler.spec;
        let range = limits::Range { current, min, max: spec.max_replicas };
        let window = self.view.settings.downscale_stabilization;
        let (stable, stabilized) =
            self.history.stabilize(spec.behavior.as_ref(), window, current, proposed, self.view.steady);
        match stabilized {
            Some((reason, message)) => self.set("AbleToScale", "True", reason, message),
            None => self.set("AbleToScale", "True", "ReadyForNewScale", "recommended size matches current size"),
        }
        let (desired, reason, message) = self.history.limit(spec.behavior.as_ref(), &range, stable, self.view.steady);
        let limited = if desired == stable { "False" } else { "True" };
        self.set("ScalingLimited", limited, reason, message);
        desired
    }

    fn warn(&mut self, reason: &str, message: &str) {
        self.plan.push(Action::event(self.view.scaler, EventKind::Warning, reason, message));
    }

    fn set(&mut self, kind: &'static str, status: &str, reason: &str, message: &str) {
        self.judged.push(kind);
        let before = self.conditions.iter_mut().find(|existing| existing.type_ == kind);
        let since = before
            .as_ref()
            .filter(|existing| existing.status == status)
            .and_then(|existing| existing.last_transition_time.clone());
        let condition = HorizontalPodAutoscalerCondition {
            type_: kind.to_owned(),
            status: status.to_owned(),
            reason: Some(reason.to_owned()),
            message: Some(message.to_owned()),
            last_transition_time: since.or_else(|| Some(seconds(self.now))),
            observed_generation: None,
        };
        match before {
            Some(before) => *before = condition,
            None => self.conditions.push(condition),
        }
    }

    fn finish(&mut self) {
        // If the condition were lost after the scale is written, the target would stay at zero.
        let goes_first = self.is_scaled_to_zero();
        let generation = self.view.scaler.metadata.generation.filter(|_| self.view.version.has(Gate::HPAGeneration));

        let mut status = std::mem::take(&mut self.status);
        status.conditions = Some(std::mem::take(&mut self.conditions));
        keep_transition_times(&mut status, self.view.scaler);
        status.observed_generation = generation.or(status.observed_generation);
        for condition in status.conditions.iter_mut().flatten() {
            if self.judged.iter().any(|kind| condition.type_ == *kind) {
                condition.observed_generation = generation;
            }
        }
        if self.view.scaler.status.as_ref() == Some(&status) {
            return;
        }

        let mut updated = self.view.scaler.clone();
        updated.status = Some(status);
        let update = Action::update_status(&updated);
        if goes_first {
            let rest = std::mem::replace(&mut self.plan, Plan::from(vec![update]));
            self.plan.then(rest);
        } else {
            self.plan.push(update);
        }
    }
}

/// A reconcile may set a condition several times. Only a difference from the stored status is a transition.
fn keep_transition_times(status: &mut HorizontalPodAutoscalerStatus, scaler: &HorizontalPodAutoscaler) {
    for condition in status.conditions.iter_mut().flatten() {
        let mut stored = scaler.status.iter().flat_map(|stored| stored.conditions.iter().flatten());
        if let Some(same) = stored.find(|stored| stored.type_ == condition.type_ && stored.status == condition.status) {
            condition.last_transition_time.clone_from(&same.last_transition_time);
        }
    }
}

fn non_empty(statuses: Vec<MetricStatus>) -> Option<Vec<MetricStatus>> {
    Some(statuses).filter(|statuses| !statuses.is_empty())
}

/// Returns the condition reason and the error prefix for a failed metric.
fn failed_reason(spec: &MetricSpec) -> (&'static str, String) {
    match spec.type_.as_str() {
        "Resource" => {
            let name = spec.resource.as_ref().map(|source| source.name.as_str()).unwrap_or_default();
            ("FailedGetResourceMetric", format!("failed to get {name} resource metric value"))
        }
        "ContainerResource" => {
            let name = spec.container_resource.as_ref().map(|source| source.container.as_str()).unwrap_or_default();
            ("FailedGetContainerResourceMetric", format!("failed to get {name} container metric value"))
        }
        "Object" => ("FailedGetObjectMetric", "failed to get object metric value".to_owned()),
        "Pods" => ("FailedGetPodsMetric", "failed to get pods metric value".to_owned()),
        _ => {
            let name = spec.external.as_ref().map(|source| source.metric.name.as_str()).unwrap_or_default();
            ("FailedGetExternalMetric", format!("failed to get {name} external metric value"))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use coracle_api_types::Object;
    use k8s_openapi::api::apps::v1::Deployment;

    fn now() -> Timestamp {
        "2026-01-01T01:00:00Z".parse().expect("time")
    }

    fn scaler(behavior: coracle_json::Value) -> HorizontalPodAutoscaler {
        let mut value = json!({"apiVersion": "autoscaling/v2", "kind": "HorizontalPodAutoscaler",
            "metadata": {"name": "h", "namespace": "d", "generation": 1},
            "spec": {"minReplicas": 2, "maxReplicas": 10, "scaleTargetRef": {"kind": "Deployment", "name": "web"},
                "metrics": [{"type": "Resource", "resource": {"name": "cpu", "target": {"type": "Utilization", "averageUtilization": 80}}}]}});
        if behavior.is_object() {
            value["spec"]["behavior"] = behavior;
        }
        HorizontalPodAutoscaler::from_value(&value).expect("autoscaler")
    }

    fn pods(count: usize) -> Vec<Arc<Pod>> {
        let pod = |number: usize| {
            let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": format!("p{number}"), "namespace": "d"},
                "spec": {"containers": [{"name": "main", "resources": {"requests": {"cpu": "100m"}}}]},
                "status": {"phase": "Running", "startTime": "2026-01-01T00:00:00Z",
                    "conditions": [{"type": "Ready", "status": "True", "lastTransitionTime": "2026-01-01T00:00:01Z"}]}});
            Arc::new(Pod::from_value(&pod).expect("pod"))
        };
        (0..count).map(pod).collect()
    }

    fn usage(millis: &[i64]) -> Vec<PodUsage> {
        let one = |(number, millis): (usize, &i64)| PodUsage {
            name: format!("p{number}"),
            timestamp: now(),
            window: Duration::from_secs(15),
            containers: BTreeMap::from([("main".to_owned(), BTreeMap::from([("cpu".to_owned(), *millis)]))]),
        };
        millis.iter().enumerate().map(one).collect()
    }

    fn view<'a>(
        scaler: &'a HorizontalPodAutoscaler,
        pods: &'a [Arc<Pod>],
        used: &[i64],
        history: ScaleHistory,
    ) -> View<'a> {
        let target = Target::named::<Deployment>("d", "web");
        let desired = i32::try_from(pods.len()).expect("few");
        View {
            scaler,
            scale: Ok(Scale { target, desired, actual: desired, selector: "app=web".to_owned() }),
            pods,
            usage: Ok(usage(used)),
            samples: BTreeMap::new(),
            overlapping: vec!["d/h".to_owned()],
            history,
            steady: now(),
            settings: Settings::default(),
            version: KubeVersion::UNRECORDED,
        }
    }

    fn reconcile(
        scaler: &HorizontalPodAutoscaler,
        desired: i32,
        used: &[i64],
        history: ScaleHistory,
    ) -> (String, ScaleHistory) {
        let pods = pods(usize::try_from(desired).expect("few"));
        let (plan, history) = plan(&view(scaler, &pods, used, history), now());
        (plan.to_string(), history)
    }

    #[test]
    fn stabilization_outlasts_a_jump_of_the_wall_clock() {
        let scaler = scaler(json!(null));
        let pods = pods(4);
        let view = view(&scaler, &pods, &[10; 4], ScaleHistory::default().with_recommendation(now(), 4));
        let text = plan(&view, now() + jiff::SignedDuration::from_hours(8)).0.to_string();
        assert_eq!(replicas(&text), None, "{text}");
    }

    #[test]
    fn scales_on_custom_and_external_metrics() {
        let with = |metric: coracle_json::Value, sample: Result<Sample, String>| {
            let mut value = scaler(json!(null)).to_value();
            value["spec"]["metrics"] = json!([metric]);
            let scaler = HorizontalPodAutoscaler::from_value(&value).expect("autoscaler");
            let pods = pods(2);
            let view =
                View { samples: BTreeMap::from([(0, sample)]), ..view(&scaler, &pods, &[], ScaleHistory::default()) };
            plan(&view, now()).0.to_string()
        };
        let external = |target: coracle_json::Value| json!({"type": "External", "external": {"metric": {"name": "queue"}, "target": target}});
        let each = external(json!({"type": "AverageValue", "averageValue": "10"}));
        let text = with(each.clone(), Ok(Sample::Value(35_000)));
        assert_eq!(replicas(&text), Some("4"), "{text}");
        assert!(text.contains("external metric queue(nil) above target"), "{text}");
        let text = with(external(json!({"type": "Value", "value": "10"})), Ok(Sample::Value(15_000)));
        assert_eq!(replicas(&text), Some("3"), "{text}");
        let text = with(each, Err("gone".to_owned()));
        assert!(text.contains("unable to get external metric d/queue/nil: gone"), "{text}");
        let target = json!({"type": "AverageValue", "averageValue": "1"});
        let pods = json!({"type": "Pods", "pods": {"metric": {"name": "requests"}, "target": target}});
        let of = |number: usize| PodUsage {
            containers: BTreeMap::from([(String::new(), BTreeMap::from([(String::new(), 2000)]))]),
            ..usage(&[0, 0]).remove(number)
        };
        let text = with(pods, Ok(Sample::Pods(vec![of(0), of(1)])));
        assert_eq!(replicas(&text), Some("4"), "{text}");
    }

    /// Returns the plan for a queue of this length, and the autoscaler afterwards.
    fn follow_queue(scaler: &HorizontalPodAutoscaler, count: usize, queued: i64) -> (String, HorizontalPodAutoscaler) {
        let pods = pods(count);
        let view = View {
            samples: BTreeMap::from([(0, Ok(Sample::Value(queued * 1000)))]),
            settings: Settings { downscale_stabilization: Duration::ZERO, ..Settings::default() },
            version: KubeVersion::NEWEST,
            ..view(scaler, &pods, &[], ScaleHistory::default())
        };
        let (plan, _) = plan(&view, now());
        let written = plan.actions().iter().find_map(|action| match action {
            Action::Update { subresource: "status", object, .. } => HorizontalPodAutoscaler::from_value(object).ok(),
            _ => None,
        });
        (plan.to_string(), written.unwrap_or_else(|| scaler.clone()))
    }

    #[test]
    fn scales_to_zero_and_back_unless_a_user_has_stopped_the_target() {
        for target in [json!({"type": "Value", "value": "10"}), json!({"type": "AverageValue", "averageValue": "10"})] {
            let mut value = scaler(json!(null)).to_value();
            value["spec"]["minReplicas"] = 0.into();
            value["spec"]["metrics"] =
                json!([{"type": "External", "external": {"metric": {"name": "queue"}, "target": target}}]);
            let new = HorizontalPodAutoscaler::from_value(&value).expect("autoscaler");
            assert!(follow_queue(&new, 0, 30).0.contains("ScalingDisabled"));

            let (text, idle) = follow_queue(&new, 2, 0);
            assert!(text.starts_with("update horizontalpodautoscalers") && text.contains("New size: 0;"), "{text}");
            assert!(!follow_queue(&idle, 0, 0).0.contains("New size"));

            let (text, busy) = follow_queue(&idle, 0, 10);
            assert_eq!(replicas(&text), Some("1"), "{text}");
            assert!(follow_queue(&busy, 0, 30).0.contains("ScalingDisabled"));

            let mut raised = idle.clone();
            raised.spec.min_replicas = Some(2);
            assert_eq!(replicas(&follow_queue(&raised, 0, 0).0), Some("2"));
        }
    }

    #[test]
    fn reports_the_generation_once_and_only_with_its_gate() {
        let scaler = scaler(json!(null));
        let (text, written) = follow_queue(&scaler, 0, 0);
        assert_eq!(text.matches(r#""observedGeneration":1"#).count(), 3, "the status and two conditions: {text}");
        assert!(!follow_queue(&written, 0, 0).0.contains("update"));

        let (text, _) = reconcile(&scaler, 1, &[], ScaleHistory::default());
        assert!(!text.contains("observedGeneration") && !text.contains(SCALED_TO_ZERO), "{text}");
    }

    fn replicas(text: &str) -> Option<&str> {
        text.strip_prefix("update deployments.apps/scale d/web\n")?.split("New size: ").nth(1)?.split(';').next()
    }

    #[test]
    fn enforces_bounds_without_metrics() {
        let scaler = scaler(json!(null));
        let with = |desired| reconcile(&scaler, desired, &[], ScaleHistory::default()).0;
        assert!(with(11).contains("New size: 10; reason: Current number of replicas above Spec.MaxReplicas"));
        assert!(with(1).contains("New size: 2; reason: Current number of replicas below Spec.MinReplicas"));
        assert!(with(0).contains("ScalingDisabled"));
        let none = with(3);
        assert!(none.contains("FailedGetResourceMetric") && replicas(&none).is_none(), "{none}");
        assert!(none.contains("did not receive metrics for targeted pods (pods might be unready)"), "{none}");
    }

    #[test]
    fn scales_up_at_once_and_down_after_stabilization() {
        let scaler = scaler(json!(null));
        let (text, history) = reconcile(&scaler, 2, &[160, 160], ScaleHistory::default());
        assert_eq!(replicas(&text), Some("4"), "{text}");
        assert!(
            text.contains("New size: 4; reason: cpu resource utilization (percentage of request) above target"),
            "{text}"
        );
        assert!(text.contains(r#""averageUtilization":160"#) && text.contains(r#""averageValue":"160m""#), "{text}");
        let (text, history) = reconcile(&scaler, 4, &[81, 81, 81, 81], history);
        assert!(replicas(&text).is_none(), "within the tolerance: {text}");
        let (text, _) = reconcile(&scaler, 4, &[1, 1, 1, 1], history);
        assert!(replicas(&text).is_none() && text.contains("ScaleDownStabilized"), "{text}");
        let old = ScaleHistory::default().with_recommendation(now() - jiff::SignedDuration::from_secs(301), 4);
        let (text, _) = reconcile(&scaler, 4, &[1, 1, 1, 1], old);
        assert_eq!(replicas(&text), Some("2"), "{text}");
        assert!(text.contains("TooFewReplicas") && text.contains("All metrics below target"), "{text}");
    }

    #[test]
    fn scale_up_is_capped_at_double_and_maximum() {
        let scaler = scaler(json!(null));
        let (text, _) = reconcile(&scaler, 3, &[900, 900, 900], ScaleHistory::default());
        assert_eq!(replicas(&text), Some("6"), "{text}");
        assert!(text.contains("ScaleUpLimit"), "{text}");
        let (text, _) = reconcile(&scaler, 8, &[900; 8], ScaleHistory::default());
        assert_eq!(replicas(&text), Some("10"), "{text}");
        assert!(text.contains("TooManyReplicas"), "{text}");
    }

    #[test]
    fn behaviors_limit_the_rate() {
        let policy = |value: i32| json!([{"type": "Pods", "value": value, "periodSeconds": 60}]);
        let up = json!({"stabilizationWindowSeconds": 0, "selectPolicy": "Max", "policies": policy(1)});
        let down = json!({"stabilizationWindowSeconds": 0, "selectPolicy": "Max", "policies": policy(2)});
        let scaler = scaler(json!({"scaleUp": up, "scaleDown": down}));
        let (text, history) = reconcile(&scaler, 3, &[900, 900, 900], ScaleHistory::default());
        assert_eq!(replicas(&text), Some("4"), "{text}");
        let (text, _) = reconcile(&scaler, 4, &[900; 4], history);
        assert!(replicas(&text).is_none(), "one was already added in this period: {text}");
        let (text, _) = reconcile(&scaler, 8, &[1; 8], ScaleHistory::default());
        assert_eq!(replicas(&text), Some("6"), "{text}");
        assert!(text.contains("ScaleDownLimit"), "{text}");
    }

    #[test]
    fn missing_metrics_damp_scaling() {
        let scaler = scaler(json!(null));
        let (text, _) = reconcile(&scaler, 4, &[120, 120], ScaleHistory::default());
        assert!(replicas(&text).is_none(), "missing pods count as idle: {text}");
        let (text, _) = reconcile(&scaler, 4, &[400, 400], ScaleHistory::default());
        assert_eq!(replicas(&text), Some("8"), "missing pods damp the scale-up: {text}");
    }

    #[test]
    fn settings_change_the_tolerance_the_window_and_the_period() {
        let scaler = scaler(json!(null));
        let pods = pods(4);
        let decide = |used, settings| {
            let view = View { settings, ..view(&scaler, &pods, &[used; 4], ScaleHistory::default()) };
            plan(&view, now()).0.to_string()
        };

        let usual = Settings::default();
        assert_eq!(replicas(&decide(84, Settings { tolerance: 0.01, ..usual })), Some("5"));
        assert_eq!(replicas(&decide(1, Settings { downscale_stabilization: Duration::ZERO, ..usual })), Some("2"));
        assert!(decide(80, Settings { sync_period: Duration::from_secs(3), ..usual }).contains("again after 3s"));
    }

    #[test]
    fn a_long_window_survives_many_decisions() {
        let mut history = ScaleHistory::default();
        for step in 0..700 {
            let time = now() + Duration::from_secs(10 * step);
            history.begin(4, time);
            assert_eq!(history.stabilize(None, Duration::from_secs(7200), 4, 1, time).0, 4, "{step}");
        }
    }

    #[test]
    fn a_refused_scale_shows_in_the_status_even_while_a_finalizer_holds_the_autoscaler() {
        let mut scaler = scaler(json!(null));
        scaler.metadata.deletion_timestamp = Some(seconds(now()));
        let pods = pods(1);
        let text = plan_refusal(&view(&scaler, &pods, &[10], ScaleHistory::default()), "denied", now()).0.to_string();
        assert!(text.contains("FailedUpdateScale") && text.lines().count() == 1, "{text}");
    }

    fn planned_for(selector: &str, metric: &coracle_json::Value) -> String {
        let scaler = json!({"metadata": {"name": "h"}, "spec": {"maxReplicas": 9, "metrics": [metric],
        "scaleTargetRef": {"kind": "Deployment", "name": "d"}}});
        let target = Target::named::<Pod>("ns", "d");
        let view = View {
            scaler: &coracle_json::from_value(scaler).expect("autoscaler"),
            scale: Ok(Scale { target, desired: 1, actual: 1, selector: selector.to_owned() }),
            pods: &[],
            usage: Ok(Vec::new()),
            samples: BTreeMap::from([(0, Ok(Sample::Value(3000)))]),
            overlapping: Vec::new(),
            history: ScaleHistory::default(),
            steady: Timestamp::UNIX_EPOCH,
            settings: Settings::default(),
            version: KubeVersion::default(),
        };
        plan(&view, Timestamp::UNIX_EPOCH).0.to_string()
    }

    #[test]
    fn an_external_target_is_read_whatever_its_type_but_needs_a_valid_selector() {
        let target = json!({"type": "Value", "averageValue": "1"});
        let metric = json!({"type": "External", "external": {"metric": {"name": "m"}, "target": target}});
        for (selector, expected) in [
            ("app=x", "New size: 3"),
            ("app in (", "Warning InvalidSelector"),
            ("", "SelectorRequired: selector is required"),
        ] {
            let text = planned_for(selector, &metric);
            assert!(text.contains(expected), "{text}");
        }
    }
}
