//! Tests of the audit log, with an explicit policy and with the default one.

use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use coracle_api_meta::UserInfo;
use coracle_apiserver::{AuditConfig, AuditMode, AuditPolicy, AuditWebhook};
use coracle_client::Client;
use coracle_json::{Value, json};
use futures::FutureExt;
use http::{Method, Request};
use http_body_util::BodyExt;

use crate::common;
use crate::common::{Cluster, default_account, found, until};

const MAPS: &str = "/api/v1/namespaces/default/configmaps";
const POLICY: &str = r#"
apiVersion: audit.k8s.io/v1
kind: Policy
rules:
- {level: RequestResponse, resources: [{group: "", resources: [configmaps]}], omitManagedFields: true}
- {level: Request, resources: [{group: "", resources: [pods]}], omitStages: [RequestReceived]}
- {level: Metadata, resources: [{group: "", resources: [namespaces]}], omitStages: [RequestReceived]}
- {level: Metadata, resources: [{group: "", resources: [services]}]}
- {level: Metadata, nonResourceURLs: [/version], omitStages: [RequestReceived]}
"#;

async fn start(policy: Option<&str>) -> (Cluster, tempfile::TempDir) {
    let dir = tempfile::tempdir().expect("directory");
    let policy = policy.map(|text| AuditPolicy::parse(text).expect("a policy"));
    let config = AuditConfig { policy, ..AuditConfig::new(dir.path().join("audit.log")) };
    (Cluster::start_with("127.0.0.1:0", |server| server.audit = Some(config)).await, dir)
}

/// Waits for at least `count` matching events, and returns all that match.
async fn events(dir: &Path, count: usize, expected: impl Fn(&Value) -> bool) -> Vec<Value> {
    let read = || {
        let text = std::fs::read_to_string(dir.join("audit.log")).unwrap_or_default();
        let all = text.lines().filter_map(|line| coracle_json::from_str::<Value>(line).ok());
        all.filter(|event| expected(event)).collect::<Vec<_>>()
    };
    found("the events are written", async || Some(read()).filter(|events| events.len() >= count)).await
}

async fn call(client: &Client, method: Method, path: &str, kind: &str, object: &Value) -> Result<Value, u16> {
    match client.call(method, path, kind, object.to_string().into_bytes()).await {
        Ok(bytes) => Ok(coracle_json::from_slice(&bytes).unwrap_or_default()),
        Err(error) => Err(error.status().map_or(0, |status| status.code)),
    }
}

fn map(name: &str) -> Value {
    json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}, "data": {"k": "v"}})
}

const JSON: &str = "application/json";

#[tokio::test(flavor = "multi_thread")]
async fn policy_selects_audit_level() {
    let (cluster, dir) = start(Some(POLICY)).await;
    let admin = cluster.admin();
    call(&admin, Method::POST, MAPS, JSON, &map("a")).await.expect("created");
    let merge = "application/merge-patch+json";
    let escaped = format!("{MAPS}/%61?fieldManager=x%20y");
    call(&admin, Method::PATCH, &escaped, merge, &json!({"data": {"k": "w"}})).await.expect("patched");
    let of_maps =
        |event: &Value| event["objectRef"]["resource"] == "configmaps" && event["user"]["username"] == "admin";
    let found = events(dir.path(), 4, of_maps).await;
    let stages: Vec<&str> = found.iter().filter_map(|event| event["stage"].as_str()).collect();
    assert_eq!(stages, ["RequestReceived", "ResponseComplete", "RequestReceived", "ResponseComplete"]);
    let created = &found[1];
    assert_eq!(
        (&created["kind"], &created["apiVersion"], &created["level"], &created["verb"], &created["requestURI"]),
        (&json!("Event"), &json!("audit.k8s.io/v1"), &json!("RequestResponse"), &json!("create"), &json!(MAPS))
    );
    assert_eq!(
        created["objectRef"],
        json!({"resource": "configmaps", "namespace": "default", "name": "a", "apiVersion": "v1"})
    );
    assert_eq!(created["responseStatus"], json!({"metadata": {}, "code": 201}));
    assert_eq!(created["requestObject"]["data"], json!({"k": "v"}));
    assert_eq!(created["responseObject"]["data"], json!({"k": "v"}));
    assert!(created["responseObject"]["metadata"]["uid"].is_string());
    assert!(created["responseObject"]["metadata"]["managedFields"].is_null(), "omitted");
    assert_eq!(created["annotations"]["authorization.k8s.io/decision"], "allow");
    assert_eq!((&found[3]["requestObject"], &found[3]["requestURI"]), (&json!({"data": {"k": "w"}}), &json!(escaped)));
    assert_eq!(found[0]["auditID"], created["auditID"]);
    // Events for denied requests include the reason.
    let jane = cluster.client(UserInfo::authenticated("jane", &[]));
    assert_eq!(call(&jane, Method::POST, MAPS, JSON, &map("b")).await, Err(403));
    let of_jane = |event: &Value| event["user"]["username"] == "jane" && event["stage"] == "ResponseComplete";
    let rejected = &events(dir.path(), 1, of_jane).await[0];
    assert_eq!(
        (&rejected["responseStatus"]["code"], &rejected["responseStatus"]["reason"]),
        (&json!(403), &json!("Forbidden"))
    );
    assert_eq!(rejected["annotations"]["authorization.k8s.io/decision"], "forbid");
    // Requests that match no rule are not logged.
    call(
        &admin,
        Method::POST,
        "/api/v1/namespaces/default/secrets",
        JSON,
        &json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "s"}, "stringData": {"k": "hidden"}}),
    )
    .await
    .expect("created");
    call(&admin, Method::GET, "/version", "", &Value::Null).await.expect("reported");
    let version = &events(dir.path(), 1, |event| event["requestURI"] == "/version").await[0];
    assert_eq!((&version["stage"], &version["objectRef"]), (&json!("ResponseComplete"), &Value::Null));
    let text = std::fs::read_to_string(dir.path().join("audit.log")).expect("log");
    assert!(!text.contains("secrets") && !text.contains("hidden"));
}

/// Requesting another encoding does not evade the audit log, and data that was not sent is not logged.
#[tokio::test(flavor = "multi_thread")]
async fn logs_responses_as_sent() {
    let (cluster, dir) = start(Some(POLICY)).await;
    let admin = cluster.admin();
    call(&admin, Method::POST, MAPS, JSON, &map("a")).await.expect("created");
    let one = format!("{MAPS}/a");
    let requested = [
        (MAPS, "application/vnd.kubernetes.protobuf"),
        (one.as_str(), "application/json;as=PartialObjectMetadata;g=meta.k8s.io;v=v1"),
    ];
    for (path, accept) in requested {
        let request = Request::get(path).header("accept", accept).body(bytes::Bytes::new()).expect("request");
        admin.send(request).await.expect("a response").into_body().collect().await.expect("a body");
    }
    let done = |verb: &'static str| {
        move |event: &Value| {
            event["verb"] == verb && event["user"]["username"] == "admin" && event["stage"] == "ResponseComplete"
        }
    };
    let listed = &events(dir.path(), 1, done("list")).await[0]["responseObject"];
    let items = listed["items"].as_array().expect("a list");
    assert!(items.iter().any(|item| item["metadata"]["name"] == "a" && item["data"]["k"] == "v"), "{listed}");
    let got = &events(dir.path(), 1, done("get")).await[0]["responseObject"];
    assert_eq!((&got["kind"], &got["data"]), (&json!("PartialObjectMetadata"), &Value::Null));
}

#[tokio::test(flavor = "multi_thread")]
async fn redacts_tokens_in_subresource_responses() {
    let policy = "{apiVersion: audit.k8s.io/v1, kind: Policy, rules: [{level: RequestResponse, omitStages: [RequestReceived], \
        resources: [{group: '', resources: [serviceaccounts/token, replicationcontrollers/scale]}]}]}";
    let (cluster, dir) = start(Some(policy)).await;
    let admin = cluster.admin();
    let accounts = "/api/v1/namespaces/default/serviceaccounts";
    let account = json!({"apiVersion": "v1", "kind": "ServiceAccount", "metadata": {"name": "robot"}});
    call(&admin, Method::POST, accounts, JSON, &account).await.expect("created");
    let controllers = "/api/v1/namespaces/default/replicationcontrollers";
    let controller = json!({"apiVersion": "v1", "kind": "ReplicationController", "metadata": {"name": "a"},
        "spec": {"replicas": 0, "selector": {"a": "b"}, "template": {"metadata": {"labels": {"a": "b"}},
            "spec": {"containers": [{"name": "a", "image": "i"}]}}}});
    call(&admin, Method::POST, controllers, JSON, &controller).await.expect("created");
    let requested = json!({"apiVersion": "authentication.k8s.io/v1", "kind": "TokenRequest", "spec": {}}).to_string();
    for accept in ["application/vnd.kubernetes.protobuf", "application/yaml", JSON] {
        let scale = Request::get(format!("{controllers}/a/scale")).header("accept", accept);
        let token = Request::post(format!("{accounts}/robot/token")).header("accept", accept);
        let token = token.header("content-type", JSON).body(bytes::Bytes::from(requested.clone()));
        for request in [scale.body(bytes::Bytes::new()), token] {
            let response = admin.send(request.expect("request")).await.expect("a response");
            response.into_body().collect().await.expect("a body");
        }
    }
    for event in events(dir.path(), 6, |event| event["user"]["username"] == "admin").await {
        let reported = &event["responseObject"];
        if event["objectRef"]["subresource"] == "scale" {
            assert_eq!(reported["kind"], "Scale", "{event}");
        } else {
            assert!(
                reported["status"]["expirationTimestamp"].is_string() && reported["status"]["token"].is_null(),
                "{event}"
            );
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn annotates_stale_token_use() {
    let (cluster, dir) = start(Some(POLICY)).await;
    let accounts = "/api/v1/namespaces/default/serviceaccounts";
    let account = json!({"apiVersion": "v1", "kind": "ServiceAccount", "metadata": {"name": "robot"}});
    let created = call(&cluster.admin(), Method::POST, accounts, JSON, &account).await.expect("created");
    let uid = created["metadata"]["uid"].as_str().expect("a uid").to_owned();
    let issuer = &cluster.config.tokens.issuers[0];
    let now = jiff::Timestamp::now();
    let claims = coracle_pki::KubernetesClaims {
        namespace: "default".to_owned(),
        serviceaccount: coracle_pki::ObjectRef { name: "robot".to_owned(), uid },
        warnafter: Some(now.as_second() - 5),
        ..Default::default()
    };
    let token = coracle_pki::TokenRef {
        issuer,
        audiences: vec![issuer.clone()],
        claims,
        jti: "j".to_owned(),
        now,
        valid_for_seconds: 600,
    };
    let config = coracle_client::ClientConfig {
        server: format!("https://{}", cluster.address),
        ca_pem: Some(cluster.config.cluster_ca_pem.clone().into_bytes()),
        token: Some(cluster.config.token_keys.sign(&token).expect("signed")),
        ..coracle_client::ClientConfig::default()
    };
    let transport = coracle_client::HttpTransport::new(config).expect("transport");
    use coracle_client::Transport;
    let request = Request::get(MAPS).body(bytes::Bytes::new()).expect("request");
    assert_eq!(transport.send(request).await.expect("a response").status(), 403);
    let name = "system:serviceaccount:default:robot";
    let event = &events(dir.path(), 1, |event| event["user"]["username"] == name).await[0];
    let reported = event["annotations"]["authentication.k8s.io/stale-token"].as_str().expect("an annotation");
    assert!(reported.starts_with(&format!("subject: {name}, seconds after warning threshold: ")), "{reported}");
    let metrics = Request::get("/metrics").body(bytes::Bytes::new()).expect("request");
    let response = cluster.admin().send(metrics).await.expect("a response").into_body();
    use http_body_util::BodyExt;
    let text = response.collect().await.expect("metrics").to_bytes();
    assert!(String::from_utf8_lossy(&text).contains("\nserviceaccount_stale_tokens_total 1\n"));
}

#[tokio::test(flavor = "multi_thread")]
async fn logs_start_and_end_of_watches() {
    let (cluster, dir) = start(Some(POLICY)).await;
    let admin = cluster.admin();
    let watch =
        Request::get("/api/v1/services?watch=true&timeoutSeconds=1").body(bytes::Bytes::new()).expect("request");
    let response = admin.send(watch).await.expect("a response");
    use http_body_util::BodyExt;
    response.into_body().collect().await.expect("an end");
    let of_watch = |event: &Value| event["verb"] == "watch" && event["user"]["username"] == "admin";
    let found = events(dir.path(), 3, of_watch).await;
    let stages: Vec<&str> = found.iter().filter_map(|event| event["stage"].as_str()).collect();
    assert_eq!(stages, ["RequestReceived", "ResponseStarted", "ResponseComplete"]);
}

/// WebSocket clients read an error response only if it has a `Content-Length`.
#[tokio::test(flavor = "multi_thread")]
async fn rejected_long_running_requests_have_content_length() {
    use tokio::io::AsyncReadExt;
    let (cluster, _dir) = start(None).await;
    for (path, code) in [
        ("/api/v1/namespaces/default/pods/nope/exec?command=ls&stdout=true", 404),
        ("/api/v1/namespaces/default/pods?watch=true&resourceVersion=x", 400),
    ] {
        let (mut stream, response) = cluster.request_websocket(path).await;
        assert!(response.starts_with(&format!("http/1.1 {code} ")), "{response}");
        let length = response.lines().find_map(|line| line.strip_prefix("content-length: "));
        let length = length.unwrap_or_else(|| panic!("no length: {response}")).parse::<usize>().expect("a number");
        let mut body = vec![0; length];
        stream.read_exact(&mut body).await.expect("a body");
        let status: Value = coracle_json::from_slice(&body).expect("a Status");
        assert_eq!(status["code"], json!(code));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn logs_impersonation() {
    let (cluster, dir) = start(Some(POLICY)).await;
    let request = Request::get(MAPS).header("impersonate-user", "jane").body(bytes::Bytes::new()).expect("request");
    assert!(cluster.admin().send(request).await.is_err(), "jane is forbidden");
    let of_jane =
        |event: &Value| event["impersonatedUser"]["username"] == "jane" && event["stage"] == "ResponseComplete";
    let event = &events(dir.path(), 1, of_jane).await[0];
    assert_eq!((&event["user"]["username"], &event["responseStatus"]["code"]), (&json!("admin"), &json!(403)));
}

#[tokio::test(flavor = "multi_thread")]
async fn logs_admission_annotations() {
    let (cluster, dir) = start(Some(POLICY)).await;
    let admin = cluster.admin();
    let policy = json!({"apiVersion": "admissionregistration.k8s.io/v1", "kind": "ValidatingAdmissionPolicy", "metadata": {"name": "p"},
        "spec": {"failurePolicy": "Fail", "matchConstraints": {"resourceRules": [{"apiGroups": [""], "apiVersions": ["v1"],
            "operations": ["CREATE"], "resources": ["configmaps"]}]},
            "validations": [{"expression": "object.metadata.name != 'odd'", "message": "odd"}],
            "auditAnnotations": [{"key": "name", "valueExpression": "'called ' + object.metadata.name"}]}});
    let binding = json!({"apiVersion": "admissionregistration.k8s.io/v1", "kind": "ValidatingAdmissionPolicyBinding",
        "metadata": {"name": "b"}, "spec": {"policyName": "p", "validationActions": ["Audit"]}});
    let group = "/apis/admissionregistration.k8s.io/v1";
    call(&admin, Method::POST, &format!("{group}/validatingadmissionpolicies"), JSON, &policy).await.expect("a policy");
    call(&admin, Method::POST, &format!("{group}/validatingadmissionpolicybindings"), JSON, &binding)
        .await
        .expect("bound");
    call(&admin, Method::POST, MAPS, JSON, &map("odd")).await.expect("audited only");
    let complete = |event: &Value| event["objectRef"]["name"] == "odd" && event["stage"] == "ResponseComplete";
    let annotations = &events(dir.path(), 1, complete).await[0]["annotations"];
    assert_eq!(annotations["p/name"], "called odd");
    let failure: Value = coracle_json::from_str(
        annotations["validation.policy.admission.k8s.io/validation_failure"].as_str().expect("text"),
    )
    .expect("JSON");
    assert_eq!(
        failure,
        json!([{"message": "odd", "policy": "p", "binding": "b", "expressionIndex": 0, "validationActions": ["Audit"]}])
    );
    let namespace = json!({"apiVersion": "v1", "kind": "Namespace",
        "metadata": {"name": "safe", "labels": {"pod-security.kubernetes.io/enforce": "baseline"}}});
    call(&admin, Method::POST, "/api/v1/namespaces", JSON, &namespace).await.expect("a namespace");
    default_account(&admin, "safe").await;
    let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "free"},
        "spec": {"containers": [{"name": "a", "image": "i"}]}});
    call(&admin, Method::POST, "/api/v1/namespaces/safe/pods", JSON, &pod).await.expect("a pod");
    let of_pod = |event: &Value| event["objectRef"]["resource"] == "pods" && event["verb"] == "create";
    let event = &events(dir.path(), 1, of_pod).await[0];
    assert_eq!(event["annotations"]["pod-security.kubernetes.io/enforce-policy"], "baseline:latest");
    assert!(event["requestObject"]["spec"].is_object() && event["responseObject"].is_null(), "level Request");
}

#[tokio::test(flavor = "multi_thread")]
async fn default_policy_omits_bodies() {
    let (cluster, dir) = start(None).await;
    let secret =
        json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "s"}, "stringData": {"k": "hidden"}});
    let path = "/api/v1/namespaces/default/secrets";
    call(&cluster.admin(), Method::POST, path, JSON, &secret).await.expect("created");
    let of_secret = |event: &Value| event["objectRef"]["resource"] == "secrets" && event["user"]["username"] == "admin";
    let found = events(dir.path(), 1, of_secret).await;
    assert_eq!(
        (found.len(), &found[0]["level"], &found[0]["stage"]),
        (1, &json!("Metadata"), &json!("ResponseComplete"))
    );
    assert_eq!(found[0]["objectRef"]["name"], "s", "as sent");
    let text = std::fs::read_to_string(dir.path().join("audit.log")).expect("log");
    assert!(!text.contains("hidden") && !text.contains("requestObject"));
    // A request with an invalid token is logged as an authentication failure.
    let config = coracle_client::ClientConfig {
        server: format!("https://{}", cluster.address),
        ca_pem: Some(cluster.config.cluster_ca_pem.clone().into_bytes()),
        token: Some("bad-token".to_owned()),
        ..coracle_client::ClientConfig::default()
    };
    let transport = coracle_client::HttpTransport::new(config).expect("transport");
    use coracle_client::Transport;
    let request = Request::get(path).body(bytes::Bytes::new()).expect("request");
    assert_eq!(transport.send(request).await.expect("a response").status(), 401);
    let all = events(dir.path(), 1, |event| event["responseStatus"]["code"] == 401).await;
    let rejected = &all[0];
    assert_eq!((all.len(), &rejected["stage"]), (1, &json!("ResponseStarted")));
    assert_eq!(rejected["responseStatus"]["message"], "Authentication failed, attempted: bearer");
    assert!(rejected["sourceIPs"][0] == "127.0.0.1");
}

/// Starts an audit webhook backend that responds with `code`. Also returns the event lists that it receives.
async fn listener(code: u16) -> (common::tls::TlsServer, Arc<Mutex<Vec<Value>>>) {
    let lists = Arc::new(Mutex::new(Vec::new()));
    let log = Arc::clone(&lists);
    let handler: common::tls::Handler = Arc::new(move |request| {
        let log = Arc::clone(&log);
        async move {
            let body = request.into_body().collect().await.expect("body").to_bytes();
            log.lock().expect("lock").push(coracle_json::from_slice(&body).expect("a list"));
            let mut response = http::Response::new(coracle_client::full_body(""));
            *response.status_mut() = http::StatusCode::from_u16(code).expect("code");
            response
        }
        .boxed()
    });
    // Use a host name, to exercise name resolution.
    (common::tls::TlsServer::start(&["localhost"], handler).await, lists)
}

async fn start_webhook(
    server: &common::tls::TlsServer,
    change: impl FnOnce(&mut AuditWebhook),
) -> (Cluster, tempfile::TempDir) {
    use base64::Engine;
    let ca = base64::engine::general_purpose::STANDARD.decode(&server.bundle).expect("bundle");
    let mut webhook = AuditWebhook::new(coracle_client::ClientConfig {
        server: format!("https://localhost:{}/audit", server.address.port()),
        ca_pem: Some(ca),
        ..coracle_client::ClientConfig::default()
    });
    webhook.initial_backoff = Duration::from_millis(10);
    change(&mut webhook);
    let dir = tempfile::tempdir().expect("directory");
    let policy = Some(AuditPolicy::parse(POLICY).expect("a policy"));
    let config = AuditConfig { policy, webhook: Some(webhook), ..AuditConfig::new(dir.path().join("audit.log")) };
    (Cluster::start_with("127.0.0.1:0", |server| server.audit = Some(config)).await, dir)
}

#[tokio::test(flavor = "multi_thread")]
async fn webhook_receives_batches() {
    let (server, lists) = listener(200).await;
    let (cluster, _dir) = start_webhook(&server, |webhook| {
        webhook.batch_events_max = 4;
        webhook.batch_wait_max = Duration::from_secs(60);
    })
    .await;
    let admin = cluster.admin();
    for name in ["a", "b"] {
        call(&admin, Method::POST, MAPS, JSON, &map(name)).await.expect("created");
    }
    let ours = || {
        let lists = lists.lock().expect("lock");
        let items = lists.iter().flat_map(|list| list["items"].as_array().cloned().unwrap_or_default());
        items.filter(|event| event["user"]["username"] == "admin").collect::<Vec<_>>()
    };
    until("the webhook receives the events", async || ours().len() >= 3).await;
    let first = lists.lock().expect("lock")[0].clone();
    assert_eq!((&first["kind"], &first["apiVersion"]), (&json!("EventList"), &json!("audit.k8s.io/v1")));
    assert_eq!(first["items"].as_array().map(Vec::len), Some(4));
    assert_eq!((&ours()[0]["kind"], &ours()[0]["stage"]), (&Value::Null, &json!("RequestReceived")));
}

#[tokio::test(flavor = "multi_thread")]
async fn blocking_webhook_can_fail_requests() {
    let (server, lists) = listener(500).await;
    let (cluster, _dir) = start_webhook(&server, |webhook| webhook.mode = AuditMode::BlockingStrict).await;
    let admin = cluster.admin();
    assert_eq!(call(&admin, Method::POST, MAPS, JSON, &map("a")).await, Err(500));
    let metrics = admin.call(Method::GET, "/metrics", "", Vec::new()).await.expect("metrics");
    assert!(String::from_utf8_lossy(&metrics).contains("apiserver_audit_error_total{plugin=\"webhook\"}"));
    assert!(lists.lock().expect("lock").len() > 4, "the delivery was retried");
}

#[tokio::test]
async fn deletion_event_names_the_deleted_object() {
    let (cluster, dir) = start(None).await;
    let admin = cluster.admin();
    let created = call(&admin, Method::POST, MAPS, JSON, &map("a")).await.expect("created");
    call(&admin, Method::DELETE, &format!("{MAPS}/a"), JSON, &json!({})).await.expect("deleted");
    let found = events(dir.path(), 1, |event| event["verb"] == "delete" && event["objectRef"]["name"] == "a").await;
    let details = json!({"name": "a", "kind": "configmaps", "uid": created["metadata"]["uid"]});
    assert_eq!(
        found[0]["responseStatus"],
        json!({"metadata": {}, "status": "Success", "details": details, "code": 200})
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn flushes_pending_events_on_shutdown() {
    let (server, lists) = listener(200).await;
    let (cluster, dir) = start_webhook(&server, |webhook| webhook.batch_wait_max = Duration::from_secs(3600)).await;
    call(&cluster.admin(), Method::POST, MAPS, JSON, &map("the-last-one")).await.expect("created");
    tokio::time::timeout(Duration::from_secs(60), cluster.server.close_audit()).await.expect("no timeout");
    assert!(std::fs::read_to_string(dir.path().join("audit.log")).expect("the log").contains("the-last-one"));
    assert!(lists.lock().expect("lock").iter().any(|list| list.to_string().contains("the-last-one")));
}

#[tokio::test(flavor = "multi_thread")]
async fn the_status_of_a_deletion_is_its_response_object() {
    let (cluster, dir) = start(Some(POLICY)).await;
    call(&cluster.admin(), Method::POST, MAPS, JSON, &map("a")).await.expect("created");
    call(&cluster.admin(), Method::DELETE, &format!("{MAPS}/a"), JSON, &json!({})).await.expect("deleted");

    let found = events(dir.path(), 1, |event| event["verb"] == "delete" && event["stage"] == "ResponseComplete").await;
    assert_eq!(found[0]["responseObject"]["status"], "Success");
}
