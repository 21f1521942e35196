//! Watches.

use super::*;

/// Reads `count` watch events.
async fn events(client: &Client, path: &str, count: usize) -> Vec<String> {
    let request = Request::get(path).body(Bytes::new()).expect("request");
    let mut body = client.send(request).await.expect("watch").into_body();
    let mut text = String::new();
    while text.lines().count() < count {
        let frame = tokio::time::timeout(Duration::from_secs(10), body.frame()).await.expect("no timeout");
        let Some(frame) = frame else { break };
        text.push_str(std::str::from_utf8(&frame.expect("frame").into_data().expect("data")).expect("utf-8"));
    }
    let short = |line: &str| {
        let event: Value = coracle_json::from_str(line).expect("event");
        let object = &event["object"];
        let end = object["metadata"]["annotations"]["k8s.io/initial-events-end"].as_str().unwrap_or_default();
        format!("{} {}{end}", event["type"].as_str().unwrap_or_default(), object.name())
    };
    text.lines().map(short).collect()
}

#[tokio::test]
async fn watches_deliver_all_events_in_order() {
    let cluster = Cluster::start().await;
    let admin = cluster.admin();
    let first = call(&admin, Method::POST, MAPS, JSON, config_map("a", "1")).await.expect("created");
    let since = first.resource_version().to_owned();
    call(&admin, Method::POST, MAPS, JSON, config_map("b", "2")).await.expect("created");
    let relabel = json!({"metadata": {"labels": {"app": "2"}}});
    call(&admin, Method::PATCH, &format!("{MAPS}/a"), MERGE, relabel).await.expect("patched");
    call(&admin, Method::DELETE, &format!("{MAPS}/b"), "", Value::Null).await.expect("deleted");
    let watch = |query: &str| format!("{MAPS}?watch=1&{query}");
    assert_eq!(
        events(&admin, &watch(&format!("resourceVersion={since}")), 3).await,
        ["ADDED b", "MODIFIED a", "DELETED b"]
    );
    let selected = events(&admin, &watch(&format!("resourceVersion={since}&labelSelector=app%3D1")), 1).await;
    assert_eq!(selected, ["DELETED a"], "an object that no longer matches is gone for the watcher");
    assert_eq!(events(&admin, &watch(""), 1).await, ["ADDED a"]);
    let list = "sendInitialEvents=true&resourceVersionMatch=NotOlderThan&allowWatchBookmarks=true";
    assert_eq!(events(&admin, &watch(list), 2).await, ["ADDED a", "BOOKMARK true"]);
    assert_eq!(events(&admin, &watch("timeoutSeconds=1&resourceVersion=0"), 9).await, ["ADDED a"], "ends in time");
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_watchers_lose_no_events() {
    const WATCHERS: usize = 200;
    const OBJECTS: usize = 50;
    let cluster = Cluster::start().await;
    let admin = cluster.admin();
    let since = cluster.store.local_revision();
    let watch = format!("{MAPS}?watch=1&resourceVersion={since}");
    let watchers: Vec<_> = (0..WATCHERS)
        .map(|_| {
            let admin = admin.clone();
            let watch = watch.clone();
            tokio::spawn(async move { events(&admin, &watch, OBJECTS).await })
        })
        .collect();
    for number in 0..OBJECTS {
        call(&admin, Method::POST, MAPS, JSON, config_map(&format!("m{number:02}"), "x")).await.expect("created");
    }
    let expected: Vec<String> = (0..OBJECTS).map(|number| format!("ADDED m{number:02}")).collect();
    for watcher in watchers {
        assert_eq!(watcher.await.expect("watcher"), expected);
    }
}

#[tokio::test]
async fn a_cache_in_the_same_process_shares_the_stored_bytes() {
    let cluster = Cluster::start().await;
    let admin = cluster.admin();
    call(&admin, Method::POST, MAPS, JSON, config_map("a", "1")).await.expect("created");
    let gvr = coracle_api_meta::Gvr::new("", "v1", "configmaps");
    let stored = |json: &[u8]| admin.transport().stored(&gvr, "default", "a", json).map(|bytes| bytes.as_ptr());
    let entry = cluster.store.local_get(&coracle_store::Key::new("configmaps", "default/a")).expect("stored");
    let list = admin.get(&format!("{MAPS}?fieldSelector=metadata.name%3Da")).await.expect("listed");
    let item = coracle_api_types::EncodedList::from_slice(&list).expect("a list").items[0];
    assert_eq!([stored(item), stored(&entry.value)], [Some(entry.value.as_ptr()); 2]);
    assert_eq!(stored(b"{}"), None, "a part of the object does not yield the whole");
    call(&admin, Method::PUT, &format!("{MAPS}/a"), JSON, config_map("a", "2")).await.expect("updated");
    assert_eq!(stored(item), None);
}
