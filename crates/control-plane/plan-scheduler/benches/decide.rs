//! Measures the planner alone: microseconds per pod for each workload, on clusters that differ in their number of pods.
//!
//! usage: `cargo bench -p coracle-plan-scheduler --bench decide -- [NODES [PODS-PER-WORKLOAD [SIZE]...]]`
//!
//! A pod's cost covers its arrival, its decision and the event that confirms its binding. Decoding is not included.

#![allow(clippy::print_stdout, clippy::print_stderr)]

use std::sync::Arc;
use std::time::{Duration, Instant};

use coracle_api_types::Object;
use coracle_json::{Value, json};
use coracle_plan_scheduler::{ApiObject, Nomination, Planner, Source, Step};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;

const HOST: &str = "kubernetes.io/hostname";
const ZONE: &str = "topology.kubernetes.io/zone";
const REQUIRED: &str = "requiredDuringSchedulingIgnoredDuringExecution";
const PREFERRED: &str = "preferredDuringSchedulingIgnoredDuringExecution";
/// The pods of one application, both in the cluster and in the workloads of many applications.
const REPLICAS: usize = 30;
const WORKLOADS: &str = "plain many-services many-sizes spread spread-by-host affinity anti-affinity preferred \
                         namespace-selector volumes unschedulable preemption node-churn";

fn object(value: &Value) -> ApiObject {
    ApiObject::from_value(value).expect("valid").expect("a known kind")
}

fn node(index: usize, revision: usize) -> ApiObject {
    let name = format!("node-{index}");
    let labels = json!({HOST: name, ZONE: format!("zone-{}", index % 3), "revision": revision.to_string()});
    object(&json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": name, "labels": labels},
        "status": {"allocatable": {"cpu": "32", "memory": "128Gi", "pods": "110"},
            "images": [{"names": ["app:1"], "sizeBytes": 200 << 20}]}}))
}

fn pod(name: &str, app: &str, cpu: &str) -> Value {
    json!({"apiVersion": "v1", "kind": "Pod",
        "metadata": {"name": name, "namespace": "default", "uid": name, "labels": {"app": app}},
        "spec": {"containers": [{"name": "c", "image": "app:1", "resources": {"requests": {"cpu": cpu, "memory": "100Mi"}}}]}})
}

fn service(app: &str) -> ApiObject {
    object(&json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": app, "namespace": "default"},
        "spec": {"selector": {"app": app}}}))
}

/// Fills the nodes evenly. Every tenth application has preferred anti-affinity.
fn cluster(nodes: usize, pods: usize) -> Planner {
    let mut planner = Planner::new(Arc::default(), 1);
    let now = Timestamp::UNIX_EPOCH;
    Source::ALL.into_iter().for_each(|source| planner.source_synced(source));
    planner.set(
        &object(
            &json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "default", "labels": {"team": "a"}}}),
        ),
        now,
    );
    (0..nodes).for_each(|index| planner.set(&node(index, 0), now));
    for index in 0..pods {
        let app = format!("existing-{}", index / REPLICAS);
        let mut pod = pod(&format!("existing-{index}"), &app, "100m");
        pod["spec"]["nodeName"] = json!(format!("node-{}", index % nodes));
        if (index / REPLICAS).is_multiple_of(10) {
            let term = json!({"topologyKey": HOST, "labelSelector": {"matchLabels": {"app": app}}});
            pod["spec"]["affinity"]["podAntiAffinity"][PREFERRED] = json!([{"weight": 1, "podAffinityTerm": term}]);
        }
        planner.set(&object(&pod), now);
        if index.is_multiple_of(REPLICAS) {
            planner.set(&service(&app), now);
        }
    }
    planner
}

/// Returns a pod of the workload, and the objects that arrive before it.
fn arrival(workload: &str, index: usize, nodes: usize) -> (Value, Vec<ApiObject>) {
    let name = format!("new-{index}");
    let app = if workload == "many-services" { format!("app-{}", index / REPLICAS) } else { "new".to_owned() };
    let cpu = match workload {
        "many-sizes" => format!("{}m", 100 + index),
        "unschedulable" | "preemption" => "32".to_owned(),
        _ => "100m".to_owned(),
    };
    let mut pod = pod(&name, &app, &cpu);
    let mut before = Vec::new();
    let term = |key: &str| json!({"topologyKey": key, "labelSelector": {"matchLabels": {"app": app}}});
    let spec = &mut pod["spec"];
    match workload {
        "many-services" if index.is_multiple_of(REPLICAS) => before.push(service(&app)),
        "spread" | "spread-by-host" | "node-churn" => {
            let mut constraint = term(if workload == "spread-by-host" { HOST } else { ZONE });
            (constraint["maxSkew"], constraint["whenUnsatisfiable"]) = (json!(1), json!("DoNotSchedule"));
            spec["topologySpreadConstraints"] = json!([constraint]);
            before.extend((workload == "node-churn" && index.is_multiple_of(100)).then(|| node(index % nodes, 1)));
        }
        "affinity" => spec["affinity"]["podAffinity"][REQUIRED] = json!([term(ZONE)]),
        "anti-affinity" => spec["affinity"]["podAntiAffinity"][REQUIRED] = json!([term(HOST)]),
        "preferred" => {
            spec["affinity"]["podAntiAffinity"][PREFERRED] = json!([{"weight": 1, "podAffinityTerm": term(HOST)}])
        }
        "namespace-selector" => {
            let mut term = term(HOST);
            term["namespaceSelector"] = json!({"matchLabels": {"team": "a"}});
            spec["affinity"]["podAntiAffinity"][REQUIRED] = json!([term]);
        }
        "volumes" => {
            spec["volumes"] = json!([{"name": "v", "persistentVolumeClaim": {"claimName": name}}]);
            before.extend(if index == 0 { local_volumes(nodes) } else { Vec::new() });
            before.push(object(&json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim",
                "metadata": {"name": name, "namespace": "default"}, "spec": {"storageClassName": "local"}})));
        }
        "preemption" => spec["priority"] = json!(1),
        _ => {}
    }
    (pod, before)
}

fn local_volumes(nodes: usize) -> Vec<ApiObject> {
    let volume = |index: usize| {
        let term = json!({"matchExpressions": [{"key": HOST, "operator": "In", "values": [format!("node-{index}")]}]});
        object(&json!({"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": format!("pv-{index}")},
            "spec": {"storageClassName": "local", "nodeAffinity": {"required": {"nodeSelectorTerms": [term]}}}}))
    };
    let class = json!({"apiVersion": "storage.k8s.io/v1", "kind": "StorageClass", "metadata": {"name": "local"},
        "provisioner": "kubernetes.io/no-provisioner", "volumeBindingMode": "WaitForFirstConsumer"});
    (0..nodes).map(volume).chain([object(&class)]).collect()
}

/// Returns the CPU time of this thread, so that other processes do not distort the result.
fn cpu_time() -> Option<Duration> {
    Some(Duration::from_nanos(
        std::fs::read_to_string("/proc/thread-self/schedstat").ok()?.split(' ').next()?.parse().ok()?,
    ))
}

/// Returns the microseconds per pod.
fn measure(mut planner: Planner, workload: &str, nodes: usize, pods: usize) -> f64 {
    let decode = |(pod, before): (Value, _)| (Arc::new(Pod::from_value(&pod).expect("pod")), before);
    let arrivals: Vec<(Arc<Pod>, Vec<ApiObject>)> =
        (0..pods).map(|index| decode(arrival(workload, index, nodes))).collect();
    let mut now = Timestamp::UNIX_EPOCH;
    let mut bound = 0;
    let started = Instant::now();
    let cpu_before = cpu_time();
    for (pod, before) in &arrivals {
        before.iter().for_each(|object| planner.set(object, now));
        planner.set(&pod.clone().into(), now);
        while let Some(step) = planner.next(now) {
            match step {
                Step::Bind(binding) => {
                    let mut assigned = Pod::clone(pod);
                    assigned.spec.get_or_insert_default().node_name = Some(binding.node);
                    planner.set(&Arc::new(assigned).into(), now);
                    bound += 1;
                }
                Step::Fail(failure) => {
                    let Nomination::Preempt(preemption) = failure.nomination else { continue };
                    preemption.victims.iter().for_each(|victim| planner.remove(&victim.pod().clone().into(), now));
                    now += Duration::from_secs(1);
                }
                Step::Extend(_) => unreachable!("there are no extenders"),
            }
        }
    }
    let spent = cpu_time().zip(cpu_before).map_or_else(|| started.elapsed(), |(after, before)| after - before);
    assert_eq!(bound, if workload == "unschedulable" { 0 } else { pods }, "{workload}: use at least one pod per node");
    spent.as_secs_f64() * 1e6 / pods as f64
}

fn main() {
    let numbers: Vec<usize> =
        std::env::args().skip(1).filter(|word| word != "--bench").map(|word| word.parse().expect("a number")).collect();
    let nodes = numbers.first().copied().unwrap_or(5000);
    let pods = numbers.get(1).copied().unwrap_or(2000).min(nodes);
    let sizes =
        numbers.get(2..).filter(|sizes| !sizes.is_empty()).map_or_else(|| vec![3 * nodes, 30 * nodes], <[_]>::to_vec);
    let clusters: Vec<Planner> = sizes.iter().map(|size| cluster(nodes, *size)).collect();
    println!("microseconds per pod on {nodes} nodes, by the number of existing pods");
    println!(
        "{:<20}{}{:>10}",
        "workload",
        sizes.iter().map(|size| format!("{size:>10}")).collect::<String>(),
        "growth"
    );
    for workload in WORKLOADS.split(' ') {
        let costs: Vec<f64> = clusters.iter().map(|cluster| measure(cluster.clone(), workload, nodes, pods)).collect();
        let columns: String = costs.iter().map(|cost| format!("{cost:>10.0}")).collect();
        println!("{workload:<20}{columns}{:>9.1}x", costs[costs.len() - 1] / costs[0]);
    }
}
