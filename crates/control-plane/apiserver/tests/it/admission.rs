//! Tests of the built-in admission plugins against a running server.

use coracle_client::Client;
use coracle_json::{Value, json};
use http::Method;

use crate::common::{Cluster, default_account};

async fn call(client: &Client, method: Method, path: &str, object: &Value) -> Result<Value, String> {
    let kind = if method == Method::PATCH { "application/merge-patch+json" } else { "application/json" };
    match client.call(method, path, kind, object.to_string().into_bytes()).await {
        Ok(bytes) => Ok(coracle_json::from_slice(&bytes).expect("an object")),
        Err(error) => Err(error
            .status()
            .map_or_else(|| error.to_string(), |status| format!("{} {}", status.code, status.message))),
    }
}

async fn create(client: &Client, path: &str, object: Value) -> Result<Value, String> {
    call(client, Method::POST, path, &object).await
}

/// Creates a namespace and its default service account.
async fn namespace(client: &Client, name: &str, labels: Value) -> String {
    let object = json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name, "labels": labels}});
    create(client, "/api/v1/namespaces", object).await.expect("a namespace");
    default_account(client, name).await;
    format!("/api/v1/namespaces/{name}")
}

fn pod(name: &str, resources: Value) -> Value {
    json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name},
        "spec": {"containers": [{"name": "c", "image": "i", "resources": resources}]}})
}

#[tokio::test]
async fn pods_get_default_service_account_tolerations_and_priority() {
    let cluster = Cluster::start().await;
    let admin = cluster.admin();
    let base = namespace(&admin, "one", json!({})).await;
    let pod = create(&admin, &format!("{base}/pods"), pod("p", json!({}))).await.expect("a pod");
    let spec = &pod["spec"];
    assert_eq!(spec["serviceAccountName"], "default");
    assert!(spec["volumes"][0]["name"].as_str().is_some_and(|name| name.starts_with("kube-api-access-")), "{spec}");
    assert_eq!(spec["tolerations"].as_array().map(Vec::len), Some(2));
    assert_eq!((&spec["priority"], &spec["preemptionPolicy"]), (&json!(0), &json!("PreemptLowerPriority")));
}

#[tokio::test]
async fn pod_creation_waits_for_default_service_account() {
    let cluster = Cluster::start().await;
    let admin = cluster.admin();
    create(&admin, "/api/v1/namespaces", json!({"metadata": {"name": "new"}})).await.expect("a namespace");
    let (created, account) = tokio::join!(
        create(&admin, "/api/v1/namespaces/new/pods", pod("p", json!({}))),
        create(&admin, "/api/v1/namespaces/new/serviceaccounts", json!({"metadata": {"name": "default"}})),
    );
    account.expect("a service account");
    assert_eq!(created.expect("a pod")["spec"]["serviceAccountName"], "default");
}

#[tokio::test]
async fn rejection_messages_match_upstream() {
    let cluster = Cluster::start().await;
    let admin = cluster.admin();
    let base = namespace(&admin, "two", json!({"pod-security.kubernetes.io/enforce": "baseline"})).await;
    let pods = format!("{base}/pods");
    let mut host = pod("p", json!({}));
    host["spec"]["hostPID"] = true.into();
    assert_eq!(
        create(&admin, &pods, host).await.expect_err("rejected"),
        r#"403 pods "p" is forbidden: violates PodSecurity "baseline:latest": host namespaces (hostPID=true)"#
    );
    let mut account = pod("p", json!({}));
    account["spec"]["serviceAccountName"] = "none".into();
    assert_eq!(
        create(&admin, &pods, account).await.expect_err("rejected"),
        r#"403 pods "p" is forbidden: error looking up service account two/none: serviceaccount "none" not found"#
    );
    let mut unnamed = pod("", json!({}));
    unnamed["metadata"] = json!({"generateName": "p-"});
    unnamed["spec"]["serviceAccountName"] = "none".into();
    let rejected = create(&admin, &pods, unnamed).await.expect_err("rejected");
    assert!(rejected.starts_with(r#"403 pods "p-" is forbidden: error looking up service account"#), "{rejected}");
    let lost = create(&admin, "/api/v1/namespaces/lost/pods", pod("p", json!({}))).await;
    assert_eq!(lost.expect_err("rejected"), r#"404 namespaces "lost" not found"#);
    let gone = call(&admin, Method::DELETE, "/api/v1/namespaces/kube-system", &json!({})).await;
    assert_eq!(
        gone.expect_err("rejected"),
        r#"403 namespaces "kube-system" is forbidden: this namespace may not be deleted"#
    );
}

#[tokio::test]
async fn limit_ranges_default_and_enforce_limits() {
    let cluster = Cluster::start().await;
    let admin = cluster.admin();
    let base = namespace(&admin, "three", json!({})).await;
    let range = json!({"apiVersion": "v1", "kind": "LimitRange", "metadata": {"name": "l"}, "spec": {"limits": [
        {"type": "Container", "min": {"cpu": "50m"}, "max": {"cpu": "500m"}, "default": {"cpu": "300m"}, "defaultRequest": {"cpu": "100m"}}]}});
    create(&admin, &format!("{base}/limitranges"), range).await.expect("a range");
    let pods = format!("{base}/pods");
    let given = create(&admin, &pods, pod("p", json!({}))).await.expect("a pod");
    assert_eq!(
        given["spec"]["containers"][0]["resources"],
        json!({"limits": {"cpu": "300m"}, "requests": {"cpu": "100m"}})
    );
    // A missing request defaults to the limit, before LimitRange defaults are applied.
    let limited = create(&admin, &pods, pod("q", json!({"limits": {"cpu": "300m"}}))).await.expect("a pod");
    assert_eq!(limited["spec"]["containers"][0]["resources"]["requests"]["cpu"], "300m");
    let low = create(&admin, &pods, pod("r", json!({"requests": {"cpu": "10m"}}))).await;
    assert_eq!(
        low.expect_err("rejected"),
        r#"403 pods "r" is forbidden: minimum cpu usage per Container is 50m, but request is 10m"#
    );
}

#[tokio::test]
async fn quota_is_reserved_immediately() {
    let cluster = Cluster::start().await;
    let admin = cluster.admin();
    let base = namespace(&admin, "four", json!({})).await;
    let hard = json!({"pods": "3", "configmaps": "1"});
    let quota = json!({"apiVersion": "v1", "kind": "ResourceQuota", "metadata": {"name": "q"}, "spec": {"hard": hard}});
    create(&admin, &format!("{base}/resourcequotas"), quota).await.expect("a quota");
    let path = format!("{base}/resourcequotas/q");
    let status = json!({"status": {"hard": hard, "used": {"pods": "0", "configmaps": "1"}}});
    call(&admin, Method::PATCH, &format!("{path}/status"), &status).await.expect("a status");
    let pods = format!("{base}/pods");
    let names = ["a", "b", "c", "d", "e"].map(|name| create(&admin, &pods, pod(name, json!({}))));
    let responses = futures::future::join_all(names).await;
    assert_eq!(responses.iter().filter(|response| response.is_ok()).count(), 3, "{responses:?}");
    let rejected = responses.into_iter().find_map(Result::err).expect("one too many");
    assert!(
        rejected.ends_with("is forbidden: exceeded quota: q, requested: pods=1, used: pods=3, limited: pods=3"),
        "{rejected}"
    );
    let map = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "m"}});
    assert_eq!(
        create(&admin, &format!("{base}/configmaps"), map).await.expect_err("rejected"),
        r#"403 configmaps "m" is forbidden: exceeded quota: q, requested: configmaps=1, used: configmaps=1, limited: configmaps=1"#
    );
    let quota = admin.get_json(&path).await.expect("the quota");
    assert_eq!(quota["status"]["used"], json!({"configmaps": "1", "pods": "3"}));
}

#[tokio::test]
async fn quotas_that_one_write_charges_get_different_resource_versions() {
    let cluster = Cluster::start().await;
    let admin = cluster.admin();
    let base = namespace(&admin, "charged", json!({})).await;
    let quotas = format!("{base}/resourcequotas");
    let status = json!({"status": {"hard": {"count/resourcequotas": "9"}, "used": {"count/resourcequotas": "0"}}});
    for name in ["a", "b", "c"] {
        create(&admin, &quotas, json!({"metadata": {"name": name}})).await.expect("a quota");
        if name != "c" {
            call(&admin, Method::PATCH, &format!("{quotas}/{name}/status"), &status).await.expect("a status");
        }
    }

    let list = admin.get_json(&quotas).await.expect("the quotas");
    let items = list["items"].as_array().expect("items");
    assert_eq!(items[1]["status"]["used"]["count/resourcequotas"], "1");
    let versions =
        std::collections::BTreeSet::from_iter(items.iter().map(|it| it["metadata"]["resourceVersion"].as_str()));
    assert_eq!(versions.len(), 3, "{list}");
}

#[tokio::test]
async fn quota_applies_to_dry_run_updates() {
    let cluster = Cluster::start().await;
    let admin = cluster.admin();
    let base = namespace(&admin, "tried", json!({})).await;
    let hard = json!({"services.nodeports": "0"});
    let quota = json!({"apiVersion": "v1", "kind": "ResourceQuota", "metadata": {"name": "q"}, "spec": {"hard": hard}});
    create(&admin, &format!("{base}/resourcequotas"), quota).await.expect("a quota");
    let status = json!({"status": {"hard": hard, "used": hard}});
    call(&admin, Method::PATCH, &format!("{base}/resourcequotas/q/status"), &status).await.expect("a status");
    let service =
        json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "s"}, "spec": {"ports": [{"port": 80}]}});
    create(&admin, &format!("{base}/services"), service).await.expect("a service");
    let change = json!({"spec": {"type": "NodePort"}});
    let rejected = call(&admin, Method::PATCH, &format!("{base}/services/s?dryRun=All"), &change).await;
    assert!(rejected.expect_err("rejected").contains("exceeded quota: q"));
}

#[tokio::test]
async fn node_restriction_limits_nodes_to_their_own_objects() {
    let cluster = Cluster::start().await;
    let user =
        |name: &str| coracle_api_meta::UserInfo::authenticated(&format!("system:node:{name}"), &["system:nodes"]);
    let kubelet = cluster.client(user("a"));
    let node = json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": "a"}});
    let created = create(&kubelet, "/api/v1/nodes", node.clone()).await.expect("a node");
    assert_eq!(created["spec"]["taints"][0]["key"], "node.kubernetes.io/not-ready");
    let mut other = node;
    other["metadata"]["name"] = "b".into();
    assert_eq!(
        create(&kubelet, "/api/v1/nodes", other).await.expect_err("rejected"),
        r#"403 nodes "b" is forbidden: node "a" is not allowed to modify node "b""#
    );
}

#[tokio::test]
async fn clients_cannot_set_csr_requester() {
    use base64::Engine as _;
    let cluster = Cluster::start().await;
    let ann = cluster.client(coracle_api_meta::UserInfo::authenticated("ann", &["system:masters"]));
    let (pem, _) = coracle_pki::new_request("ann", &[], &[]).expect("request");
    let request = json!({"apiVersion": "certificates.k8s.io/v1", "kind": "CertificateSigningRequest", "metadata": {"name": "a"},
        "spec": {"signerName": "kubernetes.io/kube-apiserver-client", "usages": ["client auth"],
            "request": base64::engine::general_purpose::STANDARD.encode(pem),
            "username": "root", "uid": "0", "groups": ["all"], "extra": {"scopes": ["all"]}}});
    let created =
        create(&ann, "/apis/certificates.k8s.io/v1/certificatesigningrequests", request).await.expect("created");
    assert_eq!(created["spec"]["username"], "ann");
    assert_eq!(created["spec"]["groups"], json!(["system:masters", "system:authenticated"]));
    assert_eq!((created["spec"].get("uid"), created["spec"].get("extra")), (None, None));
}

#[tokio::test]
async fn rbac_prevents_privilege_escalation() {
    let cluster = Cluster::start().await;
    let admin = cluster.admin();
    let base = "/apis/rbac.authorization.k8s.io/v1";
    let role = |name: &str, verbs: Value, resources: Value| {
        json!({"apiVersion": "rbac.authorization.k8s.io/v1", "kind": "ClusterRole", "metadata": {"name": name},
            "rules": [{"apiGroups": ["", "rbac.authorization.k8s.io"], "resources": resources, "verbs": verbs}]})
    };
    let roles = format!("{base}/clusterroles");
    create(&admin, &roles, role("maker", json!(["create", "get"]), json!(["clusterroles", "pods"])))
        .await
        .expect("a role");
    let binding = json!({"apiVersion": "rbac.authorization.k8s.io/v1", "kind": "ClusterRoleBinding", "metadata": {"name": "maker"},
        "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": "maker"},
        "subjects": [{"apiGroup": "rbac.authorization.k8s.io", "kind": "User", "name": "ann"}]});
    create(&admin, &format!("{base}/clusterrolebindings"), binding).await.expect("a binding");
    let ann = cluster.client(coracle_api_meta::UserInfo::authenticated("ann", &[]));
    create(&ann, &roles, role("fine", json!(["get"]), json!(["pods"]))).await.expect("within bounds");
    let secrets = json!({"apiVersion": "rbac.authorization.k8s.io/v1", "kind": "ClusterRole", "metadata": {"name": "much"},
        "rules": [{"apiGroups": [""], "resources": ["secrets"], "verbs": ["get"]}]});
    assert_eq!(
        create(&ann, &roles, secrets).await.expect_err("rejected"),
        "403 clusterroles.rbac.authorization.k8s.io \"much\" is forbidden: user \"ann\" (groups=[\"system:authenticated\"]) is attempting to grant RBAC permissions not currently held:\n{APIGroups:[\"\"], Resources:[\"secrets\"], Verbs:[\"get\"]}"
    );
}

#[tokio::test]
async fn access_reviews_return_decisions() {
    let cluster = Cluster::start().await;
    let viewer = cluster.client(coracle_api_meta::UserInfo::authenticated("viewer", &[]));
    let authorization = "/apis/authorization.k8s.io/v1";
    let access_review = json!({"apiVersion": "authorization.k8s.io/v1", "kind": "SelfSubjectAccessReview",
        "spec": {"resourceAttributes": {"verb": "get", "resource": "pods", "namespace": "default"}}});
    let path = format!("{authorization}/selfsubjectaccessreviews");
    assert_eq!(create(&viewer, &path, access_review.clone()).await.expect("a review")["status"]["allowed"], false);
    assert_eq!(create(&cluster.admin(), &path, access_review).await.expect("a review")["status"]["allowed"], true);
    let self_review = json!({"apiVersion": "authentication.k8s.io/v1", "kind": "SelfSubjectReview"});
    let review =
        create(&viewer, "/apis/authentication.k8s.io/v1/selfsubjectreviews", self_review).await.expect("a review");
    assert_eq!(review["status"]["userInfo"]["username"], "viewer");
    let token =
        json!({"apiVersion": "authentication.k8s.io/v1", "kind": "TokenReview", "spec": {"token": "viewer-token"}});
    let review =
        create(&cluster.admin(), "/apis/authentication.k8s.io/v1/tokenreviews", token).await.expect("a review");
    assert_eq!(review["status"]["user"]["username"], "viewer");
    let rules = json!({"apiVersion": "authorization.k8s.io/v1", "kind": "SelfSubjectRulesReview", "spec": {"namespace": "default"}});
    let review = create(&viewer, &format!("{authorization}/selfsubjectrulesreviews"), rules).await.expect("a review");
    assert_eq!(review["status"]["incomplete"], false);
}

#[tokio::test]
async fn rejects_unparsable_csrs() {
    let spec = json!({"request": "LS0tLS1CRUdJTiBDRVJUSUZJQ0FURSBSRVFVRVNULS0tLS0K", "usages": ["client auth"],
        "signerName": "kubernetes.io/kube-apiserver-client"});
    let object = json!({"metadata": {"name": "r"}, "spec": spec});
    let path = "/apis/certificates.k8s.io/v1/certificatesigningrequests";
    create(&Cluster::start().await.admin(), path, object).await.expect_err("rejected");
}

#[tokio::test]
async fn user_with_the_servers_name_does_not_bypass_admission() {
    let cluster = Cluster::start().await;
    let admin = cluster.admin();
    let base = namespace(&admin, "named", json!({"pod-security.kubernetes.io/enforce": "baseline"})).await;
    let named = cluster.client(coracle_api_meta::UserInfo::authenticated("system:apiserver", &["system:masters"]));
    let mut host = pod("p", json!({}));
    host["spec"]["hostPID"] = true.into();
    let rejected = create(&named, &format!("{base}/pods"), host).await.expect_err("rejected");
    assert!(rejected.contains("violates PodSecurity"), "{rejected}");
}

#[tokio::test]
async fn a_pod_that_admission_would_multiply_is_rejected() {
    let cluster = Cluster::start().await;
    let admin = cluster.admin();
    let pods = namespace(&admin, "wide", json!({})).await + "/pods";

    let mut wide = pod("p", json!({}));
    wide["spec"]["volumes"] = json!([{"name": format!("kube-api-access-{}", "a".repeat(1 << 20))}]);
    wide["spec"]["containers"] = (0..100).map(|index| json!({"name": format!("c{index}"), "image": "i"})).collect();
    let error = create(&admin, &pods, wide).await.expect_err("rejected");
    assert!(error.starts_with("413 the object is too complex to check"), "{error:.200}");
}

#[tokio::test]
async fn a_patch_that_merges_a_large_item_many_times_is_rejected() {
    let cluster = Cluster::start().await;
    let admin = cluster.admin();
    let pods = namespace(&admin, "wide", json!({})).await + "/pods";

    let mut large = pod("p", json!({}));
    large["spec"]["containers"][0]["args"] = json!(["a".repeat(1 << 19)]);
    create(&admin, &pods, large).await.expect("a pod");

    let patch = json!({"spec": {"containers": vec![json!({"name": "c"}); 2000]}}).to_string().into_bytes();
    let result = admin.call(Method::PATCH, &format!("{pods}/p"), "application/strategic-merge-patch+json", patch).await;
    assert_eq!(result.err().and_then(|error| error.status().map(|status| status.code)), Some(413));
}
