//! PodResizeValidator: rejects resizes beyond the node's allocatable resources. Source:
//! `plugin/pkg/admission/podresize`.

use coracle_api_meta::object::ObjectExt;
use coracle_api_meta::{Cause, Gate, Quantity, Status, Value};

use super::{Lookup, Operation, Request, ResourceList, TotalMode, pod_requests};

const UNSUPPORTED_PLATFORM: &str = "UnsupportedPlatform";
const NODE_CAPACITY: &str = "NodeCapacity";

pub(super) fn validate(request: &Request<'_>, pod: &Value, lookup: &dyn Lookup) -> Result<(), Status> {
    let resize = request.operation == Operation::Update
        && request.is_or_subresource_of("", "pods")
        && request.subresource == "resize"
        && lookup.version().has(Gate::PodResizeAdmission);
    let node_name = pod.str_at(&["spec", "nodeName"]);
    if !resize || node_name.is_empty() || request.old.is_some_and(|old| old.get("spec") == pod.get("spec")) {
        return Ok(());
    }
    let node = lookup.find("", "nodes", "", node_name);
    let node = node.ok_or_else(|| request.forbidden(&format!("node {node_name:?} not found")))?;
    let os = node.labels().and_then(|labels| labels.get("kubernetes.io/os")).and_then(Value::as_str);
    if let Some(os) = os.filter(|os| *os != "linux") {
        let message = format!("pod resize is only supported on linux nodes, node {node_name:?} is {os:?}");
        return Err(forbidden_with_cause(request, &message, UNSUPPORTED_PLATFORM));
    }
    let requested = pod_requests(pod, TotalMode::WithOverhead);
    let allocatable = ResourceList::at(&node, &["status", "allocatable"]);
    let quantity_of = |amounts: &ResourceList, name: &str| amounts.get(name).copied().unwrap_or(Quantity::ZERO);
    let mut parts = Vec::new();
    for (name, number) in [("cpu", Quantity::milli_value as fn(&Quantity) -> i64), ("memory", Quantity::value)] {
        let requested = quantity_of(&requested, name);
        let allocatable = quantity_of(&allocatable, name);
        if requested > allocatable {
            parts.push(format!("{name}, requested: {}, allocatable: {}", number(&requested), number(&allocatable)));
        }
    }
    if parts.is_empty() {
        return Ok(());
    }
    let message = format!("node didn't have enough allocatable resources: {}", parts.join("; "));
    Err(forbidden_with_cause(request, &message, NODE_CAPACITY))
}

fn forbidden_with_cause(request: &Request<'_>, message: &str, reason: &str) -> Status {
    let mut status = request.forbidden(message);
    if let Some(details) = &mut status.details {
        details.causes.push(Cause { reason: reason.to_owned(), ..Cause::default() });
    }
    status
}
