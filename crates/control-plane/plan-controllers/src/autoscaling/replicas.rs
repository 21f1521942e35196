//! Computes replica counts from usage. Source: `pkg/controller/podautoscaler/replica_calculator.go`.

use std::collections::{BTreeMap, BTreeSet};

use coracle_api_meta::Quantity;
use coracle_api_meta::quantity::Format;
use coracle_api_types::Object;
use coracle_plan_core::{pod, time};
use jiff::Timestamp;
use k8s_openapi::api::autoscaling::v2::{
    ContainerResourceMetricStatus, MetricSpec, MetricStatus, MetricTarget, MetricValueStatus, ResourceMetricStatus,
};
use k8s_openapi::api::core::v1::{Container, Pod, PodSpec};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity as TypedQuantity;

use super::{PodUsage, Sample, Settings, View, samples};

/// Each metric reads the usage and parses the request of each container.
const STEPS_PER_CONTAINER: usize = 32;

/// The replica count that one metric proposes.
#[derive(Debug, Clone)]
pub(super) struct Computed {
    pub replicas: i32,
    pub metric: String,
    pub status: MetricStatus,
}

/// The resource to measure, for whole pods or for one container.
pub(super) struct Source<'a> {
    pub resource: &'a str,
    pub container: &'a str,
    pub usage: &'a Result<Vec<PodUsage>, String>,
}

pub(super) fn compute(
    view: &View<'_>,
    spec: &MetricSpec,
    sample: Option<&Result<Sample, String>>,
    current: i32,
) -> Result<Computed, String> {
    for pod in view.pods.iter().filter_map(|pod| pod.spec.as_ref()) {
        let containers = pod.containers.len() + pod.init_containers.as_ref().map_or(0, Vec::len);
        coracle_budget::spend(STEPS_PER_CONTAINER * containers);
    }

    match (spec.type_.as_str(), &spec.resource, &spec.container_resource) {
        ("Resource", Some(metric_source), _) => {
            let source = Source { resource: &metric_source.name, container: "", usage: &view.usage };
            let (replicas, value, metric) = by_resource(view, &source, &metric_source.target, current)?;
            let resource = ResourceMetricStatus { name: metric_source.name.clone(), current: value };
            let status =
                MetricStatus { type_: spec.type_.clone(), resource: Some(resource), ..MetricStatus::default() };
            Ok(Computed { replicas, metric, status })
        }
        ("ContainerResource", _, Some(metric_source)) => {
            let source =
                Source { resource: &metric_source.name, container: &metric_source.container, usage: &view.usage };
            let (replicas, value, metric) = by_resource(view, &source, &metric_source.target, current)?;
            let container = ContainerResourceMetricStatus {
                name: metric_source.name.clone(),
                container: metric_source.container.clone(),
                current: value,
            };
            let status = MetricStatus {
                type_: spec.type_.clone(),
                container_resource: Some(container),
                ..MetricStatus::default()
            };
            Ok(Computed { replicas, metric, status })
        }
        _ => samples::compute(view, spec, sample, current),
    }
}

fn by_resource(
    view: &View<'_>,
    source: &Source<'_>,
    target: &MetricTarget,
    current: i32,
) -> Result<(i32, MetricValueStatus, String), String> {
    let name = source.resource;
    let quantity = |millis: i64| Some(TypedQuantity(amount(name, millis).to_string()));
    if let Some(desired) = &target.average_value {
        let desired = Quantity::parse(&desired.0).map_err(|error| error.to_string())?.milli_value();
        let goal = Goal::Value(desired);
        let calculation = calculate(view, source, &goal, current)
            .map_err(|reason| format!("failed to get {name} usage: {reason}"))?;
        let value = MetricValueStatus { average_value: quantity(calculation.average), ..MetricValueStatus::default() };
        return Ok((calculation.replicas, value, format!("{name} resource")));
    }
    let Some(percent) = target.average_utilization else {
        return Err("invalid resource metric source: neither an average utilization target nor an average value (usage) target was set".to_owned());
    };
    let calculation = calculate(view, source, &Goal::Percent(percent), current)
        .map_err(|reason| format!("failed to get {name} utilization: {reason}"))?;
    let value = MetricValueStatus {
        average_utilization: Some(calculation.percent),
        average_value: quantity(calculation.average),
        ..MetricValueStatus::default()
    };
    let container = if source.container.is_empty() { "" } else { "container " };
    Ok((calculation.replicas, value, format!("{name} {container}resource utilization (percentage of request)")))
}

fn amount(resource: &str, millis: i64) -> Quantity {
    if resource == "memory" {
        return Quantity::from_units(millis.div_euclid(1000), Format::BinarySi);
    }
    Quantity::from_millis(millis)
}

pub(super) enum Goal {
    /// Milli-units per pod.
    Value(i64),
    /// A percentage of the requests.
    Percent(i32),
}

pub(super) struct Calculation {
    pub replicas: i32,
    pub average: i64,
    percent: i32,
}

#[derive(Clone)]
struct Ratio {
    ratio: f64,
    average: i64,
    percent: i32,
}

#[allow(clippy::cast_precision_loss, clippy::cast_possible_truncation)]
pub(super) fn calculate(
    view: &View<'_>,
    source: &Source<'_>,
    goal: &Goal,
    current: i32,
) -> Result<Calculation, String> {
    let usage = source.usage.as_ref();
    let usage = usage.map_err(|reason| format!("unable to get metrics for resource {}: {reason}", source.resource))?;
    if view.pods.is_empty() {
        return Err("no pods returned by selector while calculating replica count".to_owned());
    }
    let mut used = used(usage, source);
    let groups = group(view, source.resource, &used, usage);
    used.retain(|name, _| !groups.ignored.contains(name) && !groups.unready.contains(name));
    if used.is_empty() {
        return Err("did not receive metrics for targeted pods (pods might be unready)".to_owned());
    }
    let requests = match goal {
        Goal::Percent(_) => requests(view, source)?,
        Goal::Value(_) => BTreeMap::new(),
    };
    let first = ratio(&used, &requests, goal)?;
    let tolerance = Tolerance::of(view);
    let calculation = |replicas: i32| Calculation { replicas, average: first.average, percent: first.percent };
    let unready_count = !groups.unready.is_empty() && first.ratio > 1.0;
    if !unready_count && groups.missing.is_empty() {
        if tolerance.contains(first.ratio) {
            return Ok(calculation(current));
        }
        return Ok(calculation((first.ratio * groups.ready as f64).ceil() as i32));
    }
    for name in &groups.missing {
        if first.ratio < 1.0 {
            // When scaling down, assume that pods without metrics are busy.
            let busy = match goal {
                Goal::Value(value) => *value,
                Goal::Percent(percent) => {
                    requests.get(name).copied().unwrap_or_default() * i64::from(*percent.max(&100)) / 100
                }
            };
            used.insert(name.clone(), busy);
        } else if first.ratio > 1.0 {
            used.insert(name.clone(), 0);
        }
    }
    if unready_count {
        used.extend(groups.unready.iter().map(|name| (name.clone(), 0)));
    }
    let adjusted = ratio(&used, &requests, goal)?.ratio;
    let changes_direction = (first.ratio < 1.0 && adjusted > 1.0) || (first.ratio > 1.0 && adjusted < 1.0);
    if tolerance.contains(adjusted) || changes_direction {
        return Ok(calculation(current));
    }
    let replicas = (adjusted * used.len() as f64).ceil() as i32;
    if (adjusted < 1.0 && replicas > current) || (adjusted > 1.0 && replicas < current) {
        return Ok(calculation(current));
    }
    Ok(calculation(replicas))
}

/// How far the usage ratio may deviate from 1 without causing scaling.
pub(super) struct Tolerance {
    down: f64,
    up: f64,
}

impl Tolerance {
    #[allow(clippy::cast_precision_loss)]
    pub fn of(view: &View<'_>) -> Self {
        let behavior = view.scaler.spec.behavior.as_ref();
        let read = |text: Option<&TypedQuantity>| {
            let quantity = text.and_then(|text| Quantity::parse(&text.0).ok());
            quantity.map_or(view.settings.tolerance, |quantity| quantity.milli_value() as f64 / 1000.0)
        };
        Self {
            down: read(behavior.and_then(|behavior| behavior.scale_down.as_ref()?.tolerance.as_ref())),
            up: read(behavior.and_then(|behavior| behavior.scale_up.as_ref()?.tolerance.as_ref())),
        }
    }

    pub fn contains(&self, ratio: f64) -> bool {
        (1.0 - self.down) <= ratio && ratio <= (1.0 + self.up)
    }
}

/// Returns the usage by pod, omitting pods that lack the resource.
fn used(usage: &[PodUsage], source: &Source<'_>) -> BTreeMap<String, i64> {
    let of = |pod: &PodUsage| {
        if !source.container.is_empty() {
            return pod.containers.get(source.container)?.get(source.resource).copied();
        }
        let all: Option<Vec<i64>> = pod.containers.values().map(|one| one.get(source.resource).copied()).collect();
        all.filter(|all| !all.is_empty()).map(|all| all.iter().sum())
    };
    usage.iter().filter_map(|pod| Some((pod.name.clone(), of(pod)?))).collect()
}

#[derive(Default)]
struct Groups {
    ready: usize,
    unready: BTreeSet<String>,
    missing: BTreeSet<String>,
    ignored: BTreeSet<String>,
}

fn group(view: &View<'_>, resource: &str, used: &BTreeMap<String, i64>, usage: &[PodUsage]) -> Groups {
    let samples = BTreeMap::from_iter(usage.iter().map(|sample| (sample.name.as_str(), sample)));
    let mut groups = Groups::default();
    for pod in view.pods {
        let name = pod.name().to_owned();
        let into = if pod.is_deleting() || pod::phase(pod) == "Failed" {
            &mut groups.ignored
        } else if pod::phase(pod) == "Pending" {
            &mut groups.unready
        } else if !used.contains_key(&name) {
            &mut groups.missing
        } else if resource == "cpu"
            && samples.get(name.as_str()).is_some_and(|sample| is_unready(pod, sample, &view.settings))
        {
            &mut groups.unready
        } else {
            groups.ready += 1;
            continue;
        };
        into.insert(name);
    }
    groups
}

/// Returns whether the pod was unready when sampled, so that its CPU usage is not representative. All these times
/// are from the clock of its node.
fn is_unready(pod: &Pod, usage: &PodUsage, settings: &Settings) -> bool {
    let started = pod.status.as_ref().and_then(|status| status.start_time.as_ref());
    let (Some(ready), Some(started)) = (pod::condition(pod, "Ready"), started) else { return true };
    let changed = ready.last_transition_time.as_ref().map_or(Timestamp::UNIX_EPOCH, |time| time.0);
    let not_ready = ready.status == "False";
    if time::left(started.0, settings.cpu_initialization_period, usage.timestamp).is_some() {
        return not_ready || time::left(changed, usage.window, usage.timestamp).is_some();
    }
    not_ready && time::left(started.0, settings.initial_readiness_delay, changed).is_some()
}

fn ratio(used: &BTreeMap<String, i64>, requests: &BTreeMap<String, i64>, goal: &Goal) -> Result<Ratio, String> {
    #[allow(clippy::cast_precision_loss)]
    match goal {
        Goal::Value(value) => {
            let average = used.values().sum::<i64>() / i64::try_from(used.len()).unwrap_or(1).max(1);
            Ok(Ratio { ratio: average as f64 / (*value).max(1) as f64, average, percent: 0 })
        }
        Goal::Percent(percent) => {
            let with_requests = || used.iter().filter_map(|(name, used)| Some((*used, *requests.get(name)?)));
            let (total, requested) = with_requests().fold((0_i64, 0_i64), |sum, one| (sum.0 + one.0, sum.1 + one.1));
            if requested == 0 {
                return Err("no metrics returned matched known pods".to_owned());
            }
            let now = i32::try_from(total.saturating_mul(100) / requested).unwrap_or(i32::MAX);
            let average = total / i64::try_from(with_requests().count()).unwrap_or(1).max(1);
            Ok(Ratio { ratio: f64::from(now) / f64::from((*percent).max(1)), average, percent: now })
        }
    }
}

fn requests(view: &View<'_>, source: &Source<'_>) -> Result<BTreeMap<String, i64>, String> {
    view.pods.iter().map(|pod| Ok((pod.name().to_owned(), request(pod, source)?))).collect()
}

pub(super) fn milli(text: &TypedQuantity) -> i64 {
    Quantity::parse(&text.0).map(|quantity| quantity.milli_value()).unwrap_or_default()
}

fn request(pod: &Pod, source: &Source<'_>) -> Result<i64, String> {
    let resource = source.resource;
    let name = pod.name();
    let Some(spec) = &pod.spec else { return Ok(0) };
    let pod_level = spec.resources.as_ref().and_then(|entry| entry.requests.as_ref()).filter(|entry| !entry.is_empty());
    if pod_level.is_some() && source.container.is_empty() {
        return pod_request(spec, resource)
            .ok_or_else(|| format!("missing pod-level request for {resource} in Pod {name}"));
    }
    let sidecar = |entry: &&Container| entry.restart_policy.as_deref() == Some("Always");
    let sidecars = spec.init_containers.iter().flatten().filter(sidecar);
    let mut sum = 0;
    for container in spec.containers.iter().chain(sidecars) {
        if !source.container.is_empty() && source.container != container.name {
            continue;
        }
        let requests = container.resources.as_ref().and_then(|entry| entry.requests.as_ref());
        let amount = requests.and_then(|entry| entry.get(resource));
        let container_name = &container.name;
        sum += amount
            .map(milli)
            .ok_or_else(|| format!("missing request for {resource} in container {container_name} of Pod {name}"))?;
        if source.container == container.name {
            return Ok(sum);
        }
    }
    if source.container.is_empty() {
        Ok(sum)
    } else {
        Err(format!("container {} not found in Pod {name}", source.container))
    }
}

/// Returns what the pod requests as a whole, or else what its containers need at most at one time, plus the overhead.
/// Source: `PodRequests` of `k8s.io/component-helpers/resource`.
fn pod_request(spec: &PodSpec, resource: &str) -> Option<i64> {
    let of = |container: &Container| container.resources.as_ref()?.requests.as_ref()?.get(resource).map(milli);
    let sum = |a: Option<i64>, b: Option<i64>| a.into_iter().chain(b).reduce(i64::saturating_add);
    let mut sidecars = None;
    let mut peak = None;
    for container in spec.init_containers.iter().flatten() {
        let needed = sum(sidecars, of(container));
        peak = peak.max(needed);
        if container.restart_policy.as_deref() == Some("Always") {
            sidecars = needed;
        }
    }
    let containers = spec.containers.iter().map(of).fold(sidecars, sum).max(peak);

    let own = spec.resources.as_ref().and_then(|resources| resources.requests.as_ref()?.get(resource)).map(milli);
    sum(own.or(containers), spec.overhead.as_ref().and_then(|overhead| overhead.get(resource)).map(milli))
}

#[cfg(test)]
mod tests {
    use coracle_json::{Value, json};

    use super::*;

    #[test]
    fn containers_supply_what_the_pod_does_not_request() {
        let container = |cpu: &str| json!({"name": "c", "resources": {"requests": {"cpu": cpu}}});
        let cpu = |requests: Value, init: Value| {
            let spec = json!({"resources": {"requests": requests}, "containers": [container("10m"), {"name": "d"}], "initContainers": init});
            let pod = coracle_json::from_value(json!({"metadata": {}, "spec": spec})).expect("a pod");
            request(&pod, &Source { resource: "cpu", container: "", usage: &Ok(Vec::new()) })
        };
        assert_eq!(cpu(json!({"memory": "1Mi"}), json!([])), Ok(10));
        assert_eq!(cpu(json!({"memory": "1Mi"}), json!([container("50m")])), Ok(50));
        assert_eq!(cpu(json!({"cpu": "1"}), json!([])), Ok(1000));
    }
}
