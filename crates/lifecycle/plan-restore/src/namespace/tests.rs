//! The plans for an operator's database in a running cluster.

use expect_test::{Expect, expect};

use super::*;
use crate::Disk;
use crate::fixtures::{cloudnative_database, object, operator_database, patroni_database, replica};
use crate::item::{VOLUMES, of_collection};
use crate::local_volume::{LocalVolume, move_to};
use crate::volumes::Contents;

pub(super) fn backup(items: Vec<Item>) -> Contents {
    let volumes = of_collection(&items, VOLUMES).map(|item| item.value.name().to_owned()).collect();
    Contents { items, volumes, ..Contents::default() }
}

/// Returns a cluster with these objects, whose node `one` has the directories of its PVs.
pub(super) fn cluster(items: &[Item]) -> Present {
    let values = |collection| Vec::from_iter(of_collection(items, collection).map(|item| item.value.clone()));
    let local = Vec::from_iter(values(VOLUMES).iter().filter_map(LocalVolume::of));
    let dirs = local.into_iter().filter(|it| it.node == "one").map(|it| (it.dir, None)).collect();
    let storage = Storage {
        claims: of_collection(items, CLAIMS).map(|item| (item.key().name, item.value.clone())).collect(),
        volumes: values(VOLUMES),
        disks: [("one".to_owned(), Ok(Disk { dirs, ..Disk::default() }))].into(),
        nodes: vec![object("Node one", "", json!({"status": {"allocatable": {"pods": "9"}}})).value],
        pods: values(PODS),
        ..Storage::default()
    };
    Present {
        objects: items.iter().map(|item| (item.key(), Ok(item.value.clone()))).collect(),
        storage,
        ..Present::default()
    }
}

fn plan_for(contents: &Contents, present: &Present) -> Plan {
    plan(&Selection::new(contents, "shop").expect("the namespace"), present, Options::default())
}

pub(super) fn check(mut plan: Plan, expected: &Expect) {
    let lines = [plan.describe(), plan.report.notes, plan.report.losses, plan.report.failures];
    expected.assert_eq(&lines.concat().join("\n"));
}

/// Runs a plan on a list of objects. The steps whose index `fails` selects have no effect.
fn run(contents: &Contents, objects: &mut Vec<Item>, fails: &dyn Fn(usize) -> bool) {
    let mut plan = plan_for(contents, &cluster(objects));
    for (index, step) in std::mem::take(&mut plan.steps).iter().enumerate() {
        match &step.action {
            _ if !plan.admits(step) => {}
            _ if fails(index) => plan.fail(step, "refused"),
            Action::Create { item, uid, .. } => {
                let mut item = item.clone();
                owners::link(&mut item.value, &plan.uids);
                item.value.set_meta("uid", format!("new {uid}"));
                item.value.set_meta("creationTimestamp", "later");
                plan.uids.insert(uid.clone(), item.value.uid().to_owned());
                objects.push(item);
            }
            Action::SetOwners(item) => {
                let current = objects.iter_mut().find(|it| it.key() == item.key()).expect("it exists");
                while let Some(patch) = owners::adoption(&current.value, &item.value, &plan.uids) {
                    for (field, value) in patch.meta().expect("metadata") {
                        current.value.set_meta(field, value.clone());
                    }
                }
            }
            _ => {}
        }
    }
    objects.sort_by_key(Item::key);
}

#[test]
fn an_owner_comes_after_its_dependents_and_gets_them_at_once() {
    check(
        plan_for(&backup(operator_database(&["db-1"])), &cluster(&[])),
        &expect![[r#"
            create Namespace shop
            create PersistentVolume pvc-b9b23b2a-1f71-6b9c-2ff0-3b0a188305ca
            send the volume of PVC shop/db-1 to node one
            create Secret password
            create PersistentVolumeClaim db-1
            create Lease db
            create Cluster db
            set the owners of PersistentVolumeClaim db-1
            set the owners of Secret password
            set the owners of Lease db
            Not restored, because controllers manage them: Pod shop/db-1"#]],
    );
}

#[test]
fn a_restore_that_is_repeated_ends_as_one_that_never_failed() {
    for contents in [operator_database(&["db-1", "db-2"]), patroni_database("db-0")].map(backup) {
        let mut expected = Vec::new();
        run(&contents, &mut expected, &|_| false);

        for step in 0..plan_for(&contents, &cluster(&[])).steps.len() {
            for is_killed in [false, true] {
                let mut objects = Vec::new();
                run(&contents, &mut objects, &|index| index == step || (is_killed && index > step));
                run(&contents, &mut objects, &|_| false);
                assert_eq!(objects, expected, "step {step}, killed: {is_killed}");
            }
        }
    }
}

#[test]
fn an_owner_waits_for_a_dependent_that_cannot_be_created() {
    let mut present = cluster(&[]);
    present.objects.insert(Key::new(LEASES, "shop/db"), Err("refused".to_owned()));
    check(
        plan_for(&backup(operator_database(&["db-1"])), &present),
        &expect![[r#"
            create Namespace shop
            create PersistentVolume pvc-b9b23b2a-1f71-6b9c-2ff0-3b0a188305ca
            send the volume of PVC shop/db-1 to node one
            create Secret password
            create PersistentVolumeClaim db-1
            Not restored, because controllers manage them: Pod shop/db-1
            Lease db: refused
            Cluster db: it waits for Lease db"#]],
    );
}

#[test]
fn volumes_that_have_survived_get_their_operators_last_state() {
    let mut orphans = operator_database(&["db-2", "db-1"]);
    let deleted = orphans.remove(1);
    orphans.iter_mut().for_each(|item| item.value.remove_meta("ownerReferences"));
    let mut present = cluster(&orphans);
    present.deleted.insert(deleted.key(), deleted.value);

    let plan = plan_for(&backup(operator_database(&["db-1", "db-2"])), &present);

    let names_db_2 =
        |step: &Step| matches!(&step.action, Action::Create { item, .. } if item.value["status"]["primary"] == "db-2");
    assert!(plan.steps.iter().any(names_db_2));
    check(
        plan,
        &expect![[r#"
            stop Pod db-1
            stop Pod db-2
            create Cluster db
            set the owners of PersistentVolumeClaim db-1
            set the owners of PersistentVolumeClaim db-2
            set the owners of Secret password
            set the owners of Lease db
            Lease db differs from the backup, and stays as it is
            PVC db-1 exists, so it keeps its present data
            PVC db-2 exists, so it keeps its present data
            Cluster db gets its operator's last state from the history, because its volumes have survived"#]],
    );
}

#[test]
fn a_lost_replica_gets_older_data_than_the_others_only_on_request() {
    let mut items = patroni_database("db-0");
    for item in items.iter_mut().filter(|item| item.value.name().ends_with("db-0")) {
        match item.collection.as_str() {
            VOLUMES => move_to(&mut item.value, "/volumes/pv-db-0_shop_db-0".as_ref(), "deleted"),
            PODS => item.value["spec"]["nodeName"] = json!("deleted"),
            _ => {}
        }
    }
    let storage = cluster(&items).storage;
    let contents = backup(items);

    check(
        volumes::plan(&contents, &storage, Options::default()),
        &expect![[r#"
            PVC shop/db-1 exists, so it keeps its present data
            PVC shop/db-0 is left out, because PVC shop/db-1 of StatefulSet shop/db may have newer data. To continue with the data of a replica, copy its volume: `coracle restore BACKUP --volumes --copy-volume=shop/db-0=db-1`. If a replica has become the primary, this pod can start empty instead: `kubectl -n shop delete --ignore-not-found pvc/db-0 pod/db-0`. That is wrong for a fixed primary, whose replicas would copy the empty volume. Or start on the backup's data, which a replica may copy: `coracle restore BACKUP --volumes --prefer-backup=shop/db-0`"#]],
    );
    check(
        volumes::plan(&contents, &storage, Options { prefer_backup: Some(&[]), ..Options::default() }),
        &expect![[r#"
        delete Pod shop/db-0, whose node is gone
        delete PersistentVolume pv-db-0, whose node is gone
        create PersistentVolume pv-db-0
        send the volume of PVC shop/db-0 to node one
        PVC shop/db-0 moves from node deleted to one
        PVC shop/db-1 exists, so it keeps its present data"#]],
    );
}

#[test]
fn every_survivor_is_named_and_a_lost_volume_can_get_a_copy_of_one() {
    let mut items =
        Vec::from_iter(["db-0", "db-1", "db-2"].into_iter().flat_map(|name| replica(name, "StatefulSet db")));
    items.push(object("StatefulSet db", "", json!({})));
    let storage = storage_with(&items, &["db-2"]);
    let contents = backup(items.clone());
    let copy = |storage: &Storage, pairs: &[(&str, &str)]| {
        let pairs = Vec::from_iter(pairs.iter().map(|(claim, source)| (format!("shop/{claim}"), (*source).to_owned())));
        volumes::plan(&contents, storage, Options { copy_volumes: &pairs, ..Options::default() })
    };

    let two_survivors = storage_with(&items, &["db-1", "db-2"]);
    let message = copy(&two_survivors, &[]).report.losses.concat();
    assert!(
        message.contains("the PVCs shop/db-1, shop/db-2 of") && message.contains("=shop/db-0=REPLICA`"),
        "{message}"
    );

    let steps = copy(&storage, &[("db-0", "db-2"), ("db-1", "db-2")]).describe();
    let sent = ["db-0", "db-1"].map(|name| format!("send a copy of PVC shop/db-2 for PVC shop/{name} to node one"));
    assert_eq!(steps, sent);

    for source in ["db-0", "db-1", "typo"] {
        let plan = copy(&storage, &[("db-0", source)]);
        assert!(plan.steps.is_empty() && plan.report.failures.concat().contains("gets no copy"), "{source}");
    }

    let repeated = copy(&two_survivors, &[("db-1", "db-2")]);
    assert!(repeated.steps.is_empty() && repeated.report.failures.is_empty(), "a volume that exists stays");
}

#[test]
fn a_retained_volume_of_a_later_pvc_counts_as_a_survivor() {
    let saved = Vec::from(crate::fixtures::replica("data", ""));
    let mut newer = crate::fixtures::volume("newer", "one");
    newer["metadata"]["creationTimestamp"] = json!("2027-01-01T00:00:00Z");
    newer["spec"]["claimRef"]["name"] = json!("data");
    newer["spec"]["persistentVolumeReclaimPolicy"] = json!("Retain");
    let storage = storage_with(&[saved.clone(), vec![Item::new(VOLUMES, newer)]].concat(), &["newer"]);
    let contents = backup(saved);
    let sends = |plan: &crate::Plan| plan.steps.iter().any(|step| matches!(step.action, Action::Send(_)));

    let plan = volumes::plan(&contents, &storage, Options::default());
    assert!(!sends(&plan) && plan.report.losses.concat().contains("PersistentVolume pv-newer"));
    assert!(sends(&volumes::plan(&contents, &storage, Options { prefer_backup: Some(&[]), ..Options::default() })));
}

/// Returns the storage of a cluster that has the directories of these PVCs only.
fn storage_with(items: &[Item], claims: &[&str]) -> Storage {
    let mut storage = cluster(items).storage;
    for disk in storage.disks.values_mut().flatten() {
        disk.dirs.retain(|dir, _| claims.iter().any(|claim| dir.ends_with(claim)));
    }
    storage
}

#[test]
fn a_database_that_has_lost_all_volumes_gets_the_primary_of_the_backup() {
    let storage = storage_with(&cloudnative_database("db-1"), &[]);

    let mut plan = volumes::plan(&backup(cloudnative_database("db-2")), &storage, Options::default());

    let names_db_2 = |step: &Step| matches!(&step.action, Action::SetPrimary { patch, .. } if patch["status"]["targetPrimary"] == "db-2");
    assert!(plan.steps.iter().any(names_db_2));
    assert!(plan.report.notes.is_empty(), "no pod is left for the user to delete");
    expect![[r#"
        mark PersistentVolumeClaim db-1
        mark PersistentVolumeClaim db-2
        mark PersistentVolumeClaim db-3
        give Cluster db the primary that it has in the backup
        stop Pod db-1
        stop Pod db-2
        stop Pod db-3
        give Cluster db the primary that it has in the backup
        send the volume of PVC shop/db-1 to node one
        send the volume of PVC shop/db-2 to node one
        send the volume of PVC shop/db-3 to node one
        unmark PersistentVolumeClaim db-1
        unmark PersistentVolumeClaim db-2
        unmark PersistentVolumeClaim db-3"#]]
    .assert_eq(&plan.describe().join("\n"));
}

#[test]
fn a_repeated_restore_of_volumes_sends_the_replicas_that_have_not_arrived() {
    let contents = backup(cloudnative_database("db-1"));
    let mut items = contents.items.clone();
    for claim in items.iter_mut().filter(|item| item.collection == CLAIMS) {
        claim.value.set_meta("annotations", json!({"coracle.local/awaits-restore": "1970-01-01T00:00:00Z"}));
    }
    let storage = storage_with(&items, &["db-1", "db-2"]);

    check(
        volumes::plan(&contents, &storage, Options::default()),
        &expect![[r#"
            send the volume of PVC shop/db-3 to node one
            unmark PersistentVolumeClaim db-1
            unmark PersistentVolumeClaim db-2
            unmark PersistentVolumeClaim db-3
            PVC shop/db-1 exists, so it keeps its present data
            PVC shop/db-2 exists, so it keeps its present data
            PVC shop/db-3 has lost its directory: afterwards, delete its pods that are running, which still have the lost one mounted"#]],
    );

    let another = Contents { taken: jiff::Timestamp::MAX, ..contents };
    assert!(volumes::plan(&another, &storage, Options::default()).steps.is_empty());
}

#[test]
fn a_replica_that_is_newer_than_the_backup_counts_as_a_survivor() {
    let contents = backup(cloudnative_database("db-1"));
    let items = [&contents.items[..], &replica("db-4", "Cluster db")].concat();

    let plan = volumes::plan(&contents, &storage_with(&items, &["db-4"]), Options::default());

    assert_eq!((plan.steps.len(), plan.report.losses.len()), (0, 3));
}

#[test]
fn an_operator_sees_the_volume_of_its_primary_first() {
    let lines = plan_for(&backup(cloudnative_database("db-2")), &cluster(&[])).describe();

    let first = lines.iter().find(|line| line.starts_with("set the owners")).expect("a dependent");
    assert_eq!(first, "set the owners of PersistentVolumeClaim db-2");
}

#[test]
fn a_deleted_database_is_fenced_if_its_volumes_have_survived_and_its_history_has_not() {
    let mut orphans = cloudnative_database("db-2");
    orphans.remove(1);

    let plan = plan_for(&backup(cloudnative_database("db-1")), &cluster(&orphans));

    let is_fenced = |item: &Item| !item.value["metadata"]["annotations"][products::cloudnative_pg::FENCED].is_null();
    assert!(plan.steps.iter().any(|step| matches!(&step.action, Action::Create { item, .. } if is_fenced(item))));
}

#[test]
fn no_workload_starts_on_an_empty_volume_beside_a_survivor() {
    let items = patroni_database("db-0");
    let left = items.iter().filter(|it| it.value.kind() != "StatefulSet" && !it.value.name().ends_with("db-0"));
    let present = cluster(&Vec::from_iter(left.cloned()));
    let contents = Contents { items, has_only_objects: true, ..Contents::default() };
    let selection = Selection::new(&contents, "shop").expect("the namespace");
    let steps = |claim: &str| {
        plan(&selection, &present, Options { prefer_backup: Some(&[claim.to_owned()]), ..Options::default() })
            .describe()
    };

    assert_eq!(steps("shop/other"), [""; 0]);
    assert_eq!(steps("shop/db-0"), ["create PersistentVolumeClaim db-0", "create StatefulSet db"]);
}

#[test]
fn a_volume_that_starts_empty_is_a_loss() {
    let contents = Contents { items: operator_database(&["db-1"]), has_only_objects: true, ..Contents::default() };

    let report = plan_for(&contents, &cluster(&[])).report;

    assert_eq!(report.losses, ["PVC db-1: its data is not in the backup, so it gets an empty volume"]);
}

#[test]
fn a_second_attempt_creates_the_objects_of_a_crd_that_the_first_has_created() {
    let global = |collection: &str, kind: &str, name: &str| {
        Item::new(collection, json!({"kind": kind, "metadata": {"name": name, "uid": name}}))
    };
    let items = vec![
        object("Namespace shop", "", json!({})),
        object("ConfigMap a", "", json!({"rules": [{"apiGroups": ["example.com"], "resources": ["guards"]}]})),
        global(CRDS, "CustomResourceDefinition", "guards.example.com"),
        global("example.com/guards", "Guard", "strict"),
    ];
    let contents = backup(items);
    let scope = crate::Scope { absent_crds: ["guards.example.com".to_owned()].into(), has_ended_jobs: false };
    let selection = Selection::with_scope(&contents, "shop", &scope).expect("the namespace");
    let first = plan(&selection, &cluster(&contents.items[..2]), Options::default());
    let Action::Create { item: crd, .. } = &first.steps[0].action else { panic!("the CRD comes first") };
    assert!(awaits_objects(&crd.value));

    let present = cluster(&[&contents.items[..2], std::slice::from_ref(crd)].concat());
    let second = plan(&selection, &present, Options::default()).describe();

    assert_eq!(second, ["create Guard strict", "unmark CustomResourceDefinition guards.example.com"]);
}

#[test]
fn a_report_about_a_pod_is_no_operators_state() {
    let mut items = vec![object("Namespace shop", "", json!({})), object("StatefulSet db", "", json!({}))];
    items.extend(replica("db-0", "StatefulSet db"));
    items.push(object("Cluster report", "Pod db-0", json!({})));
    let contents = backup(items);

    assert!(Selection::new(&contents, "shop").expect("the namespace").state().is_empty());
}
