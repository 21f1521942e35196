//! What users and kubelets do.

use coracle_api_meta::{ObjectExt as _, ObjectKey, Value};
use coracle_api_types::Object;
use coracle_json::json;
use coracle_plan_core::pod::{is_ready, node_name, phase};
use coracle_plan_core::rng::Rng;
use coracle_plan_core::time::seconds;
use coracle_plan_core::{Propagation, Target};
use jiff::SignedDuration;
use k8s_openapi::api::apps::v1::{Deployment, StatefulSet};
use k8s_openapi::api::core::v1::{Node, Pod, ResourceQuota};
use k8s_openapi::api::policy::v1::PodDisruptionBudget;

use crate::api::{Api, gvr, list};
use crate::scenes::{self, Manifest, Scene};

pub const NAMESPACE: &str = "default";
/// Each pod requests one CPU. The 12 in all hold every workload at its largest, but not during every rollout.
pub const NODE_CPUS: usize = 4;
pub const NODES: usize = 3;
/// On a Node whose kubelet does not run, this annotation is `true`.
pub const DOWN: &str = "example.com/down";
/// How far the clock of each node is off.
const NODE_SKEW_HOURS: [i64; NODES] = [0, 24, -24];
/// The quota counts the one StatefulSet, which is never deleted.
pub const COUNTED: &str = "count/statefulsets.apps";
/// The Deployment with a budget. Only evictions disrupt it.
pub const GUARDED: &str = "guarded";
pub const GUARDED_AVAILABLE_MIN: usize = 2;

/// One that exists stays.
fn create<K: Object>(api: &mut Api, name: &str, spec: Value, status: Value) {
    let (gvr, object) = scenes::manifest::<K>(name, json!({"spec": spec, "status": status}));
    let _ = api.create(&gvr, object);
}

/// Creates the object, or changes its labels, annotations and content.
fn apply(api: &mut Api, (gvr, mut object): Manifest) {
    let target = Target::new(gvr, object.object_key());
    if api.create(&target.gvr, object.clone()).is_ok() {
        return;
    }
    object.as_object_mut().expect("an object").remove("status");
    object.remove_meta("finalizers");
    if object.kind() == "Namespace" {
        return;
    }
    api.edit_target(&target, |old| *old = coracle_api_merge::merge_patch(old.clone(), &object).expect("a valid patch"));
}

/// Creates the nodes, or brings them back.
pub fn start_nodes(api: &mut Api) {
    (0..NODES).for_each(|index| apply(api, scenes::node(index, false, "a")));
}

pub fn apply_all(api: &mut Api, scene: Scene, rng: &mut Rng) {
    scene(rng).into_iter().for_each(|manifest| apply(api, manifest));
}

/// Applies one of the scene's manifests, or deletes any object but a Node that the scene would not bring back.
pub fn play(api: &mut Api, scene: Scene, rng: &mut Rng) {
    let mut manifests = scene(rng);
    if rng.below(2) == 0 {
        let manifest = manifests.swap_remove(rng.below(manifests.len()));
        api.note(&format!("user: apply {}", manifest.1));
        return apply(api, manifest);
    }

    let has_nodes = manifests.iter().any(|(gvr, _)| gvr.resource == Node::PLURAL);
    let targets: Vec<Target> =
        api.objects.keys().filter(|target| has_nodes || target.gvr.resource != Node::PLURAL).cloned().collect();
    let Some(target) = targets.get(rng.below(targets.len().max(1))) else { return };
    let propagation = [Propagation::Background, Propagation::Foreground][rng.below(2)];
    api.note(&format!("user: delete {target} {}", propagation.as_str()));
    api.delete(target, Some(propagation), false);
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

/// Creates the workloads of the scene of rollouts.
pub fn set_up(api: &mut Api) {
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

/// Returns whether no kubelet runs for the name.
pub fn is_down(api: &Api, node: &str) -> bool {
    api.get::<Node>("", node).is_none_or(|node| node["metadata"]["annotations"][DOWN] == "true")
}

/// Reports the nodes, and takes the next step with each pod. With `rng`, only with some, and a task may fail.
pub fn run_kubelets(api: &mut Api, mut rng: Option<&mut Rng>) {
    let mut one_in = |count: usize| rng.as_mut().map(|rng| rng.below(count) == 0);
    for node in list::<Node>(&api.objects) {
        if !is_down(api, node.name()) {
            api.edit_target(&Target::of(&*node), |node| {
                node["status"]["conditions"] = json!([{"type": "Ready", "status": "True"}])
            });
        }
    }

    for pod in list::<Pod>(&api.objects) {
        if is_down(api, node_name(&pod)) || one_in(3) == Some(false) {
            continue;
        }
        let is_task = pod.spec.as_ref().is_some_and(|spec| spec.containers[0].image.as_deref() == Some("task"));
        match phase(&pod) {
            "Succeeded" | "Failed" => {}
            _ if pod.is_deleting() => report(api, &pod, "Failed"),
            "Running" if is_task => report(api, &pod, if one_in(4) == Some(true) { "Failed" } else { "Succeeded" }),
            _ if !is_ready(&pod) => report(api, &pod, "Running"),
            _ => {}
        }
        if pod.is_deleting() {
            api.delete(&Target::of(&*pod), None, true);
        }
    }
}

fn report(api: &mut Api, pod: &Pod, phase: &str) {
    let index: usize = node_name(pod).trim_start_matches("node-").parse().expect("a node's name");
    let now = api.now + SignedDuration::from_hours(NODE_SKEW_HOURS[index]);
    let is_ready = if phase == "Running" { "True" } else { "False" };
    let number: u32 = pod.uid().trim_start_matches("uid-").parse().expect("a pod's UID");

    api.note(&format!("kubelet: {} is {phase}", pod.name()));
    api.edit_target(&Target::of(pod), |pod| {
        pod["status"]["phase"] = phase.into();
        pod["status"]["podIP"] = std::net::Ipv4Addr::from(10 << 24 | number).to_string().into();
        pod["status"]["conditions"] =
            json!([{"type": "Ready", "status": is_ready, "lastTransitionTime": seconds(now)}]);
    });
}
