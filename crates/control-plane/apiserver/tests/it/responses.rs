//! Tests that responses match upstream's wording and format.

use bytes::Bytes;
use coracle_api_meta::UserInfo;
use coracle_client::Transport;
use coracle_json::{Value, json};
use http::{HeaderMap, Request};
use http_body_util::BodyExt;

use crate::common;
use crate::common::{Cluster, default_account};

const CONFIG_MAPS: &str = "/api/v1/namespaces/default/configmaps";
const DEPLOYMENTS: &str = "/apis/apps/v1/namespaces/default/deployments";
const MERGE: &str = "application/merge-patch+json";
const APPLY: &str = "application/apply-patch+yaml";

struct TestResponse {
    code: u16,
    headers: HeaderMap,
    text: String,
}

impl TestResponse {
    fn json(&self) -> Value {
        coracle_json::from_str(&self.text).unwrap_or_default()
    }

    fn message(&self) -> String {
        self.json()["message"].as_str().unwrap_or_default().to_owned()
    }

    fn content_type(&self) -> &str {
        self.headers["content-type"].to_str().expect("text")
    }
}

struct Admin(Box<dyn Transport>);

impl Admin {
    fn of(cluster: &Cluster) -> Self {
        Self(Box::new(cluster.server.in_process(UserInfo::authenticated("admin", &["system:masters"]))))
    }

    async fn send(&self, request: http::request::Builder, body: Bytes) -> TestResponse {
        let response = self.0.send(request.body(body).expect("request")).await.expect("sent");
        let code = response.status().as_u16();
        let headers = response.headers().clone();
        let bytes = response.into_body().collect().await.expect("body").to_bytes();
        TestResponse { code, headers, text: String::from_utf8_lossy(&bytes).into_owned() }
    }

    async fn get(&self, path: &str, accept: &str) -> TestResponse {
        self.send(Request::get(path).header("accept", accept), Bytes::new()).await
    }

    async fn write(&self, method: &str, path: &str, kind: &str, body: Value) -> TestResponse {
        let request = Request::builder().method(method).uri(path).header("content-type", kind);
        self.send(request, body.to_string().into()).await
    }

    async fn post(&self, path: &str, body: Value) -> TestResponse {
        self.write("POST", path, "application/json", body).await
    }
}

#[tokio::test]
async fn curl_gets_indented_discovery_and_errors() {
    let cluster = Cluster::start().await;
    let admin = Admin::of(&cluster);
    let aggregated = "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList";
    let paths = ["/", "/version", "/api", "/api/v1", "/apis", "/apis/apps", "/api/v1/nodes/missing"];

    for (path, accept) in paths.map(|path| (path, "*/*")).into_iter().chain([("/apis", aggregated)]) {
        for (agent, query, expected) in
            [("curl/8", "", true), ("curl/8", "pretty=false", false), ("go", "", false), ("go", "pretty=1", true)]
        {
            let request = Request::get(format!("{path}?{query}")).header("user-agent", agent).header("accept", accept);
            let response = admin.send(request, Bytes::new()).await;
            assert_eq!(response.text.starts_with("{\n  \""), expected, "{path} {agent} {query}");
        }
    }
}

#[tokio::test]
async fn errors_use_the_accepted_encoding() {
    let cluster = Cluster::start().await;
    let admin = Admin::of(&cluster);
    let missing = format!("{CONFIG_MAPS}/nope");
    let yaml = admin.get(&missing, "application/yaml").await;
    assert_eq!((yaml.code, yaml.content_type()), (404, "application/yaml"));
    assert!(yaml.text.starts_with("apiVersion: v1\ncode: 404\n"), "{}", yaml.text);
    let protobuf = admin.get(&missing, "application/vnd.kubernetes.protobuf").await;
    assert_eq!(protobuf.content_type(), "application/vnd.kubernetes.protobuf");
    let html = admin.get(CONFIG_MAPS, "text/html").await;
    let offered = "application/json, application/yaml, application/vnd.kubernetes.protobuf";
    assert_eq!(
        (html.code, html.message()),
        (406, format!("406: Not Acceptable\n\nAvailable representations: {offered}"))
    );
    assert_eq!(admin.get("/apis/apps/v1", "text/html").await.code, 406);
    assert_eq!(admin.get("/apis/apps/v1", "application/yaml").await.content_type(), "application/yaml");
}

#[tokio::test]
async fn unacceptable_media_type_prevents_the_write() {
    let cluster = Cluster::start().await;
    let admin = Admin::of(&cluster);
    let write = async |method: &str, path: &str, accept: &str, body: Value| {
        let request = Request::builder().method(method).uri(path).header("accept", accept);
        admin.send(request.header("content-type", "application/json"), body.to_string().into()).await
    };
    let map = json!({"metadata": {"name": "a"}});
    let object = format!("{CONFIG_MAPS}/a");
    assert_eq!(write("POST", CONFIG_MAPS, "text/html", map.clone()).await.code, 406);
    assert_eq!(admin.get(&object, "").await.code, 404);
    assert_eq!(admin.post(CONFIG_MAPS, map).await.code, 201);
    for path in [&*object, CONFIG_MAPS] {
        assert_eq!(write("DELETE", path, "text/html", json!({})).await.code, 406);
        assert_eq!(admin.get(&object, "").await.code, 200, "{path}");
    }
    for path in [&*object, CONFIG_MAPS] {
        let deleted = write("DELETE", path, "application/yaml", json!({})).await;
        assert_eq!((deleted.code, deleted.content_type()), (200, "application/yaml"), "{path}");
    }
}

#[tokio::test]
async fn unknown_paths_return_404() {
    let cluster = Cluster::start().await;
    let admin = Admin::of(&cluster);
    for path in ["/nope", "/apis/nope", "/apis/nope/v1"] {
        let response = admin.get(path, "*/*").await;
        assert_eq!((response.code, response.text.as_str()), (404, "404 page not found\n"), "{path}");
    }
    for path in ["/apis/apps/v2", "/api/v1/nope", "/api/v1/namespaces/default/bindings/a"] {
        let response = admin.get(path, "*/*").await;
        assert_eq!((response.code, response.json()["reason"].as_str()), (404, Some("NotFound")), "{path}");
    }
}

#[tokio::test]
async fn scale_tracks_field_managers_of_replicas() {
    let cluster = Cluster::start().await;
    let admin = Admin::of(&cluster);
    let created = json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "web"}, "spec": {
        "selector": {"matchLabels": {"app": "a"}}, "template": {"metadata": {"labels": {"app": "a"}},
            "spec": {"containers": [{"name": "a", "image": "nginx"}]}}}});
    assert_eq!(admin.post(DEPLOYMENTS, created).await.code, 201);
    let scale = format!("{DEPLOYMENTS}/web/scale");
    let wrong = admin.write("PATCH", &scale, MERGE, json!({"spec": {"replicas": "x"}})).await;
    assert_eq!((wrong.code, wrong.json()["reason"].as_str()), (422, Some("Invalid")), "{}", wrong.text);
    let by_hand = format!("{scale}?fieldManager=hand");
    assert_eq!(admin.write("PATCH", &by_hand, MERGE, json!({"spec": {"replicas": 4}})).await.code, 200);
    let table = admin.get(&scale, "application/json;as=Table;v=v1;g=meta.k8s.io").await.json();
    assert_eq!(table["columnDefinitions"][1]["name"], "Desired");
    assert_eq!(table["rows"][0]["cells"].as_array().expect("cells")[..3], [json!("web"), json!(4), json!(0)]);
    let five = json!({"kind": "Scale", "apiVersion": "autoscaling/v1", "spec": {"replicas": 5}});
    let rejected = admin.write("PATCH", &format!("{scale}?fieldManager=m"), APPLY, five.clone()).await;
    assert_eq!(rejected.code, 409);
    let expected = "Apply failed with 1 conflict: conflict with \"hand\" with subresource \"scale\" using autoscaling/v1: .spec.replicas";
    assert_eq!(rejected.message(), expected);
    let forced = admin.write("PATCH", &format!("{scale}?fieldManager=m&force=true"), APPLY, five).await;
    assert_eq!((forced.code, &forced.json()["spec"]["replicas"]), (200, &json!(5)), "{}", forced.text);
    let seven = json!({"kind": "Deployment", "apiVersion": "apps/v1", "spec": {"replicas": 7}});
    let rejected = admin.write("PATCH", &format!("{DEPLOYMENTS}/web?fieldManager=q"), APPLY, seven).await;
    let expected = "Apply failed with 1 conflict: conflict with \"m\" with subresource \"scale\": .spec.replicas";
    assert_eq!((rejected.code, rejected.message().as_str()), (409, expected));
}

#[tokio::test]
async fn local_access_reviews_are_limited_to_their_namespace() {
    let cluster = Cluster::start().await;
    let admin = Admin::of(&cluster);
    let path = "/apis/authorization.k8s.io/v1/namespaces/default/localsubjectaccessreviews";
    for (request, message) in [
        (
            json!({"resourceAttributes": {"verb": "get", "resource": "pods"}}),
            "spec.resourceAttributes.namespace: Invalid value: \"\": must match metadata.namespace",
        ),
        (
            json!({"nonResourceAttributes": {"verb": "get", "path": "/"}}),
            "spec.nonResourceAttributes: Invalid value: {\"Path\":\"/\",\"Verb\":\"get\"}: disallowed on this kind of request",
        ),
    ] {
        let mut spec = request;
        spec["user"] = "x".into();
        let response = admin.post(path, json!({"spec": spec})).await;
        assert_eq!(
            (response.code, response.message()),
            (422, format!(".authorization.k8s.io \"\" is invalid: {message}"))
        );
    }
}

#[tokio::test]
async fn access_reviews_validate_selectors() {
    let cluster = Cluster::start().await;
    let admin = Admin::of(&cluster);
    let path = "/apis/authorization.k8s.io/v1/subjectaccessreviews";
    let submit = |attributes: Value, metadata: Value| {
        let mut attributes = attributes;
        (attributes["verb"], attributes["resource"]) = ("list".into(), "pods".into());
        json!({"metadata": metadata, "spec": {"user": "x", "resourceAttributes": attributes}})
    };
    let term = |operator: &str, values: Value| json!([{"key": "a", "operator": operator, "values": values}]);
    for (attributes, metadata, message) in [
        (
            json!({"fieldSelector": {}}),
            json!({}),
            "spec.resourceAttributes.fieldSelector.requirements: Required value: when spec.resourceAttributes.fieldSelector is specified, requirements or rawSelector is required",
        ),
        (
            json!({"labelSelector": {"rawSelector": "a=b", "requirements": term("In", json!(["b"]))}}),
            json!({}),
            "spec.resourceAttributes.labelSelector.rawSelector: Invalid value: \"a=b\": may not specified at the same time as requirements",
        ),
        (
            json!({"labelSelector": {"requirements": term("In", json!([]))}}),
            json!({}),
            "spec.resourceAttributes.labelSelector.requirements[0].values: Required value: must be specified when `operator` is 'In' or 'NotIn'",
        ),
        (json!({}), json!({"name": "a"}), "metadata: Invalid value: {\"name\":\"a\"}: must be empty"),
    ] {
        let response = admin.post(path, submit(attributes, metadata)).await;
        assert_eq!(
            (response.code, response.message()),
            (422, format!(".authorization.k8s.io \"\" is invalid: {message}"))
        );
    }
    // Unknown operators from later versions do not narrow the selector.
    let later = submit(json!({"fieldSelector": {"requirements": term("Near", json!(["b"]))}}), json!({}));
    assert_eq!(admin.post(path, later).await.code, 201);
}

#[tokio::test]
async fn cross_namespace_collections_are_read_only() {
    let cluster = Cluster::start().await;
    let admin = Admin::of(&cluster);
    assert_eq!(admin.post(CONFIG_MAPS, json!({"metadata": {"name": "a"}})).await.code, 201);
    for method in ["DELETE", "POST", "PUT", "PATCH"] {
        let rejected = admin.write(method, "/api/v1/configmaps", MERGE, json!({})).await;
        let message = "the server does not allow this method on the requested resource";
        assert_eq!((rejected.code, &*rejected.message()), (405, message), "{method}");
    }
    assert_eq!(admin.get(&format!("{CONFIG_MAPS}/a"), "").await.code, 200);
    let class = "/apis/scheduling.k8s.io/v1/priorityclasses/system-node-critical";
    let rejected = admin.write("DELETE", class, "application/json", json!({})).await;
    assert!(rejected.code == 403 && rejected.message().ends_with("cannot be deleted"), "{}", rejected.text);
}

#[tokio::test]
async fn enabled_beta_versions_serve_the_same_objects() {
    let served = ["resource.k8s.io/v1beta1=true".to_owned(), "resource.k8s.io/v1beta2=true".to_owned()];
    let served = coracle_apiserver::RuntimeConfig::parse(&served).expect("versions");
    let cluster = Cluster::start_with("127.0.0.1:0", |config| config.options.runtime_config = served).await;
    let admin = Admin::of(&cluster);
    let path = |version: &str| format!("/apis/resource.k8s.io/{version}/namespaces/default/resourceclaims");
    let requests = json!([{"name": "r", "deviceClassName": "gpu"}]);
    let claim = json!({"metadata": {"name": "c"}, "spec": {"devices": {"requests": requests}}});
    let created = admin.post(&path("v1beta1"), claim).await;
    assert_eq!(created.code, 201, "{}", created.text);
    for (version, location) in [("v1", "exactly"), ("v1beta2", "exactly"), ("v1beta1", "")] {
        let read = admin.get(&format!("{}/c", path(version)), "").await.json();
        assert_eq!(read["apiVersion"], format!("resource.k8s.io/{version}"));
        let request = &read["spec"]["devices"]["requests"][0];
        let inner = if location.is_empty() { request } else { &request[location] };
        assert_eq!((&inner["deviceClassName"], &inner["count"]), (&json!("gpu"), &json!(1)), "{version}: {read}");
        let label = json!({"metadata": {"labels": {"by": version}}});
        let changed = admin.write("PATCH", &format!("{}/c", path(version)), MERGE, label).await;
        assert_eq!(changed.code, 200, "{version}: {}", changed.text);
    }
}

#[tokio::test]
async fn node_proxy_does_not_loop_back_to_the_server() {
    let cluster = Cluster::start().await;
    let admin = Admin::of(&cluster);
    for (name, addresses) in [("here", json!(["127.0.0.1"])), ("both", json!(["169.254.1.1", "::1"]))] {
        let list: Vec<Value> = addresses
            .as_array()
            .into_iter()
            .flatten()
            .map(|address| json!({"type": "InternalIP", "address": address}))
            .collect();
        let node = json!({"metadata": {"name": name}, "status": {"addresses": list}});
        assert_eq!(admin.post("/api/v1/nodes", node).await.code, 201);
        let rejected = admin.get(&format!("/api/v1/nodes/{name}/proxy/api/v1/secrets"), "").await;
        assert_eq!((rejected.code, &*rejected.message()), (400, "address not allowed"), "{name}");
    }
}

#[tokio::test]
async fn recreates_required_system_objects() {
    let cluster = Cluster::start().await;
    let admin = Admin::of(&cluster);
    let needed = [
        "/api/v1/namespaces/default/services/kubernetes",
        "/api/v1/namespaces/kube-system/configmaps/extension-apiserver-authentication",
        "/apis/apiregistration.k8s.io/v1/apiservices/v1.apps",
        "/apis/flowcontrol.apiserver.k8s.io/v1/flowschemas/exempt",
        "/apis/rbac.authorization.k8s.io/v1/clusterroles/system:kube-scheduler",
        "/apis/rbac.authorization.k8s.io/v1/clusterrolebindings/system:discovery",
        "/apis/rbac.authorization.k8s.io/v1/namespaces/kube-system/roles/extension-apiserver-authentication-reader",
    ];
    for path in needed {
        assert_eq!(admin.write("DELETE", path, "application/json", json!({})).await.code, 200, "{path}");
    }
    for path in needed {
        common::until(path, async || admin.get(path, "").await.code == 200).await;
    }
}

#[tokio::test]
async fn discovery_supports_etags() {
    let cluster = Cluster::start().await;
    let admin = Admin::of(&cluster);
    let accept = "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList";
    let first = admin.get("/apis", accept).await;
    let tag = first.headers["etag"].clone();
    let control = first.headers["cache-control"].clone();
    assert_eq!((first.code, control.as_bytes()), (200, &b"public"[..]));
    let again = Request::get("/apis").header("accept", accept).header("if-none-match", tag);
    let again = admin.send(again, Bytes::new()).await;
    assert_eq!((again.code, &*again.text, again.headers.get("content-type")), (304, "", None));
    let old = admin.get("/openapi/v3/apis/apps/v1?hash=old", "application/json").await;
    let location = old.headers["location"].to_str().expect("text").to_owned();
    assert!(old.code == 301 && location.starts_with("/openapi/v3/apis/apps/v1?hash="), "{} {location}", old.code);
    assert_eq!(admin.get(&location, "application/json").await.code, 200);
    for (path, version) in [("/openapi/v2", "v2"), ("/openapi/v3/apis/apps/v1", "v3")] {
        let accept = format!("application/com.github.proto-openapi.spec.{version}@v1.0+protobuf");
        let response = admin.get(path, &accept).await;
        let reported = response.headers["content-type"].to_str().expect("text").to_owned();
        assert_eq!((response.code, reported), (200, accept.replace('@', ".")));
        assert_eq!(admin.get(path, "text/plain").await.code, 406, "{path}");
        let json = admin.get(path, "text/plain;q=0.1,*/*;q=0.2").await;
        assert_eq!((json.code, &json.headers["content-type"]), (200, &"application/json".parse().expect("a value")));
    }
}

#[tokio::test]
async fn service_account_keys_are_cacheable() {
    let cluster = Cluster::start().await;
    let admin = Admin::of(&cluster);
    for (path, content_type) in
        [("/.well-known/openid-configuration", "application/json"), ("/openid/v1/jwks", "application/jwk-set+json")]
    {
        let response = admin.get(path, "").await;
        assert_eq!((response.code, response.content_type()), (200, content_type));
        assert_eq!(response.headers["cache-control"], "public, max-age=3600", "{path}");
    }
}

#[tokio::test]
async fn servers_maintain_identity_leases() {
    let cluster = Cluster::start().await;
    let admin = Admin::of(&cluster);
    let leases = "/apis/coordination.k8s.io/v1/namespaces/kube-system/leases";
    let identity_leases = format!("{leases}?labelSelector=apiserver.kubernetes.io/identity=kube-apiserver");
    common::until("a Lease", async || {
        admin.get(&identity_leases, "").await.json()["items"].as_array().is_some_and(|item| item.len() == 1)
    })
    .await;
    // Without a duration, a Lease has expired when it is first seen.
    let old = json!({"metadata": {"name": "old", "labels": {"apiserver.kubernetes.io/identity": "kube-apiserver"}},
        "spec": {"holderIdentity": "old", "renewTime": "2026-02-09T03:00:00.000000Z"}});
    assert_eq!(admin.post(leases, old).await.code, 201);
    let lease = admin.get(&identity_leases, "").await.json()["items"][0].clone();
    let name = lease["metadata"]["name"].as_str().expect("a name").to_owned();
    assert!(name.starts_with("apiserver-") && name.len() == 36, "{name}");
    let path = format!("{leases}/{name}");
    assert_eq!(admin.write("DELETE", &path, "application/json", json!({})).await.code, 200);
    common::until("the Lease is back", async || admin.get(&path, "").await.code == 200).await;
    common::until("the old one is gone", async || admin.get(&format!("{leases}/old"), "").await.code == 404).await;
}

#[tokio::test]
async fn applies_kind_specific_patch_and_cel_rules() {
    let cluster = Cluster::start().await;
    let admin = Admin::of(&cluster);
    let budgets = "/apis/policy/v1/namespaces/default/poddisruptionbudgets";
    let budget = json!({"metadata": {"name": "b"}, "spec": {"selector": {"matchLabels": {"a": "b", "k": "l"}}}});
    assert_eq!(admin.post(budgets, budget).await.code, 201);
    let change = json!({"spec": {"selector": {"matchLabels": {"a": "b"}}}});
    let path = format!("{budgets}/b");
    let changed = admin.write("PATCH", &path, "application/strategic-merge-patch+json", change).await;
    assert_eq!(changed.json()["spec"]["selector"], json!({"matchLabels": {"a": "b"}}), "selectors are replaced");
    let class = |expression: &str| json!({"metadata": {"generateName": "c"}, "spec": {"selectors": [{"cel": {"expression": expression}}]}});
    let classes = "/apis/resource.k8s.io/v1/deviceclasses";
    for good in [
        "device.driver == 'x' && device.attributes['x'].model == 'a'",
        "cel.bind(x, device.attributes['x'], x.on && x.size > 3)",
        "device.capacity['x'].memory.compareTo(quantity('1Gi')) >= 0",
    ] {
        let created = admin.post(classes, class(good)).await;
        assert_eq!(created.code, 201, "{good}: {}", created.text);
    }
    for bad in ["device.driver == 'x' &&", "1", "device.foo"] {
        let rejected = admin.post(classes, class(bad)).await;
        let location = "spec.selectors[0].cel.expression: Invalid value";
        assert!(rejected.code == 422 && rejected.message().contains(location), "{bad}: {}", rejected.text);
    }
}

#[tokio::test]
async fn update_reverted_by_admission_is_a_no_op() {
    let cluster = Cluster::start().await;
    let admin = Admin::of(&cluster);
    let pods = "/api/v1/namespaces/default/pods";
    default_account(&cluster.admin(), "default").await;
    let pod = json!({"metadata": {"name": "p"}, "spec": {"containers": [{"name": "a", "image": "nginx"}]}});
    let created = admin.post(pods, pod).await;
    assert_eq!(created.code, 201, "{}", created.text);
    let same = admin.write("PATCH", &format!("{pods}/p"), MERGE, json!({"spec": {"tolerations": []}})).await;
    let version = |response: &TestResponse| response.json()["metadata"]["resourceVersion"].clone();
    assert_eq!((same.code, version(&same)), (200, version(&created)), "{}", same.text);
}

#[tokio::test]
async fn yaml_decoding_matches_upstream() {
    let cluster = Cluster::start().await;
    let admin = Admin::of(&cluster);
    let path = "/api/v1/namespaces/default/configmaps";
    let send = async |text: &str| {
        let request = Request::post(path).header("content-type", "application/yaml");
        admin.send(request, Bytes::copy_from_slice(text.as_bytes())).await
    };
    let created = send("metadata: {name: a}\ndata:\n  on: 'x'\n  0x10: tRue\n---\nkind: Other\n").await;
    assert_eq!((created.code, &created.json()["data"]), (201, &json!({"16": "tRue", "true": "x"})), "{}", created.text);
    let rejected = send("metadata:\n  name: b: c\n").await;
    let message = "the object provided is unrecognized (must be of type ConfigMap): yaml: line 2: mapping values are not allowed in this context (6d657461646174613a0a20206e616d653a20623a20630a)";
    assert_eq!((rejected.code, rejected.message().as_str()), (400, message));
}

#[tokio::test]
async fn services_must_request_what_the_cluster_supports() {
    let cluster = Cluster::start().await;
    let admin = Admin::of(&cluster);
    for (spec, message) in [
        (
            json!({"clusterIPs": ["10.96.0.9"]}),
            "spec.clusterIPs: Invalid value: [\"10.96.0.9\"]: must be empty when `clusterIP` is not specified",
        ),
        (
            json!({"ipFamilyPolicy": "RequireDualStack"}),
            "spec.ipFamilyPolicy: Invalid value: \"RequireDualStack\": this cluster is not configured for dual-stack services",
        ),
        (
            json!({"clusterIP": "None", "selector": {"a": "b"}, "ipFamilies": ["IPv6"]}),
            "spec.ipFamilies[0]: Invalid value: \"IPv6\": not configured on this cluster",
        ),
        (
            json!({"clusterIP": "fd00::1"}),
            "spec.clusterIPs[0]: Invalid value: [\"fd00::1\"]: IPv6 is not configured on this cluster",
        ),
    ] {
        let mut spec = spec;
        spec["ports"] = json!([{"port": 80}]);
        let service = json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "a"}, "spec": spec});
        let response = admin.post("/api/v1/namespaces/default/services", service).await;
        assert_eq!((response.code, response.message()), (422, format!("Service \"a\" is invalid: {message}")));
    }
    let spec = json!({"clusterIP": "None", "ports": [{"port": 80}]});
    let service = json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "a"}, "spec": spec});
    let created = admin.post("/api/v1/namespaces/default/services", service).await;
    assert_eq!(created.json()["spec"]["ipFamilies"], json!(["IPv4", "IPv6"]), "its endpoints belong to another owner");
}

#[tokio::test]
async fn updates_deduplicate_owner_references() {
    let cluster = Cluster::start().await;
    let admin = Admin::of(&cluster);
    let map = |owners: Value| json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "a", "ownerReferences": owners}});
    assert_eq!(admin.post(CONFIG_MAPS, map(json!([]))).await.code, 201);
    let owner = json!({"apiVersion": "v1", "kind": "Node", "name": "n", "uid": "u"});
    let twice = map(json!([owner, owner]));
    let response = admin.write("PUT", &format!("{CONFIG_MAPS}/a"), "application/json", twice).await;
    assert_eq!(response.json()["metadata"]["ownerReferences"], json!([owner]));
    let warning = response.headers["warning"].to_str().expect("text");
    assert!(warning.contains("duplicate UID(s) observed: u"), "{warning}");
}

#[tokio::test]
async fn warns_about_mismatched_tls_key() {
    use base64::{Engine, engine::general_purpose::STANDARD};
    let cluster = Cluster::start().await;
    let admin = Admin::of(&cluster);
    let [one, other] = ["one", "other"].map(|name| {
        let hour = jiff::SignedDuration::from_hours(1);
        coracle_pki::Authority::create(name, jiff::Timestamp::now(), hour).expect("a CA").1
    });
    for (name, key, is_warned) in [("own", &one.key_pem, false), ("strange", &other.key_pem, true)] {
        let data = json!({"tls.crt": STANDARD.encode(&one.cert_pem), "tls.key": STANDARD.encode(key)});
        let secret = json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": name},
            "type": "kubernetes.io/tls", "data": data});
        let response = admin.post("/api/v1/namespaces/default/secrets", secret).await;
        let warning = response.headers.get("warning").map(|text| text.to_str().expect("text"));
        let message = warning.is_some_and(|text| text.contains("tls: private key does not match public key"));
        assert_eq!((response.code, message), (201, is_warned), "{name}: {warning:?}");
    }
}

#[tokio::test]
async fn component_statuses_render_as_table() {
    let cluster = Cluster::start().await;
    let admin = Admin::of(&cluster);
    let table = admin.get("/api/v1/componentstatuses", "application/json;as=Table;v=v1;g=meta.k8s.io").await.json();
    assert_eq!((table["kind"].as_str(), table["rows"].as_array().map(Vec::len)), (Some("Table"), Some(3)));
    let schemas = "/apis/flowcontrol.apiserver.k8s.io/v1/flowschemas";
    let table = admin.get(schemas, "application/json;as=Table;v=v1;g=meta.k8s.io").await.json();
    assert_eq!(table["rows"][0]["cells"][0], "exempt", "by precedence");
}

#[tokio::test]
async fn table_rows_honor_include_object() {
    let cluster = Cluster::start().await;
    let admin = Admin::of(&cluster);
    let table = "application/json;as=Table;v=v1;g=meta.k8s.io";
    let nodes = "/api/v1/nodes?watch=1&timeoutSeconds=-1&allowWatchBookmarks=1&includeObject";
    let message = "Unable to convert to Table as requested: includeObject: Invalid value: \"all\": \
                must be 'Metadata', 'Object', 'None', or empty";
    for path in [format!("{nodes}=all"), format!("{CONFIG_MAPS}?includeObject=all")] {
        let rejected = admin.get(&path, table).await;
        assert_eq!((rejected.code, &*rejected.message()), (400, message), "{path}");
        assert_eq!(admin.get(&path, "").await.code, 200, "{path}: only tables have rows");
    }
    let end = admin.get(&format!("{nodes}=None"), table).await.json();
    let mark = &end["object"]["rows"][0]["object"]["metadata"]["annotations"]["k8s.io/initial-events-end"];
    assert_eq!((&end["type"], mark), (&"BOOKMARK".into(), &"true".into()));
}

#[tokio::test]
async fn partial_metadata_kind_must_match_the_response() {
    let cluster = Cluster::start().await;
    let admin = Admin::of(&cluster);
    let map = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "a"}});
    assert_eq!(admin.post(CONFIG_MAPS, map).await.code, 201);
    let metadata = |kind: &str| format!("application/json;as={kind};g=meta.k8s.io;v=v1");
    let one = metadata("PartialObjectMetadata");
    let list = metadata("PartialObjectMetadataList");
    let object = format!("{CONFIG_MAPS}/a");
    for (path, accept, message) in [
        (
            CONFIG_MAPS,
            &one,
            "you requested PartialObjectMetadata, but the requested object is a list (*core.ConfigMapList)",
        ),
        (
            &object,
            &list,
            "you requested PartialObjectMetadataList, but the requested object is not a list (*core.ConfigMap)",
        ),
        (
            "/api/v1/componentstatuses",
            &one,
            "you requested PartialObjectMetadata, but the requested object is a list (*core.ComponentStatusList)",
        ),
    ] {
        let response = admin.get(path, accept).await;
        assert_eq!((response.code, response.message().as_str()), (406, message));
        assert_eq!(response.json()["reason"], "NotAcceptable");
    }
    assert_eq!(admin.get(&object, &one).await.json()["kind"], "PartialObjectMetadata");
    let listed = admin.get(CONFIG_MAPS, &list).await.json();
    assert_eq!(
        (&listed["kind"], &listed["items"][0]["metadata"]["name"]),
        (&"PartialObjectMetadataList".into(), &"a".into())
    );
    assert_eq!(admin.get(DEPLOYMENTS, &list).await.json().get("items"), Some(&Value::Null), "omitted, as in Go");
}

#[tokio::test]
async fn updates_preserve_uid_and_timestamps() {
    let cluster = Cluster::start().await;
    let admin = Admin::of(&cluster);
    let map = |metadata: Value| json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata});
    let created = admin.post(CONFIG_MAPS, map(json!({"name": "a"}))).await.json();
    let path = format!("{CONFIG_MAPS}/a");
    let put = async |metadata: Value| admin.write("PUT", &path, "application/json", map(metadata)).await;
    let later = put(json!({"name": "a", "creationTimestamp": "2020-01-01T00:00:00Z"})).await.json();
    assert_eq!(later["metadata"]["creationTimestamp"], created["metadata"]["creationTimestamp"]);
    let uid = created["metadata"]["uid"].as_str().expect("a uid");
    let other = put(json!({"name": "a", "uid": "b"})).await;
    let message = format!(
        "Operation cannot be fulfilled on configmaps \"a\": StorageError: invalid object, Code: 4, Key: /configmaps/default/a, \
         ResourceVersion: 0, AdditionalErrorMsg: Precondition failed: UID in precondition: b, UID in object meta: {uid}"
    );
    assert_eq!((other.code, other.message()), (409, message));
    let request = json!({"preconditions": {"resourceVersion": "1"}});
    let rejected = admin.write("DELETE", &path, "application/json", request).await;
    let message = rejected.message();
    assert!(
        message.starts_with("Operation cannot be fulfilled on ConfigMap \"a\": the ResourceVersion in"),
        "{message}"
    );
    assert!(message.ends_with("The object might have been modified"), "{message}");
}

#[tokio::test]
async fn delete_body_must_be_delete_options() {
    let cluster = Cluster::start().await;
    let admin = Admin::of(&cluster);
    let map = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "a"}});
    assert_eq!(admin.post(CONFIG_MAPS, map.clone()).await.code, 201);
    let object = format!("{CONFIG_MAPS}/a");
    let delete = async |path: &str, body: Value| admin.write("DELETE", path, "application/json", body).await;
    let scheme = r#"in scheme "k8s.io/apimachinery/pkg/apis/meta/internalversion/scheme/register.go:27""#;
    for (path, body, version) in [(&*object, map, "v1"), (CONFIG_MAPS, json!({"kind": "ConfigMap"}), "meta.k8s.io/v1")]
    {
        let rejected = delete(path, body).await;
        let message = format!("no kind \"ConfigMap\" is registered for version \"{version}\" {scheme}");
        assert_eq!((rejected.code, rejected.message()), (400, message));
    }
    let rejected = delete(&object, json!({"dryRun": "All"})).await;
    let message = "json: cannot unmarshal string into Go struct field DeleteOptions.dryRun of type []string";
    assert_eq!((rejected.code, &*rejected.message()), (400, message));
    assert_eq!(admin.write("DELETE", &object, MERGE, json!({})).await.code, 415);
    assert_eq!(admin.get(&object, "*/*").await.code, 200);
    assert_eq!(delete(&object, json!({"kind": "DeleteOptions", "apiVersion": "apps/v1"})).await.code, 200);
}

#[tokio::test]
async fn subresource_bodies_must_match_the_path() {
    let cluster = Cluster::start().await;
    let admin = Admin::of(&cluster);
    let template = json!({"metadata": {"labels": {"a": "b"}}, "spec": {"containers": [{"name": "a", "image": "b"}]}});
    let spec = json!({"replicas": 1, "selector": {"matchLabels": {"a": "b"}}, "template": template});
    let created = admin.post(DEPLOYMENTS, json!({"metadata": {"name": "a"}, "spec": spec})).await;
    assert_eq!(created.code, 201, "{}", created.text);
    let path = format!("{DEPLOYMENTS}/a/scale");
    let put = async |metadata: Value| {
        admin.write("PUT", &path, "application/json", json!({"metadata": metadata, "spec": {"replicas": 2}})).await
    };
    let scaled = put(json!({"name": "a"})).await;
    assert_eq!((scaled.code, &scaled.json()["spec"]["replicas"]), (200, &json!(2)), "{}", scaled.text);
    let other_name = "the name of the object (b) does not match the name on the URL (a)";
    let other_place =
        "the namespace of the provided object does not match the namespace sent on the request".to_owned();
    assert_eq!(put(json!({"name": "b"})).await.message(), other_name);
    assert_eq!(put(json!({"name": "a", "namespace": "kube-system"})).await.message(), other_place);
    let patched = admin.write("PATCH", &path, MERGE, json!({"metadata": {"name": "b"}})).await;
    assert_eq!((patched.code, &*patched.message()), (400, other_name));
    let elsewhere = json!({"metadata": {"name": "a", "namespace": "kube-system"}});
    for path in [
        "/api/v1/namespaces/default/pods/a/eviction",
        "/api/v1/namespaces/default/pods/a/binding",
        "/api/v1/namespaces/default/serviceaccounts/default/token",
        "/apis/authorization.k8s.io/v1/namespaces/default/localsubjectaccessreviews",
    ] {
        let rejected = admin.post(path, elsewhere.clone()).await;
        assert_eq!((rejected.code, rejected.message()), (400, other_place.clone()), "{path}");
    }
    let unnamed = admin.post("/api/v1/namespaces/default/pods/a/eviction", json!({"metadata": {}})).await;
    assert_eq!((unnamed.code, &*unnamed.message()), (400, "name in URL does not match name in Eviction object"));
}

#[tokio::test]
async fn counts_deprecated_api_requests() {
    let cluster = Cluster::start().await;
    let admin = Admin::of(&cluster);
    let used = r#"apiserver_requested_deprecated_apis{group="",removed_release="",resource="endpoints",subresource="",version="v1"} 1"#;
    assert!(!admin.get("/metrics", "*/*").await.text.contains(used));
    assert!(admin.get("/api/v1/endpoints", "*/*").await.headers.contains_key("warning"));
    assert!(admin.get("/metrics", "*/*").await.text.contains(used));
}

#[tokio::test]
async fn csrs_record_the_requester() {
    use base64::Engine;
    let cluster = Cluster::start().await;
    let admin = Admin::of(&cluster);
    let path = "/apis/certificates.k8s.io/v1/certificatesigningrequests";
    let request = |pem: &str| {
        let text = base64::engine::general_purpose::STANDARD.encode(pem);
        json!({"metadata": {"name": "a"}, "spec": {"request": text, "signerName": "example.com/x", "usages": ["client auth"],
            "username": "other", "uid": "other", "extra": {"other": ["other"]}}})
    };
    let rejected = admin.post(path, request("-----BEGIN CERTIFICATE REQUEST-----\nx")).await;
    assert_eq!(rejected.code, 422, "{}", rejected.text);
    let (pem, _) = coracle_pki::new_request("a", &[], &[]).expect("request");
    let created = admin.post(path, request(&pem)).await;
    assert_eq!(created.code, 201, "{}", created.text);
    let spec = &created.json()["spec"];
    assert_eq!((&spec["username"], &spec["uid"], &spec["extra"]), (&json!("admin"), &Value::Null, &Value::Null));
    let approved = json!({"status": {"conditions": [{"type": "Approved", "status": "True"}]}});
    let response = admin.write("PATCH", &format!("{path}/a/approval"), MERGE, approved).await;
    assert!(response.json()["status"]["conditions"][0]["lastTransitionTime"].is_string(), "{}", response.text);
}

#[tokio::test]
async fn device_taints_get_time_added() {
    let cluster = Cluster::start().await;
    let admin = Admin::of(&cluster);
    let path = "/apis/resource.k8s.io/v1/resourceslices";
    let slice = |device: Value| {
        json!({"metadata": {"name": "a"}, "spec": {"driver": "d.example.com", "allNodes": true, "devices": [device],
            "pool": {"name": "p", "generation": 1, "resourceSliceCount": 1}}})
    };
    let created = admin.post(path, slice(json!({"name": "x"}))).await;
    assert_eq!(created.code, 201, "{}", created.text);
    let tainted = slice(json!({"name": "x", "taints": [{"key": "a", "effect": "NoSchedule"}]}));
    let response = admin.write("PUT", &format!("{path}/a"), "application/json", tainted).await;
    assert!(response.json()["spec"]["devices"][0]["taints"][0]["timeAdded"].is_string(), "{}", response.text);
}

#[tokio::test]
async fn hpa_with_empty_policies_is_not_defaulted() {
    let cluster = Cluster::start().await;
    let target = json!({"apiVersion": "apps/v1", "kind": "Deployment", "name": "web"});
    let spec = json!({"scaleTargetRef": target, "maxReplicas": 2, "behavior": {"scaleUp": {"policies": []}}});
    let path = "/apis/autoscaling/v2/namespaces/default/horizontalpodautoscalers";
    let rejected = Admin::of(&cluster).post(path, json!({"metadata": {"name": "a"}, "spec": spec})).await;
    assert!(
        rejected.code == 422 && rejected.message().ends_with("must specify at least one Policy"),
        "{}",
        rejected.text
    );
}

#[tokio::test]
async fn warns_when_existing_object_violates_new_rule() {
    const CRDS: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
    let cluster = Cluster::start().await;
    let admin = Admin::of(&cluster);
    let versions = |rules: Value| {
        let schema =
            json!({"type": "object", "properties": {"c": {"type": "string", "x-kubernetes-validations": rules}}});
        json!([{"name": "v1", "served": true, "storage": true, "schema": {"openAPIV3Schema": schema}}])
    };
    let spec = json!({"group": "e.x", "scope": "Cluster", "names": {"plural": "ts", "kind": "T"}, "versions": versions(json!([]))});
    assert_eq!(admin.post(CRDS, json!({"metadata": {"name": "ts.e.x"}, "spec": spec})).await.code, 201);
    admin
        .post("/apis/e.x/v1/ts", json!({"apiVersion": "e.x/v1", "kind": "T", "metadata": {"name": "a"}, "c": "bad"}))
        .await;
    let stricter = json!({"spec": {"versions": versions(json!([{"rule": "self != 'bad'"}]))}});
    assert_eq!(admin.write("PATCH", &format!("{CRDS}/ts.e.x"), MERGE, stricter).await.code, 200);
    let patched = admin.write("PATCH", "/apis/e.x/v1/ts/a", MERGE, json!({"metadata": {"labels": {"a": "b"}}})).await;
    assert_eq!(patched.code, 200);
    assert_eq!(patched.headers["warning"], r#"299 - "c: Invalid value: \"bad\": failed rule: self != 'bad'""#);
}

#[tokio::test]
async fn rare_requests_get_the_responses_of_upstream() {
    let cluster = Cluster::start().await;
    let admin = Admin::of(&cluster);

    let joined = admin.post(CONFIG_MAPS, json!({"apiVersion": "/v1", "metadata": {"name": "a"}})).await;
    assert_eq!((joined.code, &joined.json()["apiVersion"]), (201, &json!("v1")));
    assert_eq!(admin.get(&format!("{CONFIG_MAPS}/a?export=true"), "*/*").await.code, 400);
    assert_eq!(admin.get(&format!("{CONFIG_MAPS}/a?export=false"), "*/*").await.code, 200);
    assert_eq!(admin.get(CONFIG_MAPS, "application/json;g=meta.k8s.io;v=v1").await.code, 406);
    let watch = admin.get(&format!("{CONFIG_MAPS}?watch=true"), "application/yaml").await;
    assert!(watch.code == 406 && watch.message().contains("application/json;stream=watch"), "{}", watch.text);

    assert_eq!(admin.get("/api/v1/componentstatuses?labelSelector=a", "*/*").await.json()["items"], json!([]));
    let metrics = admin.get("/apis/metrics.k8s.io/v1beta1", "*/*").await.json();
    assert_eq!(metrics["resources"][0]["singularName"], "nodemetrics");
}

#[tokio::test]
async fn each_duplicate_yaml_key_has_its_own_warning() {
    let cluster = Cluster::start().await;
    let body = "metadata: {name: a, name: a}\ndata: {k: v, k: w}\nz: 1\nb: 1\n";
    let request = Request::post(CONFIG_MAPS).header("content-type", "application/yaml");
    let response = Admin::of(&cluster).send(request, body.into()).await;

    let expected = [
        r#"line 1: key "name" already set in map"#,
        r#"line 2: key "k" already set in map"#,
        r#"unknown field "b""#,
        r#"unknown field "z""#,
    ];
    let warnings: Vec<_> = response.headers.get_all("warning").iter().flat_map(|value| value.to_str()).collect();
    assert_eq!(warnings, expected.map(|text| format!("299 - {text:?}")));
}

#[tokio::test]
async fn deprecated_beta_versions_name_their_removal() {
    let betas = coracle_apiserver::RuntimeConfig::parse(&["api/beta=true".to_owned()]).expect("valid");
    let cluster = Cluster::start_with("127.0.0.1:0", |config| {
        config.options.runtime_config = betas;
        config.options.version = coracle_apiserver::VersionChoice::Exactly(coracle_api_meta::KubeVersion::UNRECORDED);
    })
    .await;
    let admin = Admin::of(&cluster);

    let response = admin.get("/apis/networking.k8s.io/v1beta1/servicecidrs", "*/*").await;
    let warning = "299 - \"networking.k8s.io/v1beta1 ServiceCIDR is deprecated in v1.34+, unavailable in v1.37+\"";
    assert_eq!(response.headers["warning"], warning);
    assert!(admin.get("/metrics", "*/*").await.text.contains(r#"removed_release="1.37",resource="servicecidrs""#));
}

#[tokio::test]
async fn openapi_names_the_selectable_fields() {
    let cluster = Cluster::start().await;
    let admin = Admin::of(&cluster);
    let crd = json!({"metadata": {"name": "shirts.a.io"}, "spec": {"group": "a.io", "scope": "Cluster",
        "names": {"plural": "shirts", "kind": "Shirt"},
        "versions": [{"name": "v1", "served": true, "storage": true, "selectableFields": [{"jsonPath": ".color"}],
            "schema": {"openAPIV3Schema": {"type": "object", "properties": {"color": {"type": "string"}}}}}]}});
    assert_eq!(admin.post("/apis/apiextensions.k8s.io/v1/customresourcedefinitions", crd).await.code, 201);

    let document = admin.get("/openapi/v3/apis/a.io/v1", "application/json").await.json();
    for name in ["io.a.v1.Shirt", "io.a.v1.ShirtList"] {
        assert_eq!(
            document["components"]["schemas"][name]["x-kubernetes-selectable-fields"],
            json!([{"fieldPath": "color"}])
        );
    }
}
