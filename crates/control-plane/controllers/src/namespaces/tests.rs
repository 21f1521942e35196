//! The order in which a namespace is emptied, and what keeps it from being removed.

use std::sync::Arc;

use coracle_fake_api::Script;
use coracle_json::json;

use super::*;
use crate::fixtures::{informers, object, with};

const PODS: &str = "/api/v1/namespaces/ns/pods";
const SECRETS: &str = "/api/v1/namespaces/ns/secrets";
const SERVICES: &str = "/api/v1/namespaces/ns/services";

/// A server whose collections list these objects before their deletion, and after it.
fn server(collections: [(&str, Value, Value); 3]) -> Script {
    let server = Script::default();
    let all = json!(["list", "delete", "deletecollection"]);
    let resources = json!([
        {"name": "secrets", "namespaced": true, "verbs": all},
        {"name": "services", "namespaced": true, "verbs": ["list", "delete"]},
        {"name": "pods", "namespaced": true, "verbs": all},
        {"name": "pods/status", "namespaced": true, "verbs": all},
        {"name": "nodes", "namespaced": false, "verbs": all},
    ]);
    server.respond("GET /api/v1", json!({"resources": resources}));
    for (path, before, after) in collections {
        let list = format!("GET {path}");
        server.respond(&list, json!({"items": before})).respond(&list, json!({"items": after}));
        server.respond(&format!("DELETE {path}"), json!({}));
    }
    server
}

/// Returns what remains, and the paths that were deleted.
async fn empty(server: &Script, groups: Value) -> (Content, Vec<String>) {
    let client = server.respond("GET /apis", json!({"groups": groups})).client();
    let executor = PlanExecutor::new(&client, "test", Arc::default());
    let content = Deletion { executor, informers: informers(&[]).await, client, grace_periods: Mutex::default() }
        .empty("ns")
        .await;
    (content, server.calls().iter().filter_map(|call| call.strip_prefix("DELETE ")).map(str::to_owned).collect())
}

#[tokio::test]
async fn nothing_else_is_deleted_while_pods_remain() {
    let one = || json!([object("a")]);
    let none = || json!([]);
    let server = server([(PODS, one(), one()), (SECRETS, one(), none()), (SERVICES, one(), none())]);
    let (content, deleted) = empty(&server, none()).await;
    assert_eq!(deleted, [PODS]);
    assert!(content.pods_only && content.errors.is_empty());
}

#[tokio::test]
async fn finalizers_explain_what_remains_and_anything_else_is_an_error() {
    let held = || json!([with(object("a"), "metadata.finalizers", json!(["example.com/hold"]))]);
    let one = || json!([object("a")]);
    let server = server([(PODS, one(), json!([])), (SECRETS, held(), held()), (SERVICES, one(), one())]);
    let (content, deleted) = empty(&server, json!([])).await;
    assert_eq!(deleted, [PODS, SECRETS, &format!("{SERVICES}/a")]);
    assert_eq!(content.remaining[0].finalizers, [("example.com/hold".to_owned(), 1)].into());
    assert_eq!(content.errors, ["unexpected items still remain in namespace: ns for gvr: /v1, Resource=services"]);
}

#[tokio::test]
async fn a_group_that_fails_discovery_is_reported_and_does_not_stop_the_others() {
    let none = || json!([]);
    let server = server([(PODS, none(), none()), (SECRETS, json!([object("a")]), none()), (SERVICES, none(), none())]);
    server.fail("GET /apis/example.com/v1", 503, "ServiceUnavailable");
    let (content, deleted) = empty(&server, json!([{"preferredVersion": {"groupVersion": "example.com/v1"}}])).await;
    assert_eq!(deleted, [SECRETS]);
    assert!(content.discovery_error.is_some_and(|error| error.contains("1 failing: example.com/v1")));
}

#[tokio::test]
async fn each_deleted_namespace_keeps_its_content_for_five_seconds() {
    let server = Script::default();
    let client = server.fail("GET /api/v1/namespaces/ns", 404, "NotFound").client();
    let executor = PlanExecutor::new(&client, "test", Arc::default());
    let mut deletion = Deletion { executor, informers: informers(&[]).await, client, grace_periods: Mutex::default() };

    for (uid, second, wait, calls) in
        [("a", 0, Some(5), 0), ("a", 4, Some(1), 0), ("a", 5, None, 1), ("b", 6, Some(5), 1)]
    {
        let namespace = json!({
            "metadata": {"name": "ns", "uid": uid, "deletionTimestamp": "2020-01-01T00:00:00Z"},
            "spec": {"finalizers": ["kubernetes"]},
        });
        deletion.informers = informers(&[("/api/v1/namespaces", namespace)]).await;

        let steady = jiff::Timestamp::from_second(second).expect("a time");
        let request = Request { key: ObjectKey::new("", "ns"), now: jiff::Timestamp::MAX, steady, failure: None };
        assert_eq!(deletion.reconcile(request).await.expect("reconciled"), wait.map(Duration::from_secs));
        assert_eq!(server.calls().len(), calls, "after {second} s");
    }
}
