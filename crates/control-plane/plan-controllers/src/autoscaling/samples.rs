//! Metrics that other servers tell: of pods, of an object, or from outside the cluster.

use coracle_api_meta::Quantity;
use coracle_api_types::Object;
use coracle_plan_core::{pod, select};
use jiff::Timestamp;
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
    now: Timestamp,
) -> Result<Computed, String> {
    let mut status = MetricStatus { type_: spec.type_.clone(), ..MetricStatus::default() };
    let namespace = view.scaler.namespace();
    let value = || match sample {
        Some(Ok(Sample::Value(value))) => Ok(*value),
        Some(Err(why)) => Err(why.clone()),
        _ => Err("no metrics returned".to_owned()),
    };
    let (replicas, metric) = if let Some(own) = &spec.pods {
        let name = &own.metric.name;
        let usage = match sample {
            Some(Ok(Sample::Pods(usage))) => Ok(usage.clone()),
            Some(Err(why)) => return Err(format!("unable to get metric {name}: {why}")),
            _ => Ok(Vec::new()),
        };
        let source = Source { resource: "", container: "", usage: &usage };
        let goal = Goal::Value(own.target.average_value.as_ref().map(milli).unwrap_or_default());
        let found = calculate(view, &source, &goal, current, now)?;
        let value = MetricValueStatus { average_value: text(found.average), ..MetricValueStatus::default() };
        status.pods = Some(PodsMetricStatus { metric: own.metric.clone(), current: value });
        (found.replicas, format!("pods metric {name}"))
    } else if let Some(own) = &spec.object {
        let (name, object) = (&own.metric.name, &own.described_object);
        let value = value().map_err(|why| {
            // Upstream's words have the cause last.
            format!("unable to get metric {name}: {} on {namespace} {}/{why}", object.kind, object.name)
        })?;
        let (replicas, value) = by_value(view, value, &own.target, current)?;
        let described_object = object.clone();
        status.object = Some(ObjectMetricStatus { metric: own.metric.clone(), described_object, current: value });
        (replicas, format!("{} metric {name}", object.kind))
    } else if let Some(own) = &spec.external {
        let name = &own.metric.name;
        let value = value().map_err(|why| {
            let selector = selector_text(&own.metric);
            format!("unable to get external metric {namespace}/{name}/{selector}: {why}")
        })?;
        let (replicas, value) = by_value(view, value, &own.target, current)?;
        status.external = Some(ExternalMetricStatus { metric: own.metric.clone(), current: value });
        (replicas, format!("external metric {name}({})", selector_text(&own.metric)))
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

/// Replicas for one value of all pods together, and how it is shown. Source: `GetObjectMetricReplicas`,
/// `GetObjectPerPodMetricReplicas`.
#[allow(clippy::cast_precision_loss, clippy::cast_possible_truncation)]
fn by_value(
    view: &View<'_>,
    value: i64,
    target: &MetricTarget,
    current: i32,
) -> Result<(i32, MetricValueStatus), String> {
    let tolerance = Tolerance::of(view.scaler);
    if let Some(each) = target.average_value.as_ref().filter(|_| target.type_ != "Value") {
        let each = milli(each).max(1) as f64;
        let pods = view.scale.as_ref().map_or(current, |scale| scale.actual);
        let is_near = tolerance.holds(value as f64 / (each * f64::from(pods)));
        let replicas = if is_near { pods } else { (value as f64 / each).ceil() as i32 };
        let average = (value as f64 / f64::from(pods.max(1))).ceil() as i64;
        return Ok((replicas, MetricValueStatus { average_value: text(average), ..MetricValueStatus::default() }));
    }
    let Some(wanted) = &target.value else {
        return Err("neither a value target nor an average value target was set".to_owned());
    };
    let shown = MetricValueStatus { value: text(value), ..MetricValueStatus::default() };
    let ratio = value as f64 / milli(wanted).max(1) as f64;
    if tolerance.holds(ratio) {
        return Ok((current, shown));
    }
    if view.pods.is_empty() {
        let why = "no pods returned by selector while calculating replica count";
        return Err(format!("unable to calculate ready pods: {why}"));
    }
    let ready = view.pods.iter().filter(|pod| pod::phase(pod) == "Running" && pod::is_ready(pod)).count();
    Ok(((ratio * ready as f64).ceil() as i32, shown))
}
