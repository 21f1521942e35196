//! Volume limits, storage capacity, allowed topologies and reservations.

use coracle_plan_scheduler::plugins::volume_binding::VolumeAction;
use coracle_plan_scheduler::{Binding, Write};

use super::planner::{bound, failed, planner};
use super::*;

pub fn storage(kind: &str, name: &str, extra: &Value) -> ApiObject {
    let version = if kind.starts_with("Persistent") { "v1" } else { "storage.k8s.io/v1" };
    let mut value =
        json!({"apiVersion": version, "kind": kind, "metadata": {"name": name, "namespace": "default", "uid": name}});
    merge(&mut value, extra);
    object(&value)
}

pub fn class(provisioner: &str, extra: &Value) -> ApiObject {
    let mut class = json!({"provisioner": provisioner, "volumeBindingMode": "WaitForFirstConsumer"});
    merge(&mut class, extra);
    storage("StorageClass", "class", &class)
}

pub fn claim(name: &str, size: &str) -> ApiObject {
    let spec = json!({"storageClassName": "class", "resources": {"requests": {"storage": size}}});
    storage("PersistentVolumeClaim", name, &json!({"spec": spec}))
}

pub fn local_volume(name: &str, size: &str, node: &str, extra: &Value) -> ApiObject {
    let term = json!({"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "In", "values": [node]}]});
    let mut volume = json!({"spec": {"storageClassName": "class", "capacity": {"storage": size},
        "nodeAffinity": {"required": {"nodeSelectorTerms": [term]}}}});
    merge(&mut volume, extra);
    storage("PersistentVolume", name, &volume)
}

pub fn user(name: &str, claim: &str) -> Arc<Pod> {
    pod(name, &json!({"spec": {"volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": claim}}]}}))
}

fn nodes() -> Vec<ApiObject> {
    objects(&["a", "b"].map(|name| node(name, &json!({}))), &[])
}

fn volume_of(binding: &Binding) -> &str {
    match binding.writes.as_slice() {
        [Write::Volume(VolumeAction::Bind { volume, .. })] => volume.name(),
        other => panic!("{other:?}"),
    }
}

#[test]
fn pods_of_a_burst_get_distinct_volumes() {
    let mut all = nodes();
    all.push(class("kubernetes.io/no-provisioner", &json!({})));
    all.extend(
        [("large", "9Gi"), ("small", "2Gi"), ("tiny", "1Mi")]
            .map(|(name, size)| local_volume(name, size, "b", &json!({}))),
    );
    all.extend(["x", "y", "z"].map(|name| claim(name, "1Gi")));
    all.extend([("p", "x"), ("q", "y"), ("same", "x"), ("r", "z")].map(|(name, claim)| user(name, claim).into()));
    let mut planner = planner(Config::default(), &all);
    let [p, q, same] = [(); 3].map(|()| bound(planner.next(at(0))));
    assert_eq!([&p, &q, &same].map(volume_of), ["small", "large", "small"]);
    assert_eq!(p.node, "b");
    assert!(failed(planner.next(at(0))).message.contains("2 node(s) didn't find available persistent volumes to bind"));

    planner.set(&local_volume("small", "2Gi", "b", &json!({"metadata": {"labels": {"a": "b"}}})), at(2));
    assert_eq!(failed(planner.next(at(2))).pod.uid(), "r", "an unrelated update keeps the reservation");
    planner.set(
        &local_volume("small", "2Gi", "b", &json!({"spec": {"claimRef": {"namespace": "default", "name": "x"}}})),
        at(9),
    );
    planner.binding_failed(&q, "conflict".to_owned(), at(9));
    assert_eq!(volume_of(&bound(planner.next(at(9)))), "large");
}

#[test]
fn pods_of_one_claim_go_where_it_is_provisioned() {
    let mut cluster = Simulation::new(&Config::default(), nodes(), 1);
    [class("driver", &json!({})), claim("x", "1Gi")].iter().for_each(|object| cluster.set(object));
    let first = describe(cluster.schedule(&user("p", "x")));
    assert!(first.starts_with("bind to"), "{first}");
    assert_eq!(["q", "r"].map(|name| describe(cluster.schedule(&user(name, "x")))), [first.clone(), first]);
}

#[test]
fn selected_node_holds_while_it_exists() {
    let mut cluster = Simulation::new(&Config::default(), nodes(), 1);
    let selected = json!({"metadata": {"annotations": {"volume.kubernetes.io/selected-node": "b"}},
        "spec": {"storageClassName": "class"}});
    let busy = pod("busy", &on("b", &cpu("1"))).into();
    [class("driver", &json!({})), storage("PersistentVolumeClaim", "x", &selected), busy]
        .iter()
        .for_each(|own| cluster.set(own));
    assert_eq!(decide(&cluster, &user("p", "x")), "bind to b");
    cluster.remove(&node("b", &json!({})).into());
    assert_eq!(decide(&cluster, &user("p", "x")), "bind to a");
}

#[test]
fn a_lost_claim_keeps_its_pod_pending() {
    let mut cluster = Simulation::new(&Config::default(), nodes(), 1);
    cluster.set(&local_volume("disk", "1Gi", "a", &json!({})));
    for (phase, expected) in [("Bound", "bind to a"), ("Lost", r#""x" bound to non-existent persistentvolume "disk""#)]
    {
        let claim = json!({"metadata": {"annotations": {"pv.kubernetes.io/bind-completed": "yes"}},
            "spec": {"volumeName": "disk"}, "status": {"phase": phase}});
        cluster.set(&storage("PersistentVolumeClaim", "x", &claim));
        let text = decide(&cluster, &user("p", "x"));
        assert!(text.contains(expected), "{text}");
    }
}

#[test]
fn provisions_within_allowed_topologies_and_capacity() {
    let mut cluster = Simulation::new(&Config::default(), nodes(), 1);
    let rule = json!({"key": "kubernetes.io/hostname", "values": ["b"]});
    cluster.set(&class("driver", &json!({"allowedTopologies": [{"matchLabelExpressions": [rule]}]})));
    cluster.set(&claim("x", "5Gi"));
    assert_eq!(decide(&cluster, &user("p", "x")), "bind to b");

    cluster.set(&storage("CSIDriver", "driver", &json!({"spec": {"storageCapacity": true}})));
    let capacity = |node: &str, total: &str, largest: Option<&str>| {
        let fields = json!({"storageClassName": "class", "capacity": total, "maximumVolumeSize": largest,
            "nodeTopology": {"matchLabels": {"kubernetes.io/hostname": node}}});
        storage("CSIStorageCapacity", node, &fields)
    };
    cluster.set(&capacity("a", "100Gi", None));
    for (offer, fits) in [
        (capacity("b", "4Gi", None), false),
        (capacity("b", "5Gi", None), true),
        (capacity("b", "9Gi", Some("4Gi")), false),
    ] {
        cluster.set(&offer);
        let text = decide(&cluster, &user("p", "x"));
        assert!(text.contains(if fits { "bind to b" } else { "1 node(s) did not have enough free storage" }), "{text}");
    }
}

#[test]
fn counts_distinct_and_still_attached_volumes_against_the_limit() {
    let mut cluster = cluster(&[node("a", &json!({}))], &[]);
    let driver = json!({"name": "driver", "nodeID": "a", "allocatable": {"count": 2}});
    let attachment = storage(
        "VolumeAttachment",
        "left",
        &json!({"spec": {"attacher": "driver", "nodeName": "a",
        "source": {"persistentVolumeName": "old"}}}),
    );
    let old = storage("PersistentVolume", "old", &json!({"spec": {"csi": {"driver": "driver", "volumeHandle": "1"}}}));
    let limit = storage("CSINode", "a", &json!({"spec": {"drivers": [driver]}}));
    let all = [class("driver", &json!({})), claim("x", "1Gi"), claim("y", "1Gi"), limit, old, attachment.clone()];
    all.iter().for_each(|object| cluster.set(object));
    assert_eq!(["p", "q"].map(|name| describe(cluster.schedule(&user(name, "x")))), ["bind to a"; 2]);
    let text = decide(&cluster, &user("r", "y"));
    assert!(text.contains("1 node(s) exceed max volume count"), "{text}");
    cluster.remove(&attachment);
    assert_eq!(decide(&cluster, &user("r", "y")), "bind to a");
}

#[test]
fn a_driver_can_require_its_presence_on_the_node() {
    let mut cluster = cluster(&[node("a", &json!({}))], &[]);
    let driver =
        |prevents| storage("CSIDriver", "driver", &json!({"spec": {"preventPodSchedulingIfMissing": prevents}}));
    [class("driver", &json!({})), claim("x", "1Gi"), driver(false)].iter().for_each(|object| cluster.set(object));
    assert_eq!(decide(&cluster, &user("p", "x")), "bind to a");

    cluster.set(&driver(true));
    let text = decide(&cluster, &user("p", "x"));
    assert!(text.contains("1 driver CSI driver is not installed on the node"), "{text}");
    cluster.set(&storage("CSINode", "a", &json!({"spec": {"drivers": [{"name": "driver", "nodeID": "a"}]}})));
    assert_eq!(decide(&cluster, &user("p", "x")), "bind to a");
}

#[test]
fn scores_by_storage_capacity() {
    use coracle_api_meta::KubeVersion;

    let capacity = |name: &str, size: &str| {
        let topology = json!({"matchLabels": {"kubernetes.io/hostname": name}});
        storage(
            "CSIStorageCapacity",
            name,
            &json!({"storageClassName": "class", "capacity": size, "nodeTopology": topology}),
        )
    };
    let driver = storage("CSIDriver", "driver", &json!({"spec": {"storageCapacity": true}}));
    let dynamic = vec![driver, capacity("a", "10Gi"), capacity("b", "100Gi")];
    let existing = vec![local_volume("1", "10Gi", "a", &json!({})), local_volume("2", "100Gi", "b", &json!({}))];

    for offers in [dynamic, existing] {
        // The other plugins slightly prefer the node without a pod.
        let chosen = |config: Config, version: KubeVersion, busy: &str| {
            let busy = pod("busy", &on(busy, &cpu("200m"))).into();
            let rest = vec![class("driver", &json!({})), claim("x", "9Gi"), busy, user("p", "x").into()];
            let mut planner = planner(config, &[nodes(), offers.clone(), rest].concat());
            planner.set_version(version);
            bound(planner.next(at(0))).node
        };
        assert_eq!(chosen(Config::default(), KubeVersion::UNRECORDED, "b"), "a");
        assert_eq!(chosen(Config::default(), KubeVersion::NEWEST, "b"), "b");

        let args = json!({"shape": [{"utilization": 0, "score": 0}, {"utilization": 100, "score": 10}]});
        let packing = json!({"profiles": [{"pluginConfig": [{"name": "VolumeBinding", "args": args}]}]});
        assert_eq!(chosen(Config::parse(&packing).expect("valid"), KubeVersion::NEWEST, "a"), "a");
    }
}
