//! The server over TLS: certificates, tokens, upgrades, protobuf.

use bytes::Bytes;
use coracle_api_meta::KubeVersion;
use coracle_api_schema::{Limits, builtin, proto};
use coracle_apiserver::{Config, VersionChoice};
use coracle_client::{HttpTransport, Kubeconfig, Transport};
use coracle_json::{Value, json};
use http::Request;
use http_body_util::BodyExt;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::common::{Cluster, default_account};

const PROTOBUF: &str = "application/vnd.kubernetes.protobuf";

fn transport(cluster: &Cluster, context: &str) -> HttpTransport {
    let config = Kubeconfig::load(&cluster.kubeconfig).expect("kubeconfig");
    HttpTransport::new(config.client_config(Some(context), cluster.dir.path()).expect("config")).expect("transport")
}

async fn text(response: http::Response<coracle_client::Body>) -> (u16, Bytes) {
    let code = response.status().as_u16();
    (code, response.into_body().collect().await.expect("body").to_bytes())
}

async fn make_pod(cluster: &Cluster) {
    let admin = cluster.admin();
    let post = async |path: &str, body: Value| {
        admin.call(http::Method::POST, path, "application/json", body.to_string().into_bytes()).await.expect("created")
    };
    post("/api/v1/nodes", json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": "n"}})).await;
    default_account(&admin, "default").await;
    let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "p"},
        "spec": {"nodeName": "n", "containers": [{"name": "a", "image": "i"}]}});
    post("/api/v1/namespaces/default/pods", pod).await;
}

#[tokio::test]
async fn proxies_to_kubelets() {
    let cluster = Cluster::start().await;
    make_pod(&cluster).await;
    let transport = transport(&cluster, "test");
    let log = async |query: &str| {
        let request = Request::get(format!("/api/v1/namespaces/default/pods/p/log?{query}")).body(Bytes::new());
        text(transport.send(request.expect("request")).await.expect("sent")).await
    };
    let (code, body) = log("tailLines=5&follow=false").await;
    assert_eq!((code, &body[..]), (200, &b"/containerLogs/default/p/a?follow=false&tailLines=5"[..]));
    let (code, body) = log("insecureSkipTLSVerifyBackend=true").await;
    assert_eq!((code, &body[..]), (200, &b"/containerLogs/default/p/a without proof"[..]));
    let offer = Request::get("/api/v1/namespaces/default/pods/p/log")
        .header("connection", "Upgrade, HTTP2-Settings")
        .header("upgrade", "h2c")
        .body(Bytes::new());
    assert_eq!(transport.send_upgrade(offer.expect("request")).await.expect("sent").status(), 200);
    let exec = Request::post(
        "/api/v1/namespaces/default/pods/p/exec?command=sh&command=-c&stdin=true&stdout=true&container=a",
    )
    .header("connection", "Upgrade")
    .header("upgrade", "SPDY/3.1")
    .body(Bytes::new())
    .expect("request");
    let mut response = transport.send_upgrade(exec).await.expect("upgraded");
    assert_eq!((response.status().as_u16(), response.headers()["upgrade"].as_bytes()), (101, &b"echo"[..]));
    let upgrade = response.extensions_mut().remove::<hyper::upgrade::OnUpgrade>().expect("upgrade");
    let mut stream = hyper_util::rt::TokioIo::new(upgrade.await.expect("stream"));
    stream.write_all(b"ping").await.expect("write");
    let mut back = [0; 4];
    stream.read_exact(&mut back).await.expect("read");
    assert_eq!(&back, b"ping");
    let wrong = Request::get("/api/v1/namespaces/default/pods/p/log?container=x").body(Bytes::new()).expect("request");
    assert_eq!(text(transport.send(wrong).await.expect("sent")).await.0, 400);
    let new = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "new"},
        "spec": {"containers": [{"name": "a", "image": "i"}]}});
    let pods = "/api/v1/namespaces/default/pods";
    let new = new.to_string().into_bytes();
    cluster.admin().call(http::Method::POST, pods, "application/json", new).await.expect("created");
    let nowhere = Request::get(format!("{pods}/new/log")).body(Bytes::new()).expect("request");
    assert_eq!(text(transport.send(nowhere).await.expect("sent")).await.0, 204);
}

#[tokio::test]
async fn authenticates_clients_over_tls() {
    let cluster = Cluster::start().await;
    let path = "/apis/authentication.k8s.io/v1/selfsubjectreviews";
    let review = || {
        let body = json!({"apiVersion": "authentication.k8s.io/v1", "kind": "SelfSubjectReview"}).to_string();
        Request::post(path).header("content-type", "application/json").body(Bytes::from(body)).expect("request")
    };
    for (context, expected) in [("test", "admin"), ("viewer", "viewer")] {
        let (code, body) = text(transport(&cluster, context).send(review()).await.expect("sent")).await;
        let response: Value = coracle_json::from_slice(&body).expect("json");
        assert_eq!((code, response["status"]["userInfo"]["username"].as_str()), (201, Some(expected)));
    }
    let config = Kubeconfig::load(&cluster.kubeconfig).expect("kubeconfig");
    let mut config = config.client_config(Some("viewer"), cluster.dir.path()).expect("config");
    config.token = Some("wrong".to_owned());
    let (code, body) = text(HttpTransport::new(config).expect("transport").send(review()).await.expect("sent")).await;
    let status: Value = coracle_json::from_slice(&body).expect("json");
    assert_eq!((code, status["reason"].as_str()), (401, Some("Unauthorized")));
}

#[tokio::test]
async fn accepts_and_returns_protobuf() {
    let cluster = Cluster::start().await;
    let transport = transport(&cluster, "test");
    let object = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "a"}, "data": {"k": "v"}});
    let body = proto::encode(&object, builtin()).expect("encoded");
    let path = "/api/v1/namespaces/default/configmaps";
    let post = Request::post(path).header("content-type", PROTOBUF).header("accept", PROTOBUF).body(body.into());
    let response = transport.send(post.expect("request")).await.expect("sent");
    assert_eq!(response.headers()["content-type"], PROTOBUF);
    let (code, body) = text(response).await;
    let created = proto::decode(&body, Limits::default(), builtin()).expect("decoded");
    assert_eq!((code, &created["data"]["k"]), (201, &json!("v")));
    let list = Request::get(path).header("accept", format!("{PROTOBUF},application/json")).body(Bytes::new());
    let response = transport.send(list.expect("request")).await.expect("sent");
    assert_eq!(response.headers()["content-type"], PROTOBUF);
    let list = proto::decode(&text(response).await.1, Limits::default(), builtin()).expect("list");
    assert_eq!(list["items"][0]["metadata"]["name"], "a");
    let only = Request::get("/apis/apps/v1/deployments").header("accept", PROTOBUF).body(Bytes::new());
    assert_eq!(transport.send(only.expect("request")).await.expect("sent").status(), 200);
    let cbor = Request::post(path).header("content-type", "application/cbor").body(Bytes::from_static(b"x"));
    assert_eq!(transport.send(cbor.expect("request")).await.expect("sent").status(), 415);
    let watch = format!("{path}?watch=1&timeoutSeconds=1&resourceVersion=0");
    let watch = Request::get(watch).header("accept", format!("{PROTOBUF};stream=watch")).body(Bytes::new());
    let (_, frames) = text(transport.send(watch.expect("request")).await.expect("sent")).await;
    let length = u32::from_be_bytes(frames[..4].try_into().expect("length"));
    assert_eq!(length as usize, frames.len() - 4, "one frame");
}

#[tokio::test]
async fn streams_long_lists() {
    let cluster = Cluster::start().await;
    let admin = cluster.admin();
    let path = "/api/v1/namespaces/default/configmaps";
    let filler = "x".repeat(3000);
    let post = |number: usize| {
        let object = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": format!("m{number:03}")},
            "data": {"k": filler}});
        admin.call(http::Method::POST, path, "application/json", object.to_string().into_bytes())
    };
    futures::future::try_join_all((0..100).map(post)).await.expect("created");
    let transport = transport(&cluster, "test");
    for gzip in [false, true] {
        let mut request = Request::get(path);
        if gzip {
            request = request.header("accept-encoding", "gzip");
        }
        let response = transport.send(request.body(Bytes::new()).expect("request")).await.expect("sent");
        assert_eq!(response.headers().contains_key("content-encoding"), gzip);
        let (_, body) = text(response).await;
        let mut plain = Vec::new();
        if gzip {
            std::io::copy(&mut flate2::read::GzDecoder::new(&body[..]), &mut plain).expect("unpacked");
        } else {
            plain = body.to_vec();
        }
        let list: Value = coracle_json::from_slice(&plain).expect("json");
        let items = list["items"].as_array().expect("items");
        assert_eq!((items.len(), items[99]["metadata"]["name"].as_str()), (100, Some("m099")));
        assert_eq!(
            (items[0].get("kind"), items[99].get("apiVersion")),
            (None, None),
            "only the list has type information"
        );
    }
    let get = async |accept: &str| {
        let request = Request::get(path).header("accept", accept).body(Bytes::new()).expect("request");
        let response = transport.send(request).await.expect("sent");
        assert!(response.headers().get("content-length").is_none(), "the list is streamed");
        text(response).await.1
    };
    let list = proto::decode(&get(PROTOBUF).await, Limits::default(), builtin()).expect("a list");
    let items = list["items"].as_array().expect("items");
    assert_eq!((items.len(), &items[99]["metadata"]["name"]), (100, &json!("m099")));
    assert!(list["metadata"]["resourceVersion"].is_string());
    let table = "application/json;as=Table;v=v1;g=meta.k8s.io";
    let table: Value = coracle_json::from_slice(&get(table).await).expect("json");
    let rows = table["rows"].as_array().expect("rows");
    assert_eq!((rows.len(), &rows[99]["cells"][0]), (100, &json!("m099")));
    assert_eq!(rows[7]["object"]["kind"], "PartialObjectMetadata");
    assert_eq!(table["columnDefinitions"][0]["name"], "Name");
    let partial = "application/json;as=PartialObjectMetadataList;v=v1;g=meta.k8s.io";
    let partial: Value = coracle_json::from_slice(&get(partial).await).expect("json");
    assert_eq!(partial["kind"], "PartialObjectMetadataList");
    assert_eq!(partial["items"][99]["metadata"]["name"], "m099");
}

/// Sends a raw WebSocket upgrade request and returns a reader for the messages.
async fn messages(cluster: &Cluster, path: &str) -> coracle_streams::ws::Reader {
    let (stream, response) = cluster.request_websocket(path).await;
    assert!(response.starts_with("http/1.1 101"), "{response}");
    assert!(response.contains("sec-websocket-accept: s3pplmbitxaq9kygzzhzrbk+xoo="), "{response}");
    coracle_streams::ws::Reader::new(stream, coracle_streams::ws::Role::Client)
}

#[tokio::test]
async fn serves_watches_over_websocket() {
    let cluster = Cluster::start_on("127.0.0.1:0").await;
    let mut messages =
        messages(&cluster, "/api/v1/namespaces?watch=true&resourceVersion=0&fieldSelector=metadata.name%3Dlate").await;
    let body = json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "late"}}).to_string().into_bytes();
    cluster.admin().call(http::Method::POST, "/api/v1/namespaces", "application/json", body).await.expect("created");
    let next = tokio::time::timeout(std::time::Duration::from_secs(10), messages.next()).await.expect("no timeout");
    let Ok(Some(coracle_streams::ws::Message::Text(event))) = next else { panic!("{next:?}") };
    let event: Value = coracle_json::from_slice(&event).expect("event");
    assert_eq!((&event["type"], &event["object"]["metadata"]["name"]), (&json!("ADDED"), &json!("late")));
}

#[tokio::test]
async fn an_sni_certificate_can_be_replaced() {
    let cluster = Cluster::start_with("127.0.0.1:0", |config| {
        let certificate = config.front_proxy.as_ref().expect("a front proxy").client.clone();
        let untrusted = coracle_apiserver::NamedCertificate { certificate, names: vec!["localhost".to_owned()] };
        config.options.tls.sni_certificates.push(untrusted);
    })
    .await;

    assert!(cluster.server.configure_sni_certificate(1, &cluster.config.serving).is_err());
    cluster.server.configure_sni_certificate(0, &cluster.config.serving).expect("replaced");
    // The handshake verifies the certificate for `localhost`.
    cluster.dial_as_admin().await;
}

#[tokio::test]
async fn the_newest_version_compresses_watch_lists_and_refuses_unsafe_deletion() {
    const WATCH: &str = "/api/v1/namespaces?watch=1&timeoutSeconds=1";
    const LIST: &str = "&sendInitialEvents=true&resourceVersionMatch=NotOlderThan&allowWatchBookmarks=true";
    const UNSAFE: &str = "ignoreStoreReadErrorWithClusterBreakingPotential";
    for (version, is_newest) in [(KubeVersion::UNRECORDED, false), (KubeVersion::NEWEST, true)] {
        let choose = |config: &mut Config| config.options.version = VersionChoice::Exactly(version);
        let cluster = Cluster::start_with("127.0.0.1:0", choose).await;
        let transport = transport(&cluster, "test");

        for (query, is_compressed) in [("", false), (LIST, is_newest)] {
            let request = Request::get(format!("{WATCH}{query}")).header("accept-encoding", "gzip");
            let response = transport.send(request.body(Bytes::new()).expect("request")).await.expect("sent");
            assert_eq!(response.headers().contains_key("content-encoding"), is_compressed, "{version} {query}");
            let (_, body) = text(response).await;
            if is_compressed {
                let events = std::io::read_to_string(flate2::read::GzDecoder::new(&body[..])).expect("whole gzip");
                assert!(events.contains("kube-system") && events.contains("k8s.io/initial-events-end"), "{events}");
            }
        }

        for (query, body) in
            [(format!("?{UNSAFE}=true"), String::new()), (String::new(), format!("{{\"{UNSAFE}\":true}}"))]
        {
            let request = Request::delete(format!("/api/v1/nodes/absent{query}")).body(body.into());
            let (code, _) = text(transport.send(request.expect("request")).await.expect("sent")).await;
            assert_eq!(code, if is_newest { 422 } else { 404 });
        }
    }
}
