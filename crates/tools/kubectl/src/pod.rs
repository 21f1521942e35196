//! Resolves an argument such as `web-1`, `pod/web-1` or `deployment/web` to a pod and container.
//! Source: `kubectl/pkg/polymorphichelpers` and `kubectl/pkg/cmd/util/podcmd`.

use anyhow::{Result, anyhow, bail};
use coracle_api_meta::{Gvr, Value, object::ObjectExt as _};
use coracle_client::{DynamicApi, ListParams};

use super::connection::Connection;
use super::discovery::Discovery;
use crate::kubectl_error;

/// The selected pod and the number of candidates.
pub struct SelectedPod {
    pub pod: Value,
    pub candidates: usize,
}

pub fn api(connection: &Connection) -> DynamicApi {
    DynamicApi::namespaced(&connection.client, &Gvr::new("", "v1", "pods"), &connection.namespace)
}

/// Returns the pod that `word` names, or the healthiest pod that the named object selects. `action` is used in error
/// messages, for example `get the logs from`.
pub async fn pick(connection: &Connection, arg: &str, action: &str) -> Result<SelectedPod> {
    let api = api(connection);
    let Some((kind, name)) = arg.split_once('/') else {
        return Ok(SelectedPod { pod: pod(&api, arg).await?, candidates: 1 });
    };
    let discovery = Discovery::load(&connection.client).await?;
    let resource = discovery.find(kind)?;
    if resource.gvr.group.is_empty() && resource.gvr.resource == "pods" {
        return Ok(SelectedPod { pod: pod(&api, name).await?, candidates: 1 });
    }
    let object = resource.api(&connection.client, &connection.namespace).get(name).await.map_err(kubectl_error)?;
    let object: Value = coracle_json::from_slice(&object)?;
    let selector = selector(&object).ok_or_else(|| {
        let (version, kind) = (&resource.gvr.version, &resource.kind);
        anyhow!("error: cannot {action} *{version}.{kind}: selector for *{version}.{kind} not implemented")
    })?;
    let pods = api.list(&ListParams::default().labels(&selector)).await.map_err(kubectl_error)?;
    let Some(best) = pods.iter().max_by_key(|pod| readiness_rank(pod)) else {
        bail!("error: no pods found in namespace {:?} matching selector {selector:?}", connection.namespace);
    };
    Ok(SelectedPod { pod: best.clone(), candidates: pods.len() })
}

async fn pod(api: &DynamicApi, name: &str) -> Result<Value, anyhow::Error> {
    Ok(coracle_json::from_slice(&api.get(name).await.map_err(kubectl_error)?)?)
}

/// Converts `spec.selector`, a label selector or a label map, to query syntax.
pub fn selector(object: &Value) -> Option<String> {
    let selector = object.at(&["spec", "selector"])?.as_object()?;
    let labels = match selector.get("matchLabels") {
        Some(labels) => labels.as_object()?,
        None if selector.contains_key("matchExpressions") => &coracle_json::Map::new(),
        None => selector,
    };
    let mut parts: Vec<String> =
        labels.iter().map(|(key, value)| format!("{key}={}", value.as_str().unwrap_or_default())).collect();
    for rule in selector.get("matchExpressions").and_then(Value::as_array).into_iter().flatten() {
        let values: Vec<&str> = super::items(&rule["values"]).iter().filter_map(Value::as_str).collect();
        let (key, values) = (rule.str_at(&["key"]), values.join(","));
        parts.push(match rule.str_at(&["operator"]) {
            "In" => format!("{key} in ({values})"),
            "NotIn" => format!("{key} notin ({values})"),
            "Exists" => key.to_owned(),
            _ => format!("!{key}"),
        });
    }
    if parts.is_empty() { None } else { Some(parts.join(",")) }
}

/// Returns a sort key that prefers scheduled, running and ready pods.
fn readiness_rank(pod: &Value) -> (bool, u8, bool) {
    let phase = match pod.str_at(&["status", "phase"]) {
        "Running" => 2,
        "Unknown" => 1,
        _ => 0,
    };
    let conditions = pod.at(&["status", "conditions"]).and_then(Value::as_array).into_iter().flatten();
    let mut ready = conditions.filter(|condition| condition.str_at(&["type"]) == "Ready");
    (!pod.str_at(&["spec", "nodeName"]).is_empty(), phase, ready.any(|item| item.str_at(&["status"]) == "True"))
}

/// Returns the named container, else the annotated default, else the first. Prints the choice if there were several.
pub fn container(named: Option<&str>, pod: &Value) -> Result<String> {
    if let Some(name) = named {
        return Ok(name.to_owned());
    }
    let names = |field: &str, mark: &str| -> Vec<String> {
        let list = pod.at(&["spec", field]).and_then(Value::as_array).into_iter().flatten();
        list.map(|item| format!("{}{mark}", item.str_at(&["name"]))).collect()
    };
    let value = names("containers", "");
    let default = pod.annotations().and_then(|annotations| annotations.get("kubectl.kubernetes.io/default-container"));
    if let Some(name) = default.and_then(Value::as_str) {
        if value.iter().any(|item| item == name) {
            return Ok(name.to_owned());
        }
        eprintln!("Default container name {name:?} not found in pod {}", pod.name());
    }
    let Some(first) = value.first().cloned() else { bail!("error: pod {} has no containers", pod.name()) };
    let all = [value, names("ephemeralContainers", " (ephem)"), names("initContainers", " (init)")].concat();
    if all.len() > 1 {
        eprintln!("Defaulted container {first:?} out of: {}", all.join(", "));
    }
    Ok(first)
}

#[cfg(test)]
mod tests {
    use coracle_json::json;

    use super::*;

    #[test]
    fn converts_selectors_to_query_syntax() {
        for (spec, expected) in [
            (json!({"selector": {"matchLabels": {"a": "b", "c": "d"}}}), Some("a=b,c=d")),
            (json!({"selector": {"a": "b"}}), Some("a=b")),
            (
                json!({"selector": {"matchExpressions": [{"key": "a", "operator": "NotIn", "values": ["x", "y"]}]}}),
                Some("a notin (x,y)"),
            ),
            (json!({"selector": {"matchExpressions": [{"key": "a", "operator": "Exists"}]}}), Some("a")),
            (json!({}), None),
        ] {
            assert_eq!(selector(&json!({"spec": spec})).as_deref(), expected);
        }
    }

    #[test]
    fn prefers_ready_pods() {
        let pod = |node: &str, phase: &str, ready: &str| {
            json!({"spec": {"nodeName": node},
                "status": {"phase": phase, "conditions": [{"type": "Ready", "status": ready}]}})
        };
        let order = [
            pod("", "Pending", "False"),
            pod("n", "Pending", "False"),
            pod("n", "Running", "False"),
            pod("n", "Running", "True"),
        ];
        assert!(order.is_sorted_by_key(readiness_rank));
    }

    #[test]
    fn selects_default_container() {
        let pod = json!({"metadata": {"name": "p"}, "spec": {"containers": [{"name": "a"}, {"name": "b"}]}});
        assert_eq!(container(None, &pod).expect("first"), "a");
        assert_eq!(container(Some("b"), &pod).expect("named"), "b");
        let mut annotated = pod;
        annotated["metadata"]["annotations"] = json!({"kubectl.kubernetes.io/default-container": "b"});
        assert_eq!(container(None, &annotated).expect("default"), "b");
    }
}
