//! Tests of the authorization mode ABAC.

use coracle_api_meta::UserInfo;
use coracle_apiserver::{AbacPolicies, Authorization, WebhookTimes};
use coracle_json::{Value, json};
use http::Method;

use crate::common::Cluster;

fn policy(spec: Value) -> String {
    json!({"apiVersion": "abac.authorization.kubernetes.io/v1beta1", "kind": "Policy", "spec": spec}).to_string()
}

#[tokio::test]
async fn policies_decide_requests_and_are_listed() {
    let lines = [
        "# comment\n".to_owned(),
        policy(json!({"user": "ann", "namespace": "default", "resource": "*", "readonly": true})),
        policy(json!({"user": "ann", "group": "ops", "namespace": "*", "resource": "*"})),
        policy(json!({"user": "*", "nonResourcePath": "/ver*"})),
        policy(json!({"namespace": "*", "resource": "*", "apiGroup": "*"})),
        json!({"user": "bob"}).to_string(),
    ];
    let policies = AbacPolicies::parse(&lines.join("\n")).expect("valid");
    let chain = Authorization::from_flags(&["ABAC".to_owned()], Some(&policies), None, "v1", WebhookTimes::default());
    let cluster =
        Cluster::start_with("127.0.0.1:0", |config| config.access.authorization = chain.expect("valid")).await;
    let ann = cluster.client(UserInfo::authenticated("ann", &[]));
    let ann_in_ops = cluster.client(UserInfo::authenticated("ann", &["ops"]));
    let bob = cluster.client(UserInfo::authenticated("bob", &[]));
    let anonymous = cluster.client(UserInfo { username: "system:anonymous".to_owned(), ..UserInfo::default() });

    for (client, method, path, expected) in [
        (&ann, Method::GET, "/api/v1/namespaces/default/pods", 200),
        (&ann, Method::DELETE, "/api/v1/namespaces/default/pods", 403),
        (&ann, Method::GET, "/api/v1/pods", 403),
        (&ann_in_ops, Method::GET, "/api/v1/pods", 200),
        (&ann, Method::GET, "/apis/apps/v1/namespaces/default/deployments", 403),
        (&ann, Method::GET, "/version", 200),
        (&ann, Method::GET, "/apis", 403),
        (&anonymous, Method::GET, "/version", 403),
        (&bob, Method::GET, "/apis/apps/v1/deployments", 200),
        (&bob, Method::GET, "/apis", 200),
    ] {
        let result = client.call(method, path, "", Vec::new()).await;
        assert_eq!(result.map_or_else(|error| error.status().expect("a status").code, |_| 200), expected, "{path}");
    }

    let review = json!({"spec": {"namespace": "default"}}).to_string().into_bytes();
    let review =
        bob.call(Method::POST, "/apis/authorization.k8s.io/v1/selfsubjectrulesreviews", "application/json", review);
    let review: Value = coracle_json::from_slice(&review.await.expect("reviewed")).expect("JSON");
    assert!(
        review["status"]["resourceRules"]
            .as_array()
            .expect("rules")
            .iter()
            .any(|rule| rule["resources"] == json!(["*"]))
    );
}

#[test]
fn a_mistake_in_a_policy_is_an_error() {
    for line in [
        r#"{"user": "a", "readOnly": true}"#,
        r#"{"spec": {}}"#,
        r#"{"kind": "Policy"}"#,
        r#"{"apiGroup": "a"}"#,
        "[]",
        "null",
        "{",
    ] {
        let error = AbacPolicies::parse(&format!("\n{line}")).expect_err(line);
        assert!(error.to_string().starts_with("line 2: "), "{error}");
    }
}
