//! Tests of informers against scripted servers.

use std::sync::Weak;
use std::time::Duration;

use bytes::Bytes;
use coracle_api_meta::Gvr;
use http::{Request, Response};
use k8s_openapi::api::core::v1::Pod;
use tokio::sync::{Mutex, mpsc};

use super::*;
use crate::cached::COPIES_MIN;
use crate::{Body, Client, Transport, TransportError, full_body};

struct Unresponsive;

#[async_trait::async_trait]
impl Transport for Unresponsive {
    async fn send(&self, _: Request<Bytes>) -> std::result::Result<Response<Body>, TransportError> {
        std::future::pending().await
    }
}

#[tokio::test]
async fn stopping_ends_waits() {
    let stop = CancellationToken::new();
    let client = Client::new(Arc::new(Unresponsive), "test");
    let informer = Informer::<Pod>::start(Api::all(&client), ListParams::default(), stop.clone());
    let mut version = informer.version();
    stop.cancel();
    informer.wait_synced().await;
    version.wait_for(|current| *current >= 1).await.expect_err("the informer has stopped");
}

/// Serves two pods: one is undecodable from the start, the other after an update.
struct Undecodable;

#[async_trait::async_trait]
impl Transport for Undecodable {
    async fn send(&self, request: Request<Bytes>) -> std::result::Result<Response<Body>, TransportError> {
        let pod = |name: &str, version: u8, spec: &str| {
            format!(
                r#"{{"metadata":{{"name":"{name}","namespace":"x","uid":"{name}","resourceVersion":"{version}"}},"spec":{spec}}}"#
            )
        };
        let query = request.uri().query().unwrap_or_default();
        let body = if query.contains("resourceVersion=7") {
            format!("{{\"type\":\"MODIFIED\",\"object\":{}}}\n", pod("good", 8, "7"))
        } else if query.contains("watch=true") {
            return std::future::pending().await;
        } else {
            let odd = pod("odd", 5, "7");
            let good = pod("good", 6, r#"{"containers":[]}"#);
            format!(r#"{{"metadata":{{"resourceVersion":"7"}},"items":[{odd},{good}]}}"#)
        };
        Ok(Response::new(full_body(body)))
    }
}

#[tokio::test]
async fn skips_undecodable_objects() {
    let stop = CancellationToken::new();
    let _guard = stop.clone().drop_guard();
    let client = Client::new(Arc::new(Undecodable), "test");
    let informer = Informer::<Pod>::start(Api::all(&client), ListParams::default(), stop);
    let mut version = informer.version();
    let current = tokio::time::timeout(Duration::from_secs(30), version.wait_for(|current| *current >= 8)).await;
    current.expect("the version advances").expect("the informer runs");
    let cached: Vec<_> = informer.list().iter().map(|pod| pod.resource_version().to_owned()).collect();
    assert_eq!(cached, ["6"]);
}

/// Responds to each request with the next body that the test sends.
struct Scripted {
    bodies: Mutex<mpsc::UnboundedReceiver<String>>,
    /// Stands for the buffer of a server in this process.
    stored: Bytes,
}

#[async_trait::async_trait]
impl Transport for Scripted {
    async fn send(&self, _: Request<Bytes>) -> std::result::Result<Response<Body>, TransportError> {
        let Some(body) = self.bodies.lock().await.recv().await else { return std::future::pending().await };
        Ok(Response::new(full_body(body)))
    }

    fn stored(&self, _: &Gvr, _: &str, _: &str, json: &[u8]) -> Option<Bytes> {
        (self.stored == json).then(|| self.stored.clone())
    }
}

fn scripted() -> (Api<Pod>, mpsc::UnboundedSender<String>, Arc<Scripted>) {
    let (sender, bodies) = mpsc::unbounded_channel();
    let server = Arc::new(Scripted { bodies: Mutex::new(bodies), stored: pod("0", 1, "a").into() });
    (Api::all(&Client::new(server.clone(), "test")), sender, server)
}

fn pod(name: &str, version: u64, app: &str) -> String {
    let identity = format!(r#""name":"{name}","namespace":"x","uid":"{name}","resourceVersion":"{version}""#);
    let metadata = format!(r#"{identity},"labels":{{"app":"{app}"}},"managedFields":[{{"manager":"m"}}]"#);
    format!(r#"{{"metadata":{{{metadata}}},"spec":{{"containers":[{{"name":"c","args":["{name}"]}}]}}}}"#)
}

fn list(version: u64, items: &[String]) -> String {
    format!(r#"{{"metadata":{{"resourceVersion":"{version}"}},"items":[{}]}}"#, items.join(","))
}

fn events(events: &[(&str, String)]) -> String {
    events.iter().map(|(kind, object)| format!("{{\"type\":\"{kind}\",\"object\":{object}}}\n")).collect()
}

/// Lets the informers run. The clock is paused, so this takes no time.
async fn pass(seconds: u64) {
    tokio::time::sleep(Duration::from_secs(seconds)).await;
}

async fn with_pods(count: usize, stop: &CancellationToken) -> (Informer<Pod>, mpsc::UnboundedSender<String>) {
    let (api, bodies, server) = scripted();
    let pods: Vec<String> = (0..count).map(|n| pod(&n.to_string(), 1, "a")).collect();
    bodies.send(list(1, &pods)).expect("sent");
    let informer = Informer::start(api, ListParams::default(), stop.clone());
    informer.wait_synced().await;
    assert!(!server.stored.is_unique(), "the server's buffer is kept instead of a copy");
    (informer, bodies)
}

fn decoded(pods: &[Weak<Pod>]) -> usize {
    pods.iter().filter(|pod| pod.strong_count() > 0).count()
}

#[tokio::test(start_paused = true)]
async fn unread_pods_are_kept_as_json_and_come_back_whole() {
    const BY_APP: Index<Pod> =
        Index { name: "app", values: |pod| pod.label("app").into_iter().map(Into::into).collect() };
    let stop = CancellationToken::new();
    let (informer, bodies) = with_pods(2 * COPIES_MIN, &stop).await;
    informer.add_index(&BY_APP);
    let changes = informer.subscribe();
    let before: Vec<Pod> = changes.take().into_iter().flat_map(|change| change.new).map(Arc::unwrap_or_clone).collect();
    let copies: Vec<Weak<Pod>> = informer.list().iter().map(Arc::downgrade).collect();
    let held = informer.get("x", "7").expect("a pod");
    let handle = informer.handle(&before[1]).expect("a handle");
    pass(10).await;
    assert_eq!(decoded(&copies), 1);
    assert!(Arc::ptr_eq(&held, &informer.get("x", "7").expect("a pod")));

    bodies.send(events(&[("MODIFIED", pod("1", 2, "b"))])).expect("sent");
    pass(1).await;
    assert_eq!(changes.take()[0].old.as_deref(), Some(&before[1]));
    assert_eq!((&*handle.get(), informer.handle(&before[1]).is_none()), (&before[1], true));
    let unchanged = informer.list_indexed(&BY_APP, "a");
    assert!(unchanged.iter().map(AsRef::as_ref).eq(before.iter().filter(|pod| pod.name() != "1")));

    // What had to be decoded again stays for longer.
    let copies: Vec<Weak<Pod>> = unchanged.into_iter().map(|pod| Arc::downgrade(&pod)).collect();
    pass(10).await;
    assert_eq!(decoded(&copies), copies.len());
    pass(10).await;
    assert_eq!(decoded(&copies), 1);
}

#[tokio::test(start_paused = true)]
async fn few_pods_stay_decoded() {
    let stop = CancellationToken::new();
    let (informer, _bodies) = with_pods(COPIES_MIN, &stop).await;
    let copies: Vec<Weak<Pod>> = informer.list().iter().map(Arc::downgrade).collect();
    pass(100).await;
    assert_eq!(decoded(&copies), COPIES_MIN);
}

#[tokio::test(start_paused = true)]
async fn changes_of_one_object_are_coalesced() {
    let stop = CancellationToken::new();
    let (informer, bodies) = with_pods(3, &stop).await;
    let early = informer.subscribe();
    let late = informer.subscribe();
    assert_eq!(early.take().len(), 3);
    let changes = [
        ("DELETED", pod("1", 2, "a")),
        ("MODIFIED", pod("0", 3, "a")),
        ("ADDED", pod("1", 4, "a")),
        ("MODIFIED", pod("0", 5, "a")),
        ("MODIFIED", pod("2", 6, "a")),
        ("DELETED", pod("2", 7, "a")),
    ];
    bodies.send(events(&changes)).expect("sent");
    pass(1).await;
    let shown = |changes: Changes<Pod>| -> Vec<String> {
        let version = |pod: Option<Arc<Pod>>| pod.map_or("-".to_owned(), |pod| pod.resource_version().to_owned());
        changes
            .take()
            .into_iter()
            .map(|it| format!("{} {}>{}", it.key.name, version(it.old), version(it.new)))
            .collect()
    };
    assert_eq!(shown(early), ["1 1>4", "0 1>5", "2 1>-"]);
    assert_eq!(shown(late), ["0 ->5", "1 ->4", "2 ->-"]);
}

#[tokio::test(start_paused = true)]
async fn summaries_follow_events_and_lists() {
    let (api, bodies, server) = scripted();
    let stop = CancellationToken::new();
    let app = |pod: &Pod| pod.label("app").filter(|app| !app.is_empty()).map(str::to_owned);
    let summaries = Summaries::start(&api, ListParams::default(), &stop, app);
    let step = async |body: String| -> Vec<String> {
        bodies.send(body).expect("sent");
        pass(60).await;
        let text = |app: Option<Arc<String>>| app.as_deref().cloned().unwrap_or_default();
        summaries.take().into_iter().map(|(old, new)| format!("{}>{}", text(old), text(new))).collect()
    };
    let first = [pod("0", 1, "a"), pod("1", 1, "b"), pod("2", 1, ""), pod("3", 1, "c"), pod("4", 1, "d")];
    assert_eq!(step(list(1, &first)).await, [">a", ">b", ">c", ">d"]);
    assert!(server.stored.is_unique(), "no object is kept");
    let changes = [
        ("MODIFIED", pod("0", 2, "a")),
        ("MODIFIED", pod("1", 3, "e")),
        ("MODIFIED", pod("1", 4, "f")),
        ("DELETED", pod("3", 5, "c")),
        ("ERROR", r#"{"status":"Failure","reason":"Expired","code":410}"#.to_owned()),
    ];
    assert_eq!(step(events(&changes)).await, ["b>f", "c>"]);
    assert_eq!(step(list(9, &[pod("0", 2, "a"), pod("1", 8, ""), pod("2", 9, "g")])).await, ["f>", ">g", "d>"]);
}

#[tokio::test(start_paused = true)]
async fn a_panic_leaves_out_one_summary() {
    let (api, bodies, _server) = scripted();
    let number = |pod: &Pod| pod.label("app").map(|app| app.parse::<u8>().expect("a number"));
    let summaries = Summaries::start(&api, ListParams::default(), &CancellationToken::new(), number);

    bodies.send(list(1, &[pod("0", 1, "a"), pod("1", 1, "7")])).expect("sent");
    summaries.wait_synced().await;
    assert_eq!(summaries.take(), [(None, Some(Arc::new(7)))]);
}
