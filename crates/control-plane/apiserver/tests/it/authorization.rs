//! Tests of authorization: webhooks in the chain, the Node authorizer, access reviews and denial messages.

use std::sync::{Arc, Mutex};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use coracle_api_meta::UserInfo;
use coracle_apiserver::Authorization;
use coracle_client::{Client, ClientConfig, full_body};
use coracle_json::{Value, json};
use futures::FutureExt;
use http::{Method, Response};
use http_body_util::BodyExt;

use crate::common::tls::{Handler, TlsServer};
use crate::common::{Cluster, default_account};

/// An authorization webhook server that records the reviews it receives.
struct AuthzWebhook {
    server: TlsServer,
    reviews: Arc<Mutex<Vec<Value>>>,
}

impl AuthzWebhook {
    async fn start() -> Self {
        let reviews = Arc::new(Mutex::new(Vec::new()));
        let log = Arc::clone(&reviews);
        let handler: Handler = Arc::new(move |request| {
            let log = Arc::clone(&log);
            async move {
                let body = request.into_body().collect().await.expect("body").to_bytes();
                let review: Value = coracle_json::from_slice(&body).expect("a review");
                let attributes = &review["spec"]["resourceAttributes"];
                let status = match attributes["resource"].as_str() {
                    Some("configmaps") => json!({"allowed": true, "reason": "maps are free"}),
                    Some("secrets") => json!({"allowed": false, "denied": true, "reason": "never secrets"}),
                    Some("services") => json!({"allowed": true, "denied": true}),
                    Some("pods") if attributes["name"] == "odd" && attributes["verb"] == "create" => {
                        json!({"allowed": true, "denied": true})
                    }
                    _ => json!({"allowed": false, "reason": "not mine"}),
                };
                log.lock().expect("lock").push(review["spec"].clone());
                let response =
                    json!({"apiVersion": "authorization.k8s.io/v1", "kind": "SubjectAccessReview", "status": status});
                Response::new(full_body(response.to_string()))
            }
            .boxed()
        });
        Self { server: TlsServer::start(&["127.0.0.1"], handler).await, reviews }
    }

    fn config(&self) -> ClientConfig {
        ClientConfig {
            server: format!("https://{}/authorize", self.server.address),
            ca_pem: Some(STANDARD.decode(&self.server.bundle).expect("bundle")),
            ..ClientConfig::default()
        }
    }

    fn count(&self) -> usize {
        self.reviews.lock().expect("lock").len()
    }
}

fn configuration(server: &ClientConfig, webhook: Value) -> Authorization {
    let mut webhook = webhook;
    webhook["subjectAccessReviewVersion"] = "v1".into();
    webhook["matchConditionSubjectAccessReviewVersion"] = "v1".into();
    webhook["connectionInfo"] = json!({"type": "KubeConfigFile", "kubeConfigFile": "/webhook"});
    let config = json!({"apiVersion": "apiserver.config.k8s.io/v1", "kind": "AuthorizationConfiguration",
        "authorizers": [{"type": "Webhook", "name": "judge", "webhook": webhook}, {"type": "Node", "name": "node"},
            {"type": "RBAC", "name": "rbac"}]});
    let servers = |_: &std::path::Path| Ok(server.clone());
    Authorization::parse(&config.to_string(), &servers).expect("a configuration")
}

async fn call(client: &Client, method: Method, path: &str, object: &Value) -> Result<Value, (u16, String)> {
    match client.call(method, path, "application/json", object.to_string().into_bytes()).await {
        Ok(bytes) => Ok(coracle_json::from_slice(&bytes).expect("JSON")),
        Err(error) => {
            let status = error.status().expect("a status");
            Err((status.code, status.message.clone()))
        }
    }
}

async fn get(client: &Client, path: &str) -> Result<Value, (u16, String)> {
    match client.call(Method::GET, path, "", Vec::new()).await {
        Ok(bytes) => Ok(coracle_json::from_slice(&bytes).unwrap_or_default()),
        Err(error) => {
            let status = error.status().expect("a status");
            Err((status.code, status.message.clone()))
        }
    }
}

const MAPS: &str = "/api/v1/namespaces/default/configmaps";
const SECRETS: &str = "/api/v1/namespaces/default/secrets";

#[tokio::test(flavor = "multi_thread")]
async fn webhook_decides_first() {
    let authorizer = AuthzWebhook::start().await;
    let conditions = json!([{"expression": "has(request.resourceAttributes)"},
        {"expression": "request.user == 'jane'"}]);
    let chain = configuration(
        &authorizer.config(),
        json!({"timeout": "3s", "failurePolicy": "NoOpinion", "matchConditions": conditions}),
    );
    let cluster = Cluster::start_with("127.0.0.1:0", |config| config.access.authorization = chain).await;
    let jane = cluster.client(UserInfo::authenticated("jane", &["ops"]));
    get(&jane, &format!("{MAPS}?fieldSelector=metadata.name%3Da&labelSelector=x%20in%20(b,c),!z"))
        .await
        .expect("allowed");
    let reviews = authorizer.reviews.lock().expect("lock")[0].clone();
    assert_eq!(
        reviews,
        json!({"resourceAttributes": {"namespace": "default", "verb": "list", "version": "v1", "resource": "configmaps",
                "name": "a",
                "fieldSelector": {"requirements": [{"key": "metadata.name", "operator": "In", "values": ["a"]}]},
                "labelSelector": {"requirements": [{"key": "x", "operator": "In", "values": ["b", "c"]},
                    {"key": "z", "operator": "DoesNotExist"}]}},
            "user": "jane", "groups": ["ops", "system:authenticated"]})
    );
    assert_eq!(
        get(&jane, SECRETS).await.expect_err("denied"),
        (403, r#"secrets is forbidden: User "jane" cannot list resource "secrets" in API group "" in the namespace "default": never secrets"#.to_owned())
    );
    assert_eq!(
        get(&jane, "/api/v1/namespaces/default/pods").await.expect_err("no opinion"),
        (403, r#"pods is forbidden: User "jane" cannot list resource "pods" in API group "" in the namespace "default": not mine"#.to_owned())
    );
    let before = authorizer.count();
    get(&jane, SECRETS).await.expect_err("denied again");
    get(&jane, "/healthz").await.ok();
    let other = cluster.client(UserInfo::authenticated("other", &[]));
    get(&other, SECRETS).await.expect_err("the webhook is not called");
    get(&cluster.admin(), SECRETS).await.expect("system:masters bypasses the webhook");
    assert_eq!(authorizer.count(), before, "cached, or not matched by the webhook");
    // Access reviews use the same authorizer chain.
    let admin = cluster.admin();
    let review = async |resource: &str| {
        let review = json!({"apiVersion": "authorization.k8s.io/v1", "kind": "SubjectAccessReview",
            "spec": {"user": "jane", "groups": ["system:authenticated"],
                "resourceAttributes": {"verb": "get", "resource": resource, "namespace": "x"}}});
        let path = "/apis/authorization.k8s.io/v1/subjectaccessreviews";
        call(&admin, Method::POST, path, &review).await.expect("a review")["status"].clone()
    };
    assert_eq!(review("secrets").await, json!({"allowed": false, "denied": true, "reason": "never secrets"}));
    let last = authorizer.reviews.lock().expect("lock").last().cloned().expect("called");
    assert_eq!(last["resourceAttributes"]["version"], "*");
    let both = "webhook subject access review returned both allow and deny response";
    assert_eq!(review("services").await, json!({"allowed": false, "denied": true, "evaluationError": both}));
    let rules_review = json!({"apiVersion": "authorization.k8s.io/v1", "kind": "SelfSubjectRulesReview", "spec": {"namespace": "default"}});
    let response =
        call(&jane, Method::POST, "/apis/authorization.k8s.io/v1/selfsubjectrulesreviews", &rules_review).await;
    // RBAC grants the permission to review one's own rules.
    assert_eq!(response.expect("rules")["status"]["incomplete"], true);
}

/// Source: `TestAuthorizationDecisionCaching`.
#[tokio::test(flavor = "multi_thread")]
async fn policy_authorizer_checks_are_cached_and_report_errors() {
    let authorizer = AuthzWebhook::start().await;
    let forgets = json!({"timeout": "3s", "failurePolicy": "NoOpinion", "cacheAuthorizedRequests": false});
    let chain = configuration(&authorizer.config(), forgets);
    let cluster = Cluster::start_with("127.0.0.1:0", |config| config.access.authorization = chain).await;
    let admin = cluster.admin();
    let jane = cluster.client(UserInfo::authenticated("jane", &[]));
    let check = "authorizer.requestResource.check('test')";
    let both = "authorizer.group('').resource('services').check('test')";
    let policy = json!({"metadata": {"name": "p"}, "spec": {
        "matchConstraints": {"resourceRules": [{"operations": ["CREATE"], "apiGroups": [""], "apiVersions": ["v1"],
            "resources": ["configmaps"]}]},
        "validations": [{"expression": format!("{check}.allowed() && !{check}.errored()")},
            {"expression": format!("{check}.reason() == 'maps are free'")},
            {"expression": format!("{both}.errored() && {both}.error().contains('both allow and deny')")}]}});
    let binding = json!({"metadata": {"name": "b"}, "spec": {"policyName": "p", "validationActions": ["Deny"]}});
    for (plural, object) in [("validatingadmissionpolicies", policy), ("validatingadmissionpolicybindings", binding)] {
        let path = format!("/apis/admissionregistration.k8s.io/v1/{plural}");
        call(&admin, Method::POST, &path, &object).await.expect("created");
    }
    call(&jane, Method::POST, MAPS, &json!({"metadata": {"name": "a"}})).await.expect("allowed");
    let reviews = authorizer.reviews.lock().expect("lock");
    let tests = reviews.iter().filter(|spec| spec["resourceAttributes"]["verb"] == "test");
    assert_eq!(tests.count(), 2, "one review per resource");
}

#[tokio::test(flavor = "multi_thread")]
async fn unresponsive_webhook_follows_failure_policy() {
    let anonymous =
        ClientConfig { server: "https://127.0.0.1:1/".to_owned(), ca_pem: Some(Vec::new()), ..ClientConfig::default() };
    for policy in ["Deny", "NoOpinion"] {
        let chain = configuration(&anonymous, json!({"timeout": "1s", "failurePolicy": policy}));
        let cluster = Cluster::start_with("127.0.0.1:0", |config| config.access.authorization = chain).await;
        let jane = cluster.client(UserInfo::authenticated("jane", &[]));
        assert_eq!(get(&jane, MAPS).await.expect_err("rejected").0, 500, "{policy}");
        // RBAC is consulted after `NoOpinion`, but not after a denial.
        assert_eq!(get(&jane, "/api").await.is_ok(), policy == "NoOpinion", "{policy}");
        let node = cluster.client(UserInfo::authenticated("jane", &["system:masters"]));
        get(&node, MAPS).await.expect("masters");
        cluster.server.configure_authorization(&Authorization::default()).expect("configured");
        assert_eq!(get(&jane, MAPS).await.expect_err("RBAC").0, 403);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn nodes_can_read_objects_referenced_by_their_pods() {
    let cluster = Cluster::start().await;
    let admin = cluster.admin();
    let post = |path: &'static str, object: Value| {
        let admin = admin.clone();
        async move { call(&admin, Method::POST, path, &object).await.expect("created") }
    };
    for name in ["a", "b"] {
        post("/api/v1/nodes", json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": name}})).await;
    }
    default_account(&admin, "default").await;
    for name in ["mine", "other", "stage-pv", "stage-foreign", "expand"] {
        post(SECRETS, json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": name}})).await;
    }
    let secret = |name: &str| json!({"name": name, "namespace": "default"});
    for (name, claim) in [("pv", "c"), ("made", "p-e"), ("foreign", "of-others")] {
        let csi = json!({"driver": "d", "volumeHandle": name, "nodeStageSecretRef": secret(&format!("stage-{name}")),
            "controllerExpandSecretRef": secret("expand")});
        post(
            "/api/v1/persistentvolumes",
            json!({"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": name},
            "spec": {"capacity": {"storage": "1Gi"}, "accessModes": ["ReadWriteOnce"], "csi": csi,
                "claimRef": {"namespace": "default", "name": claim}}}),
        )
        .await;
    }
    for (name, volume) in [("c", "pv"), ("p-e", "made"), ("greedy", "foreign")] {
        post(
            "/api/v1/namespaces/default/persistentvolumeclaims",
            json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim",
            "metadata": {"name": name}, "spec": {"volumeName": volume, "accessModes": ["ReadWriteOnce"],
            "resources": {"requests": {"storage": "1Gi"}}}}),
        )
        .await;
    }
    let pod = |name: &str, node: &str, secret: &str| {
        json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": {"nodeName": node,
            "containers": [{"name": "a", "image": "i", "envFrom": [{"secretRef": {"name": secret}}]}],
            "volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": "c"}},
                {"name": "g", "persistentVolumeClaim": {"claimName": "greedy"}},
                {"name": "e", "ephemeral": {"volumeClaimTemplate": {"spec": {"accessModes": ["ReadWriteOnce"],
                    "resources": {"requests": {"storage": "1Gi"}}}}}}]}})
    };
    post("/api/v1/namespaces/default/pods", pod("p", "a", "mine")).await;
    let node = cluster.client(UserInfo::authenticated("system:node:a", &["system:nodes"]));
    let allowed = [
        "/api/v1/nodes/a",
        "/api/v1/namespaces/default/secrets/mine",
        "/api/v1/namespaces/default/pods/p",
        "/api/v1/pods?fieldSelector=spec.nodeName%3Da",
        "/api/v1/persistentvolumes/pv",
        "/api/v1/namespaces/default/secrets/stage-pv",
        "/api/v1/namespaces/default/persistentvolumeclaims/p-e",
        "/api/v1/persistentvolumes/made",
        "/api/v1/services",
        "/api/v1/namespaces/default/secrets?fieldSelector=metadata.name%3Dmine",
    ];
    for path in allowed {
        get(&node, path).await.unwrap_or_else(|rejected| panic!("{path}: {rejected:?}"));
    }
    for (path, reason) in [
        ("/api/v1/nodes/b", "node 'a' cannot read 'b', only its own Node object"),
        ("/api/v1/nodes", "node 'a' cannot read all nodes, only its own Node object"),
        ("/api/v1/namespaces/default/secrets/other", "no relationship found between node 'a' and this object"),
        // A PVC that names a PV bound to another PVC grants no access to it.
        ("/api/v1/persistentvolumes/foreign", "no relationship found between node 'a' and this object"),
        ("/api/v1/namespaces/default/secrets/stage-foreign", "no relationship found between node 'a' and this object"),
        // This secret is for controllers, not for nodes.
        ("/api/v1/namespaces/default/secrets/expand", "no relationship found between node 'a' and this object"),
        ("/api/v1/namespaces/default/secrets", "No Object name found"),
        ("/api/v1/pods", "can only list/watch pods with spec.nodeName field selector"),
    ] {
        let (code, message) = get(&node, path).await.expect_err("rejected");
        assert!(code == 403 && message.ends_with(reason), "{path}: {message}");
    }
    // Deleting a pod revokes the access that it granted.
    call(&admin, Method::DELETE, "/api/v1/namespaces/default/pods/p", &json!({"gracePeriodSeconds": 0}))
        .await
        .expect("deleted");
    assert_eq!(get(&node, "/api/v1/namespaces/default/secrets/mine").await.expect_err("gone").0, 403);
}

#[tokio::test(flavor = "multi_thread")]
async fn tokens_bind_only_to_core_objects() {
    let cluster = Cluster::start().await;
    let admin = cluster.admin();
    let accounts = "/api/v1/namespaces/default/serviceaccounts";
    let account = json!({"apiVersion": "v1", "kind": "ServiceAccount", "metadata": {"name": "robot"}});
    call(&admin, Method::POST, accounts, &account).await.expect("a service account");
    let secret = json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "s"}});
    call(&admin, Method::POST, SECRETS, &secret).await.expect("a secret");
    let bind = async |version: &str| {
        let request = json!({"apiVersion": "authentication.k8s.io/v1", "kind": "TokenRequest",
            "spec": {"boundObjectRef": {"apiVersion": version, "kind": "Secret", "name": "s"}}});
        call(&admin, Method::POST, &format!("{accounts}/robot/token"), &request).await
    };
    bind("v1").await.expect("a token");
    let rejected = (400, "cannot bind token to object of type example.com/v1, Kind=Secret".to_owned());
    assert_eq!(bind("example.com/v1").await.expect_err("another kind"), rejected);
}

#[tokio::test(flavor = "multi_thread")]
async fn reviews_accept_selectors_and_report_evaluation_errors() {
    let cluster = Cluster::start().await;
    let admin = cluster.admin();
    let review = |selector: Value| {
        json!({"apiVersion": "authorization.k8s.io/v1", "kind": "SubjectAccessReview", "spec": {"user": "system:node:a",
            "groups": ["system:nodes"], "resourceAttributes": {"verb": "list", "resource": "pods", "version": "v1",
            "fieldSelector": selector}}})
    };
    let path = "/apis/authorization.k8s.io/v1/subjectaccessreviews";
    for (selector, allowed) in [
        (json!({"rawSelector": "spec.nodeName=a"}), true),
        (json!({"requirements": [{"key": "spec.nodeName", "operator": "In", "values": ["a"]}]}), true),
        (json!({"requirements": [{"key": "spec.nodeName", "operator": "In", "values": ["a", "a"]}]}), false),
        (json!({"rawSelector": "spec.nodeName=b"}), false),
        (json!({"rawSelector": "spec.nodeName!=a"}), false),
    ] {
        let response = call(&admin, Method::POST, path, &review(selector.clone())).await.expect("a review");
        assert_eq!(response["status"]["allowed"], allowed, "{selector}");
    }
    let binding = json!({"apiVersion": "rbac.authorization.k8s.io/v1", "kind": "ClusterRoleBinding", "metadata": {"name": "late"},
        "subjects": [{"kind": "User", "apiGroup": "rbac.authorization.k8s.io", "name": "late"}],
        "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": "gone"}});
    call(&admin, Method::POST, "/apis/rbac.authorization.k8s.io/v1/clusterrolebindings", &binding)
        .await
        .expect("bound");
    let late = cluster.client(UserInfo::authenticated("late", &[]));
    let (_, message) = get(&late, MAPS).await.expect_err("rejected");
    assert!(message.ends_with(r#": RBAC: clusterrole.rbac.authorization.k8s.io "gone" not found"#), "{message}");
    let role = json!({"apiVersion": "rbac.authorization.k8s.io/v1", "kind": "ClusterRole", "metadata": {"name": "gone"},
        "rules": [{"verbs": ["list"], "apiGroups": [""], "resources": ["configmaps"]}]});
    call(&admin, Method::POST, "/apis/rbac.authorization.k8s.io/v1/clusterroles", &role).await.expect("a role");
    get(&late, MAPS).await.expect("allowed now");
    let reviews = json!({"apiVersion": "authorization.k8s.io/v1", "kind": "SubjectAccessReview",
        "spec": {"user": "late", "resourceAttributes": {"verb": "list", "resource": "configmaps"}}});
    let response = call(&admin, Method::POST, path, &reviews).await.expect("a review");
    assert_eq!(
        response["status"],
        json!({"allowed": true, "reason": r#"RBAC: allowed by ClusterRoleBinding "late" of ClusterRole "gone" to User "late""#})
    );
}

const RBAC: &str = "/apis/rbac.authorization.k8s.io/v1";

fn cluster_role(name: &str, rules: Value) -> Value {
    json!({"apiVersion": "rbac.authorization.k8s.io/v1", "kind": "ClusterRole", "metadata": {"name": name}, "rules": rules})
}

fn cluster_binding(name: &str, role: &str, user: &str) -> Value {
    json!({"apiVersion": "rbac.authorization.k8s.io/v1", "kind": "ClusterRoleBinding", "metadata": {"name": name},
        "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": role},
        "subjects": [{"apiGroup": "rbac.authorization.k8s.io", "kind": "User", "name": user}]})
}

#[tokio::test]
async fn prevents_privilege_escalation() {
    let cluster = Cluster::start().await;
    let admin = cluster.admin();
    let roles = format!("{RBAC}/clusterroles");
    let bindings = format!("{RBAC}/clusterrolebindings");
    let post = async |client: &Client, path: &str, object: Value| call(client, Method::POST, path, &object).await;
    let manage = json!([{"verbs": ["create", "update", "patch", "get"], "apiGroups": ["rbac.authorization.k8s.io"], "resources": ["*"]},
        {"verbs": ["get", "list"], "apiGroups": [""], "resources": ["pods"]}]);
    post(&admin, &roles, cluster_role("manage", manage)).await.expect("a role");
    post(&admin, &bindings, cluster_binding("manage", "manage", "jane")).await.expect("a binding");
    post(&admin, &bindings, cluster_binding("lost", "gone", "jane")).await.expect("a binding");
    let jane = cluster.client(UserInfo::authenticated("jane", &["ops"]));
    let pods = |verbs: Value| json!([{"verbs": verbs, "apiGroups": ["", "apps"], "resources": ["pods"]}]);
    let rejected = post(&jane, &roles, cluster_role("more", pods(json!(["get", "delete"])))).await;
    let text = "clusterroles.rbac.authorization.k8s.io \"more\" is forbidden: user \"jane\" (groups=[\"ops\" \"system:authenticated\"]) is attempting to grant RBAC permissions not currently held:\n\
        {APIGroups:[\"\"], Resources:[\"pods\"], Verbs:[\"delete\"]}\n\
        {APIGroups:[\"apps\"], Resources:[\"pods\"], Verbs:[\"get\" \"delete\"]}; resolution errors: [clusterroles.rbac.authorization.k8s.io \"gone\" not found]";
    assert_eq!(rejected, Err((403, text.to_owned())));
    let held_rules = json!([{"verbs": ["list"], "apiGroups": [""], "resources": ["pods"]}]);
    post(&jane, &roles, cluster_role("own", held_rules.clone()))
        .await
        .expect("users can grant permissions that they hold");
    let mut gathering = cluster_role("gathering", json!([]));
    gathering["aggregationRule"] = json!({"clusterRoleSelectors": [{"matchLabels": {"a": "b"}}]});
    let rejected = post(&jane, &roles, gathering).await.expect_err("aggregation can select any role");
    assert_eq!(
        rejected.1,
        "clusterroles.rbac.authorization.k8s.io \"gathering\" is forbidden: must have cluster-admin privileges to use the aggregationRule"
    );
    let rejected = post(&jane, &bindings, cluster_binding("b", "cluster-admin", "jane")).await.expect_err("too much");
    assert!(rejected.1.ends_with("{APIGroups:[\"*\"], Resources:[\"*\"], Verbs:[\"*\"]}\n{NonResourceURLs:[\"*\"], Verbs:[\"*\"]}; resolution errors: [clusterroles.rbac.authorization.k8s.io \"gone\" not found]"), "{}", rejected.1);
    let missing = post(&jane, &bindings, cluster_binding("b", "none", "jane")).await;
    assert_eq!(missing, Err((404, "clusterroles.rbac.authorization.k8s.io \"none\" not found".to_owned())));
    // Grant `bind` for one role and `escalate` by name. The latter applies only to updates, because a create request
    // has no name in its path.
    let more = json!([{"verbs": ["bind"], "apiGroups": ["rbac.authorization.k8s.io"], "resources": ["clusterroles"], "resourceNames": ["edit"]},
        {"verbs": ["escalate"], "apiGroups": ["rbac.authorization.k8s.io"], "resources": ["clusterroles"], "resourceNames": ["own", "new"]}]);
    post(&admin, &roles, cluster_role("bind", more)).await.expect("a role");
    post(&admin, &bindings, cluster_binding("bind", "bind", "jane")).await.expect("a binding");
    post(&jane, &bindings, cluster_binding("b", "edit", "jane")).await.expect("bound");
    let all = pods(json!(["*"]));
    let path = format!("{roles}/own");
    let mut changed = get(&admin, &path).await.expect("a role");
    changed["rules"] = all.clone();
    call(&jane, Method::PUT, &path, &changed).await.expect("escalated");
    assert_eq!(post(&jane, &roles, cluster_role("new", all)).await.expect_err("a new one").0, 403);
}

#[tokio::test]
async fn restores_bootstrap_roles_on_restart() {
    let cluster = Cluster::start().await;
    let admin = cluster.admin();
    let paths = ["clusterroles/view", "clusterroles/system:basic-user", "clusterrolebindings/cluster-admin"];
    let paths = paths.map(|path| format!("{RBAC}/{path}"));
    let before = futures::future::join_all(paths.iter().map(|path| get(&admin, path))).await;
    let [view, user, bound] = &paths;
    let mut change = get(&admin, user).await.expect("a role");
    change["rules"] = json!([{"verbs": ["get"], "apiGroups": [""], "resources": ["mine"]}]);
    change["metadata"]["labels"] = json!({"own": "yes"});
    call(&admin, Method::PUT, user, &change).await.expect("changed");
    let mut change = get(&admin, view).await.expect("a role");
    change["aggregationRule"] = json!({"clusterRoleSelectors": [{"matchLabels": {"own": "yes"}}]});
    change["metadata"]["annotations"] = json!({"rbac.authorization.kubernetes.io/autoupdate": "false"});
    call(&admin, Method::PUT, view, &change).await.expect("changed");
    let other = json!({"apiVersion": "rbac.authorization.k8s.io/v1", "kind": "ClusterRoleBinding",
        "metadata": {"name": "cluster-admin"}, "subjects": [],
        "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": "view"}});
    call(&admin, Method::DELETE, bound, &json!({})).await.expect("deleted");
    call(&admin, Method::POST, &format!("{RBAC}/clusterrolebindings"), &other).await.expect("recreated");
    let again =
        coracle_apiserver::Server::new(cluster.config.clone(), Arc::clone(&cluster.store)).await.expect("a server");
    let admin =
        Client::new(Arc::new(again.in_process(UserInfo::authenticated("admin", &["system:masters"]))), "test/1");
    let after = get(&admin, user).await.expect("a role");
    assert_eq!(after["rules"].as_array().map(Vec::len), Some(4), "{after}");
    assert_eq!(after["metadata"]["labels"], json!({"own": "yes", "kubernetes.io/bootstrapping": "rbac-defaults"}));
    let after = get(&admin, view).await.expect("a role");
    assert_eq!(after["aggregationRule"], change["aggregationRule"], "protected");
    let after = get(&admin, bound).await.expect("a binding");
    let before = before[2].as_ref().expect("a binding");
    assert_eq!((&after["roleRef"], &after["subjects"]), (&before["roleRef"], &before["subjects"]));
}

#[tokio::test]
async fn reconciliation_does_not_widen_public_access() {
    let cluster = Cluster::start().await;
    let admin = cluster.admin();
    let [discovery, public] =
        ["discovery", "public-info-viewer"].map(|name| format!("{RBAC}/clusterrolebindings/system:{name}"));
    let mut edited = get(&admin, &discovery).await.expect("a binding");
    edited["metadata"]["annotations"] = json!({"rbac.authorization.kubernetes.io/autoupdate": "false"});
    edited["subjects"] = json!([{"kind": "User", "apiGroup": "rbac.authorization.k8s.io", "name": "ann"}]);
    call(&admin, Method::PUT, &discovery, &edited).await.expect("changed");
    call(&admin, Method::DELETE, &public, &json!({})).await.expect("deleted");
    let again =
        coracle_apiserver::Server::new(cluster.config.clone(), Arc::clone(&cluster.store)).await.expect("a server");
    let admin =
        Client::new(Arc::new(again.in_process(UserInfo::authenticated("admin", &["system:masters"]))), "test/1");
    let created = get(&admin, &public).await.expect("a binding");
    assert_eq!(
        (&created["subjects"], &created["metadata"]["annotations"]),
        (&edited["subjects"], &edited["metadata"]["annotations"])
    );
    assert_eq!(created["roleRef"]["name"], "system:public-info-viewer");
}

/// Sends a GET with impersonation headers. Returns the status code and, on failure, the message.
async fn get_impersonating(client: &Client, path: &str, headers: &[(&str, &str)]) -> (u16, String) {
    let mut request = http::Request::get(path);
    for (name, value) in headers {
        request = request.header(*name, *value);
    }
    match client.send(request.body(bytes::Bytes::new()).expect("request")).await {
        Ok(response) => (response.status().as_u16(), String::new()),
        Err(error) => {
            let status = error.status().expect("a status");
            (status.code, status.message.clone())
        }
    }
}

/// Grants `rules` to `user` cluster-wide.
async fn grant(admin: &Client, user: &str, rules: Value) {
    let name = user.replace(':', "-");
    call(admin, Method::POST, &format!("{RBAC}/clusterroles"), &cluster_role(&name, rules)).await.expect("a role");
    let binding = cluster_binding(&name, &name, user);
    call(admin, Method::POST, &format!("{RBAC}/clusterrolebindings"), &binding).await.expect("a binding");
}

#[tokio::test]
async fn resource_names_limit_access_to_named_objects() {
    let cluster = Cluster::start().await;
    let admin = cluster.admin();
    for name in ["mine", "theirs"] {
        let secret = json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": name}});
        call(&admin, Method::POST, SECRETS, &secret).await.expect("a secret");
    }
    grant(
        &admin,
        "eve",
        json!([{"apiGroups": [""], "resources": ["secrets"], "resourceNames": ["mine"], "verbs": ["watch", "list"]}]),
    )
    .await;
    let eve = cluster.client(UserInfo::authenticated("eve", &[]));
    let old = "/api/v1/watch/namespaces/default/secrets/mine?timeoutSeconds=1";
    for path in [old, &format!("{SECRETS}?watch=1&timeoutSeconds=1&fieldSelector=metadata.name%3Dmine")] {
        let seen = eve.call(Method::GET, path, "", Vec::new()).await.expect("a watch");
        let seen = String::from_utf8_lossy(&seen).into_owned();
        assert!(seen.contains("\"mine\"") && !seen.contains("theirs"), "{path}: {seen}");
    }
    let other = get(&eve, &format!("{old}&fieldSelector=metadata.name%3Dtheirs")).await.expect_err("rejected");
    assert_eq!(other, (400, "fieldSelector metadata.name doesn't match requested name".to_owned()));
    assert_eq!(call(&admin, Method::POST, old, &json!({})).await.expect_err("no method").0, 405);
    let one = format!("{SECRETS}?fieldSelector=metadata.name%3Dmine");
    assert_eq!(call(&eve, Method::DELETE, &one, &json!({})).await.expect_err("rejected").0, 403);
}

#[tokio::test]
async fn create_through_other_verbs_requires_create_permission() {
    let cluster = Cluster::start().await;
    let admin = cluster.admin();
    const LEASES: &str = "/apis/coordination.k8s.io/v1/namespaces/default/leases";
    let mut rules = json!([{"apiGroups": ["", "coordination.k8s.io"], "resources": ["secrets", "leases"],
        "verbs": ["get", "patch", "update"]}]);
    grant(&admin, "eve", rules.clone()).await;
    rules[0]["verbs"] = json!(["patch", "update", "create"]);
    grant(&admin, "ann", rules).await;
    let secret = json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "s"}}).to_string().into_bytes();
    let lease = json!({"metadata": {"name": "l"}});
    let apply = format!("{SECRETS}/s?fieldManager=x");
    let put = format!("{LEASES}/l");
    let client = |user: &str| cluster.client(UserInfo::authenticated(user, &[]));
    let eve = client("eve");
    let rejected = eve.call(Method::PATCH, &apply, "application/apply-patch+yaml", secret.clone()).await;
    assert_eq!(
        rejected.expect_err("rejected").status().expect("a status").message,
        r#"secrets "s" is forbidden: User "eve" cannot create resource "secrets" in API group "" in the namespace "default""#
    );
    assert_eq!(call(&eve, Method::PUT, &put, &lease).await.expect_err("rejected").0, 403);
    let ann = client("ann");
    ann.call(Method::PATCH, &apply, "application/apply-patch+yaml", secret.clone()).await.expect("created");
    call(&ann, Method::PUT, &put, &lease).await.expect("created");
    // An existing object may be updated.
    eve.call(Method::PATCH, &apply, "application/apply-patch+yaml", secret).await.expect("applied");
}

#[tokio::test(flavor = "multi_thread")]
async fn streams_opened_with_get_require_create_permission() {
    let authorizer = AuthzWebhook::start().await;
    let chain = configuration(&authorizer.config(), json!({"timeout": "3s", "failurePolicy": "NoOpinion"}));
    let cluster = Cluster::start_with("127.0.0.1:0", |config| config.access.authorization = chain).await;
    grant(&cluster.admin(), "eve", json!([{"apiGroups": [""], "resources": ["pods/exec"], "verbs": ["get"]}])).await;
    let eve = cluster.client(UserInfo::authenticated("eve", &[]));
    let both = "webhook subject access review returned both allow and deny response";
    for (pod, code, reason) in [("p", 403, r#"pods "p" is forbidden: not mine"#), ("odd", 500, both)] {
        let exec = get(&eve, &format!("/api/v1/namespaces/default/pods/{pod}/exec?command=x")).await;
        assert_eq!(exec.expect_err("rejected"), (code, reason.to_owned()));
    }
}

#[tokio::test]
async fn policies_require_read_access_to_params() {
    let cluster = Cluster::start().await;
    let admin = cluster.admin();
    const GROUP: &str = "/apis/admissionregistration.k8s.io/v1";
    let rules = json!([{"apiGroups": ["admissionregistration.k8s.io"], "resources": ["*"], "verbs": ["*"]},
        {"apiGroups": [""], "resources": ["configmaps"], "verbs": ["get"]}]);
    grant(&admin, "eve", rules).await;
    let eve = cluster.client(UserInfo::authenticated("eve", &[]));
    let create = async |client: &Client, plural: &str, object: Value| {
        call(client, Method::POST, &format!("{GROUP}/{plural}"), &object).await.map_err(|(code, reason)| {
            assert_eq!(code, 422, "{reason}");
            reason
        })
    };
    let rule = json!({"apiGroups": [""], "apiVersions": ["v1"], "operations": ["CREATE"], "resources": ["pods"]});
    let policy = |name: &str, kind: &str| {
        json!({"metadata": {"name": name}, "spec": {"paramKind": {"apiVersion": "v1", "kind": kind},
            "matchConstraints": {"resourceRules": [rule]}, "validations": [{"expression": "true"}]}})
    };
    let binding = |name: &str, policy: &str| {
        json!({"metadata": {"name": name}, "spec": {"policyName": policy, "validationActions": ["Deny"],
            "paramRef": {"name": "x", "namespace": "default", "parameterNotFoundAction": "Deny"}}})
    };
    let policies = "validatingadmissionpolicies";
    let bindings = "validatingadmissionpolicybindings";
    let reason = create(&eve, policies, policy("secrets", "Secret")).await.expect_err("rejected");
    let message = r#"spec.paramKind: Forbidden: user eve must have "get" permission on all objects of the referenced paramKind (kind=Secret, apiVersion=v1)"#;
    assert!(reason.ends_with(message), "{reason}");
    create(&eve, policies, policy("maps", "ConfigMap")).await.expect("the user can read ConfigMaps");
    create(&eve, bindings, binding("maps", "maps")).await.expect("the user can read ConfigMaps");
    let widened = json!({"spec": {"paramKind": {"kind": "Secret"}}}).to_string().into_bytes();
    let path = format!("{GROUP}/{policies}/maps");
    let changed = eve.call(Method::PATCH, &path, "application/merge-patch+json", widened);
    assert_eq!(changed.await.expect_err("rejected").status().expect("a status").code, 422);
    create(&admin, policies, policy("secrets", "Secret")).await.expect("system:masters is allowed");
    let reason = create(&eve, bindings, binding("secrets", "secrets")).await.expect_err("rejected");
    let message =
        r#"spec.paramRef: Forbidden: user eve does not have "get" permission on the object referenced by paramRef"#;
    assert!(reason.ends_with(message), "{reason}");
}

#[tokio::test]
async fn device_allocation_requires_permission() {
    let cluster = Cluster::start().await;
    let admin = cluster.admin();
    const CLAIMS: &str = "/apis/resource.k8s.io/v1/namespaces/default/resourceclaims";
    let claim = |name: &str, admin: bool| {
        let exactly = json!({"deviceClassName": "gpu", "adminAccess": admin.then_some(true)});
        json!({"metadata": {"name": name}, "spec": {"devices": {"requests": [{"name": "r", "exactly": exactly}]}}})
    };
    let (code, reason) = call(&admin, Method::POST, CLAIMS, &claim("all", true)).await.expect_err("rejected");
    let message = "spec.devices.requests[0].adminAccess: Forbidden: admin access to devices requires the `resource.kubernetes.io/admin-access: true` label on the containing namespace";
    assert!(code == 422 && reason.ends_with(message), "{code} {reason}");
    let label = json!({"metadata": {"labels": {"resource.kubernetes.io/admin-access": "true"}}}).to_string();
    let labelled =
        admin.call(Method::PATCH, "/api/v1/namespaces/default", "application/merge-patch+json", label.into());
    labelled.await.expect("labelled");
    call(&admin, Method::POST, CLAIMS, &claim("all", true)).await.expect("created");
    call(&admin, Method::POST, CLAIMS, &claim("one", false)).await.expect("created");
    let mut rules =
        json!([{"apiGroups": ["resource.k8s.io"], "resources": ["resourceclaims/status"], "verbs": ["patch"]}]);
    grant(&admin, "eve", rules.clone()).await;
    rules[0]["resources"] = json!(["resourceclaims/status", "resourceclaims/binding"]);
    grant(&admin, "ann", rules).await;
    let result = json!({"request": "r", "driver": "gpu.example.com", "pool": "p", "device": "d"});
    let status = json!({"status": {"allocation": {"devices": {"results": [result]}}}}).to_string().into_bytes();
    let allocate = async |user: &str| {
        let client = cluster.client(UserInfo::authenticated(user, &[]));
        let path = format!("{CLAIMS}/one/status");
        client.call(Method::PATCH, &path, "application/merge-patch+json", status.clone()).await.map(|_| ())
    };
    let rejected = allocate("eve").await.expect_err("rejected").status().expect("a status").message.clone();
    let message = r#"status.allocation: Forbidden: changing status.allocation or status.reservedFor requires resource="resourceclaims/binding", verb="patch" permission: resourceclaims.resource.k8s.io is forbidden: User "eve" cannot patch resource "resourceclaims/binding" in API group "resource.k8s.io" at the cluster scope"#;
    assert!(rejected.contains(message), "{rejected}");
    allocate("ann").await.expect("allocated");

    // The missing permission is reported beside other errors.
    let eve = cluster.client(UserInfo::authenticated("eve", &[]));
    let invalid = json!({"status": {"reservedFor": [{}]}}).to_string().into_bytes();
    let result =
        eve.call(Method::PATCH, &format!("{CLAIMS}/one/status"), "application/merge-patch+json", invalid).await;
    let rejected = result.expect_err("rejected").status().expect("a status").message.clone();
    assert!(rejected.contains("Required value") && rejected.contains(message), "{rejected}");
}

#[tokio::test]
async fn constrained_impersonation_is_limited_to_allowed_actions() {
    let cluster = Cluster::start().await;
    let admin = cluster.admin();
    let authentication = "authentication.k8s.io";
    grant(&admin, "jane", json!([
        {"verbs": ["impersonate:user-info"], "apiGroups": [authentication], "resources": ["users"], "resourceNames": ["bob"]},
        {"verbs": ["impersonate:user-info"], "apiGroups": [authentication], "resources": ["groups", "userextras/acme.io/x"]},
        {"verbs": ["impersonate-on:user-info:list"], "apiGroups": [""], "resources": ["configmaps"]}])).await;
    grant(&admin, "bob", json!([{"verbs": ["*"], "apiGroups": [""], "resources": ["configmaps", "secrets"]}])).await;
    let jane = cluster.client(UserInfo::authenticated("jane", &[]));
    assert_eq!(get_impersonating(&jane, MAPS, &[("impersonate-user", "bob")]).await.0, 200);
    let more = [("impersonate-user", "bob"), ("impersonate-group", "g"), ("impersonate-extra-acme.io%2fx", "v")];
    assert_eq!(get_impersonating(&jane, MAPS, &more).await, (200, String::new()));
    let rejected = get_impersonating(&jane, SECRETS, &[("impersonate-user", "bob")]).await;
    let text = r#"secrets is forbidden: User "jane" cannot impersonate-on:user-info:list resource "secrets" in API group "" in the namespace "default""#;
    assert_eq!(rejected, (403, text.to_owned()));
    let rejected = get_impersonating(&jane, MAPS, &[("impersonate-user", "eve")]).await;
    let text = r#"users.authentication.k8s.io "eve" is forbidden: User "jane" cannot impersonate:user-info resource "users" in API group "authentication.k8s.io" at the cluster scope"#;
    assert_eq!(rejected, (403, text.to_owned()));
    let masters = [("impersonate-user", "bob"), ("impersonate-group", "system:masters")];
    let rejected = get_impersonating(&jane, MAPS, &masters).await;
    assert!(rejected.1.ends_with("impersonating the system:masters group is not allowed"), "{}", rejected.1);
    let anonymous = get_impersonating(&jane, MAPS, &[("impersonate-uid", "7")]).await;
    let text = r#"requested &user.DefaultInfo{Name:"", UID:"7", Groups:[]string(nil), Extra:map[string][]string(nil)} without impersonating a user name"#;
    assert_eq!(anonymous, (400, text.to_owned()));
    let metrics = admin.call(Method::GET, "/metrics", "", Vec::new()).await.expect("metrics");
    let metrics = String::from_utf8_lossy(&metrics).into_owned();
    assert!(
        metrics.contains("apiserver_impersonation_attempts_total{mode=\"user-info\",decision=\"allowed\"} 2\n"),
        "{metrics}"
    );
}

#[tokio::test]
async fn nodes_and_service_accounts_have_own_impersonation_modes() {
    let cluster = Cluster::start().await;
    let admin = cluster.admin();
    let authentication = "authentication.k8s.io";
    let agent = "system:serviceaccount:default:agent";
    grant(&admin, agent, json!([
        {"verbs": ["impersonate:associated-node"], "apiGroups": [authentication], "resources": ["nodes"]},
        {"verbs": ["impersonate-on:associated-node:list"], "apiGroups": [""], "resources": ["services"]},
        {"verbs": ["impersonate:serviceaccount"], "apiGroups": [authentication], "resources": ["serviceaccounts"], "resourceNames": ["robot"]},
        {"verbs": ["impersonate-on:serviceaccount:*", "impersonate-on:serviceaccount:list"], "apiGroups": [""], "resources": ["configmaps"]}])).await;
    grant(
        &admin,
        "system:serviceaccount:default:robot",
        json!([{"verbs": ["list"], "apiGroups": [""], "resources": ["configmaps"]}]),
    )
    .await;
    let mut user = UserInfo::service_account("default", "agent", "");
    user.extra.insert("authentication.kubernetes.io/node-name".to_owned(), vec!["n1".to_owned()]);
    let client = cluster.client(user);
    assert_eq!(
        get_impersonating(&client, "/api/v1/services", &[("impersonate-user", "system:node:n1")]).await,
        (200, String::new())
    );
    let other = get_impersonating(&client, "/api/v1/services", &[("impersonate-user", "system:node:n2")]).await;
    assert!(other.1.contains("cannot impersonate-on:arbitrary-node:list resource \"services\""), "{}", other.1);
    let robot = [("impersonate-user", "system:serviceaccount:default:robot")];
    assert_eq!(get_impersonating(&client, MAPS, &robot).await, (200, String::new()));
    // Legacy impersonation, which is unconstrained.
    grant(
        &admin,
        "old",
        json!([{"verbs": ["impersonate"], "apiGroups": [""], "resources": ["users", "groups", "serviceaccounts"]},
        {"verbs": ["impersonate"], "apiGroups": [authentication], "resources": ["userextras/scopes", "uids"]}]),
    )
    .await;
    let old = cluster.client(UserInfo::authenticated("old", &[]));
    let all = [
        ("impersonate-user", "x"),
        ("impersonate-uid", "u"),
        ("impersonate-group", "system:masters"),
        ("impersonate-extra-scopes", "a"),
    ];
    assert_eq!(get_impersonating(&old, SECRETS, &all).await, (200, String::new()));
    let rejected = get_impersonating(&old, MAPS, &[("impersonate-user", "x"), ("impersonate-extra-other", "a")]).await;
    assert_eq!(
        rejected.1,
        r#"userextras.authentication.k8s.io "a" is forbidden: User "old" cannot impersonate resource "userextras/other" in API group "authentication.k8s.io" at the cluster scope"#
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_review_response_is_a_webhook_failure() {
    for (response, passes) in [
        (r#"{"status": {"allowed": false}}"#, true),
        (r#"{"status": {"denied": "true"}}"#, false),
        (r#"{"kind": "Status", "status": "Failure"}"#, false),
        ("[]", false),
    ] {
        let handler: Handler = Arc::new(move |request| {
            async move {
                request.into_body().collect().await.expect("body");
                Response::new(full_body(response))
            }
            .boxed()
        });
        let authorizer =
            AuthzWebhook { server: TlsServer::start(&["127.0.0.1"], handler).await, reviews: Arc::default() };
        let chain = configuration(&authorizer.config(), json!({"timeout": "30s", "failurePolicy": "Deny"}));
        let cluster = Cluster::start_with("127.0.0.1:0", |config| config.access.authorization = chain).await;
        let jane = cluster.client(UserInfo::authenticated("jane", &[]));
        assert_eq!(get(&jane, "/api").await.is_ok(), passes, "{response}");
    }
}
