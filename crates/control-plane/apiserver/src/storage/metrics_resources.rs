//! The resources of `metrics.k8s.io`, which are served and not stored.

use std::sync::{Arc, LazyLock};

use coracle_api_meta::{Gate, KubeVersion, Value};
use coracle_json::json;

use super::resources::Resource;

pub(crate) const GROUP: &str = "metrics.k8s.io";

/// Returns the resources of `metrics.k8s.io` that a Kubernetes version has.
pub(crate) fn resources(version: KubeVersion) -> impl Iterator<Item = Arc<Resource>> {
    all().iter().filter(move |resource| resource.version != "v1" || version.has(Gate::MetricsV1)).cloned()
}

/// They are built from CRD-style descriptions. The versions are equal.
fn all() -> &'static [Arc<Resource>] {
    static ROWS: LazyLock<Vec<Arc<Resource>>> = LazyLock::new(|| {
        let quantities = json!({"type": "object", "additionalProperties": {"x-kubernetes-int-or-string": true}});
        let times = json!({"timestamp": {"type": "string", "format": "date-time"}, "window": {"type": "string"}});
        let container = json!({"type": "object", "properties": {"name": {"type": "string"}, "usage": quantities}});
        let nodes = ("NodeMetrics", "nodes", "Cluster", "usage", quantities);
        let pods = ("PodMetrics", "pods", "Namespaced", "containers", json!({"type": "array", "items": container}));
        [nodes, pods].into_iter().flat_map(|(kind, plural, scope, field, schema)| {
            let mut properties = times.clone();
            properties[field] = schema;
            let columns = [("CPU", ".usage.cpu"), ("Memory", ".usage.memory"), ("Window", ".window")];
            let columns: Vec<Value> = columns
                .iter()
                .filter(|(_, path)| kind == "NodeMetrics" || *path == ".window")
                .map(|(name, path)| json!({"name": name, "type": "string", "jsonPath": path}))
                .collect();
            let versions = ["v1beta1", "v1"].map(|name| json!({"name": name, "served": true, "storage": name == "v1beta1",
                "additionalPrinterColumns": columns, "schema": {"openAPIV3Schema": {"type": "object", "properties": properties}}}));
            let crd = json!({"spec": {
                "group": GROUP, "scope": scope, "names": {"plural": plural, "kind": kind, "singular": kind.to_lowercase()},
                "versions": versions.to_vec(),
            }});
            super::crd_resources::resources_of(&crd).into_iter().map(|resource| {
                let verbs = vec!["get".to_owned(), "list".to_owned()];
                Arc::new(Resource { stored: false, verbs, storage: resource.gvk().clone(), ..Resource::clone(&resource) })
            })
        }).collect()
    });
    &ROWS
}
