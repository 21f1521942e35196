//! Conversion of kinds that are served in several versions or groups and stored in one: HPAs (stored as `v2`), Events
//! (stored as core `v1`) and kinds whose beta versions can be enabled. Most beta versions have the same fields as the
//! stored version.

use coracle_api_meta::{Gvk, ObjectExt, Value};
use coracle_api_schema::{Limits, builtin, decode_json};
use coracle_json::{Map, json};

use crate::edit::{fill, make, object, put, remove};
use crate::internal::of_type;

/// Returns the group and version in which a kind is stored.
#[must_use]
pub fn storage_version(gvk: &Gvk) -> Gvk {
    match (gvk.group.as_str(), gvk.kind.as_str()) {
        ("autoscaling", "HorizontalPodAutoscaler") => Gvk::new("autoscaling", "v2", "HorizontalPodAutoscaler"),
        ("events.k8s.io", "Event") => Gvk::new("", "v1", "Event"),
        ("networking.k8s.io", "IPAddress" | "ServiceCIDR")
        | ("storage.k8s.io", "VolumeAttributesClass")
        | ("admissionregistration.k8s.io", "MutatingAdmissionPolicy" | "MutatingAdmissionPolicyBinding")
        | ("resource.k8s.io", "DeviceClass" | "ResourceClaim" | "ResourceClaimTemplate" | "ResourceSlice") => {
            Gvk { version: "v1".to_owned(), ..gvk.clone() }
        }
        ("resource.k8s.io", "DeviceTaintRule") => Gvk { version: "v1beta2".to_owned(), ..gvk.clone() },
        ("coordination.k8s.io", "LeaseCandidate") => Gvk { version: "v1beta1".to_owned(), ..gvk.clone() },
        _ => gvk.clone(),
    }
}

/// Converts an object in place to `to`, another version of the same kind.
pub fn convert(from: &mut Value, to: &Gvk) {
    let have = from.gvk().unwrap_or_default();
    if have == *to {
        return;
    }
    match (have.kind.as_str(), have.version.as_str(), to.version.as_str()) {
        ("HorizontalPodAutoscaler", "v1", "v2") => autoscaler_to_v2(from),
        ("HorizontalPodAutoscaler", "v2", "v1") => autoscaler_to_v1(from),
        ("Event", ..) if have.group != to.group => event(from, to.group.is_empty()),
        ("ResourceClaim" | "ResourceClaimTemplate" | "ResourceSlice", "v1beta1", _) => devices(from, true),
        ("ResourceClaim" | "ResourceClaimTemplate" | "ResourceSlice", _, "v1beta1") => devices(from, false),
        _ => {}
    }
    put(from, "apiVersion", to.api_version());
}

/// `autoscaling/v1` carries metrics, behavior and conditions in annotations.
const METRICS: &str = "autoscaling.alpha.kubernetes.io/metrics";
const BEHAVIOR: &str = "autoscaling.alpha.kubernetes.io/behavior";
const CONDITIONS: &str = "autoscaling.alpha.kubernetes.io/conditions";
const CURRENT: &str = "autoscaling.alpha.kubernetes.io/current-metrics";

fn take_annotation(object: &mut Value, name: &str) -> Option<Value> {
    let meta = make(object, "metadata")?;
    let annotations = meta.get_mut("annotations")?.as_object_mut()?;
    let found = annotations.shift_remove(name)?;
    if annotations.is_empty() {
        remove(meta, "annotations");
    }
    coracle_json::from_str(found.as_str()?).ok()
}

/// Decodes an annotation's value against the schema of the field it represents. Annotations are arbitrary client input,
/// so a value of the wrong shape is ignored.
fn well_formed(part: &str, field: &str, value: Value) -> Option<Value> {
    let object = json!({part: {field: value}}).to_string();
    let ty = builtin().kind(&Gvk::new("autoscaling", "v2", "HorizontalPodAutoscaler"));
    let decoded = decode_json(object.as_bytes(), Limits::default(), builtin(), ty).ok()?;
    decoded.value.at(&[part, field]).filter(|value| !value.is_null()).cloned()
}

/// Lowercases the first letter of each key: upstream serializes the behavior annotation with Go field names.
fn with_small_names(value: Value) -> Value {
    match value {
        Value::Array(items) => items.into_iter().map(with_small_names).collect(),
        Value::Object(fields) => {
            let small = |name: String| {
                let mut letters = name.chars();
                letters.next().map(|first| first.to_lowercase().chain(letters).collect::<String>()).unwrap_or_default()
            };
            let said = fields.into_iter().filter(|(_, value)| !value.is_null());
            said.map(|(name, value)| (small(name), with_small_names(value))).collect()
        }
        other => other,
    }
}

fn set_annotation(object: &mut Value, name: &str, value: &Value) {
    if let Some(meta) = make(object, "metadata")
        && let Some(annotations) = make(meta, "annotations")
    {
        put(annotations, name, value.to_string());
    }
}

/// Restores the `v1` annotations that represent `v2` status, discarding what the client sent for them.
pub(crate) fn keep_status_of_autoscaler(new: &mut Value, old: &Value) {
    for name in [CONDITIONS, CURRENT] {
        take_annotation(new, name);
        if let Some(shown) = old.at(&["metadata", "annotations", name])
            && let Some(meta) = make(new, "metadata")
            && let Some(annotations) = make(meta, "annotations")
        {
            put(annotations, name, shown.clone());
        }
    }
}

fn is_cpu(metric: &Value) -> bool {
    metric.str_at(&["type"]) == "Resource" && metric.str_at(&["resource", "name"]) == "cpu"
}

/// Maps the `v1` field names of a metric to their `v2` paths.
type Parts = &'static [(&'static str, &'static [&'static str])];

const NAME: &[&str] = &["metric", "name"];
const SELECTOR: &[&str] = &["metric", "selector"];
/// Field mappings of metric targets, by metric source. Source: `pkg/apis/autoscaling/v1/conversion.go`.
const TARGETS: [(&str, Parts); 5] = [
    ("resource", RESOURCE_TARGETS),
    ("containerResource", RESOURCE_TARGETS),
    ("pods", &[("metricName", NAME), ("targetAverageValue", &["target", "averageValue"]), ("selector", SELECTOR)]),
    (
        "object",
        &[
            ("target", &["describedObject"]),
            ("metricName", NAME),
            ("targetValue", &["target", "value"]),
            ("selector", SELECTOR),
            ("averageValue", &["target", "averageValue"]),
        ],
    ),
    (
        "external",
        &[
            ("metricName", NAME),
            ("metricSelector", SELECTOR),
            ("targetValue", &["target", "value"]),
            ("targetAverageValue", &["target", "averageValue"]),
        ],
    ),
];
const RESOURCE_TARGETS: Parts = &[
    ("name", &["name"]),
    ("targetAverageUtilization", &["target", "averageUtilization"]),
    ("targetAverageValue", &["target", "averageValue"]),
    ("container", &["container"]),
];
/// Field mappings of current metric values, by metric source.
const CURRENT_VALUES: [(&str, Parts); 5] = [
    ("resource", RESOURCE_VALUES),
    ("containerResource", RESOURCE_VALUES),
    ("pods", &[("metricName", NAME), ("currentAverageValue", &["current", "averageValue"]), ("selector", SELECTOR)]),
    (
        "object",
        &[
            ("target", &["describedObject"]),
            ("metricName", NAME),
            ("currentValue", &["current", "value"]),
            ("selector", SELECTOR),
            ("averageValue", &["current", "averageValue"]),
        ],
    ),
    (
        "external",
        &[
            ("metricName", NAME),
            ("metricSelector", SELECTOR),
            ("currentValue", &["current", "value"]),
            ("currentAverageValue", &["current", "averageValue"]),
        ],
    ),
];
const RESOURCE_VALUES: Parts = &[
    ("name", &["name"]),
    ("currentAverageUtilization", &["current", "averageUtilization"]),
    ("currentAverageValue", &["current", "averageValue"]),
    ("container", &["container"]),
];

fn metrics_to_v1(metrics: &[Value], kinds: &[(&str, Parts)]) -> Value {
    let one = |metric: &Value| {
        let mut out = json!({"type": metric.get("type")});
        for (kind, parts) in kinds.iter().filter(|(kind, _)| metric.get(kind).is_some_and(Value::is_object)) {
            let found = parts.iter().filter_map(|(name, path)| Some((*name, metric.get(kind)?.at(path)?.clone())));
            let fields: Map<String, Value> = found.map(|(name, value)| (name.to_owned(), value)).collect();
            out[*kind] = fields.into();
        }
        out
    };
    metrics.iter().map(one).collect()
}

fn metrics_to_v2(metrics: &Value, kinds: &[(&str, Parts)]) -> Vec<Value> {
    let one = |metric: &Value| {
        let mut out = json!({"type": metric.get("type")});
        for (kind, parts) in kinds {
            let Some(old) = metric.get(kind).filter(|old| old.is_object()) else { continue };
            let mut new = json!({});
            for (name, path) in *parts {
                if let Some(value) = old.get(name).filter(|value| !value.is_null()) {
                    let place = path.iter().fold(&mut new, |place, part| &mut place[*part]);
                    *place = value.clone();
                }
            }
            if let Some(target) = new.get("target").filter(|target| target.is_object()) {
                let has = |field: &str| target.get(field).is_some();
                let ty = match () {
                    () if has("averageUtilization") => "Utilization",
                    () if has("value") && !has("averageValue") => "Value",
                    () => "AverageValue",
                };
                // The field is required in `v1`, so zero means unset.
                if *kind == "object" && has("averageValue") && target["value"] == "0" {
                    remove(&mut new["target"], "value");
                }
                new["target"]["type"] = ty.into();
            }
            out[*kind] = new;
        }
        out
    };
    metrics.as_array().into_iter().flatten().map(one).collect()
}

fn cpu(percent: i64) -> Value {
    let target = json!({"type": "Utilization", "averageUtilization": percent});
    json!({"type": "Resource", "resource": {"name": "cpu", "target": target}})
}

/// Default target CPU utilization. Source: `autoscaling.DefaultCPUUtilization`.
const CPU_PERCENT: i64 = 80;

fn autoscaler_to_v2(object_: &mut Value) {
    let metrics = take_annotation(object_, METRICS);
    let behavior = take_annotation(object_, BEHAVIOR);
    let conditions = take_annotation(object_, CONDITIONS);
    let current = take_annotation(object_, CURRENT);
    if let Some(spec) = object(object_, "spec") {
        let utilization = spec.get("targetCPUUtilizationPercentage").and_then(Value::as_i64);
        remove(spec, "targetCPUUtilizationPercentage");
        let metrics = metrics.map(|metrics| metrics_to_v2(&metrics, &TARGETS));
        let metrics = metrics.and_then(|metrics| well_formed("spec", "metrics", metrics.into()));
        let mut all = metrics.as_ref().and_then(Value::as_array).cloned().unwrap_or_default();
        all.extend(utilization.map(cpu));
        if all.is_empty() {
            all.push(cpu(CPU_PERCENT));
        }
        put(spec, "metrics", all);
        let behavior = behavior.map(with_small_names);
        if let Some(behavior) = behavior.and_then(|behavior| well_formed("spec", "behavior", behavior)) {
            put(spec, "behavior", behavior);
        }
    }
    if let Some(status) = object(object_, "status") {
        let utilization = status.get("currentCPUUtilizationPercentage").and_then(Value::as_i64);
        remove(status, "currentCPUUtilizationPercentage");
        // The annotation takes precedence: it lists all metrics, not only CPU.
        let current = current.map(|current| metrics_to_v2(&current, &CURRENT_VALUES));
        let all = current.and_then(|current| well_formed("status", "currentMetrics", current.into())).or_else(|| {
            let cpu = json!({"name": "cpu", "current": {"averageUtilization": utilization?}});
            Some(json!([{"type": "Resource", "resource": cpu}]))
        });
        put(status, "currentMetrics", all.unwrap_or_default());
        if let Some(conditions) = conditions.and_then(|conditions| well_formed("status", "conditions", conditions)) {
            put(status, "conditions", conditions);
        }
    }
}

fn autoscaler_to_v1(object_: &mut Value) {
    for name in [METRICS, BEHAVIOR, CONDITIONS, CURRENT] {
        take_annotation(object_, name);
    }
    let mut annotations: Vec<(&str, Value)> = Vec::new();
    if let Some(spec) = object(object_, "spec") {
        let metrics = spec.get("metrics").and_then(Value::as_array).cloned().unwrap_or_default();
        remove(spec, "metrics");
        let percent = |metric: &Value| {
            metric.at(&["resource", "target", "averageUtilization"]).filter(|_| is_cpu(metric)).cloned()
        };
        if let Some(percent) = metrics.iter().find_map(percent) {
            put(spec, "targetCPUUtilizationPercentage", percent);
        }
        let others: Vec<Value> = metrics.into_iter().filter(|metric| percent(metric).is_none()).collect();
        if !others.is_empty() {
            annotations.push((METRICS, metrics_to_v1(&others, &TARGETS)));
        }
        if let Some(behavior) = spec.get("behavior").filter(|behavior| behavior.is_object()).cloned() {
            // Upstream serializes its internal type.
            annotations.push((BEHAVIOR, of_type("autoscaling.v2.HorizontalPodAutoscalerBehavior", &behavior)));
        }
        remove(spec, "behavior");
    }
    if let Some(status) = object(object_, "status") {
        let metrics = status.get("currentMetrics").and_then(Value::as_array).cloned().unwrap_or_default();
        remove(status, "currentMetrics");
        // Optional in v2 only.
        fill(status, "currentReplicas", 0);
        let cpu = metrics.iter().find(|metric| is_cpu(metric));
        if let Some(percent) = cpu.and_then(|metric| metric.at(&["resource", "current", "averageUtilization"])) {
            put(status, "currentCPUUtilizationPercentage", percent.clone());
        }
        if !metrics.is_empty() {
            annotations.push((CURRENT, metrics_to_v1(&metrics, &CURRENT_VALUES)));
        }
        if let Some(conditions) = status.get("conditions").filter(|list| list.is_array()).cloned() {
            annotations.push((CONDITIONS, conditions));
        }
        remove(status, "conditions");
    }
    for (name, value) in annotations {
        set_annotation(object_, name, &value);
    }
}

/// Converts DRA objects from or to `v1beta1`, where a request has the fields of `exactly` inline and a device nests its
/// fields under `basic`.
fn devices(object_: &mut Value, from_beta: bool) {
    let Some(mut spec) = object(object_, "spec") else { return };
    let slice = spec.get("devices").is_some_and(Value::is_array);
    if spec.get("spec").is_some() {
        let Some(inner) = object(spec, "spec") else { return };
        spec = inner;
    }
    let list =
        if slice { spec.get_mut("devices") } else { spec.get_mut("devices").and_then(|all| all.get_mut("requests")) };
    let (inside, own) = if slice { ("basic", "name") } else { ("exactly", "name") };
    for item in list.and_then(Value::as_array_mut).into_iter().flatten().filter_map(Value::as_object_mut) {
        if item.contains_key("firstAvailable") {
            continue;
        }
        // Later versions flatten the devices of slices and nest the requests of claims.
        if from_beta == slice {
            if let Some(Value::Object(fields)) = item.shift_remove(inside) {
                item.extend(fields);
            }
        } else {
            let name = item.shift_remove(own);
            let fields = std::mem::take(item);
            item.extend(name.map(|name| (own.to_owned(), name)));
            item.insert(inside.to_owned(), Value::Object(fields));
        }
    }
}

/// Renamed Event fields: the core name and the name in `events.k8s.io`.
const EVENT_FIELDS: [(&str, &str); 7] = [
    ("involvedObject", "regarding"),
    ("message", "note"),
    ("source", "deprecatedSource"),
    ("firstTimestamp", "deprecatedFirstTimestamp"),
    ("lastTimestamp", "deprecatedLastTimestamp"),
    ("count", "deprecatedCount"),
    ("reportingComponent", "reportingController"),
];

fn event(event: &mut Value, to_core: bool) {
    let Some(fields) = event.as_object_mut() else { return };
    let old = std::mem::take(fields);
    let mut new = Map::new();
    for (key, value) in old {
        let renamed = EVENT_FIELDS.iter().find_map(|(core, other)| {
            if to_core { (*other == key).then_some(*core) } else { (*core == key).then_some(*other) }
        });
        new.insert(renamed.map_or(key, str::to_owned), value);
    }
    *fields = new;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn events_and_back() {
        let core =
            json!({"apiVersion": "v1", "kind": "Event", "involvedObject": {"name": "a"}, "message": "m", "count": 2});
        let mut event = core.clone();
        convert(&mut event, &Gvk::new("events.k8s.io", "v1", "Event"));
        assert_eq!(event["regarding"]["name"], "a");
        assert_eq!(event["note"], "m");
        convert(&mut event, &Gvk::new("", "v1", "Event"));
        assert_eq!(event, core);
    }

    #[test]
    fn devices_and_back() {
        let beta = json!({"apiVersion": "resource.k8s.io/v1beta1", "kind": "ResourceClaim", "spec": {"devices": {"requests": [
            {"name": "a", "deviceClassName": "gpu"}, {"name": "b", "firstAvailable": [{"name": "c"}]}]}}});
        let mut claim = beta.clone();
        convert(&mut claim, &Gvk::new("resource.k8s.io", "v1", "ResourceClaim"));
        let first = json!({"name": "a", "exactly": {"deviceClassName": "gpu"}});
        assert_eq!(claim["spec"]["devices"]["requests"][0], first);
        convert(&mut claim, &Gvk::new("resource.k8s.io", "v1beta1", "ResourceClaim"));
        assert_eq!(claim, beta);
        let beta = json!({"apiVersion": "resource.k8s.io/v1beta1", "kind": "ResourceSlice", "spec": {"devices": [
            {"name": "a", "basic": {"attributes": {"x": {"int": 1}}}}]}});
        let mut slice = beta.clone();
        convert(&mut slice, &Gvk::new("resource.k8s.io", "v1", "ResourceSlice"));
        assert_eq!(slice["spec"]["devices"][0], json!({"name": "a", "attributes": {"x": {"int": 1}}}));
        convert(&mut slice, &Gvk::new("resource.k8s.io", "v1beta1", "ResourceSlice"));
        assert_eq!(slice, beta);
    }

    #[test]
    fn autoscalers_and_back() {
        let v1 = json!({"apiVersion": "autoscaling/v1", "kind": "HorizontalPodAutoscaler", "metadata": {"name": "a"},
            "spec": {"maxReplicas": 3, "targetCPUUtilizationPercentage": 50}, "status": {"desiredReplicas": 0}});
        let mut object = v1.clone();
        convert(&mut object, &Gvk::new("autoscaling", "v2", "HorizontalPodAutoscaler"));
        assert_eq!(object["spec"]["metrics"][0]["resource"]["target"]["averageUtilization"], 50);
        convert(&mut object, &Gvk::new("autoscaling", "v1", "HorizontalPodAutoscaler"));
        assert_eq!(object["spec"], v1["spec"]);
        let target = |field: &str, value: Value| json!({"type": if field == "averageUtilization" { "Utilization" } else if field == "value" { "Value" } else { "AverageValue" }, field: value});
        let metric = json!({"name": "m", "selector": {"matchLabels": {"a": "b"}}});
        let v2 = json!({"apiVersion": "autoscaling/v2", "kind": "HorizontalPodAutoscaler", "metadata": {"name": "a"},
            "spec": {"maxReplicas": 3, "behavior": {"scaleDown": {"stabilizationWindowSeconds": 5}}, "metrics": [
                {"type": "Resource", "resource": {"name": "memory", "target": target("averageUtilization", 70.into())}},
                {"type": "Pods", "pods": {"metric": metric, "target": target("averageValue", "1k".into())}},
                {"type": "Object", "object": {"describedObject": {"kind": "Service", "name": "s"}, "metric": metric,
                    "target": target("value", "5".into())}},
                {"type": "External", "external": {"metric": metric, "target": target("averageValue", "2".into())}}]}});
        let mut object = v2.clone();
        convert(&mut object, &Gvk::new("autoscaling", "v1", "HorizontalPodAutoscaler"));
        let shown = object["metadata"]["annotations"][METRICS].as_str().expect("metrics");
        let first = r#"[{"type":"Resource","resource":{"name":"memory","targetAverageUtilization":70}}"#;
        assert!(shown.starts_with(first), "{shown}");
        let behavior = r#"{"ScaleUp":null,"ScaleDown":{"StabilizationWindowSeconds":5,"SelectPolicy":null,"Policies":null,"Tolerance":null}}"#;
        assert_eq!(object["metadata"]["annotations"][BEHAVIOR], behavior);
        convert(&mut object, &Gvk::new("autoscaling", "v2", "HorizontalPodAutoscaler"));
        assert_eq!(object, v2, "nothing is added");
        let mut bare =
            json!({"apiVersion": "autoscaling/v1", "kind": "HorizontalPodAutoscaler", "spec": {"maxReplicas": 3}});
        convert(&mut bare, &Gvk::new("autoscaling", "v2", "HorizontalPodAutoscaler"));
        assert_eq!(bare["spec"]["metrics"], json!([cpu(80)]));
    }

    #[test]
    fn annotations_of_autoscalers_have_the_shape_of_fields() {
        let to_v2 = |annotations: Value| {
            let mut object = json!({"apiVersion": "autoscaling/v1", "kind": "HorizontalPodAutoscaler",
                "metadata": {"annotations": annotations}, "spec": {"maxReplicas": 3}, "status": {}});
            convert(&mut object, &Gvk::new("autoscaling", "v2", "HorizontalPodAutoscaler"));
            object
        };
        let plain = to_v2(json!({}));
        let odd =
            json!({METRICS: r#"[{"type": 1}]"#, BEHAVIOR: r#"{"scaleUp": "x"}"#, CONDITIONS: "[1]", CURRENT: "7"});
        let object = to_v2(odd);
        assert_eq!((&object["spec"], &object["status"]["conditions"]), (&plain["spec"], &Value::Null));
        let object = to_v2(json!({BEHAVIOR: r#"{"ScaleUp": {"SelectPolicy": "Max", "Policies": null}}"#}));
        assert_eq!(object["spec"]["behavior"]["scaleUp"]["selectPolicy"], "Max");
    }
}
