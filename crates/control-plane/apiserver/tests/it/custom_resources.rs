//! Tests of custom resources: conversion webhooks, defaulting of stored objects, names and CRD deletion.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use coracle_api_meta::UserInfo;
use coracle_client::{Body, Client, Transport, full_body};
use coracle_json::{Value, json};
use futures::FutureExt;
use futures::future::BoxFuture;
use http::{Method, Request, Response};
use http_body_util::BodyExt;
use hyper::body::Incoming;

use crate::common;
use crate::common::tls::TlsServer;
use crate::common::{Cluster, until};

const CRDS: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
const TIMEOUT: Duration = Duration::from_secs(20);

async fn call(client: &Client, method: Method, path: &str, body: &Value) -> Result<Value, (u16, String)> {
    let kind = if method == Method::PATCH { "application/merge-patch+json" } else { "application/json" };
    let body = if body.is_null() { Vec::new() } else { body.to_string().into_bytes() };
    match client.call(method, path, kind, body).await {
        Ok(bytes) => Ok(coracle_json::from_slice(&bytes).unwrap_or(Value::Null)),
        Err(error) => {
            Err(error.status().map_or((0, error.to_string()), |status| (status.code, status.message.clone())))
        }
    }
}

async fn get(client: &Client, path: &str) -> Result<Value, (u16, String)> {
    call(client, Method::GET, path, &Value::Null).await
}

/// `hostPort: a:1` in v1 is `host: a, port: 1` in v2.
fn convert(object: &Value, expected: &str) -> Value {
    let mut object = object.clone();
    object["apiVersion"] = expected.into();
    let fields = object.as_object_mut().expect("an object");
    if expected.ends_with("/v2") {
        let text = fields.shift_remove("hostPort").unwrap_or_default();
        let (host, port) = text.as_str().and_then(|text| text.split_once(':')).unwrap_or_default();
        fields.insert("host".to_owned(), host.into());
        fields.insert("port".to_owned(), port.into());
    } else {
        let text = |value: Option<Value>| value.and_then(|value| value.as_str().map(str::to_owned)).unwrap_or_default();
        let host = text(fields.shift_remove("host"));
        let port = text(fields.shift_remove("port"));
        fields.insert("hostPort".to_owned(), format!("{host}:{port}").into());
    }
    object
}

struct Converter {
    server: TlsServer,
    reviews: Arc<AtomicUsize>,
}

async fn handle(request: Request<Incoming>, reviews: Arc<AtomicUsize>) -> Response<Body> {
    reviews.fetch_add(1, Ordering::SeqCst);
    let path = request.uri().path().to_owned();
    let body = request.into_body().collect().await.expect("a body").to_bytes();
    let review: Value = coracle_json::from_slice(&body).expect("a review");
    let expected = review["request"]["desiredAPIVersion"].as_str().unwrap_or_default();
    let objects = review["request"]["objects"].as_array().cloned().unwrap_or_default();
    let mut converted: Vec<Value> = objects.iter().map(|object| convert(object, expected)).collect();
    let mut result = json!({"status": "Success"});
    match path.as_str() {
        "/fails" => result = json!({"status": "Failure", "message": "it cannot be done"}),
        "/renames" => converted.iter_mut().for_each(|object| object["metadata"]["name"] = "other".into()),
        "/loses" => converted.clear(),
        "/hangs" => std::future::pending::<()>().await,
        _ => converted.iter_mut().for_each(|object| object["metadata"]["labels"]["seen"] = "yes".into()),
    }
    let response = json!({"apiVersion": review["apiVersion"], "kind": "ConversionReview",
        "response": {"uid": review["request"]["uid"], "convertedObjects": converted, "result": result}});
    Response::new(full_body(response.to_string()))
}

impl Converter {
    async fn start() -> Self {
        let reviews = Arc::new(AtomicUsize::new(0));
        let counter = Arc::clone(&reviews);
        let handler = Arc::new(move |request: Request<Incoming>| {
            handle(request, Arc::clone(&counter)).boxed() as BoxFuture<'static, Response<Body>>
        });
        Self { server: TlsServer::start(&["localhost"], handler).await, reviews }
    }

    fn conversion(&self, path: &str) -> Value {
        let url = format!("https://localhost:{}{path}", self.server.address.port());
        json!({"strategy": "Webhook", "webhook": {"conversionReviewVersions": ["v1", "v1beta1"],
            "clientConfig": {"url": url, "caBundle": self.server.bundle}}})
    }

    fn count(&self) -> usize {
        self.reviews.swap(0, Ordering::SeqCst)
    }
}

fn version(name: &str, storage: bool, fields: &[&str]) -> Value {
    let properties: coracle_json::Map<String, Value> =
        fields.iter().map(|&field| (field.to_owned(), json!({"type": "string"}))).collect();
    json!({"name": name, "served": true, "storage": storage,
        "schema": {"openAPIV3Schema": {"type": "object", "properties": properties}}})
}

fn definition(plural: &str, kind: &str, versions: Value) -> Value {
    json!({"apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
        "metadata": {"name": format!("{plural}.stable.example.com")},
        "spec": {"group": "stable.example.com", "scope": "Namespaced", "names": {"plural": plural, "kind": kind}, "versions": versions}})
}

async fn make(client: &Client, definition: &Value) {
    call(client, Method::POST, CRDS, definition).await.expect("a CRD");
}

fn path(version: &str) -> String {
    format!("/apis/stable.example.com/{version}/namespaces/default/hosts")
}

async fn with_hosts(converter: &Converter, at: &str) -> (Cluster, Client) {
    let cluster = Cluster::start().await;
    let admin = cluster.admin();
    let versions = json!([version("v1", true, &["hostPort"]), version("v2", false, &["host", "port"])]);
    let mut hosts = definition("hosts", "Host", versions);
    hosts["spec"]["conversion"] = converter.conversion(at);
    make(&admin, &hosts).await;
    (cluster, admin)
}

fn host(version: &str, name: &str, fields: Value) -> Value {
    let mut object =
        json!({"apiVersion": format!("stable.example.com/{version}"), "kind": "Host", "metadata": {"name": name}});
    for (field, value) in fields.as_object().into_iter().flatten() {
        object[field] = value.clone();
    }
    object
}

#[tokio::test]
async fn objects_are_served_in_every_version() {
    let converter = Converter::start().await;
    let (_cluster, admin) = with_hosts(&converter, "/").await;
    call(&admin, Method::POST, &path("v1"), &host("v1", "a", json!({"hostPort": "h:1"}))).await.expect("created");
    assert_eq!(converter.count(), 0, "stored as it came");
    let second = call(&admin, Method::POST, &path("v2"), &host("v2", "b", json!({"host": "h", "port": "2"})))
        .await
        .expect("created");
    assert_eq!((&second["host"], &second["apiVersion"]), (&json!("h"), &json!("stable.example.com/v2")));
    assert_eq!(get(&admin, &format!("{}/b", path("v1"))).await.expect("b")["hostPort"], "h:2");
    let first = get(&admin, &format!("{}/a", path("v2"))).await.expect("a");
    assert_eq!(
        (&first["host"], &first["port"], &first["metadata"]["labels"]["seen"]),
        (&json!("h"), &json!("1"), &json!("yes"))
    );
    let list = get(&admin, &path("v2")).await.expect("a list");
    let ports: Vec<&str> =
        list["items"].as_array().into_iter().flatten().filter_map(|item| item["port"].as_str()).collect();
    assert_eq!(ports, ["1", "2"]);
    assert_eq!(list["apiVersion"], "stable.example.com/v2");
    // Conversion results are cached.
    converter.count();
    get(&admin, &path("v2")).await.expect("a list");
    assert_eq!(converter.count(), 0);
    // A GET of one object bypasses the cache: an update may follow, and the webhook may have changed.
    get(&admin, &format!("{}/a", path("v2"))).await.expect("a");
    assert_eq!(converter.count(), 1);
    let patched =
        call(&admin, Method::PATCH, &format!("{}/a", path("v2")), &json!({"port": "9"})).await.expect("patched");
    assert_eq!(patched["port"], "9");
    assert_eq!(get(&admin, &format!("{}/a", path("v1"))).await.expect("a")["hostPort"], "h:9");
    call(&admin, Method::DELETE, &format!("{}/a", path("v2")), &json!({})).await.expect("deleted");
    assert_eq!(get(&admin, &format!("{}/a", path("v1"))).await.expect_err("gone").0, 404);
}

#[tokio::test]
async fn managed_fields_keep_the_version_of_the_write() {
    let converter = Converter::start().await;
    let (_cluster, admin) = with_hosts(&converter, "/").await;
    let created = host("v1", "a", json!({"hostPort": "h:1"}));
    call(&admin, Method::POST, &format!("{}?fieldManager=one", path("v1")), &created).await.expect("created");
    let location = format!("{}/a?fieldManager=two", path("v2"));
    let applied = host("v2", "a", json!({"port": "2"})).to_string().into_bytes();
    let rejected = admin.call(Method::PATCH, &location, "application/apply-patch+yaml", applied).await;
    let reason = rejected.expect_err("a conflict").status().map(|status| status.message.clone());
    let expected = "Apply failed with 1 conflict: conflict with \"one\" using stable.example.com/v1: .hostPort";
    assert_eq!(reason.as_deref(), Some(expected));
    let patched = call(&admin, Method::PATCH, &location, &json!({"port": "2"})).await.expect("patched");
    let owners = patched["metadata"]["managedFields"].as_array().cloned().unwrap_or_default();
    let owners: Vec<(&Value, &Value)> = owners.iter().map(|owner| (&owner["manager"], &owner["fieldsV1"])).collect();
    assert_eq!(owners, [(&json!("two"), &json!({"f:port": {}}))]);
}

/// Starts a cluster whose `hosts` CRD has a field in v2 that v1 lacks.
async fn with_a_new_field() -> (Cluster, Client) {
    let cluster = Cluster::start().await;
    let admin = cluster.admin();
    let versions = json!([version("v1", false, &["a"]), version("v2", true, &["a", "b"])]);
    make(&admin, &definition("hosts", "Host", versions)).await;
    (cluster, admin)
}

#[tokio::test]
async fn apply_in_newer_version_covers_all_fields_of_the_manager() {
    let (_cluster, admin) = with_a_new_field().await;
    for (at, fields) in [("v1", json!({"a": "1"})), ("v2", json!({"a": "1", "b": "2"}))] {
        let applied = host(at, "h", fields).to_string().into_bytes();
        let location = format!("{}/h?fieldManager=m", path(at));
        admin.call(Method::PATCH, &location, "application/apply-patch+yaml", applied).await.expect("applied");
    }
    assert_eq!(get(&admin, &format!("{}/h", path("v2"))).await.expect("a host")["b"], "2");
}

#[tokio::test]
async fn a_label_that_is_applied_as_null_is_empty() {
    let (_cluster, admin) = with_a_new_field().await;
    let mut applied = host("v1", "h", json!({"a": "1"}));
    applied["metadata"]["labels"] = json!({"b": null});
    let location = format!("{}/h?fieldManager=m", path("v1"));
    let body = applied.to_string().into_bytes();
    admin.call(Method::PATCH, &location, "application/apply-patch+yaml", body).await.expect("applied");
    assert_eq!(get(&admin, &location).await.expect("a host")["metadata"]["labels"], json!({"b": ""}));
}

#[tokio::test]
async fn policies_for_one_version_preserve_fields_of_another() {
    let (_cluster, admin) = with_a_new_field().await;
    let rule = json!({"operations": ["CREATE"], "apiGroups": ["stable.example.com"], "apiVersions": ["v1"], "resources": ["hosts"]});
    let change = "Object{metadata: Object.metadata{labels: {'seen': 'yes'}}}";
    let mutation = json!({"patchType": "ApplyConfiguration", "applyConfiguration": {"expression": change}});
    let policy = json!({"metadata": {"name": "p"}, "spec": {"reinvocationPolicy": "Never", "failurePolicy": "Fail",
        "matchConstraints": {"resourceRules": [rule]}, "mutations": [mutation]}});
    let group = "/apis/admissionregistration.k8s.io/v1";
    call(&admin, Method::POST, &format!("{group}/mutatingadmissionpolicies"), &policy).await.expect("a policy");
    let binding = json!({"metadata": {"name": "b"}, "spec": {"policyName": "p"}});
    call(&admin, Method::POST, &format!("{group}/mutatingadmissionpolicybindings"), &binding).await.expect("a binding");
    let created = host("v2", "h", json!({"a": "1", "b": "2"}));
    let created = call(&admin, Method::POST, &path("v2"), &created).await.expect("created");
    assert_eq!((&created["metadata"]["labels"]["seen"], &created["b"]), (&json!("yes"), &json!("2")));
}

#[tokio::test]
async fn lists_are_converted_in_one_batch() {
    let converter = Converter::start().await;
    let (_cluster, admin) = with_hosts(&converter, "/").await;
    for number in 0..20 {
        let object = host("v1", &format!("h{number}"), json!({"hostPort": format!("h:{number}")}));
        call(&admin, Method::POST, &path("v1"), &object).await.expect("created");
    }
    assert_eq!(get(&admin, &path("v2")).await.expect("a list")["items"].as_array().map(Vec::len), Some(20));
    assert_eq!(converter.count(), 1);
}

async fn watch(client: &Client, version: &str) -> Body {
    let request = Request::get(format!("{}?watch=true", path(version))).body(bytes::Bytes::new()).expect("request");
    client.send(request).await.expect("a watch").into_body()
}

/// Reads the next `count` events of a watch.
async fn events(watch: &mut Body, count: usize) -> Vec<Value> {
    let mut seen = Vec::new();
    while seen.iter().filter(|byte| **byte == b'\n').count() < count {
        let frame =
            tokio::time::timeout(TIMEOUT, watch.frame()).await.expect("no timeout").expect("a frame").expect("good");
        seen.extend_from_slice(&frame.into_data().expect("data"));
    }
    seen.split(|byte| *byte == b'\n')
        .filter(|line| !line.is_empty())
        .map(|line| coracle_json::from_slice(line).expect("json"))
        .collect()
}

#[tokio::test]
async fn watches_return_the_requested_version() {
    let converter = Converter::start().await;
    let (_cluster, admin) = with_hosts(&converter, "/").await;
    let mut watch = watch(&admin, "v2").await;
    call(&admin, Method::POST, &path("v1"), &host("v1", "a", json!({"hostPort": "h:1"}))).await.expect("created");
    call(&admin, Method::DELETE, &format!("{}/a", path("v1")), &json!({})).await.expect("deleted");
    let events = events(&mut watch, 2).await;
    let output: Vec<String> = events
        .iter()
        .map(|event| format!("{} {} {}", event["type"], event["object"]["apiVersion"], event["object"]["port"]))
        .collect();
    assert_eq!(output, [r#""ADDED" "stable.example.com/v2" "1""#, r#""DELETED" "stable.example.com/v2" "1""#]);
    let version = |event: &Value| {
        event["object"]["metadata"]["resourceVersion"].as_str().and_then(|text| text.parse::<u64>().ok())
    };
    assert!(version(&events[1]) > version(&events[0]), "a deletion shows its own revision");
}

#[tokio::test]
async fn watches_end_when_their_crd_changes() {
    let cluster = Cluster::start().await;
    let admin = cluster.admin();
    make(&admin, &definition("hosts", "Host", json!([version("v1", true, &["hostPort"])]))).await;
    let mut watch = watch(&admin, "v1").await;
    let mut next = async || tokio::time::timeout(TIMEOUT, watch.frame()).await.expect("no timeout");
    let hosts = format!("{CRDS}/hosts.stable.example.com");
    let note = json!({"metadata": {"annotations": {"a": "b"}}});
    call(&admin, Method::PATCH, &hosts, &note).await.expect("annotated");
    call(&admin, Method::POST, &path("v1"), &host("v1", "a", json!({"hostPort": "h:1"}))).await.expect("created");
    assert!(next().await.is_some(), "annotations change nothing for a watch");
    let change = json!({"spec": {"versions": [version("v1", true, &["hostPort", "more"])]}});
    call(&admin, Method::PATCH, &hosts, &change).await.expect("changed");
    assert!(next().await.is_none());
}

#[tokio::test]
async fn storage_version_can_change() {
    let converter = Converter::start().await;
    let (cluster, admin) = with_hosts(&converter, "/").await;
    call(&admin, Method::POST, &path("v1"), &host("v1", "a", json!({"hostPort": "h:1"}))).await.expect("created");
    let change =
        json!({"spec": {"versions": [version("v1", false, &["hostPort"]), version("v2", true, &["host", "port"])]}});
    let changed =
        call(&admin, Method::PATCH, &format!("{CRDS}/hosts.stable.example.com"), &change).await.expect("changed");
    assert_eq!(changed["status"]["storedVersions"], json!(["v1", "v2"]));
    // The object is still stored in the previous storage version.
    assert_eq!(get(&admin, &format!("{}/a", path("v1"))).await.expect("a")["hostPort"], "h:1");
    assert_eq!(get(&admin, &format!("{}/a", path("v2"))).await.expect("a")["port"], "1");
    let stored = || {
        let entry = cluster.store.local_get(&coracle_store::Key::new("stable.example.com/hosts", "default/a"));
        coracle_json::from_slice::<Value>(&entry.expect("an entry").value).expect("json")["apiVersion"].clone()
    };
    assert_eq!(stored(), "stable.example.com/v1");
    // A no-op write rewrites it in the current storage version.
    call(&admin, Method::PATCH, &format!("{}/a", path("v1")), &json!({})).await.expect("patched");
    assert_eq!(stored(), "stable.example.com/v2");
}

#[tokio::test]
async fn reports_invalid_conversions() {
    let converter = Converter::start().await;
    let (_cluster, admin) = with_hosts(&converter, "/").await;
    call(&admin, Method::POST, &path("v1"), &host("v1", "a", json!({"hostPort": "h:1"}))).await.expect("created");
    let start = "conversion webhook for stable.example.com/v1, Kind=Host";
    for (at, reported) in [
        ("/fails", format!("{start} failed: it cannot be done")),
        ("/renames", format!("{start} returned invalid object: must have the same name: a != other")),
        ("/loses", format!("{start} returned 0 objects, expected 1")),
    ] {
        let change = json!({"spec": {"conversion": converter.conversion(at)}});
        call(&admin, Method::PATCH, &format!("{CRDS}/hosts.stable.example.com"), &change).await.expect("changed");
        assert_eq!(get(&admin, &format!("{}/a", path("v2"))).await.expect_err("rejected"), (500, reported));
    }
}

#[tokio::test]
async fn ignore_failure_policy_skips_unconvertible_params() {
    let converter = Converter::start().await;
    let (_cluster, admin) = with_hosts(&converter, "/fails").await;
    call(&admin, Method::POST, &path("v1"), &host("v1", "a", json!({"hostPort": "h:1"}))).await.expect("created");
    let admission = "/apis/admissionregistration.k8s.io/v1";
    let rule = json!({"operations": ["CREATE"], "apiGroups": [""], "apiVersions": ["v1"], "resources": ["configmaps"]});
    let policy = json!({"metadata": {"name": "p"}, "spec": {"failurePolicy": "Ignore",
        "matchConstraints": {"resourceRules": [rule]}, "validations": [{"expression": "false"}],
        "paramKind": {"apiVersion": "stable.example.com/v2", "kind": "Host"}}});
    call(&admin, Method::POST, &format!("{admission}/validatingadmissionpolicies"), &policy).await.expect("a policy");
    let binding = json!({"metadata": {"name": "b"}, "spec": {"policyName": "p", "validationActions": ["Deny"],
        "paramRef": {"name": "a", "namespace": "default", "parameterNotFoundAction": "Deny"}}});
    let bindings = format!("{admission}/validatingadmissionpolicybindings");
    call(&admin, Method::POST, &bindings, &binding).await.expect("a binding");
    let map = json!({"metadata": {"name": "m"}});
    call(&admin, Method::POST, "/api/v1/namespaces/default/configmaps", &map).await.expect("a ConfigMap");
}

#[tokio::test]
async fn slow_conversions_do_not_block_other_requests() {
    let converter = Converter::start().await;
    let (_cluster, admin) = with_hosts(&converter, "/hangs").await;
    let core = "/api/v1/namespaces/default";
    let quota = json!({"metadata": {"name": "q"}, "spec": {"hard": {"pods": "9"}}});
    call(&admin, Method::POST, &format!("{core}/resourcequotas"), &quota).await.expect("a quota");
    let at = path("v2");
    let host = host("v2", "a", json!({"host": "h", "port": "1"}));
    let others = async {
        until("the webhook is called", async || converter.reviews.load(Ordering::SeqCst) > 0).await;
        call(&admin, Method::POST, &format!("{core}/configmaps"), &json!({"metadata": {"name": "m"}})).await
    };
    tokio::select! {
        created = call(&admin, Method::POST, &at, &host) => panic!("{created:?}"),
        created = tokio::time::timeout(Duration::from_secs(10), others) => drop(created.expect("no timeout").expect("a ConfigMap")),
    }
}

#[tokio::test]
async fn defaults_apply_to_stored_objects() {
    let cluster = Cluster::start().await;
    let admin = cluster.admin();
    make(&admin, &definition("hosts", "Host", json!([version("v1", true, &["a", "b"])]))).await;
    call(&admin, Method::POST, &path("v1"), &host("v1", "x", json!({"a": "1", "b": "2"}))).await.expect("created");
    let mut versions = json!([version("v1", true, &["a", "c"])]);
    versions[0]["schema"]["openAPIV3Schema"]["properties"]["c"]["default"] = "3".into();
    let crd = format!("{CRDS}/hosts.stable.example.com");
    call(&admin, Method::PATCH, &crd, &json!({"spec": {"versions": versions}})).await.expect("changed");
    let found = get(&admin, &format!("{}/x", path("v1"))).await.expect("x");
    assert_eq!((&found["a"], found.get("b"), &found["c"]), (&json!("1"), None, &json!("3")));
    let list = get(&admin, &path("v1")).await.expect("a list");
    assert_eq!((&list["items"][0]["c"], &list["items"][0]["kind"]), (&json!("3"), &json!("Host")));
}

#[tokio::test]
async fn writes_follow_crd_changed_during_webhook_call() {
    let cluster = Cluster::start().await;
    let admin = cluster.admin();
    make(&admin, &definition("hosts", "Host", json!([version("v1", true, &["a"])]))).await;
    // Before allowing a request, the webhook adds a field to objects that is named after the subject of the request.
    let shared = admin.clone();
    let handler = Arc::new(move |request: Request<Incoming>| {
        let admin = shared.clone();
        let work = async move {
            let body = request.into_body().collect().await.expect("a body").to_bytes();
            let review: Value = coracle_json::from_slice(&body).expect("a review");
            let field = review["request"]["operation"].as_str().expect("an operation");
            let mut versions = json!([version("v1", true, &["a", field])]);
            versions[0]["schema"]["openAPIV3Schema"]["properties"][field]["default"] = "new".into();
            let crd = format!("{CRDS}/hosts.stable.example.com");
            call(&admin, Method::PATCH, &crd, &json!({"spec": {"versions": versions}})).await.expect("changed");
            let response = json!({"uid": review["request"]["uid"], "allowed": true});
            let reply = json!({"apiVersion": "admission.k8s.io/v1", "kind": "AdmissionReview", "response": response});
            Response::new(full_body(reply.to_string()))
        };
        work.boxed() as BoxFuture<'static, Response<Body>>
    });
    let server = TlsServer::start(&["localhost"], handler).await;
    let url = format!("https://localhost:{}/", server.address.port());
    let rule = json!({"operations": ["CREATE", "UPDATE"], "apiGroups": ["stable.example.com"], "apiVersions": ["v1"],
        "resources": ["hosts"]});
    let hook = json!({"name": "slow.example.com", "clientConfig": {"url": url, "caBundle": server.bundle}, "rules": [rule],
        "sideEffects": "None", "admissionReviewVersions": ["v1"], "timeoutSeconds": 20});
    let hooks = json!({"apiVersion": "admissionregistration.k8s.io/v1", "kind": "ValidatingWebhookConfiguration",
        "metadata": {"name": "slow"}, "webhooks": [hook]});
    let configurations = "/apis/admissionregistration.k8s.io/v1/validatingwebhookconfigurations";
    call(&admin, Method::POST, configurations, &hooks).await.expect("a configuration");
    call(&admin, Method::POST, &path("v1"), &host("v1", "x", json!({"a": "1"}))).await.expect("created");
    let one = format!("{}/x", path("v1"));
    let found = get(&admin, &one).await.expect("x");
    assert_eq!((&found["a"], &found["CREATE"]), (&json!("1"), &json!("new")));
    call(&admin, Method::PATCH, &one, &json!({"a": "2"})).await.expect("changed");
    let found = get(&admin, &one).await.expect("x");
    assert_eq!((&found["a"], found.get("CREATE"), &found["UPDATE"]), (&json!("2"), None, &json!("new")));
}

#[tokio::test]
async fn converted_objects_get_storage_version_defaults() {
    let cluster = Cluster::start().await;
    let admin = cluster.admin();
    let mut versions = json!([version("v1", true, &["a", "b"]), version("v2", false, &["a", "b"])]);
    versions[0]["schema"]["openAPIV3Schema"]["properties"]["b"]["default"] = "2".into();
    make(&admin, &definition("hosts", "Host", versions)).await;
    call(&admin, Method::POST, &path("v2"), &host("v2", "x", json!({"a": "1"}))).await.expect("created");
    for version in ["v1", "v2"] {
        assert_eq!(get(&admin, &format!("{}/x", path(version))).await.expect("x")["b"], "2", "{version}");
    }
}

#[tokio::test]
async fn new_objects_get_default_status() {
    let cluster = Cluster::start().await;
    let admin = cluster.admin();
    let mut versions = json!([version("v1", true, &["a"]), version("v2", false, &["a"])]);
    for version in versions.as_array_mut().into_iter().flatten() {
        let seen = json!({"type": "object", "default": {"seen": -1}, "properties": {"seen": {"type": "integer"}}});
        version["schema"]["openAPIV3Schema"]["properties"]["status"] = seen;
        version["subresources"] = json!({"status": {}});
    }
    make(&admin, &definition("hosts", "Host", versions)).await;
    for version in ["v1", "v2"] {
        let object = host(version, version, json!({"status": {"seen": 5}}));
        let created = call(&admin, Method::POST, &path(version), &object).await.expect("created");
        assert_eq!(created["status"], json!({"seen": -1}), "{version}");
        assert_eq!(
            get(&admin, &format!("{}/{version}", path("v1"))).await.expect("created")["status"],
            created["status"]
        );
    }
}

#[tokio::test]
async fn rejects_mismatched_kind() {
    let cluster = Cluster::start().await;
    let admin = cluster.admin();
    make(&admin, &definition("hosts", "Host", json!([version("v1", true, &["a"])]))).await;
    let mut object = host("v1", "x", json!({}));
    object["kind"] = "Guest".into();
    let reason = r#"Guest.stable.example.com "x" is invalid: kind: Invalid value: "Guest": must be Host"#;
    let rejected = call(&admin, Method::POST, &path("v1"), &object).await.expect_err("rejected");
    assert_eq!(rejected, (422, reason.to_owned()));
}

#[tokio::test]
async fn drops_managed_fields_of_removed_versions() {
    let cluster = Cluster::start().await;
    let admin = cluster.admin();
    make(&admin, &definition("hosts", "Host", json!([version("v1", true, &["a"]), version("v2", false, &["a"])])))
        .await;
    let owner = |version: &str| json!({"manager": version, "operation": "Update", "apiVersion": format!("stable.example.com/{version}"), "fieldsType": "FieldsV1", "fieldsV1": {"f:b": {}}});
    let mut object = host("v1", "x", json!({"a": "1"}));
    object["metadata"]["managedFields"] = json!([owner("v2"), owner("v9")]);
    let created = call(&admin, Method::POST, &path("v1"), &object).await.expect("created");
    let entries = created["metadata"]["managedFields"].as_array().expect("entries");
    let names: Vec<_> = entries.iter().filter_map(|entry| entry["manager"].as_str()).collect();
    assert!(names.contains(&"v2") && !names.contains(&"v9"), "{names:?}");
}

#[tokio::test]
async fn crds_with_invalid_ca_bundle_are_not_served() {
    let converter = Converter::start().await;
    let cluster = Cluster::start().await;
    let admin = cluster.admin();
    let conversion = |bundle: &str| {
        let mut conversion = converter.conversion("/");
        conversion["webhook"]["clientConfig"]["caBundle"] = bundle.into();
        conversion
    };
    let established = |definition: &Value| {
        let conditions = definition["status"]["conditions"].as_array().cloned().unwrap_or_default();
        let item = conditions.into_iter().find(|item| item["type"] == "Established").unwrap_or_default();
        (item["status"] == "True", item["reason"].as_str().unwrap_or_default().to_owned())
    };
    let mut hosts = definition("hosts", "Host", json!([version("v1", true, &["a"])]));
    hosts["spec"]["conversion"] = conversion("Cg==");
    let created = call(&admin, Method::POST, CRDS, &hosts).await.expect("a CRD");
    assert_eq!(established(&created), (false, "InvalidCABundle".to_owned()));
    let crd = format!("{CRDS}/hosts.stable.example.com");
    let patch = |bundle: &str| json!({"spec": {"conversion": conversion(bundle)}});
    let fixed = call(&admin, Method::PATCH, &crd, &patch(&converter.server.bundle)).await.expect("patched");
    assert_eq!(established(&fixed), (true, "InitialNamesAccepted".to_owned()));
    let (code, reason) = call(&admin, Method::PATCH, &crd, &patch("Cg==")).await.expect_err("rejected");
    assert!(code == 422 && reason.contains("caBundle: Invalid value"), "{code} {reason}");
}

#[tokio::test]
async fn crd_deletion_waits_for_its_objects() {
    let cluster = Cluster::start().await;
    let admin = cluster.admin();
    make(&admin, &definition("hosts", "Host", json!([version("v1", true, &["a"])]))).await;
    let mut kept = host("v1", "kept", json!({}));
    kept["metadata"]["finalizers"] = json!(["example.com/wait"]);
    for object in [kept, host("v1", "free", json!({}))] {
        call(&admin, Method::POST, &path("v1"), &object).await.expect("created");
    }
    let crd = format!("{CRDS}/hosts.stable.example.com");
    assert_eq!(get(&admin, &crd).await.expect("there")["metadata"]["finalizers"], Value::Null, "as it was sent");
    let marked = call(&admin, Method::DELETE, &crd, &json!({})).await.expect("marked");
    assert_eq!(marked["metadata"]["finalizers"], json!(["customresourcecleanup.apiextensions.k8s.io"]));
    assert_eq!(marked["metadata"]["generation"], 1);
    until("the free object stays", async || get(&admin, &format!("{}/free", path("v1"))).await.is_err()).await;
    let found = get(&admin, &crd).await.expect("still there");
    let conditions = found["status"]["conditions"].as_array().cloned().unwrap_or_default();
    let item = conditions.iter().find(|item| item["type"] == "Terminating").expect("a condition");
    assert_eq!((&item["status"], &item["reason"]), (&json!("True"), &json!("InstanceDeletionInProgress")));
    let rejected = call(&admin, Method::POST, &path("v1"), &host("v1", "late", json!({}))).await.expect_err("rejected");
    assert_eq!(rejected, (403, "hosts.stable.example.com \"late\" is forbidden: create not allowed while custom resource definition is terminating".to_owned()));
    let applied = host("v1", "late", json!({})).to_string().into_bytes();
    let location = format!("{}/late?fieldManager=one&dryRun=All", path("v1"));
    let error =
        admin.call(Method::PATCH, &location, "application/apply-patch+yaml", applied).await.expect_err("rejected");
    assert_eq!(error.status().map(|status| (status.code, status.message.clone())), Some(rejected));
    let free = json!({"metadata": {"finalizers": null}});
    call(&admin, Method::PATCH, &format!("{}/kept", path("v1")), &free).await.expect("freed");
    until("the CRD stays", async || get(&admin, &crd).await.is_err()).await;
}

#[tokio::test]
async fn crd_deletion_does_not_need_conversion_webhook() {
    let converter = Converter::start().await;
    let cluster = Cluster::start().await;
    let admin = cluster.admin();
    let versions = json!([version("v1", false, &["hostPort"]), version("v2", true, &["host", "port"])]);
    let mut hosts = definition("hosts", "Host", versions);
    hosts["spec"]["conversion"] = converter.conversion("/fails");
    make(&admin, &hosts).await;
    call(&admin, Method::POST, &path("v2"), &host("v2", "a", json!({"host": "h"}))).await.expect("created");
    let crd = format!("{CRDS}/hosts.stable.example.com");
    call(&admin, Method::DELETE, &crd, &json!({})).await.expect("marked");
    until("the CRD stays", async || get(&admin, &crd).await.is_err()).await;
}

#[tokio::test]
async fn recreated_crds_keep_their_objects() {
    let cluster = Cluster::start().await;
    let admin = cluster.admin();
    let tubs = "/apis/stable.example.com/v1/namespaces/default/tubs";
    let held = json!({"name": "held", "finalizers": ["example.com/wait"]});
    let first = format!("{CRDS}/hosts.stable.example.com");
    let second = format!("{CRDS}/tubs.stable.example.com");
    for (plural, kind, at, crd) in [("hosts", "Host", path("v1").as_str(), &first), ("tubs", "Tub", tubs, &second)] {
        make(&admin, &definition(plural, kind, json!([version("v1", true, &["a"])]))).await;
        let object = json!({"apiVersion": "stable.example.com/v1", "kind": kind, "metadata": held});
        call(&admin, Method::POST, at, &object).await.expect("created");
        call(&admin, Method::DELETE, crd, &json!({})).await.expect("marked");
        let is_marked = async || {
            let found = get(&admin, &format!("{at}/held")).await.expect("held");
            found["metadata"]["deletionTimestamp"].is_string()
        };
        until("the object is not deleted", is_marked).await;
    }
    let free = json!({"metadata": {"finalizers": null}});
    call(&admin, Method::PATCH, &first, &free).await.expect("given up");
    make(&admin, &definition("hosts", "Host", json!([version("v1", true, &["a"])]))).await;
    call(&admin, Method::POST, &path("v1"), &host("v1", "new", json!({}))).await.expect("created");
    // Any remaining cleanup for the first CRD would finish before the cleanup for the second.
    call(&admin, Method::PATCH, &format!("{tubs}/held"), &free).await.expect("freed");
    until("the second CRD stays", async || get(&admin, &second).await.is_err()).await;
    get(&admin, &format!("{}/new", path("v1"))).await.expect("still there");
    call(&admin, Method::DELETE, &first, &json!({})).await.expect("marked");
    call(&admin, Method::PATCH, &format!("{}/held", path("v1")), &free).await.expect("freed");
    until("the first CRD stays", async || get(&admin, &first).await.is_err()).await;
}

#[tokio::test]
async fn crds_with_other_finalizers_are_cleaned_up_once() {
    let cluster = Cluster::start().await;
    let admin = cluster.admin();
    let first = format!("{CRDS}/hosts.stable.example.com");
    let second = format!("{CRDS}/tubs.stable.example.com");
    let mut held = definition("hosts", "Host", json!([version("v1", true, &["a"])]));
    held["metadata"]["finalizers"] = json!(["example.com/wait"]);
    make(&admin, &held).await;
    make(&admin, &definition("tubs", "Tub", json!([version("v1", true, &["a"])]))).await;
    call(&admin, Method::DELETE, &first, &json!({})).await.expect("marked");
    let is_done =
        async || get(&admin, &first).await.expect("held")["metadata"]["finalizers"] == json!(["example.com/wait"]);
    until("the object is not cleaned up", is_done).await;
    let done = get(&admin, &first).await.expect("held");
    call(&admin, Method::DELETE, &second, &json!({})).await.expect("marked");
    until("the second CRD stays", async || get(&admin, &second).await.is_err()).await;
    assert_eq!(get(&admin, &first).await.expect("held"), done);
}

#[tokio::test]
async fn crds_that_fail_current_validation_can_be_deleted() {
    let cluster = Cluster::start().await;
    let admin = cluster.admin();
    make(&admin, &definition("hosts", "Host", json!([version("v1", true, &["a"])]))).await;
    let crd = format!("{CRDS}/hosts.stable.example.com");
    let mut stored = get(&admin, &crd).await.expect("a CRD");
    stored["spec"]["versions"][0]["selectableFields"] = json!([{"jsonPath": "no path"}]);
    let key = coracle_store::Key::new("apiextensions.k8s.io/customresourcedefinitions", "hosts.stable.example.com");
    let content = coracle_store::Content::plain(stored.to_string());
    let transaction = coracle_store::Transaction {
        writes: vec![coracle_store::Write::Put { key, content, ttl: None }],
        ..Default::default()
    };
    cluster.store.commit(transaction).await.expect("stored");
    call(&admin, Method::DELETE, &crd, &json!({})).await.expect("marked");
    until("the CRD stays", async || get(&admin, &crd).await.is_err()).await;
}

fn in_networking(plural: &str, kind: &str) -> Value {
    let mut crd = definition(plural, kind, json!([version("v1", true, &["a"]), version("v7", false, &["a"])]));
    crd["metadata"] = json!({"name": format!("{plural}.networking.k8s.io"),
        "annotations": {"api-approved.kubernetes.io": "unapproved, for a test"}});
    crd["spec"]["group"] = "networking.k8s.io".into();
    crd
}

#[tokio::test]
async fn crds_do_not_affect_built_in_resources() {
    let cluster = Cluster::start().await;
    let admin = cluster.admin();
    let policies = "/apis/networking.k8s.io/v1/namespaces/default/networkpolicies";
    let policy = json!({"apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": {"name": "a"},
        "spec": {"podSelector": {"matchLabels": {"a": "b"}}}});
    let created = call(&admin, Method::POST, policies, &policy).await.expect("created");
    make(&admin, &in_networking("networkpolicies", "NetworkPolicy")).await;
    assert_eq!(get(&admin, &format!("{policies}/a")).await, Ok(created.clone()));
    let mut first = in_networking("firsts", "First");
    first["spec"]["names"]["shortNames"] = json!(["seconds"]);
    make(&admin, &first).await;
    make(&admin, &in_networking("seconds", "Second")).await;
    // Its requested name conflicts, so the accepted name in its status is kept.
    let claim = json!({"status": {"acceptedNames": {"plural": "networkpolicies", "kind": "Second"},
        "conditions": [{"type": "Established", "status": "True"}]}});
    let second = format!("{CRDS}/seconds.networking.k8s.io");
    call(&admin, Method::PATCH, &format!("{second}/status"), &claim).await.expect("claimed");
    for crd in [format!("{CRDS}/networkpolicies.networking.k8s.io"), second] {
        call(&admin, Method::DELETE, &crd, &json!({})).await.expect("marked");
        until("the CRD stays", async || get(&admin, &crd).await.is_err()).await;
        assert_eq!(get(&admin, &format!("{policies}/a")).await, Ok(created.clone()));
    }
    let firsts = async |version: &str| {
        let group = format!("/apis/networking.k8s.io/{version}");
        let listed = get(&admin, &group).await.expect("a version")["resources"].to_string().contains("firsts");
        (listed, get(&admin, &format!("{group}/namespaces/default/firsts")).await.is_ok())
    };
    assert_eq!(firsts("v7").await, (true, true), "a version of its own");
    assert_eq!(firsts("v1").await, (false, false), "the version serves only built-in resources");
}

#[tokio::test]
async fn released_names_go_to_waiting_crd() {
    let cluster = Cluster::start().await;
    let admin = cluster.admin();
    make(&admin, &definition("hosts", "Host", json!([version("v1", true, &["a"])]))).await;
    make(&admin, &definition("others", "Host", json!([version("v1", true, &["a"])]))).await;
    let crd = format!("{CRDS}/others.stable.example.com");
    let condition = async |kind: &str| {
        let found = get(&admin, &crd).await.expect("a CRD");
        let conditions = found["status"]["conditions"].as_array().cloned().unwrap_or_default();
        let item = conditions.into_iter().find(|item| item["type"] == kind).unwrap_or_default();
        format!("{} {}", item["status"].as_str().unwrap_or_default(), item["reason"].as_str().unwrap_or_default())
    };
    assert_eq!(condition("NamesAccepted").await, "False ListKindConflict");
    assert_eq!(condition("Established").await, "False NotAccepted");
    let others = "/apis/stable.example.com/v1/namespaces/default/others";
    assert_eq!(get(&admin, others).await.expect_err("not served").0, 404);
    call(&admin, Method::DELETE, &format!("{CRDS}/hosts.stable.example.com"), &json!({})).await.expect("deleted");
    until("the name stays taken", async || condition("Established").await.starts_with("True")).await;
    get(&admin, others).await.expect("served");
}

#[tokio::test]
async fn contested_names_go_to_exactly_one_crd() {
    let cluster = Cluster::start().await;
    let admin = cluster.admin();
    let create = async |plural: &str| {
        let crd = definition(plural, "Host", json!([version("v1", true, &["a"])]));
        let created = call(&admin, Method::POST, CRDS, &crd).await.expect("a CRD");
        let conditions = created["status"]["conditions"].as_array().cloned().unwrap_or_default();
        conditions.iter().any(|item| item["type"] == "NamesAccepted" && item["status"] == "True")
    };
    let (first, second) = tokio::join!(create("hosts"), create("others"));
    assert!(first != second, "{first} {second}");
}

#[tokio::test]
async fn metadata_and_embedded_object_errors_skip_cel_rules() {
    let cluster = Cluster::start().await;
    let admin = cluster.admin();
    let inner =
        json!({"type": "object", "x-kubernetes-embedded-resource": true, "x-kubernetes-preserve-unknown-fields": true});
    let schema = json!({"type": "object", "x-kubernetes-validations": [{"rule": "!has(self.inner)"}],
        "properties": {"inner": inner, "spec": {"type": "object", "properties": {"count": {"type": "integer"}}}}});
    let version = json!({"name": "v1", "served": true, "storage": true, "schema": {"openAPIV3Schema": schema},
        "subresources": {"scale": {"specReplicasPath": ".spec.count", "statusReplicasPath": ".status.count"}}});
    make(&admin, &definition("hosts", "Host", json!([version]))).await;
    until("the resource is served", async || get(&admin, &path("v1")).await.is_ok()).await;
    let message =
        async |object: Value| call(&admin, Method::POST, &path("v1"), &object).await.expect_err("a rejection").1;
    let unchecked = "<nil>: Invalid value: null: some validation rules were not checked because the object was invalid; correct the existing errors to complete validation]";
    let nameless = json!({"apiVersion": "stable.example.com/v1", "kind": "Host", "metadata": {}});
    let expected =
        "Host.stable.example.com \"\" is invalid: [metadata.name: Required value: name or generateName is required, ";
    assert_eq!(message(nameless).await, format!("{expected}{unchecked}"));
    let expected = "Host.stable.example.com \"a\" is invalid: [inner.kind: Required value, ";
    let kindless = host("v1", "a", json!({"inner": {"apiVersion": "v1"}}));
    assert_eq!(message(kindless).await, format!("{expected}{unchecked}"));
    let expected =
        "Host.stable.example.com \"a\" is invalid: .spec.count: Invalid value: -1: should be a non-negative integer";
    assert_eq!(message(host("v1", "a", json!({"spec": {"count": -1}}))).await, expected);
}

#[tokio::test]
async fn scale_requires_numeric_replicas() {
    let cluster = Cluster::start().await;
    let admin = cluster.admin();
    let with = |name: &str, kind: &str| {
        let spec = json!({"type": "object", "properties": {"count": {"type": kind}}});
        json!({"name": name, "served": true, "storage": name == "v1",
            "schema": {"openAPIV3Schema": {"type": "object", "properties": {"spec": spec}}}})
    };
    let mut first = with("v1", "integer");
    first["subresources"] =
        json!({"scale": {"specReplicasPath": ".spec.count", "statusReplicasPath": ".status.count"}});
    make(&admin, &definition("hosts", "Host", json!([first, with("v2", "string")]))).await;
    until("the resource is served", async || get(&admin, &path("v2")).await.is_ok()).await;
    for (name, fields) in [("a", json!({})), ("b", json!({"spec": {"count": "x"}}))] {
        call(&admin, Method::POST, &path("v2"), &host("v2", name, fields)).await.expect("created");
    }
    let scale = |name: &str| format!("{}/{name}/scale", path("v1"));
    let patch = async |name: &str, patch: Value| call(&admin, Method::PATCH, &scale(name), &patch).await;
    let empty = "the spec replicas field \".spec.count\" cannot be empty".to_owned();
    assert_eq!(patch("a", json!({})).await, Err((400, empty)));
    let (code, message) = get(&admin, &scale("b")).await.expect_err("no number");
    assert!(code == 500 && message.ends_with(".spec.count accessor error: x is of the type string, expected int64"));
    assert_eq!(patch("a", json!({"spec": {"replicas": 3}})).await.expect("scaled")["spec"]["replicas"], 3);
}

#[tokio::test]
async fn protobuf_is_unsupported_and_deprecated_versions_name_a_replacement() {
    let cluster = Cluster::start().await;
    let admin = cluster.admin();
    let mut old = version("v1beta1", false, &[]);
    old["deprecated"] = true.into();
    make(&admin, &definition("hosts", "Host", json!([version("v1", true, &[]), version("v2alpha1", false, &[]), old])))
        .await;
    until("the resource is served", async || get(&admin, &path("v1")).await.is_ok()).await;
    let transport = cluster.server.in_process(UserInfo::authenticated("admin", &["system:masters"]));
    let list = async |version: &str, accept: &str| {
        let request = Request::get(path(version)).header("accept", accept).body(bytes::Bytes::new()).expect("request");
        let response = transport.send(request).await.expect("sent");
        let text = |name: &str| response.headers().get(name).and_then(|value| value.to_str().ok()).map(str::to_owned);
        (response.status().as_u16(), text("content-type").unwrap_or_default(), text("warning").unwrap_or_default())
    };
    let protobuf = "application/vnd.kubernetes.protobuf";
    for created in 0..2 {
        assert_eq!(list("v1", protobuf).await.0, 406, "with {created} objects");
        let both = list("v1", &format!("{protobuf},application/json")).await;
        assert_eq!((both.0, &*both.1), (200, "application/json"));
        let host = host("v1", &format!("a{created}"), json!({}));
        call(&admin, Method::POST, &path("v1"), &host).await.expect("created");
    }
    let warned = list("v1beta1", "*/*").await.2;
    assert_eq!(warned, r#"299 - "stable.example.com/v1beta1 Host is deprecated; use stable.example.com/v1 Host""#);
}

#[tokio::test]
async fn openapi_has_no_dangling_references() {
    let cluster = Cluster::start().await;
    let admin = cluster.admin();
    let mut scaled = version("v1", true, &[]);
    scaled["subresources"] =
        json!({"scale": {"specReplicasPath": ".spec.count", "statusReplicasPath": ".status.count"}});
    make(&admin, &definition("hosts", "Host", json!([scaled]))).await;
    let document =
        common::found("the document", async || get(&admin, "/openapi/v3/apis/stable.example.com/v1").await.ok()).await;
    let text = document.to_string();
    let names: Vec<&str> =
        text.split("\"#/components/schemas/").skip(1).filter_map(|rest| rest.split('"').next()).collect();
    assert!(names.contains(&"io.k8s.api.autoscaling.v1.Scale"));
    for name in names {
        assert!(document["components"]["schemas"][name].is_object(), "{name}");
    }
}

#[tokio::test]
async fn rejects_too_deeply_nested_replicas_path() {
    let cluster = Cluster::start().await;
    let admin = cluster.admin();
    let mut scaled = version("v1", true, &[]);
    scaled["subresources"] =
        json!({"scale": {"specReplicasPath": ".spec".repeat(30_000), "statusReplicasPath": ".status.count"}});
    make(&admin, &definition("hosts", "Host", json!([scaled]))).await;
    call(&admin, Method::POST, &path("v1"), &host("v1", "a", json!({}))).await.expect("created");
    let response =
        call(&admin, Method::PATCH, &format!("{}/a/scale", path("v1")), &json!({"spec": {"replicas": 1}})).await;
    assert_eq!(response, Err((400, "the object is nested deeper than 100 levels".to_owned())));
}

#[tokio::test]
async fn scales_cluster_scoped_resources() {
    let cluster = Cluster::start().await;
    let admin = cluster.admin();
    let mut scaled = version("v1", true, &[]);
    scaled["schema"]["openAPIV3Schema"]["x-kubernetes-preserve-unknown-fields"] = true.into();
    scaled["subresources"] =
        json!({"scale": {"specReplicasPath": ".spec.count", "statusReplicasPath": ".status.count"}});
    let mut hosts = definition("hosts", "Host", json!([scaled]));
    hosts["spec"]["scope"] = "Cluster".into();
    make(&admin, &hosts).await;
    let all = "/apis/stable.example.com/v1/hosts";
    call(&admin, Method::POST, all, &host("v1", "a", json!({}))).await.expect("created");
    let scale = call(&admin, Method::PATCH, &format!("{all}/a/scale"), &json!({"spec": {"replicas": 2}}))
        .await
        .expect("scaled");
    assert_eq!((&scale["spec"]["replicas"], scale["metadata"].get("namespace")), (&json!(2), None));
}

#[tokio::test]
async fn default_expansion_is_bounded() {
    let cluster = Cluster::start().await;
    let admin = cluster.admin();
    // The defaults expand to a million strings of 100 kB.
    let mut inner = json!({"type": "string", "default": "x".repeat(100_000)});
    for _ in 0..3 {
        inner = json!({"type": "array", "default": vec![json!({}); 100], "items": {"type": "object", "properties": {"a": inner}}});
    }
    let mut only = version("v1", true, &[]);
    only["schema"]["openAPIV3Schema"]["properties"]["a"] = inner;
    make(&admin, &definition("hosts", "Host", json!([only]))).await;
    let created = call(&admin, Method::POST, &path("v1"), &host("v1", "a", json!({}))).await;
    assert_eq!(created.err(), Some((500, "etcdserver: request is too large".to_owned())));
}

/// Creates a `hosts` CRD that preserves unknown fields, with two versions and a conversion webhook.
async fn open_hosts(admin: &Client, converter: &Converter) {
    let open = |name: &str| {
        json!({"name": name, "served": true, "storage": name == "v1",
            "schema": {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": true}}})
    };
    let mut hosts = definition("hosts", "Host", json!([open("v1"), open("v2")]));
    hosts["spec"]["conversion"] = converter.conversion("/convert");
    make(admin, &hosts).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn all_stored_objects_fit_in_one_conversion() {
    let cluster = Cluster::start().await;
    let converter = Converter::start().await;
    let admin = cluster.admin();
    open_hosts(&admin, &converter).await;
    let deep = (0..94).fold(json!(1), |inner, _| json!({"a": inner}));
    let many = json!(vec![0; 110_000]);
    let long = json!("x".repeat(1_700_000));
    for (name, spec) in [("a", &deep), ("b", &many), ("c", &many), ("d", &long), ("e", &long)] {
        call(&admin, Method::POST, &path("v1"), &host("v1", name, json!({"spec": spec}))).await.expect(name);
    }
    let listed = get(&admin, &path("v2")).await.expect("converted");
    assert_eq!((listed["items"].as_array().map(Vec::len), converter.count()), (Some(5), 1));
}

#[tokio::test(flavor = "multi_thread")]
async fn rejects_objects_that_could_not_be_written_back() {
    let cluster = Cluster::start().await;
    let converter = Converter::start().await;
    let admin = cluster.admin();
    open_hosts(&admin, &converter).await;
    let create =
        async |name, spec| call(&admin, Method::POST, &path("v1"), &host("v1", name, json!({"spec": spec}))).await;
    let deep = |levels| (0..levels).fold(json!(1), |inner, _| json!({"a": inner}));
    let created = create("deep", deep(94)).await.expect("created");
    call(&admin, Method::PUT, &format!("{}/deep", path("v1")), &created).await.expect("sent back");
    let rejected = create("deeper", deep(95)).await;
    assert_eq!(rejected.err(), Some((400, "the object is nested deeper than 100 levels".to_owned())));
    create("many", json!({"a": vec![0; 110_000]})).await.expect("created");
    let more = json!({"spec": {"b": vec![0; 110_000]}});
    let rejected = call(&admin, Method::PATCH, &format!("{}/many", path("v1")), &more).await;
    assert_eq!(rejected.err(), Some((400, "the object holds more than 200000 values".to_owned())));
}
