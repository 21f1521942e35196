//! Tests that one tenant leaves room for others, and of what a deleted node still reads.

use bytes::Bytes;
use coracle_api_meta::UserInfo;
use coracle_client::Transport;
use coracle_json::{Value, json};
use http::{Method, Request, Response};
use http_body_util::{BodyExt as _, Empty};
use hyper::body::Incoming;
use hyper::client::conn::http2;
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::io::AsyncReadExt as _;
use tokio::task::JoinHandle;

use crate::common::{Cluster, default_account};
use crate::serving::{MAPS, allow, get, make, send, text};

const LISTEN: &str = "127.0.0.1:0";
const WATCH: &str = "/api/v1/namespaces/default/configmaps?watch=1";

fn admin(cluster: &Cluster) -> impl Transport + use<> {
    cluster.server.in_process(UserInfo::authenticated("admin", &["system:masters"]))
}

async fn post(transport: &dyn Transport, path: &str, object: &Value) -> u16 {
    send(transport, Method::POST, path, object.to_string()).await.status().as_u16()
}

/// A connection whose small window leaves what it does not read in the server.
struct Client {
    user: &'static str,
    sender: http2::SendRequest<Empty<Bytes>>,
    closed: JoinHandle<hyper::Result<()>>,
}

impl Client {
    async fn connect(cluster: &Cluster, user: &'static str) -> Self {
        let stream = TokioIo::new(cluster.dial_with_alpn(&[b"h2"]).await);
        let mut builder = http2::Builder::new(TokioExecutor::new());
        let (sender, connection) =
            builder.initial_stream_window_size(16 << 10).handshake(stream).await.expect("HTTP/2");
        Self { user, sender, closed: tokio::spawn(connection) }
    }

    async fn get(&mut self, path: &str) -> Response<Incoming> {
        let request = Request::get(format!("https://localhost{path}")).header("impersonate-user", self.user);
        self.sender.send_request(request.body(Empty::new()).expect("request")).await.expect("response")
    }

    async fn wait_until_closed(self) {
        let closed = tokio::time::timeout(std::time::Duration::from_secs(120), self.closed).await;
        assert!(closed.is_ok(), "the connection of {} is still open", self.user);
    }
}

/// Starts a server with the users `greedy` and `other`, and a ConfigMap of 100 kB.
async fn start(change: fn(&mut coracle_apiserver::ServingOptions)) -> Cluster {
    let cluster = Cluster::start_with(LISTEN, |config| change(&mut config.options)).await;
    let admin = admin(&cluster);
    allow(&admin, "greedy").await;
    allow(&admin, "other").await;
    make(&admin, MAPS, json!({"metadata": {"name": "large"}, "data": {"a": "x".repeat(100_000)}})).await;
    cluster
}

#[tokio::test]
async fn idle_connections_yield_before_upgraded_ones() {
    let cluster = start(|options| options.connections_max = 3).await;
    let _kept = cluster.request_websocket(WATCH).await;
    let mut idle = Client::connect(&cluster, "greedy").await;
    assert_eq!(idle.get("/version").await.status(), 200);
    let _second = cluster.request_websocket(WATCH).await;

    let (mut newest, _) = cluster.request_websocket(WATCH).await;
    assert!(
        idle.sender
            .send_request(Request::get("https://localhost/").body(Empty::new()).expect("request"))
            .await
            .is_err()
    );

    let _anonymous = cluster.dial(&[], false).await;
    let mut rest = Vec::new();
    let closed = tokio::time::timeout(std::time::Duration::from_secs(120), newest.read_to_end(&mut rest)).await;
    assert!(closed.is_ok(), "the largest tenant's newest connection yields");
}

#[tokio::test]
async fn the_user_with_all_streams_yields_to_another() {
    let cluster = start(|options| options.streams_max = 2).await;
    let mut greedy = Client::connect(&cluster, "greedy").await;
    let watches = [greedy.get(WATCH).await, greedy.get(WATCH).await, greedy.get(WATCH).await];
    assert_eq!(watches.each_ref().map(|watch| watch.status().as_u16()), [200, 200, 429]);
    assert_eq!(Client::connect(&cluster, "other").await.get(WATCH).await.status(), 200);
    greedy.wait_until_closed().await;
}

#[tokio::test]
async fn the_user_with_all_unread_lists_yields_to_another() {
    let cluster = start(|options| options.lists_max = 2).await;
    for _ in 0..20 {
        let map = json!({"metadata": {"generateName": "m-"}, "data": {"a": "x".repeat(100_000)}});
        make(&admin(&cluster), MAPS, map).await;
    }

    let mut greedy = Client::connect(&cluster, "greedy").await;
    let lists = [greedy.get(MAPS).await, greedy.get(MAPS).await, greedy.get(MAPS).await];
    assert_eq!(lists.each_ref().map(|list| list.status().as_u16()), [200, 200, 429]);
    assert_eq!(Client::connect(&cluster, "other").await.get(MAPS).await.status(), 200);
    greedy.wait_until_closed().await;
}

#[tokio::test]
async fn stalled_watches_are_closed_when_their_buffers_are_needed() {
    let cluster = start(|options| options.watch_buffer_bytes_max = 2_000_000).await;
    let mut greedy = Client::connect(&cluster, "greedy").await;
    let mut stalled = Vec::new();
    for _ in 0..18 {
        stalled.push(greedy.get(WATCH).await);
    }

    let mut other = Client::connect(&cluster, "other").await;
    let events = other.get(&format!("{WATCH}&timeoutSeconds=1")).await.into_body().collect().await.expect("events");
    assert!(events.to_bytes().len() > 100_000);
    greedy.wait_until_closed().await;
}

#[tokio::test]
async fn unread_responses_are_limited_for_their_user_alone() {
    let cluster = start(|options| options.response_buffer_bytes_max = 440_000).await;
    let path = format!("{MAPS}/large");
    let mut unread = Vec::new();
    for _ in 0..4 {
        let mut client = Client::connect(&cluster, "greedy").await;
        unread.push((client.get(&path).await, client));
    }
    assert_eq!(Client::connect(&cluster, "other").await.get(&path).await.status(), 200);
    // On a slow machine the first has stalled by then, and yields instead.
    if unread[3].0.status() != 429 {
        assert!(unread.remove(0).0.into_body().collect().await.is_err());
    }
}

#[tokio::test]
async fn large_events_fill_only_their_own_share_of_the_store() {
    let cluster = Cluster::start_limited(coracle_store::Limits { bytes_max: 2 << 20, ..Default::default() }).await;
    let admin = admin(&cluster);
    make(&admin, MAPS, json!({"metadata": {"name": "held", "finalizers": ["example.com/hold"]}})).await;
    let events = "/api/v1/namespaces/default/events";
    for bytes in [200_000, 20_000, 2000, 0] {
        let event = json!({"metadata": {"generateName": "e-"}, "involvedObject": {"namespace": "default"}, "message": "x".repeat(bytes)});
        let codes = futures::future::join_all((0..12).map(|_| post(&admin, events, &event))).await;
        assert!(codes.contains(&507), "{codes:?}");
    }

    let map = json!({"metadata": {"name": "new"}, "data": {"a": "x".repeat(10_000)}});
    make(&admin, "/api/v1/namespaces", json!({"metadata": {"name": "other"}})).await;
    assert_eq!(post(&admin, "/api/v1/namespaces/other/configmaps", &map).await, 201);
    assert_eq!(post(&admin, MAPS, &map).await, 507);
    assert_eq!(get(&admin, "/readyz").await.0, 200);
    for path in [&format!("{MAPS}/held"), events] {
        assert!(send(&admin, Method::DELETE, path, "").await.status().is_success(), "{path}");
    }
    assert_eq!(post(&admin, MAPS, &map).await, 201);
}

#[tokio::test]
async fn only_a_lone_namespace_gets_all_node_ports() {
    let cluster = Cluster::start_with(LISTEN, |config| config.node_ports = 30000..=30035).await;
    let admin = admin(&cluster);
    for (namespace, query, count, expected) in [
        ("default", "?dryRun=All", 36, 201),
        ("kube-public", "", 1, 201),
        ("default", "", 35, 403),
        ("default", "", 32, 201),
        ("default", "", 1, 403),
        ("kube-public", "", 3, 201),
    ] {
        let ports = Vec::from_iter((1..=count).map(|port: u16| json!({"name": format!("p{port}"), "port": port})));
        let service = json!({"metadata": {"generateName": "s-"}, "spec": {"type": "NodePort", "ports": ports}});
        let path = format!("/api/v1/namespaces/{namespace}/services{query}");
        assert_eq!(post(&admin, &path, &service).await, expected, "{count} for {namespace}");
    }
}

#[tokio::test]
async fn only_a_lone_namespace_gets_all_cluster_ips() {
    // The range has 30 addresses, one of which is the API server's.
    for turns in [
        &[("kube-system", 1, 201), ("kube-public", 28, 201), ("kube-public", 1, 500)][..],
        &[("kube-public", 1, 201), ("default", 25, 201), ("default", 1, 403), ("kube-public", 3, 201)],
    ] {
        let cluster =
            Cluster::start_with(LISTEN, |config| config.service_cidr = "10.96.0.0/27".parse().expect("range")).await;
        let admin = admin(&cluster);
        let service = json!({"metadata": {"generateName": "s-"}, "spec": {"ports": [{"port": 80}]}});
        for &(namespace, count, expected) in turns {
            let path = format!("/api/v1/namespaces/{namespace}/services");
            for index in 0..count {
                assert_eq!(post(&admin, &path, &service).await, expected, "{index} of {count} for {namespace}");
            }
        }
    }
}

#[tokio::test]
async fn a_deleted_node_reads_no_secret() {
    let cluster = Cluster::start_with(LISTEN, |config| config.options.node_isolation = Some(Default::default())).await;
    let admin = admin(&cluster);
    default_account(&cluster.admin(), "default").await;
    make(&admin, "/api/v1/nodes", json!({"metadata": {"name": "a"}})).await;
    let container = json!({"name": "a", "image": "i", "envFrom": [{"secretRef": {"name": "s"}}]});
    let pod = json!({"metadata": {"name": "p"}, "spec": {"nodeName": "a", "containers": [container]}});
    make(&admin, "/api/v1/namespaces/default/pods", pod).await;

    let node = cluster.server.in_process(UserInfo::authenticated("system:node:a", &["system:nodes"]));
    let secrets = "/api/v1/namespaces/default/secrets";
    let path = format!("{secrets}?watch=1&timeoutSeconds=60&fieldSelector=metadata.name%3Ds");
    let watch = send(&node, Method::GET, &path, "").await;
    let ((code, events), _) = futures::join!(text(watch), async {
        send(&admin, Method::DELETE, "/api/v1/nodes/a", "").await;
        make(&admin, secrets, json!({"metadata": {"name": "s"}})).await
    });
    assert!(code == 200 && events.contains("has been deleted") && !events.contains("ADDED"), "{events}");
    assert_eq!(get(&node, &format!("{secrets}/s")).await.0, 403);
    let token = send(&node, Method::POST, "/api/v1/namespaces/default/serviceaccounts/default/token", "{}").await;
    assert!(text(token).await.1.contains("does not exist"));
}
