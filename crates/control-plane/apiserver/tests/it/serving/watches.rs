//! Tests of watches that cannot start at the requested resource version, and of watches across a restart.

use coracle_api_meta::UserInfo;
use coracle_client::Transport;
use coracle_json::{Value, json};
use coracle_store::Embedded;
use http_body_util::BodyExt;

use crate::common::Cluster;
use crate::serving::{Body, MAPS, Method, Response, get, make, send};

fn admin(cluster: &Cluster) -> impl Transport + use<> {
    cluster.server.in_process(UserInfo::authenticated("admin", &["system:masters"]))
}

/// Returns the first event of a watch.
async fn first(transport: &dyn Transport, path: &str) -> Value {
    let response = send(transport, Method::GET, path, "").await;
    assert_eq!(response.status(), 200, "{path}");
    event(response).await
}

async fn event(response: Response<Body>) -> Value {
    let frame = response.into_body().frame().await.expect("an event").expect("no error");
    let bytes = frame.into_data().expect("data");
    coracle_json::from_slice(bytes.split(|byte| *byte == b'\n').next().unwrap_or_default()).expect("JSON")
}

fn version(object: &Value) -> u64 {
    object["metadata"]["resourceVersion"].as_str().and_then(|text| text.parse().ok()).expect("a revision")
}

#[tokio::test]
async fn watch_start_failure_is_an_error_event() {
    let cluster = Cluster::start().await;
    let admin = admin(&cluster);
    let ahead = format!("{MAPS}?watch=1&resourceVersion=99999999");
    let with_list = format!("{ahead}&sendInitialEvents=1&resourceVersionMatch=NotOlderThan");
    let with_bookmarks = format!("{ahead}&allowWatchBookmarks=1&timeoutSeconds=3");
    let (old, silence) = futures::join!(first(&admin, &with_list), get(&admin, &with_bookmarks));
    assert_eq!((silence.0, silence.1.as_str()), (200, ""), "a watch cannot resume from a lost revision");
    assert_eq!(
        (&old["type"], &old["object"]["code"], &old["object"]["reason"]),
        (&json!("ERROR"), &json!(504), &json!("Timeout"))
    );
    let message = old["object"]["message"].as_str().expect("a message");
    assert!(message.starts_with("Timeout: Too large resource version: 99999999, current: "), "{message}");
    assert_eq!(old["object"]["details"]["causes"][0]["reason"], "ResourceVersionTooLarge");
    assert_eq!(old["object"]["details"]["retryAfterSeconds"], 1);
}

#[tokio::test]
async fn watch_from_future_revision_returns_only_later_events() {
    let cluster = Cluster::start().await;
    let admin = admin(&cluster);
    let ahead = cluster.store.local_revision().0 + 5;
    let response = send(&admin, Method::GET, &format!("{MAPS}?watch=1&resourceVersion={ahead}"), "").await;
    let mut created = Value::Null;
    while created.is_null() || version(&created) <= ahead {
        let map = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"generateName": "a-"}});
        created = make(&admin, MAPS, map).await;
    }
    let event = event(response).await;
    assert_eq!((&event["type"], &event["object"]["metadata"]["name"]), (&json!("ADDED"), &created["metadata"]["name"]));
}

#[tokio::test]
async fn watch_from_compacted_revision_is_an_error_event() {
    let limits = coracle_store::Limits {
        history_events_max: 2,
        history_age_min: std::time::Duration::ZERO,
        history_fresh_age: std::time::Duration::ZERO,
        ..Default::default()
    };
    let cluster = Cluster::start_limited(limits).await;
    let admin = admin(&cluster);
    for name in ["a", "b", "c", "d", "e"] {
        make(&admin, MAPS, json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}})).await;
    }
    let old = first(&admin, &format!("{MAPS}?watch=1&resourceVersion=1")).await;
    assert_eq!(
        (&old["type"], &old["object"]["code"], &old["object"]["reason"]),
        (&json!("ERROR"), &json!(410), &json!("Expired"))
    );
    let message = old["object"]["message"].as_str().expect("a message");
    assert!(message.starts_with("too old resource version: 1 ("), "{message}");
}

#[tokio::test]
async fn watch_without_revision_sends_initial_events_and_bookmark() {
    let cluster = Cluster::start().await;
    let admin = admin(&cluster);
    let nodes = "/api/v1/nodes?watch=1&allowWatchBookmarks=1";
    for query in ["", "&resourceVersion=0"] {
        let event = first(&admin, &format!("{nodes}{query}")).await;
        assert_eq!(event["type"], "BOOKMARK");
        assert_eq!(event["object"]["metadata"]["annotations"]["k8s.io/initial-events-end"], "true");
    }
    // A negative timeout expires immediately.
    let (code, body) = get(&admin, "/api/v1/nodes?watch=1&timeoutSeconds=-1").await;
    assert_eq!((code, body.as_str()), (200, ""));
}

#[tokio::test]
async fn watches_and_lists_resume_after_restart() {
    let cluster = Cluster::start().await;
    let transport = admin(&cluster);
    let map = |name: &str| json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name, "labels": {"a": name}}});
    let before = version(&make(&transport, MAPS, map("a")).await);
    make(&transport, MAPS, map("b")).await;
    send(&transport, Method::DELETE, &format!("{MAPS}/a"), "").await;
    let list: Value = coracle_json::from_str(&get(&transport, "/api/v1/configmaps?limit=1").await.1).expect("JSON");
    let token = list["metadata"]["continue"].as_str().expect("a token");
    drop(transport);
    let cluster = cluster.restart().await;
    let transport = admin(&cluster);
    let event = first(&transport, &format!("{MAPS}?watch=1&resourceVersion={before}&labelSelector=a%3Da")).await;
    assert_eq!((&event["type"], &event["object"]["metadata"]["name"]), (&json!("DELETED"), &json!("a")));
    let event = first(&transport, &format!("{MAPS}?watch=1&resourceVersion={before}")).await;
    assert_eq!((&event["type"], &event["object"]["metadata"]["name"]), (&json!("ADDED"), &json!("b")));
    let (code, page) = get(&transport, &format!("/api/v1/configmaps?limit=1&continue={token}")).await;
    assert_eq!(code, 200, "{page}");
}

#[tokio::test]
async fn clients_ahead_of_restored_backup_must_relist() {
    let cluster = Cluster::start().await;
    let transport = admin(&cluster);
    let map = |name: &str| json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}});
    let kept = make(&transport, MAPS, map("kept")).await;
    let dir = cluster.dir.path();
    Embedded::copy(&dir.join("store"), &dir.join("copy")).expect("copied");
    let seen = version(&make(&transport, MAPS, map("lost")).await);
    drop(transport);
    let cluster = cluster.restart_on("copy").await;
    let transport = admin(&cluster);
    let event = first(&transport, &format!("{MAPS}?watch=1&resourceVersion={seen}&timeoutSeconds=2")).await;
    assert_eq!((&event["type"], &event["object"]["code"]), (&json!("ERROR"), &json!(410)), "{event}");
    let exact = format!("{MAPS}?resourceVersion={seen}&resourceVersionMatch=Exact");
    assert_eq!(get(&transport, &exact).await.0, 410);
    // A client that has seen a later version of an object must not take the restored one for older.
    let restored: Value = coracle_json::from_str(&get(&transport, &format!("{MAPS}/kept")).await.1).expect("JSON");
    assert!(version(&restored) > seen, "{restored}");
    let response = send(&transport, Method::PUT, &format!("{MAPS}/kept"), kept.to_string()).await;
    assert_eq!(response.status(), 409);
    let list: Value = coracle_json::from_str(&get(&transport, MAPS).await.1).expect("JSON");
    assert!(version(&list) > seen && version(&list) < 1 << 53, "{list}");
}

#[tokio::test]
async fn bookmarks_have_required_fields() {
    let cluster = Cluster::start().await;
    let admin = admin(&cluster);
    let bookmark =
        async |path: &str| first(&admin, &format!("{path}?watch=1&allowWatchBookmarks=1")).await["object"].take();
    assert_eq!(bookmark("/apis/node.k8s.io/v1/runtimeclasses").await["handler"], "");
    let spec = bookmark("/apis/apps/v1/deployments").await["spec"].take();
    assert_eq!(format!("{} {}", spec["selector"], spec["template"]["spec"]), r#"{} {"containers":[]}"#);
}
