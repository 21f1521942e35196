//! Rules of particular kinds.

use super::*;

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
    assert!(!bound["metadata"]["managedFields"].to_string().contains("f:nodeName"), "a binding has no manager");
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

#[tokio::test]
async fn decisions_of_pod_security_are_counted() {
    let cluster = Cluster::start().await;
    let labels = json!({"pod-security.kubernetes.io/enforce": "baseline", "pod-security.kubernetes.io/enforce-version": "v1.99"});
    cluster.post("/api/v1/namespaces", json!({"metadata": {"name": "a", "labels": labels}})).await.expect("namespace");
    default_account(&cluster.admin(), "a").await;

    for (is_denied, decision) in [(true, "deny"), (false, "allow")] {
        let pod = json!({"metadata": {"name": "p"}, "spec": {"hostPID": is_denied, "containers": [{"name": "c", "image": "i"}]}});
        assert_eq!(cluster.post("/api/v1/namespaces/a/pods", pod).await.is_err(), is_denied);
        assert_eq!(cluster.metric(&["pod_security_evaluations_total", decision, "enforce", "future"]).await, 1.0);
    }
}

#[tokio::test]
async fn the_durations_that_signers_honor_are_counted() {
    use base64::prelude::{BASE64_STANDARD, Engine as _};
    const CSRS: &str = "/apis/certificates.k8s.io/v1/certificatesigningrequests";
    let cluster = Cluster::start().await;
    let request = rcgen::CertificateParams::default().serialize_request(&rcgen::KeyPair::generate().expect("key"));
    let request = BASE64_STANDARD.encode(request.expect("request").pem().expect("PEM"));
    let of_an_hour =
        json!({"status": {"certificate": BASE64_STANDARD.encode(&cluster.config.serving.certificate_pem)}});

    for (name, seconds) in [("hour", 3600), ("day", 86_400)] {
        let spec = json!({"request": request, "signerName": "a.test/b", "usages": ["client auth"], "expirationSeconds": seconds});
        cluster.post(CSRS, json!({"metadata": {"name": name}, "spec": spec})).await.expect("CSR");
        call(&cluster.admin(), Method::PATCH, &format!("{CSRS}/{name}/status"), MERGE, of_an_hour.clone())
            .await
            .expect("signed");
    }
    assert_eq!(cluster.metric(&["csr_requested_duration_total", "other"]).await, 2.0);
    assert_eq!(cluster.metric(&["csr_honored_duration_total", "other"]).await, 1.0);
}
