//! What budgets count against, and which changes of pods concern budgets and quotas.

use std::collections::BTreeSet;

use coracle_json::{Value, json};

use super::*;
use crate::fixtures::{change, controller, informers, names, object, owned, typed, with};

#[tokio::test]
async fn a_budget_uses_the_scale_of_the_top_level_controller() {
    let scaled =
        |object, replicas: i32| with(object, "spec", json!({"replicas": replicas, "selector": {}, "template": {}}));
    let replaced = |name| with(object(name), "metadata.uid", json!("newer"));
    let sets = "/apis/apps/v1/replicasets";
    let controllers = "/api/v1/replicationcontrollers";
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

/// Returns every set of the labels `a` and `b` with the values `1` and the empty one.
fn label_sets() -> Vec<Value> {
    let mut sets = vec![json!({})];
    for key in ["a", "b"] {
        for set in sets.clone() {
            sets.extend(["", "1"].map(|value| with(set.clone(), key, json!(value))));
        }
    }
    sets
}

#[tokio::test]
async fn the_index_of_budgets_agrees_with_a_scan_for_every_change_of_labels() {
    let expressions = [
        json!([]),
        json!([{"key": "a", "operator": "In", "values": ["1"]}]),
        json!([{"key": "a", "operator": "NotIn", "values": ["1"]}]),
        json!([{"key": "b", "operator": "Exists"}]),
        json!([{"key": "b", "operator": "DoesNotExist"}]),
    ];
    let mut budgets = Vec::new();
    for labels in label_sets() {
        for expression in &expressions {
            let selector = json!({"matchLabels": labels.clone(), "matchExpressions": expression.clone()});
            let budget = with(object(&format!("budget-{}", budgets.len())), "spec.selector", selector);
            budgets.push(("/apis/policy/v1/poddisruptionbudgets", budget));
        }
    }
    let cached = informers(&budgets).await;
    let scan = |pod: &Value| {
        let labels = typed::<Pod>(pod).metadata.labels;
        cached.budgets.list_namespace("ns").into_iter().filter_map(move |budget| {
            let selector = compile_opt(budget.spec.as_ref()?.selector.as_ref());
            matches(&selector, labels.as_ref()).then(|| budget.name().to_owned())
        })
    };

    let pods: Vec<_> = label_sets().into_iter().map(|labels| with(object("p"), "metadata.labels", labels)).collect();
    for old in &pods {
        for new in &pods {
            let expected: BTreeSet<_> = scan(old).chain(scan(new)).collect();
            let woken = BTreeSet::from_iter(names(budgets_of(&cached, &change(Some(old), Some(new)))));
            assert!(!expected.is_empty());
            assert_eq!(woken, expected, "{old} to {new}");
        }
    }
}

#[test]
fn only_the_loss_of_a_healthy_pod_is_urgent_for_a_budget() {
    let unready = object("p");
    let ready = with(object("p"), "status", json!({"conditions": [{"type": "Ready", "status": "True"}]}));
    let deleting = with(ready.clone(), "metadata.deletionTimestamp", json!("2026-01-01T00:00:00Z"));
    let relabeled = with(ready.clone(), "metadata.labels", json!({"app": "other"}));
    for (old, new, expected) in [
        (Some(&ready), Some(&unready), true),
        (Some(&ready), Some(&deleting), true),
        (Some(&ready), Some(&relabeled), true),
        (Some(&ready), None, true),
        (Some(&ready), Some(&ready), false),
        (Some(&unready), Some(&ready), false),
        (Some(&deleting), None, false),
        (None, Some(&unready), false),
    ] {
        assert_eq!(may_lower_health(&change(old, new)), expected, "{old:?} to {new:?}");
    }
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
