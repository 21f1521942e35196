//! PodTopologyLabels: copies the zone and region labels of a node to its pods.
//! Source: `plugin/pkg/admission/podtopologylabels`.

use coracle_api_meta::object::ObjectExt;
use coracle_api_meta::{Gate, Value};

use super::{Lookup, Operation, Request, ensure_object};

const LABELS: [&str; 2] = ["topology.kubernetes.io/zone", "topology.kubernetes.io/region"];

pub(super) fn mutate(request: &Request<'_>, object: &mut Value, lookup: &dyn Lookup) {
    if !request.is_or_subresource_of("", "pods")
        || request.operation != Operation::Create
        || !lookup.version().has(Gate::PodTopologyLabelsAdmission)
    {
        return;
    }
    // The labels of a Binding are later copied to its pod.
    let node = match request.subresource {
        "" => object.str_at(&["spec", "nodeName"]),
        "binding" if object.str_at(&["target", "kind"]) == "Node" => object.str_at(&["target", "name"]),
        _ => return,
    };
    let Some(node) = Some(node).filter(|name| !name.is_empty()).and_then(|name| lookup.find("", "nodes", "", name))
    else {
        return;
    };
    for key in LABELS {
        let value = node.labels().and_then(|labels| labels.get(key));
        if let (Some(value), Some(meta)) = (value, object.get_mut("metadata"))
            && let Some(labels) = ensure_object(meta, "labels")
        {
            labels.insert(key.to_owned(), value.clone());
        }
    }
}

#[cfg(test)]
mod tests {
    use coracle_json::json;

    use super::super::testing::{Cluster, Write};
    use super::*;

    #[test]
    fn copies_node_zone_to_bindings() {
        let node = json!({"metadata": {"name": "a", "labels": {(LABELS[0]): "z", "other": "x"}}});
        let cluster = Cluster::with(&[("nodes", node)]);
        let labels = |kind: &str| {
            let binding = json!({"metadata": {"name": "p", "namespace": "n"}, "target": {"kind": kind, "name": "a"}});
            let (bound, _) = Write::create("", "pods").on("binding").run(&cluster, &binding).expect("admitted");
            bound.labels().cloned().map(Value::Object)
        };
        assert_eq!(labels("Node"), Some(json!({(LABELS[0]): "z"})));
        assert_eq!(labels("Other"), None);
    }
}
