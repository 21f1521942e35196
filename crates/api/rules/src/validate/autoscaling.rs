//! Validation of HPAs in both versions.

use coracle_api_meta::{Gvk, ObjectExt, names};

use super::pod::requirements;
use crate::convert::convert;
use crate::cursor::{Cursor, Errors};
use crate::equality::quantity;

const PERIOD_SECONDS_MAX: i64 = 1800;
const WINDOW_SECONDS_MAX: i64 = 3600;

pub fn autoscaler(autoscaler: &Cursor<'_>, errors: &mut Errors) {
    if autoscaler.value().api_version() == "autoscaling/v1" {
        // Convert first, so that the fields carried in annotations are validated too.
        let mut v2 = autoscaler.value().clone();
        convert(&mut v2, &Gvk::new("autoscaling", "v2", "HorizontalPodAutoscaler"));
        return self::autoscaler(&Cursor::root(&v2).in_version(autoscaler.version()), errors);
    }
    let spec = autoscaler.get("spec");
    let (min, max) = (spec.get("minReplicas"), spec.get("maxReplicas"));
    let lowest = i64::from(!spec.has_gate(coracle_api_meta::Gate::HPAScaleToZero));
    if min.exists() && min.int() < lowest {
        min.invalid(errors, format!("must be greater than or equal to {lowest}"));
    }
    if max.int() == 0 {
        max.required(errors, "must be set and greater than 0");
    } else if max.int() < 0 {
        max.invalid(errors, "must be greater than or equal to 1");
    }
    if min.exists() && max.int() < min.int() {
        max.invalid_as(errors, max.int(), "must be greater than or equal to `minReplicas`");
    }
    let target = spec.get("scaleTargetRef");
    reference(&target, errors);
    version(&target, false, errors);
    spec.get("metrics").items().iter().for_each(|item| metric(item, errors));
    scales_to_zero(&spec, errors);
    let behavior = spec.get("behavior");
    for rules in ["scaleUp", "scaleDown"].map(|field| behavior.get(field)).iter().filter(|rules| rules.exists()) {
        scaling_rules(rules, errors);
    }
}

pub fn autoscaler_status(new: &Cursor<'_>, _: &Cursor<'_>, errors: &mut Errors) {
    for field in ["currentReplicas", "desiredReplicas"] {
        new.get("status").get(field).non_negative(errors);
    }
}

fn reference(reference: &Cursor<'_>, errors: &mut Errors) {
    for field in ["kind", "name"].map(|field| reference.get(field)) {
        if field.is_empty() {
            field.required(errors, "");
        } else {
            field.invalid_all(errors, names::is_path_segment(field.str()));
        }
    }
}

/// Validates the `apiVersion` of a reference. `any_group` also allows the core group, which among scale targets only
/// ReplicationControllers may use.
fn version(reference: &Cursor<'_>, any_group: bool, errors: &mut Errors) {
    let version = reference.get("apiVersion");
    let any_group = any_group || reference.str_field("kind") == "ReplicationController";
    match coracle_api_meta::GroupVersion::parse(version.str()).filter(|_| !version.is_empty()) {
        Some(found) if any_group || !found.group.is_empty() => {}
        None if !version.is_empty() => {
            version.invalid(errors, format!("unexpected GroupVersion string: {}", version.str()));
        }
        None if any_group => {}
        _ => version.invalid(errors, "apiVersion must specify API group"),
    }
}

fn scales_to_zero(spec: &Cursor<'_>, errors: &mut Errors) {
    let min = spec.get("minReplicas");
    let metrics = spec.get("metrics");
    let can_scale_from_zero = |metric: &Cursor<'_>| matches!(metric.str_field("type"), "Object" | "External");
    if min.exists() && min.int() == 0 && !metrics.items().iter().any(can_scale_from_zero) {
        metrics.forbidden(
            errors,
            "must specify at least one Object or External metric to support scaling to zero replicas",
        );
    }
}

fn scaling_rules(rules: &Cursor<'_>, errors: &mut Errors) {
    let window = rules.get("stabilizationWindowSeconds");
    if window.int() < 0 {
        window.invalid(errors, "must be greater than or equal to zero");
    }
    if window.int() > WINDOW_SECONDS_MAX {
        window.invalid(errors, format!("must be less than or equal to {WINDOW_SECONDS_MAX}"));
    }
    rules.get("selectPolicy").one_of_if_set(errors, &["Disabled", "Max", "Min"]);
    let policies = rules.get("policies");
    if policies.is_empty() {
        policies.required(errors, "must specify at least one Policy");
    }
    for policy in policies.items() {
        policy.get("type").one_of(errors, &["Percent", "Pods"]);
        policy.get("value").positive(errors);
        let period = policy.get("periodSeconds");
        period.positive(errors);
        if period.int() > PERIOD_SECONDS_MAX {
            period.invalid(errors, format!("must be less than or equal to {PERIOD_SECONDS_MAX}"));
        }
    }
    let tolerance = rules.get("tolerance");
    if let Some(value) = quantity(tolerance.value()).filter(|value| value.is_negative()) {
        tolerance.invalid_as(errors, value.to_string(), crate::cursor::NON_NEGATIVE);
    }
}

/// Metric source types and their fields, in upstream's order.
const SOURCES: [(&str, &str); 5] = [
    ("Object", "object"),
    ("External", "external"),
    ("Pods", "pods"),
    ("Resource", "resource"),
    ("ContainerResource", "containerResource"),
];

fn metric(metric: &Cursor<'_>, errors: &mut Errors) {
    let kind = metric.get("type");
    if kind.is_empty() {
        kind.required(errors, "must specify a metric source type");
    }
    let mut names: Vec<&str> = SOURCES.iter().map(|(name, _)| *name).collect();
    names.sort();
    kind.one_of(errors, &names);
    let present: Vec<&'static str> =
        SOURCES.iter().map(|(_, field)| *field).filter(|field| metric.has(field)).collect();
    if let Some(first) = present.first() {
        source(first, &metric.get(first), errors);
    }
    let expected = SOURCES.iter().find(|(name, _)| *name == kind.str()).map(|(_, field)| *field);
    match expected {
        Some(field) if !metric.has(field) => {
            metric.get(field).required(errors, "must populate information for the given metric source");
        }
        Some(_) => {}
        None => kind.one_of(errors, &names),
    }
    if present.len() != 1 {
        for field in present.iter().filter(|field| Some(**field) != expected) {
            metric.get(field).forbidden(errors, "must populate the given metric source only");
        }
    }
}

fn source(kind: &str, source: &Cursor<'_>, errors: &mut Errors) {
    let target = source.get("target");
    let value = target.get("value");
    let average = target.get("averageValue");
    let percent = target.get("averageUtilization");
    match kind {
        "object" => {
            let described = source.get("describedObject");
            reference(&described, errors);
            version(&described, true, errors);
        }
        "resource" | "containerResource" => {
            let name = source.get("name");
            let container = source.get("container");
            if name.is_empty() {
                name.required(errors, "must specify a resource name");
            } else if kind == "containerResource" {
                requirements::container_resource_name(&name, name.str(), errors);
            }
            if kind == "containerResource" {
                if container.is_empty() {
                    container.required(errors, "must specify a container");
                } else {
                    container.invalid_all(errors, names::is_dns1123_label(container.str()));
                }
            }
        }
        _ => {}
    }
    if matches!(kind, "object" | "external" | "pods") {
        identifier(&source.get("metric").get("name"), errors);
    }
    metric_target(&target, errors);
    match kind {
        "object" if !value.exists() && !average.exists() => {
            average.required(errors, "must set either a target value or averageValue");
        }
        "external" if !value.exists() && !average.exists() => {
            average.required(errors, "must set either a target value for metric or a per-pod target");
        }
        "external" if value.exists() && average.exists() => {
            value.forbidden(errors, "may not set both a target value for metric and a per-pod target");
        }
        "pods" if !average.exists() => average.required(errors, "must specify a positive target averageValue"),
        "resource" | "containerResource" => match (percent.exists(), average.exists()) {
            (false, false) => {
                percent.required(errors, "must set either a target raw value or a target utilization");
            }
            (true, true) => average.forbidden(errors, "may not set both a target raw value and a target utilization"),
            _ => {}
        },
        _ => {}
    }
}

fn identifier(name: &Cursor<'_>, errors: &mut Errors) {
    if name.is_empty() {
        name.required(errors, "must specify a metric name");
    } else {
        name.invalid_all(errors, names::is_path_segment(name.str()));
    }
}

fn metric_target(target: &Cursor<'_>, errors: &mut Errors) {
    let kind = target.get("type");
    if kind.is_empty() {
        kind.required(errors, "must specify a metric target type");
    }
    if !matches!(kind.str(), "Utilization" | "Value" | "AverageValue") {
        kind.invalid(errors, "must be either Utilization, Value, or AverageValue");
    }
    for field in ["value", "averageValue"].map(|field| target.get(field)) {
        if quantity(field.value()).is_some_and(|amount| amount.is_zero() || amount.is_negative()) {
            field.invalid(errors, "must be positive");
        }
    }
    let percent = target.get("averageUtilization");
    if percent.exists() && percent.int() < 1 {
        percent.invalid(errors, "must be greater than 0");
    }
}
