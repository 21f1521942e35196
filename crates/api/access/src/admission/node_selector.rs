//! PodNodeSelector: applies and enforces a namespace's node selector on its pods.
//! Source: `plugin/pkg/admission/podnodeselector`.

use std::collections::BTreeMap;

use coracle_api_meta::object::ObjectExt;
use coracle_api_meta::{Gvr, Status, Value, names};

use super::plugins::Settings;
use super::{Lookup, Request, ensure_object};

const ANNOTATION: &str = "scheduler.alpha.kubernetes.io/node-selector";
const CLUSTER: &str = "clusterDefaultNodeSelector";
const CONFLICT: &str = "pod node label selector conflicts with its namespace node label selector";
const NOT_ALLOWED: &str = "pod node label selector labels conflict with its namespace whitelist";

type Labels = BTreeMap<String, String>;

/// Parses a selector such as `a=b, c=d`. Source: `labels.ConvertSelectorToLabelsMap`.
fn parse(text: &str) -> Result<Labels, Status> {
    let mut labels = Labels::new();
    for part in text.split(',').filter(|_| !text.is_empty()) {
        let invalid = || Status::failure(500, "", format!("invalid selector: {part}"));
        let (key, value) = part.split_once('=').filter(|(_, value)| !value.contains('=')).ok_or_else(invalid)?;
        let (key, value) = (key.trim(), value.trim());
        if !names::is_qualified_name(key).is_empty() || !names::is_label_value(value).is_empty() {
            return Err(invalid());
        }
        labels.insert(key.to_owned(), value.to_owned());
    }
    Ok(labels)
}

fn pod_selector(pod: &Value) -> Labels {
    let all = pod.at(&["spec", "nodeSelector"]).and_then(Value::as_object).into_iter().flatten();
    all.map(|(key, value)| (key.clone(), value.as_str().unwrap_or_default().to_owned())).collect()
}

/// Returns the namespace's node selector, or the cluster default if it has no annotation.
fn namespace_selector(request: &Request<'_>, lookup: &dyn Lookup, settings: &Settings) -> Result<Labels, Status> {
    let name = request.namespace;
    let missing = || Status::not_found(&Gvr::new("", "v1", "namespaces"), name);
    let namespace = lookup.find("", "namespaces", "", name).ok_or_else(missing)?;
    match namespace.annotation(ANNOTATION) {
        Some(text) => parse(text),
        None => parse(settings.node_selectors.get(CLUSTER).map_or("", String::as_str)),
    }
}

fn check(request: &Request<'_>, selector: &Labels, required: &Labels, settings: &Settings) -> Result<(), Status> {
    if required.iter().any(|(key, value)| selector.get(key).is_some_and(|other| other != value)) {
        return Err(request.forbidden(CONFLICT));
    }
    let allowed = parse(settings.node_selectors.get(request.namespace).map_or("", String::as_str))?;
    if !allowed.is_empty() && selector.iter().any(|(key, value)| allowed.get(key) != Some(value)) {
        return Err(request.forbidden(NOT_ALLOWED));
    }
    Ok(())
}

pub(super) fn mutate(
    request: &Request<'_>,
    pod: &mut Value,
    lookup: &dyn Lookup,
    settings: &Settings,
) -> Result<(), Status> {
    if !request.is_create("", "pods") {
        return Ok(());
    }
    let required = namespace_selector(request, lookup, settings)?;
    let mut merged = required.clone();
    merged.extend(pod_selector(pod));
    check(request, &merged, &required, settings)?;
    let missing = required.into_iter().collect::<Vec<_>>();
    let target =
        pod.get_mut("spec").filter(|_| !missing.is_empty()).and_then(|spec| ensure_object(spec, "nodeSelector"));
    if let Some(target) = target {
        target.extend(missing.into_iter().map(|(key, value)| (key, value.into())));
    }
    Ok(())
}

pub(super) fn validate(
    request: &Request<'_>,
    pod: &Value,
    lookup: &dyn Lookup,
    settings: &Settings,
) -> Result<(), Status> {
    if !request.is_create("", "pods") {
        return Ok(());
    }
    check(request, &pod_selector(pod), &namespace_selector(request, lookup, settings)?, settings)
}

#[cfg(test)]
mod tests {
    use coracle_json::json;

    use super::super::testing::{Cluster, Write, enabling};
    use super::*;

    /// Each case has the cluster default, the namespace's selector, its whitelist, the pod's selector and the result.
    /// Cases from upstream's `TestPodAdmission`.
    #[test]
    fn merges_namespace_and_pod_selectors() {
        for (cluster, namespace, allowed, selector, expected) in [
            ("", None, "", json!({}), Ok(json!({}))),
            ("infra = false", None, "", json!({}), Ok(json!({"infra": "false"}))),
            ("", Some(" infra = false "), "", json!({}), Ok(json!({"infra": "false"}))),
            ("infra = false", Some("infra=true"), "", json!({}), Ok(json!({"infra": "true"}))),
            ("infra = false", Some(""), "", json!({}), Ok(json!({}))),
            (
                "infra = false",
                Some("infra=true"),
                "",
                json!({"env": "test"}),
                Ok(json!({"env": "test", "infra": "true"})),
            ),
            ("env = test", Some("infra=true"), "", json!({"infra": "false"}), Err(CONFLICT)),
            ("env=dev", Some("infra=false, env = test"), "", json!({"env": "dev", "color": "blue"}), Err(CONFLICT)),
            (
                "env=dev",
                Some("infra=false, env = dev"),
                "env=dev, infra=false, color=blue",
                json!({"env": "dev", "color": "blue"}),
                Ok(json!({"env": "dev", "color": "blue", "infra": "false"})),
            ),
            (
                "env=dev",
                Some("infra=false, env = dev"),
                "env=dev, infra=true, color=blue",
                json!({"env": "dev", "color": "blue"}),
                Err(NOT_ALLOWED),
            ),
            ("env=dev", None, "env=prd", json!({}), Err(NOT_ALLOWED)),
        ] {
            let mut settings = enabling(&["PodNodeSelector"]);
            settings.node_selectors =
                [(CLUSTER.to_owned(), cluster.to_owned()), ("n".to_owned(), allowed.to_owned())].into();
            let mut object = json!({"metadata": {"name": "n", "annotations": {}}});
            if let Some(text) = namespace {
                object["metadata"]["annotations"][ANNOTATION] = text.into();
            }
            let pod = json!({"metadata": {"name": "p", "namespace": "n"}, "spec": {"nodeSelector": selector}});
            let cluster = Cluster::with(&[("namespaces", object)]);
            let found = Write::create("", "pods").run_with(&cluster, &pod, &settings);
            let found = found.map(|(pod, _)| pod["spec"]["nodeSelector"].clone()).map_err(|status| status.message);
            assert_eq!(found, expected.map_err(|reason| format!("pods \"p\" is forbidden: {reason}")));
        }
        assert_eq!(parse("a=b=c").expect_err("invalid").message, "invalid selector: a=b=c");
    }
}
