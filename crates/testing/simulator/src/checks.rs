//! The invariants of the cluster's state. Those of single writes are checked where they are made.

use std::sync::Arc;

use coracle_api_meta::ObjectExt as _;
use coracle_api_types::Object;
use coracle_plan_core::pod::{is_ready, node_name};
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
        if pods.iter().filter(|pod| node_name(pod) == node.name()).count() > NODE_CPUS {
            return Err(format!("{} is overcommitted", node.name()));
        }
    }
    match available(&pods, GUARDED).count() {
        count if count < GUARDED_AVAILABLE_MIN => Err(format!("the budget is broken: {count} pods are available")),
        _ => Ok(()),
    }
}

/// Every workload has exactly its pods, ready and current, and no garbage is left.
pub(crate) fn converged(api: &Api) -> Result<(), String> {
    let pods = list::<Pod>(&api.objects);
    for object in api.objects.values().map(|stored| &*stored.value) {
        let described = || format!("{} {}", object.kind(), object.name());
        let mut owners = object["metadata"]["ownerReferences"].as_array().into_iter().flatten();
        if object.is_deleting() || owners.any(|owner| api.find_uid(owner.str_at(&["uid"])).is_none()) {
            return Err(format!("{} has not been deleted", described()));
        }
        if !["Deployment", "StatefulSet"].contains(&object.kind()) {
            continue;
        }
        let image = object["spec"]["template"]["spec"]["containers"][0]["image"].as_str();
        let is_current =
            |pod: &&Arc<Pod>| pod.spec.as_ref().and_then(|spec| spec.containers[0].image.as_deref()) == image;
        let is_controlled = |pod: &&Arc<Pod>| {
            pod.label("app") == Some(object.name())
                && pod.metadata.owner_references.as_ref().is_some_and(|owners| !owners.is_empty())
        };
        let counts = [
            available(&pods, object.name()).filter(is_controlled).filter(is_current).count(),
            pods.iter().filter(is_controlled).count(),
        ];
        if counts.iter().any(|count| object["spec"]["replicas"] != *count as u64) {
            return Err(format!(
                "{} has {counts:?} ready and total pods instead of {}",
                described(),
                object["spec"]["replicas"]
            ));
        }
    }
    Ok(())
}
