//! Tests of admission webhooks, which a running server calls over TLS.

use std::net::SocketAddr;
use std::sync::Arc;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use coracle_api_meta::KubeVersion;
use coracle_apiserver::{Admission, AdmissionFiles, AdmissionFlags, Config, Server, VersionChoice};
use coracle_client::{Body, Client, Kubeconfig, full_body};
use coracle_json::{Value, json};
use futures::FutureExt;
use futures::future::BoxFuture;
use http::{Method, Request, Response};
use http_body_util::BodyExt;

use crate::common::tls::TlsServer;
use crate::common::{Cluster, default_account, found, until};

/// A webhook server and its base64-encoded CA bundle.
struct Hooks {
    address: SocketAddr,
    bundle: String,
    server: TlsServer,
}

/// Returns the webhook's response to a request. Null means that it never responds.
fn admit(path: &str, request: &Value) -> Value {
    let uid = &request["uid"];
    let patch = |operations: Value| json!({"uid": uid, "allowed": true, "patchType": "JSONPatch", "patch": STANDARD.encode(operations.to_string())});
    match path {
        "/deny" => {
            json!({"uid": uid, "allowed": false, "status": {"message": "the configmap contains unwanted key and value"}})
        }
        "/first" => patch(json!([{"op": "add", "path": "/data/first", "value": "yes"}])),
        "/second" if request["object"]["data"]["first"] == "yes" => {
            patch(json!([{"op": "add", "path": "/data/second", "value": "yes"}]))
        }
        "/far" => patch(json!([{"op": "add", "path": "/status", "value": {"observedGeneration": 77}}])),
        "/reach" => {
            let number = if request["subResource"] == "status" { 9 } else { 5 };
            let status =
                json!({"disruptionsAllowed": number, "currentHealthy": 0, "desiredHealthy": 0, "expectedPods": 0});
            patch(json!([
                {"op": "add", "path": "/spec/minAvailable", "value": number}, {"op": "add", "path": "/status", "value": status},
            ]))
        }
        "/unnamed" if request["name"].is_null() && request["object"]["metadata"]["name"].is_null() => {
            patch(json!([{"op": "add", "path": "/data/unnamed", "value": "yes"}]))
        }
        "/promote" => patch(json!([{"op": "add", "path": "/spec/groups", "value": ["system:masters"]}])),
        "/owners" => patch(json!([{"op": "add", "path": "/metadata/managedFields", "value": [{"manager": "me"}]}])),
        "/odd" => patch(
            json!([{"op": "add", "path": "/nothing", "value": 1}, {"op": "add", "path": "/data/odd", "value": "yes"}]),
        ),
        "/attach" if request["object"]["kind"] == "PodAttachOptions" && request["name"] == "p" => {
            json!({"uid": uid, "allowed": false, "status": {"message": "attaching to pod 'p' is not allowed"}})
        }
        "/keep" if request["operation"] == "DELETE" && request["oldObject"]["metadata"]["name"] == "kept" => {
            json!({"uid": uid, "allowed": false, "status": {"message": "it is kept", "code": 403, "reason": "Forbidden"}})
        }
        "/whole" if request["name"].is_null() => {
            let message = format!("'{}' stays", request["oldObject"]["metadata"]["name"].as_str().unwrap_or_default());
            json!({"uid": uid, "allowed": false, "status": {"message": message}})
        }
        "/lead" if request["subResource"] == "proxy" => {
            patch(json!([{"op": "replace", "path": "/path", "value": "/health z"}]))
        }
        "/lead" => patch(json!([{"op": "replace", "path": "/command/0", "value": "true"}])),
        "/hurry" => patch(json!([{"op": "add", "path": "/deleteOptions", "value": {"gracePeriodSeconds": 5}}])),
        "/null" => patch(Value::Null),
        "/no-list" => patch(json!({})),
        "/plain" => json!({"uid": uid, "allowed": true, "patch": [{"op": "remove", "path": "/data"}]}),
        "/hang" => Value::Null,
        _ => json!({"uid": uid, "allowed": true, "warnings": ["seen"]}),
    }
}

async fn handle(request: Request<hyper::body::Incoming>) -> Response<Body> {
    let path = request.uri().path().to_owned();
    if path == "/caller" {
        let caller = ["authorization", "impersonate-user"].map(|name| request.headers()[name].to_str().expect("text"));
        return Response::builder().status(403).body(full_body(format!("{caller:?}"))).expect("a response");
    }
    let body = request.into_body().collect().await.expect("a body").to_bytes();
    let review: Value = coracle_json::from_slice(&body).unwrap_or_default();
    if path == "/garbled" {
        return Response::new(full_body("{\"kind\":"));
    }
    let response = admit(&path, &review["request"]);
    if response.is_null() {
        std::future::pending::<()>().await;
    }
    let review = json!({"apiVersion": "admission.k8s.io/v1", "kind": "AdmissionReview", "response": response});
    Response::new(full_body(review.to_string()))
}

impl Hooks {
    async fn start() -> Self {
        Self::start_with(&["h2", "http/1.1"]).await
    }

    async fn start_with(protocols: &[&str]) -> Self {
        let handler = Arc::new(|request| handle(request).boxed() as BoxFuture<'static, Response<Body>>);
        let names = ["127.0.0.1", "localhost", "hook.default.svc"];
        let server = TlsServer::start_with(&names, handler, None, protocols).await;
        Self { address: server.address, bundle: server.bundle.clone(), server }
    }

    fn url(&self, path: &str) -> Value {
        json!({"url": format!("https://{}{path}", self.address), "caBundle": self.bundle})
    }
}

fn hook(name: &str, operations: Value, client: Value) -> Value {
    json!({"name": format!("{name}.example.com"), "clientConfig": client, "sideEffects": "None", "admissionReviewVersions": ["v1"],
        "timeoutSeconds": 1,
        "namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": "default"}},
        "rules": [{"operations": operations, "apiGroups": [""], "apiVersions": ["v1"], "resources": ["configmaps"]}]})
}

async fn call(client: &Client, method: Method, path: &str, object: &Value) -> Result<Value, String> {
    match client.call(method, path, "application/json", object.to_string().into_bytes()).await {
        Ok(bytes) => Ok(coracle_json::from_slice(&bytes).expect("an object")),
        Err(error) => Err(error
            .status()
            .map_or_else(|| error.to_string(), |status| format!("{} {}", status.code, status.message))),
    }
}

/// Registers webhooks of one kind, `Validating` or `Mutating`.
async fn register(client: &Client, kind: &str, name: &str, hooks: Value) {
    let object = json!({"apiVersion": "admissionregistration.k8s.io/v1", "kind": format!("{kind}WebhookConfiguration"),
        "metadata": {"name": name}, "webhooks": hooks});
    let plural = format!("{}webhookconfigurations", kind.to_lowercase());
    let path = format!("/apis/admissionregistration.k8s.io/v1/{plural}");
    call(client, Method::POST, &path, &object).await.expect("a configuration");
}

const MAPS: &str = "/api/v1/namespaces/default/configmaps";

async fn create(client: &Client, path: &str, name: &str) -> Result<Value, String> {
    let map = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}, "data": {"k": "v"}});
    call(client, Method::POST, path, &map).await
}

#[tokio::test]
async fn webhooks_deny_requests_matching_their_selectors() {
    let cluster = Cluster::start().await;
    let hooks = Hooks::start().await;
    let admin = cluster.admin();
    register(&admin, "Validating", "v", json!([hook("deny", json!(["CREATE"]), hooks.url("/deny"))])).await;
    assert_eq!(
        create(&admin, MAPS, "a").await.expect_err("rejected"),
        r#"400 admission webhook "deny.example.com" denied the request: the configmap contains unwanted key and value"#
    );
    create(&admin, "/api/v1/namespaces/kube-system/configmaps", "a").await.expect("another namespace");
}

#[tokio::test]
async fn a_webhook_gets_the_headers_of_its_kubeconfig() {
    let plugin = json!({"name": "ValidatingAdmissionWebhook", "configuration": {"apiVersion": "apiserver.config.k8s.io/v1",
        "kind": "WebhookAdmissionConfiguration", "kubeConfigFile": "/hooks"}});
    let file =
        json!({"apiVersion": "apiserver.config.k8s.io/v1", "kind": "AdmissionConfiguration", "plugins": [plugin]});
    let users = "users: [{name: '*', user: {username: u, password: p, as: ada}}]";
    let users = Kubeconfig::parse(users.into(), "hooks").expect("a kubeconfig");
    let files = AdmissionFiles { text: &|_| Err(String::new()), kubeconfig: &|_| Ok(users.clone()) };
    let admission = Admission::new(&AdmissionFlags::default(), Some(&file.to_string()), "/".as_ref(), &files);
    let cluster =
        Cluster::start_with("127.0.0.1:0", |config| config.access.admission = admission.expect("valid")).await;

    let hooks = Hooks::start().await;
    let mut caller = hook("caller", json!(["CREATE"]), hooks.url("/caller"));
    caller["timeoutSeconds"] = json!(30);
    register(&cluster.admin(), "Validating", "v", json!([caller])).await;
    let error = create(&cluster.admin(), MAPS, "a").await.expect_err("rejected");
    assert!(error.ends_with(r#"["Basic dTpw", "ada"]"#), "{error}");
}

#[tokio::test]
async fn mutating_webhooks_run_in_order() {
    let cluster = Cluster::start().await;
    let hooks = Hooks::start().await;
    let admin = cluster.admin();
    let all = json!(["CREATE"]);
    let two = json!([hook("first", all.clone(), hooks.url("/first")), hook("second", all, hooks.url("/second"))]);
    register(&admin, "Mutating", "m", two).await;
    let created = create(&admin, MAPS, "a").await.expect("a ConfigMap");
    assert_eq!(created["data"], json!({"k": "v", "first": "yes", "second": "yes"}));
}

#[tokio::test]
async fn mutations_are_limited_to_what_the_request_may_change() {
    let cluster = Cluster::start().await;
    let hooks = Hooks::start().await;
    let admin = cluster.admin();
    let mut reach = hook("reach", json!(["UPDATE"]), hooks.url("/reach"));
    reach["rules"] = json!([{"operations": ["UPDATE"], "apiGroups": ["policy"], "apiVersions": ["v1"],
        "resources": ["poddisruptionbudgets", "poddisruptionbudgets/status"]}]);
    register(&admin, "Mutating", "m", json!([reach])).await;
    let all = "/apis/policy/v1/namespaces/default/poddisruptionbudgets";
    let budget = json!({"apiVersion": "policy/v1", "kind": "PodDisruptionBudget", "metadata": {"name": "b"},
        "spec": {"minAvailable": 1, "selector": {"matchLabels": {"a": "b"}}}});
    let mut budget = call(&admin, Method::POST, all, &budget).await.expect("a PDB");
    for (path, expected) in [("b", (5, 0)), ("b/status", (5, 9))] {
        budget = call(&admin, Method::PUT, &format!("{all}/{path}"), &budget).await.expect("an update");
        let number = |value: &Value| value.as_i64().unwrap_or_default();
        let found = (number(&budget["spec"]["minAvailable"]), number(&budget["status"]["disruptionsAllowed"]));
        assert_eq!(found, expected, "{path}");
    }
}

#[tokio::test]
async fn webhooks_are_called_for_reviews_before_1_37() {
    let version = VersionChoice::Exactly(KubeVersion::UNRECORDED);
    let cluster = Cluster::start_with("127.0.0.1:0", |config| config.options.version = version).await;
    let hooks = Hooks::start().await;
    let admin = cluster.admin();
    let about = |name: &str, group: &str, resource: &str| {
        let mut hook = hook(name, json!(["CREATE"]), hooks.url(&format!("/{name}")));
        hook["rules"] =
            json!([{"operations": ["CREATE"], "apiGroups": [group], "apiVersions": ["v1"], "resources": [resource]}]);
        json!([hook])
    };
    let access = "authorization.k8s.io";
    let tokens = "authentication.k8s.io";
    register(&admin, "Mutating", "m", about("promote", access, "subjectaccessreviews")).await;
    register(&admin, "Validating", "v", about("deny", tokens, "tokenreviews")).await;
    let request = json!({"user": "nobody", "resourceAttributes": {"verb": "delete", "resource": "nodes"}});
    let review = json!({"apiVersion": format!("{access}/v1"), "kind": "SubjectAccessReview", "spec": request});
    let path = format!("/apis/{access}/v1/subjectaccessreviews");
    let response = call(&admin, Method::POST, &path, &review).await.expect("a review");
    assert_eq!(response["status"]["allowed"], true, "the webhook elevated an unprivileged user: {response}");
    let review =
        json!({"apiVersion": format!("{tokens}/v1"), "kind": "TokenReview", "spec": {"token": "viewer-token"}});
    let response = call(&admin, Method::POST, &format!("/apis/{tokens}/v1/tokenreviews"), &review).await;
    assert!(response.expect_err("rejected").contains("\"deny.example.com\" denied the request"));
}

#[tokio::test]
async fn names_are_generated_after_mutation() {
    let cluster = Cluster::start().await;
    let hooks = Hooks::start().await;
    let admin = cluster.admin();
    register(&admin, "Mutating", "m", json!([hook("unnamed", json!(["CREATE"]), hooks.url("/unnamed"))])).await;
    let map = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"generateName": "a-"}, "data": {"k": "v"}});
    let created = call(&admin, Method::POST, MAPS, &map).await.expect("a ConfigMap");
    assert_eq!(created["data"], json!({"k": "v", "unnamed": "yes"}));
    assert!(created["metadata"]["name"].as_str().is_some_and(|name| name.starts_with("a-")), "{created}");
}

#[tokio::test]
async fn webhooks_do_not_corrupt_managed_fields() {
    let cluster = Cluster::start().await;
    let hooks = Hooks::start().await;
    let admin = cluster.admin();
    register(&admin, "Mutating", "m", json!([hook("owners", json!(["CREATE"]), hooks.url("/owners"))])).await;
    let created = create(&admin, MAPS, "a").await.expect("a ConfigMap");
    assert_eq!(created["metadata"]["managedFields"][0]["operation"], "Update");
}

#[tokio::test]
async fn webhooks_are_called_for_deletions() {
    let cluster = Cluster::start().await;
    let hooks = Hooks::start().await;
    let admin = cluster.admin();
    for name in ["kept", "free"] {
        create(&admin, MAPS, name).await.expect("a ConfigMap");
    }
    register(&admin, "Validating", "v", json!([hook("keep", json!(["DELETE"]), hooks.url("/keep"))])).await;
    let delete = |name: &str| format!("{MAPS}/{name}");
    assert_eq!(
        call(&admin, Method::DELETE, &delete("kept"), &json!({})).await.expect_err("rejected"),
        r#"403 admission webhook "keep.example.com" denied the request: it is kept"#
    );
    call(&admin, Method::DELETE, &delete("free"), &json!({})).await.expect("deleted");
}

#[tokio::test]
async fn delete_collection_review_has_no_name() {
    let cluster = Cluster::start().await;
    let hooks = Hooks::start().await;
    let admin = cluster.admin();
    create(&admin, MAPS, "a").await.expect("a ConfigMap");
    create(&admin, MAPS, "b").await.expect("a ConfigMap");
    register(&admin, "Validating", "v", json!([hook("whole", json!(["DELETE"]), hooks.url("/whole"))])).await;
    let rejected = call(&admin, Method::DELETE, MAPS, &json!({})).await.expect_err("rejected");
    assert_eq!(rejected, r#"400 admission webhook "whole.example.com" denied the request: 'a' stays"#);
    call(&admin, Method::DELETE, &format!("{MAPS}/a"), &json!({})).await.expect("deleted");
}

#[tokio::test]
async fn failures_follow_failure_policy() {
    let cluster = Cluster::start().await;
    let hooks = Hooks::start().await;
    let admin = cluster.admin();
    let ignoring = |mut hook: Value| {
        hook["failurePolicy"] = "Ignore".into();
        hook
    };
    let hang = hook("hang", json!(["CREATE"]), hooks.url("/hang"));
    register(&admin, "Validating", "ignored", json!([ignoring(hang.clone())])).await;
    create(&admin, MAPS, "a").await.expect("ignored");
    register(&admin, "Validating", "counted", json!([hang])).await;
    let url = format!("https://{}/hang?timeout=1s", hooks.address);
    assert_eq!(
        create(&admin, MAPS, "b").await.expect_err("rejected"),
        format!(
            "500 Internal error occurred: failed calling webhook \"hang.example.com\": failed to call webhook: Post \"{url}\": context deadline exceeded"
        )
    );
}

#[tokio::test]
async fn reports_non_json_responses() {
    let cluster = Cluster::start().await;
    let hooks = Hooks::start().await;
    let admin = cluster.admin();
    register(&admin, "Validating", "v", json!([hook("garbled", json!(["CREATE"]), hooks.url("/garbled"))])).await;
    assert_eq!(
        create(&admin, MAPS, "a").await.expect_err("rejected"),
        "500 Internal error occurred: failed calling webhook \"garbled.example.com\": failed to call webhook: couldn't get version/kind; json parse error: unexpected end of JSON input"
    );
}

#[tokio::test]
async fn rejects_untrusted_webhook_certificates() {
    let cluster = Cluster::start().await;
    let hooks = Hooks::start().await;
    let admin = cluster.admin();
    let mut client = hooks.url("/x");
    client.as_object_mut().expect("fields").shift_remove("caBundle");
    register(&admin, "Validating", "v", json!([hook("x", json!(["CREATE"]), client)])).await;
    let url = format!("https://{}/x?timeout=1s", hooks.address);
    assert_eq!(
        create(&admin, MAPS, "a").await.expect_err("rejected"),
        format!(
            "500 Internal error occurred: failed calling webhook \"x.example.com\": failed to call webhook: Post \"{url}\": tls: failed to verify certificate: x509: certificate signed by unknown authority"
        )
    );
}

#[tokio::test]
async fn webhook_timeout_is_capped_by_request_timeout() {
    let cluster = Cluster::start().await;
    let hooks = Hooks::start().await;
    let admin = cluster.admin();
    let mut untrusted = hook("x", json!(["CREATE"]), json!({"url": format!("https://{}/x", hooks.address)}));
    untrusted["timeoutSeconds"] = 30.into();
    register(&admin, "Validating", "v", json!([untrusted])).await;
    let rejected = create(&admin, &format!("{MAPS}?timeout=15s"), "a").await.expect_err("rejected");
    let reported = rejected.split_once("?timeout=").and_then(|(_, rest)| rest.split_once("s\""));
    assert!(matches!(reported.map(|(seconds, _)| seconds.parse::<u64>()), Some(Ok(1..=15))), "{rejected}");
}

#[tokio::test]
async fn request_deadline_during_webhook_call_is_a_timeout() {
    let cluster = Cluster::start().await;
    let hooks = Hooks::start().await;
    let admin = cluster.admin();
    register(&admin, "Validating", "v", json!([hook("hang", json!(["CREATE"]), hooks.url("/hang"))])).await;
    let rejected = create(&admin, &format!("{MAPS}?timeout=300ms"), "a").await.expect_err("rejected");
    assert!(rejected.starts_with("504 "), "{rejected}");
}

#[tokio::test]
async fn resolves_webhook_services_to_endpoints() {
    let cluster = Cluster::start().await;
    let hooks = Hooks::start().await;
    let admin = cluster.admin();
    let client = json!({"service": {"namespace": "default", "name": "hook", "path": "/deny", "port": 8443}, "caBundle": hooks.bundle});
    register(&admin, "Validating", "v", json!([hook("deny", json!(["CREATE"]), client)])).await;
    let failed = |reason: &str| {
        format!(
            "500 Internal error occurred: failed calling webhook \"deny.example.com\": failed to call webhook: Post \"https://hook.default.svc:8443/deny?timeout=1s\": {reason}"
        )
    };
    let rejected = create(&admin, MAPS, "a").await.expect_err("rejected");
    assert_eq!(rejected, failed("service \"hook\" not found"));
    let service = json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "hook"}, "spec": {"ports": [{"port": 8443, "targetPort": hooks.address.port()}]}});
    call(&admin, Method::POST, "/api/v1/namespaces/default/services", &service).await.expect("a service");
    let rejected = create(&admin, MAPS, "a").await.expect_err("rejected");
    assert_eq!(rejected, failed("no endpoints available for service \"hook\""));
    let slice = json!({"apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice", "addressType": "IPv4",
        "metadata": {"name": "hook-1", "labels": {"kubernetes.io/service-name": "hook"}},
        "endpoints": [{"addresses": ["127.0.0.1"], "conditions": {"ready": true}}], "ports": [{"name": "", "port": hooks.address.port(), "protocol": "TCP"}]});
    let store = &cluster.store;
    // Write the EndpointSlice directly to the store, because the API rejects loopback addresses.
    let content = coracle_store::Content { bytes: slice.to_string().into(), revision_at: None };
    let key = coracle_store::Key::new("discovery.k8s.io/endpointslices", "default/hook-1");
    let transaction = coracle_store::Transaction {
        writes: vec![coracle_store::Write::Put { key, content, ttl: None }],
        ..Default::default()
    };
    store.commit(transaction).await.expect("a slice");
    assert!(create(&admin, MAPS, "a").await.expect_err("rejected").contains("denied the request"));

    // Each request chooses an endpoint, although a connection is open.
    let slice = "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices/hook-1";
    call(&admin, Method::DELETE, slice, &json!({})).await.expect("deleted");
    let rejected = create(&admin, MAPS, "a").await.expect_err("rejected");
    assert_eq!(rejected, failed("no endpoints available for service \"hook\""));
}

#[tokio::test]
async fn dry_run_requires_webhooks_without_side_effects() {
    let cluster = Cluster::start().await;
    let hooks = Hooks::start().await;
    let admin = cluster.admin();
    let mut some = hook("some", json!(["CREATE"]), hooks.url("/allow"));
    some["sideEffects"] = "Some".into();
    some["admissionReviewVersions"] = json!(["v1"]);
    let none = hook("none", json!(["CREATE"]), hooks.url("/allow"));
    register(&admin, "Validating", "none", json!([none])).await;
    create(&admin, &format!("{MAPS}?dryRun=All"), "a").await.expect("tried");
    let object = json!({"apiVersion": "admissionregistration.k8s.io/v1", "kind": "ValidatingWebhookConfiguration",
        "metadata": {"name": "some"}, "webhooks": [some]});
    let path = "/apis/admissionregistration.k8s.io/v1/validatingwebhookconfigurations";
    // Only NoneOnDryRun and None are accepted since v1.
    assert!(call(&admin, Method::POST, path, &object).await.expect_err("rejected").starts_with("422 "));
}

#[tokio::test]
async fn match_conditions_select_webhooks() {
    let cluster = Cluster::start().await;
    let hooks = Hooks::start().await;
    let admin = cluster.admin();
    let mut deny = hook("deny", json!(["CREATE"]), hooks.url("/deny"));
    deny["matchConditions"] = json!([{"name": "skip", "expression": "object.metadata.name != 'skip-me'"}]);
    register(&admin, "Validating", "v", json!([deny])).await;
    create(&admin, MAPS, "skip-me").await.expect("the webhook is not called");
    assert!(create(&admin, MAPS, "a").await.expect_err("rejected").contains("denied the request"));
}

#[tokio::test]
async fn mutations_are_decoded_like_client_input() {
    let cluster = Cluster::start().await;
    let hooks = Hooks::start().await;
    let admin = cluster.admin();
    register(&admin, "Mutating", "m", json!([hook("odd", json!(["CREATE"]), hooks.url("/odd"))])).await;
    let created = create(&admin, MAPS, "a").await.expect("a ConfigMap");
    assert_eq!((&created["data"]["odd"], created.get("nothing")), (&json!("yes"), None));
}

#[tokio::test]
async fn webhooks_can_mutate_eviction_options() {
    let cluster = Cluster::start().await;
    let hooks = Hooks::start().await;
    let admin = cluster.admin();
    let mut hurry = hook("hurry", json!(["CREATE"]), hooks.url("/hurry"));
    hurry["rules"][0]["resources"] = json!(["pods/eviction"]);
    register(&admin, "Mutating", "m", json!([hurry])).await;
    default_account(&admin, "default").await;
    let pods = "/api/v1/namespaces/default/pods";
    let pod =
        json!({"metadata": {"name": "p"}, "spec": {"nodeName": "n", "containers": [{"name": "c", "image": "i"}]}});
    call(&admin, Method::POST, pods, &pod).await.expect("a pod");
    let eviction = json!({"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": "p"}});
    call(&admin, Method::POST, &format!("{pods}/p/eviction"), &eviction).await.expect("evicted");
    let pod = admin.get_json(&format!("{pods}/p")).await.expect("the stream ends");
    assert_eq!(pod["metadata"]["deletionGracePeriodSeconds"], 5);
}

#[tokio::test]
async fn nothing_is_stored_if_parent_is_deleted_during_webhook_call() {
    let cluster = Cluster::start().await;
    let admin = cluster.admin();
    // The webhook deletes the object named by its path before allowing the request.
    let shared = admin.clone();
    let handler = Arc::new(move |request: Request<hyper::body::Incoming>| {
        let admin = shared.clone();
        let path = request.uri().path().to_owned();
        let work = async move {
            call(&admin, Method::DELETE, &path, &json!({})).await.expect("deleted");
            handle(request).await
        };
        work.boxed() as BoxFuture<'static, Response<Body>>
    });
    let server = TlsServer::start_with(&["127.0.0.1"], handler, None, &["h2"]).await;
    let remove = |name: &str, path: &str, group: &str, resource: &str| {
        let client = json!({"url": format!("https://{}{path}", server.address), "caBundle": server.bundle});
        let mut webhook = hook(name, json!(["CREATE"]), client);
        webhook["namespaceSelector"] = json!({});
        webhook["timeoutSeconds"] = 20.into();
        webhook["rules"][0]["apiGroups"] = json!([group]);
        webhook["rules"][0]["resources"] = json!([resource]);
        webhook
    };
    let namespace = "/api/v1/namespaces/brief";
    let definitions = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
    let definition = format!("{definitions}/hosts.example.com");
    let hooks = [remove("one", namespace, "", "configmaps"), remove("two", &definition, "example.com", "hosts")];
    register(&admin, "Validating", "v", json!(hooks)).await;
    call(&admin, Method::POST, "/api/v1/namespaces", &json!({"metadata": {"name": "brief"}}))
        .await
        .expect("a namespace");
    let rejected = create(&admin, &format!("{namespace}/configmaps"), "a").await.expect_err("rejected");
    assert!(rejected.ends_with("because it is being terminated"), "{rejected}");
    let version =
        json!({"name": "v1", "served": true, "storage": true, "schema": {"openAPIV3Schema": {"type": "object"}}});
    let hosts = json!({"metadata": {"name": "hosts.example.com"}, "spec": {"group": "example.com", "scope": "Namespaced",
        "names": {"plural": "hosts", "kind": "Host"}, "versions": [version]}});
    call(&admin, Method::POST, definitions, &hosts).await.expect("a CRD");
    let host = json!({"apiVersion": "example.com/v1", "kind": "Host", "metadata": {"name": "a"}});
    let created = call(&admin, Method::POST, "/apis/example.com/v1/namespaces/default/hosts", &host).await;
    created.expect_err("rejected");
    assert_eq!(cluster.store.local_count("example.com/hosts"), 0);
}

#[tokio::test]
async fn an_apply_creates_an_object_that_is_deleted_during_webhook_call() {
    const PATH: &str = "/api/v1/namespaces/default/configmaps/a";
    let cluster = Cluster::start().await;
    let admin = cluster.admin();
    let shared = admin.clone();
    let handler = Arc::new(move |request: Request<hyper::body::Incoming>| {
        let admin = shared.clone();
        let work = async move {
            call(&admin, Method::DELETE, PATH, &json!({})).await.expect("deleted");
            handle(request).await
        };
        work.boxed() as BoxFuture<'static, Response<Body>>
    });
    let server = TlsServer::start_with(&["127.0.0.1"], handler, None, &["h2"]).await;
    let client = json!({"url": format!("https://{}/", server.address), "caBundle": server.bundle});
    let mut webhook = hook("remove", json!(["UPDATE"]), client);
    webhook["timeoutSeconds"] = 20.into();
    register(&admin, "Validating", "v", json!([webhook])).await;
    let apply = async |metadata: Value, value: &str| {
        let object = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": {"k": value}});
        let path = format!("{PATH}?fieldManager=me");
        let answer = admin.call(Method::PATCH, &path, "application/apply-patch+yaml", object.to_string().into_bytes());
        answer.await.map(|bytes| coracle_json::from_slice::<Value>(&bytes).expect("an object"))
    };

    let first = apply(json!({"name": "a"}), "1").await.expect("created");
    let second = apply(json!({"name": "a"}), "2").await.expect("created again");
    assert_ne!(first["metadata"]["uid"], second["metadata"]["uid"]);

    let refused = apply(json!({"name": "a", "uid": second["metadata"]["uid"]}), "3").await.expect_err("refused");
    assert!(refused.is_conflict(), "a UID names the deleted object: {refused}");
}

#[tokio::test]
async fn webhooks_are_called_for_connect() {
    let cluster = Cluster::start().await;
    let hooks = Hooks::start().await;
    let admin = cluster.admin();
    let mut attach = hook("attach", json!(["CONNECT"]), hooks.url("/attach"));
    attach["rules"][0]["resources"] = json!(["pods/attach"]);
    register(&admin, "Validating", "v", json!([attach])).await;
    default_account(&admin, "default").await;
    let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "p"}, "spec": {"containers": [{"name": "c", "image": "i"}]}});
    call(&admin, Method::POST, "/api/v1/namespaces/default/pods", &pod).await.expect("a pod");
    let rejected = call(&admin, Method::POST, "/api/v1/namespaces/default/pods/p/attach?stdin=true", &json!({})).await;
    assert_eq!(
        rejected.expect_err("rejected"),
        r#"400 admission webhook "attach.example.com" denied the request: attaching to pod 'p' is not allowed"#
    );
}

#[tokio::test]
async fn webhooks_can_mutate_connect_options() {
    let cluster = Cluster::start().await;
    let hooks = Hooks::start().await;
    let admin = cluster.admin();
    let mut lead = hook("lead", json!(["CONNECT"]), hooks.url("/lead"));
    lead["rules"][0]["resources"] = json!(["pods/exec", "nodes/proxy"]);
    register(&admin, "Mutating", "m", json!([lead])).await;
    call(&admin, Method::POST, "/api/v1/nodes", &json!({"metadata": {"name": "n"}})).await.expect("a node");
    default_account(&admin, "default").await;
    let pods = "/api/v1/namespaces/default/pods";
    let pod =
        json!({"metadata": {"name": "p"}, "spec": {"nodeName": "n", "containers": [{"name": "c", "image": "i"}]}});
    call(&admin, Method::POST, pods, &pod).await.expect("a pod");
    // The fake kubelet responds with the request path.
    let request = async |method: Method, path: &str| {
        let response = admin.call(method, path, "application/json", Vec::new()).await.expect("a response");
        String::from_utf8_lossy(&response).into_owned()
    };
    let exec = request(Method::POST, &format!("{pods}/p/exec?command=rm&command=x&stdout=true")).await;
    assert_eq!(exec, "/exec/default/p/c?output=1&command=true&command=x");
    assert_eq!(request(Method::GET, "/api/v1/nodes/n/proxy/metrics").await, "/health%20z");
}

#[tokio::test]
async fn reuses_webhook_connections() {
    for protocols in [&["h2"], &["http/1.1"]] {
        let cluster = Cluster::start().await;
        let hooks = Hooks::start_with(protocols).await;
        let admin = cluster.admin();
        register(&admin, "Validating", "v", json!([hook("allow", json!(["CREATE"]), hooks.url("/allow"))])).await;
        for name in ["a", "b", "c"] {
            create(&admin, MAPS, name).await.expect("a ConfigMap");
        }
        assert_eq!(hooks.server.count(), 1, "{protocols:?}");
    }
}

#[tokio::test]
async fn resolves_webhook_host_names() {
    let cluster = Cluster::start().await;
    let hooks = Hooks::start().await;
    let admin = cluster.admin();
    let url =
        |host: &str| json!({"url": format!("https://{host}:{}/deny", hooks.address.port()), "caBundle": hooks.bundle});
    register(&admin, "Validating", "v", json!([hook("deny", json!(["CREATE"]), url("localhost"))])).await;
    assert!(create(&admin, MAPS, "a").await.expect_err("rejected").contains("denied the request"));
}

#[tokio::test]
async fn webhook_certificate_must_match_service_name() {
    let cluster = Cluster::start().await;
    let hooks = Hooks::start().await;
    let admin = cluster.admin();
    let service = json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "other"},
        "spec": {"type": "ExternalName", "externalName": "localhost"}});
    call(&admin, Method::POST, "/api/v1/namespaces/default/services", &service).await.expect("a service");
    let client = json!({"service": {"namespace": "default", "name": "other", "port": hooks.address.port()}, "caBundle": hooks.bundle});
    register(&admin, "Validating", "v", json!([hook("deny", json!(["CREATE"]), client)])).await;
    let rejected = create(&admin, MAPS, "a").await.expect_err("rejected");
    let expected = "tls: failed to verify certificate: x509: certificate is valid for localhost, hook.default.svc, not other.default.svc";
    assert!(rejected.ends_with(expected), "{rejected}");
}

#[tokio::test]
async fn webhook_mutations_are_audited() {
    let policy = "apiVersion: audit.k8s.io/v1\nkind: Policy\nrules:\n- {level: Request, resources: [{group: '', resources: [configmaps]}]}\n";
    let dir = tempfile::tempdir().expect("directory");
    let log = dir.path().join("audit.log");
    let policy = Some(coracle_apiserver::AuditPolicy::parse(policy).expect("a policy"));
    let audit = coracle_apiserver::AuditConfig { policy, ..coracle_apiserver::AuditConfig::new(log.clone()) };
    let cluster = Cluster::start_with("127.0.0.1:0", |config| config.audit = Some(audit)).await;
    let hooks = Hooks::start().await;
    let admin = cluster.admin();
    register(&admin, "Mutating", "m", json!([hook("first", json!(["CREATE"]), hooks.url("/first"))])).await;
    create(&admin, MAPS, "a").await.expect("a ConfigMap");
    let note = async || {
        let text = std::fs::read_to_string(&log).unwrap_or_default();
        let mut events = text.lines().filter_map(|line| coracle_json::from_str::<Value>(line).ok());
        let key = "patch.webhook.admission.k8s.io/round_0_index_0";
        events.find_map(|event| event["annotations"][key].as_str().map(str::to_owned))
    };
    let note = found("the patch is audited", note).await;
    let note: Value = coracle_json::from_str(&note).expect("JSON");
    assert_eq!(
        note,
        json!({"configuration": "m", "webhook": "first.example.com", "patchType": "JSONPatch",
            "patch": [{"op": "add", "path": "/data/first", "value": "yes"}]})
    );
}

#[tokio::test]
async fn csr_approval_is_checked_against_the_final_signer() {
    let cluster = Cluster::start().await;
    let hooks = Hooks::start().await;
    let admin = cluster.admin();
    let rbac = "/apis/rbac.authorization.k8s.io/v1";
    let group = "certificates.k8s.io";
    let rules = json!([{"apiGroups": [group], "resources": ["certificatesigningrequests/approval"], "verbs": ["patch"]},
        {"apiGroups": [group], "resources": ["signers"], "resourceNames": ["example.com/own"], "verbs": ["approve"]}]);
    let role = json!({"metadata": {"name": "approver"}, "rules": rules});
    call(&admin, Method::POST, &format!("{rbac}/clusterroles"), &role).await.expect("a role");
    let binding = json!({"metadata": {"name": "approver"}, "subjects": [{"kind": "User", "name": "ann"}],
        "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": "approver"}});
    call(&admin, Method::POST, &format!("{rbac}/clusterrolebindings"), &binding).await.expect("a binding");
    let mut slow = hook("slow", json!(["UPDATE"]), hooks.url("/hang"));
    slow["failurePolicy"] = "Ignore".into();
    slow["rules"][0]["apiGroups"] = json!([group]);
    slow["rules"][0]["resources"] = json!(["certificatesigningrequests/approval"]);
    register(&admin, "Mutating", "m", json!([slow])).await;

    let path = "/apis/certificates.k8s.io/v1/certificatesigningrequests";
    let (pem, _) = coracle_pki::new_request("x", &[], &[]).expect("a request");
    let submit = async |signer: &str| {
        let spec = json!({"request": STANDARD.encode(&pem), "signerName": signer, "usages": ["client auth"]});
        let request = json!({"metadata": {"name": "r"}, "spec": spec});
        call(&admin, Method::POST, path, &request).await.expect("a request");
    };
    submit("example.com/own").await;
    let ann = cluster.client(coracle_api_meta::UserInfo::authenticated("ann", &[]));
    let approval_path = format!("{path}/r/approval");
    let condition = json!({"type": "Approved", "status": "True", "reason": "Mine"});
    let patch = json!({"status": {"conditions": [condition]}}).to_string().into_bytes();
    let approve = ann.call(Method::PATCH, &approval_path, "application/merge-patch+json", patch);
    let replace = async {
        until("the webhook is called", async || hooks.server.count() > 0).await;
        call(&admin, Method::DELETE, &format!("{path}/r"), &json!({})).await.expect("deleted");
        submit("kubernetes.io/kube-apiserver-client").await;
    };
    let (approved, ()) = tokio::join!(approve, replace);
    let rejected = approved.expect_err("rejected").status().map(|status| status.message.clone()).unwrap_or_default();
    assert!(rejected.ends_with(r#"signerName "kubernetes.io/kube-apiserver-client""#), "{rejected}");
    // The second spent in the webhook is excluded from the server's own latency.
    let metrics = admin.get("/metrics").await.expect("metrics");
    let metrics = String::from_utf8_lossy(&metrics);
    let seconds = |name: &str| {
        let is_sum = |line: &&str| line.starts_with(&format!("{name}_sum{{")) && line.contains("=\"approval\"");
        let sum = metrics.lines().find(is_sum).and_then(|line| line.rsplit_once(' ')?.1.parse::<f64>().ok());
        sum.unwrap_or_else(|| panic!("{name} is not in {metrics}"))
    };
    let total = seconds("apiserver_request_duration_seconds");
    let in_server = seconds("apiserver_request_sli_duration_seconds");
    assert!(total - in_server > 0.9, "{total} and {in_server}");
}

#[tokio::test]
async fn webhooks_see_the_proxy_path() {
    let cluster = Cluster::start().await;
    let hooks = Hooks::start().await;
    let admin = cluster.admin();
    let mut deny = hook("deny", json!(["CONNECT"]), hooks.url("/deny"));
    deny["namespaceSelector"] = json!({});
    deny["rules"][0]["resources"] = json!(["services/proxy"]);
    deny["matchConditions"] = json!([{"name": "path", "expression": "object.path == '/secret/'"}]);
    register(&admin, "Validating", "v", json!([deny])).await;
    let namespace = json!({"metadata": {"name": "proxy-of-all"}});
    call(&admin, Method::POST, "/api/v1/namespaces", &namespace).await.expect("a namespace");
    let service = json!({"metadata": {"name": "s"}, "spec": {"ports": [{"port": 80}]}});
    let services = "/api/v1/namespaces/proxy-of-all/services";
    call(&admin, Method::POST, services, &service).await.expect("a service");
    let rejected = call(&admin, Method::GET, &format!("{services}/s/proxy/secret/?timeout=5"), &json!({})).await;
    assert!(rejected.expect_err("rejected").contains("denied the request"));
}

#[tokio::test]
async fn match_conditions_see_the_matched_version() {
    let cluster = Cluster::start().await;
    let hooks = Hooks::start().await;
    let admin = cluster.admin();
    let mut deny = hook("deny", json!(["CREATE"]), hooks.url("/deny"));
    deny["rules"][0] = json!({"operations": ["CREATE"], "apiGroups": ["autoscaling"], "apiVersions": ["v2"],
        "resources": ["horizontalpodautoscalers"]});
    let condition = "has(object.spec.metrics) && request.kind.version == 'v2' && request.requestKind.version == 'v1'";
    deny["matchConditions"] = json!([{"name": "metrics", "expression": condition}]);
    register(&admin, "Validating", "v", json!([deny])).await;
    let target = json!({"apiVersion": "apps/v1", "kind": "Deployment", "name": "d"});
    let scaler = json!({"metadata": {"name": "a"},
        "spec": {"maxReplicas": 3, "scaleTargetRef": target, "targetCPUUtilizationPercentage": 80}});
    let path = "/apis/autoscaling/v1/namespaces/default/horizontalpodautoscalers";
    let rejected = call(&admin, Method::POST, path, &scaler).await.expect_err("rejected");
    assert!(rejected.contains("denied the request"), "{rejected}");
}

#[tokio::test]
async fn webhooks_for_one_version_preserve_fields_of_another() {
    let cluster = Cluster::start().await;
    let hooks = Hooks::start().await;
    let admin = cluster.admin();
    let data = json!({"type": "object", "additionalProperties": {"type": "string"}});
    let version = |name: &str, properties: &Value| {
        json!({"name": name, "served": true, "storage": name == "v1",
            "schema": {"openAPIV3Schema": {"type": "object", "properties": properties}}})
    };
    let versions =
        [version("v1", &json!({"data": data, "more": {"type": "string"}})), version("v2", &json!({"data": data}))];
    let definition = json!({"metadata": {"name": "tabs.example.com"}, "spec": {"group": "example.com", "scope": "Namespaced",
        "names": {"plural": "tabs", "kind": "Tab"}, "versions": versions}});
    let definitions = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
    call(&admin, Method::POST, definitions, &definition).await.expect("a CRD");
    let mut first = hook("first", json!(["CREATE"]), hooks.url("/first"));
    first["rules"][0] =
        json!({"operations": ["CREATE"], "apiGroups": ["example.com"], "apiVersions": ["v2"], "resources": ["tabs"]});
    register(&admin, "Mutating", "m", json!([first])).await;
    let tab = json!({"apiVersion": "example.com/v1", "kind": "Tab", "metadata": {"name": "t"}, "data": {"k": "v"}, "more": "x"});
    let path = "/apis/example.com/v1/namespaces/default/tabs";
    let created = call(&admin, Method::POST, path, &tab).await.expect("a tab");
    assert_eq!((&created["data"]["first"], &created["more"]), (&json!("yes"), &json!("x")));
}

#[tokio::test]
async fn policies_see_webhook_mutations() {
    let cluster = Cluster::start().await;
    let hooks = Hooks::start().await;
    let admin = cluster.admin();
    register(&admin, "Mutating", "m", json!([hook("first", json!(["CREATE"]), hooks.url("/first"))])).await;
    let change = "Object{metadata: Object.metadata{annotations: {'keys': string(size(object.data))}}}";
    let mutation = json!({"patchType": "ApplyConfiguration", "applyConfiguration": {"expression": change}});
    let rule = json!({"operations": ["CREATE"], "apiGroups": [""], "apiVersions": ["v1"], "resources": ["configmaps"]});
    let policy = json!({"metadata": {"name": "p"}, "spec": {"reinvocationPolicy": "IfNeeded", "failurePolicy": "Fail",
        "matchConstraints": {"resourceRules": [rule]}, "mutations": [mutation]}});
    let group = "/apis/admissionregistration.k8s.io/v1";
    call(&admin, Method::POST, &format!("{group}/mutatingadmissionpolicies"), &policy).await.expect("a policy");
    let binding = json!({"metadata": {"name": "b"}, "spec": {"policyName": "p"}});
    call(&admin, Method::POST, &format!("{group}/mutatingadmissionpolicybindings"), &binding).await.expect("a binding");
    let created = create(&admin, MAPS, "a").await.expect("a ConfigMap");
    assert_eq!(created["metadata"]["annotations"]["keys"], "2");
}

#[tokio::test]
async fn mutations_cannot_set_status_through_the_main_resource() {
    let cluster = Cluster::start().await;
    let hooks = Hooks::start().await;
    let admin = cluster.admin();
    let mut far = hook("far", json!(["UPDATE"]), hooks.url("/far"));
    far["rules"][0]["apiGroups"] = json!(["apps"]);
    far["rules"][0]["resources"] = json!(["deployments"]);
    register(&admin, "Mutating", "m", json!([far])).await;
    let template = json!({"metadata": {"labels": {"a": "b"}}, "spec": {"containers": [{"name": "c", "image": "i"}]}});
    let deployment =
        json!({"metadata": {"name": "d"}, "spec": {"selector": {"matchLabels": {"a": "b"}}, "template": template}});
    let path = "/apis/apps/v1/namespaces/default/deployments";
    let mut created = call(&admin, Method::POST, path, &deployment).await.expect("a deployment");
    created["spec"]["replicas"] = 3.into();
    let changed = call(&admin, Method::PUT, &format!("{path}/d"), &created).await.expect("changed");
    assert_eq!((&changed["spec"]["replicas"], changed["status"].get("observedGeneration")), (&json!(3), None));
}

#[tokio::test]
async fn null_patch_is_empty_and_invalid_patch_is_a_webhook_failure() {
    let cluster = Cluster::start().await;
    let hooks = Hooks::start().await;
    let admin = cluster.admin();
    let with = |name: &str, policy: &str| {
        let mut hook = hook(name, json!(["CREATE"]), hooks.url(&format!("/{name}")));
        (hook["failurePolicy"], hook["timeoutSeconds"]) = (policy.into(), 30.into());
        hook
    };
    register(&admin, "Mutating", "a", json!([with("null", "Fail"), with("no-list", "Ignore")])).await;
    create(&admin, MAPS, "a").await.expect("admitted");
    register(&admin, "Mutating", "b", json!([with("no-list", "Fail")])).await;
    let rejected = create(&admin, MAPS, "b").await.expect_err("rejected");
    assert!(rejected.contains(r#"webhook "no-list.example.com": received undecodable patch"#), "{rejected}");
    register(&admin, "Mutating", "ab", json!([with("plain", "Fail")])).await;
    let rejected = create(&admin, MAPS, "b").await.expect_err("rejected");
    assert!(rejected.ends_with("response.patch is no text in base64"), "{rejected}");
}

#[tokio::test]
async fn match_conditions_do_not_see_namespace_object() {
    let cluster = Cluster::start().await;
    let hooks = Hooks::start().await;
    let mut deny = hook("deny", json!(["CREATE"]), hooks.url("/deny"));
    deny["matchConditions"] = json!([{"name": "always", "expression": "namespaceObject == null"}]);
    register(&cluster.admin(), "Validating", "v", json!([deny])).await;
    create(&cluster.admin(), MAPS, "a").await.expect_err("the webhook is called");
}

#[tokio::test]
async fn webhooks_see_reviews_only_until_they_are_excluded() {
    const REVIEWS: &str = "/apis/authentication.k8s.io/v1/selfsubjectreviews";
    let hooks = Hooks::start().await;
    let mut denying = hook("deny", json!(["*"]), hooks.url("/deny"));
    denying["rules"][0]["apiGroups"] = json!(["authentication.k8s.io"]);
    denying["rules"][0]["resources"] = json!(["*"]);

    for (version, is_allowed) in [(KubeVersion::UNRECORDED, false), (KubeVersion::NEWEST, true)] {
        let choose = |config: &mut Config| config.options.version = VersionChoice::Exactly(version);
        let cluster = Cluster::start_with("127.0.0.1:0", choose).await;
        register(&cluster.admin(), "Validating", "deny", json!([denying])).await;
        assert_eq!(call(&cluster.admin(), Method::POST, REVIEWS, &json!({})).await.is_ok(), is_allowed, "{version}");
    }
}

/// Returns a configuration in which each plugin has the subdirectory of its name.
fn with_manifests(dir: &std::path::Path) -> Admission {
    let plugin = |name: &str| {
        std::fs::create_dir(dir.join(name)).expect("a directory");
        let kind = if name.ends_with("Policy") { name } else { "WebhookAdmission" };
        json!({"name": name, "configuration": {"apiVersion": "apiserver.config.k8s.io/v1",
            "kind": format!("{kind}Configuration"), "staticManifestsDir": dir.join(name).to_str()}})
    };
    let plugins = [
        "MutatingAdmissionPolicy",
        "MutatingAdmissionWebhook",
        "ValidatingAdmissionPolicy",
        "ValidatingAdmissionWebhook",
    ];
    let config = json!({"apiVersion": "apiserver.config.k8s.io/v1", "kind": "AdmissionConfiguration", "plugins": plugins.map(plugin)});
    let files = AdmissionFiles { text: &|_| Err(String::new()), kubeconfig: &|_| Err(String::new()) };
    Admission::new(&AdmissionFlags::default(), Some(&config.to_string()), dir, &files).expect("valid")
}

#[tokio::test]
async fn manifests_come_first_guard_the_configuration_and_are_reloaded() {
    const CONFIGURATIONS: &str = "/apis/admissionregistration.k8s.io/v1/mutatingwebhookconfigurations";
    const BINDINGS: &str = "/apis/admissionregistration.k8s.io/v1/validatingadmissionpolicybindings";
    let hooks = Hooks::start().await;
    let dir = tempfile::tempdir().expect("a directory");
    let admission = with_manifests(dir.path());
    let write = |plugin: &str, kind: &str, field: &str, content: Value| {
        let mut object = json!({"apiVersion": "admissionregistration.k8s.io/v1", "kind": kind,
            "metadata": {"name": "a.static.k8s.io"}});
        object[field] = content;
        std::fs::write(dir.path().join(plugin).join(format!("{kind}.json")), object.to_string()).expect("written");
    };
    let rules = |resource: &str| json!([{"operations": ["CREATE"], "apiGroups": ["*"], "apiVersions": ["v1"], "resources": [resource]}]);
    let validate = |expression: &str| {
        let spec = json!({"matchConstraints": {"resourceRules": rules("validatingadmissionpolicybindings")},
            "validations": [{"expression": expression}]});
        write("ValidatingAdmissionPolicy", "ValidatingAdmissionPolicy", "spec", spec);
    };

    validate("false");
    let binding = json!({"policyName": "a.static.k8s.io", "validationActions": ["Deny"]});
    write("ValidatingAdmissionPolicy", "ValidatingAdmissionPolicyBinding", "spec", binding.clone());
    let mutation = json!({"patchType": "ApplyConfiguration", "applyConfiguration": {"expression": "Object{data: {'policy': 'yes'}}"}});
    let spec = json!({"matchConstraints": {"resourceRules": rules("configmaps")}, "reinvocationPolicy": "Never", "mutations": [mutation]});
    write("MutatingAdmissionPolicy", "MutatingAdmissionPolicy", "spec", spec);
    write(
        "MutatingAdmissionPolicy",
        "MutatingAdmissionPolicyBinding",
        "spec",
        json!({"policyName": "a.static.k8s.io"}),
    );
    let patient = |name: &str| {
        let mut hook = hook(name, json!(["CREATE"]), hooks.url(&format!("/{name}")));
        hook["timeoutSeconds"] = 30.into();
        hook
    };
    write("MutatingAdmissionWebhook", "MutatingWebhookConfiguration", "webhooks", json!([patient("first")]));
    let mut guard = patient("deny");
    guard["rules"] = rules("mutatingwebhookconfigurations");
    guard["objectSelector"] = json!({"matchLabels": {"denied": "yes"}});
    write("ValidatingAdmissionWebhook", "ValidatingWebhookConfiguration", "webhooks", json!([guard]));

    let cluster = Cluster::start_with("127.0.0.1:0", |config| {
        config.options.version = VersionChoice::Exactly(KubeVersion::NEWEST);
        config.access.admission = admission;
    })
    .await;
    let admin = cluster.admin();
    register(&admin, "Mutating", "0", json!([patient("second")])).await;
    let map = create(&admin, MAPS, "m").await.expect("a ConfigMap");
    assert_eq!(map["data"], json!({"k": "v", "policy": "yes", "first": "yes", "second": "yes"}));

    let post =
        async |path: &str, object: Value| call(&admin, Method::POST, path, &object).await.err().unwrap_or_default();
    let error = post(CONFIGURATIONS, json!({"metadata": {"name": "b", "labels": {"denied": "yes"}}})).await;
    assert!(error.contains("deny.example.com"), "{error}");
    let error = post(CONFIGURATIONS, json!({"metadata": {"name": "b.static.k8s.io"}})).await;
    assert!(error.starts_with("422") && error.contains("reserved for static manifest"), "{error}");
    let bind = async || post(BINDINGS, json!({"metadata": {"name": "b"}, "spec": binding})).await;
    assert!(bind().await.contains("ValidatingAdmissionPolicy 'a.static.k8s.io'"));

    validate("true");
    until("the reload", async || bind().await.is_empty()).await;

    let mut older = cluster.config.clone();
    older.options.version = VersionChoice::Exactly(KubeVersion::UNRECORDED);
    let store = coracle_store::Embedded::open(&dir.path().join("store"), Default::default()).expect("a store");
    let error = Server::new(older, Arc::new(store)).await.err().map(|error| error.to_string()).unwrap_or_default();
    assert!(error.contains("requires the ManifestBasedAdmissionControlConfig feature gate"), "{error}");
}

#[tokio::test]
async fn a_webhook_whose_calls_fail_is_a_problem_until_it_is_deleted() {
    let cluster = Cluster::start().await;
    let admin = cluster.admin();
    let dead = hook("recorded", json!(["CREATE"]), json!({"url": "https://127.0.0.1:1"}));
    register(&admin, "Validating", "recorded", json!([dead])).await;

    // The list is that of the process, which other tests share.
    let is_listed = async || {
        let found = admin.get_json("/coracle/problems").await.expect("the problems");
        found["all"]
            .as_array()
            .into_iter()
            .flatten()
            .any(|it| it["subject"] == "validatingwebhookconfiguration/recorded")
    };
    assert!(!is_listed().await, "it has not been called");

    for _ in 0..3 {
        create(&admin, MAPS, "a").await.expect_err("the webhook is dead");
    }
    assert!(is_listed().await);

    let path = "/apis/admissionregistration.k8s.io/v1/validatingwebhookconfigurations/recorded";
    call(&admin, Method::DELETE, path, &json!({})).await.expect("deleted");
    assert!(!is_listed().await);
}
