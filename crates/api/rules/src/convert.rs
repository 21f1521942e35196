//! Conversion of kinds that are served in several versions or groups and stored in one: HPAs (stored as `v2`), Events
//! (stored as core `v1`) and kinds whose beta versions can be enabled. Most beta versions have the same fields as the
//! stored version.

use coracle_api_meta::{Gvk, ObjectExt, Value};
use coracle_api_schema::{Limits, builtin, decode_json};
use coracle_json::{Map, json};

use crate::edit::{ensure_object, object_mut, remove_field, set_default, set_field};
use crate::internal::to_internal;

/// Returns the group and version in which a kind is stored.
#[must_use]
pub fn storage_version(gvk: &Gvk) -> Gvk {
    match (gvk.group.as_str(), gvk.kind.as_str()) {
        ("autoscaling", "HorizontalPodAutoscaler") => Gvk::new("autoscaling", "v2", "HorizontalPodAutoscaler"),
        ("events.k8s.io", "Event") => Gvk::new("", "v1", "Event"),
        ("networking.k8s.io", "IPAddress" | "ServiceCIDR")
        | ("certificates.k8s.io", "ClusterTrustBundle" | "PodCertificateRequest")
        | ("storagemigration.k8s.io", "StorageVersionMigration")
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
    let current = from.gvk().unwrap_or_default();
    if current == *to {
        return;
    }
    match (current.kind.as_str(), current.version.as_str(), to.version.as_str()) {
        ("HorizontalPodAutoscaler", "v1", "v2") => autoscaler_to_v2(from),
        ("HorizontalPodAutoscaler", "v2", "v1") => autoscaler_to_v1(from),
        ("PodCertificateRequest", _, "v1") => {
            if let Some(spec) = object_mut(from, "spec") {
                ["pkixPublicKey", "proofOfPossession"].iter().for_each(|field| remove_field(spec, field));
            }
        }
        ("Event", ..) if current.group != to.group => convert_event(from, to.group.is_empty()),
        ("ResourceClaim" | "ResourceClaimTemplate" | "ResourceSlice", "v1beta1", _) => convert_dra(from, true),
        ("ResourceClaim" | "ResourceClaimTemplate" | "ResourceSlice", _, "v1beta1") => convert_dra(from, false),
        _ => {}
    }
    set_field(from, "apiVersion", to.api_version());
}

/// `autoscaling/v1` carries metrics, behavior and conditions in annotations.
const METRICS: &str = "autoscaling.alpha.kubernetes.io/metrics";
const BEHAVIOR: &str = "autoscaling.alpha.kubernetes.io/behavior";
const CONDITIONS: &str = "autoscaling.alpha.kubernetes.io/conditions";
const CURRENT: &str = "autoscaling.alpha.kubernetes.io/current-metrics";

fn take_annotation(object: &mut Value, name: &str) -> Option<Value> {
    let meta = ensure_object(object, "metadata")?;
    let annotations = meta.get_mut("annotations")?.as_object_mut()?;
    let found = annotations.shift_remove(name)?;
    if annotations.is_empty() {
        remove_field(meta, "annotations");
    }
    coracle_json::from_str(found.as_str()?).ok()
}

/// Decodes an annotation's value against the schema of the field it represents. Annotations are arbitrary client input,
/// so a value of the wrong shape is ignored.
fn decode_field(part: &str, field: &str, value: Value) -> Option<Value> {
    let object = json!({part: {field: value}}).to_string();
    let ty = builtin().kind(&Gvk::new("autoscaling", "v2", "HorizontalPodAutoscaler"));
    let decoded = decode_json(object.as_bytes(), Limits::default(), builtin(), ty).ok()?;
    decoded.value.at(&[part, field]).filter(|value| !value.is_null()).cloned()
}

/// Lowercases the first letter of each key: upstream serializes the behavior annotation with Go field names.
fn lowercase_keys(value: Value) -> Value {
    match value {
        Value::Array(items) => items.into_iter().map(lowercase_keys).collect(),
        Value::Object(fields) => {
            let lowercase = |name: String| {
                let mut chars = name.chars();
                chars.next().map(|first| first.to_lowercase().chain(chars).collect::<String>()).unwrap_or_default()
            };
            let non_null = fields.into_iter().filter(|(_, value)| !value.is_null());
            non_null.map(|(name, value)| (lowercase(name), lowercase_keys(value))).collect()
        }
        other => other,
    }
}

fn set_annotation(object: &mut Value, name: &str, value: &Value) {
    if let Some(meta) = ensure_object(object, "metadata")
        && let Some(annotations) = ensure_object(meta, "annotations")
    {
        set_field(annotations, name, value.to_string());
    }
}

/// Restores the `v1` annotations that represent `v2` status, discarding what the client sent for them.
pub(crate) fn preserve_hpa_status(new: &mut Value, old: &Value) {
    for name in [CONDITIONS, CURRENT] {
        take_annotation(new, name);
        if let Some(stored) = old.at(&["metadata", "annotations", name])
            && let Some(meta) = ensure_object(new, "metadata")
            && let Some(annotations) = ensure_object(meta, "annotations")
        {
            set_field(annotations, name, stored.clone());
        }
    }
}

fn is_cpu(metric: &Value) -> bool {
    metric.str_at(&["type"]) == "Resource" && metric.str_at(&["resource", "name"]) == "cpu"
}

/// Maps the `v1` field names of a metric to their `v2` paths.
type FieldMap = &'static [(&'static str, &'static [&'static str])];

const NAME: &[&str] = &["metric", "name"];
const SELECTOR: &[&str] = &["metric", "selector"];
/// Field mappings of metric targets, by metric source. Source: `pkg/apis/autoscaling/v1/conversion.go`.
const TARGETS: [(&str, FieldMap); 5] = [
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
const RESOURCE_TARGETS: FieldMap = &[
    ("name", &["name"]),
    ("targetAverageUtilization", &["target", "averageUtilization"]),
    ("targetAverageValue", &["target", "averageValue"]),
    ("container", &["container"]),
];
/// Field mappings of current metric values, by metric source.
const CURRENT_VALUES: [(&str, FieldMap); 5] = [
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
const RESOURCE_VALUES: FieldMap = &[
    ("name", &["name"]),
    ("currentAverageUtilization", &["current", "averageUtilization"]),
    ("currentAverageValue", &["current", "averageValue"]),
    ("container", &["container"]),
];

fn metrics_to_v1(metrics: &[Value], sources: &[(&str, FieldMap)]) -> Value {
    let convert_metric = |metric: &Value| {
        let mut out = json!({"type": metric.get("type")});
        for (kind, mapping) in sources.iter().filter(|(kind, _)| metric.get(kind).is_some_and(Value::is_object)) {
            let found = mapping.iter().filter_map(|(name, path)| Some((*name, metric.get(kind)?.at(path)?.clone())));
            let fields: Map<String, Value> = found.map(|(name, value)| (name.to_owned(), value)).collect();
            out[*kind] = fields.into();
            // The field is required in `v1`.
            if mapping.iter().any(|(name, _)| *name == "currentAverageUtilization") {
                set_default(&mut out[*kind], "currentAverageValue", "0");
            }
        }
        out
    };
    metrics.iter().map(convert_metric).collect()
}

fn metrics_to_v2(metrics: &Value, sources: &[(&str, FieldMap)]) -> Vec<Value> {
    let convert_metric = |metric: &Value| {
        let mut out = json!({"type": metric.get("type")});
        for (kind, mapping) in sources {
            let Some(old) = metric.get(kind).filter(|old| old.is_object()) else { continue };
            let mut new = json!({});
            for (name, path) in *mapping {
                if let Some(value) = old.get(name).filter(|value| !value.is_null()) {
                    let slot = path.iter().fold(&mut new, |slot, part| &mut slot[*part]);
                    *slot = value.clone();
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
                    remove_field(&mut new["target"], "value");
                }
                new["target"]["type"] = ty.into();
            }
            out[*kind] = new;
        }
        out
    };
    metrics.as_array().into_iter().flatten().map(convert_metric).collect()
}

fn cpu_metric(percent: i64) -> Value {
    let target = json!({"type": "Utilization", "averageUtilization": percent});
    json!({"type": "Resource", "resource": {"name": "cpu", "target": target}})
}

/// Default target CPU utilization. Source: `autoscaling.DefaultCPUUtilization`.
const CPU_PERCENT: i64 = 80;

/// Gives a `v1` HPA the default target and the annotations that it will have when it is read back.
pub(crate) fn complete_autoscaler_v1(object: &mut Value) {
    autoscaler_to_v2(object);
    autoscaler_to_v1(object);
}

fn autoscaler_to_v2(object: &mut Value) {
    let metrics = take_annotation(object, METRICS);
    let behavior = take_annotation(object, BEHAVIOR);
    let conditions = take_annotation(object, CONDITIONS);
    let current = take_annotation(object, CURRENT);
    if let Some(spec) = object_mut(object, "spec") {
        let utilization = spec.get("targetCPUUtilizationPercentage").and_then(Value::as_i64);
        remove_field(spec, "targetCPUUtilizationPercentage");
        let metrics = metrics.map(|metrics| metrics_to_v2(&metrics, &TARGETS));
        let metrics = metrics.and_then(|metrics| decode_field("spec", "metrics", metrics.into()));
        let mut merged = metrics.as_ref().and_then(Value::as_array).cloned().unwrap_or_default();
        merged.extend(utilization.map(cpu_metric));
        if merged.is_empty() {
            merged.push(cpu_metric(CPU_PERCENT));
        }
        set_field(spec, "metrics", merged);
        let behavior = behavior.map(lowercase_keys);
        if let Some(behavior) = behavior.and_then(|behavior| decode_field("spec", "behavior", behavior)) {
            set_field(spec, "behavior", behavior);
        }
    }
    if let Some(status) = object_mut(object, "status") {
        let utilization = status.get("currentCPUUtilizationPercentage").and_then(Value::as_i64);
        remove_field(status, "currentCPUUtilizationPercentage");
        // The annotation takes precedence: it lists all metrics, not only CPU.
        let current = current.map(|current| metrics_to_v2(&current, &CURRENT_VALUES));
        let merged =
            current.and_then(|current| decode_field("status", "currentMetrics", current.into())).or_else(|| {
                let cpu = json!({"name": "cpu", "current": {"averageUtilization": utilization?}});
                Some(json!([{"type": "Resource", "resource": cpu}]))
            });
        set_field(status, "currentMetrics", merged.unwrap_or_default());
        if let Some(conditions) = conditions.and_then(|conditions| decode_field("status", "conditions", conditions)) {
            set_field(status, "conditions", conditions);
        }
    }
}

fn autoscaler_to_v1(object: &mut Value) {
    for name in [METRICS, BEHAVIOR, CONDITIONS, CURRENT] {
        take_annotation(object, name);
    }
    let mut annotations: Vec<(&str, Value)> = Vec::new();
    if let Some(spec) = object_mut(object, "spec") {
        let metrics = spec.get("metrics").and_then(Value::as_array).cloned().unwrap_or_default();
        remove_field(spec, "metrics");
        let percent = |metric: &Value| {
            metric.at(&["resource", "target", "averageUtilization"]).filter(|_| is_cpu(metric)).cloned()
        };
        if let Some(percent) = metrics.iter().find_map(percent) {
            set_field(spec, "targetCPUUtilizationPercentage", percent);
        }
        let others: Vec<Value> = metrics.into_iter().filter(|metric| percent(metric).is_none()).collect();
        if !others.is_empty() {
            annotations.push((METRICS, metrics_to_v1(&others, &TARGETS)));
        }
        if let Some(behavior) = spec.get("behavior").filter(|behavior| behavior.is_object()).cloned() {
            // Upstream serializes its internal type.
            annotations.push((BEHAVIOR, to_internal("autoscaling.v2.HorizontalPodAutoscalerBehavior", &behavior)));
        }
        remove_field(spec, "behavior");
    }
    if let Some(status) = object_mut(object, "status") {
        let metrics = status.get("currentMetrics").and_then(Value::as_array).cloned().unwrap_or_default();
        remove_field(status, "currentMetrics");
        // Optional in v2 only.
        set_default(status, "currentReplicas", 0);
        let cpu = metrics.iter().find(|metric| is_cpu(metric));
        if let Some(percent) = cpu.and_then(|metric| metric.at(&["resource", "current", "averageUtilization"])) {
            set_field(status, "currentCPUUtilizationPercentage", percent.clone());
        }
        if !metrics.is_empty() {
            annotations.push((CURRENT, metrics_to_v1(&metrics, &CURRENT_VALUES)));
        }
        if let Some(conditions) = status.get("conditions").filter(|list| list.is_array()).cloned() {
            annotations.push((CONDITIONS, conditions));
        }
        remove_field(status, "conditions");
    }
    for (name, value) in annotations {
        set_annotation(object, name, &value);
    }
}

/// Converts DRA objects from or to `v1beta1`, where a request has the fields of `exactly` inline and a device nests its
/// fields under `basic`.
fn convert_dra(object: &mut Value, from_beta: bool) {
    let Some(mut spec) = object_mut(object, "spec") else { return };
    let slice = spec.get("devices").is_some_and(Value::is_array);
    if spec.get("spec").is_some() {
        let Some(inner) = object_mut(spec, "spec") else { return };
        spec = inner;
    }
    let list =
        if slice { spec.get_mut("devices") } else { spec.get_mut("devices").and_then(|all| all.get_mut("requests")) };
    let (nested, name_field) = if slice { ("basic", "name") } else { ("exactly", "name") };
    for item in list.and_then(Value::as_array_mut).into_iter().flatten().filter_map(Value::as_object_mut) {
        if item.contains_key("firstAvailable") {
            continue;
        }
        // Later versions flatten the devices of slices and nest the requests of claims.
        if from_beta == slice {
            if let Some(Value::Object(fields)) = item.shift_remove(nested) {
                item.extend(fields);
            }
        } else {
            let name = item.shift_remove(name_field);
            let fields = std::mem::take(item);
            item.extend(name.map(|name| (name_field.to_owned(), name)));
            item.insert(nested.to_owned(), Value::Object(fields));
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

fn convert_event(event: &mut Value, to_core: bool) {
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
    fn events_round_trip() {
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
    fn dra_objects_round_trip() {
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
    fn autoscalers_round_trip() {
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
        let annotation = object["metadata"]["annotations"][METRICS].as_str().expect("metrics");
        let first = r#"[{"type":"Resource","resource":{"name":"memory","targetAverageUtilization":70}}"#;
        assert!(annotation.starts_with(first), "{annotation}");
        let behavior = r#"{"ScaleUp":null,"ScaleDown":{"StabilizationWindowSeconds":5,"SelectPolicy":null,"Policies":null,"Tolerance":null}}"#;
        assert_eq!(object["metadata"]["annotations"][BEHAVIOR], behavior);
        convert(&mut object, &Gvk::new("autoscaling", "v2", "HorizontalPodAutoscaler"));
        assert_eq!(object, v2, "the round trip adds nothing");
        let mut bare =
            json!({"apiVersion": "autoscaling/v1", "kind": "HorizontalPodAutoscaler", "spec": {"maxReplicas": 3}});
        convert(&mut bare, &Gvk::new("autoscaling", "v2", "HorizontalPodAutoscaler"));
        assert_eq!(bare["spec"]["metrics"], json!([cpu_metric(80)]));
    }

    #[test]
    fn ignores_malformed_autoscaler_annotations() {
        let to_v2 = |annotations: Value| {
            let mut object = json!({"apiVersion": "autoscaling/v1", "kind": "HorizontalPodAutoscaler",
                "metadata": {"annotations": annotations}, "spec": {"maxReplicas": 3}, "status": {}});
            convert(&mut object, &Gvk::new("autoscaling", "v2", "HorizontalPodAutoscaler"));
            object
        };
        let baseline = to_v2(json!({}));
        let malformed =
            json!({METRICS: r#"[{"type": 1}]"#, BEHAVIOR: r#"{"scaleUp": "x"}"#, CONDITIONS: "[1]", CURRENT: "7"});
        let object = to_v2(malformed);
        assert_eq!((&object["spec"], &object["status"]["conditions"]), (&baseline["spec"], &Value::Null));
        let object = to_v2(json!({BEHAVIOR: r#"{"ScaleUp": {"SelectPolicy": "Max", "Policies": null}}"#}));
        assert_eq!(object["spec"]["behavior"]["scaleUp"]["selectPolicy"], "Max");
    }
}
