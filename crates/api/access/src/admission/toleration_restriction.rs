//! PodTolerationRestriction: applies a namespace's default tolerations and enforces its whitelist.
//! Source: `plugin/pkg/admission/podtolerationrestriction`.

use coracle_api_meta::{Gvr, ObjectExt as _, Status, Value};
use coracle_json::json;

use super::plugins::Settings;
use super::quota::is_best_effort;
use super::{Lookup, Operation, Request, list, set, tolerations};

const DEFAULT: &str = "scheduler.alpha.kubernetes.io/defaultTolerations";
const ALLOWED: &str = "scheduler.alpha.kubernetes.io/tolerationsWhitelist";
const MEMORY_PRESSURE: &str = "node.kubernetes.io/memory-pressure";

/// Returns true if all fields of a toleration have the right type. A non-string key would be read as empty, which
/// matches every taint.
#[must_use]
pub fn is_toleration(value: &Value) -> bool {
    let is_string = |field: &str| matches!(value[field], Value::Null | Value::String(_));
    let seconds = &value["tolerationSeconds"];
    value.is_object()
        && ["key", "operator", "value", "effect"].into_iter().all(is_string)
        && (seconds.is_null() || seconds.as_i64().is_some())
}

fn internal_error(reason: impl Into<String>) -> Status {
    // Upstream returns a plain error, which becomes a 500.
    Status::failure(500, "", reason)
}

/// Parses the tolerations in a namespace annotation. Returns `None` if the annotation is absent.
fn namespace_tolerations(request: &Request<'_>, lookup: &dyn Lookup, key: &str) -> Result<Option<Vec<Value>>, Status> {
    let missing = || Status::not_found(&Gvr::new("", "v1", "namespaces"), request.namespace);
    let namespace = lookup.find("", "namespaces", "", request.namespace).ok_or_else(missing)?;
    match namespace.annotation(key) {
        None => Ok(None),
        Some("") => Ok(Some(Vec::new())),
        Some(text) => match coracle_json::from_str(text) {
            Ok(Value::Array(all)) if all.iter().all(is_toleration) => Ok(Some(all)),
            Ok(Value::Null) => Ok(Some(Vec::new())),
            Ok(_) => Err(internal_error("json: cannot unmarshal the annotation into a list of tolerations")),
            Err(error) => Err(internal_error(error.to_string())),
        },
    }
}

pub(super) fn mutate(
    request: &Request<'_>,
    pod: &mut Value,
    lookup: &dyn Lookup,
    settings: &Settings,
) -> Result<(), Status> {
    if !request.is("", "pods") || !request.is_write() {
        return Ok(());
    }
    let mut added = Vec::new();
    if request.operation == Operation::Create {
        added =
            namespace_tolerations(request, lookup, DEFAULT)?.unwrap_or_else(|| settings.tolerations.default.clone());
    }
    if !is_best_effort(pod) {
        added.push(json!({"key": MEMORY_PRESSURE, "operator": "Exists", "effect": "NoSchedule"}));
    }
    if !added.is_empty() {
        let existing: Vec<Value> = list(pod, &["spec", "tolerations"]).cloned().collect();
        let merged = tolerations::merge(&existing, &added);
        if let Some(spec) = pod.get_mut("spec") {
            set(spec, "tolerations", merged);
        }
    }
    validate(request, pod, lookup, settings)
}

pub(super) fn validate(
    request: &Request<'_>,
    pod: &Value,
    lookup: &dyn Lookup,
    settings: &Settings,
) -> Result<(), Status> {
    let mut existing = list(pod, &["spec", "tolerations"]).peekable();
    if !request.is("", "pods") || !request.is_write() || existing.peek().is_none() {
        return Ok(());
    }
    let (allowed, scope) = match namespace_tolerations(request, lookup, ALLOWED)? {
        Some(allowed) => (allowed, "namespace"),
        None => (settings.tolerations.allowed.clone(), "cluster"),
    };
    if allowed.is_empty()
        || existing.all(|existing| allowed.iter().any(|allowed| tolerations::includes(allowed, existing)))
    {
        return Ok(());
    }
    Err(internal_error(format!(
        "pod tolerations (possibly merged with namespace default tolerations) conflict with its {scope} whitelist"
    )))
}

#[cfg(test)]
mod tests {
    use super::super::testing::{Cluster, Write};
    use super::*;
    use crate::admission::{Plugin, Settings};

    /// Admits a pod under the given cluster defaults, namespace defaults and whitelist, and checks its tolerations.
    fn check(
        pod: &Value,
        cluster: &Value,
        namespace: Option<&Value>,
        allowed: Option<&Value>,
        expected: Result<&Value, &str>,
    ) {
        let mut annotations = json!({});
        for (key, value) in [(DEFAULT, namespace), (ALLOWED, allowed)] {
            if let Some(value) = value {
                annotations[key] = value.to_string().into();
            }
        }
        let objects = [("namespaces", json!({"metadata": {"name": "n", "annotations": annotations}}))];
        let mut settings = Settings::default();
        settings
            .select_plugins(
                &[Plugin::PodTolerationRestriction.name().to_owned()],
                &["DefaultTolerationSeconds".to_owned()],
            )
            .expect("known plugins");
        settings.tolerations.default = cluster.as_array().cloned().unwrap_or_default();
        settings.tolerations.allowed = vec![toleration("cluster")];
        let found = Write::create("", "pods").run_with(&Cluster::with(&objects), pod, &settings);
        let found = found.map(|(pod, _)| pod["spec"]["tolerations"].clone()).map_err(|status| status.message);
        assert_eq!(found.as_ref().map_err(String::as_str), expected);
    }

    fn toleration(value: &str) -> Value {
        json!({"key": "k", "operator": "Equal", "value": value, "effect": "NoSchedule"})
    }

    fn pod(tolerations: &Value, resources: Value) -> Value {
        json!({"metadata": {"name": "p", "namespace": "n"}, "spec": {"tolerations": tolerations, "containers": [{"name": "c", "resources": resources}]}})
    }

    #[test]
    fn namespace_settings_override_cluster_settings() {
        let none = json!([]);
        let bare = pod(&none, json!({}));
        let single = |value| json!([toleration(value)]);
        check(&bare, &single("cluster"), None, None, Ok(&single("cluster")));
        check(&bare, &single("cluster"), Some(&none), None, Ok(&none));
        check(&bare, &none, Some(&single("a")), Some(&none), Ok(&single("a")));
        check(
            &pod(&single("b"), json!({})),
            &none,
            Some(&single("a")),
            Some(&none),
            Ok(&json!([toleration("b"), toleration("a")])),
        );
        let rejected = |scope| {
            format!(
                "pod tolerations (possibly merged with namespace default tolerations) conflict with its {scope} whitelist"
            )
        };
        check(&bare, &none, Some(&single("a")), Some(&single("b")), Err(&rejected("namespace")));
        check(&pod(&single("b"), json!({})), &none, None, None, Err(&rejected("cluster")));
    }

    #[test]
    fn non_best_effort_pods_tolerate_memory_pressure() {
        let pressure = json!([{"key": MEMORY_PRESSURE, "operator": "Exists", "effect": "NoSchedule"}]);
        let burstable = pod(&json!([]), json!({"requests": {"cpu": "1"}}));
        check(&burstable, &json!([]), None, Some(&json!([])), Ok(&pressure));
    }
}
