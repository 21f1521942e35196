//! Tests of the server through the in-process client, without sockets.

mod common;

use std::sync::{Arc, Mutex, mpsc};
use std::time::Duration;

use bytes::Bytes;
use common::{Cluster, default_account};
use coracle_api_meta::UserInfo;
use coracle_api_meta::object::ObjectExt;
use coracle_apiserver::Server;
use coracle_client::{Client, Error};
use coracle_json::{Value, json};
use coracle_store::{Embedded, Encryptor, Key, Opened, SealId, Sealed};
use http::{Method, Request};
use http_body_util::BodyExt;

const JSON: &str = "application/json";
const MERGE: &str = "application/merge-patch+json";

async fn call(client: &Client, method: Method, path: &str, kind: &str, body: Value) -> Result<Value, (u16, String)> {
    let body = if body.is_null() { Vec::new() } else { body.to_string().into_bytes() };
    match client.call(method, path, kind, body).await {
        Ok(bytes) => Ok(coracle_json::from_slice(&bytes).unwrap_or(Value::Null)),
        Err(Error::Api(status)) => Err((status.code, status.message.clone())),
        Err(other) => panic!("{other:?}"),
    }
}

fn config_map(name: &str, value: &str) -> Value {
    json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name, "labels": {"app": value}}, "data": {"k": value}})
}

const MAPS: &str = "/api/v1/namespaces/default/configmaps";

#[tokio::test]
async fn creates_reads_updates_and_deletes_objects() {
    let cluster = Cluster::start().await;
    let admin = cluster.admin();
    let created = call(&admin, Method::POST, MAPS, JSON, config_map("a", "1")).await.expect("created");
    assert!(!created.uid().is_empty() && created.resource_version().parse::<u64>().is_ok());
    let again = call(&admin, Method::POST, MAPS, JSON, config_map("a", "1")).await;
    assert_eq!(again, Err((409, "configmaps \"a\" already exists".to_owned())));
    let path = format!("{MAPS}/a");
    assert_eq!(call(&admin, Method::GET, &path, "", Value::Null).await.as_ref(), Ok(&created));
    let same = call(&admin, Method::PATCH, &path, MERGE, json!({"data": {"k": "1"}})).await.expect("patched");
    assert_eq!(same.resource_version(), created.resource_version(), "an unchanged write is a no-op");
    let patched = call(&admin, Method::PATCH, &path, MERGE, json!({"data": {"k": "2"}})).await.expect("patched");
    assert!(
        patched.resource_version().parse::<u64>().expect("number")
            > created.resource_version().parse().expect("number")
    );
    let mut stale = created.clone();
    stale["data"]["k"] = "3".into();
    let rejected = call(&admin, Method::PUT, &path, JSON, stale.clone()).await;
    assert_eq!(rejected.expect_err("stale").0, 409);
    stale.remove_meta("resourceVersion");
    let forced = call(&admin, Method::PUT, &path, JSON, stale).await.expect("unconditional");
    assert_eq!(forced["data"]["k"], "3");
    let dry = call(&admin, Method::DELETE, &format!("{path}?dryRun=All"), "", Value::Null).await.expect("dry");
    assert_eq!(dry["status"], "Success");
    let gone = call(&admin, Method::DELETE, &path, "", Value::Null).await.expect("deleted");
    assert_eq!(gone["details"]["uid"], created["metadata"]["uid"]);
    let missing = call(&admin, Method::GET, &path, "", Value::Null).await;
    assert_eq!(missing, Err((404, "configmaps \"a\" not found".to_owned())));
}

#[tokio::test]
async fn replacing_absent_list_with_empty_list_is_a_no_op() {
    let cluster = Cluster::start().await;
    let admin = cluster.admin();
    let roles = "/apis/rbac.authorization.k8s.io/v1/namespaces/default/roles";
    let role =
        json!({"apiVersion": "rbac.authorization.k8s.io/v1", "kind": "Role", "metadata": {"name": "r"}, "rules": []});
    let created = call(&admin, Method::POST, roles, JSON, role.clone()).await.expect("created");
    assert_eq!(created.get("rules"), Some(&Value::Null));
    let path = format!("{roles}/r");
    assert_eq!(call(&admin, Method::PUT, &path, JSON, role).await.as_ref(), Ok(&created));
    assert_eq!(call(&admin, Method::PATCH, &path, MERGE, json!({"rules": []})).await.as_ref(), Ok(&created));
}

#[tokio::test]
async fn managed_fields_can_be_cleared() {
    let cluster = Cluster::start().await;
    let admin = cluster.admin();
    for (name, empty) in [("a", json!([])), ("b", json!([{}]))] {
        let mut map = call(&admin, Method::POST, MAPS, JSON, config_map(name, "1")).await.expect("created");
        assert!(map["metadata"]["managedFields"].is_array());
        map.set_meta("managedFields", empty);
        let put = call(&admin, Method::PUT, &format!("{MAPS}/{name}"), JSON, map).await.expect("updated");
        assert_eq!(put["metadata"].get("managedFields"), None, "{name}");
    }
}

#[tokio::test]
async fn invalid_input_errors_match_upstream() {
    let cluster = Cluster::start().await;
    let admin = cluster.admin();
    let post = async |body: Value, query: &str| {
        call(&admin, Method::POST, &format!("{MAPS}{query}"), JSON, body).await.expect_err("rejected")
    };
    let strict = post(
        json!({"kind": "ConfigMap", "apiVersion": "v1", "metadata": {"name": "a"}, "dat": {}}),
        "?fieldValidation=Strict",
    )
    .await;
    assert_eq!(strict, (400, "ConfigMap in version \"v1\" cannot be handled as a ConfigMap: strict decoding error: unknown field \"dat\"".to_owned()));
    assert_eq!(post(config_map("Bad_Name", "x"), "").await.0, 422);
    assert_eq!(post(json!({"kind": "Secret", "apiVersion": "v1", "metadata": {"name": "a"}}), "").await.0, 400);
    let mut elsewhere = config_map("a", "x");
    elsewhere.set_meta("namespace", "other");
    assert_eq!(
        post(elsewhere, "").await.1,
        "the namespace of the provided object does not match the namespace sent on the request"
    );
    let lost = call(&admin, Method::POST, "/api/v1/namespaces/nowhere/configmaps", JSON, config_map("a", "x")).await;
    assert_eq!(lost, Err((404, "namespaces \"nowhere\" not found".to_owned())));
    let nowhere = "/api/v1/namespaces/default/status/x";
    for path in ["/api/v1/nonsense", "/apis/none/v1/things", "/nowhere", "/api/v1/pods/x", nowhere] {
        assert_eq!(call(&admin, Method::GET, path, "", Value::Null).await.expect_err(path).0, 404, "{path}");
    }
    let broken = admin.call(Method::POST, MAPS, JSON, b"{\"kind\":".to_vec()).await;
    assert!(matches!(broken, Err(Error::Api(status)) if status.code == 400));
    let big = admin.call(Method::POST, MAPS, JSON, vec![b' '; 4 << 20]).await;
    assert!(matches!(big, Err(Error::Api(status)) if status.code == 413));
    let image = admin.call(Method::POST, MAPS, "image/png", b"x".to_vec()).await;
    assert!(matches!(image, Err(Error::Api(status)) if status.code == 415));
}

#[tokio::test]
async fn reports_generated_name_collisions() {
    let cluster = Cluster::start().await;
    let admin = cluster.admin();
    let mut map = config_map("a", "1");
    map["metadata"]["generateName"] = "a".into();
    call(&admin, Method::POST, MAPS, JSON, map.clone()).await.expect("a ConfigMap");
    let text = r#"configmaps "a" already exists, the server was not able to generate a unique name for the object"#;
    assert_eq!(call(&admin, Method::POST, MAPS, JSON, map).await, Err((409, text.to_owned())));
}

#[tokio::test]
async fn lists_support_pagination_and_selectors() {
    let cluster = Cluster::start().await;
    let admin = cluster.admin();
    for number in 0..5 {
        let name = format!("m{number}");
        call(&admin, Method::POST, MAPS, JSON, config_map(&name, &(number % 2).to_string())).await.expect("created");
    }
    let names = |list: &Value| {
        let items = list["items"].as_array().cloned().unwrap_or_default();
        items.iter().map(|item| item.name().to_owned()).collect::<Vec<_>>().join(" ")
    };
    let get = async |query: &str| call(&admin, Method::GET, &format!("{MAPS}?{query}"), "", Value::Null).await;
    let first = get("limit=2").await.expect("page");
    assert_eq!((names(&first).as_str(), &first["metadata"]["remainingItemCount"]), ("m0 m1", &json!(3)));
    call(&admin, Method::DELETE, &format!("{MAPS}/m2"), "", Value::Null).await.expect("deleted");
    let token = first["metadata"]["continue"].as_str().expect("token");
    assert_eq!(names(&get("limit=2&resourceVersion=0").await.expect("all")), "m0 m1 m3 m4");
    let second = get(&format!("limit=2&continue={token}")).await.expect("page");
    assert_eq!(names(&second), "m2 m3", "pages come from one snapshot");
    assert_eq!(second["metadata"]["resourceVersion"], first["metadata"]["resourceVersion"]);
    let then = first["metadata"]["resourceVersion"].as_str().expect("a version");
    assert_eq!(names(&get(&format!("limit=9&resourceVersion={then}")).await.expect("page")), "m0 m1 m2 m3 m4");
    assert_eq!(names(&get(&format!("resourceVersion={then}")).await.expect("list")), "m0 m1 m3 m4", "no older than");
    cluster.store.compact(cluster.store.local_revision()).await.expect("compact");
    let Err(Error::Api(expired)) =
        admin.call(Method::GET, &format!("{MAPS}?limit=2&continue={token}"), "", Vec::new()).await
    else {
        panic!("the token is too old")
    };
    assert_eq!(expired.code, 410);
    let again = get(&format!("limit=1&continue={}", expired.metadata.continue_)).await.expect("continues");
    call(&admin, Method::POST, MAPS, JSON, config_map("z", "2")).await.expect("created");
    let token = again["metadata"]["continue"].as_str().expect("token");
    let rest = get(&format!("limit=9&continue={token}")).await.expect("page");
    assert_eq!((names(&again).as_str(), names(&rest).as_str()), ("m3", "m4"), "pages still come from one snapshot");
    assert_eq!(again["metadata"]["resourceVersion"], rest["metadata"]["resourceVersion"]);
    assert_eq!(names(&get("labelSelector=app%3D1").await.expect("list")), "m1 m3");
    // The labels are cached by now, so the store skips objects that cannot match.
    assert_eq!(names(&get("labelSelector=app%3D1").await.expect("list")), "m1 m3");
    assert_eq!(names(&get("labelSelector=app%3D1,other%3D1").await.expect("list")), "");
    assert_eq!(names(&get("labelSelector=app+notin+(1)&limit=1").await.expect("list")), "m0");
    assert_eq!(names(&get("fieldSelector=metadata.name%3Dm3").await.expect("list")), "m3");
    assert_eq!(
        get("fieldSelector=a%3Db").await.expect_err("unknown").1,
        "\"a\" is not a known field selector: only \"metadata.name\", \"metadata.namespace\""
    );
    let ahead = get("resourceVersion=99999999").await.expect_err("future");
    assert_eq!(ahead.0, 504);
    let next = format!("resourceVersion={}", cluster.store.local_revision().0 + 1);
    let make = call(&admin, Method::POST, MAPS, JSON, config_map("next", "2"));
    let (listed, created) = futures::join!(get(&next), make);
    listed.expect("a pending list");
    created.expect("created");
    let mut page = format!("{MAPS}?labelSelector=app%3D1&limit=1");
    for name in ["m1", "m3"] {
        let removed = call(&admin, Method::DELETE, &page, "", Value::Null).await.expect("deleted");
        assert_eq!(names(&removed), name);
        page = format!("{page}&continue={}", removed["metadata"]["continue"].as_str().unwrap_or_default());
    }
}

/// Reads `count` watch events.
async fn events(client: &Client, path: &str, count: usize) -> Vec<String> {
    let request = Request::get(path).body(Bytes::new()).expect("request");
    let mut body = client.send(request).await.expect("watch").into_body();
    let mut text = String::new();
    while text.lines().count() < count {
        let frame = tokio::time::timeout(Duration::from_secs(10), body.frame()).await.expect("no timeout");
        let Some(frame) = frame else { break };
        text.push_str(std::str::from_utf8(&frame.expect("frame").into_data().expect("data")).expect("utf-8"));
    }
    let short = |line: &str| {
        let event: Value = coracle_json::from_str(line).expect("event");
        let object = &event["object"];
        let end = object["metadata"]["annotations"]["k8s.io/initial-events-end"].as_str().unwrap_or_default();
        format!("{} {}{end}", event["type"].as_str().unwrap_or_default(), object.name())
    };
    text.lines().map(short).collect()
}

#[tokio::test]
async fn watches_deliver_all_events_in_order() {
    let cluster = Cluster::start().await;
    let admin = cluster.admin();
    let first = call(&admin, Method::POST, MAPS, JSON, config_map("a", "1")).await.expect("created");
    let since = first.resource_version().to_owned();
    call(&admin, Method::POST, MAPS, JSON, config_map("b", "2")).await.expect("created");
    let relabel = json!({"metadata": {"labels": {"app": "2"}}});
    call(&admin, Method::PATCH, &format!("{MAPS}/a"), MERGE, relabel).await.expect("patched");
    call(&admin, Method::DELETE, &format!("{MAPS}/b"), "", Value::Null).await.expect("deleted");
    let watch = |query: &str| format!("{MAPS}?watch=1&{query}");
    assert_eq!(
        events(&admin, &watch(&format!("resourceVersion={since}")), 3).await,
        ["ADDED b", "MODIFIED a", "DELETED b"]
    );
    let selected = events(&admin, &watch(&format!("resourceVersion={since}&labelSelector=app%3D1")), 1).await;
    assert_eq!(selected, ["DELETED a"], "an object that no longer matches is gone for the watcher");
    assert_eq!(events(&admin, &watch(""), 1).await, ["ADDED a"]);
    let list = "sendInitialEvents=true&resourceVersionMatch=NotOlderThan&allowWatchBookmarks=true";
    assert_eq!(events(&admin, &watch(list), 2).await, ["ADDED a", "BOOKMARK true"]);
    assert_eq!(events(&admin, &watch("timeoutSeconds=1&resourceVersion=0"), 9).await, ["ADDED a"], "ends in time");
}

#[tokio::test]
async fn enforces_authorization() {
    let cluster = Cluster::start().await;
    let admin = cluster.admin();
    let user = cluster.client(UserInfo::authenticated("jane", &["devs"]));
    let rejected = call(&user, Method::GET, MAPS, "", Value::Null).await;
    let text = "configmaps is forbidden: User \"jane\" cannot list resource \"configmaps\" in API group \"\" in the namespace \"default\"";
    assert_eq!(rejected, Err((403, text.to_owned())));
    let binding = json!({"apiVersion": "rbac.authorization.k8s.io/v1", "kind": "RoleBinding", "metadata": {"name": "devs"},
        "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": "edit"},
        "subjects": [{"kind": "Group", "apiGroup": "rbac.authorization.k8s.io", "name": "devs"}]});
    let bindings = "/apis/rbac.authorization.k8s.io/v1/namespaces/default/rolebindings";
    call(&admin, Method::POST, bindings, JSON, binding.clone()).await.expect("bound");
    call(&user, Method::GET, MAPS, "", Value::Null).await.expect("allowed now");
    let mut more = binding;
    more.set_meta("name", "more");
    more["roleRef"]["name"] = "admin".into();
    assert_eq!(call(&user, Method::POST, bindings, JSON, more).await.expect_err("escalation").0, 403);
    let anonymous = cluster.client(UserInfo::anonymous());
    assert_eq!(call(&anonymous, Method::GET, "/version", "", Value::Null).await.expect("public")["minor"], "36");
    assert_eq!(call(&anonymous, Method::GET, "/metrics", "", Value::Null).await.expect_err("closed").0, 403);
    let review = json!({"apiVersion": "authorization.k8s.io/v1", "kind": "SelfSubjectAccessReview",
        "spec": {"resourceAttributes": {"verb": "create", "resource": "pods", "namespace": "default"}}});
    let path = "/apis/authorization.k8s.io/v1/selfsubjectaccessreviews";
    assert_eq!(call(&user, Method::POST, path, JSON, review).await.expect("review")["status"]["allowed"], true);
}

#[tokio::test]
async fn tokens_authenticate_service_accounts() {
    let cluster = Cluster::start().await;
    let admin = cluster.admin();
    let accounts = "/api/v1/namespaces/default/serviceaccounts";
    let account = json!({"apiVersion": "v1", "kind": "ServiceAccount", "metadata": {"name": "robot"}});
    call(&admin, Method::POST, accounts, JSON, account).await.expect("account");
    let request = json!({"apiVersion": "authentication.k8s.io/v1", "kind": "TokenRequest", "spec": {}});
    let created = call(&admin, Method::POST, &format!("{accounts}/robot/token"), JSON, request).await.expect("token");
    let token = created["status"]["token"].as_str().expect("token").to_owned();
    let review = async || {
        let review = json!({"apiVersion": "authentication.k8s.io/v1", "kind": "TokenReview", "spec": {"token": token}});
        call(&admin, Method::POST, "/apis/authentication.k8s.io/v1/tokenreviews", JSON, review).await.expect("review")
    };
    let response = review().await;
    assert_eq!(response["status"]["user"]["username"], "system:serviceaccount:default:robot");
    call(&admin, Method::DELETE, &format!("{accounts}/robot"), "", Value::Null).await.expect("deleted");
    assert!(
        review().await["status"]["authenticated"].is_null(),
        "the token is invalid once its service account is deleted"
    );
}

#[tokio::test]
async fn allocates_cluster_ips_and_node_ports() {
    let cluster = Cluster::start().await;
    let admin = cluster.admin();
    let services = "/api/v1/namespaces/default/services";
    let service = |name: &str, extra: Value| {
        let mut spec = json!({"ports": [{"port": 80}], "selector": {"a": "b"}});
        spec.as_object_mut().expect("map").extend(extra.as_object().cloned().expect("map"));
        json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": name}, "spec": spec})
    };
    let a =
        call(&admin, Method::POST, services, JSON, service("a", json!({"type": "NodePort"}))).await.expect("service");
    let address = a["spec"]["clusterIP"].as_str().expect("address").to_owned();
    assert!(address.starts_with("10.96.") && a["spec"]["clusterIPs"][0] == address.as_str());
    let port = a["spec"]["ports"][0]["nodePort"].as_u64().expect("port");
    assert!((30000..=32767).contains(&port));
    let taken = call(&admin, Method::POST, services, JSON, service("b", json!({"clusterIP": address}))).await;
    let text = format!(
        "Service \"b\" is invalid: spec.clusterIPs: Invalid value: [\"{address}\"]: failed to allocate IP {address}: provided IP is already allocated"
    );
    assert_eq!(taken, Err((422, text)));
    call(&admin, Method::DELETE, &format!("{services}/a"), "", Value::Null).await.expect("deleted");
    call(&admin, Method::POST, services, JSON, service("b", json!({"clusterIP": address}))).await.expect("free again");
    let headless =
        call(&admin, Method::POST, services, JSON, service("c", json!({"clusterIP": "None"}))).await.expect("headless");
    assert_eq!(headless["spec"]["clusterIPs"], json!(["None"]));
}

/// Simulates a slow disk: blocks the store's write of the Service `a` until the channel's senders are dropped.
struct Slow {
    reached: tokio::sync::Notify,
    waits: Mutex<mpsc::Receiver<()>>,
}

impl Encryptor for Slow {
    fn seal(&self, key: &Key, _: &[u8]) -> Result<Sealed, String> {
        if (&*key.collection, &*key.name) == ("services", "default/a") {
            self.reached.notify_one();
            let _ = self.waits.lock().expect("alone").recv();
        }
        Ok(Sealed::default())
    }

    fn open(&self, _: &Key, _: &[u8]) -> Result<Opened, String> {
        Ok(Opened::default())
    }

    fn current(&self, _: &str) -> SealId {
        SealId::default()
    }
}

#[tokio::test]
async fn cluster_ips_stay_allocated_when_client_disconnects_during_write() {
    let cluster = Cluster::start().await;
    let (resume, waits) = mpsc::channel();
    let slow = Arc::new(Slow { reached: Default::default(), waits: Mutex::new(waits) });
    let options = coracle_store::Options { seal: Some(slow.clone()), ..Default::default() };
    let store = Embedded::open(&cluster.dir.path().join("slow"), options).expect("store");
    let server = Server::new(cluster.config.clone(), Arc::new(store)).await.expect("server");
    let admin =
        Client::new(Arc::new(server.in_process(UserInfo::authenticated("admin", &["system:masters"]))), "test/1");
    let create = |name: &str| {
        let service = json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": name},
            "spec": {"clusterIP": "10.96.9.9", "ports": [{"port": 80}]}});
        let admin = admin.clone();
        async move { call(&admin, Method::POST, "/api/v1/namespaces/default/services", JSON, service).await }
    };
    let first = tokio::spawn(create("a"));
    slow.reached.notified().await;
    first.abort();
    assert!(first.await.expect_err("hung up").is_cancelled());
    let second = tokio::time::timeout(Duration::from_secs(20), create("b")).await.expect("rejected before the write");
    assert!(second.expect_err("taken").1.ends_with("provided IP is already allocated"));
    drop(resume);
}

#[tokio::test]
async fn allocates_from_added_service_cidrs() {
    let cluster = Cluster::start().await;
    let admin = cluster.admin();
    let services = "/api/v1/namespaces/default/services";
    let service = |name: &str, address: &str| {
        json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": name},
            "spec": {"clusterIP": address, "ports": [{"port": 80}]}})
    };
    let outside = call(&admin, Method::POST, services, JSON, service("a", "10.97.0.1")).await;
    assert!(outside.is_err_and(|(_, text)| text.ends_with("the provided network does not match the current range")));
    let networking = "/apis/networking.k8s.io/v1";
    let range = json!({"apiVersion": "networking.k8s.io/v1", "kind": "ServiceCIDR", "metadata": {"name": "more"},
        "spec": {"cidrs": ["10.97.0.0/30"]}});
    call(&admin, Method::POST, &format!("{networking}/servicecidrs"), JSON, range).await.expect("range");
    let more = format!("{networking}/servicecidrs/more");
    let has_status = async |status: &str| {
        let found = call(&admin, Method::GET, &more, "", Value::Null).await.expect("range");
        found["status"]["conditions"][0]["status"] == status
    };
    common::until("the range is ready", async || has_status("True").await).await;
    let gateway = json!({"apiVersion": "networking.k8s.io/v1", "kind": "IPAddress", "metadata": {"name": "10.97.0.2"},
        "spec": {"parentRef": {"group": "gateway.networking.k8s.io", "resource": "gateways", "namespace": "default", "name": "g"}}});
    call(&admin, Method::POST, &format!("{networking}/ipaddresses"), JSON, gateway).await.expect("address");
    let taken = call(&admin, Method::POST, services, JSON, service("a", "10.97.0.2")).await;
    assert!(taken.is_err_and(|(_, text)| text.ends_with("provided IP is already allocated")));
    call(&admin, Method::POST, services, JSON, service("a", "10.97.0.1")).await.expect("an address of the range");
    call(&admin, Method::DELETE, &more, "", Value::Null).await.expect("marked");
    common::until("the range stays for its Service", async || has_status("False").await).await;
}

#[tokio::test]
async fn pods_are_admitted_bound_and_deleted() {
    let cluster = Cluster::start().await;
    let admin = cluster.admin();
    let pods = "/api/v1/namespaces/default/pods";
    let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "p"}, "spec": {"containers": [{"name": "a", "image": "i"}]}});
    let rejected = call(&admin, Method::POST, pods, JSON, pod.clone()).await;
    let text = "pods \"p\" is forbidden: error looking up service account default/default: serviceaccount \"default\" not found";
    assert_eq!(rejected, Err((403, text.to_owned())));
    default_account(&admin, "default").await;
    let created = call(&admin, Method::POST, pods, JSON, pod).await.expect("pod");
    let volume = created["spec"]["volumes"][0]["name"].as_str().expect("volume");
    assert!(volume.starts_with("kube-api-access-"));
    assert_eq!(created["spec"]["tolerations"][0]["tolerationSeconds"], 300);
    assert_eq!((&created["spec"]["priority"], &created["status"]["phase"]), (&json!(0), &json!("Pending")));
    let binding = json!({"apiVersion": "v1", "kind": "Binding", "metadata": {"name": "p"}, "target": {"kind": "Node", "name": "n"}});
    let path = format!("{pods}/p/binding");
    let nominated = json!({"status": {"nominatedNodeName": "m"}});
    call(&admin, Method::PATCH, &format!("{pods}/p/status"), MERGE, nominated).await.expect("nominated");
    let mut unnamed = binding.clone();
    unnamed["metadata"] = json!({});
    let rejected = call(&admin, Method::POST, &path, JSON, unnamed).await;
    assert_eq!(rejected, Err((400, "name in URL does not match name in Binding object".to_owned())));
    let mut stale = binding.clone();
    stale["metadata"]["resourceVersion"] = created.resource_version().into();
    assert_eq!(call(&admin, Method::POST, &path, JSON, stale).await.expect_err("changed meanwhile").0, 409);
    call(&admin, Method::POST, &path, JSON, binding.clone()).await.expect("bound");
    assert_eq!(call(&admin, Method::POST, &path, JSON, binding).await.expect_err("once").0, 409);
    let bound = call(&admin, Method::GET, &format!("{pods}/p"), "", Value::Null).await.expect("pod");
    assert_eq!(bound["spec"]["nodeName"], "n");
    assert_eq!(bound["status"].get("nominatedNodeName"), None);
    assert_eq!(bound["status"]["conditions"][0]["type"], "PodScheduled");
    let status = json!({"status": {"phase": "Running"}, "spec": {"nodeName": "other"}});
    let patched = call(&admin, Method::PATCH, &format!("{pods}/p/status"), MERGE, status).await.expect("status");
    assert_eq!((&patched["status"]["phase"], &patched["spec"]["nodeName"]), (&json!("Running"), &json!("n")));
    let mut eviction = json!({"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": "p"}});
    eviction["deleteOptions"] = json!({"dryRun": ["All", "All"]});
    let rejected = call(&admin, Method::POST, &format!("{pods}/p/eviction?dryRun=All"), JSON, eviction.clone()).await;
    assert_eq!(rejected.expect_err("specified twice").0, 500);
    eviction["deleteOptions"] = json!({});
    call(&admin, Method::POST, &format!("{pods}/p/eviction"), JSON, eviction).await.expect("evicted");
    let deleting = call(&admin, Method::GET, &format!("{pods}/p"), "", Value::Null).await.expect("marked");
    assert_eq!(deleting["metadata"]["deletionGracePeriodSeconds"], 30);
    let delete = async |query: &str| call(&admin, Method::DELETE, &format!("{pods}/p?{query}"), "", Value::Null).await;
    let again = delete("propagationPolicy=Foreground&gracePeriodSeconds=60").await.expect("marked");
    assert_eq!(again["metadata"], deleting["metadata"], "only a shorter wait changes a deletion");
    let shorter = delete("gracePeriodSeconds=20").await.expect("marked");
    let end = |pod: &Value| pod["metadata"]["deletionTimestamp"].as_str().map(|at| at.parse::<jiff::Timestamp>());
    let seconds = |pod: &Value| end(pod).expect("a time").expect("a time").as_second();
    assert_eq!(seconds(&deleting) - seconds(&shorter), 10, "counted from the first deletion");
    let conditions = deleting["status"]["conditions"].as_array().cloned().unwrap_or_default();
    let target = conditions.iter().find(|item| item["type"] == "DisruptionTarget").expect("condition");
    assert_eq!((&target["status"], &target["reason"]), (&json!("True"), &json!("EvictionByEvictionAPI")));
    call(&admin, Method::DELETE, &format!("{pods}/p?gracePeriodSeconds=0"), "", Value::Null).await.expect("gone");
    assert_eq!(call(&admin, Method::GET, &format!("{pods}/p"), "", Value::Null).await.expect_err("gone").0, 404);
}

#[tokio::test]
async fn custom_resources_are_served() {
    let cluster = Cluster::start().await;
    let admin = cluster.admin();
    let crd = json!({"apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
        "metadata": {"name": "things.example.com"}, "spec": {"group": "example.com", "scope": "Namespaced",
        "names": {"plural": "things", "singular": "thing", "kind": "Thing", "listKind": "ThingList"},
        "versions": [{"name": "v1", "served": true, "storage": true, "subresources": {"status": {}},
            "schema": {"openAPIV3Schema": {"type": "object", "properties": {
                "spec": {"type": "object", "properties": {"size": {"type": "integer", "default": 3}}},
                "status": {"type": "object", "x-kubernetes-preserve-unknown-fields": true}}}}}]}});
    let crds = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
    let created = call(&admin, Method::POST, crds, JSON, crd).await.expect("definition");
    assert_eq!(created["status"]["conditions"][1]["type"], "Established");
    let things = "/apis/example.com/v1/namespaces/default/things";
    let thing = |size: Value| json!({"apiVersion": "example.com/v1", "kind": "Thing", "metadata": {"name": "t"}, "spec": {"size": size, "no": 1}});
    assert_eq!(call(&admin, Method::POST, things, JSON, thing(json!("x"))).await.expect_err("type").0, 422);
    let created = call(&admin, Method::POST, things, JSON, thing(json!(5))).await.expect("thing");
    assert_eq!((&created["spec"], &created["metadata"]["generation"]), (&json!({"size": 5}), &json!(1)));
    let applied = json!({"apiVersion": "example.com/v1", "kind": "Thing", "metadata": {"name": "u"}, "spec": {}});
    for size in [json!(3), json!(4), json!(3)] {
        let mut applied = applied.clone();
        if size != 3 {
            applied["spec"]["size"] = size.clone();
        }
        let path = format!("{things}/u?fieldManager=m");
        let created =
            call(&admin, Method::PATCH, &path, "application/apply-patch+yaml", applied).await.expect("applied");
        assert_eq!(created["spec"], json!({"size": size}), "fields that no manager applies have their defaults");
    }
    let mut versions = Vec::new();
    for _ in 0..3 {
        let mut applied = applied.clone();
        applied["metadata"]["annotations"] = Value::Null;
        let path = format!("{things}/u?fieldManager=m");
        let created =
            call(&admin, Method::PATCH, &path, "application/apply-patch+yaml", applied).await.expect("applied");
        versions.push(created["metadata"]["resourceVersion"].clone());
    }
    assert_eq!(versions[1], versions[2], "nulls change nothing");
    let status = json!({"status": {"ok": true}});
    let patched = call(&admin, Method::PATCH, &format!("{things}/t/status"), MERGE, status).await.expect("status");
    assert_eq!(patched["status"]["ok"], true);
    let grow = async |field: &str| {
        let status = json!({"status": {field: "x".repeat(1_000_000)}});
        call(&admin, Method::PATCH, &format!("{things}/t/status"), MERGE, status).await
    };
    for field in ["a", "b", "c"] {
        grow(field).await.expect("room");
    }
    assert_eq!(grow("d").await, Err((500, "etcdserver: request is too large".to_owned())));
    let groups = call(&admin, Method::GET, "/apis/example.com/v1", "", Value::Null).await.expect("discovery");
    assert_eq!(groups["resources"][0]["kind"], "Thing");
    call(&admin, Method::DELETE, &format!("{crds}/things.example.com"), "", Value::Null).await.expect("deleting");
    let mut watch = cluster.store.changes("apiextensions.k8s.io/customresourcedefinitions");
    let gone = async {
        while cluster.store.local_count("apiextensions.k8s.io/customresourcedefinitions") > 0 {
            watch.changed().await.expect("change");
        }
    };
    tokio::time::timeout(Duration::from_secs(10), gone).await.expect("cleaned up");
    assert_eq!(call(&admin, Method::GET, things, "", Value::Null).await.expect_err("gone").0, 404);
    assert_eq!(cluster.store.local_count("example.com/things"), 0);
}

/// Objects that the server creates itself are normalized in the same way as objects from clients.
#[tokio::test]
async fn unchanged_update_is_a_no_op() {
    let cluster = Cluster::start().await;
    let admin = cluster.admin();
    let kinds = [
        ("/api/v1", "namespaces services configmaps"),
        ("/apis/apiregistration.k8s.io/v1", "apiservices"),
        ("/apis/flowcontrol.apiserver.k8s.io/v1", "flowschemas prioritylevelconfigurations"),
        ("/apis/networking.k8s.io/v1", "ipaddresses servicecidrs"),
        ("/apis/rbac.authorization.k8s.io/v1", "clusterroles clusterrolebindings roles rolebindings"),
        ("/apis/scheduling.k8s.io/v1", "priorityclasses"),
    ];
    for (root, plurals) in kinds {
        for plural in plurals.split(' ') {
            let list = call(&admin, Method::GET, &format!("{root}/{plural}"), "", Value::Null).await.expect("a list");
            for object in list["items"].as_array().expect("items") {
                let namespace = match object.namespace() {
                    "" => String::new(),
                    name => format!("/namespaces/{name}"),
                };
                let path = format!("{root}{namespace}/{plural}/{}", object.name());
                let put = call(&admin, Method::PUT, &path, JSON, object.clone()).await.expect("written back");
                assert_eq!(put["metadata"], object["metadata"], "{path}: {} {}", put["spec"], object["spec"]);
            }
        }
    }
}

#[tokio::test]
async fn patches_preserve_server_set_fields() {
    let cluster = Cluster::start().await;
    let admin = cluster.admin();
    for labels in [json!({"kubernetes.io/metadata.name": "other"}), Value::Null] {
        let patch = json!({"metadata": {"labels": labels}});
        let patched = call(&admin, Method::PATCH, "/api/v1/namespaces/default", MERGE, patch).await.expect("patched");
        assert_eq!(patched["metadata"]["labels"]["kubernetes.io/metadata.name"], "default");
    }
    let patch = json!([{"op": "add", "path": "/metadata/labels/a", "vlaue": "b"}]);
    let path = "/api/v1/namespaces/default?fieldValidation=Strict";
    let rejected = call(&admin, Method::PATCH, path, "application/json-patch+json", patch).await.expect_err("a typo");
    assert!(rejected.0 == 422 && rejected.1.contains("json patch unknown field"), "{rejected:?}");
    let policies = "/apis/networking.k8s.io/v1/namespaces/default/networkpolicies";
    let rule = |selector: &str| json!({"podSelector": {}, "ingress": [{"from": [{selector: {}}]}]});
    let policy = json!({"apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": {"name": "p"}, "spec": rule("podSelector")});
    call(&admin, Method::POST, policies, JSON, policy).await.expect("created");
    for (selector, generation) in [("podSelector", 1), ("namespaceSelector", 2)] {
        let patch = json!({"spec": rule(selector)});
        let patched = call(&admin, Method::PATCH, &format!("{policies}/p"), MERGE, patch).await.expect("patched");
        assert_eq!(patched["metadata"]["generation"], generation, "an empty selector selects everything");
    }
}

#[tokio::test]
async fn apply_tracks_field_ownership() {
    let cluster = Cluster::start().await;
    let admin = cluster.admin();
    let apply = async |manager: &str, value: &str, force: bool| {
        let path = format!("{MAPS}/a?fieldManager={manager}&force={force}");
        let body = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "a"}, "data": {"k": value}});
        call(&admin, Method::PATCH, &path, "application/apply-patch+yaml", body).await
    };
    let created = apply("one", "1", false).await.expect("created");
    assert_eq!(created["metadata"]["managedFields"][0]["manager"], "one");
    let conflict = apply("two", "2", false).await.expect_err("conflict");
    assert_eq!(conflict, (409, "Apply failed with 1 conflict: conflict with \"one\": .data.k".to_owned()));
    let taken = apply("two", "2", true).await.expect("forced");
    assert_eq!(taken["data"]["k"], "2");
    let same = apply("two", "2", false).await.expect("same");
    assert_eq!(same.resource_version(), taken.resource_version());
}

#[tokio::test]
async fn apply_errors_name_the_problem() {
    let cluster = Cluster::start().await;
    let admin = cluster.admin();
    let path = format!("{MAPS}/a?fieldManager=m&fieldValidation=Strict");
    let apply = async |body: &str| {
        let response = admin.call(Method::PATCH, &path, "application/apply-patch+yaml", body.as_bytes().to_vec()).await;
        match response {
            Err(Error::Api(status)) => (status.code, status.message.clone()),
            other => panic!("{other:?}"),
        }
    };
    let head = "apiVersion: v1\nkind: ConfigMap\nmetadata:\n  name: a\n";
    let twice = apply(&format!("{head}data:\n  k: x\n  k: y\n")).await;
    let reason = "error strict decoding YAML: error converting YAML to JSON: yaml: unmarshal errors:\n  line 7: key \"k\" already set in map";
    assert_eq!(twice, (400, reason.to_owned()));
    let unknown = apply(&format!("{head}dato: {{}}\n")).await;
    assert!(unknown.1.ends_with(".dato: field not declared in schema"), "{unknown:?}");
}

#[tokio::test]
async fn concurrent_patches_never_conflict() {
    let cluster = Cluster::start().await;
    let admin = cluster.admin();
    call(&admin, Method::POST, MAPS, JSON, config_map("a", "1")).await.expect("created");
    let path = format!("{MAPS}/a");
    let patches =
        (0..32).map(|index| call(&admin, Method::PATCH, &path, MERGE, json!({"data": {(format!("k{index}")): "v"}})));
    for response in futures::future::join_all(patches).await {
        response.expect("patched");
    }
    let whole = call(&admin, Method::GET, &path, "", Value::Null).await.expect("map");
    assert_eq!(whole["data"].as_object().map(|data| data.len()), Some(33));
}

#[tokio::test]
async fn unconditional_updates_never_conflict() {
    let cluster = Cluster::start().await;
    let admin = cluster.admin();
    call(&admin, Method::POST, MAPS, JSON, config_map("a", "0")).await.expect("created");
    let path = format!("{MAPS}/a");
    let updates = (0..640).map(|index| call(&admin, Method::PUT, &path, JSON, config_map("a", &index.to_string())));
    for response in futures::future::join_all(updates).await {
        response.expect("updated");
    }
}

#[tokio::test]
async fn deletions_wait_for_finalizers() {
    let cluster = Cluster::start().await;
    let admin = cluster.admin();
    call(&admin, Method::POST, "/api/v1/namespaces", JSON, json!({"metadata": {"name": "a"}})).await.expect("created");
    let path = "/api/v1/namespaces/a";
    let first = call(&admin, Method::DELETE, path, "", Value::Null).await.expect("marked");
    let again = call(&admin, Method::DELETE, path, JSON, json!({"propagationPolicy": "Orphan"})).await.expect("marked");
    assert_eq!(again, first, "the first propagation policy is kept");
    for (name, query, code) in [("b", "", 200), ("c", "?orphanDependents=false", 202)] {
        let kept = json!({"metadata": {"name": name, "finalizers": ["example.com/a"]}});
        call(&admin, Method::POST, MAPS, JSON, kept).await.expect("created");
        let request = Request::builder().method(Method::DELETE).uri(format!("{MAPS}/{name}{query}")).body(Bytes::new());
        let response = admin.transport().send(request.expect("request")).await.expect("response");
        assert_eq!(response.status().as_u16(), code, "{query}");
    }
}

#[tokio::test]
async fn reviews_cannot_be_rendered_as_tables() {
    let cluster = Cluster::start().await;
    let review = json!({"apiVersion": "authorization.k8s.io/v1", "kind": "SelfSubjectAccessReview",
        "spec": {"nonResourceAttributes": {"path": "/", "verb": "get"}}});
    let submit = async |accept: &str| {
        let request = Request::builder()
            .method(Method::POST)
            .uri("/apis/authorization.k8s.io/v1/selfsubjectaccessreviews")
            .header("content-type", JSON)
            .header("accept", accept)
            .body(Bytes::from(review.to_string()))
            .expect("request");
        cluster.admin().transport().send(request).await.expect("response").status().as_u16()
    };
    assert_eq!(submit("application/json;as=Table;v=v1;g=meta.k8s.io").await, 406);
    assert_eq!(submit("application/json;as=Table;v=v1;g=meta.k8s.io,application/json").await, 201);
}

#[tokio::test]
async fn converts_multi_version_kinds() {
    let cluster = Cluster::start().await;
    let admin = cluster.admin();
    let scaler = json!({"apiVersion": "autoscaling/v2", "kind": "HorizontalPodAutoscaler", "metadata": {"name": "a"}, "spec": {
        "scaleTargetRef": {"apiVersion": "apps/v1", "kind": "Deployment", "name": "web"}, "maxReplicas": 3, "metrics": [
            {"type": "Resource", "resource": {"name": "cpu", "target": {"type": "Utilization", "averageUtilization": 50}}}]}});
    let path = |version: &str| format!("/apis/autoscaling/{version}/namespaces/default/horizontalpodautoscalers");
    call(&admin, Method::POST, &path("v2"), JSON, scaler).await.expect("created");
    let old = call(&admin, Method::GET, &format!("{}/a", path("v1")), "", Value::Null).await.expect("read");
    assert_eq!((old.api_version(), &old["spec"]["targetCPUUtilizationPercentage"]), ("autoscaling/v1", &json!(50)));
    let patch = json!({"spec": {"targetCPUUtilizationPercentage": 60}});
    call(&admin, Method::PATCH, &format!("{}/a", path("v1")), MERGE, patch).await.expect("patched");
    let new = call(&admin, Method::GET, &format!("{}/a", path("v2")), "", Value::Null).await.expect("read");
    assert_eq!(new["spec"]["metrics"][0]["resource"]["target"]["averageUtilization"], 60);
    let list = call(&admin, Method::GET, &path("v1"), "", Value::Null).await.expect("list");
    // List items omit their type metadata.
    assert_eq!((list.api_version(), list["items"][0].api_version()), ("autoscaling/v1", ""));
    assert_eq!(list["items"][0]["spec"]["targetCPUUtilizationPercentage"], 60);
    let recorded = json!({
        "autoscaling.alpha.kubernetes.io/behavior": "\"x\"",
        "autoscaling.alpha.kubernetes.io/conditions": r#"[{"type": "mine"}]"#,
        "autoscaling.alpha.kubernetes.io/metrics": r#"[{"type": "Pods", "pods": {"metricName": "m", "selector": 5}}]"#,
    });
    let target = json!({"apiVersion": "apps/v1", "kind": "Deployment", "name": "web"});
    let scaler = json!({"apiVersion": "autoscaling/v1", "kind": "HorizontalPodAutoscaler",
        "metadata": {"name": "b", "annotations": recorded}, "spec": {"scaleTargetRef": target, "maxReplicas": 3}});
    call(&admin, Method::POST, &path("v1"), JSON, scaler).await.expect("created");
    let new = call(&admin, Method::GET, &format!("{}/b", path("v2")), "", Value::Null).await.expect("read");
    assert_eq!((new["spec"].get("behavior"), new["status"].get("conditions")), (None, None), "others must read it");
    assert_eq!(new["spec"]["metrics"][0]["type"], "Resource");
}

#[tokio::test]
async fn creates_bootstrap_objects() {
    let cluster = Cluster::start().await;
    let admin = cluster.admin();
    let services =
        call(&admin, Method::GET, "/apis/apiregistration.k8s.io/v1/apiservices", "", Value::Null).await.expect("list");
    for service in services["items"].as_array().expect("items") {
        assert_eq!(service["status"]["conditions"][0]["status"], "True", "{}", service.name());
    }
    for path in [
        "/apis/scheduling.k8s.io/v1/priorityclasses/system-node-critical",
        "/apis/networking.k8s.io/v1/servicecidrs/kubernetes",
        "/apis/networking.k8s.io/v1/ipaddresses/10.96.0.1",
        "/apis/flowcontrol.apiserver.k8s.io/v1/flowschemas/catch-all",
        "/apis/rbac.authorization.k8s.io/v1/clusterroles/cluster-admin",
        "/api/v1/namespaces/kube-system/configmaps/extension-apiserver-authentication",
    ] {
        call(&admin, Method::GET, path, "", Value::Null).await.expect(path);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_watchers_lose_no_events() {
    const WATCHERS: usize = 200;
    const OBJECTS: usize = 50;
    let cluster = Cluster::start().await;
    let admin = cluster.admin();
    let since = cluster.store.local_revision();
    let watch = format!("{MAPS}?watch=1&resourceVersion={since}");
    let watchers: Vec<_> = (0..WATCHERS)
        .map(|_| {
            let (admin, watch) = (admin.clone(), watch.clone());
            tokio::spawn(async move { events(&admin, &watch, OBJECTS).await })
        })
        .collect();
    for number in 0..OBJECTS {
        call(&admin, Method::POST, MAPS, JSON, config_map(&format!("m{number:02}"), "x")).await.expect("created");
    }
    let expected: Vec<String> = (0..OBJECTS).map(|number| format!("ADDED m{number:02}")).collect();
    for watcher in watchers {
        assert_eq!(watcher.await.expect("watcher"), expected);
    }
}

#[tokio::test]
async fn starts_on_new_address_despite_immutable_cluster_info() {
    let cluster = Cluster::start().await;
    let info = "/api/v1/namespaces/kube-public/configmaps/cluster-info";
    call(&cluster.admin(), Method::PATCH, info, MERGE, json!({"immutable": true})).await.expect("changed");
    let mut moved = cluster.config.clone();
    moved.external_address = "198.51.100.7:6443".parse().expect("address");
    Server::new(moved, cluster.store.clone()).await.expect("a start");
}

#[tokio::test]
async fn startup_error_names_disabled_required_resource() {
    let cluster = Cluster::start().await;
    let mut config = cluster.config.clone();
    config.options.runtime_config =
        coracle_apiserver::RuntimeConfig::parse(&["scheduling.k8s.io/v1=false".to_owned()]).expect("a configuration");
    let reason = Server::new(config, cluster.store.clone()).await.err().map(|error| error.to_string());
    let expected = "failed to create bootstrap objects: the cluster needs PriorityClass of scheduling.k8s.io/v1, which --runtime-config turns off";
    assert_eq!(reason.as_deref(), Some(expected));
}

#[tokio::test]
async fn restart_changes_nothing() {
    let cluster = Cluster::start().await;
    let admin = cluster.admin();
    call(&admin, Method::POST, MAPS, JSON, config_map("a", "1")).await.expect("created");
    let before = cluster.store.local_revision();
    cluster.server.stop();
    let again = coracle_apiserver::Server::new(cluster.config.clone(), cluster.store.clone()).await.expect("server");
    assert_eq!(cluster.store.local_revision(), before);
    let mut moved = cluster.config.clone();
    moved.advertise = "192.0.2.7:7443".parse().expect("address");
    moved.external_address = "198.51.100.7:6443".parse().expect("address");
    again.stop();
    let started = async |config: &coracle_apiserver::Config| {
        let server = coracle_apiserver::Server::new(config.clone(), cluster.store.clone()).await.expect("server");
        let admin = UserInfo::authenticated("admin", &["system:masters"]);
        (Client::new(std::sync::Arc::new(server.in_process(admin)), "test/1"), server)
    };
    let (admin, server) = started(&moved).await;
    let path = "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices/kubernetes";
    let slice = call(&admin, Method::GET, path, "", Value::Null).await.expect("slice");
    assert_eq!(
        (&slice["endpoints"][0]["addresses"][0], &slice["ports"][0]["port"]),
        (&json!("192.0.2.7"), &json!(7443))
    );
    let info = "/api/v1/namespaces/kube-public/configmaps/cluster-info";
    let known = async |admin: &Client| {
        let map = call(admin, Method::GET, info, "", Value::Null).await.expect("map");
        map["data"]["kubeconfig"].as_str().expect("text").to_owned()
    };
    assert!(known(&admin).await.contains("server: https://198.51.100.7:6443\n"));
    let balanced = json!({"data": {"kubeconfig": "server: https://example.com"}});
    call(&admin, Method::PATCH, info, MERGE, balanced).await.expect("changed");
    server.stop();
    let (admin, _server) = started(&cluster.config).await;
    assert_eq!(known(&admin).await, "server: https://example.com", "what an administrator wrote stays");
}

#[tokio::test]
async fn option_and_patch_errors_match_upstream() {
    let cluster = Cluster::start().await;
    let admin = cluster.admin();
    call(&admin, Method::POST, MAPS, JSON, config_map("a", "1")).await.expect("created");
    let one = format!("{MAPS}/a");
    let message = async |method: Method, path: &str, kind: &str, body: Value| {
        call(&admin, method, path, kind, body).await.expect_err("rejected")
    };
    let options = |kind: &str, rest: &str| format!("{kind}.meta.k8s.io \"\" is invalid: {rest}");
    assert_eq!(
        message(Method::POST, &format!("{MAPS}?fieldValidation=Odd"), JSON, config_map("b", "1")).await,
        (
            422,
            options(
                "CreateOptions",
                r#"fieldValidation: Unsupported value: "Odd": supported values: "", "Ignore", "Strict", "Warn""#
            )
        ),
    );
    assert_eq!(
        message(Method::PATCH, &format!("{one}?dryRun=x&force=true"), MERGE, json!({})).await,
        (
            422,
            options(
                "PatchOptions",
                r#"[force: Forbidden: may not be specified for non-apply patch, dryRun: Unsupported value: ["x"]: supported values: "All"]"#
            )
        ),
    );
    assert_eq!(
        message(Method::DELETE, &format!("{one}?propagationPolicy=x"), "", Value::Null).await,
        (
            422,
            options(
                "DeleteOptions",
                r#"propagationPolicy: Unsupported value: "x": supported values: "Foreground", "Background", "Orphan", "nil""#
            )
        ),
    );
    assert_eq!(
        message(Method::DELETE, &format!("{one}?gracePeriodSeconds=x"), "", Value::Null).await,
        (400, "strconv.ParseInt: parsing \"x\": invalid syntax".to_owned()),
    );
    assert_eq!(
        message(Method::PATCH, &one, MERGE, json!({"metadata": {"namespace": "other"}})).await,
        (400, "the namespace of the provided object does not match the namespace sent on the request".to_owned()),
    );
    assert_eq!(
        message(Method::PATCH, &one, MERGE, json!({"metadata": {"uid": "x"}})).await,
        (422, "ConfigMap \"a\" is invalid: metadata.uid: Invalid value: \"x\": field is immutable".to_owned()),
    );
    assert_eq!(
        message(Method::PATCH, &one, "application/strategic-merge-patch+json", json!({"metadata": {"name": ""}})).await,
        (400, "the name of the object (a based on URL) was undeterminable: name must be provided".to_owned()),
    );
    assert_eq!(
        message(Method::PATCH, &one, "text/plain", json!({})).await,
        (415, "415: Unsupported Media Type".to_owned())
    );
    let mut versioned = config_map("c", "1");
    versioned["metadata"]["resourceVersion"] = "5".into();
    assert_eq!(
        message(Method::POST, MAPS, JSON, versioned).await,
        (500, "resourceVersion should not be set on objects to be created".to_owned())
    );
}

#[tokio::test]
async fn apply_detects_conflicts_across_versions() {
    let cluster = Cluster::start().await;
    let admin = cluster.admin();
    let apply = async |version: &str, manager: &str, field: &str, value: Value| {
        let group = "/apis/autoscaling";
        let path = format!("{group}/{version}/namespaces/default/horizontalpodautoscalers/h?fieldManager={manager}");
        let target = json!({"apiVersion": "apps/v1", "kind": "Deployment", "name": "d"});
        let mut scaler = json!({"apiVersion": format!("autoscaling/{version}"), "kind": "HorizontalPodAutoscaler",
            "metadata": {"name": "h"}, "spec": {"scaleTargetRef": target, "maxReplicas": 3}});
        scaler["spec"][field] = value;
        call(&admin, Method::PATCH, &path, "application/apply-patch+yaml", scaler).await
    };
    apply("v1", "a", "targetCPUUtilizationPercentage", json!(50)).await.expect("created");
    let target = json!({"type": "Utilization", "averageUtilization": 70});
    let metrics = json!([{"type": "Resource", "resource": {"name": "cpu", "target": target}}]);
    let text = "Apply failed with 1 conflict: conflict with \"a\": .spec.targetCPUUtilizationPercentage";
    assert_eq!(apply("v2", "b", "metrics", metrics).await, Err((409, text.to_owned())));
}

#[tokio::test]
async fn routes_names_and_hashes_match_upstream() {
    let cluster = Cluster::start().await;
    let admin = cluster.admin();
    let message = async |method: Method, path: &str, body: Value| {
        call(&admin, method, path, JSON, body).await.expect_err("rejected")
    };
    let no_method = (405, "the server does not allow this method on the requested resource".to_owned());
    assert_eq!(message(Method::PUT, MAPS, config_map("a", "1")).await, no_method);
    assert_eq!(message(Method::DELETE, "/api/v1/namespaces/default/pods/a/status", Value::Null).await, no_method);
    assert_eq!(
        message(Method::PUT, &format!("{MAPS}/a"), json!({})).await,
        (400, "the name of the object (a based on URL) was undeterminable: name must be provided".to_owned())
    );
    let lease = json!({"metadata": {"name": "l"}});
    let leases = "/apis/coordination.k8s.io/v1/namespaces/default/leases";
    call(&admin, Method::POST, leases, JSON, lease.clone()).await.expect("created");
    assert_eq!(
        message(Method::PUT, &format!("{leases}/l"), lease).await.1,
        "leases.coordination.k8s.io \"l\" is invalid: metadata.resourceVersion: Invalid value: 0: must be specified for an update"
    );
    let versionless = json!({"metadata": {"resourceVersion": null, "labels": {"a": "b"}}});
    let rejected = call(&admin, Method::PATCH, &format!("{leases}/l"), MERGE, versionless).await.expect_err("rejected");
    assert!(rejected.0 == 422 && rejected.1.ends_with("must be specified for an update"), "{rejected:?}");
    // An update does not recreate an object that was deleted in the meantime.
    let gone = json!({"metadata": {"name": "gone", "uid": "u"}});
    let rejected = message(Method::PUT, &format!("{leases}/gone"), gone).await;
    assert!(rejected.0 == 409 && rejected.1.ends_with("UID in precondition: u, UID in object meta: "), "{rejected:?}");
    let budget = "/apis/policy/v1/namespaces/default/poddisruptionbudgets/b";
    assert_eq!(message(Method::PUT, budget, json!({"metadata": {"name": "b"}})).await.0, 404);
    let event = json!({"metadata": {"name": "e"}, "regarding": {"namespace": "default"}});
    let rejected = message(Method::POST, "/apis/events.k8s.io/v1/namespaces/default/events", event).await;
    assert!(rejected.1.starts_with("Event \"e\" is invalid: "), "{rejected:?}");
    let kept = json!({"metadata": {"name": "kept", "finalizers": ["example.com/a"]}});
    call(&admin, Method::POST, MAPS, JSON, kept.clone()).await.expect("created");
    call(&admin, Method::DELETE, &format!("{MAPS}/kept"), "", Value::Null).await.expect("marked");
    let taken = "object is being deleted: configmaps \"kept\" already exists";
    assert_eq!(message(Method::POST, MAPS, kept).await, (409, taken.to_owned()));
    let events = "/api/v1/namespaces/default/events";
    let event = json!({"metadata": {"name": "e"}, "involvedObject": {"namespace": "default"}});
    call(&admin, Method::POST, events, JSON, event).await.expect("an event");
    let path = format!("{events}/e?propagationPolicy=Foreground");
    call(&admin, Method::DELETE, &path, "", Value::Null).await.expect("deleted");
    assert_eq!(
        message(Method::GET, &format!("{events}/e"), Value::Null).await.0,
        404,
        "deletion does not wait for dependents"
    );
    let core = call(&admin, Method::GET, "/api/v1", "", Value::Null).await.expect("resources");
    let hash = |name: &str| {
        let rows = core["resources"].as_array().into_iter().flatten();
        rows.filter(|row| row["name"] == name).map(|row| row["storageVersionHash"].clone()).next().unwrap_or_default()
    };
    assert_eq!((hash("pods"), hash("pods/status")), (json!("xPOwRZ+Yhw8="), Value::Null));
}

#[tokio::test]
async fn pvs_record_last_phase_transition_time() {
    let cluster = Cluster::start().await;
    let admin = cluster.admin();
    let volume = json!({"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": "v"},
        "spec": {"capacity": {"storage": "1Gi"}, "accessModes": ["ReadWriteOnce"], "hostPath": {"path": "/v"}}});
    call(&admin, Method::POST, "/api/v1/persistentvolumes", JSON, volume).await.expect("created");
    let since = async |status: Value| {
        let path = "/api/v1/persistentvolumes/v/status";
        let changed = call(&admin, Method::PATCH, path, MERGE, json!({ "status": status })).await.expect("changed");
        changed["status"]["lastPhaseTransitionTime"].as_str().expect("a time").to_owned()
    };
    let reported = "2020-01-01T00:00:00Z";
    assert_eq!(since(json!({"phase": "Available", "lastPhaseTransitionTime": reported})).await, reported);
    assert_eq!(since(json!({"message": "x"})).await, reported);
    assert_ne!(since(json!({"phase": "Released"})).await, reported);
}

#[tokio::test]
async fn job_without_labels_inherits_template_labels() {
    let cluster = Cluster::start().await;
    for (name, labels, count) in [("none", json!({}), 5), ("own", json!({"a": "b"}), 1)] {
        let pod = json!({"restartPolicy": "Never", "containers": [{"name": "c", "image": "i"}]});
        let job = json!({"metadata": {"name": name, "labels": labels}, "spec": {"template": {"metadata": {"labels": {"a": "b"}}, "spec": pod}}});
        let created =
            call(&cluster.admin(), Method::POST, "/apis/batch/v1/namespaces/default/jobs", "application/json", job)
                .await
                .expect("a job");
        assert_eq!(created["metadata"]["labels"].as_object().map(|labels| labels.len()), Some(count), "{created}");
    }
}

#[tokio::test]
async fn hpa_read_as_v1_has_required_fields() {
    let cluster = Cluster::start().await;
    let path = |version| format!("/apis/autoscaling/{version}/namespaces/default/horizontalpodautoscalers");
    let target = json!({"apiVersion": "apps/v1", "kind": "Deployment", "name": "a"});
    let autoscaler = json!({"metadata": {"name": "a"}, "spec": {"maxReplicas": 2, "scaleTargetRef": target}});
    call(&cluster.admin(), Method::POST, &path("v2"), "application/json", autoscaler).await.expect("created");
    let list = call(&cluster.admin(), Method::GET, &path("v1"), "", Value::Null).await.expect("a list");
    assert_eq!(list["items"][0]["status"], json!({"currentReplicas": 0, "desiredReplicas": 0}));
}

#[tokio::test]
async fn exec_rejects_dry_run() {
    let cluster = Cluster::start().await;
    let path = "/api/v1/namespaces/default/pods/p/exec?command=reboot&dryRun=All";
    let response = call(&cluster.admin(), Method::POST, path, "", Value::Null).await;
    assert_eq!(response, Err((400, "dryRun is not supported".to_owned())));
}
