//! Objects for the tests, in the namespace `shop`.

use std::path::Path;

use coracle_api_meta::object::ObjectExt as _;
use coracle_json::{Value, json};
use coracle_well_known::names::LOCAL_PATH_PROVISIONER;

use crate::Item;
use crate::item::{CLAIMS, VOLUMES};
use crate::local_volume::move_to;
use crate::products::cloudnative_pg::{CLUSTERS, with_primary, with_role};

/// Returns a PersistentVolume that is bound to `shop/CLAIM`.
pub fn volume(claim: &str, node: &str) -> Value {
    let mut volume = json!({
        "apiVersion": "v1",
        "kind": "PersistentVolume",
        "metadata": {
            "name": format!("pv-{claim}"),
            "resourceVersion": "7",
            "annotations": {"pv.kubernetes.io/provisioned-by": LOCAL_PATH_PROVISIONER},
        },
        "spec": {"capacity": {"storage": "1Ki"}, "claimRef": {"namespace": "shop", "name": claim, "uid": "old"}},
    });
    move_to(&mut volume, Path::new(&format!("/old/volumes/pv-{claim}_shop_{claim}")), node);
    volume
}

/// `id` is `KIND NAME`, and also the UID. `owner` is the same of its controller, or empty.
pub fn object(id: &str, owner: &str, mut value: Value) -> Item {
    let (kind, name) = id.split_once(' ').expect("a kind and a name");
    let group = match kind {
        "Cluster" => "example.com/",
        "StatefulSet" | "Deployment" | "ReplicaSet" => "apps/",
        "EndpointSlice" => "discovery.k8s.io/",
        "Lease" => "coordination.k8s.io/",
        _ => "",
    };

    value["apiVersion"] = json!(format!("{group}v1"));
    value["kind"] = json!(kind);
    value.set_meta("name", name);
    value.set_meta("uid", id);
    if !["Namespace", "Node"].contains(&kind) {
        value.set_meta("namespace", "shop");
    }
    if let Some((kind, name)) = owner.split_once(' ') {
        value.set_meta("ownerReferences", json!([{"kind": kind, "name": name, "uid": owner, "controller": true}]));
    }
    Item::new(&format!("{group}{}s", kind.to_lowercase()), value)
}

/// Returns a pod, its PVC and its PV on the node `one`.
pub fn replica(name: &str, owner: &str) -> [Item; 3] {
    let claim_owner = if owner.starts_with("Cluster") { owner } else { "" };
    let spec = json!({"volumeName": format!("pv-{name}")});
    let claim = object(&format!("PersistentVolumeClaim {name}"), claim_owner, json!({"spec": spec}));
    let mut volume = volume(name, "one");
    volume["spec"]["claimRef"]["uid"] = json!(claim.value.uid());

    let metadata = json!({"labels": {"scope": "db"}, "annotations": {"status": r#"{"conn_url": ""}"#}});
    let spec = json!({"nodeName": "one", "containers": [], "volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": name}}]});
    [
        object(&format!("Pod {name}"), owner, json!({"metadata": metadata, "spec": spec})),
        claim,
        Item::new(VOLUMES, volume),
    ]
}

/// Returns a database with a custom resource. The first replica is the primary.
pub fn operator_database(replicas: &[&str]) -> Vec<Item> {
    let lock = json!({"holderIdentity": replicas[0], "renewTime": "then"});
    let mut items = vec![
        object("Namespace shop", "", json!({})),
        object("Cluster db", "", json!({"spec": {"image": "old"}, "status": {"primary": replicas[0]}})),
        object("Secret password", "Cluster db", json!({})),
        object("Lease db", "Cluster db", json!({"spec": lock})),
    ];
    items.extend(replicas.iter().flat_map(|name| replica(name, "Cluster db")));
    items
}

/// Returns a database as CloudNativePG runs it, with the instances `db-1` to `db-3`.
pub fn cloudnative_database(primary: &str) -> Vec<Item> {
    let mut items = operator_database(&["db-1", "db-2", "db-3"]);
    items[1] = Item::new(CLUSTERS, with_primary(items[1].value.clone(), primary));
    for claim in items.iter_mut().filter(|item| item.collection == CLAIMS) {
        let labels =
            json!({"cnpg.io/cluster": "db", "cnpg.io/pvcRole": "PG_DATA", "cnpg.io/instanceName": claim.value.name()});
        claim.value.set_meta("labels", labels);
        claim.value = with_role(claim, primary);
    }
    items
}

/// Returns a database with two replicas as Patroni runs it.
pub fn patroni_database(primary: &str) -> Vec<Item> {
    let record = |id: &str, annotations: Value| object(id, "", json!({"metadata": {"annotations": annotations}}));
    let mut items = vec![
        object("Namespace shop", "", json!({})),
        object("StatefulSet db", "", json!({})),
        record("ConfigMap db-leader", json!({"leader": primary, "renewTime": "then"})),
        record("ConfigMap db-config", json!({"initialize": "1", "history": format!("[{primary}]")})),
        record("ConfigMap settings", json!({"edited": format!("under {primary}")})),
    ];
    items.extend(["db-0", "db-1"].into_iter().flat_map(|name| replica(name, "StatefulSet db")));
    items
}
