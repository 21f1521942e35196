//! What stays when all objects go back.

use std::path::Path;

use coracle_json::json;
use expect_test::{Expect, expect};

use super::*;
use crate::fixtures::{cloudnative_database, object, operator_database, patroni_database, replica, volume};
use crate::item::{CLAIMS, LEASES, PODS, VOLUMES};
use crate::local_volume::move_to;
use crate::products::Role::{Lost, Primary, Replica};
use crate::products::cloudnative_pg::{CLUSTERS, FENCED};
use crate::products::data_volumes;

const NOW: Timestamp = Timestamp::UNIX_EPOCH;

fn check(saved: &[Item], present: &[Item], expected: &Expect) -> Replacement {
    let plan = plan(saved, present, NOW);
    expected.assert_eq(&[plan.describe(saved, present), plan.report.notes.clone()].concat().join("\n"));
    plan
}

fn edited<'a>(plan: &'a Replacement, collection: &str, name: &str) -> &'a Value {
    match &plan.changes[&Key::new(collection, name)] {
        Change::Edit(value) => value,
        other => panic!("{other:?}"),
    }
}

#[test]
fn nodes_that_joined_later_stay() {
    let node = |(name, uid, cidr): (&str, &str, &str)| {
        let mut node = object(&format!("Node {name}"), "", json!({"spec": {"podCIDRs": [cidr]}}));
        node.value.set_meta("uid", uid);
        node
    };
    let saved = [("same", "1", "a"), ("rejoined", "2", "b"), ("retired", "3", "c"), ("deleted", "4", "d")];
    let present = [("same", "1", "a"), ("rejoined", "5", "e"), ("later", "6", "c")];
    check(
        &saved.map(node),
        &present.map(node),
        &expect![[r#"
            create Node deleted
            keep Node later
            keep Node rejoined
            leave out Node retired
            Node rejoined joined after the backup, and stays
            Node later joined after the backup, and stays
            Node retired stays deleted: later has its pod CIDR or address
            Not restored, because machines and volumes do not go back: Node rejoined, Node retired"#]],
    );
}

#[test]
fn a_pv_stays_with_its_data_and_strands_no_pod() {
    let saved = [("back", "Job a"), ("away", "Job a"), ("bare", ""), ("deleted", "Job a")];
    let saved = saved.map(|(name, owner)| replica(name, owner)).map(|[pod, _, volume]| [pod, volume]).concat();
    let mut returned = volume("back", "one");
    move_to(&mut returned, Path::new("/old/volumes/pv-back_shop_back+1"), "one");
    let present = [returned, volume("away", "two"), volume("bare", "two"), volume("created", "two")];
    check(
        &saved,
        &present.map(|volume| Item::new(VOLUMES, volume)),
        &expect![[r#"
            keep PersistentVolume pv-away
            keep PersistentVolume pv-back
            keep PersistentVolume pv-bare
            keep PersistentVolume pv-created
            create PersistentVolume pv-deleted
            leave out Pod shop/away
            create Pod shop/back
            create Pod shop/bare
            create Pod shop/deleted
            PVC shop/deleted was deleted after the backup, and is back without its data
            Pod shop/bare must be created again: its volume has left node one
            Not restored, because machines and volumes do not go back: PersistentVolume pv-away, PersistentVolume pv-back, PersistentVolume pv-bare
            Not restored, because machines and volumes do not go back: Pod shop/away"#]],
    );
}

#[test]
fn no_lease_returns_to_its_former_holder() {
    let namespace = object("Namespace shop", "", json!({}));
    let lease =
        |id: &str, holder: &str| object(id, "", json!({"spec": {"holderIdentity": holder, "renewTime": "then"}}));
    let saved =
        [namespace.clone(), lease("Lease moved", "a"), lease("Lease released", "a"), lease("Lease deleted", "a")];
    let present = [namespace, lease("Lease moved", "b"), lease("Lease released", ""), lease("Lease new", "b")];

    let plan = check(
        &saved,
        &present,
        &expect![[r#"
            create Lease shop/deleted
            keep Lease shop/moved
            keep Lease shop/new
            keep Lease shop/released
            Not restored, because a lock must not return to a former holder: Lease shop/deleted, Lease shop/moved, Lease shop/released"#]],
    );
    assert_eq!(edited(&plan, LEASES, "shop/deleted")["spec"]["holderIdentity"], "coracle-restore");
}

#[test]
fn an_operator_keeps_its_status_and_its_replicas_but_not_its_spec() {
    let mut present = operator_database(&["db-3", "db-2"]);
    present[1].value["spec"]["image"] = json!("new");
    present[1].value.set_meta("generation", 5);

    let plan = check(
        &operator_database(&["db-1", "db-2"]),
        &present,
        &expect![[r#"
            keep Lease shop/db
            revert, except for its status, Cluster shop/db
            leave out PersistentVolumeClaim shop/db-1
            keep PersistentVolumeClaim shop/db-3
            leave out PersistentVolume pv-db-1
            keep PersistentVolume pv-db-3
            leave out Pod shop/db-1
            keep Pod shop/db-3
            PVC shop/db-1 stays deleted: Cluster shop/db has continued without it
            Cluster shop/db keeps its pods and its operator's state, because its volumes do not go back
            Not restored, because an operator's state must agree with its volumes: PersistentVolume pv-db-1
            Not restored, because a lock must not return to a former holder: Lease shop/db
            Not restored, because an operator's state must agree with its volumes: PersistentVolumeClaim shop/db-1, Pod shop/db-1"#]],
    );

    let cluster = edited(&plan, "example.com/clusters", "shop/db");
    assert_eq!(
        json!([cluster["spec"]["image"], cluster["status"]["primary"], cluster["metadata"]["generation"]]),
        json!(["old", "db-3", 6])
    );
}

#[test]
fn patroni_keeps_its_records_even_while_it_is_scaled_down() {
    let mut present = patroni_database("db-1");
    check(
        &patroni_database("db-0"),
        &present,
        &expect![[r#"
            keep ConfigMap shop/db-config
            keep ConfigMap shop/db-leader
            revert ConfigMap shop/settings
            StatefulSet shop/db keeps its pods and its operator's state, because its volumes do not go back
            Not restored, because a lock must not return to a former holder: ConfigMap shop/db-leader
            Not restored, because an operator's state must agree with its volumes: ConfigMap shop/db-config"#]],
    );

    present.retain(|item| item.collection != PODS);
    check(
        &patroni_database("db-0"),
        &present,
        &expect![[r#"
            keep ConfigMap shop/db-config
            keep ConfigMap shop/db-leader
            revert ConfigMap shop/settings
            leave out Pod shop/db-0
            leave out Pod shop/db-1
            Not restored, because a lock must not return to a former holder: ConfigMap shop/db-leader
            Not restored, because an operator's state must agree with its volumes: ConfigMap shop/db-config, Pod shop/db-0, Pod shop/db-1"#]],
    );
}

#[test]
fn state_that_cannot_be_kept_stops_only_the_pods_that_depend_on_it() {
    let mut saved = patroni_database("db-0");
    let mut plain = replica("plain", "StatefulSet plain");
    plain[0].value.remove_meta("annotations");
    saved.extend(plain.into_iter().chain([object("StatefulSet plain", "", json!({}))]));

    let plan = plan_without_present(&saved, &["pv-db-0"].into(), &Roles::new(), NOW);

    assert_eq!(Vec::from_iter(&plan.withheld), ["pv-db-0"]);
    assert_eq!(Vec::from_iter(plan.changes.keys().map(|key| &key.name)), ["shop/db-leader", "shop/db-0", "shop/db-1"]);
    assert_eq!(edited(&plan, "configmaps", "shop/db-leader")["metadata"]["annotations"]["leader"], "coracle-restore");
    expect![[r#"
        StatefulSet shop/db gets new pods, because its operator's state is older than its volumes: check which is the primary
        PVC shop/db-0 is left out, because PVC shop/db-1 of StatefulSet shop/db may have newer data. To continue with the data of a replica, copy its volume: `coracle restore BACKUP --volumes --copy-volume=shop/db-0=db-1`. If a replica has become the primary, this pod can start empty instead: `kubectl -n shop delete --ignore-not-found pvc/db-0 pod/db-0`. That is wrong for a fixed primary, whose replicas would copy the empty volume. Or start on the backup's data, which a replica may copy: `coracle restore BACKUP --volumes --prefer-backup=shop/db-0`
        Not restored, because a lock must not return to a former holder: ConfigMap shop/db-leader
        Not restored, because an operator's state must agree with its volumes: Pod shop/db-0, Pod shop/db-1"#]].assert_eq(&plan.report.notes.join("\n"));
}

#[test]
fn without_a_store_the_volumes_name_the_primary_or_the_database_is_fenced() {
    let saved = cloudnative_database("db-1");
    for (roles, primary) in [
        (&[Replica(1), Primary(2), Replica(2)][..], Some("db-2")),
        (&[Primary(1), Primary(2), Replica(1)], Some("db-2")),
        (&[Lost, Replica(2), Primary(2)], Some("db-3")),
        (&[Lost, Replica(2), Lost], Some("db-2")),
        (&[Replica(2), Lost, Replica(2)], None),
        (&[Primary(1), Lost, Replica(2)], None),
        (&[Primary(1), Primary(1), Replica(1)], None),
        (&[Primary(1), Replica(1)], None),
    ] {
        let roles = data_volumes(&saved).into_iter().map(|volume| volume.name).zip(roles.iter().copied()).collect();

        let plan = plan_without_present(&saved, &BTreeSet::new(), &roles, NOW);

        let cluster = edited(&plan, CLUSTERS, "shop/db");
        assert_eq!(cluster["metadata"]["annotations"][FENCED].is_null(), primary.is_some(), "{roles:?}");
        assert_eq!(plan.report.losses.is_empty(), primary.is_some());
        assert_eq!(plan.changes.contains_key(&Key::new(PODS, "shop/db-1")), primary.is_some());
        if let Some(primary) = primary {
            assert_eq!(cluster["status"]["targetPrimary"], primary);
            assert_eq!(edited(&plan, CLAIMS, &format!("shop/{primary}"))["metadata"]["labels"]["role"], "primary");
        }
    }
}

#[test]
fn the_service_of_a_database_does_not_lead_to_its_former_primary() {
    let database = |slice: &str| {
        let service = [object("Service rw", "Cluster db", json!({})), object(slice, "Service rw", json!({}))];
        [&operator_database(&["db-1"])[..], &service].concat()
    };
    check(
        &database("EndpointSlice former"),
        &database("EndpointSlice present"),
        &expect![[r#"
            leave out EndpointSlice shop/former
            keep EndpointSlice shop/present
            Cluster shop/db keeps its pods and its operator's state, because its volumes do not go back
            Not restored, because an operator's state must agree with its volumes: EndpointSlice shop/former"#]],
    );
}
