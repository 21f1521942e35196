//! Resolves an argument such as `web-1`, `pod/web-1` or `deployment/web` to a pod and container.
//! Source: `kubectl/pkg/polymorphichelpers` and `kubectl/pkg/cmd/util/podcmd`.

use std::cmp::Reverse;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use clap::Args;
use coracle_api_meta::{Value, object::ObjectExt as _};

use crate::fields::duration;
use crate::listing::{Listing, RETRY_INTERVAL};
use crate::selection::{Selection, Source, with_type};
use crate::session::Session;

/// The fields of a pod's spec that hold containers.
pub const CONTAINER_LISTS: [&str; 3] = ["initContainers", "containers", "ephemeralContainers"];

#[derive(Debug, Args)]
pub struct PodFlags {
    /// How long to wait for a pod.
    #[arg(long, value_name = "DURATION", default_value = "1m", value_parser = duration)]
    pub pod_running_timeout: Duration,
}

impl PodFlags {
    /// Returns the object if it is a pod, or else the pods that it selects, at least one and the healthiest first.
    /// `action` is for the error, such as `get the logs from`.
    pub async fn ranked(&self, session: &Session, object: &Value, action: &str) -> Result<Vec<Value>> {
        let kind = object.kind();
        if kind == "Pod" {
            return Ok(vec![object.clone()]);
        }

        let selector = selector(object)
            .with_context(|| format!("cannot {action} *v1.{kind}: selector for *v1.{kind} not implemented"))?;
        let started = Instant::now();
        loop {
            let mut pods = Listing::new(&selector, "").objects(&session.core("pods", object.namespace())).await?;
            pods.sort_by_key(|pod| Reverse((pod.meta_str("deletionTimestamp").is_empty(), readiness_rank(pod))));
            if !pods.is_empty() {
                return Ok(pods);
            }
            ensure!(started.elapsed() < self.pod_running_timeout, "timed out waiting for the condition");
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }

    pub async fn best(&self, session: &Session, object: &Value) -> Result<Value> {
        Ok(self.ranked(session, object, "attach to").await?.swap_remove(0))
    }
}

/// Reads the selected objects, which are pods unless a name has a type.
pub async fn objects(session: &Session, names: &[String], selection: &Selection) -> Result<Vec<Value>> {
    let found = selection.load(session, &with_type("pods", names, selection), Source::Server.into()).await?;
    Ok(found.all()?.into_iter().map(|target| target.object).collect())
}

pub async fn object(session: &Session, name: &str) -> Result<Value> {
    objects(session, &[name.to_owned()], &Selection::default()).await?.pop().context("expected a resource")
}

pub fn path(pod: &Value, subresource: &str) -> String {
    format!("/api/v1/namespaces/{}/pods/{}/{subresource}", pod.namespace(), pod.name())
}

pub fn containers(pod: &Value) -> impl Iterator<Item = &Value> {
    CONTAINER_LISTS.into_iter().flat_map(|list| pod["spec"][list].items())
}

pub fn is_active(pod: &Value) -> bool {
    !matches!(pod.str_at(&["status", "phase"]), "Succeeded" | "Failed")
}

pub fn require_active(pod: &Value, action: &str) -> Result<()> {
    ensure!(
        is_active(pod),
        "cannot {action} a container in a completed pod; current phase is {}",
        pod.str_at(&["status", "phase"])
    );
    Ok(())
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
        let values: Vec<&str> = rule["values"].items().iter().filter_map(Value::as_str).collect();
        let key = rule.str_at(&["key"]);
        let values = values.join(",");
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
pub fn container(named: Option<&str>, pod: &Value, is_quiet: bool) -> Result<String> {
    let marked = |(list, mark): (&str, &'static str)| {
        pod["spec"][list].items().iter().map(move |it| format!("{}{mark}", it.str_at(&["name"])))
    };
    let all: Vec<String> = [("containers", ""), ("ephemeralContainers", " (ephem)"), ("initContainers", " (init)")]
        .into_iter()
        .flat_map(marked)
        .collect();
    let exists = |name: &str| containers(pod).any(|container| container["name"] == name);
    if let Some(name) = named.filter(|name| !name.is_empty()) {
        ensure!(exists(name), "container {name} is not valid for pod {} out of: {}", pod.name(), all.join(", "));
        return Ok(name.to_owned());
    }

    match pod["metadata"]["annotations"]["kubectl.kubernetes.io/default-container"].as_str() {
        Some(name) if exists(name) => return Ok(name.to_owned()),
        Some(name) if !is_quiet => eprintln!("Default container name {name:?} not found in pod {}", pod.name()),
        _ => {}
    }
    let first = all.first().with_context(|| format!("pod {} has no containers", pod.name()))?;
    if all.len() > 1 && !is_quiet {
        eprintln!("Defaulted container {first:?} out of: {}", all.join(", "));
    }
    Ok(first.clone())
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
        assert_eq!(container(None, &pod, true).expect("first"), "a");
        assert_eq!(container(Some("b"), &pod, true).expect("named"), "b");
        let mut annotated = pod;
        annotated["metadata"]["annotations"] = json!({"kubectl.kubernetes.io/default-container": "b"});
        assert_eq!(container(None, &annotated, true).expect("default"), "b");
    }
}
