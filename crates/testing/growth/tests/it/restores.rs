//! Grows one namespace, and plans its backup and each kind of its restore.

use std::collections::BTreeMap;

use coracle_api_meta::object::ObjectExt as _;
use coracle_growth::measure::{Costs, SCALE};
use coracle_json::{Value, json};
use coracle_plan_restore::item::{CLAIMS, NAMESPACES, NODES, PODS, VOLUMES};
use coracle_plan_restore::local_volume::move_to;
use coracle_plan_restore::namespace::{self, Present};
use coracle_plan_restore::volumes::{self, Contents, Options};
use coracle_plan_restore::{Applications, Disk, Item, Selection, Storage, replace};
use jiff::Timestamp;

const CONTENTS: &str = "snapshot.storage.k8s.io/volumesnapshotcontents";
/// For a size, the numbers of StatefulSets, of the pods of each, and of the values in each ConfigMap and pod.
const SHAPES: [fn(usize) -> [usize; 3]; 3] = [|size| [size, 1, 1], |size| [1, size, 1], |size| [1, 1, 20 * size]];

#[test]
fn the_plans_of_backups_and_restores_grow_like_their_namespace() {
    for shape in SHAPES {
        let [small, large] = [30, 30 * SCALE as usize].map(|size| measure(shape(size)));
        assert_eq!(small.problems(&large, false), [""; 0], "{:?}", shape(30));
    }
}

#[test]
#[ignore = "slow: it has ten times the sizes, and also prints the ratios of CPU time"]
fn the_plans_of_large_restores_grow_like_their_namespace() {
    for shape in SHAPES {
        let [small, large] = [300, 300 * SCALE as usize].map(|size| measure(shape(size)));
        println!("{:?}: {:.1?}", shape(300), small.time_ratios(&large));
        assert_eq!(small.problems(&large, false), [""; 0]);
    }
}

#[test]
fn the_plan_of_a_namespace_grows_like_its_snapshots_and_load_balancers() {
    let [small, large] = [100, 100 * SCALE as usize].map(measure_snapshots_and_load_balancers);
    println!("{:.1?}", small.time_ratios(&large));
    assert_eq!(small.problems(&large, false), [""; 0]);
}

/// All snapshots have the same data, and all Services the same address, so each could conflict with all of the cluster's.
fn measure_snapshots_and_load_balancers(size: usize) -> Costs {
    let mut items = vec![item(NAMESPACES, "Namespace", "shop", json!({}))];
    let mut present = Present::default();
    for name in (0..size).map(|index| format!("s{index}")) {
        let owner = json!({"namespace": "shop", "name": name, "uid": name});
        let spec = json!({"deletionPolicy": "Retain", "source": {"snapshotHandle": "a"}, "volumeSnapshotRef": owner});
        let content = item(CONTENTS, "VolumeSnapshotContent", &format!("content-{name}"), json!({"spec": spec}));
        let service = json!({
            "metadata": {"annotations": {"metallb.io/allow-shared-ip": "key"}},
            "status": {"loadBalancer": {"ingress": [{"ip": "192.0.2.1"}]}},
        });
        present.lists.entry(CONTENTS.to_owned()).or_default().push(content.value.clone());
        present.lists.entry("services".to_owned()).or_default().push(service.clone());

        items.push(content);
        items.push(item("snapshot.storage.k8s.io/volumesnapshots", "VolumeSnapshot", &name, json!({})));
        items.push(item("services", "Service", &format!("web-{name}"), service));
    }

    let backup = Contents { items, ..Contents::default() };
    let mut costs = Costs::default();
    let plan = || namespace::plan(&Selection::new(&backup, "shop").expect("it exists"), &present, Options::default());
    assert_eq!(costs.stage("--namespace", plan).map(|plan| plan.steps.len()), Some(1 + 3 * size));
    costs
}

fn measure(shape: [usize; 3]) -> Costs {
    let items = namespace(shape, "then");
    let present = namespace(shape, "now");
    let of = |collection| present.iter().filter(move |item: &&Item| item.collection == collection);
    let all = |collection: &'static str| Vec::from_iter(of(collection).map(|item| item.value.clone()));
    let volumes = of(VOLUMES).map(|item| item.value.name().to_owned()).collect();
    let backup = Contents { items, volumes, ..Contents::default() };

    // The node of all volumes is lost, so each needs a new place.
    let empty =
        || Storage { disks: [("new".to_owned(), Ok(Disk::default()))].into(), nodes: all(NODES), ..Storage::default() };
    let claims = of(CLAIMS).map(|item| (item.key().name, item.value.clone())).collect();
    let storage = Storage { claims, volumes: all(VOLUMES), pods: all(PODS), ..empty() };
    let deleted = Present { storage: empty(), ..Present::default() };
    let unpacked = backup.volumes.iter().skip(1).map(String::as_str).collect();

    let mut costs = Costs::default();
    costs.stage("applications", || Applications::connect(&Vec::from_iter(present.iter().map(|item| &item.value))));
    costs.planner("--replace", || replace::plan(&backup.items, &present, Timestamp::MAX), |it| !it.changes.is_empty());
    let without_store = || replace::plan_without_present(&backup.items, &unpacked, &BTreeMap::new(), Timestamp::MAX);
    costs.planner("--from", without_store, |it| !it.changes.is_empty());
    costs.planner(
        "--volumes",
        || volumes::plan(&backup, &storage, Options::default()),
        |it| it.report.failures.is_empty(),
    );
    let of_namespace =
        || namespace::plan(&Selection::new(&backup, "shop").expect("it exists"), &deleted, Options::default());
    costs.planner("--namespace", of_namespace, |it| it.report.failures.is_empty());

    assert_eq!(costs.reached, ["--replace", "--from", "--volumes", "--namespace"]);
    costs
}

/// Returns one Helm release. Its pods have other UIDs in each `generation`.
fn namespace([sets, pods, values]: [usize; 3], generation: &str) -> Vec<Item> {
    let node = json!({"status": {"allocatable": {"pods": "1000000"}}});
    let mut items = vec![item(NAMESPACES, "Namespace", "shop", json!({})), item(NODES, "Node", "new", node)];
    for set in (0..sets).map(|index| format!("db{index}")) {
        let containers = json!([{"name": "db", "args": vec!["a"; values]}]);
        let template =
            json!({"metadata": {"labels": {"app.kubernetes.io/instance": "shop"}}, "spec": {"containers": containers}});
        let spec = json!({"template": template, "volumeClaimTemplates": [{"metadata": {"name": "d"}}]});
        items.push(item("apps/statefulsets", "StatefulSet", &set, json!({"spec": spec})));

        let mut map = json!({});
        (0..values).for_each(|key| map["data"][key.to_string().as_str()] = json!(format!("{set}-0")));
        items.push(item("configmaps", "ConfigMap", &format!("{set}-settings"), map));

        for name in (0..pods).map(|ordinal| format!("{set}-{ordinal}")) {
            let claim = format!("d-{name}");
            let mut pod = item(PODS, "Pod", &name, template.clone());
            pod.value["spec"]["nodeName"] = json!("lost");
            pod.value["spec"]["volumes"] = json!([{"name": "d", "persistentVolumeClaim": {"claimName": claim}}]);
            pod.value.set_meta(
                "ownerReferences",
                json!([{"apiVersion": "apps/v1", "kind": "StatefulSet", "name": set, "uid": set, "controller": true}]),
            );
            pod.value.set_meta("uid", format!("{name}-{generation}"));
            items.push(pod);
            items.extend(bound_claim(&claim));
        }
    }
    items
}

fn bound_claim(name: &str) -> [Item; 2] {
    let volume_name = format!("pv-{name}");
    let mut volume = json!({
        "metadata": {"annotations": {"pv.kubernetes.io/provisioned-by": "coracle.local/local-path"}},
        "spec": {"claimRef": {"namespace": "shop", "name": name, "uid": name}, "persistentVolumeReclaimPolicy": "Delete"},
    });
    move_to(&mut volume, format!("/volumes/{volume_name}_shop").as_ref(), "lost");
    let claim = item(CLAIMS, "PersistentVolumeClaim", name, json!({"spec": {"volumeName": volume_name}}));
    [claim, item(VOLUMES, "PersistentVolume", &volume_name, volume)]
}

fn item(collection: &str, kind: &str, name: &str, mut value: Value) -> Item {
    value["apiVersion"] = json!(if collection.starts_with("apps/") { "apps/v1" } else { "v1" });
    value["kind"] = json!(kind);
    value.set_meta("name", name);
    value.set_meta("uid", name);
    if ![NAMESPACES, NODES, VOLUMES, CONTENTS].contains(&collection) {
        value.set_meta("namespace", "shop");
    }
    Item::new(collection, value)
}
