//! An indexed lookup must find what a scan of the namespace would.

use coracle_json::{Value, json};

use super::*;
use crate::fixtures::{informers, object, owned, typed, with};

const PODS: &str = "/api/v1/pods";

fn names<K: Object>(objects: &[Arc<K>]) -> String {
    objects.iter().map(|object| object.name()).collect::<Vec<_>>().join(" ")
}

fn labeled_pod(name: &str, labels: Value) -> Value {
    with(object(name), "metadata.labels", labels)
}

#[tokio::test]
async fn a_controller_may_claim_its_own_pods_and_the_orphans_of_its_namespace() {
    let pods = [
        object("a-orphan"),
        owned("b-own", "ReplicaSet", "web"),
        owned("c-other-name", "ReplicaSet", "db"),
        owned("d-other-kind", "StatefulSet", "web"),
        with(object("e-elsewhere"), "metadata.namespace", json!("other")),
    ];
    let cached = informers(&pods.map(|pod| (PODS, pod))).await;
    let set: ReplicaSet = typed(&with(object("web"), "spec.selector", json!({})));
    assert_eq!(names(&claimable(&cached.pods, &set)), "a-orphan b-own");
    assert_eq!(names(&controlled_by(&cached.pods, "ns", "ReplicaSet", "web")), "b-own");
}

#[tokio::test]
async fn an_adoption_looks_at_neither_the_orphans_nor_the_controllers_of_other_applications() {
    let labels = |name: &str| json!({"app": name, "tier": "front"});
    let set = |name: &str, selector: Value| with(object(name), "spec.selector", selector);
    let any = json!({"matchExpressions": [{"key": "app", "operator": "Exists"}]});
    let mut objects = vec![("/apis/apps/v1/replicasets", set("any", any.clone()))];
    for name in ["a", "b", "c"] {
        objects.push((PODS, labeled_pod(name, labels(name))));
        objects.push(("/apis/apps/v1/replicasets", set(name, json!({"matchLabels": labels(name)}))));
    }
    let cached = informers(&objects).await;

    for (selector, expected) in [(json!({"matchLabels": labels("b")}), "b"), (any, "a b c")] {
        assert_eq!(names(&claimable(&cached.pods, &typed::<ReplicaSet>(&set("new", selector)))), expected);
    }
    let orphan: Pod = typed(&labeled_pod("b", labels("b")));
    assert_eq!(names(&adopters_near(&cached.replica_sets, &orphan)), "b any");
}

#[tokio::test]
async fn every_term_of_a_selector_applies() {
    let pods = [
        labeled_pod("a", json!({"app": "web", "tier": "front"})),
        labeled_pod("b", json!({"app": "web"})),
        labeled_pod("c", json!({"app": "db", "tier": "front"})),
        with(labeled_pod("d", json!({"app": "web"})), "metadata.namespace", json!("other")),
    ];
    let cached = informers(&pods.map(|pod| (PODS, pod))).await;
    for (selector, expected) in [
        ("app=web", "a b"),
        ("app=web,tier=front", "a"),
        ("app=web,!tier", "b"),
        ("app!=web", "c"),
        ("app=web,tier=back", ""),
        ("", "a b c"),
    ] {
        let parsed = LabelSelector::parse(selector).expect("a selector");
        assert_eq!(names(&selected(&cached.pods, "ns", &parsed)), expected, "{selector}");
    }
}

#[tokio::test]
async fn each_service_that_selects_a_pod_is_found_once() {
    let service = |name, selector| ("/api/v1/services", with(object(name), "spec.selector", selector));
    let cached = informers(&[
        service("both", json!({"app": "web", "tier": "front"})),
        service("second", json!({"tier": "front"})),
        service("other", json!({"app": "db"})),
        service("headless", json!({})),
    ])
    .await;
    let pod = typed(&labeled_pod("a", json!({"app": "web", "tier": "front"})));
    assert_eq!(names(&services_near(&cached.services, &pod)), "both second");
}

#[tokio::test]
async fn each_budget_that_selects_a_pod_is_found_once() {
    let budget =
        |name, selector| ("/apis/policy/v1/poddisruptionbudgets", with(object(name), "spec.selector", selector));
    let cached = informers(&[
        budget("both", json!({"matchLabels": {"app": "web", "tier": "front"}})),
        budget("other", json!({"matchLabels": {"app": "db"}})),
        budget("empty", json!({})),
        budget("expression", json!({"matchExpressions": [{"key": "app", "operator": "Exists"}]})),
    ])
    .await;
    let pod = typed(&labeled_pod("a", json!({"app": "web", "tier": "front"})));
    assert_eq!(names(&budgets_near(&cached.budgets, &pod)), "both empty expression");
}

#[tokio::test]
async fn pods_are_found_by_their_claims_and_their_end() {
    let spec =
        |name: &str, field: &str, value: Value| with(object(name), "spec", json!({"containers": [], field: value}));
    let pods = [
        spec("a", "volumes", json!([{"name": "v", "persistentVolumeClaim": {"claimName": "b-v"}}])),
        spec("b", "volumes", json!([{"name": "v", "ephemeral": {}}])),
        spec("c", "resourceClaims", json!([{"name": "gpu", "resourceClaimTemplateName": "t"}])),
        with(object("d"), "status", json!({"phase": "Failed"})),
    ];
    let cached = informers(&pods.map(|pod| (PODS, pod))).await.pods;
    assert_eq!(["ns", "other"].map(|namespace| names(&pods_with_pvc(&cached, namespace, "b-v"))), ["a b", ""]);
    assert_eq!(names(&pods_with_resource_claims(&cached, "ns")), "c");
    assert_eq!([0, 1].map(|count| names(&finished_pods_above(&cached, count))), ["d", ""]);
}
