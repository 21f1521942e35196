//! The invariants of the scene of rollouts. Those of single writes are checked where they are made.

use std::sync::Arc;

use coracle_api_types::Object;
use coracle_plan_core::pod::{is_finished, is_ready, node_name};
use k8s_openapi::api::core::v1::{Node, Pod, ResourceQuota};

use crate::api::{Api, list};
use crate::users::{COUNTED, GUARDED, GUARDED_AVAILABLE_MIN, NAMESPACE, NODE_CPUS};

fn available<'a>(pods: &'a [Arc<Pod>], app: &'a str) -> impl Iterator<Item = &'a Arc<Pod>> {
    pods.iter().filter(move |pod| pod.label("app") == Some(app) && is_ready(pod) && !pod.is_deleting())
}

/// No node is overcommitted, the quota shows its usage, and the budget holds.
pub(crate) fn always(api: &Api) -> Result<(), String> {
    if api.get::<ResourceQuota>(NAMESPACE, "quota").is_some_and(|quota| quota["status"]["used"][COUNTED] != "1") {
        return Err("the quota has lost its usage".to_owned());
    }

    let pods = list::<Pod>(&api.objects);
    for node in list::<Node>(&api.objects) {
        if pods.iter().filter(|pod| node_name(pod) == node.name() && !is_finished(pod)).count() > NODE_CPUS {
            return Err(format!("{} is overcommitted", node.name()));
        }
    }
    match available(&pods, GUARDED).count() {
        count if count < GUARDED_AVAILABLE_MIN => Err(format!("the budget is broken: {count} pods are available")),
        _ => Ok(()),
    }
}
