//! TaintNodesByCondition: taints new nodes as not ready. Source: `plugin/pkg/admission/nodetaint`.

use coracle_api_meta::Value;
use coracle_api_meta::object::ObjectExt;
use coracle_json::json;

use super::{Request, ensure_object, list, push};

const NOT_READY: &str = "node.kubernetes.io/not-ready";
const EFFECT: &str = "NoSchedule";

pub(super) fn mutate(request: &Request<'_>, node: &mut Value) {
    if !request.is_create("", "nodes") {
        return;
    }
    let is_not_ready = |taint: &Value| taint.str_at(&["key"]) == NOT_READY && taint.str_at(&["effect"]) == EFFECT;
    if list(node, &["spec", "taints"]).any(is_not_ready) || ensure_object(node, "spec").is_none() {
        return;
    }
    if let Some(spec) = node.get_mut("spec") {
        push(spec, "taints", json!({"key": NOT_READY, "effect": EFFECT}));
    }
}
