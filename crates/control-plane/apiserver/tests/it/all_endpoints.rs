//! Calls every endpoint anonymously, as an unauthorized user and with invalid bodies. Each must return a Status and
//! never panic.

use bytes::Bytes;
use coracle_api_meta::UserInfo;
use coracle_api_types::catalogue::{CATALOGUE, Resource, Subresource};
use coracle_client::Transport;
use coracle_json::{Value, json};
use http::{Method, Request};
use http_body_util::BodyExt;

use crate::common::{Cluster, until};

/// Protobuf with a field that is longer than its message.
const TRUNCATED_PROTOBUF: &[u8] = b"k8s\0\x12\x04\x0a\x82\x10x";
const CHANGES: &[&str] = &["get", "patch", "update"];

/// A custom resource, which is served as the built-in ones are.
static CUSTOM: Resource = Resource {
    group: "example.com",
    version: "v1",
    plural: "walks",
    kind: "Walk",
    singular: "walk",
    short_names: &[],
    categories: &[],
    namespaced: true,
    verbs: &["create", "delete", "deletecollection", "get", "list", "patch", "update", "watch"],
    subresources: &[
        Subresource { name: "status", kind: "Walk", kind_group_version: "", verbs: CHANGES },
        Subresource { name: "scale", kind: "Scale", kind_group_version: "autoscaling/v1", verbs: CHANGES },
    ],
    is_stable: true,
};

/// Starts a server that serves [`rows`].
async fn start() -> Cluster {
    let cluster = Cluster::start().await;
    let admin = cluster.admin();
    let schema = json!({"type": "object", "x-kubernetes-preserve-unknown-fields": true});
    let scale = json!({"specReplicasPath": ".spec.replicas", "statusReplicasPath": ".status.replicas"});
    let version = json!({"name": CUSTOM.version, "served": true, "storage": true,
        "schema": {"openAPIV3Schema": schema}, "subresources": {"status": {}, "scale": scale}});
    let definition = json!({"apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
        "metadata": {"name": "walks.example.com"},
        "spec": {"group": CUSTOM.group, "scope": "Namespaced", "names": {"plural": CUSTOM.plural, "kind": CUSTOM.kind},
            "versions": [version]}});
    let definitions = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
    let body = definition.to_string().into_bytes();
    admin.call(Method::POST, definitions, "application/json", body).await.expect("a CRD");
    let walks = format!("{}/{}", CUSTOM.gvr().root_path(), CUSTOM.plural);
    until("the resource is served", async || admin.call(Method::GET, &walks, "", Vec::new()).await.is_ok()).await;
    cluster
}

fn rows() -> impl Iterator<Item = &'static Resource> {
    CATALOGUE.iter().chain([&CUSTOM]).filter(|row| row.is_served_by_default(Default::default()))
}

async fn send(transport: &dyn Transport, method: &str, path: &str, kind: &str, body: Bytes) -> (u16, Value) {
    let request = Request::builder().method(method).uri(path).header("content-type", kind).body(body).expect("request");
    let response = transport.send(request).await.expect("sent");
    let code = response.status().as_u16();
    let bytes = response.into_body().collect().await.expect("body").to_bytes();
    (code, coracle_json::from_slice(&bytes).unwrap_or_default())
}

/// Asserts that the request was rejected with a Status in upstream's format.
#[track_caller]
fn assert_rejected(code: u16, status: &Value, what: &str) {
    assert!((400..500).contains(&code), "{what}: {code} {status}");
    let shape = ["kind", "apiVersion", "status"].map(|field| status[field].as_str().unwrap_or_default());
    assert_eq!(shape, ["Status", "v1", "Failure"], "{what}: {code} {status}");
    let is_reported =
        ["reason", "message"].iter().all(|field| status[*field].as_str().is_some_and(|text| !text.is_empty()));
    assert!(is_reported && status["metadata"].is_object() && status["code"] == code, "{what}: {code} {status}");
}

/// Returns the method and path of every endpoint of the resource, except watches.
fn endpoints(row: &Resource) -> Vec<(&'static str, String)> {
    let root = row.gvr().root_path();
    let scope = if row.namespaced { "/namespaces/default" } else { "" };
    let all = format!("{root}{scope}/{}", row.plural);
    let mut endpoints = Vec::new();
    let mut add = |verbs: &[&str], one: &str, many: &str| {
        for verb in verbs {
            endpoints.push(match *verb {
                "get" => ("GET", one.to_owned()),
                "list" => ("GET", many.to_owned()),
                "create" => ("POST", many.to_owned()),
                "update" => ("PUT", one.to_owned()),
                "patch" => ("PATCH", one.to_owned()),
                "delete" => ("DELETE", one.to_owned()),
                "deletecollection" => ("DELETE", many.to_owned()),
                _ => continue,
            });
        }
    };
    add(row.verbs, &format!("{all}/x"), &all);
    for sub in row.subresources {
        let path = format!("{all}/x/{}", sub.name);
        add(sub.verbs, &path, &path);
    }
    endpoints
}

fn served() -> impl Iterator<Item = (&'static str, String)> {
    rows().flat_map(endpoints)
}

fn is_public(path: &str) -> bool {
    path.contains("/selfsubject")
}

#[tokio::test]
async fn rejects_anonymous_and_unauthorized_users() {
    let cluster = start().await;
    for user in [UserInfo::anonymous(), UserInfo::authenticated("eve", &[])] {
        let transport = cluster.server.in_process(user.clone());
        for (method, path) in served().filter(|(_, path)| !is_public(path)) {
            let (code, status) = send(&transport, method, &path, "application/json", Bytes::from_static(b"{}")).await;
            assert_rejected(code, &status, &format!("{method} {path} as {}", user.username));
            assert_eq!((code, &status["reason"]), (403, &"Forbidden".into()), "{method} {path}");
        }
    }
}

#[tokio::test]
async fn rejects_malformed_bodies() {
    let cluster = start().await;
    let admin = cluster.server.in_process(UserInfo::authenticated("admin", &["system:masters"]));
    let deep = Bytes::from("[".repeat(200_000));
    let deep_yaml = Bytes::from("a: [".repeat(50_000));
    let bomb = (1..12).fold("a0: &a0 [x]\n".to_owned(), |bomb, level| {
        format!("{bomb}a{level}: &a{level} [{}]\n", vec![format!("*a{}", level - 1); 9].join(","))
    });
    let bomb = Bytes::from(bomb);
    let bodies = [
        ("application/json", Bytes::from_static(b"{\"kind\":")),
        ("application/json", Bytes::from_static(b"null")),
        ("application/json", Bytes::from_static(b"[1]")),
        ("application/json", deep.clone()),
        ("application/yaml", deep_yaml.clone()),
        ("application/yaml", bomb.clone()),
        ("application/vnd.kubernetes.protobuf", Bytes::from_static(b"k8s\0\xff\xff\xff\xff\xff")),
        ("application/merge-patch+json", deep.clone()),
        ("application/strategic-merge-patch+json", Bytes::from_static(b"{\"metadata\":7,\"spec\":[]}")),
        ("application/json-patch+json", Bytes::from_static(b"[{\"op\":\"add\",\"path\":\"/x/y/z\",\"value\":1}]")),
        ("application/apply-patch+yaml", Bytes::from_static(b"\xff\xfe\0")),
        ("application/apply-patch+yaml", deep_yaml),
        ("application/apply-patch+yaml", bomb),
        ("application/json", Bytes::from(vec![b' '; 4 << 20])),
        ("image/png", Bytes::from_static(b"x")),
        ("application/cbor", Bytes::from_static(b"\xd9\xd9\xf7\x9f\x9f\x9f")),
        ("application/apply-patch+cbor", Bytes::from_static(b"\xd9\xd9\xf7\xbf")),
        ("application/vnd.kubernetes.protobuf", Bytes::from_static(TRUNCATED_PROTOBUF)),
        ("application/json-patch+json", patch_of(10_001)),
    ];
    for (method, path) in served().filter(|(method, _)| matches!(*method, "POST" | "PUT" | "PATCH")) {
        // Without a field manager, an apply is rejected before its body is read.
        let path = format!("{path}?fieldManager=walk");
        for (kind, body) in &bodies {
            let (code, status) = send(&admin, method, &path, kind, body.clone()).await;
            assert_rejected(code, &status, &format!("{method} {path} with {kind} ({} bytes)", body.len()));
        }
    }
}

#[tokio::test]
async fn rejects_malformed_delete_bodies() {
    let cluster = start().await;
    let admin = cluster.server.in_process(UserInfo::authenticated("admin", &["system:masters"]));
    let bodies = [
        ("application/json", Bytes::from_static(b"{\"kind\":")),
        ("application/json", Bytes::from_static(b"{\"dryRun\":\"All\"}")),
        ("application/json", Bytes::from("[".repeat(200_000))),
        ("application/json", Bytes::from(vec![b' '; 4 << 20])),
        ("application/merge-patch+json", Bytes::from_static(b"{}")),
        ("application/vnd.kubernetes.protobuf", Bytes::from_static(TRUNCATED_PROTOBUF)),
    ];
    for (method, path) in served().filter(|(method, _)| *method == "DELETE") {
        for (kind, body) in &bodies {
            let (code, status) = send(&admin, method, &path, kind, body.clone()).await;
            assert_rejected(code, &status, &format!("{method} {path} with {kind} ({} bytes)", body.len()));
        }
    }
}

fn patch_of(operations: usize) -> Bytes {
    let all = vec![r#"{"op":"remove","path":"/x"}"#; operations].join(",");
    format!("[{all}]").into()
}

#[tokio::test]
async fn rejects_invalid_patches() {
    let cluster = start().await;
    let admin = cluster.server.in_process(UserInfo::authenticated("admin", &["system:masters"]));
    let copies = |to: &dyn Fn(usize) -> String| {
        let copy = |number| json!({"op": "copy", "from": "/metadata", "path": to(number)});
        Bytes::from(Value::from_iter((0..200).map(copy)).to_string())
    };
    let patches = [
        ("application/json-patch+json", copies(&|number| format!("/metadata/{number}"))),
        ("application/json-patch+json", copies(&|_| "/metadata/labels".to_owned())),
        ("application/json-patch+json", Bytes::from_static(b"[{\"op\":\"replace\",\"path\":\"\",\"value\":[1]}]")),
        ("application/json-patch+json", patch_of(10_001)),
        ("application/merge-patch+json", Bytes::from_static(b"{\"metadata\":7}")),
        ("application/strategic-merge-patch+json", Bytes::from_static(b"{\"metadata\":7,\"spec\":[]}")),
        ("application/apply-patch+yaml", Bytes::from_static(b"{\"metadata\":7}")),
    ];
    for (root, plural) in [("/api/v1", "configmaps"), ("/apis/example.com/v1", "walks")] {
        let all = format!("{root}/namespaces/default/{plural}");
        let kind = if plural == "walks" { "Walk" } else { "ConfigMap" };
        let version = root.trim_start_matches("/apis/").trim_start_matches("/api/");
        let object = json!({"apiVersion": version, "kind": kind, "metadata": {"name": "x"}}).to_string();
        assert_eq!(send(&admin, "POST", &all, "application/json", object.into()).await.0, 201);
        for (kind, patch) in &patches {
            let path = format!("{all}/x?fieldManager=walk");
            let (code, status) = send(&admin, "PATCH", &path, kind, patch.clone()).await;
            assert_rejected(code, &status, &format!("{plural} with {kind} ({} bytes)", patch.len()));
        }
    }
}

#[tokio::test]
async fn rejects_invalid_watches() {
    let cluster = start().await;
    let admin = cluster.server.in_process(UserInfo::authenticated("admin", &["system:masters"]));
    let many: Vec<String> = (0..2000).map(|number| format!("a{number}")).collect();
    let options = [
        "timeoutSeconds=soon".to_owned(),
        "resourceVersion=x".to_owned(),
        "resourceVersion=-1".to_owned(),
        "resourceVersionMatch=Exact".to_owned(),
        "sendInitialEvents=false".to_owned(),
        "labelSelector=%28".to_owned(),
        "fieldSelector=no.such.field%3Db".to_owned(),
        format!("labelSelector={}", many.join(",")),
        format!("labelSelector={}", "%21".repeat(5000)),
        format!("fieldSelector={}", "%5C".repeat(5000)),
    ];
    for row in rows().filter(|row| row.verbs.contains(&"watch")) {
        let path = format!("{}/{}", row.gvr().root_path(), row.plural);
        for option in &options {
            let (code, status) = send(&admin, "GET", &format!("{path}?watch=1&{option}"), "", Bytes::new()).await;
            assert_rejected(code, &status, &format!("{path} {option:.60}"));
        }
    }
}

#[tokio::test]
async fn anonymous_users_see_only_health_and_version() {
    let cluster = Cluster::start().await;
    let anonymous = cluster.server.in_process(UserInfo::anonymous());
    let open = ["/healthz", "/livez", "/readyz", "/version"];
    let closed = [
        "/",
        "/api",
        "/api/v1",
        "/apis",
        "/apis/apps/v1",
        "/.well-known/openid-configuration",
        "/debug/api_priority_and_fairness/dump_queues",
        "/debug/pprof/",
        "/flagz",
        "/healthz/ping",
        "/logs",
        "/metrics",
        "/metrics/slis",
        "/nothing",
        "/openapi/v2",
        "/openapi/v3",
        "/openid/v1/jwks",
        "/statusz",
    ];
    for path in open {
        assert_eq!(send(&anonymous, "GET", path, "", Bytes::new()).await.0, 200, "{path}");
    }
    for path in closed {
        for method in ["GET", "POST", "DELETE"] {
            let (code, status) = send(&anonymous, method, path, "application/json", Bytes::from_static(b"{}")).await;
            assert_eq!((code, &status["reason"]), (403, &"Forbidden".into()), "{method} {path}: {status}");
        }
    }
}

/// Returns the method and path pairs for the methods that each endpoint's path does not serve.
fn not_served() -> Vec<(&'static str, String)> {
    let mut by_path = std::collections::BTreeMap::<String, Vec<&str>>::new();
    for (method, path) in served() {
        by_path.entry(path).or_default().push(method);
    }
    let wrong = |(path, supported): (String, Vec<&str>)| {
        let others =
            ["GET", "POST", "PUT", "PATCH", "DELETE"].into_iter().filter(move |method| !supported.contains(method));
        others.map(move |method| (method, path.clone())).collect::<Vec<_>>()
    };
    by_path.into_iter().flat_map(wrong).collect()
}

#[tokio::test]
async fn rejects_unsupported_methods() {
    let cluster = start().await;
    let admin = cluster.server.in_process(UserInfo::authenticated("admin", &["system:masters"]));
    for (method, path) in not_served() {
        // Proxy endpoints accept every method.
        if path.ends_with("/proxy") {
            continue;
        }
        let (code, status) = send(&admin, method, &path, "application/json", Bytes::from_static(b"{}")).await;
        // A PATCH of a collection is rejected for its content type first.
        let rejected = matches!(code, 404 | 405) || (method == "PATCH" && code == 415);
        assert!(rejected, "{method} {path}: {code} {status}");
        assert_rejected(code, &status, &format!("{method} {path}"));
    }
    for path in ["/api", "/api/v1", "/apis/apps/v1", "/version"] {
        for method in ["POST", "PUT", "PATCH", "DELETE"] {
            let (code, status) = send(&admin, method, path, "application/json", Bytes::from_static(b"{}")).await;
            assert_rejected(code, &status, &format!("{method} {path}"));
            assert_eq!((code, &status["details"]), (405, &json!({})), "{method} {path}");
        }
    }
}

#[tokio::test]
async fn rejects_truncated_bodies() {
    let cluster = start().await;
    let admin = cluster.server.in_process(UserInfo::authenticated("admin", &["system:masters"]));
    let binding = json!({"apiVersion": "rbac.authorization.k8s.io/v1", "kind": "ClusterRoleBinding",
        "metadata": {"name": "viewer"}, "subjects": [{"kind": "User", "name": "viewer", "apiGroup": "rbac.authorization.k8s.io"}],
        "roleRef": {"kind": "ClusterRole", "name": "cluster-admin", "apiGroup": "rbac.authorization.k8s.io"}});
    let path = "/apis/rbac.authorization.k8s.io/v1/clusterrolebindings";
    assert_eq!(send(&admin, "POST", path, "application/json", binding.to_string().into()).await.0, 201);
    for (method, path) in served().filter(|(method, _)| *method != "GET") {
        let start = http_body::Frame::data(Bytes::from_static(b"{\"kind\": \"x\", \"metadata\""));
        let pieces = [Ok(start), Err(coracle_client::BoxError::from("the connection is gone"))];
        let body = http_body_util::StreamBody::new(futures::stream::iter(pieces));
        let kind = if method == "PATCH" { "application/merge-patch+json" } else { "application/json" };
        let request = Request::builder().method(method).uri(&path).header("content-type", kind);
        let request = request.header("authorization", "Bearer viewer-token").body(body.boxed_unsync());
        let response = cluster.server.handle(request.expect("request")).await;
        let code = response.status().as_u16();
        let bytes = response.into_body().collect().await.expect("body").to_bytes();
        let status: Value = coracle_json::from_slice(&bytes).unwrap_or_default();
        assert_rejected(code, &status, &format!("{method} {path}"));
    }
}

#[tokio::test]
async fn responds_to_unusual_paths_and_queries() {
    let cluster = Cluster::start().await;
    let admin = cluster.server.in_process(UserInfo::authenticated("admin", &["system:masters"]));
    let paths = [
        "/",
        "/api",
        "/api/",
        "/api/v1",
        "/apis",
        "/apis/apps",
        "/apis/apps/v1",
        "/version",
        "/healthz",
        "/livez?verbose",
        "/readyz/ping",
        "/metrics",
        "/openapi/v2",
        "/openapi/v3",
        "/openapi/v3/api/v1",
        "/openid/v1/jwks",
        "/.well-known/openid-configuration",
        "//api//v1",
        "/api/v1/namespaces/%2e%2e/pods",
        "/api/v1/%00",
        "/api/v1/pods/%ff/log",
        "/api/v1/pods?limit=-1",
        "/api/v1/pods?limit=99999999999999999999",
        "/api/v1/pods?continue=x",
        "/api/v1/pods?continue=e30",
        "/api/v1/pods?labelSelector=%28",
        "/api/v1/pods?fieldSelector=%3D",
        "/api/v1/pods?resourceVersion=-1",
        "/api/v1/pods?resourceVersion=x&resourceVersionMatch=Exact",
        "/api/v1/pods?resourceVersionMatch=Exact",
        "/api/v1/pods?sendInitialEvents=true",
        "/api/v1/pods?watch=1&sendInitialEvents=true",
        "/api/v1/componentstatuses",
        "/api/v1/namespaces/default/services/kubernetes:https/proxy/",
        "/api/v1/nodes/none/proxy/x",
        "/api/v1/watch/nothing",
    ];
    for path in paths {
        let (code, status) = send(&admin, "GET", path, "", Bytes::new()).await;
        assert!(code < 500 || code == 503, "{path}: {code}");
        if path.starts_with("/api/v1/") && (400..500).contains(&code) {
            assert_rejected(code, &status, path);
        }
    }
    let (code, _) = send(&admin, "BREW", "/api/v1/pods", "", Bytes::new()).await;
    assert!((400..500).contains(&code));
}
