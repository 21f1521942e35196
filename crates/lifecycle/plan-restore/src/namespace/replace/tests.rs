//! The plans that take an operator's database back to its backup.

use expect_test::{Expect, expect};

use super::*;
use crate::fixtures::{object, operator_database, patroni_database, replica};
use crate::namespace::tests::{backup, check, cluster};
use crate::volumes::Contents;

fn preview(contents: &Contents, items: &[Item]) -> Plan {
    let node = object("Node one", "", json!({"status": {"conditions": [{"type": "Ready", "status": "True"}]}}));
    let items = [&[node], items].concat();
    let selection = Selection::new(contents, "shop").expect("the namespace");
    let replacement = Replacement::new(&selection, &items, 0);
    let present = cluster(&items);
    let kept = replacement.kept_claims(&present.storage, true);
    replacement.preview(present, Options { kept_claims: Some(&kept), ..Options::default() })
}

fn check_refusal(contents: &Contents, items: &[Item], expected: &Expect) {
    expected.assert_eq(&preview(contents, items).report.failures.join("\n"));
}

fn edit(items: &mut [Item], label: &str, change: impl Fn(&mut Value)) {
    change(&mut items.iter_mut().find(|item| item.label() == label).expect("it exists").value);
}

#[test]
fn pods_stop_before_anything_goes_back_and_start_after_all_has() {
    let contents = backup(operator_database(&["db-1"]));
    let mut items = operator_database(&["db-1", "db-2"]);
    items.push(object("Secret revision-2", "", json!({"metadata": {"finalizers": ["example.com/clean-up"]}})));
    edit(&mut items, "Secret password", |secret| secret["data"] = json!({"new": ""}));
    edit(&mut items, "PersistentVolume pv-db-1", |volume| volume["spec"][RECLAIM_POLICY] = json!("Delete"));

    check(
        preview(&contents, &items),
        &expect![[r#"
        create ResourceQuota coracle-restore
        wait until ResourceQuota coracle-restore is enforced
        retain PersistentVolume pv-db-1
        delete Cluster db
        stop Pod db-1, Pod db-2
        delete PersistentVolumeClaim db-1
        delete PersistentVolumeClaim db-2
        delete Secret revision-2
        revert Secret password
        create PersistentVolume pvc-b9b23b2a-1f71-6b9c-2ff0-3b0a188305ca
        send the volume of PVC shop/db-1 to node one
        create PersistentVolumeClaim db-1
        delete ResourceQuota coracle-restore
        create Cluster db
        set the owners of PersistentVolumeClaim db-1
        set the owners of Secret password
        set the owners of Lease db
        Not restored, because controllers manage them: Pod shop/db-1"#]],
    );
}

#[test]
fn the_backup_from_before_gets_the_retained_volume_and_its_own_state() {
    let before = Contents { items: operator_database(&["db-1"]), has_only_objects: true, ..Contents::default() };
    let mut items = operator_database(&["db-1"]);
    edit(&mut items, "PersistentVolume pv-db-1", |volume| volume["spec"][RECLAIM_POLICY] = json!("Retain"));
    edit(&mut items, "PersistentVolumeClaim db-1", |claim| claim["spec"]["volumeName"] = json!("copy"));
    edit(&mut items, "Cluster db", |database| database["status"]["primary"] = json!("later"));

    let selection = Selection::new(&before, "shop").expect("the namespace");
    let kept = Replacement::new(&selection, &items, 0).kept_claims(&cluster(&items).storage, false);
    assert_eq!(kept, ["shop/db-1".to_owned()].into(), "for any other backup, that volume's data is of another time");

    let plan = preview(&before, &items);

    let is_as_before =
        |it: &Step| matches!(&it.action, Action::Create { item, .. } if item.value["status"]["primary"] == "db-1");
    assert!(plan.steps.iter().any(is_as_before));
    check(
        plan,
        &expect![[r#"
        create ResourceQuota coracle-restore
        wait until ResourceQuota coracle-restore is enforced
        delete Cluster db
        stop Pod db-1
        delete PersistentVolumeClaim db-1
        rebind PersistentVolume pv-db-1
        create PersistentVolumeClaim db-1
        delete ResourceQuota coracle-restore
        create Cluster db
        set the owners of PersistentVolumeClaim db-1
        set the owners of Secret password
        set the owners of Lease db
        PVC db-1 gets the data that has survived in PersistentVolume pv-db-1
        Not restored, because controllers manage them: Pod shop/db-1"#]],
    );
}

#[test]
fn volumes_that_the_backup_lacks_keep_their_data_and_their_operators_state() {
    let contents = Contents { items: patroni_database("db-0"), has_only_objects: true, ..Contents::default() };

    check(
        preview(&contents, &patroni_database("db-1")),
        &expect![[r#"
        create ResourceQuota coracle-restore
        wait until ResourceQuota coracle-restore is enforced
        delete StatefulSet db
        stop Pod db-0, Pod db-1
        revert ConfigMap settings
        delete ResourceQuota coracle-restore
        create StatefulSet db
        ConfigMap db-leader differs from the backup, and stays as it is
        ConfigMap db-config differs from the backup, and stays as it is
        Not restored, because controllers manage them: Pod shop/db-0, Pod shop/db-1
        PVC shop/db-0 keeps its present data, because the backup lacks its volume
        PVC shop/db-1 keeps its present data, because the backup lacks its volume"#]],
    );
}

#[test]
fn a_namespace_that_is_as_in_the_backup_keeps_its_pods() {
    let items = vec![object("Namespace shop", "", json!({})), object("Deployment web", "", json!({}))];

    assert!(preview(&backup(items.clone()), &items).steps.is_empty());
}

#[test]
fn it_does_not_begin_if_a_pod_would_see_both_times() {
    let mut items = patroni_database("db-0");
    let mut partial = backup(items.clone());
    partial.volumes.remove("pv-db-1");
    check_refusal(
        &partial,
        &items,
        &expect![
            "PVC shop/db-0 would be older than PVC shop/db-1 of the same application, whose data the backup lacks: pass --prefer-backup to accept that"
        ],
    );

    let contents = backup(items.clone());
    items.extend(replica("far", ""));
    items.push(object("Node down", "", json!({})));
    edit(&mut items, "Pod far", |pod| pod["spec"]["nodeName"] = json!("down"));
    check_refusal(
        &contents,
        &items,
        &expect!["Pod far cannot stop, because Node down is not Ready: start it, or delete its Node if it is lost"],
    );
}

/// Returns an object outside of `shop`. With `is_released`, it is part of a Helm release of `shop`.
fn outside(collection: &str, id: &str, is_released: bool, value: Value) -> Item {
    let (kind, name) = id.split_once(' ').expect("a kind and a name");
    let (namespace, name) = name.split_once('/').unwrap_or(("", name));
    let mut value = object(&format!("{kind} {name}"), "", value).value;
    value.set_meta("namespace", namespace);
    if is_released {
        value.set_meta("annotations", json!({"meta.helm.sh/release-namespace": "shop"}));
    }
    Item::new(collection, value)
}

#[test]
fn what_others_use_stays_and_all_outside_of_the_namespace_is_named() {
    let crd = |fields: &str| {
        let id = "CustomResourceDefinition issuers.example.test";
        outside(crate::CRDS, id, true, json!({"spec": {"fields": fields}}))
    };
    let board = |name: &str, text: &str| outside("configmaps", name, true, json!({"data": {"board": text}}));
    let class = |name: &str| outside("scheduling.k8s.io/priorityclasses", name, true, json!({}));
    let namespace = object("Namespace shop", "", json!({}));
    let before = backup(vec![namespace.clone(), crd("a"), board("ConfigMap charts/old", "1")]);
    let items = [
        namespace,
        crd("a, b"),
        outside("example.test/issuers", "Issuer main", false, json!({})),
        board("ConfigMap charts/old", "2"),
        board("ConfigMap charts/new", "2"),
        class("PriorityClass high"),
        class("PriorityClass unused"),
        outside("apps/deployments", "Deployment other/web", false, json!({"spec": {"priorityClassName": "high"}})),
    ];

    let plan = preview(&before, &items);

    let notes = Vec::from_iter(plan.steps.iter().filter_map(|step| step.note.as_deref()));
    assert_eq!(notes, ["Deleted PriorityClass unused, outside of the namespace"]);
    check(
        plan,
        &expect![[r#"
        create ResourceQuota coracle-restore
        wait until ResourceQuota coracle-restore is enforced
        delete PriorityClass unused
        delete ResourceQuota coracle-restore
        PriorityClass high is newer than the backup, and stays: Deployment other/web uses it
        CustomResourceDefinition issuers.example.test differs from the backup, and stays as it is
        ConfigMap charts/old differs from the backup, and stays: it belongs to a Helm release of this namespace, but is in another
        ConfigMap charts/new is newer than the backup, and stays: it belongs to a Helm release of this namespace, but is in another"#]],
    );
}

#[test]
fn what_is_deleted_and_created_again_is_tried_first_unless_admission_changes() {
    let contents = backup(patroni_database("db-0"));
    let tried = |items: &[Item]| {
        let plan = preview(&contents, items);
        Vec::from_iter(creations_to_try("shop", &plan).into_iter().map(Item::label)).join(", ")
    };
    let mut items = patroni_database("db-1");
    assert_eq!(
        tried(&items),
        "ResourceQuota coracle-restore, PersistentVolumeClaim db-0, PersistentVolumeClaim db-1, StatefulSet db"
    );

    let policies = "admissionregistration.k8s.io/validatingadmissionpolicybindings";
    items.push(outside(policies, "ValidatingAdmissionPolicyBinding newer", true, json!({})));
    assert_eq!(tried(&items), "");
}

#[test]
fn it_does_not_begin_without_the_data_of_a_pvc() {
    let before = Contents { items: operator_database(&["db-1"]), has_only_objects: true, ..Contents::default() };
    let selection = Selection::new(&before, "shop").expect("the namespace");
    let none = BTreeSet::new();
    let verdict = |items: &[Item], options: Options<'_>| {
        let replacement = Replacement::new(&selection, items, 0);
        let storage = cluster(items).storage;
        let count = replacement.count_returning(&storage, Options { kept_claims: Some(&none), ..options });
        (replacement.missing_volumes(&storage, options).concat(), count)
    };
    let back = Options { leads_back: true, ..Options::default() };

    let mut items = before.items.clone();
    assert!(verdict(&items, Options::default()).0.starts_with("the backup lacks the volume of PVC shop/db-1"));
    assert_eq!(verdict(&items, Options { prefer_backup: Some(&[]), ..Options::default() }), (String::new(), 0));
    assert_eq!(verdict(&items, back).0, "");

    edit(&mut items, "PersistentVolume pv-db-1", |volume| volume["spec"][RECLAIM_POLICY] = json!("Retain"));
    edit(&mut items, "PersistentVolumeClaim db-1", |claim| claim["spec"]["volumeName"] = json!("copy"));
    assert_eq!(verdict(&items, back), (String::new(), 1));

    items.retain(|item| item.collection != VOLUMES);
    assert!(
        verdict(&items, back).0.starts_with("the data of PersistentVolume pv-db-1, which PVC shop/db-1 had, is gone")
    );

    let kept = ["shop/db-1".to_owned()].into();
    let accepted =
        Replacement::new(&selection, &items, 0).preview(cluster(&items), Options { kept_claims: Some(&kept), ..back });
    assert_eq!(accepted.report.losses, ["PVC shop/db-1 keeps its present data, because the backup lacks its volume"]);
}

#[test]
fn the_way_back_gets_what_was_written_while_the_pods_stopped() {
    let contents = backup(operator_database(&["db-1"]));
    let selection = Selection::new(&contents, "shop").expect("the namespace");
    let mut before = operator_database(&["db-1"]);
    before.push(object("Secret unchanged", "", json!({})));

    let mut items = before.clone();
    items.retain(|item| item.value.kind() != "Cluster");
    items.push(object("Secret rotated", "", json!({})));
    items.extend(replica("db-2", ""));
    edit(&mut items, "Secret password", |secret| {
        secret["data"] = json!({"new": ""});
        secret.remove_meta("ownerReferences");
    });

    let replacement = Replacement::new(&selection, &items, 0);
    let Unsaved { created, changed } = replacement.unsaved(&replacement.clear(&BTreeSet::new()), &before);

    let labels = |items: &[Item]| Vec::from_iter(items.iter().map(Item::label)).join(", ");
    assert_eq!(labels(&created), "PersistentVolumeClaim db-2, PersistentVolume pv-db-2, Pod db-2, Secret rotated");
    assert_eq!(labels(&changed), "Secret password");
    assert_eq!(changed[0].value["data"], json!({"new": ""}));
    assert_eq!(changed[0].value["metadata"]["ownerReferences"][0]["uid"], "Cluster db");
}

#[test]
fn many_pods_are_counted_and_not_listed() {
    let mut items = vec![object("Namespace shop", "", json!({})), object("ReplicaSet web", "", json!({}))];
    items.extend((0..200).map(|index| object(&format!("Pod web-{index}"), "ReplicaSet web", json!({}))));
    let contents = backup(items.clone());
    items.push(object("Secret newer", "", json!({})));

    check(
        preview(&contents, &items),
        &expect![[r#"
        create ResourceQuota coracle-restore
        wait until ResourceQuota coracle-restore is enforced
        delete ReplicaSet web
        stop 200 pods
        delete Secret newer
        delete ResourceQuota coracle-restore
        create ReplicaSet web
        Not restored, because controllers manage them: the 200 Pod objects of ReplicaSet web"#]],
    );
}

#[test]
fn only_an_abandoned_copy_that_never_had_a_pvc_is_discarded() {
    let contents = backup(operator_database(&["db-1"]));
    let selection = Selection::new(&contents, "shop").expect("the namespace");
    let [abandoned, own] = [1, 0].map(|seed| Replacement::new(&selection, &[], seed).copy_names());
    let copies = &abandoned | &own;
    let steps = |name: &BTreeSet<String>, claim_uid: Value| {
        let mut volume = crate::fixtures::volume("db-1", "one");
        volume.set_meta("name", name.first().expect("a copy").as_str());
        volume["spec"]["claimRef"]["uid"] = claim_uid;
        Replacement::new(&selection, &[Item::new(VOLUMES, volume)], 0).discard(&copies).steps.len()
    };

    assert_eq!(steps(&abandoned, Value::Null), 2);
    assert_eq!(steps(&abandoned, json!("deleted")), 0);
    assert_eq!(steps(&own, Value::Null), 0);
}

#[test]
fn workloads_of_one_kind_are_deleted_together_and_after_their_owners() {
    let removal = |collection: &str, kind: &str, owner: &str| {
        let value = json!({"kind": kind, "metadata": {"ownerReferences": [{"kind": owner}]}});
        super::step(crate::Action::Remove { item: Item::new(collection, value), orphans: true })
    };
    let steps = [
        removal("example.test/trees", "Tree", "Forest"),
        removal("example.test/trees", "Tree", "Tree"),
        removal("apps/deployments", "Deployment", "Tree"),
        removal("apps/deployments", "Deployment", "Tree"),
        removal("apps/replicasets", "ReplicaSet", "Deployment"),
        removal("apps/replicasets", "ReplicaSet", "Deployment"),
    ];
    assert_eq!(Vec::from_iter(steps.chunk_by(crate::Step::may_overlap).map(<[_]>::len)), [1, 1, 2, 2]);
}
