//! `Pods`, `Object` and `External` metrics.

use coracle_api_meta::Quantity;
use coracle_api_types::Object;
use coracle_plan_core::{pod, select};
use k8s_openapi::api::autoscaling::v2::{
    ExternalMetricStatus, MetricIdentifier, MetricSpec, MetricStatus, MetricTarget, MetricValueStatus,
    ObjectMetricStatus, PodsMetricStatus,
};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity as TypedQuantity;

use super::replicas::{Computed, Goal, Source, Tolerance, calculate, milli};
use super::{Sample, View};

pub(super) fn compute(
    view: &View<'_>,
    spec: &MetricSpec,
    sample: Option<&Result<Sample, String>>,
    current: i32,
) -> Result<Computed, String> {
    let mut status = MetricStatus { type_: spec.type_.clone(), ..MetricStatus::default() };
    let namespace = view.scaler.namespace();
    let value = || match sample {
        Some(Ok(Sample::Value(value))) => Ok(*value),
        Some(Err(reason)) => Err(reason.clone()),
        _ => Err("no metrics returned".to_owned()),
    };
    let (replicas, metric) = if let Some(metric_source) = &spec.pods {
        let name = &metric_source.metric.name;
        let usage = match sample {
            Some(Ok(Sample::Pods(usage))) => Ok(usage.clone()),
            Some(Err(reason)) => return Err(format!("unable to get metric {name}: {reason}")),
            _ => Ok(Vec::new()),
        };
        let source = Source { resource: "", container: "", usage: &usage };
        let goal = Goal::Value(metric_source.target.average_value.as_ref().map(milli).unwrap_or_default());
        let calculation = calculate(view, &source, &goal, current)?;
        let value = MetricValueStatus { average_value: text(calculation.average), ..MetricValueStatus::default() };
        status.pods = Some(PodsMetricStatus { metric: metric_source.metric.clone(), current: value });
        (calculation.replicas, format!("pods metric {name}"))
    } else if let Some(metric_source) = &spec.object {
        let name = &metric_source.metric.name;
        let object = &metric_source.described_object;
        let value = value().map_err(|reason| {
            // Upstream's message puts the cause last.
            format!("unable to get metric {name}: {} on {namespace} {}/{reason}", object.kind, object.name)
        })?;
        let (replicas, value) = by_value(view, value, &metric_source.target, current)?;
        let described_object = object.clone();
        status.object =
            Some(ObjectMetricStatus { metric: metric_source.metric.clone(), described_object, current: value });
        (replicas, format!("{} metric {name}", object.kind))
    } else if let Some(metric_source) = &spec.external {
        let name = &metric_source.metric.name;
        let value = value().map_err(|reason| {
            let selector = selector_text(&metric_source.metric);
            format!("unable to get external metric {namespace}/{name}/{selector}: {reason}")
        })?;
        let (replicas, value) = by_value(view, value, &metric_source.target, current)?;
        status.external = Some(ExternalMetricStatus { metric: metric_source.metric.clone(), current: value });
        (replicas, format!("external metric {name}({})", selector_text(&metric_source.metric)))
    } else {
        return Err(format!("unknown metric source type {:?}", spec.type_));
    };
    Ok(Computed { replicas, metric, status })
}

fn selector_text(metric: &MetricIdentifier) -> String {
    metric.selector.as_ref().map_or("nil".to_owned(), |selector| select::compile(selector).to_string())
}

fn text(millis: i64) -> Option<TypedQuantity> {
    Some(TypedQuantity(Quantity::from_millis(millis).to_string()))
}

/// Returns the replica count and the metric status for a single value that covers all pods. Source:
/// `GetObjectMetricReplicas`, `GetObjectPerPodMetricReplicas`.
#[allow(clippy::cast_precision_loss, clippy::cast_possible_truncation)]
fn by_value(
    view: &View<'_>,
    value: i64,
    target: &MetricTarget,
    current: i32,
) -> Result<(i32, MetricValueStatus), String> {
    let tolerance = Tolerance::of(view);
    if let Some(per_pod) = target.average_value.as_ref().filter(|_| target.type_ != "Value" || target.value.is_none()) {
        let per_pod = milli(per_pod).max(1) as f64;
        let pods = view.scale.as_ref().map_or(current, |scale| scale.actual);
        let within_tolerance = tolerance.contains(value as f64 / (per_pod * f64::from(pods)));
        let replicas = if within_tolerance { pods } else { (value as f64 / per_pod).ceil() as i32 };
        let average = (value as f64 / f64::from(pods.max(1))).ceil() as i64;
        return Ok((replicas, MetricValueStatus { average_value: text(average), ..MetricValueStatus::default() }));
    }
    let Some(desired) = &target.value else {
        return Err("neither a value target nor an average value target was set".to_owned());
    };
    let status = MetricValueStatus { value: text(value), ..MetricValueStatus::default() };
    let ratio = value as f64 / milli(desired).max(1) as f64;
    if current == 0 {
        return Ok((ratio.ceil() as i32, status));
    }
    if tolerance.contains(ratio) {
        return Ok((current, status));
    }
    if view.pods.is_empty() {
        let reason = "no pods returned by selector while calculating replica count";
        return Err(format!("unable to calculate ready pods: {reason}"));
    }
    let ready = view.pods.iter().filter(|pod| pod::phase(pod) == "Running" && pod::is_ready(pod)).count();
    Ok(((ratio * ready as f64).ceil() as i32, status))
}
