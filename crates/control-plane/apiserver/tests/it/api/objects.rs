//! Creating, reading, listing and deleting objects.

use super::*;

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
    assert_eq!(call(&anonymous, Method::GET, "/version", "", Value::Null).await.expect("public")["minor"], "37");
    assert_eq!(call(&anonymous, Method::GET, "/metrics", "", Value::Null).await.expect_err("closed").0, 403);
    let review = json!({"apiVersion": "authorization.k8s.io/v1", "kind": "SelfSubjectAccessReview",
        "spec": {"resourceAttributes": {"verb": "create", "resource": "pods", "namespace": "default"}}});
    let path = "/apis/authorization.k8s.io/v1/selfsubjectaccessreviews";
    assert_eq!(call(&user, Method::POST, path, JSON, review).await.expect("review")["status"]["allowed"], true);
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
