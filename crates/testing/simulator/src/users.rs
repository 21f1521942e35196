//! What users and kubelets do.

use coracle_api_meta::{ObjectKey, Value};
use coracle_api_types::Object;
use coracle_json::json;
use coracle_plan_core::pod::{is_ready, node_name};
use coracle_plan_core::rng::Rng;
use coracle_plan_core::time::seconds;
use coracle_plan_core::{Propagation, Target};
use jiff::SignedDuration;
use k8s_openapi::api::apps::v1::{Deployment, StatefulSet};
use k8s_openapi::api::core::v1::{Node, Pod, ResourceQuota};
use k8s_openapi::api::policy::v1::PodDisruptionBudget;

use crate::api::{Api, gvr, list};

pub const NAMESPACE: &str = "default";
/// Each pod requests one CPU. The 12 in all hold every workload at its largest, but not during every rollout.
pub const NODE_CPUS: usize = 4;
const NODES: usize = 3;
/// How far the clock of each node is off.
const NODE_SKEW_HOURS: [i64; NODES] = [0, 24, -24];
/// The quota counts the one StatefulSet, which is never deleted.
pub const COUNTED: &str = "count/statefulsets.apps";
/// The Deployment with a budget. Only evictions disrupt it.
pub const GUARDED: &str = "guarded";
pub const GUARDED_AVAILABLE_MIN: usize = 2;

fn create<K: Object>(api: &mut Api, name: &str, spec: Value, status: Value) {
    let mut object = json!({"apiVersion": K::API_VERSION, "kind": K::KIND, "metadata": {"name": name}, "spec": spec, "status": status});
    if K::NAMESPACED {
        object["metadata"]["namespace"] = NAMESPACE.into();
    }
    // Encoding it again gives it the form in which planners write it back. One that exists stays.
    let _ = api.create(&gvr::<K>(), K::from_value(&object).expect("a valid object").to_value());
}

fn workload(name: &str, replicas: usize, priority: i32) -> Value {
    let container = json!({"name": "main", "image": "app:0", "resources": {"requests": {"cpu": "1"}}});
    let spec = json!({"containers": [container], "priority": priority, "schedulerName": "default-scheduler"});
    json!({"replicas": replicas, "selector": {"matchLabels": {"app": name}}, "revisionHistoryLimit": 1,
        "template": {"metadata": {"labels": {"app": name}}, "spec": spec}})
}

fn create_deployment(api: &mut Api, name: &str, replicas: usize, priority: i32) {
    let mut spec = workload(name, replicas, priority);
    spec["strategy"] = json!({"type": "RollingUpdate", "rollingUpdate": {"maxSurge": 2, "maxUnavailable": 1}});
    spec["progressDeadlineSeconds"] = 600.into();
    spec["minReadySeconds"] = i32::from(name == "low").into();
    create::<Deployment>(api, name, spec, json!({}));
}

pub fn set_up(api: &mut Api) {
    for index in 0..NODES {
        let resources = json!({"cpu": NODE_CPUS.to_string(), "memory": "8Gi", "pods": "110"});
        create::<Node>(api, &format!("node-{index}"), json!({}), json!({"allocatable": resources}));
    }
    create_deployment(api, GUARDED, GUARDED_AVAILABLE_MIN + 1, 100);
    let budget = json!({"maxUnavailable": 1, "selector": {"matchLabels": {"app": GUARDED}}});
    create::<PodDisruptionBudget>(api, GUARDED, budget, json!({}));
    create_deployment(api, "low", 3, 0);
    let mut spec = workload("ordered", 2, 5);
    (spec["podManagementPolicy"], spec["updateStrategy"]) =
        (json!("OrderedReady"), json!({"type": "RollingUpdate", "rollingUpdate": {"partition": 0}}));
    create::<StatefulSet>(api, "ordered", spec, json!({"replicas": 0}));
    create::<ResourceQuota>(api, "quota", json!({"hard": {COUNTED: "1"}}), json!({}));
}

pub fn act(api: &mut Api, rng: &mut Rng) {
    let (name, priority) = [("low", 0), ("high", 10)][rng.below(2)];
    let key = ObjectKey::new(NAMESPACE, name);
    let replicas = rng.below(4);
    let image = format!("app:{}", rng.below(3));
    let set_image =
        |object: &mut Value| object["spec"]["template"]["spec"]["containers"][0]["image"] = image.as_str().into();
    let pods = list::<Pod>(&api.objects);
    let pod = pods.get(rng.below(pods.len().max(1)));
    let choice = rng.below(10);
    api.note(&format!("user: choice {choice} with {name}, {replicas} replicas, {image}"));
    match choice {
        0 | 1 => create_deployment(api, name, replicas, priority),
        2 => api.edit::<Deployment>(&key, |object| object["spec"]["replicas"] = replicas.into()),
        3 | 4 => api.edit::<Deployment>(&key, set_image),
        5 => api.edit::<StatefulSet>(&ObjectKey::new(NAMESPACE, "ordered"), set_image),
        6 => {
            let propagation = [Propagation::Background, Propagation::Foreground, Propagation::Orphan][rng.below(3)];
            api.delete(&Target::new(gvr::<Deployment>(), key), Some(propagation), false);
        }
        7 => pod
            .filter(|pod| pod.label("app") != Some(GUARDED))
            .into_iter()
            .for_each(|pod| api.delete(&Target::of(&**pod), None, false)),
        _ => pods.iter().filter(|pod| pod.label("app") == Some(GUARDED)).for_each(|pod| evict(api, pod)),
    }
}

/// Brings back the Deployments, which adopt any orphans, so that every remaining pod has room.
pub fn finish(api: &mut Api) {
    create_deployment(api, "low", 2, 0);
    create_deployment(api, "high", 2, 10);
}

/// Does what the `eviction` subresource does.
fn evict(api: &mut Api, pod: &Pod) {
    let Some(budget) = api.get::<PodDisruptionBudget>(NAMESPACE, GUARDED) else { return };
    let allowed = budget["status"]["disruptionsAllowed"].as_i64().unwrap_or_default();
    if allowed > 0 && is_ready(pod) && !pod.is_deleting() {
        let now = json!(seconds(api.now));
        api.note(&format!("evict {}", pod.name()));
        api.edit::<PodDisruptionBudget>(&ObjectKey::new(NAMESPACE, GUARDED), |budget| {
            budget["status"]["disruptionsAllowed"] = (allowed - 1).into();
            budget["status"]["disruptedPods"][pod.name()] = now;
        });
        api.delete(&Target::of(pod), None, false);
    }
}

/// Starts or ends each pod that is due and for which `is_quick` returns true.
pub fn run_kubelets(api: &mut Api, mut is_quick: impl FnMut() -> bool) {
    for pod in list::<Pod>(&api.objects) {
        if node_name(&pod).is_empty() || is_ready(&pod) && !pod.is_deleting() || !is_quick() {
            continue;
        }
        if pod.is_deleting() {
            api.delete(&Target::of(&*pod), None, true);
        } else {
            let index: usize = node_name(&pod).trim_start_matches("node-").parse().expect("a node's name");
            let now = api.now + SignedDuration::from_hours(NODE_SKEW_HOURS[index]);
            let ready = json!({"type": "Ready", "status": "True", "lastTransitionTime": seconds(now)});
            api.edit::<Pod>(&Target::of(&*pod).key, |pod| {
                pod["status"] = json!({"phase": "Running", "conditions": [ready]})
            });
        }
    }
}
