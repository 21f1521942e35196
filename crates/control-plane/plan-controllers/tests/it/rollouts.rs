//! Runs the Deployment and ReplicaSet controllers against a fake cluster until they converge.

use coracle_api_meta::ObjectKey;
use coracle_api_types::Object;
use coracle_json::json;
use coracle_plan_controllers::{deployment, replicaset};
use expect_test::expect;
use jiff::Timestamp;
use k8s_openapi::api::apps::v1::{Deployment, ReplicaSet};
use k8s_openapi::api::core::v1::Pod;

use crate::cluster::FakeCluster;

const STEPS_MAX: usize = 200;

fn now() -> Timestamp {
    "2026-01-01T00:01:00Z".parse().expect("time")
}

fn key() -> ObjectKey {
    ObjectKey::new("default", "web")
}

/// Reconciles until nothing changes, making one pod with a good image ready whenever the controllers are idle.
fn run_until_stable(cluster: &mut FakeCluster) {
    for _ in 0..STEPS_MAX {
        let mut busy = false;
        if let Some(deployment) = cluster.get::<Deployment>(&key()) {
            let sets = cluster.list::<ReplicaSet>();
            let pods = cluster.list::<Pod>();
            let view = deployment::View { deployment: &deployment, sets: &sets, pods: &pods, failure: None };
            busy |= cluster.execute(&deployment::plan(&view, now()));
        }
        for set in cluster.list::<ReplicaSet>() {
            let pods = cluster.list::<Pod>();
            busy |= cluster.execute(&replicaset::plan(&replicaset::View::of(&set, &pods, None), now()));
        }
        if !busy && !ready_one(cluster) {
            return;
        }
    }
    panic!("did not converge after {STEPS_MAX} steps:\n{}", cluster.log);
}

fn ready_one(cluster: &mut FakeCluster) -> bool {
    let waiting = cluster.list::<Pod>().into_iter().find(|pod| {
        let image = pod.spec.as_ref().and_then(|spec| spec.containers[0].image.clone());
        image.as_deref() != Some("bad") && !coracle_plan_core::pod::is_ready(pod)
    });
    let Some(pod) = waiting else { return false };
    cluster.edit::<Pod>(&ObjectKey::new("default", pod.name()), |pod| {
        pod["status"] = json!({"phase": "Running", "conditions": [
            {"type": "Ready", "status": "True", "lastTransitionTime": "2026-01-01T00:00:30Z"}]});
    });
    true
}

fn deployment(replicas: i32, strategy: &coracle_json::Value) -> FakeCluster {
    let mut cluster = FakeCluster::default();
    cluster.put::<Deployment>(json!({
        "metadata": {"name": "web", "namespace": "default"},
        "spec": {
            "replicas": replicas,
            "progressDeadlineSeconds": 600,
            "revisionHistoryLimit": 1,
            "strategy": strategy,
            "selector": {"matchLabels": {"app": "web"}},
            "template": {
                "metadata": {"labels": {"app": "web"}},
                "spec": {"containers": [{"name": "c", "image": "v1"}]},
            },
        },
    }));
    cluster
}

fn set_image(cluster: &mut FakeCluster, image: &str) {
    cluster.edit_spec::<Deployment>(&key(), |spec| spec["template"]["spec"]["containers"][0]["image"] = json!(image));
}

/// Replica sets with sizes and revisions, and the deployment's conditions.
fn summary(cluster: &FakeCluster) -> String {
    let mut text = String::new();
    let mut sets = cluster.list::<ReplicaSet>();
    sets.sort_by_key(|set| set.annotation(deployment::REVISION).map(str::to_owned));
    for set in sets {
        let image = set.spec.template.as_ref().and_then(|template| template.spec.as_ref()?.containers[0].image.clone());
        let size = set.spec.replicas;
        let revision = set.annotation(deployment::REVISION).unwrap_or_default();
        text.push_str(&format!(
            "set of {} size {} revision {revision}\n",
            image.unwrap_or_default(),
            size.unwrap_or(-1)
        ));
    }
    let deployment = cluster.get::<Deployment>(&key()).expect("deployment");
    let status = deployment.status.clone().unwrap_or_default();
    text.push_str(&format!(
        "replicas {:?} updated {:?} ready {:?} available {:?} unavailable {:?}\n",
        status.replicas,
        status.updated_replicas,
        status.ready_replicas,
        status.available_replicas,
        status.unavailable_replicas
    ));
    for condition in status.conditions.iter().flatten() {
        let reason = condition.reason.as_deref().unwrap_or_default();
        let kind = condition.type_.as_deref().unwrap_or_default();
        text.push_str(&format!("{kind}={} {reason}\n", condition.status.as_deref().unwrap_or_default()));
    }
    text
}

fn sizes(cluster: &FakeCluster) -> String {
    let lines = cluster.log.lines().filter(|line| line.contains("ScalingReplicaSet"));
    lines.map(|line| line.trim().replace(|c: char| c.is_ascii_whitespace(), " ") + "\n").collect()
}

fn without_hashes(text: &str) -> String {
    let words = text.split(' ').map(|word| if word.starts_with("web-") { "web-*" } else { word });
    words.collect::<Vec<_>>().join(" ")
}

#[test]
fn rolling_update_stays_within_bounds_and_rolls_back() {
    let mut cluster =
        deployment(4, &json!({"type": "RollingUpdate", "rollingUpdate": {"maxSurge": 1, "maxUnavailable": 1}}));
    run_until_stable(&mut cluster);
    expect![[r#"
        set of v1 size 4 revision 1
        replicas Some(4) updated Some(4) ready Some(4) available Some(4) unavailable None
        Available=True MinimumReplicasAvailable
        Progressing=True NewReplicaSetAvailable
    "#]]
    .assert_eq(&summary(&cluster));
    cluster.log.clear();
    set_image(&mut cluster, "v2");
    run_until_stable(&mut cluster);
    expect![[r"
        set of v1 size 0 revision 1
        set of v2 size 4 revision 2
        replicas Some(4) updated Some(4) ready Some(4) available Some(4) unavailable None
        Available=True MinimumReplicasAvailable
        Progressing=True NewReplicaSetAvailable
    "]]
    .assert_eq(&summary(&cluster));
    expect![[r"
        ScalingReplicaSet: Scaled up replica set web-* from 0 to 1
        ScalingReplicaSet: Scaled down replica set web-* from 4 to 3
        ScalingReplicaSet: Scaled up replica set web-* from 1 to 2
        ScalingReplicaSet: Scaled down replica set web-* from 3 to 2
        ScalingReplicaSet: Scaled up replica set web-* from 2 to 3
        ScalingReplicaSet: Scaled down replica set web-* from 2 to 1
        ScalingReplicaSet: Scaled up replica set web-* from 3 to 4
        ScalingReplicaSet: Scaled down replica set web-* from 1 to 0
    "]]
    .assert_eq(&without_hashes(&sizes(&cluster)));
    set_image(&mut cluster, "v1");
    run_until_stable(&mut cluster);
    set_image(&mut cluster, "v3");
    run_until_stable(&mut cluster);
    expect![[r"
        set of v1 size 0 revision 3
        set of v3 size 4 revision 4
        replicas Some(4) updated Some(4) ready Some(4) available Some(4) unavailable None
        Available=True MinimumReplicasAvailable
        Progressing=True NewReplicaSetAvailable
    "]]
    .assert_eq(&summary(&cluster));
}

#[test]
fn removing_empty_list_is_no_template_change() {
    let mut cluster = deployment(1, &json!({"type": "RollingUpdate"}));
    cluster.edit_spec::<Deployment>(&key(), |spec| spec["template"]["spec"]["volumes"] = json!([]));
    run_until_stable(&mut cluster);
    cluster.edit_spec::<Deployment>(&key(), |spec| {
        spec["template"]["spec"].as_object_mut().and_then(|pod| pod.shift_remove("volumes"));
    });
    run_until_stable(&mut cluster);
    assert_eq!(cluster.list::<ReplicaSet>().len(), 1);
}

#[test]
fn rollback_annotation_restores_revision() {
    let mut cluster = deployment(2, &json!({"type": "RollingUpdate"}));
    run_until_stable(&mut cluster);
    set_image(&mut cluster, "v2");
    run_until_stable(&mut cluster);
    let roll_back = |cluster: &mut FakeCluster, revision: &str| {
        cluster.log.clear();
        cluster.edit::<Deployment>(&key(), |item| {
            item["metadata"]["annotations"]["deprecated.deployment.rollback.to"] = json!(revision);
        });
        run_until_stable(cluster);
        let deployment = cluster.get::<Deployment>(&key()).expect("deployment");
        assert_eq!(deployment.annotation("deprecated.deployment.rollback.to"), None);
    };
    roll_back(&mut cluster, "0");
    assert!(
        summary(&cluster).starts_with("set of v2 size 0 revision 2\nset of v1 size 2 revision 3\n"),
        "{}",
        cluster.log
    );
    assert!(
        cluster.log.contains("DeploymentRollback: Rolled back deployment \"web\" to revision 1"),
        "{}",
        cluster.log
    );
    roll_back(&mut cluster, "9");
    assert!(cluster.log.contains("Unable to find the revision to rollback to."), "{}", cluster.log);
}

#[test]
fn a_bad_image_stops_the_rollout_and_scaling_is_in_proportion() {
    let mut cluster =
        deployment(10, &json!({"type": "RollingUpdate", "rollingUpdate": {"maxSurge": 3, "maxUnavailable": 2}}));
    run_until_stable(&mut cluster);
    set_image(&mut cluster, "bad");
    run_until_stable(&mut cluster);
    expect![[r"
        set of v1 size 8 revision 1
        set of bad size 5 revision 2
        replicas Some(13) updated Some(5) ready Some(8) available Some(8) unavailable Some(5)
        Available=True MinimumReplicasAvailable
        Progressing=True ReplicaSetUpdated
    "]]
    .assert_eq(&summary(&cluster));
    cluster.edit_spec::<Deployment>(&key(), |spec| spec["replicas"] = json!(30));
    run_until_stable(&mut cluster);
    assert!(
        summary(&cluster).starts_with("set of v1 size 20 revision 1\nset of bad size 13 revision 2\n"),
        "{}",
        summary(&cluster)
    );
}

#[test]
fn recreate_deletes_old_pods_first() {
    let mut cluster = deployment(2, &json!({"type": "Recreate"}));
    run_until_stable(&mut cluster);
    cluster.log.clear();
    set_image(&mut cluster, "v2");
    run_until_stable(&mut cluster);
    expect![[r"
        ScalingReplicaSet: Scaled down replica set web-* from 2 to 0
        ScalingReplicaSet: Scaled up replica set web-* from 0 to 2
    "]]
    .assert_eq(&without_hashes(&sizes(&cluster)));
}

#[test]
fn a_paused_deployment_scales_but_does_not_roll() {
    let mut cluster = deployment(2, &json!({"type": "RollingUpdate"}));
    run_until_stable(&mut cluster);
    cluster.edit_spec::<Deployment>(&key(), |spec| spec["paused"] = json!(true));
    set_image(&mut cluster, "v2");
    cluster.edit_spec::<Deployment>(&key(), |spec| spec["replicas"] = json!(3));
    run_until_stable(&mut cluster);
    expect![[r#"
        set of v1 size 3 revision 1
        replicas Some(3) updated None ready Some(3) available Some(3) unavailable None
        Progressing=Unknown DeploymentPaused
        Available=True MinimumReplicasAvailable
    "#]]
    .assert_eq(&summary(&cluster));
}

#[test]
fn a_new_strategy_leaves_the_replica_set_of_a_paused_deployment_alone() {
    let mut cluster = deployment(2, &json!({"type": "RollingUpdate", "rollingUpdate": {"maxSurge": 1}}));
    run_until_stable(&mut cluster);
    let before = cluster.list::<ReplicaSet>();
    cluster.edit_spec::<Deployment>(&key(), |spec| {
        spec["paused"] = json!(true);
        spec["strategy"] = json!({"type": "Recreate"});
    });
    run_until_stable(&mut cluster);
    assert_eq!(cluster.list::<ReplicaSet>(), before);
}

#[test]
fn a_deployment_that_a_finalizer_holds_still_annotates_its_replica_set() {
    let mut cluster = deployment(1, &json!({"type": "RollingUpdate"}));
    run_until_stable(&mut cluster);
    cluster.edit::<Deployment>(&key(), |deployment| {
        deployment["metadata"]["deletionTimestamp"] = json!("2026-01-01T00:00:00Z");
        deployment["metadata"]["annotations"]["note"] = json!("x");
    });
    run_until_stable(&mut cluster);
    assert_eq!(cluster.list::<ReplicaSet>()[0].annotation("note"), Some("x"));
}

#[test]
fn a_replica_set_adopts_and_releases() {
    let mut cluster = FakeCluster::default();
    let pod = |name: &str, app: &str, owner: Option<&str>| {
        let owners = owner.map(|uid| json!([{"apiVersion": "apps/v1", "kind": "ReplicaSet", "name": "web", "uid": uid, "controller": true}]));
        json!({"metadata": {"name": name, "namespace": "default", "uid": name, "labels": {"app": app}, "ownerReferences": owners}, "spec": {"containers": []}})
    };
    cluster.put::<ReplicaSet>(json!({
        "metadata": {"name": "web", "namespace": "default", "uid": "own"},
        "spec": {"replicas": 2, "selector": {"matchLabels": {"app": "web"}}, "template": {"metadata": {"labels": {"app": "web"}}}},
    }));
    cluster.put::<Pod>(pod("orphan", "web", None));
    cluster.put::<Pod>(pod("renamed", "other", Some("own")));
    cluster.put::<Pod>(pod("foreign", "web", Some("else")));
    let set = cluster.get::<ReplicaSet>(&key()).expect("set");
    let plan = replicaset::plan(&replicaset::View::of(&set, &cluster.list::<Pod>(), None), now());
    cluster.execute(&plan);
    expect![[r#"
        patch pods default/orphan  {"metadata":{"uid":"orphan","ownerReferences":[{"apiVersion":"apps/v1","blockOwnerDeletion":true,"controller":true,"kind":"ReplicaSet","name":"web","uid":"own"}]}}
        patch pods default/renamed  {"metadata":{"uid":"renamed","ownerReferences":[{"$patch":"delete","uid":"own"}]}}
        create pods default/web-*
        status of web
    "#]]
    .assert_eq(&cluster.log);
}

#[test]
fn scale_down_prefers_nodes_with_most_related_pods() {
    let set = |name: &str, replicas: i32| {
        json!({"metadata": {"name": name, "namespace": "default"}, "spec": {"replicas": replicas,
            "selector": {"matchLabels": {"set": name}}, "template": {"metadata": {"labels": {"set": name}}}}})
    };
    let mut cluster = FakeCluster::default();
    cluster.put::<ReplicaSet>(set("web", 1));
    cluster.put::<ReplicaSet>(set("web-old", 1));
    let uid = cluster.get::<ReplicaSet>(&key()).expect("set").uid().to_owned();
    for (name, of, node) in [("1", "web", "a"), ("2", "web", "b"), ("3", "web-old", "b")] {
        let owner = json!({"apiVersion": "apps/v1", "kind": "ReplicaSet", "name": of, "controller": true,
            "uid": if of == "web" { uid.as_str() } else { "old" }});
        cluster.put::<Pod>(json!({
            "metadata": {"name": name, "namespace": "default", "uid": name, "labels": {"set": of}, "ownerReferences": [owner]},
            "spec": {"nodeName": node, "containers": []}, "status": {"phase": "Running"}}));
    }
    let set = cluster.get::<ReplicaSet>(&key()).expect("set");
    let pods = cluster.list::<Pod>();
    let view = replicaset::View { siblings: cluster.list::<ReplicaSet>(), ..replicaset::View::of(&set, &pods, None) };
    let text = replicaset::plan(&view, now()).to_string();
    assert!(text.contains("delete pods default/2") && !text.contains("delete pods default/1"), "{text}");
}

#[test]
fn failed_create_sets_replica_failure() {
    let mut cluster = FakeCluster::default();
    cluster.put::<ReplicaSet>(json!({
        "metadata": {"name": "web", "namespace": "default"},
        "spec": {"replicas": 1, "selector": {"matchLabels": {"app": "web"}}, "template": {"metadata": {"labels": {"app": "web"}}}},
    }));
    let set = cluster.get::<ReplicaSet>(&key()).expect("set");
    let view = replicaset::View::of(&set, &[], Some("pods is forbidden: exceeded quota".to_owned()));
    expect![[r#"
        create pods default/web-*
        update replicasets.apps default/web status {"conditions":[{"lastTransitionTime":"2026-01-01T00:01:00Z","message":"pods is forbidden: exceeded quota","reason":"FailedCreate","status":"True","type":"ReplicaFailure"}],"observedGeneration":1,"replicas":0,"terminatingReplicas":0}
        because create 1 pods: 1 desired, 0 active
    "#]]
    .assert_eq(&replicaset::plan(&view, now()).to_string());
}

#[test]
fn a_status_without_terminating_replicas_is_not_written_again() {
    let mut cluster = deployment(2, &json!({"type": "Recreate"}));
    run_until_stable(&mut cluster);
    let drop_field = |object: &mut coracle_json::Value| {
        object["status"].as_object_mut().and_then(|status| status.remove("terminatingReplicas")).expect("the field");
    };
    cluster.edit::<Deployment>(&key(), drop_field);
    cluster.edit::<ReplicaSet>(&ObjectKey::new("default", cluster.list::<ReplicaSet>()[0].name()), drop_field);

    let before = cluster.log.clone();
    run_until_stable(&mut cluster);
    assert_eq!(cluster.log, before);
}
