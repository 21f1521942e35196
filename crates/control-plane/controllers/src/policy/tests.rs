//! What budgets count against, and which changes of pods concern budgets and quotas.

use coracle_json::json;

use super::*;
use crate::fixtures::{change, controller, informers, names, object, owned, typed, with};

#[tokio::test]
async fn a_budget_uses_the_scale_of_the_top_level_controller() {
    let scaled =
        |object, replicas: i32| with(object, "spec", json!({"replicas": replicas, "selector": {}, "template": {}}));
    let replaced = |name| with(object(name), "metadata.uid", json!("newer"));
    let (sets, controllers) = ("/apis/apps/v1/replicasets", "/api/v1/replicationcontrollers");
    let cached = informers(&[
        ("/apis/apps/v1/deployments", scaled(object("web"), 5)),
        ("/apis/apps/v1/deployments", scaled(replaced("replaced"), 9)),
        (sets, scaled(owned("web-1", "Deployment", "web"), 2)),
        (sets, scaled(owned("left-behind", "Deployment", "replaced"), 2)),
        (sets, scaled(object("alone"), 3)),
        (sets, scaled(replaced("replaced"), 9)),
        (controllers, scaled(object("legacy"), 4)),
        (controllers, scaled(replaced("replaced"), 9)),
    ])
    .await;
    for (kind, name, expected) in [
        ("ReplicaSet", "web-1", Some(("web", 5))),
        ("ReplicaSet", "alone", Some(("alone", 3))),
        ("ReplicationController", "legacy", Some(("legacy", 4))),
        // A newer controller of the same name does not own these pods.
        ("ReplicaSet", "replaced", None),
        ("ReplicaSet", "left-behind", None),
        ("ReplicationController", "replaced", None),
        ("Rollout", "web", None),
    ] {
        let (name, uid) = (name.to_owned(), name.to_owned());
        let owner = OwnerReference { kind: kind.to_owned(), name, uid, ..OwnerReference::default() };
        let scale = scale_of(&cached, "ns", &owner);
        assert_eq!(scale.as_ref().map(|(uid, replicas)| (uid.as_str(), *replicas)), expected, "{owner:?}");
    }
}

#[tokio::test]
async fn a_relabeled_pod_wakes_the_budgets_that_it_leaves_and_joins() {
    let budget =
        |name, selector| ("/apis/policy/v1/poddisruptionbudgets", with(object(name), "spec.selector", selector));
    let of = |app| budget(app, json!({"matchLabels": {"app": app}}));
    let cached =
        informers(&[of("a"), of("b"), of("c"), budget("empty", json!({})), budget("unset", json!(null))]).await;
    let pod = |app: &str| with(object("p"), "metadata.labels", json!({"app": app}));
    let mut woken = names(budgets_of(&cached, &change(Some(&pod("a")), Some(&pod("b")))));
    woken.sort();
    woken.dedup();
    assert_eq!(woken, ["a", "b", "empty"]);
}

#[test]
fn quotas_are_recounted_only_when_a_pods_usage_may_differ() {
    let statuses = |restarts: i32, cpu: &str| {
        json!([{"name": "c", "image": "i", "imageID": "", "ready": true, "restartCount": restarts,
            "allocatedResources": {"cpu": cpu}}])
    };
    let old = with(object("p"), "status", json!({"phase": "Pending", "containerStatuses": statuses(0, "1")}));
    for (path, value, is_same) in [
        ("status.phase", json!("Running"), true),
        ("status.containerStatuses", statuses(1, "1"), true),
        ("metadata.ownerReferences", json!([controller("apps/v1", "ReplicaSet", "web")]), true),
        ("status.phase", json!("Failed"), false),
        ("status.containerStatuses", statuses(0, "2"), false),
        ("metadata.deletionTimestamp", json!("2026-01-01T00:00:00Z"), false),
        ("spec", json!({"containers": [], "activeDeadlineSeconds": 1}), false),
    ] {
        let new = with(old.clone(), path, value);
        assert_eq!(has_same_usage(&typed(&old), &typed(&new)), is_same, "{new}");
    }
}
