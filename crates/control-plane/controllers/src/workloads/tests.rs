//! Which controllers a change of a pod wakes.

use coracle_json::json;

use super::*;
use crate::fixtures::{change, informers, names, object, owned, typed, with};

#[test]
fn the_old_and_new_owners_are_woken_and_adopters_only_for_an_orphan() {
    let of_a = owned("p", "ReplicaSet", "a");
    let of_b = owned("p", "ReplicaSet", "b");
    let orphan = object("p");
    let of_other_kind = owned("p", "StatefulSet", "a");
    for (old, new, expected) in [
        (None, Some(&of_a), vec!["a"]),
        (Some(&of_a), Some(&of_a), vec!["a"]),
        (Some(&of_a), Some(&of_b), vec!["a", "b"]),
        (Some(&of_a), Some(&orphan), vec!["a", "adopter"]),
        (Some(&of_a), None, vec!["a"]),
        (Some(&orphan), None, vec![]),
        (None, Some(&of_other_kind), vec![]),
    ] {
        let woken = owners_of(&change::<Pod>(old, new), "ReplicaSet", |_| vec![ObjectKey::new("ns", "adopter")]);
        assert_eq!(names(woken), expected, "{old:?} to {new:?}");
    }
}

#[tokio::test]
async fn an_empty_selector_adopts_nothing() {
    let set = |name, labels| ("/apis/apps/v1/replicasets", with(object(name), "spec.selector.matchLabels", labels));
    let cached =
        informers(&[set("all", json!({})), set("db", json!({"app": "db"})), set("web", json!({"app": "web"}))]).await;
    let orphan: Pod = typed(&with(object("p"), "metadata.labels", json!({"app": "web"})));
    assert_eq!(names(adopters(&cached.replica_sets, &orphan)), ["web"]);
}

#[tokio::test]
async fn only_a_recreate_deployment_waits_for_the_deletion_of_pods() {
    let deployment =
        |name| with(object(name), "spec", json!({"selector": {}, "template": {}, "strategy": {"type": name}}));
    let cached = informers(&[
        ("/apis/apps/v1/deployments", deployment("Recreate")),
        ("/apis/apps/v1/deployments", deployment("RollingUpdate")),
        ("/apis/apps/v1/replicasets", owned("a", "Deployment", "Recreate")),
        ("/apis/apps/v1/replicasets", owned("b", "Deployment", "RollingUpdate")),
    ])
    .await;
    for (set, is_deleted, expected) in [("a", true, vec!["Recreate"]), ("a", false, vec![]), ("b", true, vec![])] {
        let pod = owned("p", "ReplicaSet", set);
        let woken = recreate_waiting(&cached, &change(Some(&pod), (!is_deleted).then_some(&pod)));
        assert_eq!(names(woken), expected, "{set} {is_deleted}");
    }
}
