//! Tests of what applies to all requests: priority and fairness, limits, health, metrics and shutdown.

use crate::common;
mod connections;
mod load;
mod metrics;
mod node_isolation;
mod pools;
mod queries;
mod watches;

use bytes::Bytes;
use common::{Cluster, until};
use coracle_api_meta::UserInfo;
use coracle_client::{Body, HttpTransport, Kubeconfig, Transport};
use coracle_json::{Value, json};
use http::{Method, Request, Response};
use http_body_util::BodyExt;

const FLOWS: &str = "/apis/flowcontrol.apiserver.k8s.io/v1/flowschemas";
const LEVELS: &str = "/apis/flowcontrol.apiserver.k8s.io/v1/prioritylevelconfigurations";
const MAPS: &str = "/api/v1/namespaces/default/configmaps";

async fn send(transport: &dyn Transport, method: Method, path: &str, body: impl Into<Bytes>) -> Response<Body> {
    let request = Request::builder().method(method).uri(path).header("content-type", "application/json");
    transport.send(request.body(body.into()).expect("request")).await.expect("sent")
}

async fn text(response: Response<Body>) -> (u16, String) {
    let code = response.status().as_u16();
    let body = response.into_body().collect().await.expect("body").to_bytes();
    (code, String::from_utf8_lossy(&body).into_owned())
}

async fn get(transport: &dyn Transport, path: &str) -> (u16, String) {
    text(send(transport, Method::GET, path, Bytes::new()).await).await
}

async fn make(transport: &dyn Transport, path: &str, object: Value) -> Value {
    let (code, body) = text(send(transport, Method::POST, path, object.to_string()).await).await;
    assert_eq!(code, 201, "{body}");
    coracle_json::from_str(&body).expect("json")
}

async fn allow(admin: &dyn Transport, user: &str) {
    let binding = json!({"apiVersion": "rbac.authorization.k8s.io/v1", "kind": "ClusterRoleBinding", "metadata": {"name": user},
        "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": "cluster-admin"},
        "subjects": [{"apiGroup": "rbac.authorization.k8s.io", "kind": "User", "name": user}]});
    make(admin, "/apis/rbac.authorization.k8s.io/v1/clusterrolebindings", binding).await;
}

fn schema(name: &str, level: &str, user: &str) -> Value {
    json!({"apiVersion": "flowcontrol.apiserver.k8s.io/v1", "kind": "FlowSchema", "metadata": {"name": name}, "spec": {
        "matchingPrecedence": 10, "priorityLevelConfiguration": {"name": level}, "distinguisherMethod": {"type": "ByUser"},
        "rules": [{"subjects": [{"kind": "User", "user": {"name": user}}], "resourceRules": [
            {"verbs": ["*"], "apiGroups": ["*"], "resources": ["*"], "namespaces": ["*"], "clusterScope": true}]}]}})
}

fn level(name: &str, shares: u32, response: Value) -> Value {
    json!({"apiVersion": "flowcontrol.apiserver.k8s.io/v1", "kind": "PriorityLevelConfiguration", "metadata": {"name": name},
        "spec": {"type": "Limited", "limited": {"nominalConcurrencyShares": shares, "borrowingLimitPercent": 0,
            "limitResponse": response}}})
}

fn dangling(schema: &str) -> (Value, Value) {
    let schema: Value = coracle_json::from_str(schema).expect("json");
    let all = schema["status"]["conditions"].as_array().cloned().unwrap_or_default();
    let condition = all.into_iter().find(|item| item["type"] == "Dangling").unwrap_or_default();
    (condition["status"].clone(), condition["reason"].clone())
}

#[tokio::test]
async fn flow_schemas_classify_requests() {
    let cluster = Cluster::start().await;
    let admin = cluster.server.in_process(UserInfo::authenticated("admin", &["system:masters"]));
    let eve = cluster.server.in_process(UserInfo::authenticated("eve", &[]));
    let (_, usual) = get(&admin, &format!("{FLOWS}/global-default")).await;
    assert_eq!(dangling(&usual), (json!("False"), json!("Found")));
    let usual: Value = coracle_json::from_str(&usual).expect("json");
    let response = send(&eve, Method::GET, "/api/v1/nodes/none", Bytes::new()).await;
    assert_eq!(response.headers()["x-kubernetes-pf-flowschema-uid"], usual["metadata"]["uid"].as_str().expect("uid"));

    let created = make(&admin, FLOWS, schema("strict", "strict", "eve")).await;
    let path = format!("{FLOWS}/strict");
    let shows = async |expected: &str| dangling(&get(&admin, &path).await.1).0 == expected;
    until("its level does not exist", || shows("True")).await;
    // FlowSchemas without a priority level are skipped, even for requests that they match.
    assert_eq!(get(&eve, "/api/v1/nodes/none").await.0, 403);
    let level = make(&admin, LEVELS, level("strict", 0, json!({"type": "Reject"}))).await;
    until("its level exists", || shows("False")).await;

    let response = send(&eve, Method::GET, "/api/v1/nodes/none", Bytes::new()).await;
    let uid = |object: &Value| object["metadata"]["uid"].as_str().expect("uid").to_owned();
    assert_eq!(response.headers()["x-kubernetes-pf-flowschema-uid"], uid(&created).as_str());
    assert_eq!(response.headers()["x-kubernetes-pf-prioritylevel-uid"], uid(&level).as_str());
    assert_eq!(response.headers()["retry-after"], "1");
    assert_eq!(text(response).await, (429, "Too many requests, please try again later.\n".to_owned()));
    assert_eq!(get(&admin, "/api/v1/nodes/none").await.0, 404);
    let metrics = get(&admin, "/metrics").await.1;
    let rejected = "apiserver_flowcontrol_rejected_requests_total{flow_schema=\"strict\",priority_level=\"strict\",reason=\"concurrency-limit\"} 1\n";
    assert!(metrics.contains(rejected), "{metrics}");
    let dump = get(&admin, "/debug/api_priority_and_fairness/dump_priority_levels").await.1;
    assert!(dump.starts_with("PriorityLevelName,") && dump.contains("\nstrict,"), "{dump}");
}

#[tokio::test]
async fn queues_requests_over_the_limit() {
    let cluster = Cluster::start().await;
    let admin = cluster.server.in_process(UserInfo::authenticated("admin", &["system:masters"]));
    let queue = json!({"type": "Queue", "queuing": {"queues": 1, "handSize": 1, "queueLengthLimit": 200}});
    make(&admin, LEVELS, level("slow", 1, queue)).await;
    make(&admin, FLOWS, schema("slow", "slow", "bob")).await;
    let output = async || dangling(&get(&admin, &format!("{FLOWS}/slow")).await.1).0 == "False";
    until("the level is known", output).await;
    allow(&admin, "bob").await;
    let bob = cluster.server.in_process(UserInfo::authenticated("bob", &[]));
    let object = |number: usize| {
        json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": format!("m{number}")}}).to_string()
    };
    let all = (0..100).map(|number| send(&bob, Method::POST, MAPS, object(number)));
    let codes: Vec<u16> =
        futures::future::join_all(all).await.iter().map(|response| response.status().as_u16()).collect();
    assert!(codes.iter().all(|code| *code == 201), "{codes:?}");
    let metrics = get(&admin, "/metrics").await.1;
    let value = |name: &str| {
        let start = format!("apiserver_flowcontrol_{name}{{flow_schema=\"slow\",priority_level=\"slow\"}} ");
        metrics.lines().find_map(|line| line.strip_prefix(&start)).map(str::to_owned)
    };
    assert_eq!(value("dispatched_requests_total").as_deref(), Some("100"), "{metrics}");
    assert_eq!(value("current_executing_requests").as_deref(), Some("0"));
    assert_eq!(value("current_inqueue_requests").as_deref(), Some("0"));
}

#[tokio::test]
async fn health_endpoints_report_failed_checks() {
    let cluster = Cluster::start().await;
    let anonymous = cluster.server.in_process(UserInfo::anonymous());
    for endpoint in ["/healthz", "/livez", "/readyz"] {
        assert_eq!(get(&anonymous, endpoint).await, (200, "ok".to_owned()));
        let (_, verbose) = get(&anonymous, &format!("{endpoint}?verbose&exclude=ping&exclude=nothing")).await;
        assert!(verbose.starts_with("[+]ping excluded: ok\n[+]log ok\n"), "{verbose}");
        let end = format!("no matches for \"nothing\"\n{} check passed\n", &endpoint[1..]);
        assert!(verbose.ends_with(&end), "{verbose}");
    }
    let admin = cluster.server.in_process(UserInfo::authenticated("admin", &["system:masters"]));
    assert_eq!(get(&anonymous, "/readyz/etcd").await.0, 403);
    assert_eq!(get(&admin, "/readyz/etcd").await, (200, "ok".to_owned()));
    assert_eq!(get(&admin, "/livez/etcd-readiness").await.0, 404);
    for (method, path) in [(Method::POST, "/healthz"), (Method::PUT, "/livez"), (Method::DELETE, "/readyz/etcd")] {
        assert_eq!(text(send(&admin, method, path, String::new()).await).await, (200, "ok".to_owned()), "{path}");
    }
    for hook in [
        "bootstrap-controller",
        "crd-informer-synced",
        "start-service-ip-repair-controllers",
        "storage-object-count-tracker-hook",
        "apiservice-wait-for-first-sync",
    ] {
        assert_eq!(get(&admin, &format!("/livez/poststarthook/{hook}")).await, (200, "ok".to_owned()));
    }
    assert_eq!(get(&admin, "/readyz/none").await, (404, "404 page not found\n".to_owned()));
    cluster.server.stop();
    let (code, reason) = get(&anonymous, "/readyz").await;
    assert_eq!(code, 500);
    assert!(
        reason.contains("[-]shutdown failed: reason withheld\n") && reason.ends_with("readyz check failed\n"),
        "{reason}"
    );
    assert_eq!(get(&anonymous, "/livez").await.0, 200);
}

#[tokio::test]
async fn exposes_slo_metrics() {
    let cluster = Cluster::start().await;
    let admin = cluster.server.in_process(UserInfo::authenticated("admin", &["system:masters"]));
    let map = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "a"}});
    make(&admin, &format!("{MAPS}?dryRun=All"), map.clone()).await;
    make(&admin, MAPS, map).await;
    let apply = Request::patch(format!("{MAPS}/b?dryRun=All&fieldManager=x"))
        .header("content-type", "application/apply-patch+yaml")
        .header("user-agent", "kube-scheduler/v1.36.2")
        .body(Bytes::from("{apiVersion: v1, kind: ConfigMap, metadata: {name: b}}"));
    assert_eq!(admin.send(apply.expect("request")).await.expect("sent").status(), 201);
    assert_eq!(send(&admin, Method::DELETE, &format!("{MAPS}?dryRun=All"), "").await.status(), 200);
    let watch = send(&admin, Method::GET, &format!("{MAPS}?watch=1"), Bytes::new()).await;
    let anonymous = cluster.server.in_process(UserInfo::anonymous());
    for path in ["/apis/made-up/v1/things", "/api/v1/namespaces/a/pods/b/made-up"] {
        assert_eq!((get(&anonymous, path).await.0, get(&admin, path).await.0), (403, 404));
    }
    let (_, metrics) = get(&admin, "/metrics").await;
    assert!(!metrics.contains("made-up"), "client-chosen names must not become labels: {metrics}");
    assert!(
        !metrics.contains("apiserver_request_total{code=\"403\""),
        "unauthorized requests are not counted: {metrics}"
    );
    let watched = "\napiserver_request_total{code=\"200\",component=\"apiserver\",dry_run=\"\",group=\"\",resource=\"configmaps\",scope=\"namespace\",subresource=\"\",verb=\"WATCH\",version=\"v1\"} 1\n";
    assert!(!metrics.contains(watched), "a watch counts when it ends");
    for line in [
        "apiserver_request_total{code=\"201\",component=\"apiserver\",dry_run=\"\",group=\"\",resource=\"configmaps\",scope=\"resource\",subresource=\"\",verb=\"POST\",version=\"v1\"} 1",
        "apiserver_request_total{code=\"201\",component=\"apiserver\",dry_run=\"All\",group=\"\",resource=\"configmaps\",scope=\"resource\",subresource=\"\",verb=\"POST\",version=\"v1\"} 1",
        "apiserver_request_total{code=\"201\",component=\"apiserver\",dry_run=\"All\",group=\"\",resource=\"configmaps\",scope=\"resource\",subresource=\"\",verb=\"APPLY\",version=\"v1\",system_client=\"kube-scheduler\"} 1",
        "apiserver_request_total{code=\"200\",component=\"apiserver\",dry_run=\"All\",group=\"\",resource=\"configmaps\",scope=\"namespace\",subresource=\"\",verb=\"DELETE\",version=\"v1\"} 1",
        "apiserver_longrunning_requests{component=\"apiserver\",dry_run=\"\",group=\"\",resource=\"configmaps\",scope=\"namespace\",subresource=\"\",verb=\"WATCH\",version=\"v1\"} 1",
        "apiserver_current_inflight_requests{request_kind=\"mutating\"} 0",
        "apiserver_storage_objects{resource=\"configmaps\"} 4",
        "etcd_request_duration_seconds_count{operation=\"create\",type=\"configmaps\"} 4",
        "apiserver_admission_step_admission_duration_seconds_bucket{rejected=\"false\",type=\"admit\",operation=\"CREATE\",le=\"2.5\"}",
        "apiserver_admission_controller_admission_duration_seconds_count{rejected=\"false\",type=\"validate\",name=\"ValidatingAdmissionPolicy\",operation=\"CREATE\"}",
        "apiserver_request_duration_seconds_bucket{component=\"apiserver\",dry_run=\"\",group=\"\",resource=\"configmaps\",scope=\"resource\",subresource=\"\",verb=\"POST\",version=\"v1\",le=\"60\"} 1",
        "apiserver_request_sli_duration_seconds_count{component=\"apiserver\",group=\"\",resource=\"configmaps\",scope=\"resource\",subresource=\"\",verb=\"POST\",version=\"v1\"} 1",
        "apiserver_response_sizes_count{",
        "apiserver_flowcontrol_current_limit_seats{priority_level=\"exempt\"}",
        "process_resident_memory_bytes ",
    ] {
        assert!(metrics.contains(&format!("\n{line}")), "{line} is not in {metrics}");
    }
    drop(watch);
    let (_, metrics) = get(&admin, "/metrics").await;
    assert!(!metrics.contains("\napiserver_longrunning_requests{") && metrics.contains(watched), "the watch has ended");
}

#[tokio::test]
async fn requests_time_out() {
    let cluster = Cluster::start().await;
    let admin = cluster.server.in_process(UserInfo::authenticated("admin", &["system:masters"]));
    let (code, status) = get(&admin, "/api/v1/pods?timeout=soon").await;
    assert!(
        code == 400 && status.contains("invalid timeout specified in the request URL - time: invalid duration"),
        "{status}"
    );
    allow(&admin, "viewer").await;
    let endless = futures::stream::pending::<Result<http_body::Frame<Bytes>, coracle_client::BoxError>>();
    let request = Request::post(format!("{MAPS}?timeout=50ms"))
        .header("authorization", "Bearer viewer-token")
        .body(http_body_util::StreamBody::new(endless).boxed_unsync());
    let (code, status) = text(cluster.server.handle(request.expect("request")).await).await;
    let status: Value = coracle_json::from_str(&status).expect("status");
    assert_eq!((code, status["reason"].as_str()), (504, Some("Timeout")), "{status}");
    assert_eq!(status["message"], "Timeout: request did not complete within the allotted timeout");
    assert_eq!(get(&admin, "/api/v1/pods?timeout=30s").await.0, 200);
    // The timeout starts when the request arrives, not when it is handled.
    assert_eq!(get(&admin, "/api/v1/namespaces/default?timeout=1ns").await.0, 504);
}

fn over_tls(cluster: &Cluster) -> HttpTransport {
    let config = Kubeconfig::load(&cluster.kubeconfig).expect("kubeconfig");
    HttpTransport::new(config.client_config(Some("test"), cluster.dir.path()).expect("config")).expect("transport")
}

#[tokio::test(flavor = "multi_thread")]
async fn oversized_bodies_get_a_response() {
    let cluster = Cluster::start().await;
    let transport = over_tls(&cluster);
    let (code, status) = text(send(&transport, Method::POST, MAPS, vec![b' '; 20 << 20]).await).await;
    let status: Value = coracle_json::from_str(&status).expect("status");
    assert_eq!((code, status["reason"].as_str()), (413, Some("RequestEntityTooLarge")), "{status}");
    // The connection is still usable.
    assert_eq!(get(&transport, "/version").await.0, 200);
}

#[tokio::test(flavor = "multi_thread")]
async fn shutdown_ends_watches_cleanly() {
    let cluster = Cluster::start().await;
    let transport = over_tls(&cluster);
    let watch = send(&transport, Method::GET, "/api/v1/configmaps?watch=1", Bytes::new()).await;
    let mut body = watch.into_body();
    assert!(body.frame().await.expect("initial objects").is_ok());
    cluster.server.stop();
    while let Some(frame) = body.frame().await {
        frame.expect("no broken stream");
    }
}
