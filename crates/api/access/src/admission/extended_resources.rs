//! ExtendedResourceToleration: adds a toleration for each extended resource that a pod requests.
//! Source: `plugin/pkg/admission/extendedresourcetoleration`.

use std::collections::BTreeSet;

use coracle_api_meta::object::ObjectExt;
use coracle_api_meta::{Value, names};
use coracle_json::json;

use super::quota::is_native;
use super::{Request, list, push};

/// Source: `helper.IsExtendedResourceName`.
fn is_extended(name: &str) -> bool {
    !is_native(name)
        && !name.starts_with("requests.")
        && names::is_qualified_name(&format!("requests.{name}")).is_empty()
}

pub(super) fn mutate(request: &Request<'_>, pod: &mut Value) {
    if !request.is("", "pods") || !request.is_write() {
        return;
    }
    let mut requested: BTreeSet<String> = BTreeSet::new();
    for container in ["containers", "initContainers"].into_iter().flat_map(|kind| list(pod, &["spec", kind])) {
        let requests = container.at(&["resources", "requests"]).and_then(Value::as_object);
        requested.extend(requests.into_iter().flat_map(|all| all.keys()).filter(|name| is_extended(name)).cloned());
    }
    let Some(spec) = pod.get_mut("spec") else { return };
    for key in requested {
        let toleration = json!({"key": key, "operator": "Exists", "effect": "NoSchedule"});
        let is_same = |existing: &&mut Value| {
            coracle_budget::spend(super::STEPS_PER_ITEM);
            ["key", "operator", "effect", "value"]
                .iter()
                .all(|field| existing.str_at(&[field]) == toleration.str_at(&[field]))
        };
        let all = spec.get_mut("tolerations").and_then(Value::as_array_mut);
        match all.into_iter().flatten().find(is_same) {
            Some(existing) => *existing = toleration,
            None => push(spec, "tolerations", toleration),
        }
    }
}

#[cfg(test)]
mod tests {
    use coracle_json::json;

    use super::super::testing::{Cluster, Write, enabling};
    use super::*;

    #[test]
    fn adds_tolerations_for_extended_resources() {
        let settings = enabling(&["ExtendedResourceToleration"]);
        let pod = json!({"metadata": {"name": "p", "namespace": "n"}, "spec": {
            "tolerations": [{"key": "example.com/b", "operator": "Exists", "effect": "NoSchedule", "tolerationSeconds": 5}],
            "containers": [{"name": "c", "resources": {"requests": {"cpu": "1", "example.com/b": "1", "example.com/a": "1"}}}]}});
        let (admitted, _) = Write::create("", "pods").run_with(&Cluster::with(&[]), &pod, &settings).expect("admitted");
        let keys =
            list(&admitted, &["spec", "tolerations"]).filter(|existing| existing.get("tolerationSeconds").is_none());
        let keys: Vec<&str> = keys.map(|existing| existing.str_at(&["key"])).collect();
        assert_eq!(keys, ["example.com/b", "example.com/a"]);
    }
}
