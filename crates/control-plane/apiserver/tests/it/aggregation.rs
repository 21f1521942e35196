//! Tests of API aggregation: registration, proxying with the user's identity, discovery, OpenAPI and availability.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use coracle_api_meta::UserInfo;
use coracle_apiserver::{AuditConfig, AuditPolicy, Config, RequestHeader};
use coracle_client::{Body, BoxError, Client, full_body};
use coracle_json::{Value, json};
use futures::FutureExt;
use futures::future::BoxFuture;
use http::{Method, Request, Response, StatusCode};
use http_body_util::{BodyExt, StreamBody};
use hyper::body::Incoming;

use crate::common::tls::{ClientCommonName, TlsServer};
use crate::common::{Cluster, FRONT_PROXY, found, until};

const GROUP: &str = "wardle.example.com";
const API_SERVICES: &str = "/apis/apiregistration.k8s.io/v1/apiservices";

/// A minimal aggregated API server. Responds with 500 to every request while `healthy` is false.
struct Wardle {
    server: TlsServer,
    healthy: Arc<AtomicBool>,
}

fn discovery() -> Value {
    json!({"kind": "APIGroupDiscoveryList", "apiVersion": "apidiscovery.k8s.io/v2", "metadata": {}, "items": [
        {"metadata": {"name": GROUP}, "versions": [{"version": "v1alpha1", "freshness": "Current", "resources": [
            {"resource": "flunders", "responseKind": {"group": GROUP, "version": "v1alpha1", "kind": "Flunder"},
                "scope": "Namespaced", "singularResource": "flunder", "verbs": ["get", "list"]}]}]}]})
}

fn swagger() -> Value {
    json!({"swagger": "2.0", "paths": {
        "/apis/wardle.example.com/v1alpha1/flunders": {"get": {"responses": {"200": {"schema": {"$ref": "#/definitions/com.example.wardle.v1alpha1.Flunder"}}}}},
        "/version/": {"get": {}}},
        "definitions": {"com.example.wardle.v1alpha1.Flunder": {"type": "object", "properties": {
            "metadata": {"$ref": "#/definitions/io.k8s.apimachinery.pkg.apis.meta.v1.ObjectMeta"}}},
            "io.k8s.apimachinery.pkg.apis.meta.v1.ObjectMeta": {"type": "object", "description": "of the other server"}}})
}

/// Returns the user identity that the aggregated server received, and how it was passed.
fn echoed(request: &Request<Incoming>) -> Value {
    let header = |name: &str| -> Vec<String> {
        request.headers().get_all(name).iter().filter_map(|value| value.to_str().ok()).map(str::to_owned).collect()
    };
    json!({"method": request.method().as_str(), "path": request.uri().path_and_query().map(ToString::to_string),
        "user": header("x-remote-user"), "groups": header("x-remote-group"), "token": header("authorization"),
        "forwarded": [header("x-forwarded-proto"), header("x-forwarded-uri")],
        "certificate": request.extensions().get::<ClientCommonName>().map(|output| output.0.clone())})
}

async fn handle(mut request: Request<Incoming>, healthy: Arc<AtomicBool>) -> Response<Body> {
    let json = |value: &Value| Response::new(full_body(value.to_string()));
    if !healthy.load(Ordering::SeqCst) {
        let mut response = Response::new(full_body("broken"));
        *response.status_mut() = StatusCode::INTERNAL_SERVER_ERROR;
        return response;
    }
    match request.uri().path() {
        "/apis" => {
            let mut response = json(&discovery());
            let kind = "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList";
            response.headers_mut().insert("content-type", kind.parse().expect("header"));
            response
        }
        "/openapi/v2" => json(&swagger()),
        "/openapi/v3" => json(
            &json!({"paths": {"apis/wardle.example.com/v1alpha1": {"serverRelativeURL": "/openapi/v3/apis/wardle.example.com/v1alpha1?hash=1"}}}),
        ),
        "/openapi/v3/apis/wardle.example.com/v1alpha1" => {
            json(&json!({"openapi": "3.0.0", "info": {"title": "Wardle"}}))
        }
        "/apis/wardle.example.com/v1alpha1/moved" => {
            let mut response = Response::new(full_body(""));
            *response.status_mut() = StatusCode::FOUND;
            response.headers_mut().insert("location", "https://elsewhere.example.com/".parse().expect("header"));
            response
        }
        path @ ("/apis/wardle.example.com/v1alpha1/endless" | "/apis/wardle.example.com/v1alpha1/stalled") => {
            let never = futures::stream::pending::<Result<http_body::Frame<bytes::Bytes>, BoxError>>();
            let mut response = Response::new(StreamBody::new(never).boxed_unsync());
            if path.ends_with("stalled") {
                response.headers_mut().insert("content-length", 1000.into());
            }
            response.headers_mut().insert("content-type", "application/json".parse().expect("header"));
            response
        }
        "/apis/wardle.example.com/v1alpha1/talk" => {
            let upgrade = hyper::upgrade::on(&mut request);
            tokio::spawn(async move {
                let stream = hyper_util::rt::TokioIo::new(upgrade.await.expect("upgraded"));
                let (mut read, mut write) = tokio::io::split(stream);
                let _ = tokio::io::copy(&mut read, &mut write).await;
            });
            let mut response = Response::new(full_body(""));
            *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
            response.headers_mut().insert("connection", "Upgrade".parse().expect("header"));
            response.headers_mut().insert("upgrade", "echo".parse().expect("header"));
            response
        }
        _ => json(&echoed(&request)),
    }
}

impl Wardle {
    async fn start(front_proxy_ca: &str) -> Self {
        let healthy = Arc::new(AtomicBool::new(true));
        let state = Arc::clone(&healthy);
        let handler = Arc::new(move |request: Request<Incoming>| {
            handle(request, Arc::clone(&state)).boxed() as BoxFuture<'static, Response<Body>>
        });
        let server =
            TlsServer::start_with(&["wardle.default.svc"], handler, Some(front_proxy_ca), &["h2", "http/1.1"]).await;
        Self { server, healthy }
    }
}

async fn get(client: &Client, path: &str) -> Result<Value, (u16, String)> {
    call(client, Method::GET, path, &Value::Null).await
}

async fn call(client: &Client, method: Method, path: &str, body: &Value) -> Result<Value, (u16, String)> {
    let body = if body.is_null() { Vec::new() } else { body.to_string().into_bytes() };
    match client.call(method, path, "application/json", body).await {
        Ok(bytes) => Ok(coracle_json::from_slice(&bytes).unwrap_or(Value::Null)),
        Err(error) => {
            Err(error.status().map_or((0, error.to_string()), |status| (status.code, status.message.clone())))
        }
    }
}

fn condition(service: &Value) -> String {
    let first = &service["status"]["conditions"][0];
    format!("{} {}", first["status"].as_str().unwrap_or_default(), first["reason"].as_str().unwrap_or_default())
}

/// Waits until the APIService exists and its condition is `expected`, and returns it.
async fn service(client: &Client, name: &str, expected: &str) -> Value {
    let path = format!("{API_SERVICES}/{name}");
    found(expected, async || get(client, &path).await.ok().filter(|item| condition(item) == expected)).await
}

async fn register(cluster: &Cluster, admin: &Client, port: u16, bundle: &str) {
    let service = json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "wardle"},
        "spec": {"ports": [{"name": "api", "port": 443, "targetPort": port}]}});
    call(admin, Method::POST, "/api/v1/namespaces/default/services", &service).await.expect("a service");
    let api_service = json!({"apiVersion": "apiregistration.k8s.io/v1", "kind": "APIService", "metadata": {"name": format!("v1alpha1.{GROUP}")},
        "spec": {"group": GROUP, "version": "v1alpha1", "groupPriorityMinimum": 2000, "versionPriority": 200, "caBundle": bundle,
            "service": {"namespace": "default", "name": "wardle", "port": 443}}});
    call(admin, Method::POST, API_SERVICES, &api_service).await.expect("an APIService");
    let _ = cluster;
}

/// Writes an EndpointSlice directly to the store, because the API rejects loopback addresses.
async fn add_slice(cluster: &Cluster, port: u16) {
    let slice = json!({"kind": "EndpointSlice", "apiVersion": "discovery.k8s.io/v1", "addressType": "IPv4",
        "metadata": {"name": "wardle-1", "namespace": "default", "labels": {"kubernetes.io/service-name": "wardle"}},
        "endpoints": [{"addresses": ["127.0.0.1"], "conditions": {"ready": true}}],
        "ports": [{"name": "api", "port": port, "protocol": "TCP"}]});
    let content = coracle_store::Content { bytes: slice.to_string().into(), revision_at: None };
    let key = coracle_store::Key::new("discovery.k8s.io/endpointslices", "default/wardle-1");
    let transaction = coracle_store::Transaction {
        writes: vec![coracle_store::Write::Put { key, content, ttl: None }],
        ..Default::default()
    };
    cluster.store.commit(transaction).await.expect("a slice");
}

async fn ready() -> (Cluster, Wardle) {
    ready_with(|_| {}).await
}

async fn ready_with(change: impl FnOnce(&mut Config)) -> (Cluster, Wardle) {
    let cluster = Cluster::start_with("127.0.0.1:0", change).await;
    let ca = cluster.config.front_proxy.as_ref().expect("front proxy").ca_pem.clone();
    let wardle = Wardle::start(&ca).await;
    let admin = cluster.admin();
    let port = wardle.server.address.port();
    register(&cluster, &admin, port, &wardle.server.bundle).await;
    add_slice(&cluster, port).await;
    service(&admin, "v1alpha1.wardle.example.com", "True Passed").await;
    (cluster, wardle)
}

#[tokio::test]
async fn proxies_requests_with_user_identity() {
    let (cluster, wardle) = ready().await;
    let ann = cluster.client(UserInfo::authenticated("ann", &["system:masters", "dev"]));
    let path = "/apis/wardle.example.com/v1alpha1/namespaces/default/flunders/a?x=y";
    let echoed = call(&ann, Method::PUT, path, &json!({"spec": {}})).await.expect("a response");
    assert_eq!(
        echoed,
        json!({"method": "PUT", "path": path, "user": ["ann"], "groups": ["system:masters", "dev", "system:authenticated"],
            "token": [], "forwarded": [["https"], [path.trim_end_matches("?x=y")]], "certificate": FRONT_PROXY})
    );
    // Unauthorized requests are not proxied.
    let anonymous = cluster.client(UserInfo::authenticated("nobody", &[]));
    let (code, message) = call(&anonymous, Method::PUT, path, &json!({})).await.expect_err("rejected");
    assert_eq!(code, 403);
    assert!(
        message.starts_with(r#"flunders.wardle.example.com "a" is forbidden: User "nobody" cannot update"#),
        "{message}"
    );
    // Discovery is open to all users, but paths that only resemble it are not.
    let hidden = "/apis/wardle.example.com%2Fv1alpha1%2Fflunders";
    assert_eq!(get(&anonymous, hidden).await.expect_err("rejected").0, 403);
    assert_eq!(get(&ann, "/apis/wardle.example.com/v1alpha1/moved").await.expect_err("no redirects").0, 502);
    // All requests share one connection.
    assert_eq!(wardle.server.count(), 1);
}

#[tokio::test]
async fn audit_does_not_buffer_proxied_responses() {
    let dir = tempfile::tempdir().expect("directory");
    let policy = "{apiVersion: audit.k8s.io/v1, kind: Policy, rules: [{level: RequestResponse}]}";
    let policy = Some(AuditPolicy::parse(policy).expect("a policy"));
    let audit = AuditConfig { policy, ..AuditConfig::new(dir.path().join("audit.log")) };
    let (cluster, _wardle) = ready_with(|config| config.audit = Some(audit)).await;
    let request = Request::get("/apis/wardle.example.com/v1alpha1/endless").body(bytes::Bytes::new()).expect("request");
    let admin = cluster.admin();
    let response = tokio::time::timeout(Duration::from_secs(10), admin.send(request)).await.expect("no timeout");
    assert_eq!(response.expect("a response").status(), 200);
}

/// This also applies to a response with a `Content-Length`.
#[tokio::test]
async fn stalled_response_ends_at_request_timeout() {
    let (cluster, _wardle) = ready_with(|config| config.options.request_timeout = Duration::from_secs(1)).await;
    let request = Request::get("/apis/wardle.example.com/v1alpha1/stalled").body(bytes::Bytes::new()).expect("request");
    let response = cluster.admin().send(request).await.expect("a response");
    assert_eq!(response.headers()["content-length"], "1000");
    let rest =
        tokio::time::timeout(Duration::from_secs(30), response.into_body().collect()).await.expect("the stream ends");
    rest.expect_err("the body is truncated");
}

#[tokio::test]
async fn proxies_connection_upgrades() {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    let (cluster, _wardle) = ready().await;
    let request = b"GET /apis/wardle.example.com/v1alpha1/talk HTTP/1.1\r\nhost: x\r\nconnection: Upgrade\r\nupgrade: echo\r\n\r\n";
    let mut stream = cluster.dial_as_admin().await;
    stream.write_all(request).await.expect("sent");
    let mut seen = Vec::new();
    while !seen.ends_with(b"\r\n\r\n") {
        seen.push(stream.read_u8().await.expect("response headers"));
    }
    assert!(seen.starts_with(b"HTTP/1.1 101"), "{}", String::from_utf8_lossy(&seen));
    stream.write_all(b"hello").await.expect("sent");
    let mut echo = [0; 5];
    stream.read_exact(&mut echo).await.expect("an echo");
    assert_eq!(&echo, b"hello");
    // Redirects are not passed on for upgrade requests either.
    let mut stream = cluster.dial_as_admin().await;
    let request = String::from_utf8_lossy(request).replace("/talk", "/moved");
    stream.write_all(request.as_bytes()).await.expect("sent");
    let mut code = [0; 12];
    stream.read_exact(&mut code).await.expect("a status");
    assert_eq!(&code, b"HTTP/1.1 503");
}

#[tokio::test]
async fn merges_discovery_and_openapi() {
    let (cluster, _wardle) = ready().await;
    let admin = cluster.admin();
    let groups = get(&admin, "/apis").await.expect("groups");
    let names: Vec<&str> =
        groups["groups"].as_array().into_iter().flatten().filter_map(|item| item["name"].as_str()).collect();
    assert_eq!((names[0], names[1]), ("apiregistration.k8s.io", "apps"));
    let location = |name: &str| names.iter().position(|item| *item == name);
    assert!(location(GROUP) > location("storagemigration.k8s.io") && location(GROUP).is_some());
    let group = get(&admin, "/apis/wardle.example.com").await.expect("a group");
    assert_eq!(group["preferredVersion"]["groupVersion"], "wardle.example.com/v1alpha1");
    let found = cluster.discover(&admin).await;
    let item =
        found["items"].as_array().into_iter().flatten().find(|item| item["metadata"]["name"] == GROUP).expect("group");
    assert_eq!(item["versions"][0]["freshness"], "Current");
    assert_eq!(item["versions"][0]["resources"][0]["resource"], "flunders");
    let swagger = get(&admin, "/openapi/v2").await.expect("a document");
    assert!(swagger["paths"]["/apis/wardle.example.com/v1alpha1/flunders"].is_object());
    assert!(swagger["paths"]["/api/v1/pods"].is_object());
    let definition = &swagger["definitions"]["com.example.wardle.v1alpha1.Flunder"];
    assert_eq!(
        definition["properties"]["metadata"]["$ref"],
        "#/definitions/io.k8s.apimachinery.pkg.apis.meta.v1.ObjectMeta_v2"
    );
    let index = get(&admin, "/openapi/v3").await.expect("an index");
    let url = index["paths"]["apis/wardle.example.com/v1alpha1"]["serverRelativeURL"].as_str().expect("a path");
    assert_eq!(get(&admin, url).await.expect("a document")["info"]["title"], "Wardle");
    let below = "/openapi/v3/apis/wardle.example.com/v1alpha1/%2e%2e/flunders";
    assert_eq!(get(&admin, below).await.expect_err("documents have nothing below").0, 404);
}

#[tokio::test]
async fn availability_follows_service_and_endpoints() {
    let cluster = Cluster::start().await;
    let admin = cluster.admin();
    let ca = cluster.config.front_proxy.as_ref().expect("front proxy").ca_pem.clone();
    let wardle = Wardle::start(&ca).await;
    let name = "v1alpha1.wardle.example.com";
    let port = wardle.server.address.port();
    register(&cluster, &admin, port, &wardle.server.bundle).await;
    let found = service(&admin, name, "False EndpointsNotFound").await;
    assert_eq!(
        found["status"]["conditions"][0]["message"],
        r#"cannot find endpointslices for service/wardle in "default""#
    );
    let rejected = get(&admin, "/apis/wardle.example.com/v1alpha1/flunders").await.expect_err("unavailable");
    assert_eq!(rejected, (503, "service unavailable".to_owned()));
    wardle.healthy.store(false, Ordering::SeqCst);
    add_slice(&cluster, port).await;
    let found = service(&admin, name, "False FailedDiscoveryCheck").await;
    let message = found["status"]["conditions"][0]["message"].as_str().unwrap_or_default();
    let url = "https://wardle.default.svc:443/apis/wardle.example.com/v1alpha1";
    assert_eq!(message, format!("failing or missing response from {url}: bad status from {url}: 500"));
    let stale = cluster.discover(&admin).await;
    let item =
        stale["items"].as_array().into_iter().flatten().find(|item| item["metadata"]["name"] == GROUP).expect("group");
    assert_eq!(item["versions"][0], json!({"version": "v1alpha1", "freshness": "Stale"}));
    wardle.healthy.store(true, Ordering::SeqCst);
    service(&admin, name, "True Passed").await;
    call(&admin, Method::DELETE, "/api/v1/namespaces/default/services/wardle", &json!({})).await.expect("deleted");
    service(&admin, name, "False ServiceNotFound").await;
    call(&admin, Method::DELETE, &format!("{API_SERVICES}/{name}"), &json!({})).await.expect("deleted");
    assert_eq!(get(&admin, "/apis/wardle.example.com/v1alpha1/flunders").await.expect_err("gone").0, 404);
}

#[tokio::test]
async fn local_groups_have_api_services() {
    let cluster = Cluster::start().await;
    let admin = cluster.admin();
    let apps = get(&admin, &format!("{API_SERVICES}/v1.apps")).await.expect("an APIService");
    assert_eq!(apps["metadata"]["labels"]["kube-aggregator.kubernetes.io/automanaged"], "onstart");
    assert_eq!((&apps["spec"]["groupPriorityMinimum"], &apps["spec"]["versionPriority"]), (&json!(17800), &json!(15)));
    assert_eq!(condition(&apps), "True Local");
    let definition = json!({"apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
        "metadata": {"name": "tabs.stable.example.com"}, "spec": {"group": "stable.example.com", "scope": "Namespaced",
        "names": {"plural": "tabs", "kind": "Tab"}, "versions": [{"name": "v1", "served": true, "storage": true,
        "schema": {"openAPIV3Schema": {"type": "object"}}}]}});
    let path = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
    call(&admin, Method::POST, path, &definition).await.expect("a CRD");
    let found = service(&admin, "v1.stable.example.com", "True Local").await;
    assert_eq!(found["metadata"]["labels"]["kube-aggregator.kubernetes.io/automanaged"], "true");
    assert_eq!(
        (&found["spec"]["groupPriorityMinimum"], &found["spec"]["versionPriority"]),
        (&json!(1000), &json!(100))
    );
    call(&admin, Method::DELETE, &format!("{path}/tabs.stable.example.com"), &json!({})).await.expect("deleted");
    let gone = async || get(&admin, &format!("{API_SERVICES}/v1.stable.example.com")).await.is_err();
    until("the APIService is deleted", gone).await;
    let map = get(&admin, "/api/v1/namespaces/kube-system/configmaps/extension-apiserver-authentication").await;
    let data = map.expect("a ConfigMap")["data"].clone();
    assert_eq!(data["requestheader-allowed-names"], json!([FRONT_PROXY]).to_string());
    assert_eq!(data["requestheader-username-headers"], r#"["X-Remote-User"]"#);
    assert!(data["requestheader-client-ca-file"].as_str().is_some_and(|pem| pem.contains("BEGIN CERTIFICATE")));
}

#[tokio::test]
async fn publishes_all_front_proxies_to_aggregated_servers() {
    let cluster = Cluster::start_with("127.0.0.1:0", |config| {
        let now = jiff::Timestamp::now();
        let hour = jiff::SignedDuration::from_hours(1);
        let (_, ca) = coracle_pki::Authority::create("other-proxy-ca", now, hour).expect("authority");
        config.access.request_header = Some(RequestHeader::new(ca.cert_pem, vec!["other".to_owned()]));
    })
    .await;
    let path = "/api/v1/namespaces/kube-system/configmaps/extension-apiserver-authentication";
    let data = get(&cluster.admin(), path).await.expect("a ConfigMap")["data"].clone();
    assert_eq!(data["requestheader-allowed-names"], json!([FRONT_PROXY, "other"]).to_string());
    let authorities = data["requestheader-client-ca-file"].as_str().unwrap_or_default();
    assert_eq!(authorities.matches("BEGIN CERTIFICATE").count(), 2, "{authorities}");
}

#[tokio::test]
async fn discovery_is_read_from_a_server_that_fails_its_probe() {
    let cluster = Cluster::start().await;
    let admin = cluster.admin();
    let handler = Arc::new(|request: Request<Incoming>| {
        let is_healthy = request.uri().path() == "/apis";
        handle(request, Arc::new(AtomicBool::new(is_healthy))).boxed() as BoxFuture<'static, Response<Body>>
    });
    let server = TlsServer::start(&["wardle.default.svc"], handler).await;
    register(&cluster, &admin, server.address.port(), &server.bundle).await;
    add_slice(&cluster, server.address.port()).await;

    service(&admin, "v1alpha1.wardle.example.com", "False FailedDiscoveryCheck").await;
    crate::common::until("its resources are listed", async || {
        cluster.discover(&admin).await.to_string().contains("flunders")
    })
    .await;
}
