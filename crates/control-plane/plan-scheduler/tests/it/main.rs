//! Table-style tests of scheduling decisions and failure messages.

#![allow(clippy::print_stdout, clippy::print_stderr)]

mod config;
mod devices;
mod planner;
mod reference;
mod volumes;
mod waits;

use std::sync::Arc;

use coracle_api_types::Object;
use coracle_json::{Value, json};
use coracle_plan_scheduler::{ApiObject, ClusterEvent, Config, Placement, PodInfo, Queue, Simulation, simulate};
use expect_test::{Expect, expect};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Node, Pod};
use k8s_openapi::api::policy::v1::PodDisruptionBudget;

fn node(name: &str, extra: &Value) -> Arc<Node> {
    let mut node = json!({
        "apiVersion": "v1", "kind": "Node",
        "metadata": {"name": name, "labels": {"kubernetes.io/hostname": name}},
        "status": {"allocatable": {"cpu": "2", "memory": "4Gi", "pods": "10"}},
    });
    merge(&mut node, extra);
    Arc::new(Node::from_value(&node).expect("node"))
}

fn pod(name: &str, extra: &Value) -> Arc<Pod> {
    let mut pod = json!({
        "apiVersion": "v1", "kind": "Pod",
        "metadata": {"name": name, "namespace": "default", "uid": name, "labels": {"app": name.split('-').next()}},
        "spec": {"containers": [{"name": "c", "resources": {"requests": {"cpu": "100m"}}}]},
    });
    merge(&mut pod, extra);
    Arc::new(Pod::from_value(&pod).expect("pod"))
}

fn merge(into: &mut Value, patch: &Value) {
    match patch.as_object() {
        Some(fields) if into.is_object() => {
            for (name, value) in fields {
                merge(&mut into[name.as_str()], value);
            }
        }
        Some(fields) if fields.is_empty() => {}
        _ => *into = patch.clone(),
    }
}

fn cpu(amount: &str) -> Value {
    json!({"spec": {"containers": [{"name": "c", "resources": {"requests": {"cpu": amount}}}]}})
}

fn on(node: &str, extra: &Value) -> Value {
    let mut on = json!({"spec": {"nodeName": node}});
    merge(&mut on, extra);
    on
}

fn object(value: &Value) -> ApiObject {
    ApiObject::from_value(value).expect("valid").expect("a known kind")
}

fn objects(nodes: &[Arc<Node>], pods: &[Arc<Pod>]) -> Vec<ApiObject> {
    nodes.iter().map(|node| node.clone().into()).chain(pods.iter().map(|pod| pod.clone().into())).collect()
}

fn cluster(nodes: &[Arc<Node>], pods: &[Arc<Pod>]) -> Simulation {
    Simulation::new(&Config::default(), objects(nodes, pods), 1)
}

fn decide(cluster: &Simulation, pod: &Arc<Pod>) -> String {
    let explanation = cluster.explain(pod);
    if let Some(preemption) = explanation.preemption {
        let names: Vec<&str> = preemption.victims.iter().map(|victim| victim.name()).collect();
        return format!(
            "{} [evict {} on {}]",
            explanation.message.unwrap_or_default(),
            names.join(", "),
            preemption.node
        );
    }
    describe(cluster.clone().schedule(pod))
}

fn describe(placement: Placement) -> String {
    match placement {
        Placement::Bound { node, .. } => format!("bind to {node}"),
        Placement::Unschedulable { message } => message,
    }
}

fn check(cluster: &Simulation, pod: &Arc<Pod>, expected: &Expect) {
    expected.assert_eq(&decide(cluster, pod));
}

#[test]
fn failure_messages_match_upstream() {
    let three = cluster(&[node("a", &json!({})), node("b", &json!({})), node("c", &json!({}))], &[]);
    check(&cluster(&[], &[]), &pod("p", &json!({})), &expect!["no nodes available to schedule pods"]);
    check(
        &three,
        &pod("p", &cpu("30")),
        &expect![
            "0/3 nodes are available: 3 Insufficient cpu. preemption: 0/3 nodes are available: 3 Preemption is not helpful for scheduling."
        ],
    );
    check(
        &three,
        &pod("p", &json!({"spec": {"nodeSelector": {"a": "b"}}})),
        &expect![
            "0/3 nodes are available: 3 node(s) didn't match Pod's node affinity/selector. preemption: 0/3 nodes are available: 3 Preemption is not helpful for scheduling."
        ],
    );
    let full = cluster(&[node("a", &json!({}))], &[pod("x", &on("a", &cpu("1900m")))]);
    check(
        &full,
        &pod("p", &cpu("1")),
        &expect![
            "0/1 nodes are available: 1 Insufficient cpu. preemption: 0/1 nodes are available: 1 No preemption victims found for incoming pod."
        ],
    );
    let mixed = cluster(
        &[
            node("a", &json!({"spec": {"unschedulable": true}})),
            node("b", &json!({"spec": {"taints": [{"key": "k", "effect": "NoSchedule"}]}})),
            node("c", &json!({"status": {"allocatable": {"pods": "0"}}})),
        ],
        &[],
    );
    check(
        &mixed,
        &pod("p", &json!({})),
        &expect![
            "0/3 nodes are available: 1 Too many pods, 1 node(s) had untolerated taint(s), 1 node(s) were unschedulable. preemption: 0/3 nodes are available: 1 No preemption victims found for incoming pod, 2 Preemption is not helpful for scheduling."
        ],
    );
    let able = node("able", &json!({"status": {"declaredFeatures": ["RestartAllContainersOnContainerExits"]}}));
    let rules = json!([{"action": "RestartAllContainers", "exitCodes": {"operator": "In", "values": [42]}}]);
    let restarts = json!({"spec": {"containers": [{"name": "c", "restartPolicyRules": rules}]}});
    check(&cluster(&[node("a", &json!({})), able], &[]), &pod("p", &restarts), &expect!["bind to able"]);
    check(
        &three,
        &pod("p", &restarts),
        &expect![
            "0/3 nodes are available: 3 node(s) didn't match Pod's required features. preemption: 0/3 nodes are available: 3 Preemption is not helpful for scheduling."
        ],
    );
    let claim = json!({"spec": {"volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": "data"}}]}});
    check(
        &three,
        &pod("p", &claim),
        &expect![[
            r#"0/3 nodes are available: persistentvolumeclaim "data" not found. preemption: 0/3 nodes are available: 3 Preemption is not helpful for scheduling."#
        ]],
    );
}

#[test]
fn resize_counts_until_done_unless_infeasible() {
    let resized = |desired: &str, runs_with: &str, reason: &str| {
        let requests = json!({"cpu": runs_with});
        let mut extra = on("a", &cpu(desired));
        extra["status"] = json!({
            "conditions": [{"type": "PodResizePending", "status": "True", "reason": reason}],
            "containerStatuses": [{"name": "c", "image": "i", "imageID": "i", "ready": true, "restartCount": 0,
                "allocatedResources": requests, "resources": {"requests": requests}}],
        });
        let cluster = cluster(&[node("a", &json!({}))], &[pod("x", &extra)]);
        decide(&cluster, &pod("p", &cpu("1"))) == "bind to a"
    };
    assert!(!resized("100m", "1900m", "Deferred"));
    assert!(!resized("1900m", "100m", "Deferred"));
    assert!(resized("1900m", "100m", "Infeasible"));
}

#[test]
fn cpu_that_one_container_gives_to_another_counts_once() {
    let container = |name: &str, amount: &str| json!({"name": name, "resources": {"requests": {"cpu": amount}}});
    let status = |name: &str, amount: &str| {
        json!({"name": name, "image": "i", "imageID": "i", "ready": true, "restartCount": 0,
            "allocatedResources": {"cpu": amount}, "resources": {"requests": {"cpu": amount}}})
    };
    let swapping = json!({"spec": {"containers": [container("a", "900m"), container("b", "100m")]},
        "status": {"containerStatuses": [status("a", "100m"), status("b", "900m")]}});
    assert_eq!(PodInfo::new(pod("x", &swapping)).requests.milli_cpu, 1000);
}

#[test]
fn a_new_label_does_not_change_the_terms_of_a_pod() {
    let merged = json!({"matchExpressions": [{"key": "app", "operator": "In", "values": ["blue"]}]});
    let term = json!({"topologyKey": "kubernetes.io/hostname", "labelSelector": merged, "matchLabelKeys": ["app"]});
    let apart =
        json!({"spec": {"affinity": {"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [term]}}}});
    let cluster = cluster(&[node("a", &json!({}))], &[pod("retired", &on("a", &apart))]);
    assert!(decide(&cluster, &pod("blue", &json!({}))).contains("existing pods anti-affinity rules"));
}

#[test]
fn an_image_volume_scores_like_a_container() {
    let images = json!({"status": {"images": [{"names": ["large:1"], "sizeBytes": 1_000_000_000}]}});
    let cluster = cluster(&[node("a", &images), node("b", &json!({}))], &[]);
    let score = |spec: Value| {
        let report = cluster.explain(&pod("p", &json!({"spec": spec}))).nodes.remove(0);
        report.scores.into_iter().find(|(plugin, _)| *plugin == "ImageLocality").expect("a score").1
    };

    let small = json!({"name": "c", "image": "small:1"});
    assert_eq!(
        score(json!({"containers": [small.clone()], "volumes": [{"name": "v", "image": {"reference": "large:1"}}]})),
        score(json!({"containers": [small, {"name": "d", "image": "large:1"}]}))
    );
}

#[test]
fn rejects_host_port_used_by_node() {
    let annotations = json!({"coracle.local/host-sockets": "0.0.0.0:10250,127.0.0.1:6443"});
    let cluster = cluster(&[node("a", &json!({"metadata": {"annotations": annotations}}))], &[]);
    let requesting = |port: i32| {
        pod("p", &json!({"spec": {"containers": [{"name": "c", "ports": [{"containerPort": 1, "hostPort": port}]}]}}))
    };
    assert_eq!(decide(&cluster, &requesting(6444)), "bind to a");
    let message = decide(&cluster, &requesting(6443));
    let reason = "0/1 nodes are available: 1 node(s) didn't have free ports for the requested pod ports.";
    assert!(message.starts_with(reason), "{message}");
}

#[test]
fn filters_by_ports_taints_and_node_affinity() {
    let port = json!({"spec": {"containers": [{"name": "c", "ports": [{"containerPort": 80, "hostPort": 80}]}]}});
    let taken = cluster(&[node("a", &json!({})), node("b", &json!({}))], &[pod("x", &on("a", &port))]);
    check(&taken, &pod("p", &port), &expect!["bind to b"]);
    let tainted =
        cluster(&[node("a", &json!({"spec": {"taints": [{"key": "k", "value": "v", "effect": "NoExecute"}]}}))], &[]);
    let tolerant = json!({"spec": {"tolerations": [{"key": "k", "operator": "Equal", "value": "v"}]}});
    check(&tainted, &pod("p", &tolerant), &expect!["bind to a"]);
    let labelled = cluster(&[node("a", &json!({"metadata": {"labels": {"disk": "ssd"}}})), node("b", &json!({}))], &[]);
    let requesting = json!({"spec": {"affinity": {"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": [
        {"matchExpressions": [{"key": "disk", "operator": "In", "values": ["ssd"]}]}]}}}}});
    check(&labelled, &pod("p", &requesting), &expect!["bind to a"]);
    let named = json!({"spec": {"affinity": {"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": [
        {"matchFields": [{"key": "metadata.name", "operator": "In", "values": ["z"]}]}]}}}}});
    check(
        &labelled,
        &pod("p", &named),
        &expect![
            "0/2 nodes are available: 2 node(s) didn't satisfy plugin(s) [NodeAffinity]. preemption: 0/2 nodes are available: 2 Preemption is not helpful for scheduling."
        ],
    );
}

#[test]
fn filters_by_pod_affinity_and_spread() {
    let nodes = [node("a", &json!({})), node("b", &json!({}))];
    let away = json!({"spec": {"affinity": {"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [
        {"labelSelector": {"matchLabels": {"app": "web"}}, "topologyKey": "kubernetes.io/hostname"}]}}}});
    let near = json!({"spec": {"affinity": {"podAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [
        {"labelSelector": {"matchLabels": {"app": "web"}}, "topologyKey": "kubernetes.io/hostname"}]}}}});
    let one = cluster(&nodes, &[pod("web-1", &on("a", &json!({})))]);
    check(&one, &pod("x", &away), &expect!["bind to b"]);
    check(&one, &pod("x", &near), &expect!["bind to a"]);
    check(&cluster(&nodes[..1], &[]), &pod("web-1", &near), &expect!["bind to a"]);
    let guarded = cluster(&nodes[..1], &[pod("guard", &on("a", &away))]);
    check(
        &guarded,
        &pod("web-1", &json!({})),
        &expect![
            "0/1 nodes are available: 1 node(s) didn't satisfy existing pods anti-affinity rules. preemption: 0/1 nodes are available: 1 No preemption victims found for incoming pod."
        ],
    );
    let spread = json!({"spec": {"topologySpreadConstraints": [{"maxSkew": 1, "topologyKey": "kubernetes.io/hostname",
        "whenUnsatisfiable": "DoNotSchedule", "labelSelector": {"matchLabels": {"app": "web"}}}]}});
    check(&one, &pod("web-2", &spread), &expect!["bind to b"]);
}

#[test]
fn preempts_lowest_priority_pods() {
    let priority = |value: i32, extra: &Value| {
        let mut priority = json!({"spec": {"priority": value}});
        merge(&mut priority, extra);
        priority
    };
    let pods = [
        pod("low-1", &on("a", &priority(1, &cpu("900m")))),
        pod("mid-1", &on("a", &priority(5, &cpu("900m")))),
        pod("mid-2", &on("b", &priority(5, &cpu("900m")))),
        pod("mid-3", &on("b", &priority(5, &cpu("900m")))),
    ];
    let mut cluster = cluster(&[node("a", &json!({})), node("b", &json!({}))], &pods);
    let high = pod("high", &priority(10, &cpu("1")));
    check(
        &cluster,
        &high,
        &expect![
            "0/2 nodes are available: 2 Insufficient cpu. preemption: found a potential placement for pod on node a, preempting 1 victims [evict low-1 on a]"
        ],
    );
    let never = pod(
        "high",
        &priority(
            10,
            &json!({"spec": {"preemptionPolicy": "Never", "containers": [{"name": "c", "resources": {"requests": {"cpu": "1"}}}]}}),
        ),
    );
    check(
        &cluster,
        &never,
        &expect![
            "0/2 nodes are available: 2 Insufficient cpu. preemption: not eligible due to preemptionPolicy=Never."
        ],
    );
    let budget = json!({"apiVersion": "policy/v1", "kind": "PodDisruptionBudget",
        "metadata": {"name": "b", "namespace": "default", "uid": "b"},
        "spec": {"selector": {"matchLabels": {"app": "low"}}}, "status": {"disruptionsAllowed": 0}});
    let budget = Arc::new(PodDisruptionBudget::from_value(&budget).expect("budget"));
    cluster.set(&budget.into());
    check(
        &cluster,
        &high,
        &expect![
            "0/2 nodes are available: 2 Insufficient cpu. preemption: found a potential placement for pod on node a, preempting 1 victims [evict mid-1 on a]"
        ],
    );
    for (name, value, node) in [("less", 2, "a"), ("more", 20, "a"), ("elsewhere", 2, "b")] {
        let mut extra = priority(value, &cpu("1m"));
        extra["status"] = json!({"nominatedNodeName": node});
        cluster.set(&pod(name, &extra).into());
    }
    let preemption = cluster.explain(&high).preemption.expect("a preemption");
    let displaced: Vec<&str> = preemption.displaced.iter().map(|pod| pod.name()).collect();
    assert_eq!((preemption.node.as_str(), displaced), ("a", vec!["less"]));
}

#[test]
fn read_write_once_pod_claim_is_exclusive() {
    let with_claim = json!({"spec": {"volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": "c"}}]}});
    let decide_for = |mode: &str| {
        let mut cluster = cluster(&[node("a", &json!({}))], &[pod("x", &on("a", &with_claim))]);
        let claim = json!({"metadata": {"name": "c", "namespace": "default", "annotations": {"pv.kubernetes.io/bind-completed": "yes"}},
            "spec": {"accessModes": [mode], "volumeName": "v"}});
        cluster.set(&ApiObject::PersistentVolumeClaim(coracle_json::from_value(claim).expect("claim")));
        let volume = coracle_json::from_value(json!({"metadata": {"name": "v"}, "spec": {}})).expect("volume");
        cluster.set(&ApiObject::PersistentVolume(volume));
        decide(&cluster, &pod("p", &with_claim))
    };
    assert_eq!(decide_for("ReadWriteOnce"), "bind to a");
    let text = decide_for("ReadWriteOncePod");
    assert!(text.contains("ReadWriteOncePod access mode already in-use by another pod"), "{text}");
}

#[test]
fn disk_is_shared_only_if_read_only() {
    let disk = |name: &str, read_only: bool| {
        let rbd = json!({"monitors": ["m", "n"], "image": name, "readOnly": read_only});
        json!({"spec": {"volumes": [{"name": "v", "rbd": rbd}]}})
    };
    let cluster = cluster(&[node("a", &json!({}))], &[pod("x", &on("a", &disk("i", true)))]);
    assert_eq!(decide(&cluster, &pod("p", &disk("i", true))), "bind to a");
    assert_eq!(decide(&cluster, &pod("p", &disk("j", false))), "bind to a");
    let text = decide(&cluster, &pod("p", &disk("i", false)));
    assert!(text.starts_with("0/1 nodes are available: 1 node(s) had no available disk."), "{text}");
}

#[test]
fn filters_by_volume_zone_and_mode() {
    let zone = |name: &str| json!({"metadata": {"labels": {"topology.kubernetes.io/zone": name}}});
    let mut cluster = cluster(&[node("a", &zone("east"))], &[]);
    let mut decide_for = |claim: Value, volume: Value| {
        let read = |mut value: Value, name: &str| {
            value["metadata"]["name"] = json!(name);
            value["metadata"]["namespace"] = json!("default");
            value
        };
        let claim = coracle_json::from_value(read(claim, "c")).expect("claim");
        cluster.set(&ApiObject::PersistentVolumeClaim(claim));
        let volume = coracle_json::from_value(read(volume, "v")).expect("volume");
        cluster.set(&ApiObject::PersistentVolume(volume));
        let class = json!({"metadata": {"name": "by-hand"}, "provisioner": "kubernetes.io/no-provisioner",
            "volumeBindingMode": "WaitForFirstConsumer"});
        cluster.set(&ApiObject::StorageClass(coracle_json::from_value(class).expect("class")));
        let claimed = json!({"spec": {"volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": "c"}}]}});
        decide(&cluster, &pod("p", &claimed))
    };
    let bound = json!({"metadata": {"annotations": {"pv.kubernetes.io/bind-completed": "yes"}},
        "spec": {"volumeName": "v"}});
    let placed = |name: &str| json!({"metadata": {"labels": {"topology.kubernetes.io/zone": name}}, "spec": {}});
    assert_eq!(decide_for(bound.clone(), placed("west__east")), "bind to a");
    let text = decide_for(bound, placed("west"));
    assert!(text.contains("1 node(s) had no available volume zone"), "{text}");
    let waiting =
        json!({"metadata": {"annotations": {"volume.beta.kubernetes.io/storage-class": "by-hand"}}, "spec": {}});
    let volume = |mode: &str| json!({"metadata": {}, "spec": {"storageClassName": "by-hand", "volumeMode": mode}});
    assert_eq!(decide_for(waiting.clone(), volume("Filesystem")), "bind to a");
    let text = decide_for(waiting, volume("Block"));
    assert!(text.contains("1 node(s) didn't find available persistent volumes to bind"), "{text}");
}

#[test]
fn prefers_emptier_node_and_breaks_ties_by_seed() {
    let nodes = [node("a", &json!({})), node("b", &json!({}))];
    check(&cluster(&nodes, &[pod("x", &on("a", &cpu("1")))]), &pod("p", &json!({})), &expect!["bind to b"]);
    let place = |seed| {
        describe(Simulation::new(&Config::default(), objects(&nodes, &[]), seed).schedule(&pod("p", &json!({}))))
    };
    assert_eq!((0..50).map(place).collect::<Vec<_>>(), (0..50).map(place).collect::<Vec<_>>());
    assert!((0..50).map(place).any(|text| text == "bind to a") && (0..50).map(place).any(|text| text == "bind to b"));
}

#[test]
fn spreads_replicas_and_avoids_nodes_without_zone() {
    let of_set = |extra: &Value| {
        let owner = json!({"apiVersion": "apps/v1", "kind": "ReplicaSet", "name": "s", "uid": "s", "controller": true});
        let mut patch = json!({"metadata": {"ownerReferences": [owner]}});
        merge(&mut patch, extra);
        patch
    };
    let nodes = [node("a", &json!({})), node("b", &json!({}))];
    let mut both = cluster(&nodes, &[pod("s-1", &on("a", &of_set(&cpu("100m")))), pod("x", &on("b", &cpu("150m")))]);
    both.set(&object(&json!({"apiVersion": "apps/v1", "kind": "ReplicaSet",
        "metadata": {"name": "s", "namespace": "default"}, "spec": {"selector": {"matchLabels": {"app": "s"}}}})));
    check(&both, &pod("s-2", &of_set(&json!({}))), &expect!["bind to b"]);
    check(&both, &pod("y", &json!({})), &expect!["bind to a"]);
    both.remove(&pod("s-1", &json!({})).into());
    both.set(&pod("f", &on("a", &cpu("400m"))).into());
    both.set(&pod("s-3", &on("b", &of_set(&cpu("1m")))).into());
    check(&both, &pod("s-2", &of_set(&json!({}))), &expect!["bind to a"]);
    let zone = |name: &str| json!({"metadata": {"labels": {"topology.kubernetes.io/zone": name}}});
    let spread = json!({"spec": {"topologySpreadConstraints": [{"maxSkew": 1, "topologyKey": "topology.kubernetes.io/zone",
        "whenUnsatisfiable": "ScheduleAnyway", "labelSelector": {"matchLabels": {"app": "z"}}}]}});
    let nodes = [node("a", &json!({})), node("b", &zone("east"))];
    let cluster = cluster(&nodes, &[pod("z-1", &on("b", &cpu("100m")))]);
    check(&cluster, &pod("z-2", &spread), &expect!["bind to b"]);
}

#[test]
fn explains_every_objection_with_amounts() {
    let tainted = node("b", &json!({"spec": {"taints": [{"key": "k", "effect": "NoSchedule"}]}}));
    let cluster = cluster(&[node("a", &json!({})), tainted], &[pod("x", &on("a", &cpu("1900m")))]);
    let mut lines = String::new();
    for report in cluster.explain(&pod("p", &cpu("2500m"))).nodes {
        for rejection in report.rejections {
            let detail = match &rejection.reason {
                coracle_plan_scheduler::Reason::Insufficient(all) => {
                    format!("{} {}", all[0].missing(), all[0].resource)
                }
                _ => rejection.messages().join(", "),
            };
            lines += &format!("{}: {}: {detail}\n", report.name, rejection.plugin);
        }
    }
    expect![[r"
        a: NodeResourcesFit: 2400 cpu
        b: TaintToleration: node(s) had untolerated taint(s)
        b: NodeResourcesFit: 500 cpu
    "]]
    .assert_eq(&lines);
}

#[test]
fn simulates_pods_by_priority_with_preemption() {
    let mut urgent = cpu("1500m");
    urgent["spec"]["priority"] = json!(5);
    let existing = objects(&[node("a", &json!({}))], &[pod("old", &on("a", &cpu("1")))]);
    let placements = simulate(&Config::default(), existing, &[pod("late", &cpu("1")), pod("urgent", &urgent)]);
    let [Placement::Unschedulable { message }, Placement::Bound { node, victims }] = placements.as_slice() else {
        panic!("{placements:?}")
    };
    assert!(message.contains("1 Insufficient cpu"), "{message}");
    assert_eq!((node.as_str(), victims.iter().map(|pod| pod.name()).collect::<Vec<_>>()), ("a", vec!["old"]));
}

fn at(second: i64) -> Timestamp {
    Timestamp::from_second(1_000_000 + second).expect("time")
}

#[test]
fn queue_orders_by_priority_and_requeues_on_relevant_events() {
    let info = |name: &str, priority: i32| Arc::new(PodInfo::new(pod(name, &json!({"spec": {"priority": priority}}))));
    let mut queue = Queue::default();
    queue.set(info("low", 0), false, at(0));
    queue.set(info("high", 9), false, at(1));
    queue.set(info("gated", 0), true, at(0));
    let pop = |queue: &mut Queue, now| queue.pop(now).map(|pod| pod.name().to_owned());
    assert_eq!(pop(&mut queue, at(2)).as_deref(), Some("high"));
    queue.failed("high", [ClusterEvent::Node, ClusterEvent::PodRemoved].into(), at(2));
    assert_eq!(pop(&mut queue, at(2)).as_deref(), Some("low"));
    queue.failed("low", [ClusterEvent::Node].into(), at(2));
    queue.notify(ClusterEvent::PodRemoved, at(10));
    assert_eq!(pop(&mut queue, at(10)).as_deref(), Some("high"));
    assert_eq!(pop(&mut queue, at(10)), None);
    queue.set(info("gated", 0), false, at(11));
    assert_eq!(pop(&mut queue, at(11)).as_deref(), Some("gated"));
    queue.failed("high", [ClusterEvent::Node, ClusterEvent::PodRemoved].into(), at(11));
    queue.notify(ClusterEvent::Node, at(11));
    assert_eq!(pop(&mut queue, at(11)).as_deref(), Some("low"));
    assert_eq!(pop(&mut queue, at(12)), None, "in its backoff");
    assert_eq!(queue.next_due(), Some(at(13)));
    assert_eq!(pop(&mut queue, at(13)).as_deref(), Some("high"));
    queue.failed("high", [ClusterEvent::Node].into(), at(13));
    queue.displaced("high", at(20));
    assert_eq!(pop(&mut queue, at(20)), None);
    assert_eq!(pop(&mut queue, at(30)).as_deref(), Some("high"));
}

#[test]
fn a_preemptor_skips_its_backoff_only_once_its_victims_are_gone() {
    let mut queue = Queue::default();
    queue.set(Arc::new(PodInfo::new(pod("high", &json!({})))), false, at(0));
    assert!(queue.pop(at(0)).is_some());
    queue.preempts("high", vec!["a".to_owned(), "b".to_owned()]);
    queue.failed("high", [ClusterEvent::PodRemoved].into(), at(0));
    let popped = ["other", "a", "b"].map(|removed| {
        queue.victim_removed(removed, at(0));
        queue.notify(ClusterEvent::PodRemoved, at(0));
        queue.pop(at(0)).is_some()
    });
    assert_eq!(popped, [false, false, true]);
}
