//! Load tests: many watchers that must each receive every event, and list responses that clients do not read.

use std::time::Duration;

use bytes::Bytes;
use coracle_client::{Client, HttpTransport, Kubeconfig, ListParams, Transport, WatchEvent};
use coracle_json::{Value, json};
use futures::StreamExt;
use http_body_util::BodyExt;

use crate::common::Cluster;
use crate::serving::{MAPS, Method};

const TIME_MAX: Duration = Duration::from_secs(60);

fn over_tls(cluster: &Cluster) -> HttpTransport {
    let config = Kubeconfig::load(&cluster.kubeconfig).expect("kubeconfig");
    HttpTransport::new(config.client_config(Some("test"), cluster.dir.path()).expect("config")).expect("transport")
}

async fn write(client: &Client, method: Method, path: &str, kind: &str, body: Value) {
    client.call(method, path, kind, body.to_string().into_bytes()).await.expect("written");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watchers_sharing_a_connection_lose_no_events() {
    const WATCHERS: usize = 200;
    const EVENTS: usize = 50;
    let cluster = Cluster::start().await;
    let client = Client::new(std::sync::Arc::new(over_tls(&cluster)), "test/1");
    let map = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "m"}, "data": {"k": "-"}});
    write(&client, Method::POST, MAPS, "application/json", map).await;
    let gvr = coracle_api_meta::Gvr::new("", "v1", "configmaps");
    let api = coracle_client::DynamicApi::namespaced(&client, &gvr, "default");
    let page: Value =
        coracle_json::from_slice(&api.list_page(&ListParams::default()).await.expect("list")).expect("json");
    let version = page["metadata"]["resourceVersion"].as_str().expect("a version").to_owned();
    let mut watchers = tokio::task::JoinSet::new();
    for _ in 0..WATCHERS {
        let params = ListParams { resource_version: version.clone(), ..ListParams::default() };
        let mut stream = api.watch(&params).await.expect("watch");
        watchers.spawn(async move {
            let mut seen = Vec::new();
            while seen.len() < EVENTS {
                let event = tokio::time::timeout(TIME_MAX, stream.next()).await.expect("no timeout").expect("an event");
                let Some(WatchEvent::Modified(bytes)) = event else { panic!("{event:?}") };
                let object: Value = coracle_json::from_slice(&bytes).expect("json");
                seen.push(object["data"]["k"].as_str().expect("text").to_owned());
            }
            seen
        });
    }
    for number in 0..EVENTS {
        let patch = json!({"data": {"k": number.to_string()}});
        write(&client, Method::PATCH, &format!("{MAPS}/m"), "application/merge-patch+json", patch).await;
    }
    let expected: Vec<String> = (0..EVENTS).map(|number| number.to_string()).collect();
    let mut complete = 0;
    while let Some(seen) = watchers.join_next().await {
        assert_eq!(seen.expect("watcher"), expected);
        complete += 1;
    }
    assert_eq!(complete, WATCHERS);
}

/// Returns the value of a metric from `/metrics`.
async fn metric(client: &Client, name: &str) -> usize {
    let request = http::Request::get("/metrics").body(Bytes::new()).expect("request");
    let body = client.send(request).await.expect("metrics").into_body().collect().await.expect("a body").to_bytes();
    let text = String::from_utf8(body.to_vec()).expect("text");
    let line = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')).expect("the metric");
    line.trim().parse().expect("a number")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unread_lists_buffer_little_memory() {
    const LISTS: usize = 16;
    const OBJECTS: usize = 400;
    /// Maximum bytes buffered for the client per list response.
    const HELD_BYTES_MAX: usize = 1024 * 1024;
    let cluster = Cluster::start().await;
    let admin = cluster.admin();
    let filler = "x".repeat(20_000);
    let posts = (0..OBJECTS).map(|number| {
        let map = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": format!("m{number}")},
            "data": {"k": filler}});
        write(&admin, Method::POST, MAPS, "application/json", map)
    });
    futures::stream::iter(posts).buffer_unordered(16).collect::<Vec<()>>().await;
    let mut bodies = Vec::new();
    for _ in 0..LISTS {
        // Use one connection per list: on a shared one, a stalled response would block the others.
        let transport = over_tls(&cluster);
        let request = http::Request::get(MAPS).body(Bytes::new()).expect("request");
        let mut body = transport.send(request).await.expect("sent").into_body();
        // Read the first chunk of the list, then stop reading.
        let first = body.frame().await.expect("a chunk").expect("no error");
        assert!(first.into_data().expect("data").starts_with(b"{\"kind\":\"ConfigMapList\""));
        bodies.push(body);
    }
    let most = metric(&admin, "coracle_list_bytes_max").await;
    assert!(most > 0 && most <= LISTS * HELD_BYTES_MAX, "{most} bytes were held for {LISTS} lists");
    for body in bodies {
        let rest =
            tokio::time::timeout(TIME_MAX, body.collect()).await.expect("no timeout").expect("a body").to_bytes();
        assert!(rest.len() > OBJECTS * filler.len() - (1 << 20), "{} bytes came", rest.len());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_writers_of_one_object_do_not_starve() {
    const WRITES: usize = 800;
    let cluster = Cluster::start().await;
    let client = Client::new(std::sync::Arc::new(over_tls(&cluster)), "test/1");
    write(&client, Method::POST, MAPS, "application/json", json!({"metadata": {"name": "m"}})).await;
    let done = std::cell::Cell::new(0);
    let patch = async |number: usize| {
        let before = done.get();
        let patch = json!({"data": {"k": number.to_string()}});
        write(&client, Method::PATCH, &format!("{MAPS}/m"), "application/merge-patch+json", patch).await;
        done.replace(done.get() + 1) - before
    };
    let overtaken: Vec<usize> = futures::stream::iter(0..WRITES).map(patch).buffer_unordered(16).collect().await;
    let most = overtaken.into_iter().max().expect("writes");
    assert!(most < WRITES / 4, "{most} others were written while one waited");
}
