//! NodeDeclaredFeatureValidator: rejects pod resizes that need a feature which the node does not declare.
//! Source: `plugin/pkg/admission/nodedeclaredfeatures`, `k8s.io/component-helpers/nodedeclaredfeatures`.

use coracle_api_meta::object::ObjectExt;
use coracle_api_meta::{Gate, Status, Value};

use super::{Lookup, Operation, Request, list};

const POD_LEVEL: &str = "InPlacePodLevelResourcesVerticalScaling";
const INIT_CONTAINERS: &str = "InPlacePodVerticalScalingInitContainers";

pub(super) fn validate(request: &Request<'_>, pod: &Value, lookup: &dyn Lookup) -> Result<(), Status> {
    // Only a resize can change resources.
    let resizes = request.operation == Operation::Update
        && request.is_or_subresource_of("", "pods")
        && request.subresource == "resize"
        && lookup.version().has(Gate::NodeDeclaredFeatures);
    let node_name = pod.str_at(&["spec", "nodeName"]);
    let Some(old) = request.old.filter(|_| resizes && !node_name.is_empty()) else { return Ok(()) };
    let mut needed = required_features(old, pod);
    if needed.is_empty() {
        return Ok(());
    }
    let node = lookup.find("", "nodes", "", node_name);
    let node = node.ok_or_else(|| request.forbidden(&format!("node {node_name:?} not found")))?;
    needed.retain(|feature| {
        !list(&node, &["status", "declaredFeatures"]).any(|declared| declared.as_str() == Some(*feature))
    });
    if needed.is_empty() {
        return Ok(());
    }
    let needed = needed.join(", ");
    Err(request
        .forbidden(&format!("pod update requires features {needed} which are not available on node {node_name:?}")))
}

/// Returns the kubelet features that the update needs, sorted by name.
fn required_features(old: &Value, new: &Value) -> Vec<&'static str> {
    let mut needed = Vec::new();
    if old.at(&["spec", "resources"]) != new.at(&["spec", "resources"]) {
        needed.push(POD_LEVEL);
    }
    let init = ["spec", "initContainers"];
    let is_resized = |(old, new): (&Value, &Value)| {
        old.str_at(&["restartPolicy"]) != "Always" && old.get("resources") != new.get("resources")
    };
    if list(old, &init).zip(list(new, &init)).any(is_resized) {
        needed.push(INIT_CONTAINERS);
    }
    needed
}
