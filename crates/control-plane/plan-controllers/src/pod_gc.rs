//! Garbage collection of orphaned and finished pods. Source: `pkg/controller/podgc`.

use std::sync::Arc;
use std::time::Duration;

use coracle_api_types::Object;
use coracle_api_types::node::is_ready;
use coracle_json::{Value, json};
use coracle_plan_core::time::{left, seconds};
use coracle_plan_core::{Action, Plan, node, pod};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Node, Pod};

/// How long a pod's node may be missing before the pod is deleted.
const QUARANTINE: Duration = Duration::from_secs(40);

pub(crate) const OUT_OF_SERVICE: &str = "node.kubernetes.io/out-of-service";

/// Returns whether the node is not ready and has the out-of-service taint.
#[must_use]
pub fn is_out_of_service(node: &Node) -> bool {
    !is_ready(node) && node::taints(node).iter().any(|taint| taint.key == OUT_OF_SERVICE)
}

/// Plans the collection of a pod. `missing` is when its node was first seen to be missing.
#[must_use]
pub fn plan(pod: &Pod, node: Option<&Node>, missing: Option<Timestamp>, now: Timestamp) -> Plan {
    let mut plan = Plan::nothing();
    if pod.is_deleting() && pod::node_name(pod).is_empty() {
        plan.because("delete the pod", "it is terminating and was never scheduled");
        force_delete(pod, None, &mut plan);
        return plan;
    }
    if pod.is_deleting() && node.is_some_and(is_out_of_service) {
        plan.because("delete the pod", "its node is out of service");
        force_delete(pod, None, &mut plan);
        return plan;
    }
    let Some(missing) = missing else { return plan };
    if let Some(left) = left(missing, QUARANTINE, now) {
        plan.requeue(left + Duration::from_millis(10));
        return plan;
    }
    plan.because("delete the pod", "its node no longer exists");
    let condition = json!({
        "type": "DisruptionTarget",
        "status": "True",
        "reason": "DeletionByPodGC",
        "message": "PodGC: node no longer exists",
        "observedGeneration": pod.metadata.generation,
        "lastTransitionTime": seconds(now),
    });
    force_delete(pod, Some(condition), &mut plan);
    plan
}

/// Force-deletes a pod, first marking it as failed because no kubelet will and its Job waits for that.
fn force_delete(pod: &Pod, condition: Option<Value>, plan: &mut Plan) {
    if !pod::is_finished(pod) {
        let mut status = json!({"phase": "Failed", "observedGeneration": pod.metadata.generation});
        if let Some(condition) = condition {
            status["conditions"] = json!([condition]);
        }
        plan.push(Action::strategic(pod, "status", json!({"metadata": {"uid": pod.uid()}, "status": status})));
    }
    plan.push(Action::delete(pod).with_grace(0));
}

/// Deletes finished pods above the threshold: evicted ones first, then the oldest.
#[must_use]
pub fn plan_finished(pods: &[Arc<Pod>], threshold: usize) -> Plan {
    let mut finished: Vec<&Arc<Pod>> = pods.iter().filter(|pod| pod::is_finished(pod)).collect();
    let excess = finished.len().saturating_sub(threshold);
    if excess == 0 {
        return Plan::nothing();
    }
    let is_evicted = |pod: &Pod| pod.status.as_ref().and_then(|status| status.reason.as_deref()) == Some("Evicted");
    finished.sort_by_key(|pod| {
        let created = pod.metadata.creation_timestamp.as_ref().map(|time| time.0);
        (!is_evicted(pod), created, pod.name().to_owned())
    });
    Plan::independent(finished.into_iter().take(excess).map(|pod| Action::delete(&**pod).with_grace(0)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pod(value: Value) -> Pod {
        coracle_json::from_value(value).expect("pod")
    }

    #[test]
    fn force_deleted_pod_is_marked_failed() {
        let now = "2026-01-01T00:00:00Z".parse().expect("time");
        let waiting = pod(json!({"metadata": {"name": "p", "deletionTimestamp": "2026-01-01T00:00:00Z"}}));
        let text = plan(&waiting, None, None, now).to_string();
        assert!(text.contains(r#""phase":"Failed""#) && text.contains("grace 0"), "{text}");
        let node = |taint: &str| -> Node {
            coracle_json::from_value(json!({"spec": {"taints": [{"key": taint, "effect": "NoExecute"}]}}))
                .expect("node")
        };
        let placed = pod(json!({"metadata": {"name": "p", "deletionTimestamp": "2026-01-01T00:00:00Z"},
            "spec": {"nodeName": "n", "containers": []}}));
        assert!(plan(&placed, Some(&node("k")), None, now).is_empty());
        assert!(!plan(&placed, Some(&node(OUT_OF_SERVICE)), None, now).is_empty());
    }

    #[test]
    fn deletes_finished_pods_above_threshold() {
        let done = |number: usize| {
            let status = json!({"phase": "Failed", "reason": if number == 7 { "Evicted" } else { "" }});
            Arc::new(pod(json!({"metadata": {"name": format!("p{number}")}, "status": status})))
        };
        let pods: Vec<Arc<Pod>> = (0..=9).map(done).collect();
        assert_eq!(plan_finished(&pods, 9).to_string(), "delete pods p7 grace 0\n");
        assert!(plan_finished(&pods[1..], 9).is_empty());
    }
}
